//! Probes and frames as datagrams: faults on the underlay have only their expected effects, and all
//! links recover.

use std::time::Duration;

use mesh::Input;
use sim::check::{all_know_all, arrived, no_link_lost};
use sim::{Cluster, run};
use wire::Encapsulation;

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// Starts a cluster of `least` to `most` nodes with one target each.
fn start(cluster: &mut Cluster, least: usize, most: usize) -> Vec<usize> {
    let count = least + cluster.below(most - least + 1);
    let nodes: Vec<usize> = cluster.add(count).collect();
    for number in &nodes[1..] {
        cluster.target(*number, 0);
    }
    for number in &nodes {
        cluster.start(*number);
    }
    nodes
}

fn settle(cluster: &mut Cluster, within: Duration) -> Result<(), String> {
    if cluster.run_until(within, |cluster| all_know_all(cluster).is_ok()) {
        return Ok(());
    }
    all_know_all(cluster)
}

/// I3: a broadcast from each node arrives at all others exactly once.
fn all_hear_all(cluster: &mut Cluster) -> Result<(), String> {
    let inside = cluster.inside();
    let sent: Vec<u64> = inside.iter().map(|node| cluster.broadcast(*node)).collect();
    cluster.run_for(S(1));
    arrived(cluster, &sent)?;
    let others = inside.len() - 1;
    let short = |number: &&u64| {
        let frame = cluster.frames.get(**number);
        frame.is_none_or(|frame| frame.copies.len() != others)
    };
    match sent.iter().find(short) {
        Some(number) => Err(format!("frame {number} was not sent to all")),
        None => Ok(()),
    }
}

/// Applies a random fault to packets between two machines, in one direction or both.
fn trouble(cluster: &mut Cluster, a: usize, b: usize) {
    let kind = cluster.rng.below(10);
    let amount = cluster.rng.below(1000);
    let change = move |rule: &mut sim::Rule| match kind {
        0 => rule.vxlan = false,
        1 => rule.sleeve = false,
        2 => (rule.vxlan, rule.sleeve) = (false, false),
        3 => rule.tcp = false,
        4 => rule.lost = amount,
        5 => rule.lost = amount / 10,
        6 => rule.twice = amount,
        7 => rule.jitter = MS(amount),
        8 => rule.mtu = 1280 + u16::try_from(amount / 5).unwrap_or(0),
        _ => *rule = sim::Rule::SHUT,
    };
    match cluster.rng.below(4) {
        0 => cluster.rule(a, b, change),
        1 => cluster.everywhere(change),
        _ => cluster.one_way(a, b, change),
    }
}

/// Puts some machines behind NATs, but not the first two.
fn translate(cluster: &mut Cluster) {
    let mut inner: Vec<usize> = Vec::new();
    for number in 2..8 {
        if cluster.rng.below(3) == 0 {
            inner.push(number);
        }
    }
    let cut = cluster.below(inner.len() + 1);
    let (one, two) = inner.split_at(cut);
    for nodes in [one, two] {
        let symmetric = cluster.rng.below(3) == 0;
        if !nodes.is_empty() {
            cluster.translate(nodes, symmetric);
        }
    }
}

fn schedule(cluster: &mut Cluster, nat: bool) -> Result<(), String> {
    if nat {
        translate(cluster);
    }
    let nodes = start(cluster, 3, 7);
    settle(cluster, S(120))?;
    for _ in 0..25 {
        let node = nodes[cluster.below(nodes.len())];
        let other = nodes[cluster.below(nodes.len())];
        let running = cluster.nodes()[node].router.is_some();
        match cluster.rng.below(18) {
            0 if running => cluster.crash(node),
            1 if running => cluster.power_off(node),
            2 if running => cluster.stop(node),
            3 if running => cluster.go_on(node),
            4 if !running => cluster.lose_state(node),
            5 => cluster.partition(&[node, other]),
            6 | 7 => cluster.heal(),
            8 => cluster.reset_any(),
            9 => cluster.corrupt_any(&[0, 0, 0, 1, 77, 0xff]),
            10 => {
                // Up to an hour earlier or later, as after an empty battery.
                let clock = 1 + cluster.rng.below(7_200_000);
                cluster.set_clock(node, clock);
            }
            11 => {
                let rate = 100 + u32::try_from(cluster.rng.below(10_000)).unwrap_or(0);
                cluster.slow_down(node, Some(rate));
            }
            12 => cluster.restart_nats(Duration::ZERO),
            _ if !running => cluster.start(node),
            _ => trouble(cluster, node, other),
        }
        // Pods send frames all the time.
        for _ in 0..10 {
            let from = nodes[cluster.below(nodes.len())];
            if cluster.rng.below(2) == 0 {
                cluster.broadcast(from);
            } else {
                cluster.unicast(from, other);
            }
            let pause = cluster.rng.up_to(S(3));
            cluster.run_for(pause);
        }
        cluster.frames.check()?;
        let past = cluster.now().saturating_sub(S(30));
        cluster.frames.forget_before(past);
    }
    cluster.heal();
    for node in &nodes {
        cluster.slow_down(*node, None);
        cluster.go_on(*node);
        if !cluster.nodes()[*node].is_in() {
            cluster.start(*node);
        }
    }
    // The first node has no target, and may have lost its state.
    let at = cluster.nodes()[1].control();
    cluster.input(0, Input::Connect(at.into()));
    settle(cluster, S(400))?;
    if nat {
        // An idle link through a restarted NAT fails only with its next probe.
        cluster.run_for(S(60));
        all_know_all(cluster)?;
    }
    all_hear_all(cluster)?;
    // The state is stable.
    cluster.run_for(S(60));
    all_know_all(cluster)?;
    all_hear_all(cluster)
}

