//! Computes the steps that bring the node's bridge into a wanted state.
//!
//! [`observe`] reads the current state, [`bridge_plan`] and [`teardown_plan`] compute the steps,
//! and [`apply`] executes them. After a plan was applied, the next plan is empty.
//!
//! Interfaces that weft creates have the alias `weft:` followed by the node's name. Other
//! interfaces are never deleted. To an adopted bridge weft only adds its own addresses and port.
//!
//! [`port_plan`] does the same for the host's end of a pod's veth pair.

use std::fmt;

use ipnet::IpNet;
use wire::Mac;

use crate::link::{BridgeOptions, Link, LinkKind, LinkOption, PortFlag};
use crate::netlink::{Netlink, NetlinkError};
use crate::route::AnyRoute;

/// The wanted state of the node's bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeSpec {
    /// Interface name.
    pub name: String,
    /// Name of the owning node, which is written into the alias.
    pub owner: String,
    /// The bridge's MAC, which then does not depend on its ports. `None` keeps the current one.
    pub mac: Option<Mac>,
    /// MTU of the bridge interface in bytes.
    pub mtu: u16,
    /// Addresses of the bridge interface.
    pub addresses: Vec<IpNet>,
    /// The port that connects the router.
    pub tap: Option<TapSpec>,
    /// Use an existing bridge of this name that weft has not created.
    pub adopt: bool,
}

/// The wanted state of the TAP port. The router process creates and deletes the TAP itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TapSpec {
    /// Interface name.
    pub name: String,
    /// MTU in bytes. The bridge drops larger packets without a message.
    pub mtu: u16,
    /// Length of the transmit queue in packets.
    pub tx_queue_len: u32,
    /// Whether it must exchange no frames with other isolated ports.
    pub isolated: bool,
}

/// The wanted state of the host's end of a pod's veth pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortSpec {
    /// Smallest MTU in bytes. The pod's end may have a smaller one.
    pub mtu: u32,
    /// Whether the bridge sends frames back to the pod.
    pub hairpin: bool,
}

impl BridgeSpec {
    /// The alias of interfaces that this node created.
    pub fn mark(&self) -> String {
        format!("{MARK}{}", self.owner)
    }
}

/// The current state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observed {
    /// The interface with the name of the bridge.
    pub bridge: Option<Link>,
    /// The addresses of the bridge.
    pub addresses: Vec<IpNet>,
    /// The routes of the bridge in all tables.
    pub routes: Vec<AnyRoute>,
    /// The interface with the name of the TAP.
    pub tap: Option<Link>,
    /// Whether a router with another TAP uses the bridge.
    pub other_router: bool,
}

/// Steps to execute in order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The steps. Each changes the kernel's state once.
    pub steps: Vec<Step>,
}

impl Plan {
    /// Whether nothing has to be changed.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }
}

/// A change. Refers to interfaces by name, because an earlier step may create them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Step {
    /// Create a bridge. It is down at first.
    AddBridge {
        name: String,
        mac: Option<Mac>,
        mtu: u16,
        alias: String,
    },
    /// Set the MAC.
    SetMac { link: String, mac: Mac },
    /// Set the MTU in bytes.
    SetMtu { link: String, mtu: u16 },
    /// Set the length of the transmit queue in packets.
    SetTxQueueLen { link: String, packets: u32 },
    /// Set the alias.
    SetAlias { link: String, alias: String },
    /// Disable the automatic link-local address.
    NoLinkLocal { link: String },
    /// Add an interface to a bridge.
    SetMaster { link: String, bridge: String },
    /// Remove an interface from a VRF.
    NoMaster { link: String },
    /// Reset an option of a bridge or a port.
    SetOption { link: String, option: LinkOption },
    /// Set whether the bridge sends frames back to a port.
    SetHairpin { link: String, on: bool },
    /// Bring an interface up.
    SetUp { link: String },
    /// Enable ARP.
    SetArp { link: String },
    /// Turn on the carrier.
    SetCarrier { link: String },
    /// Add the route to the network of an address.
    AddRoute { link: String, address: IpNet },
    /// Add an address.
    AddAddress { link: String, address: IpNet },
    /// Delete an address.
    DelAddress { link: String, address: IpNet },
    /// Delete an interface.
    DeleteLink { link: String },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddBridge { name, mtu, .. } => write!(f, "add bridge {name} with MTU {mtu}"),
            Self::SetMac { link, mac } => write!(f, "set the address of {link} to {mac}"),
            Self::SetMtu { link, mtu } => write!(f, "set the MTU of {link} to {mtu}"),
            Self::SetTxQueueLen { link, packets } => {
                write!(f, "set the queue length of {link} to {packets} packets")
            }
            Self::SetAlias { link, alias } => write!(f, "set the alias of {link} to {alias}"),
            Self::NoLinkLocal { link } => write!(f, "disable the link-local address of {link}"),
            Self::SetMaster { link, bridge } => write!(f, "add {link} to bridge {bridge}"),
            Self::NoMaster { link } => write!(f, "remove {link} from its VRF"),
            Self::SetOption { link, option } => write!(f, "reset {} of {link}", option.name),
            Self::SetHairpin { link, on } => write!(f, "set hairpin mode of {link} to {on}"),
            Self::SetUp { link } => write!(f, "bring up {link}"),
            Self::SetArp { link } => write!(f, "enable ARP on {link}"),
            Self::SetCarrier { link } => write!(f, "turn on the carrier of {link}"),
            Self::AddRoute { link, address } => {
                write!(f, "add the route to {} by {link}", address.trunc())
            }
            Self::AddAddress { link, address } => write!(f, "add {address} to {link}"),
            Self::DelAddress { link, address } => write!(f, "delete {address} from {link}"),
            Self::DeleteLink { link } => write!(f, "delete {link}"),
        }
    }
}

