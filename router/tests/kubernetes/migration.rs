//! Moves a cluster from another network to weft with the commands of `docs/migrate.md`, under the
//! traffic of [`clients`]. `.ci/cluster/networks` imitates the old network.

mod clients;

use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, thread};

use control::Ranges;
use libtest_mimic::Trial;
use serde_json::json;

use self::clients::state;
use crate::pages::documented_in;
use crate::{becomes_true, eventually, nodes_become_ready, probe, restart_quickly, sh, step};

const NODES: [&str; 2] = ["node1", "node2"];
const WITH_PLUGIN: &str = "PATH=$PWD/deploy:$PATH";
const ROUTERS_ARE_READY: &str = "kubectl -n kube-system rollout status daemonset weft --timeout=5m";
/// Lists a node's network state, without counters.
const INVENTORY: &str = "ip -br link; ip route show table all; ip rule; nft list tables
    (iptables-save; ip6tables-save) | grep -v '^#' | sed 's/ .[0-9]*:[0-9]*.$//'; ipset list -name
    find /etc/cni/net.d /opt/cni/bin || :";

static VARIANT: OnceLock<String> = OnceLock::new();
static PLAN: OnceLock<String> = OnceLock::new();

pub(crate) fn steps(variant: &str) -> Vec<Trial> {
    VARIANT.set(variant.to_owned()).unwrap();
    let steps = [
        step(old_network_starts_alone),
        step(old_network_works_alone),
        step(plan_changes_nothing),
        step(installation_moves_no_pod),
        step(interrupted_move_respects_the_budget),
        step(one_node_moves),
        step(routers_restart_half_way),
        step(node_goes_back),
        step(all_nodes_move),
        step(finish_refuses_early),
        step(old_network_is_removed),
        step(finish_leaves_nothing),
        step(new_pods_start),
        step(no_connection_has_failed),
    ];
    steps.map(|step| step.with_kind(variant)).into()
}

fn variant() -> &'static str {
    VARIANT.get().unwrap()
}

fn enforces_policies() -> bool {
    !matches!(variant(), "flannel" | "encrypted" | "dual")
}

fn old_ranges() -> Ranges {
    env::var("CLUSTER_PODS").unwrap().parse().unwrap()
}

/// Names the step in the clients' failures. Prints those if a step fails for another reason.
struct Stage;

fn stage(name: &'static str) -> Stage {
    state().step = name;
    Stage
}

impl Drop for Stage {
    fn drop(&mut self) {
        if thread::panicking() {
            let state = state();
            println!("\n{} failures in {:?}", state.failures.len(), state.counts);
            for failure in state.failures.iter().take(100) {
                println!("{failure}");
            }
        }
    }
}

fn old_network_starts_alone() {
    probe::load_image();
    let network = variant().replace("encrypted", "host-gw");
    sh(&format!(".ci/cluster/networks/install {network}"));
    nodes_become_ready();
    eventually("the nodes have no taints", || {
        sh("kubectl get nodes -o 'jsonpath={..taints}'").is_empty()
    });
    sh(&format!(
        "kubectl create namespace shop
         kubectl -n shop wait --for=create serviceaccount default --timeout=5m
         sed 's|OLD_SUBNET|{}/24|' router/tests/kubernetes/migration/pods.yaml | kubectl -n shop create -f -
         kubectl -n kube-system rollout status deployment coredns --timeout=5m",
        old_ranges().ring().network()
    ));
    await_pods();
}

/// A failure here is the imitation's.
fn old_network_works_alone() {
    let _stage = stage("before weft");
    let addresses = clients::addresses(&sh(
        "kubectl -n shop get service web -o 'jsonpath={.spec.clusterIPs[*]}'",
    ));
    let service = addresses[0];
    for pod in crate::names("shop", "app=agent") {
        let connect = format!(
            "kubectl -n shop exec {pod} -- busybox timeout 2 busybox nc {service} 8080 || :"
        );
        eventually("the Service answers", || !sh(&connect).is_empty());
    }
    clients::start(addresses.leak());
    eventually("the old network has read the first pods", || {
        state().failures.clear();
        await_traffic(&["old->old", "denied old->Service"]);
        state().failures.is_empty()
    });
    replace_pods("node1");
    await_traffic(&[
        "old->old",
        "old->Service",
        "outside->old",
        "denied old->old",
    ]);
    assert_ended_pods_left_nothing();
    no_connection_has_failed();
}

