use std::process::Command;

use clap::Parser;
use mesh::SplitMix64;
use serde::Serialize;
use serde_json::{Value, json};

use super::range::overlap;
use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    options: Options,
}

fn with_plan<T>(
    items: &[Value],
    flags: &[&str],
    read: impl FnOnce(&Plan<'_>) -> T,
) -> Result<T, String> {
    let lists: String = items
        .chunks(2)
        .map(|some| json!({"items": some}).to_string())
        .collect();
    let objects = Objects::read(lists.as_bytes()).map_err(|error| error.to_string())?;
    let options = Line::try_parse_from(["plan"].iter().chain(flags))
        .map_err(|error| error.to_string())?
        .options;
    Plan::new(&objects, &options)
        .map(|plan| read(&plan))
        .map_err(|error| error.to_string())
}

#[track_caller]
fn assert_says(items: &[Value], flags: &[&str], said: &[&str], unsaid: &[&str]) {
    let (Ok(text) | Err(text)) = with_plan(items, flags, |plan| plan.to_string());
    for part in said {
        assert!(text.contains(part), "no {part:?} in\n{text}");
    }
    for part in unsaid {
        assert!(!text.contains(part), "{part:?} in\n{text}");
    }
}

fn object(version: &str, kind: &str, name: &str, spec: impl Serialize) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": "shop", "name": name}, "spec": spec})
}

fn config_map(name: &str, data: impl Serialize) -> Value {
    json!({"kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": name}, "data": data})
}

fn daemon(name: &str, env: impl Serialize) -> Value {
    let pod = json!({"hostNetwork": true, "containers": [{"env": env}]});
    let mut set = object(
        "apps/v1",
        "DaemonSet",
        name,
        json!({"template": {"spec": pod}}),
    );
    set["metadata"]["namespace"] = json!("kube-system");
    set
}

/// The Node comes first.
fn cluster(name: &str, old: &str) -> Vec<Value> {
    let first = |cidr: &str| {
        let cidr: IpNet = cidr.parse().unwrap();
        cidr.subnets(if cidr.addr().is_ipv4() { 24 } else { 64 })
            .unwrap()
            .next()
    };
    let mut node = object(
        "v1",
        "Node",
        "n1",
        json!({"podCIDRs": Vec::from_iter(old.split(',').map(first))}),
    );
    node["status"] = json!({"addresses": [{"address": "10.0.0.1"}]});
    vec![
        node,
        object(
            "crd.projectcalico.org/v1",
            "IPPool",
            "default",
            json!({"cidr": old}),
        ),
        daemon(
            name,
            json!([{"name": "IPALLOC_RANGE", "value": old}, {"name": "IP", "value": "autodetect"}]),
        ),
        config_map(
            "kube-proxy",
            json!({"config.conf": format!("clusterCIDR: {old}")}),
        ),
        object(
            "networking.k8s.io/v1",
            "ServiceCIDR",
            "all",
            json!({"cidrs": ["10.96.0.0/12"]}),
        ),
    ]
}

#[test]
fn each_network_gets_its_range_and_steps() {
    let cases: [(_, _, &[_], &[_]); 5] = [
        (
            "kube-flannel-ds",
            "10.244.0.0/16",
            &[
                "RANGE=10.244.128.0/17",
                "240 nodes with 126 pods",
                "at most 127 nodes",
                "plan --range",
            ],
            &["clusterCIDR"],
        ),
        (
            "canal",
            "10.244.0.0/16,fd00:1::/56",
            &[r"'settings.WEFT_RANGE=10.244.128.0/17\,fd00:1:0:80::/57'"],
            &[],
        ),
        (
            "calico-node",
            "10.244.0.0/16",
            &[
                "RANGE=10.245.0.0/16",
                "clusterCIDR: 10.244.0.0/15",
                "IP_AUTODETECTION",
            ],
            &[],
        ),
        (
            "calico-node",
            "192.168.0.0/16",
            &["No CIDR covers both", "clusterCIDR: 10.32.0.0/12"],
            &["192.169"],
        ),
        (
            "weave-net",
            "10.32.0.0/12",
            &["RANGE=10.48.0.0/12", "10.32.0.0/11", "CONTROL_PORT=7783"],
            &[],
        ),
    ];
    for (name, old, said, unsaid) in cases {
        assert_says(&cluster(name, old), &[], said, unsaid);
    }
}

