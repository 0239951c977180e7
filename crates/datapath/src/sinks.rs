//! The engine's outputs: sends trains through UDP sockets and writes frames to the TAP.

use std::io::{self, ErrorKind, IoSlice};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};
use std::time::{Duration, Instant};

use arrayvec::ArrayVec;
use fastpath::{
    Counters, DropReason, Forwarding, FrameSink, MAX_PARTS, SourcePort, Train, TrainSink, VnetHdr,
};
use hostnet::errors::ResultExt as _;
use hostnet::poll::{PollFd, PollFlags};
use hostnet::tap::TapQueue;
use hostnet::udp::UdpSocket;
use nix::errno::Errno;
use tokio::sync::mpsc;
use wire::sleeve::Lane;
use wire::{Encapsulation, LocalEnd, PeerId, flow};

use super::Shared;
use super::conversations::{Conversations, Window};
use super::keys::SealEvent;
use super::spare_ports::SparePorts;

/// A worker's sockets.
#[derive(Debug)]
pub(super) struct Sockets {
    /// Receives VXLAN.
    pub(super) vxlan: Arc<UdpSocket>,
    /// Send VXLAN, each from its own port. The first also sends the worker's lane.
    pub(super) spread: Vec<Arc<UdpSocket>>,
    /// Sends and receives sleeve.
    pub(super) sleeve: Arc<UdpSocket>,
    /// The lane for which its TTL is set.
    pub(super) ttl_of: AtomicU8,
}

/// The TTL of a lane is this plus its number.
const TTL: u8 = 64;

impl Sockets {
    /// The sleeve socket, with the TTL of a lane. Otherwise the peer's GRO would merge datagrams of
    /// several lanes, and one worker would get them all.
    fn sleeve_for(&self, lane: Lane) -> &UdpSocket {
        if self.ttl_of.load(Relaxed) != lane.0 {
            self.ttl_of.store(lane.0, Relaxed);
            let ttl = (lane != Lane::NONE).then_some(TTL + lane.0);
            if let Err(error) = self.sleeve.set_hop_limit(ttl) {
                tracing::debug!(%error, "setting the TTL failed");
            }
        }
        &self.sleeve
    }
}

/// Sends the trains of one batch.
#[derive(Debug)]
pub(super) struct Underlay<'a> {
    sockets: &'a Sockets,
    spare_ports: &'a SparePorts,
    forwarding: &'a Forwarding,
    counters: &'a Counters,
    seals: &'a mpsc::Sender<SealEvent>,
    /// Whether `UDP_SEGMENT` is used.
    use_segmentation: &'a AtomicBool,
    /// Remaining time that this batch may wait for space in the send buffers.
    patience: Duration,
    now: u32,
}

/// Maximum wait per batch for space in the send buffers. Without a wait, short bursts would be lost
/// that the device drains within microseconds. A longer wait would delay received frames.
const PATIENCE: Duration = Duration::from_millis(2);

impl<'a> Underlay<'a> {
    pub(super) fn new(
        sockets: &'a Sockets,
        forwarding: &'a Forwarding,
        counters: &'a Counters,
        seals: &'a mpsc::Sender<SealEvent>,
        shared: &'a Shared,
    ) -> Self {
        Self {
            sockets,
            forwarding,
            counters,
            seals,
            spare_ports: &shared.spare_ports,
            use_segmentation: &shared.use_segmentation,
            patience: PATIENCE,
            now: shared.now(),
        }
    }

    /// This node's end of a train's path.
    fn local_end(&self, train: &Train<'_>) -> LocalEnd {
        match (train.encapsulation, self.forwarding.link(train.slot)) {
            (Encapsulation::Sleeve, Some(entry)) => entry.link.local,
            _ => LocalEnd::default(),
        }
    }

