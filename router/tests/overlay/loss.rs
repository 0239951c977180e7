//! Tests the counter on which the checks for loss rely.

use std::time::Duration;

use lab::world::World;

use crate::cluster::{cluster, nft, sh, v4};
use crate::datagrams::{Datagrams, IN_FLIGHT};

fn start(world: &World) -> Datagrams {
    Datagrams::start(&world.pods[0], &world.pods[1], 0).unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn single_losses_and_outages_are_counted_in_both_directions() {
    let world = cluster(1, 2, &[]);
    for (pod, dropped) in [(0, 1), (1, 1), (1, 2 * IN_FLIGHT)] {
        let (datagrams, netns) = (start(&world), &world.pods[pod].netns);
        let rules = format!(
            "table ip loss {{ chain in {{ type filter hook input priority 0
                meta l4proto udp numgen inc mod 1000000 < {dropped} drop
            }}; }}"
        );
        nft(netns, &rules);
        let error = datagrams.check(dropped - 1, Duration::ZERO).unwrap_err();
        assert!(error.to_string().contains("these are lost"), "{error}");
        datagrams.end(dropped).unwrap();
        nft(netns, "delete table ip loss");
    }
}

/// The client's kernel queues datagrams while the server does not answer ARP requests.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn late_datagrams_are_not_lost() {
    let world = cluster(1, 2, &[]);
    let [client, server] = [0, 1].map(|pod| &world.pods[pod].netns);
    let datagrams = start(&world);
    sh(server, "sysctl -q net.ipv4.conf.eth0.arp_ignore=8");
    sh(client, "sysctl -q net.ipv4.neigh.eth0.mcast_solicit=100");
    // `flush` repeats until no entry is left, and would discard the next entry's queue.
    let address = v4(&world.pods[1]);
    sh(client, &format!("ip neigh delete {address} dev eth0"));
    std::thread::sleep(Duration::from_secs(1));
    sh(server, "sysctl -q net.ipv4.conf.eth0.arp_ignore=0");
    datagrams.end(0).unwrap();
}
