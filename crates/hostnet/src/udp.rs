//! UDP sockets for the data path. They send trains with `UDP_SEGMENT` and receive batches with
//! `UDP_GRO`.
//!
//! Sending and receiving neither block nor allocate. A socket on `[::]` also serves IPv4, and its
//! IPv4 addresses are not shown as mapped.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use crate::buffers;
use crate::sockaddr::{Control, SockAddr};
use crate::sys::message::{self, MAX_MESSAGES, Outgoing};
use crate::sys::socket::{self, option, set_option};

mod batch;

pub use batch::{Received, ReceivedMut, RecvBatch};

/// Options of a socket.
#[derive(Debug, Clone, Copy)]
pub struct UdpOptions {
    /// Local address and port. `[::]` also serves IPv4, unless `only_v6` is set. Without IPv6
    /// support it becomes `0.0.0.0`.
    pub bind: SocketAddr,
    /// Share the port with other sockets of the same user that also set this.
    pub reuse_port: bool,
    /// Receive buffer in bytes. 0: the system's default. More than `net.core.rmem_max` needs
    /// `CAP_NET_ADMIN`.
    pub recv_buffer: usize,
    /// Send buffer in bytes. 0: the system's default. More than `net.core.wmem_max` needs
    /// `CAP_NET_ADMIN`.
    pub send_buffer: usize,
    /// Let the kernel coalesce received datagrams of one flow and size, if supported.
    pub gro: bool,
    /// Never fragment. A datagram above the interface MTU fails with EMSGSIZE. One that exceeds a
    /// smaller MTU on the path is lost. ICMP messages about the path MTU are ignored
    /// (`IP_PMTUDISC_PROBE`), because anyone can forge them and the kernel would keep the value for
    /// ten minutes. If this is false, the kernel and routers may fragment.
    pub dont_fragment: bool,
    /// Do not serve IPv4 on an IPv6 socket.
    pub only_v6: bool,
    /// Report datagrams that the device's queue dropped (ENOBUFS) and ICMP errors. An error is
    /// returned by a later call, which then does not send. See [`UdpSocket::clear_errors`].
    pub report_errors: bool,
}

impl UdpOptions {
    /// Default options: port not shared, default buffers, GRO on, fragments allowed.
    pub fn new(bind: SocketAddr) -> Self {
        Self {
            bind,
            reuse_port: false,
            recv_buffer: 0,
            send_buffer: 0,
            gro: true,
            dont_fragment: false,
            only_v6: false,
            report_errors: false,
        }
    }
}

/// Kernel features of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpCapabilities {
    /// The kernel splits trains into datagrams (`UDP_SEGMENT`, Linux 4.18).
    pub gso: bool,
    /// The kernel coalesces received datagrams (`UDP_GRO`, Linux 5.0).
    pub gro: bool,
}

/// The reason why a socket could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another socket uses the port.
    #[error(
        "UDP port {} is in use at {} (by another router, or a kernel VXLAN device): stop that one, or choose another port with --vxlan-port",
        address.port(), address.ip()
    )]
    InUse {
        /// The requested address.
        address: SocketAddr,
    },
    /// No interface has this address.
    #[error("no interface has the address {}: use an address of this machine, or omit it", address.ip())]
    NoSuchAddress {
        /// The requested address.
        address: SocketAddr,
    },
    /// The port needs a capability.
    #[error("UDP port {} needs CAP_NET_BIND_SERVICE: run as root, or choose a port above 1023", address.port())]
    Denied {
        /// The requested address.
        address: SocketAddr,
    },
    /// Any other error.
    #[error("open a UDP socket at {address}: {call}")]
    Io {
        /// The requested address.
        address: SocketAddr,
        /// The system call that failed.
        call: &'static str,
        /// The system error.
        source: io::Error,
    },
}

/// Fails if any socket or kernel device uses this UDP port. Call this before binding with
/// `reuse_port`: otherwise two processes of the same user could share the port unnoticed.
pub fn assert_port_free(address: SocketAddr) -> Result<(), BindError> {
    open(&UdpOptions {
        gro: false,
        ..UdpOptions::new(address)
    })
    .map(drop)
}

