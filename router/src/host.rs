//! The host's interfaces: the bridge with its TAP port and its address, and the underlay.
//!
//! All changes go through plans (`hostnet::plan`). A plan is the list of steps from the current to
//! the wanted state, and may be empty. So a restarted router adopts existing interfaces (I7).

mod conntrack;
pub mod devices;
mod docker;
mod dockerd;
mod features;
pub(crate) mod follow;
mod forwarding;
mod limits;
pub(crate) mod local;
pub mod marked_routes;
mod monitor;
mod mtu;
pub(crate) mod neighbours;
mod network;
pub mod overlap;
mod ports;
pub mod preflight;
pub mod route_copies;
mod routes;
mod tap_queue;
mod underlay;
pub mod unreachable;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use control::{AttachmentRef, BRIDGE_HOLDER};
use hostnet::link::{Ipv4Setting, Link, LinkKind};
use hostnet::netlink::{Netlink, NetlinkError};
use hostnet::plan::{self, ApplyError, BridgeSpec, Plan, Step, TapSpec};
use hostnet::sysctl;
use ipam::{AllocationKey, Family, NodeBlock, Range};
use ipnet::IpNet;
use wire::{Mac, PeerId};

use crate::rules::LOOPBACK_INDEX;
use crate::rules::stamp::inherit_stamp;
use crate::settings::Settings;
pub use dockerd::Dockerd;
pub use forwarding::{advertised_settings, dotted, forwarding_off, put_back};
pub use mtu::MtuInUse;
pub use network::network;
pub use ports::Ports;
pub use routes::{PROTOCOL, forget_exceptions};
pub use underlay::{Interface, Route, SettledUnderlay, Underlay, Uplink, find};

/// Addresses outside, for looking up the default route. They are reserved for documentation, so no
/// machine has them (RFC 5737 §3, RFC 3849 §2).
const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Most comparisons of the wanted state with the machine's. A step can have side effects: a bridge
/// that is set down, for example, loses its IPv6 addresses.
const MOST_ROUNDS: usize = 4;

/// With more deleted tunnels, their names are forgotten.
const MAX_FORMER_TUNNELS: usize = 64;

/// Kinds of tunnel interfaces, besides VXLAN and TUN.
const TUNNELS: [&str; 8] = [
    "wireguard",
    "ipip",
    "sit",
    "gre",
    "ip6gre",
    "ip6tnl",
    "geneve",
    "vti",
];

/// The host's interfaces and settings that the router changes.
#[derive(Debug)]
pub struct Host {
    netlink: Netlink,
    links: monitor::Links,
    spec: BridgeSpec,
    tap: String,
    /// When the TAP's queue returns from the length of a handover to its usual one.
    queue_drained: Option<Instant>,
    /// The MTU of new pods, and that of the ports to other nodes.
    pod_mtu: u16,
    port_mtu: u16,
    /// The addresses of peers, besides those in the settings.
    learned: Vec<IpAddr>,
    history: underlay::History,
    /// The names of present and former tunnels. A VPN comes back sooner than the rules follow.
    tunnels: BTreeSet<String>,
    /// Whether the bridge may have the kernel's VXLAN devices as ports.
    has_devices: bool,
    /// The bridge's alternative names that contain this node's blocks, once they are known.
    block_names: Vec<String>,
    /// Whether the bridge was created by this run.
    created: bool,
    /// The range of the address ring.
    range: IpNet,
    /// Whether Docker has a network on the bridge.
    is_shared: bool,
    /// Whether the bridge is that of a second network.
    is_closed: bool,
    /// Hairpin mode of the pods' ports, by interface index, as it was when they were first seen.
    hairpin: BTreeMap<u32, bool>,
    /// The list in which all pods' ports were last found in order.
    checked: Option<Arc<[Link]>>,
}

