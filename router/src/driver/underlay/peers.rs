//! Records where the links reach the peers, and compares the pods' MTU with these links.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use node::{LinkedPeers, PeerReader};
use tokio::sync::watch;
use wire::ethernet::IPV6_MIN_MTU;
use wire::{Encapsulation, Link, NextHop, PeerId, Protection, Trouble, vxlan};

use super::automatic_mtu;
use crate::conditions::Conditions;
use crate::driver::NodeHandle;
use crate::host::{Host, SettledUnderlay, Underlay};
use crate::reconcile::{Ended, Findings, Reconciler, Source, found};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::state::{PATIENCE, StateDir, StateFile};

/// A change for the worse counts for the pods' MTU after this time. DHCP and VPNs come up sooner.
const SETTLING_TIME: Duration = Duration::from_secs(300);

/// A change that may be over soon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PendingChange {
    LinkMovedToIpv6(PeerId),
    UplinkMissing,
    MtuLowered,
}

/// Whether a first pod may fix the MTU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MtuChoice {
    #[default]
    Valid,
    /// The node has had no link, and the route of the first one may be narrower.
    Tentative,
    /// The router restarts with another MTU.
    Outdated,
}

/// The address of each peer's last direct link.
pub(crate) fn linked(state: &StateDir) -> BTreeMap<PeerId, IpAddr> {
    let stored: Vec<_> = StateFile::Links.load(state.path());
    stored.into_iter().collect()
}

/// Follows the links to the peers.
#[derive(Debug)]
pub(crate) struct PeerMonitor {
    pub(crate) settings: Arc<Settings>,
    pub(crate) conditions: Conditions,
    pub(crate) state: StateDir,
    pub(crate) host: Shared<Host>,
    pub(crate) node: NodeHandle,
    pub(crate) changes: PeerReader,
    /// The addresses in the settings.
    pub(crate) peers: Vec<IpAddr>,
    pub(crate) linked: BTreeMap<PeerId, IpAddr>,
    /// The pods' MTU.
    pub(crate) mtu: u16,
    pub(crate) choice: watch::Sender<MtuChoice>,
    pub(crate) has_password: bool,
    /// Whether a next router would take over.
    pub(crate) can_hand_over: bool,
    /// The findings of the last run. A link is narrow for a moment while its MTU is searched.
    pub(crate) suspected: BTreeSet<(Trouble, PeerId)>,
    /// Since when each of these has lasted.
    pub(crate) pending: BTreeMap<PendingChange, Instant>,
}

impl Reconciler for PeerMonitor {
    const NAME: &str = "the check of the links' MTU";
    const WAITS: Duration = PATIENCE;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        let has_read_all = self.changes.revision() == *self.node.revision.borrow();
        has_read_all && self.suspected.is_empty() && self.pending.is_empty()
    }

    /// The first pod may follow soon after `weft connect`.
    fn interval(&self) -> Duration {
        Duration::from_secs(if self.linked.is_empty() { 1 } else { 5 })
    }

    async fn run(&mut self) -> Findings {
        let is_urgent = !self.changes.pace().is_zero() && self.can_change_mtu().await?;
        if self.suspected.is_empty() && !self.node.are_peers_due(&mut self.changes, is_urgent).await
        {
            return Ok(Vec::new());
        }
        let Some(view) = self.node.linked_peers().await else {
            return Ok(Vec::new());
        };
        let has_new_peer = self.record(&view).await?;
        let underlay = self.record_underlay().await?;
        let mtu = automatic_mtu(&self.settings, &underlay, self.has_password);
        // The next router knows the peer, and anything else lowers the MTU only if it lasts. So a
        // flapping link causes no series of restarts.
        let stays_lower = self.debounce(PendingChange::MtuLowered, mtu < self.mtu);
        if (mtu > self.mtu || stays_lower || mtu < self.mtu && has_new_peer)
            && self.can_change_mtu().await?
            && self
                .state
                .saved(StateFile::Underlay, PATIENCE)
                .await
                .is_ok()
            && self.state.saved(StateFile::Links, PATIENCE).await.is_ok()
        {
            tracing::info!(
                before = self.mtu,
                mtu,
                "restarting with the MTU of the routes to the peers"
            );
            self.choice.send_replace(MtuChoice::Outdated);
            return Err(Ended::Mtu.into());
        }
        let is_tentative = self.linked.is_empty() && self.can_change_mtu().await?;
        self.choice.send_replace(if is_tentative {
            MtuChoice::Tentative
        } else {
            MtuChoice::Valid
        });
        Ok(found(self.compare(&view)))
    }
}

