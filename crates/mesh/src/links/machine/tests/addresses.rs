//! NATs, peers that change their address, and forged datagrams.

use std::net::{IpAddr, SocketAddr};

use wire::probe::{Probe, ProbeKind};

use super::*;

#[test]
fn a_node_behind_a_translating_nat_is_reached_over_sleeve() {
    let mut net = Net::new(3, 1);
    net.behind_nat(2, [203, 0, 113, 1]);
    net.join();
    let took = net.until(S(10), Net::is_whole).unwrap();
    assert!(took < S(2), "{took:?}");
    net.run(S(5));
    let inside = net.path(2, 0);
    assert!(
        inside.starts_with("sleeve direct 10.0.0.1:6783"),
        "{inside}"
    );
    let outside = net.path(0, 2);
    assert!(
        outside.starts_with("sleeve direct 203.0.113.1:"),
        "{outside}"
    );
    assert_eq!(net.path(0, 1), "vxlan direct 10.0.0.2:6784 1 1450");
    let seen = net.nodes[2].facts.sleeve_seen.unwrap();
    assert!(
        outside.contains(&seen.to_string()),
        "{outside}, seen as {seen}"
    );
    assert_ne!(seen.port(), 6783);
    assert_eq!(net.nodes[0].facts.sleeve_seen, None);
}

#[test]
fn a_mapping_is_kept_alive_without_traffic() {
    let mut net = Net::new(2, 2);
    net.behind_nat(1, [203, 0, 113, 1]);
    net.join();
    net.run(S(10));
    let start = net.now;
    net.run(S(600));
    assert_eq!(net.changes(0, 1, start), [""; 0]);
    assert_eq!(net.changes(1, 0, start), [""; 0]);
}

/// Three nodes behind one NAT and one outside, which has links to all of them after `time`. The
/// three are neighbours, so most peers observe their inner addresses, and no entry has the outer
/// one.
fn observed_by_one_peer(idle: Duration, time: Duration) -> Net {
    let mut net = Net::with(4, 7, |_, config| config.timing.idle = idle);
    for node in 1..4 {
        net.behind_nat(node, [203, 0, 113, 1]);
    }
    net.join();
    net.run(time);
    for node in 1..4 {
        assert_eq!(net.nodes[node].facts.sleeve_seen, None);
        let path = net.path(0, node);
        assert!(path.starts_with("sleeve direct 203.0.113.1:"), "{path}");
    }
    net
}

/// The VXLAN probes arrive first, but answers to their source address are lost. They must not delay
/// the sleeve probes: in a large network the next ones come minutes later.
#[test]
fn a_node_behind_a_nat_is_found_even_if_one_peer_alone_observes_it() {
    observed_by_one_peer(S(380), S(3));
}

/// The peers inside outvote the one outside about the observed address. So only the node outside
/// knows the mappings, and only from source addresses.
#[test]
fn a_mapping_known_only_to_the_peer_is_kept_alive() {
    let mut net = observed_by_one_peer(S(10), S(20));
    // As in a large network, where idle links are rarely probed.
    for node in &mut net.nodes {
        node.links.config.timing.idle = S(100);
    }
    let start = net.now;
    net.run(S(600));
    for node in 1..4 {
        assert_eq!(net.changes(0, node, start), [""; 0]);
        assert_eq!(net.changes(node, 0, start), [""; 0]);
    }
}

#[test]
fn links_recover_within_seconds_after_a_nat_restart() {
    let mut net = Net::new(2, 3);
    net.behind_nat(1, [203, 0, 113, 1]);
    net.join();
    net.flow(0, 1);
    net.run(S(10));
    let before = net.path(0, 1);
    net.restart_nat(1);
    let moved = net.until(S(10), |net| net.path(0, 1) != before).unwrap();
    assert!(net.path(0, 1).starts_with("sleeve direct 203.0.113.1:"));
    assert!(moved < S(3), "{moved:?}");
    let start = net.now;
    net.run(S(10));
    assert_eq!(net.lost_since(start + MS(1)), 0);
}

#[test]
fn nodes_behind_different_nats_connect_by_their_observed_addresses() {
    let mut net = Net::new(3, 4);
    net.behind_nat(1, [203, 0, 113, 1]);
    net.behind_nat(2, [203, 0, 113, 2]);
    net.join();
    net.until(S(20), Net::is_whole).unwrap();
    net.until(S(30), |net| {
        net.path(1, 2).starts_with("sleeve direct") && net.path(2, 1).starts_with("sleeve direct")
    })
    .unwrap();
}

