//! What this node's entry says about its links: which peers it reaches, and its observed address.

use std::collections::BTreeSet;
use std::time::Duration;

use wire::PeerId;

use super::{Links, Timer};
use crate::links::Reach;
use crate::links::output::LinkOutput;
use crate::links::peer::Peer;
use crate::links::view::LinkState;

/// Changes within this time are published together.
const GATHER: Duration = Duration::from_millis(200);
/// Minimum interval between two updates. A node that loses many peers at once publishes a few
/// updates, not one for each.
const APART: Duration = Duration::from_secs(2);
/// A peer that answers on no path is probably down, and all nodes will notice. Only after this time
/// it is published as not reached from here.
const DEAD: Duration = Duration::from_secs(90);

impl Links {
    /// Schedules an update after a sleeve path came up or went down.
    pub(super) fn reach_changed(&mut self, now: Duration) {
        let apart = self.reach_published.map(|reported| reported + APART);
        let at = apart.map_or(now + GATHER, |apart| apart.max(now + GATHER));
        self.timers.bring_forward(Timer::Reach, at);
    }

    pub(super) fn publish_reach(&mut self, now: Duration) {
        let (mut reached, mut missed) = (Vec::new(), BTreeSet::<PeerId>::new());
        let mut later = None;
        for (id, peer) in &self.peers {
            match misses(peer, now) {
                Some(from) if from > now => {
                    reached.push(*id);
                    later = Some(later.map_or(from, |later: Duration| later.min(from)));
                }
                Some(_) => {
                    missed.insert(*id);
                }
                None => {
                    reached.push(*id);
                }
            }
        }
        if let Some(later) = later {
            self.timers.bring_forward(Timer::Reach, later);
        }
        let reach = Reach::new(&BTreeSet::from_iter(reached), &missed);
        if reach != self.reach {
            self.reach = reach.clone();
            self.reach_published = Some(now);
            self.outputs.push_back(LinkOutput::Reach(reach));
        }
    }

    pub(super) fn publish_observed(&mut self) {
        let seen = self
            .observed
            .translated(&self.config.addresses, self.config.sleeve_port);
        if seen != self.translated {
            self.translated = seen;
            self.outputs.push_back(LinkOutput::SleeveSeen(seen));
        }
    }
}

/// When a peer starts to count as not reached over sleeve. None if it is reached or unknown.
fn misses(peer: &Peer, now: Duration) -> Option<Duration> {
    if peer.sleeve.state() != LinkState::Down {
        return None;
    }
    match (peer.chosen, peer.doubted) {
        // It answers on other paths.
        (Some(_), _) => Some(now),
        (None, true) => None,
        (None, false) => Some(peer.sleeve.since() + DEAD),
    }
}
