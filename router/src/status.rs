//! Assembles the node's status from the reports of its parts. `reporter` collects them.

mod health;
pub mod metrics;
mod reporter;

pub(crate) use reporter::Facts;
pub use reporter::Reporter;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use node::kernel_path::Reason;

use crate::kernel_path;
use control::{
    Condition, IpamPeer, IpamStatus, KernelPathStatus, MacStatus, NodeStatus, NotReady,
    OverlayStatus, PathCause, PathStatus, PeerKind, PeerState, PeerStatus, PodStatus, Ranges,
    SessionStatus, Status, TargetSource, TargetStatus, TrackedConnections,
};
use fastpath::{LinkTotals, MacEntry};
use mesh::links::{LinkState, LinkView, PathView};
use mesh::{PeerView, Target, TargetState, TargetView};
use node::Targets;
use node::links::{LinkTable, Vtep, VtepUse};
use wire::{Encapsulation, Link, LinkKey, PeerId, Protection};

/// The inputs of a status.
#[derive(Debug)]
pub struct Reports<'a> {
    /// The node itself.
    pub node: NodeStatus,
    /// The overlay on this node.
    pub overlay: OverlayStatus,
    /// The mesh's peers.
    pub peers: &'a [PeerView],
    /// The links as probes see them.
    pub link_views: &'a [LinkView],
    /// The state of targets.
    pub targets: &'a [TargetView],
    /// The source of targets.
    pub named: &'a Targets,
    /// The links to peers.
    pub link_table: &'a LinkTable,
    /// The data path's links, with their traffic.
    pub links: &'a [(Link, LinkTotals)],
    /// The traffic of links that are gone.
    pub gone_links: &'a BTreeMap<LinkKey, LinkTotals>,
    /// What the kernel forwards itself.
    pub kernel_paths: &'a kernel_path::Report,
    /// The pods' ranges. Each has a kernel path of its own.
    pub ranges: Ranges,
    /// The encrypted sessions.
    pub sessions: Vec<SessionStatus>,
    /// The MAC table. An address without a link is on this node.
    pub macs: &'a [(MacEntry, Option<LinkKey>)],
    /// The address pool.
    pub ipam: IpamStatus,
    /// How full the table of tracked connections is.
    pub tracked: Option<TrackedConnections>,
    /// The pods' interfaces.
    pub pods: Vec<PodStatus>,
    /// Counters of the data path and other reports.
    pub counters: BTreeMap<String, u64>,
    /// What policies have denied.
    pub denials: Vec<control::DenialCount>,
    /// What has become of connections.
    pub connections: control::ConnectionCounts,
    /// The cluster's Nodes and their pods.
    pub inventory: &'a crate::inventory::Snapshot,
    /// Why the node is not ready.
    pub not_ready: Vec<(NotReady, String)>,
    /// Conditions for the operator.
    pub conditions: Vec<Condition>,
    /// The move from another pod network.
    pub migration: Option<control::MigrationStatus>,
    /// The caller's monotonic time.
    pub now: Duration,
}

