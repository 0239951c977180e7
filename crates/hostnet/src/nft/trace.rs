//! Reports the chains and rules that marked packets pass, like `nft monitor trace`.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};

use nix::libc::NETLINK_NETFILTER;

use super::change::{encode_ingress_chain, encode_rules};
use super::foreign::comment;
use super::message::{Attributes, Kind};
use super::socket::{NFGENMSG, Nft, NftError, attribute};
use super::{Chain, ChainRef, Family, Step, Table, TableRef};
use crate::buffers;
use crate::errors::ResultExt as _;
use crate::netlink::socket::{DATAGRAM_LEN, Socket, Wait, is_overflow};
use crate::netlink::{Answer, attributes, text};
use crate::sockaddr::field;

/// Tables that mark packets with [`Expr::Trace`](super::Expr::Trace), and the events of all marked
/// packets. It can be polled. The tables end with it, and since Linux 5.12 also with the process.
#[derive(Debug)]
pub struct Trace {
    /// The socket that owns the tables.
    pub nft: Nft,
    events: Socket,
    tables: Vec<TableRef>,
    /// By the kernel's ID. Only a packet's first event at each hook has its headers.
    packets: HashMap<u32, TracedPacket>,
    has_overflowed: bool,
}

/// A packet has matched a rule, or has reached the end of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceEvent {
    /// The kernel's ID of the packet. It changes with the incoming interface, and is soon reused.
    pub id: u32,
    /// The packet as it has entered the chain's hook.
    pub packet: TracedPacket,
    /// The chain.
    pub chain: ChainRef,
    /// The rule's handle. `None` for the chain's policy.
    pub handle: Option<u64>,
    /// What happens to the packet.
    pub verdict: TraceVerdict,
}

/// The verdict of a [`TraceEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceVerdict {
    /// The packet goes on to the next hook or table.
    Accept,
    /// It goes on in this table.
    Continue,
    /// It is dropped or rejected.
    Drop,
    /// A program gets it, and may return it (`NFQUEUE`).
    Queue,
}

/// The headers of a packet. The kernel also reports the first bytes of its payload, which are left
/// out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TracedPacket {
    /// Its source. An echo request has its identifier as the port.
    pub source: SocketAddr,
    /// Its destination. An echo reply has its identifier as the port.
    pub destination: SocketAddr,
    /// The number of the transport protocol.
    pub protocol: u8,
    /// The IP identification, or the flow label of IPv6. NAT keeps it.
    pub ip_id: u32,
    /// Further fields that NAT keeps: the sequence and acknowledgement numbers of TCP, the length of
    /// UDP, or the sequence number of an echo.
    pub numbers: [u32; 2],
    /// The flags of TCP, or the type and code of ICMP.
    pub flags: [u8; 2],
    /// The bytes after the transport header. For a GSO frame, those of all segments.
    pub payload_len: u16,
    /// The index of the incoming interface.
    pub iif: Option<u32>,
    /// The index of the outgoing interface.
    pub oif: Option<u32>,
}

/// What identifies a rule for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleFacts {
    /// Its position in the chain, from 1.
    pub position: usize,
    /// Its comment.
    pub comment: Option<String>,
    /// The named counter that it increments.
    pub counter: Option<String>,
    /// Whether it does NAT.
    pub translates: bool,
}

/// `NFNLGRP_NFTRACE`.
const GROUP: u32 = 9;
/// Bytes of events that the kernel keeps until they are read.
const BUFFER: usize = 8 << 20;
/// Most packets whose headers are remembered. Each needs them for some microseconds.
const MAX_PACKETS: usize = 4096;
/// `NFT_TRACETYPE_POLICY` and `NFT_TRACETYPE_RULE`.
const POLICY: u32 = 1;
const RULE: u32 = 3;