/// The path MTU to a destination in bytes, as known to the kernel. Uses the calling thread's
/// namespace and sends nothing.
///
/// # Errors
/// If there is no route, or no socket can be opened.
pub fn path_mtu(dest: SocketAddr) -> io::Result<u16> {
    let socket = Socket::new(Domain::for_address(dest), Type::DGRAM, Some(Protocol::UDP))?;
    socket.connect(&dest.into())?;
    let (level, name) = if dest.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU)
    };
    let mtu = option(socket.as_fd(), level, name)?;
    // The loopback interface has an MTU of 65,536.
    Ok(u16::try_from(mtu).unwrap_or(u16::MAX))
}

/// A datagram or train for one destination.
#[derive(Debug, Clone, Copy)]
pub struct Datagram<'a> {
    /// The destination.
    pub dest: SocketAddr,
    /// The payload.
    pub bytes: &'a [u8],
    /// Length of each datagram of the train except the last. If it is 0 or at least the total
    /// length, `bytes` is one datagram.
    pub segment: u16,
}

/// A non-blocking UDP socket.
pub struct UdpSocket {
    socket: Socket,
    local: SocketAddr,
    /// IPv4 destinations must be converted to mapped addresses.
    v6: bool,
    gso: AtomicBool,
    gro: bool,
    /// Datagrams lost because a train without GSO was only partially sent.
    lost: AtomicU64,
}

impl UdpSocket {
    /// Opens and binds a socket in the calling thread's namespace.
    pub fn bind(options: &UdpOptions) -> Result<Self, BindError> {
        let (socket, address) = open(options)?;
        Self::configure(socket, address, options)
    }

    /// A socket that another process has bound with these options.
    pub fn adopt(socket: OwnedFd, options: &UdpOptions) -> Result<Self, BindError> {
        let socket = Socket::from(socket);
        let address = socket.local_addr().ok().and_then(|local| local.as_socket());
        Self::configure(socket, address.unwrap_or(options.bind), options)
    }

    fn configure(
        socket: Socket,
        address: SocketAddr,
        options: &UdpOptions,
    ) -> Result<Self, BindError> {
        let failed = |call| {
            move |source| BindError::Io {
                address,
                call,
                source,
            }
        };
        let v6 = address.is_ipv6();
        set_fragmenting(&socket, v6, options.dont_fragment)
            .map_err(failed("set path MTU discovery"))?;
        set_buffers(&socket, options).map_err(failed("set buffer sizes"))?;
        if options.report_errors {
            set_reporting(&socket, v6).map_err(failed("enable error reporting"))?;
        }
        // The value zero has no effect, but fails if the option is unsupported.
        let gso = set_option(socket.as_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, 0).is_ok();
        let gro =
            options.gro && set_option(socket.as_fd(), libc::SOL_UDP, libc::UDP_GRO, 1).is_ok();
        let local = socket
            .local_addr()
            .map_err(failed("read the local address"))?
            .as_socket()
            .expect("an internet socket has an internet address");
        Ok(Self {
            socket,
            local,
            v6,
            gso: AtomicBool::new(gso),
            gro,
            lost: AtomicU64::new(0),
        })
    }

    /// Sends bytes to one destination, split into datagrams of `segment` bytes. The last may be
    /// shorter. If `segment` is 0 or at least the total length, one datagram is sent. The limits
    /// are 65,507 bytes, and 64 datagrams before Linux 6.9 (`UDP_MAX_SEGMENTS`).
    ///
    /// An error means that nothing was sent, so a retry does not duplicate datagrams. `WouldBlock`
    /// means that the send buffer is full. For EIO (no checksum offload) and EINVAL or EMSGSIZE
    /// (too many segments, or longer than the path MTU), the caller can use [`Self::disable_gso`]
    /// and retry.
    ///
    /// Without GSO the datagrams are sent individually in as few calls as possible. If an error
    /// occurs after the first ones, the rest is dropped and counted in [`Self::lost`].
    pub fn send_train(&self, dest: SocketAddr, train: &[u8], segment: u16) -> io::Result<()> {
        self.send_train_from(None, dest, train, segment)
    }

