//! Liveness and readiness. They are separate, because restarting a router that only waits for other
//! nodes does not help.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use mesh::Slowdown;
use tokio::time::Instant;

use crate::shared::Shared;

/// A loop counts as stuck after this time: ten times the longest normal turn.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The router's loops, each with the time of its last turn.
#[derive(Debug, Clone)]
pub struct Loops {
    started: Instant,
    loops: Arc<Mutex<Vec<Ticking>>>,
    slowdown: Shared<Slowdown>,
}

/// A loop's name and the time of its last turn, in milliseconds since the start.
type Ticking = (&'static str, Weak<AtomicU64>);

/// The handle with which a loop reports each turn. A loop that drops it has ended, and is not
/// stuck.
#[derive(Debug, Clone)]
pub struct Ticker {
    started: Instant,
    last: Arc<AtomicU64>,
    waits: Duration,
}

impl Default for Loops {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            loops: Arc::default(),
            slowdown: Shared::default(),
        }
    }
}

impl Loops {
    /// Registers a loop. It has to call [`Ticker::tick`] every few seconds, or rest.
    pub fn register(&self, name: &'static str) -> Ticker {
        self.register_slow(name, Duration::ZERO)
    }

    /// Registers a loop whose turns may wait this long for others, before the probe begins to count.
    pub fn register_slow(&self, name: &'static str, waits: Duration) -> Ticker {
        let ticker = Ticker {
            started: self.started,
            last: Arc::default(),
            waits,
        };
        ticker.tick();
        // A panic cannot leave the list half-changed.
        let mut loops = self.loops.lock().unwrap_or_else(PoisonError::into_inner);
        loops.push((name, Arc::downgrade(&ticker.last)));
        ticker
    }

    /// The next multiple of `interval` since the start. Loops that wait for it share their wake-ups,
    /// which are most of the cost of an idle router.
    pub fn next(&self, interval: Duration) -> Instant {
        let now = Instant::now();
        let passed = (now - self.started).as_nanos() % interval.as_nanos();
        now + interval - Duration::from_nanos_u128(passed)
    }

    /// How much longer everything takes, because the router is short of CPU.
    pub fn slowdown(&self) -> Slowdown {
        *self.slowdown.lock()
    }

    /// Sets the slowdown. Returns whether it has changed.
    pub fn set_slowdown(&self, slowdown: Slowdown) -> bool {
        std::mem::replace(&mut *self.slowdown.lock(), slowdown) != slowdown
    }

    /// Loops without a turn for longer than `patience` and the slowdown allow, with the time since
    /// their last one.
    pub fn stalled(&self, patience: Duration) -> Vec<(&'static str, Duration)> {
        let (now, patience) = (self.started.elapsed(), self.slowdown().scale(patience));
        let loops = self.loops.lock().unwrap_or_else(PoisonError::into_inner);
        loops
            .iter()
            .filter_map(|(name, last)| {
                let last = Duration::from_millis(last.upgrade()?.load(Relaxed));
                Some((*name, now.saturating_sub(last)))
            })
            .filter(|(_, silence)| *silence > patience)
            .collect()
    }
}

impl Ticker {
    /// Reports a turn.
    pub fn tick(&self) {
        self.tick_in(self.waits);
    }

    /// Reports a turn, after which the loop may wait this long.
    pub fn tick_in(&self, wait: Duration) {
        let time = self.started.elapsed().saturating_add(wait).as_millis();
        self.last
            .store(time.try_into().unwrap_or(u64::MAX), Relaxed);
    }

    /// Reports that the loop waits for work. That may take any time.
    pub fn rest(&self) {
        self.tick_in(Duration::MAX);
    }

    /// Rests while `work` is awaited. A turn begins when it is ready or cancelled, so one branch of a
    /// `select!` covers the handlers of all branches.
    pub fn idle<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        struct TickOnDrop<'a>(&'a Ticker);
        impl Drop for TickOnDrop<'_> {
            fn drop(&mut self) {
                self.0.tick();
            }
        }
        self.rest();
        let tick = TickOnDrop(self);
        async move {
            let _tick = tick;
            work.await
        }
    }
}

/// The answer to a probe.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Health {
    /// What is wrong; empty if healthy.
    pub reasons: Vec<String>,
}

impl Health {
    /// Whether there is nothing wrong.
    pub fn is_healthy(&self) -> bool {
        self.reasons.is_empty()
    }

    /// The body of the answer: one reason per line.
    pub fn text(&self) -> String {
        if self.is_healthy() {
            "ok\n".to_owned()
        } else {
            self.reasons.join("\n") + "\n"
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_loop_is_named() {
        let loops = Loops::default();
        let (a, _b) = (loops.register("a"), loops.register("b"));
        assert_eq!(loops.stalled(STALL_TIMEOUT), []);
        sleep(Duration::from_millis(30)).await;
        a.tick();
        let names: Vec<_> = loops
            .stalled(Duration::from_millis(20))
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(names, ["b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_turn_can_be_stuck() {
        let loops = Loops::default();
        let is_stuck_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            !loops.stalled(STALL_TIMEOUT).is_empty()
        };
        let ticker = loops.register_slow("a", Duration::from_secs(60));
        tokio::select! {
            () = ticker.idle(std::future::pending()) => unreachable!(),
            is_stuck = is_stuck_after(3600) => {
                assert!(!is_stuck, "it was idle");
                assert!(!is_stuck_after(69).await && is_stuck_after(2).await);
            }
        }
        drop(ticker);
        assert!(!is_stuck_after(0).await, "it has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn loop_of_a_starved_router_is_stuck_later() {
        let loops = Loops::default();
        let _ticker = loops.register("a");
        loops.set_slowdown(Slowdown::for_delay(Duration::from_secs(60)));
        for (seconds, is_stuck) in [(89, false), (2, true)] {
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(loops.stalled(STALL_TIMEOUT).len(), usize::from(is_stuck));
        }
    }

    #[test]
    fn one_line_per_reason() {
        assert_eq!(Health::default().text(), "ok\n");
        let ill = Health {
            reasons: vec!["a".to_owned(), "b".to_owned()],
        };
        assert_eq!(ill.text(), "a\nb\n");
    }
}
