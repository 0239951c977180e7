//! Free space moves to the nodes that need it.

use std::assert_matches;
use std::time::Duration;

use super::world::{World, key};
use crate::agent::message::Message;
use crate::range::Range;
use crate::range_set::RangeSet;
use crate::ring::tests::{name, universe};
use crate::roster::Member;
use crate::{Agent, AllocateError, Allocator, Input, RangeId, Ring, StandIns};

const SOON: Duration = Duration::from_secs(2);

#[test]
fn an_allocation_from_a_block_sends_nothing() {
    let mut world = World::of("10.32.0.0/12", &["a", "b", "c"], &["a", "b", "c"]);
    world.pass(SOON);
    let before = world.bytes;
    for i in 0..192 {
        world.allocate("a", &format!("pod{i}")).unwrap();
    }
    world.settle();
    assert_eq!(world.bytes, before);
}

#[test]
#[ignore = "slow: .ci/full"]
fn space_is_requested_early_and_in_growing_blocks() {
    let mut world = World::of("10.32.0.0/12", &["a", "b"], &["a"]);
    for i in 0..5000 {
        // This never fails: more space arrives before the last address is used.
        world.allocate("b", &format!("pod{i}")).unwrap();
        world.settle();
    }
    let owned = world.agent("b").ring().owned_by(&name("b"));
    assert!(owned.size() <= (1 << 16) + 8 * 256, "{}", owned.size());
    world.pass(SOON);
    world.assert_agreed();
    assert!(
        world.agent("b").ring().tokens() <= 12 + 2 * 7,
        "{:?}",
        world.agent("b").ring()
    );
}

#[test]
fn a_donor_gives_at_most_half() {
    let world = World::of("10.0.0.0/24", &["a", "b", "c"], &["a"]);
    let owned = |node: &str| world.agent("a").ring().owned_by(&name(node)).size();
    assert!(owned("a") >= 128 && owned("b") > 16 && owned("c") > 16);
}

#[test]
fn a_full_range_is_reported() {
    let mut world = World::of("10.0.0.0/27", &["a", "b"], &["a"]);
    for i in 0..30 {
        let node = if i % 3 == 0 { "a" } else { "b" };
        world
            .allocate_within(node, &format!("pod{i}"), 5 * SOON)
            .unwrap_or_else(|error| panic!("pod{i}: {error}"));
    }
    for node in ["a", "b"] {
        let error = world.allocate_within(node, "late", SOON).unwrap_err();
        assert_matches!(error, AllocateError::Full { .. }, "{error}");
    }
    // A released address can be used on any node.
    world.ask("a", |agent, now| {
        agent.release(&key("pod0"), now);
    });
    world.pass(super::world::HOLD_DOWN + SOON);
    world.allocate("a", "tick").unwrap();
}

#[test]
fn space_in_a_subnet_of_other_nodes_is_requested() {
    let mut world = World::of("10.32.0.0/12", &["a", "b"], &["a", "b"]);
    let subnet: ipnet::IpNet = "10.32.7.0/24".parse().unwrap();
    let mut got = None;
    for _ in 0..2 {
        world.ask("b", |agent, now| {
            got = Some(agent.allocate(&key("pod"), Some(subnet), now));
        });
        world.settle();
    }
    assert!(subnet.contains(&got.unwrap().unwrap().addr()));
}

/// Nodes allocate from the default subnet, and request space in it from its owners. A container
/// keeps an address from before the setting.
#[test]
fn addresses_come_from_the_default_subnet() {
    let mut world = World::of("10.32.0.0/12", &["a", "b"], &["a", "b"]);
    let old = world.allocate("b", "old").unwrap();
    let subnet: ipnet::IpNet = "10.32.128.0/17".parse().unwrap();
    let settings = crate::AgentSettings {
        default_subnet: Some(subnet),
        ..crate::AgentSettings::default()
    };
    world.start_with("b", settings);
    world.pass(SOON);
    for i in 0..1000 {
        let given = world.allocate("b", &format!("pod{i}")).unwrap();
        assert!(
            subnet.contains(&given.addr()) && given.prefix_len() == 17,
            "{given}"
        );
        world.settle();
    }
    assert_eq!(world.allocate("b", "old").unwrap(), old);
    assert_eq!(world.agent("b").available(), Ok(()));
    world.assert_agreed();
}

