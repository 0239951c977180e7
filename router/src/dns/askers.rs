//! Finds the container behind a query that Docker forwards from the host.
//!
//! Such a query does not say whose it is. But its container has a socket that waits for Docker's
//! embedded server, and `/proc` shows each network namespace's sockets without any capability.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use super::View;
use super::rules::HostAskers;

/// The address of the embedded server in each container.
const EMBEDDED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// No resolver sends from a lower port.
const UNPRIVILEGED: u16 = 1024;
/// `TCP_ESTABLISHED`, which is also the state of a connected UDP socket.
const ESTABLISHED: &str = "01";

/// What the router knows of Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerAskers {
    /// How rules recognise its queries.
    pub host: HostAskers,
    /// Its running containers, in any network. `None` until it has listed them.
    pub containers: Option<Vec<Client>>,
}

/// A container of Docker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Client {
    /// Its name.
    pub name: String,
    /// Its address and its view, if it is in the network.
    pub member: Option<(IpAddr, View)>,
    /// Its first process.
    pub process: Process,
    /// The IDs of its endpoints, which change with its networks and with each start.
    pub endpoints: Vec<String>,
}

/// The first process of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    /// It has this ID.
    Known(u32),
    /// It may run already, but Docker tells its ID only after the start.
    Starting,
    /// The router is in another PID namespace.
    Hidden,
}

/// Whether a container waits for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Waits {
    No,
    /// It has a UDP socket without a destination, as musl uses, or its sockets cannot be read.
    Maybe,
    Yes,
}

impl Client {
    /// Looks at its sockets.
    pub(super) fn waits(&self, is_tcp: bool) -> Waits {
        let Process::Known(pid) = self.process else {
            return Waits::Maybe;
        };
        let protocol = if is_tcp { "tcp" } else { "udp" };
        // The files are gone with the container.
        let read = |family| fs::read_to_string(format!("/proc/{pid}/net/{protocol}{family}"));
        let tables = ["", "6"].map(|family| read(family).unwrap_or_default());
        waits(&tables.concat(), is_tcp)
    }
}

/// Reads the tables of `udp4_seq_show` (net/ipv4/udp.c) and its relatives. An IPv6 socket has an
/// IPv4 address at the end of its own.
pub(super) fn waits(tables: &str, is_tcp: bool) -> Waits {
    let embedded = format!("{:08X}", u32::from_ne_bytes(EMBEDDED.octets()));
    let end = |text: &str| {
        let (address, port) = text.split_once(':')?;
        let port = u16::from_str_radix(port, 16).ok()?;
        Some((address.ends_with(&embedded), port))
    };
    let sockets = tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        Some((end(fields.next()?)?, end(fields.next()?)?, fields.next()?))
    });
    let (mut has_server, mut has_unconnected) = (false, false);
    for socket in sockets {
        match socket {
            (_, (true, 53), ESTABLISHED) => return Waits::Yes,
            ((true, _), ..) => has_server = true,
            ((_, UNPRIVILEGED..), (_, 0), _) => has_unconnected = !is_tcp,
            _ => {}
        }
    }
    match has_server && has_unconnected {
        true => Waits::Maybe,
        false => Waits::No,
    }
}
