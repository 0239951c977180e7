//! Path MTU discovery by probes alone (RFC 8899).
//!
//! Sizes are those of the inner IP packet. An answered probe confirms its size. If a probe is lost
//! while small ones are answered, a search starts. It sends several sizes at once, then several
//! more between the largest that passed and the smallest that failed, until the two meet. This
//! takes three or four rounds. The kernel's value (EMSGSIZE) shortens the search but confirms
//! nothing.

use std::time::Duration;

use wire::sleeve;

/// Smallest size that a search tries: a packet that every IPv4 host accepts (576 bytes, RFC 791
/// §3.1) less the largest overhead, that of encrypted sleeve over IPv6.
pub(super) const FLOOR: u16 = 576 - sleeve::OVERHEAD_IPV6 - SEAL;
#[expect(clippy::cast_possible_truncation, reason = "24 bytes")]
const SEAL: u16 = sleeve::SEAL_LEN as u16;
/// Largest inner packet that fits in a UDP datagram with the smallest overhead.
const LIMIT: u16 = 65535 - wire::vxlan::OVERHEAD_IPV4;
/// Number of sizes in one round.
const ROUND: u16 = 8;

/// Common MTUs of underlays, in bytes: jumbo frames, Ethernet, PPPoE, tunnels, clouds, the IPv6
/// minimum (an updated RFC 1191 §7.1).
const PLATEAUS: [u16; 14] = [
    65535, 32000, 16384, 9000, 8000, 4464, 1500, 1492, 1480, 1460, 1420, 1400, 1280, 576,
];

#[derive(Debug, Clone)]
pub(super) struct Pmtu {
    /// Largest size that is wanted.
    ceiling: u16,
    /// Difference between an underlay packet and the inner one, in bytes.
    overhead: u16,
    /// Largest confirmed size.
    proven: Option<u16>,
    /// The confirmed size is in doubt: a probe was lost, or the path changed.
    doubted: bool,
    /// Not even [`FLOOR`] fits.
    stuck: bool,
    search: Option<Search>,
    /// When to test the confirmed size again.
    verify: Duration,
    /// When to try a larger size.
    raise: Duration,
}

#[derive(Debug, Clone, Default)]
struct Search {
    /// Largest size that passed; 0 for none.
    low: u16,
    /// Smallest size that failed.
    high: u16,
    /// Sizes of this round still to send.
    to_send: Vec<u16>,
    /// Sizes of this round without an answer or timeout yet.
    open: Vec<u16>,
    /// Whether the common MTUs have been tried.
    refined: bool,
}

impl Pmtu {
    pub(super) fn new(ceiling: u16, overhead: u16) -> Self {
        Self {
            ceiling: ceiling.clamp(FLOOR, LIMIT),
            overhead,
            proven: None,
            doubted: false,
            stuck: false,
            search: None,
            verify: Duration::ZERO,
            raise: Duration::ZERO,
        }
    }

    /// Largest inner packet that fits. None before the first test has ended.
    pub(super) const fn mtu(&self) -> Option<u16> {
        self.proven
    }

    /// Whether full-size packets are lost and the search for a smaller size is not finished.
    pub(super) const fn is_failing(&self) -> bool {
        self.stuck || (self.search.is_some() && self.doubted)
    }

    /// Moves the next tests forward, because traffic started on an idle path.
    pub(super) fn hasten(&mut self, now: Duration, verify: Duration, raise: Duration) {
        self.verify = self.verify.min(now + verify);
        self.raise = self.raise.min(now + raise);
    }

