//! Finds out whether an address without a known pod replies.
//!
//! The inventory cannot tell: a node that loses its state forgets its running pods, and an address
//! may pass to something that is not a pod. Conntrack's reply flag stays set when a pod ends. So the
//! packet counters of successive readings are compared.

use std::collections::HashMap;
use std::net::IpAddr;

use hostnet::nft::TrackedConnection;

use super::Key;
use super::names::Names;
use super::window::{PATIENCE, Secs, WINDOW};

/// The capacity of each table.
const MAX_ENTRIES: usize = 16_384;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Replies {
    /// By the entry's ID, its ends and the client's port.
    connections: HashMap<(u32, Key, u16), Counters>,
    /// When each address was last found to reply.
    replied: HashMap<IpAddr, Secs>,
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
    /// Notes an answered connection. Returns whether its client now sends without a reply, or `None`
    /// if the table is full.
    pub(super) fn observe(&mut self, one: &TrackedConnection, now: Secs) -> Option<bool> {
        let id = (one.id, Key::of(one), one.client_port);
        let before = self.connections.get(&id).copied();
        if before.is_none() && self.connections.len() >= MAX_ENTRIES {
            return None;
        }
        let [sent, received] = super::packets(one);
        // The counters shrink if a new connection gets the same ID.
        let has_replied =
            before.is_some_and(|before| received != before.received || sent < before.sent);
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
