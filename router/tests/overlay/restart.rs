//! Routers that are killed, stop and come back.

use control::{AttachmentRef, PeerState};
use hostnet::netlink::Netlink;
use lab::layout::IFNAME;
use nix::sys::signal::Signal;

use crate::cluster::{assert_all_reach, cluster, eventually, pings, pings_soon, sh, v4};

/// A stopping router notifies its neighbours, which end its links at once. It removes its
/// interfaces, but the bridge stays while it has pods.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn stopped_router_loses_its_links() {
    let mut world = cluster(3, 1, &[]);
    assert_all_reach(&world);
    // Only neighbours are told of a stop, and links can work before the routers are neighbours.
    eventually("the others are its neighbours", || {
        let peers = world.nodes[2].status().unwrap().peers;
        peers
            .iter()
            .filter(|peer| peer.control_hops == Some(1))
            .count()
            == 2
    });
    world.end_router(2, Signal::SIGTERM).unwrap();
    let left = &world.nodes[2];
    eventually("the others list it without a link", || {
        world.nodes[..2].iter().all(|node| {
            let status = node.status().unwrap();
            let up = status
                .peers
                .iter()
                .filter(|peer| peer.state == PeerState::Up)
                .count();
            let mut closed = status.peers.iter().filter(|peer| !peer.state.is_open());
            up == 1 && closed.any(|peer| peer.name == left.layout.name && peer.ways.is_empty())
        })
    });
    let mut netlink = Netlink::open_in(&left.netns).unwrap();
    assert!(
        netlink.link("weft-tap").unwrap().is_none(),
        "the TAP is left"
    );
    assert!(
        netlink.link("weft").unwrap().is_some(),
        "a pod hangs on the bridge"
    );
    assert!(pings(&world.pods[0].netns, v4(&world.pods[1]), 56));
}

/// The router cannot restore a deleted TAP. It reports that and ends, to be restarted.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn router_ends_if_its_tap_is_deleted() {
    let mut world = cluster(1, 1, &[]);
    let node = &world.nodes[0];
    let mut netlink = Netlink::open_in(&node.netns).unwrap();
    let tap = netlink.link("weft-tap").unwrap().unwrap();
    netlink.delete_link(tap.index).unwrap();
    eventually("the router has ended", || world.nodes[0].status().is_err());
    eventually("the log has the reason", || {
        let log = std::fs::read_to_string(&world.nodes[0].layout.log).unwrap();
        log.contains("TAP deleted")
    });
    world.end_router(0, Signal::SIGKILL).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("it is back", || {
        world.nodes[0].status().is_ok_and(|s| s.ipam.ready)
    });
}

/// Another program changes the machine while the router runs. The status never says that all is
/// well while packets get lost for good.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn interfaces_return_while_the_router_runs() {
    let world = cluster(1, 2, &[]);
    let (node, pod) = (&world.nodes[0].netns, &world.pods[0]);
    let port = AttachmentRef::new(&pod.layout.container_id, IFNAME).host_veth();
    let reaches = || pings_soon(node, v4(pod), 56) && pings_soon(&world.pods[1].netns, v4(pod), 56);
    eventually("the pod is reached", reaches);
    let address = v4(pod);
    let block = ipnet::Ipv4Net::new_assert(address, 24).trunc();
    for change in [
        "ip route flush dev weft",
        &format!("ip route add blackhole {address}/32"),
        &format!("ip route add unreachable {block}"),
        &format!("ip neigh replace {address} lladdr 02:00:00:00:00:09 nud permanent dev weft"),
        &format!("ip link set {port} nomaster"),
        "ip link add vpn type bridge && ip link set vpn up &&
            ip route add 10.0.0.0/8 dev vpn table 52 && ip rule add priority 5270 lookup 52",
    ] {
        // The router may be quicker than the first packet.
        world.signal_router(0, Signal::SIGSTOP).unwrap();
        sh(node, change);
        let reached = reaches();
        world.signal_router(0, Signal::SIGCONT).unwrap();
        assert!(!reached, "{change} changes nothing");
        eventually(change, reaches);
        eventually("nothing is reported any more", || {
            world.nodes[0].status().unwrap().conditions.is_empty()
        });
    }
}

/// `weft ps` shows the pod's MAC address, also after a restart.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn i7_mac_addresses_of_pods_survive_a_restart() {
    let mut world = cluster(1, 2, &[]);
    world.end_router(0, Signal::SIGKILL).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("the router answers", || world.nodes[0].status().is_ok());
    let allocations = world.nodes[0].status().unwrap().ipam.allocations;
    for pod in &world.pods {
        let held = allocations
            .iter()
            .find(|held| held.container_id == pod.layout.container_id);
        assert_eq!(held.unwrap().mac, Some(pod.mac));
    }
}
