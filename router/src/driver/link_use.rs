//! Tells the frames of pods from those of the health checks, which must not make a link busy.
//!
//! Both take the same paths, so the same counters have them. The checks note their frames here
//! before they send them, and the readers of the counters subtract them.

use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::PeerId;

use crate::shared::Shared;

/// How long a noted frame may take to appear in a counter. The largest clusters read the kernel's
/// counters every 8 s.
const NOTE_LIFETIME: Duration = Duration::from_secs(10);

/// The use of the links.
#[derive(Debug, Default)]
pub(crate) struct LinkUse {
    /// The noted frames that no counter has shown yet, and when they expire.
    checks: Shared<HashMap<PeerId, (u64, Instant)>>,
    /// The kernel's counters have grown.
    pub(super) counted: Notify,
    /// Pods have sent frames to a peer.
    pub(crate) used: watch::Sender<()>,
}

impl LinkUse {
    /// A health check is about to send this many frames to a peer.
    pub(crate) fn note_check(&self, peer: PeerId, frames: u64) {
        let (mut checks, now) = (self.checks.lock(), Instant::now());
        checks.retain(|_, (frames, expiry)| *frames > 0 && now < *expiry);
        let (noted, expiry) = checks.entry(peer).or_insert((0, now));
        (*noted, *expiry) = (*noted + frames, now + NOTE_LIFETIME);
    }

    /// Whether pods have sent any of the frames that a kernel path has just counted.
    pub(crate) fn has_frames_of_pods(&self, peer: PeerId, counted: u64) -> bool {
        self.counted.notify_one();
        self.with_noted(peer, |noted| counted > *noted)
    }

    /// Returns how many of the frames that all paths have sent since the last call were of pods.
    pub(super) fn subtract_checks(&self, peer: PeerId, sent: u64) -> u64 {
        self.with_noted(peer, |noted| {
            let checks = sent.min(*noted);
            *noted -= checks;
            sent - checks
        })
    }

    fn with_noted<T>(&self, peer: PeerId, call: impl FnOnce(&mut u64) -> T) -> T {
        match self.checks.lock().get_mut(&peer) {
            Some((noted, expiry)) if Instant::now() < *expiry => call(noted),
            _ => call(&mut 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PEER: PeerId = PeerId([1; 8]);

    proptest! {
        /// The readings may divide the frames in any way.
        #[test]
        fn exactly_the_frames_of_pods_remain(
            steps in proptest::collection::vec((0..8_u64, 0..3_u64, 0..12_u64), 1..30),
        ) {
            let link_use = LinkUse::default();
            let (mut unread, mut of_pods, mut reported) = (0, 0, 0);
            for (checks, pods, read) in steps {
                link_use.note_check(PEER, checks);
                (unread, of_pods) = (unread + checks + pods, of_pods + pods);
                let read = read.min(unread);
                let is_of_pods = link_use.has_frames_of_pods(PEER, read);
                let remaining = link_use.subtract_checks(PEER, read);
                prop_assert_eq!(is_of_pods, remaining > 0);
                (unread, reported) = (unread - read, reported + remaining);
                prop_assert!(reported <= of_pods);
            }
            prop_assert_eq!(reported + link_use.subtract_checks(PEER, unread), of_pods);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_that_never_left_hides_no_later_traffic() {
        let link_use = LinkUse::default();
        link_use.note_check(PEER, 5);
        assert_eq!(link_use.subtract_checks(PeerId([2; 8]), 1), 1);
        assert_eq!(link_use.subtract_checks(PEER, 4), 0);
        tokio::time::advance(NOTE_LIFETIME).await;
        assert_eq!(link_use.subtract_checks(PEER, 1), 1);
    }
}