impl PeerMonitor {
    /// Notes whether a change holds now. Returns whether it has lasted for [`SETTLING_TIME`].
    fn debounce(&mut self, change: PendingChange, holds: bool) -> bool {
        if !holds {
            self.pending.remove(&change);
        }
        holds
            && self
                .pending
                .entry(change)
                .or_insert_with(Instant::now)
                .elapsed()
                >= SETTLING_TIME
    }

    /// Stores the links' addresses. Returns whether a peer is new.
    async fn record(&mut self, view: &LinkedPeers) -> anyhow::Result<bool> {
        let Some(known) = self.node.read(|node, now| node.mesh().known(now)).await else {
            return Ok(false);
        };
        let known = known.iter().filter(|node| !node.entry.roaming);
        let known: BTreeSet<_> = known.map(|node| node.entry.id).collect();
        let mut linked = self.linked.clone();
        linked.retain(|id, _| known.contains(id));
        self.pending.retain(
            |change, _| !matches!(change, PendingChange::LinkMovedToIpv6(id) if !known.contains(id)),
        );
        for (id, (_, link)) in &view.links {
            // Such a link may have left its private network, which the next router must know.
            let is_outside = self.settings.encryption == Some(false)
                && link.protection == Protection::Sealed
                && linked.contains_key(id);
            let has_moved = link.endpoint.is_ipv6() && linked.get(id).is_some_and(IpAddr::is_ipv4);
            let may_return =
                !self.debounce(PendingChange::LinkMovedToIpv6(*id), has_moved) && has_moved;
            if known.contains(id) && link.relay.is_none() && !is_outside && !may_return {
                linked.insert(*id, link.endpoint.ip().to_canonical());
            }
        }
        if linked == self.linked {
            return Ok(false);
        }
        let addresses = linked.values().copied().collect();
        self.host
            .blocking(|host| host.learn_peers(addresses))
            .await?;
        let text = serde_json::to_vec(&Vec::from_iter(&linked))?;
        self.state.store(StateFile::Links, text);
        let before = std::mem::replace(&mut self.linked, linked);
        Ok(self.linked.keys().any(|id| !before.contains_key(id)))
    }

    /// The first pod fixes the MTU.
    async fn can_change_mtu(&self) -> anyhow::Result<bool> {
        let is_free = self.can_hand_over && self.settings.mtu.is_none();
        Ok(is_free && self.host.blocking(Host::mtu_in_use).await??.is_none())
    }

    /// Reads the underlay, and stores it unless an uplink may still come back.
    async fn record_underlay(&mut self) -> anyhow::Result<Underlay> {
        let peers = self.peers.clone();
        let underlay = self
            .host
            .blocking(move |host| host.underlay(&peers))
            .await??;
        let is_gone = self.debounce(PendingChange::UplinkMissing, underlay.uplinks.is_none());
        if let Some(settled) = underlay
            .settled()
            .or(is_gone.then(SettledUnderlay::default))
        {
            let text = serde_json::to_vec(&settled)?;
            if self
                .host
                .blocking(|host| host.settle_underlay(settled))
                .await?
            {
                self.state.store(StateFile::Underlay, text);
            }
        }
        Ok(underlay)
    }

