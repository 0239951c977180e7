//! The handle of the shortcut (`--shortcut`, docs/shortcut.md). The rules and policies use it to end
//! what the program repeats, and the reports to add what it has carried. [`keep`] has its tasks.

mod fallback;
pub mod keep;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use control::{ShortcutState, ShortcutStatus};
use hostnet::errors::ResultExt as _;
use ipnet::IpNet;
use shortcut::{
    Attached, Bypassed, Connections, Generation, Obstacles, Peers, Routed, Totals, Underlay,
};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::{NextHop, PeerId};

use crate::shared::Shared;
use fallback::Fallback;
pub use fallback::TUNNEL_TRIAL;

/// Does nothing until the program is loaded. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Shortcut {
    generation: Shared<Option<Generation>>,
    connections: Shared<Option<Connections>>,
    peers: Shared<Option<Peers>>,
    wanted: Shared<Wanted>,
    report: Shared<Report>,
    /// Whether there are connections to sweep. Also wakes the tasks when the underlay changes.
    is_busy: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Wanted {
    underlay: Underlay,
    /// The peers of the VXLAN devices, until the program has them.
    peers: Option<BTreeSet<IpAddr>>,
}

#[derive(Debug, Default)]
struct Report {
    attached: Attached,
    obstacles: Obstacles,
    /// Whether the VXLAN devices have peers, and reach none of them by one interface.
    lacks_cards: bool,
    fallback: Fallback,
    totals: Totals,
    tunnel_packets: u64,
    /// Why the program is not loaded, or the last admission has failed.
    failure: Option<String>,
}

impl Report {
    /// Why the VXLAN devices add and strip all headers.
    fn tunnel_obstacle(&self) -> Option<String> {
        let paused = self.fallback.reason(Instant::now());
        let routes = self
            .lacks_cards
            .then(|| "no peer has a route with one next hop".to_owned());
        self.obstacles.tunnel.clone().or(paused).or(routes)
    }
}

impl Shortcut {
    /// Sends the next packet of each connection through the kernel's rules and routes.
    pub fn invalidate(&self) {
        let advanced = self.generation.lock().as_mut().map(Generation::advance);
        if let Some(Err(error)) = advanced {
            let error = format!("{:#}", anyhow::Error::from(error));
            tracing::error!(error, "the shortcut follows a change up to a second late");
        }
    }

    #[cfg(test)]
    pub(crate) fn generation(&self) -> Option<u32> {
        self.generation.lock().as_ref().map(Generation::number)
    }

    /// Call it with the lock of the connections.
    fn note_busy(&self, connections: &Connections) {
        let now = !connections.is_empty();
        self.is_busy
            .send_if_modified(|last| std::mem::replace(last, now) != now);
    }

    /// Says by which interfaces direct routes leave.
    pub fn set_routes(&self, interfaces: BTreeSet<String>) {
        let routes = &mut self.wanted.lock().underlay.routes;
        let has_changed = std::mem::replace(routes, interfaces) != *routes;
        self.is_busy.send_if_modified(|_| has_changed);
    }

    /// Says by which interface the VXLAN devices reach each of some peers, and how many they have.
    pub fn set_tunnels(&self, cards: &BTreeMap<IpAddr, u32>, peers: usize) {
        self.report.lock().lacks_cards = cards.is_empty() && peers > 0;
        let mut wanted = self.wanted.lock();
        let is_first = wanted.underlay.tunnels.is_empty() && !cards.is_empty();
        self.is_busy.send_if_modified(|_| is_first);
        wanted.underlay.tunnels = cards.values().copied().collect();
        wanted.peers = Some(cards.keys().copied().collect());
    }

    /// The traffic that has bypassed the counters of a kernel path since the last call.
    pub async fn take_carried(&self, hop: NextHop) -> Routed {
        if self.generation.lock().is_none() {
            return Routed::new();
        }
        let routed = |all: &mut Option<Connections>| all.as_mut().map(Connections::take_routed);
        let report = self.report.clone();
        let tunnelled = move |all: &mut Option<Peers>| {
            let all = all.as_mut()?;
            let carried = all.take_carried();
            report.lock().tunnel_packets = all.packets();
            carried.or_warn("cannot read the shortcut's counters")
        };
        let taken = match hop {
            NextHop::Direct => self.connections.blocking(routed).await,
            NextHop::Vxlan => self.peers.blocking(tunnelled).await,
        };
        taken.ok().flatten().unwrap_or_default()
    }

    /// Reports a health check of a peer whose pings have passed at once, with the number of TCP
    /// segments that it has lost.
    pub fn checked(&self, peer: PeerId, range: IpNet, lost: usize) {
        let mut generation = self.generation.lock();
        let Some(generation) = generation.as_mut() else {
            return;
        };
        let mut report = self.report.lock();
        let has_tunnel = generation.permitted().is_some_and(|it| it.tunnel.is_some());
        let is_used = has_tunnel && report.attached.interfaces > 0;
        if report
            .fallback
            .checked((peer, range), (lost, is_used), Instant::now())
        {
            generation
                .end_tunnel()
                .or_warn("the tunnel ends a second late");
        }
    }

    /// Stops the program, and lets conntrack follow its connections again.
    pub async fn stop(&self) {
        if let Some(mut generation) = self.generation.lock().take() {
            generation
                .pause(true)
                .or_warn("the shortcut ends some seconds late");
        }
        let release = |all: &mut Option<Connections>| all.take().map(|mut all| all.release());
        if let Ok(Some(released)) = self.connections.blocking(release).await {
            released.or_warn("cannot return the shortcut's connections to conntrack");
        }
    }

    /// Whether a new pod's veth needs the qdisc `clsact`, if the setting is not off.
    pub fn needs_qdisc(&self) -> bool {
        hostnet::tcx::is_missing() && self.status().state != ShortcutState::Unavailable
    }

    /// The traffic that conntrack has missed. Blocks.
    pub fn bypassed(&self) -> Bypassed {
        let read = self.connections.lock().as_mut().map(Connections::bypassed);
        // The next sweep logs the error.
        read.and_then(Result::ok).unwrap_or_default()
    }

    /// The status, if the setting is not off.
    pub fn status(&self) -> ShortcutStatus {
        let read = |it: &Generation| (it.is_paused(), it.permitted().is_some());
        let (is_paused, runs) = self
            .generation
            .lock()
            .as_ref()
            .map(read)
            .unwrap_or_default();
        let report = self.report.lock();
        let attached = &report.attached;
        let nowhere = attached
            .skipped
            .first()
            .filter(|_| attached.interfaces == 0);
        let reason = report.failure.as_ref().or(report.obstacles.all.as_ref());
        let reason = reason.or(nowhere).cloned();
        ShortcutStatus {
            state: match reason {
                _ if is_paused => ShortcutState::Paused,
                Some(_) => ShortcutState::Unavailable,
                None if runs => ShortcutState::On,
                None => ShortcutState::Starting,
            },
            reason,
            tunnel_reason: report.tunnel_obstacle(),
            connections: report.totals.connections as u64,
            interfaces: report.attached.interfaces as u64,
            waiting: report.attached.waiting as u64,
            skipped: report.attached.skipped.clone(),
        }
    }

    /// The counters, if the setting is not off.
    pub fn counters(&self) -> [(&'static str, u64); 4] {
        let report = self.report.lock();
        [
            ("shortcut_packets", report.totals.carried.packets),
            ("shortcut_bytes", report.totals.carried.bytes),
            ("shortcut_refused", report.totals.refused),
            ("shortcut_tunnel_packets", report.tunnel_packets),
        ]
    }
}
