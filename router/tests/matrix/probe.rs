//! Sends marked packets and records what arrives. Sockets tell what is delivered, and a capture in
//! the receiving pod tells with which headers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;
use lab::layout::IFNAME;
use lab::probe::port::dropped_at_pods;
use lab::world::{Pod, WARM_UP_PACKETS};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use wire::ethernet;

use crate::cluster::{Cluster, PATIENCE, address, status};

/// The start of each payload that is judged.
pub(crate) const MARK: &[u8] = b"judged by the matrix";
/// The start of the payloads before, which wait for neighbour and path MTU discovery.
const HELLO: &[u8] = b"hello";
/// Numbered packets in each direction.
const COUNT: u8 = 5;
/// Bytes of a TCP connection in each direction. They need several GSO frames.
const BULK: usize = 256 << 10;
/// IEEE 802: for local experiments.
const ETHERTYPE: u16 = 0x88b5;

/// Time limit for traffic that must not arrive, and for all traffic once the case has failed.
const SILENCE: Duration = Duration::from_millis(500);
/// Longest wait for one packet, and so the wait for duplicates.
const STEP: Duration = Duration::from_millis(50);

/// What has arrived in one direction.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) direction: Direction,
    delivered: Delivered,
    pub(crate) headers: BTreeSet<Header>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the client.
    There,
    Back,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Delivered {
    Nothing,
    /// Everything, once and unchanged.
    Whole,
    /// The numbers of the packets, of which some are lost or doubled.
    Numbers(Vec<u8>),
    /// A TCP connection has stalled or has changed bytes.
    Broken,
}

/// Addresses that differ between clusters are replaced by the names of their owners.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Header {
    pub(crate) source: String,
    pub(crate) destination: String,
    pub(crate) ttl: Option<u8>,
    pub(crate) source_mac: String,
}

/// The two ends of some traffic.
#[derive(Clone, Copy)]
pub(crate) struct Ends<'a> {
    pub(crate) from: &'a NetNs,
    pub(crate) source: IpAddr,
    pub(crate) to: &'a NetNs,
    /// The address to which the sender sends.
    pub(crate) destination: IpAddr,
    /// The address on which the receiver listens.
    pub(crate) listens: IpAddr,
}

pub(crate) struct Probe<'a> {
    pub(crate) cluster: &'a Cluster,
    /// An index into [`Pod::addresses`].
    pub(crate) family: usize,
    /// The owners of IP and MAC addresses.
    pub(crate) names: BTreeMap<String, String>,
    passes: bool,
    /// Whether traffic is known to be lost, so that waiting is useless.
    pub(crate) has_failed: bool,
    seen: Vec<Seen>,
}

impl<'a> Ends<'a> {
    pub(crate) fn of(from: &'a Pod, to: &'a Pod, family: usize) -> Self {
        Self {
            from: &from.netns,
            source: address(from, family),
            to: &to.netns,
            destination: address(to, family),
            listens: address(to, family),
        }
    }

    /// The same sender, and another receiver.
    pub(crate) const fn with_receiver(self, to: &'a NetNs, address: IpAddr) -> Self {
        Self {
            to,
            destination: address,
            listens: address,
            ..self
        }
    }

    /// The sockets of the sender and the receiver, and the address to send to.
    pub(crate) fn udp(&self) -> Result<(UdpSocket, UdpSocket, SocketAddr)> {
        let (near, far) = (bind(self.from, self.source)?, bind(self.to, self.listens)?);
        let target = SocketAddr::new(self.destination, far.local_addr()?.port());
        Ok((near, far, target))
    }

    /// Both ends of a connection; `None` if there is none in time.
    pub(crate) fn tcp(&self, patience: Duration) -> Result<Option<[TcpStream; 2]>> {
        let listener = self.to.run(|| TcpListener::bind((self.listens, 0)))??;
        let target = SocketAddr::new(self.destination, listener.local_addr()?.port());
        let connect = || TcpStream::connect_timeout(&target, patience);
        let Ok(near) = self.from.run(connect)? else {
            return Ok(None);
        };
        // This also limits `accept`.
        socket2::SockRef::from(&listener).set_read_timeout(Some(patience))?;
        Ok(listener.accept().ok().map(|(far, _)| [near, far]))
    }
}

