//! Records connection attempts at their receivers. A missing answer does not show that a packet was
//! dropped, because only the answer may have been.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;

/// The index that binds a packet socket to all interfaces.
const ANY_INTERFACE: u32 = 0;
/// Interval at which an idle receiver looks whether the recording is over.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a receiver reads on afterwards, if other traffic keeps it busy.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A TCP SYN or a UDP datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Attempt {
    pub(crate) from: IpAddr,
    pub(crate) to: SocketAddr,
    pub(crate) udp: bool,
}

/// Runs `send`, and returns which of the attempts that each namespace watches for have arrived.
pub(crate) fn during<T>(
    receivers: &[(&NetNs, HashSet<Attempt>)],
    send: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(T, HashSet<Attempt>)> {
    thread::scope(|scope| {
        let (mut running, mut threads) = (Vec::new(), Vec::new());
        for (netns, watched) in receivers {
            let socket = netns.run(|| PacketSocket::bind(ANY_INTERFACE))?;
            let socket = socket.context("cannot capture a pod's packets")?;
            let (sender, end) = mpsc::channel();
            running.push(sender);
            threads.push(scope.spawn(move || record(socket, watched, &end)));
        }
        let sent = send()?;
        drop(running);
        let mut arrived = HashSet::new();
        for thread in threads {
            arrived.extend(thread.join().map_err(|_| anyhow!("a capture panicked"))??);
        }
        Ok((sent, arrived))
    })
}

/// Reads until `end` is closed and the socket is empty.
fn record(
    mut socket: PacketSocket,
    watched: &HashSet<Attempt>,
    end: &Receiver<()>,
) -> io::Result<HashSet<Attempt>> {
    let (mut arrived, mut ended) = (HashSet::new(), None::<Instant>);
    while ended.is_none_or(|at| at.elapsed() < DRAIN_TIMEOUT) {
        if end.try_recv() == Err(TryRecvError::Disconnected) {
            ended.get_or_insert_with(Instant::now);
        }
        match socket.recv(RECEIVE_TIMEOUT)? {
            Some(packet) => {
                arrived.extend(attempt(packet.bytes).filter(|one| watched.contains(one)))
            }
            None if ended.is_some() => break,
            None => {}
        }
    }
    Ok(arrived)
}

fn attempt(frame: &[u8]) -> Option<Attempt> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let (from, to) = match packet.net? {
        NetSlice::Ipv4(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        NetSlice::Ipv6(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        NetSlice::Arp(_) => return None,
    };
    let (port, udp) = match packet.transport? {
        TransportSlice::Tcp(tcp) if tcp.syn() && !tcp.ack() => (tcp.destination_port(), false),
        TransportSlice::Udp(udp) => (udp.destination_port(), true),
        _ => return None,
    };
    let to = SocketAddr::new(to, port);
    Some(Attempt { from, to, udp })
}
