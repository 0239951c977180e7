//! Node blocks: a node can use them without asking others.

use std::assert_matches;
use std::time::Duration;

use super::Without;
use super::world::{World, key};
use crate::node_block::places;
use crate::ring::tests::{name, universe};
use crate::{AgentSettings, AllocateError, NodeBlock, Range};

const SOON: Duration = Duration::from_secs(3);

fn cluster(net: &'static str) -> World {
    World::with_range(net, 1000)
}

fn block(world: &World, node: &str) -> NodeBlock {
    let agent = world.agent(node);
    agent.block().unwrap_or_else(|| panic!("{node}: {agent:?}"))
}

#[test]
fn each_node_gets_a_block_and_a_share_of_the_pool() {
    let world = cluster("10.32.0.0/12");
    for node in ["a", "b", "c"] {
        let range = block(&world, node).range;
        assert_eq!(range.size(), 256);
        // The first sixteenth is for addresses that pods request.
        assert!(range.first() >= universe("10.33.0.0/16").range().first());
        let pool = world.agent("a").ring().pool_of(&name(node)).size();
        assert!(pool >= 1 << 16, "{node} has {pool}");
    }
}

#[test]
fn pods_get_addresses_of_the_block_first() {
    let mut world = cluster("10.32.0.0/12");
    let block = block(&world, "b").range;
    for i in 0..300 {
        let address = world.allocate("b", &format!("pod{i}")).unwrap();
        let at = universe("10.32.0.0/12").number(address.addr()).unwrap();
        assert_eq!(block.contains(at), i < 256, "pod{i} got {address}");
    }
}

/// If one node is down for good and not removed, each of the others can still restart and attach
/// pods.
#[test]
fn an_absent_node_never_stops_the_others() {
    for net in ["10.32.0.0/12", "10.0.0.0/24"] {
        for absent in ["a", "b", "c"] {
            let mut world = cluster(net);
            world.crash(absent);
            for node in ["a", "b", "c"].into_iter().filter(|node| *node != absent) {
                world.crash(node);
                world.restart(node);
                world.allocate(node, "pod").unwrap();
            }
        }
    }
}

#[test]
fn a_node_can_join_while_any_one_node_is_down() {
    for absent in ["a", "b", "c"] {
        let mut world = cluster("10.32.0.0/12");
        world.crash(absent);
        world.start("d");
        world.pass(SOON);
        world.allocate("d", "pod").unwrap();
        block(&world, "d");
    }
}

/// A removed node that returns without a connection uses only its block.
#[test]
fn i1_a_removed_node_returns_to_its_block() {
    let mut world = cluster("10.32.0.0/12");
    world.crash("a");
    world.remove("b", "a");
    world.pass(SOON);
    assert!(world.agent("b").ring().pool_of(&name("a")).is_empty());
    for other in ["b", "c"] {
        world.cut("a", other);
    }
    world.restart("a");
    for i in 0..256 {
        let late = world.allocate("a", &format!("a{i}"));
        world.allocate("b", &format!("b{i}")).unwrap();
        match late {
            Ok(_) => assert!(i < 256),
            Err(error) => panic!("a{i}: {error}"),
        }
    }
    let error = world.allocate("a", "one-more").unwrap_err();
    assert_matches!(error, AllocateError::BlockFull { .. }, "{error}");
    let text = format!("{error}; {}", error.remedy());
    assert_eq!(
        text,
        "all 256 addresses of this node's blocks are in use; more are available once b or c answers"
    );
    for other in ["b", "c"] {
        world.heal("a", other);
    }
    world.pass(SOON);
    world.assert_agreed();
    world.allocate("a", "one-more").unwrap();
    assert_eq!(world.agent("a").view().notices, []);
}

