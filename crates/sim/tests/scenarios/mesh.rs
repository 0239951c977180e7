//! The mesh in clusters with faults.
//!
//! Test names start with the invariant of ARCHITECTURE.md. Each test runs for many seeds.

use std::time::Duration;

use ipam::AllocationKey;
use ipnet::IpNet;
use mesh::links::LinkChange;
use mesh::{ConditionChange, Input, Target};
use node::{Answer, RangeStart, Request};
use sim::check::{all_know_all, connections_are_few_and_enough, dials, no_link_lost};
use sim::{Cluster, run};
use wire::Trouble;

const S: fn(u64) -> Duration = Duration::from_secs;

/// Starts a cluster of 2 to `most` nodes, each with an earlier one as target, and waits until it is
/// connected.
fn settled(cluster: &mut Cluster, most: usize) -> Result<Vec<usize>, String> {
    let count = 2 + cluster.below(most - 1);
    let nodes: Vec<usize> = cluster.add(count).collect();
    for number in &nodes[1..] {
        let at = cluster.below(*number);
        cluster.target(*number, at);
    }
    for number in &nodes {
        cluster.start(*number);
    }
    agree(cluster, S(60))?;
    Ok(nodes)
}

/// Checks that all nodes know each other `within` this time, and that the state is stable
/// afterwards.
fn agree(cluster: &mut Cluster, within: Duration) -> Result<(), String> {
    let agreed = |cluster: &Cluster| {
        all_know_all(cluster).is_ok() && connections_are_few_and_enough(cluster).is_ok()
    };
    if !cluster.run_until(within, agreed) {
        all_know_all(cluster)?;
        connections_are_few_and_enough(cluster)?;
    }
    // Wait for pending dials, including the longest back-off of a target.
    cluster.run_for(S(100));
    let (since, before, inside) = (cluster.now(), dials(cluster), cluster.inside());
    cluster.run_for(S(150));
    all_know_all(cluster)?;
    connections_are_few_and_enough(cluster)?;
    no_link_lost(cluster, &inside, since)?;
    // Targets that do not answer are dialled forever.
    let nodes = cluster.nodes();
    let answered = |target| {
        inside
            .iter()
            .any(|n| Target::from(nodes[*n].control()) == target)
    };
    let mut targets = inside.iter().flat_map(|number| &nodes[*number].targets);
    if targets.all(|target| answered(target.clone())) && dials(cluster) != before {
        return Err("there are dials in an idle network".to_owned());
    }
    Ok(())
}

/// A random time of up to `most` seconds.
fn moment(cluster: &mut Cluster, most: u64) -> Duration {
    cluster.rng.up_to(S(most))
}

#[test]
fn one_target_is_enough_to_join() {
    run(0..100, |cluster| {
        let count = 2 + cluster.below(15);
        let nodes: Vec<usize> = cluster.add(count).collect();
        for number in &nodes {
            // All nodes have the same target, as in a DaemonSet, including the first node itself.
            cluster.target(*number, 0);
            cluster.start(*number);
            let pause = moment(cluster, 3);
            cluster.run_for(pause);
        }
        agree(cluster, S(30))?;
        no_link_lost(cluster, &nodes, S(0))
    });
}

#[test]
fn nodes_that_start_at_once_with_random_targets_connect() {
    run(100..250, |cluster| {
        let nodes = settled(cluster, 16)?;
        no_link_lost(cluster, &nodes, S(0))
    });
}

#[test]
fn a_new_node_is_known_to_all_within_seconds() {
    run(250..300, |cluster| {
        let nodes = settled(cluster, 20)?;
        let new_node = cluster.add(1).start;
        let at = cluster.pick(&nodes).unwrap();
        cluster.target(new_node, at);
        cluster.start(new_node);
        if !cluster.run_until(S(6), |cluster| all_know_all(cluster).is_ok()) {
            all_know_all(cluster)?;
        }
        agree(cluster, S(1))
    });
}