#[test]
#[ignore = "slow: .ci/run"]
fn i3_frames_arrive_once_and_links_recover_from_faults() {
    run(4000..4500, |cluster| schedule(cluster, false));
}

/// Nodes get the addresses of others, as from a DHCP server that lost its leases.
#[test]
fn links_follow_nodes_that_exchange_addresses() {
    run(4500..4540, |cluster| {
        let nodes = start(cluster, 3, 5);
        settle(cluster, S(60))?;
        for _ in 0..4 {
            let mut some = nodes.clone();
            while some.len() > 2 && cluster.below(2) == 0 {
                some.remove(cluster.below(some.len()));
            }
            let first = cluster.below(some.len());
            some.rotate_left(first);
            cluster.rotate_addresses(&some);
            settle(cluster, S(100))?;
            all_hear_all(cluster)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "slow: .ci/full"]
fn i3_the_same_behind_nats() {
    run(5000..5300, |cluster| schedule(cluster, true));
}

/// Handshakes are lost, delayed, duplicated, relayed, started by both sides at once, and forgotten
/// by one side.
#[test]
#[ignore = "slow: .ci/full"]
fn i4_the_same_with_encryption() {
    run(5400..5480, |cluster| {
        cluster.password = Some(1);
        schedule(cluster, false)
    });
    run(5500..5560, |cluster| {
        cluster.password = Some(1);
        schedule(cluster, true)
    });
}

#[test]
fn i4_sessions_are_renewed_without_a_lost_frame() {
    run(5600..5630, |cluster| {
        cluster.password = Some(1);
        let nodes = start(cluster, 2, 5);
        settle(cluster, S(60))?;
        let sessions = |cluster: &Cluster| -> u64 {
            let counters = nodes.iter().filter_map(|n| cluster.session_counters(*n));
            counters.map(|counters| counters.completed).sum()
        };
        let before = sessions(cluster);
        cluster.everywhere(|rule| rule.jitter = MS(20));
        let sent = talk(cluster, nodes[0], nodes[1], S(600));
        cluster.run_for(S(1));
        arrived(cluster, &sent)?;
        let replaced = sessions(cluster) - before;
        if replaced < 4 {
            return Err(format!("{replaced} sessions in ten minutes"));
        }
        cluster.frames.check()
    });
}

#[test]
fn i4_a_node_with_another_password_gets_no_frame() {
    run(5700..5710, |cluster| {
        cluster.password = Some(1);
        let nodes: Vec<usize> = cluster.add(3).collect();
        cluster.target(1, 0);
        cluster.target(2, 0);
        cluster.start(0);
        cluster.start(1);
        cluster.password = Some(2);
        // Its control connections are not rejected here, because this test is about frames.
        cluster.start(2);
        cluster.run_for(S(60));
        let id = |number: usize| cluster.nodes()[nodes[number]].hello.id;
        let links = |number: usize, other: usize| {
            cluster.nodes()[nodes[number]]
                .links()
                .contains_key(&id(other))
        };
        if !links(0, 1) || !links(1, 0) || links(0, 2) || links(2, 0) || links(1, 2) {
            return Err("a link with the stranger, or a missing one".to_owned());
        }
        let counters = cluster.session_counters(0);
        if counters.is_none_or(|counters| counters.other_password == 0) {
            return Err("nobody was refused".to_owned());
        }
        cluster.frames.check()
    });
}

#[test]
#[ignore = "slow: .ci/full"]
fn i5_frames_pass_without_the_control_plane() {
    run(6000..6200, |cluster| {
        let nodes = start(cluster, 3, 8);
        settle(cluster, S(60))?;
        let since = cluster.now();
        for _ in 0..20 {
            let node = cluster.pick(&nodes).unwrap();
            let other = cluster.pick(&nodes).unwrap();
            match cluster.rng.below(6) {
                0 => cluster.rule(node, other, |rule| rule.tcp = false),
                1 => cluster.everywhere(|rule| rule.tcp = false),
                2 => cluster.heal(),
                3 => cluster.corrupt_any(&[0, 0, 0, 3, 5, 0x0a, 0xff]),
                4 => cluster.slow_down(node, Some(300)),
                _ => cluster.reset_any(),
            }
            for _ in 0..4 {
                let pause = cluster.rng.up_to(S(15));
                cluster.run_for(pause);
                all_hear_all(cluster)?;
            }
            no_link_lost(cluster, &nodes, since)?;
        }
        cluster.heal();
        for node in &nodes {
            cluster.slow_down(*node, None);
        }
        settle(cluster, S(300))?;
        no_link_lost(cluster, &nodes, since)
    });
}

/// Exchanges frames between two nodes for a while.
fn talk(cluster: &mut Cluster, a: usize, b: usize, span: Duration) -> Vec<u64> {
    let end = cluster.now() + span;
    let mut sent = Vec::new();
    while cluster.now() < end {
        sent.push(cluster.unicast(a, b));
        sent.push(cluster.unicast(b, a));
        cluster.run_for(MS(100));
    }
    sent
}

#[test]
fn traffic_moves_to_another_path_within_seconds_and_returns() {
    run(6500..6600, |cluster| {
        let nodes = start(cluster, 3, 6);
        settle(cluster, S(60))?;
        let (a, b) = (nodes[1], nodes[2]);
        let via = |cluster: &Cluster| {
            let link = cluster.nodes()[a].links().get(&cluster.nodes()[b].hello.id);
            link.map(|(_, link)| (link.encapsulation, link.relay.is_some()))
        };
        for (vxlan, sleeve, wanted) in [
            (false, true, (Encapsulation::Sleeve, false)),
            (true, true, (Encapsulation::Vxlan, false)),
            (false, false, (Encapsulation::Sleeve, true)),
            (true, true, (Encapsulation::Vxlan, false)),
        ] {
            cluster.rule(a, b, |rule| (rule.vxlan, rule.sleeve) = (vxlan, sleeve));
            talk(cluster, a, b, S(20));
            let sent = talk(cluster, a, b, S(5));
            cluster.run_for(S(1));
            arrived(cluster, &sent)?;
            if via(cluster) != Some(wanted) {
                return Err(format!("wanted {wanted:?}, have {:?}", via(cluster)));
            }
        }
        cluster.rule(a, b, |rule| rule.mtu = 1400);
        talk(cluster, a, b, S(20));
        let sent = talk(cluster, a, b, S(5));
        cluster.run_for(S(1));
        arrived(cluster, &sent)
    });
}

#[test]
#[ignore = "slow: .ci/full"]
fn i6_a_slow_reader_does_not_affect_other_nodes() {
    run(6700..6730, |cluster| {
        let nodes = start(cluster, 3, 8);
        settle(cluster, S(60))?;
        // A full mesh.
        cluster.run_for(S(30));
        let since = cluster.now();
        let slow = cluster.pick(&nodes).unwrap();
        let others: Vec<usize> = nodes.iter().copied().filter(|n| *n != slow).collect();
        cluster.slow_down(slow, Some(1000));
        let mut sent = vec![0; nodes.len()];
        for number in 0..120_u8 {
            let from = cluster.pick(&others).unwrap();
            sent[from] += 1;
            let all = Input::SendGossip {
                to: None,
                channel: 3,
                payload: vec![number; 200_000],
            };
            cluster.input(from, all);
            cluster.run_for(MS(500));
            let most = cluster.most_waiting();
            if most > 6 << 20 {
                return Err(format!("{most} bytes wait for a slow reader"));
            }
        }
        cluster.run_for(S(5));
        for number in &others {
            let got = cluster.nodes()[*number].gossip.len();
            if got != 120 - sent[*number] {
                return Err(format!(
                    "{number} got {got} messages and sent {}",
                    sent[*number]
                ));
            }
        }
        no_link_lost(cluster, &nodes, since)?;
        cluster.slow_down(slow, None);
        settle(cluster, S(300))
    });
}

/// K9: a machine without its state directory returns with a new identity. All nodes soon forget the
/// old one, and no link loses its better path.
#[test]
fn a_lost_identity_is_forgotten_within_seconds() {
    run(1200..1240, |cluster| {
        let nodes = start(cluster, 3, 6);
        settle(cluster, S(60))?;
        let victim = cluster.pick(&nodes).unwrap();
        cluster.crash(victim);
        cluster.lose_state(victim);
        let span = cluster.rng.up_to(S(10));
        cluster.run_for(span);
        cluster.start(victim);
        let forgotten = |cluster: &Cluster| {
            let meshes = cluster.nodes().iter().filter_map(sim::Machine::mesh);
            let mut known = meshes.map(|mesh| mesh.peers(cluster.now()).len());
            known.all(|known| known == nodes.len() - 1)
        };
        if !cluster.run_until(S(20), |cluster| {
            forgotten(cluster) && all_know_all(cluster).is_ok()
        }) {
            all_know_all(cluster)?;
            return Err("the lost identity is still known".to_owned());
        }
        Ok(())
    });
}
