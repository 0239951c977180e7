//! Opens sockets on fixed ports of a namespace.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::Context;
use hostnet::netns::NetNs;

/// Listens for TCP connections.
pub fn tcp(netns: &NetNs, address: impl Into<SocketAddr>) -> anyhow::Result<TcpListener> {
    open(netns, address.into(), TcpListener::bind)
}

/// Opens a UDP socket.
pub fn udp(netns: &NetNs, address: impl Into<SocketAddr>) -> anyhow::Result<UdpSocket> {
    open(netns, address.into(), UdpSocket::bind)
}

fn open<S: Send>(
    netns: &NetNs,
    address: SocketAddr,
    bind: fn(SocketAddr) -> io::Result<S>,
) -> anyhow::Result<S> {
    let socket = netns.run(|| bind(address))?;
    socket.with_context(|| format!("cannot listen on {address}"))
}
