//! The path from the underlay to the TAP.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use wire::ethernet::{HEADER_LEN, VLAN_TAG_LEN};
use wire::kernel_probe::{self, KernelProbe};
use wire::probe::Probe;
use wire::vxlan::{self, VxlanError};
use wire::{Encapsulation, LocalEnd, PathEnds, PeerId, aggregate, probe, sleeve};

use crate::batch::{BatchContext, FrameSink};
use crate::coalesce::Coalescer;
use crate::counters::{Counters, DropReason, add};
use crate::forwarding::{Forwarding, Slot};
use crate::mac_table::{MacCache, MacTable, Port};
use crate::seal::Sealer;
use crate::train::{Train, TrainSink};
use crate::{oversized, relay, source_ports};

/// The result of one receive call: a datagram, or with `UDP_GRO` a run of equal ones.
#[derive(Debug)]
pub struct Datagram<'a> {
    /// The received bytes. Relayed datagrams are modified in place.
    pub bytes: &'a mut [u8],
    /// Length of each datagram except the last, which may be shorter. 0: there is only one.
    pub segment_len: usize,
    /// Address of the sender.
    pub source: SocketAddr,
    /// Where it has arrived.
    pub local: LocalEnd,
    /// The encapsulation of the receiving socket.
    pub encapsulation: Encapsulation,
}

/// Receives messages for the router.
pub trait ControlSink {
    /// Takes a probe, or drops and counts it.
    fn probe(&mut self, probe: Arrival<'_>);
    /// Takes a frame about the kernel's VXLAN device of the peer with this address, or drops and
    /// counts it.
    fn kernel_probe(&mut self, _source: IpAddr, _probe: KernelProbe) {}
    /// Takes a handshake message, or drops and counts it. The message and its sender are not
    /// authenticated. The default implementation ignores it.
    fn handshake(&mut self, _from: PeerId, _origin: PathEnds, _message: &[u8]) {}
    /// Takes an event about the keys of a peer.
    fn keys(&mut self, _peer: PeerId, _news: KeyEvent) {}
    /// The keys for a peer without a link. They are needed for its probes, which precede the link.
    fn sealer(&self, _peer: PeerId) -> Option<Arc<Sealer>> {
        None
    }
}

/// An event about the keys of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyEvent {
    /// The key of this epoch has opened its first datagram.
    Used(u16),
    /// A datagram was sealed with an unknown key.
    Lost,
}

/// A frame for the router.
#[derive(Debug, Clone, Copy)]
pub struct Arrival<'a> {
    /// Its encapsulation.
    pub encapsulation: Encapsulation,
    /// Address that it was received from: its origin, or the last relay.
    pub source: SocketAddr,
    /// Where it has arrived.
    pub local: LocalEnd,
    /// Whether it was relayed.
    pub relayed: bool,
    /// The inner frame.
    pub frame: &'a [u8],
}

/// The outputs of a batch.
#[derive(Debug)]
pub struct BatchOutputs<'a, Tap, Underlay, Control> {
    /// Frames for this node's pods.
    pub tap: &'a mut Tap,
    /// Relayed datagrams.
    pub underlay: &'a mut Underlay,
    /// Messages for the router.
    pub control: &'a mut Control,
}

/// The ingress side of one worker.
#[derive(Debug, Default)]
pub struct Ingress {
    cache: MacCache,
    takes: TapOffloads,
    /// Buffer for segments, used if the TAP does not accept super-frames.
    scratch: Vec<u8>,
}

/// The offloads that a TAP supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TapOffloads {
    /// Partial checksums. If unsupported, the engine completes them.
    pub csum: bool,
    /// TCP super-frames. If unsupported, each segment is written separately.
    pub tcp: bool,
    /// Coalesced UDP datagrams. If unsupported, each is written separately.
    pub udp: bool,
}

impl Ingress {
    /// Creates an engine for a TAP with these offloads.
    pub fn new(takes: TapOffloads) -> Self {
        Self {
            cache: MacCache::new(),
            takes,
            scratch: Vec::new(),
        }
    }

