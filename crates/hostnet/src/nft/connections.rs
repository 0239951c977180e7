//! Lists, changes and forgets the connections that the kernel tracks
//! (linux/netfilter/nfnetlink_conntrack.h).

mod window;

use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::NLM_F_ACK;
use nix::errno::Errno;

use super::Family;
use super::change::number;
use super::message::{Attributes, Kind, Messages, NESTED};
use super::socket::{Counted, NFGENMSG, Nft, NftError};
use crate::netlink::{Answer, attributes};
use crate::sockaddr::field;
use crate::sysctl;
pub use window::{ConnectionEntry, WindowChange};

/// A connection that the kernel tracks, some of them for two minutes after their end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedConnection {
    /// Distinguishes the entry from a later one with the same addresses and ports. Two entries can
    /// have the same number if these differ.
    pub id: u32,
    /// Who opened it.
    pub client: IpAddr,
    /// The client's port; 0 without ports.
    pub client_port: u16,
    /// The address to which the client sends. Differs from the server's if it was translated, as
    /// that of a Service.
    pub asked: IpAddr,
    /// The port to which the client sends.
    pub asked_port: u16,
    /// Who answers.
    pub server: IpAddr,
    /// The server's port; 0 without ports.
    pub port: u16,
    /// The number of the transport protocol.
    pub protocol: u8,
    /// Whether the server has answered.
    pub is_answered: bool,
    /// How far a TCP connection has come. Other protocols are always open.
    pub phase: Phase,
    /// Whether a reset has closed it.
    pub is_reset: bool,
    /// Whether the client, and the server, have sent TCP data that is not acknowledged yet.
    pub unacknowledged: [bool; 2],
    /// Seconds since its last packet, at least. Newer kernels ignore a repeated SYN.
    pub idle: u32,
    /// What the client has sent. `None` if the connection is older than the counting, which a rule
    /// with [`Tracked::Bytes`](super::Tracked::Bytes) switches on.
    pub sent: Option<Counted>,
    /// What the client has received.
    pub received: Option<Counted>,
}

/// The state of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is incomplete.
    Opening,
    /// Both sides can send.
    Open,
    /// The client has closed it, and the server has only acknowledged that.
    Abandoned,
    /// One side has closed it.
    Closing,
    /// Both sides have closed it, or one has reset it.
    Closed,
}

/// The packets of one direction of a TCP or UDP connection, as they arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Direction {
    /// The number of the transport protocol.
    pub protocol: u8,
    /// Their source.
    pub source: SocketAddr,
    /// Their destination, before it is translated.
    pub destination: SocketAddr,
}

impl Direction {
    /// The kernel finds an entry by either of its directions. See [`Tuple::read`] for the numbers.
    fn encode(&self, attributes: &mut Attributes<'_>) {
        attributes.nest(ORIGINAL, |tuple| {
            tuple.nest(1, |addresses| {
                for (kind, end) in [(1, self.source), (2, self.destination)] {
                    match end.ip() {
                        IpAddr::V4(v4) => addresses.bytes(kind, &v4.octets()),
                        IpAddr::V6(v6) => addresses.bytes(kind + 2, &v6.octets()),
                    }
                }
            });
            tuple.nest(2, |ports| {
                ports.bytes(1, &[self.protocol]);
                ports.bytes(2, &self.source.port().to_be_bytes());
                ports.bytes(3, &self.destination.port().to_be_bytes());
            });
        });
    }
}

/// A connection whose client address was not translated, and that has got no answer yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unanswered {
    /// Who opened it.
    pub client: IpAddr,
    /// Who should answer, after translation.
    pub server: IpAddr,
    key: EntryKey,
}

/// Identifies an entry for its deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EntryKey {
    family: u8,
    /// The first packet's addresses and ports, as the kernel has encoded them.
    original: Vec<u8>,
    /// Distinguishes the entry from a later one with the same addresses.
    id: Vec<u8>,
    /// `None` for the default zone.
    zone: Option<Vec<u8>>,
}

