//! Path MTU discovery by probes alone (RFC 8899).
//!
//! Sizes are those of the inner IP packet. An answered probe confirms its size. A lost one counts
//! only if the small probe that left right behind it is answered. Even then it may be chance, so
//! the MTU falls only after a test has passed through every [`Stage`]. The kernel's value
//! (EMSGSIZE) shortens the search but confirms nothing.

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
const ROUND: u16 = 10;
/// Lost probes of one size that start a search (RFC 8899 §5.1.2).
const MAX_PROBES: usize = 3;
/// Further ones before the result counts. With 30 % of loss in each direction, chance would
/// explain one of 26 tests with three probes. With these it is one of ten million.
const CONFIRMATIONS: usize = 12;
/// Interval between probes of one size, so that a queue that is full for a moment drops only one.
const PACE: Duration = Duration::from_millis(25);
/// Shortest interval between two tests.
pub(super) const VERIFY: Duration = Duration::from_secs(2);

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
    /// When it last changed.
    changed: Duration,
    /// Not even [`FLOOR`] fits.
    stuck: bool,
    test: Option<Test>,
    /// When the last test ended. None if the next one is due at once.
    tested: Option<Duration>,
}

/// The rounds of a test, in order. It ends early if the confirmed size is the largest that passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The confirmed size, and one byte more.
    Verify,
    /// The confirmed size again.
    Repeat,
    /// Common MTUs.
    Common,
    /// Sizes between the largest that passed and the smallest that failed, until the two meet.
    Narrow,
    /// The smallest size that failed, many times.
    Confirm,
}

#[derive(Debug, Clone)]
struct Test {
    stage: Stage,
    /// Largest size that passed; 0 for none.
    low: u16,
    /// Smallest size that failed.
    high: u16,
    /// Whether the kernel rejects `high`, which is no chance.
    refused: bool,
    /// Sizes of this round still to send, and when the next may leave.
    to_send: Vec<u16>,
    send_at: Duration,
    /// Sizes of this round without an answer or timeout yet.
    open: Vec<u16>,
}

impl Test {
    /// Ends the wait for a size. Returns whether there was one.
    fn close(&mut self, size: u16) -> bool {
        let at = self.open.iter().position(|open| *open == size);
        at.map(|at| self.open.remove(at)).is_some()
    }

    /// The round after a complete one. None if `low` is the result.
    fn next_round(&self, overhead: u16) -> Option<(Stage, Vec<u16>)> {
        let (low, high) = (self.low.max(FLOOR - 1), self.high);
        let has_gap = low + 1 < high;
        Some(match self.stage {
            Stage::Verify if self.low == 0 && !self.refused => {
                (Stage::Repeat, vec![high; MAX_PROBES - 1])
            }
            Stage::Verify | Stage::Repeat if has_gap => {
                (Stage::Common, plateaus(low, high, overhead))
            }
            _ if has_gap => (Stage::Narrow, spread(low, high)),
            stage if stage == Stage::Confirm || self.refused => return None,
            _ => (Stage::Confirm, vec![high; CONFIRMATIONS]),
        })
    }
}

impl Pmtu {
    pub(super) fn new(ceiling: u16, overhead: u16) -> Self {
        let mut pmtu = Self {
            ceiling: ceiling.clamp(FLOOR, LIMIT),
            overhead,
            proven: None,
            changed: Duration::ZERO,
            stuck: false,
            test: None,
            tested: None,
        };
        pmtu.begin();
        pmtu
    }

    /// Largest inner packet that fits. None before the first test has ended.
    pub(super) const fn mtu(&self) -> Option<u16> {
        self.proven
    }

    /// Whether the first test is in progress, and no size has failed.
    pub(super) fn is_untested(&self) -> bool {
        let is_open = |test: &Test| test.stage == Stage::Verify;
        self.proven.is_none() && self.test.as_ref().is_some_and(is_open)
    }

    /// Whether full-size packets are lost and no smaller size is confirmed yet.
    pub(super) fn is_failing(&self) -> bool {
        let falls = |test: &Test| test.stage == Stage::Confirm && Some(test.high) < self.proven;
        self.stuck || self.test.as_ref().is_some_and(falls)
    }

    /// When to [`begin`](Self::begin) the next test, normally `interval` after the last. None while
    /// one is in progress.
    pub(super) fn next_test(&self, mut interval: Duration) -> Option<Duration> {
        let due = self.tested.map_or(Duration::ZERO, |tested| {
            if self.proven < Some(self.ceiling) {
                // What has just narrowed a path may soon be over.
                interval = interval.min(VERIFY.max(tested.saturating_sub(self.changed) / 8));
            }
            tested + interval
        });
        self.test.is_none().then_some(due)
    }