    /// The socket for a train from this address, unless it needs a spare port.
    fn socket(&self, train: &Train<'_>, source: Option<IpAddr>) -> &'a UdpSocket {
        let (sockets, spread) = (self.sockets, &self.sockets.spread);
        if train.encapsulation == Encapsulation::Vxlan {
            return &spread[train.socket % spread.len()];
        }
        let SourcePort { own, check } = SourcePort::of(train, self.forwarding, self.now);
        if let Some(check) = check {
            spread[0]
                .send_train_retrying(source, train.endpoint, &check, 0)
                .ignore("an error is a check that fails");
        }
        match own {
            true => &spread[0],
            false => sockets.sleeve_for(Lane::of(train.bytes)),
        }
    }
}

impl TrainSink for Underlay<'_> {
    fn want(&mut self, peer: PeerId) {
        if self.seals.try_send(SealEvent::Want(peer)).is_err() {
            self.counters.drop(DropReason::HandshakeQueueFull, 1);
        }
    }

    fn send(&mut self, train: Train<'_>) {
        let sent = if train.count > 1 && self.use_segmentation.load(Relaxed) {
            match self.send_with_patience(&train, train.bytes, train.segment_len) {
                // `UDP_SEGMENT` may be unsupported, or a datagram too long. Sending them
                // individually tells which.
                Err(error) if may_be_caused_by_segmentation(&error) => {
                    self.one_by_one(&train, Some(&error))
                }
                Err(error) => {
                    self.refused(&train, &error, train.count);
                    0
                }
                Ok(()) => {
                    self.counters.sent_trains(1);
                    train.count
                }
            }
        } else {
            self.one_by_one(&train, None)
        };
        self.counters.sent_datagrams(sent as u64);
    }
}

impl Underlay<'_> {
    /// Sends each datagram with its own system call. Returns the number sent.
    fn one_by_one(&mut self, train: &Train<'_>, refused: Option<&io::Error>) -> usize {
        let mut sent = 0;
        for (number, datagram) in train.bytes.chunks(train.segment_len).enumerate() {
            match self.send_with_patience(train, datagram, 0) {
                Ok(()) => {
                    // A single datagram of this length was accepted, so the failure was due to
                    // `UDP_SEGMENT`.
                    if let (0, Some(error)) = (number, refused)
                        && error.raw_os_error() != Some(Errno::EMSGSIZE as i32)
                        && self.use_segmentation.swap(false, Relaxed)
                    {
                        tracing::warn!(
                            %error, "UDP_SEGMENT failed, sending datagrams individually"
                        );
                    }
                    sent += 1;
                }
                Err(error) => self.refused(train, &error, 1),
            }
        }
        self.counters.sent_trains(sent as u64);
        sent
    }

    fn refused(&self, train: &Train<'_>, error: &io::Error, datagrams: usize) {
        let reason = reason(error);
        self.counters.drop(reason, datagrams as u64);
        if reason == DropReason::UnderlayTooBig
            && let Some(link) = self.forwarding.link(train.slot)
        {
            link.counters.too_big(datagrams as u64);
        }
    }

    fn send_with_patience(
        &mut self,
        train: &Train<'_>,
        bytes: &[u8],
        segment_len: usize,
    ) -> io::Result<()> {
        let local = self.local_end(train);
        let socket = match local.spare_port {
            Some(number) => self.spare_ports.socket_to(number, train.endpoint)?,
            None => self.socket(train, local.address),
        };
        let segment_len = u16::try_from(segment_len).unwrap_or(0);
        let send = || socket.send_train_retrying(local.address, train.endpoint, bytes, segment_len);
        match send() {
            Err(error) if error.kind() == ErrorKind::WouldBlock && !self.patience.is_zero() => {
                let began = Instant::now();
                let mut room = [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)];
                hostnet::poll::poll(&mut room, Some(self.patience))?;
                self.patience = self.patience.saturating_sub(began.elapsed());
                send()
            }
            result => result,
        }
    }
}

