//! Detects the underlay at the start, and follows changes of its MTU and addresses.

use std::net::IpAddr;
use std::sync::Arc;

use control::Ranges;
use tokio::sync::watch;
use wire::ethernet::IPV6_MIN_MTU;
use wire::{Trouble, vxlan};

use super::NodeHandle;
use crate::host::{Host, Underlay};
use crate::reconcile::{Findings, Reconciler, changed, found};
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
    let is_ipv4 = underlay.overhead == vxlan::OVERHEAD_IPV4;
    if has_password && settings.encryption != Some(false) {
        underlay.overhead += SEALED_OVERHEAD;
    }
    // Links may move to an underlay of IPv6.
    let may_move = is_ipv4 && underlay.addresses.iter().any(IpAddr::is_ipv6);
    let in_use = host.lock().mtu_in_use()?;
    let choose = || pods_mtu(settings.ranges, &underlay, may_move, in_use);
    let mtu = settings.mtu.unwrap_or_else(choose);
    tracing::info!(
        underlay_mtu = underlay.mtu,
        mtu,
        found = underlay.reason,
        "underlay detected"
    );
    Ok((underlay, mtu))
}

/// The pods' MTU, unless it is set. With both families it leaves room for an underlay of IPv6, if
/// the links `may_move` there. A bridge with pods keeps its choice, which is `in_use`, because it
/// silently drops packets that are too large for a pod.
fn pods_mtu(ranges: Ranges, underlay: &Underlay, may_move: bool, in_use: Option<u32>) -> u16 {
    let largest = largest_mtu(ranges, underlay);
    let spare = vxlan::OVERHEAD_IPV6 - vxlan::OVERHEAD_IPV4;
    let smaller = largest.saturating_sub(spare).max(IPV6_MIN_MTU).min(largest);
    let mut choices = [largest, smaller].into_iter();
    match choices.find(|mtu| in_use == Some(u32::from(*mtu))) {
        Some(kept) => kept,
        None if may_move && ranges.embedded().is_some() => smaller,
        None => largest,
    }
}

/// The largest MTU that pods should have. IPv6 needs 1280 bytes, even if the router has to fragment
/// such packets.
fn largest_mtu(ranges: Ranges, underlay: &Underlay) -> u16 {
    match ranges.has_ipv6() {
        true => underlay.overlay_mtu().max(IPV6_MIN_MTU),
        false => underlay.overlay_mtu(),
    }
}

/// Follows the underlay's interfaces. The data path notices only a smaller MTU, not a larger one.
#[derive(Debug)]
pub(super) struct UnderlayMonitor {
    pub(super) settings: Arc<Settings>,
    pub(super) host: Shared<Host>,
    pub(super) node: NodeHandle,
    pub(super) interfaces: watch::Receiver<()>,
    /// The addresses whose routes select the interfaces.
    pub(super) peers: Vec<IpAddr>,
    /// The pods' MTU.
    pub(super) mtu: u16,
    pub(super) underlay: watch::Sender<Underlay>,
}

impl Reconciler for UnderlayMonitor {
    const NAME: &str = "the underlay monitor";

    async fn woken(&mut self) {
        changed(&mut self.interfaces).await;
    }

    async fn run(&mut self) -> Findings {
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
    async fn publish(&self, mut now: Underlay) -> anyhow::Result<()> {
        let before = self.underlay.borrow().clone();
        // The overhead depends on the settings, which do not change.
        now.overhead = before.overhead;
        if (before.mtu, &before.addresses) == (now.mtu, &now.addresses) {
            return Ok(());
        }
        let own = self.host.blocking(Host::own_addresses).await??;
        self.underlay.send_replace(now.clone());
        tracing::info!(
            before = before.mtu,
            mtu = now.mtu,
            addresses = ?now.addresses,
            found = now.reason,
            "underlay changed"
        );
        self.node.underlay(now.mtu, now.addresses, own).await;
        Ok(())
    }
}

/// The message if the pods' MTU does not fit the underlay. The pods' MTU does not change, because
/// running pods keep theirs. Pods that send larger packets get an ICMP error.
fn too_large(settings: &Settings, underlay: &Underlay, mtu: u16) -> Option<String> {
    let fits = largest_mtu(settings.ranges, underlay);
    if mtu <= fits {
        return None;
    }
    let remedy = match settings.mtu {
        Some(_) => format!("set --mtu to {fits} or less, or leave it out"),
        None => format!(
            "restore the underlay's {}, or restart the router and then the pods",
            mtu.saturating_add(underlay.overhead)
        ),
    };
    Some(format!(
        "the pods' MTU of {mtu} does not fit the underlay's MTU of {} minus {} for the \
        encapsulation, so packets are fragmented or dropped: {remedy}",
        underlay.mtu, underlay.overhead
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_change_of_the_families_changes_the_mtu_of_a_bridge_with_pods() {
        let ranges = ["10.32.0.0/12", "dual"].map(|text| text.parse().unwrap());
        let states = ranges
            .map(|ranges| [(ranges, false), (ranges, true)])
            .concat();
        for mtu in (1330..1360).chain([1500, 9000]) {
            let underlay = Underlay {
                mtu,
                overhead: vxlan::OVERHEAD_IPV4,
                addresses: Vec::new(),
                reason: String::new(),
            };
            for (ranges, may_move) in &states {
                let first = pods_mtu(*ranges, &underlay, *may_move, None);
                for (ranges, may_move) in &states {
                    let next = pods_mtu(*ranges, &underlay, *may_move, Some(first.into()));
                    assert_eq!(next, first, "{mtu}");
                }
            }
        }
    }
}
