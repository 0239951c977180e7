//! The parts of `weft status` about other nodes: identities, paths and targets.
//!
//! Faults come first, because people read a list of a hundred nodes from its top.

use std::fmt::{self, Write as _};

use control::{
    Encapsulation, KernelPathStatus, NextHop, OverlayStatus, PathStatus, PeerKind, PeerState,
    PeerStatus, Status, TargetState,
};
use ipnet::IpNet;
use serde::Serialize;
use wire::PeerId;

use super::{rtt, span, write_table};

/// A path to a node, for JSON. A node without paths has one entry with its state.
#[derive(Debug, Serialize)]
pub(super) struct Link<'a> {
    peer: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<PeerId>,
    #[serde(flatten)]
    way: PathStatus,
    /// Whether the kernel forwards pods' packets itself. Only on the node's first path.
    #[serde(skip_serializing_if = "Option::is_none")]
    kernel: Option<&'a KernelPathStatus>,
    /// The same for IPv6, if pods have both families.
    #[serde(skip_serializing_if = "Option::is_none")]
    kernel_ipv6: Option<&'a KernelPathStatus>,
    #[serde(skip)]
    state_age: String,
    /// Whether the link is up without this path.
    #[serde(skip)]
    is_unneeded: bool,
}

/// How frames and control messages reach a node, for JSON.
#[derive(Debug, Serialize)]
pub(super) struct Route<'a> {
    peer: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<PeerId>,
    state: PeerState,
    encapsulation: Encapsulation,
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hops: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    control_via: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    control_hops: Option<u32>,
}

/// All paths to all nodes.
pub(super) fn links(status: &Status) -> Vec<Link<'_>> {
    let all = sorted(status).into_iter();
    all.flat_map(|peer| {
        let ways = match peer.ways.as_slice() {
            [] => vec![single_path(peer)],
            ways => ways.to_vec(),
        };
        ways.into_iter().enumerate().map(|(number, way)| Link {
            peer: &peer.name,
            id: peer.id,
            state_age: match peer.ways.as_slice() {
                [] => state_age(peer),
                _ => span(way.since_secs),
            },
            kernel: peer.kernel.as_ref().filter(|_| number == 0),
            kernel_ipv6: peer.kernel_ipv6.as_ref().filter(|_| number == 0),
            is_unneeded: peer.state == PeerState::Up && way.state == PeerState::Down,
            way,
        })
    })
    .collect()
}

pub(super) fn routes(status: &Status) -> Vec<Route<'_>> {
    let all = sorted(status).into_iter();
    all.map(|peer| Route {
        peer: &peer.name,
        id: peer.id,
        state: peer.state,
        encapsulation: peer.encapsulation,
        via: peer.via.as_deref(),
        hops: peer.hops,
        control_via: peer.control_via.as_deref(),
        control_hops: peer.control_hops,
    })
    .collect()
}

/// The nodes, with faulty ones first.
pub(super) fn sorted(status: &Status) -> Vec<&PeerStatus> {
    let mut peers: Vec<&PeerStatus> = status.peers.iter().collect();
    peers.sort_by(|a, b| (severity(a.state), &a.name).cmp(&(severity(b.state), &b.name)));
    peers
}

const fn severity(state: PeerState) -> u8 {
    match state {
        PeerState::Down => 0,
        PeerState::Connecting => 1,
        PeerState::Degraded => 2,
        PeerState::Up => 3,
    }
}

/// The only path of a VTEP, or of a node about which nothing is known yet.
fn single_path(peer: &PeerStatus) -> PathStatus {
    PathStatus {
        encapsulation: peer.encapsulation,
        via: peer.via.clone(),
        in_use: peer.state.is_open(),
        plain: peer.plain,
        address: peer.address,
        state: peer.state,
        reason: peer.reason.clone(),
        cause: peer.reason.as_ref().map(|_| control::PathCause::Other),
        since_secs: peer.since_secs,
        mtu: (peer.mtu > 0).then_some(peer.mtu),
        rtt_us: peer.rtt_us,
        loss_percent: peer.loss_percent,
    }
}

pub(super) fn write_peers(out: &mut String, status: &Status) -> fmt::Result {
    let mut rows = vec![
        [
            "NODE", "IDENTITY", "VERSION", "LINK", "FOR", "CONTROL", "ADDRESS", "REASON",
        ]
        .map(str::to_owned),
    ];
    let on = sorted(status).into_iter();
    let on = on.map(|peer| (peer, peer.state.as_str(), peer.reason.as_deref()));
    let off = status.off.iter().map(|peer| (peer, "off", Some("roaming")));
    rows.extend(on.chain(off).map(|(peer, state, reason)| {
        [
            peer.name.clone(),
            peer.id.map_or_else(dash, |id| id.to_string()),
            peer.version.clone().unwrap_or_else(dash),
            state.to_owned(),
            state_age(peer),
            control_path(peer),
            peer.control
                .map_or_else(dash, |address| address.to_string()),
            reason.unwrap_or_default().to_owned(),
        ]
    }));
    write_table(out, &rows)
}

