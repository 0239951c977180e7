//! Tells the frames of pods from those of the health checks, which must not make a link busy.
//!
//! Both take the same paths, so the same counters have them. The checks note their frames here
//! before they send them, and the readers of the counters subtract them.

use std::collections::VecDeque;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::PeerId;

use crate::shared::Shared;

/// Most notes. A new one replaces the oldest, whose frames then make their link busy.
const MAX_NOTES: usize = 1024;

/// The use of the links.
#[derive(Debug, Default)]
pub(crate) struct LinkUse {
    /// Oldest first.
    notes: Shared<VecDeque<Note>>,
    /// The kernel's counters have grown.
    pub(super) counted: Notify,
    /// Pods have sent frames to a peer.
    pub(crate) used: watch::Sender<()>,
}

/// Frames that no counter has shown yet.
#[derive(Debug)]
struct Note {
    peer: PeerId,
    frames: u64,
    at: Instant,
}

impl LinkUse {
    /// A health check is about to send this many frames to a peer.
    pub(crate) fn note_check(&self, peer: PeerId, frames: u64) {
        let (mut notes, at) = (self.notes.lock(), Instant::now());
        if notes.len() == MAX_NOTES {
            notes.pop_front();
        }
        notes.push_back(Note { peer, frames, at });
    }

    /// Whether pods have sent any of the frames that a kernel path has just counted.
    pub(crate) fn has_frames_of_pods(&self, peer: PeerId, counted: u64, links: usize) -> bool {
        self.counted.notify_one();
        self.expire(links);
        let notes = self.notes.lock();
        let noted = notes.iter().filter(|note| note.peer == peer);
        counted > noted.map(|note| note.frames).sum()
    }

    /// Returns how many of the frames that all paths have sent since the last call were of pods.
    pub(super) fn subtract_checks(&self, peer: PeerId, mut sent: u64, links: usize) -> u64 {
        self.expire(links);
        self.notes.lock().retain_mut(|note| {
            let checks = if note.peer == peer {
                sent.min(note.frames)
            } else {
                0
            };
            (sent, note.frames) = (sent - checks, note.frames - checks);
            note.frames > 0
        });
        sent
    }

    /// A frame that the counters have not shown by now was never sent, and must hide no other.
    fn expire(&self, links: usize) {
        let lifetime = node::timing::counting_delay(links);
        let mut notes = self.notes.lock();
        while notes
            .pop_front_if(|note| note.at.elapsed() >= lifetime)
            .is_some()
        {}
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
                let is_of_pods = link_use.has_frames_of_pods(PEER, read, 1);
                let remaining = link_use.subtract_checks(PEER, read, 1);
                prop_assert_eq!(is_of_pods, remaining > 0);
                (unread, reported) = (unread - read, reported + remaining);
                prop_assert!(reported <= of_pods);
            }
            prop_assert_eq!(reported + link_use.subtract_checks(PEER, unread, 1), of_pods);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_that_never_left_hides_no_later_traffic() {
        let link_use = LinkUse::default();
        link_use.note_check(PEER, 5);
        assert_eq!(link_use.subtract_checks(PeerId([2; 8]), 1, 1), 1);
        assert_eq!(link_use.subtract_checks(PEER, 4, 1), 0);
        tokio::time::advance(node::timing::counting_delay(1) / 2).await;
        link_use.note_check(PEER, 2);
        tokio::time::advance(node::timing::counting_delay(1) / 2).await;
        assert_eq!(link_use.subtract_checks(PEER, 3, 1), 1);
    }
}
