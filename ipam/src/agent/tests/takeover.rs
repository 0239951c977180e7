//! Nodes that crash, are removed, and return.

use std::assert_matches;
use std::time::Duration;

use super::world::{World, key};
use crate::ring::tests::name;
use crate::{AllocateError, Input, RemoveError};

const SOON: Duration = Duration::from_secs(3);

/// Three nodes that each own a part of the range.
fn three() -> World {
    let nodes = ["a", "b", "c"];
    World::of("10.0.0.0/24", &nodes, &nodes)
}

/// Size of a node's part of the pool according to the node `at`.
fn pool(world: &World, at: &str, node: &str) -> u128 {
    world.agent(at).ring().pool_of(&name(node)).size()
}

#[test]
fn a_removed_nodes_space_goes_to_its_successor() {
    let mut world = three();
    let both = pool(&world, "b", "a") + pool(&world, "b", "b");
    world.crash("a");
    world.remove("b", "a");
    world.settle();
    assert_eq!(pool(&world, "c", "a"), 0);
    assert_eq!(pool(&world, "c", "b"), both);
    world.assert_agreed();
    // A repeated removal changes nothing, also on another node.
    let ring = world.agent("c").ring().clone();
    world.remove("b", "a");
    world.remove("c", "a");
    world.settle();
    assert_eq!(*world.agent("c").ring(), ring);
}

#[test]
fn concurrent_removals_converge() {
    let mut world = three();
    world.crash("a");
    world.remove("b", "a");
    world.remove("c", "a");
    world.settle();
    world.pass(SOON);
    world.assert_agreed();
    assert_eq!(pool(&world, "b", "a"), 0);
    let usable = world.agent("b").usable().size() + world.agent("c").usable().size();
    assert_eq!(usable, 254 - 16, "all except the block of a");
}

#[test]
fn invalid_removals_are_rejected() {
    let mut world = World::of("10.0.0.0/24", &["a", "b"], &["a", "b"]);
    world.ask("a", |agent, now| {
        let remove =
            |agent: &mut crate::Agent, who: &str| agent.remove(&name(who), now).unwrap_err();
        assert_matches!(remove(agent, "a"), RemoveError::Myself { .. });
        assert_matches!(remove(agent, "b"), RemoveError::Connected { .. });
        assert_matches!(remove(agent, "x"), RemoveError::Unknown { .. });
    });
}

/// The successor waits for every live node, because one may have received space from the removed
/// node.
#[test]
fn a_range_given_away_by_a_removed_node_is_not_taken_over() {
    let mut world = World::of("10.0.0.0/24", &["a", "b", "c"], &["a", "b"]);
    world.cut("a", "b");
    for i in 0..60 {
        world
            .allocate_within("c", &format!("pod{i}"), SOON)
            .unwrap();
    }
    world.cut("b", "c");
    for i in 60..80 {
        world
            .allocate_within("c", &format!("pod{i}"), SOON)
            .unwrap();
    }
    let given = pool(&world, "c", "c");
    assert!(given > pool(&world, "b", "c"), "b has not heard of all");
    world.crash("a");
    world.remove("b", "a");
    world.pass(SOON);
    let view = world.agent("b").view();
    assert_eq!(view.waiting, [name("c")]);
    assert!(
        view.notices
            .iter()
            .any(|n| n.kind == wire::Trouble::IpamUnconfirmed)
    );
    world.heal("b", "c");
    world.pass(SOON);
    assert!(pool(&world, "b", "c") >= given);
    assert!(world.agent("b").view().waiting.is_empty());
    assert_eq!(pool(&world, "b", "a"), 0);
    world.assert_agreed();
}

