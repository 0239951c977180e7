//! Reads the chains of legacy iptables, which is separate from nftables
//! (linux/netfilter_ipv4/ip_tables.h, linux/netfilter_ipv6/ip6_tables.h). It is never modified: the
//! kernel can only replace whole tables, which would conflict with other programs.

mod varying;

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd as _;

use ipnet::IpNet;
use nix::libc;

use crate::netlink::text;
use crate::nft::{ChainRef, Family, Passage};
use crate::sockaddr::field;
use crate::sys::socket::get_bytes;

pub use varying::varying_rule;

/// The layout of an entry (`struct ipt_entry`, `struct ip6t_entry`).
struct Layout {
    /// File with the existing tables. Reading a missing table would create it.
    tables: &'static str,
    level: libc::c_int,
    /// Length of an address. An entry starts with source and destination addresses and their masks,
    /// followed by the names of both interfaces and their masks.
    address: usize,
    /// Offset after protocol and flags.
    conditions: usize,
    target_offset: usize,
    /// Length of an entry without matches and target.
    header: usize,
}

const V4: Layout = Layout {
    tables: "/proc/thread-self/net/ip_tables_names",
    level: libc::SOL_IP,
    address: 4,
    conditions: 84,
    target_offset: 88,
    header: 112,
};
const V6: Layout = Layout {
    tables: "/proc/thread-self/net/ip6_tables_names",
    level: libc::SOL_IPV6,
    address: 16,
    conditions: 136,
    target_offset: 140,
    header: 168,
};

/// `IPT_SO_GET_INFO` and `IPT_SO_GET_ENTRIES`. IPv6 uses the same values.
const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
/// `struct ipt_getinfo`, and `struct ipt_get_entries` without entries.
const INFO_LEN: usize = 84;
const ENTRIES_HEADER: usize = 40;
const NAME_LEN: usize = 32;
const INTERFACE_LEN: usize = 16;
/// The built-in chains, in the order of `enum nf_inet_hooks`.
const CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
const FORWARD: usize = 2;
/// Offsets in `ipt_getinfo`: a bit for each chain that the table has, and two arrays by chain.
const HOOKS: usize = 32;
const FIRST_RULES: usize = 36;
const POLICIES: usize = 56;
const SIZE: usize = 80;
/// `struct xt_entry_match` and `struct xt_entry_target`, without the extension's data.
const EXTENSION_HEADER: usize = 32;
/// Verdicts of a standard target: `-NF_DROP - 1`, `-NF_ACCEPT - 1` and `XT_RETURN`. Values from 0
/// are offsets of chains to jump to.
const DROP: i32 = -1;
const ACCEPT: i32 = -2;
const RETURN: i32 = -5;
/// Maximum depth of jumps to follow.
const MAX_DEPTH: usize = 16;

/// Whether the `FORWARD` chain in the calling thread's namespace accepts all packets from the
/// interface with a source address in the range, and the replies to it.
///
/// # Errors
/// If the table cannot be read.
pub fn forward(interface: &str, range: IpNet) -> io::Result<Passage> {
    if !tables(range)?.iter().any(|table| table == "filter") {
        return Ok(Passage::Open);
    }
    passage("filter", FORWARD, interface, range)
}

/// The first of these built-in chains, in any table, that drops all such packets.
///
/// # Errors
/// If a table cannot be read.
pub fn dropping(chains: &[&str], interface: &str, range: IpNet) -> io::Result<Option<ChainRef>> {
    for table in tables(range)? {
        for (hook, chain) in CHAINS.into_iter().enumerate() {
            if chains.contains(&chain)
                && passage(&table, hook, interface, range)? == Passage::Closed
            {
                let family = match range {
                    IpNet::V4(_) => Family::Ip,
                    IpNet::V6(_) => Family::Ip6,
                };
                let chain = chain.to_owned();
                return Ok(Some(ChainRef {
                    family,
                    table,
                    chain,
                }));
            }
        }
    }
    Ok(None)
}

/// The tables of the range's family.
///
/// # Errors
/// If their list cannot be read.
pub fn tables(range: IpNet) -> io::Result<Vec<String>> {
    match fs::read_to_string(layout(range).tables) {
        // The kernel has no legacy iptables.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => Ok(read?.lines().map(str::to_owned).collect()),
    }
}