    fn send_train_from(
        &self,
        source: Option<IpAddr>,
        dest: SocketAddr,
        train: &[u8],
        segment: u16,
    ) -> io::Result<()> {
        let datagram = Datagram {
            dest,
            bytes: train,
            segment,
        };
        if datagram.is_single() || self.gso.load(Ordering::Relaxed) {
            let address = self.encode(dest);
            let control = datagram.control(source);
            let outgoing = Outgoing {
                address: &address,
                control: &control,
                bytes: train,
            };
            return message::send(self.socket.as_fd(), &outgoing);
        }
        self.send_pieces(source, &datagram)
    }

    /// Like [`Self::send_train`], but if the error may be due to an earlier datagram, discards all
    /// pending errors and sends the train again. `source` replaces the address that the routes select.
    pub fn send_train_retrying(
        &self,
        source: Option<IpAddr>,
        dest: SocketAddr,
        train: &[u8],
        segment: u16,
    ) -> io::Result<()> {
        let sent = self.send_train_from(source, dest, train, segment);
        let own = |error: &io::Error| {
            let own = [libc::EAGAIN, libc::ENOBUFS, libc::ENOMEM];
            own.map(Some).contains(&error.raw_os_error())
        };
        match sent {
            Err(error) if !own(&error) => {
                self.clear_errors();
                self.send_train_from(source, dest, train, segment)
            }
            sent => sent,
        }
    }

    /// Sends datagrams and trains in as few calls as possible. Returns the number sent. An error is
    /// only returned if the first failed. To get the error of a later one, send it again as the
    /// first.
    pub fn send_batch(&self, batch: &[Datagram<'_>]) -> io::Result<usize> {
        let gso = self.gso.load(Ordering::Relaxed);
        let mut sent = 0;
        while sent < batch.len() {
            let rest = &batch[sent..];
            // Without GSO each train is sent separately.
            let plain = if gso {
                rest.len()
            } else {
                rest.iter().take_while(|d| d.is_single()).count()
            };
            let chunk = &rest[..plain.min(MAX_MESSAGES)];
            let result = match chunk {
                [] => self.send_pieces(None, &rest[0]).map(|()| 1),
                chunk => self.send_chunk(chunk),
            };
            match result {
                Ok(count) => {
                    sent += count;
                    if count < chunk.len() {
                        break;
                    }
                }
                Err(e) if sent == 0 => return Err(e),
                // The caller sees the short count, as with sendmmsg(2).
                Err(_) => break,
            }
        }
        Ok(sent)
    }

    /// Receives available datagrams, up to the size of the batch. Returns the number of filled
    /// slots, or `WouldBlock` if there are none.
    pub fn recv_batch(&self, batch: &mut RecvBatch) -> io::Result<usize> {
        batch.fill(|slots| message::recv_many(self.socket.as_fd(), slots))
    }

    /// Lets a classic BPF program choose among the sockets that share this port. It reads the UDP
    /// payload, and returns an index in the order of binding. For an invalid index, the kernel uses
    /// its hash. This needs no capability.
    pub fn steer(&self, program: &mut [libc::sock_filter]) -> io::Result<()> {
        let program = libc::sock_fprog {
            len: u16::try_from(program.len()).map_err(io::Error::other)?,
            filter: program.as_mut_ptr(),
        };
        Ok(setsockopt(
            &self.socket,
            sockopt::AttachReusePortCbpf,
            &program,
        )?)
    }

    /// Enables [`ReceivedMut::destination`].
    pub fn report_destinations(&self) -> io::Result<()> {
        // The option of IPv6 also covers the socket's IPv4 datagrams.
        match self.v6 {
            true => set_option(
                self.socket.as_fd(),
                libc::IPPROTO_IPV6,
                libc::IPV6_RECVPKTINFO,
                1,
            ),
            false => set_option(self.socket.as_fd(), libc::IPPROTO_IP, libc::IP_PKTINFO, 1),
        }
    }

    /// Sets the TTL and the IPv6 hop limit. `None`: the system's default.
    pub fn set_hop_limit(&self, limit: Option<u8>) -> io::Result<()> {
        let (socket, limit) = (self.socket.as_fd(), limit.map_or(-1, libc::c_int::from));
        if self.v6 {
            set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS, limit)?;
        }
        set_option(socket, libc::IPPROTO_IP, libc::IP_TTL, limit)
    }

