//! Takes over the space of removed nodes, and has the other nodes confirm it.
//!
//! An operator or orchestrator tells one node that another is removed. That node, the *successor*,
//! claims the removed node's part of the pool in a new epoch. These claims start at version 1,
//! *unconfirmed*: nobody may allocate from them. The successor asks every other live node in the
//! roster to acknowledge them.
//!
//! A node persists the claims before it acknowledges them. Its reply has everything it knows about
//! these ranges and about the roster. This reveals two cases that the successor may have missed: if
//! the removed node gave a range away, its new owner defends it, and if a removed node has
//! returned, the successor has to ask it too.
//!
//! When all nodes have acknowledged the same claims, the successor writes them with version 2 and
//! uses the space. If a node is removed before it acknowledges, the successor repeats all claims in
//! a higher epoch, because that node may have defended a range without being heard.
//!
//! The removed node's block stays reserved. The node may return without a connection to the others
//! and use it. The successor takes over the block only when the operator confirms that the machine
//! is wiped or scrapped.

use std::collections::BTreeSet;
use std::time::Duration;

use wire::PeerName;

use super::Agent;
use super::message::Message;
use crate::allocator::rounded;
use crate::range_set::RangeSet;
use crate::ring::{Claim, Delta};
use crate::roster::{Member, Roster};

/// The reason why a node was not removed. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoveError {
    /// A node cannot remove itself.
    #[error("node {name} is this one: ask another node to remove it")]
    Myself {
        /// Its name.
        name: PeerName,
    },
    /// The node is connected.
    #[error("node {name} is connected: stop it first, its containers use its addresses")]
    Connected {
        /// Its name.
        name: PeerName,
    },
    /// The mesh entry of a node names no blocks yet. It would bring the old ring back.
    #[error("node {name} does not announce its block yet: try again when it has started")]
    Starting {
        /// Its name.
        name: PeerName,
    },
    /// This node's clock is ahead of that of another node, which would ignore the reset.
    #[error(
        "this node's clock is {} ahead of that of node {name}, which would ignore the new pool: set the \
         clock that is wrong (date), and repeat the command",
        rounded(*by)
    )]
    ClockAhead {
        /// The other node.
        name: PeerName,
        /// The difference.
        by: Duration,
    },
    /// The node is unknown.
    #[error("node {name} is unknown: check the name (weft status ipam)")]
    Unknown {
        /// Its name.
        name: PeerName,
    },
}

/// The result of a removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removed {
    /// Number of addresses that this node has taken over and that are not confirmed yet.
    pub taken: u128,
    /// Nodes that still have to confirm the take-over.
    pub waiting: Vec<PeerName>,
    /// Nodes that were removed earlier and have to be still down. The node removed now may have
    /// admitted them again without telling others.
    pub unheard: Vec<PeerName>,
}

/// Taken-over claims that wait for confirmation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct Round {
    /// The unconfirmed addresses.
    pub(super) ranges: RangeSet,
    /// Raised when `ranges` changes.
    number: u64,
    acknowledged: BTreeSet<PeerName>,
    /// Nodes that were asked.
    asked: BTreeSet<PeerName>,
}

impl Agent {
    /// Removes a node whose machine is wiped or scrapped: its block returns to the pool as well.
    /// Can be repeated, on any node.
    ///
    /// # Errors
    /// See [`RemoveError`].
    pub fn forget(&mut self, name: &PeerName, now: Duration) -> Result<Removed, RemoveError> {
        let before = self.round.ranges.size();
        let removed = self.remove(name, now)?;
        self.forgetting.insert(name.clone());
        self.take_over_removed(now);
        Ok(Removed {
            taken: self.round.ranges.size().saturating_sub(before),
            waiting: self.unconfirmed_by(),
            ..removed
        })
    }

    /// Removes a node: this node takes over its part of the pool. Can be repeated, on any node.
    ///
    /// # Errors
    /// See [`RemoveError`].
    pub fn remove(&mut self, name: &PeerName, now: Duration) -> Result<Removed, RemoveError> {
        self.check_removal(name)?;
        let open = !self.round.ranges.is_empty() && !self.round.acknowledged.contains(name);
        let unheard = self.removing.iter().filter(|gone| open && *gone != name);
        let unheard = unheard.cloned().collect();
        self.mark_removed(&[name], now);
        let before = self.round.ranges.size();
        self.take_over_removed(now);
        self.schedule(now);
        Ok(Removed {
            taken: self.round.ranges.size().saturating_sub(before),
            waiting: self.unconfirmed_by(),
            unheard,
        })
    }

    /// Removes or [forgets](Self::forget) several nodes in one take-over. Returns those that cannot
    /// be removed.
    pub fn remove_all(
        &mut self,
        names: &[PeerName],
        forget: bool,
        now: Duration,
    ) -> Vec<(PeerName, RemoveError)> {
        let (mut removed, mut refused) = (Vec::new(), Vec::new());
        for name in names {
            match self.check_removal(name) {
                Ok(()) => removed.push(name),
                Err(error) => refused.push((name.clone(), error)),
            }
        }
        self.mark_removed(&removed, now);
        if forget {
            self.forgetting.extend(removed.into_iter().cloned());
        }
        self.take_over_removed(now);
        self.schedule(now);
        refused
    }