/// In a large network, a node's updates are delayed. Those that a new node depends on are not: no
/// other node can reach it before its only neighbour lists it.
#[test]
#[ignore = "slow: .ci/full"]
fn a_new_node_with_one_neighbour_becomes_reachable_without_delay() {
    const NODES: usize = 300;
    let mut cluster = Cluster::new(1);
    cluster.thorough = false;
    cluster.probes_links = |_| false;
    let all_reach_all = |cluster: &Cluster| {
        let others = cluster.inside().len() - 1;
        let mut nodes = cluster.nodes().iter();
        nodes.all(|node| node.reachable.len() == others)
    };
    for number in cluster.add(NODES) {
        if number > 0 {
            cluster.target(number, 0);
        }
        cluster.start(number);
    }
    assert!(
        cluster.run_until(S(60), all_reach_all),
        "they do not become connected"
    );
    cluster.run_for(S(60));
    for which in 0..6 {
        let new_node = cluster.add(1).start;
        for other in 1..new_node {
            cluster.cut(new_node, other);
        }
        cluster.target(new_node, 0);
        cluster.start(new_node);
        let start = cluster.now();
        assert!(
            cluster.run_until(S(60), all_reach_all),
            "new node {which} stays unknown"
        );
        let time = cluster.now() - start;
        assert!(time < S(3), "new node {which} is known only after {time:?}");
    }
}

#[test]
fn i5_connection_resets_take_no_link_down() {
    run(300..400, |cluster| {
        let nodes = settled(cluster, 10)?;
        let since = cluster.now();
        for _ in 0..60 {
            cluster.reset_any();
            let pause = moment(cluster, 8);
            cluster.run_for(pause);
        }
        no_link_lost(cluster, &nodes, since)?;
        agree(cluster, S(150))?;
        no_link_lost(cluster, &nodes, since)
    });
}

#[test]
fn i5_invalid_messages_take_no_link_down() {
    run(400..480, |cluster| {
        let nodes = settled(cluster, 8)?;
        let since = cluster.now();
        for _ in 0..60 {
            let garbage: Vec<u8> = match cluster.rng.below(3) {
                0 => vec![0xff; 64],
                1 => vec![0, 0, 0, 3, 5, 0x0a, 0xff],
                _ => cluster.rng.next_u64().to_be_bytes().to_vec(),
            };
            cluster.corrupt_any(&garbage);
            let pause = moment(cluster, 8);
            cluster.run_for(pause);
        }
        agree(cluster, S(150))?;
        no_link_lost(cluster, &nodes, since)
    });
}

#[test]
#[ignore = "slow: .ci/run"]
fn a_partition_affects_only_its_own_links_and_heals() {
    run(500..600, |cluster| {
        let nodes = settled(cluster, 12)?;
        let apart: Vec<usize> = nodes
            .iter()
            .copied()
            .filter(|_| cluster.rng.below(2) == 0)
            .collect();
        let rest: Vec<usize> = nodes
            .iter()
            .copied()
            .filter(|n| !apart.contains(n))
            .collect();
        let since = cluster.now();
        cluster.partition(&apart);
        let span = S(10) + moment(cluster, 900);
        cluster.run_for(span);
        // More than a link needs to notice that its probes are not answered.
        if span > S(160) {
            let across = |a: &usize, b: &usize| {
                let id = cluster.nodes()[*b].hello.id;
                cluster.nodes()[*a].links().contains_key(&id)
            };
            if apart
                .iter()
                .any(|a| rest.iter().any(|b| across(a, b) || across(b, a)))
            {
                return Err("a link across the partition is up".to_owned());
            }
        }
        cluster.heal();
        agree(cluster, S(300))?;
        no_link_lost(cluster, &apart, since)?;
        no_link_lost(cluster, &rest, since)
    });
}

#[test]
fn i5_a_broken_control_path_takes_no_link_down() {
    run(600..650, |cluster| {
        let nodes = settled(cluster, 10)?;
        let since = cluster.now();
        for _ in 0..3 {
            // Only TCP is blocked, around one node or between random pairs.
            let apart = cluster.pick(&nodes).unwrap();
            for other in &nodes {
                if cluster.rng.below(3) > 0 {
                    cluster.rule(apart, *other, |rule| rule.tcp = false);
                }
            }
            let span = moment(cluster, 400);
            cluster.run_for(span);
            cluster.heal();
            let span = moment(cluster, 60);
            cluster.run_for(span);
        }
        no_link_lost(cluster, &nodes, since)?;
        agree(cluster, S(150))?;
        no_link_lost(cluster, &nodes, since)
    });
}