#[test]
fn a_forgotten_nodes_block_returns_to_the_pool() {
    let mut world = cluster("10.0.0.0/24");
    world.crash("a");
    world.remove("b", "a");
    world.pass(SOON);
    let reserved = world.agent("b").ring().owned_by(&name("a")).size();
    assert_eq!(reserved, 16);
    world.ask("b", |agent, now| {
        assert_eq!(agent.forget(&name("a"), now).unwrap().taken, 16);
    });
    world.pass(SOON);
    assert!(world.agent("c").ring().owned_by(&name("a")).is_empty());
    // The machine was wiped, and joins under its old name.
    let freed = world.agent("b").ring().clone();
    world.lose_disk("a");
    world.restart("a");
    world.pass(SOON);
    let new = block(&world, "a");
    assert!(new.number > 1, "{new:?} {freed:?}");
    world.assert_agreed();
}

/// The state directory is lost, but the kernel has recorded the block: pods get addresses at once.
#[test]
fn a_block_recorded_in_the_kernel_is_used_at_once() {
    let mut world = cluster("10.32.0.0/12");
    let before = block(&world, "b");
    world.crash("b");
    world.lose_disk("b");
    for other in ["a", "c"] {
        world.cut("b", other);
    }
    let settings = AgentSettings {
        blocks: vec![before],
        ..AgentSettings::default()
    };
    world.start_with("b", settings);
    world.ask("b", |agent, _| {
        let pod = agent
            .allocator()
            .universe()
            .address(before.range.first() + 1);
        assert!(agent.adopt(&key("old"), pod));
    });
    let new = world.allocate("b", "new").unwrap();
    assert_ne!(world.agent("b").lookup_text("old"), Some(new));
    for other in ["a", "c"] {
        world.heal("b", other);
    }
    world.pass(SOON);
    world.assert_agreed();
    assert_eq!(block(&world, "b"), before);
}

/// If the kernel's record is lost too, the node learns its block from any other node.
#[test]
fn a_lost_block_is_learned_from_other_nodes() {
    let mut world = cluster("10.32.0.0/12");
    let before = block(&world, "b");
    world.crash("a");
    world.crash("b");
    world.lose_disk("b");
    world.restart("b");
    world.pass(SOON);
    assert_eq!(block(&world, "b"), before);
    world.allocate("b", "pod").unwrap();
}

/// The cluster's record says that the block was freed while the node was down.
#[test]
fn a_freed_block_is_not_used_again() {
    let mut world = cluster("10.32.0.0/12");
    let before = block(&world, "b");
    world.crash("b");
    let number = world.agent("a").block_numbers()[&name("b")];
    assert_eq!(number, before.number);
    world.ask("a", |agent, now| {
        agent.forget(&name("b"), now).unwrap();
    });
    world.pass(SOON);
    for other in ["a", "c"] {
        world.cut("b", other);
    }
    let settings = AgentSettings {
        awaits_record: true,
        ..AgentSettings::default()
    };
    world.start_with("b", settings);
    world.allocate("b", "too-early").unwrap_err();
    world.ask("b", |agent, now| agent.freed_up_to(Some(number), now));
    world.allocate("b", "still-nothing").unwrap_err();
    for other in ["a", "c"] {
        world.heal("b", other);
    }
    world.pass(SOON);
    world.allocate("b", "pod").unwrap();
    assert!(block(&world, "b").number > number);
    world.assert_agreed();
}

/// Other nodes admit the node before it has read the record.
#[test]
fn i1_a_freed_block_is_not_used_before_the_record_is_read() {
    let mut world = cluster("10.32.0.0/12");
    let before = block(&world, "b");
    world.crash("b");
    world.ask("a", |agent, now| {
        agent.forget(&name("b"), now).unwrap();
    });
    world.pass(SOON);
    let settings = AgentSettings {
        awaits_record: true,
        ..AgentSettings::default()
    };
    world.start_with("b", settings);
    world.pass(SOON);
    let b = world.agent("b");
    assert!(b.is_admitted());
    assert_eq!(b.usable().size_within(before.range), 0);
    world.ask("b", |agent, now| {
        agent.freed_up_to(Some(before.number), now)
    });
    world.pass(SOON);
    assert!(block(&world, "b").number > before.number);
    world.allocate("b", "pod").unwrap();
}

