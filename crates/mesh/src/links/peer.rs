//! The state of the link to one peer.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::{Encapsulation, Link, PathEnds, PeerId};

use super::change::LinkReason;
use super::config::{LinkLimits, LinkTiming};
use super::facts::PeerFacts;
use super::machine::Agreement;
use super::probed_path::ProbedPath;
use super::view::LinkState;
use crate::bucket::Bucket;
use crate::links::route::Route;

/// Failed relays remembered per peer. The one that expires first is evicted.
const AVOIDED: usize = 8;
/// How long a link counts as two-way after frames were received.
const CONVERSATION: Duration = Duration::from_secs(10);

/// The kinds of paths to a peer, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathKind {
    Vxlan,
    Sleeve,
    Relay,
    /// A shorter relayed path on trial. It never carries frames, but replaces the relay if it
    /// works.
    Trial,
}

impl PathKind {
    pub(super) const ALL: [Self; 4] = [Self::Vxlan, Self::Sleeve, Self::Relay, Self::Trial];

    pub(super) const fn encapsulation(self) -> Encapsulation {
        match self {
            Self::Vxlan => Encapsulation::Vxlan,
            Self::Sleeve | Self::Relay | Self::Trial => Encapsulation::Sleeve,
        }
    }
}

/// Traffic on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    None,
    /// Frames are sent but none are received.
    OneWay,
    BothWays,
}

/// A path through a relay.
#[derive(Debug)]
pub(super) struct Relay {
    pub(super) route: Route,
    pub(super) path: ProbedPath,
}

/// The link's state as last reported to the data path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reported {
    Nothing,
    /// See [`LinkChange::Up`](super::change::LinkChange::Up).
    Up {
        link: Link,
        hops: u8,
        reason: Option<LinkReason>,
    },
    Down(String),
}

/// VXLAN is disabled because another peer has the same address.
#[derive(Debug)]
pub(super) struct AddressConflict {
    pub(super) why: String,
    pub(super) address: IpAddr,
    pub(super) other: PeerId,
    /// Ends earlier if the other peer is removed, or either one loses the address.
    pub(super) until: Duration,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) facts: Arc<PeerFacts>,
    pub(super) vxlan: ProbedPath,
    pub(super) sleeve: ProbedPath,
    pub(super) relay: Option<Box<Relay>>,
    /// See [`PathKind::Trial`].
    pub(super) trial: Option<Box<Relay>>,
    /// Relays that failed to deliver, and when they may be used again.
    pub(super) avoided: Vec<(PeerId, Duration)>,
    /// When to search for a relay again.
    pub(super) search_at: Duration,
    /// Searches since a path last worked.
    pub(super) searches: u32,
    pub(super) conflict: Option<AddressConflict>,
    /// The agreement on unencrypted frames, and when the probe was sent whose answer it came with.
    pub(super) agreement: Agreement,
    pub(super) agreement_asked: Duration,
    pub(super) chosen: Option<PathKind>,
    pub(super) reported: Reported,
    pub(super) state: LinkState,
    pub(super) since: Duration,
    /// Until when the last report of sent frames holds.
    busy_until: Duration,
    /// When frames were last reported as received.
    heard: Option<Duration>,
    /// Until when direct sleeve gets keepalives, because it has failed while the link was idle.
    pub(super) keep_alive_until: Duration,
    /// Whether the peer became unreachable over control connections.
    pub(super) doubted: bool,
    /// Its router has just started, and gets no probe before this time unless it sends one.
    pub(super) spared_until: Duration,
    /// Whether `facts` are those of the last router, and the mesh has said nothing yet.
    pub(super) inherited: bool,
    /// A public address at which the peer answers, but to which frames may not move.
    pub(super) refused_address: Option<IpAddr>,
    /// The ends to try when sleeve fails: those of the peer's last request, or of an inherited link.
    pub(super) fallback: Option<PathEnds>,
    pub(super) answers: Bucket,
    /// Addresses under which the peer is in `Links::at`.
    pub(super) at: Vec<IpAddr>,
}

impl Peer {
    /// Whether its link has been neither up nor down yet.
    pub(super) fn is_untried(&self) -> bool {
        self.state == LinkState::Connecting && self.reported == Reported::Nothing
    }

    pub(super) fn new(
        facts: Arc<PeerFacts>,
        vxlan: ProbedPath,
        sleeve: ProbedPath,
        limits: &LinkLimits,
        now: Duration,
    ) -> Self {
        let rate = limits.answers_per_peer;
        Self {
            facts,
            vxlan,
            sleeve,
            relay: None,
            trial: None,
            avoided: Vec::new(),
            search_at: now,
            searches: 0,
            conflict: None,
            agreement: Agreement::None,
            agreement_asked: Duration::ZERO,
            chosen: None,
            reported: Reported::Nothing,
            state: LinkState::Connecting,
            since: now,
            busy_until: Duration::ZERO,
            heard: None,
            keep_alive_until: Duration::ZERO,
            doubted: false,
            spared_until: Duration::ZERO,
            inherited: false,
            refused_address: None,
            fallback: None,
            answers: Bucket::new(rate, rate),
            at: Vec::new(),
        }
    }