/// Assembles a status.
pub fn assemble(reports: Reports<'_>) -> Status {
    let links: HashMap<_, _> = reports
        .links
        .iter()
        .map(|(link, totals)| (link.key(), (link, *totals)))
        .collect();
    let relay = |id: PeerId| {
        let name = reports.link_table.peer_name(id);
        name.map_or_else(|| id.to_string(), ToString::to_string)
    };
    let link_views: HashMap<_, _> = reports
        .link_views
        .iter()
        .map(|view| (view.id, view))
        .collect();
    let mut peers: Vec<_> = reports
        .peers
        .iter()
        .map(|view| {
            let link_view = link_views.get(&view.id).copied();
            let mut status = peer(view, &links, link_view, relay);
            if let Some(gone) = reports.gone_links.get(&LinkKey::Peer(view.id)) {
                (status.tx_frames, status.tx_bytes) = (gone.tx_frames, gone.tx_bytes);
                (status.rx_frames, status.rx_bytes) = (gone.rx_frames, gone.rx_bytes);
            }
            add_kernel_path(&mut status, view.id, reports.kernel_paths, reports.ranges);
            status
        })
        .filter(|peer| !is_removed(peer, &reports.ipam.peers))
        .collect();
    let targets = reports.targets.iter().filter(|view| {
        source(&view.target, reports.named) == TargetSource::Cluster
            || !is_of_absent_peer(view, &peers)
    });
    let targets: Vec<_> = targets.filter_map(unknown_target).collect();
    peers.extend(targets);
    let roaming = reports.peers.iter().filter(|view| view.roaming);
    let roaming: BTreeSet<_> = roaming.map(|view| Some(view.id)).collect();
    // It reports the faults of its link itself.
    let is_off = |peer: &PeerStatus| roaming.contains(&peer.id) && !peer.state.is_open();
    let off = peers.extract_if(.., |peer| is_off(peer));
    let mut off: Vec<_> = off.collect();
    off.sort_by(|a, b| a.name.cmp(&b.name));
    let node_at = |address: Option<SocketAddr>| reports.inventory.node_at(address?.ip());
    let (cordoned, mut drained) = (reports.inventory.drained(), BTreeSet::new());
    peers.retain(|peer| {
        let name = peer
            .id
            .map_or_else(|| node_at(peer.control), |_| Some(&peer.name));
        let name = name.filter(|name| cordoned.contains(name) && !peer.state.is_open());
        drained.extend(name.map(str::to_owned));
        name.is_none()
    });
    let vteps = reports.link_table.vteps();
    peers.extend(
        vteps
            .iter()
            .map(|(vtep, used)| vtep_peer(vtep, used, &links, reports.now)),
    );
    peers.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

    let mut names: HashMap<LinkKey, String> = reports
        .peers
        .iter()
        .map(|view| (LinkKey::Peer(view.id), view.name.to_string()))
        .collect();
    for (vtep, used) in &vteps {
        if let VtepUse::Link(link) = used {
            names.insert(link.key(), vtep.name.clone());
        }
    }
    let mut macs: Vec<_> = reports
        .macs
        .iter()
        .map(|(entry, link)| mac(entry, *link, &names))
        .collect();
    macs.sort_by(|a, b| (&a.port, a.mac).cmp(&(&b.port, b.mac)));

    let (not_ready_causes, not_ready) = reports.not_ready.into_iter().unzip();
    Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node: reports.node,
        overlay: reports.overlay,
        targets: reports
            .targets
            .iter()
            .map(|view| TargetStatus {
                node: node_at(view.target.literal()).map(str::to_owned),
                ..target(view, reports.named, reports.peers)
            })
            .collect(),
        peers,
        sessions: reports.sessions,
        macs,
        ipam: reports.ipam,
        tracked: reports.tracked,
        pods: reports.pods,
        counters: reports.counters,
        denials: reports.denials,
        connections: reports.connections,
        drained: Vec::from_iter(drained),
        off,
        migration: reports.migration,
        conditions: reports.conditions,
        not_ready,
        not_ready_causes,
    }
}

/// Whether the peer was removed by an operator or the cluster and is still gone. The mesh keeps
/// such peers for a month.
fn is_removed(peer: &PeerStatus, plan: &[IpamPeer]) -> bool {
    let away = !peer.state.is_open() && peer.control_hops.is_none();
    away && plan
        .iter()
        .any(|node| node.gone && node.name.as_str() == peer.name)
}

/// Whether the target leads to a peer that is already listed as unreachable.
fn is_of_absent_peer(view: &TargetView, peers: &[PeerStatus]) -> bool {
    let (host, literal) = (view.target.host(), view.target.literal());
    let mut absent = peers.iter().filter(|peer| peer.control_hops.is_none());
    absent.any(|peer| {
        view.peer.is_some() && peer.id == view.peer
            || literal.is_some() && peer.control == literal
            || peer.name == host
    })
}

type LinkMap<'a> = HashMap<LinkKey, (&'a Link, LinkTotals)>;

