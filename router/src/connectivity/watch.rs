//! Decides what this node's endpoint checks next, and which losses are a fault.
//!
//! Each turn checks this node, the way to other networks, one host outside of the overlay, and a
//! few other nodes. So the traffic does not grow with the cluster. Nodes whose packets were lost
//! come first.
//!
//! Before a node counts as cut off, its router confirms over the mesh that its endpoint is running.
//! So a router that starts, stops, or has no permanent endpoint never looks like a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use control::{TestCheck, TestResult};
use mesh::links::{LinkState, LinkView};
use wire::{Mac, PeerId, PeerName};

use super::endpoint::Probe;
use super::message::Ready;
use super::packet::Station;

/// Pause between turns.
pub const TURN: Duration = Duration::from_secs(3);
/// Pause while packets get lost.
const LOSING: Duration = Duration::from_secs(1);
/// Other nodes that are checked in a turn.
const NODES: usize = 4;
/// Turns in a row in which all packets were lost, until this is a fault.
const LOST_TURNS: u32 = 2;
/// Turns after which lost packets from pods to this node are as it should be: some firewalls stay
/// closed for pods.
const INTENDED: u32 = 8;
/// Turns that a busy machine may need to renew the endpoint.
const RENEWAL_TURNS: u32 = 10;
/// A node that has not told its endpoint is asked again after this time.
const ASK_AGAIN: Duration = Duration::from_secs(30);
/// A loss is forgotten if the other node does not confirm its endpoint within this time.
const CONFIRMATION: Duration = Duration::from_secs(5);

/// Another node with a link that works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Linked {
    /// Its ID.
    pub id: PeerId,
    /// Its name.
    pub name: PeerName,
    /// Its address on the underlay. `None` if pods cannot reach it: it is behind a relay, or the
    /// packets of pods do not leave the overlay.
    pub underlay: Option<IpAddr>,
}

impl Linked {
    /// The node at the other end of a link; `None` if the link does not work. Without `masquerade`,
    /// packets of pods do not leave the overlay.
    pub fn of(link: &LinkView, masquerade: bool) -> Option<Self> {
        if !matches!(link.state, LinkState::Up | LinkState::Degraded) {
            return None;
        }
        let mut paths = link.paths.iter();
        let direct = paths.find(|path| path.chosen && path.relay.is_none());
        let endpoint = direct.and_then(|path| path.endpoint);
        Some(Self {
            id: link.id,
            name: link.name.clone(),
            underlay: endpoint.map(|at| at.ip()).filter(|_| masquerade),
        })
    }
}

/// This node's endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Own {
    /// Its address, MTU and gateway.
    pub ready: Ready,
    /// The MAC address of its second port, which answers for the same address. Packets between the
    /// two take the path between two pods of this node.
    pub twin: Mac,
}

/// The checks of a turn.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Turn {
    /// Checks for the endpoint, with the MTU of the receiver.
    pub probes: Vec<(Probe, u16)>,
    /// The host outside of the overlay among them.
    pub outside: Option<IpAddr>,
    /// A host in another network, with the bridge's MAC address. Packets to it only have to leave
    /// this node.
    pub beyond: Option<Station>,
    /// Endpoints of other nodes that this node itself should reach.
    pub endpoints: Vec<(PeerName, IpAddr)>,
}

/// Results of a turn.
#[derive(Debug, Default)]
pub struct Seen {
    /// Results of the endpoint's checks.
    pub results: Vec<TestResult>,
    /// Whether the endpoint answers the node.
    pub answers_node: bool,
    /// Whether the host outside answers the node itself. Otherwise its own firewall may be the
    /// reason why it does not answer the endpoint.
    pub outside_answers_node: bool,
    /// Whether the packet to the host in another network has left the node. `None`: none was sent.
    pub left: Option<bool>,
    /// The nodes whose endpoints answer this node itself.
    pub reached: BTreeSet<PeerName>,
}