#[test]
fn a_leaving_node_is_removed_everywhere_and_may_rejoin() {
    run(700..780, |cluster| {
        let nodes = settled(cluster, 12)?;
        let leaver = cluster.pick(&nodes).unwrap();
        let id = cluster.nodes()[leaver].hello.id;
        // Its entries may still be in flight when it leaves.
        if cluster.rng.below(2) == 0 {
            let restarted = cluster.pick(&nodes).unwrap();
            if restarted != leaver {
                cluster.crash(restarted);
                cluster.start(restarted);
                let pause = moment(cluster, 2);
                cluster.run_for(pause);
            }
        }
        cluster.leave(leaver);
        let gone = |cluster: &Cluster| {
            cluster
                .inside()
                .iter()
                .all(|n| !cluster.nodes()[*n].links().contains_key(&id))
        };
        if !cluster.run_until(S(2), gone) {
            return Err("the node that left is still known".to_owned());
        }
        if !cluster.nodes()[leaver].links().is_empty() {
            return Err("the node that left still sends".to_owned());
        }
        cluster.crash(leaver);
        agree(cluster, S(150))?;
        if !gone(cluster) {
            return Err("the node that left rejoined by itself".to_owned());
        }
        // A node that is a target of others is found by them. Otherwise its own target leads back.
        let others: Vec<usize> = nodes.iter().copied().filter(|n| *n != leaver).collect();
        let at = cluster.pick(&others).unwrap();
        cluster.target(leaver, at);
        cluster.start(leaver);
        agree(cluster, S(120))
    });
}

#[test]
#[ignore = "slow: .ci/full"]
fn all_nodes_agree_after_crashes_restarts_and_lost_state() {
    run(800..900, |cluster| {
        let nodes = settled(cluster, 10)?;
        for _ in 0..6 {
            let victim = cluster.pick(&nodes).unwrap();
            match cluster.rng.below(4) {
                0 => cluster.power_off(victim),
                1 => {
                    cluster.crash(victim);
                    cluster.lose_state(victim);
                }
                _ => cluster.crash(victim),
            }
            let others: Vec<usize> = nodes.iter().copied().filter(|n| *n != victim).collect();
            let since = cluster.now();
            let span = moment(cluster, 200);
            cluster.run_for(span);
            no_link_lost(cluster, &others, since)?;
            cluster.start(victim);
            // Until all have reconnected.
            let span = S(90) + moment(cluster, 60);
            cluster.run_for(span);
        }
        agree(cluster, S(200))
    });
}

#[test]
#[ignore = "slow: .ci/run"]
fn a_rolling_restart_does_not_affect_other_links() {
    run(900..980, |cluster| {
        let nodes = settled(cluster, 10)?;
        // One node after the other, as in a rolling upgrade.
        for victim in &nodes {
            let others: Vec<usize> = nodes.iter().copied().filter(|n| n != victim).collect();
            let since = cluster.now();
            cluster.crash(*victim);
            let pause = S(1) + moment(cluster, 10);
            cluster.run_for(pause);
            cluster.start(*victim);
            cluster.run_for(S(40));
            no_link_lost(cluster, &others, since)?;
        }
        agree(cluster, S(60))
    });
}

#[test]
fn a_stopped_process_does_not_affect_other_nodes() {
    run(1000..1060, |cluster| {
        let nodes = settled(cluster, 10)?;
        let stopped = cluster.pick(&nodes).unwrap();
        let others: Vec<usize> = nodes.iter().copied().filter(|n| *n != stopped).collect();
        let since = cluster.now();
        cluster.stop(stopped);
        let span = moment(cluster, 400);
        cluster.run_for(span);
        cluster.go_on(stopped);
        agree(cluster, S(200))?;
        no_link_lost(cluster, &others, since)
    });
}