/// The reason why the bridge cannot be configured.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The interface is not a bridge.
    #[error("{name} is {kind}, not a bridge: choose another name with --bridge, or delete it")]
    NotABridge {
        /// The interface.
        name: String,
        /// Its type.
        kind: String,
    },
    /// The bridge was not created by weft.
    #[error(
        "bridge {name} was not created by weft: choose another name with --bridge, or delete it"
    )]
    Foreign {
        /// The interface.
        name: String,
    },
    /// The bridge belongs to another node in the same namespace.
    #[error(
        "bridge {name} belongs to node {owner}: choose another name with --bridge, or run as that node with --name"
    )]
    OtherNode {
        /// The interface.
        name: String,
        /// The node in its alias.
        owner: String,
    },
    /// The interface is not a TAP.
    #[error("{name} is {kind}, not a TAP: choose another name with --tap, or delete it")]
    NotATap {
        /// The interface.
        name: String,
        /// Its type.
        kind: String,
    },
    /// The TAP does not exist.
    #[error("TAP {name} does not exist: open it before computing the plan")]
    NoTap {
        /// The interface.
        name: String,
    },
}

/// Reads the current state of the bridge and the TAP.
pub fn observe(netlink: &mut Netlink, spec: &BridgeSpec) -> Result<Observed, NetlinkError> {
    let bridge = netlink.link(&spec.name)?;
    let (addresses, routes) = match &bridge {
        Some(link) => (
            netlink.addresses(link.index)?,
            netlink.link_routes(link.index)?,
        ),
        None => (Vec::new(), Vec::new()),
    };
    let tap = match &spec.tap {
        Some(tap) => netlink.link(&tap.name)?,
        None => None,
    };
    let other = bridge.as_ref().filter(|link| {
        let mark = link.alias.as_deref();
        mark.is_some_and(|mark| mark.starts_with(MARK) && mark != spec.mark())
    });
    let other_router = match other {
        Some(bridge) => netlink.links()?.iter().any(|port| {
            let is_own = tap.as_ref().is_some_and(|tap| tap.index == port.index);
            port.master == Some(bridge.index) && port.kind == Some(LinkKind::Tun) && !is_own
        }),
        None => false,
    };
    Ok(Observed {
        other_router,
        bridge,
        addresses,
        routes,
        tap,
    })
}