const fn layout(range: IpNet) -> Layout {
    match range {
        IpNet::V4(_) => V4,
        IpNet::V6(_) => V6,
    }
}

/// The names of the chains that programs have added to a table.
///
/// # Errors
/// If the table cannot be read.
pub fn chains(table: &str, range: IpNet) -> io::Result<Vec<String>> {
    let (layout, (_, entries)) = (layout(range), read(table, range)?);
    let rules = std::iter::successors(Some(&entries[..]), |rule| {
        rule.get(half(rule, layout.target_offset + 2)?.max(layout.header)..)
    });
    // A chain begins with an entry whose target `ERROR` has its name. Another one ends the table.
    let names = rules.filter_map(|rule| {
        let target = rule.get(half(rule, layout.target_offset)?..)?;
        let (header, data) = target.split_at_checked(EXTENSION_HEADER)?;
        (text(&header[2..]) == "ERROR").then(|| text(data))
    });
    Ok(names.filter(|name| name != "ERROR").collect())
}

fn malformed() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// A table's `ipt_getinfo` and its entries.
fn read(table: &str, range: IpNet) -> io::Result<([u8; INFO_LEN], Vec<u8>)> {
    let layout = layout(range);
    let socket = match range {
        IpNet::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        IpNet::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    let mut info = [0; INFO_LEN];
    info[..table.len()].copy_from_slice(table.as_bytes());
    get_bytes(socket.as_fd(), layout.level, GET_INFO, &mut info)?;
    let size = word(&info, SIZE).ok_or_else(malformed)?;
    let mut entries = vec![0; ENTRIES_HEADER + size];
    entries[..NAME_LEN].copy_from_slice(&info[..NAME_LEN]);
    entries[NAME_LEN..NAME_LEN + 4].copy_from_slice(&info[SIZE..]);
    // EAGAIN: another program has replaced the table meanwhile.
    get_bytes(socket.as_fd(), layout.level, GET_ENTRIES, &mut entries)?;
    Ok((info, entries.split_off(ENTRIES_HEADER)))
}

fn passage(table: &str, hook: usize, interface: &str, range: IpNet) -> io::Result<Passage> {
    let (layout, (info, entries)) = (layout(range), read(table, range)?);
    if word(&info, HOOKS).ok_or_else(malformed)? & (1 << hook) == 0 {
        return Ok(Passage::Open);
    }
    let mut name = [0; INTERFACE_LEN];
    for (to, byte) in name.iter_mut().zip(interface.bytes()) {
        *to = byte;
    }
    let rules = Rules {
        entries: &entries,
        layout,
        name,
        network: bytes(range.network()),
        netmask: bytes(range.netmask()),
    };
    let first = word(&info, FIRST_RULES + 4 * hook).ok_or_else(malformed)?;
    let policy = word(&info, POLICIES + 4 * hook).ok_or_else(malformed)?;
    let passages = [Side::In, Side::Out].map(|side| {
        let mut unclear = false;
        let by_rules = rules.accepts(first, side, &mut unclear, 0)?;
        let accepted = by_rules.or(rules.accepts(policy, side, &mut false, 0)?);
        Some(match accepted {
            Some(true) => Passage::Open,
            _ if unclear => Passage::Unclear,
            _ => Passage::Closed,
        })
    });
    let [Some(coming), Some(leaving)] = passages else {
        return Err(malformed());
    };
    Ok(match CHAINS[hook] {
        "PREROUTING" | "INPUT" => coming,
        "OUTPUT" => leaving,
        _ => coming.min(leaving),
    })
}

/// The direction of packets: from the interface, or to it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    In = 0,
    Out = 1,
}

/// The entries of the table, and the packets to evaluate.
struct Rules<'a> {
    entries: &'a [u8],
    layout: Layout,
    name: [u8; INTERFACE_LEN],
    network: Vec<u8>,
    netmask: Vec<u8>,
}

/// The additional matches of a rule, besides addresses, interfaces and protocol.
#[derive(PartialEq, Eq)]
enum Matches {
    /// The rule matches all packets.
    All,
    /// The rule matches packets of certain connection states.
    State,
    Unknown,
}

