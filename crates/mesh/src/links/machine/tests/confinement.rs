//! A private network stalls beside a public one.

use wire::Protection;

use super::*;
use crate::links::{Gone, LinkChange, PeerUpdate};

/// Two to four nodes, of which the second has lost the private network.
fn stalled(seed: u64, is_allowed: impl Fn(usize) -> bool) -> Net {
    let mut net = Net::with(
        2 + usize::try_from(seed / 3 % 3).unwrap(),
        seed,
        |node, config| {
            protect(config, seed);
            config.public_failover = is_allowed(node);
        },
    );
    net.public_network();
    // Either network may answer first.
    net.all(|rule| rule.jitter = MS(20));
    net.join();
    net.flow(0, 1);
    net.run(S(20) + MS(seed * 77));
    net.broken.insert([10, 0, 0, 2].into());
    net.run(S(30));
    net
}

/// Whether a node has ever had an unencrypted link to a public address.
fn has_exposed(net: &Net, node: usize) -> bool {
    net.nodes[node].changes.iter().any(|(_, change)| {
        matches!(change, LinkChange::Up { link, .. }
            if link.endpoint.to_string().starts_with("198.") && link.protection.allows_clear(link.endpoint.ip()))
    })
}

#[test]
fn unencrypted_frames_stay_in_the_private_network() {
    for seed in seeds(27) {
        let mut net = stalled(seed, |_| false);
        // A reboot, after which the VPN is late.
        let (id, why) = (net.nodes[1].id, Gone::Left);
        net.update_peer(0, PeerUpdate::Gone { id, why });
        net.restart(1, |_| ());
        net.run(S(30));
        assert!(
            !has_exposed(&net, 0) && !has_exposed(&net, 1),
            "seed {seed}"
        );
        let protection = net.nodes[0]
            .table
            .get(&id)
            .map(|(link, ..)| link.protection);
        assert_eq!(
            protection,
            (seed % 3 > 0).then_some(Protection::Sealed),
            "seed {seed}"
        );
        let reason = net.nodes[0]
            .links
            .view(id, net.now)
            .unwrap()
            .reason
            .unwrap();
        assert_eq!(
            reason.contains("--public-failover"),
            seed % 3 != 1,
            "seed {seed}: {reason}"
        );

        net.broken.clear();
        if seed % 3 != 1 {
            net.nodes[1].facts.interfaces.reverse();
            net.join();
        }
        net.until(S(10), Net::is_whole).unwrap();
        net.until(S(20), |net| net.path(0, 1).contains("direct 10.0.0.2"))
            .unwrap();
    }
}

#[test]
fn the_setting_allows_the_public_network_if_both_nodes_have_it() {
    for seed in [0, 2] {
        let net = stalled(seed, |_| true);
        assert_eq!(net.path(0, 1), "vxlan direct 198.51.100.2:6784 1 1450");
        let net = stalled(seed, |node| node == 0);
        assert!(!net.path(0, 1).starts_with("vxlan"), "{}", net.path(0, 1));
    }
}

#[test]
fn a_private_address_that_has_never_answered_confines_nothing() {
    let mut net = Net::new(2, 1);
    net.public_network();
    net.broken.insert([10, 0, 0, 2].into());
    net.join();
    net.until(S(3), Net::is_whole).unwrap();
}

#[test]
fn a_tunnel_is_private_whatever_its_addresses() {
    for prefix in [24, 32] {
        let ip = |node| std::net::IpAddr::from([25, 0, 0, 1 + u8::try_from(node).unwrap()]);
        let mut net = Net::with(2, 1, |node, config| {
            config.tunnels = vec![ipnet::IpNet::new(ip(node), prefix).unwrap()];
        });
        (0..2).for_each(|node| net.renumber(node, ip(node)));
        net.public_network();
        net.join();
        net.flow(0, 1);
        net.run(S(20));
        assert!(net.is_whole());
        net.broken.insert(ip(1));
        net.run(S(30));
        assert!(!has_exposed(&net, 0), "/{prefix}");
    }
}

#[test]
fn a_link_stays_private_when_both_routers_restart_during_the_stall() {
    let mut net = stalled(0, |_| false);
    for (node, other) in [(0, 1), (1, 0)] {
        let last = (net.nodes[other].id, net.nodes[other].seen_at());
        net.restart(node, |config| config.last_addresses = [last].into());
    }
    net.run(S(30));
    assert!(!has_exposed(&net, 0) && !has_exposed(&net, 1));
}
