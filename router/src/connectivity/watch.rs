//! Decides what this node's endpoint checks next, and which losses are a fault.
//!
//! Each turn checks this node, the way to other networks, one host outside of the overlay, and a
//! few other nodes. So the traffic does not grow with the cluster. Nodes whose packets were lost
//! come first, then those that pods talk to. An idle link is checked rarely, unless something on
//! this node has just changed.
//!
//! Before a node counts as cut off, its router confirms over the mesh that its endpoint is running.
//! So a router that starts, stops, or has no permanent endpoint never looks like a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use control::TestCheck;
use mesh::links::LinkView;
use node::kernel_path::TestEndpoint;
use node::timing::IDLE_TICK_INTERVAL;
use wire::{Mac, PeerId, PeerName};

use super::checks::{Outcome, Probe};
use super::packet::Station;
use super::patience::{TRIES, is_lossy, round_trip, works};

/// Pause between turns, unless the node is at rest.
pub const TURN: Duration = Duration::from_secs(3);
// A peer needs several turns to stop its own tunnel.
const _: () = assert!(7 * TURN.as_millis() <= crate::shortcuts::TUNNEL_TRIAL.as_millis());
/// Pause while packets get lost.
const LOSING: Duration = Duration::from_secs(1);
/// Other nodes that are checked in a turn.
pub const NODES: usize = 4;
/// Turns after a change in which idle links are checked like the others.
const TURNS_AFTER_CHANGE: u32 = 3;

/// Working links that a turn reads. With this many, each check wakes an idle link, and costs a
/// handshake. So a turn checks only one node while no packets are lost.
pub const AHEAD: usize = 100;
/// Turns in a row in which all packets were lost, until this is a fault.
const LOST_TURNS: u32 = 2;
/// The weight of a lost turn beyond this node. Where packets are also lost at random, it is 1.
const CLEAR: u32 = 4;
/// The weight of the lost turns in a row that are a fault.
const FAULT: u32 = LOST_TURNS * CLEAR;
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
    /// The link's round trip.
    pub rtt: Duration,
    /// Whether the link loses packets at random.
    pub is_lossy: bool,
    /// Whether pods use the link, and it is next among those.
    pub is_in_use: bool,
}

impl Linked {
    /// The node at the other end of a link; `None` if the link does not work. `is_outside`: pods
    /// reach its address outside of the overlay.
    pub fn of(link: &LinkView, me: &PeerName, is_outside: bool, is_in_use: bool) -> Option<Self> {
        // Results go by name, so the losses to a namesake would count as this node's own.
        if !works(link) || link.name == *me {
            return None;
        }
        let mut paths = link.paths.iter();
        let direct = paths.find(|path| path.chosen && path.relay.is_none());
        let endpoint = direct.and_then(|path| path.endpoint);
        Some(Self {
            id: link.id,
            name: link.name.clone(),
            underlay: endpoint.map(|at| at.ip()).filter(|_| is_outside),
            rtt: round_trip(link),
            is_lossy: is_lossy(link),
            is_in_use,
        })
    }
}

/// This node's endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Own {
    /// Its address, MTU and gateway.
    pub ready: TestEndpoint,
    /// The MAC address of its second port, which answers for the same address. Packets between the
    /// two take the path between two pods of this node.
    pub twin: Mac,
}

/// The checks of a turn.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Turn {
    /// Checks for the endpoint.
    pub probes: Vec<Probe>,
    /// The host outside of the overlay among them, and the round trip to it.
    pub outside: Option<(IpAddr, Duration)>,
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
    pub outcomes: Vec<Outcome>,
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

impl Seen {
    fn of(&self, node: &PeerName) -> impl Iterator<Item = &Outcome> {
        self.outcomes
            .iter()
            .filter(move |outcome| outcome.result.to == *node)
    }

    /// Whether the checks of this kind have passed. `None` if there was none.
    fn passed(&self, node: &PeerName, check: TestCheck) -> Option<bool> {
        let checks = self
            .of(node)
            .filter(|outcome| outcome.result.check == check);
        checks.map(Outcome::passed).min()
    }