/// Computes the steps to the wanted state.
///
/// A bridge created by weft is changed in all properties. Unwanted addresses are deleted, except
/// link-local ones, which the kernel adds. An adopted bridge keeps its MAC, its MTU and its other
/// addresses.
pub fn bridge_plan(observed: &Observed, spec: &BridgeSpec) -> Result<Plan, PlanError> {
    let mut steps = Vec::new();
    let name = || spec.name.clone();
    let (mut has, mut index, mut up) = (&[][..], None, false);
    match (&observed.bridge, ownership(observed, spec)?) {
        (Some(bridge), ownership) => {
            (has, index, up) = (&observed.addresses, Some(bridge.index), bridge.up);
            if ownership == Ownership::Ours {
                if let Some(mac) = spec.mac.filter(|mac| *mac != bridge.mac) {
                    steps.push(Step::SetMac { link: name(), mac });
                }
                // Before an MTU below 1280 takes IPv6 and its addresses away.
                for address in has
                    .iter()
                    .filter(|a| !is_link_local(a) && !spec.addresses.contains(a))
                {
                    steps.push(Step::DelAddress {
                        link: name(),
                        address: *address,
                    });
                }
                if bridge.mtu != spec.mtu.into() {
                    steps.push(Step::SetMtu {
                        link: name(),
                        mtu: spec.mtu,
                    });
                }
                if bridge.alias != Some(spec.mark()) {
                    steps.push(Step::SetAlias {
                        link: name(),
                        alias: spec.mark(),
                    });
                }
                steps.extend(bridge.master.map(|_| Step::NoMaster { link: name() }));
                steps.extend(options(bridge));
            }
        }
        (None, _) => {
            steps.push(Step::AddBridge {
                name: name(),
                mac: spec.mac,
                mtu: spec.mtu,
                alias: spec.mark(),
            });
        }
    }
    // Add ports first, because the bridge uses its addresses as soon as it has both.
    if let Some(tap) = &spec.tap {
        tap_steps(observed, spec, tap, index, &mut steps)?;
    }
    for (i, address) in spec.addresses.iter().enumerate() {
        if !has.contains(address) && !spec.addresses[..i].contains(address) {
            steps.push(Step::AddAddress {
                link: name(),
                address: *address,
            });
        }
    }
    match &observed.bridge {
        Some(bridge) if up => {
            if !bridge.arp {
                steps.push(Step::SetArp { link: name() });
            }
            // The kernel adds the routes of a new address, and all when the bridge comes up.
            let ours = has
                .iter()
                .filter(|address| spec.addresses.contains(address) || is_link_local(address));
            steps.extend(ours.flat_map(|address| lost_routes(observed, &spec.name, *address)));
            // From its link-local address, the node asks for the neighbours to which it forwards.
            let six = spec.addresses.iter().any(|a| matches!(a, IpNet::V6(_)));
            // It follows from the final MAC, so it waits until the bridge has that.
            let has_mac = !steps.iter().any(|step| matches!(step, Step::SetMac { .. }));
            let lacks = has_mac && !has.iter().any(is_link_local);
            if six && bridge.link_local && bridge.running && lacks {
                steps.push(Step::AddAddress {
                    link: name(),
                    address: IpNet::new_assert(bridge.mac.ipv6_link_local().into(), 64),
                });
            }
        }
        _ => steps.push(Step::SetUp { link: name() }),
    }
    Ok(Plan { steps })
}

/// Restores the routes that the kernel adds with an address. Without the one in the local table the
/// address is dead, so it is added again.
fn lost_routes(observed: &Observed, link: &str, address: IpNet) -> Vec<Step> {
    let has = |route| observed.routes.contains(&route);
    let link = || link.to_owned();
    // The kernel adds that of an IPv6 address later, when the interface is ready.
    if matches!(address, IpNet::V4(_)) && !has(AnyRoute::local(address)) {
        return vec![
            Step::DelAddress {
                link: link(),
                address,
            },
            Step::AddAddress {
                link: link(),
                address,
            },
        ];
    }
    let lost = address.prefix_len() < address.max_prefix_len() && !has(AnyRoute::to(address));
    let add = lost.then(|| Step::AddRoute {
        link: link(),
        address,
    });
    add.into_iter().collect()
}

fn options(link: &Link) -> impl Iterator<Item = Step> {
    link.changed.iter().map(|option| Step::SetOption {
        link: link.name.clone(),
        option: *option,
    })
}

/// Computes the steps that make an interface a working port of the bridge.
pub fn port_plan(port: &Link, bridge: &Link, wanted: &PortSpec) -> Plan {
    let mut steps = Vec::new();
    let link = || port.name.clone();
    if port.link_local {
        steps.push(Step::NoLinkLocal { link: link() });
    }
    if port.mtu < wanted.mtu
        && let Ok(mtu) = u16::try_from(wanted.mtu)
    {
        steps.push(Step::SetMtu { link: link(), mtu });
    }
    let is_on_it = port.master == Some(bridge.index);
    if !is_on_it {
        steps.push(Step::SetMaster {
            link: link(),
            bridge: bridge.name.clone(),
        });
    }
    // A port that joins has the kernel's defaults, which include no hairpin mode.
    if wanted.hairpin != (port.hairpin && is_on_it) {
        steps.push(Step::SetHairpin {
            link: link(),
            on: wanted.hairpin,
        });
    }
    if is_on_it {
        steps.extend(options(port));
    }
    if !port.up {
        steps.push(Step::SetUp { link: link() });
    }
    Plan { steps }
}

