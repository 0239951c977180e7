//! Attaches the program to the bridge's ports and to the underlay.

mod attachment;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hostnet::ethtool::{self, Feature};
use hostnet::steady::Interface;
use hostnet::tc::FilterQdisc;
use hostnet::{Link, LinkEvents, LinkKind, Netlink, NetlinkError};
use wire::Mac;

use crate::{Error, Obstacles, POLL_INTERVAL};
use attachment::{Attacher, Attachment};
pub use attachment::{FILTER_PRIORITY, remove, remove_filters};
pub(crate) use attachment::{Place, Program};

/// A pod gets the program when it has sent more packets than it needs to announce its addresses, or
/// after this time. The plugin `bandwidth` has run by then, which fails on a veth that has a
/// `clsact`. And tcx would slow the start and the end of short-lived pods.
const STARTED_PACKETS: u64 = 32;
const STARTED_AFTER: Duration = Duration::from_secs(60);
/// Docker's veths begin with this. No plugin follows Docker.
const DOCKER_PREFIX: &str = "veth";
/// How often the filters are set again, because another program may have deleted them.
const CHECK: Duration = Duration::from_secs(30);
/// After this time, the remaining interfaces wait for the next call. tcx blocks other programs.
const MAX_WORK: Duration = Duration::from_millis(400);

/// The interfaces by which pods' packets leave the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Underlay {
    /// The names of those of direct routes.
    pub routes: BTreeSet<String>,
    /// The indices of those of the VXLAN devices.
    pub tunnels: BTreeSet<u32>,
}

/// The interfaces that the shortcut concerns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    pub(crate) bridge: Option<Interface>,
    pub(crate) ports: Vec<String>,
    /// The cards with the program, if any has direct routes.
    pub(crate) routed: Vec<Interface>,
    pub(crate) cards: Vec<Interface>,
    /// Other programs' qdiscs and filters, and cards without Ethernet.
    pub(crate) obstacles: Obstacles,
}

/// The interfaces that have the program.
#[derive(Debug)]
pub struct Hooks {
    bridge: String,
    tap: String,
    attacher: Attacher,
    netlink: Netlink,
    events: LinkEvents,
    underlay: Underlay,
    layout: Layout,
    /// What [`Self::look`] has found, until [`Self::keep`] has acted on it.
    found: Option<(Vec<Link>, BTreeMap<u32, FilterQdisc>)>,
    /// By index.
    interfaces: BTreeMap<u32, State>,
    /// Whether an interface waits for its program, which no notification ends.
    is_waiting: bool,
    checked: Instant,
    /// The programs of tcx on the bridge and the attached interfaces, until they change.
    unchanged: BTreeMap<u32, BTreeSet<u32>>,
    polled: Instant,
}

#[derive(Debug)]
enum State {
    /// A pod that may still be starting.
    New(Instant),
    Attached(Attachment),
    /// Why it cannot have the program while it has this qdisc.
    Skipped(String, Option<FilterQdisc>),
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

impl Layout {
    /// Whether pods' packets cross a card without a tunnel.
    pub fn has_routes(&self) -> bool {
        !self.routed.is_empty()
    }
}

impl Hooks {
    pub(crate) fn open(
        bridge: &str,
        tap: &str,
        programs: BTreeMap<Place, [Program; 2]>,
    ) -> Result<Self, Error> {
        Ok(Self {
            bridge: bridge.to_owned(),
            tap: tap.to_owned(),
            attacher: Attacher::open(bridge, programs)?,
            netlink: Netlink::open()?,
            events: LinkEvents::open()?.with_qdiscs()?,
            underlay: Underlay::default(),
            layout: Layout::default(),
            found: None,
            interfaces: BTreeMap::new(),
            is_waiting: true,
            checked: Instant::now(),
            unchanged: BTreeMap::new(),
            polled: Instant::now(),
        })
    }

