//! Finds the container behind a query that Docker forwards from the host.
//!
//! Such a query does not say whose it is. But its container has a socket that waits for Docker's
//! embedded server, and `/proc` shows each network namespace's sockets without any capability.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use ipnet::IpNet;

use super::View;
use super::activity::{Activity, counters};
use super::rules::HostAskers;
use crate::shared::Shared;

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
    /// Its ID.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its address and its view, if it is in the network.
    pub member: Option<(IpAddr, View)>,
    /// Its addresses in other networks, while it starts. Its interfaces get them only at the end.
    pub further: Vec<IpNet>,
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
    /// It may run already, but its ID is not final.
    Starting,
    /// The router does not see it, for example from another PID namespace.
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

/// The sockets of a container that may be a resolver's.
#[derive(Debug)]
pub(super) struct Sockets {
    pub(super) waits: Waits,
    pub(super) inodes: Vec<u64>,
}

impl Client {
    /// Whether it may have sent a query that has arrived at `asked`.
    pub(super) fn waits(&self, is_tcp: bool, activity: &Shared<Activity>, asked: Instant) -> Waits {
        let pid = match self.process {
            Process::Known(pid) => pid,
            Process::Starting => match first_processes().get(&self.id) {
                Some(pid) => *pid,
                None => return Waits::No,
            },
            Process::Hidden => return Waits::Maybe,
        };
        // The files are gone with the container.
        let read = |file| fs::read_to_string(format!("/proc/{pid}/net/{file}")).unwrap_or_default();
        if is_tcp {
            // The kernel lists TCP sockets from one large table, which takes milliseconds.
            let may_wait = established(&read("snmp")).is_none_or(|count| count > 0);
            let table = if may_wait { read("tcp") } else { String::new() };
            return sockets(&table, true).waits;
        }
        let sockets = sockets(&(read("udp") + &read("udp6")), false);
        let counters = (sockets.waits != Waits::No)
            .then(|| counters(pid))
            .flatten();
        let times = [asked, Instant::now()];
        activity.lock().waits(pid, sockets, counters, times)
    }
}

/// The oldest process of each container, by the ID in the path of its cgroup. Docker tells that only
/// after the start, and not at all if the container hangs.
pub fn first_processes() -> BTreeMap<String, u32> {
    let is_id = |part: &&str| part.len() == 64 && part.bytes().all(|one| one.is_ascii_hexdigit());
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut found = Vec::new();
    for pid in processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let groups = read("cgroup");
        let Some(id) = groups.split(['/', '-', '.', '\n']).find(is_id) else {
            continue;
        };
        // The start time is the 22nd field, after a name that may have blanks (proc_pid_stat(5)).
        let stat = read("stat");
        let fields = stat.rsplit(')').next().unwrap_or_default();
        let start = fields.split_whitespace().nth(19).map(str::parse::<u64>);
        found.extend(
            start
                .and_then(Result::ok)
                .map(|start| (start, pid, id.to_owned())),
        );
    }
    found.sort_unstable();
    found
        .into_iter()
        .rev()
        .map(|(_, pid, id)| (id, pid))
        .collect()
}

/// The number of open TCP connections (`CurrEstab`, RFC 4022).
fn established(snmp: &str) -> Option<u64> {
    let row = snmp.lines().rfind(|line| line.starts_with("Tcp:"))?;
    row.split_whitespace().nth(9)?.parse().ok()
}

/// Reads the tables of `udp4_seq_show` (net/ipv4/udp.c) and its relatives. An IPv6 socket has an
/// IPv4 address at the end of its own.
pub(super) fn sockets(tables: &str, is_tcp: bool) -> Sockets {
    let embedded = format!("{:08X}", u32::from_ne_bytes(EMBEDDED.octets()));
    let end = |text: &str| {
        let (address, port) = text.split_once(':')?;
        let port = u16::from_str_radix(port, 16).ok()?;
        Some((address.ends_with(&embedded), port))
    };
    let rows = tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let socket = (end(fields.next()?)?, end(fields.next()?)?, fields.next()?);
        Some((socket, fields.nth(5)?.parse::<u64>().ok()?))
    });
    let (mut waits, mut inodes, mut has_server) = (Waits::No, Vec::new(), false);
    for (socket, inode) in rows {
        waits = waits.max(match socket {
            (_, (true, 53), ESTABLISHED) => Waits::Yes,
            // The server's end has IPv4, whatever the client's has.
            ((true, _), _, ESTABLISHED) if is_tcp => Waits::Yes,
            ((true, _), ..) => {
                has_server = true;
                continue;
            }
            ((_, UNPRIVILEGED..), (_, 0), _) if !is_tcp => Waits::Maybe,
            _ => continue,
        });
        inodes.push(inode);
    }
    if waits == Waits::Maybe && !has_server {
        waits = Waits::No;
    }
    Sockets { waits, inodes }
}
