//! The range of a cluster whose settings name none, and changes of the range.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;

use control::{NextHop, Status};
use ipnet::IpNet;
use serde_json::json;

use crate::apiserver::Fault;
use crate::cluster::{eventually, sh};
use crate::fixed::add;
use crate::in_cluster::{Kubernetes, Member};

fn set_proxy(kube: &Kubernetes, cidr: &str) {
    let data = json!({"config.conf": format!("mode: ''\nclusterCIDR: {cidr}\n")});
    kube.server.set(
        "configmaps",
        json!({"metadata": {"name": "kube-proxy"}, "data": data}),
    );
}

/// The networks of a node's pods, once it is ready.
fn networks(node: &Member) -> String {
    let status = node.until(|status| status.not_ready.is_empty());
    let networks = status
        .overlay
        .bridge_addresses
        .iter()
        .map(|net| net.trunc().to_string());
    networks.collect::<Vec<_>>().join(",")
}

fn has_mismatch(status: &Status) -> bool {
    status
        .conditions
        .iter()
        .any(|one| one.name == "cluster_cidr")
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn new_cluster_takes_its_pod_cidr_and_keeps_it() {
    const NETWORKS: &str = "10.244.0.0/16,fd24::af4:0/112";
    let mut kube = Kubernetes::start();
    set_proxy(&kube, "10.244.0.0/16,fd24::/56");
    let mut first = kube.start_on("n1", kube.machine("n1", 111), "");
    assert_eq!(networks(&first), NETWORKS);
    assert!(!has_mismatch(&first.status().unwrap()));

    // The API server fails just when the next node starts.
    set_proxy(&kube, "10.1.0.0/16");
    eventually("the first node is done with the record", || {
        kube.server.record().contains_key("admitted.n1")
    });
    let _pod = add(&first, "shop/web", None).ns;
    first.process.kill().unwrap();
    kube.server.fail("get", Fault::Status(500));
    let mut second = kube.start_on("n2", kube.machine("n2", 112), "");
    eventually("it starts again", || {
        second.process.child.try_wait().unwrap().is_some()
    });
    for node in [&mut first, &mut second] {
        node.restart(&kube.kubeconfig);
        assert_eq!(networks(node), NETWORKS);
        node.until(has_mismatch);
    }

    kube.server.stop();
    first.restart(&kube.kubeconfig);
    assert_eq!(networks(&first), NETWORKS);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn new_cluster_waits_for_kube_proxy() {
    let kube = Kubernetes::start();
    let metadata =
        json!({"name": "p", "namespace": "kube-system", "labels": {"k8s-app": "kube-proxy"}});
    kube.server.set(
        "pods",
        json!({"metadata": metadata, "spec": {"nodeName": "n1"}}),
    );
    let mut node = kube.start_on("n1", kube.machine("n1", 111), "");
    eventually("it waits", || node.log().contains("waiting for kube-proxy"));
    assert!(!node.until(|_| true).not_ready.is_empty());
    set_proxy(&kube, "10.244.0.0/16");
    eventually("it starts again", || {
        node.process.child.try_wait().unwrap().is_some()
    });
    node.restart(&kube.kubeconfig);
    assert_eq!(networks(&node), "10.244.0.0/16");
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn cluster_with_pod_cidrs_starts_without_kube_proxy() {
    let kube = Kubernetes::start();
    let machine = kube.machine("n1", 111);
    let mut object = kube.server.node("n1");
    object["spec"] = json!({"podCIDR": "10.244.0.0/24"});
    kube.server.set("nodes", object);
    let node = kube.start_on("n1", machine, "");
    assert_eq!(networks(&node), "10.32.0.0/12");
    node.until(has_mismatch);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn running_cluster_keeps_its_range_when_the_setting_goes() {
    let kube = Kubernetes::start();
    set_proxy(&kube, "10.244.0.0/16");
    let mut nodes = kube.pair("range = '10.32.0.0/12'");
    let _pod = add(&nodes[0], "shop/web", None).ns;
    eventually("the Node knows of weft", || {
        kube.server.node("n2").to_string().contains("WeftIsUp")
    });
    for (node, loses_record, loses_settings) in
        [(0, true, true), (1, false, true), (1, true, false)]
    {
        let node = &mut nodes[node];
        let stored = node.dir.path().join("state/settings.toml");
        eventually("both exist", || {
            stored.exists() && !kube.server.record().is_empty()
        });
        node.process.kill().unwrap();
        if loses_record {
            kube.server.delete_record();
        }
        if loses_settings {
            std::fs::remove_file(stored).unwrap();
        }
        node.configure("");
        node.restart(&kube.kubeconfig);
        assert_eq!(networks(node), "10.32.0.0/12");
        node.until(has_mismatch);
    }
}

/// As in k3s, whose kube-proxy has no ConfigMap.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn running_flannel_stops_the_router_but_not_the_node() {
    let kube = Kubernetes::start();
    let machine = kube.machine("n1", 111);
    let proxy = lab::probe::port::tcp(&machine.netns, (Ipv4Addr::LOCALHOST, 10_249)).unwrap();
    std::thread::spawn(move || {
        let body = json!({"kubeproxy.config.k8s.io": {"ClusterCIDR": "10.42.0.0/16"}});
        for mut stream in proxy.incoming().flatten() {
            assert!(stream.read(&mut [0; 100]).unwrap() > 0);
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}").unwrap();
        }
    });
    let flannel = "ip link add flannel.1 up type vxlan id 1 dstport 8472
        ip address add 10.42.0.0/32 dev flannel.1
        ip route add 10.42.1.0/24 via 10.42.1.0 dev flannel.1 onlink";
    sh(&machine.netns, flannel);
    let mut object = kube.server.node("n1");
    object["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    kube.server.set("nodes", object.clone());

    let mut node = kube.start_on("n1", machine, "");
    assert_eq!(node.process.wait().unwrap().code(), Some(1));
    assert_eq!(kube.server.node("n1")["status"], object["status"]);
    let advice = &kube.server.events_on("n1")[0];
    sh(
        &node.machine.netns,
        advice.rsplit(": ").next().unwrap().trim_matches('"'),
    );
    node.restart(&kube.kubeconfig);
    assert_eq!(networks(&node), "10.42.0.0/16");
}

/// `kubeadm reset` leaves the state directory and the bridge. Pods may end without a DEL.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn own_addresses_are_in_the_blocks_after_a_reset() {
    let kube = Kubernetes::start();
    let mut nodes = kube.pair("datapath = 'direct'");
    for (range, with_pods) in [
        ("10.244.0.0/16", 1),
        ("10.240.0.0/12", 0),
        ("10.244.0.0/16", 2),
    ] {
        let pods = nodes
            .iter()
            .take(with_pods)
            .map(|node| add(node, "shop/web", None).ns);
        drop(pods.collect::<Vec<_>>());
        for (name, node) in ["n1", "n2"].into_iter().zip(&mut nodes) {
            node.process.kill().unwrap();
            eventually("the pod is gone", || {
                sh(&node.machine.netns, "ip link show master weft type veth").is_empty()
            });
            kube.server.set_node(
                name,
                &format!("{name}-{with_pods}"),
                &node.machine.address.to_string(),
            );
        }
        kube.server.delete_record();
        set_proxy(&kube, range);
        nodes
            .iter_mut()
            .for_each(|node| node.restart(&kube.kubeconfig));
        for node in &nodes {
            node.until(|Status { ipam, peers, .. }| {
                let block = ipam
                    .block
                    .as_ref()
                    .map(|block| block.parse::<IpNet>().unwrap());
                let held = ipam.allocations.iter().map(|held| held.address.addr());
                let inside = held.filter(|own| block.is_some_and(|block| block.contains(own)));
                let path = peers
                    .first()
                    .and_then(|peer| peer.kernel.as_ref()?.next_hop);
                ipam.range.to_string() == range
                    && inside.count() == 2
                    && path == Some(NextHop::Direct)
            });
        }
    }
}
