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

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mesh::links::RoundTrips;
use wire::kernel_probe::{KernelProbe, Offer, device_mac};
use wire::{NextHop, PeerId, PeerName};

use super::{
    AGREEING, BATCH, BUSY, BUSY_FOR, CHECK_FAILED, DOUBT, LOST, LOST_IN_TRIAL, NO_LINK, PAUSE,
    RETRY, RETRY_MAX, SETTLING, UNCLAIMED, View, backoff, idle_interval, patience,
};

/// How long a path without a link stays without an answer. Nothing else could carry its frames.
const SILENCE: Duration = Duration::from_secs(10);
/// How long a path stays whose router runs but gets no link. It may have lost its membership.
const UNLINKED: Duration = Duration::from_secs(30);
/// First pause before a path is used again whose answers have stopped.
const HOLD_DOWN: Duration = Duration::from_secs(2);

/// Where a peer is on the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// The VXLAN socket of its router.
    pub router: SocketAddr,
    /// All addresses from which its frames are accepted.
    pub sources: BTreeSet<IpAddr>,
}

/// What this node knows of a peer's device without probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// The link allows a path.
    Open(Place),
    /// There is no link, as while the peer's router is away.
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

/// See the module.
#[derive(Debug)]
pub struct Switch {
    me: PeerId,
    /// The UDP port of the devices.
    port: u16,
    peers: BTreeMap<PeerId, Peer>,
    /// When the last batch was handled.
    last_batch: Option<Duration>,
    rounds: VecDeque<Round>,
}

#[derive(Debug, Default)]
struct Peer {
    /// `None` for a path of the last run, until the mesh knows the peer.
    name: Option<PeerName>,
    /// `None`: it is not admitted.
    place: Option<Place>,
    /// The source of its answers, if that is not its router's address.
    source: Option<IpAddr>,
    has_link: bool,
    /// Its router, if that has yet to be told that the admission has ended.
    untold: Option<SocketAddr>,
    /// Why its link allows no new path.
    closed: Option<String>,
    /// When the path ends unless the link allows it again.
    doubted_until: Option<Duration>,
    /// The time of the first offer since the link went down.
    unlinked_since: Option<Duration>,
    /// Whether this node's requests are answered, and the peer's. `None` before its first offer.
    passes: bool,
    peer_passes: Option<bool>,
    /// When the last round was sent, whether it is yet to be judged, and whether it was answered.
    sent: Duration,
    is_open: bool,
    is_answered: bool,
    /// When the round is judged, or else the next one begins.
    due: Duration,
    /// Rounds since the last change, and unanswered ones in a row.
    rounds: u32,
    lost: u32,
    answered: Duration,
    rtt: RoundTrips,
    busy_until: Duration,
    /// How often the path has failed while in use, and when it may be used again.
    failures: u32,
    held_until: Duration,
    has_failed_check: bool,
    /// Whether the path was in use at the last look, and since when that holds.
    was_used: bool,
    since: Duration,
}

impl Switch {
    /// The paths of the node `me`. `left` are those that the last run has used.
    pub fn new(me: PeerId, port: u16, left: BTreeMap<PeerId, Place>) -> Self {
        let adopted = |place| Peer {
            place: Some(place),
            passes: true,
            peer_passes: Some(true),
            was_used: true,
            ..Peer::default()
        };
        let peers = left.into_iter().map(|(id, place)| (id, adopted(place)));
        Self {
            me,
            port,
            peers: peers.collect(),
            last_batch: None,
            rounds: VecDeque::new(),
        }
    }