impl EntryKey {
    fn of(entry: &Entry<'_>, client: IpAddr) -> Self {
        Self {
            family: family_of(client),
            original: entry.original.to_vec(),
            id: entry.id.to_vec(),
            zone: entry.zone.map(<[u8]>::to_vec),
        }
    }
}

impl Nft {
    /// Calls `each` for the tracked connections of both families while it reads them. One can come
    /// twice if others end meanwhile.
    ///
    /// # Errors
    /// The kernel does not list connections, because it lacks `nf_conntrack_netlink`.
    pub fn connections(
        &mut self,
        mut each: impl FnMut(&TrackedConnection),
    ) -> Result<(), NftError> {
        let timeouts = Timeouts::read();
        self.entries(|entry| entry.connection(&timeouts).iter().for_each(&mut each))
    }

    /// Connections that wait for an answer, have kept their client's address, and for whose client
    /// and server `select` returns true.
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn unanswered(
        &mut self,
        select: impl Fn(IpAddr, IpAddr) -> bool,
    ) -> Result<Vec<Unanswered>, NftError> {
        let mut found = Vec::new();
        self.entries(|entry| {
            let tuples = (Tuple::read(entry.original), Tuple::read(entry.reply));
            let (Some(original), Some(reply)) = tuples else {
                return;
            };
            let (client, server) = (original.source, reply.source);
            let is_translated = reply.destination != client;
            if !entry.is_answered() && !is_translated && select(client, server) {
                found.push(Unanswered {
                    client,
                    server,
                    key: EntryKey::of(entry, client),
                });
            }
        })?;
        Ok(found)
    }