impl<'a> Probe<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Result<Self> {
        let mut names = BTreeMap::new();
        for pod in &cluster.world.pods {
            let addresses = pod.addresses().map(|address| address.to_string());
            let own = addresses.chain([pod.mac.to_string()]);
            names.extend(own.map(|address| (address, pod.layout.name.clone())));
        }
        for (index, node) in cluster.world.nodes.iter().enumerate() {
            let overlay = status(node)?.overlay;
            let addresses = overlay.bridge_addresses.iter();
            let own = addresses.map(|net| net.addr().to_string());
            let own = own.chain([overlay.bridge_mac.to_string()]);
            names.extend(own.map(|address| (address, bridge_of(index))));
        }
        Ok(Self {
            cluster,
            family: 0,
            names,
            passes: true,
            has_failed: false,
            seen: Vec::new(),
        })
    }

    /// Sends one kind of traffic. `passes` only decides how long to wait for it.
    pub(crate) fn run(
        &mut self,
        family: usize,
        passes: bool,
        send: fn(&mut Probe<'_>) -> Result<()>,
    ) -> Result<Vec<Seen>> {
        (self.family, self.passes) = (family, passes);
        send(self)?;
        Ok(std::mem::take(&mut self.seen))
    }

    /// Sends datagrams with this many bytes.
    pub(crate) fn send_udp(&mut self, ends: Ends<'_>, size: usize) -> Result<()> {
        let (near, far, target) = ends.udp()?;
        self.datagrams(Direction::There, (&near, target), (&far, ends.to), size)
            .map(drop)
    }

    /// Sends datagrams with this many bytes, and answers to the address that they come from.
    pub(crate) fn exchange_udp(&mut self, ends: Ends<'_>, size: usize) -> Result<()> {
        let (near, far, target) = ends.udp()?;
        let there = self.datagrams(Direction::There, (&near, target), (&far, ends.to), size)?;
        if let Some(sender) = there {
            self.datagrams(Direction::Back, (&far, sender), (&near, ends.from), size)?;
        }
        Ok(())
    }

    /// Opens a connection, and sends [`BULK`] bytes each way.
    pub(crate) fn exchange_tcp(&mut self, ends: Ends<'_>) -> Result<()> {
        let Some([near, far]) = ends.tcp(self.patience())? else {
            return self.record(Direction::There, Delivered::Nothing, &[]);
        };
        let bulk: Vec<_> = (0..=250).cycle().take(BULK).collect();
        let nodes = &self.cluster.world.nodes;
        let dropped =
            || -> Result<u64> { nodes.iter().map(|node| dropped_at_pods(&node.netns)).sum() };
        for (direction, from, to, netns) in [
            (Direction::There, &near, &far, ends.to),
            (Direction::Back, &far, &near, ends.from),
        ] {
            from.set_write_timeout(Some(self.patience()))?;
            to.set_read_timeout(Some(self.patience()))?;
            from.set_nodelay(true)?;
            self.warm_up(
                || drop({ from }.write_all(HELLO)),
                || { to }.read_exact(&mut [0; HELLO.len()]).is_ok(),
            );
            let mut capture = capture(netns, IFNAME)?;
            let has_mark = carries(from, to, MARK);
            let frames = marked(&mut capture)?;
            // TCP would hide the loss of all GSO frames, by sending their segments again.
            let before = dropped()?;
            let delivered = match has_mark && carries(from, to, &bulk) && dropped()? == before {
                true => Delivered::Whole,
                false => Delivered::Broken,
            };
            self.record(direction, delivered, &frames)?;
        }
        Ok(())
    }

    /// Sends frames that are neither IP nor ARP.
    pub(crate) fn send_frames(&mut self, direction: Direction, from: &Pod, to: &Pod) -> Result<()> {
        let near = capture(&from.netns, IFNAME)?;
        let mut far = capture(&to.netns, IFNAME)?;
        let header = ethernet::header(to.mac, from.mac, ETHERTYPE);
        let send = |payload: &[u8]| drop(near.send(&[&header, payload].concat()));
        let receive = || loop {
            let frame = far.recv(STEP).ok()??.bytes;
            if ethernet::ethertype(frame) == Some((ETHERTYPE, header.len())) {
                return Some(frame[header.len()..].to_vec());
            }
        };
        self.numbered(direction, &to.netns, 64, send, receive)
    }

    /// Returns the address from which the datagrams arrive.
    fn datagrams(
        &mut self,
        direction: Direction,
        (from, target): (&UdpSocket, SocketAddr),
        (to, netns): (&UdpSocket, &NetNs),
        size: usize,
    ) -> Result<Option<SocketAddr>> {
        let mut sender = None;
        // A datagram that cannot be sent shows as lost.
        let send = |payload: &[u8]| drop(from.send_to(payload, target));
        let receive = || {
            let mut buffer = vec![0; size + 1];
            let (len, from) = to.recv_from(&mut buffer).ok()?;
            sender = Some(from);
            Some(buffer[..len].to_vec())
        };
        self.numbered(direction, netns, size, send, receive)?;
        Ok(sender)
    }

    /// Says hello until that arrives. Then sends each numbered packet once.
    fn numbered(
        &mut self,
        direction: Direction,
        to: &NetNs,
        size: usize,
        send: impl Fn(&[u8]),
        mut receive: impl FnMut() -> Option<Vec<u8>>,
    ) -> Result<()> {
        let payload = |start: &[u8], number| [start, &vec![number; size - start.len()]].concat();
        let end = Instant::now() + self.patience();
        loop {
            send(&payload(HELLO, 0));
            if receive().is_some() {
                break;
            }
            if Instant::now() > end {
                return self.record(direction, Delivered::Nothing, &[]);
            }
        }
        self.warm_up(|| send(&payload(HELLO, 0)), || receive().is_some());
        let mut capture = capture(to, IFNAME)?;
        let all: Vec<_> = (0..COUNT).collect();
        all.iter().for_each(|&number| send(&payload(MARK, number)));
        let (mut numbers, end) = (Vec::new(), Instant::now() + self.patience());
        loop {
            match receive() {
                Some(bytes) => numbers.extend(all.iter().find(|&&n| bytes == payload(MARK, n))),
                None if numbers.len() >= all.len() => break,
                None => {}
            }
            if Instant::now() > end {
                break;
            }
        }
        numbers.sort_unstable();
        let delivered = match numbers == all {
            true => Delivered::Whole,
            false => Delivered::Numbers(numbers),
        };
        self.record(direction, delivered, &marked(&mut capture)?)
    }

    /// Passes packets until the shortcut has admitted their flow, and has recorded one. So it carries
    /// the packets that are judged.
    fn warm_up(&self, send: impl Fn(), mut receive: impl FnMut() -> bool) {
        let case = self.cluster.case;
        if !case.path.shortcut.is_awaited() {
            return;
        }
        // Waiting for each packet would be too slow on a distant line. The pauses keep TCP from
        // merging them.
        let round_trip = case.underlay.round_trip();
        for (packets, pause) in [(WARM_UP_PACKETS, STEP), (1, Duration::ZERO)] {
            for _ in 0..packets {
                send();
                thread::sleep(round_trip.max(STEP) / 50);
            }
            thread::sleep(round_trip / 2);
            if !(0..packets).all(|_| receive()) {
                return;
            }
            thread::sleep(pause);
        }
    }

    fn patience(&self) -> Duration {
        match self.passes && !self.has_failed {
            true => PATIENCE,
            false => SILENCE + self.cluster.case.underlay.round_trip(),
        }
    }

    fn record(
        &mut self,
        direction: Direction,
        delivered: Delivered,
        frames: &[Vec<u8>],
    ) -> Result<()> {
        self.has_failed |= self.passes && delivered != Delivered::Whole;
        let headers = frames.iter().map(|frame| self.header(frame));
        self.seen.push(Seen {
            direction,
            delivered,
            headers: headers.collect::<Result<_>>()?,
        });
        Ok(())
    }

    fn header(&self, frame: &[u8]) -> Result<Header> {
        use etherparse::{LaxPacketHeaders, NetHeaders};
        let name = |address: &dyn fmt::Display| {
            let address = address.to_string();
            self.names.get(&address).cloned().unwrap_or(address)
        };
        let source_mac = name(&ethernet::src(frame).context("no source")?);
        let (source, destination, ttl) = match LaxPacketHeaders::from_ethernet(frame)?.net {
            Some(NetHeaders::Ipv4(ip, _)) => {
                let [from, to] = [ip.source, ip.destination].map(|a| name(&IpAddr::from(a)));
                (from, to, Some(ip.time_to_live))
            }
            Some(NetHeaders::Ipv6(ip, _)) => {
                let [from, to] = [ip.source, ip.destination].map(|a| name(&IpAddr::from(a)));
                (from, to, Some(ip.hop_limit))
            }
            _ => {
                let to = ethernet::dst(frame).context("no destination")?;
                (source_mac.clone(), name(&to), None)
            }
        };
        Ok(Header {
            source,
            destination,
            ttl,
            source_mac,
        })
    }
}