    /// Replaces what is known without probes. A missing peer counts as [`Access::Unknown`].
    pub fn update(&mut self, mut known: BTreeMap<PeerId, (PeerName, Access)>, now: Duration) {
        let open = known.values().filter_map(|(_, access)| match access {
            Access::Open(place) => Some(place.router.ip()),
            _ => None,
        });
        let taken: BTreeSet<_> = open.collect();
        for id in known.keys() {
            self.peers.entry(*id).or_insert_with(|| Peer {
                since: now,
                ..Peer::default()
            });
        }
        self.peers.retain(|id, peer| {
            let (name, access) = known.remove(id).unzip();
            let is_known = name.is_some();
            peer.name = name.or(peer.name.take());
            // A machine that was installed again has another identity.
            let is_replaced = |place: &Place| taken.contains(&place.router.ip());
            let is_over = peer.place.as_ref().is_some_and(is_replaced)
                || (peer.name.is_none() && now >= UNCLAIMED);
            let access = match access.unwrap_or(Access::Unknown) {
                Access::Unknown if is_over => Access::Closed(NO_LINK.to_owned()),
                access => access,
            };
            peer.update(access, now);
            is_known || peer.place.is_some() || peer.untold.is_some()
        });
    }

    /// Ends all paths until the next [`update`](Self::update).
    pub fn close_all(&mut self, reason: &str, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.update(Access::Closed(reason.to_owned()), now);
        }
    }

    /// Whether the mesh knows the peer, or it is admitted.
    pub fn knows(&self, id: PeerId) -> bool {
        self.peers.contains_key(&id)
    }

    /// The peers whose path is in use without a link, with their names if these are known.
    pub fn unlinked(&self) -> impl Iterator<Item = (PeerId, Option<&PeerName>)> {
        let peers = self.peers.iter();
        let unlinked = peers.filter(|(_, peer)| peer.is_used() && !peer.has_link);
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
        let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.place.is_some()) else {
            return false;
        };
        match probe {
            KernelProbe::Answer(mac) if mac == device_mac(id) => peer.answered(source, now),
            KernelProbe::Offer(offer) if offer.from == id => peer.offered(offer, now),
            KernelProbe::Answer(_) | KernelProbe::Offer(_) => {}
        }
        peer.note_use(now);
        true
    }

    /// Frames have passed between this node and a peer.
    pub fn busy(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.busy_until = now + BUSY_FOR;
            peer.hurry(BUSY);
        }
    }

    /// Pods' packets to a peer are lost, although the probes may pass.
    pub fn check_failed(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.is_used()) {
            peer.fail(RETRY, now);
            peer.has_failed_check = true;
        }
    }

    /// Does what is due. Few peers at once, so that thousands do not cause a burst.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.last_batch.is_some_and(|last| now < last + PAUSE) {
            return;
        }
        for (id, peer) in &mut self.peers {
            if let Some(router) = peer.untold.take() {
                self.rounds.push_back(peer.round(self.me, *id, router));
            }
        }
        let admitted = self.peers.iter_mut();
        let mut due: Vec<_> = admitted.filter(|(_, peer)| peer.place.is_some()).collect();
        let idle = idle_interval(due.len());
        due.retain(|(_, peer)| peer.due <= now);
        due.sort_by_key(|(_, peer)| peer.due);
        self.last_batch = (due.len() > BATCH).then_some(now);
        for (id, peer) in due.into_iter().take(BATCH) {
            if peer.is_open {
                peer.judge(idle, now);
            }
            let Some(place) = peer.place.as_ref().filter(|_| peer.due <= now) else {
                continue;
            };
            self.rounds
                .push_back(peer.round(self.me, *id, place.router));
            peer.begin_round(now);
        }
    }

    /// The rounds that [`handle_timeout`](Self::handle_timeout) has begun at `began` have left. They
    /// waited for the kernel's rules, and that time does not count against the path.
    pub fn sent(&mut self, began: Duration, now: Duration) {
        let peers = self.peers.values_mut();
        for peer in peers.filter(|peer| peer.is_open && peer.sent == began) {
            (peer.sent, peer.due) = (now, peer.due + (now - began));
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let admitted = self.peers.values().filter(|peer| peer.place.is_some());
        let first = admitted.map(|peer| peer.due).min()?;
        Some(first.max(self.last_batch.map_or(Duration::ZERO, |last| last + PAUSE)))
    }

    /// The next frames to send. The kernel must have the [`members`](Self::members) before.
    pub fn poll_round(&mut self) -> Option<Round> {
        self.rounds.pop_front()
    }

    /// The peers that the device should have.
    pub fn members(&self) -> Members {
        let mut members = Members::default();
        for (id, peer) in &self.peers {
            let place = peer.place.clone();
            members.admitted.extend(place.map(|place| (*id, place)));
            members.used.extend(peer.is_used().then_some(*id));
        }
        members
    }

    /// Whether the device has these peers. Cheaper than [`members`](Self::members).
    pub fn has(&self, members: &Members) -> bool {
        let peers = || self.peers.iter();
        let admitted = peers().filter_map(|(id, peer)| Some((id, peer.place.as_ref()?)));
        let used = peers().filter(|(_, peer)| peer.is_used());
        admitted.eq(&members.admitted) && used.map(|(id, _)| id).eq(&members.used)
    }

    /// The path to each peer.
    pub fn views(&self, now: Duration) -> BTreeMap<PeerId, View> {
        let view = |(id, peer): (&PeerId, &Peer)| Some((*id, peer.view(self.port, now)?));
        self.peers.iter().filter_map(view).collect()
    }
}