    /// Whether a test is due.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.due().is_some_and(|due| due <= now)
    }

    /// When the next test is due. None while one is in progress.
    pub(super) fn due(&self) -> Option<Duration> {
        match &self.search {
            Some(search) if search.to_send.is_empty() => None,
            Some(_) => Some(Duration::ZERO),
            None if self.proven.is_some_and(|proven| proven < self.ceiling) => {
                Some(self.verify.min(self.raise))
            }
            None => Some(self.verify),
        }
    }

    /// The sizes to send now. Report each by [`Pmtu::answered`] or [`Pmtu::unanswered`]. The
    /// confirmed size is tested again after `verify`, and a larger one after `raise`.
    pub(super) fn take(&mut self, now: Duration, verify: Duration, raise: Duration) -> Vec<u16> {
        if !self.is_due(now) {
            return Vec::new();
        }
        if let Some(search) = &mut self.search {
            let sizes = std::mem::take(&mut search.to_send);
            search.open.extend(&sizes);
            return sizes;
        }
        self.verify = now + verify;
        match self.proven {
            Some(proven) if proven < self.ceiling && self.raise <= now => {
                self.raise = now + raise;
                // One more byte shows whether any larger size fits. Often the ceiling does.
                vec![proven + 1, self.ceiling]
            }
            Some(proven) => vec![proven],
            None => vec![self.ceiling],
        }
    }

    /// A packet of this size was answered.
    pub(super) fn answered(&mut self, size: u16, now: Duration) {
        // The ceiling may be lower now than when the probe was sent.
        let size = size.clamp(FLOOR, self.ceiling);
        self.stuck = false;
        let Some(search) = &mut self.search else {
            if self.proven.is_none_or(|proven| size >= proven) {
                let larger = self.proven.is_some_and(|proven| size > proven);
                self.proven = Some(size);
                self.doubted = false;
                if larger && size < self.ceiling {
                    self.begin(size, self.ceiling + 1, now);
                }
            }
            return;
        };
        search.low = search.low.max(size);
        if search.low >= search.high {
            // An earlier probe was lost by chance and not because of its size.
            search.high = self.ceiling + 1;
        }
        search.open.retain(|open| *open > size);
        search.to_send.retain(|unsent| *unsent > size);
        self.step(now);
    }

    /// A packet of this size was lost, although small ones were answered.
    pub(super) fn unanswered(&mut self, size: u16, now: Duration) {
        let Some(search) = &mut self.search else {
            match self.proven {
                // A larger size was tried and does not fit.
                Some(proven) if size > proven => {}
                _ => {
                    self.doubted = true;
                    self.begin(0, self.ceiling + 1, now);
                }
            }
            return;
        };
        if let Some(at) = search.open.iter().position(|open| *open == size) {
            search.open.remove(at);
            if size > search.low {
                search.high = search.high.min(size);
            }
            self.step(now);
        }
    }

    /// A packet of this size was lost, and so were small ones. Test it again later.
    pub(super) fn postpone(&mut self, size: u16) {
        match &mut self.search {
            Some(search) => {
                if let Some(at) = search.open.iter().position(|open| *open == size) {
                    search.open.remove(at);
                    search.to_send.push(size);
                }
            }
            None => self.verify = Duration::ZERO,
        }
    }

    /// The kernel rejected a packet of this size, and may report the limit.
    pub(super) fn refused(&mut self, size: u16, underlay: Option<u16>, now: Duration) {
        if let Some(limit) = underlay.map(|mtu| mtu.saturating_sub(self.overhead).max(FLOOR))
            && limit < size
            && self.search.is_some()
            && let Some(search) = &mut self.search
        {
            search.high = search.high.min(limit + 1);
            search.to_send.retain(|unsent| *unsent <= limit);
            if search.low < limit
                && !search.open.contains(&limit)
                && !search.to_send.contains(&limit)
            {
                search.to_send.push(limit);
            }
        }
        self.unanswered(size, now);
    }

    /// Tests the confirmed size at once, because a packet was rejected or the path changed.
    pub(super) fn doubt(&mut self, now: Duration) {
        self.verify = now;
    }

    /// Updates the largest wanted size.
    pub(super) fn set_ceiling(&mut self, ceiling: u16, overhead: u16, now: Duration) {
        let ceiling = ceiling.clamp(FLOOR, LIMIT);
        self.overhead = overhead;
        if ceiling == self.ceiling {
            return;
        }
        if ceiling < self.ceiling {
            self.proven = self.proven.map(|proven| proven.min(ceiling));
            self.verify = now;
        } else {
            self.raise = now;
        }
        self.ceiling = ceiling;
        if self.search.is_some() {
            let low = self.search.as_ref().map_or(0, |search| search.low);
            self.begin(low.min(ceiling), ceiling + 1, now);
        }
    }

    /// The path went down. The confirmed size is kept as a guess until the path is back and tested
    /// again.
    pub(super) fn interrupt(&mut self, now: Duration) {
        self.search = None;
        self.doubted = false;
        self.verify = now;
    }

    fn begin(&mut self, low: u16, high: u16, now: Duration) {
        self.search = Some(Search {
            low,
            high,
            ..Search::default()
        });
        self.step(now);
    }

    /// Continues the search: starts the next round when the current one is complete, or finishes.
    fn step(&mut self, now: Duration) {
        let Some(search) = &mut self.search else {
            return;
        };
        if search.low >= self.ceiling {
            let low = search.low;
            return self.finish(low, now);
        }
        if !search.open.is_empty() || !search.to_send.is_empty() {
            return;
        }
        let low = search.low.max(FLOOR - 1);
        if search.high <= low + 1 {
            let low = search.low;
            return self.finish(low, now);
        }
        let sizes = if search.refined {
            spread(low, search.high)
        } else {
            search.refined = true;
            plateaus(low, search.high, self.overhead)
        };
        search.to_send = sizes;
    }

    fn finish(&mut self, low: u16, now: Duration) {
        self.search = None;
        self.doubted = false;
        self.stuck = low < FLOOR;
        self.proven = Some(low.max(FLOOR));
        // A probe may have been lost by chance, so try a larger size soon.
        self.raise = now + Duration::from_secs(2);
    }
}

/// Common sizes between one that passed and one that failed, and the largest that may pass.
fn plateaus(low: u16, high: u16, overhead: u16) -> Vec<u16> {
    let known = PLATEAUS
        .iter()
        .map(|mtu| mtu.saturating_sub(overhead))
        .filter(|size| *size > low && *size < high - 1);
    let mut sizes: Vec<u16> = known.chain([high - 1]).collect();
    if low < FLOOR {
        sizes.push(FLOOR);
    }
    sizes.sort_unstable();
    sizes.dedup();
    sizes
}

/// Sizes spaced evenly between one that passed and one that failed.
fn spread(low: u16, high: u16) -> Vec<u16> {
    let span = u32::from(high - low);
    let parts = span.min(u32::from(ROUND) + 1);
    (1..parts)
        .filter_map(|part| u16::try_from(u32::from(low) + span * part / parts).ok())
        .collect()
}

#[cfg(test)]
mod tests;
