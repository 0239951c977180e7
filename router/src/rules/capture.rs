//! The rules of `weft capture`. They log packets as the pod sees them ([`log`]):
//! - What the pod sends is logged where it arrives from the bridge, and what it receives where it
//!   leaves to the bridge. In between, Services and masquerading change the addresses.
//! - A multicast packet leaves once for each port of the bridge. So a `bridge` table logs the one
//!   that goes to the pod's port.

pub mod log;

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{
    Base, Chain, ChainKind, Expr, Family, Hook, HookPoint, Meta, Table, Verdict, padded,
};

use super::{SCTP, TCP, UDP, is, is_ipv4, is_ipv6, is_not, load, octets, rule};

/// The counter of logged packets, in both tables.
pub const LOGGED: &str = "logged";
/// The chain that logs the packets with the wanted host and port.
const SELECT: &str = "select";
/// After connection tracking has joined fragments, and before addresses are translated.
const BEFORE_TRANSLATION: i32 = -150;
const AFTER_TRANSLATION: i32 = 200;

/// The packets to capture.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CapturedPackets {
    /// The pod's addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The node's ends of the pod's interfaces.
    pub interfaces: BTreeSet<String>,
    /// Only packets from or to this port.
    pub port: Option<u16>,
    /// Only packets from or to this address.
    pub host: Option<IpAddr>,
}

impl CapturedPackets {
    /// The tables that send the packets to this group.
    pub fn tables(&self, name: &str, group: u16) -> [Table; 2] {
        let table = |family, chains: &[Chain]| Table {
            family,
            name: name.to_owned(),
            counters: vec![LOGGED.to_owned()],
            sets: Vec::new(),
            chains: [&[self.select(group)], chains].concat(),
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
        let is_possible =
            |address: &&IpAddr| self.host.is_none_or(|host| of_one_family(host, **address));
        let addresses: Vec<_> = self.addresses.iter().filter(is_possible).collect();
        let unicast = |side: usize| {
            let addresses = addresses.iter().map(|address| {
                let is_pod = vec![sides(**address)[side].clone(), is(&octets(**address))];
                rule([is_of_family(**address), is_pod, vec![select()]].concat())
            });
            addresses.collect()
        };
        // The group bit of the destination (IEEE 802).
        let is_multicast = vec![load(Base::Link, 0, 1), Expr::Mask(vec![1]), is(&[1])];
        let mut multicast = Vec::new();
        for interface in &self.interfaces {
            for is_v4 in [true, false] {
                let mut addresses = addresses.iter();
                if let Some(address) = addresses.find(|address| address.is_ipv4() == is_v4) {
                    let to_pod = vec![Expr::Meta(Meta::OutName), is(&padded(interface))];
                    let family = is_of_family(**address);
                    let packet = [to_pod, family, is_multicast.clone(), vec![select()]];
                    multicast.push(rule(packet.concat()));
                }
            }
        }
        let (sent, received) = (unicast(0), unicast(1));
        let (before, after) = (BEFORE_TRANSLATION, AFTER_TRANSLATION);
        [
            table(
                Family::Inet,
                &[
                    chain("sent", HookPoint::PreRouting, before, sent),
                    chain("received", HookPoint::PostRouting, after, received),
                ],
            ),
            table(
                Family::Bridge,
                &[chain("received", HookPoint::PostRouting, 0, multicast)],
            ),
        ]
    }

    fn select(&self, group: u16) -> Chain {
        let skip = || Expr::Verdict(Verdict::Return);
        // Two rules that log could both match, and the packet would be captured twice.
        let skip_unless = |value: &[u8], [one, other]: [Expr; 2]| {
            rule([one, is_not(value), other, is_not(value), skip()])
        };
        let mut rules = Vec::new();
        if let Some(host) = self.host {
            rules.push(skip_unless(&octets(host), sides(host)));
        }
        if let Some(port) = self.port {
            let mut no_ports = vec![Expr::Meta(Meta::L4Proto)];
            no_ports.extend([TCP, UDP, SCTP].map(|protocol| is_not(&[protocol])));
            no_ports.push(skip());
            rules.push(rule(no_ports));
            let ports = [0, 2].map(|offset| load(Base::Transport, offset, 2));
            rules.push(skip_unless(&port.to_be_bytes(), ports));
        }
        rules.push(rule([
            Expr::Count(LOGGED.to_owned()),
            Expr::Log {
                group,
                len: u32::from(u16::MAX),
                prefix: String::new(),
            },
        ]));
        Chain {
            name: SELECT.to_owned(),
            hook: None,
            rules,
        }
    }
}

/// Whether both are IPv4 addresses, or both IPv6 addresses.
pub fn of_one_family(one: IpAddr, other: IpAddr) -> bool {
    one.is_ipv4() == other.is_ipv4()
}

fn is_of_family(address: IpAddr) -> Vec<Expr> {
    match address {
        IpAddr::V4(_) => is_ipv4(),
        IpAddr::V6(_) => is_ipv6(),
    }
}

/// Loads the source and the destination of a packet of this address's family.
fn sides(of_family: IpAddr) -> [Expr; 2] {
    let (offsets, len) = match of_family {
        IpAddr::V4(_) => ([12, 16], 4),
        IpAddr::V6(_) => ([8, 24], 16),
    };
    offsets.map(|offset| load(Base::Network, offset, len))
}

fn select() -> Expr {
    Expr::Verdict(Verdict::Jump(SELECT.to_owned()))
}
