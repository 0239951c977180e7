//! The probes of one round on a direct route, and the fault that their answers show.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use crate::kernel_path::CHECK_FAILED;
use crate::kernel_path::Ready;
use crate::kernel_path::direct::Output;
use crate::kernel_path::offer::{Offer, PROBES, ProbeKind};
use crate::kernel_path::offer::{TRANSPORT_HEADER, ip_header};

/// Small and full-size pings to the endpoint, the same to the peer's kernel, and new connections.
const SMALL: u32 = 0;
const LARGE: u32 = 1;
const SMALL_OF_KERNEL: u32 = 2;
const LARGE_OF_KERNEL: u32 = 3;
const UDP: u32 = 4;
const TCP: u32 = 5;
/// The ping that bypasses the route. Its answer proves nothing.
pub(super) const BRIDGED: u32 = 6;
/// The probes that only carry an offer, those that test a route, and those that need no router.
pub(super) const OFFER: &[u32] = &[SMALL];
pub(super) const ROUTE: &[u32] = &[SMALL, LARGE, UDP, TCP];
pub(super) const KERNEL: &[u32] = &[SMALL_OF_KERNEL, LARGE_OF_KERNEL];
/// Answers to small pings that show a working network while another probe is never answered.
const CONTROLS: u8 = 6;
/// How far a reordered probe lags at most, in numbers and in time. A new run starts at random.
const LAG: (u32, Duration) = (1 << 17, Duration::from_secs(3));

/// Why a route does not work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::kernel_path) enum Fault {
    Filtered,
    Cut,
    Blocked,
    Translated(IpAddr),
    Refused,
    Check,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Filtered => {
                "packets with pods' addresses do not arrive: the network may filter them"
            }
            Self::Cut => "only small packets pass",
            Self::Blocked => "pings pass, but new connections do not: a firewall may drop them",
            Self::Translated(source) => {
                return write!(f, "pods' packets arrive with the source address {source}");
            }
            Self::Refused => "the kernel refuses the route",
            Self::Check => CHECK_FAILED,
        })
    }
}

/// See the module. All attempts use the same numbers, so a late answer counts.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The number of its first probe.
    pub(super) first: u32,
    answers: [u8; PROBES as usize],
}

impl Round {
    pub(super) fn new(first: u32) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }

    pub(super) const fn answered(&mut self, nonce: u32) {
        let answers = &mut self.answers[(nonce % PROBES) as usize];
        *answers = answers.saturating_add(1);
    }

    /// Whether all these probes were answered.
    pub(super) fn has(&self, probes: &[u32]) -> bool {
        probes.iter().all(|probe| self.answers[*probe as usize] > 0)
    }

    /// The probe with this number, unless it was answered. Small pings are always repeated.
    pub(super) fn probe(&self, number: u32, to: Ready, mtu: u16, offer: Offer) -> Option<Output> {
        let header = ip_header(to.address) + TRANSPORT_HEADER;
        let full = usize::from(mtu.min(to.mtu)).saturating_sub(header);
        let (to, kind) = match number {
            SMALL => (to.address, ProbeKind::Ping(0)),
            SMALL_OF_KERNEL => (to.host, ProbeKind::Ping(0)),
            _ if self.has(&[number]) => return None,
            LARGE => (to.address, ProbeKind::Ping(full)),
            LARGE_OF_KERNEL => (to.host, ProbeKind::Ping(full)),
            UDP => (to.address, ProbeKind::Udp),
            _ => (to.address, ProbeKind::Tcp),
        };
        let nonce = self.first + number;
        let offer = Offer { nonce, ..offer };
        Some(Output::Probe { to, kind, offer })
    }

    /// Why the round is lost. `None`: only the peer's router has stopped answering.
    pub(super) fn fault(&self) -> Option<Fault> {
        let is_steady = |probe: u32| self.answers[probe as usize] >= CONTROLS;
        let large = self.has(&[LARGE]) || self.has(&[LARGE_OF_KERNEL]);
        if !large && (is_steady(SMALL) || is_steady(SMALL_OF_KERNEL)) {
            Some(Fault::Cut)
        } else if is_steady(SMALL) && !self.has(&[UDP, TCP]) {
            Some(Fault::Blocked)
        } else {
            (!self.has(KERNEL)).then_some(Fault::Filtered)
        }
    }
}

/// Recognises a peer's probes that later ones have overtaken. Their offers are outdated.
#[derive(Debug, Default)]
pub(super) struct Order {
    latest: u32,
    until: Duration,
}

impl Order {
    pub(super) fn admits(&mut self, nonce: u32, now: Duration) -> bool {
        let first = nonce - nonce % PROBES;
        let lags = now < self.until && (1..LAG.0).contains(&self.latest.wrapping_sub(first));
        if !lags {
            (self.latest, self.until) = (first, now + LAG.1);
        }
        !lags
    }
}
