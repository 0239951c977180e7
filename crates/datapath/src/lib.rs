//! The workers that run the packet engine of `fastpath`. Each worker is an OS thread with its own
//! TAP queue, UDP sockets, buffers and counters. If there are several, the first is the express
//! worker, which has the flows with little traffic.
//!
//! A worker sleeps in `poll` until the TAP, the underlay or its waker is ready. It then drains both
//! directions in turn, with a limited number of reads each, so that neither starves the other. When
//! both are empty, it sleeps again. There is no async code.

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

mod conversations;
mod inheritance;
mod keys;
mod links;
mod moderation;
mod probes;
mod schedule;
mod sinks;
mod spare_ports;
mod spin;
mod steering;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use fastpath::{
    BatchContext, Counters, DropReason, Forwarding, LinkTotals, MacEntry, MacTable, OwnAddress,
    OwnerMap, Port, TrainLimits, VnetHdr,
};
use hostnet::netlink::Netlink;
use hostnet::poll::Waker;
use hostnet::schedule::Schedule;
use hostnet::tap::{Offloads, Tap, TapCapabilities, TapOptions, TapQueue};
use hostnet::udp::{UdpOptions, UdpSocket};
use mesh::noise::HandshakeFilter;
use tokio::sync::{Notify, mpsc};
use wire::kernel_probe::KernelProbe;
use wire::membership::Groups;
use wire::sleeve::Lane;
use wire::{Link, LinkKey, Mac, PeerId, Vni};

use conversations::{Conversations, EXPRESS};
pub use inheritance::Opened;
use keys::Sealers;
pub use keys::{QUEUE as SEAL_QUEUE, SealEvent, SealHandle};
use links::Links;
pub use probes::{ProbeArrival, ProbeSendError, Prober, QUEUE as PROBE_QUEUE};
pub use schedule::WORKER_NICE;
use sinks::Sockets;
use spare_ports::SparePorts;
use spin::FreeCore;
use worker::Worker;

/// Configuration of the data path.
#[derive(Debug, Clone)]
pub struct DatapathConfig {
    /// The TAP's name.
    pub tap: String,
    /// Number of workers, each with a TAP queue. Several get the express worker in addition.
    pub queues: usize,
    /// Address and UDP port that receive VXLAN. VXLAN is sent from the same address, with ports
    /// chosen by the kernel.
    pub listen: SocketAddr,
    /// Address and UDP port that receive and send sleeve.
    pub sleeve: SocketAddr,
    /// ID of this node.
    pub me: PeerId,
    /// Public key of this node.
    pub public: [u8; 32],
    /// The VXLAN network identifier.
    pub vni: Vni,
    /// How long a MAC is remembered after it was last seen.
    pub mac_age: Duration,
    /// Whether encryption is required, except where a link trusts the peer's address.
    pub sealed: bool,
    /// Whether to encrypt for peers that require it, although this node does not.
    pub seals_on_demand: bool,
    /// Whether to use the kernel's offloads.
    pub offloads: bool,
    /// How long a worker may busy-poll after it had work. Zero: it sleeps at once.
    pub spin: Duration,
    /// Nice value of the workers. `None`: that of the calling thread.
    pub worker_nice: Option<i8>,
    /// Whether to pin each worker to a CPU.
    pub pin_workers: bool,
}

/// Capacity of the MAC table: 4 MB with 64 bytes per entry.
const MAC_CAPACITY: usize = 65_536;
/// Capacity of the queue for IGMP and MLD messages. More are dropped and counted. A hundred pods
/// answer a query within two seconds, with one or two messages each.
pub const GROUP_MESSAGE_QUEUE: usize = 512;
/// Number of sending sockets per worker. Their source ports spread flows over ECMP paths and
/// receive queues. With more sockets, small packets of many flows would share fewer trains.
const SOCKETS: usize = 4;
/// Largest receive buffer in bytes: 50 ms at 10 Gbit/s, longer than a worker loses its CPU on a busy
/// node.
const MAX_RECEIVE_BUFFER: usize = 64 << 20;
/// Receive buffer of a spare port in bytes. Few links use one, and only for a while.
const SPARE_RECEIVE_BUFFER: usize = 1 << 20;
/// Send buffer in bytes. Datagrams count until they leave the card, so it has to be larger than a
/// card's queue: otherwise one slow card would stop the traffic to all peers.
const SEND_BUFFER: usize = 64 << 20;

