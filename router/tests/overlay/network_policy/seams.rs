//! Policies close while their rules, a router or a file's content is missing.

use std::net::IpAddr;

use ipnet::IpNet;
use lab::world::World;
use nix::sys::signal::Signal::SIGTERM;
use serde_json::json;

use super::{Policies, await_rules};
use crate::away::uses_kernel;
use crate::cluster::{assert_blocked, cluster, eventually, pings_soon, sh, v4};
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

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn reused_address_is_kept_from_a_node_whose_router_is_away() {
    let policies = Policies::new();
    let trusted = "{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: trusted}}}";
    let spec = format!(
        "{{podSelector: {{matchLabels: {{name: node2-pod1}}}}, ingress: [{{from: [{trusted}]}}]}}"
    );
    policies.apply("server", &spec);
    let args = [&policies.args()[..], &["--ipam-hold-down", "1s"]].concat();
    let mut world = cluster(2, 2, &args);
    let [server, open] = [2, 3].map(|pod| v4(&world.pods[pod]));
    let (former, guest) = (PodNs::new(), PodNs::new());
    let address = call(&world, "ADD", &former, "trusted", "").unwrap();
    eventually("the trusted pod is served by the kernel", || {
        world.nodes.iter().all(uses_kernel) && pings_soon(&former.netns, server, 56)
    });

    world.end_router(1, SIGTERM).unwrap();
    assert!(pings_soon(&former.netns, server, 56));
    call(&world, "DEL", &former, "trusted", "");
    let denied = Forbidden::sources(&world.pods[2].netns, [address]);
    eventually("another pod gets the address", || {
        call(&world, "ADD", &guest, "guest", &format!(";IP={address}")) == Some(address)
    });
    assert_blocked(&guest.netns, &world.pods[2]);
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
}
