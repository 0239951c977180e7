//! Candidate addresses of a peer: those in its entry, and the sources of its datagrams.
//!
//! Frames go to an address only after a probe to it was answered, so a forged source address has no
//! effect. A working address is kept, which prevents flapping between several. If it is not the one
//! that the peer prefers, the link returns to the preferred one after that has answered reliably
//! again.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::probed_path::required_answers;

/// Requests in a row from which a peer behind NATs counts as having moved.
const REQUESTS_TO_FOLLOW: u32 = 5;

#[derive(Debug, Clone, Default)]
pub(super) struct Candidates {
    list: Vec<Candidate>,
    /// The address in use.
    current: Option<SocketAddr>,
    /// Index of the next address to try.
    turn: usize,
    /// The source of the peer's last request, and how many in a row had it.
    source: Option<(SocketAddr, u32)>,
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    address: SocketAddr,
    /// Whether the peer's entry lists it.
    reported: bool,
    /// Whether the entry listed it before, so that another node may have it now.
    withdrawn: bool,
    /// Whether the peer has probed this node from it.
    heard: bool,
    answered: Option<Duration>,
    /// Consecutive answers.
    streak: u32,
    /// Failures while in use, and the time of the last one.
    failures: u32,
    failed: Duration,
}

impl Candidate {
    const fn new(address: SocketAddr, reported: bool) -> Self {
        Self {
            address,
            reported,
            withdrawn: false,
            heard: false,
            answered: None,
            streak: 0,
            failures: 0,
            failed: Duration::ZERO,
        }
    }
}

impl Candidates {
    /// Replaces the addresses from the entry, at most `capacity`. Observed addresses stay if there
    /// is room.
    pub(super) fn tell(
        &mut self,
        addresses: impl IntoIterator<Item = SocketAddr>,
        capacity: usize,
    ) {
        let old = std::mem::take(&mut self.list);
        for address in addresses {
            let room = self.list.len() < capacity;
            if room
                && !self
                    .list
                    .iter()
                    .any(|candidate| candidate.address == address)
            {
                let known = old.iter().find(|candidate| candidate.address == address);
                self.list.push(Candidate {
                    reported: true,
                    withdrawn: false,
                    ..known.copied().unwrap_or(Candidate::new(address, true))
                });
            }
        }
        for candidate in old {
            let known = self.list.iter().any(|new| new.address == candidate.address);
            let current = Some(candidate.address) == self.current;
            let withdrawn = candidate.reported || candidate.withdrawn;
            // A peer behind a NAT withdraws its outer address when its neighbours outvote this node.
            let is_on_trial =
                self.current.is_none() && candidate.heard && candidate.answered.is_none();
            let worth = current || !withdrawn || is_on_trial;
            if worth && !known && (current || self.list.len() < capacity) {
                self.list.push(Candidate {
                    reported: false,
                    withdrawn,
                    ..candidate
                });
            }
        }
    }

    /// Adds the source address of a datagram. Returns whether it is new, and whether it evicted
    /// another.
    pub(super) fn learn(&mut self, address: SocketAddr, capacity: usize) -> (bool, bool) {
        if let Some(known) = self.list.iter_mut().find(|known| known.address == address) {
            known.heard = true;
            return (false, false);
        }
        let full = self.list.len() >= capacity;
        if full {
            // Evict addresses from the entry last: the peer itself published them.
            let worst = (0..self.list.len())
                .filter(|at| Some(self.list[*at].address) != self.current)
                .min_by_key(|at| (self.list[*at].reported, self.list[*at].answered));
            let Some(worst) = worst else {
                return (false, false);
            };
            self.list.remove(worst);
        }
        self.list.push(Candidate {
            heard: true,
            ..Candidate::new(address, false)
        });
        (true, full)
    }

    pub(super) const fn current(&self) -> Option<SocketAddr> {
        self.current
    }

    /// Whether the address in use was observed and is missing from the peer's entry, which
    /// indicates a NAT.
    pub(super) fn is_learned(&self) -> bool {
        let named =
            |candidate: &Candidate| Some(candidate.address) == self.current && candidate.reported;
        self.current.is_some() && !self.list.iter().any(named)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Whether the peer may still have this IP address.
    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        let mut kept = self.list.iter().filter(|known| !known.withdrawn);
        kept.any(|known| known.address.ip() == ip)
    }

    /// The number of addresses that are not in use.
    pub(super) fn others(&self) -> usize {
        let others = self
            .list
            .iter()
            .filter(|known| Some(known.address) != self.current);
        others.count()
    }

    pub(super) fn first(&self) -> Option<SocketAddr> {
        self.list.first().map(|candidate| candidate.address)
    }