/// The running data path.
#[derive(Debug)]
pub struct Datapath {
    /// The TAP's name.
    tap: String,
    shared: Arc<Shared>,
    links: Links,
    /// The workers' TAP queues, also used to send frames to pods.
    queues: Arc<[TapQueue]>,
    prober: Prober,
    capabilities: Vec<String>,
    /// The kernel's flags for the TAP's offloads.
    tap_flags: u32,
    /// Each worker's sockets for VXLAN and sleeve.
    receiving: Vec<[Arc<UdpSocket>; 2]>,
    links_changed: Arc<Notify>,
    workers: Vec<Running>,
    /// The workers until they run, each with its CPU.
    idle: Vec<(Worker, Option<usize>)>,
    schedule: Option<Schedule>,
}

/// State shared by the workers and the control plane.
#[derive(Debug)]
struct Shared {
    forwarding: ArcSwap<Forwarding>,
    macs: MacTable,
    spare_ports: SparePorts,
    stop: AtomicBool,
    /// Whether `UDP_SEGMENT` is used. Cleared by the first worker for which it fails.
    use_segmentation: AtomicBool,
    conversations: Conversations,
    /// As in [`DatapathConfig`].
    spin: Duration,
    free_core: FreeCore,
    /// New keys have arrived, and frames may wait for them.
    resume: AtomicBool,
    /// The peers of these keys.
    keyed: Mutex<BTreeSet<PeerId>>,
    /// Whether the next frame notifies `activity`.
    awaits_frames: AtomicBool,
    activity: Arc<Notify>,
    started: Instant,
}

impl Shared {
    /// Seconds since the start, the clock of the MAC table.
    #[expect(clippy::cast_possible_truncation, reason = "wraps after 136 years")]
    fn now(&self) -> u32 {
        self.started.elapsed().as_secs() as u32
    }

    /// The context of a batch that begins now.
    fn batch<'a>(&'a self, forwarding: &'a Forwarding, counters: &'a Counters) -> BatchContext<'a> {
        BatchContext {
            forwarding,
            macs: &self.macs,
            counters,
            now: self.now(),
        }
    }
}

/// A worker's thread and its shared state.
#[derive(Debug)]
struct Running {
    thread: Option<JoinHandle<()>>,
    waker: Arc<Waker>,
    counters: Arc<Counters>,
    /// Time of the last loop iteration, in seconds.
    tick: Arc<AtomicU32>,
}

