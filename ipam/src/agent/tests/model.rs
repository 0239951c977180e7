//! Model check: explores every state that three real agents can reach through messages, crashes,
//! take-overs and returns, within a budget of each. I1 and I2 hold in all of them, and each node
//! can use its block. Without an essential part of the protocol the check fails.
//!
//! Messages of one connection arrive in order. Across connections they arrive in any order, late or
//! never. A node is down when it is removed, as the operator has to ensure, and may return at any
//! time after that. A crash affects the whole machine: its containers are gone, its disk is kept.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use stateright::{Checker, HasDiscoveries, Model, Property};

use super::Without;
use super::replacement::START;
use super::world::key;
use crate::range::Range;
use crate::range_set::RangeSet;
use crate::ring::tests::{name, universe};
use crate::roster::UNDATED;
use crate::{Agent, AgentSettings, Allocation, Allocator, Input, NodeBlock, RangeId, Ring};

const NAMES: [&str; 3] = ["a", "b", "c"];
const NOW: Duration = Duration::ZERO;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Node {
    /// `None` while the node is down.
    agent: Option<Agent>,
    ring: Ring,
    state: Vec<u8>,
    allocations: Vec<Allocation>,
    /// As persisted.
    blocks: Vec<NodeBlock>,
    /// Addresses of its running containers.
    live: BTreeSet<u128>,
}

