//! Addresses that containers here use although another node owns them.
//!
//! This happens when a live node's space was taken over, or when two ranges have met. The container
//! keeps its address and its traffic, and the node keeps its block. The node informs the owner,
//! which does not hand out the address until it is released. If the owner has already handed it
//! out, both nodes report their container to the operator.

use std::collections::BTreeMap;

use wire::PeerName;

use super::Agent;
use super::contact::next_after;
use super::message::Message;
use crate::range::Range;
use crate::range_set::RangeSet;

/// Maximum number of nodes whose addresses are recorded.
const MAX_HOLDERS: usize = 1 << 14;

impl Agent {
    /// Addresses of other nodes that containers here or this node's block use. This includes
    /// addresses that other nodes claim as their block: they must know of containers there.
    pub(super) fn held(&self) -> RangeSet {
        let mut held = self.unrecorded();
        let foreign = self.allocator.owned_elsewhere().map(|(at, _)| at);
        let theirs = self.blocked.values().flat_map(RangeSet::iter);
        let within = theirs.flat_map(|run| self.allocator.used_within(run));
        for at in foreign.chain(within) {
            held.insert(Range::single(at));
        }
        held
    }

    /// Announces these addresses to all nodes, because the owners can change. An empty set is only
    /// announced after a non-empty one.
    pub(super) fn announce_held(&mut self) {
        let held = self.held();
        if held.is_empty() && self.announced_held.as_ref().is_none_or(RangeSet::is_empty) {
            return;
        }
        self.announced_held = Some(held.clone());
        let incarnation = self.incarnation();
        self.send(None, &Message::Held { held, incarnation });
    }

    /// Sends these addresses to one node.
    pub(super) fn send_held(&mut self, to: &PeerName) {
        let (held, incarnation) = (self.held(), self.incarnation());
        self.send(Some(to), &Message::Held { held, incarnation });
    }

    /// Exchanges used addresses with a node that is reachable again. Both may have missed
    /// announcements.
    pub(super) fn compare_held(&mut self, peer: &PeerName) {
        let held = self.held();
        if held
            .iter()
            .flat_map(|run| self.plan().claims_within(run))
            .flatten()
            .any(|claim| claim.owner == *peer)
        {
            self.send_held(peer);
        }
        if self.blocked.contains_key(peer) {
            self.send(Some(peer), &Message::Recall);
        }
    }

    /// Asks the next node that uses addresses of this one whether it still does.
    pub(super) fn recall_next(&mut self) {
        let Some(next) = next_after(self.blocked.keys(), self.recalled.as_ref()).cloned() else {
            return;
        };
        self.send(Some(&next), &Message::Recall);
        self.recalled = Some(next);
    }

    /// Forgets the addresses of removed nodes: their containers are gone too.
    pub(super) fn forget_gone_holders(&mut self) {
        let before = self.blocked.len();
        let roster = self.ring.roster();
        self.blocked.retain(|holder, _| roster.is_alive(holder));
        self.unsaved |= self.blocked.len() < before;
    }

    /// Addresses of this node that are in use both here and on another node, with that node.
    pub(super) fn duplicates(&self) -> BTreeMap<u128, &PeerName> {
        let mut duplicates = BTreeMap::new();
        for (holder, held) in &self.blocked {
            let both = held.iter().flat_map(|run| self.allocator.used_within(run));
            let both = both.filter(|at| self.allocator.is_mine(*at));
            duplicates.extend(both.map(|at| (at, holder)));
        }
        duplicates
    }

    /// Announces the used addresses if they changed.
    pub(super) fn held_changed(&mut self) {
        let held = self.held();
        let told = self.announced_held.as_ref();
        if told.map_or(!held.is_empty(), |told| *told != held) {
            self.announce_held();
        }
    }

    /// Records the complete set of other nodes' addresses that a peer's containers use.
    pub(super) fn note_held(&mut self, from: &PeerName, held: RangeSet) {
        let before = self.blocked.get(from);
        if before == Some(&held) || (before.is_none() && held.is_empty()) {
            return;
        }
        if before.is_none() && self.blocked.len() >= MAX_HOLDERS {
            return;
        }
        if held.is_empty() {
            self.blocked.remove(from);
        } else {
            self.blocked.insert(from.clone(), held);
        }
        self.unsaved = true;
        self.withhold();
        self.held_changed();
    }
}
