//! Finds out why packets of the endpoint get lost, and what to do.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::errors::ResultExt as _;
use hostnet::nft::{Nft, NftError, Trace, TraceVerdict};
use hostnet::{Netlink, iptables};
use ipnet::IpNet;
use wire::Trouble;

use super::Handles;
use crate::connectivity::watch::Own;
use crate::host::forwarding_off;
use crate::rules::firewall::{Blocked, DroppedPacket, Effect, dropped_by, dropped_by_legacy};
use crate::rules::keeper::firewalls;
use crate::rules::probes::beyond;
use crate::rules::trace::{Filter, TraceRules, fallback};
use crate::rules::{HostAccess, IpFamily, TableKind};

/// More events than the socket of a trace can hold.
const MAX_EVENTS: usize = 100_000;

/// Where the packets get lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    /// From the node to pods, and their answers.
    FromNode,
    /// From pods to their node.
    ToNode,
    /// Between pods.
    Pods,
    /// Between pods, but only large ones.
    Large,
    /// Between pods and machines outside of the overlay.
    Outside,
}

impl Path {
    /// Conditions that already name a cause of such losses.
    const fn known(self) -> &'static [Trouble] {
        match self {
            Self::FromNode | Self::ToNode => &[Trouble::BridgeLost, Trouble::RouteTaken],
            Self::Pods | Self::Large => &[Trouble::BridgeLost, Trouble::ForwardingBlocked],
            Self::Outside => &[
                Trouble::BridgeLost,
                Trouble::ForwardingBlocked,
                Trouble::ForwardingOff,
                Trouble::PacketRules,
            ],
        }
    }

    /// The chains of iptables on this path.
    const fn chains(self) -> &'static [&'static str] {
        match self {
            Self::FromNode | Self::ToNode => &["PREROUTING", "INPUT", "OUTPUT", "POSTROUTING"],
            Self::Pods | Self::Large | Self::Outside => &["PREROUTING", "FORWARD", "POSTROUTING"],
        }
    }

    /// Whether a packet of the endpoint took this path.
    fn has(self, packet: &DroppedPacket, own: Own, range: IpNet) -> bool {
        let other = match packet.from == own.ready.address {
            true => packet.to,
            false => packet.from,
        };
        let is_host = own.ready.has_host() && other == own.ready.host;
        match self {
            Self::FromNode | Self::ToNode => is_host,
            Self::Pods | Self::Large => range.contains(&other) && !is_host,
            Self::Outside => !range.contains(&other),
        }
    }
}

/// What the kernel has dropped during a turn.
#[derive(Debug)]
pub(super) struct Dropped {
    /// The endpoint's packets that rules have dropped.
    pub(super) packets: Vec<DroppedPacket>,
    /// Whether IPsec has dropped any packet.
    pub(super) by_ipsec: bool,
}

/// The kernel's counters of packets that IPsec has dropped, if it has them.
pub(super) fn ipsec_drops() -> Option<String> {
    std::fs::read_to_string("/proc/thread-self/net/xfrm_stat").ok()
}

/// Removes what a killed router has left.
pub(super) async fn clear_trace(handles: &Handles, family: IpFamily) {
    let deletion = TableKind::Trace(family).deletion(&handles.settings.bridge);
    tokio::task::spawn_blocking(move || Nft::open()?.apply(&deletion))
        .await
        .ignore("without nftables there is none");
}

/// Asks the kernel which rules drop packets of the endpoint. The trace ends when it is dropped.
pub(super) async fn trace(handles: &Handles, own: Own) -> Option<Trace> {
    let address = own.ready.address;
    let name = TableKind::Trace(IpFamily::of(address)).name(&handles.settings.bridge);
    let start = move || {
        let rules = TraceRules {
            name: &name,
            filter: &Filter::of_address(address),
            own: &BTreeSet::new(),
            fallback: &fallback()?,
        };
        Trace::start(&rules.tables())
    };
    match tokio::task::spawn_blocking(start).await.ok()? {
        Ok(trace) => Some(trace),
        Err(error) => {
            tracing::debug!(%error, "cannot trace packets");
            None
        }
    }
}

