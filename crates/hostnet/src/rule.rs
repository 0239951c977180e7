//! Rules that select a routing table (`ip rule`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, IpProtocol, RouteNetlinkMessage};
use nix::errno::Errno;
use nix::libc;

use crate::addr::ip;
use crate::link::ignore;
use crate::netlink::{Answer, Netlink, NetlinkError, int};
use crate::route::Route;
use crate::sockaddr::field;

/// A rule: packets from and to these addresses use this table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The sources.
    pub from: IpNet,
    /// The destinations.
    pub to: IpNet,
    /// The routing table.
    pub table: u32,
    /// The kernel asks the rule with the lowest number first.
    pub priority: u32,
}

/// A rule that may have more conditions than addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnyRule {
    /// Its addresses, table and priority. The table is 0 if it selects none.
    pub rule: Rule,
    /// The rule ignores routes with at most this prefix length.
    pub suppressed: Option<u32>,
    /// The rule is only for packets to this port.
    pub port: Option<u16>,
    /// The rule is only for packets whose mark has this value in the bits of this mask.
    pub mark: Option<(u32, u32)>,
    has_more: bool,
}

impl AnyRule {
    /// Sends packets for a network by those routes of the main table that lie inside it, before
    /// rules with a higher number apply. Has no effect if there are none.
    pub fn exception(network: IpNet, priority: u32) -> Self {
        let to = network.trunc();
        let rule = Rule {
            from: IpNet::new_assert(everywhere(to), 0),
            to,
            table: Route::MAIN,
            priority,
        };
        Self {
            rule,
            suppressed: u32::from(to.prefix_len()).checked_sub(1),
            port: None,
            mark: None,
            has_more: false,
        }
    }

    /// Selects a table just before the rule `next`. With a port, only for UDP datagrams to it.
    /// [`Netlink::add_any_rule`] has to get an interface for it.
    pub fn before(next: &Rule, table: u32, port: Option<u16>) -> Self {
        let all = IpNet::new_assert(everywhere(next.to), 0);
        let rule = Rule {
            from: all,
            to: all,
            table,
            priority: next.priority.saturating_sub(1).max(1),
        };
        Self {
            rule,
            suppressed: None,
            port,
            mark: None,
            has_more: true,
        }
    }

    /// Selects a table for packets with a mark, given as value and mask.
    pub const fn marked(rule: Rule, mark: (u32, u32)) -> Self {
        Self {
            rule,
            suppressed: None,
            port: None,
            mark: Some(mark),
            has_more: true,
        }
    }

    /// Whether it has no other condition than a destination that contains this address.
    pub fn always_applies_to(&self, destination: IpAddr) -> bool {
        !self.has_more && self.rule.from.prefix_len() == 0 && self.rule.to.contains(&destination)
    }

    /// Whether it is the exception for this network, with any priority.
    pub fn is_exception(&self, network: IpNet) -> bool {
        *self == Self::exception(network, self.rule.priority)
    }
}

impl Netlink {
    /// Adds an exception. Succeeds if it exists.
    pub fn add_exception(&mut self, network: IpNet, priority: u32) -> Result<(), NetlinkError> {
        self.add_any_rule(&AnyRule::exception(network, priority), None)
    }

    /// Adds a rule for packets from an interface, or from all. This machine's own come from `lo`.
    /// Succeeds if the rule exists.
    pub fn add_any_rule(&mut self, any: &AnyRule, iif: Option<&str>) -> Result<(), NetlinkError> {
        let mut message = any.message();
        let iif = iif.map(|name| RuleAttribute::IifName(name.to_owned()));
        message.attributes.extend(iif);
        let message = RouteNetlinkMessage::NewRule(message);
        let operation = format_args!("add {}", any.rule);
        match self.request(operation, message, NLM_F_CREATE | NLM_F_EXCL, ignore) {
            Err(error) if error.is_exists() => Ok(()),
            result => result,
        }
    }

    /// Deletes the exceptions for a network, except one with this priority.
    pub fn del_exceptions(
        &mut self,
        network: IpNet,
        except: Option<u32>,
    ) -> Result<(), NetlinkError> {
        let all = self.all_rules()?.into_iter();
        let old = all.filter(|any| any.is_exception(network) && Some(any.rule.priority) != except);
        for old in old {
            let message = RouteNetlinkMessage::DelRule(old.message());
            let operation = format_args!("delete {}", old.rule);
            match self.request(operation, message, 0, ignore) {
                Err(error) if error.is_missing() => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// All rules for IPv4 and IPv6, in the order in which the kernel asks them.
    pub fn all_rules(&mut self) -> Result<Vec<AnyRule>, NetlinkError> {
        let message = RouteNetlinkMessage::GetRule(RuleMessage::default());
        let mut rules = match self.dump(format_args!("list rules"), &message, read) {
            // A kernel without policy routing.
            Err(error) if error.errno() == Some(Errno::EOPNOTSUPP) => Vec::new(),
            rules => rules?,
        };
        rules.sort_by_key(|any| any.rule.priority);
        Ok(rules)
    }

    /// Adds a rule. Succeeds if it exists.
    pub fn add_rule(&mut self, rule: &Rule) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewRule(message(rule));
        let flags = NLM_F_CREATE | NLM_F_EXCL;
        match self.request(format_args!("add {rule}"), message, flags, ignore) {
            Err(error) if error.is_exists() => Ok(()),
            result => result,
        }
    }

    /// Deletes a rule. Succeeds if it does not exist.
    pub fn del_rule(&mut self, rule: &Rule) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelRule(message(rule));
        match self.request(format_args!("delete {rule}"), message, 0, ignore) {
            Err(error) if error.is_missing() => Ok(()),
            result => result,
        }
    }

    /// The rules for IPv4 and IPv6 that select a table by addresses alone.
    pub fn rules(&mut self) -> Result<Vec<Rule>, NetlinkError> {
        let all = self.all_rules()?.into_iter();
        let simple = all.filter(|any| !any.has_more && any.suppressed.is_none());
        Ok(simple.map(|any| any.rule).collect())
    }
}

impl std::fmt::Display for Rule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "rule {}: from {} to {} lookup {}",
            self.priority, self.from, self.to, self.table
        )
    }
}