#[test]
fn duplicate_names_are_reported_and_affect_no_link() {
    run(1100..1150, |cluster| {
        let nodes = settled(cluster, 8)?;
        let since = cluster.now();
        let twin = cluster.add(1).start;
        let original = cluster.pick(&nodes).unwrap();
        cluster.rename(twin, &format!("node-{original}"));
        let others: Vec<usize> = nodes.iter().copied().filter(|n| *n != original).collect();
        let at = cluster.pick(&nodes).unwrap();
        cluster.target(twin, at);
        cluster.start(twin);
        cluster.run_for(S(300));
        no_link_lost(cluster, &nodes, since)?;
        let twin_id = cluster.nodes()[twin].hello.id;
        if nodes
            .iter()
            .any(|n| !cluster.nodes()[*n].links().contains_key(&twin_id))
        {
            return Err("the second node has no link".to_owned());
        }
        let now = cluster.now();
        let mesh = cluster.node(at).mesh().unwrap();
        let named = mesh.conditions(now).into_iter().any(|condition| {
            let kinds = [Trouble::DuplicateName, Trouble::NameInUse];
            kinds.contains(&condition.kind) && condition.message.contains(&twin_id.to_string())
        });
        if !named {
            return Err("the condition is missing".to_owned());
        }
        // The conflict ends when the second node gets another name.
        cluster.crash(twin);
        cluster.rename(twin, "renamed-node");
        cluster.start(twin);
        agree(cluster, S(150))?;
        no_link_lost(cluster, &others, since)
    });
}

/// Asks a node for an address for a container.
fn allocate(cluster: &mut Cluster, node: usize, container: &str) -> Option<IpNet> {
    let request = Request::Allocate {
        key: AllocationKey::new(container, "eth0").expect("a valid key"),
        subnet: None,
        address: None,
        until: cluster.now() + S(1),
    };
    let ticket = cluster.request(node, request);
    cluster.run_for(S(2));
    match cluster.node(node).answers.remove(&ticket) {
        Some(Ok(Answer::Address(address))) => Some(address),
        _ => None,
    }
}

/// Both start alone, so both have the block that follows from their name. After they have met, only
/// one gives out new addresses. Containers keep theirs.
#[test]
fn i1_one_of_two_nodes_with_one_name_gives_out_addresses() {
    run(1150..1180, |cluster| {
        cluster.range = Some("10.32.0.0/16".parse().unwrap());
        cluster.configure = |config| {
            if let Some(addresses) = &mut config.addresses {
                addresses.start = RangeStart::IfNone { named: true };
            }
        };
        cluster.add(2);
        cluster.rename(1, "node-0");
        cluster.target(1, 0);
        cluster.cut(0, 1);
        for node in [0, 1] {
            cluster.start(node);
            let pause = moment(cluster, 20);
            cluster.run_for(pause);
        }
        cluster.run_for(S(10));
        let before = [0, 1].map(|node| allocate(cluster, node, "before"));
        if before.contains(&None) {
            return Err(format!("alone, both give out addresses: {before:?}"));
        }
        cluster.heal();
        cluster.run_for(S(120));
        let again = [0, 1].map(|node| allocate(cluster, node, "before"));
        if again != before {
            return Err(format!("{before:?} became {again:?}"));
        }
        let after = [0, 1].map(|node| allocate(cluster, node, "after"));
        match after.iter().flatten().count() {
            1 => Ok(()),
            _ => Err(format!("not exactly one gives out addresses: {after:?}")),
        }
    });
}