pub(super) fn write_links(out: &mut String, status: &Status) -> fmt::Result {
    let mut rows = vec![
        [
            "PEER", "PATH", "USED", "STATE", "FOR", "ADDRESS", "MTU", "RTT", "LOSS", "REASON",
        ]
        .map(str::to_owned),
    ];
    let mut last = None;
    for link in links(status) {
        let way = &link.way;
        // The name is shown only on the first path of its node.
        let mut name = match last.replace((link.peer, link.id)) == Some((link.peer, link.id)) {
            true => String::new(),
            false => link.peer.to_owned(),
        };
        let families = match link.kernel_ipv6 {
            Some(_) => [", IPv4", ", IPv6"],
            None => [""; 2],
        };
        for (kernel, family) in [link.kernel, link.kernel_ipv6].into_iter().zip(families) {
            rows.extend(kernel.map(|one| kernel_path(std::mem::take(&mut name), one, family)));
        }
        let is_bypassed = way.in_use && link.kernel.is_some_and(|path| path.next_hop.is_some());
        rows.push([
            name,
            encapsulation_and_relay(way.encapsulation, way.via.as_deref()),
            if way.in_use { "yes" } else { "-" }.to_owned(),
            // As for the kernel path, the reason tells why it is not available.
            if link.is_unneeded {
                "-"
            } else {
                way.state.as_str()
            }
            .to_owned(),
            link.state_age.clone(),
            way.address.map_or_else(dash, |address| address.to_string()),
            way.mtu.map_or_else(dash, |mtu| mtu.to_string()),
            way.rtt_us.map_or_else(dash, rtt),
            way.loss_percent
                .map_or_else(dash, |loss| format!("{loss}%")),
            way.reason
                .clone()
                .or_else(|| way.plain.map(plain))
                .or_else(|| is_bypassed.then(|| "for broadcast and multicast".to_owned()))
                .unwrap_or_default(),
        ]);
    }
    write_table(out, &rows)
}

/// The kernel path of a node. Its other paths carry everything else.
fn kernel_path(name: String, kernel: &KernelPathStatus, family: &str) -> [String; 10] {
    let is_used = kernel.next_hop.is_some();
    [
        name,
        kernel.next_hop.map_or("kernel", NextHop::as_str).to_owned() + family,
        if is_used { "yes" } else { "-" }.to_owned(),
        if is_used { "up" } else { "-" }.to_owned(),
        span(kernel.since_secs),
        kernel
            .address
            .map_or_else(dash, |address| address.to_string()),
        dash(),
        kernel.rtt_us.map_or_else(dash, rtt),
        dash(),
        kernel.reason.clone().unwrap_or_default(),
    ]
}

pub(super) fn write_routes(out: &mut String, status: &Status) -> fmt::Result {
    let mut rows = vec![["PEER", "FRAMES", "HOPS", "CONTROL", "HOPS"].map(str::to_owned)];
    rows.extend(sorted(status).into_iter().map(|peer| {
        [
            peer.name.clone(),
            match peer.hops {
                Some(_) => encapsulation_and_relay(peer.encapsulation, peer.via.as_deref()),
                None => "none".to_owned(),
            },
            peer.hops.map_or_else(dash, |hops| hops.to_string()),
            control_path(peer),
            peer.control_hops.map_or_else(dash, |hops| hops.to_string()),
        ]
    }));
    write_table(out, &rows)
}

pub(super) fn write_targets(out: &mut String, status: &Status) -> fmt::Result {
    if status.node.left {
        writeln!(
            out,
            "this node has left the network: to rejoin, run weft connect ADDRESS"
        )?;
    }
    if !status.node.discovery {
        writeln!(
            out,
            "nodes learned from other nodes are not dialled (--no-discovery)"
        )?;
    }
    if status.targets.is_empty() {
        return writeln!(out, "targets    none");
    }
    let mut rows =
        vec![["TARGET", "NAMED BY", "STATE", "NODE", "NEXT DIAL", "REASON"].map(str::to_owned)];
    rows.extend(status.targets.iter().map(|target| {
        let found = target.state == TargetState::Found;
        let id = || target.id.map(|id| id.to_string());
        [
            target.target.clone(),
            target.source.as_str().to_owned(),
            target.state.as_str().to_owned(),
            target.peer.clone().or_else(id).unwrap_or_else(dash),
            target
                .retry_secs
                .map_or_else(dash, |secs| format!("in {}", span(secs))),
            // Once a node is found, the reason of an earlier failure does not matter.
            target.reason.clone().filter(|_| !found).unwrap_or_default(),
        ]
    }));
    write_table(out, &rows)
}