/// Computes the steps that remove what weft created: its bridge, or its addresses on an adopted
/// bridge. The TAP is deleted with the process that opened it.
pub fn teardown_plan(observed: &Observed, spec: &BridgeSpec) -> Plan {
    let link = || spec.name.clone();
    let steps = match &observed.bridge {
        Some(bridge) if bridge.kind == Some(LinkKind::Bridge) => {
            if bridge.alias == Some(spec.mark()) {
                vec![Step::DeleteLink { link: link() }]
            } else if spec.adopt {
                let ours = observed
                    .addresses
                    .iter()
                    .filter(|a| spec.addresses.contains(a));
                ours.map(|a| Step::DelAddress {
                    link: link(),
                    address: *a,
                })
                .collect()
            } else {
                Vec::new()
            }
        }
        _ => Vec::new(),
    };
    Plan { steps }
}

/// The reason why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The kernel rejected the request.
    #[error("{step}")]
    Kernel {
        /// The failed step.
        step: Box<Step>,
        /// The error.
        source: NetlinkError,
    },
    /// The interface was deleted meanwhile.
    #[error("{step}: interface {link} no longer exists")]
    Gone {
        /// The failed step.
        step: Box<Step>,
        /// The interface.
        link: String,
    },
}

/// Executes the steps in order and stops at the first error. A new plan continues from there.
pub fn apply(netlink: &mut Netlink, plan: &Plan) -> Result<(), ApplyError> {
    plan.steps
        .iter()
        .try_for_each(|step| apply_step(netlink, step))
}

/// Executes all steps and returns the errors.
pub fn apply_all(netlink: &mut Netlink, plan: &Plan) -> Vec<ApplyError> {
    plan.steps
        .iter()
        .filter_map(|step| apply_step(netlink, step).err())
        .collect()
}

/// The owner of an existing bridge.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    Ours,
    Adopted,
}

/// Prefix of the alias.
const MARK: &str = "weft:";

fn ownership(observed: &Observed, spec: &BridgeSpec) -> Result<Ownership, PlanError> {
    let Some(bridge) = &observed.bridge else {
        return Ok(Ownership::Ours);
    };
    let name = spec.name.clone();
    if bridge.kind != Some(LinkKind::Bridge) {
        return Err(PlanError::NotABridge {
            name,
            kind: describe(bridge),
        });
    }
    match bridge.alias.as_deref() {
        Some(mark) if mark == spec.mark() => Ok(Ownership::Ours),
        // That of this machine before it got another name.
        Some(mark) if mark.starts_with(MARK) && !observed.other_router => Ok(Ownership::Ours),
        _ if spec.adopt => Ok(Ownership::Adopted),
        mark => Err(match mark.and_then(|mark| mark.strip_prefix(MARK)) {
            Some(owner) => PlanError::OtherNode {
                name,
                owner: owner.to_owned(),
            },
            None => PlanError::Foreign { name },
        }),
    }
}

fn tap_steps(
    observed: &Observed,
    spec: &BridgeSpec,
    wanted: &TapSpec,
    bridge: Option<u32>,
    steps: &mut Vec<Step>,
) -> Result<(), PlanError> {
    let link = || wanted.name.clone();
    let Some(tap) = &observed.tap else {
        return Err(PlanError::NoTap { name: link() });
    };
    if tap.kind != Some(LinkKind::Tun) {
        return Err(PlanError::NotATap {
            name: link(),
            kind: describe(tap),
        });
    }
    if tap.alias.as_ref() != Some(&spec.mark()) {
        steps.push(Step::SetAlias {
            link: link(),
            alias: spec.mark(),
        });
    }
    // A link-local address would make the port send packets, which reach all peers as if from
    // another machine.
    if tap.link_local {
        steps.push(Step::NoLinkLocal { link: link() });
    }
    // Set the MTU first, because the bridge adapts to its smallest port.
    if tap.mtu != wanted.mtu.into() {
        steps.push(Step::SetMtu {
            link: link(),
            mtu: wanted.mtu,
        });
    }
    if tap.tx_queue_len != wanted.tx_queue_len {
        steps.push(Step::SetTxQueueLen {
            link: link(),
            packets: wanted.tx_queue_len,
        });
    }
    let joins = bridge.is_none() || tap.master != bridge;
    if joins {
        steps.push(Step::SetMaster {
            link: link(),
            bridge: spec.name.clone(),
        });
    } else {
        steps.extend(options(tap));
        steps.extend(tap.hairpin.then(|| Step::SetHairpin {
            link: link(),
            on: false,
        }));
    }
    if wanted.isolated && (joins || !tap.isolated) {
        steps.push(Step::SetOption {
            link: link(),
            option: PortFlag::Isolated.option(true),
        });
    }
    if !tap.up {
        steps.push(Step::SetUp { link: link() });
    } else if !tap.running {
        steps.push(Step::SetCarrier { link: link() });
    }
    Ok(())
}

