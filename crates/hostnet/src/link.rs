//! Network interfaces.

use std::net::IpAddr;

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use nix::errno::Errno;
use nix::libc;
use wire::{Mac, Vni};

use crate::netlink::{Answer, Netlink, NetlinkError, attributes, check_name, int, text};
use crate::netns::NetNs;
use crate::sockaddr::field;
use options::Info;

mod change;
mod options;

pub use options::{LinkOption, PortFlag};

/// Most ports of a bridge: `BR_MAX_PORTS` without port 0 (net/bridge/br_private.h).
pub const BRIDGE_PORTS: usize = 1023;

/// The state of a network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Interface index, unique in its namespace.
    pub index: u32,
    /// Interface name.
    pub name: String,
    /// The MAC. Zero if the interface has none.
    pub mac: Mac,
    /// MTU in bytes.
    pub mtu: u32,
    /// Whether it is administratively up (`IFF_UP`).
    pub up: bool,
    /// Whether it is up and has a carrier (`IFF_RUNNING`).
    pub running: bool,
    /// Whether it resolves neighbours by ARP and NDP (`ip link set … arp`).
    pub arp: bool,
    /// Index of the bridge, bond or VRF that it is a port of.
    pub master: Option<u32>,
    /// Its driver. `None` for hardware and loopback.
    pub kind: Option<LinkKind>,
    /// The alias (`ip link set … alias`), which marks interfaces created by weft.
    pub alias: Option<String>,
    /// Alternative names (`ip link property`).
    pub alt_names: Vec<String>,
    /// Index of a veth's peer, in the peer's namespace.
    pub peer_index: Option<u32>,
    /// ID of the peer's namespace, as assigned in this namespace. `None`: the same namespace.
    pub peer_netns: Option<i32>,
    /// Length of the transmit queue in packets.
    pub tx_queue_len: u32,
    /// Whether the kernel assigns an IPv6 link-local address when the interface comes up. False
    /// without IPv6 support.
    pub link_local: bool,
    /// Whether its bridge sends frames back to it.
    pub hairpin: bool,
    /// Whether its bridge keeps frames of other isolated ports away from it.
    pub isolated: bool,
    /// Whether it is a VXLAN device that learns where MAC addresses are.
    pub learns: bool,
    /// Options of a bridge or of a bridge port that have another value than the overlay needs.
    pub changed: Vec<LinkOption>,
    /// Traffic counters.
    pub stats: LinkStats,
}

/// The driver of an interface (`IFLA_INFO_KIND`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// A software switch.
    Bridge,
    /// A virtual Ethernet pair.
    Veth,
    /// A kernel VXLAN device.
    Vxlan,
    /// A TUN or TAP.
    Tun,
    /// Another driver, by its kernel name.
    Other(String),
}

/// Traffic counters of an interface (`struct rtnl_link_stats64`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[expect(missing_docs, reason = "documented in linux/if_link.h")]
pub struct LinkStats {
    pub rx_packets: u64,
    pub tx_packets: u64,
    pub rx_bytes: u64,
    pub tx_bytes: u64,
    pub tx_dropped: u64,
}

/// An IPv4 setting of an interface (`IPV4_DEVCONF_*` in linux/ip.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Ipv4Setting {
    /// Answer ARP requests for addresses that are routed to another interface.
    ProxyArp = 3,
    /// Which ARP requests for local addresses get no answer.
    ArpIgnore = 19,
}

/// Options of a new bridge. Spanning tree, forwarding delay and multicast snooping are always
/// disabled, so frames are forwarded to all ports at once. Firewall rules for IP apply to them.
#[derive(Debug, Clone, Default)]
pub struct BridgeOptions {
    /// The MAC. If it is `None`, the MAC depends on the ports.
    pub mac: Option<Mac>,
    /// MTU of the bridge interface in bytes. 0: the kernel derives it from the ports.
    pub mtu: u16,
    /// The alias.
    pub alias: Option<String>,
}

/// A new veth pair.
#[derive(Debug, Clone, Copy)]
pub struct VethRequest<'a> {
    /// Name of the host end, which stays in the socket's namespace.
    pub host: &'a str,
    /// MTU of both ends in bytes.
    pub mtu: u16,
    /// MAC of the host end. Random if `None`.
    pub host_mac: Option<Mac>,
    /// Index of the bridge for the host end.
    pub master: Option<u32>,
    /// Let the bridge send frames back through the port they came from. Needs a bridge.
    pub hairpin: bool,
    /// Bring the host end up. The other end is down at first.
    pub host_up: bool,
    /// Name of the peer end.
    pub peer_name: &'a str,
    /// Namespace for the peer end. `None`: the socket's namespace.
    pub peer_ns: Option<&'a NetNs>,
    /// MAC of the peer end. Random if `None`.
    pub peer_mac: Option<Mac>,
    /// Alias of the host end.
    pub alias: Option<&'a str>,
}