impl AnyRule {
    fn message(&self) -> RuleMessage {
        let mut message = message(&self.rule);
        let suppressed = self.suppressed.map(RuleAttribute::SuppressPrefixLen);
        message.attributes.extend(suppressed);
        if let Some((value, mask)) = self.mark {
            let mark = [RuleAttribute::FwMark(value), RuleAttribute::FwMask(mask)];
            message.attributes.extend(mark);
        }
        if let Some(port) = self.port {
            message.attributes.extend([
                RuleAttribute::IpProtocol(IpProtocol::Udp),
                RuleAttribute::DestinationPortRange(RulePortRange::new(port, port)),
            ]);
        }
        message
    }
}

/// The unspecified address of the same family.
fn everywhere(network: IpNet) -> IpAddr {
    match network {
        IpNet::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpNet::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn message(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = match rule.from {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    };
    message.header.src_len = rule.from.prefix_len();
    message.header.dst_len = rule.to.prefix_len();
    message.header.action = RuleAction::ToTable;
    if rule.from.prefix_len() != 0 {
        let source = RuleAttribute::Source(rule.from.network());
        message.attributes.push(source);
    }
    if rule.to.prefix_len() != 0 {
        let destination = RuleAttribute::Destination(rule.to.network());
        message.attributes.push(destination);
    }
    message.attributes.push(RuleAttribute::Table(rule.table));
    message
        .attributes
        .push(RuleAttribute::Priority(rule.priority));
    message
}

/// Parses an `RTM_NEWRULE` message (`struct fib_rule_hdr` and attributes). Returns `None` for other
/// address families.
fn read(answer: &Answer<'_>) -> Result<Option<AnyRule>, &'static str> {
    if answer.kind != libc::RTM_NEWRULE {
        return Err("message type");
    }
    let header: [u8; HEADER_LEN] = field(answer.payload, 0).ok_or("rule header")?;
    let [
        family,
        to_len,
        from_len,
        tos,
        table,
        _,
        _,
        action,
        flags @ ..,
    ] = header;
    let unspecified = match libc::c_int::from(family) {
        libc::AF_INET => Ipv4Addr::UNSPECIFIED.into(),
        libc::AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return Ok(None),
    };
    let (mut from, mut to) = (unspecified, unspecified);
    let (mut table, mut priority) = (table.into(), 0);
    let mut has_more = action != FR_ACT_TO_TBL || tos != 0 || flags != [0; 4];
    let (mut suppressed, mut port, mut mark, mut mask) = (None, None, 0, None);
    for (kind, value) in answer.attributes(HEADER_LEN) {
        match kind {
            FRA_SRC => from = ip(value).ok_or("source")?,
            FRA_DST => to = ip(value).ok_or("destination")?,
            FRA_TABLE => table = int(value).ok_or("table")?,
            FRA_PRIORITY => priority = int(value).ok_or("priority")?,
            // Every rule has these: the length is -1 if none is suppressed.
            FRA_SUPPRESS_PREFIXLEN => suppressed = int(value).filter(|len| *len != u32::MAX),
            FRA_PROTOCOL => {}
            FRA_DPORT_RANGE => (port, has_more) = (field(value, 0).map(u16::from_ne_bytes), true),
            FRA_FWMARK => mark = int(value).ok_or("mark")?,
            FRA_FWMASK => (mask, has_more) = (int(value), true),
            _ => has_more = true,
        }
    }
    let net = |address, len| IpNet::new(address, len).map_err(|_| "prefix length");
    let rule = Rule {
        from: net(from, from_len)?,
        to: net(to, to_len)?,
        table,
        priority,
    };
    Ok(Some(AnyRule {
        rule,
        suppressed,
        port,
        mark: mask.map(|mask| (mark, mask)),
        has_more,
    }))
}

/// `struct fib_rule_hdr`.
const HEADER_LEN: usize = 12;
/// linux/fib_rules.h.
const FR_ACT_TO_TBL: u8 = 1;
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_PROTOCOL: u16 = 21;
const FRA_DPORT_RANGE: u16 = 24;
