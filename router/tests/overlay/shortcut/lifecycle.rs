//! The shortcut without a router, with the next one, without its capability, and at the end.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use lab::interrupt::Interrupt;
use lab::world::{Node, World};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use socket2::Type;

use super::{Talk, Via, address, fast_cluster};
use crate::cluster::{WEFT, eventually, sh};
use crate::outside::uninstall;
use crate::runtime::PodNs;
use crate::verbs::weft;

/// The number of weft's filters on a node, and of the qdiscs for them.
pub(super) fn traces(node: &Node) -> (usize, usize) {
    let list = "for name in $(ip -br link | cut -d' ' -f1 | cut -d@ -f1); do
        tc filter show dev $name ingress; tc filter show dev $name egress
    done; tc qdisc";
    let listed = sh(&node.netns, list);
    (
        listed.matches("weft-shortcut").count(),
        listed.matches("clsact").count(),
    )
}

fn restart(world: &mut World, executable: &str, shortcut: &str) {
    world.end_router(0, Signal::SIGTERM).unwrap();
    start(world, executable, shortcut);
}

pub(super) fn start(world: &mut World, executable: &str, shortcut: &str) {
    let args = [
        "--shortcut",
        shortcut,
        "--range",
        "dual",
        "--datapath",
        "direct",
    ];
    let args = args.map(Into::into).to_vec();
    world.start_router_as(0, executable.as_ref(), args).unwrap();
    eventually("the router answers", || world.nodes[0].status().is_ok());
}

/// Adding it later would drop the pod's packets. But an egress limit needs the hook.
#[test]
#[ignore = "needs root: .ci/run"]
fn new_pod_has_its_qdisc_from_the_start() {
    let world = fast_cluster(1, "vxlan", &[]);
    let node = &world.nodes[0];
    let limit =
        |rate: &str, burst: &str| json!({ "bandwidth": { rate: 8_000_000, burst: 800_000 } });
    for (limits, has_qdisc) in [
        (json!({}), true),
        (limit("IngressRate", "IngressBurst"), true),
        (limit("EgressRate", "EgressBurst"), false),
    ] {
        let pod = PodNs::new();
        let add = |plugin: &str, previous: Option<&Value>| {
            let config = json!({
                "type": plugin, "socket": node.layout.socket,
                "capabilities": { "bandwidth": true }, "runtimeConfig": limits,
            });
            pod.call(&node.netns, "ADD", &config, previous)
                .expect_json()
        };
        let added = add("weft-cni", None);
        let veth = added["interfaces"][0]["name"].as_str().unwrap();
        let qdiscs = sh(&node.netns, &format!("tc qdisc show dev {veth}"));
        assert_eq!(qdiscs.contains("clsact"), has_qdisc, "{limits}");
        add("bandwidth", Some(&added));
    }
}

#[test]
#[ignore = "needs root: .ci/full"]
fn outlives_its_router_until_it_is_switched_off() {
    let mut world = fast_cluster(2, "direct", &[]);
    let to = (&world.pods[2].netns, address(&world.pods[2], 0));
    let via = Via::Service(&world.nodes[0]);
    let talk = Talk::open(Type::STREAM, &world.pods[0].netns, to, via);
    talk.speed_up(&world.nodes);
    let before = traces(&world.nodes[0]);
    assert!(before.0 > 0 && before.0 == 2 * before.1, "{before:?}");

    world.end_router(0, Signal::SIGKILL).unwrap();
    // Longer than a recording lasts.
    std::thread::sleep(std::time::Duration::from_millis(1200));
    talk.speed_up(&world.nodes);

    world.start_router_again(0, &[]).unwrap();
    eventually("the next router has admitted the connection", || {
        let shortcut = world.nodes[0]
            .status()
            .map(|status| status.overlay.shortcut);
        talk.is_fast(&world.nodes[0]) && matches!(shortcut, Ok(Some(it)) if it.connections == 1)
    });
    eventually("each filter is replaced", || {
        traces(&world.nodes[0]) == before
    });

    restart(&mut world, WEFT, "off");
    // Deleting a qdisc would drop packets. The TAP is new, and has none.
    eventually("only the qdiscs are left", || {
        traces(&world.nodes[0]) == (0, before.1 - 1)
    });
    assert!(!talk.is_fast(&world.nodes[0]));
}

#[test]
#[ignore = "needs root: .ci/full"]
fn uninstalling_removes_it_and_keeps_other_filters() {
    // Without the flag, the bridge and its pods stay.
    for flags in [&["--force"][..], &[]] {
        let mut world = fast_cluster(2, "direct", &[]);
        let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
        talk.speed_up(&world.nodes);
        let other = "tc filter add dev eth0 ingress u32 match ip protocol 99 0xff classid 1:1";
        sh(&world.nodes[0].netns, other);
        world.end_router(0, Signal::SIGKILL).unwrap();
        uninstall(&world, flags);
        assert_eq!(traces(&world.nodes[0]), (0, 1));
        let left = sh(&world.nodes[0].netns, "tc filter show dev eth0 ingress");
        assert!(left.contains("u32"), "{left}");
    }
}

/// These are the capabilities of the Helm chart, and then those of the manifest.
#[test]
#[ignore = "needs root: .ci/run"]
fn needs_only_cap_bpf_and_says_so() {
    let mut world = fast_cluster(1, "direct", &[]);
    let dir = tempfile::tempdir().unwrap();
    let talk = Talk::between(Type::STREAM, &world.pods[0], &world.pods[1]);
    for more in [",+bpf", ""] {
        let limited = dir.path().join(format!("weft{more}"));
        let script = format!(
            "#!/bin/sh\nexec setpriv --bounding-set -all,+net_admin,+sys_nice{more} {WEFT} \"$@\""
        );
        // A file that this process has opened for writing may be busy in a forked child.
        let source = dir.path().join("source");
        fs::write(&source, script).unwrap();
        fs::set_permissions(&source, fs::Permissions::from_mode(0o755)).unwrap();
        sh(
            &world.nodes[0].netns,
            &format!("cp -p {source:?} {limited:?}"),
        );
        restart(&mut world, limited.to_str().unwrap(), "on");
        let started = world.start_shortcut(&Interrupt::default());
        assert_eq!(started.is_ok(), !more.is_empty(), "{started:?}");
        if started.is_ok() {
            talk.speed_up(&world.nodes);
        }
    }
    let node = &world.nodes[0];
    assert!(!talk.is_fast(node));
    assert_eq!(traces(node).0, 0);
    let status = String::from_utf8(weft(node, &["status", "-v"]).stdout).unwrap();
    let line = status.lines().find(|line| line.starts_with("shortcut "));
    assert!(
        line.is_some_and(|line| line.contains("CAP_BPF")),
        "{status}"
    );
}

#[test]
#[ignore = "needs root: .ci/full"]
fn leaves_a_card_with_its_last_direct_route() {
    let mut world = fast_cluster(2, "direct", &[]);
    let has_program = |world: &World| {
        sh(&world.nodes[0].netns, "tc filter show dev eth0 ingress").contains("weft-shortcut")
    };
    eventually("the card has the program", || has_program(&world));
    world.end_router(1, Signal::SIGTERM).unwrap();
    let args = ["--range", "dual", "--datapath", "vxlan"].map(Into::into);
    world
        .start_router_as(1, WEFT.as_ref(), args.to_vec())
        .unwrap();
    eventually("the program is gone", || !has_program(&world));
}
