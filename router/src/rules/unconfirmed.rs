//! Finds the new connections that this node drops. Conntrack confirms an entry only when its first
//! packet leaves or is delivered, so it never lists them.
//!
//! | hook | priority | a SYN or a DNS query |
//! | --- | --- | --- |
//! | prerouting | before table raw | is added to `UNCONFIRMED` if it comes from the bridge |
//! | prerouting | after DNAT | is added to `TRANSLATED`, because policies judge the new address |
//! | postrouting, input | after the filters | is deleted from both |
//!
//! The hook after DNAT costs 1 % of a new connection, so it exists only while the node drops some
//! ([`Drops`]). A refusal deletes the element too, because that is logged. The chains are part of
//! `refusals.rs`' table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use hostnet::nft::{
    Base, Chain, Expr, Family, Field, HookPoint, Meta, Nft, NftError, Register, Rule, Set, Tracked,
    padded,
};

use super::{
    ACK, DNS_PORT, DST_NAT, ICMP, ICMPV6, IpFamily, SYN, Side, TCP, UDP, address_of, chain, filter,
    flags, goto, is, is_not, jump, load, lookup, rule, set, transport_bits,
};

/// The sets. Each key begins with the client's port and a port of the server, and then has the
/// client and the address that it sends to. The first ends with the protocol, and has the port before
/// translation. The second ends with the server, and has its port.
const UNCONFIRMED: &str = "unconfirmed";
const TRANSLATED: &str = "unconfirmed_to";
/// An element outlasts two pauses between readings.
const ELEMENT_TIMEOUT: Duration = Duration::from_secs(25);
/// Attempts that are followed in a second. This bounds the sets.
const LIMIT: u32 = 200;
/// The counter of the attempts beyond that limit.
pub const NOT_FOLLOWED: &str = "attempts_not_followed";
/// A younger element may belong to a packet that is just passing.
const MIN_DROP_AGE: Duration = Duration::from_millis(200);
/// How long the hook after DNAT stays after a drop.
const FOLLOW_NAT_FOR: Duration = Duration::from_secs(600);
const BEFORE_RAW: i32 = -301;
const AFTER_DNAT: i32 = -99;

/// The first packet of a connection that has entered this node, and has not passed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unconfirmed {
    /// Its source.
    pub client: SocketAddr,
    /// Its destination after address translation.
    pub server: SocketAddr,
    /// The address that the client has sent to.
    pub asked: IpAddr,
    /// TCP or UDP.
    pub protocol: u8,
    /// The time since it has entered.
    pub age: Duration,
}

/// Whether the node drops attempts, and since when the rules follow their translation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drops {
    /// When a reading has last found one.
    pub found: Option<Instant>,
    /// When the hook after DNAT was added. Earlier attempts may have had another server.
    pub followed: Option<Instant>,
}

impl Drops {
    /// Whether the rules should have the hook after DNAT.
    pub fn are_recent(&self, now: Instant) -> bool {
        self.found
            .is_some_and(|found| now.duration_since(found) < FOLLOW_NAT_FOR)
    }

    /// Notes the attempts of a reading, and keeps those whose server is known.
    pub fn keep_known(&mut self, attempts: &mut Vec<Unconfirmed>, now: Instant) {
        if attempts.iter().any(|one| one.age >= MIN_DROP_AGE) {
            self.found = Some(now);
        }
        attempts.retain(|one| {
            self.followed
                .is_some_and(|since| one.age < now.duration_since(since))
        });
    }
}

pub(super) fn sets() -> Vec<Set> {
    let of_family = |family: IpFamily| {
        let (port, address) = (Field::Port, family.field());
        [(UNCONFIRMED, Field::Protocol), (TRANSLATED, address)].map(|(name, last)| {
            let key = [port, port, address, address, last];
            Set {
                timeout: Some(ELEMENT_TIMEOUT),
                ..set(&family.name(name), &key, BTreeSet::new())
            }
        })
    };
    IpFamily::ALL.map(of_family).concat()
}