    /// The packets to a node's endpoint that were lost.
    pub fn lost(&self, node: &PeerName) -> Option<Lost> {
        let kinds = [
            (TestCheck::Pod, Lost::All),
            (TestCheck::Tcp, Lost::Tcp),
            (TestCheck::FullSize, Lost::Large),
        ];
        let failed = |(check, lost)| (self.passed(node, check) == Some(false)).then_some(lost);
        kinds.into_iter().find_map(failed)
    }

    /// The TCP segments to a node's endpoint that were lost, if its pings have passed at once.
    pub fn lost_segments(&self, node: &PeerName) -> Option<usize> {
        let lost = |check| {
            let outcome = self
                .of(node)
                .find(|outcome| outcome.result.check == check)?;
            Some(if outcome.passed() {
                outcome.lost
            } else {
                TRIES.into()
            })
        };
        lost(TestCheck::Tcp).filter(|_| lost(TestCheck::Pod) == Some(0))
    }

    /// The longest round trip to a node.
    pub fn rtt(&self, node: &PeerName) -> Duration {
        let micros = self.of(node).filter_map(|outcome| outcome.result.rtt_us);
        Duration::from_micros(micros.max().unwrap_or_default())
    }
}

/// The packets between two nodes' pods that get lost, the worst case first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lost {
    /// Even small pings.
    All,
    /// TCP segments.
    Tcp,
    /// Packets of the pods' MTU.
    Large,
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
    /// Nodes whose pods do not reach those of this one.
    pub nodes: Vec<(PeerName, Lost)>,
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
    /// The node that was checked last, and the last of those with lost packets, and with traffic.
    last: Option<PeerId>,
    last_lossy: Option<PeerId>,
    last_in_use: Option<PeerId>,
    /// Turns since the last change.
    calm_turns: u32,
    /// When an idle link is checked next.
    idle_check_due: Duration,
    /// The host outside that is checked in this turn, and its node.
    host: Option<(PeerId, IpAddr)>,
    /// Turns in a row whose host has answered neither the endpoint nor the node.
    silent_hosts: usize,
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
    link: Linked,
    ready: Option<TestEndpoint>,
    /// Time of the last question, until it is answered.
    asked: Option<Duration>,
    /// The weight of the lost turns in a row.
    lost: u32,
    /// The same for packets of this node itself.
    lost_by_node: u32,
    kind: Lost,
    /// Whether only TCP needed repeats in its last check. The shortcut's fallback awaits the next.
    has_lost_segments: bool,
}

impl Peer {
    /// Whether it is checked before its turn comes.
    const fn is_suspect(&self) -> bool {
        self.lost > 0 || self.has_lost_segments
    }

    fn probe(&self, check: TestCheck) -> Option<Probe> {
        let TestEndpoint { address, mtu, .. } = self.ready?;
        Some(Probe {
            mtu,
            rtt: self.link.rtt,
            ..Probe::new(&self.link.name, check, address)
        })
    }

    /// How much a loss in this turn counts.
    fn weight(&self, seen: &Seen) -> u32 {
        let was_repeated = seen.of(&self.link.name).any(|outcome| outcome.lost > 0);
        match self.link.is_lossy || was_repeated {
            true => 1,
            false => CLEAR,
        }
    }

