//! The parts of the router that the node's decisions go to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use control::Ranges;
use fastpath::OwnerMap;
use ipam::Notice;
use mesh::links::LinkChange;
use mesh::{ConditionChange, Mesh};

use node::Node;
use node::timing::INHERITED_KEY_TIMEOUT;
use wire::membership::Groups;
use wire::{OwnedRange, PeerId, PeerName, Protection};

use super::forwarder::Forwarder;
use super::questions::{SurveyQueue, TestQueue, TraceQueue};
use crate::conditions::Conditions;
use crate::inventory::{Inventory, Publication};
use crate::reconcile::liveness::Loops;

/// See the module.
#[derive(Debug, Clone)]
pub struct Outlets {
    /// The ranges of the pods, if there is a data path.
    pub ranges: Option<Ranges>,
    /// Gets the links, the groups, and who owns which addresses.
    pub forwarder: Forwarder,
    /// Gets the conditions.
    pub conditions: Conditions,
    /// Gets the messages of `weft test`.
    pub tests: TestQueue,
    /// Gets the messages of surveys.
    pub surveys: SurveyQueue,
    /// Gets the messages of traces.
    pub traces: TraceQueue,
    /// Gets what other nodes announce, if this node enforces policies.
    pub inventory: Option<Inventory>,
    /// Where to [mark](super::members::mark) that the network has a member list.
    pub mark: Option<PathBuf>,
    /// Knows that the driver runs.
    pub loops: Loops,
}

impl Outlets {
    /// Sends queries to this node's pods. A lost one does not matter, because they are repeated.
    pub(super) fn send_to_pods(&self, frames: &[Vec<u8>]) {
        self.forwarder.with(|datapath| {
            for frame in frames {
                if let Err(error) = datapath.send_to_pods(frame) {
                    tracing::debug!(%error, "cannot send a frame to the pods");
                }
            }
        });
    }

    /// Returns false if the message is dropped, because its task is busy.
    pub(super) fn gossip(&self, from: PeerId, name: PeerName, channel: u8, bytes: Vec<u8>) -> bool {
        match channel {
            super::questions::SURVEYS => self.surveys.gossip(from, name, channel, bytes),
            super::questions::TRACES => self.traces.gossip(from, name, channel, bytes),
            super::questions::ACKS => {
                if let Some(inventory) = &self.inventory {
                    inventory.acknowledged(from, &bytes);
                }
                true
            }
            _ => self.tests.gossip(from, name, channel, bytes),
        }
    }

    pub(super) fn set_publication(&self, mesh: &Mesh) {
        if let (Some(inventory), Some(own)) = (&self.inventory, mesh.entries().next()) {
            let (is_admin, policies) = (mesh.may_publish(), mesh.policies().cloned());
            inventory.set_publication(Publication::new(own.id, is_admin, policies));
        }
    }

    pub(super) fn set_owners(&self, owners: &[OwnedRange]) {
        let counterparts = owners.iter().filter_map(|range| {
            let of = |ring: IpAddr| Some(self.ranges?.counterpart(ring.into())?.addr());
            Some(OwnedRange {
                first: of(range.first)?,
                last: of(range.last)?,
                ..*range
            })
        });
        let owners = Arc::new(OwnerMap::new(owners.iter().copied().chain(counterparts)));
        self.forwarder.with(|datapath| datapath.set_owners(owners));
    }

    /// Raises the address pool's notices as conditions, and clears those that are over.
    pub(super) fn update_notices(&self, notices: Vec<Notice>) {
        for kind in self.conditions.kinds() {
            if kind.is_of_pool() && !notices.iter().any(|notice| notice.kind == kind) {
                self.conditions.clear(kind);
            }
        }
        for notice in notices {
            self.conditions.raise(notice.kind, notice.message);
        }
    }

    pub(super) fn change_condition(&self, change: ConditionChange) {
        match change {
            ConditionChange::Raised(condition) => {
                self.conditions.raise_with_reason(
                    condition.kind,
                    &condition.subject,
                    condition.message,
                    condition.reason,
                );
            }
            ConditionChange::Over(condition) => {
                self.conditions
                    .clear_for(condition.kind, &condition.subject);
            }
        }
    }
}

/// Changes that the data path lacks. Each publication copies all links, and many change at once when
/// nodes or an application start.
#[derive(Debug, Default)]
pub(super) struct Unpublished {
    pub(super) links: bool,
    pub(super) groups: Vec<(Option<PeerId>, Groups)>,
    /// The peers whose inherited links are to end.
    failed: BTreeSet<PeerId>,
    paused_until: Duration,
}

impl Unpublished {
    pub(super) fn due(&self) -> Option<Duration> {
        // Until then, an inherited link may work although the new one has no session.
        let ending =
            (!self.failed.is_empty()).then(|| self.paused_until.max(INHERITED_KEY_TIMEOUT));
        (self.links || !self.groups.is_empty())
            .then_some(self.paused_until)
            .or(ending)
    }

    pub(super) fn note(&mut self, change: &LinkChange) {
        if let LinkChange::Down { id, .. } | LinkChange::Left { id, .. } = change {
            self.failed.insert(*id);
        }
    }

    pub(super) fn publish(&mut self, node: &Node, forwarder: &Forwarder, now: Duration) {
        if self.due().is_none_or(|due| now < due) {
            return;
        }
        // Pods may be waiting for a link.
        self.paused_until = now + node::pace(node.links().peers().len()) / 2;
        if now >= INHERITED_KEY_TIMEOUT && !self.failed.is_empty() {
            let failed = std::mem::take(&mut self.failed);
            forwarder.with(|datapath| datapath.end_inherited(&failed));
        }
        let groups = std::mem::take(&mut self.groups);
        if std::mem::take(&mut self.links) {
            let vteps = node.links().vtep_links();
            forwarder.with(|datapath| datapath.set_links(node.links().peer_links().chain(&vteps)));
        }
        if !groups.is_empty() {
            forwarder.with(|datapath| datapath.set_groups(groups));
        }
    }
}

/// Logs a change of a link.
pub(super) fn log_link(change: &LinkChange) {
    match change {
        LinkChange::Up {
            id,
            name,
            link,
            hops,
            reason,
        } => {
            let plain = match link.protection {
                Protection::Trusted(address) => Some(address),
                Protection::Clear | Protection::Sealed => None,
            };
            tracing::info!(
                peer = %name,
                %id,
                encapsulation = %link.encapsulation,
                endpoint = %link.endpoint,
                hops,
                mtu = link.mtu,
                reason = reason.as_ref().map(ToString::to_string),
                plain = plain.map(tracing::field::display),
                "link up"
            );
        }
        LinkChange::Down { id, name, reason } => {
            tracing::warn!(peer = %name, %id, reason, "link down");
        }
        LinkChange::Left { id, name } => tracing::info!(peer = %name, %id, "peer left"),
    }
}