/// The packets that were dropped during a trace.
pub(super) async fn traced(
    handles: &Handles,
    trace: Option<Trace>,
    address: IpAddr,
) -> Vec<DroppedPacket> {
    let Some(mut trace) = trace else {
        return Vec::new();
    };
    let read = move || {
        let mut found = BTreeSet::new();
        trace.read(MAX_EVENTS, |event| {
            let (from, to) = (event.packet.source.ip(), event.packet.destination.ip());
            // The events of all traces come here.
            let is_dropped = event.verdict == TraceVerdict::Drop && [from, to].contains(&address);
            let is_leaving = event.packet.oif.is_some();
            found.extend(is_dropped.then_some((event.chain, event.handle, from, to, is_leaving)));
        });
        let dropped = found
            .into_iter()
            .map(|(chain, handle, from, to, is_leaving)| {
                let rule = handle.and_then(|handle| {
                    trace
                        .nft
                        .rule(&chain, handle)
                        .or_warn("cannot read a rule")?
                });
                let rule = rule.map(|rule| rule.position);
                DroppedPacket {
                    chain,
                    rule,
                    from,
                    to,
                    is_leaving,
                }
            });
        Vec::from_iter(dropped)
    };
    let dropped = tokio::task::spawn_blocking(read).await;
    let own = TableKind::Main.name(&handles.settings.bridge);
    let dropped = dropped.unwrap_or_default().into_iter();
    // weft's rules drop only what they should, such as the packet that shows the way out.
    dropped.filter(|packet| packet.chain.table != own).collect()
}

/// The cause of lost packets, with a remedy. `None` if another condition tells it.
pub(super) async fn cause(
    handles: &Handles,
    range: IpNet,
    own: Own,
    path: Path,
    dropped: &Dropped,
) -> Option<String> {
    let raised = handles.conditions.kinds();
    if path.known().iter().any(|known| raised.contains(known)) {
        return None;
    }
    let settings = &handles.settings;
    let (bridge, tap) = (settings.bridge.clone(), settings.tap.clone());
    let (by_ipsec, mut dropped) = (dropped.by_ipsec, dropped.packets.iter());
    // No rule of weft drops a packet for its size, and the remedy would bypass a policy.
    let is_own = |packet: &DroppedPacket| TableKind::is_of_weft(&bridge, &packet.chain.table);
    let dropped = dropped
        .find(|packet| path.has(packet, own, range) && !(path == Path::Large && is_own(packet)));
    let rule = dropped.map(|packet| dropped_by(packet, &bridge, &tap, range));
    let access = HostAccess::new(settings);
    let look = move || {
        let firewall = |mut blocked: Blocked| {
            if path == Path::ToNode {
                blocked.effect = Effect::DropsToMachine;
            }
            let Blocked { by, command, .. } = access.limit(blocked);
            format!("a firewall of this machine ({by}) drops their packets, run: {command}")
        };
        rule.map(firewall)
            .or_else(|| match path {
                Path::FromNode => taken_route(own.ready.address, &bridge, range),
                Path::ToNode | Path::Pods => None,
                Path::Large => Some(format!(
                    "check the MTU of the switch ports and routers on the way, or set WEFT_MTU below \
                    {} on all nodes",
                    own.ready.mtu
                )),
                Path::Outside => forwarding_off(&bridge, range)
                    .map(|setting| format!("{setting} is 0, run: sysctl -w {setting}=1"))
                    .or_else(|| refused_route(own.ready.address, &bridge)),
            })
            .or_else(|| {
                // The rules of iptables-legacy cannot be traced.
                let blocked = blocking(path, &bridge, &tap, range)
                    .or_warn("cannot read the firewall's rules")?;
                blocked.into_iter().next().map(firewall)
            })
            .or_else(|| {
                let chain = iptables::dropping(path.chains(), &bridge, range).ok()??;
                let leaving = matches!(path, Path::Outside).then_some(range);
                Some(firewall(dropped_by_legacy(&chain, &bridge, leaving)))
            })
    };
    let found = tokio::task::spawn_blocking(look).await.ok().flatten();
    let otherwise = match by_ipsec {
        true => "IPsec drops packets on this machine, look for IPsec policies (ip xfrm policy)",
        false if iptables::tables(range).is_ok_and(|tables| !tables.is_empty()) => {
            "no route and no firewall rule of nftables explains it, but iptables-legacy is in use: \
            look for a DROP or REJECT whose counter rises in iptables-legacy-save -c or \
            ip6tables-legacy-save -c, and run weft doctor here and on other nodes"
        }
        false => {
            "no route and no firewall rule of this machine explains it, run weft doctor here and \
            on other nodes"
        }
    };
    Some(found.unwrap_or_else(|| otherwise.to_owned()))
}