    /// Stops coalescing, because the TAP rejected a coalesced frame. Returns whether this is a
    /// change.
    pub fn stop_coalescing(&mut self) -> bool {
        let coalesced = self.takes.tcp || self.takes.udp;
        self.takes = TapOffloads {
            tcp: false,
            udp: false,
            ..self.takes
        };
        coalesced
    }

    /// Handles a batch of receives and delivers all its frames before returning.
    pub fn batch<'a>(
        &mut self,
        received: impl IntoIterator<Item = Datagram<'a>>,
        BatchContext {
            forwarding,
            macs,
            counters,
            now,
        }: BatchContext<'_>,
        out: &mut BatchOutputs<'_, impl FrameSink, impl TrainSink, impl ControlSink>,
    ) {
        self.cache.refresh(macs, now);
        let TapOffloads { csum, tcp, udp } = self.takes;
        let mut batch = Batch {
            cache: &mut self.cache,
            scratch: &mut self.scratch,
            coalescer: Coalescer::new(tcp, udp, csum),
            tcp,
            forwarding,
            macs,
            counters,
            now,
            tally: Tally::default(),
        };
        for mut run in received {
            if run.segment_len == 0 {
                run.segment_len = run.bytes.len().max(1);
            }
            match run.encapsulation {
                Encapsulation::Vxlan => batch.vxlan(run, out),
                Encapsulation::Sleeve => batch.sleeve(run, out),
            }
            batch.count();
        }
        batch.coalescer.flush(counters, out.tap);
    }
}

/// A batch in progress.
struct Batch<'b, 'a> {
    cache: &'b mut MacCache,
    scratch: &'b mut Vec<u8>,
    coalescer: Coalescer<'a>,
    /// Whether the TAP supports TCP super-frames.
    tcp: bool,
    forwarding: &'b Forwarding,
    macs: &'b MacTable,
    counters: &'b Counters,
    now: u32,
    tally: Tally,
}

/// Traffic received on one link and not counted yet.
#[derive(Debug, Default)]
struct Tally {
    slot: Slot,
    datagrams: u64,
    frames: u64,
    bytes: u64,
}