#[test]
fn chosen_range_is_free_and_stays_after_kube_proxy_has_changed() {
    for seed in 0..300 {
        let mut rng = SplitMix64::new(seed);
        let mut below = |end: u8| u8::try_from(rng.next_u64() % u64::from(end)).unwrap();
        let old = IpNet::new([10, 128 + below(128), below(255), 0].into(), 12 + below(9))
            .unwrap()
            .trunc();
        let name = ["kube-flannel-ds", "canal", "calico-node", "weave-net"][usize::from(below(4))];
        let mut items = cluster(name, &old.to_string());
        // Often right beside the old range.
        let wider = IpNet::new(old.addr(), old.prefix_len() - 1 - below(3)).unwrap();
        let node = [wider.network(), wider.broadcast()]
            .into_iter()
            .find(|end| !old.contains(end))
            .unwrap();
        items[0]["status"]["addresses"][0]["address"] = json!(node);
        let read = |plan: &Plan<'_>| {
            (
                plan.ranges.ring(),
                plan.space.cluster_cidr(&[plan.ranges.ring()]),
            )
        };
        let (range, cidrs) = with_plan(&items, &[], read).unwrap();
        let pods = if name.contains("an") {
            IpNet::new(old.addr(), 24).unwrap()
        } else {
            old
        };
        for used in [pods, node.into(), "10.96.0.0/12".parse().unwrap()] {
            assert!(!overlap(&range, &used), "seed {seed}: {range} and {used}");
        }
        for cidr in &cidrs {
            assert!(
                cidr.contains(&range) && cidr.contains(&old) && !cidr.contains(&node),
                "seed {seed}: {cidr}"
            );
        }
        items[3]["data"]["config.conf"] = json!(format!("clusterCIDR: {}", joined(cidrs.clone())));
        let again = with_plan(&items, &["--from", &old.to_string()], read);
        assert_eq!(again, Ok((range, cidrs)), "seed {seed}");
    }
}

#[test]
fn printed_command_edits_kube_proxy_in_any_quoting() {
    let items = cluster("weave-net", "10.32.0.0/12");
    let plan = with_plan(&items, &[], |plan| plan.to_string()).unwrap();
    let edit = plan
        .split(" | ")
        .find(|part| part.starts_with("sed"))
        .unwrap();
    for quote in ["", "'", "\""] {
        let config = json!(format!("clusterCIDR: {quote}10.32.0.0/12{quote}\nmode: ''"));
        let script = format!("printf %s \"$0\" | {edit}");
        let output = Command::new("sh")
            .args(["-c", &script, &config.to_string()])
            .output()
            .unwrap();
        let edited: String = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(edited, "clusterCIDR: 10.32.0.0/11\nmode: ''");
    }
}

#[test]
fn offered_larger_range_is_accepted() {
    for name in ["kube-flannel-ds", "canal", "calico-node"] {
        for old in [
            "10.244.0.0/16",
            "10.244.0.0/16,fd00:1::/56",
            "fd00:1::/56,10.244.0.0/16",
            "fd00:1::/56",
        ] {
            let items = cluster(name, old);
            let plan = with_plan(&items, &[], |plan| plan.to_string()).unwrap();
            let (_, offer) = plan.split_once("plan --range ").unwrap();
            let range = offer.lines().next().unwrap();
            assert_says(
                &items,
                &["--range", range],
                &[&format!("range {range}: room"), "helm install"],
                &[],
            );
        }
    }
}

#[test]
fn ipv6_gets_the_same_checks_and_steps() {
    const DUAL: &str = "10.244.0.0/16,fd00:1::/56";
    let flannel = |old| cluster("kube-flannel-ds", old);
    assert_says(&flannel("fd00:1::/58"), &[], &["at most 31 nodes"], &[]);
    assert_says(
        &flannel(DUAL),
        &[],
        &["at most 127 nodes"],
        &["clusterCIDR"],
    );
    let larger = ["--range", "10.32.0.0/12,fd00:1:0:80::/57"];
    assert_says(
        &flannel(DUAL),
        &larger,
        &["at most 127 nodes", &format!("clusterCIDR: {}", larger[1])],
        &[],
    );

    let mut items = cluster("calico-node", DUAL);
    items[2] = daemon(
        "calico-node",
        json!([{"name": "IP6", "value": "autodetect"}]),
    );
    assert_says(&items, &[], &["IP6_AUTODETECTION"], &["IP_AUTODETECTION"]);
    items[2]["metadata"]["ownerReferences"] = json!([{"kind": "Installation"}]);
    assert_says(&items, &[], &["AutodetectionV6"], &["AutodetectionV4"]);

    let mut pod = object("v1", "Pod", "web", json!({"containers": []}));
    pod["status"] = json!({"podIPs": [{"ip": "10.244.0.7"}, {"ip": "fd00:1::7"}]});
    items.push(pod);
    assert_says(&items, &["--from", DUAL], &[], &["Obstacles"]);
    for one in DUAL.split(',') {
        assert_says(
            &items,
            &["--from", one],
            &["outside of the old range"],
            &["helm"],
        );
    }
}