fn plan_changes_nothing() {
    let _stage = stage("plan");
    let snapshot = || {
        let objects = sh(
            "kubectl get -A pods,daemonsets,configmaps,secrets,serviceaccounts,clusterroles,clusterrolebindings,nodes \
            -o 'jsonpath={range .items[*]}{.kind} {.metadata.name} {.metadata.generation} {.metadata.labels} {.data}{\"\\n\"}{end}'",
        );
        let nodes = NODES.map(|node| on(node, &format!("({INVENTORY}) | grep -v KUBE-SEP")));
        format!("{objects}\n{}", nodes.join("\n"))
    };
    let before = snapshot();
    let flags = if variant() == "encrypted" {
        " --encrypt"
    } else {
        ""
    };
    let plan = PLAN.get_or_init(|| succeed(&(manual("Plan") + flags)));
    await_empty("plan has changed", || {
        let after = snapshot();
        let only_in = |one: &str, other: &str| {
            Vec::from_iter(one.lines().filter(|line| !other.contains(line))).join("\n")
        };
        only_in(&before, &after) + &only_in(&after, &before)
    });
    for text in ["What will differ", "shop/bare", "shop/by-address"] {
        assert_contains(plan, text);
    }
    assert_eq!(
        plan.contains("shop/by-label"),
        !enforces_policies(),
        "{plan}"
    );
    assert_eq!(plan.contains("quarantine"), variant() == "calico", "{plan}");
}

fn installation_moves_no_pod() {
    let _stage = stage("install");
    let before = pods();
    let values = match variant() {
        "canal" => " --set settings.WEFT_SHORTCUT=on --set settings.WEFT_DATAPATH=direct",
        _ => "",
    };
    for mut command in planned("Install") {
        if command.starts_with("helm install") {
            command += values;
        }
        succeed(&command);
    }
    let values = crate::json("helm get values weft -o json");
    let range = values["settings"]["WEFT_RANGE"].as_str().unwrap();
    state().weft_ranges = Some(range.parse().unwrap());
    assert_healthy();
    assert_eq!(pods(), before);
    assert_eq!(
        crate::all_routers_say(" up, encrypted"),
        variant() == "encrypted"
    );
}

fn interrupted_move_respects_the_budget() {
    let _stage = stage("interrupted move");
    let set_budget = |pods: u8| {
        sh(&format!(
            "kubectl -n shop patch pdb web -p 'spec: {{minAvailable: {pods}}}'
             kubectl -n shop wait pdb web --for 'jsonpath={{.status.desiredHealthy}}={pods}'"
        ))
    };
    let before = crate::names("shop", "app=web");
    set_budget(2);
    let command = manual("Move one node");
    // `timeout` passes the signal on to all processes of the command.
    sh(&format!(
        "{WITH_PLUGIN}; timeout 300 {command} >/dev/null &
         kubectl wait node node2 --for 'jsonpath={{.metadata.labels.weft/migration}}=switched' --timeout=2m
         sleep 3; kill $!; wait"
    ));
    assert_contains(&refuse(&format!("{command} --timeout 10")), "shop/web");
    assert_eq!(crate::names("shop", "app=web"), before);
    set_budget(1);
}

fn one_node_moves() {
    let _stage = stage("move node2");
    assert_contains(&succeed(&manual("Move one node")), "shop/bare");
    assert_moved(&["node2"]);
    await_mixed_traffic();
}

fn routers_restart_half_way() {
    let _stage = stage("restart");
    restart_quickly(&format!(
        "kubectl -n kube-system rollout restart daemonset weft; {ROUTERS_ARE_READY}"
    ));
    assert_moved(&["node2"]);
    await_mixed_traffic();
}

fn node_goes_back() {
    let _stage = stage("back");
    succeed(&manual("Go back"));
    assert_moved(&[]);
}

fn all_nodes_move() {
    let _stage = stage("move all");
    assert_contains(&refuse(&manual("Move all nodes")), "shop/bare");
    assert_moved(&NODES);
    await_traffic(&["old->new", "new->old", "denied new->new"]);
}

fn finish_refuses_early() {
    let _stage = stage("early finish");
    assert_contains(&refuse(&manual("Finish")), "shop/bare");
    sh("kubectl -n shop delete pod bare");
    assert_moved(&NODES);
    let cause = match variant() {
        "flannel" | "encrypted" | "dual" => "kube-flannel-ds",
        "calico" => "calico-node",
        "weave" => "weave-net",
        other => other,
    };
    assert_contains(&refuse(&manual("Finish")), cause);
}