impl Peer {
    fn is_used(&self) -> bool {
        self.passes && self.peer_passes == Some(true)
    }

    fn device(&self) -> Option<IpAddr> {
        let place = self.place.as_ref()?;
        let source = self.source.filter(|source| place.sources.contains(source));
        Some(source.unwrap_or(place.router.ip()))
    }

    fn round(&self, from: PeerId, to: PeerId, router: SocketAddr) -> Round {
        let (passes, uses) = (self.passes, self.is_used());
        Round {
            to,
            router,
            offer: Offer { from, passes, uses },
            // Before its first offer, the peer would drop the request as a stranger's.
            asks: self.peer_passes.and(self.device()),
        }
    }

    fn note_use(&mut self, now: Duration) {
        if self.was_used != self.is_used() {
            (self.was_used, self.since) = (self.is_used(), now);
        }
    }

    /// Begins the next round this long after the last one, at the latest.
    fn hurry(&mut self, pause: Duration) {
        if !self.is_open {
            self.due = self.due.min(self.sent + pause);
        }
    }

    /// Tells the peer of a change at once.
    fn restart(&mut self, now: Duration) {
        (self.rounds, self.is_open, self.due) = (0, false, now);
    }

    fn update(&mut self, access: Access, now: Duration) {
        self.has_link = access != Access::Unknown;
        if self.has_link {
            self.unlinked_since = None;
        }
        let doubted_until = self.doubted_until.take();
        let (reason, may_stay) = match access {
            // The link tries the peer's other addresses while its router is silent.
            Access::Open(place) if self.stays_away_from(&place, doubted_until, now) => {
                self.doubted_until = Some(doubted_until.unwrap_or(now + DOUBT));
                if let Some(old) = &mut self.place {
                    old.sources.extend(place.sources);
                }
                self.closed = None;
                return self.hurry(SETTLING);
            }
            Access::Open(place) => {
                if self.place.as_ref().map(|old| old.router) != Some(place.router) {
                    (self.passes, self.lost, self.held_until) = (false, 0, now);
                    self.restart(now);
                }
                (self.place, self.closed) = (Some(place), None);
                return self.note_use(now);
            }
            Access::Unknown => (NO_LINK.to_owned(), true),
            Access::Doubtful(reason) => {
                let until = doubted_until.unwrap_or(now + DOUBT);
                self.doubted_until = Some(until);
                (reason, now < until)
            }
            Access::Closed(reason) => (reason, false),
        };
        self.closed = Some(reason);
        match may_stay && self.is_used() {
            true => self.hurry(BUSY),
            false => self.close(now),
        }
    }

    /// Whether the path in use keeps its address, although the link has another one.
    fn stays_away_from(&self, new: &Place, until: Option<Duration>, now: Duration) -> bool {
        let has_moved = self
            .place
            .as_ref()
            .is_some_and(|old| old.router != new.router);
        let is_answered = self.is_used() && self.lost < LOST - 1;
        has_moved && is_answered && until.is_none_or(|until| now < until)
    }