/// What is wrong with the route to the endpoint, if it does not lead to the bridge.
fn taken_route(address: IpAddr, bridge: &str, range: IpNet) -> Option<String> {
    let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
    let index = netlink
        .link(bridge)
        .or_warn("cannot look up an interface")??
        .index;
    let route = netlink
        .route_to(address)
        .or_warn("cannot look up a route")?;
    if route.is_some_and(|route| route.oif == index) {
        return None;
    }
    let own = netlink
        .routes(Some(index))
        .or_warn("cannot list the routes")?;
    if !own.iter().any(|route| route.dst == range.trunc()) {
        return Some(format!(
            "this machine has no route to them, run: ip route replace {} dev {bridge}",
            range.trunc()
        ));
    }
    // A smaller network comes first, whatever the routing rules are.
    let mut main = netlink
        .routes(None)
        .or_warn("cannot list the routes")?
        .into_iter();
    let part = main.find(|route| {
        let is_part = route.dst.prefix_len() > range.prefix_len();
        route.oif != Some(index) && is_part && route.dst.contains(&address)
    });
    if let Some(part) = part {
        return Some(format!(
            "the route to {0} takes their packets, run: ip route del {0}, or choose a --range \
            without that network",
            part.dst
        ));
    }
    let links = netlink.links().or_warn("cannot list the interfaces")?;
    let other = links
        .into_iter()
        .find(|link| Some(link.index) == route.map(|route| route.oif));
    let harm = match other {
        Some(other) => format!("sends their packets to {} instead of {bridge}", other.name),
        None => "stops their packets".to_owned(),
    };
    // Before the rules of all other programs.
    Some(format!(
        "another routing table or rule of this machine {harm}, run: {} rule add to {} lookup main \
        priority 1",
        ip(address),
        range.trunc()
    ))
}

/// The routing rule that keeps pods from other networks, if this machine itself has a route there.
fn refused_route(address: IpAddr, bridge: &str) -> Option<String> {
    let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
    let index = netlink
        .link(bridge)
        .or_warn("cannot look up an interface")??
        .index;
    let beyond = beyond(address.is_ipv4());
    netlink
        .route_to(beyond)
        .or_warn("cannot look up a route")??;
    let refusal = netlink
        .route_refusal(index, address, beyond)
        .or_warn("cannot look up a route")?;
    refusal.map(|_| {
        format!(
            "a routing rule of this machine has no route for them, see: {} rule; ip route get \
            {beyond} from {address} iif {bridge}",
            ip(address)
        )
    })
}

/// The command for the routing rules of an address's family.
const fn ip(address: IpAddr) -> &'static str {
    match address {
        IpAddr::V4(_) => "ip",
        IpAddr::V6(_) => "ip -6",
    }
}

/// The firewalls that drop such packets.
fn blocking(path: Path, bridge: &str, tap: &str, range: IpNet) -> Result<Vec<Blocked>, NftError> {
    let (_, mut blocked) = firewalls(&mut Nft::open()?, bridge, tap, [range])?;
    let effect = match path {
        Path::FromNode | Path::ToNode => Effect::DropsToMachine,
        Path::Pods | Path::Large | Path::Outside => Effect::Drops,
    };
    blocked.retain(|one| one.effect == effect);
    Ok(blocked)
}