fn old_network_is_removed() {
    let _stage = stage("removal");
    for command in planned("Remove the old network") {
        succeed(&command);
    }
    if variant() == "k3s" {
        sh(ROUTERS_ARE_READY);
        sh(".ci/cluster/networks/install k3s-without-flannel");
    }
    await_empty("the old network still runs", || {
        sh("kubectl get pods -A -o name | grep -E '/(kube-flannel|canal|calico|weave)' || :")
    });
    await_status(&["health     good"]);
}

fn finish_leaves_nothing() {
    let _stage = stage("finish");
    succeed(&manual("Finish"));
    let old = "flannel|cni0|cali|canal|weave|vethwe-|^datapath|vxlan-6784|proto 80|migrat\
        |KUBE-(ROUTER|POD-FW|NWPLCY|SRC|DST)|0x20000/";
    for node in NODES {
        let left = on(node, &format!("({INVENTORY}) | grep -iE '{old}' || :"));
        assert!(left.is_empty(), "left on {node}:\n{left}");
        for route in on(node, "ip route show table all").lines() {
            let target = route
                .split([' ', '/'])
                .find_map(|word| word.parse::<IpAddr>().ok());
            let is_old =
                target.is_some_and(|to| old_ranges().contains(to) && !state().has_moved(to));
            assert!(!is_old, "left on {node}: {route}");
        }
        assert_eq!(on(node, "ls /etc/cni/net.d"), "10-weft.conflist");
        // The direct datapath loosens the filter of weft's bridge on any node.
        let devices = if variant() == "canal" { "" } else { "weft" };
        let filters = format!(
            "cd /proc/sys/net/ipv4/conf
             for device in all default eth0 {devices}; do grep -Hv 1 $device/rp_filter || :; done"
        );
        assert_eq!(on(node, &filters), "", "on {node}");
    }
    assert_eq!(sh("kubectl get nodes -l weft/migration -o name"), "");
    assert_eq!(
        sh("kubectl get nodes -o yaml | grep -c 'reason: WeftIsUp'"),
        "2"
    );
    await_empty("the nodes have taints", || {
        sh("kubectl get nodes -o 'jsonpath={..taints}'")
    });
    await_status(&["health     good"]);
}

fn new_pods_start() {
    let _stage = stage("after finish");
    // Repeats `finish`, and resets the chart's values.
    for command in planned("Finish") {
        succeed(&command);
    }
    replace_pods("node2");
    let pods = pods();
    assert!(
        pods.iter().all(|pod| state().has_moved(pod.address)),
        "{pods:#?}"
    );
    assert_ended_pods_left_nothing();
    succeed("kubectl weft test");
    await_traffic(&["new->new", "outside->new", "denied new->new"]);
    await_status(&["health     good"]);
    // The last attempts need time to fail.
    thread::sleep(Duration::from_secs(5));
}

fn no_connection_has_failed() {
    let (counts, failures) = {
        let mut state = state();
        (state.counts.clone(), std::mem::take(&mut state.failures))
    };
    let log = env::var("CLUSTER_LOGS").unwrap() + "/failures.log";
    std::fs::write(&log, failures.join("\n")).unwrap();
    let total: usize = counts.values().sum();
    println!(
        "{} of {total} connections failed: {counts:?}",
        failures.len()
    );
    assert!(
        failures.is_empty(),
        "{log} begins with:\n{}",
        failures[..failures.len().min(40)].join("\n")
    );
}

#[derive(Debug, PartialEq)]
struct Pod {
    name: String,
    node: String,
    address: IpAddr,
}

/// Returns the pods that have an address on either network.
fn pods() -> Vec<Pod> {
    let list = crate::json("kubectl get pods -A --field-selector spec.hostNetwork=false -o json");
    let items = list["items"].as_array().unwrap().iter();
    Vec::from_iter(items.filter_map(|pod| {
        Some(Pod {
            name: pod["metadata"]["name"].as_str()?.to_owned(),
            node: pod["spec"]["nodeName"].as_str()?.to_owned(),
            address: pod["status"]["podIP"].as_str()?.parse().ok()?,
        })
    }))
}

/// Waits until the three workloads have two ready pods each, and no pod is starting or ending.
fn await_pods() {
    await_empty("pods are not ready", || {
        let list = sh("kubectl get pods -A --no-headers --field-selector spec.hostNetwork=false");
        let controlled = list
            .lines()
            .filter(|line| line.starts_with("shop") && !line.contains(" bare "));
        let are_ready = list
            .lines()
            .all(|line| line.contains("1/1") && line.contains("Running"));
        if are_ready && controlled.count() == 6 {
            String::new()
        } else {
            format!("{list}\n")
        }
    });
}