    fn is_faulty(&self) -> bool {
        self.lost.max(self.lost_by_node) >= FAULT
    }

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
                link: (*linked).clone(),
                ready: None,
                asked: None,
                lost: 0,
                lost_by_node: 0,
                kind: Lost::All,
                has_lost_segments: false,
            });
            peer.link.clone_from(linked);
            let unconfirmed = peer.asked.map(|asked| now.saturating_sub(asked));
            if peer.lost > 0 && unconfirmed.is_some_and(|waited| waited >= CONFIRMATION) {
                (peer.lost, peer.ready) = (0, None);
            }
        }
        self.chosen = self.choose(now);
        self.calm_turns = self.calm_turns.saturating_add(1);
        // Hosts take turns, so that one that never answers is passed over.
        let host = self.after(self.host.map(|(id, _)| id)).find_map(|id| {
            let peer = current.get(&id)?;
            let host = peer.underlay.filter(|host| host.is_ipv4() == v4)?;
            Some((id, host))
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

    /// Something has changed that may cut pods off: a rule, a route, an interface or a peer.
    pub const fn note_change(&mut self) {
        self.calm_turns = 0;
    }

    /// The node after which the next links in use are checked.
    pub const fn last_in_use(&self) -> Option<PeerId> {
        self.last_in_use
    }

    /// The node after which the next turn goes on, and those whose packets were lost. It needs their
    /// links, and those of the next few nodes.
    pub fn position(&self) -> (Option<PeerId>, Vec<PeerId>) {
        let suspects = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_suspect() || peer.lost_by_node > 0);
        (self.last, suspects.map(|(id, _)| *id).collect())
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
        let TestEndpoint { address, host, .. } = own.ready;
        turn.probes.extend([false, true].map(|tcp| Probe {
            mac: Some(own.twin),
            tcp,
            ..Probe::new(me, TestCheck::Pod, address)
        }));
        if own.ready.has_host() {
            turn.probes.push(Probe::new(me, TestCheck::Host, host));
        }
        let chosen = self.chosen.iter().filter_map(|id| self.peers.get(id));
        for (peer, ready) in chosen.filter_map(|peer| Some((peer, peer.ready?))) {
            turn.endpoints.push((peer.link.name.clone(), ready.address));
            let checks = [TestCheck::Pod, TestCheck::FullSize, TestCheck::Tcp].into_iter();
            turn.probes
                .extend(checks.filter_map(|check| peer.probe(check)));
        }
        if let Some((id, outside)) = self.host
            && let Some(Peer { link, .. }) = self.peers.get(&id)
        {
            turn.probes.push(Probe {
                via: host,
                rtt: link.rtt,
                ..Probe::new(&link.name, TestCheck::Host, outside)
            });
            turn.outside = Some((outside, link.rtt));
        }
        turn
    }

    /// The check of TCP for each node whose endpoint is known, if its name is wanted.
    pub fn tcp_checks(&self, is_wanted: impl Fn(&PeerName) -> bool) -> Vec<(PeerId, Probe)> {
        let wanted = self
            .peers
            .values()
            .filter(|peer| is_wanted(&peer.link.name));
        let check = |peer: &Peer| Some((peer.link.id, peer.probe(TestCheck::Tcp)?));
        wanted.filter_map(check).collect()
    }

    /// Another node's endpoint, and when its router told it. An answer to an earlier question does
    /// not confirm a loss.
    pub fn found(&mut self, id: PeerId, ready: TestEndpoint, told: Duration) {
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
        let count = |lost: &mut u32, passed: bool, weight| {
            *lost = if passed {
                0
            } else {
                lost.saturating_add(weight)
            };
        };
        let own = |check| seen.passed(me, check) != Some(false);
        count(&mut self.node, seen.answers_node, 1);
        count(&mut self.leaving, seen.left != Some(false), 1);
        count(&mut self.pods, own(TestCheck::Pod), 1);
        count(&mut self.to_node, own(TestCheck::Host), 1);
        // If the host answers neither the endpoint nor the node, this says nothing.
        if let Some(peer) = self.host.and_then(|(id, _)| self.peers.get(&id))
            && let Some(passed) = seen.passed(&peer.link.name, TestCheck::Host)
            && (passed || seen.outside_answers_node)
        {
            count(&mut self.outside, passed, peer.weight(seen));
            self.silent_hosts = 0;
        } else {
            self.silent_hosts = self.silent_hosts.saturating_add(1);
        }
        // A loss that no host confirms would keep the trace running.
        if self.silent_hosts >= self.peers.len() && self.outside < FAULT {
            self.outside = 0;
        }
        let mut recovered = Vec::new();
        for id in &self.chosen {
            let was_checked =
                |peer: &&mut Peer| seen.passed(&peer.link.name, TestCheck::Pod).is_some();
            let Some(peer) = self.peers.get_mut(id).filter(was_checked) else {
                continue;
            };
            let (lost, weight) = (seen.lost(&peer.link.name), peer.weight(seen));
            let (passed, was_faulty) = (lost.is_none(), peer.is_faulty());
            let segments = seen.lost_segments(&peer.link.name).unwrap_or(0);
            peer.has_lost_segments = segments > 0 && !peer.link.is_lossy;
            let is_reached = seen.reached.contains(&peer.link.name);
            count(&mut peer.lost_by_node, !passed || is_reached, weight);
            // After the first loss, only counts if its router has confirmed the address.
            if passed || peer.lost == 0 || peer.asked.is_none() {
                count(&mut peer.lost, passed, weight);
            }
            match lost {
                Some(kind) => peer.kind = kind,
                None => peer.asked = None,
            }
            recovered.extend(was_faulty.then_some(passed && is_reached));
        }
        // A repair is likely to help all nodes, and checking many takes long. Each of the others
        // is a fault again at its next loss.
        if !recovered.is_empty() && !recovered.contains(&false) {
            for (_, peer) in self
                .peers
                .iter_mut()
                .filter(|(id, _)| !self.chosen.contains(id))
            {
                peer.lost = peer.lost.min(FAULT - 1);
                peer.lost_by_node = peer.lost_by_node.min(FAULT - 1);
            }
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
        let is_wanted = |peer: &Peer| peer.link.is_in_use || peer.has_lost_segments;
        if self.is_losing() {
            LOSING
        } else if self.calm_turns < TURNS_AFTER_CHANGE || self.peers.values().any(is_wanted) {
            TURN
        } else {
            IDLE_TICK_INTERVAL
        }
    }

    /// The faults that last.
    pub fn faults(&self) -> Faults {
        let lasts = |lost| lost >= LOST_TURNS;
        let nodes = self.peers.values().filter(|peer| peer.lost >= FAULT);
        let unreached = self.peers.values();
        let unreached = unreached.filter(|peer| peer.lost_by_node >= FAULT);
        Faults {
            node: lasts(self.node),
            pods: lasts(self.pods),
            outside: self.outside >= FAULT,
            leaving: lasts(self.leaving),
            to_node: lasts(self.to_node),
            unreached: unreached.map(|peer| peer.link.name.clone()).collect(),
            nodes: nodes
                .map(|peer| (peer.link.name.clone(), peer.kind))
                .collect(),
        }
    }

    /// The nodes in [`Faults::nodes`], unless packets are lost inside this node too.
    pub fn cut_off(&self) -> impl Iterator<Item = PeerId> {
        let is_outside = self.node.max(self.pods) == 0;
        let peers = self.peers.iter();
        let cut_off = peers.filter(move |(_, peer)| is_outside && peer.lost >= FAULT);
        cut_off.map(|(id, _)| *id)
    }

    /// The other nodes of this turn: those whose packets were lost, the next ones of all, and the
    /// next ones in use.
    fn choose(&mut self, now: Duration) -> Vec<PeerId> {
        let asks = |id: &PeerId| !self.peers[id].is_silent(now);
        let lossy = |id: &PeerId| self.peers[id].is_suspect();
        let suspects = self.after(self.last_lossy);
        let suspects = suspects.filter(|id| lossy(id) && asks(id));
        // Others get their turn even if many are cut off.
        let mut chosen: Vec<_> = suspects.take(NODES / 2).collect();
        let last_lossy = chosen.last().copied();
        let has_losses = !self.position().1.is_empty();
        let room = match self.peers.len() >= AHEAD && !has_losses {
            true => 1,
            false => NODES - chosen.len(),
        };
        let count = match has_losses || self.calm_turns < TURNS_AFTER_CHANGE {
            true => room,
            false => usize::from(now >= self.idle_check_due),
        };
        let is_free = |id: &PeerId| !lossy(id) && asks(id);
        let next: Vec<_> = self.after_last().filter(is_free).take(count).collect();
        chosen.extend(&next);
        let in_use = self.after(self.last_in_use);
        let in_use = in_use.filter(|id| is_free(id) && self.peers[id].link.is_in_use);
        let in_use = in_use.filter(|id| !next.contains(id));
        let in_use: Vec<_> = in_use.take(room.min(NODES - chosen.len())).collect();
        chosen.extend(&in_use);
        self.last_lossy = last_lossy;
        self.last_in_use = in_use.last().copied().or(self.last_in_use);
        if count > 0 {
            // Moves on although no node has to be checked, because the next links follow this one.
            let last = next.last().copied().or(last_lossy);
            self.last = last.or_else(|| self.after_last().next());
            // Turns do not begin at exact times.
            self.idle_check_due = now + IDLE_TICK_INTERVAL - TURN / 2;
        }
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
