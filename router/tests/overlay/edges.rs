//! Overloaded and changed kernel resources: losses are counted, traffic recovers, and interfaces
//! are restored.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::udp::{Datagram, UdpOptions, UdpSocket};
use nix::libc;
use nix::sys::signal::Signal;

use crate::cluster::{assert_all_reach, counter, eventually, pings, pings_soon, switched, v4};

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn tap_that_is_down_is_set_up_again() {
    for args in [&[][..], &["--offloads", "off"]] {
        let world = switched(2, 1, args);
        assert_all_reach(&world);
        let node = &world.nodes[1];
        let mut netlink = Netlink::open_in(&node.netns).unwrap();
        let tap = netlink.link("weft-tap").unwrap().unwrap().index;
        eventually("what is lost is counted", || {
            netlink.set_down(tap).unwrap();
            pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56);
            counter(&node.status().unwrap(), "drop_tap_refused") > 0
        });
        assert_all_reach(&world);
    }
}

/// Some network managers apply default settings to all interfaces when they restart.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn changed_bridge_is_restored() {
    let world = switched(1, 2, &[]);
    let pods = &world.pods;
    let gateway = match pods[0].gateway {
        Some(IpAddr::V4(v4)) => v4,
        other => panic!("{other:?}"),
    };
    let all_reach =
        || pings(&pods[0].netns, v4(&pods[1]), 56) && pings(&pods[0].netns, gateway, 56);
    let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let bridge = netlink.link("weft").unwrap().unwrap().index;
    for address in netlink.addresses(bridge).unwrap() {
        netlink.del_address(bridge, address).unwrap();
    }
    netlink.set_down(bridge).unwrap();
    eventually("it is up again and has its address", all_reach);
    netlink.delete_link(bridge).unwrap();
    eventually("there is one again, with all pods", all_reach);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn workers_have_a_nice_value_by_default() {
    for (args, share, label) in [
        (&[][..], (-10, libc::SCHED_BATCH), Some("nice=-10")),
        (
            &["--worker-nice", "-3"],
            (-3, libc::SCHED_BATCH),
            Some("nice=-3"),
        ),
        (&["--worker-nice", "off"], (0, libc::SCHED_OTHER), None),
    ] {
        let world = switched(1, 1, args);
        let node = &world.nodes[0];
        let offloads = node.status().unwrap().overlay.offloads;
        let shown = offloads.iter().find(|label| label.starts_with("nice"));
        assert_eq!(shown.map(String::as_str), label, "{args:?}: {offloads:?}");
        let threads = threads(&node.netns);
        let (workers, others): (Vec<_>, Vec<_>) = threads
            .iter()
            .partition(|(name, ..)| name.starts_with("worker-"));
        let is = |wanted| move |(_, nice, policy): &&(String, i32, i32)| (*nice, *policy) == wanted;
        assert!(!workers.is_empty() && !others.is_empty(), "{threads:?}");
        assert!(workers.iter().all(is(share)), "{args:?}: {threads:?}");
        // Workers must not have priority over pods by default.
        assert!(
            others.iter().all(is((0, libc::SCHED_OTHER))),
            "{args:?}: {threads:?}"
        );
    }
}

/// Name, nice value and scheduling policy of all threads in a namespace (fields 19 and 41 of
/// proc_pid_stat(5)).
fn threads(netns: &NetNs) -> Vec<(String, i32, i32)> {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    let inside = entries(Path::new("/proc")).filter(|process| {
        NetNs::open(&process.path().join("ns/net")).is_ok_and(|of| of.same_as(netns))
    });
    let threads = inside.flat_map(|process| entries(&process.path().join("task")));
    threads
        .filter_map(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
            let (name, rest) = stat.split_once(" (")?.1.rsplit_once(") ")?;
            let fields: Vec<_> = rest.split(' ').collect();
            let number = |field: usize| fields.get(field - 3)?.parse().ok();
            Some((name.to_owned(), number(19)?, number(41)?))
        })
        .collect()
}

/// While a router is stopped, the kernel drops what exceeds its queues. The router reports that
/// later.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn drops_of_the_kernel_are_counted() {
    let world = switched(2, 1, &[]);
    assert_all_reach(&world);
    let node = &world.nodes[1];
    world.signal_router(1, Signal::SIGSTOP).unwrap();
    // More than the queue of the TAP and the receive buffer can hold.
    let pod = &world.pods[1];
    flood(&pod.netns, (v4(&world.pods[0]), 9).into(), 20_000);
    flood(
        &world.nodes[0].netns,
        (node.layout.address, 6784).into(),
        600_000,
    );
    world.signal_router(1, Signal::SIGCONT).unwrap();
    for reason in ["tap_queue_full", "underlay_queue_full"] {
        eventually(reason, || {
            let status = node.status();
            status.is_ok_and(|status| counter(&status, &format!("drop_{reason}")) > 0)
        });
    }
    assert_all_reach(&world);
}

/// Sends this many datagrams of one byte.
fn flood(from: &NetNs, dest: SocketAddr, count: usize) {
    let options = UdpOptions::new("0.0.0.0:0".parse().unwrap());
    let socket = from.run(|| UdpSocket::bind(&options)).unwrap().unwrap();
    let batch = [Datagram {
        dest,
        bytes: &[0],
        segment: 0,
    }; 64];
    for _ in 0..count / batch.len() {
        // Errors count too: the purpose is to fill the other end.
        let _ = socket.send_batch(&batch);
    }
}