    /// The address to which a client has sent, before its connection was translated to `server`.
    /// `None` if the kernel tracks no such connection.
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn asked(
        &mut self,
        protocol: u8,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Result<Option<IpAddr>, NftError> {
        let answers = Direction {
            protocol,
            source: server,
            destination: client,
        };
        let original = self.entry(&answers, |entry| Tuple::read(entry.original))?;
        Ok(original.map(|original| original.destination))
    }

    /// Reads the entry that has this direction.
    fn entry<T>(
        &mut self,
        direction: &Direction,
        read: impl Fn(&Entry<'_>) -> Option<T>,
    ) -> Result<Option<T>, NftError> {
        let get = |messages: &mut Messages| {
            let family = family_of(direction.source.ip());
            messages.add(Kind::GetConnection, NLM_F_ACK, family, |a| {
                direction.encode(a);
            });
        };
        let mut found = None;
        let each = |answer: &Answer<'_>| found = read(&Entry::read(answer));
        self.request("find a connection", get, each)?;
        Ok(found)
    }

    /// Calls `each` for the entries of both families.
    fn entries(&mut self, mut each: impl FnMut(&Entry<'_>)) -> Result<(), NftError> {
        let each = |answer: &Answer<'_>| each(&Entry::read(answer));
        let listed = self.list("list connections", Kind::GetConnection, ALL, |_| (), each);
        match listed {
            // No module handles the request (`nfnetlink_rcv_msg`, net/netfilter/nfnetlink.c).
            Err(NftError::Refused {
                errno: Errno::EINVAL,
                ..
            }) => Err(NftError::ConnectionsNotListed),
            // The kernel does not say whether the list changed meanwhile.
            listed => listed.map(drop),
        }
    }

    /// Forgets a connection, so that its next packet is translated anew. Succeeds if it has ended.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn forget(&mut self, connection: &Unanswered) -> Result<(), NftError> {
        self.delete_entry(&connection.key)
    }

    /// Forgets the connections for which `select` returns true.
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn forget_where(
        &mut self,
        mut select: impl FnMut(&TrackedConnection) -> bool,
    ) -> Result<(), NftError> {
        let (timeouts, mut keys) = (Timeouts::read(), Vec::new());
        self.entries(|entry| {
            let selected = entry.connection(&timeouts).filter(&mut select);
            keys.extend(selected.map(|connection| EntryKey::of(entry, connection.client)));
        })?;
        keys.iter().try_for_each(|key| self.delete_entry(key))
    }

    /// Forgets the connections for which `select` returns true. It gets the client, the server, and
    /// the address under which the server sees the client.
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn forget_by_source(
        &mut self,
        select: impl Fn(IpAddr, IpAddr, IpAddr) -> bool,
    ) -> Result<(), NftError> {
        let mut keys = Vec::new();
        self.entries(|entry| {
            if let Some(original) = Tuple::read(entry.original)
                && let Some(reply) = Tuple::read(entry.reply)
                && select(original.source, reply.source, reply.destination)
            {
                keys.push(EntryKey::of(entry, original.source));
            }
        })?;
        keys.iter().try_for_each(|key| self.delete_entry(key))
    }

    fn delete_entry(&mut self, connection: &EntryKey) -> Result<(), NftError> {
        let forget = |messages: &mut Messages| {
            messages.add(Kind::DelConnection, NLM_F_ACK, connection.family, |a| {
                a.bytes(ORIGINAL | NESTED, &connection.original);
                a.bytes(ID, &connection.id);
                if let Some(zone) = &connection.zone {
                    a.bytes(ZONE, zone);
                }
            });
        };
        self.request("forget a connection", forget, |_| ())
    }

    /// Clears these bits in the marks of all connections, except where they have the value `kept`.
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn clear_marks(&mut self, bits: u32, kept: u32) -> Result<(), NftError> {
        let mut marked = Vec::new();
        self.entries(|entry| {
            let mark = entry.mark & bits;
            let client = Tuple::read(entry.original).map(|original| original.source);
            if let Some(client) = client.filter(|_| mark != 0 && mark != kept) {
                let zone = entry.zone.map(<[u8]>::to_vec);
                marked.push((family_of(client), entry.original.to_vec(), zone));
            }
        })?;
        for connections in marked.chunks(CHANGED_AT_ONCE) {
            let clear = |messages: &mut Messages| {
                for (family, original, zone) in connections {
                    messages.add(Kind::NewConnection, NLM_F_ACK, *family, |a| {
                        a.bytes(ORIGINAL | NESTED, original);
                        if let Some(zone) = zone {
                            a.bytes(ZONE, zone);
                        }
                        a.be32(MARK, 0);
                        a.be32(MARK_MASK, bits);
                    });
                }
            };
            self.request("clear the marks of connections", clear, |_| ())?;
        }
        Ok(())
    }
}

/// `AF_UNSPEC`: the connections of both families.
const ALL: u8 = 0;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const TCP: u8 = 6;
const UDP: u8 = 17;
const SCTP: u8 = 132;
/// `CTA_TUPLE_ORIG` and `CTA_TUPLE_REPLY`.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
/// `CTA_STATUS`, and its bit `IPS_SEEN_REPLY`.
const STATUS: u16 = 3;
const SEEN_REPLY: u32 = 1 << 1;
/// `CTA_PROTOINFO`.
const STATE: u16 = 4;
/// The sysctls for the states from `TCP_CONNTRACK_SYN_SENT` to `TCP_CONNTRACK_CLOSE`.
const STATES: [(&str, Phase); 8] = [
    ("syn_sent", Phase::Opening),
    ("syn_recv", Phase::Opening),
    ("established", Phase::Open),
    ("fin_wait", Phase::Closing),
    ("close_wait", Phase::Abandoned),
    ("last_ack", Phase::Closed),
    ("time_wait", Phase::Closed),
    ("close", Phase::Closed),
];
/// `IP_CT_TCP_FLAG_CLOSE_INIT` and `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED`.
const CLOSED_FIRST: u8 = 0x04;
const UNACKNOWLEDGED: u8 = 0x10;
/// `CTA_HELP`.
const HELPER: u16 = 5;
/// `CTA_TIMEOUT`.
const LEFT: u16 = 7;
/// `CTA_MARK`, `CTA_ID`, `CTA_ZONE` and `CTA_MARK_MASK`.
const MARK: u16 = 8;
const ID: u16 = 12;
const ZONE: u16 = 18;
const MARK_MASK: u16 = 21;
/// `CTA_COUNTERS_ORIG` and `CTA_COUNTERS_REPLY`.
const SENT: u16 = 9;
const RECEIVED: u16 = 10;
/// Connections in one request. The acknowledgements have to fit into the socket's buffer.
const CHANGED_AT_ONCE: usize = 100;

fn family_of(address: IpAddr) -> u8 {
    number(match address {
        IpAddr::V4(_) => Family::Ip,
        IpAddr::V6(_) => Family::Ip6,
    })
}

/// Seconds for which an entry stays after a packet.
#[derive(Debug)]
pub struct Timeouts {
    /// By [`STATES`].
    tcp: [u32; STATES.len()],
    /// The limit for TCP while data is not acknowledged.
    unacknowledged: u32,
    udp: u32,
    udp_stream: u32,
    icmp: u32,
}

impl Timeouts {
    /// Reads the timeouts of the calling thread's network namespace.
    pub fn read() -> Self {
        let read = |name: &str| {
            let value = sysctl::read(&format!("net/netfilter/nf_conntrack_{name}"));
            value.ok().and_then(|secs| secs.parse().ok()).unwrap_or(0)
        };
        Self {
            tcp: STATES.map(|(state, _)| read(&format!("tcp_timeout_{state}"))),
            unacknowledged: read("tcp_timeout_unacknowledged"),
            udp: read("udp_timeout"),
            udp_stream: read("udp_timeout_stream"),
            icmp: read("icmp_timeout"),
        }
    }

    /// The timeout of an open TCP connection, with or without data that is not acknowledged.
    pub fn of_open(&self, is_unacknowledged: bool) -> u32 {
        let [_, _, open, ..] = self.tcp;
        match is_unacknowledged {
            true => open.min(self.unacknowledged),
            false => open,
        }
    }

    /// The timeout of a UDP flow with answers, after a packet that is two seconds later than its first.
    pub const fn of_stream(&self) -> u32 {
        self.udp_stream
    }

    /// The timeout of a TCP connection after a reset.
    pub const fn of_reset(&self) -> u32 {
        let [.., close] = self.tcp;
        close
    }

    /// The kernel does not tell which of two timeouts applies. The shorter one errs towards "just
    /// now".
    fn idle(&self, protocol: u8, state: Option<usize>, left: u32) -> u32 {
        let possible = match (protocol, state) {
            (TCP, Some(state)) => [self.tcp[state], self.unacknowledged],
            (UDP, _) => [self.udp, self.udp_stream],
            (ICMP | ICMPV6, _) => [self.icmp; 2],
            _ => [0; 2],
        };
        let timeout = possible.into_iter().filter(|secs| *secs >= left).min();
        // The kernel rounds down.
        timeout.unwrap_or(0).saturating_sub(left.saturating_add(1))
    }
}

/// A tracked connection as the kernel has encoded it. Missing attributes are empty.
#[derive(Default)]
struct Entry<'a> {
    original: &'a [u8],
    reply: &'a [u8],
    status: u32,
    state: &'a [u8],
    /// Seconds until the entry expires.
    left: u32,
    mark: u32,
    sent: Option<&'a [u8]>,
    received: Option<&'a [u8]>,
    id: &'a [u8],
    zone: Option<&'a [u8]>,
    has_helper: bool,
}

impl<'a> Entry<'a> {
    fn read(answer: &Answer<'a>) -> Self {
        let mut entry = Self::default();
        let be32 = |value| field(value, 0).map_or(0, u32::from_be_bytes);
        for (kind, value) in answer.attributes(NFGENMSG) {
            match kind {
                ORIGINAL => entry.original = value,
                REPLY => entry.reply = value,
                STATUS => entry.status = be32(value),
                STATE => entry.state = value,
                LEFT => entry.left = be32(value),
                MARK => entry.mark = be32(value),
                SENT => entry.sent = Some(value),
                RECEIVED => entry.received = Some(value),
                ID => entry.id = value,
                ZONE => entry.zone = Some(value),
                HELPER => entry.has_helper = true,
                _ => {}
            }
        }
        entry
    }