    /// The nodes that a removal waits for. The take-over begins only after admission.
    fn unconfirmed_by(&self) -> Vec<PeerName> {
        let mut waiting = match self.is_admitted() {
            true => self.unacknowledged(),
            false => self.unheard(),
        };
        // They may have an older range. Joining that would drop the removal.
        let mut not_joined = self.reachable_peers();
        not_joined.retain(|name| !self.ring().roster().contains(name));
        // Nodes with another `--range` never join.
        for (other, ..) in self.peers_in_other_ranges() {
            not_joined.retain(|name| name != other);
        }
        waiting.append(&mut not_joined);
        waiting
    }

    fn check_removal(&self, name: &PeerName) -> Result<(), RemoveError> {
        let name = name.clone();
        if name == self.me {
            return Err(RemoveError::Myself { name });
        }
        if self.is_reachable(&name) {
            return Err(RemoveError::Connected { name });
        }
        if !self.ring().roster().contains(&name) && self.plan().owned_by(&name).is_empty() {
            return Err(RemoveError::Unknown { name });
        }
        Ok(())
    }

    fn mark_removed(&mut self, names: &[&PeerName], now: Duration) {
        let (mut ring, mut news) = (self.ring().clone(), self.only(Vec::new()));
        for name in names {
            let gone = ring.roster().get(name).incarnation.max(1);
            if ring.note(
                name,
                Member {
                    incarnation: 0,
                    gone,
                },
            ) {
                news.roster.note(name, ring.roster().get(name));
            }
        }
        if !news.is_empty() {
            self.set_ring(ring, now);
            self.send_update(None, &news);
        }
        self.removing.extend(names.iter().copied().cloned());
    }

    /// The nodes that this one has removed, and that still have something to take over.
    pub(super) fn removed_owners(&self) -> BTreeSet<&PeerName> {
        if self.removing.is_empty() {
            return BTreeSet::new();
        }
        let claims = self.ring().ranges().filter_map(|(_, claim)| claim);
        let owners = claims.filter_map(|claim| match claim.is_node_block() {
            true => self.forgetting.get(&claim.owner),
            false => self.removing.get(&claim.owner),
        });
        let named = self
            .named_blocks()
            .filter_map(|(name, _)| self.forgetting.get(name));
        owners.chain(named).collect()
    }

    /// Takes over everything that removed nodes are known to own. Called again when the ring
    /// changes.
    pub(super) fn take_over_removed(&mut self, now: Duration) {
        if !self.is_admitted() {
            return;
        }
        let roster = self.ring.roster();
        self.removing.retain(|name| !roster.is_alive(name));
        self.forgetting.retain(|name| !roster.is_alive(name));
        let mut ring = self.ring().clone();
        for name in self.removed_owners() {
            #[cfg(test)]
            if self.without == Some(super::tests::Without::Epochs) {
                for range in ring.owned_by(name).iter() {
                    let _ = ring.give(range, name, &self.me);
                }
            }
            // On error the ring is at a limit. The rest stays with the removed node, and the status
            // shows it.
            let _ = ring.take_over(name, &self.me);
            if self.forgetting.contains(name) {
                let _ = ring.free_blocks(name, &self.me);
                for block in self.named.get(name).into_iter().flatten() {
                    let _ = ring.free_named(*block, &self.me);
                }
            }
        }
        if ring != *self.ring() {
            self.set_ring(ring, now);
        }
    }

    /// Claims this node's own part of the pool again, so that all others report what they know
    /// about it. This is needed after a loss of state. It is also needed after this node was
    /// removed: a successor may have taken over some of its space as another node's.
    pub(super) fn reclaim_contested(&mut self, now: Duration) {
        let gone = self.ring().roster().get(&self.me).gone;
        if !self.is_admitted() || !(self.contested || gone > self.answered_gone) {
            return;
        }
        self.contested = false;
        self.unsaved = true;
        self.answered_gone = gone;
        let mut ring = self.ring().clone();
        if ring.take_over(&self.me, &self.me).is_ok() && ring != *self.ring() {
            self.set_ring(ring, now);
        }
    }

