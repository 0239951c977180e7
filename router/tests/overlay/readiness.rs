//! Readiness (`/readyz`), the ability to attach pods (`STATUS`) and health (`weft status`) are
//! independent.

use control::Health;
use lab::inside::{METRICS, get};
use lab::world::Node;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::cluster::{cluster, eventually};
use crate::encrypted::Password;
use crate::relay::{DIRECT, part, way};
use crate::runtime::{Call, PodNs};

/// Whether `/readyz` returns 200, and its body.
fn readyz(node: &Node) -> (bool, String) {
    let (code, body) = get(&node.netns, METRICS, "/readyz").unwrap_or_default();
    (code == 200, body)
}

fn health(node: &Node) -> Health {
    // At this time, the router does not count as starting any more.
    let faults = node.status().unwrap().faults(u64::MAX);
    faults.first().map_or(Health::Good, |fault| fault.health)
}

/// Checks that the plugin's `STATUS` succeeds and that a pod gets an address.
fn assert_pods_can_start(node: &Node) {
    let config = json!({
        "cniVersion": "1.1.0", "name": "weft", "type": "weft-cni", "socket": node.layout.socket,
    });
    let pod = PodNs::new();
    let status = Call {
        verb: "STATUS",
        container_id: "",
        config: config.clone(),
    };
    pod.execute(&node.netns, &status).expect_ok();
    pod.call(&node.netns, "ADD", &config, None).expect_ok();
    pod.call(&node.netns, "DEL", &config, None).expect_ok();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_without_links_is_not_ready_but_accepts_pods() {
    let mut world = cluster(2, 1, &[]);
    eventually("the nodes are ready and healthy", || {
        let ready = |node| readyz(node).0 && health(node) == Health::Good;
        world.nodes.iter().all(ready)
    });

    // The other node answers on its mesh port, but receives no frames.
    part(&world, 0, 1, "udp dport { 6783, 6784 }");
    eventually("/readyz names the broken link", || {
        let (ready, reason) = readyz(&world.nodes[0]);
        !ready && reason.contains("no link to another node works: node2: ")
    });
    assert_eq!(health(&world.nodes[0]), Health::Bad);
    assert_pods_can_start(&world.nodes[0]);

    // A router that starts in this state installs the plugin.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display();
    let flags = [
        format!("--cni-bin-dir={path}"),
        format!("--cni-conf-dir={path}"),
    ];
    world.end_router(0, Signal::SIGKILL).unwrap();
    let flags = flags.each_ref().map(String::as_str);
    world.start_router_again(0, &flags).unwrap();
    eventually("the plugin is installed", || {
        dir.path().join("10-weft.conflist").is_file()
    });
    eventually("the node knows its peer, and is not ready", || {
        let node = &world.nodes[0];
        readyz(node).1.contains("no link to another") && !node.status().unwrap().peers.is_empty()
    });

    // If the other node is down, this one is not at fault. It is ready, but not healthy.
    world.end_router(1, Signal::SIGKILL).unwrap();
    // A new link counts as connecting for its first 10 s.
    eventually("the node is ready, and its peer unreachable", || {
        readyz(&world.nodes[0]).0 && health(&world.nodes[0]) == Health::Bad
    });
    assert_pods_can_start(&world.nodes[0]);
    assert_ne!(way(&world, 0, 1), DIRECT);
}

/// So a rolling update with a wrong password stops at the first node.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn refused_node_is_not_ready() {
    let mut world = cluster(2, 1, &[]);
    let passwords = ["one password of tests\n", "another password of tests\n"].map(Password::new);
    for (node, password) in passwords.iter().enumerate() {
        world.end_router(node, Signal::SIGTERM).unwrap();
        world.start_router_again(node, &password.args()).unwrap();
    }
    eventually("/readyz names the password", || {
        let (ready, reason) = readyz(&world.nodes[1]);
        !ready && reason.contains("no link to another node works: ") && reason.contains("password")
    });
}
