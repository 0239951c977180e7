//! Passes probes between the mesh and the underlay. Received probes go into a bounded queue. Probes
//! are sent from the same sockets as frames.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use fastpath::{Arrival, ControlSink, Counters, DropReason, KeyEvent, Sealer};
use hostnet::udp::UdpSocket;
use mesh::noise::{HandshakeFilter, Screened};
use nix::errno::Errno;
use tokio::sync::mpsc;
use wire::kernel_probe::KernelProbe;
use wire::{Encapsulation, LocalEnd, PathEnds, PeerId, Vni, sleeve, vxlan};

use super::Shared;
use super::keys::{QUEUE as SEAL_QUEUE, SealEvent, Sealers};

/// Capacity of the probe queue. More are dropped and counted. This covers the probes of hundreds of
/// peers in the second after a restart.
pub const QUEUE: usize = 512;

/// A received probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeArrival {
    /// Its encapsulation.
    pub encapsulation: Encapsulation,
    /// Address that it was received from: its origin, or the last relay.
    pub source: SocketAddr,
    /// Where it has arrived.
    pub local: LocalEnd,
    /// Whether it was relayed.
    pub relayed: bool,
    /// The inner frame. `wire::probe::is_probe` is true for it.
    pub frame: Vec<u8>,
}

/// The sink for messages to the router, for one batch.
#[derive(Debug)]
pub(super) struct ProbeQueue<'a> {
    pub(super) queue: &'a mpsc::Sender<ProbeArrival>,
    pub(super) kernel: &'a mpsc::Sender<(IpAddr, KernelProbe)>,
    pub(super) seals: &'a mpsc::Sender<SealEvent>,
    pub(super) sealers: Option<&'a Sealers>,
    pub(super) filter: &'a HandshakeFilter,
    pub(super) counters: &'a Counters,
}

impl ControlSink for ProbeQueue<'_> {
    fn probe(&mut self, probe: Arrival<'_>) {
        let arrival = ProbeArrival {
            encapsulation: probe.encapsulation,
            source: probe.source,
            local: probe.local,
            relayed: probe.relayed,
            frame: probe.frame.to_vec(),
        };
        if self.queue.try_send(arrival).is_err() {
            self.counters.drop(DropReason::ProbeQueueFull, 1);
        }
    }

    fn kernel_probe(&mut self, source: IpAddr, probe: KernelProbe) {
        if self.kernel.try_send((source, probe)).is_err() {
            self.counters.drop(DropReason::ProbeQueueFull, 1);
        }
    }

    fn handshake(&mut self, from: PeerId, origin: PathEnds, message: &[u8]) {
        // Anyone can send handshakes. The last quarter of the queue is reserved for key events, and
        // messages that cannot be verified get at most one quarter.
        let left = match self.filter.screen(message) {
            Screened::Mac1Valid => SEAL_QUEUE / 4,
            Screened::Cookie => SEAL_QUEUE / 4 * 3,
            Screened::Forged => return self.counters.drop(DropReason::HandshakeForged, 1),
        };
        let event = SealEvent::Handshake {
            from,
            origin,
            message: message.to_vec(),
        };
        if self.seals.capacity() <= left || self.seals.try_send(event).is_err() {
            self.counters.drop(DropReason::HandshakeQueueFull, 1);
        }
    }

    fn keys(&mut self, peer: PeerId, news: KeyEvent) {
        if self.seals.try_send(SealEvent::News(peer, news)).is_err() {
            self.counters.drop(DropReason::HandshakeQueueFull, 1);
        }
    }

    fn sealer(&self, peer: PeerId) -> Option<Arc<Sealer>> {
        self.sealers?.find(peer)
    }
}

/// Sends probes.
#[derive(Debug, Clone)]
pub struct Prober {
    pub(super) vni: Vni,
    pub(super) me: PeerId,
    pub(super) vxlan: Arc<UdpSocket>,
    pub(super) sleeve: Arc<UdpSocket>,
    pub(super) shared: Arc<Shared>,
    /// The peers' keys, if there is encryption.
    pub(super) sealers: Option<Arc<Sealers>>,
}

/// The reason why a probe was not sent.
#[derive(Debug, thiserror::Error)]
pub enum ProbeSendError {
    /// It exceeds the path MTU.
    #[error("exceeds the path MTU{}", mtu.map(|mtu| format!(" of {mtu} bytes")).unwrap_or_default())]
    TooBig {
        /// The path MTU, if the kernel knows it.
        mtu: Option<u16>,
    },
    /// VXLAN is not encrypted, and encryption is required.
    #[error("VXLAN is not encrypted, but encryption is required")]
    Plain,
    /// There is no session with the peer yet.
    #[error("no session with the peer yet")]
    NoSession,
    /// A system error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Prober {
    /// Sends a probe for the peer `to` to an address of the peer or a relay. Does not block.
    ///
    /// # Errors
    /// If the probe cannot be sent.
    pub fn send(
        &self,
        encapsulation: Encapsulation,
        to: PeerId,
        ends: PathEnds,
        frame: &[u8],
    ) -> Result<(), ProbeSendError> {
        let endpoint = ends.remote;
        let sent = match (encapsulation, &self.sealers) {
            (Encapsulation::Vxlan, Some(_)) if !self.allows_vxlan(to, endpoint) => {
                return Err(ProbeSendError::Plain);
            }
            (Encapsulation::Sleeve, Some(sealers)) => {
                let sealed = sealers.get(to).datagram(self.me, to, frame);
                if sealed.is_none() && self.shared.forwarding.load().is_sealed() {
                    return Err(ProbeSendError::NoSession);
                }
                let datagram = sealed.unwrap_or_else(|| self.plain_datagram(to, frame));
                self.send_sleeve(ends, &datagram)
            }
            (Encapsulation::Vxlan, _) => {
                let datagram = [&vxlan::header(self.vni)[..], frame].concat();
                self.vxlan.send_train_retrying(None, endpoint, &datagram, 0)
            }
            (Encapsulation::Sleeve, None) => {
                self.send_sleeve(ends, &self.plain_datagram(to, frame))
            }
        };
        sent.map_err(|error| {
            if error.raw_os_error() == Some(Errno::EMSGSIZE as i32) {
                let mtu = hostnet::udp::path_mtu(endpoint).ok();
                ProbeSendError::TooBig { mtu }
            } else {
                error.into()
            }
        })
    }

