//! One UDP socket for each port, shared by all peers' addresses (`IP_PKTINFO` in ip(7)).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::{Duration, UNIX_EPOCH};

use nix::libc::{in_addr, in_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use nix::sys::time::TimeSpec;
use wire::{Vni, sleeve, vxlan};

use crate::cluster::ROUTER;

/// Holds seconds of datagrams, so that slow peers show as late and not as lossy.
const BUFFER: usize = 128 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Sleeve,
    Vxlan,
    /// The kernel's VXLAN device.
    Kernel,
}

pub(super) struct Underlay {
    sockets: [UdpSocket; 3],
    pub(super) loss_percent: u8,
}

pub(super) struct Arrival {
    pub(super) len: usize,
    pub(super) to: Ipv4Addr,
    /// The time in the socket's queue.
    pub(super) waited: Duration,
}

impl Port {
    pub(super) const ALL: [Self; 3] = [Self::Sleeve, Self::Vxlan, Self::Kernel];

    pub(super) const fn number(self) -> u16 {
        match self {
            Self::Sleeve => sleeve::DEFAULT_PORT,
            Self::Vxlan => vxlan::DEFAULT_PORT,
            Self::Kernel => 6786,
        }
    }
}

impl Underlay {
    pub(super) fn open() -> io::Result<Self> {
        let [sleeve, vxlan, kernel] = Port::ALL.map(bind);
        Ok(Self {
            sockets: [sleeve?, vxlan?, kernel?],
            loss_percent: 0,
        })
    }

    pub(super) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.sockets.iter().map(AsFd::as_fd)
    }

    pub(super) fn loses(&self) -> bool {
        fastrand::u8(..100) < self.loss_percent
    }

    pub(super) fn receive(&self, port: Port, buffer: &mut [u8]) -> Option<Arrival> {
        let socket = self.sockets[port as usize].as_raw_fd();
        let mut control = nix::cmsg_space!(in_pktinfo, TimeSpec);
        let mut parts = [IoSliceMut::new(buffer)];
        let flags = MsgFlags::MSG_DONTWAIT;
        let message = recvmsg::<()>(socket, &mut parts, Some(&mut control), flags).ok()?;
        let (mut to, mut at) = (None, None);
        for control in message.cmsgs().ok()? {
            match control {
                ControlMessageOwned::Ipv4PacketInfo(info) => to = Some(info.ipi_addr.s_addr),
                ControlMessageOwned::ScmTimestampns(time) => at = Some(Duration::from(time)),
                _ => {}
            }
        }
        Some(Arrival {
            len: message.bytes,
            to: u32::from_be(to?).into(),
            waited: (UNIX_EPOCH + at?).elapsed().unwrap_or_default(),
        })
    }

    pub(super) fn send_vxlan(&self, from: Ipv4Addr, port: Port, frame: &[u8]) {
        self.send(from, port, &[&vxlan::header(Vni::DEFAULT), frame].concat());
    }

    /// Sends a datagram to the router.
    pub(super) fn send(&self, from: Ipv4Addr, port: Port, datagram: &[u8]) {
        if self.loses() {
            return;
        }
        let source = in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr {
                s_addr: from.to_bits().to_be(),
            },
            ipi_addr: in_addr { s_addr: 0 },
        };
        // The protocols repair a failure like any other loss.
        let _ = sendmsg(
            self.sockets[port as usize].as_raw_fd(),
            &[IoSlice::new(datagram)],
            &[ControlMessage::Ipv4PacketInfo(&source)],
            MsgFlags::empty(),
            Some(&SockaddrIn::from(SocketAddrV4::new(ROUTER, port.number()))),
        );
    }
}

fn bind(port: Port) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port.number()))?;
    setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
    setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER)?;
    Ok(socket)
}
