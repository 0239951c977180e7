//! Spreads a subnet over several nodes, so that its pods start while one of them is down.
//!
//! Only its owner can give an address away. So the largest owner of a subnet gives a part to each of
//! a few *keepers* in advance. Other nodes request space from them as usual (`donation`).

use std::time::Duration;

use ipnet::IpNet;
use wire::PeerName;

use super::Agent;
use crate::range::Range;
use crate::ring::Hash;

/// Reachable nodes that have a part of each subnet. Each costs a token of the ring.
const KEEPERS: usize = 4;

impl Agent {
    /// Gives parts of a subnet to other nodes, if too few reachable ones have any.
    pub fn spread(&mut self, subnet: IpNet, now: Duration) {
        // The first and the last address serve no pod.
        let Some(window) = Range::of(subnet).hosts() else {
            return;
        };
        // Also true while this node may not use its pool.
        if self.usable().size_within(window) < 2 {
            return;
        }
        let keepers = self.missing_keepers(window);
        let free = self.allocator.free_pool().size_within(window);
        let share = (free / (keepers.len() as u128 + 1)).max(1);
        for to in keepers {
            let mut ring = self.ring().clone();
            let part = self.largest_part(window, share, false, None);
            let Some(mut gift) = part.and_then(|part| ring.give(part, &self.me, &to).ok()) else {
                return;
            };
            // As in `donate`.
            gift.roster.note(&to, ring.roster().get(&to));
            self.set_ring(ring, now);
            self.send_update(None, &gift);
        }
    }

    /// The nodes to which this one has to give a part. None unless it is the largest reachable owner.
    fn missing_keepers(&self, window: Range) -> Vec<PeerName> {
        let mut owners = self.plan().owners_within(window);
        owners.retain(|name, _| **name == self.me || self.can_be_asked(name));
        let largest = owners.iter().max_by_key(|(_, owned)| **owned);
        if owners.len() >= KEEPERS || largest.is_none_or(|(name, _)| **name != self.me) {
            return Vec::new();
        }
        let is_able = |name: &&PeerName| self.can_be_asked(name) && !owners.contains_key(name);
        let mut others: Vec<_> = self.peers.keys().filter(is_able).collect();
        let first = window.first().to_be_bytes();
        others.sort_by_cached_key(|name| Hash::new().add_text(name.as_str()).add(&first).0);
        let missing = KEEPERS - owners.len();
        others.into_iter().take(missing).cloned().collect()
    }
}