    /// The kernel features of this socket.
    pub fn capabilities(&self) -> UdpCapabilities {
        UdpCapabilities {
            gso: self.gso.load(Ordering::Relaxed),
            gro: self.gro,
        }
    }

    /// Stops using GSO. Returns whether it was in use, so that the caller can log this once.
    pub fn disable_gso(&self) -> bool {
        self.gso.swap(false, Ordering::Relaxed)
    }

    /// Number of datagrams dropped because a train without GSO could only be sent in part.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// The local address with the actual port.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The actual sizes of the receive and send buffer in bytes. The kernel doubles the requested
    /// size (socket(7)).
    pub fn buffers(&self) -> io::Result<(usize, usize)> {
        Ok((
            self.socket.recv_buffer_size()?,
            self.socket.send_buffer_size()?,
        ))
    }

    /// Number of datagrams dropped because the receive buffer was full, since the socket was
    /// opened. A coalesced train counts as one. Wraps around.
    pub fn dropped(&self) -> io::Result<u32> {
        let counters = socket::memory_info(self.socket.as_fd())?;
        Ok(counters[socket::MEMINFO_DROPS])
    }

    /// Discards the pending errors and returns their number. With [`UdpOptions::report_errors`], a
    /// send can fail because of an earlier datagram. In that case there are pending errors, and the
    /// send had no effect.
    pub fn clear_errors(&self) -> usize {
        let discard = || message::discard_error(self.socket.as_fd());
        (0..MAX_ERRORS).take_while(|_| discard().is_ok()).count()
    }

    /// Returns and clears the pending error, such as an ICMP error for an earlier datagram.
    pub fn take_error(&self) -> io::Result<Option<io::Error>> {
        self.socket.take_error()
    }

    fn encode(&self, dest: SocketAddr) -> SockAddr {
        if self.v6 {
            SockAddr::mapped(dest)
        } else {
            SockAddr::new(dest)
        }
    }

    /// Sends up to [`MAX_MESSAGES`] datagrams, or trains with GSO.
    fn send_chunk(&self, chunk: &[Datagram<'_>]) -> io::Result<usize> {
        let mut addresses = [SockAddr::EMPTY; MAX_MESSAGES];
        let mut controls = [Control::EMPTY; MAX_MESSAGES];
        for ((datagram, address), control) in chunk.iter().zip(&mut addresses).zip(&mut controls) {
            *address = self.encode(datagram.dest);
            *control = datagram.control(None);
        }
        let mut messages = [Outgoing {
            address: &SockAddr::EMPTY,
            control: &Control::EMPTY,
            bytes: &[],
        }; MAX_MESSAGES];
        let parts = chunk.iter().zip(&addresses).zip(&controls);
        for (message, ((datagram, address), control)) in messages.iter_mut().zip(parts) {
            *message = Outgoing {
                address,
                control,
                bytes: datagram.bytes,
            };
        }
        message::send_many(self.socket.as_fd(), &messages[..chunk.len()])
    }

    /// Sends a train without GSO. After the first datagrams, errors are not returned, because the
    /// caller would send these again.
    fn send_pieces(&self, source: Option<IpAddr>, train: &Datagram<'_>) -> io::Result<()> {
        let control = Control::of_source(source);
        let address = self.encode(train.dest);
        let segment = usize::from(train.segment);
        let total = train.bytes.len().div_ceil(segment);
        let mut sent = 0;
        while sent < total {
            let mut messages = [Outgoing {
                address: &address,
                control: &control,
                bytes: &[],
            }; MAX_MESSAGES];
            let mut count = 0;
            let rest = train.bytes[sent * segment..].chunks(segment);
            for (message, bytes) in messages.iter_mut().zip(rest) {
                message.bytes = bytes;
                count += 1;
            }
            match message::send_many(self.socket.as_fd(), &messages[..count]) {
                Ok(count) => sent += count,
                Err(e) if sent == 0 => return Err(e),
                Err(_) => {
                    let left = u64::try_from(total - sent).unwrap_or(u64::MAX);
                    self.lost.fetch_add(left, Ordering::Relaxed);
                    break;
                }
            }
        }
        Ok(())
    }
}

impl AsFd for UdpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl fmt::Debug for UdpSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UdpSocket")
            .field("local", &self.local)
            .field("capabilities", &self.capabilities())
            .finish_non_exhaustive()
    }
}