/// A machine was copied whole, and both run. The one that started first gives out addresses. All
/// nodes name both for as long as both run, and a minute longer.
#[test]
fn i1_one_of_two_copies_gives_out_addresses() {
    run(1180..1190, |cluster| {
        cluster.range = Some("10.32.0.0/16".parse().unwrap());
        let nodes = settled(cluster, 2)?;
        let original = nodes[1 + cluster.below(nodes.len() - 1)];
        let known = allocate(cluster, original, "before");
        cluster.crash(original);
        let copy = cluster.copy(original);
        let mut both = [original, copy];
        both.rotate_left(cluster.below(2));
        for node in both {
            cluster.start(node);
            let most = [0, 1, 60][cluster.below(3)];
            let pause = moment(cluster, most);
            cluster.run_for(pause + Duration::from_millis(1));
        }
        cluster.run_for(S(20));
        let given = both.map(|node| allocate(cluster, node, "soon").is_some());
        if given[1] {
            return Err("the second gives out addresses".to_owned());
        }
        cluster.run_for(S(40));
        let is_named = |cluster: &mut Cluster, node: usize| {
            let now = cluster.now();
            let conditions = cluster.node(node).mesh().unwrap().conditions(now);
            let mut kinds = conditions.iter().map(|condition| condition.kind);
            kinds.any(|kind| kind == Trouble::DuplicateIdentity)
        };
        for round in 0..30 {
            for node in nodes.iter().copied().chain([copy]) {
                if !is_named(cluster, node) {
                    return Err(format!(
                        "node {node} does not name the copies, round {round}"
                    ));
                }
            }
            cluster.run_for(S(10));
        }
        let given = both.map(|node| allocate(cluster, node, "after").is_some());
        if given != [true, false] {
            return Err(format!("not only the first gives out addresses: {given:?}"));
        }
        if both.map(|node| allocate(cluster, node, "before")) != [known; 2] {
            return Err("a container lost its address".to_owned());
        }
        let left = cluster.below(2);
        cluster.power_off(both[1 - left]);
        cluster.run_for(S(100));
        if let Some(node) = cluster.inside().into_iter().find(|n| is_named(cluster, *n)) {
            return Err(format!("node {node} still names the copies"));
        }
        match allocate(cluster, both[left], "later") {
            Some(_) => Ok(()),
            None => Err("the other one gives out no addresses".to_owned()),
        }
    });
}

#[test]
fn gossip_reaches_all_connected_nodes() {
    run(1200..1220, |cluster| {
        let nodes = settled(cluster, 10)?;
        let from = cluster.pick(&nodes).unwrap();
        let payload = vec![7; 100_000];
        cluster.input(
            from,
            Input::SendGossip {
                to: None,
                channel: 3,
                payload: payload.clone(),
            },
        );
        cluster.run_for(S(1));
        for number in nodes.iter().filter(|n| **n != from) {
            let name = &cluster.nodes()[from].hello.name;
            let wanted = [(name.clone(), 3, payload.clone())];
            if cluster.nodes()[*number].gossip != wanted {
                return Err(format!("node {number} did not get the sent gossip"));
            }
        }
        Ok(())
    });
}

