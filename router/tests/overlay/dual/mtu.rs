//! A packet of the pod's MTU arrives, without the help of ICMP errors.

use control::{AttachRequest, Client};
use hostnet::NetNs;

use super::*;
use crate::cluster::{PATIENCE, nft, supervised, udp};

const SERVICES: [&str; 2] = ["198.18.0.5", "2001:db8:5::5"];

/// Gives the last pod a Service on the first node, which masquerades. Pods ignore path MTUs.
fn add_service(world: &World) {
    let server: Vec<_> = world.pods.last().unwrap().addresses().collect();
    let rules = format!(
        "add table inet proxy
         add chain inet proxy in {{ type nat hook prerouting priority -100; }}
         add chain inet proxy out {{ type nat hook postrouting priority 100; }}
         add rule inet proxy in ip daddr {} meta mark set 0x4000 dnat ip to {}
         add rule inet proxy in ip6 daddr {} meta mark set 0x4000 dnat ip6 to {}
         add rule inet proxy out ct status dnat masquerade",
        SERVICES[0], server[0], SERVICES[1], server[1]
    );
    nft(&world.nodes[0].netns, &rules);
    for pod in &world.pods {
        nft(
            &pod.netns,
            "add table inet deaf
             add chain inet deaf in { type filter hook input priority 0; }
             add rule inet deaf in icmp type destination-unreachable drop
             add rule inet deaf in icmpv6 type packet-too-big drop",
        );
    }
}

/// Each size passes at the first attempt, between the first pod and all others and the Service.
fn assert_every_size_arrives(world: &World) {
    let (client, others) = world.pods.split_first().unwrap();
    let pods = others
        .iter()
        .flat_map(|pod| pod.addresses().map(move |at| (pod, at, at)));
    let last = others.last().unwrap();
    let services = last.addresses().zip(SERVICES);
    let services = services.map(|(own, service)| (last, own, service.parse().unwrap()));
    for (server, own, called) in pods.chain(services) {
        assert!(pings(&client.netns, called, 56), "{called}");
        let source = client.addresses().nth(own.is_ipv6().into()).unwrap();
        let (near, far) = (
            udp(&client.netns, (source, 0)),
            udp(&server.netns, (own, 0)),
        );
        let port = far.local_addr().unwrap().port();
        let mut buffer = [0; 5000];
        for len in (1200..1500).chain([4000]) {
            let lost = |error| panic!("{len} bytes with {called}: {error}\n{}", world.log_tails());
            near.send_to(&buffer[..len], (called, port)).unwrap();
            let (received, sender) = far.recv_from(&mut buffer).unwrap_or_else(lost);
            far.send_to(&buffer[..received], sender).unwrap();
            assert_eq!(near.recv_from(&mut buffer).unwrap_or_else(lost).0, len);
        }
        assert_streams(&client.netns, &server.netns, own, MB);
    }
}

fn address_of(world: &World, node: usize) -> IpAddr {
    let listed = sh(
        &world.nodes[node].netns,
        "ip -brief address show eth0 scope global",
    );
    let address = listed.split_whitespace().nth(2).unwrap();
    address.parse::<IpNet>().unwrap().addr()
}

fn condition(world: &World, node: usize, name: &str) -> Option<String> {
    let mut all = world.nodes[node].status().ok()?.conditions.into_iter();
    Some(all.find(|one| one.name == name)?.message)
}