impl Datapath {
    /// Opens the TAP and the sockets in the network namespace of the calling thread, unless the last
    /// router has. A new TAP is down and not in a bridge yet. Received probes, key events, and IGMP
    /// and MLD messages go into the queues, once [`run`](Self::run) has started the workers.
    ///
    /// # Errors
    /// If the TAP cannot be created or a port is in use. The text has the remedy.
    pub fn open(
        config: &DatapathConfig,
        opened: Option<Opened>,
        probes: &mpsc::Sender<ProbeArrival>,
        kernel_probes: &mpsc::Sender<(IpAddr, KernelProbe)>,
        seals: &mpsc::Sender<SealEvent>,
        group_messages: &mpsc::Sender<Vec<u8>>,
    ) -> anyhow::Result<Self> {
        let (mut tap, sockets) = match opened {
            Some(opened) => opened.adopt(&config.tap)?,
            None => (open_tap(config)?, Vec::new()),
        };
        let mut inherited = sockets.into_iter();
        let tap_capabilities = tap.capabilities();
        let has_keys = config.sealed || config.seals_on_demand;
        let sealers = has_keys.then(Arc::<Sealers>::default);
        let links = Links::new(config.vni, config.me, sealers.clone(), config.sealed);
        let forwarding = links.initial();
        let started = Instant::now();
        let spin = spin::granted(config.spin);
        let schedule = config.worker_nice.and_then(schedule::granted);
        let shared = Arc::new(Shared {
            forwarding: ArcSwap::from_pointee(forwarding),
            macs: MacTable::new(MAC_CAPACITY),
            spare_ports: spare_ports(config)?,
            stop: AtomicBool::new(false),
            use_segmentation: AtomicBool::new(config.offloads),
            resume: AtomicBool::new(false),
            keyed: Mutex::default(),
            awaits_frames: AtomicBool::new(false),
            activity: Arc::default(),
            conversations: Conversations::new(tap_capabilities.queues),
            spin,
            free_core: FreeCore::new(started),
            started,
        });

        let processors = match config.pin_workers {
            true => hostnet::affinity::allowed().context("read the CPU affinity")?,
            false => Vec::new(),
        };
        let mut capabilities = labels(tap_capabilities);
        capabilities.extend((!processors.is_empty()).then(|| "pinned".to_owned()));
        capabilities.extend((!spin.is_zero()).then(|| "spin".to_owned()));
        capabilities.extend(schedule.map(|schedule| format!("nice={}", schedule.nice)));
        let (mut workers, mut prober) = (Vec::new(), None);
        let (mut idle, mut receiving, mut lane_ports) = (Vec::new(), Vec::new(), Vec::new());
        let filter = Arc::new(HandshakeFilter::new(&config.public));
        let queues: Arc<[TapQueue]> = tap.take_queues().into();
        for own in 0..queues.len() {
            let is_express = own == EXPRESS && queues.len() > 1;
            let mut sockets = open_sockets(config, is_express, inherited.next())?;
            // Workers that share a lane share its port.
            if let Some(first @ 1..) = own.checked_sub(Lane::BULK_LANES.into()) {
                sockets.spread[0] = Arc::clone(&lane_ports[first]);
            }
            lane_ports.push(Arc::clone(&sockets.spread[0]));
            receiving.push([&sockets.vxlan, &sockets.sleeve].map(Arc::clone));
            if own == 0 {
                let (tx, rx) = (sockets.spread[0].capabilities(), &sockets.vxlan);
                shared
                    .use_segmentation
                    .store(config.offloads && tx.gso, Relaxed);
                capabilities.extend((config.offloads && tx.gso).then(|| "udp-gso".to_owned()));
                capabilities.extend(rx.capabilities().gro.then(|| "udp-gro".to_owned()));
            }
            prober.get_or_insert_with(|| Prober {
                vni: config.vni,
                me: config.me,
                shared: Arc::clone(&shared),
                vxlan: Arc::clone(&sockets.spread[0]),
                sleeve: Arc::clone(&sockets.sleeve),
                sealers: sealers.clone(),
            });
            let waker = Arc::new(Waker::new().context("create a worker's event descriptor")?);
            let counters = Arc::new(Counters::default());
            let tick = Arc::new(AtomicU32::new(0));
            let worker = Worker::new(
                worker::Parts {
                    queues: Arc::clone(&queues),
                    own,
                    sockets,
                    probes: probes.clone(),
                    kernel_probes: kernel_probes.clone(),
                    seals: seals.clone(),
                    sealers: sealers.clone(),
                    filter: Arc::clone(&filter),
                    group_messages: group_messages.clone(),
                    waker: Arc::clone(&waker),
                },
                Arc::clone(&shared),
                Arc::clone(&counters),
                Arc::clone(&tick),
                tap_capabilities,
                TrainLimits::default(),
            );
            // If there are more workers than CPUs, some share one.
            let cpu = processors.get(own % processors.len().max(1)).copied();
            idle.push((worker, cpu));
            workers.push(Running {
                thread: None,
                waker,
                counters,
                tick,
            });
        }
        let prober = prober.context("the TAP has no queue")?;
        if let Ok(bulk @ 1..) = u32::try_from(queues.len() - 1) {
            let programs = [steering::vxlan(bulk), steering::sleeve(bulk)];
            for (socket, mut program) in receiving[0].iter().zip(programs) {
                if let Err(error) = socket.steer(&mut program) {
                    tracing::warn!(%error, "steering failed, small flows may wait behind streams");
                }
            }
        }
        Ok(Self {
            tap: tap.name().to_owned(),
            shared,
            links,
            queues,
            prober,
            capabilities,
            tap_flags: tap.flags(),
            receiving,
            links_changed: Arc::default(),
            workers,
            idle,
            schedule,
        })
    }

    /// Starts the workers.
    ///
    /// # Errors
    /// The kernel refuses a thread.
    pub fn run(&mut self) -> anyhow::Result<()> {
        let schedule = self.schedule;
        for (own, (worker, cpu)) in self.idle.drain(..).enumerate() {
            let thread = std::thread::Builder::new()
                .name(format!("worker-{own}"))
                .spawn(move || {
                    if let Some(cpu) = cpu
                        && let Err(error) = hostnet::affinity::pin(cpu)
                    {
                        tracing::warn!(cpu, %error, "pinning a worker failed");
                    }
                    if let Some(schedule) = schedule
                        && let Err(error) = hostnet::schedule::batch(schedule)
                    {
                        tracing::warn!(?schedule, %error, "setting a worker's schedule failed");
                    }
                    worker.run();
                });
            self.workers[own].thread = Some(thread.context("start a worker thread")?);
        }
        Ok(())
    }