impl Trace {
    /// Creates the tables, and replaces those with their names.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn start(tables: &[Table]) -> Result<Self, NftError> {
        let open = || {
            let events = Socket::open(NETLINK_NETFILTER, DATAGRAM_LEN)?;
            buffers::set_receive(&events, BUFFER)?;
            events.join(GROUP)?;
            Ok(events)
        };
        let events = open().map_err(|source: io::Error| NftError::Open { source })?;
        let mut nft = Nft::open()?;
        nft.create_temporary(tables)?;
        Ok(Self {
            nft,
            events,
            tables: tables.iter().map(Table::reference).collect(),
            packets: HashMap::new(),
            has_overflowed: false,
        })
    }

    /// Adds a chain to a table of the family `netdev`. It gets the packets that arrive on these
    /// interfaces, before all other chains.
    ///
    /// # Errors
    /// The kernel lacks the hook, or an interface has gone.
    pub fn add_ingress(
        &mut self,
        table: &Table,
        chain: &Chain,
        interfaces: &[String],
    ) -> Result<(), NftError> {
        self.nft.create_temporary(std::slice::from_ref(table))?;
        self.tables.push(table.reference());
        let name = table.chain(&chain.name);
        self.nft.transaction(true, |messages| {
            encode_ingress_chain(&name, interfaces, messages);
            encode_rules(&name, &chain.rules, messages);
        })
    }

    /// Calls `each` for up to `most` events that wait. Returns whether there may be more.
    pub fn read(&mut self, most: usize, mut each: impl FnMut(TraceEvent)) -> bool {
        for _ in 0..most {
            match self.events.receive(Wait::No) {
                Ok(answers) => answers
                    .flatten()
                    .filter(|answer| answer.kind == Kind::Traced as u16)
                    .filter_map(|answer| event(&answer, &mut self.packets))
                    .for_each(&mut each),
                Err(error) if is_overflow(&error) => self.has_overflowed = true,
                // The queue is empty.
                Err(_) => return false,
            }
        }
        true
    }

    /// Whether the kernel has discarded events, because they were read too slowly.
    pub const fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }
}

impl AsFd for Trace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.events.as_fd()
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let delete = |table: &TableRef| Step::Delete(table.family, table.name.clone());
        let steps = Vec::from_iter(self.tables.iter().map(delete));
        self.nft
            .apply(&steps)
            .or_warn("cannot remove the rules of a trace");
    }
}

impl Nft {
    /// Creates tables that the kernel deletes when this socket is closed. Before Linux 5.12 it does
    /// not, and the caller has to find those of killed processes.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn create_temporary(&mut self, tables: &[Table]) -> Result<(), NftError> {
        let steps = |step: fn(Table) -> Step| Vec::from_iter(tables.iter().cloned().map(step));
        match self.apply(&steps(Step::CreateOwned)) {
            Err(NftError::Refused { .. }) => self.apply(&steps(Step::Replace)),
            created => created,
        }
    }

    /// The rule with this handle, unless it has been deleted.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn rule(&mut self, chain: &ChainRef, handle: u64) -> Result<Option<RuleFacts>, NftError> {
        let about = |message: &mut Attributes<'_>| {
            message.text(1, &chain.table);
            message.text(2, &chain.chain);
        };
        let read = |answer: &Answer<'_>| {
            let rule = answer.payload.get(NFGENMSG..)?;
            let is_it = field(attribute(rule, 3)?, 0) == Some(handle.to_be_bytes());
            Some(is_it.then(|| rule.to_vec()))
        };
        let rules = self.dump("list rules", Kind::GetRule, chain.family, about, read)?;
        Ok((1..).zip(rules).find_map(|(position, rule)| {
            let rule = rule?;
            let exprs = attributes(attribute(&rule, 4)?);
            let exprs = exprs
                .filter_map(|(_, expr)| Some((text(attribute(expr, 1)?), attribute(expr, 2)?)));
            let exprs = Vec::from_iter(exprs);
            let counter = exprs.iter().find(|(name, _)| name == "objref");
            let is_nat = |(name, data): &(String, &[u8])| match &**name {
                "target" => matches!(attribute(data, 1), Some(b"DNAT\0" | b"REDIRECT\0")),
                name => matches!(name, "nat" | "redir"),
            };
            Some(RuleFacts {
                position,
                comment: comment(&rule).map(text),
                counter: counter.and_then(|(_, data)| attribute(data, 2).map(text)),
                translates: exprs.iter().any(is_nat),
            })
        }))
    }
}

