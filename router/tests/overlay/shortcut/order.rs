//! A packet on the shortcut does not overtake one that the kernel still has.

use std::io::Read as _;

use hostnet::NetNs;
use lab::world::World;
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};
use socket2::Type;

use super::{Talk, auto_cluster};
use crate::cluster::sh;

/// A flow on the shortcut between two nodes. The first node's card cuts the pod's bursts.
fn flow(datapath: &str) -> (World, Talk) {
    let world = auto_cluster(2, datapath);
    sh(&world.nodes[0].netns, "ethtool -K eth0 tx off >/dev/null");
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
    talk.speed_up(&world.nodes);
    (world, talk)
}

/// Makes the second node's card pass on all frames of a poll together, as a NIC does.
fn receive_in_batches(world: &World) {
    sh(&world.nodes[1].netns, "ethtool -K eth0 gro on");
    // A veth polls only for a peer without TSO.
    let underlay = NetNs::open(&NetNs::path(&world.layout().underlay_netns())).unwrap();
    let ports = "ip -brief link show type veth | cut -d@ -f1";
    let set = format!("{ports} | xargs -I PORT ethtool -K PORT tso off >/dev/null");
    sh(&underlay, &set);
}

/// A burst's first datagrams take the slower path, because they are longer than the recorded one.
fn assert_order(talk: &Talk) {
    let mut datagram = [0; 2000];
    for len in (10..1400).step_by(5) {
        talk.round_trip(b"short");
        setsockopt(&talk.client, UdpGsoSegment, &i32::try_from(len).unwrap()).unwrap();
        let burst = [vec![0; len], vec![1; len], vec![2]].concat();
        talk.client.send(&burst).unwrap();
        for number in 0..3 {
            (&talk.server).read(&mut datagram).map(drop).unwrap();
            assert_eq!(datagram[0], number, "in a burst of {len} bytes each");
        }
    }
}

#[test]
#[ignore = "needs root: .ci/run"]
fn datagrams_keep_their_order_in_the_tunnel() {
    for has_batches in [false, true] {
        let (world, talk) = flow("vxlan");
        if has_batches {
            receive_in_batches(&world);
        }
        talk.await_tunnel(&world.nodes);
        assert_order(&talk);
    }
}

#[test]
#[ignore = "needs root: .ci/run"]
fn datagrams_keep_their_order_on_direct_routes() {
    let (world, talk) = flow("direct");
    receive_in_batches(&world);
    talk.speed_up(&world.nodes);
    assert_order(&talk);
}
