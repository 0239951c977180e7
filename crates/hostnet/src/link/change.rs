//! Creates, changes and deletes interfaces.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_ECHO, NLM_F_EXCL};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoBridgePort, InfoData, InfoKind,
    InfoPortData, InfoPortKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage, Prop, VxlanDf,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use wire::Mac;

use super::{
    BridgeOptions, Ipv4Setting, Link, LinkOption, PortFlag, VethPair, VethRequest, VxlanOptions,
    ignore, of, options, read,
};
use crate::errors::ResultExt as _;
use crate::netlink::{Netlink, NetlinkError, check_name};
use crate::netns::NetNs;

impl Netlink {
    /// Creates a bridge and returns its index. The bridge is down.
    pub fn add_bridge(&mut self, name: &str, options: &BridgeOptions) -> Result<u32, NetlinkError> {
        let settings = InfoData::Bridge(options::of_new_bridge());
        let mut message = new(name, InfoKind::Bridge, Some(settings))?;
        message.attributes.extend(options.mac.map(address));
        let index = self
            .create(format_args!("add bridge {name}"), name, message)?
            .index;
        // Set the MTU in a second request. In the first one, the kernel would treat it as automatic
        // and lower it to that of a port (`br_mtu_auto_adjust`). It would also ignore the alias.
        let mut rest = of(index);
        if options.mtu != 0 {
            rest.attributes.push(LinkAttribute::Mtu(options.mtu.into()));
        }
        rest.attributes
            .extend(options.alias.clone().map(LinkAttribute::IfAlias));
        self.finish(format_args!("set up bridge {name}"), index, rest)
    }

    /// Creates a veth pair. The first request sets bridge, MACs and MTU. A second one sets what the
    /// kernel ignores at creation: alias, hairpin mode, and no link-local address on a bridge port.
    /// If it fails, the pair is deleted.
    pub fn add_veth(&mut self, request: &VethRequest<'_>) -> Result<VethPair, NetlinkError> {
        check_name(request.peer_name)?;
        let mut peer = LinkMessage::default();
        peer.attributes
            .push(LinkAttribute::IfName(request.peer_name.to_owned()));
        peer.attributes.push(LinkAttribute::Mtu(request.mtu.into()));
        peer.attributes.extend(request.peer_mac.map(address));
        peer.attributes.extend(request.peer_ns.map(namespace));
        let mut message = new(
            request.host,
            InfoKind::Veth,
            Some(InfoData::Veth(vec![InfoVeth::Peer(peer)])),
        )?;
        message
            .attributes
            .push(LinkAttribute::Mtu(request.mtu.into()));
        message.attributes.extend(request.host_mac.map(address));
        message
            .attributes
            .extend(request.master.map(LinkAttribute::Controller));
        if request.host_up {
            set_flag_up(&mut message, true);
        }
        let (name, other) = (request.host, request.peer_name);
        let link = self.create(format_args!("add veth {name} to {other}"), name, message)?;

        let mut rest = of(link.index);
        rest.attributes.extend(
            request
                .alias
                .map(|text| LinkAttribute::IfAlias(text.to_owned())),
        );
        if request.hairpin {
            rest.attributes.push(hairpin(true));
        }
        // Without IPv6 support the kernel rejects this option.
        if link.link_local && request.master.is_some() {
            rest.attributes.push(no_link_local());
        }
        self.finish(format_args!("set up veth {name}"), link.index, rest)?;
        let peer = link.peer_index.ok_or_else(|| NetlinkError::Malformed {
            operation: format!("add veth {name} to {other}"),
            field: "index of the other end",
        })?;
        Ok(VethPair {
            host: link.index,
            peer,
        })
    }

