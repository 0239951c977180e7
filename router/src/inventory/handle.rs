//! Publishes the inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, MutexGuard};

use control::AttachmentRef;
use mesh::{Edition, Statement};
use node::Record;
use tokio::sync::watch;
use wire::{OwnedRange, PeerId, PeerName};

use super::{News, OwnPod, Snapshot};
use crate::settings::Settings;
use crate::shared::Shared;

/// The last [number](super::PolicyState::sequence) of this node that each peer has acknowledged.
pub type Acks = BTreeMap<PeerId, u64>;

/// The policies that the network's admin has signed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Publication {
    /// `None` if none have arrived.
    pub policies: Option<Arc<Statement>>,
    /// Whether this node is the admin.
    pub is_admin: bool,
    /// Whether it has signed them.
    pub is_signed_here: bool,
}

impl Publication {
    /// As the node `me` sees it.
    pub fn new(me: PeerId, is_admin: bool, policies: Option<Arc<Statement>>) -> Self {
        Self {
            is_admin,
            is_signed_here: policies.iter().any(|one| one.edition().signer == me),
            policies,
        }
    }

    /// Identifies the policies.
    pub fn edition(&self) -> Option<Edition> {
        self.policies.as_deref().map(Statement::edition)
    }
}

/// The current [`Snapshot`]. Clones share it.
#[derive(Debug, Clone)]
pub struct Inventory {
    current: Shared<Arc<Snapshot>>,
    /// Events that `current` lacks. The next caller decodes them, so the driver never does.
    news: Shared<Vec<(PeerId, News)>>,
    acks: Shared<Acks>,
    owners: Shared<Arc<[OwnedRange]>>,
    /// The reinstalled peers that nobody has taken note of yet.
    reinstalled: Shared<BTreeSet<PeerId>>,
    publication: watch::Sender<Publication>,
    /// Grows with each change.
    changes: watch::Sender<u64>,
}

impl From<Snapshot> for Inventory {
    fn from(snapshot: Snapshot) -> Self {
        Self {
            current: Shared::new(Arc::new(snapshot)),
            news: Shared::default(),
            acks: Shared::default(),
            owners: Shared::default(),
            reinstalled: Shared::default(),
            publication: watch::Sender::default(),
            changes: watch::Sender::new(0),
        }
    }
}

impl Inventory {
    /// Starts with the pods that exist already.
    pub fn new(settings: &Settings, pods: impl Iterator<Item = (AttachmentRef, OwnPod)>) -> Self {
        let mut first = Snapshot::new(
            settings.name.clone(),
            settings.ranges,
            settings.is_pod_network(),
        );
        first
            .pods
            .extend(pods.map(|(attachment, pod)| (attachment, Arc::new(pod))));
        first.old_ranges = settings.migrate_from.clone().into();
        first.into()
    }

    /// The pods and nodes as they are now. A reader that keeps it delays no writer.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.lock())
    }

    /// Grows after each change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Changes the inventory in one step. `change` returns whether it changed anything, and so
    /// does this.
    pub fn update(&self, change: impl FnOnce(&mut Snapshot) -> bool) -> bool {
        let changed = change(Arc::make_mut(&mut self.lock()));
        if changed {
            self.notify();
        }
        changed
    }

    /// Counts a change. A reader with further inputs calls it to have one signal for all.
    pub fn notify(&self) {
        self.changes.send_modify(|number| *number += 1);
    }

    /// Replaces this node's addresses, outside the overlay and on its bridge. Wakes nobody if they
    /// are the same.
    pub fn set_addresses(
        &self,
        underlay: impl IntoIterator<Item = IpAddr>,
        gateways: impl IntoIterator<Item = IpAddr>,
    ) {
        let addresses = [
            underlay.into_iter().collect(),
            gateways.into_iter().collect(),
        ];
        self.update(|snapshot| snapshot.set_addresses(addresses));
    }

    /// Another node has announced its pods. Returns at once: the caller drives the links, too.
    pub fn announced(&self, id: PeerId, name: PeerName, records: Vec<Record>) {
        if records.is_empty() {
            self.acks.lock().remove(&id);
        }
        let mut news = self.news.lock();
        news.retain(|(earlier, _)| *earlier != id);
        news.push((id, News::Announced(name, records)));
        self.notify();
    }

    /// The router of another node is away. Returns at once, too.
    pub fn away(&self, id: PeerId) {
        self.news.lock().push((id, News::Away));
        self.notify();
    }

    /// Another node has sent an acknowledgement. Returns at once, too.
    pub fn acknowledged(&self, id: PeerId, message: &[u8]) {
        if let Some(number) = message.first_chunk().copied().map(u64::from_be_bytes)
            && self.acks.lock().insert(id, number) != Some(number)
        {
            self.notify();
        }
    }

    /// The acknowledgements so far.
    pub fn acks(&self) -> MutexGuard<'_, Acks> {
        self.acks.lock()
    }

    /// Replaces the addresses that this node and the reachable ones own.
    pub fn set_owners(&self, owners: Vec<OwnedRange>) {
        *self.owners.lock() = owners.into();
        self.notify();
    }

    /// Those addresses.
    pub fn owners(&self) -> Arc<[OwnedRange]> {
        Arc::clone(&self.owners.lock())
    }

    /// Replaces the admin's policies. Returns at once, too.
    pub fn set_publication(&self, new: Publication) {
        self.publication
            .send_if_modified(|last| std::mem::replace(last, new) != *last);
    }

    /// Follows the admin's policies.
    pub fn publication(&self) -> watch::Receiver<Publication> {
        self.publication.subscribe()
    }

    /// See [`node::Output::Reinstalled`]. Returns at once, too.
    pub fn reinstalled(&self, id: PeerId) {
        self.reinstalled.lock().insert(id);
        self.notify();
    }

    /// The peers that were reinstalled since the last call. No later snapshot has their former pods.
    pub fn take_reinstalled(&self) -> BTreeSet<PeerId> {
        std::mem::take(&mut self.reinstalled.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Arc<Snapshot>> {
        let mut current = self.current.lock();
        let news = std::mem::take(&mut *self.news.lock());
        if !news.is_empty() {
            Arc::make_mut(&mut current).update_peers(news);
        }
        current
    }
}
