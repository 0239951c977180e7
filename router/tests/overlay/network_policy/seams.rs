//! Policies close while their rules, a router or a file's content is missing.

use std::net::IpAddr;

use ipnet::IpNet;
use lab::world::World;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP, SIGTERM};
use serde_json::json;

use super::{Policies, await_rules};
use crate::away::uses_kernel;
use crate::cluster::{Stranger, assert_blocked, cluster, eventually, pings_soon, sh, udp, v4};
use crate::forbidden::Forbidden;
use crate::runtime::{Call, PodNs};

const CLOSED: &str = "{podSelector: {}}";

/// Calls the plugin for a pod of this namespace. Returns its address, if it gets one.
fn call(world: &World, verb: &str, pod: &PodNs, namespace: &str, ip: &str) -> Option<IpAddr> {
    let node = &world.nodes[0];
    let call = Call {
        verb,
        container_id: &pod.name,
        config: json!({
            "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": node.layout.socket,
        }),
    };
    let args = format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME=new{ip}");
    let outcome = pod.execute_with(&node.netns, &call, &args);
    if verb != "ADD" || outcome.code().is_some() {
        return None;
    }
    let address = &outcome.expect_json()["ips"][0]["address"];
    Some(address.as_str()?.parse::<IpNet>().ok()?.addr())
}

fn restart(world: &mut World, node: usize, meanwhile: impl FnOnce(&World)) {
    world.end_router(node, SIGTERM).unwrap();
    meanwhile(world);
    world.start_router_again(node, &[]).unwrap();
    eventually("the router answers", || world.nodes[node].status().is_ok());
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn deleted_rules_close_the_pods_until_a_router_restores_them() {
    let policies = Policies::new();
    let spec = "{podSelector: {matchLabels: {name: node1-pod1}}, \
        ingress: [{from: [{podSelector: {matchLabels: {name: node1-pod2}}}]}]}";
    policies.apply("server", spec);
    let mut world = cluster(1, 3, &policies.args());
    await_rules(&world.nodes[0].netns);
    let is_served = |world: &World| pings_soon(&world.pods[1].netns, v4(&world.pods[0]), 56);
    eventually("the client is served", || is_served(&world));
    let denied = Forbidden::sources(&world.pods[0].netns, world.pods[2].addresses());
    restart(&mut world, 0, |world| {
        sh(&world.nodes[0].netns, "nft flush ruleset");
        assert_blocked(&world.pods[2].netns, &world.pods[0]);
    });
    eventually("the client is served again", || is_served(&world));
    denied.assert_none();

    // A node without policies has no filters.
    policies.delete("server");
    eventually("the filters are gone", || {
        sh(&world.nodes[0].netns, "tc filter show dev weft ingress").is_empty()
    });
    eventually("the pods are open", || {
        pings_soon(&world.pods[2].netns, v4(&world.pods[0]), 56)
    });
}

/// The kernel takes a moment to remove all tables, so only a busy pod has a packet in between.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn no_packet_passes_while_a_flush_runs() {
    let policies = Policies::new();
    let jail = "{podSelector: {matchLabels: {name: node1-pod1}}, policyTypes: [Egress]}";
    policies.apply("jail", jail);
    let world = cluster(1, 2, &policies.args());
    let (outside, open) = (Stranger::join(&world, 100), &world.pods[1]);
    await_rules(&world.nodes[0].netns);
    let leaks = [&outside.netns, &open.netns].map(|to| Forbidden::matching(to, ["udp dport 9"]));
    let socket = udp(&world.pods[0].netns, (v4(&world.pods[0]), 0));
    std::thread::scope(|scope| {
        let flushes = scope.spawn(|| {
            for _ in 0..8 {
                sh(&world.nodes[0].netns, "nft flush ruleset");
                eventually("the rules return", || {
                    pings_soon(&open.netns, outside.address, 56)
                });
            }
        });
        while !flushes.is_finished() {
            for to in [outside.address, v4(open)] {
                socket.send_to(b"leak", (to, 9)).unwrap();
            }
        }
    });
    leaks.into_iter().for_each(Forbidden::assert_none);
}

/// A trusted pod of the first node, which the kernel carries to the server on the second.
fn with_trusted_pod(policies: &Policies) -> (World, PodNs, IpAddr) {
    let trusted = "{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: trusted}}}";
    let spec = format!(
        "{{podSelector: {{matchLabels: {{name: node2-pod1}}}}, ingress: [{{from: [{trusted}]}}]}}"
    );
    policies.apply("server", &spec);
    let args = [&policies.args()[..], &["--ipam-hold-down", "1s"]].concat();
    let (world, former) = (cluster(2, 2, &args), PodNs::new());
    let server = v4(&world.pods[2]);
    let address = call(&world, "ADD", &former, "trusted", "").unwrap();
    eventually("the trusted pod is served by the kernel", || {
        world.nodes.iter().all(uses_kernel) && pings_soon(&former.netns, server, 56)
    });
    (world, former, address)
}

