//! Options of bridges and their ports on which the overlay depends.

use netlink_packet_core::DefaultNla;
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind, LinkAttribute,
    LinkInfo,
};
use nix::libc;

use super::LinkKind;
use crate::netlink::{attributes, text};

/// An option and the value that the overlay needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkOption {
    /// The name in `ip link`.
    pub name: &'static str,
    /// `IFLA_BR_*` or `IFLA_BRPORT_*` (linux/if_link.h).
    kind: u16,
    value: Value,
    of_port: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Value {
    Byte(u8),
    Int(u32),
}

impl Value {
    fn bytes(self) -> Vec<u8> {
        match self {
            Self::Byte(value) => vec![value],
            Self::Int(value) => value.to_ne_bytes().to_vec(),
        }
    }
}

const fn bridge(name: &'static str, kind: u16, value: Value) -> LinkOption {
    LinkOption {
        name,
        kind,
        value,
        of_port: false,
    }
}

const fn port(name: &'static str, kind: u16, value: u8) -> LinkOption {
    LinkOption {
        name,
        kind,
        value: Value::Byte(value),
        of_port: true,
    }
}

/// A flag of a bridge's port that not all of weft's ports share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortFlag {
    /// The port gets unicast frames whose destination the bridge does not know.
    Flood,
    /// The port gets no frames of other isolated ports.
    Isolated,
}

impl PortFlag {
    /// The option that sets or clears it.
    pub const fn option(self, on: bool) -> LinkOption {
        match self {
            Self::Flood => port("flood", 9, on as u8),
            Self::Isolated => port("isolated", PORT_ISOLATED, on as u8),
        }
    }
}

/// Most addresses that a bridge learns, since Linux 6.7. It floods frames for further ones.
const MAX_LEARNED: u32 = 1 << 17;

/// Frames are forwarded to all ports at once, and pass the firewall rules for IP. With spanning
/// tree on, the kernel refuses a delay of 0. So that option is the first.
const BRIDGE: [LinkOption; 7] = [
    bridge("stp_state", 5, Value::Int(0)),
    bridge("forward_delay", 1, Value::Int(0)),
    bridge("vlan_filtering", VLAN_FILTERING, Value::Byte(0)),
    bridge("mcast_snooping", 23, Value::Byte(0)),
    bridge("nf_call_iptables", 36, Value::Byte(1)),
    bridge("nf_call_ip6tables", 37, Value::Byte(1)),
    bridge("fdb_max_learned", 49, Value::Int(MAX_LEARNED)),
];

/// The kernel's defaults for a port that forwards. `isolated` is missing: nothing sets it by
/// accident, and an operator who keeps pods apart in this way means it.
const PORT: [LinkOption; 9] = [
    port("state", PORT_STATE, FORWARDING),
    port("guard", 5, 0),
    port("root_block", 6, 0),
    port("learning", 8, 1),
    PortFlag::Flood.option(true),
    port("mcast_flood", 27, 1),
    port("bcast_flood", 30, 1),
    port("neigh_suppress", 32, 0),
    port("locked", 39, 0),
];

/// linux/if_link.h.
const IFLA_INFO_SLAVE_KIND: u16 = 4;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const VLAN_FILTERING: u16 = 7;
const PORT_STATE: u16 = 1;
/// `BR_STATE_FORWARDING` (linux/if_bridge.h).
const FORWARDING: u8 = 3;
/// `IFLA_BRPORT_MODE`: hairpin mode.
const PORT_MODE: u16 = 4;
const PORT_ISOLATED: u16 = 33;

/// The options of a new bridge. Kernels without support for VLANs refuse that one, which is off.
pub(super) fn of_new_bridge() -> Vec<InfoBridge> {
    let options = BRIDGE.iter().filter(|option| option.kind != VLAN_FILTERING);
    options
        .map(|option| InfoBridge::Other(option.value()))
        .collect()
}

/// What `IFLA_LINKINFO` says about a bridge or a port.
#[derive(Debug, Default)]
pub(super) struct Info {
    pub(super) kind: Option<LinkKind>,
    pub(super) hairpin: bool,
    pub(super) isolated: bool,
    pub(super) learns: bool,
    pub(super) changed: Vec<LinkOption>,
}

impl Info {
    /// Parses `IFLA_LINKINFO`. Options that the kernel does not know are not compared.
    pub(super) fn read(value: &[u8]) -> Self {
        let mut info = Self::default();
        let (mut of_bridge, mut of_port) = (&[][..], &[][..]);
        let mut is_port = false;
        for (kind, value) in attributes(value) {
            match kind {
                libc::IFLA_INFO_KIND => {
                    info.kind = Some(LinkKind::of(&text(value)));
                }
                libc::IFLA_INFO_DATA => of_bridge = value,
                IFLA_INFO_SLAVE_KIND => is_port = text(value) == "bridge",
                IFLA_INFO_SLAVE_DATA => of_port = value,
                _ => {}
            }
        }
        if info.kind == Some(LinkKind::Bridge) {
            info.changed.extend(changed(&BRIDGE, of_bridge));
        }
        // `IFLA_VXLAN_LEARNING`.
        info.learns = info.kind == Some(LinkKind::Vxlan)
            && attributes(of_bridge).any(|found| found == (7, &[1]));
        if is_port {
            info.changed.extend(changed(&PORT, of_port));
            let is_on = |flag| attributes(of_port).any(|found| found == (flag, &[1]));
            (info.hairpin, info.isolated) = (is_on(PORT_MODE), is_on(PORT_ISOLATED));
        }
        info
    }
}

fn changed<'a>(options: &'a [LinkOption], has: &'a [u8]) -> impl Iterator<Item = LinkOption> + 'a {
    let differs = move |option: &&LinkOption| {
        attributes(has).any(|(kind, value)| kind == option.kind && value != option.value.bytes())
    };
    options.iter().filter(differs).copied()
}

impl LinkOption {
    /// Whether it is the state of a port. That is settable only while the port has a carrier.
    pub fn is_state(&self) -> bool {
        self.of_port && self.kind == PORT_STATE
    }

    fn value(&self) -> DefaultNla {
        DefaultNla::new(self.kind, self.value.bytes())
    }

    /// The attribute that sets it.
    pub(super) fn attribute(&self) -> LinkAttribute {
        let value = self.value();
        LinkAttribute::LinkInfo(match self.of_port {
            true => vec![
                LinkInfo::PortKind(InfoPortKind::Bridge),
                LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::Other(value)])),
            ],
            false => vec![
                LinkInfo::Kind(InfoKind::Bridge),
                LinkInfo::Data(InfoData::Bridge(vec![InfoBridge::Other(value)])),
            ],
        })
    }
}