    const fn is_answered(&self) -> bool {
        self.status & SEEN_REPLY != 0
    }

    fn connection(&self, timeouts: &Timeouts) -> Option<TrackedConnection> {
        let (state, flags) = tcp_state(self.state);
        let (original, reply) = (Tuple::read(self.original)?, Tuple::read(self.reply)?);
        Some(TrackedConnection {
            id: field(self.id, 0).map_or(0, u32::from_be_bytes),
            client: original.source,
            client_port: original.port,
            asked: original.destination,
            asked_port: original.destination_port,
            server: reply.source,
            port: reply.port,
            protocol: reply.protocol,
            is_answered: self.is_answered(),
            phase: match state.map_or(Phase::Open, |state| STATES[state].1) {
                Phase::Abandoned if flags[0] & CLOSED_FIRST == 0 => Phase::Closing,
                phase => phase,
            },
            is_reset: state == Some(STATES.len() - 1),
            unacknowledged: flags.map(|flags| flags & UNACKNOWLEDGED != 0),
            idle: timeouts.idle(reply.protocol, state, self.left),
            sent: self.sent.map(counted),
            received: self.received.map(counted),
        })
    }
}

/// The addresses of a direction, its protocol, and its ports.
struct Tuple {
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    port: u16,
    destination_port: u16,
}

impl Tuple {
    fn read(encoded: &[u8]) -> Option<Self> {
        let (mut source, mut destination) = (None, None);
        let (mut protocol, mut port, mut destination_port) = (0, 0, 0);
        for (kind, part) in attributes(encoded) {
            for (field_kind, value) in attributes(part) {
                match (kind, field_kind) {
                    // `CTA_IP_V4_SRC`, `CTA_IP_V4_DST`, `CTA_IP_V6_SRC` and `CTA_IP_V6_DST`.
                    (1, 1) => source = field::<4>(value, 0).map(IpAddr::from),
                    (1, 2) => destination = field::<4>(value, 0).map(IpAddr::from),
                    (1, 3) => source = field::<16>(value, 0).map(IpAddr::from),
                    (1, 4) => destination = field::<16>(value, 0).map(IpAddr::from),
                    // `CTA_PROTO_NUM`, `CTA_PROTO_SRC_PORT` and `CTA_PROTO_DST_PORT`.
                    (2, 1) => protocol = value.first().copied().unwrap_or(0),
                    (2, 2) => port = field(value, 0).map_or(0, u16::from_be_bytes),
                    (2, 3) => destination_port = field(value, 0).map_or(0, u16::from_be_bytes),
                    _ => {}
                }
            }
        }
        Some(Self {
            source: source?,
            destination: destination?,
            protocol,
            port: match protocol {
                TCP | UDP | SCTP => port,
                _ => 0,
            },
            destination_port,
        })
    }
}

/// The index in [`STATES`], and the flags of the client and the server (`CTA_PROTOINFO_TCP`).
fn tcp_state(info: &[u8]) -> (Option<usize>, [u8; 2]) {
    let (mut state, mut flags) = (None, [0; 2]);
    let tcp = attributes(info).filter(|(kind, _)| *kind == 1);
    for (kind, value) in tcp.flat_map(|(_, tcp)| attributes(tcp)) {
        let first = value.first().copied().unwrap_or(0);
        match kind {
            1 => state = usize::from(first).checked_sub(1),
            4 => flags[0] = first,
            5 => flags[1] = first,
            _ => {}
        }
    }
    (state.filter(|state| *state < STATES.len()), flags)
}

/// `CTA_COUNTERS_PACKETS` and `CTA_COUNTERS_BYTES`.
fn counted(encoded: &[u8]) -> Counted {
    let mut counted = Counted::default();
    for (kind, value) in attributes(encoded) {
        let value = field(value, 0).map_or(0, u64::from_be_bytes);
        match kind {
            1 => counted.packets = value,
            2 => counted.bytes = value,
            _ => {}
        }
    }
    counted
}