impl<'a> VethRequest<'a> {
    /// A veth pair with both ends down, in the socket's namespace and not in a bridge.
    pub const fn new(host: &'a str, peer_name: &'a str, mtu: u16) -> Self {
        Self {
            host,
            mtu,
            host_mac: None,
            master: None,
            hairpin: false,
            host_up: false,
            peer_name,
            peer_ns: None,
            peer_mac: None,
            alias: None,
        }
    }
}

/// Interface indexes of a new veth pair, each in its own namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VethPair {
    /// The host end.
    pub host: u32,
    /// The peer end.
    pub peer: u32,
}

/// Options of a kernel VXLAN device (RFC 7348).
#[derive(Debug, Clone, Copy)]
pub struct VxlanOptions {
    /// The VNI.
    pub vni: Vni,
    /// UDP port for sending and receiving.
    pub port: u16,
    /// Source address on the underlay.
    pub local: Option<IpAddr>,
    /// Default destination of frames without an FDB entry: a remote VTEP, or a multicast group,
    /// which needs `dev`.
    pub remote: Option<IpAddr>,
    /// Index of the underlay interface.
    pub dev: Option<u32>,
    /// Outer TTL. 0: the kernel's default.
    pub ttl: u8,
    /// Whether to learn remote addresses from received frames.
    pub learning: bool,
    /// Whether to send outer UDP checksums. If false, IPv6 datagrams without a checksum are
    /// accepted too.
    pub udp_csum: bool,
    /// MTU of the device in bytes. 0: the kernel's default.
    pub mtu: u16,
    /// Whether outer IPv4 packets must not be fragmented.
    pub dont_fragment: bool,
    /// Seconds after which an unused entry is forgotten.
    pub ageing: u32,
    /// Most entries in the FDB. 0: no limit.
    pub max_entries: u32,
}

impl VxlanOptions {
    /// A device with learning, outer checksums and the kernel's other defaults.
    pub fn new(vni: Vni, port: u16) -> Self {
        Self {
            vni,
            port,
            local: None,
            remote: None,
            dev: None,
            ttl: 0,
            learning: true,
            udp_csum: true,
            mtu: 0,
            dont_fragment: false,
            ageing: 300,
            max_entries: 0,
        }
    }
}

impl Netlink {
    /// The interface with this name, if it exists.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        check_name(name)?;
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        self.one_link(format_args!("look up interface {name}"), message)
    }

    /// The interface with this index, if it exists.
    pub fn link_by_index(&mut self, index: u32) -> Result<Option<Link>, NetlinkError> {
        self.one_link(format_args!("look up interface {index}"), of(index))
    }

    /// The other end of a veth pair, if it still exists. This does not enter its namespace
    /// (`IFLA_TARGET_NETNSID`, Linux 4.20).
    pub fn peer(&mut self, link: &Link) -> Result<Option<Link>, NetlinkError> {
        let Some(index) = link.peer_index else {
            return Ok(None);
        };
        let mut message = of(index);
        if let Some(netns) = link.peer_netns {
            let id = DefaultNla::new(IFLA_TARGET_NETNSID, netns.to_ne_bytes().to_vec());
            message.attributes.push(LinkAttribute::Other(id));
        }
        let operation = format_args!("look up the peer of interface {}", link.name);
        match self.one_link(operation, message) {
            // The pod was deleted.
            Err(e) if e.is_missing() || e.errno() == Some(Errno::EINVAL) => Ok(None),
            result => result,
        }
    }

    /// All interfaces in the namespace, sorted by index.
    pub fn links(&mut self) -> Result<Vec<Link>, NetlinkError> {
        let message = RouteNetlinkMessage::GetLink(LinkMessage::default());
        let mut links = self.dump(format_args!("list interfaces"), &message, |a| {
            read(a).map(Some)
        })?;
        links.sort_by_key(|link| link.index);
        Ok(links)
    }

    fn one_link(
        &mut self,
        operation: std::fmt::Arguments<'_>,
        message: LinkMessage,
    ) -> Result<Option<Link>, NetlinkError> {
        let mut found = None;
        let message = RouteNetlinkMessage::GetLink(message);
        match self.request(operation, message, 0, |answer| {
            found = Some(read(answer)?);
            Ok(())
        }) {
            Err(e) if e.errno() == Some(Errno::ENODEV) => Ok(None),
            result => result.map(|()| found),
        }
    }
}

