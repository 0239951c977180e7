//! Finds the rules that drop packets of one address, like `nft monitor trace`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use netlink_sys::protocols::NETLINK_NETFILTER;

use super::message::Kind;
use super::rule::{Base, Expr, Meta, Operator, Register, Rule};
use super::socket::{NFGENMSG, Nft, NftError};
use super::{Chain, ChainKind, ChainRef, Family, Hook, HookPoint, Step, Table};
use crate::buffers;
use crate::errors::ResultExt as _;
use crate::kernel::Feature;
use crate::netlink::socket::{DATAGRAM_LEN, Socket, Wait, is_overflow};
use crate::netlink::{Answer, attributes, text};
use crate::sockaddr::field;

/// A trace that is going on. It ends when it is dropped.
#[derive(Debug)]
pub struct Trace {
    nft: Nft,
    events: Socket,
    table: String,
}

/// A packet that was dropped, and where.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DroppedPacket {
    /// The chain.
    pub chain: ChainRef,
    /// Position of the rule in the chain, from 1. `None`: the chain's policy.
    pub rule: Option<usize>,
    /// Source address of the packet.
    pub from: IpAddr,
    /// Destination address of the packet.
    pub to: IpAddr,
}

/// `NFNLGRP_NFTRACE`.
const GROUP: u32 = 9;
/// Bytes of events that the kernel keeps until they are read.
const BUFFER: usize = 4 << 20;
/// Each packet passes tens of rules, and each is an event.
const PACKETS_PER_SECOND: u32 = 50;
/// Before all other chains, and after address translation.
const FIRST: i32 = -400;
const TRANSLATED: i32 = -90;
/// `NFT_TRACETYPE_POLICY` and `NFT_TRACETYPE_RULE`.
const POLICY: u32 = 1;
const RULE: u32 = 3;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;

impl Trace {
    /// Starts to trace packets from and to an address. The tables `table` exist until the end.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn start(table: &str, address: IpAddr) -> Result<Self, NftError> {
        let open = || {
            let events = Socket::open(NETLINK_NETFILTER, DATAGRAM_LEN)?;
            buffers::set_receive(&events, BUFFER)?;
            events.join(GROUP)?;
            Ok(events)
        };
        let events = open().map_err(|source: io::Error| NftError::Open { source })?;
        let mut nft = Nft::open()?;
        let [frames, packets] = tables(table, address).map(Step::Replace);
        match nft.apply(&[frames, packets.clone()]) {
            Err(error) if error.lacks(Feature::BridgeTables) => nft.apply(&[packets])?,
            applied => applied?,
        }
        let table = table.to_owned();
        Ok(Self { nft, events, table })
    }

    /// Removes the tables of a program that was killed during a trace.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn clear(table: &str) -> Result<(), NftError> {
        clear(&mut Nft::open()?, table)
    }

    /// The packets that were dropped since the start, without repetitions.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn dropped(&mut self) -> Result<BTreeSet<DroppedPacket>, NftError> {
        let mut packets = BTreeMap::new();
        let mut found = BTreeSet::new();
        loop {
            let answers = match self.events.receive(Wait::No) {
                Ok(answers) => answers,
                Err(error) if is_overflow(&error) => continue,
                // The queue is empty.
                Err(_) => break,
            };
            for answer in answers.flatten() {
                if answer.kind == Kind::Traced as u16 {
                    found.extend(read(&answer, &mut packets));
                }
            }
        }
        let mut dropped = BTreeSet::new();
        for (chain, handle, from, to) in found {
            let rule = match handle {
                Some(handle) => {
                    let rules = self.nft.handles(&chain)?;
                    rules.iter().position(|rule| *rule == handle)
                }
                None => None,
            };
            dropped.insert(DroppedPacket {
                chain,
                rule: rule.map(|index| index + 1),
                from,
                to,
            });
        }
        Ok(dropped)
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        clear(&mut self.nft, &self.table).or_warn("cannot remove the rules of a trace");
    }
}

fn clear(nft: &mut Nft, table: &str) -> Result<(), NftError> {
    let delete = |family| Step::Delete(family, table.to_owned());
    nft.apply(&[Family::Bridge, Family::Inet].map(delete))
}

