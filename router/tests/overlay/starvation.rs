//! A pod that sends faster than its worker forwards stops no other traffic.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use lab::layout::IFNAME;
use lab::world::Pod;
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};

use crate::cluster::{PATIENCE, assert_all_reach, counter, eventually, switched};

/// One call sends this many datagrams of [`SEGMENT`] bytes, and the worker has to make each.
const SEGMENTS: usize = 64;
const SEGMENT: u8 = 16;

/// Ends the flood, also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn bind(pod: &Pod) -> UdpSocket {
    let bind = || UdpSocket::bind((pod.address.addr(), 0));
    let socket = pod.netns.run(bind).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn packets_and_probes_arrive_against_a_flood() {
    let world = switched(2, 1, &["--queues", "1"]);
    assert_all_reach(&world);
    let node = &world.nodes[0];
    let count = |name| counter(&node.status().unwrap(), name);
    // Without segmentation offload, a frame costs the worker far more than the pod. The long queue
    // outlasts the pauses of the flooding thread.
    let tap = node.status().unwrap().overlay.tap;
    for change in [[IFNAME, "gso_max_segs", "1"], [&tap, "txqueuelen", "20000"]] {
        let mut ip = Command::new("ip");
        ip.args(["link", "set"]).args(change);
        assert!(node.netns.run(|| ip.status()).unwrap().unwrap().success());
    }

    let [flooder, sink, sender, receiver] = [0, 1, 1, 0].map(|pod| bind(&world.pods[pod]));
    flooder.connect(sink.local_addr().unwrap()).unwrap();
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    setsockopt(&flooder, UdpGsoSegment, &SEGMENT.into()).unwrap();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            let datagrams = vec![0; SEGMENTS * usize::from(SEGMENT)];
            while !is_over.load(Relaxed) {
                // Full queues refuse some.
                let _ = flooder.send(&datagrams);
            }
        });
        for _ in 0..1000 {
            sink.recv(&mut [0; 64]).unwrap();
        }
        let probes = count("probes");
        for number in 0..20_u8 {
            sender.send(&[number]).unwrap();
            let mut received = [0];
            let arrived = receiver.recv(&mut received);
            assert!(arrived.is_ok(), "datagram {number} starves: {arrived:?}");
            assert_eq!(received, [number]);
        }
        eventually("a probe arrives", || count("probes") > probes);
    });
}
