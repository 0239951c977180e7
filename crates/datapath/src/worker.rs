//! The main loop of a worker.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use fastpath::{
    BatchOutputs, Counters, Datagram, DropReason, Egress, Forwarding, Ingress, TapOffloads,
    TrainLimits, VnetHdr,
};
use hostnet::errors::ResultExt as _;
use hostnet::poll::{PollFd, PollFlags, Waker, poll};
use hostnet::tap::{TapCapabilities, TapQueue};
use hostnet::udp::RecvBatch;
use mesh::noise::HandshakeFilter;
use tokio::sync::mpsc;
use wire::kernel_probe::KernelProbe;
use wire::sleeve::Lane;
use wire::{Encapsulation, LocalEnd};

use super::Shared;
use super::conversations::{EXPRESS, Saturation};
use super::keys::{SealEvent, Sealers};
use super::moderation::Moderation;
use super::probes::{ProbeArrival, ProbeQueue};
use super::sinks::{Sockets, TapWriter, Underlay};
use super::spin::{SpinPredictor, Wait};

/// Maximum number of TAP reads per turn.
const TAP_BUDGET: u32 = 64;
/// Maximum number of datagrams created per turn: 64 full super-frames at a normal MTU, which takes
/// some milliseconds. This limits pods that request tiny segments.
const DATAGRAM_BUDGET: usize = 64 * 46;
/// Maximum number of receive calls per turn.
const UDP_BUDGET: usize = 4;
/// Number of runs per receive call. Small packets of many flows come as runs of one, so many per
/// call save system calls. Full runs have 64 KB, and the received data must stay in the CPU cache
/// (1 MB or more) until it is written to the TAP.
const SMALL_RUNS: usize = 64;
const FULL_RUNS: usize = 4;
/// Mean size of a run from which runs count as full.
const FULL: usize = 8 << 10;
/// Maximum length of a TAP read: the offload header, Ethernet header, VLAN tags and 64 KB.
const READ_LEN: usize = VnetHdr::LEN + 65_536 + 22;
/// With this many datagrams, a worker sends without waiting for more.
const HALF_TRAIN: usize = 32;
/// Longest sleep after work. The worker then counts the datagrams that the kernel has dropped.
const SLEEP_AFTER_WORK: Duration = Duration::from_secs(1);
/// The tick of a worker that sleeps until it has work.
const ASLEEP: u32 = u32::MAX;

/// The descriptors and queues of a worker.
#[derive(Debug)]
pub(super) struct Parts {
    /// All TAP queues. The worker reads its own and writes to any.
    pub(super) queues: Arc<[TapQueue]>,
    /// Index of the worker's own queue.
    pub(super) own: usize,
    pub(super) sockets: Sockets,
    /// Queue for received probes.
    pub(super) probes: mpsc::Sender<ProbeArrival>,
    /// Queue for received frames about the kernel's VXLAN devices.
    pub(super) kernel_probes: mpsc::Sender<(IpAddr, KernelProbe)>,
    /// Queue for key events.
    pub(super) seals: mpsc::Sender<SealEvent>,
    /// The keys of all peers, if there is encryption.
    pub(super) sealers: Option<Arc<Sealers>>,
    /// Keeps forged handshakes out of the queue.
    pub(super) filter: Arc<HandshakeFilter>,
    /// Queue for IGMP and MLD messages from pods.
    pub(super) group_messages: mpsc::Sender<Vec<u8>>,
    pub(super) waker: Arc<Waker>,
}

impl Parts {
    /// The lane in which the worker sends. A single worker also has the streams.
    fn lane(&self) -> Lane {
        match self.own {
            EXPRESS if self.queues.len() > 1 => Lane::EXPRESS,
            own => Lane::bulk(own.saturating_sub(1)),
        }
    }

    /// The sink for trains of one batch.
    fn underlay<'a>(
        &'a self,
        forwarding: &'a Forwarding,
        counters: &'a Counters,
        shared: &'a Shared,
    ) -> Underlay<'a> {
        Underlay::new(&self.sockets, forwarding, counters, &self.seals, shared)
    }
}

#[derive(Debug)]
pub(super) struct Worker {
    parts: Parts,
    shared: Arc<Shared>,
    counters: Arc<Counters>,
    tick: Arc<AtomicU32>,
    egress: Egress,
    ingress: Ingress,
    buffer: Box<[u8]>,
    /// Batches for small and for full runs. The size of the last runs selects the next one.
    batches: [RecvBatch; 2],
    full: bool,
    moderation: Moderation,
    /// The sockets' drop counters at the last reading.
    dropped: [u32; 2],
    /// [`Counters::frames`] at the last call of [`Self::report_frames`].
    frames: u64,
    predictor: SpinPredictor,
}

