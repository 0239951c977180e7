//! The identity of a range. When two ranges that were started independently meet, the greater
//! identity wins.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

/// 1 December 2026 in milliseconds since 1970, when range identities were introduced. A clock with
/// an earlier time is not set: machines without a battery-backed clock start in 1970 or at the time
/// of their image.
const FIRST: u64 = 1_796_083_200_000;

/// Added to the time of an unset clock, so that such a range loses against any other.
const UNSET: u64 = 1 << 63;

/// Whether a clock with this time, in milliseconds since 1970, is set.
pub(crate) fn is_set(unix_ms: u64) -> bool {
    unix_ms >= FIRST
}

/// The identity of a range. When several ranges meet, the greatest identity wins: the latest reset,
/// then the earliest start. Rings that were stored without one count as the oldest range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RangeId {
    /// When an operator last reset the range, in milliseconds since 1970. 0: never.
    pub reset: u64,
    /// When the range was started, in milliseconds since 1970, plus 2^63 if the clock was not set.
    pub started: Reverse<u64>,
    /// Distinguishes ranges that were started at the same time.
    pub random: Reverse<u32>,
}

impl RangeId {
    /// The identity of a range that starts now.
    pub fn new(unix_ms: u64, random: u32) -> Self {
        let started = match is_set(unix_ms) {
            true => unix_ms,
            false => unix_ms + UNSET,
        };
        Self {
            reset: 0,
            started: Reverse(started),
            random: Reverse(random),
        }
    }

    /// No range. It loses against any other.
    pub(crate) const NONE: Self = Self {
        reset: 0,
        started: Reverse(u64::MAX),
        random: Reverse(u32::MAX),
    };

    /// The range of a ring that was stored without an identity.
    pub(crate) const UNNAMED: Self = Self {
        reset: 0,
        started: Reverse(0),
        random: Reverse(0),
    };
}

/// The text form in the cluster's record: `0.1797534275123.89abcdef`.
impl fmt::Display for RangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{:08x}", self.reset, self.started.0, self.random.0)
    }
}

/// The text is not a range identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid range identity {0:?}: expected a form like 0.1797534275123.89abcdef")]
pub struct ParseRangeIdError(String);

impl FromStr for RangeId {
    type Err = ParseRangeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let mut parts = text.split('.');
            let id = Self {
                reset: parts.next()?.parse().ok()?,
                started: Reverse(parts.next()?.parse().ok()?),
                random: Reverse(u32::from_str_radix(parts.next()?, 16).ok()?),
            };
            parts.next().is_none().then_some(id)
        };
        read().ok_or_else(|| ParseRangeIdError(text.chars().take(80).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_reset_wins_then_earliest_start() {
        let old = RangeId::new(FIRST + 1000, 9);
        let young = RangeId::new(FIRST + 2000, 1);
        let reset = RangeId { reset: 1, ..young };
        let unset = RangeId::new(1000, 9);
        let sorted = [RangeId::NONE, unset, young, old, RangeId::UNNAMED, reset];
        assert!(sorted.is_sorted(), "{sorted:?}");
    }

    #[test]
    fn texts_round_trip() {
        for id in [
            RangeId::new(1_797_534_275_123, 0x89ab_cdef),
            RangeId::UNNAMED,
        ] {
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        for bad in ["", "1.2", "1.2.3.4", "x.1.2", "1.2.-3"] {
            assert!(bad.parse::<RangeId>().is_err(), "{bad}");
        }
    }
}
