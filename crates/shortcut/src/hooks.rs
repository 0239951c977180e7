//! Attaches the program to the bridge's ports and to the underlay, and removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use aya::programs::ProgramFd;
use hostnet::kernel::Feature;
use hostnet::tc::{Filter, FilterQdisc, Hook};
use hostnet::{Link, LinkEvents, LinkKind, Netlink, NetlinkError};
use ipnet::IpNet;
use nix::errno::Errno;

use crate::Error;
use crate::connections::restore_tracking;

const HOOKS: [Hook; 2] = [Hook::Ingress, Hook::Egress];
/// After the filters of other programs. By default, `tc` gives them 49152 or less.
const PRIORITY: u16 = 65_000;
/// The plugin `bandwidth` fails on a veth that has a `clsact`, so `weft-cni` adds none if that plugin
/// may follow. It has run when the pod has sent more packets than it needs to announce its
/// addresses, or after this time.
const STARTED_PACKETS: u64 = 32;
const STARTED_AFTER: Duration = Duration::from_secs(60);
/// Docker's veths begin with this. No plugin follows Docker.
const DOCKER_PREFIX: &str = "veth";
/// How often the filters are set again, because another program may have deleted them.
const CHECK: Duration = Duration::from_secs(30);

/// The programs for each kind of interface, by [`HOOKS`].
#[derive(Debug)]
pub(crate) struct Programs {
    pub(crate) port: [ProgramFd; 2],
    pub(crate) underlay: [ProgramFd; 2],
}

/// The interfaces that have the program.
#[derive(Debug)]
pub struct Hooks {
    bridge: String,
    tap: String,
    programs: Programs,
    netlink: Netlink,
    events: LinkEvents,
    underlay: BTreeSet<String>,
    /// By index.
    interfaces: BTreeMap<u32, State>,
    checked: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// Its pod may still be starting.
    New(Instant),
    Attached,
    /// Why it cannot have the program.
    Skipped(String),
}

/// The result of [`Hooks::keep`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attached {
    /// Number of interfaces with the program.
    pub interfaces: usize,
    /// Number of pods that may still be starting.
    pub waiting: usize,
    /// For each one that cannot have it, its name and the reason.
    pub skipped: Vec<String>,
}

impl Hooks {
    pub(crate) fn open(bridge: &str, tap: &str, programs: Programs) -> Result<Self, Error> {
        Ok(Self {
            bridge: bridge.to_owned(),
            tap: tap.to_owned(),
            programs,
            netlink: Netlink::open()?,
            events: LinkEvents::open()?,
            underlay: BTreeSet::new(),
            interfaces: BTreeMap::new(),
            checked: None,
        })
    }

    /// Attaches the program to new ports, and to these interfaces of direct routes. Removes it
    /// from former ones.
    pub fn keep(&mut self, underlay: BTreeSet<String>) -> Result<Attached, Error> {
        let is_due = self.checked.is_none_or(|at| at.elapsed() >= CHECK);
        let mut states = self.interfaces.values();
        let has_new = states.any(|state| matches!(state, State::New(_)));
        if self.events.take() || is_due || has_new || underlay != self.underlay {
            self.underlay = underlay;
            // After an error, the next call tries again.
            let checked = self.checked.take().filter(|_| !is_due);
            self.attach_all(is_due)?;
            self.checked = checked.or_else(|| Some(Instant::now()));
        }
        let mut attached = Attached::default();
        for state in self.interfaces.values() {
            match state {
                State::New(_) => attached.waiting += 1,
                State::Attached => attached.interfaces += 1,
                State::Skipped(reason) => attached.skipped.push(reason.clone()),
            }
        }
        Ok(attached)
    }