    /// Records an answer to a probe to this address.
    pub(super) fn answered(&mut self, address: SocketAddr, now: Duration) {
        let known = self.list.iter_mut().find(|known| known.address == address);
        if let Some(candidate) = known {
            candidate.answered = Some(now);
            candidate.streak = candidate.streak.saturating_add(1);
        }
    }

    /// Records a lost probe to this address.
    pub(super) fn missed(&mut self, address: SocketAddr) {
        let known = self.list.iter_mut().find(|known| known.address == address);
        if let Some(candidate) = known {
            candidate.streak = 0;
        }
        // A peer that tries its spare ports must not slow down the probes of its other addresses.
        let is_sibling =
            |known: &Candidate| known.address != address && known.address.ip() == address.ip();
        if self.list.iter().any(is_sibling) {
            self.list.retain(|known| {
                known.address != address || known.reported || known.answered.is_some()
            });
        }
    }

    /// Records that the address in use failed. Failures are forgotten after `settled`.
    pub(super) fn failed(&mut self, settled: Duration, now: Duration) {
        let current = self.current;
        let known = self.list.iter_mut();
        for candidate in known.filter(|known| Some(known.address) == current) {
            if candidate.failed + settled <= now {
                candidate.failures = 0;
            }
            candidate.failures = candidate.failures.saturating_add(1);
            (candidate.failed, candidate.streak) = (now, 0);
        }
    }

    /// Addresses at which the peer has answered, without those that it has lost. One in its entry
    /// counts from the peer's first probe, because frames may follow the answer at once.
    pub(super) fn proven(&self) -> impl Iterator<Item = IpAddr> {
        let lost = |known: &Candidate| {
            // No entry withdraws an address that the peer had only between two entries. It ends
            // when neither answers nor requests come from there.
            let is_source = self.source.is_some_and(|(at, _)| at == known.address);
            let is_silent = !known.reported && known.streak == 0 && !is_source;
            (known.withdrawn || is_silent) && Some(known.address) != self.current
        };
        let proven = self.list.iter();
        let seen = |known: &Candidate| known.answered.is_some() || (known.reported && known.heard);
        let proven = proven.filter(move |known| seen(known) && !lost(known));
        proven.map(|candidate| candidate.address.ip())
    }

    /// Whether the peer answered at an address after `since`.
    pub(super) fn answered_since(&self, address: SocketAddr, since: Duration) -> bool {
        let mut known = self.list.iter().filter(|known| known.address == address);
        known.any(|known| known.answered.is_some_and(|at| at > since))
    }

    /// Candidates that precede the address in use in `preferred`, the peer's own order.
    fn better<'a>(&'a self, preferred: &'a [IpAddr]) -> impl Iterator<Item = &'a Candidate> {
        let rank = |address: SocketAddr| preferred.iter().position(|ip| *ip == address.ip());
        let current = self.current.and_then(rank).unwrap_or(0);
        let list = self.list.iter();
        list.filter(move |known| rank(known.address).is_some_and(|rank| rank < current))
    }

    /// The next better address to probe: one that answered last time, otherwise the next in turn.
    pub(super) fn ask_better(&mut self, preferred: &[IpAddr]) -> Option<SocketAddr> {
        let better: Vec<_> = self.better(preferred).copied().collect();
        let answering = better.iter().find(|known| known.streak > 0);
        let next = answering.or_else(|| better.get(self.turn.checked_rem(better.len())?));
        let next = next.map(|known| known.address);
        self.turn = self.turn.wrapping_add(1);
        next
    }

    /// Whether a better address has answered recently, but not often enough yet.
    pub(super) fn is_proving(&self, preferred: &[IpAddr]) -> bool {
        self.better(preferred).any(|known| known.streak > 0)
    }

    /// Whether there is a better address than the one in use.
    pub(super) fn has_better(&self, preferred: &[IpAddr]) -> bool {
        self.better(preferred).next().is_some()
    }

    /// Whether a better address has answered often enough to switch back to it.
    pub(super) fn may_return(&self, address: SocketAddr, preferred: &[IpAddr]) -> bool {
        let mut better = self.better(preferred);
        better.any(|known| {
            known.address == address && known.streak >= required_answers(known.failures)
        })
    }

    /// Records the source of a request.
    pub(super) fn note_request(&mut self, from: SocketAddr) {
        let same = self.source.filter(|(last, _)| *last == from);
        self.source = Some((from, same.map_or(1, |(_, count)| count.saturating_add(1))));
    }

    /// Whether the peer has moved from one NAT to this other one. `preferred` ranks neither.
    pub(super) fn may_follow(&self, address: SocketAddr, preferred: &[IpAddr]) -> bool {
        let is_translated = |address: SocketAddr| !preferred.contains(&address.ip());
        let is_source = |(source, count)| source == address && count >= REQUESTS_TO_FOLLOW;
        self.source.is_some_and(is_source)
            && is_translated(address)
            && self.current.is_some_and(is_translated)
    }

