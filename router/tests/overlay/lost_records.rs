//! Pods whose records are lost stay held to their addresses and to network policies.

use std::fs;

use std::net::UdpSocket;

use hostnet::netlink::Netlink;
use ipnet::IpNet;
use lab::world::World;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::cluster::{assert_blocked, cluster, counter, eventually, pings_soon, v4};
use crate::forbidden::Forbidden;
use crate::relay::{part, reunite};
use crate::runtime::{Call, PodNs};

/// An address that a pod gives to itself.
const FORGED: &str = "10.40.1.2";
/// The server's policy allows its second neighbour only.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: server, namespace: lab}, spec: {\
    podSelector: {matchLabels: {name: node1-pod1}}, \
    ingress: [{from: [{podSelector: {matchLabels: {name: node1-pod2}}}]}]}}";

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn pods_without_records_stay_under_policies_and_guard() {
    let policies = tempfile::tempdir().unwrap();
    fs::write(policies.path().join("server.yaml"), POLICY).unwrap();
    let policies = policies.path().to_str().unwrap();
    let args = ["--policies", policies, "--spoof-guard", "on"];
    let mut world = cluster(1, 4, &args);
    let file = world.nodes[0].layout.state_dir.join("attachments.json");
    let reaches = |world: &World, from: usize, to: usize| {
        pings_soon(&world.pods[from].netns, v4(&world.pods[to]), 56)
    };
    let denied = Forbidden::sources(&world.pods[0].netns, world.pods[2].addresses());
    let spoofed = Forbidden::sources(&world.pods[1].netns, [FORGED]);
    assert_blocked(&world.pods[2].netns, &world.pods[0]);
    eventually("allowed packets pass", || {
        reaches(&world, 1, 0) && reaches(&world, 2, 3)
    });

    let mut inside = Netlink::open_in(&world.pods[0].netns).unwrap();
    let interface = inside.link("eth0").unwrap().unwrap().index;
    let forged = format!("{FORGED}/12").parse().unwrap();
    inside.add_address(interface, forged).unwrap();

    let whole = fs::read(&file).unwrap();
    let without_first = {
        let mut records: Vec<Value> = serde_json::from_slice(&whole).unwrap();
        let server = &world.pods[0].layout.container_id;
        records.retain(|record| record["container_id"] != server.as_str());
        serde_json::to_vec(&records).unwrap()
    };
    // The server's record is lost. That of a client, which others reach, is lost in some cases.
    for (damage, others_are_known) in [
        (Some(without_first), true),
        (Some(Vec::new()), false),
        (Some(whole[..whole.len() / 8].to_vec()), false),
        (None, false),
    ] {
        world.end_router(0, Signal::SIGKILL).unwrap();
        match &damage {
            Some(text) => fs::write(&file, text).unwrap(),
            None => fs::remove_file(&file).unwrap(),
        }
        world.start_router_again(0, &[]).unwrap();
        eventually("the lost record is reported", || {
            world.nodes[0].status().is_ok_and(|status| {
                let mut conditions = status.conditions.iter();
                conditions.any(|one| one.name == "pod_unknown")
            })
        });
        eventually("policies are enforced", || {
            reaches(&world, 2, 3) == others_are_known
        });
        if !others_are_known {
            assert_blocked(&world.pods[2].netns, &world.pods[3]);
        }
        assert!(!reaches(&world, 2, 0), "the server is open");
        assert_is_guarded(&world);
    }
    denied.assert_none();
    spoofed.assert_none();
}

/// The first pod cannot send from an address that it was not given.
fn assert_is_guarded(world: &World) {
    let dropped = || {
        let status = world.nodes[0].status().unwrap();
        counter(&status, "drop_pod_spoofed_address")
    };
    let bind = || UdpSocket::bind((FORGED, 0));
    let socket = world.pods[0].netns.run(bind).unwrap().unwrap();
    let before = dropped();
    eventually("a forged packet is dropped", || {
        socket.send_to(b"forged", (v4(&world.pods[1]), 9)).unwrap();
        dropped() > before
    });
}

/// The router waits for the pods of a node that hangs.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn no_pod_starts_open_while_policies_wait_for_a_peer() {
    const CLOSED: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
        metadata: {name: all, namespace: closed}, spec: {podSelector: {}}}";
    let policies = tempfile::tempdir().unwrap();
    fs::write(policies.path().join("closed.yaml"), CLOSED).unwrap();
    let mut world = cluster(3, 1, &["--policies", policies.path().to_str().unwrap()]);
    world.end_router(0, Signal::SIGTERM).unwrap();
    for name in ["policies.json", "policies.journal"] {
        let _ = fs::remove_file(world.nodes[0].layout.state_dir.join(name));
    }
    for other in [0, 1] {
        part(&world, other, 2, "");
    }
    world.start_router_again(0, &[]).unwrap();

    let (node, pod) = (&world.nodes[0], PodNs::new());
    let call = Call {
        verb: "ADD",
        container_id: &pod.name,
        config: json!({
            "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": node.layout.socket,
        }),
    };
    let add = || {
        pod.execute_with(
            &node.netns,
            &call,
            "IgnoreUnknown=1;K8S_POD_NAMESPACE=closed;K8S_POD_NAME=new",
        )
    };
    let mut added = add();
    if added.code().is_some() {
        reunite(&world, [1, 2]);
        eventually("the pod starts", || {
            added = add();
            added.code().is_none()
        });
    }
    let address = &added.expect_json()["ips"][0]["address"];
    let address: IpNet = address.as_str().unwrap().parse().unwrap();
    assert!(!pings_soon(&world.pods[0].netns, address.addr(), 56));
}
