//! Varies this node's end of a sleeve path that fails.
//!
//! | local end | tried while | helps if |
//! | --- | --- | --- |
//! | the default | the path is probed | |
//! | the address at which the peer was heard | probes are lost | the default route has failed, or the peer's NAT accepts no other address |
//! | a spare port | the path is down, and the peer is not absent | a NAT or firewall has a wrong entry for the sleeve port |
//!
//! Each datagram keeps a wrong entry alive. So every port rests for [`NAT_ENTRY_TIMEOUT`] at times.
//! A path returns to the default when that has answered for [`RETURN_HOLD_DOWN`].

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use wire::{LocalEnd, PathEnds, PeerId};

use super::Links;
use super::rhythm::TRUST;
use crate::links::budget::Urgency;
use crate::links::peer::{PathKind, Peer};
use crate::links::probed_path::Purpose;
use crate::links::view::LinkState;

/// Longer than NATs keep an unanswered UDP flow: 30 s in Linux, and 60 s in OpenWrt.
const NAT_ENTRY_TIMEOUT: Duration = Duration::from_secs(80);
/// Keeps a path from flapping back to a lossy uplink.
pub(super) const RETURN_HOLD_DOWN: Duration = TRUST.saturating_mul(3);

impl Links {
    /// Remembers where a direct request has arrived, if the default end may be another one.
    pub(super) fn note_arrival(&self, peer: &mut Peer, ends: PathEnds) {
        let has_choice = |reached: IpAddr| {
            let mut own = self.config.addresses.iter();
            own.any(|own| *own != reached && own.is_ipv4() == reached.is_ipv4())
        };
        let may_differ =
            ends.local.spare_port.is_some() || ends.local.address.is_some_and(has_choice);
        peer.fallback = may_differ.then_some(ends);
    }

    /// Tries the default end again when requests arrive elsewhere than at the local address in use.
    /// The peer's NAT admits the default end only at the source of this request.
    pub(super) fn follow_peer(peer: &mut Peer, ends: PathEnds, now: Duration) {
        let path = &mut peer.sleeve;
        let has_other_address = path.local.address.is_some() && path.local.spare_port.is_none();
        let is_waiting = !path.default_answered && now >= path.better_asked + TRUST;
        if has_other_address && is_waiting && ends.local != path.local {
            path.candidates.try_next(ends.remote);
            path.moved_at = now;
        }
    }

    /// Sends the further probes of a failing sleeve path that has just probed `remotes`.
    pub(super) fn ask_from_other_ends(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        remotes: &[SocketAddr],
        now: Duration,
    ) {
        let path = &peer.sleeve;
        if kind != PathKind::Sleeve || !path.is_suspect() {
            return;
        }
        let mut ends = Vec::from_iter(peer.fallback);
        if !path.local.is_default() {
            ends.extend(path.candidates.current().map(PathEnds::from));
        }
        let is_needed = peer.chosen != Some(PathKind::Vxlan) && !peer.is_absent();
        if path.state() == LinkState::Down && is_needed {
            let local = spare_port(now);
            let admitted = remotes.iter().filter(|_| self.spare_probes.take(now));
            ends.extend(admitted.map(|&remote| PathEnds { local, remote }));
        }
        for ends in ends {
            self.ask_between(id, peer, kind, ends, Purpose::Address, now);
        }
    }

    /// Probes from the default end while sleeve has another one. Returns when that is due again.
    pub(super) fn ask_from_default(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        now: Duration,
    ) -> Option<Duration> {
        let path = &mut peer.sleeve;
        let remote = path.candidates.current().filter(|_| !path.is_suspect())?;
        // At first, chance may have lost the answer at the default end.
        let is_new = path.better_asked < path.moved_at + self.config.timing.retry;
        let interval = if is_new || path.default_answered {
            TRUST
        } else {
            NAT_ENTRY_TIMEOUT
        };
        let due = path.better_asked + interval;
        if due > now {
            return Some(due);
        }
        if !self.budget.admit(Urgency::Busy, id, 2, now) {
            return None;
        }
        path.better_asked = now;
        if !std::mem::take(&mut path.default_answered) {
            path.default_works_since = now;
        }
        let remotes = [remote].into_iter().chain(path.candidates.next(1));
        for remote in remotes {
            self.ask_between(
                id,
                peer,
                PathKind::Sleeve,
                remote.into(),
                Purpose::Address,
                now,
            );
        }
        Some(now + TRUST)
    }

    /// Postpones a probe of a sleeve path that is down, if the sleeve port rests at that time.
    ///
    /// A peer's NAT drops the probes from spare ports, so only the sleeve port ends a relayed link.
    pub(super) fn after_rest(&self, peer: &Peer, due: Duration) -> Duration {
        let since = peer.sleeve.since();
        let period = due.saturating_sub(since).as_secs() / NAT_ENTRY_TIMEOUT.as_secs();
        let rests = self.translated.is_some() && peer.chosen == Some(PathKind::Relay);
        // One period in three, so that two nodes that rest still probe together at times.
        match rests && period % 3 == 1 {
            true => since + Duration::from_secs(NAT_ENTRY_TIMEOUT.as_secs() * (period + 1)),
            false => due,
        }
    }
}

/// The spare port whose turn it is. The others rest.
fn spare_port(now: Duration) -> LocalEnd {
    let cycle = NAT_ENTRY_TIMEOUT.as_secs();
    let number = now.as_secs() % cycle * u64::from(LocalEnd::SPARE_PORTS) / cycle;
    LocalEnd {
        address: None,
        spare_port: u8::try_from(number).ok(),
    }
}
