//! Drops names from the roster that have not been in use for a week, so that replacing nodes does
//! not fill it.
//!
//! Each node dates the names that are in use, and the dates travel with the entries. A name expires
//! whether it counts as removed or not. So a node that returns with an old roster cannot bring back
//! the nodes that were removed meanwhile.
//!
//! Clocks may differ. So the messages of a take-over are merged whole,
//! which makes two rosters equal. Answers and Updates add no expired name. While a take-over is
//! unconfirmed, no removed name expires.

use std::time::Duration;

use foldhash::HashSet;
use wire::PeerName;

use super::Agent;
use crate::ring::{Claim, Delta};
use crate::roster::{Day, UNDATED};

/// Days for which an unused name stays. With a month, 500 new names a day would fill the roster.
pub(super) const KEPT_DAYS: Day = 7;

pub(super) const DAY_MS: u64 = 24 * 3600 * 1000;

const fn is_expired(day: Day, today: Day) -> bool {
    day != UNDATED && today.saturating_sub(day) > KEPT_DAYS
}

impl Agent {
    fn today(&self) -> Option<Day> {
        Day::try_from(self.unix_ms? / DAY_MS).ok()
    }

    /// This node, those that it reaches, and those that own or use addresses.
    fn names_in_use(&self) -> HashSet<&PeerName> {
        let owners = self
            .ring
            .ranges()
            .filter_map(|(_, claim)| Some(&claim?.owner));
        let reachable = self.peers.iter().filter(|(_, peer)| peer.reachable);
        let named = self
            .named_blocks()
            .filter(|(name, block)| !self.is_freed(name, *block));
        owners
            .chain(reachable.map(|(name, _)| name))
            .chain(named.map(|(name, _)| name))
            .chain(self.blocked.keys())
            .chain([&self.me])
            .collect()
    }

    /// A peer's delta without the expired names that this node does not have.
    pub(super) fn without_expired(&self, mut delta: Delta) -> Delta {
        let today = self.today().unwrap_or_default();
        if delta.roster.dated().any(|(.., day)| is_expired(day, today)) {
            let (used, mut merged) = (self.names_in_use(), self.ring.clone());
            // The caller's merge reports the error.
            let _ = merged.merge(&self.only(delta.segments.clone()));
            let owners = merged.owners();
            delta.roster = delta.roster.only(|name, _, day| {
                !is_expired(day, today)
                    || self.ring.roster().contains(name)
                    || used.contains(name)
                    || owners.contains_key(name)
            });
        }
        delta
    }

    /// Dates the names in use, and drops the expired ones.
    pub(super) fn expire_names(&mut self, now: Duration) {
        // The ring of a node that is not admitted may be months old.
        let Some(today) = self.today().filter(|_| self.is_admitted()) else {
            return;
        };
        let (used, mut roster) = (self.names_in_use(), self.ring.roster().clone());
        roster.redate(|name, day| match day == UNDATED || used.contains(name) {
            true => today,
            false => day.min(today),
        });
        // Until a take-over is confirmed, a removed node must learn that it was removed.
        let is_open = self
            .ring
            .ranges()
            .any(|(_, claim)| claim.is_some_and(Claim::is_unconfirmed));
        let kept = roster
            .only(|_, member, day| !is_expired(day, today) || (is_open && !member.is_alive()));

        let is_known = |name: &PeerName| {
            kept.contains(name) || self.peers.get(name).is_some_and(|peer| peer.reachable)
        };
        self.named
            .retain(|name, blocks| !blocks.is_empty() || is_known(name));
        self.peers.retain(|name, peer| {
            peer.reachable || kept.contains(name) || self.named.contains_key(name)
        });
        if kept.len() == roster.len() {
            // Dates alone are not worth a write.
            *self.ring.roster_mut() = roster;
            return;
        }
        self.removing.retain(|name| kept.contains(name));
        self.forgetting.retain(|name| kept.contains(name));
        let mut ring = self.ring.clone();
        *ring.roster_mut() = kept;
        self.set_ring(ring, now);
    }
}
