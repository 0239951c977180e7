use control::{Condition, PeerState};

use super::*;

/// Time at which the sample's router has run for 90 s.
const NOW: u64 = 1_000_090;

/// A node with one peer and no faults.
fn healthy() -> Status {
    let mut status = crate::status::sample::status();
    status.peers.retain(|peer| peer.name == "node-2");
    status.conditions.clear();
    status.connections.problems.clear();
    status
}

fn condition(name: &str, message: &str) -> Condition {
    Condition {
        name: name.to_owned(),
        subject: String::new(),
        message: message.to_owned(),
        reason: String::new(),
        since: NOW - 130,
    }
}

#[track_caller]
fn assert_page(status: &Status, now: u64, expected: &str) {
    let mut page = String::new();
    write(&mut page, status, now, false, false).unwrap();
    assert_eq!(page, expected, "\n{page}");
    for line in page.lines().take(5) {
        assert!(line.chars().count() <= WIDTH, "{line}");
    }
}

#[test]
fn healthy_node() {
    let expected = "\
health     good
node       node-1 at 192.0.2.1, weft 0.1.0, up 1m30s
links      1 of 1 up, not encrypted, no password required
addresses  10.32.0.0/12, 2 in use, 524286 free on this node
pods       1 attached, gateway 10.32.0.1, MTU 1450, conntrack 0 % full
";
    assert_page(&healthy(), NOW, expected);
}

/// A `--peer` address stays configured after its node is gone. It counts as a fault only if no
/// other node answers.
#[test]
fn unanswered_target_is_bad_only_if_no_node_answers() {
    let mut status = healthy();
    let mut named = status.peers[0].clone();
    named.name = "192.0.2.9:6783".to_owned();
    (named.id, named.control_hops, named.since_secs) = (None, None, 0);
    named.state = PeerState::Down;
    named.reason = Some("192.0.2.9:6783: Connection refused (os error 111)".to_owned());
    status.targets[0].target.clone_from(&named.name);
    status.peers.push(named);
    let fault = &status.faults(NOW)[0];
    assert_eq!(fault.health, Health::Attention);
    assert_eq!(
        fault.detail,
        "Connection refused (os error 111). If the node is permanently gone: weft forget 192.0.2.9:6783"
    );
    assert!(links(&status).starts_with("1 of 1 up"), "it is no link");
    status.peers.remove(0);
    assert_eq!(status.faults(NOW)[0].health, Health::Bad);
}

/// Links take a moment after a start.
#[test]
fn peers_are_not_unreachable_right_after_start() {
    let mut status = crate::status::sample::status();
    status.conditions.clear();
    let fault = &status.faults(status.node.started_unix + 1)[0];
    assert_eq!(fault.health, Health::Starting);
    assert_eq!(fault.summary, "connecting to node-3");
}

#[test]
fn a_start_may_take_longer_with_more_peers() {
    let mut status = crate::status::sample::status();
    status.conditions.clear();
    let peers = status.peers.clone();
    for (count, seconds) in [(3, 15), (1000, 20), (5000, 40)] {
        status.peers = peers.iter().cycle().take(count).cloned().collect();
        let after = |uptime| status.faults(status.node.started_unix + uptime)[0].health;
        assert_eq!(
            [seconds - 1, seconds].map(after),
            [Health::Starting, Health::Bad]
        );
    }
}

#[test]
fn a_peer_is_blamed_only_after_it_was_probed() {
    let mut status = crate::status::sample::status();
    status.conditions.clear();
    status.peers.retain(|peer| peer.name == "node-3");
    let vxlan = Some(wire::NextHop::Vxlan);
    for (next_hop, probed_for, summary) in [
        (None, 0, "connecting to node-3"),
        (vxlan, 0, "connecting to node-3"),
        (None, 10, "node-3 is unreachable"),
        (vxlan, 10, "the router of node-3 does not answer"),
    ] {
        let peer = &mut status.peers[0];
        (peer.state, peer.reason, peer.since_secs) = (PeerState::Connecting, None, probed_for);
        peer.kernel = Some(control::KernelPathStatus {
            next_hop,
            address: None,
            reason: None,
            cause: None,
            since_secs: 0,
            rtt_us: None,
        });
        let faults = status.faults(status.node.started_unix + 60);
        assert_eq!(faults[0].summary, summary);
        assert_eq!(
            faults[0].health == Health::Bad,
            summary.ends_with("unreachable")
        );
    }
}

#[test]
fn one_peer_down() {
    let mut status = crate::status::sample::status();
    status.conditions.clear();
    status.connections.problems.clear();
    let expected = "\
health     bad: node-3 is unreachable
node       node-1 at 192.0.2.1, weft 0.1.0, up 1m30s
links      2 of 3 up, not encrypted, no password required
addresses  10.32.0.0/12, 2 in use, 524286 free on this node
pods       1 attached, gateway 10.32.0.1, MTU 1450, conntrack 0 % full

  node-3, for 1m15s: no reply on UDP 6784 and 6783
";
    assert_page(&status, NOW, expected);
}

