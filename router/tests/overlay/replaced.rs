//! Effects of replacing a router on pods and the container runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use hostnet::netns::NetNs;
use lab::world::World;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::cluster::{cluster, eventually};
use crate::encrypted::{Password, is_up};
use crate::flow::Flow;
use crate::runtime::{Call, PodNs};

/// Replaces the router of one of the first two nodes, while their pods have a connection.
fn replace(world: &mut World, node: usize) {
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    world.end_router(node, Signal::SIGTERM).unwrap();
    world.start_router_again(node, &[]).unwrap();
    eventually("the routers find each other again", || {
        is_up(world, 0, 1) && is_up(world, 1, 0) && is_up(world, node, 2)
    });
    flow.assert_continues("with the new router");
    flow.end();
}

/// Repeatedly calls the plugin's STATUS until `over` is set. The thread panics after an error.
fn ask_status(world: &World, node: usize, over: Arc<AtomicBool>) -> JoinHandle<()> {
    let layout = &world.nodes[node].layout;
    let netns = NetNs::open(&NetNs::path(&layout.netns)).unwrap();
    let socket = layout.socket.clone();
    spawn(move || {
        let pod = PodNs::new();
        while !over.load(Relaxed) {
            let status = Call {
                verb: "STATUS",
                container_id: "",
                config: json!({
                    "cniVersion": "1.1.0", "name": "weft", "type": "weft-cni", "socket": socket,
                }),
            };
            pod.execute(&netns, &status).expect_ok();
            sleep(Duration::from_millis(20));
        }
    })
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn replacing_a_router_breaks_no_connection_and_fails_no_status_call() {
    let password = Password::new("a long password for tests\n");
    for args in [&[][..], &password.args()] {
        let mut world = cluster(3, 1, args);
        // The first node has no `--peer`.
        for node in [0, 1] {
            let over = Arc::new(AtomicBool::new(false));
            let asking = ask_status(&world, node, Arc::clone(&over));
            replace(&mut world, node);
            over.store(true, Relaxed);
            asking.join().unwrap();
        }
    }
}