/// The rules for a chain that packets reach after the filters.
pub(super) fn passed() -> [Rule; 2] {
    first_packets(&[], &[jump("passed")])
}

/// The rule for a reset or an ICMP error on its way to the client.
pub(super) fn refused() -> Rule {
    rule([jump("answered")])
}

pub(super) fn chains(bridge: &str, follows_nat: bool) -> Vec<Chain> {
    let to_dns = [load(Base::Transport, 2, 2), is(&DNS_PORT.to_be_bytes())];
    let follow = [
        Expr::Meta(Meta::InName),
        is(&padded(bridge)),
        goto("follow"),
    ];
    let is_translated = flags(Tracked::Status, DST_NAT, is_not);
    let if_translated = |chain| [&is_translated[..], &[goto(chain)]].concat();
    let arrived = first_packets(&to_dns, &follow);
    let translated = first_packets(&[], &if_translated("follow_translated"));

    let [add, delete] = [Expr::Add, Expr::Delete];
    let sent = [Side::Source, Side::Destination];
    let by_packet = |sides, action: fn(String) -> Expr| {
        move |family: IpFamily| [packet_key(family, sides), vec![action(own(family))]].concat()
    };
    let by_entry = |action: fn(String) -> Expr| {
        move |family: IpFamily| {
            let is_followed = vec![lookup(&own(family), false)];
            let then = vec![action(family.name(TRANSLATED))];
            [entry_key(family), is_followed, translated_key(family), then].concat()
        }
    };
    let forget = |family| [entry_key(family), vec![delete(own(family))]].concat();
    let forget_entry =
        |protocols: &[u8]| [each(protocols, by_entry(delete)), each(protocols, forget)].concat();
    let limited = [Expr::Limit(LIMIT), goto("follow_within_limit")];
    let passed = [
        vec![rule(if_translated("passed_translated"))],
        each(&[TCP, UDP], by_packet(sent, delete)),
    ];
    // The reset for an untracked SYN has no conntrack entry.
    let returned = [Side::Destination, Side::Source];
    let answered = [
        forget_entry(&[TCP, ICMP, ICMPV6]),
        each(&[TCP], by_packet(returned, delete)),
    ];
    let prerouting = |priority| filter(HookPoint::PreRouting, priority);
    let helpers = [
        (
            "follow_within_limit",
            each(&[TCP, UDP], by_packet(sent, add)),
        ),
        (
            "follow",
            vec![rule(limited), rule([Expr::Count(NOT_FOLLOWED.to_owned())])],
        ),
        ("follow_translated", each(&[TCP, UDP], by_entry(add))),
        ("passed_translated", forget_entry(&[TCP, UDP])),
        ("passed", passed.concat()),
        ("answered", answered.concat()),
    ];
    let mut chains = Vec::from(helpers.map(|(name, rules)| chain(name, None, rules)));
    chains.push(chain("arrived", prerouting(BEFORE_RAW), arrived.into()));
    chains.extend(
        follows_nat.then(|| chain("translated", prerouting(AFTER_DNAT), translated.into())),
    );
    chains
}

fn own(family: IpFamily) -> String {
    family.name(UNCONFIRMED)
}

/// The rules for a SYN, and for a DNS query that also matches `of_query`. A Service may translate the
/// port of a query, so it is recognised by its single question (RFC 1035 §4.1.1).
fn first_packets(of_query: &[Expr], then: &[Expr]) -> [Rule; 2] {
    let is_syn = [
        transport_bits(12, [0, ACK, 0, 0], is),
        transport_bits(12, [0, SYN, 0, 0], is_not),
    ];
    let is_query = [&[load(Base::Transport, 12, 2), is(&[0, 1])], of_query];
    [(is_syn.concat(), TCP), (is_query.concat(), UDP)].map(|(test, protocol)| {
        let is_protocol = [Expr::Meta(Meta::L4Proto), is(&[protocol])];
        rule([&test[..], &is_protocol, then].concat())
    })
}

