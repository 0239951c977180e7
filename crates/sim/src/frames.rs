//! Frames sent by pods, and their arrivals.

use std::collections::BTreeMap;
use std::time::Duration;

/// All frames.
#[derive(Debug, Default)]
pub struct Frames {
    next: u64,
    sent: BTreeMap<u64, Frame>,
    /// The first violation of an invariant.
    fault: Option<String>,
}

/// A frame.
#[derive(Debug, Clone)]
pub struct Frame {
    /// The machine of the sending pod.
    pub from: usize,
    /// Time of sending.
    pub at: Duration,
    /// The destinations, with the time of arrival.
    pub copies: BTreeMap<usize, Option<Duration>>,
}

impl Frames {
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: impl Iterator<Item = usize>,
        at: Duration,
    ) -> u64 {
        let number = self.next;
        self.next += 1;
        let copies = to.map(|to| (to, None)).collect();
        self.sent.insert(number, Frame { from, at, copies });
        number
    }

    /// Records an arrival, except for duplicates made by the network.
    pub(crate) fn arrive(&mut self, number: u64, to: usize, at: Duration) {
        let Some(frame) = self.sent.get_mut(&number) else {
            return;
        };
        let from = frame.from;
        let fault = match frame.copies.get_mut(&to) {
            Some(arrived @ None) => {
                *arrived = Some(at);
                return;
            }
            Some(Some(_)) => "arrived twice at",
            None => "arrived at the wrong node",
        };
        let text = || format!("I3: at {at:?} frame {number} of {from} {fault} {to}");
        self.fault.get_or_insert_with(text);
    }

    /// Records an exceeded hop limit, which means that the datagram circulated.
    pub(crate) fn circulate(&mut self, at: Duration, by: usize) {
        let text = || format!("I3: at {at:?} the hop limit of a datagram ran out at {by}");
        self.fault.get_or_insert_with(text);
    }

    /// Records an unencrypted datagram that had to be encrypted.
    pub(crate) fn record_unencrypted(&mut self, at: Duration, to: usize) {
        let text = || format!("I4: at {at:?} an unencrypted datagram reached {to}");
        self.fault.get_or_insert_with(text);
    }

    /// Returns a frame that was not dropped yet.
    pub fn get(&self, number: u64) -> Option<&Frame> {
        self.sent.get(&number)
    }

    /// Drops frames sent before `time`. Their late copies are then ignored.
    pub fn forget_before(&mut self, time: Duration) {
        self.sent.retain(|_, frame| frame.at >= time);
    }

    /// I3: no frame arrived twice at a machine or circulated. I4: with encryption, nothing arrived
    /// unencrypted.
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.fault.clone().map_or(Ok(()), Err)
    }
}
