//! `--masquerade-except` and `--route-table`. `docker/addresses.rs` has them with BIRD.

use std::net::IpAddr;
use std::time::Duration;

use control::{AttachRequest, AttachmentRef, Client};
use hostnet::netns::NetNs;
use ipnet::IpNet;
use lab::layout::Families;
use lab::world::World;
use nix::sys::signal::Signal;
use serde_json::json;
use wire::NextHop;

use crate::cluster::{
    PATIENCE, Stranger, WEFT, cluster, cluster_over, eventually, nft, seen_as, sh, udp,
};
use crate::dual::settle;
use crate::runtime::PodNs;

/// What kube-proxy and many hosts do.
const HOST: &str = "table inet host {
    chain forward { type filter hook forward priority 0; ct state invalid drop; }
    chain nat { type nat hook postrouting priority 100; oifname eth0 masquerade; }
}";

fn address(world: &World, host: u16, family: usize) -> IpAddr {
    world.layout().underlay_addresses(host)[family].addr()
}

/// The excepted networks contain the nodes, and even the range.
fn static_route_reaches_all_pods(datapath: &str) {
    let except = "10.0.0.0/8,fd00::/8,2001:db8::/32";
    let args = [
        "--range=dual",
        "--masquerade-except",
        except,
        "--datapath",
        datapath,
    ];
    let mut world = cluster_over(Families::Dual, (2, 1), 1500, &args);
    let lan = Stranger::join(&world, 100);
    for (family, range) in ["10.32.0.0/12", "fd32::/48"].into_iter().enumerate() {
        sh(
            &lan.netns,
            &format!("ip route add {range} via {}", address(&world, 1, family)),
        );
    }
    world.nodes.iter().for_each(|node| nft(&node.netns, HOST));
    let check = |world: &World| {
        let is_seen = |from: &NetNs, to: &NetNs, address, source| {
            eventually(&format!("{address} sees {source}"), || {
                seen_as(from, to, address) == Some(source)
            });
        };
        for (index, pod) in world.pods.iter().enumerate() {
            let (own, other) = (world.node_of(pod), &world.nodes[1 - index]);
            for (family, of_pod) in pod.addresses().enumerate() {
                let of_lan = address(world, 100, family);
                is_seen(&lan.netns, &pod.netns, of_pod, of_lan);
                is_seen(&pod.netns, &lan.netns, of_lan, of_pod);
                let [own, to] = [own, other].map(|node| address(world, node.layout.number, family));
                is_seen(&pod.netns, &other.netns, to, own);
            }
        }
    };
    check(&world);
    for node in &world.nodes {
        let config = json!({"type": "weft-cni", "socket": node.layout.socket});
        let new = PodNs::new();
        let added = new.call(&node.netns, "ADD", &config, None).expect_json();
        let to: IpNet = added["ips"][0]["address"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        eventually("a new pod is reached", || {
            seen_as(&lan.netns, &new.netns, to.addr()).is_some()
        });
    }
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.start_router_again(0, &[]).unwrap();
    check(&world);

    let [first, second] = [0, 1].map(|index| world.pods[index].address.addr());
    sh(&lan.netns, &format!("ip address add {first}/32 dev eth0"));
    let receiver = udp(&world.pods[1].netns, (second, 9));
    let forged = udp(&lan.netns, (first, 0));
    forged.send_to(b"forged", (second, 9)).unwrap();
    receiver
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    assert!(
        receiver.recv(&mut [0; 8]).is_err(),
        "the LAN sends as a pod"
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn static_route_reaches_all_pods_by_the_kernel() {
    static_route_reaches_all_pods("auto");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn static_route_reaches_all_pods_by_the_router() {
    static_route_reaches_all_pods("userspace");
}

#[test]
#[ignore = "needs root: .ci/run"]
fn static_route_reaches_all_pods_with_direct_routes() {
    static_route_reaches_all_pods("direct");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_without_pods_forwards_without_its_router_until_it_leaves() {
    let args = [
        "--range=dual",
        "--masquerade-except=10.0.0.0/8,fd00::/8,2001:db8::/32",
    ];
    let mut world = cluster_over(Families::Dual, (2, 1), 1500, &args);
    settle(&world, [Some(NextHop::Vxlan); 2]);
    sh(&world.pods[0].netns, "ip link delete eth0");
    let lan = Stranger::join(&world, 100);
    world.end_router(0, Signal::SIGTERM).unwrap();
    for (family, pod) in world.pods[1].addresses().enumerate() {
        let entry = address(&world, 1, family);
        sh(&lan.netns, &format!("ip route add {pod} via {entry}"));
        eventually("the pod is reached", || {
            seen_as(&lan.netns, &world.pods[1].netns, pod).is_some()
        });
    }
    world.start_router_again(0, &[]).unwrap();
    let router = Client::new(&world.nodes[0].layout.socket, PATIENCE);
    eventually("the node leaves", || router.leave().is_ok());
    world.end_router(0, Signal::SIGTERM).unwrap();
    assert_eq!(sh(&world.nodes[0].netns, "ip link show type bridge"), "");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn other_networks_are_still_masqueraded() {
    let world = cluster(1, 1, &["--masquerade-except", "10.99.0.101"]);
    let lan = Stranger::join(&world, 100);
    eventually("the node's address is seen", || {
        seen_as(&world.pods[0].netns, &lan.netns, lan.address.into()) == Some(address(&world, 1, 0))
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn table_follows_blocks_and_fixed_addresses_and_outlives_the_router() {
    let mut world = cluster(2, 1, &["--range=dual", "--route-table=67"]);
    let routes = |world: &World, node: usize, table: u32| {
        let list = format!("ip route show table all | grep 'table {table} ' || :");
        let listed = sh(&world.nodes[node].netns, &list);
        let networks = listed.lines().map(|line| line.split(' ').next().unwrap());
        networks.map(str::to_owned).collect::<Vec<_>>()
    };
    let count = |world: &World, node, table, count: usize| {
        eventually(&format!("{count} routes in table {table}"), || {
            routes(world, node, table).len() == count
        });
    };
    let routers = [0, 1].map(|node| Client::new(&world.nodes[node].layout.socket, PATIENCE));
    let attach = |node: usize, name: &str, address: &str| {
        let attachment = AttachmentRef::new(name, "eth0");
        let request = AttachRequest {
            mac: Some(attachment.mac()),
            container_id: attachment.container_id,
            ifname: attachment.ifname,
            address: address.parse().ok(),
            ..AttachRequest::default()
        };
        routers[node].attach(&request).unwrap();
    };
    for node in [0, 1] {
        count(&world, node, 67, 2);
        let blocks = routes(&world, node, 67);
        for (block, address) in blocks.iter().zip(world.pods[node].addresses()) {
            assert!(block.parse::<IpNet>().unwrap().contains(&address));
        }
        attach(node, "fixed", "10.32.0.50");
        count(&world, node, 67, 4);
        assert!(routes(&world, node, 67).contains(&"fd32::a20:32".to_owned()));
        let fixed = AttachmentRef::new("fixed", "eth0");
        routers[node].detach(&fixed.into()).unwrap();
        count(&world, node, 67, 2);
    }
    (0..200).for_each(|number| attach(1, &format!("c{number}"), ""));
    count(&world, 1, 67, 4);
    attach(1, "fixed", "10.32.0.50");
    count(&world, 1, 67, 6);

    let before = routes(&world, 1, 67);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        world.end_router(1, signal).unwrap();
        world.start_router_again(1, &[]).unwrap();
        eventually("the router is back", || {
            assert_eq!(routes(&world, 1, 67), before);
            world.nodes[1].status().is_ok_and(|now| now.ipam.ready)
        });
        // This route shows that the router has compared the table.
        attach(1, "next", "10.32.0.51");
        eventually("the new route is there", || {
            let now = routes(&world, 1, 67);
            assert!(before.iter().all(|route| now.contains(route)), "{now:?}");
            now.len() == 8
        });
        let next = AttachmentRef::new("next", "eth0");
        routers[1].detach(&next.into()).unwrap();
        count(&world, 1, 67, 6);
    }
    sh(&world.nodes[1].netns, "ip route flush table 67");
    count(&world, 1, 67, 6);
    routers[1].leave().unwrap();
    count(&world, 1, 67, 0);

    for (flag, routes) in [("--route-table=70000", 2), ("--route-table=off", 0)] {
        world.end_router(0, Signal::SIGTERM).unwrap();
        let args = ["--range=dual", flag].map(Into::into).to_vec();
        world.start_router_as(0, WEFT.as_ref(), args).unwrap();
        count(&world, 0, 70_000, routes);
        count(&world, 0, 67, 0);
    }
}