/// Faults that last.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The node does not reach its pods.
    pub node: bool,
    /// Pods of this node do not reach each other.
    pub pods: bool,
    /// Pods do not reach hosts outside of the overlay.
    pub outside: bool,
    /// Pods' connections to other networks do not leave the node.
    pub leaving: bool,
    /// Nodes whose pods do not reach those of this one. True if only large packets are lost.
    pub nodes: Vec<(PeerName, bool)>,
    /// Pods do not reach this node.
    pub to_node: bool,
    /// Nodes whose pods this node does not reach, although its pods do.
    pub unreached: Vec<PeerName>,
}

/// The state of the checks.
#[derive(Debug, Default)]
pub struct Watch {
    peers: BTreeMap<PeerId, Peer>,
    /// The nodes of this turn.
    chosen: Vec<PeerId>,
    /// The node that was checked last, and the last one of those whose packets were lost before.
    last: Option<PeerId>,
    last_lossy: Option<PeerId>,
    /// The host outside that is checked in this turn, and its node.
    host: Option<(PeerName, IpAddr)>,
    node: u32,
    pods: u32,
    outside: u32,
    leaving: u32,
    to_node: u32,
    /// Turns in a row without an endpoint.
    paused: u32,
}

#[derive(Debug)]
struct Peer {
    name: PeerName,
    ready: Option<Ready>,
    /// Time of the last question, until it is answered.
    asked: Option<Duration>,
    lost: u32,
    /// Lost packets of this node itself.
    lost_by_node: u32,
    /// Whether small packets arrive.
    small_pass: bool,
}

impl Peer {
    fn is_silent(&self, now: Duration) -> bool {
        let asked = self.asked.map(|asked| now.saturating_sub(asked));
        self.ready.is_none() && asked.is_some_and(|waited| waited < ASK_AGAIN)
    }
}

impl Watch {
    /// Begins a turn. `linked` are the other nodes whose links work. Returns those to ask for their
    /// endpoint.
    pub fn begin(&mut self, v4: bool, linked: &[Linked], now: Duration) -> Vec<PeerId> {
        self.paused = 0;
        let current: BTreeMap<_, _> = linked.iter().map(|peer| (peer.id, peer)).collect();
        self.peers.retain(|id, _| current.contains_key(id));
        for (id, linked) in &current {
            let peer = self.peers.entry(*id).or_insert_with(|| Peer {
                name: linked.name.clone(),
                ready: None,
                asked: None,
                lost: 0,
                lost_by_node: 0,
                small_pass: false,
            });
            let unconfirmed = peer.asked.map(|asked| now.saturating_sub(asked));
            if peer.lost > 0 && unconfirmed.is_some_and(|waited| waited >= CONFIRMATION) {
                (peer.lost, peer.ready) = (0, None);
            }
        }
        self.chosen = self.choose(now);
        // Begins behind the last node, so that one that never answers is soon passed over.
        let host = self.after_last().find_map(|id| {
            let peer = current.get(&id)?;
            let host = peer.underlay.filter(|host| host.is_ipv4() == v4)?;
            Some((peer.name.clone(), host))
        });
        self.host = host;
        if self.host.is_none() {
            self.outside = 0;
        }
        let mut ask = Vec::new();
        for id in &self.chosen {
            if let Some(peer) = self.peers.get_mut(id)
                && (peer.ready.is_none() || peer.lost > 0)
            {
                if peer.ready.is_none() || peer.asked.is_none() {
                    peer.asked = Some(now);
                }
                ask.push(*id);
            }
        }
        ask
    }

    /// Whether a node of this turn has not told its endpoint yet.
    pub fn is_waiting(&self) -> bool {
        let mut chosen = self.chosen.iter().filter_map(|id| self.peers.get(id));
        chosen.any(|peer| peer.asked.is_some())
    }