    /// Starts using an address. Other observed ones have to answer again to count as the peer's.
    pub(super) fn select(&mut self, address: SocketAddr) {
        self.current = Some(address);
        for known in &mut self.list {
            if !known.reported && known.address != address {
                known.streak = 0;
            }
        }
    }

    /// Stops using the current address.
    pub(super) const fn deselect(&mut self) {
        self.current = None;
    }

    /// Makes an address the first of [`Self::next`].
    pub(super) fn try_next(&mut self, address: SocketAddr) {
        let at = self.list.iter().position(|known| known.address == address);
        self.turn = at.unwrap_or(self.turn);
    }

    /// The next addresses to try, in turn, without the one in use.
    pub(super) fn next(&mut self, count: usize) -> Vec<SocketAddr> {
        let mut next = Vec::new();
        for _ in 0..self.list.len() {
            if next.len() >= count {
                break;
            }
            let address = self.list[self.turn % self.list.len()].address;
            self.turn = (self.turn + 1) % self.list.len();
            if Some(address) != self.current {
                next.push(address);
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, n], 6783))
    }

    #[test]
    fn addresses_are_tried_in_turn() {
        let mut candidates = Candidates::default();
        candidates.tell((1..=3).map(address), 8);
        assert_eq!(candidates.next(2), [address(1), address(2)]);
        assert_eq!(candidates.next(2), [address(3), address(1)]);
        candidates.select(address(2));
        assert_eq!(candidates.next(9), [address(3), address(1)]);
    }

    #[test]
    fn the_address_in_use_survives_a_new_entry() {
        let mut candidates = Candidates::default();
        candidates.tell((1..=2).map(address), 2);
        candidates.select(address(1));
        candidates.tell((5..=9).map(address), 2);
        assert_eq!(candidates.current(), Some(address(1)));
        assert_eq!(candidates.next(9), [address(5), address(6)]);
    }

    #[test]
    fn an_address_that_the_peer_has_lost_is_not_its_own() {
        let mut candidates = Candidates::default();
        candidates.tell([address(1)], 8);
        candidates.answered(address(1), Duration::ZERO);
        candidates.select(address(1));
        candidates.tell([address(2)], 8);
        let proven = |candidates: &Candidates| candidates.proven().collect::<Vec<_>>();
        assert_eq!(proven(&candidates), [address(1).ip()], "still in use");
        candidates.answered(address(2), Duration::ZERO);
        candidates.select(address(2));
        assert_eq!(proven(&candidates), [address(2).ip()]);
        candidates.tell([address(2)], 8);
        assert_eq!(candidates.list.len(), 1);
    }

    #[test]
    fn an_observed_address_is_tried_whenever_the_entry_has_listed_it() {
        for heard_after in 0..3 {
            let mut candidates = Candidates::default();
            for (step, entry) in [1..=1, 1..=2, 1..=1, 1..=1].into_iter().enumerate() {
                candidates.tell(entry.map(address), 8);
                if step == heard_after {
                    candidates.learn(address(2), 8);
                }
            }
            assert_eq!(candidates.next(9), [address(1), address(2)]);
            assert_eq!(candidates.proven().count(), 0);
        }
    }

    #[test]
    fn a_probe_proves_only_an_address_of_the_entry() {
        let mut candidates = Candidates::default();
        candidates.tell((1..=2).map(address), 8);
        for from in [2, 3, 3] {
            candidates.learn(address(from), 8);
        }
        assert_eq!(Vec::from_iter(candidates.proven()), [address(2).ip()]);
    }

    #[test]
    fn i6_observed_addresses_evict_only_addresses_that_never_answered() {
        let mut candidates = Candidates::default();
        candidates.tell((1..=2).map(address), 4);
        candidates.select(address(1));
        candidates.learn(address(10), 4);
        candidates.answered(address(10), Duration::from_secs(1));
        for n in 20..120 {
            assert_eq!(candidates.learn(address(n), 4), (true, n > 20));
            assert_eq!(candidates.learn(address(n), 4), (false, false));
        }
        assert_eq!(candidates.list.len(), 4);
        assert!(candidates.answered_since(address(10), Duration::ZERO));
    }

    #[test]
    fn a_peer_is_followed_between_nats_unless_it_uses_both() {
        let [backup, primary] = [1, 2].map(|host| SocketAddr::from(([203, 0, 113, host], 6783)));
        for requests in 0..=u8::MAX {
            let mut candidates = Candidates::default();
            candidates.select(backup);
            for bit in 0..8 {
                candidates.note_request(if requests >> bit & 1 == 1 {
                    primary
                } else {
                    backup
                });
            }
            assert_eq!(
                candidates.may_follow(primary, &[]),
                requests.leading_ones() >= 5
            );
            assert!(!candidates.may_follow(primary, &[backup.ip()]));
        }
    }
}