/// The descriptors that may be readable.
#[derive(Debug, Clone, Copy)]
struct Ready {
    tap: bool,
    vxlan: bool,
    sleeve: bool,
    spare: bool,
}

/// The sockets from which a worker receives.
#[derive(Debug, Clone, Copy)]
enum Receiver {
    Vxlan,
    Sleeve,
    /// Only the first worker reads these, which keeps the datagrams in order.
    SparePorts,
}

impl Ready {
    fn any(self) -> bool {
        self.tap || self.vxlan || self.sleeve || self.spare
    }
}

/// The result of busy-polling.
#[derive(Debug, Clone, Copy)]
enum Spun {
    /// The policy or the machine's load did not allow it.
    Not,
    /// A descriptor became ready.
    Found(Ready),
    /// No descriptor became ready.
    NotFound,
}

/// A worker also ends by a panic.
impl Drop for Worker {
    fn drop(&mut self) {
        self.shared.activity.notify_one();
    }
}

/// The TAP interface was deleted.
#[derive(Debug)]
struct TapGone;

impl Worker {
    pub(super) fn new(
        parts: Parts,
        shared: Arc<Shared>,
        counters: Arc<Counters>,
        tick: Arc<AtomicU32>,
        tap: TapCapabilities,
        limits: TrainLimits,
    ) -> Self {
        let takes = TapOffloads {
            csum: tap.csum,
            tcp: tap.csum && tap.tso4 && tap.tso6,
            udp: tap.uso,
        };
        // The last router has counted those of its time.
        let sockets = [&parts.sockets.vxlan, &parts.sockets.sleeve];
        let dropped = sockets.map(|socket| socket.dropped().unwrap_or_default());
        Self {
            egress: Egress::new(parts.sockets.spread.len(), parts.lane(), limits),
            ingress: Ingress::new(takes),
            parts,
            shared,
            counters,
            tick,
            buffer: vec![0; READ_LEN].into_boxed_slice(),
            batches: [RecvBatch::new(SMALL_RUNS), RecvBatch::new(FULL_RUNS)],
            full: false,
            moderation: Moderation::new(Instant::now()),
            dropped,
            frames: 0,
            predictor: SpinPredictor::default(),
        }
    }

    /// Runs until it is stopped or the TAP is deleted.
    pub(super) fn run(mut self) {
        if let Err(TapGone) = self.forward() {
            tracing::error!("TAP deleted, worker stopped");
        }
    }

    fn forward(&mut self) -> Result<(), TapGone> {
        if let Err(error) = hostnet::poll::disable_timer_slack() {
            tracing::debug!(%error, "setting the timer slack failed");
        }
        let mut ready = Ready {
            tap: true,
            vxlan: true,
            sleeve: true,
            spare: false,
        };
        let mut saturation = (self.parts.lane() == Lane::EXPRESS).then(Saturation::default);
        let mut waited = Duration::ZERO;
        while !self.shared.stop.load(Relaxed) {
            if let Some(saturation) = &mut saturation {
                let (waited, now) = (std::mem::take(&mut waited), self.shared.started.elapsed());
                saturation.turn(waited, now, &self.shared.conversations);
            }
            let now = self.shared.now();
            if self.tick.swap(now, Relaxed) != now {
                self.count_dropped();
            }
            let worked = ready.any();
            if self.shared.resume.load(Relaxed) && self.shared.resume.swap(false, Relaxed) {
                self.resume();
            }
            ready.tap = ready.tap && self.drain_tap();
            ready.vxlan = ready.vxlan && self.drain_underlay(Receiver::Vxlan);
            ready.sleeve = ready.sleeve && self.drain_underlay(Receiver::Sleeve);
            ready.spare = ready.spare && self.drain_underlay(Receiver::SparePorts);
            if self.shared.awaits_frames.load(Relaxed) {
                self.report_frames();
            }
            if ready.any() {
                // One direction has reached its limit. Without a `poll`, a flood there would starve
                // the others.
                ready = self.wait(Some(Duration::ZERO))?;
                continue;
            }
            let began = Instant::now();
            let spun = match worked && self.predictor.spins() {
                true => self.spin(began),
                false => Spun::Not,
            };
            if let Spun::Found(now) = spun {
                self.predictor.waited(Wait::Spun);
                (ready, waited) = (now, began.elapsed());
                continue;
            }
            ready = self.sleep(worked)?;
            waited = began.elapsed();
            self.predictor.waited(match spun {
                Spun::NotFound => Wait::NotFound(waited),
                Spun::Not | Spun::Found(_) => Wait::Slept(waited),
            });
        }
        Ok(())
    }