    fn attach_all(&mut self, reattaches: bool) -> Result<(), NetlinkError> {
        let (links, qdiscs) = (self.netlink.links()?, self.netlink.filter_qdiscs()?);
        let bridge = links.iter().find(|link| link.name == self.bridge);
        let mut before = std::mem::take(&mut self.interfaces);
        for link in &links {
            let is_port = bridge.is_some_and(|bridge| link.master == Some(bridge.index));
            let is_pod = is_port && link.kind == Some(LinkKind::Veth);
            let is_tunnel =
                is_port && (link.kind == Some(LinkKind::Vxlan) || link.name == self.tap);
            if !is_pod && !is_tunnel && !self.underlay.contains(&link.name) {
                // The qdisc stays, because deleting it drops packets.
                if before.get(&link.index) == Some(&State::Attached)
                    && qdiscs.contains_key(&link.index)
                {
                    self.netlink
                        .del_filters(link.index, filter_of(&self.bridge))?;
                }
                continue;
            }
            let qdisc = qdiscs.get(&link.index).copied();
            let state = before.remove(&link.index);
            let has_plugins = is_pod && !link.name.starts_with(DOCKER_PREFIX);
            let may_be_new =
                has_plugins && qdisc.is_none() && link.stats.rx_packets < STARTED_PACKETS;
            let state = match state.unwrap_or_else(|| State::New(Instant::now())) {
                State::New(at) if may_be_new && at.elapsed() < STARTED_AFTER => State::New(at),
                state @ (State::Attached | State::Skipped(_)) if !reattaches => state,
                _ if qdisc == Some(FilterQdisc::Ingress) => State::Skipped(format!(
                    "{} has the qdisc ingress, as for a bandwidth limit",
                    link.name
                )),
                _ => match self.attach(link, is_port, qdisc.is_some()) {
                    Ok(()) => State::Attached,
                    // The kernel does not know the kind of qdisc or filter.
                    Err(error) if error.errno() == Some(Errno::ENOENT) => {
                        State::Skipped(format!("{}: {error}: {}", link.name, Feature::Bpf.remedy()))
                    }
                    Err(error) => State::Skipped(format!("{}: {error}", link.name)),
                },
            };
            self.interfaces.insert(link.index, state);
        }
        Ok(())
    }

    fn attach(&mut self, link: &Link, is_port: bool, has_qdisc: bool) -> Result<(), NetlinkError> {
        if !has_qdisc {
            self.netlink.add_clsact(link.index)?;
        }
        let programs = match is_port {
            true => &self.programs.port,
            false => &self.programs.underlay,
        };
        let own = filter_of(&self.bridge);
        for (hook, program) in HOOKS.into_iter().zip(programs) {
            let program = ("weft-shortcut", program.as_fd());
            self.netlink.set_filter((link.index, hook), own, program)?;
        }
        Ok(())
    }
}

/// Removes the program of the router with this bridge from all interfaces, and lets conntrack follow
/// the pods in these networks again. `deletes_qdiscs`: also delete each `clsact` that is then empty,
/// which interrupts its interface for a moment.
pub fn remove(bridge: &str, networks: &[IpNet], deletes_qdiscs: bool) -> Result<(), Error> {
    let (mut netlink, own) = (Netlink::open()?, filter_of(bridge));
    let mut found = Vec::new();
    for (index, qdisc) in netlink.filter_qdiscs()? {
        let [ingress, egress] = HOOKS.map(|hook| netlink.filters(index, hook));
        let filters = [ingress?, egress?].concat();
        if qdisc == FilterQdisc::Clsact && filters.contains(&own) {
            found.push((index, filters.iter().all(|filter| *filter == own)));
        }
    }
    let restore = || match found.is_empty() || networks.is_empty() {
        true => Ok(()),
        false => restore_tracking(networks),
    };
    // Resets need this as soon as a filter is gone, and timeouts after the last packet.
    let restored = restore();
    for &(index, is_alone) in &found {
        match is_alone && deletes_qdiscs {
            true => netlink.del_clsact(index)?,
            false => netlink.del_filters(index, own)?,
        }
    }
    Ok(restored.and(restore())?)
}

/// Networks can share the underlay, so the handle is a hash of the bridge's name (FNV-1a).
fn filter_of(bridge: &str) -> Filter {
    let hash = bridge.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    Filter {
        priority: PRIORITY,
        handle: hash.max(1),
    }
}