    /// The checks of this turn.
    pub fn checks(&self, own: Own, me: &PeerName, beyond: Option<Station>) -> Turn {
        let mut turn = Turn {
            beyond,
            ..Turn::default()
        };
        let mut add = |to: &PeerName, check, address, via, mac: Option<Mac>, mtu, tcp| {
            let probe = Probe {
                to: to.clone(),
                check,
                address,
                via,
                mac,
                tcp,
            };
            turn.probes.push((probe, mtu));
        };
        let Ready {
            address, host, mtu, ..
        } = own.ready;
        for tcp in [false, true] {
            let twin = Some(own.twin);
            add(me, TestCheck::Pod, address, address, twin, mtu, tcp);
        }
        add(me, TestCheck::Host, host, host, None, mtu, false);
        let mut endpoints = Vec::new();
        let chosen = self.chosen.iter().filter_map(|id| self.peers.get(id));
        for (peer, ready) in chosen.filter_map(|peer| Some((peer, peer.ready?))) {
            endpoints.push((peer.name.clone(), ready.address));
            for check in [TestCheck::Pod, TestCheck::FullSize] {
                add(
                    &peer.name,
                    check,
                    ready.address,
                    ready.address,
                    None,
                    ready.mtu,
                    false,
                );
            }
        }
        if let Some((name, outside)) = &self.host {
            add(name, TestCheck::Host, *outside, host, None, mtu, false);
        }
        turn.endpoints = endpoints;
        turn.outside = self.host.as_ref().map(|(_, host)| *host);
        turn
    }