fn claim(world: &mut World, node: &str, pod: &str, address: &str) -> Result<(), AllocateError> {
    let mut got = None;
    for _ in 0..2 {
        world.ask(node, |agent, now| {
            let address = address.parse().unwrap();
            got = Some(agent.claim(&key(pod), None, address, now));
        });
        world.settle();
    }
    got.unwrap()
        .map(|net| assert_eq!(net.addr().to_string(), address))
}

#[test]
fn an_address_of_another_node_can_be_claimed() {
    let mut world = World::of("10.0.0.0/24", &["a", "b"], &["a", "b"]);
    claim(&mut world, "b", "pod", "10.0.0.9").unwrap();
    world.assert_agreed();
    // An address in hold-down can be claimed, one in use cannot.
    claim(&mut world, "a", "old", "10.0.0.1").unwrap();
    let error = claim(&mut world, "b", "other", "10.0.0.1").unwrap_err();
    assert_matches!(error, AllocateError::AddressOfPeer { .. }, "{error}");
    world.ask("a", |agent, now| {
        agent.release(&key("old"), now);
    });
    world.pass(SOON);
    claim(&mut world, "b", "other", "10.0.0.1").unwrap();
    world.assert_agreed();
}

#[test]
fn an_address_in_a_block_is_refused_without_a_message() {
    let mut world = World::of("10.32.0.0/12", &["a", "b"], &["a"]);
    let of_pod = world.allocate("a", "pod").unwrap().addr();
    world.pass(SOON);
    let before = world.bytes;
    let error = claim(&mut world, "b", "pod", &of_pod.to_string()).unwrap_err();
    assert!(error.remedy().contains("10.32.0.0/16"), "{error}");
    assert_eq!(world.bytes, before);
}

#[test]
fn fixed_addresses_are_in_no_block_and_are_given_to_other_pods_last() {
    for (net, fixed) in [("10.0.0.0/24", 15), ("10.0.0.0/25", 7), ("10.0.0.0/22", 63)] {
        let mut world = World::of(net, &["a"], &["a"]);
        let subnet = crate::fixed_subnet(net.parse().unwrap()).unwrap();
        let all = (0..).map_while(|pod| world.allocate("a", &format!("pod{pod}")).ok());
        let is_fixed: Vec<_> = all.map(|one| subnet.contains(&one.addr())).collect();
        assert!(is_fixed.is_sorted(), "{net}");
        assert_eq!(is_fixed.iter().filter(|is| **is).count(), fixed);
    }
    assert_eq!(crate::fixed_subnet("10.0.0.0/26".parse().unwrap()), None);
}

#[test]
fn a_node_with_a_part_of_a_subnet_asks_for_other_addresses() {
    let mut world = World::of("10.0.0.0/20", &["a", "b"], &["a"]);
    let subnet = "10.0.0.0/24".parse().unwrap();
    for _ in 0..2 {
        world.ask("b", |agent, now| {
            drop(agent.allocate(&key("web"), Some(subnet), now))
        });
        world.settle();
    }
    let of = |node| world.agent(node).usable().size_within(Range::of(subnet));
    assert!(of("a") >= 64 && of("b") >= 63, "{} {}", of("a"), of("b"));
    for pod in 0..3000 {
        let address = world
            .allocate_within("b", &format!("pod{pod}"), SOON)
            .unwrap();
        assert!(!subnet.contains(&address.addr()), "pod {pod}");
        world.settle();
    }
}

#[test]
fn a_lost_gift_is_found_by_digest() {
    let mut world = World::of("10.32.0.0/12", &["a", "b", "c"], &["a"]);
    world.cut("a", "c");
    world.cut("b", "c");
    world.start("d");
    world.settle();
    world.heal("b", "c");
    world.settle();
    assert_eq!(world.agent("c").ring(), world.agent("a").ring());
}

/// The bytes that a node costs the cluster while it allocates, requests space, joins, restarts, and
/// idles.
#[derive(Debug)]
struct Costs {
    allocations: usize,
    gift: usize,
    join: usize,
    restart: usize,
    rest: usize,
}

