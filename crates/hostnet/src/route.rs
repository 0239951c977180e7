//! Routes, and route lookups.

mod copy;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType, RouteVia,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use nix::libc;

use crate::addr::{family, ip};
use crate::link::ignore;
use crate::netlink::{Answer, Netlink, NetlinkError, attributes, int};
use crate::sockaddr::field;
pub use copy::NextHops;

/// A unicast route. [`Route::to`] has the defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The destination. A prefix of length 0 is the default route.
    pub dst: IpNet,
    /// The next hop. `None`: the destination is on the link. That of an IPv4 destination may be an
    /// IPv6 address (Linux 5.2).
    pub gateway: Option<IpAddr>,
    /// Index of the outgoing interface.
    pub oif: Option<u32>,
    /// Preferred source address.
    pub src: Option<IpAddr>,
    /// Use the gateway even if no address of the interface covers it.
    pub onlink: bool,
    /// The routing table.
    pub table: u32,
    /// Who added it (`rtm_protocol`).
    pub protocol: u8,
    /// The priority (metric): of routes to one destination, the kernel uses that with the lowest.
    pub priority: Option<u32>,
    /// The scope in the numbers of `rtnetlink(7)`. `None`: that of the next hop.
    pub scope: Option<u8>,
    /// The path MTU in bytes.
    pub mtu: Option<u32>,
    /// The maximum segment size that TCP announces.
    pub advmss: Option<u32>,
}

/// A route of any type. The kernel adds several with each address of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnyRoute {
    /// The destination.
    pub dst: IpNet,
    /// The routing table.
    pub table: u32,
    /// `RTN_*` (linux/rtnetlink.h).
    kind: u8,
}

impl AnyRoute {
    /// The route to the network of an address.
    pub fn to(address: IpNet) -> Self {
        Self {
            dst: address.trunc(),
            table: Route::MAIN,
            kind: libc::RTN_UNICAST,
        }
    }

    /// The route that delivers packets for the address to this machine.
    pub fn local(address: IpNet) -> Self {
        Self {
            dst: address.addr().into(),
            table: LOCAL,
            kind: libc::RTN_LOCAL,
        }
    }
}

/// The result of a route lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteTo {
    /// Index of the outgoing interface.
    pub oif: u32,
    /// The next hop. `None`: the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// The source address that the kernel selects.
    pub src: Option<IpAddr>,
    /// The route's MTU in bytes. `None`: that of the interface. Values learned from ICMP are
    /// ignored, because anyone can send these.
    pub mtu: Option<u32>,
}

impl Route {
    /// The main table.
    pub const MAIN: u32 = libc::RT_TABLE_MAIN as u32;

    /// A route in the main table, as from an operator, without any other attribute.
    pub const fn to(dst: IpNet) -> Self {
        Self {
            dst,
            gateway: None,
            oif: None,
            src: None,
            onlink: false,
            table: Self::MAIN,
            protocol: libc::RTPROT_STATIC,
            priority: None,
            scope: None,
            mtu: None,
            advmss: None,
        }
    }

    /// The default route for the address family of the gateway.
    pub fn default_via(gateway: IpAddr, oif: u32) -> Self {
        let dst = match gateway {
            IpAddr::V4(_) => IpNet::new_assert(Ipv4Addr::UNSPECIFIED.into(), 0),
            IpAddr::V6(_) => IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0),
        };
        Self {
            gateway: Some(gateway),
            oif: Some(oif),
            ..Self::to(dst)
        }
    }
}

impl Route {
    /// Whether this route from the kernel does what another one asks for.
    pub fn carries_out(&self, wanted: &Self) -> bool {
        fn same<T: Copy + PartialEq>(wanted: Option<T>, found: Option<T>) -> bool {
            wanted.is_none() || wanted == found
        }
        (self.dst, self.gateway, self.table) == (wanted.dst.trunc(), wanted.gateway, wanted.table)
            && same(wanted.oif, self.oif)
            && same(wanted.src, self.src)
            && same(wanted.priority, self.priority)
            && same(wanted.mtu, self.mtu)
            && same(wanted.advmss, self.advmss)
    }
}

