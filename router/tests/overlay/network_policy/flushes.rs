//! Connections whose conntrack entries are lost.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;

use control::Client;
use lab::world::{Node, WARM_UP_PACKETS, World};
use nix::sys::signal::Signal;
use socket2::{Socket, Type};

use super::{Policies, knows_address};
use crate::cluster::{PATIENCE, assert_blocked, eventually, nft, pings_soon, sh};
use crate::shortcut::{Talk, Via, address, fast_cluster, receives, settled_cluster};

/// The first pod is the client. These are its servers: on its node, and on the other one.
const SERVERS: [usize; 2] = [1, 2];
const CLIENT: &str = "podSelector: {matchLabels: {name: node1-pod1}}";
const BOTH: &str = "Ingress, Egress";

/// Isolates all pods in these directions. Only the client may open connections, and not to ping.
fn isolate(world: &World, policies: &Policies, types: &str) {
    let ports = "ports: [{protocol: TCP}, {protocol: UDP}]";
    let client = format!("{{{CLIENT}, policyTypes: [Egress], egress: [{{{ports}}}]}}");
    let ingress = format!("ingress: [{{from: [{{{CLIENT}}}], {ports}}}]");
    if types.contains("Egress") {
        policies.apply("client", &client);
    }
    policies.apply(
        "all",
        &format!("{{podSelector: {{}}, policyTypes: [{types}], {ingress}}}"),
    );
    for pods in world.pods.chunks(2) {
        eventually("the policies apply", || {
            knows_address(world, &pods[0], &address(&world.pods[0], 0).to_string())
                && sh(&world.node_of(&pods[0]).netns, "nft list tables").contains("weft_policy")
                && !pings_soon(&pods[1].netns, address(&pods[0], 0), 56)
        });
        assert_blocked(&pods[1].netns, &pods[0]);
    }
}

/// A connection to each server, in each family.
fn open(world: &World, kind: Type, via: Via<'_>) -> Vec<Talk> {
    let of_server = |server: usize| {
        [0, 1].map(|family| {
            let server = &world.pods[server];
            let to = (&server.netns, address(server, family));
            let talk = Talk::open(kind, &world.pods[0].netns, to, via);
            talk.round_trip(b"open");
            talk
        })
    };
    SERVERS.into_iter().flat_map(of_server).collect()
}

/// The end that speaks next, and the other one.
fn ends(talk: &Talk, is_server: bool) -> [&Socket; 2] {
    match is_server {
        true => [&talk.server, &talk.client],
        false => [&talk.client, &talk.server],
    }
}

/// Waits for delayed acknowledgements first, so that the test decides who speaks next.
fn flush(world: &World, nodes: &[Node]) {
    for pod in &world.pods {
        eventually("all data is acknowledged", || {
            !sh(&pod.netns, "ss -Htni state established").contains("unacked")
        });
    }
    for node in nodes {
        sh(&node.netns, "conntrack -F 2>&1");
    }
}

#[track_caller]
fn assert_go_on(talks: &[Talk], server_speaks: bool) {
    for talk in talks {
        let [mut from, mut to] = ends(talk, server_speaks);
        from.write_all(&[1]).unwrap();
        let read = to.read_exact(&mut [0]);
        assert!(read.is_ok(), "{talk:?}, {server_speaks}: {read:?}");
        talk.round_trip(b"more");
    }
}

