//! Opens sockets on fixed ports of a namespace.
//!
//! A port is not always free as soon as its socket is dropped. When another thread starts a
//! program, the child has a copy of every socket until it calls `exec`. So these functions wait for
//! a port that is in use.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use hostnet::netns::NetNs;

/// How long a port may stay in use.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(5);

/// Listens for TCP connections.
pub fn tcp(netns: &NetNs, address: impl Into<SocketAddr>) -> anyhow::Result<TcpListener> {
    when_free(netns, address.into(), TcpListener::bind)
}

/// Opens a UDP socket.
pub fn udp(netns: &NetNs, address: impl Into<SocketAddr>) -> anyhow::Result<UdpSocket> {
    when_free(netns, address.into(), UdpSocket::bind)
}

fn when_free<S: Send>(
    netns: &NetNs,
    address: SocketAddr,
    bind: fn(SocketAddr) -> io::Result<S>,
) -> anyhow::Result<S> {
    let end = Instant::now() + PATIENCE;
    loop {
        match netns.run(|| bind(address))? {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < end => {
                thread::sleep(RETRY);
            }
            result => return result.with_context(|| format!("cannot listen on {address}")),
        }
    }
}