/// A message, with the sender's mesh entry at the time of sending.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Letter {
    payload: Arc<[u8]>,
    blocks: Arc<[NodeBlock]>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Cluster {
    /// Shared with earlier states, because a step changes only one or two nodes.
    nodes: Vec<Arc<Node>>,
    /// Messages in flight, by sender and recipient.
    messages: BTreeMap<(usize, usize), VecDeque<Letter>>,
    linked: BTreeSet<(usize, usize)>,
    allocations: [u8; 3],
    crashes: u8,
    expiries: u8,
    /// The number of each node's freed block, as the cluster's record has it.
    freed: [u32; 3],
    removals: u8,
    returns: u8,
    /// Connections that returned nodes may still make.
    connections: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Action {
    Deliver(usize, usize),
    Allocate(usize),
    Crash(usize),
    Return(usize),
    Connect(usize, usize),
    Remove(usize, usize),
    /// More than a week passes on the clock of this node alone.
    Expire(usize),
}

/// The budgets, and the disabled part of the protocol.
#[derive(Debug, Clone)]
struct Protocol {
    without: Option<Without>,
    /// The range.
    net: &'static str,
    /// Number of blocks that each node wants.
    blocks: usize,
    /// Nodes that may crash.
    mortal: &'static [usize],
    crashes: u8,
    removals: u8,
    returns: u8,
    connections: u8,
    /// If there are any, removals also free the blocks. Between them, a node keeps all names and takes
    /// back expired ones.
    expiries: u8,
    /// A node is not removed if only it knows of a running node or of a node's block.
    known: bool,
}

impl Cluster {
    fn node(&mut self, i: usize) -> &mut Node {
        Arc::make_mut(&mut self.nodes[i])
    }

    fn start(&mut self, i: usize, protocol: &Protocol) {
        let freed = self.freed[i];
        let node = self.node(i);
        let hold_down = Duration::ZERO;
        let allocator = Allocator::restore(
            name(NAMES[i]),
            node.ring.clone(),
            hold_down,
            node.allocations.clone(),
            [],
        )
        .unwrap();
        let settings = AgentSettings::default();
        let mut agent = Agent::start(allocator, &node.state, settings, NOW).unwrap();
        agent.without = protocol.without;
        agent.block_limit = Some(protocol.blocks);
        agent.freed_up_to(Some(freed), NOW);
        node.agent = Some(agent);
        node.live.clear();
        self.flush(i);
    }

    fn ask<T>(&mut self, i: usize, f: impl FnOnce(&mut Agent) -> T) -> Option<T> {
        let result = f(self.node(i).agent.as_mut()?);
        self.flush(i);
        Some(result)
    }

    fn flush(&mut self, i: usize) {
        let node = Arc::make_mut(&mut self.nodes[i]);
        let Some(agent) = node.agent.as_mut() else {
            return;
        };
        agent.drain_changes();
        agent.take_unsaved();
        (node.ring, node.state) = (agent.ring().clone(), agent.state());
        node.allocations = agent.allocations();
        node.blocks = agent.blocks().to_vec();
        let blocks: Arc<[NodeBlock]> = agent.blocks().into();
        while let Some(message) = agent.poll_output() {
            for (to, name) in NAMES.iter().enumerate() {
                let addressed = message.to.as_ref().is_none_or(|n| n.as_str() == *name);
                if to != i && addressed && self.linked.contains(&(i.min(to), i.max(to))) {
                    let queue = self.messages.entry((i, to)).or_default();
                    let payload = message.payload.as_slice().into();
                    let blocks = blocks.clone();
                    queue.push_back(Letter { payload, blocks });
                }
            }
        }
    }

    fn connect(&mut self, i: usize, j: usize) {
        self.linked.insert((i.min(j), i.max(j)));
        // Undelivered messages of an earlier connection are lost.
        self.messages
            .retain(|pair, _| *pair != (i, j) && *pair != (j, i));
        for (me, other) in [(i, j), (j, i)] {
            self.ask(me, |agent| {
                agent.handle(Input::Neighbour(name(NAMES[other])), NOW);
            });
        }
    }

    fn deliver(&mut self, from: usize, to: usize) {
        let Some(queue) = self.messages.get_mut(&(from, to)) else {
            return;
        };
        let Some(Letter { payload, blocks }) = queue.pop_front() else {
            return;
        };
        if queue.is_empty() {
            self.messages.remove(&(from, to));
        }
        let from = name(NAMES[from]);
        self.ask(to, |agent| {
            let payload = payload.to_vec();
            if !blocks.is_empty() {
                agent.note_blocks([(from.clone(), blocks.to_vec())], NOW);
            }
            agent.handle(Input::Gossip { from, payload }, NOW)
        });
    }

    /// Whether a node has recorded the incarnations of all running nodes, and all blocks.
    fn knows_all(&self, i: usize) -> bool {
        let ring = &self.nodes[i].ring;
        let mut others = self.nodes.iter().zip(NAMES);
        others.all(|(node, of)| {
            let of = name(of);
            let incarnation = node.agent.as_ref().map_or(0, Agent::incarnation);
            let recorded = |block: &NodeBlock| ring.owner_of(block.range.first()) == Some(&of);
            ring.roster().get(&of).incarnation >= incarnation && node.blocks.iter().all(recorded)
        })
    }

    fn crash(&mut self, i: usize) {
        self.node(i).agent = None;
        self.node(i).live.clear();
        // Messages from the crashed node may still arrive. Messages to it are lost.
        self.messages.retain(|(_, to), _| *to != i);
        for j in (0..NAMES.len()).filter(|j| *j != i) {
            self.linked.remove(&(i.min(j), i.max(j)));
            self.ask(j, |agent| {
                agent.handle(Input::Unreachable(name(NAMES[i])), NOW);
            });
        }
    }
}

/// Detects a request for space by its first byte: field 4 of the message.
fn is_request(payload: &[u8]) -> bool {
    payload.first() == Some(&0x22)
}

/// Addresses of a node's blocks that no container uses.
fn free_block(agent: &Agent) -> RangeSet {
    let mut free = RangeSet::new();
    for block in agent.blocks() {
        free.insert(block.range);
    }
    for at in agent.allocator.used.keys() {
        free.remove(Range::single(*at));
    }
    for held in agent.blocked.values() {
        free.remove_all(held);
    }
    free
}

impl Model for Protocol {
    type State = Cluster;
    type Action = Action;

    /// Node a has started the range, b has joined, and c has asked for a block.
    fn init_states(&self) -> Vec<Cluster> {
        let node = Arc::new(Node {
            agent: None,
            ring: Ring::undecided(universe(self.net)),
            state: Vec::new(),
            allocations: Vec::new(),
            blocks: Vec::new(),
            live: BTreeSet::new(),
        });
        let mut cluster = Cluster {
            nodes: vec![node; NAMES.len()],
            messages: BTreeMap::new(),
            linked: BTreeSet::new(),
            allocations: [0, 0, 1],
            crashes: self.crashes,
            expiries: self.expiries,
            freed: [0; 3],
            removals: self.removals,
            returns: self.returns,
            connections: u8::MAX,
        };
        for i in 0..NAMES.len() {
            cluster.start(i, self);
        }
        cluster.ask(0, |agent| agent.start_range(RangeId::new(1, 1), NOW));
        for (i, j) in [(0, 1), (0, 2), (1, 2)] {
            cluster.connect(i, j);
        }
        while let Some((from, to)) = {
            let mut all = cluster.messages.iter();
            all.find(|((from, _), queue)| *from != 2 || !is_request(&queue[0].payload))
                .map(|(pair, _)| *pair)
        } {
            cluster.deliver(from, to);
        }
        cluster.connections = self.connections;
        vec![cluster]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<Action>) {
        for (from, to) in state.messages.keys() {
            actions.push(Action::Deliver(*from, *to));
        }
        let up = |i: usize| state.nodes[i].agent.is_some();
        for i in 0..NAMES.len() {
            if up(i) && state.allocations[i] > 0 {
                actions.push(Action::Allocate(i));
            }
            if up(i) && state.crashes > 0 && self.mortal.contains(&i) {
                actions.push(Action::Crash(i));
            }
            if up(i) && state.expiries > 0 && state.removals < self.removals {
                actions.push(Action::Expire(i));
            }
            if !up(i) && state.returns > 0 {
                actions.push(Action::Return(i));
            }
            for j in 0..NAMES.len() {
                // With three nodes, only this one can have recorded the third's incarnation.
                let known = !self.known || state.knows_all(i);
                if i != j && up(i) && !up(j) && state.removals > 0 && known {
                    actions.push(Action::Remove(i, j));
                }
                let may = state.connections > 0;
                if may && i < j && up(i) && up(j) && !state.linked.contains(&(i, j)) {
                    actions.push(Action::Connect(i, j));
                }
            }
        }
    }

    fn next_state(&self, last: &Cluster, action: Action) -> Option<Cluster> {
        let mut next = last.clone();
        match action {
            Action::Deliver(from, to) => next.deliver(from, to),
            Action::Allocate(i) => {
                next.allocations[i] -= 1;
                let got = next.ask(i, |agent| {
                    let got = agent.allocate(&key(NAMES[i]), None, NOW).ok()?;
                    agent.allocator().universe().number(got.addr())
                });
                next.node(i).live.extend(got.flatten());
            }
            Action::Crash(i) => {
                next.crashes -= 1;
                next.crash(i);
            }
            Action::Return(i) => {
                next.returns -= 1;
                next.start(i, self);
            }
            Action::Connect(i, j) => {
                next.connections -= 1;
                next.connect(i, j);
            }
            Action::Expire(i) => {
                next.expiries -= 1;
                next.ask(i, |agent| {
                    for unix_ms in [START, START * 2] {
                        agent.set_clock(unix_ms);
                        agent.expire_names(NOW);
                    }
                    agent.set_clock(0);
                    agent.ring.roster_mut().redate(|_, _| UNDATED);
                });
                let names = |cluster: &Cluster| cluster.nodes[i].ring.roster().len();
                return (names(&next) < names(last)).then_some(next);
            }
            Action::Remove(i, j) if self.expiries > 0 => {
                next.removals -= 1;
                let gone = [name(NAMES[j])];
                next.freed[j] =
                    next.ask(i, |agent| agent.block_numbers().get(&gone[0]).copied())??;
                next.ask(i, |agent| agent.remove_all(&gone, true, NOW));
            }
            Action::Remove(i, j) => {
                next.removals -= 1;
                next.ask(i, |agent| agent.remove(&name(NAMES[j]), NOW).ok());
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::sometimes(
                "a node returns after its name has expired",
                |_, state: &Cluster| {
                    let a = state.nodes[0].agent.as_ref();
                    state.expiries == 0 && a.is_some_and(Agent::is_admitted)
                },
            ),
            Property::always(
                "I1: an address has at most one user",
                |_, state: &Cluster| {
                    let mut taken = BTreeSet::new();
                    state.nodes.iter().all(|node| {
                        let Some(agent) = &node.agent else {
                            return true;
                        };
                        let usable = agent.usable();
                        let range = agent.ring().universe().range();
                        let mut mine = (range.first()..=range.last())
                            .filter(|at| usable.contains(*at) || node.live.contains(at));
                        mine.all(|at| taken.insert(at))
                    })
                },
            ),
            Property::always("I2: an address has an owner", |_, state: &Cluster| {
                state.nodes.iter().all(|node| {
                    let range = node.ring.universe().range();
                    (range.first()..=range.last()).all(|at| node.ring.owner_of(at).is_some())
                })
            }),
            Property::always("a node can use its block", |_, state: &Cluster| {
                let mut agents = state.nodes.iter().filter_map(|node| node.agent.as_ref());
                agents.all(|agent| {
                    let hosts = agent.ring().universe().range().hosts().unwrap();
                    let mut missing = free_block(agent);
                    missing.remove_all(agent.usable());
                    missing.within(hosts).next().is_none()
                })
            }),
            Property::sometimes("a gift is used", |_, state: &Cluster| {
                !state.nodes[2].live.is_empty()
            }),
            Property::sometimes("a take-over is used", |_, state: &Cluster| {
                let b = state.nodes[1].agent.as_ref();
                b.is_some_and(|b| b.ring().pool_of(&name("a")).is_empty() && b.free() > 0)
            }),
            Property::sometimes(
                "a removed node is admitted, and has its block",
                |_, state: &Cluster| {
                    let a = state.nodes[0].agent.as_ref();
                    a.is_some_and(|a| {
                        a.is_admitted()
                            && a.ring().pool_of(a.me()).is_empty()
                            && !free_block(a).is_empty()
                    })
                },
            ),
        ]
    }
}

const WHOLE: Protocol = Protocol {
    without: None,
    // Four blocks of four addresses.
    net: "10.0.0.0/28",
    blocks: 1,
    mortal: &[0],
    crashes: 2,
    removals: 1,
    returns: 2,
    connections: 1,
    expiries: 0,
    known: false,
};

/// Two nodes crash and are removed, and one of them returns.
const TWO_GONE: Protocol = Protocol {
    mortal: &[0, 2],
    removals: 2,
    returns: 1,
    known: true,
    ..WHOLE
};

/// With several rounds, two nodes may crash. That gives about five times as many states.
#[test]
fn i1_and_i2_hold_in_every_reachable_state() {
    let mortal: &[usize] = match super::rounds() {
        Some(2..) => &[0, 1],
        _ => WHOLE.mortal,
    };
    let protocol = Protocol { mortal, ..WHOLE };
    let checker = protocol.checker().threads(2).spawn_dfs().join();
    checker.assert_properties();
    let states = checker.unique_state_count();
    assert!(
        states > 80_000,
        "{states} states: the budget was not used up"
    );
}

/// Each node wants two blocks. With several rounds, two nodes are removed.
#[test]
fn i1_and_i2_hold_with_further_blocks() {
    let protocol = Protocol {
        // Sixteen blocks of eight addresses.
        net: "10.0.0.0/25",
        blocks: 2,
        ..match super::rounds() {
            Some(2..) => TWO_GONE,
            _ => WHOLE,
        }
    };
    let checker = protocol.checker().threads(2).spawn_dfs().join();
    checker.assert_properties();
    let states = checker.unique_state_count();
    assert!(
        states > 400_000,
        "{states} states: the budget was not used up"
    );
}

#[test]
fn i1_and_i2_hold_when_names_expire() {
    let protocol = Protocol {
        expiries: 2,
        crashes: 1,
        returns: 1,
        ..WHOLE
    };
    let checker = protocol.checker().threads(2).spawn_dfs().join();
    for (name, path) in checker.discoveries() {
        let is_example = matches!(
            checker.model().property(name).expectation,
            stateright::Expectation::Sometimes
        );
        assert!(is_example, "{name}: {:?}", path.into_actions());
    }
    checker.assert_any_discovery("a node returns after its name has expired");
}

/// The condition of R6 in docs/internals/ipam.md.
#[test]
fn i1_and_i2_hold_when_two_nodes_are_removed() {
    let checker = TWO_GONE.checker().threads(2).spawn_dfs().join();
    checker.assert_properties();
    let states = checker.unique_state_count();
    assert!(
        states > 300_000,
        "{states} states: the budget was not used up"
    );
}

/// The condition is necessary: here the only node that knew of a return is removed.
#[test]
fn a_return_known_only_to_a_removed_node_breaks_i1() {
    let protocol = Protocol {
        known: false,
        ..TWO_GONE
    };
    assert_broken(&protocol);
}

fn assert_fails_without(without: Without) {
    let protocol = Protocol {
        without: Some(without),
        ..WHOLE
    };
    assert_broken(&protocol);
}

fn assert_broken(protocol: &Protocol) {
    let any = HasDiscoveries::AnyFailures;
    let checker = protocol
        .clone()
        .checker()
        .threads(2)
        .finish_when(any)
        .spawn_dfs()
        .join();
    let path = checker.discovery("I1: an address has at most one user");
    assert!(path.is_some(), "no violation found: {protocol:?}");
}

#[test]
fn check_fails_without_epochs() {
    assert_fails_without(Without::Epochs);
}

#[test]
fn check_fails_without_confirmation() {
    assert_fails_without(Without::Confirmation);
}

#[test]
fn check_fails_without_admission() {
    assert_fails_without(Without::Admission);
}