impl Host {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn open(settings: &Settings, id: PeerId) -> anyhow::Result<Self> {
        let netlink = Netlink::open().context("open a netlink socket")?;
        let [a, b, c, d, e, f, ..] = id.0;
        let spec = BridgeSpec {
            name: settings.bridge.clone(),
            owner: settings.name.to_string(),
            // Derived from the node's ID, so that the gateway keeps its MAC address after a reboot.
            mac: Some(Mac::local([a, b, c, d, e, f])),
            mtu: 0,
            addresses: Vec::new(),
            tap: None,
            adopt: false,
        };
        Ok(Self {
            netlink,
            links: monitor::Links::open().context("follow the interfaces")?,
            spec,
            tap: settings.tap.clone(),
            queue_drained: None,
            pod_mtu: 0,
            port_mtu: 0,
            learned: Vec::new(),
            tunnels: BTreeSet::new(),
            history: underlay::History::default(),
            has_devices: settings.datapath.is_some(),
            block_names: Vec::new(),
            created: false,
            range: settings.ranges.ring(),
            is_shared: false,
            is_closed: settings.is_second_network(),
            hairpin: BTreeMap::new(),
            checked: None,
        })
    }

    /// Finds the underlay from the routes to these peers, or else from the default route.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn underlay(&mut self, peers: &[IpAddr]) -> anyhow::Result<Underlay> {
        let interfaces = self.interfaces()?;
        let to_peers = self.routes(peers);
        let to_world = self.routes(&OUTSIDE);
        let learned = self.learned.clone();
        let mut to_learned = self.routes(&learned);
        if to_learned.is_empty() {
            // The first Node of a cluster knows only its own address.
            to_learned.extend(
                learned
                    .iter()
                    .filter_map(|own| Route::of_own(*own, &interfaces)),
            );
        }
        let underlay =
            find(&interfaces, &to_peers, &to_world).assume_ipv4_for(&[peers, &learned].concat());
        let underlay = underlay.with_learned(&interfaces, &to_peers, &to_learned);
        Ok(underlay.with_history(&self.history, &interfaces, &to_peers, &to_learned))
    }

    /// Sets the underlay of the last run.
    pub fn recall_underlay(&mut self, settled: SettledUnderlay) {
        self.tunnels.extend(settled.tunnels());
        self.history = underlay::History {
            at_start: settled.clone(),
            settled,
        };
    }

    /// Sets the underlay to expect from now on. Returns whether it differs.
    pub fn settle_underlay(&mut self, settled: SettledUnderlay) -> bool {
        std::mem::replace(&mut self.history.settled, settled) != self.history.settled
    }

    /// Sets the addresses of the peers that the node has learned of. They count for the MTU.
    pub fn learn_peers(&mut self, addresses: Vec<IpAddr>) {
        self.learned = addresses;
    }

    /// All addresses of this machine. A datagram to one of them comes back.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn own_addresses(&mut self) -> anyhow::Result<Vec<IpAddr>> {
        let mut addresses = Vec::new();
        for link in self.links()?.iter() {
            addresses.extend(self.netlink.addresses(link.index)?.iter().map(IpNet::addr));
        }
        Ok(addresses)
    }

    /// The TAP of a running router: a TAP with our name, or one on our bridge with our mark. A TAP
    /// does not outlive its process.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn tap_in_use(&mut self) -> anyhow::Result<Option<String>> {
        let links = self.links()?;
        let bridge = links.iter().find(|link| link.name == self.spec.name);
        let bridge = bridge.map(|link| link.index);
        let mark = self.spec.mark();
        let tap = links.iter().find(|link| {
            let marked = link.alias.as_ref() == Some(&mark) && link.kind == Some(LinkKind::Tun);
            link.name == self.tap || (marked && bridge.is_some() && link.master == bridge)
        });
        Ok(tap.map(|link| link.name.clone()))
    }

    /// Creates the bridge, or updates an existing one.
    ///
    /// # Errors
    /// Another program's interface has the name, or the kernel refuses.
    pub fn raise_bridge(&mut self, mtu: u16, addresses: Vec<IpNet>) -> anyhow::Result<()> {
        self.set_pod_mtu(mtu)?;
        self.spec.addresses = addresses;
        if let Some(bridge) = self
            .netlink
            .link(&self.spec.name)?
            .filter(|_| self.is_closed)
        {
            forget_exceptions(&mut self.netlink, bridge.index)?;
        }
        // Without its state directory, the node has a new ID. Existing pods know the gateway by its
        // old MAC address.
        if self.has_pods()? {
            self.spec.mac = Some(self.bridge_mac()?);
        }
        self.apply().map(drop)
    }

    /// Restores what another program, such as a network manager, has changed on the bridge or its
    /// TAP. Keeps additional addresses. Returns the changes.
    ///
    /// # Errors
    /// The kernel refuses, or another interface has the bridge's name.
    pub fn restore_bridge(&mut self) -> anyhow::Result<Vec<String>> {
        if self.spec.tap.is_none() {
            // The router is starting or stopping.
            return Ok(Vec::new());
        }
        self.lower_mtus()?;
        self.shorten_queue(Instant::now())?;
        self.reach(|step, wanted| {
            !matches!(step, Step::DelAddress { address, .. } if !wanted.addresses.contains(address))
        })
    }

    /// Adds the open TAP to the bridge.
    ///
    /// # Errors
    /// Another interface has the TAP's name, or the kernel refuses.
    pub fn join_tap(&mut self) -> anyhow::Result<()> {
        // Frames wait in the TAP itself. For a handover, `pfifo_fast` would allocate 200 MB for its
        // 256 possible queues, and drop all frames meanwhile.
        if let Some(tap) = self.netlink.link(&self.tap)?
            && let Err(error) = self.netlink.add_noqueue(tap.index)
        {
            tracing::debug!(%error, "the TAP keeps its qdisc");
        }
        let links = (
            self.netlink.link(&self.spec.name)?,
            self.netlink.link(&self.tap)?,
        );
        if let (Some(bridge), Some(tap)) = links {
            inherit_stamp(&mut self.netlink, bridge.index, tap.index);
        }
        self.spec.tap = Some(TapSpec {
            name: self.tap.clone(),
            mtu: self.port_mtu,
            tx_queue_len: self.adopt_queue()?,
            // Frames of peers never go to other peers (I3).
            isolated: self.has_devices,
        });
        self.apply().map(drop)
    }

    /// Names of all veths on this machine. A pod's that was renamed also has its first name.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn veths(&mut self) -> anyhow::Result<BTreeSet<String>> {
        let links = self.links()?;
        let veths = links
            .iter()
            .filter(|link| link.kind == Some(LinkKind::Veth));
        let names = veths.flat_map(|link| {
            let pod = link.alias.as_deref().and_then(AttachmentRef::of_alias);
            [Some(link.name.clone()), pod.map(|pod| pod.host_veth())]
        });
        Ok(names.flatten().collect())
    }

    /// Addresses of the bridge and its pods, from the kernel.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn live_addresses(&mut self) -> anyhow::Result<Vec<(AllocationKey, IpNet)>> {
        let Some(bridge) = self.netlink.link(&self.spec.name)? else {
            return Ok(Vec::new());
        };
        let mut live = Vec::new();
        if let Ok(key) = AllocationKey::new(BRIDGE_HOLDER, &bridge.name) {
            let mut addresses = self.netlink.addresses(bridge.index)?;
            addresses.retain(|address| is_reachable(address.addr()));
            live.extend(addresses.into_iter().map(|address| (key.clone(), address)));
        }
        for link in self.links()?.iter() {
            let pod = link.alias.as_deref().and_then(AttachmentRef::of_alias);
            let Some(pod) = pod.filter(|_| link.master == Some(bridge.index)) else {
                continue;
            };
            let Ok(key) = AllocationKey::new(&pod.container_id, &pod.ifname) else {
                continue;
            };
            let addresses = self.netlink.peer_addresses(link)?;
            live.extend(addresses.into_iter().map(|address| (key.clone(), address)));
        }
        Ok(live)
    }

    /// This node's blocks from the bridge's alternative names, which survive the loss of the state
    /// directory.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn blocks(&mut self) -> anyhow::Result<Vec<NodeBlock>> {
        let bridge = self.netlink.link(&self.spec.name)?;
        let bridge = bridge.filter(|bridge| bridge.alias == Some(self.spec.mark()));
        let names = bridge.map(|bridge| bridge.alt_names).unwrap_or_default();
        let prefix = self.block_prefix();
        let blocks = names.iter().filter_map(|name| read_block(name, &prefix));
        Ok(blocks.collect())
    }

    /// Stores this node's blocks in alternative names of the bridge.
    ///
    /// # Errors
    /// The kernel refuses, or is older than Linux 5.5.
    pub fn note_blocks(&mut self, blocks: &[NodeBlock], range: IpNet) -> anyhow::Result<()> {
        let (prefix, family) = (self.block_prefix(), Family::of(range.addr()));
        let names = blocks.iter().map(|block| {
            let (net, number) = (block.range.net(family), block.number);
            format!("{prefix}{}-{}-{number}", net.addr(), net.prefix_len())
        });
        self.block_names = names.collect();
        self.name_blocks()
    }

    /// Adds the names of the blocks to the bridge, and removes those of earlier blocks.
    fn name_blocks(&mut self) -> anyhow::Result<()> {
        if self.block_names.is_empty() {
            return Ok(());
        }
        let bridge = self.netlink.link(&self.spec.name)?;
        let bridge = bridge.context("the bridge does not exist")?;
        let prefix = self.block_prefix();
        for old in &bridge.alt_names {
            if old.starts_with(&prefix) && !self.block_names.contains(old) {
                self.netlink.del_alt_name(bridge.index, old)?;
            }
        }
        for name in &self.block_names {
            if !bridge.alt_names.contains(name) {
                self.netlink.add_alt_name(bridge.index, name)?;
            }
        }
        Ok(())
    }

    /// Alternative names are unique in a network namespace, which may have several bridges.
    fn block_prefix(&self) -> String {
        format!("{}-block-", self.spec.name)
    }

    /// Sets the bridge's addresses and removes all others.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn set_addresses(&mut self, addresses: Vec<IpNet>) -> anyhow::Result<()> {
        self.spec.addresses = addresses;
        self.apply().map(drop)
    }

    /// The bridge's MAC address, from the kernel.
    ///
    /// # Errors
    /// The kernel does not answer, or the bridge does not exist.
    pub fn bridge_mac(&mut self) -> anyhow::Result<Mac> {
        let link = self.netlink.link(&self.spec.name)?;
        Ok(link
            .with_context(|| format!("the bridge {} does not exist", self.spec.name))?
            .mac)
    }

    /// Removes the bridge if it is ours and has no pods. With pods it stays, and the next run
    /// adopts it (I7). The TAP has to be closed, or disappears with its process. Returns whether
    /// the bridge is gone.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn lower_bridge(&mut self) -> anyhow::Result<bool> {
        self.spec.tap = None;
        let Some(bridge) = self.netlink.link(&self.spec.name)? else {
            return Ok(true);
        };
        let links = self.links()?;
        let on_it = links
            .iter()
            .filter(|link| link.master == Some(bridge.index));
        let pods = on_it.filter(|link| self.is_pod(link)).count();
        if pods > 0 || self.is_shared {
            tracing::info!(
                bridge = self.spec.name,
                pods,
                docker = self.is_shared,
                "keeping the bridge, because it has pods or Docker uses it"
            );
            return Ok(false);
        }
        forget_exceptions(&mut self.netlink, bridge.index)?;
        devices::delete(&mut self.netlink, &self.spec.name)?;
        let observed = plan::observe(&mut self.netlink, &self.spec)?;
        let teardown = plan::teardown_plan(&observed, &self.spec);
        let gone = !teardown.is_empty();
        let errors = plan::apply_all(&mut self.netlink, &teardown);
        match errors.into_iter().next() {
            None => Ok(gone),
            Some(error) => Err(error.into()),
        }
    }

    /// Removes everything that a failed start has created. An existing bridge stays, because pods
    /// may use it.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn undo(&mut self) -> anyhow::Result<()> {
        if self.created {
            self.lower_bridge().map(drop)
        } else {
            Ok(())
        }
    }

    /// Whether a port of the bridge leads to a pod, and not to other nodes.
    fn is_pod(&self, port: &Link) -> bool {
        port.name != self.tap && !devices::is_device(port, &self.spec.name)
    }

    fn apply(&mut self) -> anyhow::Result<Vec<String>> {
        self.reach(|_, _| true)
    }

    /// Compares the wanted state with that of the machine until nothing differs, and applies the
    /// steps for which `allowed` is true. Returns them.
    fn reach(
        &mut self,
        allowed: impl Fn(&Step, &BridgeSpec) -> bool,
    ) -> anyhow::Result<Vec<String>> {
        let mut done = Vec::new();
        for _ in 0..MOST_ROUNDS {
            done.extend(self.claim_bridge()?);
            let observed = plan::observe(&mut self.netlink, &self.spec)?;
            let lacks_tap = self.spec.tap.is_some() && observed.tap.is_none();
            if (observed.bridge.is_none() || lacks_tap)
                && let Some(renamed) = self.undo_rename()?
            {
                done.push(renamed);
                continue;
            }
            let mut plan = plan::bridge_plan(&observed, &self.spec)?;
            plan.steps.retain(|step| allowed(step, &self.spec));
            for step in &plan.steps {
                tracing::debug!(%step, "applying a step");
                self.created |= matches!(step, Step::AddBridge { .. });
            }
            // The kernel derives the link-local address from the MAC as soon as IPv6 is enabled,
            // which needs an MTU of 1280. All other addresses need IPv6.
            let is_basic = |step: &Step| {
                matches!(
                    step,
                    Step::AddBridge { .. }
                        | Step::SetMac { .. }
                        | Step::DelAddress { .. }
                        | Step::SetMtu { .. }
                )
            };
            let (basics, others) = plan.steps.iter().cloned().partition(is_basic);
            if !self.apply_steps(basics)? {
                continue;
            }
            let settings = self.settings().into_iter();
            let changed = settings.filter_map(|(name, value)| set(&name, value));
            let before = done.len();
            done.extend(changed);
            done.extend(self.end_proxy_arp()?);
            self.end_link_local()?;
            if !self.apply_steps(others)? {
                continue;
            }
            done.extend(plan.steps.iter().map(ToString::to_string));
            if done.len() == before {
                break;
            }
        }
        self.name_blocks()?;
        Ok(done)
    }

    /// Returns false if Docker was quicker. It may start at once, and makes the same changes.
    fn apply_steps(&mut self, steps: Vec<Step>) -> Result<bool, ApplyError> {
        match plan::apply(&mut self.netlink, &Plan { steps }) {
            Err(ApplyError::Kernel { source, .. }) if self.is_shared && source.is_exists() => {
                Ok(false)
            }
            applied => applied.map(|()| true),
        }
    }

    /// With proxy ARP, the node would attract packets for other
    /// subnets of the overlay and route them to its gateway in the clear (I4). Returns the change.
    fn end_proxy_arp(&mut self) -> anyhow::Result<Option<String>> {
        let name = sysctl::interface(sysctl::Family::V4, &self.spec.name, "proxy_arp");
        if !sysctl::read(&name).is_ok_and(|value| value != "0") {
            return Ok(None);
        }
        let Some(bridge) = self.netlink.link(&self.spec.name)? else {
            return Ok(None);
        };
        // `/proc/sys` may be read-only.
        self.netlink
            .set_ipv4(bridge.index, Ipv4Setting::ProxyArp, 0)?;
        Ok(Some(format!("set {name} to 0")))
    }

    /// Leaves the bridge of a second network without a link-local address.
    fn end_link_local(&mut self) -> anyhow::Result<()> {
        if self.is_closed
            && let Some(bridge) = self.netlink.link(&self.spec.name)?
        {
            if bridge.link_local {
                self.netlink.set_no_link_local(bridge.index)?;
            }
            for address in self.netlink.addresses(bridge.index)? {
                if !is_reachable(address.addr()) {
                    self.netlink.del_address(bridge.index, address)?;
                }
            }
        }
        Ok(())
    }

    /// Gives the bridge or the TAP its name back. Returns the change.
    fn undo_rename(&mut self) -> anyhow::Result<Option<String>> {
        let (mark, prefix) = (self.spec.mark(), self.block_prefix());
        let links = self.links()?;
        let lacks = |name: &str| links.iter().all(|link| link.name != name);
        let renamed = links.iter().find_map(|link| {
            let name = match &link.kind {
                // A node can have had several bridges. The alternative name tells them apart.
                Some(LinkKind::Bridge) => {
                    let is_it = link.alt_names.iter().any(|name| name.starts_with(&prefix));
                    is_it.then_some(&self.spec.name)
                }
                Some(LinkKind::Tun) => self.spec.tap.as_ref().map(|tap| &tap.name),
                _ => None,
            };
            let name = name.filter(|name| link.alias.as_ref() == Some(&mark) && lacks(name))?;
            Some((link, name.clone()))
        });
        let Some((link, name)) = renamed else {
            return Ok(None);
        };
        self.rename(link, &name).map(Some)
    }

    /// Leaves the interface down, and returns the change.
    fn rename(&mut self, link: &Link, name: &str) -> anyhow::Result<String> {
        // Before Linux 6.2, an interface that is up keeps its name.
        self.netlink.set_down(link.index)?;
        self.netlink.rename(link.index, name)?;
        Ok(format!("rename {} to {name}", link.name))
    }

    /// The settings in `/proc/sys` of the bridge and the TAP.
    fn settings(&self) -> Vec<(String, &'static str)> {
        use sysctl::Family::{V4, V6};
        let bridge = |family, setting| sysctl::interface(family, &self.spec.name, setting);
        // Otherwise the node answers the pods' ARP requests for each other.
        let mut settings = vec![(bridge(V4, "proxy_arp_pvlan"), "0")];
        if self.is_closed {
            // A guest may have any address, also one that the node has in another network.
            settings.push((bridge(V4, "arp_ignore"), "1"));
        }
        if !sysctl::has_ipv6() {
            return settings;
        }
        // Otherwise a pod could give this node routes by router advertisements.
        settings.push((bridge(V6, "accept_ra"), "0"));
        if self.spec.addresses.iter().any(|net| net.addr().is_ipv6()) {
            // The spoof guard protects the link-local address that follows from the MAC address.
            settings.push((bridge(V6, "addr_gen_mode"), "0"));
            settings.push((bridge(V6, "disable_ipv6"), "0"));
        }
        // The port itself must not send neighbour solicitations or MLD reports to the overlay.
        if self.spec.tap.is_some() {
            settings.push((sysctl::interface(V6, &self.tap, "disable_ipv6"), "1"));
        }
        settings
    }

    /// Interfaces that may belong to the underlay: all that are up, except loopback and the
    /// overlay's own.
    fn interfaces(&mut self) -> Result<Vec<Interface>, NetlinkError> {
        let links = self.links()?;
        let bridge = links
            .iter()
            .find(|link| link.name == self.spec.name)
            .map(|link| link.index);
        let mut interfaces = Vec::new();
        for link in links.iter() {
            let overlay = Some(link.index) == bridge
                || (bridge.is_some() && link.master == bridge)
                || link.name == self.tap;
            if overlay || !link.up || forwarding::is_of_weft(link) {
                continue;
            }
            let mut addresses = self.netlink.addresses(link.index)?;
            addresses.retain(|address| is_reachable(address.addr()));
            interfaces.push(Interface {
                index: link.index,
                name: link.name.clone(),
                mtu: link.mtu,
                addresses,
                inner: match &link.kind {
                    Some(LinkKind::Bridge) => leads_nowhere(link, &links),
                    Some(LinkKind::Other(kind)) => kind == "dummy",
                    _ => false,
                },
                tunnel: match &link.kind {
                    Some(LinkKind::Vxlan | LinkKind::Tun) => true,
                    Some(LinkKind::Other(kind)) => TUNNELS.contains(&kind.as_str()),
                    _ => false,
                },
            });
        }
        Ok(interfaces)
    }

    /// See [`OuterInterfaces::tunnels`](crate::rules::OuterInterfaces::tunnels).
    fn tunnels(&mut self) -> Result<Option<BTreeSet<String>>, NetlinkError> {
        let mut tunnels = self.interfaces()?;
        tunnels.retain(|one| one.tunnel && !one.addresses.is_empty());
        if self.tunnels.len() > tunnels.len() + MAX_FORMER_TUNNELS {
            self.tunnels.clear();
        }
        self.tunnels.extend(tunnels.into_iter().map(|one| one.name));
        Ok((!self.tunnels.is_empty()).then(|| self.tunnels.clone()))
    }

    fn routes(&mut self, to: &[IpAddr]) -> Vec<Route> {
        let mut routes = Vec::new();
        for &to in to {
            // There is no route, or no IPv6. A list of peers may also contain this node's own
            // address.
            if let Ok(Some(route)) = self.netlink.route_to(to)
                && route.oif != LOOPBACK_INDEX
            {
                routes.push(Route {
                    to,
                    oif: route.oif,
                    mtu: route.mtu,
                });
            }
        }
        routes
    }
}

