//! Decides which peers exchange frames with this node's VXLAN device.
//!
//! 1. A peer with a direct VXLAN link is *admitted*: the device accepts its frames and answers its
//!    requests ([`wire::kernel_probe`]).
//! 2. Each side reports in its offers whether its own requests are answered.
//!    An answer counts if it comes from the address that was asked. Otherwise its source is asked
//!    next, because the device learns the peer's frames with that source.
//! 3. While that holds for both, the path is *used*.
//!
//! Either side may be the first to start or stop. Only a side that ends the admission of a path in
//! use loses frames, until its last offer has arrived.
//!
//! Links only start paths. A path in use stays for as long as the peer's kernel answers, so a
//! router that is silent, stopped or starting changes nothing.

mod controller;
mod eligibility;
mod members;
mod path;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mesh::Timers;
use mesh::links::LinkTiming;
use wire::kernel_probe::{KernelProbe, Offer, device_mac};
use wire::{PeerId, PeerName};

use super::schedule::{Batches, idle_interval};
use super::{ADOPTED_PATH_TIMEOUT, KernelPathView, Reason};
pub use controller::{Action, Event, VxlanController};
pub use eligibility::HostState;
use eligibility::{Eligibility, PeerFacts};
pub use members::{Members, Vtep};
use path::VxlanPath;

/// Frames to send to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transmit {
    /// The peer.
    pub to: PeerId,
    /// The VXLAN socket of its router.
    pub router: SocketAddr,
    /// The offer for its router.
    pub offer: Offer,
    /// The address of its device, if that gets a request.
    pub device: Option<IpAddr>,
}

/// How the [`Members`] may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// Paths have come into use. The router carries their frames until the kernel knows.
    Started,
    /// In any other way. Frames or probes may be lost until the kernel knows.
    Urgent,
}

/// The paths between this node's VXLAN device and those of its peers.
#[derive(Debug)]
pub struct VxlanPaths {
    me: PeerId,
    /// The UDP port of the devices.
    port: u16,
    peers: BTreeMap<PeerId, VxlanPath>,
    /// The reason against using any path.
    suspended: Option<String>,
    batches: Batches,
    timers: Timers<PeerId>,
    /// The peers of the last batch.
    polled: Vec<PeerId>,
    change: Option<Change>,
    transmits: VecDeque<Transmit>,
}

impl VxlanPaths {
    /// The paths of the node `me`. `adopted` are those that the last run has used.
    pub fn new(me: PeerId, port: u16, adopted: BTreeMap<PeerId, Vtep>) -> Self {
        let peers = adopted
            .into_iter()
            .map(|(id, vtep)| (id, VxlanPath::adopted(vtep)));
        let mut paths = Self {
            me,
            port,
            peers: peers.collect(),
            suspended: None,
            batches: Batches::default(),
            timers: Timers::default(),
            polled: Vec::new(),
            change: None,
            transmits: VecDeque::new(),
        };
        paths.all_changed();
        paths
    }

    fn all_changed(&mut self) {
        self.change = Some(Change::Urgent);
        let idle = idle_interval(self.peers.len());
        for (id, peer) in &self.peers {
            set_timer(&mut self.timers, *id, peer.due(idle));
        }
    }

    /// Changes one path, and notes what follows from that.
    fn change_path<T>(
        &mut self,
        id: PeerId,
        change: impl FnOnce(&mut VxlanPath) -> T,
    ) -> Option<T> {
        let idle = idle_interval(self.peers.len());
        let peer = self.peers.get_mut(&id)?;
        let was_admitted = peer.admitted().is_some();
        let was_used = peer.is_used();
        let result = change(peer);
        if peer.admitted().is_some() != was_admitted || peer.is_used() != was_used {
            self.change = self.change.max(Some(if peer.is_used() {
                Change::Started
            } else {
                Change::Urgent
            }));
        }
        set_timer(&mut self.timers, id, peer.due(idle));
        Some(result)
    }

    /// How the members may have changed since the last call.
    const fn take_change(&mut self) -> Option<Change> {
        self.change.take()
    }