    /// Sends a small frame to a peer's pods. Does nothing without a link.
    ///
    /// # Errors
    /// If the frame cannot be sent.
    pub fn send_on_link(&self, to: PeerId, frame: &[u8]) -> Result<(), ProbeSendError> {
        let forwarding = self.shared.forwarding.load();
        match forwarding.peer(to).and_then(|slot| forwarding.link(slot)) {
            Some(entry) => self.send(entry.link.encapsulation, to, entry.link.ends(), frame),
            None => Ok(()),
        }
    }

    fn plain_datagram(&self, to: PeerId, frame: &[u8]) -> Vec<u8> {
        let header = sleeve::Header::plain(self.me, to).bytes();
        [&header[..], frame].concat()
    }

    /// Whether plain VXLAN is allowed to this address. The rule is the same as for frames.
    fn allows_vxlan(&self, to: PeerId, endpoint: SocketAddr) -> bool {
        self.shared
            .forwarding
            .load()
            .allows_vxlan(to, endpoint.ip())
    }

    /// Sends a complete sleeve datagram.
    pub(super) fn send_sleeve(&self, ends: PathEnds, datagram: &[u8]) -> io::Result<()> {
        let socket = match ends.local.spare_port {
            Some(number) => self.shared.spare_ports.socket_to(number, ends.remote)?,
            None => &self.sleeve,
        };
        socket.send_train_retrying(ends.local.address, ends.remote, datagram, 0)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// I6: probes that exceed the queue are counted and dropped. The oldest stay, and new ones are
    /// accepted once there is space.
    #[test]
    fn i6_probes_beyond_the_queue_are_counted_and_dropped() {
        let (queue, mut waiting) = mpsc::channel(QUEUE);
        let (seals, _) = mpsc::channel(1);
        let counters = Counters::default();
        let mut probes = ProbeQueue {
            queue: &queue,
            kernel: &mpsc::channel(1).0,
            seals: &seals,
            sealers: None,
            filter: &HandshakeFilter::new(&[1; 32]),
            counters: &counters,
        };
        let mut arrive = |number: usize| {
            probes.probe(Arrival {
                local: LocalEnd::default(),
                encapsulation: Encapsulation::Vxlan,
                source: ([192, 0, 2, 1], 6784).into(),
                relayed: false,
                frame: &number.to_be_bytes(),
            });
        };
        for number in 0..QUEUE + 3 {
            arrive(number);
        }
        assert_eq!(counters.dropped(DropReason::ProbeQueueFull), 3);
        let first = waiting.try_recv().unwrap();
        assert_eq!(first.frame, 0_usize.to_be_bytes());
        arrive(7);
        assert_eq!(counters.dropped(DropReason::ProbeQueueFull), 3);
        drop(waiting);
        arrive(8);
        assert_eq!(counters.dropped(DropReason::ProbeQueueFull), 4);
    }

    /// I6: handshakes of any kind leave space for key events.
    #[test]
    fn i6_forged_handshakes_leave_room_for_key_events() {
        let (queue, _probes) = mpsc::channel(1);
        let (seals, mut waiting) = mpsc::channel(SEAL_QUEUE);
        let counters = Counters::default();
        let mut control = ProbeQueue {
            queue: &queue,
            kernel: &mpsc::channel(1).0,
            seals: &seals,
            sealers: None,
            filter: &HandshakeFilter::new(&[1; 32]),
            counters: &counters,
        };
        let (from, origin) = (
            PeerId([2; 8]),
            SocketAddr::from(([192, 0, 2, 1], 6783)).into(),
        );
        // An initiation and a cookie message, by type and length (docs/internals/wire-format.md).
        for (kind, len, queued) in [(1, 155, 0), (3, 52, SEAL_QUEUE / 4)] {
            let mut message = vec![0; len];
            message[0] = kind;
            for _ in 0..2 * SEAL_QUEUE {
                control.handshake(from, origin, &message);
            }
            assert_eq!(SEAL_QUEUE - seals.capacity(), queued);
        }
        let forged = 2 * SEAL_QUEUE as u64;
        assert_eq!(counters.dropped(DropReason::HandshakeForged), forged);
        control.keys(from, KeyEvent::Lost);
        let last = std::iter::from_fn(|| waiting.try_recv().ok()).last();
        assert_matches!(last, Some(SealEvent::News(_, KeyEvent::Lost)));
    }
}