    /// Another node's endpoint, and when its router told it. An answer to an earlier question does
    /// not confirm a loss.
    pub fn found(&mut self, id: PeerId, ready: Ready, told: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            if peer.ready.is_some_and(|old| old.address != ready.address) {
                peer.lost = 0;
            }
            peer.ready = Some(ready);
            peer.asked.take_if(|asked| peer.lost == 0 || *asked <= told);
        }
    }

    /// Counts what was lost in a turn.
    pub fn record(&mut self, me: &PeerName, seen: &Seen) {
        let count = |lost: &mut u32, passed: bool| {
            *lost = if passed { 0 } else { lost.saturating_add(1) };
        };
        count(&mut self.node, seen.answers_node);
        count(&mut self.leaving, seen.left != Some(false));
        let of_node = seen.results.iter().filter(|result| result.to == *me);
        let mut of_pods = of_node.filter(|result| result.check == TestCheck::Pod);
        count(&mut self.pods, of_pods.all(|result| result.error.is_none()));
        let mut nodes: BTreeMap<&PeerName, [Option<bool>; 2]> = BTreeMap::new();
        for result in &seen.results {
            let passed = result.error.is_none();
            match result.check {
                TestCheck::Pod if result.to == *me => {}
                TestCheck::Host if result.to == *me => count(&mut self.to_node, passed),
                TestCheck::Pod => nodes.entry(&result.to).or_default()[0] = Some(passed),
                TestCheck::FullSize => nodes.entry(&result.to).or_default()[1] = Some(passed),
                // If it answers neither the endpoint nor the node, this says nothing.
                TestCheck::Host if passed || seen.outside_answers_node => {
                    count(&mut self.outside, passed);
                }
                TestCheck::Host | TestCheck::Dns | TestCheck::Other => {}
            }
        }
        for peer in self.peers.values_mut() {
            let Some([small, large]) = nodes.get(&peer.name) else {
                continue;
            };
            let passed = [small, large].iter().all(|passed| **passed == Some(true));
            count(
                &mut peer.lost_by_node,
                !passed || seen.reached.contains(&peer.name),
            );
            // After the first loss, only counts if its router has confirmed the address.
            if passed || peer.lost == 0 || peer.asked.is_none() {
                count(&mut peer.lost, passed);
            }
            if passed {
                peer.asked = None;
            }
            peer.small_pass = *small == Some(true);
        }
    }

    /// A turn in which this node has no endpoint. Returns whether what was lost is forgotten.
    /// Losses make the node renew its endpoint, so they outlast the time that this may take.
    pub fn pause(&mut self) -> bool {
        self.paused += 1;
        let forgets = !self.is_losing() || self.paused > RENEWAL_TURNS;
        if forgets {
            *self = Self::default();
        }
        forgets
    }

    /// Whether packets were lost in the last turn.
    pub fn is_losing(&self) -> bool {
        let own = [self.node, self.pods, self.outside, self.leaving];
        let mut peers = self.peers.values();
        own.iter().any(|lost| *lost > 0)
            || (1..INTENDED).contains(&self.to_node)
            || peers.any(|peer| peer.lost > 0 || peer.lost_by_node > 0)
    }

    /// The endpoint that this node does not reach, if everything else works.
    pub fn unreached(&self) -> Option<IpAddr> {
        let own = [self.node, self.pods, self.outside, self.leaving];
        let mut peers = self.peers.values();
        let lost = own.iter().any(|lost| *lost > 0) || peers.any(|peer| peer.lost > 0);
        let mut unreached = self.peers.values().filter(|peer| peer.lost_by_node > 0);
        Some(unreached.next().filter(|_| !lost)?.ready?.address)
    }

    /// Whether to create the endpoint's ports again, because another program may have changed them.
    /// If that does not help, the next attempts come ever later.
    pub fn renews(&self) -> bool {
        self.node.max(self.pods).is_power_of_two()
    }

    /// Pause until the next turn.
    pub fn interval(&self) -> Duration {
        match self.is_losing() {
            true => LOSING,
            false => TURN,
        }
    }

    /// The faults that last.
    pub fn faults(&self) -> Faults {
        let lasts = |lost| lost >= LOST_TURNS;
        let nodes = self.peers.values().filter(|peer| lasts(peer.lost));
        let unreached = self.peers.values();
        let unreached = unreached.filter(|peer| lasts(peer.lost_by_node));
        Faults {
            node: lasts(self.node),
            pods: lasts(self.pods),
            outside: lasts(self.outside),
            leaving: lasts(self.leaving),
            to_node: lasts(self.to_node),
            unreached: unreached.map(|peer| peer.name.clone()).collect(),
            nodes: nodes
                .map(|peer| (peer.name.clone(), peer.small_pass))
                .collect(),
        }
    }

    /// The nodes in [`Faults::nodes`], unless packets are lost inside this node too.
    pub fn cut_off(&self) -> impl Iterator<Item = PeerId> {
        let is_outside = self.node.max(self.pods) == 0;
        let peers = self.peers.iter();
        let cut_off = peers.filter(move |(_, peer)| is_outside && peer.lost >= LOST_TURNS);
        cut_off.map(|(id, _)| *id)
    }

    /// The other nodes of this turn: first those whose packets were lost, then the next ones.
    fn choose(&mut self, now: Duration) -> Vec<PeerId> {
        let asks = |id: &PeerId| !self.peers[id].is_silent(now);
        let lossy = |id: &PeerId| self.peers[id].lost > 0;
        let suspects = self.after(self.last_lossy);
        let suspects = suspects.filter(|id| lossy(id) && asks(id));
        // Others get their turn even if many are cut off.
        let mut chosen: Vec<_> = suspects.take(NODES / 2).collect();
        let others = self.after_last().filter(|id| !lossy(id) && asks(id));
        let others: Vec<_> = others.take(NODES - chosen.len()).collect();
        let last = others.last().or(chosen.last()).copied();
        let last_lossy = chosen.last().copied();
        chosen.extend(others);
        self.last_lossy = last_lossy;
        // Moves on although no node has to be checked, because the next one may be the host
        // outside.
        self.last = last.or_else(|| self.after_last().next());
        chosen
    }

    /// All other nodes, beginning after the one that was checked last.
    fn after_last(&self) -> impl Iterator<Item = PeerId> {
        self.after(self.last)
    }

    fn after(&self, last: Option<PeerId>) -> impl Iterator<Item = PeerId> {
        let start = last.map_or(Unbounded, Excluded);
        let rest = self.peers.range((start, Unbounded));
        rest.chain(&self.peers)
            .take(self.peers.len())
            .map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests;
