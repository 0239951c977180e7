use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const STREAM: Traffic = Traffic {
    frames: 100,
    len: 65_000,
    answers: true,
};
const PING: Traffic = Traffic {
    frames: 1,
    len: 100,
    answers: true,
};

/// What a flow sends in each window.
#[derive(Debug, Clone, Copy)]
struct Traffic {
    frames: u32,
    len: usize,
    answers: bool,
}

/// A flow as the kernel sees it.
#[derive(Debug)]
struct Seen {
    hash: u32,
    /// The queue and window of the last write.
    written: Option<(usize, u32)>,
    /// The queues that its frames have taken, without repetitions.
    queues: Vec<usize>,
}

struct Tap {
    table: Conversations,
    flows: Vec<Seen>,
    window: u32,
}

impl Tap {
    fn new(queues: usize, hashes: impl IntoIterator<Item = u32>) -> Self {
        let flow = |hash| Seen {
            hash,
            written: None,
            queues: Vec::new(),
        };
        Self {
            table: Conversations::new(queues),
            flows: hashes.into_iter().map(flow).collect(),
            window: 0,
        }
    }

    /// The flows take turns. Returns the cost on the express queue in the last window.
    fn run(&mut self, seconds: u32, traffic: impl Fn(usize) -> Traffic) -> usize {
        let mut express = 0;
        let most = (0..self.flows.len())
            .map(|index| traffic(index).frames)
            .max();
        for _ in 0..seconds * 1000 / 16 {
            (express, self.window) = (0, self.window + 1);
            let (window, now) = (self.window, Window::at(WINDOW * self.window));
            for frame in 0..most.unwrap_or(0) {
                for (index, flow) in self.flows.iter_mut().enumerate() {
                    let Traffic {
                        frames,
                        len,
                        answers,
                    } = traffic(index);
                    if frame >= frames {
                        continue;
                    }
                    let known = flow.written.filter(|(_, at)| window - at < FORGOTTEN);
                    let queue = known.map_or(flow.hash as usize % self.table.queues, |(to, _)| to);
                    if flow.queues.last() != Some(&queue) {
                        flow.queues.push(queue);
                    }
                    express += usize::from(queue == EXPRESS) * (1 + len / BYTES);
                    let told = self.table.read(flow.hash, len, queue, now);
                    let answer = answers.then(|| self.table.write(flow.hash, 60, now));
                    flow.written = answer.or(told).map(|to| (to, window)).or(flow.written);
                }
            }
        }
        express
    }

    fn queue(&self, flow: usize) -> usize {
        *self.flows[flow].queues.last().unwrap()
    }
}

#[test]
fn streams_share_the_workers_evenly_and_leave_one_to_small_flows() {
    for queues in [3, 5, 9] {
        let mut tap = Tap::new(queues, 0..9);
        tap.run(2, |flow| if flow < 8 { STREAM } else { PING });
        assert_eq!(tap.queue(8), EXPRESS);
        for queue in 1..queues {
            let streams = (0..8).filter(|flow| tap.queue(*flow) == queue);
            assert_eq!(streams.count(), 8 / (queues - 1), "{:?}", tap.flows);
        }
    }
}

#[test]
fn a_flow_returns_after_half_a_minute_with_little_traffic() {
    let mut tap = Tap::new(3, [0]);
    tap.run(1, |_| STREAM);
    tap.run(40, |_| Traffic {
        frames: 1,
        ..STREAM
    });
    for _burst in 0..3 {
        tap.run(29, |_| PING);
        tap.run(1, |_| STREAM);
    }
    assert_ne!(tap.queue(0), EXPRESS);
    tap.run(31, |_| PING);
    assert_eq!(tap.flows[0].queues, [EXPRESS, 1, EXPRESS]);
}

#[test]
fn a_flood_without_answers_leaves_for_good() {
    let mut tap = Tap::new(3, [0]);
    let answers = false;
    tap.run(10, |_| Traffic { answers, ..STREAM });
    assert_eq!(tap.flows[0].queues, [EXPRESS, 1]);
}

#[test]
fn many_small_flows_use_all_workers() {
    let mut tap = Tap::new(5, 0..500);
    let express = tap.run(4, |_| Traffic { frames: 10, ..PING });
    assert!(express <= usize::from(CROWDED), "{express}");
    let used: BTreeSet<_> = (0..500).map(|flow| tap.queue(flow)).collect();
    assert_eq!(used.len(), 5);
}

#[test]
fn a_saturated_express_worker_sheds_slow_streams() {
    for (waited, sheds) in [(WINDOW / 10, true), (WINDOW / 4, false)] {
        let (table, mut saturation) = (Conversations::new(3), Saturation::default());
        let mut queues = Vec::new();
        for now in (1..7).map(|window| WINDOW * window) {
            saturation.turn(waited, now, &table);
            queues = Vec::from_iter((0..4).map(|flow| table.write(flow, 65_536, Window::at(now))));
        }
        assert!(
            queues.iter().all(|queue| (*queue != EXPRESS) == sheds),
            "{queues:?}"
        );
    }
}

#[test]
fn windows_wrap() {
    let last = WINDOW * (Window::MASK - FORGOTTEN - 1);
    let (before, after) = (Window::at(last), Window::at(last + WINDOW * 2));
    assert_eq!((before.0, after.0), (Window::MASK, 1));
    assert_eq!((after.since(before), before.since(after)), (2, 0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(15))]

    #[test]
    #[ignore = "slow: .ci/full"]
    fn steady_flows_do_not_move_back_and_forth(
        queues in 2..10_usize,
        flows in prop::collection::vec((1..200_u32, 6..16_u32, any::<bool>()), 1..30),
    ) {
        let mut tap = Tap::new(queues, (0..).take(flows.len()));
        let traffic = |flow: usize| {
            let (frames, bits, answers) = flows[flow];
            Traffic { frames, len: 1 << bits, answers }
        };
        let moves = |tap: &Tap| Vec::from_iter(tap.flows.iter().map(|flow| flow.queues.len()));
        // Each run is longer than a flow stays away from the express queue.
        tap.run(35, traffic);
        let settled = moves(&tap);
        tap.run(35, traffic);
        prop_assert_eq!(moves(&tap), settled);
    }
}