    /// Reads the interfaces, if they may have changed.
    pub fn look(&mut self, underlay: Underlay) -> Result<&Layout, Error> {
        let is_due = self.checked.elapsed() >= CHECK;
        // tcx notifies nobody.
        if self.polled.elapsed() >= POLL_INTERVAL {
            let before = self.unchanged.len();
            self.unchanged
                .retain(|index, ids| self.attacher.programs(*index) == *ids);
            self.is_waiting |= self.unchanged.len() < before;
            self.polled = Instant::now();
        }
        if self.events.take() || is_due || self.is_waiting || underlay != self.underlay {
            // After an error, the next call tries again.
            (self.underlay, self.is_waiting) = (underlay, true);
            let (links, qdiscs) = (self.netlink.links()?, self.netlink.qdiscs()?);
            self.layout = self.layout(&links, &qdiscs)?;
            self.found = Some((links, FilterQdisc::among(&qdiscs)));
        }
        Ok(&self.layout)
    }

    fn layout(&mut self, links: &[Link], qdiscs: &[(u32, String)]) -> Result<Layout, Error> {
        let interface = |link: &Link| Interface {
            name: link.name.clone(),
            index: link.index,
        };
        let Some(bridge) = links.iter().find(|link| link.name == self.bridge) else {
            return Ok(Layout::default());
        };
        let mut layout = Layout {
            bridge: Some(interface(bridge)),
            ..Layout::default()
        };
        self.unchanged
            .insert(bridge.index, self.attacher.programs(bridge.index));
        layout.obstacles.all = self.attacher.foreign(bridge, qdiscs)?;
        for link in links {
            let obstacle = match self.place(link, bridge) {
                Some(Place::Device) => self
                    .attacher
                    .foreign(link, qdiscs)?
                    .or_else(|| without_offload(link)),
                None if self.underlay.tunnels.contains(&link.index) => {
                    Some(format!("{} is no Ethernet interface", link.name))
                }
                Some(Place::Underlay) => {
                    layout.cards.push(interface(link));
                    None
                }
                Some(Place::Port) | None => None,
            };
            layout.obstacles.tunnel = layout.obstacles.tunnel.or(obstacle);
            if link.master == Some(bridge.index) {
                layout.ports.push(link.name.clone());
            }
        }
        if !self.underlay.routes.is_empty() {
            layout.routed.clone_from(&layout.cards);
        }
        Ok(layout)
    }

    fn place(&self, link: &Link, bridge: &Link) -> Option<Place> {
        if link.master != Some(bridge.index) {
            let Underlay { routes, tunnels } = &self.underlay;
            let is_used = routes.contains(&link.name) || tunnels.contains(&link.index);
            return (is_used && link.mac != Mac::ZERO).then_some(Place::Underlay);
        }
        match link.kind {
            Some(LinkKind::Vxlan) => Some(Place::Device),
            Some(LinkKind::Veth) => Some(Place::Port),
            _ => (link.name == self.tap).then_some(Place::Port),
        }
    }

    /// Attaches the program to new interfaces, as far as the obstacles let it work there. Removes
    /// it from former ones.
    pub fn keep(&mut self, obstacles: &Obstacles) -> Result<Attached, Error> {
        if let Some((links, qdiscs)) = self.found.take() {
            self.attach_all(&links, &qdiscs, obstacles)?;
        }
        let mut attached = Attached::default();
        for state in self.interfaces.values() {
            match state {
                State::New(_) => attached.waiting += 1,
                State::Attached(_) => attached.interfaces += 1,
                State::Skipped(reason, _) => attached.skipped.push(reason.clone()),
            }
        }
        Ok(attached)
    }

    /// Makes the next [`Self::look`] read the interfaces.
    pub const fn look_again(&mut self) {
        self.is_waiting = true;
    }