#[test]
fn no_addresses() {
    let mut status = healthy();
    status.ipam.ready = false;
    status.not_ready =
        vec!["no address can be allocated: the range is not divided among nodes yet".to_owned()];
    status.not_ready_causes = vec![control::NotReady::NoAddress { condition: None }];
    status.overlay.bridge_addresses.clear();
    let expected = "\
health     bad: no address can be allocated
node       node-1 at 192.0.2.1, weft 0.1.0, up 1m30s
links      1 of 1 up, not encrypted, no password required
addresses  10.32.0.0/12, 2 in use, none for new pods
pods       1 attached, MTU 1450, conntrack 0 % full

  no address can be allocated: the range is not divided among nodes yet
";
    assert_page(&status, NOW, expected);

    // Two seconds after the start.
    status.peers[0].state = PeerState::Connecting;
    status.peers[0].since_secs = 2;
    let expected = "\
health     starting: no address can be allocated, and 1 more
node       node-1 at 192.0.2.1, weft 0.1.0, up 2s
links      0 of 1 up, not encrypted, no password required
addresses  10.32.0.0/12, 2 in use, none for new pods
pods       1 attached, MTU 1450, conntrack 0 % full

  no address can be allocated: the range is not divided among nodes yet
  node-2, for 2s: no answer yet
";
    assert_page(&status, 1_000_002, expected);
}

#[test]
fn forwarding_blocked() {
    let mut status = healthy();
    let remedy = "the host drops forwarded packets, so pods reach nothing: run `iptables -A FORWARD \
                  -i weft -j ACCEPT; iptables -A FORWARD -o weft -j ACCEPT`";
    status.conditions = vec![condition("forwarding_blocked", remedy)];
    let expected = format!(
        "\
health     bad: the host's firewall blocks pods
node       node-1 at 192.0.2.1, weft 0.1.0, up 1m30s
links      1 of 1 up, not encrypted, no password required
addresses  10.32.0.0/12, 2 in use, 524286 free on this node
pods       1 attached, gateway 10.32.0.1, MTU 1450, conntrack 0 % full

  forwarding_blocked, for 2m10s: {remedy}
"
    );
    assert_page(&status, NOW, &expected);
}

/// Faults that affect pods come first.
#[test]
fn a_node_that_left() {
    let mut status = healthy();
    status.peers.clear();
    status.conditions = vec![
        condition("kubernetes_api", "the API server does not answer"),
        condition("left", "`weft connect ADDRESS` brings it back"),
    ];
    let expected = "\
health     bad: this node has left the network, and 1 more
node       node-1 at 192.0.2.1, weft 0.1.0, up 1m30s
links      no other node, not encrypted, no password required
addresses  10.32.0.0/12, 2 in use, 524286 free on this node
pods       1 attached, gateway 10.32.0.1, MTU 1450, conntrack 0 % full

  left, for 2m10s: `weft connect ADDRESS` brings it back
  kubernetes_api, for 2m10s: the API server does not answer
";
    assert_page(&status, NOW, expected);
}

#[test]
fn lines_fit_80_columns() {
    let mut status = healthy();
    status.node.name = "n".repeat(63).parse().unwrap();
    status.ipam.range = "fd00:1234:5678:9abc:def0:1234:5678:0/112".parse().unwrap();
    status.ipam.free = u64::MAX;
    status.peers[0].name = "p".repeat(63);
    status.peers[0].state = PeerState::Down;
    let down = status.peers[0].clone();
    status.peers.extend(vec![down; 99]);
    let mut page = String::new();
    write(&mut page, &status, NOW, false, false).unwrap();
    for line in page.lines().take(5) {
        assert!(line.chars().count() <= WIDTH, "{line}");
    }
    assert!(page.lines().next().unwrap().ends_with("..., and 99 more"));
    assert!(page.ends_with("  and 95 more: weft status -v\n"), "{page}");
}

#[test]
fn colour_marks_the_faulty_line() {
    let mut status = healthy();
    let lines = |status: &Status| {
        let mut page = String::new();
        write(&mut page, status, NOW, false, true).unwrap();
        let coloured = page.lines().filter(|line| line.contains('\x1b'));
        coloured.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(lines(&status), ["health     \x1b[1;32mgood\x1b[0m"]);
    status.peers[0].state = PeerState::Down;
    let red = lines(&status);
    assert_eq!(red.len(), 2, "{red:?}");
    assert!(red.iter().all(|line| line.contains("\x1b[1;31m")));
    assert!(red[1].starts_with("links "));
}

#[test]
fn pods_line_has_the_fill_of_the_connection_table() {
    let mut status = healthy();
    status.tracked = None;
    assert_eq!(pods(&status), "1 attached, gateway 10.32.0.1, MTU 1450");
    status.tracked = Some(control::TrackedConnections {
        used: 930,
        limit: 1000,
    });
    let expected = "1 attached, gateway 10.32.0.1, MTU 1450, conntrack 93 % full";
    assert_eq!(pods(&status), expected);
    status.overlay.bridge_addresses = vec!["fd12:3456:789a:1:8000::1/64".parse().unwrap()];
    assert_eq!(pods(&status), "1 attached, MTU 1450, conntrack 93 % full");
}