    /// Sets the bridge's addresses.
    pub fn set_own(&self, own: OwnAddress) {
        self.links.set_own(own, |forwarding| {
            self.shared.forwarding.store(Arc::new(forwarding))
        });
    }

    /// Sets the owners of addresses, to which address queries are sent.
    pub fn set_owners(&self, owners: Arc<OwnerMap>) {
        self.links.set_owners(owners, |forwarding| {
            self.shared.forwarding.store(Arc::new(forwarding));
        });
    }

    /// Sets the multicast groups of peers. `None` stands for this node's pods.
    pub fn set_groups(&self, wanted: impl IntoIterator<Item = (Option<PeerId>, Groups)>) {
        self.links.set_groups(wanted, |forwarding| {
            self.shared.forwarding.store(Arc::new(forwarding));
        });
    }

    /// Sends a frame to this node's pods.
    ///
    /// # Errors
    /// If the TAP rejects the frame because it is down or the kernel has no memory.
    pub fn send_to_pods(&self, frame: &[u8]) -> std::io::Result<()> {
        let header = VnetHdr::PLAIN.bytes();
        let parts = [IoSlice::new(&header), IoSlice::new(frame)];
        match self.queues.first() {
            Some(queue) => queue.write_vectored(&parts).map(drop),
            None => Ok(()),
        }
    }

