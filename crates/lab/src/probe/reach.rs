//! Opens connections between many namespaces at once.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::bail;
use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;

use super::port;
use crate::policies::Port;

/// How long an answer may take. A lost SYN is repeated after a second.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a UDP server looks whether the test is over.
const POLL: Duration = Duration::from_millis(100);

/// Number of connections that are opened at once, each by a thread.
const AT_ONCE: usize = 512;

/// A port in a namespace.
#[derive(Debug)]
pub struct Service<'a> {
    /// The namespace.
    pub netns: &'a NetNs,
    /// Its address.
    pub address: IpAddr,
    /// The port.
    pub port: Port,
}

enum Server {
    /// The kernel answers.
    Tcp(#[expect(dead_code, reason = "holds the port")] TcpListener),
    Udp(UdpSocket),
}

/// Whether each client reaches each service.
pub fn all(clients: &[&NetNs], services: &[Service<'_>]) -> anyhow::Result<Vec<Vec<bool>>> {
    let servers = services
        .iter()
        .map(serve)
        .collect::<anyhow::Result<Vec<_>>>()?;
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for server in &servers {
            if let Server::Udp(socket) = server {
                scope.spawn(|| echo(socket, &is_over));
            }
        }
        let pairs = clients.iter().flat_map(|client| {
            let services = services.iter();
            services.map(move |service| (*client, service))
        });
        let pairs: Vec<_> = pairs.collect();
        let mut results = Vec::new();
        for some in pairs.chunks(AT_ONCE) {
            let threads = some.iter();
            let threads: Vec<_> = threads
                .map(|(client, service)| scope.spawn(|| reaches(client, service)))
                .collect();
            results.extend(threads.into_iter().map(|thread| match thread.join() {
                Ok(reached) => reached,
                Err(_) => bail!("a connecting thread panicked"),
            }));
        }
        is_over.store(true, Relaxed);
        let results = results.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        let rows = results.chunks(services.len().max(1));
        Ok(rows.map(<[bool]>::to_vec).collect())
    })
}

fn serve(service: &Service<'_>) -> anyhow::Result<Server> {
    let address = SocketAddr::new(service.address, service.port.number);
    if !service.port.udp {
        return port::tcp(service.netns, address).map(Server::Tcp);
    }
    let socket = port::udp(service.netns, address)?;
    socket.set_read_timeout(Some(POLL))?;
    Ok(Server::Udp(socket))
}

fn echo(socket: &UdpSocket, is_over: &AtomicBool) {
    let mut buffer = [0; 16];
    while !is_over.load(Relaxed) {
        if let Ok((len, from)) = socket.recv_from(&mut buffer) {
            socket
                .send_to(&buffer[..len], from)
                .ignore("a lost answer counts as none");
        }
    }
}

fn reaches(client: &NetNs, service: &Service<'_>) -> anyhow::Result<bool> {
    let address = SocketAddr::new(service.address, service.port.number);
    let connect = || -> io::Result<bool> {
        if !service.port.udp {
            return Ok(TcpStream::connect_timeout(&address, TIMEOUT).is_ok());
        }
        let any: IpAddr = match address {
            SocketAddr::V4(_) => [0; 4].into(),
            SocketAddr::V6(_) => [0; 16].into(),
        };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(address)?;
        socket.set_read_timeout(Some(TIMEOUT / 2))?;
        // A datagram may be lost while the address is resolved.
        let mut attempts = 0..2;
        Ok(attempts.any(|_| {
            socket
                .send(b"weft")
                .and_then(|_| socket.recv(&mut [0; 16]))
                .is_ok()
        }))
    };
    Ok(client.run(connect)??)
}
