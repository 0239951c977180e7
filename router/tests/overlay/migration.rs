//! A router beside another pod network. `router/tests/kubernetes` has whole migrations.

use std::fs;

use control::{MigrationStage, PolicyQuestion, Status};
use serde_json::{Value, json};

use crate::cluster::sh;
use crate::in_cluster::Kubernetes;

/// Parts of all old networks, and some that only look like theirs.
const MACHINE: &str = "set -e
    sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.eth0.rp_filter=0
    ip link add cni0 up type bridge; ip address add 10.244.0.1/24 dev cni0
    ip link add flannel.1 up type vxlan id 1 dstport 8472
    ip link add weave type bridge; ip link add guest master weave type veth
    ip link add weaver0 type bridge
    ip route add 10.244.2.0/24 via 10.99.0.99
    ip route add blackhole 10.244.3.0/26 proto 80
    nft add table ip flannel-ipv4
    nft add table arp calico-arp || echo this kernel has no such tables
    for chain in FLANNEL-FWD cali-FORWARD WEAVE-NPC KUBE-ROUTER-FORWARD KUBE-FORWARD; do
        iptables-nft -N $chain; iptables-nft -A FORWARD -j $chain
    done
    iptables-nft -A FORWARD -m comment --comment cali:abc -j MARK --set-mark 0x10000
    iptables-legacy -N cali-INPUT; iptables-legacy -N MINE; iptables-legacy -A MINE -j RETURN
    iptables-legacy -t nat -N FLANNEL-POSTRTG
    iptables-nft -A FORWARD -o weave -j DROP";

fn pod(name: &str, address: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {"nodeName": "n1", "containers": []},
        "status": {"phase": "Running", "podIPs": [{"ip": address}]},
    })
}

fn says(status: &Status, condition: &str, text: &str) -> bool {
    status
        .conditions
        .iter()
        .any(|one| one.name == condition && one.message.contains(text))
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn labels_switch_a_node_and_remove_only_the_unused_old_network() {
    let kube = Kubernetes::start();
    let (machine, server) = (kube.machine("n1", 111), &kube.server);
    sh(&machine.netns, MACHINE);
    let mut daemon = pod("kube-flannel-ds-x7k2p", "10.99.0.111");
    daemon["spec"]["hostNetwork"] = json!(true);
    server.set("pods", daemon);
    // It counts although `migrate_from` lacks its second family.
    let mut old = pod("old", "10.244.0.7");
    old["status"]["podIPs"] = json!([{"ip": "10.244.0.7"}, {"ip": "fd00::7"}]);
    server.set("pods", old);
    let member = kube.start_on(
        "n1",
        machine,
        "range = '10.244.128.0/17'\nmigrate_from = '10.244.0.0/16'",
    );
    let (netns, dir) = (&member.machine.netns, member.dir.path());
    fs::write(
        dir.join("conf/10-flannel.conflist"),
        r#"{"name": "cbr0", "plugins": []}"#,
    )
    .unwrap();
    let files = || {
        sh(netns, &format!("ls {}/conf | xargs", dir.display()))
            .trim()
            .to_owned()
    };
    let filter = || {
        sh(netns, "sysctl -n net.ipv4.conf.eth0.rp_filter")
            .trim()
            .parse::<u8>()
            .unwrap()
    };
    let label = |value: &str| {
        let mut node = server.node("n1");
        node["metadata"]["labels"] = json!({"weft/migration": value});
        server.set("nodes", node);
    };
    let reaches = |stage| {
        member
            .until(|status| status.migration.as_ref().unwrap().stage == stage)
            .migration
            .unwrap()
    };
    reaches(MigrationStage::Beside);
    assert!(filter() > 1);
    let is_left_to_old_network = |to: &str| {
        let [from, to, port] = ["shop/old", to, "80"].map(str::to_owned);
        let answer = member
            .client()
            .why(&PolicyQuestion { from, to, port })
            .unwrap();
        answer
            .not_enforced
            .is_some_and(|why| why.contains("neither end has moved"))
    };
    member.until(|status| status.migration.as_ref().unwrap().remaining == 1);
    assert!(is_left_to_old_network("10.244.2.7") && !is_left_to_old_network("10.244.130.7"));
    label("yes");
    member.until(|status| says(status, "migration", "invalid label weft/migration=yes"));
    label("switched");
    assert_eq!(
        reaches(MigrationStage::Switched).to_string(),
        "0 of 1 pods have moved"
    );
    assert_eq!(
        files(),
        "00-weft-migration.conflist 10-flannel.conflist 10-weft.conflist"
    );

    let start_k3s = |arguments: &str| {
        let mut node = server.node("n1");
        node["metadata"]["annotations"] = json!({"k3s.io/node-args": arguments});
        server.set("nodes", node);
    };
    start_k3s(r#"["server"]"#);
    label("finished");
    member.until(|status| says(status, "migration", "0 of 1 pods"));
    server.delete("pods", "shop/old");
    member.until(|status| says(status, "migration", "flannel still runs"));
    server.delete("pods", "shop/kube-flannel-ds-x7k2p");
    member.until(|status| says(status, "migration", "k3s on n1 runs flannel"));
    sh(netns, "ip link show cni0");
    start_k3s(r#"["server", "--flannel-backend", "none"]"#);
    let named = reaches(MigrationStage::Finished).leftovers.join("\n");
    for name in [
        "weave (in use)",
        "10.244.2.0/24",
        "/run/flannel",
        "reboot: FLANNEL-POSTRTG, cali-INPUT\n",
    ] {
        assert!(named.contains(name), "{named}");
    }
    let left = sh(
        netns,
        "ip -br link; ip route; nft list tables; iptables-nft -S",
    )
    .to_lowercase();
    for gone in [
        "cni0",
        "flannel",
        "cali",
        "weave-npc",
        "-o weave",
        "kube-router",
        "blackhole",
    ] {
        assert!(!left.contains(gone), "{gone} in {left}");
    }
    for kept in ["weaver0", "10.244.2.0/24", "-j kube-forward"] {
        assert!(left.contains(kept), "no {kept} in {left}");
    }
    assert_eq!((files(), filter()), ("10-weft.conflist".to_owned(), 0));
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn pods_without_a_network_are_named_in_any_state() {
    for settings in ["", "migrate_from = '10.244.0.0/16'"] {
        let kube = Kubernetes::start();
        let machine = kube.machine("n1", 111);
        sh(&machine.netns, MACHINE);
        let stranded = [
            ("in-range", "10.244.129.7"),
            ("routed-away", "10.244.2.7"),
            ("dropped", "10.244.3.7"),
            ("far", "fd07::7"),
        ];
        let mut others = ["done", "ending", "host"].map(|name| pod(name, "10.244.9.7"));
        others[0]["status"]["phase"] = json!("Succeeded");
        others[1]["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        others[2]["spec"]["hostNetwork"] = json!(true);
        let pods = stranded
            .iter()
            .chain(&[("attached", "10.244.0.7")])
            .map(|(name, address)| pod(name, address));
        pods.chain(others)
            .for_each(|pod| kube.server.set("pods", pod));
        let member = kube.start_on(
            "n1",
            machine,
            &format!("range = '10.244.128.0/17'\n{settings}"),
        );
        let status = member.until(|status| {
            stranded
                .iter()
                .all(|(name, _)| says(status, "pods_stranded", name))
        });
        assert!(
            !says(&status, "pods_stranded", "10.244.9.7")
                && !says(&status, "pods_stranded", "10.244.0.7")
        );
        assert_eq!(
            says(&status, "migration", "shop/attached"),
            settings.is_empty()
        );
    }
}
