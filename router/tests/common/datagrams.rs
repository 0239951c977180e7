//! Counts lost datagrams. Numbered datagrams go from one pod to another and back. Few are in flight
//! and the count waits for late ones, so a slow machine overflows no queue and shows no loss.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::probe::{PATIENCE, port};
use lab::world::Pod;

/// Unanswered datagrams after which the sender slows down. A crashing router may lose that many
/// from its buffers. An outage loses more, because the sender never stops.
pub(crate) const IN_FLIGHT: usize = 4;
const PACE: Duration = Duration::from_millis(10);
/// At this pace, a TAP's queue of 1,000 frames outlasts [`PATIENCE`].
const SLOW_PACE: Duration = Duration::from_millis(100);
/// Datagrams before and after the event. They are enough for `--shortcut on` to admit the flow.
const MARGIN: usize = 40;

/// A running count. Its thread ends when this is dropped.
pub(crate) struct Datagrams(Arc<Mutex<Count>>);

#[derive(Default)]
struct Count {
    sent: usize,
    answered: BTreeSet<usize>,
    doubled: usize,
}

impl Datagrams {
    /// Starts to send, and waits for the first answers. `family` is an index into
    /// [`Pod::addresses`].
    pub(crate) fn start(from: &Pod, to: &Pod, family: usize) -> Result<Self> {
        let (client, server) = (bind(from, family)?, bind(to, family)?);
        let target = server.local_addr()?;
        let datagrams = Self(Arc::default());
        let count = Arc::downgrade(&datagrams.0);
        thread::spawn(move || {
            let (mut last, mut number) = (Instant::now(), [0; size_of::<usize>()]);
            while let Some(datagrams) = count.upgrade().map(Self) {
                thread::sleep(PACE);
                let mut count = datagrams.count();
                // A datagram that cannot be sent shows as lost.
                while let Ok((_, source)) = server.recv_from(&mut number) {
                    let _ = server.send_to(&number, source);
                }
                while client.recv(&mut number).is_ok() {
                    let is_new = count.answered.insert(usize::from_be_bytes(number));
                    count.doubled += usize::from(!is_new);
                }
                if count.sent - count.passed() < IN_FLIGHT || last.elapsed() >= SLOW_PACE {
                    let _ = client.send_to(&count.sent.to_be_bytes(), target);
                    count.sent += 1;
                    last = Instant::now();
                }
            }
        });
        datagrams.pass_margin()?;
        Ok(datagrams)
    }

    /// Fails if more than `most_lost` datagrams are lost, or if one arrives twice.
    pub(crate) fn end(self, most_lost: usize) -> Result<()> {
        self.check(most_lost, PATIENCE)
    }

    /// Like [`Self::end`], with this time for datagrams that later ones have overtaken.
    pub(crate) fn check(&self, most_lost: usize, patience: Duration) -> Result<()> {
        let sent = self.pass_margin()?;
        self.wait(patience, |count| count.lost(sent).len() <= most_lost);
        let count = self.count();
        let (lost, doubled) = (count.lost(sent), count.doubled);
        ensure!(doubled == 0, "{doubled} datagrams have arrived twice");
        ensure!(
            lost.len() <= most_lost,
            "of {sent} datagrams, these are lost: {lost:?}"
        );
        Ok(())
    }

    /// Waits for [`MARGIN`] more datagrams. Returns the number of all up to the last of them.
    fn pass_margin(&self) -> Result<usize> {
        let sent = self.count().sent + MARGIN;
        self.wait(PATIENCE, |count| count.passed() >= sent);
        let passed = self.count().passed();
        ensure!(
            passed >= sent,
            "all datagrams from number {passed} on are lost"
        );
        Ok(sent)
    }

    fn wait(&self, patience: Duration, is_done: impl Fn(&Count) -> bool) {
        let end = Instant::now() + patience;
        while !is_done(&self.count()) && Instant::now() < end {
            thread::sleep(PACE);
        }
    }

    fn count(&self) -> MutexGuard<'_, Count> {
        self.0.lock().expect("the sender does not panic")
    }
}

impl Count {
    /// The number of datagrams up to the last answered one.
    fn passed(&self) -> usize {
        self.answered.last().map_or(0, |last| last + 1)
    }

    /// The numbers below `sent` without an answer.
    fn lost(&self, sent: usize) -> Vec<usize> {
        (0..sent).filter(|n| !self.answered.contains(n)).collect()
    }
}

fn bind(pod: &Pod, family: usize) -> Result<UdpSocket> {
    let address = pod
        .addresses()
        .nth(family)
        .context("the pod lacks the family")?;
    let socket = port::udp(&pod.netns, (address, 0))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