    pub(super) fn path(&self, kind: PathKind) -> Option<&ProbedPath> {
        match kind {
            PathKind::Vxlan => Some(&self.vxlan),
            PathKind::Sleeve => Some(&self.sleeve),
            PathKind::Relay => self.relay.as_ref().map(|relay| &relay.path),
            PathKind::Trial => self.trial.as_ref().map(|relay| &relay.path),
        }
    }

    pub(super) fn path_mut(&mut self, kind: PathKind) -> Option<&mut ProbedPath> {
        match kind {
            PathKind::Vxlan => Some(&mut self.vxlan),
            PathKind::Sleeve => Some(&mut self.sleeve),
            PathKind::Relay => self.relay.as_mut().map(|relay| &mut relay.path),
            PathKind::Trial => self.trial.as_mut().map(|relay| &mut relay.path),
        }
    }

    /// The direct path with the other encapsulation; None for a relayed path.
    pub(super) const fn other_direct(&mut self, kind: PathKind) -> Option<&mut ProbedPath> {
        match kind {
            PathKind::Vxlan => Some(&mut self.sleeve),
            PathKind::Sleeve => Some(&mut self.vxlan),
            PathKind::Relay | PathKind::Trial => None,
        }
    }

    /// The relay of a path.
    pub(super) fn via(&self, kind: PathKind) -> Option<PeerId> {
        let relay = match kind {
            PathKind::Vxlan | PathKind::Sleeve => None,
            PathKind::Relay => self.relay.as_ref(),
            PathKind::Trial => self.trial.as_ref(),
        };
        relay.map(|relay| relay.route.via)
    }

    /// The path that frames take.
    pub(super) fn chosen_path(&self) -> Option<&ProbedPath> {
        self.path(self.chosen?)
    }

    /// Whether a direct path works and is not failing.
    pub(super) fn is_well(&self) -> bool {
        let well = |path: &ProbedPath| path.is_usable() && !path.is_failing();
        (self.conflict.is_none() && well(&self.vxlan)) || well(&self.sleeve)
    }

    /// Whether the link still waits for its first probe, as many do in a large cluster.
    pub(super) fn is_unprobed(&self) -> bool {
        let last_sent = self.vxlan.last_sent().or(self.sleeve.last_sent());
        self.state == LinkState::Connecting && last_sent.is_none()
    }

    /// Whether neither probes nor the mesh reach the peer. It is off, or beyond an outage.
    pub(super) fn is_absent(&self) -> bool {
        self.doubted && self.state == LinkState::Down
    }

    pub(super) fn traffic(&self, now: Duration) -> Traffic {
        if self.busy_until <= now {
            Traffic::None
        } else if self.heard.is_some_and(|at| at + CONVERSATION > now) {
            Traffic::BothWays
        } else {
            Traffic::OneWay
        }
    }

    /// Records traffic. Probes the link at once if traffic starts or is no longer answered.
    pub(super) fn note_traffic(
        &mut self,
        sent: u64,
        received: u64,
        hold_time: Duration,
        now: Duration,
    ) {
        let before = self.traffic(now);
        if sent > 0 {
            self.busy_until = now + hold_time;
        }
        if received > 0 {
            self.heard = Some(now);
        }
        let (after, chosen) = (self.traffic(now), self.chosen);
        let silent = sent > 0 && received == 0 && before == Traffic::BothWays;
        let begins = before == Traffic::None && after != Traffic::None;
        if silent || begins {
            self.hurry_agreement();
        }
        if let Some(path) = chosen.and_then(|kind| self.path_mut(kind)) {
            if silent || begins {
                path.hurry();
            }
            if begins {
                path.pmtu.doubt();
            }
        }
    }

    /// Soon probes the addresses that the peer prefers, because either node has a new one.
    pub(super) const fn addresses_changed(&mut self, now: Duration) {
        (self.vxlan.moved_at, self.sleeve.moved_at) = (now, now);
    }

    /// Probes the encrypted path that an agreement depends on.
    pub(super) const fn hurry_agreement(&mut self) {
        if matches!(self.agreement, Agreement::Agreed { .. }) {
            self.sleeve.hurry();
        }
    }

    /// Avoids a relay that failed to deliver.
    pub(super) fn avoid_relay(&mut self, relay: PeerId, timing: &LinkTiming, now: Duration) {
        if self.avoided.len() >= AVOIDED {
            self.avoided.remove(0);
        }
        self.avoided.push((relay, now + timing.shun));
    }
}