#[test]
fn nodes_behind_the_same_nat_are_distinguished() {
    let mut net = Net::new(3, 5);
    net.behind_nat(1, [203, 0, 113, 1]);
    net.behind_nat(2, [203, 0, 113, 1]);
    net.join();
    net.until(S(10), Net::is_whole).unwrap();
    net.run(S(5));
    for node in [1, 2] {
        let (path, seen) = (
            net.path(0, node),
            net.nodes[node].facts.sleeve_seen.unwrap(),
        );
        assert!(path.starts_with(&format!("sleeve direct {seen}")), "{path}");
        assert_eq!(seen.ip().to_string(), "203.0.113.1");
        let why = net.reason(0, node).unwrap();
        assert!(
            why.starts_with("203.0.113.1 is also an address of n"),
            "{why}"
        );
    }
    assert_eq!(
        net.path(1, 2),
        "vxlan direct 10.0.0.3:6784 1 1450",
        "they are neighbours inside"
    );
}

/// For a moment, both seem to have the same address.
#[test]
fn nodes_that_exchange_addresses_return_to_vxlan() {
    for seed in 0..40 {
        let mut net = Net::new(3, seed);
        net.join();
        net.flow(0, 1);
        net.flow(0, 2);
        net.run(S(10));
        let [first, second] = [1, 2].map(|node| net.nodes[node].facts.addresses[0]);
        net.renumber(1, IpAddr::from([10, 0, 0, 99]));
        net.renumber(2, first);
        net.run(Duration::from_millis(seed * 50));
        net.renumber(1, second);
        net.run(S(10));
        for (node, ip) in [(1, second), (2, first)] {
            let path = net.path(0, node);
            let vxlan = format!("vxlan direct {ip}:");
            assert!(path.starts_with(&vxlan), "seed {seed}: {path}");
        }
    }
}

#[test]
fn forged_datagrams_do_not_change_the_path() {
    let mut net = Net::new(2, 6);
    net.join();
    net.flow(0, 1);
    net.run(S(10));
    let start = net.now;
    for n in 0..2000_u16 {
        let probe = Probe {
            kind: ProbeKind::Request,
            size: 68,
            source: net.nodes[1].id,
            destination: net.nodes[0].id,
            run: 7,
            nonce: n.into(),
        };
        let from = SocketAddr::from(([172, 16, 100, 7], 1000 + n));
        net.forge(0, from, probe.frame());
        let kind = ProbeKind::Reply {
            observed: from,
            plain: true,
        };
        net.forge(0, from, Probe { kind, ..probe }.frame());
        net.run(MS(20));
    }
    assert_eq!(net.changes(0, 1, start), [""; 0]);
    assert_eq!(net.path(0, 1), "vxlan direct 10.0.0.2:6784 1 1450");
    assert_eq!(net.nodes[0].links.counters().stray_answers, 2000);
    assert_eq!(net.nodes[0].facts.sleeve_seen, None);
    // This node sends no more than it receives, at a limited rate.
    let busiest = net.nodes[0].probes.values().max().unwrap();
    assert!(*busiest < 120, "{busiest} probes in a second");
    assert!(
        net.nodes[0].links.counters().addresses_evicted > 0,
        "the table is bounded"
    );
}

#[test]
fn a_peer_with_two_addresses_does_not_flap() {
    let mut net = Net::new(2, 7);
    let second: IpAddr = "172.16.2.9".parse().unwrap();
    net.nodes[1].facts.addresses.push(second);
    net.join();
    net.flow(0, 1);
    net.run(S(60));
    assert_eq!(net.changes(0, 1, S(0)), ["vxlan"]);
    // The peer gets another address and publishes it.
    net.renumber(1, second);
    net.join();
    let moved = net
        .until(S(10), |net| net.path(0, 1).contains("172.16.2.9"))
        .unwrap();
    assert!(moved < S(3), "{moved:?}");
}

#[test]
fn a_peer_that_moved_is_found_by_its_probes() {
    let mut net = Net::new(2, 8);
    net.join();
    net.flow(1, 0);
    net.run(S(20));
    // The new address is not published, because the control path is down too.
    let new: IpAddr = "172.16.2.77".parse().unwrap();
    net.move_silently(1, new);
    let moved = net
        .until(S(10), |net| net.path(0, 1).contains("172.16.2.77"))
        .unwrap();
    assert!(moved < S(5), "{moved:?}");
}

#[test]
fn a_lost_address_is_not_published_as_that_of_a_nat() {
    let mut net = Net::with(3, 1, |_, _| {});
    net.join();
    net.run(S(5));
    net.renumber(2, [10, 0, 7, 7].into());
    assert_eq!(net.nodes[2].facts.sleeve_seen, None);
}