/// Where pods' packets for a peer go. Those on a direct route have no port.
pub(super) fn destination(peer: &PeerStatus) -> String {
    let kernel = peer.kernel.as_ref().filter(|path| path.next_hop.is_some());
    match (kernel.map(|path| path.address), peer.address) {
        (Some(Some(address)), _) | (None, Some(address)) => address.to_string(),
        (Some(None), Some(router)) => router.ip().to_string(),
        (_, None) => dash(),
    }
}

/// How long a peer has been in its state. Empty for a target where no node was ever found.
pub(super) fn state_age(peer: &PeerStatus) -> String {
    match (peer.kind, peer.id) {
        (PeerKind::Peer, None) => dash(),
        _ => span(peer.since_secs),
    }
}

/// How control messages reach a node.
fn control_path(peer: &PeerStatus) -> String {
    match (&peer.control_via, peer.control_hops) {
        (Some(via), _) => format!("by {via}"),
        (None, Some(_)) => "connected".to_owned(),
        (None, None) => "none".to_owned(),
    }
}

/// The encapsulation of frames and the node that relays them.
pub(super) fn encapsulation_and_relay(encapsulation: Encapsulation, via: Option<&str>) -> String {
    match via {
        Some(relay) => format!("{} by {relay}", encapsulation.as_str()),
        None => encapsulation.as_str().to_owned(),
    }
}

/// Why a link is not encrypted: a trusted subnet, or the setting for all links.
pub(super) fn plain(subnet: IpNet) -> String {
    match subnet.prefix_len() {
        0 => "plain".to_owned(),
        _ => format!("plain (trusted subnet {subnet})"),
    }
}

/// Which traffic between nodes is encrypted.
pub(super) fn encryption(overlay: &OverlayStatus) -> &'static str {
    match (overlay.encrypted, overlay.password_required) {
        (true, _) if overlay.trusted_subnets.is_empty() => "encrypted",
        (true, _) => "encrypted except in trusted subnets",
        (false, true) if overlay.encrypts_public => {
            "password required, pods' frames not encrypted in private networks"
        }
        (false, true) => "password required, pods' frames not encrypted",
        (false, false) => "not encrypted, no password required",
    }
}