    /// Creates a kernel VXLAN device and returns its index. The device is down.
    pub fn add_vxlan(&mut self, name: &str, options: &VxlanOptions) -> Result<u32, NetlinkError> {
        let mut info = vec![
            InfoVxlan::Id(options.vni.get()),
            InfoVxlan::Port(options.port),
            InfoVxlan::Ttl(options.ttl),
            InfoVxlan::Learning(options.learning),
            InfoVxlan::UdpCsum(options.udp_csum),
            InfoVxlan::UdpZeroCsumTx(!options.udp_csum),
            InfoVxlan::UdpZeroCsumRx(!options.udp_csum),
            InfoVxlan::Ageing(options.ageing),
            InfoVxlan::Limit(options.max_entries),
        ];
        info.extend(options.dont_fragment.then_some(InfoVxlan::Df(VxlanDf::Set)));
        info.extend(options.local.map(|ip| match ip {
            IpAddr::V4(ip) => InfoVxlan::Local(ip),
            IpAddr::V6(ip) => InfoVxlan::Local6(ip),
        }));
        info.extend(options.remote.map(|ip| match ip {
            IpAddr::V4(ip) => InfoVxlan::Group(ip),
            IpAddr::V6(ip) => InfoVxlan::Group6(ip),
        }));
        info.extend(options.dev.map(InfoVxlan::Link));
        let mut message = new(name, InfoKind::Vxlan, Some(InfoData::Vxlan(info)))?;
        if options.mtu != 0 {
            message
                .attributes
                .push(LinkAttribute::Mtu(options.mtu.into()));
        }
        Ok(self
            .create(format_args!("add vxlan {name}"), name, message)?
            .index)
    }

    /// Whether the kernel has no driver for this kind. A driver refuses the short MAC address.
    pub(crate) fn lacks_kind(&mut self, kind: InfoKind) -> Result<bool, NetlinkError> {
        const NAME: &str = "weft_probe";
        let mut message = new(NAME, kind, None)?;
        message.attributes.push(LinkAttribute::Address(vec![0]));
        match self.create(format_args!("probe a driver"), NAME, message) {
            Err(error) if error.errno() == Some(Errno::EOPNOTSUPP) => Ok(true),
            Err(error) if error.errno() == Some(Errno::EINVAL) => Ok(false),
            created => self.delete_link(created?.index).map(|_| false),
        }
    }

    /// Brings an interface up.
    pub fn set_up(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = of(index);
        set_flag_up(&mut message, true);
        self.set(format_args!("bring up interface {index}"), message)
    }

    /// Enables ARP and NDP.
    pub fn set_arp(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = of(index);
        message.header.change_mask = LinkFlags::NoArp;
        self.set(format_args!("enable ARP on interface {index}"), message)
    }

    /// Turns the carrier of a TAP on.
    pub fn set_carrier(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = with(index, LinkAttribute::Carrier(true));
        self.set(
            format_args!("turn on the carrier of interface {index}"),
            message,
        )
    }