impl Netlink {
    /// Adds a route. Succeeds if the same route exists. Fails if another route to the destination
    /// exists, so that it is not replaced.
    pub fn add_route(&mut self, route: &Route) -> Result<(), NetlinkError> {
        let dst = route.dst;
        let message = RouteNetlinkMessage::NewRoute(message(route));
        match self.request(
            format_args!("add route to {dst}"),
            message,
            NLM_F_CREATE | NLM_F_EXCL,
            ignore,
        ) {
            Err(e) if e.is_exists() && self.has_route(route)? => Ok(()),
            result => result,
        }
    }

    /// Adds a route instead of the one with the same destination, table and priority, if there is
    /// one. No packet finds neither.
    pub fn replace_route(&mut self, route: &Route) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewRoute(message(route));
        let operation = format_args!("set the route to {}", route.dst);
        self.request(operation, message, NLM_F_CREATE | NLM_F_REPLACE, ignore)
    }

    /// Makes an address local without assigning it to an interface. Succeeds if it exists.
    pub fn add_local_route(
        &mut self,
        oif: u32,
        address: IpAddr,
        protocol: u8,
    ) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewRoute(local_message(oif, address, protocol));
        let operation = format_args!("add a local route to {address}");
        match self.request(operation, message, NLM_F_CREATE, ignore) {
            Err(e) if e.is_exists() => Ok(()),
            result => result,
        }
    }

    /// Undoes [`Self::add_local_route`]. Succeeds if the route does not exist.
    pub fn del_local_route(
        &mut self,
        oif: u32,
        address: IpAddr,
        protocol: u8,
    ) -> Result<(), NetlinkError> {
        self.delete_route(address.into(), local_message(oif, address, protocol))
    }

    /// Deletes a route. Succeeds if it does not exist.
    pub fn del_route(&mut self, route: &Route) -> Result<(), NetlinkError> {
        self.delete_route(route.dst, message(route))
    }

    fn delete_route(&mut self, dst: IpNet, message: RouteMessage) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelRoute(message);
        match self.request(format_args!("delete route to {dst}"), message, 0, ignore) {
            Err(e) if e.errno() == Some(Errno::ESRCH) => Ok(()),
            result => result,
        }
    }

    /// The unicast routes in the main table for IPv4 and IPv6, optionally limited to one interface.
    pub fn routes(&mut self, oif: Option<u32>) -> Result<Vec<Route>, NetlinkError> {
        let mut message = RouteMessage::default();
        // Since Linux 4.20, the kernel selects them. The local table has a route for each veth.
        message.header.table = RouteHeader::RT_TABLE_MAIN;
        let message = RouteNetlinkMessage::GetRoute(message);
        let routes = self.dump(format_args!("list routes"), &message, read)?;
        let routes = routes.into_iter();
        let wanted = routes.filter(|route| oif.is_none() || route.oif == oif);
        Ok(wanted.filter(|route| route.table == Route::MAIN).collect())
    }

    /// The unicast routes in all tables for IPv4 and IPv6.
    pub fn routes_of_all_tables(&mut self) -> Result<Vec<Route>, NetlinkError> {
        let message = RouteNetlinkMessage::GetRoute(RouteMessage::default());
        self.dump(format_args!("list routes"), &message, read)
    }

    /// The unicast routes in the main table that a program has added with this number as its own.
    pub fn routes_of(&mut self, protocol: u8) -> Result<Vec<Route>, NetlinkError> {
        let mut message = RouteMessage::default();
        // Since Linux 4.20, the kernel selects them.
        message.header.protocol = protocol.into();
        let message = RouteNetlinkMessage::GetRoute(message);
        let operation = format_args!("list the routes of protocol {protocol}");
        let routes = self.dump(operation, &message, read)?.into_iter();
        let is_wanted = |route: &Route| (route.protocol, route.table) == (protocol, Route::MAIN);
        Ok(routes.filter(is_wanted).collect())
    }

    /// The unicast routes of an interface in all tables that a program has added with this number.
    pub fn routes_through(&mut self, oif: u32, protocol: u8) -> Result<Vec<Route>, NetlinkError> {
        let mut message = RouteMessage::default();
        // Since Linux 4.20, the kernel selects them.
        message.header.protocol = protocol.into();
        let message = RouteNetlinkMessage::GetRoute(message);
        let operation = format_args!("list the routes of protocol {protocol}");
        let mut routes = self.dump(operation, &message, read)?;
        routes.retain(|route| (route.protocol, route.oif) == (protocol, Some(oif)));
        Ok(routes)
    }

    /// The destinations that the kernel delivers to this machine.
    pub fn local_networks(&mut self) -> Result<Vec<IpNet>, NetlinkError> {
        let mut message = RouteMessage::default();
        // Since Linux 4.20, the kernel selects them.
        message.header.kind = libc::RTN_LOCAL.into();
        let message = RouteNetlinkMessage::GetRoute(message);
        self.dump(format_args!("list local routes"), &message, |answer| {
            let found = read_any(answer)?.map(|(any, _)| any);
            // Transparent proxies have such routes in other tables, for marked packets.
            let is_local = |any: &AnyRoute| {
                any.kind == libc::RTN_LOCAL && [LOCAL, Route::MAIN].contains(&any.table)
            };
            Ok(found.filter(is_local).map(|any| any.dst))
        })
    }

    /// The routes without a gateway of an interface, in all tables.
    pub fn link_routes(&mut self, oif: u32) -> Result<Vec<AnyRoute>, NetlinkError> {
        let mut message = RouteMessage::default();
        // Since Linux 4.20, the kernel selects them.
        message.attributes.push(RouteAttribute::Oif(oif));
        let message = RouteNetlinkMessage::GetRoute(message);
        let operation = format_args!("list the routes of interface {oif}");
        match self.dump(operation, &message, |answer| {
            let found =
                read_any(answer)?.filter(|(_, of)| (of.oif, of.gateway) == (Some(oif), None));
            Ok(found.map(|(route, _)| route))
        }) {
            Err(e) if e.errno() == Some(Errno::ENODEV) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Adds the route that the kernel adds with this address of an interface, before other routes
    /// to the same network. Succeeds if it exists.
    pub fn add_connected_route(&mut self, oif: u32, address: IpNet) -> Result<(), NetlinkError> {
        match address {
            IpNet::V4(_) => match self.add_route_from(oif, address, Some(address.addr())) {
                // The address is the broadcast address of another network of the interface.
                Err(e) if e.errno() == Some(Errno::EINVAL) => {
                    self.add_route_from(oif, address, None)
                }
                result => result,
            },
            IpNet::V6(_) => self.add_route_from(oif, address, None),
        }
    }

    fn add_route_from(
        &mut self,
        oif: u32,
        address: IpNet,
        src: Option<IpAddr>,
    ) -> Result<(), NetlinkError> {
        let network = address.trunc();
        let mut message = message(&Route {
            oif: Some(oif),
            src,
            priority: matches!(address, IpNet::V6(_)).then_some(CONNECTED_V6),
            ..Route::to(network)
        });
        // So the kernel removes it with the address.
        message.header.protocol = RouteProtocol::Kernel;
        let operation = format_args!("add route to {network}");
        let message = RouteNetlinkMessage::NewRoute(message);
        match self.request(operation, message, NLM_F_CREATE, ignore) {
            Err(e) if e.is_exists() => Ok(()),
            result => result,
        }
    }

    /// Routes that share addresses with a network and are neither in the main nor in the local
    /// table, without those of the protocol `own`.
    pub fn other_routes(&mut self, network: IpNet, own: u8) -> Result<Vec<AnyRoute>, NetlinkError> {
        let message = RouteNetlinkMessage::GetRoute(RouteMessage::default());
        self.dump(format_args!("list other routes"), &message, |answer| {
            let found = read_any(answer)?.filter(|(_, of)| of.protocol != own);
            Ok(found.map(|(route, _)| route).filter(|route| {
                let shares = route.dst.contains(&network) || network.contains(&route.dst);
                shares && ![Route::MAIN, LOCAL].contains(&route.table)
            }))
        })
    }

    /// The routes of the main and the local table that drop packets for a part of a network:
    /// `blackhole`, `unreachable`, `prohibit` and `throw`.
    pub fn dropping_routes(&mut self, network: IpNet) -> Result<Vec<Route>, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family(network.addr());
        let message = RouteNetlinkMessage::GetRoute(message);
        self.dump(format_args!("list dropping routes"), &message, |answer| {
            let found = read_any(answer)?.filter(|(any, _)| {
                DROPPING.contains(&any.kind)
                    && [Route::MAIN, LOCAL].contains(&any.table)
                    && network.contains(&any.dst)
            });
            Ok(found.map(|(_, route)| route))
        })
    }

    /// Makes a destination `unreachable`, as [`replace_route`](Self::replace_route) would.
    pub fn set_unreachable(&mut self, route: &Route) -> Result<(), NetlinkError> {
        let mut message = message(route);
        message.header.kind = RouteType::Unreachable;
        message.header.scope = RouteScope::Universe;
        let message = RouteNetlinkMessage::NewRoute(message);
        let operation = format_args!("make {} unreachable", route.dst);
        self.request(operation, message, NLM_F_CREATE | NLM_F_REPLACE, ignore)
    }

    /// Deletes a route that [`dropping_routes`](Self::dropping_routes) returned. Succeeds if it
    /// does not exist.
    pub fn del_dropping_route(&mut self, route: &Route) -> Result<(), NetlinkError> {
        let mut message = message(route);
        message.header.protocol = RouteProtocol::Unspec;
        // Any.
        message.header.scope = RouteScope::Nowhere;
        let operation = format_args!("delete the route that drops packets for {}", route.dst);
        for kind in DROPPING {
            message.header.kind = kind.into();
            let message = RouteNetlinkMessage::DelRoute(message.clone());
            match self.request(operation, message, 0, ignore) {
                Err(e) if e.errno() == Some(Errno::ESRCH) => {}
                result => return result,
            }
        }
        Ok(())
    }

    /// The route that the kernel selects for a packet of this machine, with its interface. Returns
    /// `None` if there is none.
    pub fn selected(
        &mut self,
        destination: IpAddr,
    ) -> Result<Option<(AnyRoute, Option<u32>)>, NetlinkError> {
        let mut found = None;
        self.look_up(destination, matching(destination), &[], |answer| {
            found = read_any(answer)?.map(|(route, of)| (route, of.oif));
            Ok(())
        })?;
        Ok(found)
    }

    /// Looks up the route to a destination. Returns `None` if there is none.
    pub fn route_to(&mut self, destination: IpAddr) -> Result<Option<RouteTo>, NetlinkError> {
        let mut found = None;
        self.look_up(destination, RouteFlags::empty(), &[], |answer| {
            found = read_choice(answer)?;
            Ok(())
        })?;
        Ok(found)
    }

    /// The same for a packet from one of this machine's addresses.
    pub fn route_from(
        &mut self,
        source: IpAddr,
        destination: IpAddr,
    ) -> Result<Option<RouteTo>, NetlinkError> {
        let (from, mut found) = ([RouteAttribute::Source(source.into())], None);
        self.look_up(destination, RouteFlags::empty(), &from, |answer| {
            found = read_choice(answer)?;
            Ok(())
        })?;
        Ok(found)
    }

    /// Why routing drops a packet that arrives on an interface. `None` if it has a route.
    pub fn route_refusal(
        &mut self,
        iif: u32,
        source: IpAddr,
        destination: IpAddr,
    ) -> Result<Option<&'static str>, NetlinkError> {
        let arrives = [
            RouteAttribute::Source(source.into()),
            RouteAttribute::Iif(iif),
        ];
        let mut found = false;
        let looked_up = self.look_up(destination, RouteFlags::empty(), &arrives, |answer| {
            // IPv6 answers with a route of this type.
            found = read_choice(answer)?.is_some();
            Ok(())
        });
        match looked_up {
            // `fib_validate_source`, net/ipv4/fib_frontend.c.
            Err(error) if error.errno() == Some(Errno::EXDEV) => Ok(Some(
                "rp_filter refuses it, because the route back leads to another interface",
            )),
            Err(error) => Err(error),
            Ok(()) => Ok((!found).then_some("no route accepts it, or forwarding is off")),
        }
    }

    /// Asks for the route to a destination. Without one there is no answer.
    fn look_up(
        &mut self,
        destination: IpAddr,
        flags: RouteFlags,
        from: &[RouteAttribute],
        each: impl FnMut(&Answer<'_>) -> Result<(), &'static str>,
    ) -> Result<(), NetlinkError> {
        let mut message = RouteMessage::default();
        let (family, bits) = match destination {
            IpAddr::V4(_) => (AddressFamily::Inet, 32),
            IpAddr::V6(_) => (AddressFamily::Inet6, 128),
        };
        message.header.address_family = family;
        message.header.destination_prefix_length = bits;
        message.header.flags = flags;
        message
            .attributes
            .push(RouteAttribute::Destination(destination.into()));
        if !from.is_empty() {
            message.header.source_prefix_length = bits;
        }
        message.attributes.extend_from_slice(from);
        let message = RouteNetlinkMessage::GetRoute(message);
        let operation = format_args!("find the route to {destination}");
        match self.request(operation, message, 0, each) {
            Err(e) if NO_ROUTE.iter().any(|errno| e.errno() == Some(*errno)) => Ok(()),
            result => result,
        }
    }

    fn has_route(&mut self, wanted: &Route) -> Result<bool, NetlinkError> {
        let routes = self.routes_of_all_tables()?;
        Ok(routes.iter().any(|route| route.carries_out(wanted)))
    }
}