/// Gives the trusted pod's address to another one. Returns that, and a counter of its packets.
fn replace(world: &World, former: &PodNs, address: IpAddr) -> (PodNs, Forbidden) {
    call(world, "DEL", former, "trusted", "");
    let (guest, denied) = (
        PodNs::new(),
        Forbidden::sources(&world.pods[2].netns, [address]),
    );
    eventually("another pod gets the address", || {
        call(world, "ADD", &guest, "guest", &format!(";IP={address}")) == Some(address)
    });
    assert_blocked(&guest.netns, &world.pods[2]);
    (guest, denied)
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn reused_address_is_kept_from_a_node_whose_router_hangs() {
    let policies = Policies::new();
    let (world, former, address) = with_trusted_pod(&policies);
    world.signal_router(1, SIGSTOP).unwrap();
    let (guest, denied) = replace(&world, &former, address);
    world.signal_router(1, SIGCONT).unwrap();
    let open = v4(&world.pods[3]);
    eventually("the separation ends", || pings_soon(&guest.netns, open, 56));
    assert_blocked(&guest.netns, &world.pods[2]);
    denied.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn reused_address_is_kept_from_a_node_whose_router_is_away() {
    let policies = Policies::new();
    let (mut world, former, address) = with_trusted_pod(&policies);
    let [server, open] = [2, 3].map(|pod| v4(&world.pods[pod]));
    world.end_router(1, SIGTERM).unwrap();
    assert!(pings_soon(&former.netns, server, 56));
    let (guest, denied) = replace(&world, &former, address);
    assert!(pings_soon(&world.pods[0].netns, open, 56), "others go on");
    restart(&mut world, 0, |_| ());
    assert_blocked(&guest.netns, &world.pods[2]);

    world.start_router_again(1, &[]).unwrap();
    eventually("the separation ends", || pings_soon(&guest.netns, open, 56));
    assert_blocked(&guest.netns, &world.pods[2]);
    denied.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn broken_file_affects_only_what_it_defines() {
    let policies = Policies::new();
    policies.apply_in("old", "old", CLOSED);
    policies.apply_in("gone", "gone", CLOSED);
    let mut world = cluster(1, 1, &policies.args());
    let count = |world: &World| world.nodes[0].status().unwrap().node.policies;
    eventually("both apply", || count(&world) == Some(2));
    restart(&mut world, 0, |_| {
        policies.apply_in("old", "old", "{podSelector: [");
        policies.apply_in("new", "new", "{podSelector: [");
        policies.delete("gone");
    });
    eventually("one applies", || count(&world) == Some(1));
    let is_open = |namespace| {
        let pod = PodNs::new();
        let address = call(&world, "ADD", &pod, namespace, "")?;
        Some(pings_soon(&world.pods[0].netns, address, 56))
    };
    let found = ["old", "new", "gone"].map(is_open);
    assert_eq!(found, [Some(false), None, Some(true)]);
    policies.apply_in("new", "new", CLOSED);
    eventually("the pod starts", || is_open("new") == Some(false));

    let file = policies.file("new");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text.replace("namespace: new", "namespce: other")).unwrap();
    eventually("the typo is named", || {
        let conditions = world.nodes[0].status().unwrap().conditions;
        conditions
            .iter()
            .any(|one| one.message.contains("namespce"))
    });
    assert_eq!(is_open("new"), Some(false));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pod_with_a_bandwidth_limit_gets_its_filter_and_keeps_its_limit() {
    let policies = Policies::new();
    policies.apply("server", "{podSelector: {matchLabels: {name: node1-pod1}}}");
    let world = cluster(1, 2, &policies.args());
    let (node, pod) = (&world.nodes[0], PodNs::new());
    await_rules(&node.netns);
    let limits = json!({"bandwidth": {"egressRate": 100_000_000, "egressBurst": 10_000_000}});
    let mut result = None;
    for kind in ["weft-cni", "bandwidth"] {
        let config = json!({
            "type": kind, "socket": node.layout.socket,
            "capabilities": {"bandwidth": true}, "runtimeConfig": limits,
        });
        let added = pod.call(&node.netns, "ADD", &config, result.as_ref());
        result = Some(added.expect_json());
    }
    let result = result.unwrap();
    let mut names = result["interfaces"].as_array().unwrap().iter();
    let port = names.find_map(|one| one["name"].as_str().filter(|name| name.starts_with("vw")));
    let filters = |hook| {
        sh(
            &node.netns,
            &format!("tc filter show dev {} {hook}", port.unwrap()),
        )
    };
    eventually("the port has both filters", || {
        filters("egress").contains("pref 65000") && filters("ingress").contains("mirred")
    });
    assert!(pings_soon(&pod.netns, v4(&world.pods[1]), 56));
}
