//! Spreads large broadcasts in one copy for each node.
//!
//! A node offers such a broadcast to its neighbours, and keeps it for a while. A neighbour that
//! lacks it fetches it from the first node that has offered it, and from the next if that fails.

use std::collections::VecDeque;
use std::time::Duration;

use super::config::Config;
use super::connection::ConnId;
use super::core::{Core, Timer};
use super::frame::MAX_MESSAGE;
use super::message::{Broadcast, BroadcastId, Message};
use super::pending::PendingRequests;

/// Largest payload that is never offered, in bytes. An offer adds a round trip to each hop.
pub(crate) const MAX_PUSHED_LEN: usize = 1024;
/// Limit for the payloads of all kept broadcasts, in bytes.
const MAX_KEPT_LEN: usize = 8 * MAX_MESSAGE;
/// Shortest time for which a broadcast is kept. A neighbour may try three other nodes first.
const KEEP_TIME: Duration = Duration::from_secs(30);

/// The broadcasts that this node has offered, and those that it is fetching.
#[derive(Debug)]
pub(crate) struct Offers {
    /// The oldest first.
    kept: VecDeque<Kept>,
    kept_len: usize,
    pub(crate) fetches: PendingRequests<BroadcastId>,
}

#[derive(Debug)]
struct Kept {
    broadcast: Broadcast,
    /// The neighbours that may still fetch it. Each gets it once.
    offered_to: Vec<ConnId>,
    until: Duration,
}

impl Offers {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            kept: VecDeque::new(),
            kept_len: 0,
            fetches: PendingRequests::new(config.limits.peers, config.timing.ask),
        }
    }

    /// Offers a broadcast to these neighbours.
    pub(crate) fn offer(
        &mut self,
        core: &mut Core,
        broadcast: &Broadcast,
        to: Vec<ConnId>,
        now: Duration,
    ) {
        let offer = Message::Offer(vec![broadcast.id()]);
        to.iter().for_each(|conn| core.send(*conn, &offer));
        self.kept_len += broadcast.payload.len();
        self.kept.push_back(Kept {
            broadcast: broadcast.clone(),
            offered_to: to,
            until: now + KEEP_TIME,
        });
        self.sweep(now);
        while self.kept_len > MAX_KEPT_LEN {
            core.counters.gossip_evicted += 1;
            self.drop_oldest();
        }
    }

    /// Sends a broadcast that a neighbour fetches.
    pub(crate) fn serve(&mut self, core: &mut Core, conn: ConnId, id: BroadcastId) {
        if let Some(kept) = self.kept.iter_mut().rfind(|kept| kept.broadcast.id() == id)
            && let Some(at) = kept.offered_to.iter().position(|to| *to == conn)
        {
            kept.offered_to.swap_remove(at);
            core.counters.gossip_carried += 1;
            core.send(conn, &Message::Broadcast(kept.broadcast.clone()));
        }
    }

    /// A neighbour offers a broadcast that this node lacks.
    pub(crate) fn fetch(&mut self, core: &mut Core, conn: ConnId, id: BroadcastId, now: Duration) {
        if self.fetches.announced(conn, id, 0, now) {
            core.send(conn, &Message::Fetch(vec![id]));
            self.set_timer(core);
        }
    }

    /// A broadcast with a valid signature has arrived.
    pub(crate) fn arrived(&mut self, core: &mut Core, id: BroadcastId) {
        self.fetches.arrived(id, 0);
        self.set_timer(core);
    }

    /// A connection was closed: fetches its broadcasts from other neighbours.
    pub(crate) fn closed(&mut self, core: &mut Core, conn: ConnId, now: Duration) {
        self.fetches.closed(conn, now);
        self.set_timer(core);
    }

    /// Repeats overdue fetches to other neighbours.
    pub(crate) fn fetch_from_others(&mut self, core: &mut Core, now: Duration) {
        for (conn, ids) in self.fetches.overdue(now) {
            for id in ids {
                core.counters.gossip_late += 1;
                core.send(conn, &Message::Fetch(vec![id]));
            }
        }
        self.set_timer(core);
    }

    /// Drops expired broadcasts.
    pub(crate) fn sweep(&mut self, now: Duration) {
        while self.kept.front().is_some_and(|kept| kept.until <= now) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(kept) = self.kept.pop_front() {
            self.kept_len -= kept.broadcast.payload.len();
        }
    }

    fn set_timer(&self, core: &mut Core) {
        match self.fetches.next() {
            Some(at) => core.timers.set(Timer::Fetch, at),
            None => core.timers.cancel(&Timer::Fetch),
        }
    }
}
