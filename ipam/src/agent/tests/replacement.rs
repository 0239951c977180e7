//! An autoscaler replaces nodes for a long time.

use std::collections::VecDeque;
use std::time::Duration;

use wire::PeerName;

use super::world::World;
use crate::agent::expiry::{DAY_MS, KEPT_DAYS};
use crate::agent::message::Request;
use crate::agent::{PART, REPAIR, exchange};
use crate::node_block::places;
use crate::ring::tests::{name, universe};
use crate::{Agent, Input, Member, NodeBlock, Ring};

/// January 2027.
pub(super) const START: u64 = 20_830 * DAY_MS;

/// Sets the clocks of these nodes to a day, and lets all compare their rings.
fn begin_day(world: &mut World, nodes: &[&str], day: u32) {
    for node in nodes {
        world.ask(node, |agent, _| {
            agent.set_clock(START + u64::from(day) * DAY_MS)
        });
    }
    world.pass(REPAIR * 5);
}

fn scrap(world: &mut World, node: &str) {
    world.crash(node);
    world.end_entry(node);
    world.ask("a", |agent, now| {
        assert_eq!(agent.remove_all(&[name(node)], true, now), [])
    });
    world.pass(Duration::from_secs(2));
    assert_eq!(world.agent("a").view().unconfirmed, []);
}

fn names(agent: &Agent) -> Vec<&str> {
    agent
        .ring()
        .roster()
        .iter()
        .map(|(name, _)| name.as_str())
        .collect()
}

/// A node without a clock drops no name.
#[test]
fn names_expire_also_beside_a_node_that_keeps_them() {
    for dated in [&["a", "b", "c"][..], &["a", "b"]] {
        // It has 15 blocks.
        let mut world = World::with_range("10.0.0.0/24", START);
        for day in 0..20 {
            let node = format!("spot{day}");
            world.start(&node);
            begin_day(&mut world, dated, day);
            assert!(world.agent(&node).block().is_some(), "day {day}");
            scrap(&mut world, &node);
        }
        let all = ["a", "b", "c"];
        for day in 20..40 {
            begin_day(&mut world, &all, day);
        }
        for agent in all.map(|node| world.agent(node)) {
            assert_eq!(names(agent), all);
            assert_eq!(
                [agent.peers.len(), agent.named.len(), agent.removing.len()],
                [2, 2, 0]
            );
        }
    }
}

#[test]
fn node_with_an_old_disk_brings_back_no_scrapped_node() {
    let mut world = World::with_range("10.0.0.0/16", START);
    world.start("d");
    begin_day(&mut world, &["a", "b", "c", "d"], 0);
    // This stores the dates.
    world.ask("c", |_, _| ());
    world.crash("c");
    world.remove("a", "c");
    scrap(&mut world, "d");
    for day in 1..=KEPT_DAYS + 2 {
        begin_day(&mut world, &["a", "b"], day);
    }
    assert_eq!(
        names(world.agent("a")),
        ["a", "b", "c"],
        "c still has its block"
    );

    world.restart("c");
    begin_day(&mut world, &["a", "b", "c"], 60);
    world.assert_agreed();
    assert_eq!(names(world.agent("c")), ["a", "b", "c"]);
    scrap(&mut world, "b");
}

/// A new node asks the agent for a block.
fn join(agent: &mut Agent, node: &PeerName, now: Duration) -> NodeBlock {
    let mut places = places(node, agent.ring().universe().range()).take(64);
    let range = places
        .find(|place| agent.plan().pool_owner(*place) == Some(agent.me()))
        .expect("a free block");
    let request = Request {
        window: range,
        size: 256,
        urgent: false,
        incarnation: 2,
        block_above: Some(0),
    };
    agent.donate(node, &request, now);
    let claim = agent.ring().claim(range.first()).unwrap();
    assert_eq!(claim.owner, *node);
    NodeBlock {
        range,
        number: claim.block,
    }
}

#[test]
fn no_table_grows_while_nodes_are_replaced() {
    replace_nodes(30, 1);
}

#[test]
#[cfg(not(debug_assertions))]
fn addresses_last_a_year_with_500_replaced_nodes_a_day() {
    replace_nodes(365, 50);
}

/// One agent gives blocks to waves of nodes, removes them, and frees their blocks a day later.
fn replace_nodes(days: u32, waves: u32) {
    const NODES: usize = 10;
    let daily = NODES * waves as usize;
    let mut world = World::new("10.32.0.0/12");
    world.start_range("a", START);
    let (mut agent, mut reserved) = (world.agent("a").clone(), VecDeque::new());
    for wave in 0..days * waves {
        let passed = DAY_MS * u64::from(wave) / u64::from(waves);
        let now = Duration::from_millis(passed);
        agent.set_clock(START + passed);
        let nodes: Vec<_> = (0..NODES)
            .map(|node| name(&format!("spot-{wave}-{node}")))
            .collect();
        let blocks: Vec<_> = nodes
            .iter()
            .map(|node| (node.clone(), vec![join(&mut agent, node, now)]))
            .collect();
        agent.note_blocks(blocks, now);
        assert_eq!(agent.remove_all(&nodes, false, now), []);
        reserved.push_back(nodes);
        if wave >= waves {
            assert_eq!(
                agent.remove_all(&reserved.pop_front().unwrap(), true, now),
                []
            );
        }
        agent.handle(Input::Timeout, now);
        agent.outputs.clear();

        let sizes = [
            agent.ring().roster().len(),
            agent.peers.len(),
            agent.named.len(),
            agent.removing.len(),
            agent.forgetting.len(),
        ];
        assert!(
            sizes
                .iter()
                .all(|size| *size <= daily * (KEPT_DAYS as usize + 2) + NODES + 1),
            "wave {wave}: {sizes:?}"
        );
        assert!(agent.ring().tokens() <= 4096, "wave {wave}");
        assert!(agent.in_blocks <= (daily as u128 + 1) * 256, "wave {wave}");
    }
}

#[test]
fn largest_roster_is_sent_in_parts() {
    let mut ring = Ring::owned(universe("10.0.0.0/8"), name("a"));
    for node in 0..16_000 {
        ring.note(
            &name(&format!("n{node:062}")),
            Member {
                incarnation: 2,
                gone: 0,
            },
        );
    }
    let mut copy = Ring::undecided(ring.universe());
    let parts = exchange::parts(&ring.delta());
    for part in &parts {
        assert!(part.encode().len() <= PART);
        copy.merge(part).unwrap();
    }
    assert!(parts.len() > 1 && copy == ring);
}
