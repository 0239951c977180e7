//! Chooses the TAP queue, and so the worker, for each flow.
//!
//! A multi-queue TAP delivers a flow's frames on the queue that one of its frames was last written
//! to, and initially on a queue of its choice. Flows with little traffic get the [`EXPRESS`] queue,
//! so that they do not wait behind streams. A move can reorder a flow once, so a flow that has left
//! that queue returns only after half a minute with little traffic.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The queue of the express worker.
pub(super) const EXPRESS: usize = 0;

/// Number of places: 512 KB with 8 bytes each. Flows that collide count as one.
const PLACES: usize = 65_536;
/// Traffic is counted in windows of this length. A frame costs 1, and 1 more for each 512 bytes.
const WINDOW: Duration = Duration::from_millis(16);
const BYTES: usize = 512;
/// At this cost in a window, a flow leaves the express queue: 256 Mb/s, or 64,000 frames a second.
const BULK: u16 = 1024;
/// At this cost in a window, a flow that has left the express queue stays away.
const BUSY: u16 = BULK / 8;
/// Number of windows for which it stays away: 30 s.
const STAYS: u16 = 1875;
/// Beyond this cost of all its flows, the express queue sheds one for each further [`BUSY`]. Flows
/// join it only below half of this.
const CROWDED: u16 = 2 * BULK;
/// The kernel forgets a flow 3 s after its last write.
const FORGOTTEN: u32 = 192;
/// Windows between two writes that remind the kernel of a moved flow.
const REMINDER: u32 = 32;

/// A number of [`WINDOW`]s. It wraps after three days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window(u32);

impl Window {
    const MASK: u32 = (1 << 24) - 1;

    /// The window at this time since the start. It is long after that of an unused place.
    #[expect(clippy::cast_possible_truncation, reason = "it wraps")]
    pub(super) fn at(time: Duration) -> Self {
        let number = time.as_millis() as u64 / WINDOW.as_millis() as u64;
        Self((number as u32).wrapping_add(FORGOTTEN + 1) & Self::MASK)
    }

    /// Windows since an earlier one. Another worker may be slightly ahead.
    fn since(self, earlier: Self) -> u32 {
        let age = self.0.wrapping_sub(earlier.0) & Self::MASK;
        if age > Self::MASK - FORGOTTEN { 0 } else { age }
    }
}

/// What a place says about its flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Flow {
    window: Window,
    cost: u16,
    /// Windows until it may return to the express queue.
    stays: u16,
    queue: u8,
}

impl Flow {
    fn unpack(word: u64) -> Self {
        let [w0, w1, w2, queue, c0, c1, s0, s1] = word.to_le_bytes();
        Self {
            window: Window(u32::from_le_bytes([w0, w1, w2, 0])),
            cost: u16::from_le_bytes([c0, c1]),
            stays: u16::from_le_bytes([s0, s1]),
            queue,
        }
    }

    fn pack(self) -> u64 {
        let [w0, w1, w2, _] = self.window.0.to_le_bytes();
        let ([c0, c1], [s0, s1]) = (self.cost.to_le_bytes(), self.stays.to_le_bytes());
        u64::from_le_bytes([w0, w1, w2, self.queue, c0, c1, s0, s1])
    }

    fn is_express(self) -> bool {
        usize::from(self.queue) == EXPRESS
    }

    /// Moves on to this window.
    fn age(&mut self, now: Window) {
        let age = now.since(self.window);
        if age > 0 {
            let stays = self
                .stays
                .saturating_sub(age.try_into().unwrap_or(u16::MAX));
            (self.window, self.cost, self.stays) = (now, 0, stays);
        }
    }
}

/// The queue of each flow, shared by all workers.
#[derive(Debug)]
pub(super) struct Conversations {
    places: Box<[AtomicU64]>,
    /// The express queue as one flow. While it `stays`, no other flow joins.
    express: AtomicU64,
    /// Counts the flows that left it. They get the other queues in turn.
    turn: AtomicUsize,
    queues: usize,
}

impl Conversations {
    /// Creates the table for a TAP with at most 256 queues. A single queue needs no table.
    pub(super) fn new(queues: usize) -> Self {
        let places = if queues > 1 { PLACES } else { 0 };
        Self {
            places: (0..places).map(|_| AtomicU64::new(0)).collect(),
            express: AtomicU64::new(0),
            turn: AtomicUsize::new(0),
            queues,
        }
    }

    /// Whether there are several queues. The other methods require that.
    pub(super) fn is_needed(&self) -> bool {
        self.queues > 1
    }

