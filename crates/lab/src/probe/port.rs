//! Opens sockets on fixed ports of a namespace, and counts their packets.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::Context;
use hostnet::netns::NetNs;
use hostnet::nft::Nft;
use hostnet::{LinkKind, Netlink};

/// Listens for TCP connections.
pub fn tcp(netns: &NetNs, address: impl Into<SocketAddr>) -> anyhow::Result<TcpListener> {
    open(netns, address.into(), TcpListener::bind)
}

/// Opens a UDP socket.
pub fn udp(netns: &NetNs, address: impl Into<SocketAddr>) -> anyhow::Result<UdpSocket> {
    open(netns, address.into(), UdpSocket::bind)
}

/// The packets that a node's conntrack has seen of the connections to a server's port.
pub fn tracked_packets(node: &NetNs, port: u16) -> anyhow::Result<u64> {
    let mut packets = 0;
    Nft::open_in(node)?.connections(|one| {
        let both = [one.sent, one.received].into_iter().flatten();
        packets += both
            .filter(|_| one.port == port)
            .map(|way| way.packets)
            .sum::<u64>();
    })?;
    Ok(packets)
}

/// The frames that a node has dropped on their way into its pods.
pub fn dropped_at_pods(node: &NetNs) -> anyhow::Result<u64> {
    let links = Netlink::open_in(node)?.links()?.into_iter();
    let ports = links.filter(|link| link.master.is_some() && link.kind == Some(LinkKind::Veth));
    Ok(ports.map(|port| port.stats.tx_dropped).sum())
}

fn open<S: Send>(
    netns: &NetNs,
    address: SocketAddr,
    bind: fn(SocketAddr) -> io::Result<S>,
) -> anyhow::Result<S> {
    let socket = netns.run(|| bind(address))?;
    socket.with_context(|| format!("cannot listen on {address}"))
}