    /// Replaces the links. MACs behind removed links are forgotten.
    pub fn set_links<'a>(&self, links: impl IntoIterator<Item = &'a Link>) {
        let macs = &self.shared.macs;
        self.links
            .replace(links, macs, |new| self.publish_links(new));
    }

    /// The number of links.
    pub fn link_count(&self) -> usize {
        self.shared.forwarding.load().flood().len()
    }

    fn publish_links(&self, forwarding: Forwarding) {
        self.shared.forwarding.store(Arc::new(forwarding));
        self.links_changed.notify_one();
    }

    /// Replaces the links to peers' VXLAN devices. Frames for such a peer take this link, also
    /// while the peer has no other one.
    pub fn set_kernel_links(&self, links: &[Link]) {
        let macs = &self.shared.macs;
        self.links
            .replace_kernel(links, macs, |new| self.publish_links(new));
    }

    /// Records where the kernel has seen MACs whose frames do not pass the workers. `None`: behind
    /// an unknown peer.
    pub fn learn(&self, seen: impl IntoIterator<Item = (Mac, Option<PeerId>)>) {
        let (forwarding, now) = (self.shared.forwarding.load(), self.shared.now());
        for (mac, peer) in seen {
            match peer.and_then(|peer| forwarding.peer(peer)) {
                Some(slot) => _ = self.shared.macs.learn(mac, Port::Link(slot), now),
                None => self.shared.macs.remove(mac),
            }
        }
    }

    /// See [`fastpath::Resolver::observe_delivered`].
    pub fn observe_delivered(&self, frame: &[u8]) {
        let forwarding = self.shared.forwarding.load();
        forwarding.resolver().observe_delivered(frame);
    }

    /// The interface for the session layer. `None` without encryption.
    pub fn seals(&self) -> Option<SealHandle> {
        Some(SealHandle {
            sealers: self.prober.sealers.clone()?,
            shared: Arc::clone(&self.shared),
            prober: self.prober.clone(),
            waker: Arc::clone(&self.workers.first()?.waker),
        })
    }

    /// The sender for probes, which uses the same sockets as frames.
    pub fn prober(&self) -> Prober {
        self.prober.clone()
    }

    /// Removes MACs that have not been seen for `age`. Call this every few seconds.
    #[expect(clippy::cast_possible_truncation, reason = "wraps after 136 years")]
    pub fn expire_macs(&self, age: Duration) {
        self.shared
            .macs
            .expire(self.shared.now(), age.as_secs() as u32);
    }

    /// The traffic of each link.
    pub fn links(&self) -> Vec<(Link, LinkTotals)> {
        let mut all = Vec::with_capacity(self.link_count());
        self.visit_links(|link, totals| all.push((link.clone(), totals)));
        all
    }

    /// Like [`Self::links`], without copies. `visit` runs under a lock, and must not call `self`.
    pub fn visit_links(&self, visit: impl FnMut(&Link, LinkTotals)) {
        self.links.visit(visit);
    }

    /// Returns a signal for the next frame, or the end of a worker.
    pub fn await_frames(&self) -> Arc<Notify> {
        self.shared.awaits_frames.store(true, Relaxed);
        Arc::clone(&self.shared.activity)
    }

    /// The traffic of links that are gone.
    pub fn gone_links(&self) -> BTreeMap<LinkKey, LinkTotals> {
        self.links.gone()
    }

    /// The learned MACs, each with its link. None: it is on this node.
    pub fn macs(&self) -> Vec<(MacEntry, Option<LinkKey>)> {
        let entries = self.shared.macs.entries(self.shared.now()).into_iter();
        let keys = self.links.keys();
        let link = |entry: &MacEntry| match entry.port {
            Port::Local => None,
            Port::Link(slot) => keys.get(&slot).copied(),
        };
        entries.map(|entry| (entry, link(&entry))).collect()
    }

    /// All counters, summed over the workers. The names of drop counters start with `drop_`.
    pub fn counters(&self) -> BTreeMap<String, u64> {
        let mut sums = BTreeMap::new();
        for worker in &self.workers {
            worker.counters.each(|name, reason, value| {
                let name = if reason.is_some() {
                    format!("drop_{name}")
                } else {
                    name.to_owned()
                };
                *sums.entry(name).or_insert(0) += value;
            });
        }
        sums.insert(
            format!("drop_{}", DropReason::TapQueueFull.label()),
            self.tap_dropped(),
        );
        if let Some(sealers) = &self.prober.sealers {
            let waited = format!("drop_{}", DropReason::SealNoKey.label());
            *sums.entry(waited).or_insert(0) += sealers.dropped_waiting();
        }
        sums.insert("mac_table_refused".to_owned(), self.shared.macs.refused());
        sums.insert("mac_moves".to_owned(), self.shared.macs.moved());
        sums
    }

    /// Number of frames that the kernel dropped because the TAP's queue was full.
    fn tap_dropped(&self) -> u64 {
        let stats = |netlink: &mut Netlink| Ok(netlink.link(&self.tap)?.map(|link| link.stats));
        match Netlink::open().and_then(|mut netlink| stats(&mut netlink)) {
            Ok(stats) => stats.map_or(0, |stats| stats.tx_dropped),
            Err(error) => {
                tracing::debug!(%error, "reading the TAP's counters failed");
                0
            }
        }
    }

    /// Kernel features in use: `vnet-hdr`, `csum`, `tso4`, `tso6`, `tso-ecn`, `uso`, `udp-gso`,
    /// `udp-gro`. Also `pinned`, `spin` and `nice=N` if enabled.
    pub fn capabilities(&self) -> Vec<String> {
        let use_segmentation = self.shared.use_segmentation.load(Relaxed);
        self.capabilities
            .iter()
            .filter(|c| use_segmentation || *c != "udp-gso")
            .cloned()
            .collect()
    }

    /// Number of workers, without the express worker.
    pub fn queues(&self) -> usize {
        self.workers.len() - usize::from(self.shared.conversations.is_needed())
    }

    /// Time since the last loop iteration of the slowest worker that has work. Normally at most a
    /// second.
    pub fn stalled_for(&self) -> Duration {
        let now = self.shared.now();
        let oldest = self
            .workers
            .iter()
            .map(|worker| worker.tick.load(Relaxed))
            .min();
        let dead = self
            .workers
            .iter()
            .any(|worker| worker.thread.as_ref().is_some_and(JoinHandle::is_finished));
        if dead {
            return Duration::MAX;
        }
        Duration::from_secs(u64::from(now.saturating_sub(oldest.unwrap_or(now))))
    }
}

impl Drop for Datapath {
    /// Stops the workers and closes all descriptors. The TAP is deleted with its last queue.
    fn drop(&mut self) {
        self.shared.stop.store(true, Relaxed);
        for worker in &self.workers {
            worker.waker.wake();
        }
        for thread in self.workers.drain(..).filter_map(|worker| worker.thread) {
            if thread.join().is_err() {
                tracing::error!("worker panicked");
            }
        }
    }
}

