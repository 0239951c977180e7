//! Finds a network card that leaves checksums inside VXLAN undone, and notices its repair.
//!
//! A trial sends TCP segments between the second ports of two endpoints. Only their MAC addresses
//! are moved to the VXLAN device for it. So pods stay on the router's path until a trial passes.
//! Answers have complete checksums, so only the node with the broken card fails.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::TestCheck;
use hostnet::Netlink;
use hostnet::fdb::{FdbChange, FdbEntry};
use tokio::sync::{mpsc, oneshot};
use wire::PeerId;
use wire::kernel_probe::answer_mac;

use super::Command;
use crate::connectivity::checks::{Outcome, Probe};
use crate::connectivity::twin_mac;
use crate::connectivity::watch::{Lost, Seen, Watch};
use crate::rules::{IpFamily, vxlan_device_of};

/// Connections in each half of a trial.
const CONNECTIONS: usize = 4;
/// Most tries that a segment with a checksum may need. More show a loss that explains the failure.
const FEW: usize = 4;

/// A trial that has failed.
#[derive(Debug)]
pub(super) struct Broken {
    /// The other node. Later trials prefer it, because others may be behind another card.
    peer: PeerId,
    device: String,
}

impl Broken {
    pub(super) fn message(&self) -> String {
        format!(
            "this node's network card does not complete checksums inside VXLAN, so the router \
             carries pods' packets, run: ethtool -K {} tx off",
            self.device
        )
    }
}

/// Makes trials with the first suitable one of some nodes. Each comes with its check of TCP.
pub(super) struct Trials<'a> {
    pub(super) bridge: &'a str,
    pub(super) commands: &'a mpsc::Sender<Command>,
}

impl Trials<'_> {
    /// The state of the card after a turn of the permanent checks.
    pub(super) async fn review(
        &self,
        before: Option<Broken>,
        watch: &Watch,
        seen: &Seen,
    ) -> Option<Broken> {
        let Some(broken) = before else {
            let suspects = watch.tcp_checks(|name| seen.lost(name) == Some(Lost::Tcp));
            return self.diagnose(suspects).await;
        };
        let mut peers = watch.tcp_checks(|_| true);
        peers.sort_by_key(|(id, _)| *id != broken.peer);
        (!self.is_repaired(peers).await).then_some(broken)
    }

    /// Finds out whether TCP to these nodes fails because of the offload.
    async fn diagnose(&self, peers: Vec<(PeerId, Probe)>) -> Option<Broken> {
        let (broken, offloaded) = self.prepare(peers).await?;
        let complete = Probe {
            check: TestCheck::Pod,
            ..offloaded.clone()
        };
        if self.send(offloaded).await?.iter().any(Outcome::passed) {
            return None;
        }
        let outcomes = self.send(complete).await?;
        let is_quick = |outcome: &Outcome| outcome.passed() && outcome.lost < FEW;
        outcomes.iter().all(is_quick).then_some(broken)
    }

    /// Whether the device carries segments without a checksum again.
    async fn is_repaired(&self, peers: Vec<(PeerId, Probe)>) -> bool {
        let Some((_, offloaded)) = self.prepare(peers).await else {
            return false;
        };
        self.send(offloaded)
            .await
            .iter()
            .flatten()
            .any(Outcome::passed)
    }

    async fn prepare(&self, peers: Vec<(PeerId, Probe)>) -> Option<(Broken, Probe)> {
        if peers.is_empty() {
            return None;
        }
        let bridge = self.bridge.to_owned();
        let moved = tokio::task::spawn_blocking(move || move_twin(&bridge, peers));
        moved.await.ok()?
    }

    /// `None` if the endpoint is gone.
    async fn send(&self, probe: Probe) -> Option<Vec<Outcome>> {
        let (reply, outcomes) = oneshot::channel();
        let trial = Command::Trial(probe.address, vec![probe; CONNECTIONS], reply);
        self.commands.send(trial).await.ok()?;
        outcomes.await.ok()
    }
}

/// Moves the second port of the first peer that a VXLAN device admits to that device.
fn move_twin(bridge: &str, peers: Vec<(PeerId, Probe)>) -> Option<(Broken, Probe)> {
    let mut netlink = Netlink::open().ok()?;
    let mut admitted = BTreeMap::<_, (u32, IpAddr)>::new();
    for underlay in IpFamily::ALL {
        let Some(device) = netlink.link(&vxlan_device_of(bridge, underlay)).ok()? else {
            continue;
        };
        let entries = netlink.fdb(device.index).ok()?.into_iter();
        let fixed = entries.filter(|entry| entry.is_static);
        admitted.extend(fixed.filter_map(|entry| Some((entry.mac, (entry.index, entry.remote?)))));
    }
    let (peer, mut probe, (index, remote)) = peers
        .into_iter()
        .find_map(|(id, probe)| Some((id, probe, *admitted.get(&answer_mac(id))?)))?;
    let mac = *probe.mac.insert(twin_mac(peer));
    for remote in [Some(remote), None] {
        let entry = FdbEntry::learned(index, mac, remote);
        netlink.change_fdb(&FdbChange::Add(entry)).ok()?;
    }
    let device = vxlan_device_of(bridge, IpFamily::of(remote));
    Some((Broken { peer, device }, probe))
}
