//! Detects the underlay at the start, and follows changes of its MTU and addresses.

pub(crate) mod peers;

use std::net::IpAddr;
use std::sync::Arc;

use control::Ranges;
use mesh::links::LinkInput;
use tokio::sync::watch;
use wire::ethernet::IPV6_MIN_MTU;
use wire::{Trouble, vxlan};

use super::NodeHandle;
use crate::host::{Host, MtuInUse, Underlay};
use crate::reconcile::{Findings, Reconciler, Source, changed, found};
use crate::settings::Settings;
use crate::shared::Shared;

/// Overhead of encrypted sleeve beyond that of VXLAN, in bytes: 12 of header, 8 of counter, 16 of
/// tag.
const SEALED_OVERHEAD: u16 = 36;

/// Detects the underlay, and the pods' MTU.
pub(crate) fn detect(
    settings: &Settings,
    host: &Shared<Host>,
    peers: &[IpAddr],
    has_password: bool,
) -> anyhow::Result<(Underlay, u16)> {
    let mut underlay = host.lock().underlay(peers)?;
    underlay.overhead += sealing(settings, has_password);
    let automatic = automatic_mtu(settings, &underlay, has_password);
    let in_use = host.lock().mtu_in_use()?;
    let choose = || at_least(settings.ranges, kept_mtu(automatic, in_use));
    let mtu = settings.mtu.unwrap_or_else(choose);
    tracing::info!(
        underlay_mtu = underlay.narrowest,
        mtu,
        automatic,
        found = underlay.reason,
        "underlay detected"
    );
    Ok((underlay, mtu))
}

/// The bytes that encryption adds to a frame.
fn sealing(settings: &Settings, has_password: bool) -> u16 {
    match has_password && settings.encryption != Some(false) {
        true => SEALED_OVERHEAD,
        false => 0,
    }
}

/// Whether the overhead includes encryption.
const fn is_sealed(underlay: &Underlay) -> bool {
    underlay.overhead > vxlan::OVERHEAD_IPV6
}

/// The MTU for a node without pods. With both families it leaves room for an underlay of IPv6, if
/// the links may move there.
fn automatic_mtu(settings: &Settings, underlay: &Underlay, has_password: bool) -> u16 {
    let may_move = underlay.has_ipv6 && settings.ranges.embedded().is_some();
    let header = match underlay.uses_ipv6 || may_move {
        true => vxlan::OVERHEAD_IPV6,
        false => vxlan::OVERHEAD_IPV4,
    };
    let overhead = header + sealing(settings, has_password);
    at_least(settings.ranges, underlay.narrowest.saturating_sub(overhead))
}

/// A bridge with pods keeps its MTU, because it silently drops packets that are too large for a pod.
/// A pod's configuration can change its port's MTU, and another program that of the bridge. So the
/// median counts: any two of the three values outvote the third.
fn kept_mtu(automatic: u16, in_use: Option<MtuInUse>) -> u16 {
    in_use.map_or(automatic, |MtuInUse { bridge, pods }| {
        automatic.clamp(bridge.min(pods), bridge.max(pods))
    })
}

/// IPv6 needs 1280 bytes, even if the router has to fragment such packets.
fn at_least(ranges: Ranges, mtu: u16) -> u16 {
    match ranges.has_ipv6() {
        true => mtu.max(IPV6_MIN_MTU),
        false => mtu,
    }
}

/// Follows the underlay's interfaces. The data path notices only a smaller MTU, not a larger one.
#[derive(Debug)]
pub(super) struct UnderlayMonitor {
    pub(super) settings: Arc<Settings>,
    pub(super) host: Shared<Host>,
    pub(super) node: NodeHandle,
    pub(super) pace: std::time::Duration,
    pub(super) interfaces: watch::Receiver<()>,
    /// The addresses whose routes select the interfaces.
    pub(super) peers: Vec<IpAddr>,
    /// The pods' MTU.
    pub(super) mtu: u16,
    /// The preferred addresses that the mesh has.
    pub(super) preferred: Vec<IpAddr>,
    pub(super) underlay: watch::Sender<Underlay>,
}