    /// Counts a frame that was read from a queue. Returns a queue if the kernel has to be told, or
    /// reminded, that the flow belongs there. A flow without answers has no write that does so.
    pub(super) fn read(&self, hash: u32, len: usize, queue: usize, now: Window) -> Option<usize> {
        let (before, flow) = self.count(hash, len, Some(queue), now);
        let period = |flow: Flow| flow.window.0 / REMINDER;
        // The kernel learns nothing while its table is full.
        let is_stuck = queue == EXPRESS && before.window != flow.window;
        let is_due = before.stays == 0 || is_stuck || period(before) != period(flow);
        (flow.stays > 0 && is_due).then_some(flow.queue.into())
    }

    /// Counts a frame for the TAP, and returns its queue.
    pub(super) fn write(&self, hash: u32, len: usize, now: Window) -> usize {
        self.count(hash, len, None, now).1.queue.into()
    }

    /// Returns the flow before and after a frame, which was `read` from a queue or is written.
    fn count(&self, hash: u32, len: usize, read: Option<usize>, now: Window) -> (Flow, Flow) {
        let place = &self.places[hash as usize % PLACES];
        let cost = u16::try_from(1 + len / BYTES).unwrap_or(BULK);
        let before = Flow::unpack(place.load(Relaxed));
        let mut flow = before;
        flow.age(now);
        if flow.stays == 0 && now.since(before.window) > FORGOTTEN {
            flow.queue = narrow(read.unwrap_or_else(|| self.bulk(hash as usize)));
        }
        flow.cost = flow.cost.saturating_add(cost).min(BULK);
        let is_heavy = flow.cost >= if flow.stays > 0 { BUSY } else { BULK };
        let joins = match read {
            Some(queue) => queue == EXPRESS,
            None => !is_heavy && self.express(now).stays == 0,
        };
        if flow.stays == 0 && joins {
            flow.queue = narrow(EXPRESS);
        }
        if is_heavy || (flow.is_express() && self.charge_express(cost, now)) {
            flow.stays = STAYS;
            if flow.is_express() {
                flow.queue = narrow(self.bulk(self.turn.fetch_add(1, Relaxed)));
            }
        }
        // Write only on a change, because workers share the cache line. If another worker was
        // faster, its choice holds.
        if flow != before
            && let Err(other) = place.compare_exchange(before.pack(), flow.pack(), Relaxed, Relaxed)
        {
            flow = Flow::unpack(other);
        }
        (before, flow)
    }

    /// Makes flows leave the express queue during this window, because its worker is saturated.
    fn shed(&self, now: Window) {
        let all = Flow {
            cost: CROWDED,
            ..self.express(now)
        };
        self.express.store(all.pack(), Relaxed);
    }

    fn express(&self, now: Window) -> Flow {
        let mut all = Flow::unpack(self.express.load(Relaxed));
        all.age(now);
        all
    }

    /// Counts a frame of the express queue. Returns whether its flow has to leave. That hits a flow
    /// in proportion to its traffic. Concurrent calls may lose a count.
    fn charge_express(&self, cost: u16, now: Window) -> bool {
        let mut all = self.express(now);
        all.cost += cost.min(BUSY);
        if all.cost >= CROWDED / 2 {
            // For this window and the next.
            all.stays = 2;
        }
        let sheds = all.cost >= CROWDED + BUSY;
        if sheds {
            all.cost = CROWDED;
        }
        self.express.store(all.pack(), Relaxed);
        sheds
    }

    /// One of the other queues.
    fn bulk(&self, number: usize) -> usize {
        EXPRESS + 1 + number % (self.queues - 1)
    }
}

/// Sheds flows when the express worker is saturated. On a slow machine, that happens below
/// [`CROWDED`].
#[derive(Debug, Default)]
pub(super) struct Saturation {
    since: Duration,
    waited: Duration,
    /// Consecutive windows in which the worker hardly waited.
    busy: u8,
}

impl Saturation {
    /// A single busy window may only mean that the worker was preempted.
    const WINDOWS: u8 = 3;

    /// Records a turn that ended at this time since the start, after the worker had `waited`.
    pub(super) fn turn(&mut self, waited: Duration, now: Duration, flows: &Conversations) {
        self.waited += waited;
        let elapsed = now.saturating_sub(self.since);
        if elapsed >= WINDOW {
            self.busy = match self.waited < elapsed / 8 {
                true => self.busy.saturating_add(1),
                false => 0,
            };
            if self.busy >= Self::WINDOWS {
                flows.shed(Window::at(now));
            }
            (self.since, self.waited) = (now, Duration::ZERO);
        }
    }
}

fn narrow(queue: usize) -> u8 {
    queue.try_into().unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests;