/// Reads an event (`enum nft_trace_attributes`).
fn event(answer: &Answer<'_>, packets: &mut HashMap<u32, TracedPacket>) -> Option<TraceEvent> {
    let mut all: [&[u8]; 17] = Default::default();
    for (kind, value) in answer.attributes(NFGENMSG) {
        if let Some(place) = all.get_mut(usize::from(kind)) {
            *place = value;
        }
    }
    let number = |value: &[u8]| field(value, 0).map(u32::from_be_bytes);
    let id = number(all[6])?;
    if !all[8].is_empty() {
        if packets.len() >= MAX_PACKETS {
            packets.clear();
        }
        match TracedPacket::read(all[8], all[9], [all[10], all[12]].map(number)) {
            Some(packet) => packets.insert(id, packet),
            None => packets.remove(&id),
        };
    }
    let (handle, code) = match number(all[4])? {
        RULE => (
            Some(u64::from_be_bytes(field(all[3], 0)?)),
            number(attribute(all[5], 1)?)?,
        ),
        POLICY => (None, number(all[16])?),
        _ => return None,
    };
    let family = match answer.payload.first()? {
        1 => Family::Inet,
        2 => Family::Ip,
        5 => Family::Netdev,
        7 => Family::Bridge,
        10 => Family::Ip6,
        _ => return None,
    };
    Some(TraceEvent {
        id,
        packet: *packets.get(&id)?,
        chain: ChainRef {
            family,
            table: text(all[1]),
            chain: text(all[2]),
        },
        handle,
        // `NF_DROP`, `NF_ACCEPT` and `NF_QUEUE`, within `NF_VERDICT_MASK`.
        verdict: match code & 0xff {
            0 => TraceVerdict::Drop,
            1 => TraceVerdict::Accept,
            3 => TraceVerdict::Queue,
            _ => TraceVerdict::Continue,
        },
    })
}

impl TracedPacket {
    /// `None` for a later fragment, and for other protocols than TCP, UDP, SCTP and ICMP.
    fn read(ip: &[u8], transport: &[u8], [iif, oif]: [Option<u32>; 2]) -> Option<Self> {
        let be16 = |bytes: &[u8], at| field(bytes, at).map(u16::from_be_bytes);
        let v4 = |at| Some(IpAddr::from(field::<4>(ip, at)?));
        let v6 = |at| Some(IpAddr::from(Ipv6Addr::from(field::<16>(ip, at)?)));
        let (addresses, protocol, id, len) = match ip.first()? >> 4 {
            4 => {
                let len = be16(ip, 2)?.saturating_sub(u16::from(ip[0] & 0xf) * 4);
                ([v4(12)?, v4(16)?], ip[9], be16(ip, 4)?.into(), len)
            }
            6 => {
                let label = u32::from_be_bytes(field(ip, 0)?) & 0xf_ffff;
                ([v6(8)?, v6(24)?], ip[6], label, be16(ip, 4)?)
            }
            _ => return None,
        };
        let header: [u8; 8] = field(transport, 0)?;
        let [first, second, third, fourth] = [0, 2, 4, 6].map(|at| be16(&header, at).unwrap_or(0));
        let (ports, numbers, flags, header_len) = match (protocol, header[0]) {
            (6, _) => {
                let [offset, flags] = field(transport, 12)?;
                let numbers = [field(transport, 4)?, field(transport, 8)?].map(u32::from_be_bytes);
                let header_len = u16::from(offset >> 4) * 4;
                ([first, second], numbers, [flags, 0], header_len)
            }
            (17 | 132, _) => ([first, second], [third.into(), 0], [0; 2], 8),
            (1, 8) | (58, 128) => ([third, 0], [fourth.into(), 0], first.to_be_bytes(), 8),
            (1, 0) | (58, 129) => ([0, third], [fourth.into(), 0], first.to_be_bytes(), 8),
            (1 | 58, _) => ([0; 2], [0; 2], first.to_be_bytes(), 8),
            _ => return None,
        };
        Some(Self {
            source: (addresses[0], ports[0]).into(),
            destination: (addresses[1], ports[1]).into(),
            protocol,
            ip_id: id,
            numbers,
            flags,
            payload_len: len.saturating_sub(header_len),
            iif,
            oif,
        })
    }
}