    /// The paths in use that their links do not confirm. Only an [`update`](Self::update) ends them.
    fn unconfirmed(&self) -> impl Iterator<Item = PeerId> {
        let peers = self.peers.iter().filter(|(_, peer)| peer.is_unconfirmed());
        peers.map(|(id, _)| *id)
    }

    /// Replaces what is known without probes. A missing peer counts as [`Eligibility::NoLink`].
    fn update(&mut self, known: BTreeMap<PeerId, PeerFacts>, now: Duration) {
        self.update_only(self.peers.keys().copied().collect(), known, now);
    }

    /// Like [`update`](Self::update), but of the missing peers only those in `ids` change.
    fn update_only(
        &mut self,
        mut ids: BTreeSet<PeerId>,
        known: BTreeMap<PeerId, PeerFacts>,
        now: Duration,
    ) {
        ids.retain(|id| !known.contains_key(id));
        let mut unlinked: BTreeMap<_, _> =
            ids.iter().map(|id| (*id, Eligibility::NoLink)).collect();
        for (id, PeerFacts { name, eligibility }) in known {
            let new = || VxlanPath::new(self.suspended.is_some(), now);
            let spread = LinkTiming::greeting_spread(self.peers.len());
            let path = self.peers.entry(id).or_insert_with(new);
            (path.name, path.greeting_spread) = (Some(name), spread);
            match eligibility {
                Eligibility::NoLink | Eligibility::LinkUnprobed => {
                    _ = unlinked.insert(id, eligibility)
                }
                eligibility => _ = self.change_path(id, |peer| peer.update(eligibility, now)),
            }
        }
        self.update_unlinked(unlinked, now);
        for id in ids {
            if self.peers.get(&id).is_some_and(|peer| !peer.is_needed()) {
                self.peers.remove(&id);
            }
        }
        self.change = Some(Change::Urgent);
    }

    fn update_unlinked(&mut self, unlinked: BTreeMap<PeerId, Eligibility>, now: Duration) {
        let address = |id| Some(self.peers.get(id)?.admitted()?.router.ip());
        let mut untaken: BTreeSet<_> = unlinked.keys().filter_map(address).collect();
        let mut linked = BTreeSet::new();
        if !untaken.is_empty() {
            let others = self.peers.iter();
            for (_, peer) in others.filter(|(id, _)| !unlinked.contains_key(id)) {
                if let Some(taken) = peer.linked_at() {
                    untaken.remove(&taken);
                    linked.extend(peer.name.clone());
                }
            }
        }
        // A machine that was installed again has another identity, at its address or under its name.
        let is_replaced = |vtep: &Vtep| !untaken.contains(&vtep.router.ip());
        for (id, eligibility) in unlinked {
            self.change_path(id, |peer| {
                let has_expired = peer.name.is_none() && now >= ADOPTED_PATH_TIMEOUT;
                let has_namesake = peer.name.as_ref().is_some_and(|name| linked.contains(name));
                let is_replaced = |vtep| has_namesake || is_replaced(vtep);
                match has_expired || peer.admitted().is_some_and(is_replaced) {
                    true => peer.update(Eligibility::Forbidden(Reason::NoLink), now),
                    false => peer.update(eligibility, now),
                }
            });
        }
    }