impl Datagram<'_> {
    fn is_single(&self) -> bool {
        self.segment == 0 || usize::from(self.segment) >= self.bytes.len()
    }

    fn control(&self, source: Option<IpAddr>) -> Control {
        let mut control = Control::of_source(source);
        if !self.is_single() {
            control.push(
                libc::SOL_UDP,
                libc::UDP_SEGMENT,
                &self.segment.to_ne_bytes(),
            );
        }
        control
    }
}

/// Opens and binds a socket. Returns it with its address.
fn open(options: &UdpOptions) -> Result<(Socket, SocketAddr), BindError> {
    let wanted = options.bind;
    match open_at(wanted, options) {
        // The kernel has no IPv6 support, or it is disabled.
        Err(BindError::Io { source, .. })
            if wanted.ip().is_unspecified()
                && wanted.is_ipv6()
                && !options.only_v6
                && source.raw_os_error() == Some(libc::EAFNOSUPPORT) =>
        {
            open_at(
                SocketAddr::from((Ipv4Addr::UNSPECIFIED, wanted.port())),
                options,
            )
        }
        result => result,
    }
}

fn open_at(address: SocketAddr, options: &UdpOptions) -> Result<(Socket, SocketAddr), BindError> {
    let failed = |call| {
        move |source| BindError::Io {
            address,
            call,
            source,
        }
    };
    let domain = Domain::for_address(address);
    // socket2 adds SOCK_CLOEXEC.
    let socket = Socket::new(domain, Type::DGRAM.nonblocking(), Some(Protocol::UDP))
        .map_err(failed("socket"))?;
    if address.is_ipv6() {
        let only = options.only_v6 || !address.ip().is_unspecified();
        socket
            .set_only_v6(only)
            .map_err(failed("set IPV6_V6ONLY"))?;
    }
    if options.reuse_port {
        socket
            .set_reuse_port(true)
            .map_err(failed("set SO_REUSEPORT"))?;
    }
    socket
        .bind(&address.into())
        .map_err(|source| match source.raw_os_error() {
            Some(libc::EADDRINUSE) => BindError::InUse { address },
            Some(libc::EADDRNOTAVAIL) => BindError::NoSuchAddress { address },
            Some(libc::EACCES | libc::EPERM) => BindError::Denied { address },
            _ => BindError::Io {
                address,
                call: "bind",
                source,
            },
        })?;
    Ok((socket, address))
}

/// Sets whether datagrams may be fragmented. An IPv6 socket can also serve IPv4, so both options
/// are set.
fn set_fragmenting(socket: &Socket, v6: bool, never: bool) -> io::Result<()> {
    let fd = socket.as_fd();
    let (v4_value, v6_value) = if never {
        (libc::IP_PMTUDISC_PROBE, libc::IPV6_PMTUDISC_PROBE)
    } else {
        (libc::IP_PMTUDISC_DONT, libc::IPV6_PMTUDISC_DONT)
    };
    set_option(fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, v4_value)?;
    if v6 {
        set_option(fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, v6_value)?;
    }
    Ok(())
}

/// Enables reports about dropped datagrams and ICMP errors (ip(7), `IP_RECVERR`).
fn set_reporting(socket: &Socket, v6: bool) -> io::Result<()> {
    let fd = socket.as_fd();
    set_option(fd, libc::IPPROTO_IP, libc::IP_RECVERR, 1)?;
    if v6 {
        set_option(fd, libc::IPPROTO_IPV6, libc::IPV6_RECVERR, 1)?;
    }
    Ok(())
}

/// Maximum number of errors to discard at once. Remote hosts control how many ICMP errors arrive.
const MAX_ERRORS: usize = 64;

/// Sets the buffer sizes, beyond the system's limits if allowed.
fn set_buffers(socket: &Socket, options: &UdpOptions) -> io::Result<()> {
    if options.recv_buffer != 0 {
        buffers::set_receive(socket, options.recv_buffer)?;
    }
    if options.send_buffer != 0 {
        buffers::set_send(socket, options.send_buffer)?;
    }
    Ok(())
}