impl Reconciler for UnderlayMonitor {
    const NAME: &str = "the underlay monitor";
    const SOURCE: Source = Source::Network;

    /// Each run looks up the routes to all peers.
    fn interval(&self) -> std::time::Duration {
        std::time::Duration::from_secs(5).max(self.pace * 60)
    }

    async fn woken(&mut self) {
        changed(&mut self.interfaces).await;
    }

    async fn run(&mut self) -> Findings {
        self.pace = self.node.pace().await;
        let peers = self.peers.clone();
        let read = self.host.blocking(move |host| host.underlay(&peers));
        let now = read.await??;
        // An interface that is down has no addresses to compare.
        if !now.addresses.is_empty() {
            self.publish(now).await?;
        }
        let message = too_large(&self.settings, &self.underlay.borrow(), self.mtu);
        Ok(found([(Trouble::MtuTooLarge, message)]))
    }
}

impl UnderlayMonitor {
    async fn publish(&mut self, mut now: Underlay) -> anyhow::Result<()> {
        let before = self.underlay.borrow().clone();
        now.overhead += sealing(&self.settings, is_sealed(&before));
        if now.preferred != self.preferred {
            self.preferred.clone_from(&now.preferred);
            self.node.prefer_addresses(now.preferred.clone()).await;
        }
        if (
            before.mtu,
            before.narrowest,
            before.overhead,
            &before.addresses,
        ) == (now.mtu, now.narrowest, now.overhead, &now.addresses)
        {
            return Ok(());
        }
        let own = self.host.blocking(Host::own_addresses).await??;
        self.underlay.send_replace(now.clone());
        tracing::info!(
            before = before.narrowest,
            mtu = now.narrowest,
            addresses = ?now.addresses,
            found = now.reason,
            "underlay changed"
        );
        self.node.tell_links(LinkInput::Tunnels(now.tunnels)).await;
        self.node.underlay(now.mtu, now.addresses, own).await;
        Ok(())
    }
}

/// The message if the pods' MTU does not fit the underlay. The pods' MTU does not change, because
/// running pods keep theirs.
fn too_large(settings: &Settings, underlay: &Underlay, mtu: u16) -> Option<String> {
    let fits = at_least(settings.ranges, underlay.overlay_mtu());
    // The MTU from before encryption costs little, because the router carries all frames anyway.
    let tolerated = sealing(settings, is_sealed(underlay) && settings.mtu.is_none());
    // A roaming host is soon in another network.
    if mtu <= fits.saturating_add(tolerated) || settings.roaming {
        return None;
    }
    // A peer that is not in the settings may be behind a narrower route.
    let fits = fits.min(at_least(
        settings.ranges,
        underlay.narrowest.saturating_sub(underlay.overhead),
    ));
    let remedy = match settings.mtu {
        Some(_) => format!("set --mtu to {fits} or less, or leave it out"),
        None => format!(
            "restore the underlay's {}, or set --mtu to {fits} and recreate the pods",
            mtu.saturating_add(underlay.overhead)
        ),
    };
    Some(format!(
        "the pods' MTU of {mtu} does not fit the underlay's MTU of {} minus {} for the \
        encapsulation, so the router splits packets: {remedy}",
        underlay.mtu.min(underlay.narrowest),
        underlay.overhead
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_with_pods_keeps_its_mtu() {
        let kept = |automatic, bridge, pods| kept_mtu(automatic, Some(MtuInUse { bridge, pods }));
        for other in [1230, 1414, 1430, 8950] {
            assert_eq!(kept_mtu(other, None), other);
            assert_eq!(kept(other, 1450, 1450), 1450);
            assert_eq!(kept(1450, other, 1450), 1450);
            assert_eq!(kept(1450, 1450, other), 1450);
        }
    }
}
