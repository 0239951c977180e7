//! Reacts to peers that come, change and go.

use std::sync::Arc;
use std::time::Duration;

use wire::PeerId;

use super::Mesh;
use crate::links::{Gone, LinkChange, PeerUpdate};
use crate::membership::core::Timer;
use crate::membership::entry::Entry;
use crate::membership::peer::{Peer, PeerView, Why};
use crate::membership::{names, reports};

impl Mesh {
    /// Handles changes of reachability in the roster.
    pub(super) fn handle_reachability(&mut self, now: Duration) {
        loop {
            let changes = self.core.roster.take_changes();
            if changes.is_empty() {
                return;
            }
            self.core.schedule_choice(now);
            for (id, reachable) in changes {
                if reachable {
                    self.peer_reachable(id, now);
                } else {
                    self.peer_unreachable(id, now);
                }
            }
        }
    }

    /// Handles a peer that became reachable.
    fn peer_reachable(&mut self, id: PeerId, now: Duration) {
        let me = self.core.me();
        self.core.neighbours.add_candidate(me, id);
        self.dialler.reachability_changed();
        if self.core.roster.get(id).is_some_and(|peer| peer.doubted) {
            // When two parts of the network merge, old entries arrive first and newer ones a moment
            // later.
            let wait = self.core.scaled(self.core.config.timing.publish);
            return self.core.timers.set(Timer::Peer(id), now + wait);
        }
        self.core.timers.cancel(&Timer::Peer(id));
        if let Some(name) = self.core.name_of(id) {
            names::resolve(&mut self.core, &self.own, &name, now);
            reports::blocks(&mut self.core, &name);
        }
        reports::reachable(&mut self.core, id);
        reports::groups(&mut self.core, id);
        reports::facts(&mut self.core, id);
    }

    /// Handles a peer that became unreachable.
    fn peer_unreachable(&mut self, id: PeerId, now: Duration) {
        let me = self.core.me();
        self.core.neighbours.remove_candidate(me, id);
        let Some(peer) = self.core.roster.get(id) else {
            return;
        };
        let (gone, name) = (peer.gone.is_some(), peer.entry.name.clone());
        if gone {
            return self.peer_removed(id, now);
        } else {
            self.core
                .timers
                .set(Timer::Peer(id), now + self.core.config.timing.settle);
            self.dialler.reachability_changed();
            self.dialler.schedule_revival(&mut self.core, now);
            self.dialler.retry_targets(&mut self.core, id, now);
            reports::update(&mut self.core, PeerUpdate::Doubted(id));
        }
        names::resolve(&mut self.core, &self.own, &name, now);
    }

    /// Handles a changed entry.
    pub(super) fn entry_changed(&mut self, id: PeerId, before: Option<&Entry>, now: Duration) {
        let Some(peer) = self.core.roster.get(id) else {
            return;
        };
        if peer.gone.is_some() {
            return self.peer_removed(id, now);
        }
        let entry = Arc::clone(&peer.entry);
        let renamed = before.is_some_and(|before| before.name != entry.name);
        if renamed && let Some(before) = before {
            reports::unreachable_as(&mut self.core, id, &before.name);
            names::resolve(&mut self.core, &self.own, &before.name, now);
            reports::blocks(&mut self.core, &before.name);
        }
        if let Some(peer) = self.core.roster.get_mut(id)
            && before.is_some_and(|before| before.run != peer.entry.run)
        {
            // A restarted peer has a fresh entry.
            peer.doubted = false;
        }
        let new_blocks = before.is_none_or(|before| before.blocks != entry.blocks);
        if new_blocks || renamed {
            let name = self.core.name_of(id);
            if let Some(name) = name {
                names::resolve(&mut self.core, &self.own, &name, now);
            }
            reports::reachable(&mut self.core, id);
        }
        if before.is_none() {
            self.dialler.schedule_revival(&mut self.core, now);
        }
        if before.is_none_or(|before| before.groups != entry.groups) {
            reports::groups(&mut self.core, id);
        }
        if new_blocks || renamed {
            reports::blocks(&mut self.core, &entry.name);
        }
        if before.is_some_and(|before| before.addresses != entry.addresses) {
            self.dialler.retry_soon(&mut self.core, id, now);
        }
        // Most changes concern control connections only.
        let me = self.core.me();
        let has_caught_up = |before: &Entry| entry.lists(me) && !before.lists(me);
        if before.is_none_or(|before| !entry.links_like(before) || has_caught_up(before)) {
            reports::facts(&mut self.core, id);
        }
    }

    /// Handles a removed peer.
    pub(super) fn peer_removed(&mut self, id: PeerId, now: Duration) {
        reports::unreachable(&mut self.core, id);
        reports::groups(&mut self.core, id);
        self.core.timers.cancel(&Timer::Peer(id));
        let Some(peer) = self.core.roster.get_mut(id) else {
            return;
        };
        let why = peer.gone.as_ref().map(|gone| gone.why);
        let name = peer.entry.name.clone();
        if why != Some(Why::Left) && self.core.answers(id) {
            // The link still answers probes. This function is called again when it goes down.
            return names::resolve(&mut self.core, &self.own, &name, now);
        }
        let Some(peer) = self.core.roster.get_mut(id) else {
            return;
        };
        peer.reset_link(now);
        reports::gone(&mut self.core, id);
        self.dialler.release_targets(&mut self.core, id, now);
        if let Some(name) = self.core.name_of(id) {
            names::resolve(&mut self.core, &self.own, &name, now);
        }
    }