    /// Sets an option of a bridge or a port to the value that the overlay needs.
    pub fn reset_option(&mut self, index: u32, option: LinkOption) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewLink(with(index, option.attribute()));
        let operation = format_args!("reset {} of interface {index}", option.name);
        self.request(operation, message, 0, ignore)
    }

    /// Brings an interface down.
    pub fn set_down(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = of(index);
        set_flag_up(&mut message, false);
        self.set(format_args!("bring down interface {index}"), message)
    }

    /// Adds an interface to a bridge, or removes it from its bridge.
    pub fn set_master(&mut self, index: u32, master: Option<u32>) -> Result<(), NetlinkError> {
        let message = with(index, LinkAttribute::Controller(master.unwrap_or(0)));
        match master {
            Some(master) => self.set(
                format_args!("add interface {index} to bridge {master}"),
                message,
            ),
            None => self.set(
                format_args!("remove interface {index} from its bridge"),
                message,
            ),
        }
    }

    /// Sets the MTU in bytes.
    pub fn set_mtu(&mut self, index: u32, mtu: u16) -> Result<(), NetlinkError> {
        let message = with(index, LinkAttribute::Mtu(mtu.into()));
        self.set(
            format_args!("set the MTU of interface {index} to {mtu}"),
            message,
        )
    }

    /// Sets how many segments a frame may have that the interface gets whole. The kernel splits
    /// longer ones first.
    pub fn set_max_segments(&mut self, index: u32, segments: u32) -> Result<(), NetlinkError> {
        let message = with(index, LinkAttribute::GsoMaxSegs(segments));
        self.set(
            format_args!("limit interface {index} to frames of {segments} segments"),
            message,
        )
    }

    /// Sets the MAC.
    pub fn set_mac(&mut self, index: u32, mac: Mac) -> Result<(), NetlinkError> {
        let message = with(index, address(mac));
        self.set(
            format_args!("set the address of interface {index} to {mac}"),
            message,
        )
    }

    /// Sets the alias. An empty string deletes it.
    pub fn set_alias(&mut self, index: u32, alias: &str) -> Result<(), NetlinkError> {
        let message = with(index, LinkAttribute::IfAlias(alias.to_owned()));
        self.set(
            format_args!("set the alias of interface {index} to {alias:?}"),
            message,
        )
    }

    /// Adds an alternative name, which must be unique in the namespace. Returns EOPNOTSUPP before
    /// Linux 5.5.
    pub fn add_alt_name(&mut self, index: u32, name: &str) -> Result<(), NetlinkError> {
        self.request(
            format_args!("add the name {name} to interface {index}"),
            RouteNetlinkMessage::NewLinkProp(with(index, alt_name(name))),
            0,
            ignore,
        )
    }

    /// Deletes an alternative name.
    pub fn del_alt_name(&mut self, index: u32, name: &str) -> Result<(), NetlinkError> {
        self.request(
            format_args!("delete the name {name} of interface {index}"),
            RouteNetlinkMessage::DelLinkProp(with(index, alt_name(name))),
            0,
            ignore,
        )
    }

    /// Renames an interface.
    pub fn rename(&mut self, index: u32, name: &str) -> Result<(), NetlinkError> {
        check_name(name)?;
        let message = with(index, LinkAttribute::IfName(name.to_owned()));
        self.set(format_args!("rename interface {index} to {name}"), message)
    }

    /// Sets whether the bridge may send frames back through the port they came from.
    pub fn set_hairpin(&mut self, index: u32, on: bool) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewLink(with(index, hairpin(on)));
        self.request(
            format_args!("set hairpin mode of interface {index}"),
            message,
            0,
            ignore,
        )
    }

    /// Disables a bridge's port, or lets it forward. A change of its carrier enables it again.
    pub fn set_port_enabled(&mut self, index: u32, on: bool) -> Result<(), NetlinkError> {
        const BR_STATE_DISABLED: u8 = 0;
        const BR_STATE_FORWARDING: u8 = 3;
        let state = if on {
            BR_STATE_FORWARDING
        } else {
            BR_STATE_DISABLED
        };
        let state = DefaultNla::new(nix::libc::IFLA_PROTINFO, vec![state]);
        let mut message = with(index, LinkAttribute::Other(state));
        message.header.interface_family = AddressFamily::Bridge;
        let operation = format_args!("set the bridge state of interface {index}");
        match self.request(operation, RouteNetlinkMessage::SetLink(message), 0, ignore) {
            // It has no carrier, so it is disabled.
            Err(error) if error.errno() == Some(Errno::ENETDOWN) => Ok(()),
            result => result,
        }
    }

    /// Sets a flag of a bridge's port.
    pub fn set_port_flag(
        &mut self,
        index: u32,
        flag: PortFlag,
        on: bool,
    ) -> Result<(), NetlinkError> {
        self.reset_option(index, flag.option(on))
    }

    /// Deletes the entries that the bridge has learned on a port.
    pub fn flush_port(&mut self, index: u32) -> Result<(), NetlinkError> {
        let flush = LinkAttribute::LinkInfo(vec![
            LinkInfo::PortKind(InfoPortKind::Bridge),
            LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::Flush])),
        ]);
        let message = RouteNetlinkMessage::NewLink(with(index, flush));
        self.request(
            format_args!("flush the FDB of port {index}"),
            message,
            0,
            ignore,
        )
    }

    /// Sets the length of the transmit queue in packets.
    pub fn set_txqlen(&mut self, index: u32, packets: u32) -> Result<(), NetlinkError> {
        let message = with(index, LinkAttribute::TxQueueLen(packets));
        self.set(
            format_args!("set the queue length of interface {index} to {packets}"),
            message,
        )
    }

    /// Disables the automatic IPv6 link-local address, so that the interface sends no packets of
    /// its own. Does nothing if the interface has no IPv6, as with an MTU below 1280.
    pub fn set_no_link_local(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = with(index, no_link_local());
        let what = format_args!("disable the link-local address of interface {index}");
        match self.set(what, message) {
            Err(error) if error.errno() == Some(Errno::EAFNOSUPPORT) => Ok(()),
            result => result,
        }
    }

    /// Changes an IPv4 setting of an interface. Unlike [`sysctl`](crate::sysctl), this does not need
    /// a writable `/proc/sys`.
    pub fn set_ipv4(
        &mut self,
        index: u32,
        setting: Ipv4Setting,
        value: u32,
    ) -> Result<(), NetlinkError> {
        // `IFLA_INET_CONF`, with one attribute of four bytes for each setting.
        const CONF: u16 = 1;
        let kind = setting as u16;
        let bytes = [
            &8u16.to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &value.to_ne_bytes(),
        ]
        .concat();
        let settings = AfSpecInet::Other(DefaultNla::new(CONF, bytes));
        let of_family = LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![settings])]);
        let operation = format_args!("set {setting:?} of interface {index} to {value}");
        self.set(operation, with(index, of_family))
    }

    /// Deletes an interface, including a veth's peer. Succeeds if it does not exist.
    pub fn delete_link(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelLink(of(index));
        match self.request(format_args!("delete interface {index}"), message, 0, ignore) {
            Err(e) if e.errno() == Some(Errno::ENODEV) => Ok(()),
            result => result,
        }
    }

    /// Creates an interface and returns its state. Linux 6.2 and later include it in the reply.
    /// Older kernels need a second request.
    fn create(
        &mut self,
        operation: std::fmt::Arguments<'_>,
        name: &str,
        message: LinkMessage,
    ) -> Result<Link, NetlinkError> {
        let mut found = None;
        let message = RouteNetlinkMessage::NewLink(message);
        self.request(
            operation,
            message,
            NLM_F_CREATE | NLM_F_EXCL | NLM_F_ECHO,
            |answer| {
                found = Some(read(answer)?)
                    .filter(|link| link.name == name)
                    .or(found.take());
                Ok(())
            },
        )?;
        match found {
            Some(link) => Ok(link),
            None => self.link(name)?.ok_or_else(|| NetlinkError::Malformed {
                operation: operation.to_string(),
                field: "new interface not found",
            }),
        }
    }

    /// Sets options that are ignored at creation. Deletes the interface if that fails.
    fn finish(
        &mut self,
        operation: std::fmt::Arguments<'_>,
        index: u32,
        rest: LinkMessage,
    ) -> Result<u32, NetlinkError> {
        if rest.attributes.is_empty() {
            return Ok(index);
        }
        match self.request(operation, RouteNetlinkMessage::NewLink(rest), 0, ignore) {
            Ok(()) => Ok(index),
            Err(e) => {
                self.delete_link(index)
                    .or_warn("cannot delete an incomplete interface");
                Err(e)
            }
        }
    }

    fn set(
        &mut self,
        operation: std::fmt::Arguments<'_>,
        message: LinkMessage,
    ) -> Result<(), NetlinkError> {
        self.request(operation, RouteNetlinkMessage::SetLink(message), 0, ignore)
    }
}