/// Combines the mesh's and the data path's view of a peer. A peer without a link in the data path
/// is not up (I8).
fn peer(
    view: &PeerView,
    links: &LinkMap<'_>,
    link_views: Option<&LinkView>,
    relay: impl Fn(PeerId) -> String,
) -> PeerStatus {
    let link = links.get(&LinkKey::Peer(view.id));
    let (state, reason) = match link_views {
        Some(link_views) => (state(link_views.state), link_views.reason.clone()),
        None => (
            match view.state {
                mesh::PeerState::Up => PeerState::Up,
                mesh::PeerState::Connecting => PeerState::Connecting,
                mesh::PeerState::Down => PeerState::Down,
            },
            view.reason.clone(),
        ),
    };
    let (state, reason) = if state.is_open() && link.is_none() {
        let reason = "the data path has no link to it yet".to_owned();
        (PeerState::Connecting, Some(reason))
    } else {
        (state, reason)
    };
    let totals = link.map(|(_, totals)| *totals).unwrap_or_default();
    let quality = link_views
        .map(|link_views| link_views.quality)
        .unwrap_or_default();
    PeerStatus {
        name: view.name.to_string(),
        id: Some(view.id),
        kind: PeerKind::Peer,
        address: link.map(|(link, _)| link.endpoint).or(view.endpoint),
        via: link.and_then(|(link, _)| link.relay).map(&relay),
        hops: link_views
            .and_then(|link_views| link_views.hops)
            .filter(|_| link.is_some()),
        control: view.control,
        control_via: view.via.as_ref().map(ToString::to_string),
        control_hops: view.hops.map(|hops| hops.try_into().unwrap_or(u32::MAX)),
        version: view.version.clone(),
        roaming: view.roaming,
        state,
        reason,
        since_secs: link_views
            .map_or(view.since, |link_views| link_views.since)
            .as_secs(),
        encapsulation: link.map_or(Encapsulation::Vxlan, |(link, _)| link.encapsulation),
        plain: link
            .filter(|(link, _)| {
                link.encapsulation == Encapsulation::Vxlan
                    && matches!(link.protection, Protection::Trusted(_))
            })
            .and_then(|_| link_views?.paths.iter().find_map(|path| path.plain)),
        mtu: link
            .map(|(link, _)| link.mtu)
            .or(view.mtu)
            .unwrap_or_default(),
        rtt_us: quality.rtt.or(view.rtt).map(micros),
        queued_us: quality.queued.map(micros),
        loss_percent: quality.loss,
        steady_loss: quality.steady_loss.map(|loss| control::SteadyLoss {
            percent: loss.percent,
            for_secs: loss.lasts.as_secs(),
        }),
        kernel: None,
        kernel_ipv6: None,
        ways: link_views
            .iter()
            .flat_map(|link_views| &link_views.paths)
            .map(|view| path(view, &relay))
            .collect(),
        tx_frames: totals.tx_frames,
        rx_frames: totals.rx_frames,
        tx_bytes: totals.tx_bytes,
        rx_bytes: totals.rx_bytes,
    }
}

/// The traffic of a link is that of the router and of the kernel (I8).
fn add_kernel_path(
    peer: &mut PeerStatus,
    id: PeerId,
    report: &kernel_path::Report,
    ranges: Ranges,
) {
    let [sent, received] = report.carried(id);
    peer.tx_frames += sent.packets;
    peer.tx_bytes += sent.bytes;
    peer.rx_frames += received.packets;
    peer.rx_bytes += received.bytes;
    [peer.kernel, peer.kernel_ipv6] = [Some(ranges.ring()), ranges.embedded()].map(|range| {
        let family = range?.into();
        let (view, reason) = (report.view(id, family)?, report.explain(id, family));
        let is_unanswered = matches!(view.reason, Some(Reason::NoAnswer(_)));
        Some(KernelPathStatus {
            next_hop: view.hop,
            address: view.address,
            cause: reason.as_ref().map(|_| cause(is_unanswered)),
            reason,
            since_secs: view.since.as_secs(),
            rtt_us: view.rtt.map(micros),
        })
    });
}