/// The record eventually forgets deleted nodes.
#[test]
fn i1_others_decide_about_the_block_of_a_node_that_the_record_does_not_know() {
    for freed in [false, true] {
        let mut world = cluster("10.32.0.0/12");
        let before = block(&world, "b");
        world.crash("b");
        if freed {
            world.ask("a", |agent, now| {
                agent.forget(&name("b"), now).unwrap();
            });
            world.pass(SOON);
        }
        world.cut("a", "b");
        world.cut("b", "c");
        let settings = AgentSettings {
            awaits_record: true,
            ..AgentSettings::default()
        };
        world.start_with("b", settings);
        world.ask("b", |agent, now| agent.freed_up_to(None, now));
        world.allocate("b", "too-early").unwrap_err();
        world.heal("a", "b");
        world.pass(SOON);
        world.allocate("b", "pod").unwrap();
        assert_eq!(block(&world, "b") != before, freed);
    }
}

/// It does not know which space it gave away. This must not be forgotten in a crash.
#[test]
fn i1_a_node_that_lost_its_state_may_crash_before_it_is_admitted() {
    let mut world = cluster("10.32.0.0/12");
    world.cut("a", "b");
    world.cut("a", "c");
    let pool = world.agent("b").allocator().free_pool();
    let at = pool.iter().next().unwrap().first();
    let address = universe(world.net).address(at);
    for _ in 0..2 {
        world.ask("c", |agent, now| {
            let _ = agent.claim(&key("pod"), None, address, now);
        });
        world.settle();
    }
    assert!(world.agent("c").lookup_text("pod").is_some());
    // Only a can send_update b what b owns, but a does not know of the gift.
    world.crash("b");
    world.lose_disk("b");
    world.cut("b", "c");
    world.heal("a", "b");
    world.restart("b");
    for _ in 0..2 {
        while world.agent("b").ring().is_undecided() {
            assert!(world.deliver());
        }
        assert!(!world.agent("b").is_admitted());
        world.crash("b");
        world.restart("b");
    }
    world.pass(SOON);
    let b = world.agent("b");
    assert!(b.is_admitted() && !b.usable().contains(at));
    world.heal("b", "c");
    world.heal("a", "c");
    world.pass(SOON);
    world.assert_agreed();
    let b = world.agent("b");
    assert!(b.free() > 0 && !b.usable().contains(at));
}

/// A node that lost its state can get a second block. It keeps both, and gives only from its pool.
#[test]
fn a_second_block_is_not_taken_for_a_part_of_the_pool() {
    let mut world = cluster("10.32.0.0/12");
    let pool = world.agent("b").ring().pool_of(&name("b"));
    let last = pool.iter().last().unwrap().last();
    let second = Range::new(last - 255, last).unwrap();
    world.ask("b", |agent, now| {
        let mut ring = agent.ring().clone();
        ring.give_block(second, &name("b"), &name("b"), 1).unwrap();
        agent.set_ring(ring, now);
    });
    let b = world.agent("b");
    assert_ne!(b.block().unwrap().range, second);
    let share = b.share_beside(b.block().unwrap().range).unwrap();
    assert_eq!(
        b.ring().pool_of(&name("b")).size_within(share),
        share.size()
    );
}

/// The two halves of its place have different claims.
#[test]
fn a_block_out_of_two_claims_is_one_block() {
    let mut world = cluster("10.32.0.0/12");
    let default_net = universe(world.net).range();
    let place = places(&name("d"), default_net).next().unwrap();
    let owner = world.agent("a").ring().owner_of(place.first()).cloned();
    let owner = owner.unwrap();
    world.ask(owner.as_str(), |agent, now| {
        let half = Range::new(place.first(), place.first() + 127).unwrap();
        let mut ring = agent.ring().clone();
        ring.give(half, &owner, &owner).unwrap();
        agent.set_ring(ring, now);
    });
    world.start("d");
    world.settle();
    assert_eq!(block(&world, "d").range, place);
}

