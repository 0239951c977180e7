//! Simulated TCP connections between machines.
//!
//! Bytes arrive in order and in chunks of any size. Each chunk has a random latency, so the order
//! across connections is random. Between machines that cannot reach each other, data waits and
//! connections stay open, as with TCP retransmissions. The same happens for a stopped process.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mesh::{ConnId, SplitMix64};

/// One of the two ends of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Dialler,
    Acceptor,
}

impl Side {
    pub(crate) const fn other(self) -> Self {
        match self {
            Self::Dialler => Self::Acceptor,
            Self::Acceptor => Self::Dialler,
        }
    }
}

/// Data or an event that arrives at one end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Arrival {
    Bytes(Vec<u8>),
    /// Both ends are closed, with the reason.
    End(&'static str),
    /// This end is closed, but the other one does not notice.
    Lost,
}

impl Arrival {
    const fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::End(_) | Self::Lost => 0,
        }
    }
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct End {
    pub(crate) node: usize,
    /// Run ID of the process that has it open.
    pub(crate) run: u64,
    /// The connection's number in that process.
    pub(crate) conn: ConnId,
    /// Earliest time of the next arrival, which keeps the order.
    not_before: Duration,
    /// Data in flight to this end, in order.
    coming: VecDeque<Arrival>,
    /// Its size in bytes.
    waiting: usize,
}

impl End {
    pub(crate) const fn new(node: usize, run: u64, conn: ConnId, opened: Duration) -> Self {
        Self {
            node,
            run,
            conn,
            not_before: opened,
            coming: VecDeque::new(),
            waiting: 0,
        }
    }

    /// Sends data to this end, which reads at most `rate` bytes per second. Returns the time of
    /// arrival.
    pub(crate) fn push(
        &mut self,
        arrival: Arrival,
        now: Duration,
        latency: Duration,
        rate: Option<u32>,
    ) -> Duration {
        let len = arrival.len();
        self.waiting += len;
        self.not_before = (now + latency).max(self.not_before);
        if let Some(rate) = rate {
            self.not_before += Duration::from_secs(len as u64) / rate.max(1);
        }
        self.coming.push_back(arrival);
        self.not_before
    }

    pub(crate) fn pop(&mut self) -> Option<Arrival> {
        let arrival = self.coming.pop_front()?;
        self.waiting -= arrival.len();
        Some(arrival)
    }

    pub(crate) fn clear(&mut self) {
        self.coming.clear();
        self.waiting = 0;
    }

    /// Data in flight: number of chunks and bytes.
    pub(crate) fn coming(&self) -> (usize, usize) {
        (self.coming.len(), self.waiting)
    }
}

/// A connection.
#[derive(Debug)]
pub(crate) struct Pipe {
    pub(crate) dialler: End,
    pub(crate) acceptor: End,
}

impl Pipe {
    pub(crate) const fn end(&self, side: Side) -> &End {
        match side {
            Side::Dialler => &self.dialler,
            Side::Acceptor => &self.acceptor,
        }
    }

    pub(crate) const fn end_mut(&mut self, side: Side) -> &mut End {
        match side {
            Side::Dialler => &mut self.dialler,
            Side::Acceptor => &mut self.acceptor,
        }
    }
}

/// All connections.
#[derive(Debug, Default)]
pub(crate) struct Network {
    pub(crate) pipes: BTreeMap<u64, Pipe>,
    next: u64,
}

impl Network {
    pub(crate) fn open(&mut self, dialler: End, acceptor: End) -> u64 {
        let number = self.next;
        self.next += 1;
        self.pipes.insert(number, Pipe { dialler, acceptor });
        number
    }
}

/// A random latency from 0.1 to 30 ms, mostly short: one site with some remote machines.
pub(crate) fn latency(rng: &mut SplitMix64) -> Duration {
    let span = Duration::from_millis([1, 1, 1, 5, 30][usize::try_from(rng.below(5)).unwrap_or(0)]);
    Duration::from_micros(100) + rng.up_to(span)
}