/// The flags of a lookup that returns the matching route with its table.
fn matching(destination: IpAddr) -> RouteFlags {
    match destination {
        IpAddr::V4(_) => RouteFlags::LookupTable | RouteFlags::FibMatch,
        // Always has the table. The kernel refuses the other flag.
        IpAddr::V6(_) => RouteFlags::FibMatch,
    }
}

fn local_message(oif: u32, address: IpAddr, protocol: u8) -> RouteMessage {
    let mut message = message(&Route {
        oif: Some(oif),
        table: LOCAL,
        protocol,
        scope: Some(libc::RT_SCOPE_HOST),
        ..Route::to(address.into())
    });
    message.header.kind = RouteType::Local;
    message
}

fn message(route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = family(route.dst.addr());
    header.destination_prefix_length = route.dst.prefix_len();
    // Larger numbers are in the attribute only.
    header.table = u8::try_from(route.table).unwrap_or(RouteHeader::RT_TABLE_UNSPEC);
    header.protocol = route.protocol.into();
    // IPv4 requires this scope for routes without a gateway. IPv6 ignores it.
    header.scope = match (route.scope, route.gateway) {
        (Some(scope), _) => scope.into(),
        (None, None) => RouteScope::Link,
        (None, Some(_)) => RouteScope::Universe,
    };
    header.kind = RouteType::Unicast;
    header.flags.set(RouteFlags::OnLink, route.onlink);
    if route.dst.prefix_len() != 0 {
        message
            .attributes
            .push(RouteAttribute::Destination(route.dst.network().into()));
    }
    let gateway = route.gateway.map(|ip| match (route.dst, ip) {
        (IpNet::V4(_), IpAddr::V6(v6)) => RouteAttribute::Via(RouteVia::Inet6(v6)),
        _ => RouteAttribute::Gateway(ip.into()),
    });
    message.attributes.extend(gateway);
    message
        .attributes
        .extend(route.oif.map(RouteAttribute::Oif));
    message
        .attributes
        .extend(route.src.map(|ip| RouteAttribute::PrefSource(ip.into())));
    message.attributes.push(RouteAttribute::Table(route.table));
    message
        .attributes
        .extend(route.priority.map(RouteAttribute::Priority));
    let metrics: Vec<_> = [
        route.mtu.map(RouteMetric::Mtu),
        route.advmss.map(RouteMetric::AdvMss),
    ]
    .into_iter()
    .flatten()
    .collect();
    if !metrics.is_empty() {
        message.attributes.push(RouteAttribute::Metrics(metrics));
    }
    message
}

