//! The links of the last router. They are probed at once, because the mesh may not come back: the
//! node through which two others have met may be off.

use std::sync::Arc;
use std::time::Duration;

use wire::{Link, PathEnds, PeerId};

use super::Links;
use crate::links::peer::Reported;
use crate::links::{LinkChange, PeerFacts, Reach};

impl Links {
    /// Adds a peer from its stored entry, which may be old, and its link if that worked a moment ago.
    pub fn inherit(
        &mut self,
        id: PeerId,
        mut facts: PeerFacts,
        link: Option<&Link>,
        now: Duration,
    ) {
        if let Some(link) = link {
            facts.mtu = facts.mtu.max(link.mtu);
            facts.sleeve_seen = link.sleeve.or(facts.sleeve_seen);
            facts.reach = link
                .relay
                .map_or_else(Reach::default, |relay| Reach::Only(vec![relay]));
            if link.relay.is_none() {
                facts.addresses.insert(0, link.endpoint.ip());
            }
        }
        self.set_facts(id, Arc::new(facts), now);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.inherited = true;
            let non_default = link.filter(|link| !link.local.is_default());
            peer.fallback = non_default.and_then(|link| {
                Some(PathEnds {
                    local: link.local,
                    remote: link.sleeve?,
                })
            });
        }
    }

    /// The mesh knows a peer now. If that was inherited, returns true and reports its link again,
    /// which the mesh has missed.
    pub(super) fn end_inheritance(&mut self, id: PeerId) -> bool {
        let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.inherited) else {
            return false;
        };
        peer.inherited = false;
        if let Reported::Up { link, hops, reason } = peer.reported.clone() {
            let name = peer.facts.name.clone();
            self.link(LinkChange::Up {
                id,
                name,
                link,
                hops,
                reason,
            });
        }
        true
    }
}