    fn report_frames(&mut self) {
        let frames = self.counters.frames();
        if std::mem::replace(&mut self.frames, frames) != frames {
            self.shared.awaits_frames.store(false, Relaxed);
            self.shared.activity.notify_one();
        }
    }

    /// Counts the datagrams that the kernel dropped since the last call because a receive buffer
    /// was full.
    fn count_dropped(&mut self) {
        let Sockets { vxlan, sleeve, .. } = &self.parts.sockets;
        for (socket, before) in [vxlan, sleeve].into_iter().zip(&mut self.dropped) {
            if let Some(dropped) = socket.dropped().or_warn("cannot count dropped datagrams") {
                let since = dropped.wrapping_sub(*before);
                *before = dropped;
                let counters: &Counters = &self.counters;
                counters.drop(DropReason::UnderlayQueueFull, u64::from(since));
            }
        }
    }

    /// Busy-polls for a short time, if the policy and the machine's load allow it.
    fn spin(&self, began: Instant) -> Spun {
        let window = self.shared.spin;
        if window.is_zero() || !self.shared.free_core.is_free(began) {
            return Spun::Not;
        }
        loop {
            // The following sleep reports that the TAP is gone.
            let Ok(ready) = self.wait(Some(Duration::ZERO)) else {
                return Spun::NotFound;
            };
            let elapsed = began.elapsed();
            let found = ready.any();
            if found || elapsed >= window || self.shared.stop.load(Relaxed) {
                self.shared.free_core.add_spun(elapsed);
                return match found {
                    true => Spun::Found(ready),
                    false => Spun::NotFound,
                };
            }
            // Let other threads use this CPU.
            std::thread::yield_now();
        }
    }

    /// Sleeps until a descriptor is ready.
    fn sleep(&self, has_worked: bool) -> Result<Ready, TapGone> {
        if !has_worked {
            self.tick.store(ASLEEP, Relaxed);
        }
        self.wait(has_worked.then_some(SLEEP_AFTER_WORK))
    }

    /// Waits until a descriptor is ready, for at most `longest`.
    fn wait(&self, longest: Option<Duration>) -> Result<Ready, TapGone> {
        let Parts {
            queues,
            own,
            sockets,
            waker,
            ..
        } = &self.parts;
        let mut polled = [
            queues[*own].as_fd(),
            sockets.vxlan.as_fd(),
            sockets.sleeve.as_fd(),
            waker.as_fd(),
            self.shared.spare_ports.as_fd(),
        ]
        .map(|descriptor| PollFd::new(descriptor, PollFlags::POLLIN));
        let count = polled.len() - usize::from(*own > 0);
        if let Err(error) = poll(&mut polled[..count], longest) {
            tracing::error!(%error, "poll failed");
        }
        let [tap, vxlan, sleeve, woken, spare] =
            polled.map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        // An existing TAP that is down reports no error here.
        if tap.intersects(PollFlags::POLLERR | PollFlags::POLLNVAL) {
            return Err(TapGone);
        }
        if !woken.is_empty() {
            waker.reset();
        }
        Ok(Ready {
            tap: !tap.is_empty(),
            vxlan: !vxlan.is_empty(),
            sleeve: !sleeve.is_empty(),
            spare: !spare.is_empty(),
        })
    }

    /// Sends frames whose key has arrived.
    fn resume(&mut self) {
        let Self {
            parts,
            shared,
            counters,
            egress,
            ..
        } = self;
        let forwarding = shared.forwarding.load();
        let mut underlay = parts.underlay(&forwarding, counters, shared);
        let context = shared.batch(&forwarding, counters);
        let mut batch = egress.batch(context, &mut underlay);
        let keyed =
            std::mem::take(&mut *shared.keyed.lock().unwrap_or_else(PoisonError::into_inner));
        for peer in keyed {
            batch.resume(peer);
        }
        batch.finish();
    }