    fn close(&mut self, now: Duration) {
        if self.passes {
            self.untold = self.place.as_ref().map(|place| place.router);
        }
        (self.place, self.passes, self.peer_passes) = (None, false, None);
        self.note_use(now);
    }

    /// Stops using the path, for a pause that grows with each failure.
    fn fail(&mut self, first_pause: Duration, now: Duration) {
        if now >= self.since + RETRY_MAX {
            self.failures = 0;
        }
        if self.is_used() {
            self.failures = self.failures.saturating_add(1);
            self.held_until = now + backoff(first_pause, self.failures);
        }
        self.passes = false;
        self.restart(now);
        self.note_use(now);
    }

    fn begin_round(&mut self, now: Duration) {
        self.rounds = self.rounds.saturating_add(1);
        (self.sent, self.is_open, self.is_answered) = (now, true, false);
        self.due = now + patience(self.rtt.smoothed().filter(|_| self.passes));
    }

    fn answered(&mut self, source: IpAddr, now: Duration) {
        if self.device() != Some(source) {
            self.source = Some(source);
            return;
        }
        if self.is_open && !self.is_answered && self.lost == 0 {
            self.rtt.add(now.saturating_sub(self.sent));
        }
        (self.lost, self.answered, self.is_answered) = (0, now, true);
        if self.is_open {
            self.due = now;
        }
        if !self.passes && now >= self.held_until {
            (self.passes, self.has_failed_check) = (true, false);
            self.restart(now);
        }
    }

    fn offered(&mut self, offer: Offer, now: Duration) {
        if !self.has_link && now >= *self.unlinked_since.get_or_insert(now) + UNLINKED {
            return self.close(now);
        }
        if self.peer_passes.replace(offer.passes) != Some(offer.passes) {
            self.restart(now);
        } else if self.passes && offer.passes && !offer.uses {
            // It has missed an offer.
            self.hurry(SETTLING);
        } else if !self.passes {
            self.hurry(HOLD_DOWN);
        }
    }

    /// Ends the round, and schedules the next one.
    fn judge(&mut self, idle: Duration, now: Duration) {
        self.is_open = false;
        if !self.is_answered && self.peer_passes.is_some() {
            self.lost = self.lost.saturating_add(1);
            // The address may have moved to another machine.
            self.source = self.source.filter(|_| !self.lost.is_multiple_of(LOST));
        }
        if self.passes && self.lost >= LOST {
            if self.has_link {
                return self.fail(HOLD_DOWN, now);
            }
            if now >= self.answered + SILENCE {
                return self.close(now);
            }
        }
        let pause = match (self.is_used(), self.is_answered) {
            (_, false) if self.passes || self.rounds < LOST_IN_TRIAL => Duration::ZERO,
            (true, _) if now < self.busy_until || self.closed.is_some() => BUSY,
            (false, true) if self.passes && self.rounds < AGREEING => SETTLING,
            _ => idle,
        };
        self.due = self.sent + pause;
        if now < self.held_until {
            self.due = self.due.min(self.held_until);
        }
    }

    fn view(&self, port: u16, now: Duration) -> Option<View> {
        let name = self.name.clone()?;
        let is_tested = !self.is_used() && self.closed.is_none() && !self.has_failed_check;
        let unanswered = is_tested && self.lost >= LOST;
        let reason = match &self.closed {
            _ if self.is_used() => None,
            Some(reason) => Some(reason.clone()),
            None if self.has_failed_check => Some(CHECK_FAILED.to_owned()),
            None if unanswered => Some(format!(
                "no answer to full-size frames on UDP {port}: a firewall may close that port"
            )),
            None if now < self.held_until => Some("it has failed a moment ago".to_owned()),
            None if self.passes || self.rounds >= LOST_IN_TRIAL => {
                Some(format!("{name} cannot use it: see weft status links there"))
            }
            None => Some("not tested yet".to_owned()),
        };
        Some(View {
            name,
            hop: self.is_used().then_some(NextHop::Vxlan),
            reason,
            unanswered,
            since: now.saturating_sub(self.since),
            rtt: self.rtt.shortest().filter(|_| self.is_used()),
        })
    }
}

#[cfg(test)]
mod tests;
