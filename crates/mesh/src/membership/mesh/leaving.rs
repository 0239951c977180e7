//! Leaving the network and rejoining it.

use std::time::Duration;

use super::{Mesh, Output, SWEEP};
use crate::links::{Gone, PeerUpdate};
use crate::membership::connection::Phase;
use crate::membership::core::Timer;
use crate::membership::entry::{EncodedEntry, Entry};
use crate::membership::exchange::Exchange;
use crate::membership::message::{EntryUpdate, Message};
use crate::membership::offers::Offers;
use crate::membership::roster::Roster;
use crate::stream::{Refusal, RefusalCode};
use crate::timers::Timers;

impl Mesh {
    /// Announces that this node leaves the network, and closes all connections. Unless that is
    /// `permanent`, only the router stops.
    pub(super) fn leave(&mut self, permanent: bool, now: Duration) {
        if self.core.has_left() {
            return;
        }
        // Peers dial a stopped member at the addresses of its last entry.
        let _ = self.own.publish(&mut self.core, now);
        let mut entry = Entry::clone(self.core.roster.own());
        entry.version = entry.version.saturating_add(1);
        (entry.left, entry.permanent) = (true, permanent);
        let entry = EncodedEntry::sign(entry, &mut self.core.config.signer);
        let bytes = entry.bytes().to_vec();
        let mut updates = vec![EntryUpdate { idle: 0, bytes }];
        // The first entry ends the neighbours' links at once. Peers store and gossip
        // the second like that of a node without power.
        if !permanent && self.core.config.stays_member {
            let mut member = Entry::clone(&entry);
            (member.version, member.left) = (entry.version.saturating_add(1), false);
            member.neighbours.clear();
            let member = EncodedEntry::sign(member, &mut self.core.config.signer);
            let bytes = member.bytes().to_vec();
            updates.push(EntryUpdate { idle: 0, bytes });
        }
        let last_entries = Message::Entries(updates);
        let refusal = Refusal::new(RefusalCode::Leaving, "this node is leaving");
        for (conn, connection) in self.core.neighbours.clear() {
            if connection.phase == Phase::Established {
                self.core.send(conn, &last_entries);
            }
            if connection.phase != Phase::Dialling {
                self.core.send(conn, &Message::Refuse(refusal.clone()));
            }
            self.core.close(conn, &refusal.text);
        }
        for (id, peer) in self.core.roster.iter() {
            if peer.reported {
                let name = peer.entry.name.clone();
                self.core
                    .outputs
                    .push_back(Output::Unreachable { id, name });
            }
            let why = Gone::Left;
            let gone = Output::Peer(PeerUpdate::Gone { id, why });
            self.core.outputs.push_back(gone);
        }
        self.core.roster = Roster::new(entry);
        // Their links may be inherited.
        for known in std::mem::take(&mut self.core.config.known) {
            let (id, why) = (known.entry.id, Gone::Left);
            self.core
                .outputs
                .push_back(Output::Peer(PeerUpdate::Gone { id, why }));
        }
        self.dialler.clear();
        self.exchange.clear();
        self.transport.offers = Offers::new(&self.core.config);
        self.core.muted = false;
        self.own.reset(self.core.roster.own().version, now);
        self.core.timers = Timers::default();
        self.release(now);
    }

    /// Rejoins the network after [`Self::leave`].
    pub(super) fn come_back(&mut self, now: Duration) {
        if !self.core.has_left() {
            return;
        }
        let mut entry = Entry::clone(self.core.roster.own());
        entry.version = entry.version.saturating_add(1);
        (entry.left, entry.permanent) = (false, false);
        entry.neighbours.clear();
        self.core.set_own(entry);
        Exchange::schedule_digest(&mut self.core, now);
        self.core.timers.set(Timer::Sweep, now + SWEEP);
    }
}