impl Rules<'_> {
    /// Whether the rules from offset `at` accept all packets of one direction. An inner `None`
    /// means that they return from the chain, an outer `None` that the table is malformed. Sets
    /// `unclear` if a rule may accept the packets.
    fn accepts(
        &self,
        mut at: usize,
        side: Side,
        unclear: &mut bool,
        depth: usize,
    ) -> Option<Option<bool>> {
        loop {
            let rule = self.entries.get(at..)?;
            let target = half(rule, self.layout.target_offset)?;
            let next = half(rule, self.layout.target_offset + 2)?;
            if self.concerns_all(rule, side)? {
                let matches = self.matches(rule, target)?;
                let verdict = verdict(rule, target)?;
                match (verdict, matches) {
                    (Some(ACCEPT), Matches::All) => return Some(Some(true)),
                    // Only replies are sent to the interface.
                    (Some(ACCEPT), Matches::State) if side == Side::Out => return Some(Some(true)),
                    (Some(DROP), Matches::All) => return Some(Some(false)),
                    (Some(RETURN), Matches::All) => return Some(None),
                    (Some(chain @ 0..), Matches::All) if depth < MAX_DEPTH => {
                        let chain = usize::try_from(chain).ok()?;
                        let accepted = self.accepts(chain, side, unclear, depth + 1)?;
                        if accepted.is_some() {
                            return Some(accepted);
                        }
                    }
                    (Some(ACCEPT | 0..), Matches::Unknown) => *unclear = true,
                    _ => {}
                }
            }
            // A length of zero would cause an endless loop.
            at += next.max(self.layout.header);
        }
    }

    /// Whether the addresses, interfaces and protocol of the rule match all packets of this
    /// direction.
    fn concerns_all(&self, rule: &[u8], side: Side) -> Option<bool> {
        let len = self.layout.address;
        let (this, other) = (side as usize, 1 - side as usize);
        let address = |at: usize| rule.get(at * len..(at + 1) * len);
        let interface = |at: usize| rule[4 * len..].chunks(INTERFACE_LEN).nth(at);
        let rest = rule.get(4 * len + 4 * INTERFACE_LEN..self.layout.conditions)?;
        let any = [address(2 + other)?, interface(2 + other)?, rest];
        Some(
            any.concat().iter().all(|byte| *byte == 0)
                && within(
                    &self.network,
                    &self.netmask,
                    address(this)?,
                    address(2 + this)?,
                )
                && within(
                    &self.name,
                    &[0xff; INTERFACE_LEN],
                    interface(this)?,
                    interface(2 + this)?,
                ),
        )
    }

    fn matches(&self, rule: &[u8], target: usize) -> Option<Matches> {
        let mut rest = rule.get(self.layout.header..target)?;
        let mut all = Matches::All;
        while !rest.is_empty() {
            match text(rest.get(2..EXTENSION_HEADER)?).as_str() {
                "comment" => {}
                "conntrack" | "state" if all != Matches::Unknown => all = Matches::State,
                _ => all = Matches::Unknown,
            }
            rest = rest.get(half(rest, 0)?.max(EXTENSION_HEADER)..)?;
        }
        Some(all)
    }
}

/// Whether a condition with this value and mask matches everything with the prefix `own`. `fixed`
/// is the mask of the prefix.
fn within(own: &[u8], fixed: &[u8], value: &[u8], mask: &[u8]) -> bool {
    let bytes = own.iter().zip(fixed).zip(value.iter().zip(mask));
    bytes
        .into_iter()
        .all(|((own, fixed), (value, mask))| (own ^ value) & mask == 0 && mask & !fixed == 0)
}

/// The verdict of a rule. An inner `None` means that the target does not decide.
fn verdict(rule: &[u8], target: usize) -> Option<Option<i32>> {
    // After the size there is the target's name, which is empty for a standard target.
    let name = text(rule.get(target + 2..target + EXTENSION_HEADER)?);
    let verdict = field(rule, target + EXTENSION_HEADER).map(i32::from_ne_bytes);
    Some(match name.as_str() {
        "" => Some(verdict?),
        "REJECT" => Some(DROP),
        _ => None,
    })
}

fn bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

fn half(bytes: &[u8], at: usize) -> Option<usize> {
    field(bytes, at).map(|half| u16::from_ne_bytes(half).into())
}

fn word(bytes: &[u8], at: usize) -> Option<usize> {
    let word = field(bytes, at).map(u32::from_ne_bytes)?;
    usize::try_from(word).ok()
}