fn path(view: &PathView, relay: impl Fn(PeerId) -> String) -> PathStatus {
    PathStatus {
        encapsulation: view.encapsulation,
        via: view.relay.map(relay),
        in_use: view.chosen,
        plain: view.plain,
        address: view.endpoint,
        state: state(view.state),
        reason: view.reason.clone(),
        cause: view.reason.as_ref().map(|_| cause(view.unanswered)),
        since_secs: view.since.as_secs(),
        mtu: view.quality.mtu,
        rtt_us: view.quality.rtt.map(micros),
        loss_percent: view.quality.loss,
    }
}

const fn cause(is_unanswered: bool) -> PathCause {
    match is_unanswered {
        true => PathCause::NoReply,
        false => PathCause::Other,
    }
}

fn state(link: LinkState) -> PeerState {
    match link {
        LinkState::Connecting => PeerState::Connecting,
        LinkState::Up => PeerState::Up,
        LinkState::Degraded => PeerState::Degraded,
        LinkState::Down => PeerState::Down,
    }
}

fn micros(span: Duration) -> u64 {
    span.as_micros().try_into().unwrap_or(u64::MAX)
}

/// A target where no peer was found yet.
fn unknown_target(view: &TargetView) -> Option<PeerStatus> {
    let state = match view.state {
        TargetState::Peer(_) | TargetState::Myself => return None,
        TargetState::Waiting if view.reason.is_some() => PeerState::Down,
        TargetState::Waiting | TargetState::Connecting => PeerState::Connecting,
    };
    Some(PeerStatus {
        name: view.target.to_string(),
        id: None,
        kind: PeerKind::Peer,
        address: None,
        via: None,
        hops: None,
        control: view.target.literal(),
        control_via: None,
        control_hops: None,
        version: None,
        roaming: false,
        state,
        reason: view.reason.clone(),
        since_secs: 0,
        encapsulation: Encapsulation::Vxlan,
        plain: None,
        mtu: 0,
        rtt_us: None,
        loss_percent: None,
        steady_loss: None,
        queued_us: None,
        kernel: None,
        kernel_ipv6: None,
        ways: Vec::new(),
        tx_frames: 0,
        rx_frames: 0,
        tx_bytes: 0,
        rx_bytes: 0,
    })
}

/// A target, with its source and the peer found there.
fn source(target: &Target, named: &Targets) -> TargetSource {
    if named.is_added(target) {
        TargetSource::Connect
    } else if named.is_in_settings(target) {
        TargetSource::Settings
    } else {
        TargetSource::Cluster
    }
}

fn target(view: &TargetView, named: &Targets, peers: &[PeerView]) -> TargetStatus {
    let (state, id) = match view.state {
        TargetState::Waiting => (control::TargetState::Waiting, None),
        TargetState::Connecting => (control::TargetState::Connecting, None),
        TargetState::Peer(id) => (control::TargetState::Found, Some(id)),
        TargetState::Myself => (control::TargetState::Myself, None),
    };
    let peer = id.and_then(|id| peers.iter().find(|peer| peer.id == id));
    TargetStatus {
        target: view.target.to_string(),
        source: source(&view.target, named),
        state,
        peer: peer.map(|peer| peer.name.to_string()),
        node: None,
        id,
        retry_secs: view.retry_in.map(|span| span.as_secs()),
        reason: view.reason.clone(),
    }
}

/// VTEPs are not probed, so their link is up as soon as it exists.
fn vtep_peer(vtep: &Vtep, used: &VtepUse, links: &LinkMap<'_>, now: Duration) -> PeerStatus {
    let (link, reason) = match used {
        VtepUse::Link(link) => (links.get(&link.key()), None),
        VtepUse::LeftOut(reason) => (None, Some(reason.clone())),
    };
    let totals = link.map(|(_, totals)| *totals).unwrap_or_default();
    PeerStatus {
        name: vtep.name.clone(),
        id: None,
        kind: PeerKind::Vtep,
        address: vtep.resolved.as_ref().ok().copied(),
        via: None,
        hops: link.map(|_| 1),
        control: None,
        control_via: None,
        control_hops: None,
        version: None,
        roaming: false,
        state: if link.is_some() {
            PeerState::Up
        } else {
            PeerState::Down
        },
        reason,
        since_secs: now.saturating_sub(vtep.since).as_secs(),
        encapsulation: Encapsulation::Vxlan,
        plain: None,
        mtu: link.map(|(link, _)| link.mtu).unwrap_or_default(),
        rtt_us: None,
        loss_percent: None,
        steady_loss: None,
        queued_us: None,
        kernel: None,
        kernel_ipv6: None,
        ways: Vec::new(),
        tx_frames: totals.tx_frames,
        rx_frames: totals.rx_frames,
        tx_bytes: totals.tx_bytes,
        rx_bytes: totals.rx_bytes,
    }
}

