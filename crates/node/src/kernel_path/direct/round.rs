//! The probes of one round on a direct route, and the fault that their answers show.

use std::time::Duration;

use super::Transmit;
use crate::kernel_path::offer::{Offer, PROBES_PER_ROUND, ProbeKind, TRANSPORT_HEADER, ip_header};
use crate::kernel_path::{Fault, TestEndpoint};

/// Small and full-size pings to the endpoint, the same to the peer's kernel, and new connections.
const SMALL_PING: u32 = 0;
const LARGE_PING: u32 = 1;
const SMALL_KERNEL_PING: u32 = 2;
const LARGE_KERNEL_PING: u32 = 3;
const UDP: u32 = 4;
const TCP: u32 = 5;
/// The ping that bypasses the route. Its answer proves nothing.
pub(super) const BRIDGED_PING: u32 = 6;
/// The probes that only carry an offer, those that test a route, and those that need no router.
pub(super) const OFFER_PROBES: &[u32] = &[SMALL_PING];
pub(super) const ROUTE_PROBES: &[u32] = &[SMALL_PING, LARGE_PING, UDP, TCP];
pub(super) const KERNEL_PROBES: &[u32] = &[SMALL_KERNEL_PING, LARGE_KERNEL_PING];
/// Answers to small pings that show a working network while another probe is never answered.
const MIN_CONTROL_ANSWERS: u8 = 6;
/// How far a reordered probe lags at most, in numbers and in time. A new run starts at random.
const MAX_REORDER_DISTANCE: u32 = 1 << 17;
const MAX_REORDER_DELAY: Duration = Duration::from_secs(3);

/// All attempts use the same numbers, so a late answer counts.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The number of its first probe.
    pub(super) first: u32,
    answers: [u8; PROBES_PER_ROUND as usize],
}

impl Round {
    pub(super) fn new(first: u32) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }

    pub(super) const fn answered(&mut self, nonce: u32) {
        let answers = &mut self.answers[(nonce % PROBES_PER_ROUND) as usize];
        *answers = answers.saturating_add(1);
    }

    /// Whether all these probes were answered.
    pub(super) fn has(&self, probes: &[u32]) -> bool {
        probes.iter().all(|probe| self.answers[*probe as usize] > 0)
    }

    /// The probe with this number, unless it was answered. Small pings are always repeated.
    pub(super) fn probe(
        &self,
        number: u32,
        to: TestEndpoint,
        mtu: u16,
        offer: Offer,
    ) -> Option<Transmit> {
        let header = ip_header(to.address) + TRANSPORT_HEADER;
        let full = usize::from(mtu.min(to.mtu)).saturating_sub(header);
        let (to, kind) = match number {
            SMALL_PING => (to.address, ProbeKind::Ping(0)),
            SMALL_KERNEL_PING => (to.host, ProbeKind::Ping(0)),
            _ if self.has(&[number]) => return None,
            LARGE_PING => (to.address, ProbeKind::Ping(full)),
            LARGE_KERNEL_PING => (to.host, ProbeKind::Ping(full)),
            UDP => (to.address, ProbeKind::Udp),
            _ => (to.address, ProbeKind::Tcp),
        };
        let nonce = self.first + number;
        let offer = Offer { nonce, ..offer };
        Some(Transmit::Probe { to, kind, offer })
    }

    /// Why the round is lost. `None`: only the peer's router has stopped answering.
    pub(super) fn fault(&self) -> Option<Fault> {
        let is_steady = |probe: u32| self.answers[probe as usize] >= MIN_CONTROL_ANSWERS;
        let large = self.has(&[LARGE_PING]) || self.has(&[LARGE_KERNEL_PING]);
        if !large && (is_steady(SMALL_PING) || is_steady(SMALL_KERNEL_PING)) {
            Some(Fault::MtuTooSmall)
        } else if is_steady(SMALL_PING) && !self.has(&[UDP, TCP]) {
            Some(Fault::Blocked)
        } else {
            (!self.has(KERNEL_PROBES)).then_some(Fault::Filtered)
        }
    }
}

/// Recognises a peer's probes that later ones have overtaken. Their offers are outdated.
#[derive(Debug, Default)]
pub(super) struct ReorderFilter {
    latest: u32,
    until: Duration,
}

impl ReorderFilter {
    pub(super) fn admits(&mut self, nonce: u32, now: Duration) -> bool {
        let first = nonce - nonce % PROBES_PER_ROUND;
        let lags = now < self.until
            && (1..MAX_REORDER_DISTANCE).contains(&self.latest.wrapping_sub(first));
        if !lags {
            (self.latest, self.until) = (first, now + MAX_REORDER_DELAY);
        }
        !lags
    }
}
