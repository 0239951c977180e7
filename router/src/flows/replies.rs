//! Finds out whether the address of an ended pod still replies.
//!
//! The inventory is no evidence of that. A node that loses its state forgets its running pods, and
//! the address may pass to something that is no pod. Conntrack's flag for an answer is none either,
//! because it stays when the pod ends. So the packet counters of successive readings are compared.

use std::collections::HashMap;
use std::net::IpAddr;

use hostnet::nft::TrackedConnection;

use super::Key;
use super::names::Names;
use super::window::{PATIENCE, Secs, WINDOW};

/// Most connections, and most addresses.
const MAX_ENTRIES: usize = 16_384;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Replies {
    /// By the entry's ID, its ends and the client's port.
    connections: HashMap<(u32, Key, u16), Counters>,
    /// When each address was last found to reply.
    replied: HashMap<IpAddr, Secs>,
    /// The last reading at which a connection found no room.
    overflowed: Option<Secs>,
}

/// A connection's packets at the last reading with new replies.
#[derive(Debug, Clone, Copy)]
struct Counters {
    sent: u64,
    received: u64,
    /// The last reading that had the connection.
    listed: Secs,
}

impl Replies {
    /// Notes an answered connection to a pod that was found to have `ended` then. Returns whether
    /// its client now sends without a reply, or `None` if there is no room to find out.
    pub(super) fn observe(
        &mut self,
        one: &TrackedConnection,
        ended: Secs,
        now: Secs,
    ) -> Option<bool> {
        let id = (one.id, Key::of(one), one.client_port);
        let before = self.connections.get(&id).copied();
        if before.is_none() && self.connections.len() >= MAX_ENTRIES {
            self.overflowed = Some(now);
            return None;
        }
        let [sent, received] = super::packets(one);
        let has_replied = match before {
            Some(before) => received != before.received || sent < before.sent,
            // If all connections at the pod's end were noted, this one has begun later.
            None => ended < now.saturating_sub_unsigned(one.idle) && self.overflowed < Some(ended),
        };
        if has_replied {
            self.note(one.server, now);
        }
        let answered = before
            .filter(|_| !has_replied)
            .map_or(sent, |before| before.sent);
        self.connections.insert(
            id,
            Counters {
                sent: answered,
                received,
                listed: now,
            },
        );
        // The reply to the last packet may be on its way.
        let is_pending = one.idle < PATIENCE.unsigned_abs();
        Some(sent - answered > u64::from(is_pending))
    }

    /// Notes a reply from an address that no running pod is known to have.
    pub(super) fn note(&mut self, address: IpAddr, at: Secs) {
        if self.replied.len() < MAX_ENTRIES || self.has_replied(address) {
            let last = self.replied.entry(address).or_insert(at);
            *last = at.max(*last);
        }
    }

    /// Whether the address has replied within the last minute, while it had no pod.
    pub(super) fn has_replied(&self, address: IpAddr) -> bool {
        self.replied.contains_key(&address)
    }

    /// Ends a reading.
    pub(super) fn expire(&mut self, names: &Names, now: Secs) {
        self.connections.retain(|_, one| one.listed == now);
        self.connections.shrink_to_fit();
        self.replied
            .retain(|address, at| now - *at < WINDOW && names.runs_here(*address).is_none());
    }
}
