//! The metrics that follow from a status. docs/metrics.md lists those with a meaning of their
//! own, in the words of this file.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use control::{ConnectionCounts, Health, PeerKind, PeerState, PeerStatus, PodStatus, Status};

use super::exposition::{Exposition, Format, Labels};

/// Up to this many peers, each has its series. Prometheus stores the square of their number.
const ALL_NAMED: usize = 100;

/// Beyond that, this many have series, and at most this many of them because they fail.
const NAMED: usize = 40;
const FAILING: usize = 30;

/// Formats a status. `now` is in seconds since 1970.
pub(super) fn render(status: &Status, now: u64, format: Format, all_peers: bool) -> String {
    let mut out = Exposition::new(format);
    node(&mut out, status, now);
    connections(&mut out, &status.connections);
    links(&mut out, status, all_peers);
    addresses(&mut out, status);
    frames(&mut out, status);
    out.finish()
}

/// A sample without labels.
fn only<V>(value: V) -> [(Labels<'static>, V); 1] {
    [(Labels::new(), value)]
}

/// A sample for each value of one label.
fn by<V, const N: usize>(
    label: &'static str,
    values: [(&'static str, V); N],
) -> [(Labels<'static>, V); N] {
    values.map(|(name, value)| (vec![(label, name)], value))
}

fn node(out: &mut Exposition, status: &Status, now: u64) {
    let (node, overlay) = (&status.node, &status.overlay);
    let (name, id) = (node.name.to_string(), node.id.to_string());
    let build = vec![
        ("version", &status.version[..]),
        ("node", &name[..]),
        ("id", &id[..]),
    ];
    out.gauge(
        "build_info",
        "Version and identity of the router, always 1",
        [(build, 1)],
    );
    let help = "The router's start, in Unix time";
    out.gauge("start_time_seconds", help, only(node.started_unix));
    let help = "Whether `/readyz` succeeds";
    out.gauge("ready", help, only(u8::from(status.not_ready.is_empty())));
    let faults = status.faults(now);
    let count = |health| faults.iter().filter(|fault| fault.health == health).count();
    let faults = [Health::Attention, Health::Bad].map(|health| (health.as_str(), count(health)));
    out.gauge(
        "faults",
        "Faults that `weft status` lists, except failing connections; with `bad` ones, pods are affected",
        by("health", faults),
    );
    let mut conditions = BTreeMap::<_, u64>::new();
    for condition in &status.conditions {
        *conditions.entry(&condition.name[..]).or_default() += 1;
    }
    let conditions = conditions.into_iter();
    out.gauge(
        "conditions",
        "Active conditions, by kind",
        conditions.map(|(name, count)| (vec![("condition", name)], count)),
    );
    out.gauge("pods", "Attached pods", only(node.pods));
    if let Some(policies) = node.policies {
        let help = "Enforced network policies";
        out.gauge("network_policies", help, only(policies));
        let denials = status.denials.iter().map(|one| {
            let labels = vec![
                ("namespace", &one.namespace[..]),
                ("policy", &one.policy[..]),
            ];
            (labels, one.packets)
        });
        let help = "Packets that a policy has denied, of up to 50 a second";
        out.counter("policy_denied", help, denials);
    }
    if let Some(tracked) = status.tracked {
        let help = "Entries in the conntrack table";
        out.gauge("conntrack_entries", help, only(tracked.used));
        let help = "Size of the conntrack table";
        out.gauge("conntrack_entries_limit", help, only(tracked.limit));
    }
    let with = |v4: bool| {
        let has = |pod: &&PodStatus| pod.addresses.iter().any(|own| own.is_ipv4() == v4);
        status.pods.iter().filter(has).count() as u64
    };
    out.gauge(
        "pod_addresses",
        "Pods' interfaces on the bridge with an address of this family",
        by("family", [("ipv4", with(true)), ("ipv6", with(false))]),
    );
    out.gauge("mtu_bytes", "The pods' MTU", only(overlay.mtu));
    let help = "The underlay's MTU";
    out.gauge("underlay_mtu_bytes", help, only(overlay.underlay_mtu));
}

fn connections(out: &mut Exposition, counts: &ConnectionCounts) {
    let outcomes = counts.outcomes.iter();
    out.counter(
        "connections",
        "Connections from or through this node",
        outcomes.map(|(outcome, count)| (vec![("outcome", &outcome[..])], *count)),
    );
    let mut shares = BTreeMap::new();
    for problem in &counts.problems {
        let share = shares
            .entry(problem.server.as_deref().unwrap_or("many"))
            .or_default();
        *share = problem.failed_percent.unwrap_or(100).max(*share);
    }
    let shares = shares.into_iter();
    out.gauge(
        "connection_failure_ratio",
        "Failing share of the connections to each `server` with a problem, up to 20; `many` for a client that fails everywhere",
        shares.map(|(server, percent)| (vec![("server", server)], f64::from(percent) / 100.0)),
    );
}

fn labels(peer: &PeerStatus) -> Labels<'_> {
    vec![("peer", &peer.name)]
}

/// The peers that fail, the worst first, and then those with the most traffic.
fn notable(peers: &[PeerStatus]) -> Vec<&PeerStatus> {
    let harm = |peer: &PeerStatus| {
        [
            peer.state == PeerState::Down,
            peer.state != PeerState::Up,
            peer.steady_loss.is_some(),
            peer.via.is_some(),
        ]
    };
    let traffic = |peer: &PeerStatus| peer.tx_bytes.saturating_add(peer.rx_bytes);
    let mut peers: Vec<_> = peers.iter().collect();
    // By name, so that all nodes report the same ones of many that are down.
    peers.sort_by_key(|peer| (Reverse(harm(peer)), &peer.name));
    let failing = peers.partition_point(|peer| harm(peer).contains(&true));
    peers[failing.min(FAILING)..].sort_by_key(|peer| Reverse(traffic(peer)));
    peers.truncate(NAMED);
    peers
}

fn links(out: &mut Exposition, status: &Status, all_peers: bool) {
    let peers = &status.peers;
    let count = |state| peers.iter().filter(|peer| peer.state == state).count();
    let states = PeerState::ALL.map(|state| (state.as_str(), count(state)));
    let help = "Peers and VTEPs by the state of their link";
    out.gauge("peers", help, by("state", states));

    let peers = match all_peers || peers.len() <= ALL_NAMED {
        true => peers.iter().collect(),
        false => notable(peers),
    };
    let help = "Peers without series of their own";
    out.gauge(
        "peers_omitted",
        help,
        only(status.peers.len() - peers.len()),
    );
    let traffic = |sent: fn(&PeerStatus) -> [u64; 2]| {
        peers.iter().flat_map(move |peer| {
            let [tx, rx] = sent(peer);
            let of = |direction| vec![("peer", &peer.name[..]), ("direction", direction)];
            [(of("tx"), tx), (of("rx"), rx)]
        })
    };
    out.counter(
        "link_bytes",
        "Pods' bytes to and from a peer",
        traffic(|peer| [peer.tx_bytes, peer.rx_bytes]),
    );
    let help = "Pods' frames to and from a peer";
    out.counter(
        "link_frames",
        help,
        traffic(|peer| [peer.tx_frames, peer.rx_frames]),
    );

    let open = || peers.iter().filter(|peer| peer.state.is_open());
    out.gauge(
        "link_up",
        "Whether the link to a peer is up or degraded",
        // Nobody may have been found at an address where this node looks for others.
        peers
            .iter()
            .filter(|peer| peer.id.is_some() || peer.kind == PeerKind::Vtep)
            .map(|peer| (labels(peer), u8::from(peer.state.is_open()))),
    );
    let rtt = |micros| Duration::from_micros(micros).as_secs_f64();
    let times = peers
        .iter()
        .filter_map(|peer| Some((labels(peer), rtt(peer.rtt_us?))));
    out.gauge("link_rtt_seconds", "Round-trip time to a peer", times);
    let losses = peers
        .iter()
        .filter_map(|peer| Some((labels(peer), peer.loss_percent?)));
    out.gauge(
        "link_loss_ratio",
        "Share of recent probes that were lost",
        losses.map(|(labels, percent)| (labels, f64::from(percent) / 100.0)),
    );
    out.gauge(
        "link_mtu_bytes",
        "Largest pod packet that fits a link",
        peers.iter().map(|peer| (labels(peer), peer.mtu)),
    );
    let paths = open().map(|peer| {
        let encapsulation = ("encapsulation", peer.encapsulation.as_str());
        let via = ("via", peer.via.as_deref().unwrap_or_default());
        (vec![("peer", &peer.name[..]), encapsulation, via], 1)
    });
    let help = "Encapsulation and relay of frames for a peer, always 1";
    out.gauge("link_path", help, paths);
    let hops = peers.iter().filter_map(|peer| {
        let next_hop = ("next_hop", peer.kernel.as_ref()?.name());
        Some((vec![("peer", &peer.name[..]), next_hop], 1))
    });
    let help = "The kernel path's next hop, always 1";
    out.gauge("link_next_hop", help, hops);
    let hops = peers.iter().filter_map(|peer| {
        let next_hop = ("next_hop", peer.kernel_ipv6.as_ref()?.name());
        Some((vec![("peer", &peer.name[..]), next_hop], 1))
    });
    let help = "The next hop for dual-stack IPv6, always 1";
    out.gauge("link_next_hop_ipv6", help, hops);
    let password = status.overlay.password_required;
    out.gauge(
        "link_encrypted",
        "Whether frames for a peer are encrypted",
        open().map(|peer| (labels(peer), u8::from(password && peer.plain.is_none()))),
    );
}

fn addresses(out: &mut Exposition, status: &Status) {
    let ipam = &status.ipam;
    out.gauge(
        "ipam_addresses",
        "Addresses in this node's part of the range",
        by("state", [("used", ipam.used), ("free", ipam.free)]),
    );
    let help = "Whether this node can allocate an address";
    out.gauge("ipam_ready", help, only(u8::from(ipam.ready)));
    let help = "Requests waiting for an address";
    out.gauge("ipam_pending", help, only(ipam.pending));
    let unreachable = ipam.peers.iter().filter(|peer| !peer.connected);
    let unreachable = unreachable.map(|peer| peer.owned);
    let states = [
        ("unconfirmed", ipam.unconfirmed),
        ("blocked_ranges", ipam.blocked.len() as u64),
        ("estranged", ipam.owned_elsewhere.len() as u64),
        ("unreachable", unreachable.fold(0, u64::saturating_add)),
    ];
    out.gauge(
        "ipam_plan",
        "Blocked, unconfirmed and unreachable addresses",
        by("state", states),
    );
    let help = "IPAM messages sent to peers";
    out.counter("ipam_sent_messages", help, only(ipam.gossip_messages));
    let help = "IPAM bytes sent to peers";
    out.counter("ipam_sent_bytes", help, only(ipam.gossip_bytes));
    let local = status.macs.iter().filter(|mac| mac.port == "local").count();
    out.gauge(
        "macs",
        "Learned MAC addresses",
        by(
            "state",
            [("local", local), ("remote", status.macs.len() - local)],
        ),
    );
}

/// Drops are one metric with a label. Every other counter is a metric of its own.
fn frames(out: &mut Exposition, status: &Status) {
    let counters = status.counters.iter();
    let drops = counters.clone().filter_map(|(name, value)| {
        let reason = name.strip_prefix("drop_")?;
        Some((vec![("reason", reason)], value))
    });
    out.counter("drops", "Dropped frames and datagrams", drops);
    for (name, value) in counters.filter(|(name, _)| !name.starts_with("drop_")) {
        let help = format!("Total of {}", name.replace('_', " "));
        out.counter(name, &help, only(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(status: &Status) -> String {
        render(status, 1_000_090, Format::Text, false)
    }

    #[test]
    fn large_cluster_names_the_failing_and_the_busiest_peers() {
        let mut status = crate::status::sample::status();
        let well = status
            .peers
            .iter()
            .find(|peer| peer.name == "node-2")
            .unwrap()
            .clone();
        let links = |text: &str| text.matches("\nweft_link_up{").count();
        for (count, down) in [(100, 3), (101, 3), (1000, 500)] {
            let peer = |number| PeerStatus {
                name: format!("n{number}"),
                tx_bytes: number as u64,
                state: if number < down {
                    PeerState::Down
                } else {
                    PeerState::Up
                },
                ..well.clone()
            };
            status.peers = (0..count).map(peer).collect();
            let text = text(&status);
            assert_eq!(links(&text), if count > 100 { NAMED } else { count });
            for line in [
                "link_up{peer=\"n0\"} 0".to_owned(),
                format!("link_up{{peer=\"n{}\"}} 1", count - 1),
                format!("peers{{state=\"down\"}} {down}"),
            ] {
                assert!(text.contains(&line), "{line}");
            }
            assert_eq!(links(&render(&status, 0, Format::Text, true)), count);
        }
    }

    #[test]
    fn metrics_match_the_status() {
        let text = text(&crate::status::sample::status());
        for line in [
            "weft_build_info{version=\"0.1.0\",node=\"node-1\",id=\"0101010101010101\"} 1",
            "weft_ready 1",
            "weft_faults{health=\"bad\"} 2",
            "weft_peers{state=\"up\"} 2",
            "weft_peers{state=\"down\"} 1",
            "weft_peers{state=\"connecting\"} 0",
            "weft_link_up{peer=\"node-2\"} 1",
            "weft_link_up{peer=\"node-3\"} 0",
            "weft_link_frames_total{peer=\"node-2\",direction=\"tx\"} 10",
            "weft_link_bytes_total{peer=\"node-2\",direction=\"rx\"} 900",
            "weft_link_path{peer=\"node-2\",encapsulation=\"vxlan\",via=\"\"} 1",
            "weft_link_encrypted{peer=\"node-2\"} 0",
            "weft_link_rtt_seconds{peer=\"node-2\"} 0.000312",
            "weft_ipam_addresses{state=\"used\"} 2",
            "weft_ipam_ready 1",
            "weft_macs{state=\"local\"} 1",
            "weft_macs{state=\"remote\"} 1",
            "weft_drops_total{reason=\"no_peer\"} 3",
            "weft_drops_total{reason=\"too_big\"} 0",
            "weft_tap_rx_frames_total 21",
            "weft_mtu_bytes 1450",
            "weft_conntrack_entries 1200",
            "weft_conntrack_entries_limit 262144",
            "weft_start_time_seconds 1000000",
            "weft_conditions{condition=\"duplicate_name\"} 1",
        ] {
            assert!(text.lines().any(|l| l == line), "no line {line} in\n{text}");
        }
    }

    #[test]
    fn loss_is_a_ratio() {
        let mut status = crate::status::sample::status();
        status.peers[1].loss_percent = Some(7);
        let text = text(&status);
        assert!(
            text.contains("\nweft_link_loss_ratio{peer=\"node-2\"} 0.07\n"),
            "{text}"
        );
    }

    #[test]
    fn i8_links_in_trusted_subnets_are_not_encrypted() {
        let mut status = crate::status::sample::status();
        status.overlay.password_required = true;
        status.peers[1].plain = Some("192.0.2.0/24".parse().unwrap());
        status.peers[2].state = PeerState::Up;
        let text = text(&status);
        let shown = |peer: &str, value: u8| {
            let line = format!("weft_link_encrypted{{peer=\"{peer}\"}} {value}\n");
            assert!(text.contains(&line), "{text}");
        };
        shown("node-2", 0);
        shown("node-3", 1);
    }
}
