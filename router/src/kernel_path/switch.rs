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

mod path;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mesh::Timers;
use wire::kernel_probe::{KernelProbe, Offer, device_mac};
use wire::{PeerId, PeerName};

use super::schedule::{Batches, idle_interval};
use super::{NO_LINK, UNCLAIMED, View};
use path::Path;

/// Where a peer is on the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// The VXLAN socket of its router.
    pub router: SocketAddr,
    /// All addresses from which its frames are accepted.
    pub sources: BTreeSet<IpAddr>,
}

/// What this node knows of a peer's device without probes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Access {
    /// The link allows a path.
    Open(Place),
    /// There is no link, as while the peer's router is away.
    #[default]
    Unknown,
    /// The link allows no new path, for this reason.
    Doubtful(String),
    /// There must be no path, for this reason.
    Closed(String),
}

/// The peers of the device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// Those whose frames it accepts.
    pub admitted: BTreeMap<PeerId, Place>,
    /// Those of them to which frames are sent.
    pub used: BTreeSet<PeerId>,
}

impl Members {
    /// The places of the peers in use.
    pub fn in_use(&self) -> impl Iterator<Item = (PeerId, &Place)> {
        let admitted = self.admitted.iter().map(|(id, place)| (*id, place));
        admitted.filter(|(id, _)| self.used.contains(id))
    }

    /// The admitted peers by their addresses.
    pub fn by_source(&self) -> BTreeMap<IpAddr, PeerId> {
        let admitted = self.admitted.iter();
        let sources = admitted.flat_map(|(id, place)| place.sources.iter().map(|at| (*at, *id)));
        sources.collect()
    }
}

/// Frames to send to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Round {
    /// The peer.
    pub to: PeerId,
    /// The VXLAN socket of its router.
    pub router: SocketAddr,
    /// The offer for its router.
    pub offer: Offer,
    /// The address of its device, if that gets a request.
    pub asks: Option<IpAddr>,
}

/// How the [`Members`] may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Paths have come into use. The router carries their frames until the kernel knows.
    Started,
    /// In any other way. Frames or probes may be lost until the kernel knows.
    Urgent,
}

/// See the module.
#[derive(Debug)]
pub struct Switch {
    me: PeerId,
    /// The UDP port of the devices.
    port: u16,
    peers: BTreeMap<PeerId, Path>,
    /// The reason against using any path.
    suspended: Option<String>,
    batches: Batches,
    timers: Timers<PeerId>,
    /// The peers of the last batch.
    polled: Vec<PeerId>,
    change: Option<Change>,
    rounds: VecDeque<Round>,
}

impl Switch {
    /// The paths of the node `me`. `left` are those that the last run has used.
    pub fn new(me: PeerId, port: u16, left: BTreeMap<PeerId, Place>) -> Self {
        let peers = left
            .into_iter()
            .map(|(id, place)| (id, Path::adopted(place)));
        let mut switch = Self {
            me,
            port,
            peers: peers.collect(),
            suspended: None,
            batches: Batches::default(),
            timers: Timers::default(),
            polled: Vec::new(),
            change: None,
            rounds: VecDeque::new(),
        };
        switch.all_changed();
        switch
    }

    fn all_changed(&mut self) {
        self.change = Some(Change::Urgent);
        let idle = idle_interval(self.peers.len());
        for (id, peer) in &self.peers {
            set_timer(&mut self.timers, *id, peer.due(idle));
        }
    }