/// A cluster with this many nodes. Ten of them run agents. All others own 32 addresses each and only
/// receive messages.
fn large(nodes: usize) -> World {
    let names: Vec<String> = (0..nodes).map(|i| format!("node-{i:04}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut world = World::new("10.32.0.0/12");
    world.phantoms = names[10..].iter().map(|n| name(n)).collect();
    world.start_range(names[0], 1);
    for node in &names[1..10] {
        world.start(node);
    }
    world.pass(SOON);
    let mut ring = world.agent(names[0]).ring().clone();
    let mut at = ring.universe().range().first();
    for phantom in &names[10..] {
        let block = Range::new(at, at + 31).unwrap();
        ring.give(block, &name(names[0]), &name(phantom)).unwrap();
        ring.note(
            &name(phantom),
            Member {
                incarnation: 2,
                gone: 0,
            },
        );
        at += 32;
    }
    for node in &names[..10] {
        world.ask(node, |agent, now| {
            assert!(agent.merge(&name(names[0]), &ring.delta(), now));
        });
    }
    world.settle();
    world
}

fn costs(nodes: usize) -> Costs {
    let mut world = large(nodes);
    let since = |world: &mut World, before: usize| world.bytes - before;

    let before = world.bytes;
    world.start("new");
    world.pass(SOON);
    let join = since(&mut world, before);

    let before = world.bytes;
    for i in 0..150 {
        world.allocate("new", &format!("pod{i}")).unwrap();
        world.settle();
    }
    let allocations = since(&mut world, before);
    let pool = world.agent("node-0000").ring().pool_of(&name("node-0000"));
    let at = pool.iter().last().unwrap().last() - 1;
    let address = universe(world.net).address(at).to_string();
    claim(&mut world, "new", "one-more", &address).unwrap();
    let gift = since(&mut world, before);

    let before = world.bytes;
    world.crash("node-0003");
    world.restart("node-0003");
    world.pass(SOON);
    let restart = since(&mut world, before);

    let before = world.bytes;
    world.pass(Duration::from_secs(600));
    let rest = since(&mut world, before);
    Costs {
        allocations,
        gift,
        join,
        restart,
        rest,
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn gossip_grows_with_changes_not_with_the_cluster() {
    let (small, large) = (costs(100), costs(1000));
    for (costs, nodes) in [(&small, 100), (&large, 1000)] {
        assert_eq!(costs.allocations, 0, "{costs:?}");
        // One short message to each node.
        assert!(costs.gift < 130 * nodes, "{costs:?}");
        // One or two short messages to each node, and the differences of ring and roster to a few.
        assert!(costs.restart < 220 * nodes + 20_000, "{costs:?}");
        // The whole ring once, the new roster entry, and a gift.
        assert!(costs.join < 300 * nodes + 20_000, "{costs:?}");
        // 20 digests and answers for each of the 11 agents.
        assert!(costs.rest < 11 * 20 * 1600, "{costs:?}");
    }
}

/// An autoscaler removes nodes all the time.
#[test]
#[ignore = "slow: .ci/full"]
fn a_removal_sends_each_node_a_few_hundred_bytes() {
    let mut world = large(1000);
    world.crash("node-0009");
    world.settle();
    let before = world.bytes;
    world.remove("node-0000", "node-0009");
    world.settle();
    let successor = world.agent("node-0000");
    let answer = Message::Ack {
        round: successor.round_id(),
        delta: successor.only(Vec::new()),
        held: RangeSet::new(),
        roster: successor.ring().roster().hashes(),
    };
    let answer = answer.encode(successor.range);
    for phantom in world.phantoms.clone() {
        world.bytes += answer.len();
        world.say(phantom.as_str(), "node-0000", answer.clone());
    }
    world.settle();
    assert!(world.agent("node-0000").round.ranges.is_empty());
    let sent = world.bytes - before;
    assert!(sent < 600 * 1000, "{sent} bytes");
}

/// I2: when a node leaves, its unused space gets another owner at once. Its containers keep their
/// addresses. If the node returns, it gets space again.
#[test]
fn i2_a_node_that_leaves_gives_its_space_away() {
    let mut world = World::of("10.32.0.0/12", &["a", "b", "c"], &["a", "b", "c"]);
    let pod = world.allocate("b", "pod").unwrap();
    let gone = key("gone");
    world.allocate("b", "gone").unwrap();
    let mut handed = None;
    world.ask("b", |agent, now| {
        agent.release(&gone, now);
        handed = Some(agent.hand_over(now));
    });
    let handed = handed.unwrap();
    assert_eq!(handed.kept, 256, "its block");
    assert!(handed.given >= 1 << 17, "{handed:?}");
    world.settle();
    world.assert_agreed();
    // It requests nothing while it is still connected.
    world.pass(30 * SOON);
    assert_eq!(world.agent("b").ring().owned_by(&name("b")).size(), 256);
    let held = world.agent("b").lookup_in(&key("pod"), None);
    assert_eq!(held, Some(pod));

    for other in ["a", "c"] {
        world.cut("b", other);
    }
    world.pass(SOON);
    world.heal("b", "a");
    world.allocate_within("b", "next", 5 * SOON).unwrap();
    world.heal("b", "c");
    world.pass(SOON);
    world.assert_agreed();
}

/// If no other node is reachable, the node keeps its space.
#[test]
fn i2_a_leaving_node_without_peers_keeps_its_space() {
    let mut world = World::of("10.0.0.0/24", &["a", "b"], &["a", "b"]);
    world.cut("a", "b");
    let mut handed = None;
    world.ask("a", |agent, now| handed = Some(agent.hand_over(now)));
    let handed = handed.unwrap();
    assert_eq!((handed.given, handed.kept), (0, 128));
    world.heal("a", "b");
    world.assert_agreed();
}

/// Each refusal costs a round trip, and thousands of nodes may own only their blocks.
#[test]
fn node_without_a_block_asks_no_node_that_has_only_a_block() {
    let range = universe("10.0.0.0/16");
    let (first, now) = (range.range().first(), Duration::ZERO);
    let part = |n: u128, size| Range::new(first + n * size, first + (n + 1) * size - 1).unwrap();
    let shares = (0..64).map(|n| (part(n, 64), name(&format!("share{n}"))));
    let blocks = (16..256).map(|n| (part(n, 256), name(&format!("block{n}"))));
    let nodes = shares.chain(blocks).collect();
    let mut others = StandIns::new(range, RangeId::new(1, 7), name("new"), &nodes).unwrap();
    let allocator = Allocator::new(name("new"), Ring::undecided(range), now);
    let mut agent = Agent::start(allocator, &[], Default::default(), now).unwrap();
    for node in nodes.values() {
        agent.handle(Input::Reachable(node.clone()), now);
    }
    let mut asked = Vec::new();
    for now in (0..5).map(Duration::from_secs) {
        agent.handle(Input::Timeout, now);
        drop(agent.allocate(&key("pod"), None, now));
        while let Some(message) = agent.poll_output() {
            let from = message.to.unwrap_or_else(|| name("share0"));
            if let Ok((_, Some(Message::Request(_)))) = Message::decode(&message.payload) {
                asked.push(from.to_string());
            }
            for payload in others.receive(&from, &message.payload) {
                let from = from.clone();
                agent.handle(Input::Gossip { from, payload }, now);
            }
        }
    }
    assert!(!asked.is_empty());
    assert!(
        asked.iter().all(|node| node.starts_with("share")),
        "{asked:?}"
    );
}

#[test]
fn a_late_node_gives_each_neighbour_longer_to_admit_it() {
    for slowdown in 1..=9 {
        let (ring, now) = (Ring::undecided(universe("10.32.0.0/12")), Duration::ZERO);
        let allocator = Allocator::new(name("new"), ring, now);
        let mut agent = Agent::start(allocator, &[], Default::default(), now).unwrap();
        agent.set_slowdown(slowdown);
        for neighbour in ["a", "b", "c"] {
            agent.handle(Input::Neighbour(name(neighbour)), now);
        }
        for second in 1..20 {
            agent.handle(Input::Timeout, Duration::from_secs(second));
        }
        let asked = std::iter::from_fn(|| agent.poll_output()).count();
        assert_eq!(asked, 20_u32.div_ceil(slowdown) as usize, "{slowdown}");
    }
}
