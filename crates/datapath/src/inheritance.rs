//! What one router's data path leaves to the next: its TAP and sockets, links and MAC addresses.

use std::collections::BTreeSet;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use anyhow::ensure;
use fastpath::Port;
use hostnet::tap::Tap;
use tokio::sync::Notify;
use wire::{Link, LinkKey, Mac, PeerId};

use super::Datapath;

/// Descriptors of each worker: its TAP queue, and its sockets for VXLAN and sleeve.
const OF_WORKER: usize = 3;

/// What the last router has opened, with the same configuration.
#[derive(Debug)]
pub struct Opened {
    /// From [`Datapath::descriptors`].
    pub descriptors: Vec<OwnedFd>,
    /// From [`Datapath::tap_flags`].
    pub tap_flags: u32,
}

impl Opened {
    pub(super) fn adopt(self, name: &str) -> anyhow::Result<(Tap, Vec<[OwnedFd; 2]>)> {
        let count = self.descriptors.len();
        let fits = count > 0 && count.is_multiple_of(OF_WORKER);
        ensure!(fits, "{count} descriptors do not make a data path");
        let mut all = self.descriptors.into_iter();
        let next = || Some((all.next()?, [all.next()?, all.next()?]));
        let (queues, sockets) = std::iter::from_fn(next).unzip();
        Ok((Tap::adopt(name, queues, self.tap_flags), sockets))
    }
}

impl Datapath {
    /// The descriptors in which frames wait while no worker runs.
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let workers = self.queues.iter().zip(&self.receiving);
        let own =
            workers.map(|(queue, [vxlan, sleeve])| [queue.as_fd(), vxlan.as_fd(), sleeve.as_fd()]);
        own.flatten().collect()
    }

    /// The kernel's flags for the TAP's offloads.
    pub const fn tap_flags(&self) -> u32 {
        self.tap_flags
    }

    /// The links as the workers use them.
    pub fn links_in_use(&self) -> Vec<Link> {
        self.links.in_use()
    }

    /// Is notified when they may have changed.
    pub fn links_changed(&self) -> Arc<Notify> {
        Arc::clone(&self.links_changed)
    }

    /// Uses the last router's links until the mesh has chosen others, and the MACs behind them.
    pub fn inherit(&self, links: Vec<Link>, macs: &[(Mac, LinkKey)]) {
        let (table, now) = (&self.shared.macs, self.shared.now());
        let links = links.into_iter().map(|link| (link.key(), link));
        self.links.inherit(
            |all| all.extend(links),
            table,
            |new| self.publish_links(new),
        );
        let slots = self.links.keys().into_iter().map(|(slot, key)| (key, slot));
        let slots: std::collections::BTreeMap<_, _> = slots.collect();
        for (mac, slot) in macs
            .iter()
            .filter_map(|(mac, key)| Some((*mac, *slots.get(key)?)))
        {
            table.learn(mac, Port::Link(slot), now);
        }
    }

    /// The last router's links that have not ended.
    pub fn inherited(&self) -> Vec<Link> {
        self.links.inherited()
    }

    /// Ends the last router's links to these peers.
    pub fn end_inherited(&self, peers: &BTreeSet<PeerId>) {
        let ends = |link: &Link| link.peer.is_some_and(|id| peers.contains(&id));
        if self.inherited().iter().any(ends) {
            self.change_inherited(|link| (!ends(link)).then(|| link.clone()));
        }
    }

    /// Replaces or ends each of the last router's links.
    pub fn change_inherited(&self, change: impl Fn(&Link) -> Option<Link>) {
        let changed = |(key, link): (&LinkKey, &Link)| Some((*key, change(link)?));
        self.links.inherit(
            |all| *all = all.iter().filter_map(changed).collect(),
            &self.shared.macs,
            |new| self.publish_links(new),
        );
    }
}
