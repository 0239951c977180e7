//! The shortcut without a router, with the next one, without its capability, and at the end.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use hostnet::{Link, Netlink, tcx};
use lab::interrupt::Interrupt;
use lab::world::{Node, World, has_program};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use socket2::Type;

use super::{Talk, Via, address, auto_cluster, fast_cluster, settled_cluster};
use crate::cluster::{WEFT, eventually, sh};
use crate::outside::uninstall;
use crate::runtime::PodNs;
use crate::verbs::weft;

/// The number of a node's interfaces that have a program for packets that leave.
pub(super) fn programs(node: &Node) -> usize {
    let links = Netlink::open_in(&node.netns).unwrap().links().unwrap();
    let has = |link: &&Link| has_program(&node.netns, link.index).unwrap();
    links.iter().filter(has).count()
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

/// Without tcx, adding it later would drop the pod's packets. But an egress limit needs the hook.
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
        let has_qdisc = has_qdisc && !tcx::is_available();
        assert_eq!(qdiscs.contains("clsact"), has_qdisc, "{limits}");
        add("bandwidth", Some(&added));
    }
}

/// Without a router, nobody would read other programs' new rules.
#[test]
#[ignore = "needs root: .ci/run"]
fn stops_without_its_router_and_is_replaced_by_the_next() {
    let mut world = auto_cluster(2, "vxlan");
    let to = (&world.pods[2].netns, address(&world.pods[2], 0));
    let via = Via::Service(&world.nodes[0]);
    let talk = Talk::open(Type::STREAM, &world.pods[0].netns, to, via);
    talk.speed_up(&world.nodes);

    world.end_router(0, Signal::SIGKILL).unwrap();
    let before = programs(&world.nodes[0]);
    let node = &world.nodes[0];
    eventually("the program forwards nothing", || {
        !talk.is_fast(node) && talk.tunnelled(node) == [false; 2]
    });

    world.start_router_again(0, &[]).unwrap();
    talk.speed_up(&world.nodes);
    talk.await_tunnel(&world.nodes);
    // Idle interfaces get the program in their own time.
    eventually("no interface has lost its program", || {
        programs(&world.nodes[0]) >= before
    });

    restart(&mut world, WEFT, "off");
    eventually("no program is left", || programs(&world.nodes[0]) == 0);
    assert!(!talk.is_fast(&world.nodes[0]));
}

#[test]
#[ignore = "needs root: .ci/run"]
fn turning_it_on_and_off_loses_no_packet() {
    assert!(tcx::is_available(), "this test needs Linux 6.6 or later");
    let mut world = settled_cluster(2, "vxlan", &["--shortcut", "off"]);
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // A lost packet makes it panic.
        let sender = scope.spawn(|| {
            while !is_over.load(Relaxed) {
                talk.round_trip(b"all");
            }
        });
        let ends = std::panic::catch_unwind(AssertUnwindSafe(|| {
            for (shortcut, wanted) in [("auto", true), ("off", false)] {
                world.end_router(0, Signal::SIGKILL).unwrap();
                let args = ["--shortcut", shortcut, "--range", "dual"].map(Into::into);
                world
                    .start_router_as(0, WEFT.as_ref(), args.into())
                    .unwrap();
                let node = &world.nodes[0];
                eventually(shortcut, || {
                    let counters = node.status().map(|it| it.counters).unwrap_or_default();
                    let has_tunnel = counters.get("shortcut_tunnel_packets") > Some(&0);
                    sender.is_finished() || [has_tunnel, programs(node) > 0] == [wanted; 2]
                });
            }
        }));
        is_over.store(true, Relaxed);
        ends.unwrap();
    });
}

#[test]
#[ignore = "needs root: .ci/full"]
fn uninstalling_removes_it_and_keeps_other_filters() {
    // Without the flag, the bridge and its pods stay.
    for flags in [&["--force"][..], &[]] {
        let mut world = fast_cluster(2, "direct", &[]);
        let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
        let other = "tc qdisc replace dev eth0 clsact
            tc filter add dev eth0 ingress u32 match ip protocol 99 0xff classid 1:1";
        sh(&world.nodes[0].netns, other);
        let filters = |world: &World| sh(&world.nodes[0].netns, "tc filter show dev eth0 ingress");
        eventually("the program follows the other filter", || {
            filters(&world).contains("weft-shortcut")
        });
        talk.speed_up(&world.nodes);
        world.end_router(0, Signal::SIGKILL).unwrap();
        uninstall(&world, flags);
        assert_eq!(programs(&world.nodes[0]), 0);
        let left = filters(&world);
        assert!(left.contains("u32") && !left.contains("weft"), "{left}");
    }
}

/// These are the capabilities of the manifest, and then fewer.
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
        restart(&mut world, limited.to_str().unwrap(), "auto");
        let started = world.start_shortcut(&Interrupt::default());
        assert_eq!(started.is_ok(), !more.is_empty(), "{started:?}");
        if started.is_ok() {
            talk.speed_up(&world.nodes);
        }
    }
    let node = &world.nodes[0];
    assert!(!talk.is_fast(node));
    assert_eq!(programs(node), 0);
    assert!(node.status().unwrap().conditions.is_empty());
    let status = String::from_utf8(weft(node, &["status", "-v"]).stdout).unwrap();
    let line = status.lines().find(|line| line.starts_with("shortcut "));
    assert!(
        line.is_some_and(|line| line.contains("CAP_BPF")),
        "{status}"
    );
}

#[test]
#[ignore = "needs root: .ci/full"]
fn leaves_a_card_with_its_last_kernel_path() {
    let mut world = fast_cluster(2, "direct", &[]);
    let has_program = |world: &World| {
        let node = &world.nodes[0].netns;
        let card = Netlink::open_in(node).unwrap().link("eth0").unwrap();
        has_program(node, card.unwrap().index).unwrap()
    };
    eventually("the card has the program", || has_program(&world));
    world.end_router(1, Signal::SIGTERM).unwrap();
    let args = ["--range", "dual", "--datapath", "userspace"].map(Into::into);
    world
        .start_router_as(1, WEFT.as_ref(), args.to_vec())
        .unwrap();
    eventually("the program is gone", || !has_program(&world));
}