    /// Begins a test, in place of one in progress. The confirmed size holds until it ends.
    pub(super) fn begin(&mut self) {
        let size = self.proven.unwrap_or(self.ceiling);
        self.test = Some(Test {
            stage: Stage::Verify,
            low: 0,
            high: self.ceiling + 1,
            refused: false,
            to_send: (size..=self.ceiling.min(size + 1)).collect(),
            send_at: Duration::ZERO,
            open: Vec::new(),
        });
    }

    /// When the test in progress has sizes to send.
    pub(super) fn due(&self) -> Option<Duration> {
        let test = self.test.as_ref()?;
        (!test.to_send.is_empty()).then_some(test.send_at)
    }

    /// The sizes to send now. Report the fate of each.
    pub(super) fn take(&mut self, now: Duration) -> Vec<u16> {
        let is_due = self.due().is_some_and(|due| due <= now);
        let Some(test) = self.test.as_mut().filter(|_| is_due) else {
            return Vec::new();
        };
        let sizes = match test.stage {
            Stage::Repeat | Stage::Confirm => Vec::from_iter(test.to_send.pop()),
            Stage::Verify | Stage::Common | Stage::Narrow => std::mem::take(&mut test.to_send),
        };
        test.open.extend(&sizes);
        test.send_at = now + PACE;
        sizes
    }

    /// A packet of this size was answered, perhaps late.
    pub(super) fn answered(&mut self, size: u16, now: Duration) {
        // The ceiling may be lower now than when the probe was sent.
        let size = size.clamp(FLOOR, self.ceiling);
        let Some(test) = &mut self.test else {
            if Some(size) > self.proven {
                self.doubt();
            }
            return;
        };
        test.low = test.low.max(size);
        if test.low >= test.high {
            // An earlier probe was lost by chance and not because of its size.
            (test.high, test.refused) = (self.ceiling + 1, false);
        }
        test.open.retain(|open| *open > size);
        test.to_send.retain(|unsent| *unsent > size);
        self.step(now);
    }

    /// A packet of this size was lost, and the small one behind it was answered.
    pub(super) fn unanswered(&mut self, size: u16, now: Duration) {
        if let Some(test) = &mut self.test
            && test.close(size)
        {
            if size < test.high {
                (test.high, test.refused) = (size, false);
            }
            self.step(now);
        }
    }

    /// A packet of this size was lost, and so was the small one. It is sent again.
    pub(super) fn postpone(&mut self, size: u16) {
        if let Some(test) = &mut self.test
            && test.close(size)
        {
            test.to_send.push(size);
        }
    }

    /// The kernel rejected a packet of this size, and may report the limit.
    pub(super) fn refused(&mut self, size: u16, underlay: Option<u16>, now: Duration) {
        if let Some(test) = &mut self.test
            && test.close(size)
        {
            let beyond =
                underlay.map(|mtu| mtu.saturating_sub(self.overhead).clamp(FLOOR, LIMIT) + 1);
            let high = beyond.unwrap_or(size).clamp(test.low + 1, size);
            if high <= test.high {
                (test.high, test.refused) = (high, true);
            }
            self.step(now);
        }
    }

    /// Makes the next test due, because a packet was rejected or traffic begins.
    pub(super) const fn doubt(&mut self) {
        self.tested = None;
    }

    /// Updates the largest wanted size.
    pub(super) fn set_ceiling(&mut self, ceiling: u16, overhead: u16) {
        let ceiling = ceiling.clamp(FLOOR, LIMIT);
        self.overhead = overhead;
        if ceiling != self.ceiling {
            self.ceiling = ceiling;
            self.proven = self.proven.map(|proven| proven.min(ceiling));
            self.begin();
        }
    }

    /// Starts the next round when the current one is complete, or ends the test.
    fn step(&mut self, now: Duration) {
        let is_complete = |test: &&mut Test| test.open.is_empty() && test.to_send.is_empty();
        let Some(test) = self.test.as_mut().filter(is_complete) else {
            return;
        };
        let holds = test.low == self.ceiling || Some(test.low) == self.proven;
        if !holds && let Some(round) = test.next_round(self.overhead) {
            (test.stage, test.to_send) = round;
            test.send_at = now;
            return;
        }
        self.stuck = test.low < FLOOR;
        let size = test.low.max(FLOOR);
        if self.proven.replace(size) != Some(size) {
            self.changed = now;
        }
        (self.test, self.tested) = (None, Some(now));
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

/// Sizes spaced evenly between one that passed and one that failed. The first is one byte more than
/// passed, which ends the search at a common MTU.
fn spread(low: u16, high: u16) -> Vec<u16> {
    let step = (high - low - 1).div_ceil(ROUND);
    (low + 1..high).step_by(step.into()).collect()
}

#[cfg(test)]
mod tests;
