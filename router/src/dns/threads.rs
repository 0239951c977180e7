//! Shares the threads for waiting queries and TCP connections among the clients.
//!
//! Up to [`SHARED_THREADS`], a client has only its own limit. Beyond that, it gets a thread only if
//! it has less than an equal share, and the greediest client loses its oldest connection. Queries
//! over UDP end by themselves within seconds.

use std::collections::BTreeMap;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::os::fd::RawFd;
use std::sync::Arc;

use hostnet::errors::ResultExt as _;

use crate::shared::Shared;

/// Limit for all clients together.
const MAX_THREADS: usize = 1024;
/// The other threads serve new clients while those of closed connections end.
const SHARED_THREADS: usize = 768;
/// Limit for one [`Holder`].
const MAX_THREADS_PER_HOLDER: usize = 128;

/// One client of one socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    pub(super) socket: RawFd,
    /// `None` if all addresses belong to one container, or to the host.
    pub(super) address: Option<IpAddr>,
}

/// The running threads by their serial numbers, with the connections that are still open.
#[derive(Debug)]
struct Shares<C> {
    holders: BTreeMap<Holder, BTreeMap<u64, Option<C>>>,
    running: usize,
    last_serial: u64,
}

impl<C> Default for Shares<C> {
    fn default() -> Self {
        Self {
            holders: BTreeMap::new(),
            running: 0,
            last_serial: 0,
        }
    }
}

impl<C> Shares<C> {
    fn equal_share(&self) -> usize {
        SHARED_THREADS.div_ceil(self.holders.len().max(1))
    }

    fn has_room(&self, holder: Holder) -> bool {
        let held = self.holders.get(&holder).map_or(0, BTreeMap::len);
        held < MAX_THREADS_PER_HOLDER
            && self.running < MAX_THREADS
            && (self.running < SHARED_THREADS || held < self.equal_share())
    }

    /// Returns the new thread's serial number, and a connection that has to be closed for it.
    fn admit(&mut self, holder: Holder, connection: Option<C>) -> Option<(u64, Option<C>)> {
        if !self.has_room(holder) {
            return None;
        }
        self.running += 1;
        self.last_serial += 1;
        let threads = self.holders.entry(holder).or_default();
        threads.insert(self.last_serial, connection);
        Some((self.last_serial, self.evict()))
    }

    fn evict(&mut self) -> Option<C> {
        if self.running <= SHARED_THREADS {
            return None;
        }
        let share = (SHARED_THREADS / self.holders.len()).max(1);
        let all = self.holders.values_mut();
        let all = all.map(|threads| (threads.values().flatten().count(), threads));
        let (_, threads) = all
            .filter(|(open, _)| *open > share)
            .max_by_key(|(open, _)| *open)?;
        threads.values_mut().find_map(Option::take)
    }

    fn release(&mut self, holder: Holder, serial: u64) {
        let threads = self.holders.entry(holder).or_default();
        self.running -= usize::from(threads.remove(&serial).is_some());
        if threads.is_empty() {
            self.holders.remove(&holder);
        }
    }
}

/// The threads of all sockets. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Threads(Shared<Shares<Arc<TcpStream>>>);

impl Threads {
    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().running == 0
    }

    pub(super) fn has_room(&self, holder: Holder) -> bool {
        self.0.lock().has_room(holder)
    }

    /// Permits a thread. Its connection may be closed later, to make room for another client.
    pub(super) fn admit(
        &self,
        holder: Holder,
        connection: Option<Arc<TcpStream>>,
    ) -> Option<Permit> {
        let (serial, evicted) = self.0.lock().admit(holder, connection)?;
        if let Some(evicted) = &evicted {
            evicted
                .shutdown(Shutdown::Both)
                .ignore("the client has closed it already");
        }
        Some(Permit {
            threads: self.clone(),
            holder,
            serial,
            has_evicted: evicted.is_some(),
        })
    }
}

/// Counts a thread until it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    threads: Threads,
    holder: Holder,
    serial: u64,
    /// Whether a connection was closed for it.
    pub(super) has_evicted: bool,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.threads.0.lock().release(self.holder, self.serial);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Opens connections, and ends the threads of evicted ones. Returns how many the client has.
    fn open(shares: &mut Shares<(Holder, u64)>, socket: RawFd, count: usize) -> usize {
        let holder = Holder {
            socket,
            address: None,
        };
        for _ in 0..count {
            let connection = Some((holder, shares.last_serial + 1));
            if let Some((_, Some((loser, serial)))) = shares.admit(holder, connection) {
                shares.release(loser, serial);
            }
            assert!(shares.running <= MAX_THREADS);
        }
        shares.holders.get(&holder).map_or(0, BTreeMap::len)
    }

    #[test]
    fn waiting_queries_leave_room_for_other_clients() {
        let mut shares = Shares::default();
        for socket in 0..8 {
            while shares
                .admit(
                    Holder {
                        socket,
                        address: None,
                    },
                    None,
                )
                .is_some()
            {}
        }
        assert_eq!(open(&mut shares, 8, 32), 32);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 24,
            rng_seed: RngSeed::Fixed(53),
            ..ProptestConfig::default()
        })]

        #[test]
        fn each_client_gets_and_keeps_an_equal_share(bursts in vec((1..128, 1..200_usize), 1..150)) {
            let mut shares = Shares::default();
            let modest = open(&mut shares, 0, SHARED_THREADS / 128);
            for (socket, count) in bursts {
                let held = open(&mut shares, socket, count);
                let share = (SHARED_THREADS / shares.holders.len()).min(MAX_THREADS_PER_HOLDER);
                prop_assert!((count.min(share)..=MAX_THREADS_PER_HOLDER).contains(&held));
            }
            prop_assert_eq!(open(&mut shares, 0, 0), modest);
        }
    }
}