/// The content of a datagram.
#[derive(Debug, Clone, Copy)]
enum Content<'a> {
    /// A pod's frame, and the link that it was received on.
    Frame(Slot, &'a [u8]),
    /// A frame for the router.
    Probe(&'a [u8]),
    /// A peer's message about a source port.
    Port(PeerId, [u8; 2]),
    /// Nothing to deliver, as in an empty datagram that proves that the sender has the key.
    Nothing,
}

impl<'a> Batch<'_, 'a> {
    /// Handles a run of VXLAN datagrams.
    fn vxlan(
        &mut self,
        Datagram {
            bytes,
            segment_len,
            source,
            local,
            ..
        }: Datagram<'a>,
        out: &mut BatchOutputs<'_, impl FrameSink, impl TrainSink, impl ControlSink>,
    ) {
        let slot = self.forwarding.source(source.ip());
        // Longer frames are TCP super-frames that a kernel VXLAN peer left unsegmented. The bridge
        // allows a VLAN tag in addition to the MTU.
        let longest = slot
            .and_then(|slot| Some(&self.forwarding.link(slot)?.link))
            .filter(|link| link.encapsulation == Encapsulation::Vxlan)
            .map_or(usize::MAX, |link| {
                usize::from(link.mtu) + HEADER_LEN + VLAN_TAG_LEN
            });
        let bytes: &'a [u8] = bytes;
        if self.forwarding.is_sealed() && slot.is_none() {
            let datagrams = bytes.chunks(segment_len).len() as u64;
            return self.counters.drop(DropReason::PlainRefused, datagrams);
        }
        for datagram in bytes.chunks(segment_len) {
            let opened = vxlan_frame(datagram, self.forwarding).and_then(|frame| {
                if let Some(probe) = kernel_probe::parse(frame, self.forwarding.me()) {
                    if slot.is_some() {
                        out.control.kernel_probe(source.ip().to_canonical(), probe);
                    }
                    return Ok(Content::Nothing);
                }
                if let Some(probe) = router_frame(frame)? {
                    return Ok(Content::Probe(probe));
                }
                let slot = slot.ok_or(DropReason::UnknownSource)?;
                self.learn(frame, slot)?;
                Ok(Content::Frame(slot, frame))
            });
            let arrival = |frame| Arrival {
                encapsulation: Encapsulation::Vxlan,
                source,
                local,
                relayed: false,
                frame,
            };
            self.dispatch(opened, longest, arrival, out);
        }
    }

    /// Handles a run of sleeve datagrams. Those for this node are opened, the others are relayed as
    /// trains.
    fn sleeve(
        &mut self,
        Datagram {
            bytes,
            segment_len,
            source,
            local,
            ..
        }: Datagram<'a>,
        out: &mut BatchOutputs<'_, impl FrameSink, impl TrainSink, impl ControlSink>,
    ) {
        let known = self.forwarding.is_neighbour(source.ip());
        let mut rest = bytes;
        while !rest.is_empty() {
            let relayed = relay::leading(rest, segment_len, source, known, self.forwarding);
            if let Some(onward) = relayed {
                let (bytes, behind) = std::mem::take(&mut rest).split_at_mut(onward.bytes);
                rest = behind;
                match onward.verdict {
                    Ok(hop) => {
                        add(&self.counters.relayed_datagrams, onward.count as u64);
                        out.underlay.send(Train {
                            slot: hop.slot,
                            endpoint: hop.endpoint,
                            encapsulation: Encapsulation::Sleeve,
                            socket: 0,
                            segment_len,
                            count: onward.count,
                            bytes,
                        });
                    }
                    Err(reason) => self.counters.drop(reason, onward.count as u64),
                }
                continue;
            }
            let len = segment_len.min(rest.len());
            let (datagram, behind) = std::mem::take(&mut rest).split_at_mut(len);
            rest = behind;
            let Ok((header, _)) = sleeve::parse(datagram) else {
                self.counters.drop(DropReason::SleeveTruncated, 1);
                continue;
            };
            let relayed = header.hop_limit != sleeve::HOP_LIMIT;
            let opened = match header.kind {
                sleeve::Kind::SEALED => self.open_sealed(&header, datagram, out.control),
                sleeve::Kind::AGGREGATE => {
                    match self.unseal(&header, datagram, out.control) {
                        Ok((slot, frames)) => self.dispatch_all(slot, frames, out),
                        Err(reason) => self.counters.drop(reason, 1),
                    }
                    continue;
                }
                sleeve::Kind::HANDSHAKE => {
                    let message = &datagram[sleeve::HEADER_LEN..];
                    let origin = PathEnds {
                        local,
                        remote: source,
                    };
                    out.control.handshake(header.source, origin, message);
                    continue;
                }
                _ => self.open_plain(&header, &datagram[sleeve::HEADER_LEN..], known),
            };
            let arrival = |frame| Arrival {
                encapsulation: Encapsulation::Sleeve,
                source,
                local,
                relayed,
                frame,
            };
            self.dispatch(opened, usize::MAX, arrival, out);
        }
    }

    /// Opens a sealed datagram for this node. Returns the link to its sender, if any, and the
    /// plaintext. A valid tag authenticates the sender, whatever the source address.
    fn unseal(
        &mut self,
        header: &sleeve::Header,
        datagram: &'a mut [u8],
        control: &mut impl ControlSink,
    ) -> Result<(Option<Slot>, &'a [u8]), DropReason> {
        let slot = self.forwarding.peer(header.source);
        let link = slot.and_then(|slot| self.forwarding.link(slot));
        let unlinked;
        let sealer = match link {
            Some(link) => link.sealer.as_ref(),
            None => {
                unlinked = control.sealer(header.source);
                unlinked.as_ref()
            }
        };
        let sealer = sealer.ok_or(DropReason::SealNoSession)?;
        let opened = sealer.open(header.epoch, datagram).inspect_err(|reason| {
            if matches!(
                reason,
                DropReason::SealNoSession | DropReason::SealUnknownEpoch
            ) && sealer.may_report_missing_key(self.now)
            {
                control.keys(header.source, KeyEvent::Lost);
            }
        })?;
        if opened.first {
            control.keys(header.source, KeyEvent::Used(header.epoch));
        }
        Ok((slot, opened.frame))
    }

    /// Opens a sealed datagram with at most one frame.
    fn open_sealed(
        &mut self,
        header: &sleeve::Header,
        datagram: &'a mut [u8],
        control: &mut impl ControlSink,
    ) -> Result<Content<'a>, DropReason> {
        let (slot, frame) = self.unseal(header, datagram, control)?;
        if frame.is_empty() {
            return Ok(Content::Nothing);
        }
        if let Some(message) = source_ports::parse(frame) {
            return Ok(Content::Port(header.source, message));
        }
        if let Some(frame) = router_frame(frame)? {
            // A peer may only send probes in its own name.
            let forged = |probe: Probe| probe.source != header.source;
            if probe::parse(frame).is_ok_and(forged) {
                return Err(DropReason::PeerBadSource);
            }
            return Ok(Content::Probe(frame));
        }
        let slot = slot.ok_or(DropReason::SleeveUnknownPeer)?;
        self.learn(frame, slot)?;
        Ok(Content::Frame(slot, frame))
    }

    /// Opens a plain sleeve datagram for this node.
    fn open_plain(
        &mut self,
        header: &sleeve::Header,
        payload: &'a [u8],
        known: bool,
    ) -> Result<Content<'a>, DropReason> {
        let frame = match header.kind {
            sleeve::Kind::PLAIN if self.forwarding.is_sealed() => {
                return Err(DropReason::PlainRefused);
            }
            sleeve::Kind::PLAIN => payload,
            _ => return Err(DropReason::SleeveUnknownKind),
        };
        if let Some(probe) = router_frame(frame)? {
            return Ok(Content::Probe(probe));
        }
        if !known {
            return Err(DropReason::UnknownSource);
        }
        let slot = self
            .forwarding
            .peer(header.source)
            .ok_or(DropReason::SleeveUnknownPeer)?;
        self.learn(frame, slot)?;
        Ok(Content::Frame(slot, frame))
    }

    /// Delivers the frames of an aggregate. Frames for the router are never aggregated.
    fn dispatch_all(
        &mut self,
        slot: Option<Slot>,
        text: &'a [u8],
        out: &mut BatchOutputs<'_, impl FrameSink, impl TrainSink, impl ControlSink>,
    ) {
        add(&self.counters.rx_aggregates, 1);
        let Some(slot) = slot else {
            return self.counters.drop(DropReason::SleeveUnknownPeer, 1);
        };
        self.tally(slot);
        self.tally.datagrams += 1;
        for frame in aggregate::frames(text) {
            let taken = match frame {
                Err(_) => Err(DropReason::PeerBadAggregate),
                Ok(frame) => match router_frame(frame) {
                    Ok(None) => self.learn(frame, slot).map(|()| frame),
                    Ok(Some(_)) => Err(DropReason::LinkLocal),
                    Err(reason) => Err(reason),
                },
            };
            match taken {
                Ok(frame) => self.deliver(slot, frame, usize::MAX, out),
                Err(reason) => self.counters.drop(reason, 1),
            }
        }
    }

    /// Learns that the source MAC of a frame is behind a link.
    fn learn(&mut self, frame: &[u8], slot: Slot) -> Result<(), DropReason> {
        let src = wire::ethernet::src(frame).ok_or(DropReason::PeerRunt)?;
        if !src.is_unicast() {
            return Err(DropReason::PeerBadSource);
        }
        self.cache.learn(self.macs, src, Port::Link(slot), self.now);
        Ok(())
    }

    /// Delivers the content of a datagram. Longer frames than `longest` can be TCP super-frames
    /// that the sender left unsegmented.
    fn dispatch(
        &mut self,
        opened: Result<Content<'a>, DropReason>,
        longest: usize,
        arrival: impl FnOnce(&'a [u8]) -> Arrival<'a>,
        out: &mut BatchOutputs<'_, impl FrameSink, impl TrainSink, impl ControlSink>,
    ) {
        let (slot, frame) = match opened {
            Ok(Content::Frame(slot, frame)) => (slot, frame),
            Ok(Content::Probe(frame)) => {
                add(&self.counters.probes, 1);
                out.control.probe(arrival(frame));
                return;
            }
            Ok(Content::Port(peer, message)) => {
                source_ports::received(message, peer, self.forwarding, self.now, out.underlay);
                return;
            }
            Ok(Content::Nothing) => return,
            Err(reason) => {
                self.counters.drop(reason, 1);
                return;
            }
        };
        self.tally(slot);
        self.tally.datagrams += 1;
        self.deliver(slot, frame, longest, out);
    }

    /// Switches the pending counts to this link.
    fn tally(&mut self, slot: Slot) {
        if self.tally.slot != slot {
            self.count();
            self.tally.slot = slot;
        }
    }

    /// Delivers a pod's frame. See [`Self::dispatch`] for `longest`.
    fn deliver(
        &mut self,
        slot: Slot,
        frame: &'a [u8],
        longest: usize,
        out: &mut BatchOutputs<'_, impl FrameSink, impl TrainSink, impl ControlSink>,
    ) {
        self.tally.frames += 1;
        self.tally.bytes += frame.len() as u64;
        let forwarding = self.forwarding;
        forwarding
            .resolver()
            .observe(frame, slot, forwarding, self.now);
        // Only longer TCP frames can be unsegmented super-frames. Other frames go to the bridge as
        // they are, since its MTU may be larger than this link's.
        if frame.len() <= longest || !oversized::may_be(frame) {
            self.coalescer.push(frame, self.counters, out.tap);
            return;
        }
        // Earlier frames of the flow must be delivered first.
        self.coalescer.flush(self.counters, out.tap);
        let mtu = self
            .forwarding
            .link(slot)
            .map_or(u16::MAX, |entry| entry.link.mtu);
        let delivered =
            oversized::deliver(frame, mtu, self.tcp, self.scratch, self.counters, out.tap);
        if let Err(reason) = delivered {
            self.counters.drop(reason, 1);
        }
    }

    /// Adds the pending counts to the counters.
    fn count(&mut self) {
        let Tally {
            slot,
            datagrams,
            frames,
            bytes,
        } = std::mem::take(&mut self.tally);
        add(&self.counters.rx_datagrams, datagrams);
        if frames == 0 {
            return;
        }
        if let Some(link) = self.forwarding.link(slot) {
            link.counters.received(frames, bytes);
        }
    }
}

/// Extracts the frame from a VXLAN datagram, if it has our VNI.
fn vxlan_frame<'a>(datagram: &'a [u8], forwarding: &Forwarding) -> Result<&'a [u8], DropReason> {
    let (vni, frame) = vxlan::parse(datagram).map_err(|error| match error {
        VxlanError::Truncated(_) => DropReason::VxlanTruncated,
        VxlanError::NoVni(_) => DropReason::VxlanNoVni,
    })?;
    if vni != forwarding.vni() {
        return Err(DropReason::VxlanForeignVni);
    }
    Ok(frame)
}

/// Returns the frame if it is a probe for the router, and `None` if it is for the bridge. Other
/// link-local frames must not cross the overlay and are rejected.
fn router_frame(frame: &[u8]) -> Result<Option<&[u8]>, DropReason> {
    match wire::ethernet::dst(frame) {
        None => Err(DropReason::PeerRunt),
        Some(dst) if !dst.is_link_local() => Ok(None),
        Some(_) if probe::is_probe(frame) => Ok(Some(frame)),
        Some(_) => Err(DropReason::LinkLocal),
    }
}