/// As `weft rmpeer` does. The successor may have missed a restart, and may not be admitted itself.
#[test]
fn a_removal_that_is_repeated_until_nobody_is_waited_for_lasts() {
    for (is_missed, is_admitted) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = three();
        world.cut("a", "b");
        world.cut("b", "c");
        if is_missed {
            world.restart("a");
            world.pass(SOON);
        }
        world.crash("a");
        if !is_admitted {
            world.restart("b");
        }
        let waited_for = |world: &mut World| {
            let mut waiting = Vec::new();
            world.ask("b", |agent, now| {
                waiting = agent.forget(&name("a"), now).unwrap().waiting;
            });
            world.pass(SOON);
            waiting
        };
        assert_eq!(waited_for(&mut world), [name("c")]);
        world.heal("b", "c");
        assert!((0..3).any(|_| waited_for(&mut world).is_empty()));
        assert!(world.agent("c").ring().owned_by(&name("a")).is_empty());
        assert!(!world.agent("c").ring().roster().is_alive(&name("a")));
    }
}

#[test]
fn a_removal_in_a_new_range_waits_for_a_node_that_has_not_joined_it() {
    let mut world = three();
    let block = world.agent("a").block().unwrap();
    world.crash("a");
    world.start_apart("d", 2000);
    world.ask("d", |agent, now| {
        agent.note_blocks([(name("a"), vec![block])], now);
        agent.handle(Input::Reachable(name("b")), now);
        assert_eq!(agent.forget(&name("a"), now).unwrap().waiting, [name("b")]);
    });
}

#[test]
fn a_removal_does_not_wait_for_a_node_with_another_range_setting() {
    let mut world = three();
    world.crash("a");
    world.net = "172.20.0.0/24";
    world.start("d");
    for waiting in [&[name("c")][..], &[]] {
        world.settle_unchecked();
        world.ask("b", |agent, now| {
            assert_eq!(agent.remove(&name("a"), now).unwrap().waiting, waiting);
        });
    }
}

#[test]
fn a_returning_node_is_admitted_before_it_allocates() {
    let mut world = three();
    let kept = world.allocate_in_pool("a", "old");
    world.crash("a");
    world.remove("b", "a");
    world.settle();
    world.cut("a", "b");
    world.cut("a", "c");
    world.restart("a");
    let block = world.agent("a").block().unwrap().range;
    assert!(block.covers(&world.agent("a").usable().iter().next().unwrap()));
    let error = world.agent("a").admitted().unwrap_err();
    assert_matches!(error, AllocateError::NotAdmitted { .. }, "{error}");
    assert_eq!(
        world.allocate("a", "old").unwrap(),
        kept,
        "it keeps its address"
    );
    world.heal("a", "c");
    world.settle();
    assert!(world.agent("a").is_admitted());
    let view = world.agent("a").view();
    assert_eq!(view.owned_elsewhere.len(), 1);
    assert!(
        view.notices
            .iter()
            .any(|n| n.kind == wire::Trouble::IpamEstranged)
    );
    world.heal("a", "b");
    world.pass(SOON);
    // Its old address is not handed out.
    let new = world.allocate("a", "new").unwrap();
    assert_ne!(new, kept);
    assert_eq!(world.agent("b").view().blocked.len(), 1);
    assert!(!world.can_allocate("b", kept));
    world.ask("a", |agent, now| {
        agent.release(&key("old"), now);
    });
    world.settle();
    assert!(world.can_allocate("b", kept));
    world.assert_agreed();
}

#[test]
fn a_reused_address_is_reported_by_both_nodes() {
    let mut world = World::of("10.0.0.0/28", &["a", "b"], &["a", "b"]);
    let kept = world.allocate_in_pool("a", "old");
    world.crash("a");
    world.remove("b", "a");
    let given = (0..14).map(|i| world.allocate("b", &format!("pod{i}")));
    assert!(given.flatten().any(|address| address == kept));
    world.restart("a");
    world.settle();
    let notices = world.agent("b").view().notices;
    let double = notices
        .iter()
        .find(|n| n.kind == wire::Trouble::IpamDouble)
        .unwrap();
    let address = kept.addr().to_string();
    assert!(double.message.contains(&address), "{}", double.message);
    assert_eq!(world.agent("a").lookup_text("old"), Some(kept));
}

