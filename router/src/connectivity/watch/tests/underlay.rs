//! The checks with real endpoints, on a line with random loss, delay and outages. The links measure
//! nothing and the mesh confirms at once, so the checks get no help.

use mesh::SplitMix64;

use super::*;
use crate::connectivity::Endpoint;

const S: fn(u64) -> Duration = Duration::from_secs;

/// The line to the other node.
#[derive(Debug, Clone, Copy, Default)]
struct Line {
    rtt: Duration,
    /// In percent, in each direction.
    loss: u64,
    drops: Option<Lost>,
}

struct Pair {
    watch: Watch,
    endpoints: [Endpoint; 2],
    /// The frames on their way, by arrival and receiver.
    frames: BTreeSet<(Duration, usize, Vec<u8>)>,
    next_turn: Option<Duration>,
    rng: SplitMix64,
    now: Duration,
}

impl Pair {
    fn new(seed: u64) -> Self {
        let endpoints = [0_u8, 1].map(|n| {
            let (mac, ip) = (Mac([2, 0, 0, 0, 0, n]), ready(n.into()).address);
            Endpoint::new(Station { mac, ip }, 1450, name(n.into()))
        });
        Self {
            watch: Watch::default(),
            endpoints,
            frames: BTreeSet::new(),
            next_turn: Some(S(0)),
            rng: SplitMix64::new(seed),
            now: S(0),
        }
    }

    fn begin_turn(&mut self) {
        let linked = Linked {
            is_in_use: true,
            id: id(1),
            name: name(1),
            underlay: None,
            rtt: S(0),
            is_lossy: false,
        };
        self.watch.begin(true, &[linked], self.now);
        self.watch.found(id(1), ready(1), self.now);
        let own = Own {
            ready: ready(ME),
            twin: Mac([2; 6]),
        };
        let mut probes = self.watch.checks(own, &name(ME), None).probes;
        probes.retain(|probe| probe.to != name(ME));
        self.endpoints[0].watch(probes, self.now);
    }

    fn send(&mut self, from: usize, line: Line) {
        let endpoint = &mut self.endpoints[from];
        let mut frames: Vec<_> = std::iter::from_fn(|| endpoint.poll_offloaded()).collect();
        frames.retain(|_| line.drops != Some(Lost::Tcp));
        frames.extend(std::iter::from_fn(|| endpoint.poll_frame()));
        frames.retain(|frame| frame.len() < 1400 || line.drops != Some(Lost::Large));
        frames.retain(|_| line.drops != Some(Lost::All) && self.rng.below(100) >= line.loss);
        let arrival = self.now + line.rtt / 2;
        self.frames
            .extend(frames.into_iter().map(|frame| (arrival, 1 - from, frame)));
    }

    /// Returns the faults of all turns.
    fn run(&mut self, line: Line, span: Duration) -> BTreeSet<Lost> {
        let (end, mut faults) = (self.now + span, BTreeSet::new());
        while self.now < end {
            if self.next_turn.take_if(|at| *at <= self.now).is_some() {
                self.begin_turn();
            }
            while self.frames.first().is_some_and(|(at, ..)| *at <= self.now) {
                let (_, to, frame) = self.frames.pop_first().unwrap();
                self.endpoints[to].receive(&frame, self.now);
            }
            self.endpoints[0].handle_timeout(self.now);
            (0..2).for_each(|from| self.send(from, line));
            if let Some(outcomes) = self.endpoints[0].take_watched() {
                let seen = Seen {
                    outcomes,
                    answers_node: true,
                    reached: [name(1)].into(),
                    ..Seen::default()
                };
                self.watch.record(&name(ME), &seen);
                faults.extend(self.watch.faults().nodes.into_iter().map(|(_, lost)| lost));
                self.next_turn = Some(self.now + self.watch.interval());
            }
            let arrival = self.frames.first().map(|(at, ..)| *at);
            let due = [arrival, self.next_turn, self.endpoints[0].poll_timeout()];
            self.now = due.into_iter().flatten().fold(end, Duration::min);
        }
        faults
    }
}

#[test]
fn i8_loss_and_delay_are_never_a_cut_off() {
    for seed in 0..30 {
        let mut pair = Pair::new(seed);
        for _ in 0..10 {
            let rtt = match pair.rng.below(3) {
                0 => S(0),
                1 => Duration::from_millis(600),
                _ => S(2) + pair.rng.up_to(S(2)),
            };
            let line = Line {
                rtt,
                loss: pair.rng.below(4) * 10,
                drops: None,
            };
            let span = pair.rng.up_to(S(60));
            assert_eq!(pair.run(line, span), [].into(), "seed {seed}: {line:?}");
        }
    }
}

#[test]
fn i8_outages_are_found_on_bad_lines_and_end_within_10_s() {
    for (seed, lost) in (0..30).zip([Lost::All, Lost::Tcp, Lost::Large].into_iter().cycle()) {
        let mut pair = Pair::new(seed);
        let good = Line {
            rtt: pair.rng.up_to(Duration::from_millis(600)),
            ..Line::default()
        };
        let bad = Line {
            loss: pair.rng.below(31),
            drops: Some(lost),
            ..good
        };
        let span = S(90) + pair.rng.up_to(S(10));
        assert_eq!(pair.run(bad, span), [lost].into(), "seed {seed}: {bad:?}");
        pair.run(good, S(10));
        assert_eq!(
            pair.watch.faults(),
            Faults::default(),
            "seed {seed}: {bad:?}"
        );
    }
}