/// Whether a bridge has no other ports than those of pods and virtual machines.
fn leads_nowhere(bridge: &Link, links: &[Link]) -> bool {
    let mut ports = links
        .iter()
        .filter(|link| link.master == Some(bridge.index));
    ports.all(|port| matches!(port.kind, Some(LinkKind::Veth | LinkKind::Tun)))
}

/// Parses a name written by [`Host::note_blocks`].
fn read_block(name: &str, prefix: &str) -> Option<NodeBlock> {
    let mut fields = name.strip_prefix(prefix)?.split('-');
    let (address, len) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some(NodeBlock {
        range: Range::of(IpNet::new(address, len).ok()?),
        number: fields.next()?.parse().ok()?,
    })
}

/// Whether other machines may be able to reach the address.
pub(crate) fn is_reachable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    }
}

/// Errors of settings that this machine does not have or does not let us change.
const UNAVAILABLE: [io::ErrorKind; 3] = [
    io::ErrorKind::ReadOnlyFilesystem,
    io::ErrorKind::PermissionDenied,
    io::ErrorKind::NotFound,
];

/// Changes an optional setting if it has another value. Returns the change.
fn set(name: &str, value: &str) -> Option<String> {
    match sysctl::write(name, value) {
        Ok(changed) => changed.then(|| format!("set {name} to {value}")),
        // Usual in unprivileged containers, and without IPv6, which needs an MTU of 1280. The
        // operator need not do anything.
        Err(error) if UNAVAILABLE.contains(&error.source.kind()) => {
            tracing::debug!(setting = name, value, %error, "a setting is not available");
            None
        }
        Err(error) => {
            let cause = &error.source;
            tracing::warn!(setting = name, value, %error, %cause, "cannot change a setting");
            None
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