    fn attach_all(
        &mut self,
        links: &[Link],
        qdiscs: &BTreeMap<u32, FilterQdisc>,
        obstacles: &Obstacles,
    ) -> Result<(), NetlinkError> {
        let (started, is_due) = (Instant::now(), self.checked.elapsed() >= CHECK);
        let bridge = links.iter().find(|link| link.name == self.bridge);
        bridge.map_or(Ok(()), |bridge| self.attacher.note_programs(bridge))?;
        let is_pod = |link: &Link, place| place == Some(Place::Port) && link.name != self.tap;
        let placed = links.iter().map(|link| {
            let place = bridge.and_then(|bridge| self.place(link, bridge));
            (link, place, is_pod(link, place))
        });
        let mut placed: Vec<_> = placed.collect();
        // The others get the program only if a pod has it.
        placed.sort_by_key(|(.., is_pod)| !is_pod);
        let mut before = std::mem::take(&mut self.interfaces);
        let (mut has_pods, mut is_waiting) = (false, false);
        for (link, place, is_pod) in placed {
            let (state, qdisc) = (before.remove(&link.index), qdiscs.get(&link.index).copied());
            let Some(place) = place else {
                if let Some(State::Attached(attachment)) = state {
                    self.attacher.detach(link, attachment);
                }
                continue;
            };
            let is_idle_card = place == Place::Underlay
                && obstacles.tunnel.is_some()
                && !self.underlay.routes.contains(&link.name);
            let is_useful = obstacles.all.is_none() && (is_pod || has_pods) && !is_idle_card;
            let is_late = started.elapsed() >= MAX_WORK;
            let is_kept = match qdisc {
                Some(_) => !is_due || is_late,
                None => self.unchanged.contains_key(&link.index),
            };
            let state = match state {
                Some(State::Attached(it)) if it.suits(qdisc) && is_kept => State::Attached(it),
                Some(State::Attached(it)) => self.attach((link, place), qdisc, Some(it)),
                _ if !is_useful => continue,
                Some(State::Skipped(why, had)) if had == qdisc && !is_due => {
                    State::Skipped(why, had)
                }
                state => {
                    let since = match state {
                        Some(State::New(since)) => since,
                        _ => started,
                    };
                    let is_new = is_pod && qdisc.is_none() && self.is_starting(link, since);
                    match is_new || is_late {
                        true => State::New(since),
                        false => self.attach((link, place), qdisc, None),
                    }
                }
            };
            has_pods |= is_pod && !matches!(state, State::New(_));
            is_waiting |= matches!(state, State::New(_));
            self.interfaces.insert(link.index, state);
        }
        let is_bridge = |index: &u32| bridge.is_some_and(|bridge| bridge.index == *index);
        self.unchanged
            .retain(|index, _| self.interfaces.contains_key(index) || is_bridge(index));
        self.is_waiting = is_waiting;
        if is_due {
            self.checked = started;
        }
        Ok(())
    }

    fn is_starting(&self, pod: &Link, since: Instant) -> bool {
        let packets = match self.attacher.has_tcx() {
            true => pod.stats.rx_packets.max(pod.stats.tx_packets),
            // Its qdisc has to precede its traffic.
            false if pod.name.starts_with(DOCKER_PREFIX) => return false,
            false => pod.stats.rx_packets,
        };
        packets < STARTED_PACKETS && since.elapsed() < STARTED_AFTER
    }

    fn attach(
        &mut self,
        at: (&Link, Place),
        qdisc: Option<FilterQdisc>,
        before: Option<Attachment>,
    ) -> State {
        let attached = self.attacher.attach(at, qdisc, before);
        let index = at.0.index;
        self.unchanged.insert(index, self.attacher.programs(index));
        attached.map_or_else(|why| State::Skipped(why, qdisc), State::Attached)
    }
}

/// Such a VXLAN device completes checksums for a card that cannot. The program would bypass it.
fn without_offload(device: &Link) -> Option<String> {
    let is_on = ethtool::is_on(&device.name, Feature::TxChecksum);
    // After an error, the device is gone.
    matches!(is_on, Ok(false)).then(|| format!("{} has its checksum offload off", device.name))
}