fn dash() -> String {
    "-".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(write: fn(&mut String, &Status) -> fmt::Result) -> String {
        let mut status = crate::status::sample::status();
        let far = status.peers.iter_mut().find(|peer| peer.name == "node-3");
        let far = far.unwrap();
        far.control_hops = Some(2);
        far.control_via = Some("node-2".to_owned());
        let mut out = String::new();
        write(&mut out, &status).unwrap();
        out
    }

    #[test]
    fn all_paths_are_shown_faulty_ones_first() {
        let page = page(write_links);
        let expected = "\
PEER            PATH    USED  STATE  FOR    ADDRESS           MTU   RTT     LOSS  REASON
node-3          vxlan   -     down   1m15s  192.0.2.172:6784  -     -       -     no reply on UDP 6784
                sleeve  -     down   1m15s  192.0.2.172:6783  -     -       -     no reply on UDP 6783
192.0.2.7:8472  vxlan   yes   up     1m30s  192.0.2.7:8472    1450  -       -
node-2          vxlan   yes   up     1m15s  192.0.2.171:6784  1450  0.31ms  0%
                sleeve  -     up     1m15s  192.0.2.171:6783  1438  0.31ms  0%
";
        assert_eq!(page, expected, "\n{page}");
    }

    #[test]
    fn path_is_down_only_if_its_link_is_not_up() {
        use PeerState::{Connecting, Degraded, Down, Up};
        for state in [Connecting, Up, Degraded, Down] {
            let mut status = crate::status::sample::status();
            status.peers.retain(|peer| peer.name == "node-2");
            let peer = &mut status.peers[0];
            (peer.state, peer.ways[0].state, peer.ways[1].state) = (state, state, Down);
            peer.ways[1].reason = Some("no reply on UDP 6783".to_owned());
            let mut page = String::new();
            write_links(&mut page, &status).unwrap();
            assert_eq!(page.contains(" down "), state != Up, "{page}");
            assert!(page.ends_with("no reply on UDP 6783\n"), "{page}");
            let json = serde_json::to_value(links(&status)).unwrap();
            assert_eq!(json[1]["state"], "down");
        }
    }

    #[test]
    fn i8_unencrypted_path_shows_its_trusted_subnet() {
        let mut status = crate::status::sample::status();
        let near = status.peers.iter_mut().find(|peer| peer.name == "node-2");
        near.unwrap().ways[0].plain = Some("192.0.2.0/24".parse().unwrap());
        let mut out = String::new();
        write_links(&mut out, &status).unwrap();
        let line = out.lines().find(|line| line.starts_with("node-2")).unwrap();
        assert!(
            line.ends_with("  plain (trusted subnet 192.0.2.0/24)"),
            "{out}"
        );
    }

    #[test]
    fn i8_destination_is_that_of_the_path_in_use() {
        let mut peers = crate::status::sample::status().peers.into_iter();
        let mut peer = peers.find(|peer| peer.name == "node-2").unwrap();
        let device = "192.0.2.171:8474";
        for (next_hop, address, shown) in [
            (None, None, "192.0.2.171:6784"),
            (Some(NextHop::Vxlan), device.parse().ok(), device),
            (Some(NextHop::Vxlan), None, "192.0.2.171"),
            (Some(NextHop::Direct), None, "192.0.2.171"),
        ] {
            peer.kernel = Some(KernelPathStatus {
                next_hop,
                address,
                reason: None,
                cause: None,
                since_secs: 0,
                rtt_us: None,
            });
            assert_eq!(destination(&peer), shown);
        }
    }

    #[test]
    fn unreached_target_has_no_age() {
        let mut status = crate::status::sample::status();
        let target = PeerStatus {
            name: "192.0.2.9:6783".to_owned(),
            id: None,
            kind: PeerKind::Peer,
            state: PeerState::Down,
            since_secs: 0,
            ways: Vec::new(),
            ..status.peers[0].clone()
        };
        status.peers = vec![target];
        for write in [write_peers, write_links, super::super::write_peers] {
            let mut out = String::new();
            write(&mut out, &status).unwrap();
            assert!(
                out.contains("192.0.2.9:6783") && !out.contains("0s"),
                "{out}"
            );
        }
    }

    #[test]
    fn routes_of_frames_and_control_messages() {
        let page = page(write_routes);
        let expected = "\
PEER            FRAMES  HOPS  CONTROL    HOPS
node-3          none    -     by node-2  2
192.0.2.7:8472  vxlan   1     none       -
node-2          vxlan   1     connected  1
";
        assert_eq!(page, expected, "\n{page}");
    }

    #[test]
    fn peers_are_shown_with_their_identity() {
        let page = page(write_peers);
        let expected = "\
NODE            IDENTITY          VERSION  LINK  FOR    CONTROL    ADDRESS           REASON
node-3          acacacacacacacac  0.1.0    down  1m15s  by node-2  192.0.2.172:6783  no reply on UDP 6784 and 6783
192.0.2.7:8472  -                 -        up    1m30s  none       -
node-2          abababababababab  0.1.0    up    1m15s  connected  192.0.2.171:6783
";
        assert_eq!(page, expected, "\n{page}");
    }

    #[test]
    fn targets_are_shown_with_their_state() {
        let mut status = crate::status::sample::status();
        status.targets.push(control::TargetStatus {
            node: None,
            target: "b.example:6783".to_owned(),
            source: control::TargetSource::Connect,
            state: TargetState::Waiting,
            peer: None,
            id: None,
            retry_secs: Some(7),
            reason: Some("b.example:6783: connection refused".to_owned()),
        });
        status.node.discovery = false;
        let mut page = String::new();
        write_targets(&mut page, &status).unwrap();
        let expected = "\
nodes learned from other nodes are not dialled (--no-discovery)
TARGET            NAMED BY      STATE    NODE    NEXT DIAL  REASON
192.0.2.171:6783  --peer        found    node-2  -
b.example:6783    weft connect  waiting  -       in 7s      b.example:6783: connection refused
";
        assert_eq!(page, expected, "\n{page}");
    }

    #[test]
    fn json_has_the_same_content() {
        let status = crate::status::sample::status();
        let links = serde_json::to_value(links(&status)).unwrap();
        assert_eq!(links[0]["peer"], "node-3");
        assert_eq!(links[0]["encapsulation"], "vxlan");
        assert_eq!(links[0]["reason"], "no reply on UDP 6784");
        assert_eq!(links[0]["since_secs"], 75);
        assert_eq!(
            (&links[3]["in_use"], &links[4]["in_use"]),
            (&true.into(), &false.into())
        );
        let routes = serde_json::to_value(routes(&status)).unwrap();
        assert_eq!(
            (&routes[2]["peer"], &routes[2]["hops"]),
            (&"node-2".into(), &1.into())
        );
    }
}