/// EIO: the device does not support checksum offload (before Linux 6.11). EINVAL: no `UDP_SEGMENT`,
/// or a segment longer than the path MTU (before Linux 6.13, EMSGSIZE since then).
fn may_be_caused_by_segmentation(error: &io::Error) -> bool {
    [
        Errno::EIO,
        Errno::EINVAL,
        Errno::ENOPROTOOPT,
        Errno::EMSGSIZE,
    ]
    .iter()
    .any(|errno| error.raw_os_error() == Some(*errno as i32))
}

fn reason(error: &io::Error) -> DropReason {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EAGAIN | Errno::ENOBUFS | Errno::ENOMEM) => DropReason::UnderlayBusy,
        Some(Errno::EMSGSIZE) => DropReason::UnderlayTooBig,
        _ => DropReason::UnderlayError,
    }
}

/// Writes frames to the TAP. The flow determines the queue, whichever worker received the frame
/// (see [`Conversations`]).
#[derive(Debug)]
pub(super) struct TapWriter<'a> {
    queues: &'a [TapQueue],
    conversations: &'a Conversations,
    window: Window,
    counters: &'a Counters,
    /// Whether the TAP rejected a coalesced frame as invalid.
    pub(super) rejected_coalesced: bool,
}

impl<'a> TapWriter<'a> {
    pub(super) fn new(queues: &'a [TapQueue], shared: &'a Shared, counters: &'a Counters) -> Self {
        Self {
            queues,
            conversations: &shared.conversations,
            window: Window::at(shared.started.elapsed()),
            counters,
            rejected_coalesced: false,
        }
    }

    /// Counts a frame that was read from the queue `own`, and moves its flow if necessary.
    pub(super) fn was_read(&self, frame: &[u8], own: usize) {
        /// Enough for the headers that the kernel's flow hash reads.
        const HEADERS: usize = 128;
        const MACS: usize = 12;
        if !self.conversations.is_needed() {
            return;
        }
        let hash = flow::symmetric(frame);
        if let Some(queue) = self.conversations.read(hash, frame.len(), own, self.window)
            && let Some(rest) = frame.get(MACS..frame.len().min(HEADERS))
        {
            // The TAP learns the flow from this frame. The bridge drops it for its MAC addresses.
            let header = VnetHdr::PLAIN.bytes();
            let parts = [&header[..], &[0; MACS], rest];
            self.queues[queue]
                .write_vectored(&parts.map(IoSlice::new))
                .ignore("the flow stays in its queue, which only costs speed");
        }
    }

    fn write(&mut self, queue: &TapQueue, slices: &[IoSlice<'_>], coalesced: bool) {
        // EIO: the TAP is down. ENOBUFS or EAGAIN: the kernel has no memory. The frame is dropped.
        if let Err(error) = queue.write_vectored(slices) {
            self.rejected_coalesced |= coalesced && error.kind() == ErrorKind::InvalidInput;
            self.counters.drop(DropReason::TapRefused, 1);
        }
    }
}

impl FrameSink for TapWriter<'_> {
    fn deliver(&mut self, parts: &[&[u8]]) {
        let queue = match (self.queues, parts) {
            ([one], _) | ([one, ..], [] | [_]) => one,
            // The second part has all headers that the hash reads.
            (queues, [_, frame, ..]) => {
                let (hash, len) = (flow::symmetric(frame), parts.iter().map(|part| part.len()));
                &queues[self.conversations.write(hash, len.sum(), self.window)]
            }
            ([], _) => return,
        };
        let coalesced = parts
            .first()
            .and_then(|header| VnetHdr::parse(header))
            .is_some_and(|(header, _)| header.gso != fastpath::GsoType::None);
        if let [header, frame] = parts {
            self.write(
                queue,
                &[IoSlice::new(header), IoSlice::new(frame)],
                coalesced,
            );
            return;
        }
        let slices: ArrayVec<_, MAX_PARTS> = parts.iter().map(|part| IoSlice::new(part)).collect();
        self.write(queue, &slices, coalesced);
    }
}