fn until_links_have(world: &World, mtu: u16) {
    eventually(&format!("the links carry {mtu} bytes"), || {
        world.nodes.iter().all(|node| {
            let peers = node.status().map_or(Vec::new(), |status| status.peers);
            peers
                .iter()
                .any(|peer| peer.state.is_open() && peer.mtu == mtu)
        })
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn the_kernel_path_ignores_a_cached_path_mtu() {
    for (underlay, family, at) in [(Families::Ipv4, "ip", 0), (Families::Ipv6, "ip6", 1)] {
        let world = cluster_over(underlay, (2, 1), 1500, &DUAL);
        settle(&world, [VXLAN; 2]);
        add_service(&world);
        let pod = world.pods[1].addresses().nth(at).unwrap();
        let host_port = format!(
            "add table {family} port
             add chain {family} port in {{ type nat hook prerouting priority -100; }}
             add rule {family} port in udp dport 5000 dnat to {pod}"
        );
        nft(&world.nodes[1].netns, &host_port);
        let [own, peer] = [0, 1].map(|node| address_of(&world, node));
        let node = &world.nodes[0].netns;
        eventually("the node has cached a path MTU", || {
            udp(node, (own, 0))
                .send_to(&[0; 1450], (peer, 5000))
                .unwrap();
            sh(node, &format!("ip route get {peer}")).contains("mtu 14")
        });
        assert_every_size_arrives(&world);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn old_and_new_pods_work_after_encryption_is_turned_on() {
    let password = Password::new("one of a test");
    let mut world = cluster_over(Families::Ipv4, (2, 2), 1500, &DUAL);
    add_service(&world);
    for node in 0..2 {
        world.end_router(node, Signal::SIGTERM).unwrap();
        world.start_router_again(node, &password.args()).unwrap();
    }
    until_links_have(&world, 1414);
    assert_every_size_arrives(&world);
    let new = NewPod::attach(&world, 0);
    for address in new.addresses() {
        assert!(pings(&world.pods[0].netns, address, 4000));
        assert!(pings(&world.nodes[0].netns, address, 4000));
    }
    assert_eq!(condition(&world, 0, "mtu_too_large"), None);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_narrow_network_carries_every_size_and_is_reported() {
    let world = cluster_over(Families::Ipv4, (2, 1), 1500, &DUAL);
    add_service(&world);
    let underlay = NetNs::open(&NetNs::path(&world.layout().underlay_netns())).unwrap();
    sh(
        &underlay,
        "ip link set node1 mtu 1400 && ip link set node2 mtu 1400",
    );
    eventually("the network is named", || {
        let [from, to] = [&world.pods[0], &world.pods[1]];
        let told = condition(&world, 0, "path_mtu").unwrap_or_default();
        pings(&from.netns, to.address.addr(), 56) && told.contains("WEFT_MTU=1350")
    });
    until_links_have(&world, 1350);
    settle(&world, [None; 2]);
    assert_every_size_arrives(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_lower_setting_names_the_old_pods_until_they_end() {
    let mut world = cluster_over(Families::Ipv4, (2, 0), 1500, &DUAL);
    let old = [0, 0, 1].map(|node| NewPod::attach(&world, node));
    let lower = ["--mtu", "1300"];
    restart(&mut world, 0, &lower);
    eventually("the pods and the peer are named", || {
        condition(&world, 0, "pod_mtu").is_some_and(|told| told.contains("(2 in all)"))
            && condition(&world, 1, "mtu_mismatch").is_some_and(|told| told.contains("MTU=1300"))
    });
    for address in old.iter().flat_map(NewPod::addresses) {
        assert!(pings(&old[0].ns.netns, address, 4000), "{address}");
    }
    restart(&mut world, 1, &lower);
    old.iter().for_each(|pod| pod.call(&world, "DEL"));
    settle(&world, [VXLAN; 2]);
    eventually("the bridge has the new MTU", || {
        let node = &world.nodes[0];
        !sh(&node.netns, "ip link").contains("mtu 1450")
            && node.status().unwrap().conditions.is_empty()
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_node_without_pods_takes_the_mtu_of_the_route_to_a_new_peer() {
    let mut world = supervised(2, &[]);
    sh(&world.pods[0].netns, "ip link delete eth0");
    let first = &world.nodes[0];
    let state = first.layout.state_dir.clone();
    let peer = address_of(&world, 1);
    sh(
        &first.netns,
        &format!("ip route add {peer} dev eth0 mtu 1280"),
    );
    for is_remembered in [false, true] {
        world.end_router(0, Signal::SIGTERM).unwrap();
        let _ = std::fs::remove_file(state.join("peers.json"));
        if is_remembered {
            world.end_router(1, Signal::SIGTERM).unwrap();
        } else {
            let _ = std::fs::remove_file(state.join("links.json"));
        }
        world.start_router_again(0, &[]).unwrap();
        eventually("pods get an MTU that fits", || {
            let status = world.nodes[0].status();
            status.is_ok_and(|status| status.overlay.mtu == 1230)
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_pod_that_waits_for_a_late_route_gets_its_mtu() {
    let mut world = supervised(2, &[]);
    sh(&world.pods[1].netns, "ip link delete eth0");
    world.end_router(1, Signal::SIGTERM).unwrap();
    let (peer, state) = (address_of(&world, 0), &world.nodes[1].layout.state_dir);
    std::fs::remove_dir_all(state).unwrap();
    std::fs::create_dir(state).unwrap();
    sh(
        &world.nodes[1].netns,
        &format!("ip route add unreachable {peer}"),
    );
    world.start_router_again(1, &[]).unwrap();
    let node = &world.nodes[1];
    eventually("it has the MTU of the interface", || {
        node.status().is_ok_and(|status| status.overlay.mtu == 1450)
    });

    sh(
        &node.netns,
        &format!("ip route replace {peer} dev eth0 mtu 1280"),
    );
    let client = Client::new(&node.layout.socket, PATIENCE);
    let request = AttachRequest {
        container_id: "first".to_owned(),
        ifname: "eth0".to_owned(),
        ..AttachRequest::default()
    };
    let mut mtu = None;
    eventually("the pod is attached", || {
        mtu = client.attach(&request).ok().map(|attached| attached.mtu);
        mtu.is_some()
    });
    assert_eq!(mtu, Some(1230), "{}", world.log_tails());
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_higher_setting_names_the_old_pods_until_they_end() {
    let mut world = cluster_over(Families::Ipv4, (1, 0), 1500, &DUAL);
    restart(&mut world, 0, &["--mtu", "1300"]);
    let old = NewPod::attach(&world, 0);
    restart(&mut world, 0, &["--mtu", "1400"]);
    let _new = NewPod::attach(&world, 0);
    eventually("the old pod is named", || {
        condition(&world, 0, "pod_mtu").is_some_and(|told| told.contains("(1 in all)"))
    });
    old.call(&world, "DEL");
    eventually("it is over", || condition(&world, 0, "pod_mtu").is_none());
}