fn apply_step(netlink: &mut Netlink, step: &Step) -> Result<(), ApplyError> {
    let kernel = |source| ApplyError::Kernel {
        step: Box::new(step.clone()),
        source,
    };
    let mut index = |link: &str| match netlink.link(link) {
        Ok(Some(found)) => Ok(found.index),
        Ok(None) => Err(ApplyError::Gone {
            step: Box::new(step.clone()),
            link: link.to_owned(),
        }),
        Err(e) => Err(kernel(e)),
    };
    match step {
        Step::AddBridge {
            name,
            mac,
            mtu,
            alias,
        } => {
            let options = BridgeOptions {
                mac: *mac,
                mtu: *mtu,
                alias: Some(alias.clone()),
            };
            netlink.add_bridge(name, &options).map(drop)
        }
        Step::SetMac { link, mac } => {
            let index = index(link)?;
            netlink.set_mac(index, *mac)
        }
        Step::SetMtu { link, mtu } => {
            let index = index(link)?;
            netlink.set_mtu(index, *mtu)
        }
        Step::SetTxQueueLen { link, packets } => {
            let index = index(link)?;
            netlink.set_txqlen(index, *packets)
        }
        Step::SetAlias { link, alias } => {
            let index = index(link)?;
            netlink.set_alias(index, alias)
        }
        Step::NoLinkLocal { link } => {
            let index = index(link)?;
            netlink.set_no_link_local(index)
        }
        Step::SetMaster { link, bridge } => {
            let (index, master) = (index(link)?, index(bridge)?);
            netlink.set_master(index, Some(master))
        }
        Step::NoMaster { link } => {
            let index = index(link)?;
            netlink.set_master(index, None)
        }
        Step::SetOption { link, option } => {
            let index = index(link)?;
            netlink.reset_option(index, *option)
        }
        Step::SetHairpin { link, on } => {
            let index = index(link)?;
            netlink.set_hairpin(index, *on)
        }
        Step::SetUp { link } => {
            let index = index(link)?;
            netlink.set_up(index)
        }
        Step::SetArp { link } => {
            let index = index(link)?;
            netlink.set_arp(index)
        }
        Step::SetCarrier { link } => {
            let index = index(link)?;
            netlink.set_carrier(index)
        }
        Step::AddRoute { link, address } => {
            let index = index(link)?;
            netlink.add_connected_route(index, *address)
        }
        Step::AddAddress { link, address } => {
            let index = index(link)?;
            netlink.add_address(index, *address)
        }
        Step::DelAddress { link, address } => {
            let index = index(link)?;
            netlink.del_address(index, *address)
        }
        Step::DeleteLink { link } => match index(link) {
            Ok(index) => netlink.delete_link(index),
            Err(ApplyError::Gone { .. }) => Ok(()),
            Err(e) => return Err(e),
        },
    }
    .map_err(kernel)
}

fn is_link_local(address: &IpNet) -> bool {
    matches!(address, IpNet::V6(v6) if v6.addr().is_unicast_link_local())
}

/// The type of an interface in words.
fn describe(link: &Link) -> String {
    match &link.kind {
        Some(LinkKind::Bridge) => "a bridge".to_owned(),
        Some(LinkKind::Veth) => "a veth".to_owned(),
        Some(LinkKind::Vxlan) => "a VXLAN device".to_owned(),
        Some(LinkKind::Tun) => "a TUN or TAP device".to_owned(),
        Some(LinkKind::Other(kind)) => format!("an interface of kind {kind}"),
        None => "a plain interface".to_owned(),
    }
}
