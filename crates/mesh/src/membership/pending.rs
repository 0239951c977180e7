//! Pending requests for entries or broadcasts.
//!
//! Several neighbours announce the same version at about the same time. One of them is asked for
//! it. The others are kept as alternatives in case it does not answer.

use std::collections::BTreeMap;
use std::time::Duration;

use super::connection::ConnId;
use crate::timers::Timers;

/// Alternatives kept per request. If none of them answers, the next digest comparison or the gossip
/// channel repairs the loss.
const OTHERS: usize = 3;

/// Requests without an answer yet.
#[derive(Debug)]
pub(crate) struct PendingRequests<K> {
    requests: BTreeMap<K, Request>,
    deadlines: Timers<K>,
    /// Limit for pending requests. Further ones are sent but not repeated.
    limit: usize,
    /// Time limit for an answer.
    pub(crate) patience: Duration,
}

#[derive(Debug)]
struct Request {
    version: u64,
    /// The neighbour that was asked.
    of: ConnId,
    others: Vec<ConnId>,
}

impl<K: Ord + Copy> PendingRequests<K> {
    pub(crate) fn new(limit: usize, patience: Duration) -> Self {
        Self {
            requests: BTreeMap::new(),
            deadlines: Timers::default(),
            limit,
            patience,
        }
    }

    /// Handles an announcement of a version that this node lacks. Returns whether to request it
    /// from this neighbour.
    pub(crate) fn announced(&mut self, conn: ConnId, id: K, version: u64, now: Duration) -> bool {
        let full = self.requests.len() >= self.limit;
        match self.requests.get_mut(&id) {
            // Keep neighbours with an older version too, in case the newer one never arrives.
            Some(request) if request.version >= version => {
                let known = request.of == conn || request.others.contains(&conn);
                if !known && request.others.len() < OTHERS {
                    request.others.push(conn);
                }
                return false;
            }
            None if full => return true,
            Some(_) | None => {}
        }
        let request = Request {
            version,
            of: conn,
            others: Vec::new(),
        };
        self.requests.insert(id, request);
        self.deadlines.set(id, now + self.patience);
        true
    }

    /// Removes the request for a version that arrived.
    pub(crate) fn arrived(&mut self, id: K, version: u64) {
        let request = self.requests.get(&id);
        if request.is_some_and(|request| request.version <= version) {
            self.requests.remove(&id);
            self.deadlines.cancel(&id);
        }
    }

    /// Handles a closed connection.
    pub(crate) fn closed(&mut self, conn: ConnId, now: Duration) {
        for (id, request) in &mut self.requests {
            request.others.retain(|other| *other != conn);
            if request.of == conn {
                self.deadlines.set(*id, now);
            }
        }
    }

    /// Overdue requests, grouped by the neighbour to ask next.
    pub(crate) fn overdue(&mut self, now: Duration) -> BTreeMap<ConnId, Vec<K>> {
        let mut again: BTreeMap<ConnId, Vec<K>> = BTreeMap::new();
        while let Some(id) = self.deadlines.pop_due(now) {
            let Some(request) = self.requests.get_mut(&id) else {
                continue;
            };
            if request.others.is_empty() {
                self.requests.remove(&id);
                continue;
            }
            request.of = request.others.remove(0);
            again.entry(request.of).or_default().push(id);
            self.deadlines.set(id, now + self.patience);
        }
        again
    }

    /// Removes all requests.
    pub(crate) fn clear(&mut self) {
        self.requests.clear();
        self.deadlines = Timers::default();
    }

    /// When to call [`PendingRequests::overdue`].
    pub(crate) fn next(&self) -> Option<Duration> {
        self.deadlines.next()
    }
}

#[cfg(test)]
mod tests {
    use wire::PeerId;

    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;
    const fn id(number: u8) -> PeerId {
        PeerId([number; 8])
    }
    const A: ConnId = ConnId::Dialled(1);
    const B: ConnId = ConnId::Dialled(2);
    const C: ConnId = ConnId::Accepted(1);

    #[test]
    fn the_next_neighbour_is_asked_if_one_does_not_answer() {
        let mut requests = PendingRequests::new(10, S(2));
        assert!(requests.announced(A, id(1), 7, S(1)));
        assert!(!requests.announced(B, id(1), 7, S(1)));
        assert!(!requests.announced(B, id(1), 7, S(1)), "once is enough");
        assert!(!requests.announced(C, id(1), 6, S(1)));
        assert_eq!(requests.next(), Some(S(3)));
        assert!(requests.overdue(S(2)).is_empty());
        assert_eq!(requests.overdue(S(3)), [(B, vec![id(1)])].into());
        // A neighbour that announces a version it does not have cannot suppress the real one.
        assert_eq!(requests.overdue(S(5)), [(C, vec![id(1)])].into());
        assert_eq!(requests.next(), Some(S(7)));
        assert!(requests.overdue(S(7)).is_empty(), "nobody is left");
        assert_eq!(requests.next(), None);
        assert!(
            requests.announced(C, id(1), 7, S(8)),
            "it can be requested again"
        );
    }

    #[test]
    fn received_versions_are_not_requested_again() {
        let mut requests = PendingRequests::new(10, S(2));
        assert!(requests.announced(A, id(1), 7, S(1)));
        assert!(
            requests.announced(B, id(1), 8, S(1)),
            "a newer one is wanted"
        );
        requests.arrived(id(1), 7);
        assert_eq!(requests.next(), Some(S(3)), "that was the older one");
        requests.arrived(id(1), 9);
        assert_eq!(requests.next(), None);
    }

    #[test]
    fn the_next_neighbour_is_asked_when_a_connection_closes() {
        let mut requests = PendingRequests::new(10, S(2));
        for conn in [A, B, C] {
            requests.announced(conn, id(1), 7, S(1));
        }
        requests.announced(A, id(2), 7, S(1));
        requests.closed(B, S(1));
        assert!(requests.overdue(S(1)).is_empty());
        requests.closed(A, S(1));
        assert_eq!(requests.overdue(S(1)), [(C, vec![id(1)])].into());
        requests.closed(C, S(1));
        assert!(requests.overdue(S(1)).is_empty());
        assert_eq!(requests.next(), None);
    }

    #[test]
    fn pending_requests_are_bounded() {
        let mut requests = PendingRequests::new(2, S(2));
        for number in 0..9 {
            assert!(requests.announced(A, id(number), 1, S(1)));
        }
        assert_eq!(requests.requests.len(), 2);
        for number in 2..9 {
            requests.announced(ConnId::Dialled(number), id(0), 1, S(1));
        }
        assert_eq!(requests.requests[&id(0)].others.len(), OTHERS);
    }
}