    /// Ends the link of a neighbour whose router stops. It publishes an entry with `left`, which
    /// ends the link, and then one that keeps it a member. If gossip brings the second entry first,
    /// the first is discarded as old, and only its `Leaving` refusal is left to end the link.
    pub(super) fn member_stopped(&mut self, id: PeerId, now: Duration) {
        let is_lost = |peer: &&mut Peer| peer.reported && !peer.is_reachable();
        if let Some(peer) = self.core.roster.get_mut(id).filter(is_lost) {
            peer.reset_link(now);
            reports::unreachable(&mut self.core, id);
            let why = Gone::Left;
            reports::update(&mut self.core, PeerUpdate::Gone { id, why });
        }
    }

    /// Handles a peer that has been unreachable for a while.
    pub(super) fn peer_timer(&mut self, id: PeerId, now: Duration) {
        let settle = self.core.config.timing.settle;
        let Some(peer) = self.core.roster.get_mut(id) else {
            return;
        };
        if peer.is_reachable() {
            peer.doubted = false;
            return self.peer_reachable(id, now);
        }
        if peer.gone.is_some() {
            return self.peer_removed(id, now);
        }
        let Some(lost) = &peer.lost else {
            return;
        };
        let lost = lost.at;
        let name = peer.entry.name.clone();
        if now < lost + settle {
            return self.core.timers.set(Timer::Peer(id), lost + settle);
        }
        peer.doubted = true;
        reports::unreachable(&mut self.core, id);
        reports::groups(&mut self.core, id);
        // The machine has a new key and will not use this identity again.
        if !self.core.answers(id) && names::holder(&self.core, &name, id).is_some() {
            self.core.roster.mark_removed(id, Why::Superseded, now);
            self.peer_removed(id, now);
        }
    }

    /// Follows a change of a data link.
    pub(super) fn link_changed(&mut self, change: &LinkChange, now: Duration) {
        // The peer's machine or the network of its control connection may be down. Probe the
        // connection, so that gossip can be rerouted soon.
        let mut doubtful = matches!(change, LinkChange::Down { .. });
        if let Some(peer) = self.core.roster.get_mut(change.id()) {
            match change {
                LinkChange::Up { link, .. } => {
                    let before = peer.endpoint.replace(link.endpoint);
                    doubtful = before.is_some_and(|before| before.ip() != link.endpoint.ip());
                    let has_returned = !peer.up && !peer.is_reachable();
                    peer.set_up(true, now);
                    if has_returned {
                        self.dialler.link_returned(&mut self.core, change.id(), now);
                    }
                }
                LinkChange::Down { reason, .. } => {
                    peer.reason = Some(reason.as_str().into());
                    peer.set_up(false, now);
                    if !peer.is_reachable() {
                        // Reports that the peer is unreachable were ignored while its link
                        // answered. Check them now.
                        self.core
                            .timers
                            .bring_forward(Timer::Peer(change.id()), now);
                    }
                }
                // The link may have changed after the mesh removed the peer.
                LinkChange::Left { .. } => peer.reset_link(now),
            }
        }
        if doubtful && let Some(conn) = self.core.neighbours.of(change.id()) {
            self.core.probe(conn, now);
        }
    }

    /// This node's addresses changed: others may have those that led here, and the other way round.
    pub(super) fn addresses_changed(&mut self, now: Duration) {
        let peers: Vec<_> = self.core.roster.iter().map(|(id, _)| id).collect();
        for id in peers {
            reports::facts(&mut self.core, id);
        }
        self.dialler.own_addresses_changed(&mut self.core, now);
    }

    pub(super) fn view(&self, id: PeerId, peer: &Peer, now: Duration) -> PeerView {
        let connection = self.core.neighbours.connection_of(id);
        let via = self.core.roster.next_hop(id).filter(|hop| *hop != id);
        let reason = peer.reason.as_deref();
        PeerView {
            name: peer.entry.name.clone(),
            id,
            endpoint: peer.endpoint,
            control: connection
                .and_then(|connection| connection.remote)
                .or_else(|| peer.entry.all_addresses().next()),
            connected: connection.is_some(),
            hops: self.core.roster.hops(id),
            via: via.and_then(|hop| self.core.name_of(hop)),
            state: peer.link_state(),
            // The reason for the loss is more useful than that of later dials.
            reason: if peer.is_reachable() {
                None
            } else {
                let reason = reason.or_else(|| self.dialler.failure(id));
                reason.map(str::to_owned)
            },
            since: now.saturating_sub(peer.since),
            mtu: Some(peer.entry.mtu),
            kernel_port: peer.entry.kernel_port,
            rtt: connection.and_then(|connection| connection.rtt),
            version: Some(peer.entry.software.clone()),
            roaming: peer.entry.roaming,
        }
    }
}