fn survive(world: &World, is_fast: bool) {
    let all = |via| [Type::STREAM, Type::DGRAM].map(|kind| open(world, kind, via));
    let (direct, served) = (all(Via::Address), all(Via::Service(&world.nodes[0])));
    let fast = || direct.iter().flatten().filter(|_| is_fast);
    fast().for_each(|talk| talk.speed_up(&world.nodes[..1]));
    for nodes in [0..1, 1..2, 0..2] {
        for server_speaks in [false, true] {
            for _ in 0..WARM_UP_PACKETS {
                fast().for_each(|talk| talk.round_trip(b"warm"));
            }
            flush(world, &world.nodes[nodes.clone()]);
            if is_fast {
                // Longer than the shortcut repeats what the kernel has done.
                std::thread::sleep(std::time::Duration::from_millis(1100));
            }
            for (direct, served) in direct.iter().zip(&served) {
                assert_go_on(direct, server_speaks);
                // Only the client restores a translation, also without policies.
                assert_go_on(served, server_speaks && !nodes.contains(&0));
            }
        }
    }
    // Conntrack creates no entry for a FIN.
    for server_speaks in [true, false] {
        flush(world, &world.nodes);
        for talk in &direct[0] {
            let [from, mut to] = ends(talk, server_speaks);
            from.shutdown(Shutdown::Write).unwrap();
            assert_eq!(to.read(&mut [0]).unwrap(), 0);
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn allowed_connections_survive() {
    let policies = Policies::new();
    let mut world = settled_cluster(2, "vxlan", &policies.args());
    isolate(&world, &policies, BOTH);
    survive(&world, false);
    let talks = open(&world, Type::STREAM, Via::Address);
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("the router answers", || world.nodes[0].status().is_ok());
    flush(&world, &world.nodes);
    assert_go_on(&talks, true);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn allowed_connections_survive_on_all_paths() {
    for (datapath, types, is_fast) in [
        ("userspace", "Ingress", false),
        ("direct", "Egress", false),
        ("direct", BOTH, true),
        ("vxlan", BOTH, true),
    ] {
        let policies = Policies::new();
        let cluster = if is_fast {
            fast_cluster
        } else {
            settled_cluster
        };
        let world = cluster(2, datapath, &policies.args());
        isolate(&world, &policies, types);
        survive(&world, is_fast);
    }
}

/// The server may connect to its client, so a mirrored entry looks like an allowed connection.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn denied_connections_stay_denied() {
    let policies = Policies::new();
    let world = settled_cluster(1, "vxlan", &policies.args());
    let (client, server) = (&world.pods[0], &world.pods[1]);
    let allow = |rules: &str| {
        let selector = "podSelector: {matchLabels: {name: node1-pod2}}";
        policies.apply("server", &format!("{{{selector}, ingress: [{rules}]}}"));
    };
    let open = |kind| Talk::between(kind, client, server);
    let unrecorded = open(Type::STREAM);
    allow("{}");
    eventually("the policy applies", || {
        sh(&world.nodes[0].netns, "nft list tables").contains("weft_policy")
    });
    let talks = [unrecorded, open(Type::STREAM), open(Type::DGRAM)];
    let idle = [Type::STREAM, Type::DGRAM].map(open);
    flush(&world, &world.nodes);
    assert_go_on(&talks, true);
    let generation = || {
        sh(
            &world.nodes[0].netns,
            "nft list set inet weft_policy generation",
        )
    };
    let before = generation();
    allow("");
    eventually("the change applies", || generation() != before);
    for talk in talks.iter().chain(&idle) {
        for [from, to] in [ends(talk, true), ends(talk, false)] {
            assert!(from.send(&[1]).is_err() || !receives(to), "{talk:?}");
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn connections_without_a_record_are_reset_and_listed() {
    let policies = Policies::new();
    let world = settled_cluster(2, "vxlan", &policies.args());
    isolate(&world, &policies, BOTH);
    let talks = open(&world, Type::STREAM, Via::Address);
    let served = open(&world, Type::STREAM, Via::Service(&world.nodes[0]));
    let forget = |nodes: &[Node]| {
        flush(&world, nodes);
        for set in ["tcp_roles", "tcp_roles6"] {
            nft(
                &nodes[0].netns,
                &format!("flush set inet weft_policy {set}"),
            );
        }
    };
    let assert_reset = |talks: &[Talk]| {
        for mut end in talks.iter().flat_map(|talk| ends(talk, false)) {
            end.write_all(&[1]).unwrap();
            let error = end.read(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{end:?}");
        }
    };
    forget(&world.nodes[..1]);
    assert_go_on(&served, false);
    assert_reset(&talks);
    forget(&world.nodes[1..]);
    assert_reset(&served[2..]);
    for node in &world.nodes {
        let router = Client::new(&node.layout.socket, PATIENCE);
        eventually("the resets are listed", || {
            let denied = router.denied().unwrap().connections;
            denied
                .iter()
                .any(|one| one.reason.starts_with("reset") && !one.is_allowed_now)
        });
    }
}

/// Only a cluster-wide policy can deny a pod its own node.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn connections_with_the_node_keep_their_verdicts() {
    let policies = Policies::new();
    let world = settled_cluster(1, "vxlan", &policies.args());
    isolate(&world, &policies, BOTH);
    let (node, pod) = (&world.nodes[0].netns, &world.pods[0]);
    let gateway = pod.gateway.unwrap();
    let open = |from, to| {
        let talk = Talk::open(Type::STREAM, from, to, Via::Address);
        talk.round_trip(b"open");
        [talk]
    };
    let to_node = open(&pod.netns, (node, gateway));
    let to_pod = open(node, (&pod.netns, address(pod, 0)));
    flush(&world, &world.nodes);
    assert_go_on(&to_node, true);
    let deny = "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, \
        metadata: {name: node}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}}, \
        egress: [{action: Deny, to: [{networks: [0.0.0.0/0]}]}]}}";
    let generation = || sh(node, "nft list set inet weft_policy generation");
    let before = generation();
    std::fs::write(policies.file("node"), deny).unwrap();
    eventually("the change applies", || generation() != before);
    assert_go_on(&to_pod, true);
    eventually("the node's data is acknowledged", || {
        !sh(node, "ss -Htni state established").contains("unacked")
    });

    flush(&world, &world.nodes);
    to_node[0].server.send(&[1]).unwrap();
    to_node[0].client.send(&[1]).unwrap();
    assert!(!receives(&to_node[0].server));

    nft(node, "flush set inet weft_policy tcp_roles");
    let mut server = &to_pod[0].server;
    server.write_all(&[1]).unwrap();
    let error = server.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}