#[test]
fn unfit_ranges_are_refused() {
    let mut items = cluster("kube-flannel-ds", "10.244.0.0/16");
    for (range, error) in [
        ("10.244.0.0/17", "of old pods"),
        ("10.0.0.0/16", "of a node"),
        ("10.100.0.0/16", "of Services"),
        ("fd00::/64", "each family"),
    ] {
        assert_says(&items, &["--range", range], &[error], &["helm"]);
    }
    items.push(config_map(
        "weft-settings",
        json!({"WEFT_RANGE": "10.80.0.0/12", "WEFT_MIGRATE_FROM": "10.244.0.0/16"}),
    ));
    assert_says(
        &items,
        &["--range", "10.64.0.0/12"],
        &["installed with 10.80.0.0/12"],
        &[],
    );
}

#[test]
fn affected_policies_are_listed() {
    let policy = |name, block| {
        let spec = json!({"egress": [{"to": [{"ipBlock": block}]}]});
        object("networking.k8s.io/v1", "NetworkPolicy", name, spec)
    };
    let policies = vec![
        policy("subnet", json!({"cidr": "10.244.1.0/24"})),
        policy(
            "world",
            json!({"cidr": "0.0.0.0/0", "except": ["10.244.0.0/16"]}),
        ),
        policy("office", json!({"cidr": "192.0.2.0/24"})),
        object("cilium.io/v2", "CiliumNetworkPolicy", "http", json!({})),
        object(
            "crd.projectcalico.org/v1",
            "NetworkPolicy",
            "own",
            json!({}),
        ),
    ];
    let on = |name| [cluster(name, "10.244.0.0/16"), policies.clone()].concat();
    let said = [
        "shop/office\n",
        "weft/audit=true",
        "shop/subnet: 10.244.1.0/24",
        "cilium.io shop/http",
    ];
    assert_says(
        &on("kube-flannel-ds"),
        &[],
        &said,
        &["shop/world:", "shop/office:"],
    );
    let said = ["shop/world: 10.244.0.0/16", "projectcalico.org shop/own"];
    assert_says(&on("calico-node"), &[], &said, &["shop/office", "audit"]);
}

#[test]
fn an_obstacle_replaces_the_commands() {
    let felix = |spec| {
        object(
            "crd.projectcalico.org/v1",
            "FelixConfiguration",
            "default",
            spec,
        )
    };
    let annotations = json!({"flannel.alpha.coreos.com/backend-type": "wireguard"});
    for (extra, said) in [
        (
            json!({"kind": "Node", "metadata": {"annotations": annotations}}),
            "flannel's backend",
        ),
        (felix(json!({"wireguardEnabled": true})), "WireGuard"),
        (felix(json!({"bpfEnabled": true})), "eBPF"),
        (daemon("kube-multus-ds", json!([])), "Multus"),
    ] {
        let items = [cluster("canal", "10.244.0.0/16"), vec![extra]].concat();
        assert_says(&items, &[], &["Obstacles", said], &["$ "]);
    }
}

#[test]
fn text_from_the_cluster_stays_one_word_of_a_command() {
    let mut items = cluster("other", "10.42.0.0/16");
    let arguments = json!(["server", "--data-dir", "/a'; b\n$ c"]).to_string();
    items[0]["metadata"]["annotations"] = json!({"k3s.io/node-args": arguments});
    assert_says(
        &items,
        &[],
        &[
            "flannel in k3s",
            r"--set 'cni.binDir=/a'\''; b $ c/data/cni'",
        ],
        &[],
    );
}

#[test]
fn last_steps_remain_after_the_old_network_has_gone() {
    let mut items = cluster("other", "10.0.0.0/8");
    assert_says(&items, &[], &["found none"], &[]);
    items.push(config_map(
        "weft-settings",
        json!({"WEFT_RANGE": "10.48.0.0/12", "WEFT_MIGRATE_FROM": "10.32.0.0/12"}),
    ));
    assert_says(
        &items,
        &[],
        &["migrate finish", "clusterCIDR: 10.48.0.0/12"],
        &["Install"],
    );
}
