//! A cable that delays and loses frames. Many kernels lack netem, and its losses have no bound.

use std::collections::{HashMap, VecDeque};
use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hostnet::netns::NetNs;
use hostnet::tap::{Offloads, Tap, TapOptions, TapQueue};
use lab::inside::shell;
use nix::poll::{PollFd, PollFlags, poll};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

/// Frames in each direction. Further ones wait in the TAP, which holds as many.
const CAPACITY: usize = 10_000;
/// Longest sleep of a thread.
const IDLE: Duration = Duration::from_millis(200);

/// What a line does to frames.
#[derive(Clone, Copy)]
pub(crate) struct Quality {
    /// The delay in each direction.
    pub(crate) delay: Duration,
    /// The time to send one byte.
    pub(crate) per_byte: Duration,
    /// During a disturbance, a download fills the queue towards the node up to this length.
    pub(crate) queue: Duration,
    /// Whether a tenth of the frames is lost during a disturbance.
    pub(crate) loses: bool,
}

/// A running line. Its threads end when this is dropped.
pub(crate) struct Line(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    disturbed_since: Option<Instant>,
    lost: usize,
}

impl Line {
    /// Inserts a line between the underlay's bridge and the node at this port.
    pub(crate) fn insert(underlay: &NetNs, port: &str, quality: Quality) -> Result<Self> {
        shell(
            underlay,
            &format!("ip link set {port} down; ip link set {port} name cable"),
        )?;
        let (outer, inner) = (tap(underlay, port)?, tap(underlay, "line")?);
        let plug = format!(
            "ip link add modem up type bridge
            ip link set cable master modem up
            ip link set line master modem txqueuelen {CAPACITY} up
            ip link set {port} master underlay txqueuelen {CAPACITY} up"
        );
        shell(underlay, &plug)?;
        let line = Self(Arc::default());
        let upstream = Quality {
            queue: Duration::ZERO,
            ..quality
        };
        for (from, to, lane) in [
            (
                Arc::clone(&outer),
                Arc::clone(&inner),
                Lane::new(quality, 0),
            ),
            (inner, outer, Lane::new(upstream, 1)),
        ] {
            let state = Arc::downgrade(&line.0);
            thread::spawn(move || forward(&from, &to, lane, &state));
        }
        Ok(line)
    }

    pub(crate) fn disturb(&self) {
        self.state().disturbed_since = Some(Instant::now());
    }

    /// Ends the disturbance. Returns the number of lost frames.
    pub(crate) fn repair(&self) -> usize {
        let mut state = self.state();
        state.disturbed_since = None;
        state.lost
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the line does not panic")
    }
}

/// Without offloads, the kernel segments frames as for a real cable.
fn tap(netns: &NetNs, name: &str) -> Result<Arc<TapQueue>> {
    let options = TapOptions {
        name,
        queues: 1,
        vnet_hdr: false,
        offloads: Offloads::NONE,
    };
    let mut tap = netns.run(|| Tap::open(&options))??;
    Ok(Arc::new(tap.take_queues().pop().context("no queue")?))
}

fn forward(from: &TapQueue, to: &TapQueue, mut lane: Lane, state: &Weak<Mutex<State>>) {
    let (mut frames, mut buffer) = (VecDeque::new(), [0; 2048]);
    while let Some(line) = state.upgrade().map(Line) {
        while frames.len() < CAPACITY
            && let Ok(len) = from.read(&mut buffer)
        {
            let mut state = line.state();
            match lane.arrival(&buffer[..len], state.disturbed_since, Instant::now()) {
                Some(due) => frames.push_back((due, buffer[..len].to_vec())),
                None => state.lost += 1,
            }
        }
        drop(line);
        let now = Instant::now();
        let ready = frames.partition_point(|(due, _)| *due <= now);
        // Writing fails only when the cluster is removed.
        frames
            .drain(..ready)
            .for_each(|(_, frame)| drop(to.write(&frame)));
        let sleep = frames.front().map_or(IDLE, |(due, _)| IDLE.min(*due - now));
        let millis = u8::try_from(sleep.as_millis() + 1).unwrap_or(u8::MAX);
        let _ = poll(&mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)], millis);
    }
}

/// One direction of a line.
struct Lane {
    quality: Quality,
    random: ChaCha8Rng,
    /// When the last frame has been sent.
    free: Option<Instant>,
    /// The frames that pass before the next loss, by MAC addresses and length.
    passes: HashMap<(Vec<u8>, usize), u32>,
}

impl Lane {
    fn new(quality: Quality, seed: u64) -> Self {
        Self {
            quality,
            random: ChaCha8Rng::seed_from_u64(seed),
            free: None,
            passes: HashMap::new(),
        }
    }

    /// When a frame arrives; `None` if it is lost.
    fn arrival(
        &mut self,
        frame: &[u8],
        disturbed_since: Option<Instant>,
        now: Instant,
    ) -> Option<Instant> {
        if disturbed_since.is_some() && self.quality.loses && self.loses(frame) {
            return None;
        }
        // In slow start, TCP sends at twice the line's rate. So the queue grows by 1 s per second.
        let queued = disturbed_since.map(|since| self.quality.queue.min(now - since));
        let start = self
            .free
            .unwrap_or(now)
            .max(now + queued.unwrap_or_default());
        let sent = start + self.quality.per_byte * u32::try_from(frame.len()).ok()?;
        self.free = Some(sent);
        Some(sent + self.quality.delay)
    }

    /// Between two losses, 4 to 14 similar frames pass. Independent losses would sometimes hit
    /// enough probes in a row to look like an outage, and then a correct router would fail the test.
    fn loses(&mut self, frame: &[u8]) -> bool {
        let random = self.random.next_u32();
        let kind = (frame[..12].to_vec(), frame.len());
        let passes = self.passes.entry(kind).or_insert(random % 10);
        let is_lost = *passes == 0;
        *passes = passes.checked_sub(1).unwrap_or(4 + random % 11);
        is_lost
    }
}

/// The test of this module.
pub(crate) fn delays_and_loses() {
    let ms = Duration::from_millis;
    let quality = Quality {
        delay: ms(300),
        per_byte: Duration::from_micros(1),
        queue: ms(2000),
        loses: true,
    };
    let (mut lane, start) = (Lane::new(quality, 0), Instant::now());
    let mut delay = |since, now| Some(lane.arrival(&[0; 1000], since, now)? - now);
    for frames in 1..100 {
        assert_eq!(delay(None, start), Some(ms(300 + frames)));
    }
    let delays = (2..10_002).map(|second| delay(Some(start), start + ms(1000 * second)));
    let delays: Vec<_> = delays.collect();
    assert!(delays.iter().flatten().all(|delay| *delay == ms(2301)));
    let arrived = |delays: &[Option<Duration>]| delays.iter().flatten().count();
    assert!((8950..9050).contains(&arrived(&delays)));
    assert!(delays.windows(5).all(|five| arrived(five) >= 4));
}