    /// Changes one path, and notes what follows from that.
    fn change_path<T>(&mut self, id: PeerId, change: impl FnOnce(&mut Path) -> T) -> Option<T> {
        let idle = idle_interval(self.peers.len());
        let peer = self.peers.get_mut(&id)?;
        let state = |peer: &Path| (peer.admitted().is_some(), peer.is_used());
        let before = state(peer);
        let result = change(peer);
        if state(peer) != before {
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
    pub const fn take_change(&mut self) -> Option<Change> {
        self.change.take()
    }

    /// Whether a path is in use that its link does not confirm. Only [`update`](Self::update) ends it.
    pub fn is_in_doubt(&self) -> bool {
        self.peers.values().any(Path::is_in_doubt)
    }

    /// Replaces what is known without probes. A missing peer counts as [`Access::Unknown`].
    pub fn update(&mut self, mut known: BTreeMap<PeerId, (PeerName, Access)>, now: Duration) {
        let open = known.values().filter_map(|(_, access)| match access {
            Access::Open(place) => Some(place.router.ip()),
            _ => None,
        });
        let taken: BTreeSet<_> = open.collect();
        for id in known.keys() {
            let new = || Path::new(self.suspended.is_some(), now);
            self.peers.entry(*id).or_insert_with(new);
        }
        self.peers.retain(|id, peer| {
            let (name, access) = known.remove(id).unzip();
            let is_known = name.is_some();
            peer.name = name.or(peer.name.take());
            // A machine that was installed again has another identity.
            let is_replaced = |place: &Place| taken.contains(&place.router.ip());
            let is_over = peer.admitted().is_some_and(is_replaced)
                || (peer.name.is_none() && now >= UNCLAIMED);
            let access = match access.unwrap_or(Access::Unknown) {
                Access::Unknown if is_over => Access::Closed(NO_LINK.to_owned()),
                access => access,
            };
            peer.update(access, now);
            is_known || peer.is_needed()
        });
        self.all_changed();
    }

    /// Ends all paths until the next [`update`](Self::update).
    pub fn close_all(&mut self, reason: &str, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.update(Access::Closed(reason.to_owned()), now);
        }
        self.all_changed();
    }

    /// With a reason, no path is used. The peers stay admitted and probed.
    pub fn suspend(&mut self, reason: Option<String>, now: Duration) {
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
    pub fn unlinked(&self) -> impl Iterator<Item = (PeerId, Option<&PeerName>)> {
        let peers = self.peers.iter();
        let unlinked = peers.filter(|(_, peer)| peer.is_used() && !peer.has_link());
        unlinked.map(|(id, peer)| (*id, peer.name.as_ref()))
    }

    /// Handles a frame of the peer `id`. Returns false if that peer is not admitted.
    pub fn received(
        &mut self,
        id: PeerId,
        source: IpAddr,
        probe: KernelProbe,
        now: Duration,
    ) -> bool {
        if self.peers.get(&id).and_then(Path::admitted).is_none() {
            return false;
        }
        self.change_path(id, |peer| match probe {
            KernelProbe::Answer(mac) if mac == device_mac(id) => peer.answered(source, now),
            KernelProbe::Offer(offer) if offer.from == id => peer.offered(offer, now),
            KernelProbe::Answer(_) | KernelProbe::Offer(_) => {}
        });
        true
    }

    /// This node has sent unicast frames to a peer.
    pub fn busy(&mut self, id: PeerId, now: Duration) {
        self.change_path(id, |peer| peer.probes.busy(now));
    }

    /// Pods' packets to a peer are lost, although the probes may pass.
    pub fn check_failed(&mut self, id: PeerId, now: Duration) {
        self.change_path(id, |peer| peer.check_failed(now));
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Duration) {
        let (me, idle) = (self.me, idle_interval(self.peers.len()));
        let batch = self.batches.pop(&mut self.timers, now);
        for id in &batch {
            let round = self.change_path(*id, |peer| peer.poll(me, *id, idle, now));
            self.rounds.extend(round.flatten());
        }
        self.polled = batch;
    }

    /// The rounds that [`handle_timeout`](Self::handle_timeout) has begun at `began` have left. They
    /// waited for the kernel's rules, and that time does not count against the path.
    pub fn sent(&mut self, began: Duration, now: Duration) {
        for id in std::mem::take(&mut self.polled) {
            self.change_path(id, |peer| peer.probes.delay(began, now));
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.timers.next().map(|due| self.batches.earliest(due))
    }

    /// The next frames to send. The kernel must have the [`members`](Self::members) before.
    pub fn poll_round(&mut self) -> Option<Round> {
        self.rounds.pop_front()
    }

    /// The peers that the device should have.
    pub fn members(&self) -> Members {
        let mut members = Members::default();
        for (id, peer) in &self.peers {
            let place = peer.admitted().cloned();
            members.admitted.extend(place.map(|place| (*id, place)));
            members.used.extend(peer.is_used().then_some(*id));
        }
        members
    }

    /// Whether the device has these peers. Cheaper than [`members`](Self::members).
    pub fn has(&self, members: &Members) -> bool {
        let peers = || self.peers.iter();
        let admitted = peers().filter_map(|(id, peer)| Some((id, peer.admitted()?)));
        let used = peers().filter(|(_, peer)| peer.is_used());
        admitted.eq(&members.admitted) && used.map(|(id, _)| id).eq(&members.used)
    }

    /// The path to each peer.
    pub fn views(&self, now: Duration) -> BTreeMap<PeerId, View> {
        let (port, suspended) = (self.port, self.suspended.as_deref());
        let view = |(id, peer): (&PeerId, &Path)| Some((*id, peer.view(port, suspended, now)?));
        self.peers.iter().filter_map(view).collect()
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
