//! Finds a network card that leaves checksums inside VXLAN undone, and notices its repair.
//!
//! A trial sends TCP segments between the second ports of two endpoints. Only their MAC addresses
//! are moved to the VXLAN device for it. So pods stay on the router's path until a trial passes.
//! Answers have complete checksums, so only the node with the broken card fails.
//!
//! The card's segmentation offload is not tested.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::TestCheck;
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::fdb::{FdbChange, FdbEntry};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use wire::kernel_probe::answer_mac;
use wire::{PeerId, Trouble};

use super::Command;
use super::watch::subject;
use crate::conditions::Conditions;
use crate::connectivity::checks::{Outcome, Probe};
use crate::connectivity::twin_mac;
use crate::connectivity::watch::{Lost, Seen, Watch};
use crate::rules::{IpFamily, vxlan_device_of};
use crate::settings::Settings;
use crate::state::{StateDir, StateFile};

/// Connections in each half of a trial.
const CONNECTIONS: usize = 4;
/// Most tries that a segment with a checksum may need. More show a loss that explains the failure.
const FEW: usize = 4;
/// Turns after which the card does not matter, if links work and none allows the kernel path.
const UNNEEDED: u32 = 20;

/// A trial that has failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Broken {
    /// The other node. Later trials prefer it, because others may be behind another card.
    peer: PeerId,
    device: String,
    /// Turns since the last trial, without those in which no link worked.
    #[serde(skip)]
    untried: u32,
    /// The network in which it was made.
    pub(super) range: IpNet,
}

impl Broken {
    /// Raises the condition of the last run, before a kernel path can begin.
    pub(crate) fn recall(settings: &Settings, conditions: &Conditions) -> Option<Self> {
        let broken = StateFile::Offload.load::<Option<Self>>(&settings.state_dir)?;
        let range = settings
            .ranges
            .networks()
            .find(|range| *range == broken.range)?;
        // Some settings allow no device, and so no trial.
        Netlink::open()
            .or_warn("cannot open a netlink socket")?
            .link(&broken.device)
            .or_warn("cannot look up an interface")??;
        conditions.raise_for(
            Trouble::TunnelOffload,
            subject(settings, range),
            broken.message(),
        );
        Some(broken)
    }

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
    pub(super) range: IpNet,
    pub(super) state: &'a StateDir,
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
        let Some(mut broken) = before else {
            let suspects = watch.tcp_checks(|name| seen.lost(name) == Some(Lost::Tcp));
            let broken = self.diagnose(suspects).await?;
            self.state.store(
                StateFile::Offload,
                serde_json::to_vec(&broken).unwrap_or_default(),
            );
            return Some(broken);
        };
        let mut peers = watch.tcp_checks(|_| true);
        peers.sort_by_key(|(id, _)| *id != broken.peer);
        broken.untried += u32::from(!peers.is_empty());
        let is_over = match self.passes(peers.clone()).await {
            Some(passes) => {
                broken.untried = 0;
                // Twice, because a peer that starts moves its port back to the router's path.
                passes && self.passes(peers).await == Some(true)
            }
            None => broken.untried >= UNNEEDED,
        };
        if !is_over {
            return Some(broken);
        }
        self.state.remove(StateFile::Offload);
        None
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

    /// Whether the device carries segments without a checksum. `None` if no trial is possible.
    async fn passes(&self, peers: Vec<(PeerId, Probe)>) -> Option<bool> {
        let (_, offloaded) = self.prepare(peers).await?;
        Some(self.send(offloaded).await?.iter().any(Outcome::passed))
    }

    async fn prepare(&self, peers: Vec<(PeerId, Probe)>) -> Option<(Broken, Probe)> {
        if peers.is_empty() {
            return None;
        }
        let (bridge, range) = (self.bridge.to_owned(), self.range);
        let moved = tokio::task::spawn_blocking(move || move_twin(&bridge, range, peers));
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
fn move_twin(bridge: &str, range: IpNet, peers: Vec<(PeerId, Probe)>) -> Option<(Broken, Probe)> {
    let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
    let mut admitted = BTreeMap::<_, (u32, IpAddr)>::new();
    for underlay in IpFamily::ALL {
        let Some(device) = netlink
            .link(&vxlan_device_of(bridge, underlay))
            .or_warn("cannot look up an interface")?
        else {
            continue;
        };
        let entries = netlink
            .fdb(device.index)
            .or_warn("cannot list the FDB")?
            .into_iter();
        let fixed = entries.filter(|entry| entry.is_static);
        admitted.extend(fixed.filter_map(|entry| Some((entry.mac, (entry.index, entry.remote?)))));
    }
    let (peer, mut probe, (index, remote)) = peers
        .into_iter()
        .find_map(|(id, probe)| Some((id, probe, *admitted.get(&answer_mac(id))?)))?;
    let mac = *probe.mac.insert(twin_mac(peer));
    for remote in [Some(remote), None] {
        let entry = FdbEntry::learned(index, mac, remote);
        netlink
            .change_fdb(&FdbChange::Add(entry))
            .or_warn("cannot add an FDB entry for the offload check")?;
    }
    let device = vxlan_device_of(bridge, IpFamily::of(remote));
    Some((
        Broken {
            peer,
            device,
            untried: 0,
            range,
        },
        probe,
    ))
}