/// The owner of its place is removed before it has recorded the block.
#[test]
fn a_block_within_the_own_pool_is_recorded() {
    let mut world = cluster("10.32.0.0/12");
    world.start_apart("d", 2000);
    let own = block(&world, "d").range;
    world.crash("a");
    world.heal("b", "d");
    world.heal("c", "d");
    world.pass(SOON);
    assert_eq!(
        world.agent("d").ring().owner_of(own.first()),
        Some(&name("a"))
    );
    world.remove("d", "a");
    world.pass(SOON);
    for node in ["b", "c", "d"] {
        let claim = world.agent(node).ring().claim(own.first()).unwrap();
        assert!(
            claim.is_node_block() && claim.owner == name("d"),
            "{claim:?}"
        );
    }
    assert_eq!(block(&world, "d").range, own);
}

/// Nodes whose ring has no blocks choose the part of the pool where their pods are.
#[test]
fn nodes_without_blocks_get_blocks_around_their_pods() {
    let mut world = World::of("10.0.0.0/20", &["a", "b"], &["a", "b"]);
    for node in ["a", "b"] {
        let range = block(&world, node).range;
        assert_eq!(range.size(), 64);
        assert_eq!(
            world.agent("a").ring().owner_of(range.last()),
            Some(&name(node))
        );
    }
    world.assert_agreed();
    world.crash("b");
    world.crash("a");
    world.restart("a");
    world.allocate("a", "pod").unwrap();
}

#[test]
fn a_full_range_error_names_nodes_with_free_addresses() {
    let mut world = cluster("10.0.0.0/26");
    let fill = |world: &mut World| {
        for i in 0.. {
            if let Err(error) = world.allocate_within("b", &format!("b{i}"), SOON) {
                return error;
            }
        }
        unreachable!()
    };
    world.crash("c");
    world.pass(Duration::from_secs(2 * 3600));
    let error = fill(&mut world);
    assert_matches!(error, AllocateError::HeldByAbsent { .. }, "{error}");
    let text = error.to_string();
    assert!(
        text.starts_with(
            "no reachable node has a free address of 10.0.0.0/26. Node c, unreachable for 2 hours"
        ),
        "{text}"
    );
    assert_eq!(
        error.remedy(),
        "start it. If it is permanently gone, delete its Node or run weft remove c"
    );
    world.remove("b", "c");
    world.crash("a");
    world.remove("b", "a");
    world.pass(SOON);
    let error = fill(&mut world);
    assert_matches!(error, AllocateError::HeldByRemoved { .. }, "{error}");
    assert_eq!(
        format!("{error}; {}", error.remedy()),
        "10.0.0.0/26 is full. 2 removed nodes keep 16 addresses; \
         if their machines are wiped: weft rmpeer --forget a c"
    );
}

/// In a large cluster, the ring arrives before most mesh entries. A node that began with pool space
/// would need every other node to confirm its block.
#[test]
#[ignore = "slow: .ci/full"]
fn a_new_node_gets_a_block_from_the_only_owner_that_it_reaches() {
    let owners: Vec<_> = (0..500).map(|number| format!("n{number:03}")).collect();
    let owners: Vec<_> = owners.iter().map(String::as_str).collect();
    for case in 0..8 {
        // The first owner has only fixed addresses.
        let (first, donor, new) = (owners[0], owners[100 + 50 * case], format!("new{case}"));
        let mut world = World::new("10.32.0.0/12");
        world.without(Some(Without::Admission));
        world.start_divided(&[first, donor], &owners);
        world.without(None);
        let is_late = case % 2 == 1;
        if is_late {
            world.cut(&new, donor);
        }
        world.start(&new);
        if is_late {
            world.pass(SOON);
            world.reach_again(&new, donor);
        }
        world.pass(SOON);
        assert!(world.agent(&new).block().is_some(), "case {case}");
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn silent_owners_do_not_hide_a_free_block() {
    let owners: Vec<_> = (0..500).map(|number| format!("n{number:03}")).collect();
    let owners: Vec<_> = owners.iter().map(String::as_str).collect();
    for case in 0..4 {
        let mut world = World::new("10.32.0.0/12");
        world.without(Some(Without::Admission));
        world.start_divided(&[owners[0], owners[400]], &owners);
        world.without(None);
        world.phantoms = owners[100..103].iter().map(|owner| name(owner)).collect();
        let new = format!("new{case}");
        world.start(&new);
        world.pass(Duration::from_secs(600));
        assert!(world.agent(&new).block().is_some(), "case {case}");
    }
}
