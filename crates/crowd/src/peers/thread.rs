//! The event loop of the peers. Each source of work gets a slice of a turn, so that a burst of
//! gossip does not delay the answers to probes.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use hostnet::poll::{PollFd, PollFlags, poll};
use hostnet::schedule::{self, Schedule};
use hostnet::{NetNs, Waker};

use super::Peers;
use super::connection::{Connection, ConnectionId};
use super::underlay::Port;

/// The router repeats a handshake after this time, and a probe a little later.
const LATE_DATAGRAM: Duration = Duration::from_millis(250);
/// Half of the time after which the router repeats a request.
const LATE_MESSAGE: Duration = Duration::from_secs(1);
const SLICE: Duration = Duration::from_millis(2);
const DATAGRAM_SLICE: Duration = Duration::from_millis(20);
/// The loop notices within this time that its owner is gone.
const LONGEST_SLEEP: Duration = Duration::from_millis(500);

type Call = Box<dyn FnOnce(&mut Peers) + Send>;

/// Runs the peers until it is dropped.
pub(crate) struct PeerThread {
    calls: Sender<Call>,
    waker: Arc<Waker>,
}

impl PeerThread {
    pub(crate) fn spawn(mut peers: Peers, netns: &NetNs) -> anyhow::Result<Self> {
        let (calls, received) = mpsc::channel();
        let waker = Arc::new(Waker::new()?);
        let woken = waker.clone();
        let thread = thread::Builder::new().name("peers".to_owned());
        netns.run(|| thread.spawn(move || peers.run(&received, &woken)))??;
        Ok(Self { calls, waker })
    }

    /// Runs a function between two turns, and waits for its result.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Peers) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, result) = mpsc::channel();
        // A failure closes the channel of the result.
        let _ = self
            .calls
            .send(Box::new(move |peers| drop(sender.send(call(peers)))));
        self.waker.wake();
        result.recv().context("the peers' thread has ended")
    }
}

impl Peers {
    fn run(&mut self, calls: &Receiver<Call>, waker: &Waker) {
        // Real peers have their own CPUs. Without the priority, only more answers are late.
        let _ = schedule::batch(Schedule {
            nice: -15,
            slice: SLICE,
        });
        let mut buffer = vec![0; 1 << 16];
        while let Ok(ready) = self.wait(waker) {
            waker.reset();
            match calls.try_recv() {
                Ok(call) => call(self),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return,
            }
            self.turn(ready, &mut buffer);
        }
    }

    /// Waits for work, and returns the connections that are ready.
    fn wait(&self, waker: &Waker) -> std::io::Result<Vec<ConnectionId>> {
        let others = self
            .underlay
            .descriptors()
            .chain([self.listener.as_fd(), waker.as_fd()]);
        let mut fds: Vec<_> = self.connections.values().map(Connection::poll_fd).collect();
        fds.extend(others.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let due = match self.inbox.is_empty() {
            true => self.timers.next().unwrap_or(Duration::MAX),
            false => Duration::ZERO,
        };
        poll(
            &mut fds,
            Some(due.saturating_sub(self.now()).min(LONGEST_SLEEP)),
        )?;
        let ready = self
            .connections
            .keys()
            .zip(fds)
            .filter(|(_, fd)| fd.any() != Some(false));
        Ok(ready.map(|(id, _)| *id).collect())
    }

    fn turn(&mut self, mut ready: Vec<ConnectionId>, buffer: &mut [u8]) {
        for port in Port::ALL {
            repeat(DATAGRAM_SLICE, || self.next_datagram(port, buffer));
        }
        repeat(SLICE, || self.accept());
        fastrand::shuffle(&mut ready);
        repeat(SLICE, || self.exchange(ready.pop()?, buffer));
        repeat(SLICE, || self.next_message());
        repeat(SLICE, || self.next_timer());
    }

    fn next_datagram(&mut self, port: Port, buffer: &mut [u8]) -> Option<()> {
        let arrival = self.underlay.receive(port, buffer)?;
        self.counts.note_delay(arrival.waited, LATE_DATAGRAM);
        if !self.underlay.loses() {
            self.receive_datagram(arrival.to, port, &mut buffer[..arrival.len]);
        }
        Some(())
    }

    fn exchange(&mut self, id: ConnectionId, buffer: &mut [u8]) -> Option<()> {
        let now = self.now();
        match self.connections.get_mut(&id)?.exchange(buffer) {
            Ok(all) => self.inbox.extend(all.into_iter().map(|it| (now, id, it))),
            Err(_) => self.close(id),
        }
        Some(())
    }

    fn next_message(&mut self) -> Option<()> {
        let (arrived, id, message) = self.inbox.pop_front()?;
        self.counts.note_delay(self.now() - arrived, LATE_MESSAGE);
        self.handle_message(id, message);
        Some(())
    }

    fn next_timer(&mut self) -> Option<()> {
        let timer = self.timers.pop_due(self.now())?;
        self.handle_timer(timer);
        Some(())
    }
}

/// Repeats a step until it has no work, or the time is up.
fn repeat(slice: Duration, mut step: impl FnMut() -> Option<()>) {
    let started = Instant::now();
    while step().is_some() && started.elapsed() < slice {}
}