impl Seen {
    pub(crate) fn is_whole(&self) -> bool {
        self.delivered == Delivered::Whole
    }

    pub(crate) fn is_nothing(&self) -> bool {
        self.delivered == Delivered::Nothing
    }
}

impl fmt::Debug for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {:?}", self.direction, self.delivered)?;
        for header in &self.headers {
            let (source, destination) = (&header.source, &header.destination);
            write!(f, " ({source} > {destination}, MAC {}", header.source_mac)?;
            match header.ttl {
                Some(ttl) => write!(f, ", TTL {ttl})")?,
                None => write!(f, ")")?,
            }
        }
        Ok(())
    }
}

/// The name of a node's bridge in a [`Header`].
pub(crate) fn bridge_of(node: usize) -> String {
    format!("node{}-bridge", node + 1)
}

/// A UDP socket with any address: the namespace's own, that of another, or that of a group.
fn bind(netns: &NetNs, address: IpAddr) -> Result<UdpSocket> {
    let local = SocketAddr::new(address, 0);
    let socket = netns.run(|| Socket::new(Domain::for_address(local), Type::DGRAM, None))??;
    // This option holds for both families.
    socket.set_ip_transparent_v4(true)?;
    socket.set_read_timeout(Some(STEP))?;
    socket.bind(&local.into())?;
    match address {
        _ if !address.is_multicast() => {}
        IpAddr::V4(group) => socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?,
        IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
    }
    Ok(socket.into())
}

/// Whether these bytes cross a connection unchanged.
pub(crate) fn carries(mut from: &TcpStream, mut to: &TcpStream, bytes: &[u8]) -> bool {
    let mut received = vec![0; bytes.len()];
    thread::scope(|scope| {
        scope.spawn(move || from.write_all(bytes));
        to.read_exact(&mut received).is_ok() && received == bytes
    })
}

/// Starts to capture on an interface.
pub(crate) fn capture(netns: &NetNs, interface: &str) -> Result<PacketSocket> {
    let link = Netlink::open_in(netns)?.link(interface)?;
    let index = link.with_context(|| format!("no {interface}"))?.index;
    let socket = netns.run(|| PacketSocket::bind(index))??;
    // The default holds about 100 frames, and routers probe meanwhile.
    setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20))?;
    Ok(socket)
}

/// The captured frames that contain [`MARK`].
pub(crate) fn marked(capture: &mut PacketSocket) -> Result<Vec<Vec<u8>>> {
    let mut frames = Vec::new();
    while let Some(packet) = capture.recv(Duration::ZERO)? {
        if packet.bytes.windows(MARK.len()).any(|bytes| bytes == MARK) {
            frames.push(packet.bytes.to_vec());
        }
    }
    Ok(frames)
}