/// The dropping chain, the rule's handle, and the packet's addresses.
type Found = (ChainRef, Option<u64>, IpAddr, IpAddr);

/// Reads an event (`enum nft_trace_attributes`). Only the first event of a packet in each chain has
/// its addresses.
fn read(answer: &Answer<'_>, packets: &mut BTreeMap<u32, (IpAddr, IpAddr)>) -> Option<Found> {
    let all: BTreeMap<u16, &[u8]> = answer.attributes(NFGENMSG).collect();
    let number = |kind| Some(u32::from_be_bytes(field(all.get(&kind)?, 0)?));
    let id = number(6)?;
    if let Some(addresses) = all.get(&8).and_then(|header| addresses(header)) {
        packets.insert(id, addresses);
    }
    let verdict = || {
        let mut verdict = attributes(all.get(&5)?);
        let code = verdict.find(|(kind, _)| *kind == 1)?.1;
        Some(u32::from_be_bytes(field(code, 0)?))
    };
    // `NF_DROP` is 0.
    let handle = match number(4)? {
        RULE if verdict() == Some(0) => {
            let handle = u64::from_be_bytes(field(all.get(&3)?, 0)?);
            Some(handle)
        }
        POLICY if number(16) == Some(0) => None,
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
    let chain = ChainRef {
        family,
        table: text(all.get(&1)?),
        chain: text(all.get(&2)?),
    };
    let (from, to) = packets.get(&id)?;
    Some((chain, handle, *from, *to))
}

/// The source and destination in an IP header.
fn addresses(header: &[u8]) -> Option<(IpAddr, IpAddr)> {
    let v4 = |at| Some(IpAddr::from(field::<4>(header, at)?));
    let v6 = |at| Some(IpAddr::from(Ipv6Addr::from(field::<16>(header, at)?)));
    match header.first()? >> 4 {
        4 => Some((v4(12)?, v4(16)?)),
        6 => Some((v6(8)?, v6(24)?)),
        _ => None,
    }
}

/// The tables that mark the packets for tracing.
fn tables(name: &str, address: IpAddr) -> [Table; 2] {
    let (octets, ethertype, family, offsets) = match address {
        IpAddr::V4(v4) => (v4.octets().to_vec(), [0x08, 0x00], NFPROTO_IPV4, [12, 16]),
        IpAddr::V6(v6) => (v6.octets().to_vec(), [0x86, 0xdd], NFPROTO_IPV6, [8, 24]),
    };
    let len = if address.is_ipv4() { 4 } else { 16 };
    let rules = |protocol: Meta, value: &[u8]| {
        let rule = |offset| {
            Rule(vec![
                Expr::Meta(protocol),
                Expr::Compare(Operator::Is, value.to_vec()),
                Expr::Payload {
                    base: Base::Network,
                    offset,
                    len,
                    to: Register::FIRST,
                },
                Expr::Compare(Operator::Is, octets.clone()),
                Expr::Limit(PACKETS_PER_SECOND),
                Expr::Constant {
                    value: vec![1],
                    to: Register::FIRST,
                },
                Expr::Trace,
            ])
        };
        offsets.map(rule).to_vec()
    };
    let chain = |name: &str, at, priority, rules| Chain {
        name: name.to_owned(),
        hook: Some(Hook {
            kind: ChainKind::Filter,
            at,
            priority,
        }),
        rules,
    };
    let table = |family, chains| Table {
        family,
        name: name.to_owned(),
        counters: Vec::new(),
        sets: Vec::new(),
        chains,
    };
    let frames = rules(Meta::Protocol, &ethertype);
    let packets = || rules(Meta::NfProto, &[family]);
    [
        table(
            Family::Bridge,
            vec![chain("in", HookPoint::PreRouting, FIRST, frames)],
        ),
        table(
            Family::Inet,
            vec![
                chain("in", HookPoint::PreRouting, TRANSLATED, packets()),
                chain("out", HookPoint::Output, FIRST, packets()),
            ],
        ),
    ]
}