/// Parses an `RTM_NEWLINK` message (`struct ifinfomsg` and attributes).
fn read(answer: &Answer<'_>) -> Result<Link, &'static str> {
    if answer.kind != libc::RTM_NEWLINK {
        return Err("message type");
    }
    let header = answer.payload;
    let index = field(header, 4)
        .map(u32::from_ne_bytes)
        .ok_or("interface index")?;
    let flags = field(header, 8)
        .map(u32::from_ne_bytes)
        .ok_or("interface flags")?;
    let flags = LinkFlags::from_bits_retain(flags);
    let mut link = Link {
        index,
        name: String::new(),
        mac: Mac::ZERO,
        mtu: 0,
        up: flags.contains(LinkFlags::Up),
        running: flags.contains(LinkFlags::Running),
        arp: !flags.contains(LinkFlags::NoArp),
        master: None,
        kind: None,
        alias: None,
        alt_names: Vec::new(),
        peer_index: None,
        peer_netns: None,
        tx_queue_len: 0,
        link_local: false,
        hairpin: false,
        isolated: false,
        learns: false,
        changed: Vec::new(),
        stats: LinkStats::default(),
    };
    let mut lower = None;
    for (kind, value) in answer.attributes(16) {
        match kind {
            libc::IFLA_IFNAME => link.name = text(value),
            libc::IFLA_ADDRESS => {
                link.mac = value.try_into().map_or(Mac::ZERO, Mac);
            }
            libc::IFLA_MTU => link.mtu = int(value).ok_or("MTU")?,
            libc::IFLA_MASTER => link.master = int(value),
            libc::IFLA_LINK => lower = int(value).filter(|index| *index != 0),
            libc::IFLA_LINK_NETNSID => link.peer_netns = field(value, 0).map(i32::from_ne_bytes),
            libc::IFLA_IFALIAS => link.alias = Some(text(value)).filter(|alias| !alias.is_empty()),
            IFLA_PROP_LIST => {
                let names = attributes(value).filter(|(kind, _)| *kind == IFLA_ALT_IFNAME);
                link.alt_names = names.map(|(_, name)| text(name)).collect();
            }
            libc::IFLA_TXQLEN => link.tx_queue_len = int(value).unwrap_or(0),
            libc::IFLA_STATS64 => link.stats = stats(value).unwrap_or_default(),
            libc::IFLA_AF_SPEC => link.link_local = makes_link_local(value),
            libc::IFLA_LINKINFO => {
                let info = Info::read(value);
                (link.isolated, link.learns) = (info.isolated, info.learns);
                (link.kind, link.hairpin, link.changed) = (info.kind, info.hairpin, info.changed);
            }
            _ => {}
        }
    }
    if link.kind == Some(LinkKind::Veth) {
        link.peer_index = lower;
    }
    // The bridge disables a port without a carrier.
    let running = link.running;
    link.changed.retain(|option| running || !option.is_state());
    Ok(link)
}

/// Whether the address generation mode in `IFLA_AF_SPEC` enables link-local addresses.
fn makes_link_local(value: &[u8]) -> bool {
    attributes(value)
        .filter(|(family, _)| libc::c_int::from(*family) == libc::AF_INET6)
        .flat_map(|(_, value)| attributes(value))
        .any(|(kind, value)| kind == IFLA_INET6_ADDR_GEN_MODE && value != [MODE_NONE])
}

/// linux/if_link.h.
const IFLA_TARGET_NETNSID: u16 = 46;
const IFLA_PROP_LIST: u16 = 52;
const IFLA_ALT_IFNAME: u16 = 53;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
/// `IN6_ADDR_GEN_MODE_NONE`.
const MODE_NONE: u8 = 1;

impl LinkKind {
    fn of(name: &str) -> Self {
        match name {
            "bridge" => Self::Bridge,
            "veth" => Self::Veth,
            "vxlan" => Self::Vxlan,
            "tun" => Self::Tun,
            other => Self::Other(other.to_owned()),
        }
    }
}

/// Reads counters by their place in `struct rtnl_link_stats64`.
fn stats(value: &[u8]) -> Option<LinkStats> {
    let counter = |place: usize| field(value, place * 8).map(u64::from_ne_bytes);
    Some(LinkStats {
        rx_packets: counter(0)?,
        tx_packets: counter(1)?,
        rx_bytes: counter(2)?,
        tx_bytes: counter(3)?,
        tx_dropped: counter(7)?,
    })
}

fn of(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message
}

/// For requests without a reply besides the acknowledgement.
pub(crate) fn ignore(_: &Answer<'_>) -> Result<(), &'static str> {
    Ok(())
}