    /// The unconfirmed claims are derived from the ring, so they are persisted with it.
    pub(super) fn check_round(&mut self, now: Duration) {
        if self.misses_acknowledgement() {
            let mut ring = self.ring().clone();
            // On error the claims are at the epoch limit and stay unchanged.
            let _ = ring.outbid(&self.me);
            self.round.ranges = RangeSet::new();
            return self.set_ring(ring, now);
        }
        let unconfirmed = |claim: &Claim| claim.owner == self.me && claim.is_unconfirmed();
        let ranges: RangeSet = self
            .ring()
            .ranges()
            .filter(|(_, claim)| claim.is_some_and(unconfirmed))
            .map(|(range, _)| range)
            .collect();
        self.round.asked = match ranges.is_empty() {
            true => BTreeSet::new(),
            false => self
                .ring()
                .roster()
                .alive_except(&self.me)
                .cloned()
                .collect(),
        };
        if ranges != self.round.ranges {
            self.round.number += 1;
            self.round.acknowledged.clear();
            self.round.ranges = ranges;
            for peer in self.reachable_peers() {
                self.ask_to_confirm(&peer);
            }
        }
        self.finish_round(now);
    }

    /// Whether a node was removed that had been asked to confirm and had not answered. It may have
    /// defended a range, and would insist on that when it returns.
    fn misses_acknowledgement(&self) -> bool {
        let mut silent = self.round.asked.difference(&self.round.acknowledged);
        !self.round.ranges.is_empty() && silent.any(|name| !self.ring().roster().is_alive(name))
    }

    pub(super) fn ask_to_confirm(&mut self, peer: &PeerName) {
        if self.round.ranges.is_empty()
            || !self.is_admitted()
            || !self.is_reachable(peer)
            || self.round.acknowledged.contains(peer)
        {
            return;
        }
        self.send_confirm(peer, Roster::new());
    }

    /// Asks a peer to confirm, and tells it these roster entries.
    fn send_confirm(&mut self, peer: &PeerName, news: Roster) {
        let message = Message::Confirm {
            round: self.round_id(),
            delta: Delta {
                roster: news,
                ..self.claims_on(&self.round.ranges)
            },
            roster: self.ring().roster().hashes(),
        };
        self.send(Some(peer), &message);
    }

    /// Includes the incarnation, so that a late acknowledgement for an earlier incarnation does not
    /// match.
    pub(super) fn round_id(&self) -> u64 {
        (u64::from(self.incarnation()) << 32) | (self.round.number & 0xffff_ffff)
    }

    fn claims_on(&self, ranges: &RangeSet) -> Delta {
        let windows: Vec<_> = ranges.iter().collect();
        self.ring().delta_within(&windows)
    }

    /// Handles a take-over by another node. A node that is not admitted does not answer and is
    /// asked again.
    pub(super) fn acknowledge(
        &mut self,
        from: &PeerName,
        round: u64,
        delta: &Delta,
        hashes: &[u64],
        now: Duration,
    ) {
        let ranges: RangeSet = delta.segments().iter().map(|s| s.range).collect();
        if !self.is_admitted() || !self.merge(from, delta, now) || !self.is_admitted() {
            return;
        }
        let roster = self.ring().roster();
        let message = Message::Ack {
            round,
            delta: Delta {
                roster: roster.differing(hashes),
                ..self.claims_on(&ranges)
            },
            held: self.held(),
            roster: roster.hashes(),
        };
        self.send(Some(from), &message);
    }

    /// Handles an acknowledgement. It counts if the peer has this node's whole roster: otherwise it
    /// could treat a removed node as one that takes part.
    pub(super) fn acknowledged(
        &mut self,
        from: &PeerName,
        round: u64,
        delta: &Delta,
        hashes: &[u64],
        now: Duration,
    ) {
        // The merge can change the claims, and thereby the round.
        if !self.merge(from, delta, now) || !self.is_admitted() || round != self.round_id() {
            return;
        }
        let news = self.ring().roster().differing(hashes);
        if !news.is_empty() {
            return self.send_confirm(from, news);
        }
        self.round.acknowledged.insert(from.clone());
        if self.round.acknowledged.len() >= self.round.asked.len() {
            self.finish_round(now);
        }
    }

    /// Live nodes that have not acknowledged the unconfirmed claims.
    pub(super) fn unacknowledged(&self) -> Vec<PeerName> {
        if self.round.ranges.is_empty() {
            return Vec::new();
        }
        #[cfg(test)]
        if self.without == Some(super::tests::Without::Confirmation) {
            return Vec::new();
        }
        let alive = self.ring().roster().alive_except(&self.me);
        alive
            .filter(|name| !self.round.acknowledged.contains(*name) && !self.is_excused(name))
            .cloned()
            .collect()
    }

    pub(super) fn finish_round(&mut self, now: Duration) {
        if self.round.ranges.is_empty() || !self.is_admitted() || !self.unacknowledged().is_empty()
        {
            return;
        }
        let confirmed = std::mem::take(&mut self.round.ranges);
        let mut ring = self.ring().clone();
        for range in confirmed.iter() {
            // This cannot fail: version 1 is below the limit.
            let _ = ring.confirm(range, &self.me);
        }
        let windows: Vec<_> = confirmed.iter().collect();
        let news = ring.delta_within(&windows);
        self.round.number += 1;
        self.round.acknowledged.clear();
        self.set_ring(ring, now);
        self.send_update(None, &news);
    }
}