/// Regression test: broadcasts from before and after the sender's restart made each other
/// acceptable again, and circulated up to their hop limit.
#[test]
fn i3_broadcasts_arrive_once_although_their_sender_restarts() {
    run(1300..1400, |cluster| {
        let nodes = settled(cluster, 7)?;
        let sender = cluster.pick(&nodes).unwrap();
        let others: Vec<usize> = nodes.iter().copied().filter(|n| *n != sender).collect();
        for round in 0..20_u8 {
            // A slow reader forwards old broadcasts.
            let slow = cluster.pick(&others).unwrap();
            cluster.slow_down(slow, Some(20_000));
            for number in 0..5_u8 {
                let all = Input::SendGossip {
                    to: None,
                    channel: 3,
                    payload: [round, number].repeat(1000),
                };
                cluster.input(sender, all);
            }
            if cluster.rng.below(2) == 0 {
                let pause = cluster.rng.up_to(Duration::from_millis(300));
                cluster.run_for(pause);
                cluster.crash(sender);
                cluster.start(sender);
            }
            let pause = cluster.rng.up_to(Duration::from_millis(500));
            cluster.run_for(pause);
            cluster.slow_down(slow, None);
        }
        cluster.run_for(S(10));
        for number in others {
            let mut gossip = cluster.nodes()[number].gossip.clone();
            let all = gossip.len();
            gossip.sort();
            gossip.dedup();
            if gossip.len() < all || all == 0 {
                let distinct = gossip.len();
                return Err(format!(
                    "{number} got {all} messages, {distinct} distinct ones"
                ));
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "slow: .ci/run"]
fn all_nodes_agree_after_random_faults() {
    run(2000..2150, |cluster| {
        let nodes = settled(cluster, 10)?;
        for _ in 0..40 {
            let node = cluster.pick(&nodes).unwrap();
            let other = cluster.pick(&nodes).unwrap();
            let running = cluster.nodes()[node].router.is_some();
            match cluster.rng.below(12) {
                0 if running => cluster.crash(node),
                1 if running => cluster.power_off(node),
                2 if running => cluster.leave(node),
                3 if running => cluster.stop(node),
                4 if running => cluster.go_on(node),
                5 if !running => cluster.lose_state(node),
                6 => cluster.partition(&[node, other]),
                7 => cluster.cut(node, other),
                8 => cluster.heal(),
                9 => cluster.corrupt_any(&[0, 0, 0, 1, 77, 0xff, 0xff, 0xff, 0xff]),
                _ if !running => cluster.start(node),
                _ => cluster.reset_any(),
            }
            let pause = moment(cluster, 40);
            cluster.run_for(pause);
        }
        cluster.heal();
        for node in &nodes {
            if cluster.nodes()[*node].router.is_some() {
                cluster.go_on(*node);
            }
            if !cluster.nodes()[*node].is_in() {
                cluster.crash(*node);
                cluster.start(*node);
            }
            // The first node has no target, and after a day alone it knows no other node.
            if *node != 0 {
                continue;
            }
            cluster.input(0, Input::Connect(cluster.nodes()[1].control().into()));
        }
        agree(cluster, S(900))
    });
}

#[test]
fn simulations_are_reproducible() {
    let play = |seed| {
        let mut cluster = Cluster::new(seed);
        settled(&mut cluster, 10).unwrap();
        cluster.reset_any();
        cluster.run_for(S(60));
        let changes = cluster.nodes().iter().map(|node| node.changes.clone());
        changes.collect::<Vec<Vec<(Duration, LinkChange)>>>()
    };
    assert_eq!(play(1), play(1));
    assert_ne!(play(1), play(2));
}

/// How long changed labels of a pod take to all nodes, in a cluster of 100.
#[test]
#[ignore = "slow: .ci/full"]
fn announced_records_reach_100_nodes_within_a_second() {
    let mut cluster = Cluster::new(7);
    cluster.configure = |config| config.announces = true;
    let nodes: Vec<usize> = cluster.add(100).collect();
    for number in &nodes[1..] {
        cluster.target(*number, 0);
    }
    for number in &nodes {
        cluster.start(*number);
    }
    assert!(cluster.run_until(S(60), |cluster| all_know_all(cluster).is_ok()));
    let owner = cluster.nodes()[5].hello.id;
    for round in 0..5u8 {
        let begun = cluster.now();
        cluster.announce(5, vec![round; 300]);
        let is_known = |cluster: &Cluster| {
            let mut others = cluster.nodes().iter().filter(|node| node.hello.id != owner);
            others.all(|node| {
                let records = node.announced.get(&owner).into_iter();
                let records = records.flat_map(|announced| &announced.records);
                records.eq([&vec![round; 300][..]].map(node::Record::from).iter())
            })
        };
        assert!(cluster.run_until(S(1), is_known), "round {round}");
        println!("round {round}: {:?}", cluster.now() - begun);
        cluster.run_for(S(3));
    }
}

/// Stalls and queues make handshakes end on one side only, and connections replace each other.
#[test]
fn slow_node_is_not_taken_for_a_copy() {
    run(1_000_140..1_000_340, |cluster| {
        let nodes = settled(cluster, 3)?;
        for _ in 0..40 {
            let node = nodes[cluster.below(nodes.len())];
            let span = moment(cluster, 14);
            match cluster.below(4) {
                0 => cluster.congest(node, span / 2),
                1 => {
                    cluster.shut_down(node);
                    cluster.start(node);
                }
                _ => {
                    cluster.stop(node);
                    cluster.run_for(span);
                    cluster.go_on(node);
                }
            }
            let pause = moment(cluster, 4);
            cluster.run_for(pause);
        }
        let changes = cluster.nodes().iter().flat_map(|node| &node.conditions);
        for change in changes {
            if let ConditionChange::Raised(one) = change
                && one.kind == Trouble::DuplicateIdentity
            {
                return Err(one.message.clone());
            }
        }
        Ok(())
    });
}