    fn compare(&mut self, view: &LinkedPeers) -> [(Trouble, Option<String>); 2] {
        let (settings, own) = (&self.settings, self.mtu);
        let least = if settings.ranges.has_ipv6() {
            IPV6_MIN_MTU
        } else {
            0
        };
        let has_device = settings.has_kernel_path(self.has_password);
        let before = std::mem::take(&mut self.suspected);
        let mut lasting = Vec::new();
        // The network that a roaming host is in today must not decide the MTU of all.
        for peer in view
            .peers
            .iter()
            .filter(|peer| !peer.roaming && !settings.roaming)
        {
            let has_devices = has_device && peer.kernel_port == settings.kernel_vxlan_port();
            let wanted = has_devices.then(|| settings.datapath.unwrap_or(NextHop::Vxlan));
            if let Some((_, link)) = view.links.get(&peer.id)
                && let Some(other) = peer.mtu
                && let Some(trouble) = judge(link, [own, other], least, wanted)
            {
                self.suspected.insert((trouble, peer.id));
                if before.contains(&(trouble, peer.id)) {
                    lasting.push((trouble, link.mtu, &peer.name, other));
                }
            }
        }
        // That condition has the cause.
        if self.conditions.has(Trouble::MtuTooLarge, "") {
            lasting.clear();
        }
        [Trouble::PathMtu, Trouble::MtuMismatch].map(|trouble| {
            let all = || lasting.iter().filter(|(kind, ..)| *kind == trouble);
            let message = all().min().map(|(_, fits, name, other)| {
                let cause = match trouble {
                    Trouble::PathMtu => format!(
                        "the network to {name} carries only {fits} bytes of the pods' MTU of {own}, \
                         so the router splits packets"
                    ),
                    _ => format!(
                        "pods have an MTU of {own} here and of {other} on {name}, so there is no \
                         kernel path"
                    ),
                };
                let more = match all().count() {
                    1 => String::new(),
                    count => format!(" ({count} links in all)"),
                };
                let fits = least.max(*fits);
                format!("{cause}{more}: set WEFT_MTU={fits} on all nodes, and recreate the pods")
            });
            (trouble, message)
        })
    }
}

/// What another MTU for the pods of both nodes would improve. It cannot be below `least`.
/// `wanted` is the kernel path that the settings allow.
fn judge(
    link: &Link,
    [own, other]: [u16; 2],
    least: u16,
    wanted: Option<NextHop>,
) -> Option<Trouble> {
    // The headers of sleeve and of encryption are no fault of the network.
    let spare = match link.encapsulation {
        Encapsulation::Vxlan => 0,
        Encapsulation::Sleeve => {
            Encapsulation::Sleeve.overhead(link.endpoint.ip(), true) - vxlan::OVERHEAD_IPV4
        }
    };
    if link.relay.is_some() {
        None
    } else if link.mtu.saturating_add(spare).max(least) < own.min(other) {
        Some(Trouble::PathMtu)
    } else {
        // A direct route needs no room for VXLAN.
        let would_fit = wanted? == NextHop::Direct || link.mtu >= least;
        let is_plain = link.encapsulation == Encapsulation::Vxlan;
        (is_plain && would_fit && own != other).then_some(Trouble::MtuMismatch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_another_mtu_improves_is_a_condition() {
        use Encapsulation::{Sleeve, Vxlan};
        use Trouble::{MtuMismatch, PathMtu};
        let (vxlan, direct) = (Some(NextHop::Vxlan), Some(NextHop::Direct));
        for case @ (encapsulation, mtu, pods, least, wanted, expected) in [
            (Vxlan, 1450, [1450, 1450], 0, vxlan, None),
            (Vxlan, 1449, [1450, 1450], 0, vxlan, Some(PathMtu)),
            (Vxlan, 1414, [1450, 1414], 0, vxlan, Some(MtuMismatch)),
            (Vxlan, 1414, [1414, 1450], 0, vxlan, Some(MtuMismatch)),
            (Vxlan, 1414, [1450, 1414], 0, None, None),
            (Vxlan, 1230, [1280, 1280], 1280, vxlan, None),
            (Vxlan, 1230, [1450, 1450], 1280, vxlan, Some(PathMtu)),
            (Vxlan, 1230, [1430, 1280], 1280, vxlan, None),
            (Vxlan, 1230, [1430, 1280], 1280, direct, Some(MtuMismatch)),
            (Sleeve, 1414, [1450, 1450], 0, vxlan, None),
            (Sleeve, 1314, [1414, 1414], 0, None, Some(PathMtu)),
        ] {
            let link = Link {
                encapsulation,
                ..Link::vxlan(None, ([192, 0, 2, 1], 6784).into(), mtu)
            };
            assert_eq!(judge(&link, pods, least, wanted), expected, "{case:?}");
        }
    }
}