/// The relevant attributes of an `RTM_NEWROUTE` message.
#[derive(Default)]
struct Attributes {
    dst: Option<IpAddr>,
    gateway: Option<IpAddr>,
    oif: Option<u32>,
    src: Option<IpAddr>,
    table: Option<u32>,
    priority: Option<u32>,
    mtu: Option<u32>,
    advmss: Option<u32>,
    /// Whether the entry expires. Then it was learned and not configured.
    expires: bool,
}

impl Attributes {
    fn of(answer: &Answer<'_>) -> Self {
        let mut this = Self::default();
        for (kind, value) in answer.attributes(HEADER_LEN) {
            match kind {
                libc::RTA_DST => this.dst = ip(value),
                libc::RTA_GATEWAY => this.gateway = ip(value),
                // After the family.
                RTA_VIA => this.gateway = value.get(2..).and_then(ip),
                libc::RTA_OIF => this.oif = int(value),
                libc::RTA_PREFSRC => this.src = ip(value),
                libc::RTA_CACHEINFO => {
                    let expires = value.get(EXPIRES..EXPIRES + 4).and_then(int);
                    this.expires = expires.is_some_and(|expires| expires != 0);
                }
                libc::RTA_TABLE => this.table = int(value),
                libc::RTA_PRIORITY => this.priority = int(value),
                libc::RTA_METRICS => {
                    for (kind, value) in attributes(value) {
                        match kind {
                            RTAX_MTU => this.mtu = int(value),
                            RTAX_ADVMSS => this.advmss = int(value),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }
        this
    }
}

/// Parses an `RTM_NEWROUTE` message. Returns `None` unless it is a unicast route.
fn read(answer: &Answer<'_>) -> Result<Option<Route>, &'static str> {
    let found = read_any(answer)?.filter(|(any, _)| any.kind == libc::RTN_UNICAST);
    Ok(found.map(|(_, route)| route))
}

/// Parses an `RTM_NEWROUTE` message (`struct rtmsg` and attributes). Returns `None` for other
/// address families.
fn read_any(answer: &Answer<'_>) -> Result<Option<(AnyRoute, Route)>, &'static str> {
    if answer.kind != libc::RTM_NEWROUTE {
        return Err("message type");
    }
    let header: [u8; HEADER_LEN] = field(answer.payload, 0).ok_or("route header")?;
    let [family, prefix_len, _, _, table, protocol, scope, kind, ..] = header;
    let attributes = Attributes::of(answer);
    let unspecified: IpAddr = match libc::c_int::from(family) {
        libc::AF_INET => Ipv4Addr::UNSPECIFIED.into(),
        libc::AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return Ok(None),
    };
    let flags = field(&header, 8).map_or(0, u32::from_ne_bytes);
    let dst = IpNet::new(attributes.dst.unwrap_or(unspecified), prefix_len)
        .map_err(|_| "prefix length")?;
    let route = Route {
        dst,
        gateway: attributes.gateway,
        oif: attributes.oif,
        src: attributes.src,
        onlink: RouteFlags::from_bits_retain(flags).contains(RouteFlags::OnLink),
        table: attributes.table.unwrap_or(table.into()),
        protocol,
        priority: attributes.priority,
        scope: Some(scope),
        mtu: attributes.mtu,
        advmss: attributes.advmss,
    };
    let table = route.table;
    Ok(Some((AnyRoute { dst, table, kind }, route)))
}

/// Parses the reply to a route lookup. Returns `None` if the route has no interface, which is the
/// case for unreachable destinations.
fn read_choice(answer: &Answer<'_>) -> Result<Option<RouteTo>, &'static str> {
    if answer.kind != libc::RTM_NEWROUTE {
        return Err("message type");
    }
    let Attributes {
        oif,
        gateway,
        src,
        mtu,
        expires,
        ..
    } = Attributes::of(answer);
    Ok(oif.map(|oif| RouteTo {
        oif,
        gateway,
        src,
        mtu: mtu.filter(|_| !expires),
    }))
}

/// The errors of a lookup without a result: there is no route, or one that refuses packets.
const NO_ROUTE: [Errno; 4] = [
    Errno::ENETUNREACH,
    Errno::EHOSTUNREACH,
    Errno::EACCES,
    Errno::EINVAL,
];
/// Types of routes that drop packets, or end the lookup in their table.
const DROPPING: [u8; 4] = [
    libc::RTN_BLACKHOLE,
    libc::RTN_UNREACHABLE,
    libc::RTN_PROHIBIT,
    libc::RTN_THROW,
];
/// The table with the addresses of this machine.
const LOCAL: u32 = libc::RT_TABLE_LOCAL as u32;
/// Metric of the routes that the kernel adds with IPv6 addresses (`IP6_RT_PRIO_ADDRCONF`).
const CONNECTED_V6: u32 = 256;
/// `struct rtmsg`.
const HEADER_LEN: usize = 12;
/// linux/rtnetlink.h.
const RTA_VIA: u16 = 18;
const RTAX_MTU: u16 = 2;
const RTAX_ADVMSS: u16 = 8;
/// Offset of `rta_expires` in `struct rta_cacheinfo` (linux/rtnetlink.h).
const EXPIRES: usize = 8;