/// A rule for each family and protocol. `nft` needs both to load a listed key.
fn each(protocols: &[u8], then: impl Fn(IpFamily) -> Vec<Expr>) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (family, foreign) in [(IpFamily::V4, ICMPV6), (IpFamily::V6, ICMP)] {
        for &protocol in protocols.iter().filter(|one| **one != foreign) {
            let is_protocol = vec![Expr::Meta(Meta::L4Proto), is(&[protocol])];
            rules.push(rule([family.packets(), is_protocol, then(family)].concat()));
        }
    }
    rules
}

/// The registers of a key's fields.
fn registers(family: IpFamily) -> [Register; 5] {
    [0, 1, 2, 2 + family.words(), 2 + 2 * family.words()].map(Register)
}

/// Loads the key of [`UNCONFIRMED`] from a packet, with the client and the server on these sides.
fn packet_key(family: IpFamily, sides: [Side; 2]) -> Vec<Expr> {
    let ports = sides.map(|side| (Base::Transport, (2 * side as u32, 2)));
    let addresses = sides.map(|side| (Base::Network, family.place(side)));
    let fields = ports.into_iter().chain(addresses).zip(registers(family));
    let loads = fields.map(|((base, (offset, len)), to)| Expr::Payload {
        base,
        offset,
        len,
        to,
    });
    let protocol = Expr::TransportProtocol(registers(family)[4]);
    loads.chain([protocol]).collect()
}

/// Loads the key of [`UNCONFIRMED`] from the packet's conntrack entry.
fn entry_key(family: IpFamily) -> Vec<Expr> {
    tracked_key(family, Tracked::AskedPort, Tracked::Protocol)
}

fn translated_key(family: IpFamily) -> Vec<Expr> {
    tracked_key(family, Tracked::ServerPort, Tracked::Server(family.field()))
}

fn tracked_key(family: IpFamily, port: Tracked, last: Tracked) -> Vec<Expr> {
    let [client, asked] = [Tracked::Client, Tracked::Asked].map(|key| key(family.field()));
    let keys = [Tracked::ClientPort, port, client, asked, last];
    let fields = keys.into_iter().zip(registers(family));
    fields.map(|(key, to)| Expr::Tracked { key, to }).collect()
}

/// Reads the sets of the `inet` table with this name.
///
/// # Errors
/// The kernel does not answer.
pub fn read(nft: &mut Nft, table: &str) -> Result<Vec<Unconfirmed>, NftError> {
    let mut all = Vec::new();
    for family in IpFamily::ALL {
        let mut list = |name| nft.expiring(Family::Inet, table, &family.name(name));
        let unconfirmed = list(UNCONFIRMED)?;
        if unconfirmed.is_empty() {
            continue;
        }
        let servers = BTreeMap::from_iter(list(TRANSLATED)?.iter().filter_map(|(key, _)| {
            let (client, asked, server) = parse(family, key)?;
            let server = SocketAddr::new(address_of(server)?, asked.port());
            Some(((client, asked.ip()), server))
        }));
        all.extend(unconfirmed.iter().filter_map(|(key, left)| {
            let (client, asked, protocol) = parse(family, key)?;
            Some(Unconfirmed {
                client,
                server: *servers.get(&(client, asked.ip())).unwrap_or(&asked),
                asked: asked.ip(),
                protocol: *protocol.first()?,
                age: ELEMENT_TIMEOUT.saturating_sub(*left),
            })
        }));
    }
    Ok(all)
}

/// The two ends in a key, and its last field.
fn parse(family: IpFamily, key: &[u8]) -> Option<(SocketAddr, SocketAddr, &[u8])> {
    let len = 4 * usize::from(family.words());
    let end = |index: usize| {
        let port = u16::from_be_bytes(*key.get(4 * index..)?.first_chunk()?);
        let address = address_of(key.get(8 + index * len..)?.get(..len)?)?;
        Some(SocketAddr::new(address, port))
    };
    Some((end(0)?, end(1)?, key.get(8 + 2 * len..)?))
}