fn new(name: &str, kind: InfoKind, data: Option<InfoData>) -> Result<LinkMessage, NetlinkError> {
    check_name(name)?;
    let mut info = vec![LinkInfo::Kind(kind)];
    info.extend(data.map(LinkInfo::Data));
    let mut message = LinkMessage::default();
    message
        .attributes
        .push(LinkAttribute::IfName(name.to_owned()));
    message.attributes.push(LinkAttribute::LinkInfo(info));
    Ok(message)
}

fn with(index: u32, attribute: LinkAttribute) -> LinkMessage {
    let mut message = of(index);
    message.attributes.push(attribute);
    message
}

fn address(mac: Mac) -> LinkAttribute {
    LinkAttribute::Address(mac.0.to_vec())
}

fn alt_name(name: &str) -> LinkAttribute {
    LinkAttribute::PropList(vec![Prop::AltIfName(name.to_owned())])
}

fn namespace(ns: &NetNs) -> LinkAttribute {
    LinkAttribute::NetNsFd(ns.as_fd().as_raw_fd())
}

fn no_link_local() -> LinkAttribute {
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(
        In6AddrGenMode::None,
    )])])
}

fn hairpin(on: bool) -> LinkAttribute {
    LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::HairpinMode(
            on,
        )])),
    ])
}

fn set_flag_up(message: &mut LinkMessage, up: bool) {
    message.header.change_mask = LinkFlags::Up;
    message.header.flags = if up {
        LinkFlags::Up
    } else {
        LinkFlags::empty()
    };
}