fn replace_pods(node: &str) {
    for Pod { name, .. } in pods().iter().filter(|pod| pod.node == node) {
        if name.starts_with("web") || name.starts_with("agent") {
            let eviction =
                json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
            sh(&format!(
                "echo '{eviction}' | kubectl create --raw /api/v1/namespaces/shop/pods/{name}/eviction -f -"
            ));
        }
    }
    await_pods();
}

/// Checks that exactly these nodes are switched, and that their pods with a controller are weft's.
fn assert_moved(nodes: &[&str]) {
    let switched =
        sh("kubectl get nodes -l weft/migration=switched -o 'jsonpath={.items[*].metadata.name}'");
    assert_eq!(switched, nodes.join(" "));
    await_pods();
    for pod in pods() {
        let has_moved = state().has_moved(pod.address);
        assert_eq!(
            has_moved,
            nodes.contains(&&pod.node[..]) && pod.name != "bare",
            "{pod:?}"
        );
    }
    assert_ended_pods_left_nothing();
    assert_healthy();
}

fn assert_healthy() {
    let pods = pods();
    let moved = pods.iter().filter(|pod| state().has_moved(pod.address));
    let progress = format!("{} of {} pods have moved", moved.count(), pods.len());
    await_status(&["health     good", &progress]);
}

fn await_status(texts: &[&str]) {
    await_empty(&format!("status lacks {texts:?}"), || {
        let status = succeed("kubectl weft status --all || echo failed");
        if texts.iter().all(|text| status.contains(text)) {
            String::new()
        } else {
            status + "\n"
        }
    });
}

/// Only a pod's own plugins remove its lease, its `portmap` chain and its cached result.
fn assert_ended_pods_left_nothing() {
    // Each line ends with a pod's address or name.
    let list = r#"find /var/lib/cni/networks -name '[0-9]*' || :
        iptables-save -t nat | grep -oP '^-A CNI-DN-.*--to-destination [\d.]+' || :
        grep -roP '"K8S_POD_NAME","\K[^"]+' /var/lib/cni/results || :"#;
    await_empty("ended pods have left", || {
        let pods = pods();
        let found = NODES.map(|node| on(node, list)).join("\n");
        let left = found.lines().filter(|line| {
            let owner = line.rsplit(['/', ' ', ':']).next().unwrap();
            !pods
                .iter()
                .any(|pod| pod.name == owner || pod.address.to_string() == owner)
        });
        Vec::from_iter(left).join("\n")
    });
}

fn await_mixed_traffic() {
    await_traffic(&[
        "old->new",
        "new->old",
        "new->Service",
        "outside->new",
        "outside->NodePort",
        "denied old->new",
        "denied new->old",
    ]);
}

/// Waits for more attempts of each kind.
fn await_traffic(kinds: &[&str]) {
    let count = |kind: &str| state().counts.get(kind).copied().unwrap_or_default();
    for (kind, before) in Vec::from_iter(kinds.iter().map(|kind| (kind, count(kind)))) {
        eventually(kind, || count(kind) >= before + 8);
    }
}

fn await_empty(problem: &str, list: impl Fn() -> String) {
    let is_empty = becomes_true(|| list().is_empty());
    assert!(is_empty, "{problem}:\n{}", list());
}

fn assert_contains(output: &str, text: &str) {
    assert!(output.contains(text), "no {text:?} in:\n{output}");
}

fn manual(section: &str) -> String {
    let block = documented_in("migrate.md", (section, 0));
    block.split_once('\n').unwrap().1.trim().to_owned()
}

/// Returns the commands in a section of the plan.
fn planned(heading: &str) -> Vec<String> {
    let plan = PLAN.get().unwrap();
    let lines = plan.lines().skip_while(|line| *line != heading).skip(1);
    let section = lines.take_while(|line| line.is_empty() || line.starts_with(' '));
    let commands = Vec::from_iter(
        section
            .filter_map(|line| line.strip_prefix("  $ "))
            .map(str::to_owned),
    );
    assert!(!commands.is_empty(), "no command under {heading}:\n{plan}");
    commands
}

/// Returns both output streams of a user's command.
fn succeed(command: &str) -> String {
    sh(&format!("{WITH_PLUGIN}; exec 2>&1\n{command}"))
}

fn refuse(command: &str) -> String {
    succeed(&format!("set +e\n{command}\ntest $? = 1"))
}

fn on(node: &str, script: &str) -> String {
    sh(&format!(
        ".ci/cluster/on {node} sh -eu <<'END'\n{script}\nEND"
    ))
}