    /// Ends all paths until the next [`update`](Self::update).
    fn close_all(&mut self, reason: &Reason, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.update(Eligibility::Forbidden(reason.clone()), now);
        }
        self.all_changed();
    }

    /// Ends the path to a peer, even if its kernel answers.
    fn close(&mut self, id: PeerId, now: Duration) {
        let departed = Eligibility::Forbidden(Reason::PeerDeparted);
        self.change_path(id, |peer| peer.update(departed, now));
    }

    /// With a reason, no path is used. The peers stay admitted and probed.
    fn suspend(&mut self, reason: Option<String>, now: Duration) {
        if reason.is_some() != self.suspended.is_some() {
            for peer in self.peers.values_mut() {
                peer.suspend(reason.is_some(), now);
            }
            self.all_changed();
        }
        self.suspended = reason;
    }

    /// Whether the mesh knows the peer, or it is admitted.
    pub fn knows(&self, id: PeerId) -> bool {
        self.peers.contains_key(&id)
    }

    /// The peers whose path is in use without a link, with their names if these are known.
    fn unlinked(&self) -> impl Iterator<Item = (PeerId, Option<&PeerName>)> {
        let peers = self.peers.iter();
        let unlinked = peers.filter(|(_, peer)| peer.is_used() && !peer.has_link());
        unlinked.map(|(id, peer)| (*id, peer.name.as_ref()))
    }

    /// Handles a frame of the peer `id`. Returns false if that peer is not admitted.
    fn received(&mut self, id: PeerId, source: IpAddr, probe: KernelProbe, now: Duration) -> bool {
        if self.peers.get(&id).and_then(VxlanPath::admitted).is_none() {
            return false;
        }
        self.change_path(id, |peer| match probe {
            KernelProbe::Answer(mac) if mac == device_mac(id) => peer.answered(source, now),
            KernelProbe::Offer(offer) if offer.from == id => peer.offered(offer, now),
            KernelProbe::Answer(_) | KernelProbe::Offer(_) => {}
        });
        true
    }

    /// This node has sent unicast frames to a peer. That counts until the next reading of the counters.
    fn busy(&mut self, id: PeerId, until: Duration) {
        self.change_path(id, |peer| peer.probes.busy(until));
    }

    /// Pods' packets to a peer are lost, although the probes may pass.
    fn check_failed(&mut self, id: PeerId, now: Duration) {
        self.change_path(id, |peer| peer.check_failed(now));
    }

    /// Does what is due.
    fn handle_timeout(&mut self, now: Duration) {
        let (me, idle) = (self.me, idle_interval(self.peers.len()));
        let batch = self.batches.pop(&mut self.timers, now);
        for id in &batch {
            let transmit = self.change_path(*id, |peer| peer.poll(me, *id, idle, now));
            self.transmits.extend(transmit.flatten());
        }
        self.polled = batch;
    }

    /// The rounds that [`handle_timeout`](Self::handle_timeout) has begun at `began` have left. They
    /// waited for the kernel's rules, and that time does not count against the path.
    fn sent(&mut self, began: Duration, now: Duration) {
        for id in std::mem::take(&mut self.polled) {
            self.change_path(id, |peer| peer.probes.delay(began, now));
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    fn poll_timeout(&self) -> Option<Duration> {
        self.timers.next().map(|due| self.batches.earliest(due))
    }

    /// The next frames to send. The kernel must have the [`members`](Self::members) before.
    fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// The peers that the device should have.
    pub fn members(&self) -> Members {
        let peers = || self.peers.iter();
        let admitted = peers().filter_map(|(id, peer)| Some((*id, peer.admitted()?.clone())));
        let used = peers().filter(|(_, peer)| peer.is_used());
        Members {
            admitted: admitted.collect(),
            used: used.map(|(id, _)| *id).collect(),
        }
    }

    /// Whether the device has these peers. Cheaper than [`members`](Self::members).
    fn has(&self, members: &Members) -> bool {
        let peers = || self.peers.iter();
        let admitted = peers().filter_map(|(id, peer)| Some((id, peer.admitted()?)));
        let used = peers().filter(|(_, peer)| peer.is_used());
        admitted.eq(&members.admitted) && used.map(|(id, _)| id).eq(&members.used)
    }

    /// The path to each peer, ordered by identity.
    pub fn views(&self, now: Duration) -> impl Iterator<Item = (PeerId, KernelPathView)> {
        let (port, suspended) = (self.port, self.suspended.as_deref());
        let view =
            move |(id, peer): (&PeerId, &VxlanPath)| Some((*id, peer.view(port, suspended, now)?));
        self.peers.iter().filter_map(view)
    }
}

fn set_timer(timers: &mut Timers<PeerId>, id: PeerId, due: Option<Duration>) {
    match due {
        Some(due) => timers.set(id, due),
        None => timers.cancel(&id),
    }
}

#[cfg(test)]
mod tests;