    /// Forwards frames from the TAP to the underlay. Returns whether there may be more.
    fn drain_tap(&mut self) -> bool {
        let Self {
            parts,
            shared,
            counters,
            egress,
            buffer,
            moderation,
            ..
        } = self;
        let forwarding = shared.forwarding.load();
        let mut underlay = parts.underlay(&forwarding, counters, shared);
        let context = shared.batch(&forwarding, counters);
        let mut batch = egress.batch(context, &mut underlay);
        let flows = TapWriter::new(&parts.queues, shared, counters);
        let (mut reads, mut datagrams) = (0, 0);
        let (mut patient, mut counted) = (true, 0);
        let more = loop {
            if reads == TAP_BUDGET || datagrams >= DATAGRAM_BUDGET {
                break true;
            }
            match parts.queues[parts.own].read(buffer) {
                Ok(len) => {
                    let read = &mut buffer[..len];
                    flows.was_read(read.get(VnetHdr::LEN..).unwrap_or_default(), parts.own);
                    datagrams += batch.frame(read);
                    reads += 1;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    moderation.count(reads - counted, Instant::now());
                    counted = reads;
                    match moderation.hold() {
                        // Once per turn, and only if less than half a train is ready.
                        Some(hold) if patient && datagrams < HALF_TRAIN => {
                            patient = false;
                            wait_for(&parts.waker, hold);
                        }
                        _ => break false,
                    }
                }
                Err(error) => {
                    // EIO: the TAP is down. EBADFD: it was deleted, which `poll` reports.
                    tracing::debug!(%error, "read from the TAP failed");
                    break false;
                }
            }
        };
        batch.finish();
        for message in egress.group_messages() {
            if parts.group_messages.try_send(message.to_vec()).is_err() {
                counters.lost_group_messages(1);
            }
        }
        more
    }

    /// Forwards datagrams from the underlay to the TAP or to other peers. Returns whether there may
    /// be more.
    fn drain_underlay(&mut self, receiver: Receiver) -> bool {
        let Self {
            parts,
            shared,
            counters,
            ingress,
            batches,
            full,
            ..
        } = self;
        let forwarding = shared.forwarding.load();
        let mut underlay = parts.underlay(&forwarding, counters, shared);
        let mut tap = TapWriter::new(&parts.queues, shared, counters);
        let mut control = ProbeQueue {
            queue: &parts.probes,
            kernel: &parts.kernel_probes,
            seals: &parts.seals,
            sealers: parts.sealers.as_deref(),
            filter: &parts.filter,
            counters,
        };
        let (socket, encapsulation, spare) = match receiver {
            Receiver::Vxlan => (&*parts.sockets.vxlan, Encapsulation::Vxlan, None),
            Receiver::Sleeve => (&*parts.sockets.sleeve, Encapsulation::Sleeve, None),
            Receiver::SparePorts => match shared.spare_ports.next_readable() {
                Some(port) => (&port.socket, Encapsulation::Sleeve, Some(port)),
                None => return false,
            },
        };
        let mut more = true;
        for _ in 0..UDP_BUDGET {
            let batch = &mut batches[usize::from(*full)];
            match socket.recv_batch(batch) {
                Ok(received) => {
                    more = received == batch.capacity();
                    let bytes: usize = batch.iter().map(|item| item.bytes.len()).sum();
                    *full = bytes >= received * FULL;
                }
                Err(error) => {
                    if error.kind() != ErrorKind::WouldBlock {
                        // The call can return an ICMP error for an earlier datagram.
                        tracing::debug!(%error, "receive from the underlay failed");
                    }
                    more = false;
                    break;
                }
            }
            let accepted = batch.iter_mut().filter(|item| {
                let is_accepted = spare.is_none_or(|port| port.accepts(item.source));
                if !is_accepted {
                    Counters::drop(counters, DropReason::UnknownSource, 1);
                }
                is_accepted
            });
            let received = accepted.map(|item| Datagram {
                bytes: item.bytes,
                segment_len: item.segment.map_or(0, usize::from),
                source: item.source,
                local: LocalEnd {
                    address: item.destination,
                    spare_port: spare.map(|port| port.number),
                },
                encapsulation,
            });
            ingress.batch(
                received,
                shared.batch(&forwarding, counters),
                &mut BatchOutputs {
                    tap: &mut tap,
                    underlay: &mut underlay,
                    control: &mut control,
                },
            );
            if !more {
                break;
            }
        }
        if tap.rejected_coalesced && ingress.stop_coalescing() {
            tracing::warn!("TAP rejected a coalesced frame, coalescing disabled");
        }
        more
    }
}

/// Waits for `time`, or until woken.
fn wait_for(waker: &Waker, time: Duration) {
    let mut woken = [PollFd::new(waker.as_fd(), PollFlags::POLLIN)];
    poll(&mut woken, Some(time)).ignore("an error only shortens the wait");
}
