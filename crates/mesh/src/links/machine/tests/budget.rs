//! The rate of probes.

use std::collections::BTreeMap;

use wire::PeerId;

use super::*;
use crate::links::facts::PeerUpdate;
use crate::links::{LinkInput, LinkOutput, LinkState};

/// Probes and answers per second of the busiest node, averaged over the last `seconds`.
fn rate(net: &Net, seconds: u64) -> u64 {
    let from = net.now.as_secs() - seconds;
    let of = |node: &net::Node| {
        node.probes
            .range(from..)
            .map(|(_, count)| count)
            .sum::<u64>()
    };
    net.nodes.iter().map(of).max().unwrap() / seconds
}

#[test]
#[ignore = "slow: .ci/full"]
fn the_idle_probe_rate_does_not_depend_on_the_number_of_peers() {
    for count in [3, 30, 120] {
        let mut net = Net::new(count, 1);
        net.join();
        let took = net.until(S(30), Net::is_whole).unwrap();
        assert!(took < S(10), "{count}: {took:?}");
        net.run(S(300));
        let rate = rate(&net, 100);
        assert!(rate <= 21, "{count} nodes: {rate} a second");
    }
}

#[test]
fn failure_detection_stays_fast_when_half_of_the_peers_vanish() {
    let mut net = Net::new(80, 2);
    net.join();
    net.run(S(60));
    net.flow(0, 1);
    net.run(S(10));
    for a in 0..40 {
        for b in 40..80 {
            net.cut(a, b, true);
        }
    }
    net.run(S(2));
    net.cut(0, 1, true);
    let took = net
        .until(S(20), |net| net.path(0, 1).contains("via"))
        .unwrap();
    assert!(took < S(6), "{took:?}");
    net.run(S(20));
    assert!(rate(&net, 20) < 300, "{} a second", rate(&net, 20));
}

#[test]
fn i6_answers_are_rate_limited() {
    let mut net = Net::new(2, 3);
    net.join();
    net.run(S(10));
    let probe = wire::probe::Probe {
        kind: wire::probe::ProbeKind::Request,
        size: 68,
        source: net.nodes[1].id,
        destination: net.nodes[0].id,
        run: 7,
        nonce: 1,
    };
    let from = "10.0.0.2:6783".parse().unwrap();
    for _ in 0..5000 {
        net.forge(0, from, probe.frame());
    }
    let counters = net.nodes[0].links.counters();
    assert!(
        counters.answers_sent < 200 && counters.answers_limited > 4800,
        "{counters:?}"
    );
}

#[test]
fn i6_tables_are_bounded() {
    let mut net = Net::with(6, 4, |_, config| config.limits.peers = 3);
    net.join();
    net.run(S(20));
    assert_eq!(net.nodes[0].links.views(net.now).len(), 3);
    assert!(net.nodes[0].links.counters().peers_full >= 2);
    assert!(net.nodes[0].links.counters().unknown_peer > 0);
}

/// A new node knows all peers at once and probes them before they know it. Later each of them
/// probes it once and then rarely, so it must not wait for its own next turn.
#[test]
fn a_new_node_connects_as_soon_as_its_peers_probe_it() {
    let count = 300;
    let mut net = Net::new(count, 9);
    for other in 1..count {
        let (id, facts) = (net.nodes[other].id, net.nodes[other].facts.clone());
        net.update_peer(
            0,
            PeerUpdate::Known {
                id,
                facts: facts.into(),
            },
        );
    }
    net.run(S(8));
    assert_eq!(net.nodes[0].table.len(), 0, "unknown nodes get no answer");
    let (id, facts) = (net.nodes[0].id, net.nodes[0].facts.clone());
    for other in 1..count {
        let facts = facts.clone().into();
        net.update_peer(other, PeerUpdate::Known { id, facts });
    }
    let took = net.until(S(60), |net| net.nodes[0].table.len() == count - 1);
    assert!(took.unwrap() < S(4), "{took:?}");
}

#[test]
fn a_large_cluster_does_not_greet_a_new_router_at_once() {
    let mut net = Net::new(80, 3);
    net.join();
    net.run(S(30));
    let (id, now) = (PeerId([0xee; 8]), net.now);
    let facts = std::sync::Arc::new(net.nodes[0].facts.clone());
    let greeted = net.nodes[1..].iter_mut().map(|node| {
        let facts = std::sync::Arc::clone(&facts);
        node.links.update_peer(PeerUpdate::Known { id, facts }, now);
        (0..=5).find(|tenth| {
            node.links
                .handle(LinkInput::Timeout, now + S(1) * *tenth / 10);
            std::iter::from_fn(|| node.links.poll_output())
                .any(|output| matches!(output, LinkOutput::Probe(probe) if probe.to == id))
        })
    });
    let greeted: Vec<_> = greeted.collect();
    let within = |tenth| greeted.iter().filter(|at| **at == Some(tenth)).count();
    assert!(
        !greeted.contains(&None) && (0..=5).all(|tenth| within(tenth) < 30),
        "{greeted:?}"
    );
}

/// Status uses this duration to report a peer as unreachable.
#[test]
fn the_time_of_a_new_link_starts_with_its_first_probe() {
    for seed in seeds(3) {
        let mut net = Net::new(1, seed);
        let node = &mut net.nodes[0];
        for number in 1..500 {
            let id = PeerId((u64::MAX - number).to_be_bytes());
            let facts = node.facts.clone().into();
            node.links
                .update_peer(PeerUpdate::Known { id, facts }, net.now);
        }
        let (mut probed, mut longest) = (BTreeMap::new(), Duration::ZERO);
        for now in (0..40).map(|step| net.now + MS(100) * step) {
            node.links.handle(LinkInput::Timeout, now);
            while let Some(output) = node.links.poll_output() {
                if let LinkOutput::Probe(probe) = output {
                    probed.entry(probe.to).or_insert(now);
                }
            }
            let views = node.links.views(now);
            for link in views.iter().filter(|it| it.state == LinkState::Connecting) {
                assert_eq!(link.since, now - *probed.get(&link.id).unwrap_or(&now));
                longest = longest.max(link.since);
            }
        }
        assert!(!longest.is_zero());
        assert!(
            probed.values().any(|at| *at > net.now + S(1)),
            "no link has waited"
        );
    }
}

#[test]
fn a_lasting_backlog_slows_new_links_and_does_not_stop_them() {
    for (seed, peers) in seeds(6).zip([20, 40, 60, 80, 100, 120]) {
        let mut net = Net::with(peers + 1, seed, |_, config| protect(config, seed));
        net.input(0, LinkInput::Backlog(true));
        // They do not know this node, so none of them begins a link.
        for other in 1..=peers {
            let (id, facts) = (net.nodes[other].id, net.nodes[other].facts.clone().into());
            net.update_peer(0, PeerUpdate::Known { id, facts });
        }
        let has_probed_all = |net: &Net| {
            let links = &net.nodes[0].links;
            !net.nodes
                .iter()
                .any(|peer| links.is_best_path_unprobed(peer.id))
        };
        let took = net.until(S(60), has_probed_all).unwrap();
        assert!(
            took.abs_diff(MS(100 * peers as u64)) <= MS(200),
            "{peers}: {took:?}"
        );
    }
}