#[test]
fn a_lost_disk_is_detected() {
    let mut world = World::of("10.0.0.0/24", &["a", "b", "c"], &["a", "b"]);
    for i in 0..40 {
        world
            .allocate_within("c", &format!("pod{i}"), SOON)
            .unwrap();
    }
    world.settle();
    let before = pool(&world, "b", "a");
    world.crash("a");
    world.lose_disk("a");
    world.restart("a");
    world.pass(SOON);
    assert_eq!(pool(&world, "a", "a"), before);
    assert!(world.agent("a").is_admitted());
    assert!(world.agent("a").ring().roster().get(&name("a")).incarnation > 2);
    world.assert_agreed();
}

/// A node that was removed while it ran without a connection gives up its pool when it learns of
/// it.
#[test]
fn a_node_removed_while_running_gives_up_its_pool() {
    let mut world = three();
    world.cut("a", "b");
    world.cut("a", "c");
    world.remove("b", "a");
    world.settle_unchecked();
    world.heal("a", "c");
    world.settle_unchecked();
    world.heal("a", "b");
    world.pass(SOON);
    world.assert_agreed();
    assert_eq!(pool(&world, "a", "a"), pool(&world, "b", "a"));
    assert!(world.agent("a").is_admitted());
}

#[test]
fn the_last_node_admits_itself_when_the_others_are_removed() {
    let mut world = World::of("10.0.0.0/24", &["a", "b"], &["a", "b"]);
    world.crash("a");
    world.crash("b");
    world.restart("b");
    assert!(!world.agent("b").is_admitted());
    world.remove("b", "a");
    assert!(world.agent("b").is_admitted());
    assert_eq!(world.agent("b").usable().size(), 254 - 16);
}

/// The owner of the address missed the release, so it has to ask.
#[test]
fn an_address_given_back_during_a_partition_is_free_again() {
    for (through_others, restarted) in [(false, false), (true, false), (true, true)] {
        let mut world = three();
        let kept = world.allocate_in_pool("a", "old");
        world.crash("a");
        world.remove("b", "a");
        world.settle();
        world.restart("a");
        world.settle();
        assert_eq!(world.agent("b").view().blocked.len(), 1);
        world.cut("a", "b");
        world.ask("a", |agent, now| {
            agent.release(&key("old"), now);
        });
        world.settle();
        if restarted {
            world.crash("a");
            world.restart("a");
            world.settle();
        }
        if through_others {
            world.reach_again("a", "b");
        } else {
            world.heal("a", "b");
        }
        world.settle();
        assert!(world.can_allocate("b", kept));
    }
}

/// The containers of a removed node are gone with it.
#[test]
fn addresses_used_by_a_removed_node_are_free_again() {
    let mut world = three();
    let kept = world.allocate_in_pool("a", "old");
    world.crash("a");
    world.remove("b", "a");
    world.settle();
    world.restart("a");
    world.settle();
    assert_eq!(world.agent("b").view().blocked.len(), 1);
    world.crash("a");
    world.remove("c", "a");
    world.settle();
    assert!(world.agent("b").view().blocked.is_empty());
    assert!(world.can_allocate("b", kept));
}

/// Both were removed while they were down. Neither knows of it, so neither can admit the other.
#[test]
fn two_returning_nodes_do_not_admit_each_other() {
    let mut world = three();
    for node in ["a", "b"] {
        world.crash(node);
        world.cut(node, "c");
    }
    world.remove("c", "a");
    world.remove("c", "b");
    assert_eq!(world.agent("c").usable().size(), 254 - 32);
    world.restart("a");
    world.restart("b");
    world.pass(SOON);
    for node in ["a", "b"] {
        let error = world.agent(node).admitted().unwrap_err().to_string();
        assert!(error.contains("waiting for c"), "{error}");
    }
    world.heal("b", "c");
    world.pass(SOON);
    world.assert_agreed();
    assert!(world.agent("a").is_admitted() && world.agent("b").is_admitted());
}

