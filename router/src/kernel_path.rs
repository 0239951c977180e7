//! The kernel path: frames between pods of two nodes that the kernel forwards without the router.
//!
//! The kernel's VXLAN device is a second port of the bridge, and learns MAC addresses like any
//! switch. The router sends every frame for a proven peer to that peer's device. So all frames of
//! the peer enter the bridge by one port, and known unicast never reaches a router.
//!
//! ```text
//! pod ── bridge ─┬─ VXLAN device ── known unicast ───────────▶ the peer's device
//!                ├─ TAP ── router ─┬─ floods, first frames ──▶ the peer's device
//!                │                 └─ all other links ───────▶ the peer's router
//!                └─ routes ── with --datapath direct ────────▶ the peer, in one subnet
//! ```
//!
//! [`node::kernel_path`] makes the decisions, and the tasks `vxlan` and `direct` carry them out.
//! [`fdb`] is pure, and plans the devices' entries. [`device`] and [`routes`] change the kernel.

pub mod device;
pub(crate) mod direct;
pub mod fdb;
pub mod routes;
pub(crate) mod vxlan;

use std::collections::BTreeMap;
use std::sync::Arc;

use hostnet::nft::Counted;
use node::kernel_path::KernelPathView;
use wire::{NextHop, PeerId, Trouble};

use crate::conditions::Conditions;
use crate::connectivity::task::CutOff;
use crate::driver::NodeHandle;
use crate::inventory::Inventory;
use crate::reconcile::changes::Changes;
use crate::reconcile::liveness::Loops;
use crate::rules::IpFamily;
use crate::rules::packet_rules::PacketRules;
use crate::settings::Settings;

/// What the tasks of both paths need.
#[derive(Debug, Clone)]
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) conditions: Conditions,
    pub(crate) loops: Loops,
    pub(crate) changes: Changes,
    pub(crate) node: NodeHandle,
    pub(crate) rules: PacketRules,
    pub(crate) inventory: Inventory,
}

impl Handles {
    fn has_rules(&self) -> bool {
        !self.conditions.has(Trouble::PacketRules, "")
    }
}

/// What the kernel has sent to each peer, and received from it.
pub type Carried = BTreeMap<PeerId, [Counted; 2]>;

/// The state of all paths, for status, metrics and links.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The paths by the VXLAN device.
    pub switched: BTreeMap<PeerId, KernelPathView>,
    /// The direct routes, by [`IpFamily`].
    pub routed: [BTreeMap<PeerId, KernelPathView>; 2],
    /// The traffic, by [`NextHop`].
    pub carried: [Carried; 2],
    /// The counters of the devices' tables.
    pub counters: fdb::Counters,
}

impl Report {
    /// The path that a family's packets take to a peer.
    pub fn view(&self, id: PeerId, family: IpFamily) -> Option<KernelPathView> {
        match (
            self.routed[family as usize].get(&id),
            self.switched.get(&id),
        ) {
            (Some(routed), Some(switched)) if routed.hop.is_none() => Some(KernelPathView {
                since: routed.since.min(switched.since),
                ..switched.clone()
            }),
            (routed, switched) => routed.or(switched).cloned(),
        }
    }

    /// Why they take no better path, for people.
    pub fn explain(&self, id: PeerId, family: IpFamily) -> Option<String> {
        let best_first = [&self.routed[family as usize], &self.switched];
        let views = best_first.into_iter().filter_map(|views| views.get(&id));
        let mut reasons: Vec<_> = views.map_while(KernelPathView::explain).collect();
        reasons.dedup();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// The peers whose packets were lost on this kind of path, or in the router.
    fn failed(&self, lost: &CutOff, hop: NextHop) -> Vec<PeerId> {
        let is_it = |path: KernelPathView| path.was_checked(hop);
        let peers = lost.peers.iter().copied();
        peers
            .filter(|id| self.view(*id, lost.family).is_some_and(is_it))
            .collect()
    }

    /// What all paths have sent to a peer, and received from it.
    pub fn carried(&self, id: PeerId) -> [Counted; 2] {
        let mut totals = [Counted::default(); 2];
        for counted in self.carried.iter().filter_map(|carried| carried.get(&id)) {
            add_frames(&mut totals, counted, 0);
        }
        totals
    }
}

/// Adds counters whose packets are `extra` bytes longer than the frames that they stand for.
pub fn add_frames(totals: &mut [Counted; 2], counted: &[Counted; 2], extra: i64) {
    for (total, counted) in totals.iter_mut().zip(counted) {
        let extra = extra.saturating_mul(counted.packets.try_into().unwrap_or(i64::MAX));
        total.packets += counted.packets;
        total.bytes += counted.bytes.saturating_sub_signed(extra);
    }
}

/// Replaces the views in place, and logs the paths whose next hop has changed. `new` is ordered by
/// identity.
pub fn replace_views(
    hop: NextHop,
    all: &mut BTreeMap<PeerId, KernelPathView>,
    new: impl IntoIterator<Item = (PeerId, KernelPathView)>,
) {
    let log = |before: Option<NextHop>, now: &KernelPathView| {
        let (peer, path) = (&now.name, hop.as_str());
        match (before, now.hop) {
            (None, Some(_)) => tracing::info!(%peer, path, "kernel path up"),
            (Some(_), None) => {
                tracing::info!(%peer, path, reason = now.explain(), "kernel path down")
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    };
    let (mut new, mut added) = (new.into_iter().peekable(), Vec::new());
    all.retain(|id, old| {
        added.extend(std::iter::from_fn(|| new.next_if(|(next, _)| next < id)));
        let Some((_, view)) = new.next_if(|(next, _)| next == id) else {
            return false;
        };
        log(old.hop, &view);
        *old = view;
        true
    });
    all.extend(
        added
            .into_iter()
            .chain(new)
            .inspect(|(_, view)| log(None, view)),
    );
}
