//! Deduplication of broadcasts.

use std::collections::BTreeMap;

use wire::PeerId;

/// Size of the window: how far a broadcast may be overtaken by later ones of the same sender.
const WINDOW: u64 = 128;

/// A window of sequence numbers for each sender, 32 bytes in size.
///
/// Sequence numbers keep growing when a sender restarts, so broadcasts from before the restart stay
/// behind the window. Separate windows per start would accept old and new broadcasts alternately,
/// and they would circulate forever.
#[derive(Debug, Default)]
pub(crate) struct DedupWindows(BTreeMap<PeerId, Window>);

#[derive(Debug)]
struct Window {
    /// The highest sequence number received.
    top: u64,
    /// Bit n is set if `top - n` was received.
    bits: u128,
}

impl DedupWindows {
    /// Whether a broadcast was received before. True for anything older than the window.
    pub(crate) fn has(&self, origin: PeerId, sequence: u64) -> bool {
        let Some(window) = self.0.get(&origin) else {
            return false;
        };
        let behind = window.top.checked_sub(sequence);
        behind.is_some_and(|behind| behind >= WINDOW || window.bits & 1 << behind != 0)
    }

    /// Records a broadcast.
    pub(crate) fn note(&mut self, origin: PeerId, sequence: u64) {
        if self.has(origin, sequence) {
            return;
        }
        let window = self.0.entry(origin).or_insert(Window {
            top: sequence,
            bits: 0,
        });
        if let Some(ahead) = sequence.checked_sub(window.top).filter(|ahead| *ahead > 0) {
            let shift = u32::try_from(ahead).unwrap_or(u32::MAX);
            window.bits = window.bits.checked_shl(shift).unwrap_or(0);
            window.top = sequence;
        }
        window.bits |= 1 << (window.top - sequence);
    }

    /// Drops the windows of all other senders.
    pub(crate) fn retain(&mut self, keep: impl Fn(PeerId) -> bool) {
        self.0.retain(|origin, _| keep(*origin));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const A: PeerId = PeerId([1; 8]);

    /// Records a broadcast. Returns whether it was new.
    fn comes(seen: &mut DedupWindows, origin: PeerId, sequence: u64) -> bool {
        let new = !seen.has(origin, sequence);
        seen.note(origin, sequence);
        new
    }

    #[test]
    fn duplicates_are_detected_across_restarts() {
        let mut seen = DedupWindows::default();
        let mut comes = |sequence| comes(&mut seen, A, sequence);
        assert!(comes(0) && !comes(0));
        assert!(comes(1 << 32) && !comes(5));
        assert!(comes((1 << 32) + 2) && comes((1 << 32) + 1));
        assert!(comes(u64::MAX) && !comes(1 << 32));
        assert!(!seen.has(PeerId([2; 8]), 5));
        seen.retain(|origin| origin != A);
        assert!(!seen.has(A, 1));
    }

    proptest! {
        #[test]
        fn i3_no_broadcast_is_accepted_twice(numbers in prop::collection::vec(0u64..400, 0..200)) {
            let mut seen = DedupWindows::default();
            let mut model = BTreeSet::new();
            for number in numbers {
                let top = model.last().copied().unwrap_or(0);
                let wanted = number + WINDOW > top && !model.contains(&number);
                prop_assert_eq!(comes(&mut seen, A, number), wanted);
                model.insert(number);
            }
        }
    }
}