/// After a power cut no node is admitted. Together they know everything. A node that stays away has
/// to be removed.
#[test]
fn a_restarted_cluster_waits_for_all_live_nodes() {
    let nodes = ["a", "b", "c", "d"];
    let mut world = World::of("10.0.0.0/24", &nodes, &["a", "b", "c"]);
    for node in nodes {
        world.crash(node);
    }
    for node in &nodes[..3] {
        world.restart(node);
    }
    world.pass(SOON);
    assert!(
        nodes[..3]
            .iter()
            .all(|node| !world.agent(node).is_admitted())
    );
    world.restart("d");
    world.pass(SOON);
    assert!(nodes.iter().all(|node| world.agent(node).is_admitted()));
    for node in nodes {
        world.crash(node);
    }
    for node in &nodes[..3] {
        world.restart(node);
    }
    world.pass(SOON);
    world.remove("b", "d");
    world.pass(SOON);
    assert!(
        nodes[..3]
            .iter()
            .all(|node| world.agent(node).is_admitted())
    );
    assert_eq!(pool(&world, "a", "d"), 0);
    world.assert_agreed();
}

/// The limit of R6: the only node that knew of a return is removed. The operator is told which
/// nodes to check. If the advice is ignored, no container loses its address, both nodes report
/// their container, and the ring ends with one owner.
#[test]
fn a_return_known_only_to_a_removed_node_is_reported_as_conflict() {
    let mut world = three();
    world.crash("a");
    world.cut("b", "c");
    world.remove("b", "a");
    world.cut("a", "b");
    world.restart("a");
    world.pass_unchecked(SOON);
    let kept = world.allocate_in_pool("a", "returned");
    world.crash("c");
    world.ask("b", |agent, now| {
        let removed = agent.remove(&name("c"), now).unwrap();
        assert_eq!(removed.unheard, [name("a")]);
    });
    world.pass_unchecked(SOON);
    let again = (0..254).find(|i| {
        let given = world.allocate_unchecked("b", &format!("pod{i}"));
        given.is_ok_and(|given| given == kept)
    });
    assert!(again.is_some(), "b took over what a used");

    world.heal("a", "b");
    world.pass_unchecked(Duration::from_secs(60));
    world.assert_agreed();
    world.check();
    assert_eq!(world.agent("a").lookup_text("returned"), Some(kept));
    for (node, kind, container) in [
        ("a", wire::Trouble::IpamEstranged, "returned".to_owned()),
        (
            "b",
            wire::Trouble::IpamDouble,
            format!("pod{}", again.unwrap()),
        ),
    ] {
        let notices = world.agent(node).view().notices;
        let mut of_kind = notices.iter().filter(|n| n.kind == kind);
        assert!(
            of_kind.any(|n| n.message.contains(&container)),
            "{node}: {notices:?}"
        );
    }
}

/// A node that has missed the removal learns of it before its acknowledgement counts.
#[test]
fn whoever_confirms_knows_which_nodes_were_removed() {
    let mut world = World::new("10.0.0.0/24");
    world.start_divided(&["a", "b", "c", "d"], &["a", "b", "c", "d"]);
    world.crash("d");
    world.cut("a", "c");
    world.cut("b", "c");
    world.remove("a", "d");
    world.settle();
    assert!(world.agent("c").ring().roster().is_alive(&name("d")));
    assert_eq!(world.agent("a").view().waiting, [name("c")]);
    world.reach_again("a", "c");
    world.settle();
    assert_eq!(world.agent("a").view().waiting, []);
    assert!(!world.agent("c").ring().roster().is_alive(&name("d")));
}