fn open_tap(config: &DatapathConfig) -> anyhow::Result<Tap> {
    hostnet::udp::assert_port_free(config.listen)?;
    hostnet::udp::assert_port_free(config.sleeve)?;
    Ok(Tap::open(&TapOptions {
        name: &config.tap,
        queues: worker_count(config.queues),
        vnet_hdr: true,
        offloads: if config.offloads {
            Offloads::ALL
        } else {
            Offloads::NONE
        },
    })?)
}

/// Several queues get a further worker for light flows.
fn worker_count(queues: usize) -> usize {
    queues + usize::from(queues > 1)
}

/// All receive buffers together hold at most 1/16 of the memory. From 3/32 on, the kernel rations
/// the UDP of all programs (`udp_init`, net/ipv4/udp.c).
fn receive_buffer(memory: u64, workers: usize) -> usize {
    let all = usize::try_from(memory / 16).unwrap_or(usize::MAX);
    // A worker has two receiving sockets, and the kernel doubles each size.
    (all / (4 * workers)).min(MAX_RECEIVE_BUFFER)
}

fn open_sockets(
    config: &DatapathConfig,
    is_express: bool,
    bound: Option<[OwnedFd; 2]>,
) -> anyhow::Result<Sockets> {
    let memory = hostnet::memory::total().context("read the size of the memory")?;
    let receives = |bind| UdpOptions {
        bind,
        reuse_port: true,
        recv_buffer: receive_buffer(memory, worker_count(config.queues)),
        send_buffer: 0,
        gro: config.offloads,
        dont_fragment: true,
        only_v6: false,
        // Errors would wake a socket that is polled for received data.
        report_errors: false,
    };
    let sends = UdpOptions {
        bind: SocketAddr::new(config.listen.ip(), 0),
        reuse_port: false,
        recv_buffer: 0,
        send_buffer: SEND_BUFFER,
        gro: false,
        report_errors: true,
        ..receives(config.listen)
    };
    let spread = (0..SOCKETS).map(|_| steering::bind_sender(&sends, is_express).map(Arc::new));
    let mut bound = bound.into_iter().flatten();
    let mut open = |options| match bound.next() {
        Some(socket) => UdpSocket::adopt(socket, &options).map(Arc::new),
        None => UdpSocket::bind(&options).map(Arc::new),
    };
    let sockets = Sockets {
        vxlan: open(receives(config.listen))?,
        spread: spread.collect::<anyhow::Result<_>>()?,
        sleeve: open(UdpOptions {
            send_buffer: SEND_BUFFER,
            ..receives(config.sleeve)
        })?,
        // No lane, because an inherited socket has the last router's TTL.
        ttl_of: u8::MAX.into(),
    };
    sockets
        .sleeve
        .report_destinations()
        .context("enable IP_PKTINFO")?;
    Ok(sockets)
}

fn spare_ports(config: &DatapathConfig) -> anyhow::Result<SparePorts> {
    let options = UdpOptions {
        recv_buffer: SPARE_RECEIVE_BUFFER,
        send_buffer: SEND_BUFFER,
        gro: config.offloads,
        dont_fragment: true,
        ..UdpOptions::new(SocketAddr::new(config.sleeve.ip(), 0))
    };
    SparePorts::new(options).context("create an epoll descriptor")
}

/// Names of the TAP features that the kernel supports.
fn labels(tap: TapCapabilities) -> Vec<String> {
    let granted = [
        (tap.vnet_hdr, "vnet-hdr"),
        (tap.csum, "csum"),
        (tap.tso4, "tso4"),
        (tap.tso6, "tso6"),
        (tap.tso_ecn, "tso-ecn"),
        (tap.uso, "uso"),
    ];
    granted
        .into_iter()
        .filter(|(granted, _)| *granted)
        .map(|(_, name)| name.to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_receive_buffers_leave_udp_memory_for_other_programs() {
        for workers in (1..=64).map(worker_count) {
            for memory in (28..40).map(|bits| 1_u64 << bits) {
                let held = 2 * workers * 2 * receive_buffer(memory, workers);
                assert!((held as u64) < memory * 3 / 32, "{memory} {workers}");
            }
        }
        assert_eq!(receive_buffer(16 << 30, 3), MAX_RECEIVE_BUFFER);
    }
}