fn mac(entry: &MacEntry, link: Option<LinkKey>, names: &HashMap<LinkKey, String>) -> MacStatus {
    let port = match link {
        None => "local".to_owned(),
        Some(key) => names.get(&key).cloned().unwrap_or_else(|| match key {
            LinkKey::Peer(id) => id.to_string(),
            LinkKey::Vtep(address) => address.to_string(),
        }),
    };
    MacStatus {
        mac: entry.mac,
        port,
        age_secs: entry.age.into(),
    }
}

/// A status for tests.
#[cfg(test)]
pub(crate) mod sample;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_and_vteps_have_traffic_counters() {
        let status = sample::status();
        let shown: Vec<_> = status
            .peers
            .iter()
            .map(|peer| {
                (
                    peer.name.as_str(),
                    peer.kind,
                    peer.state,
                    peer.tx_frames,
                    peer.since_secs,
                )
            })
            .collect();
        assert_eq!(
            shown,
            [
                ("192.0.2.7:8472", PeerKind::Vtep, PeerState::Up, 0, 90),
                ("node-2", PeerKind::Peer, PeerState::Up, 10, 75),
                ("node-3", PeerKind::Peer, PeerState::Down, 0, 75),
            ]
        );
        let ports: Vec<_> = status.macs.iter().map(|mac| mac.port.as_str()).collect();
        assert_eq!(ports, ["local", "node-2"]);
    }

    #[test]
    fn removed_peer_is_listed_only_while_it_answers() {
        let plan = ["node-2", "node-3"].map(|name| IpamPeer {
            name: name.parse().unwrap(),
            owned: 256,
            reserved: 256,
            free: None,
            connected: false,
            gone: true,
        });
        let status = sample::status();
        let removed = status.peers.iter().filter(|peer| is_removed(peer, &plan));
        let names: Vec<_> = removed.map(|peer| &peer.name[..]).collect();
        assert_eq!(names, ["node-3"]);
    }

    #[test]
    fn target_is_listed_until_a_peer_is_found_there() {
        let view = |state, reason: Option<&str>| TargetView {
            target: "b.example:6783".parse().unwrap(),
            state,
            peer: None,
            reason: reason.map(str::to_owned),
            retry_in: None,
        };
        assert_eq!(
            unknown_target(&view(TargetState::Peer(PeerId([2; 8])), None)),
            None
        );
        assert_eq!(unknown_target(&view(TargetState::Myself, None)), None);
        let trying = unknown_target(&view(TargetState::Connecting, Some("refused"))).unwrap();
        assert_eq!(
            (trying.name.as_str(), trying.state),
            ("b.example:6783", PeerState::Connecting)
        );
        let failed = unknown_target(&view(TargetState::Waiting, Some("refused"))).unwrap();
        assert_eq!(
            (failed.state, failed.reason.as_deref()),
            (PeerState::Down, Some("refused"))
        );
    }

    #[test]
    fn i8_peer_without_a_link_is_not_up() {
        let view = PeerView {
            name: "b".parse().unwrap(),
            id: PeerId([2; 8]),
            endpoint: None,
            control: None,
            connected: true,
            hops: Some(1),
            via: None,
            state: mesh::PeerState::Up,
            reason: None,
            since: Duration::ZERO,
            mtu: None,
            kernel_port: 0,
            rtt: None,
            version: None,
            roaming: false,
        };
        let status = peer(&view, &HashMap::new(), None, |id| id.to_string());
        assert_eq!(status.state, PeerState::Connecting);
        assert!(status.reason.unwrap().contains("no link"));
    }
}
