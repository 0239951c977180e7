//! Pods with both families: their paths, difficult hosts, and the change from one family to two.

mod mtu;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use control::{NextHop, Status};
use hostnet::netlink::Netlink;
use ipnet::IpNet;
use lab::layout::{Families, IFNAME};
use lab::world::World;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wire::Mac;

use crate::cluster::{
    Stranger, assert_all_reach, cluster, cluster_over, counter, eventually, packets, pings,
    pings_soon, sh,
};
use crate::encrypted::Password;
use crate::families::{machine, seen_as};
use crate::forbidden::Forbidden;
use crate::multicast::wait_for_groups;
use crate::network_policy::{Policies, await_rules, connect, echo};
use crate::runtime::{Call, PodNs};
use crate::stream::{MB, assert_streams};
use crate::weft_test;

const DUAL: [&str; 2] = ["--range", "dual"];
const DIRECT: Option<NextHop> = Some(NextHop::Direct);
const VXLAN: Option<NextHop> = Some(NextHop::Vxlan);

/// A pod that is attached after the cluster was built.
struct NewPod {
    ns: PodNs,
    node: usize,
    result: Value,
}

impl NewPod {
    fn attach(world: &World, node: usize) -> Self {
        Self::attach_as(PodNs::new(), world, node)
    }

    fn attach_as(ns: PodNs, world: &World, node: usize) -> Self {
        let config = config(world, node);
        let added = ns.call(&world.nodes[node].netns, "ADD", &config, None);
        let result = added.expect_json();
        Self { ns, node, result }
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let ips = self.result["ips"].as_array().unwrap().iter();
        let nets = ips.map(|ip| ip["address"].as_str().unwrap().parse::<IpNet>().unwrap());
        nets.map(|net| net.addr()).collect()
    }

    fn call(&self, world: &World, verb: &str) {
        let (node, config) = (&world.nodes[self.node].netns, config(world, self.node));
        let called = self.ns.call(node, verb, &config, Some(&self.result));
        called.expect_ok();
    }

    fn reaches(&self, addresses: impl IntoIterator<Item = IpAddr>) -> bool {
        let mut addresses = addresses.into_iter();
        addresses.all(|address| pings(&self.ns.netns, address, 56))
    }
}

fn config(world: &World, node: usize) -> Value {
    json!({ "type": "weft-cni", "socket": world.nodes[node].layout.socket })
}

fn restart(world: &mut World, node: usize, args: &[&str]) {
    world.end_router(node, Signal::SIGTERM).unwrap();
    world.start_router_again(node, args).unwrap();
    eventually("the router is back", || {
        let is_linked = |status: &Status| status.peers.iter().all(|peer| peer.state.is_open());
        let status = world.nodes[node].status();
        status.is_ok_and(|status| status.ipam.ready && is_linked(&status))
    });
}

/// Waits until both nodes send IPv4 and IPv6 to these next hops.
pub(crate) fn settle(world: &World, hops: [Option<NextHop>; 2]) {
    eventually(&format!("the next hops are {hops:?}"), || {
        world.nodes.iter().all(|node| {
            let peer = node.status().unwrap().peers.remove(0);
            [peer.kernel, peer.kernel_ipv6].map(|path| Some(path?.next_hop)) == hops.map(Some)
        })
    });
}

/// Full-size pings and a stream pass between the first two pods, in both families.
fn assert_carries(world: &World, mtu: usize) {
    let [from, to] = [&world.pods[0], &world.pods[1]];
    for node in &world.nodes {
        assert_eq!(usize::from(node.status().unwrap().overlay.mtu), mtu);
    }
    for (address, headers) in to.addresses().zip([28, 48]) {
        // The last one is fragmented by the pod.
        for payload in [56, mtu - headers, 3000] {
            let is_answered = pings(&from.netns, address, payload);
            assert!(
                is_answered,
                "{payload} bytes to {address}\n{}",
                world.log_tails()
            );
        }
        assert_streams(&from.netns, &to.netns, address, MB);
    }
}

fn all_paths_carry_both_families(underlay: Families, best: [Option<NextHop>; 2], mtu: usize) {
    for (path, hops) in [
        ("direct", best),
        ("auto", [VXLAN; 2]),
        ("userspace", [None; 2]),
    ] {
        let args = [DUAL, ["--datapath", path]].concat();
        let world = cluster_over(underlay, (2, 1), 1500, &args);
        settle(&world, hops);
        assert_carries(&world, mtu);
        if hops[0].is_some() {
            settle(&world, hops);
            assert_all_reach(&world);
            let signal =
                |signal| (0..2).for_each(|node| world.signal_router(node, signal).unwrap());
            signal(Signal::SIGSTOP);
            let mut addresses = world.pods[1].addresses();
            let reached = addresses.all(|address| pings(&world.pods[0].netns, address, 56));
            signal(Signal::SIGCONT);
            assert!(reached, "--datapath {path} needs the routers");
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn underlay_of_ipv4() {
    all_paths_carry_both_families(Families::Ipv4, [DIRECT, VXLAN], 1450);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn underlay_of_ipv6() {
    all_paths_carry_both_families(Families::Ipv6, [DIRECT; 2], 1430);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn underlay_of_both() {
    all_paths_carry_both_families(Families::Dual, [DIRECT; 2], 1430);
}

/// As with Tailscale. Each link has to carry IPv6 packets of 1280 bytes.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn underlay_with_an_mtu_of_1280() {
    let password = Password::new("one of a test");
    let encrypted = password.args();
    for (underlay, args) in [
        (Families::Ipv4, ["--datapath", "userspace"]),
        (Families::Ipv6, encrypted),
        (Families::Ipv4, ["--datapath", "vxlan"]),
    ] {
        let world = cluster_over(underlay, (2, 1), 1280, &[DUAL, args].concat());
        // Only the router can split frames for a narrow link.
        settle(&world, [None; 2]);
        assert_carries(&world, 1280);
        let tested = weft_test::run(&world.nodes[0], &[]);
        assert!(tested.status.success(), "{args:?}: {tested:?}");
        assert_eq!(world.nodes[0].status().unwrap().conditions, []);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_narrow_node_becomes_dual_and_returns() {
    let mut world = cluster_over(Families::Ipv4, (1, 0), 1280, &[]);
    let conditions = |world: &World| {
        let conditions = world.nodes[0].status().unwrap().conditions.into_iter();
        conditions.map(|one| one.name).collect::<Vec<_>>()
    };
    let old = NewPod::attach(&world, 0);
    restart(&mut world, 0, &DUAL);
    eventually("the pod is named", || conditions(&world) == ["ipv6_mtu"]);
    old.call(&world, "DEL");
    let dual = NewPod::attach(&world, 0);
    eventually("all pods fit", || conditions(&world).is_empty());

    restart(&mut world, 0, &[]);
    let last = NewPod::attach(&world, 0);
    dual.call(&world, "DEL");
    restart(&mut world, 0, &[]);
    assert!(NewPod::attach(&world, 0).reaches(last.addresses()));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_with_a_policy_pass_a_narrow_link() {
    let policies = Policies::new();
    let from_pods = "{podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}";
    policies.apply("pods", from_pods);
    let args = [
        DUAL,
        policies.args(),
        ["--datapath", "userspace"],
        ["--mtu", "1450"],
    ]
    .concat();
    let world = cluster_over(Families::Ipv4, (2, 1), 1400, &args);
    let [from, to] = [&world.pods[0], &world.pods[1]];
    eventually("the policy applies", || {
        sh(&world.nodes[0].netns, "nft list tables").contains("weft_policy")
    });
    let six = to.addresses().nth(1).unwrap();
    eventually("the fragments arrive", || pings(&from.netns, six, 1400));
    assert!(counter(&world.nodes[0].status().unwrap(), "too_big_reports") > 0);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn ipv6_may_be_disabled_on_the_node_and_in_the_pod() {
    let disable = "echo 1 | tee /proc/sys/net/ipv6/conf/all/disable_ipv6";
    let mut world = cluster(2, 0, &[]);
    for node in 0..2 {
        sh(&world.nodes[node].netns, disable);
        restart(&mut world, node, &DUAL);
    }
    let [one, two] = [0, 1].map(|node| {
        let ns = PodNs::new();
        sh(&ns.netns, disable);
        NewPod::attach_as(ns, &world, node)
    });
    assert_eq!(two.addresses().len(), 2);
    settle(&world, [VXLAN; 2]);
    assert!(one.reaches(two.addresses()));
    // The machine's settings are loaded again.
    sh(&world.nodes[0].netns, disable);
    eventually("the node reaches the other one's pod", || {
        pings(&world.nodes[0].netns, two.addresses()[1], 56)
    });
    assert!(one.reaches(two.addresses()));
}

/// The address of a gratuitous ARP request or of a neighbour advertisement.
fn announced(frame: &[u8]) -> Option<IpAddr> {
    match frame[12..14] {
        [0x08, 0x06] if frame[28..32] == frame[38..42] => {
            <[u8; 4]>::try_from(&frame[28..32]).ok().map(Into::into)
        }
        [0x86, 0xdd] if (frame[20], frame[54]) == (58, 136) => {
            <[u8; 16]>::try_from(&frame[62..78]).ok().map(Into::into)
        }
        _ => None,
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_start_floods_only_announcements_and_discovery_nothing() {
    let world = cluster(3, 1, &[&DUAL[..], &["--datapath", "userspace"]].concat());
    wait_for_groups(&world.pods);
    let mut bystander = packets(&world.pods[2].netns, IFNAME);
    let began = Instant::now();
    let pod = NewPod::attach(&world, 0);
    let mac: Mac = serde_json::from_value(pod.result["interfaces"][1]["mac"].clone()).unwrap();
    let mut flooded = |seconds| {
        let (end, mut frames) = (Instant::now() + Duration::from_secs(seconds), Vec::new());
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            let frame = bystander.recv(left).unwrap().map(|packet| packet.bytes);
            let own = frame.filter(|frame| wire::ethernet::src(frame) == Some(mac));
            frames.extend(own.map(<[u8]>::to_vec));
        }
        frames
    };
    let mut frames = flooded(4);
    eventually("the addresses are announced", || {
        frames.extend(flooded(1));
        let is_announced = |address| frames.iter().any(|frame| announced(frame) == Some(address));
        pod.addresses().into_iter().all(is_announced)
    });
    let addresses = frames.iter().map(|frame| announced(frame));
    let addresses: Option<BTreeSet<_>> = addresses.collect();
    let mut addresses = addresses.unwrap_or_else(|| panic!("{frames:02x?}"));
    addresses.remove(&mac.ipv6_link_local().into());
    assert_eq!(Vec::from_iter(addresses), pod.addresses());
    // The kernel announces the addresses again if it notices the interface's carrier late. The
    // router repeats two of them, at most once a second.
    let most = 3 * 3 + 2 * (began.elapsed().as_secs() + 1);
    assert!(frames.len() as u64 <= most, "{frames:02x?}");

    // The other pod's link-local address is found by its MAC address, which is known by then.
    let other = &world.pods[1];
    assert!(pod.reaches(other.addresses()));
    let link_local = other.mac.ipv6_link_local();
    sh(&pod.ns.netns, "ip -6 neigh flush dev eth0");
    assert!(pod.reaches([link_local.into()]));
    let frames = flooded(1);
    assert!(
        frames.iter().all(|frame| announced(frame).is_some()),
        "{frames:02x?}"
    );
    assert!(counter(&world.nodes[0].status().unwrap(), "asked_owner") >= 3);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn addresses_of_either_family_select_the_pair() {
    let world = cluster(1, 0, &DUAL);
    let add = |ips: Value| {
        let (pod, mut config) = (PodNs::new(), config(&world, 0));
        config["runtimeConfig"] = json!({ "ips": ips });
        pod.call(&world.nodes[0].netns, "ADD", &config, None)
    };
    let result = add(json!(["fd32::10.32.0.9/108"])).expect_json();
    let ips = [0, 1].map(|place| &result["ips"][place]["address"]);
    assert_eq!(ips, ["10.32.0.9/12", "fd32::a20:9/108"]);
    add(json!(["10.32.0.10", "fd32::a20:a"])).expect_ok();
    let refused = add(json!(["10.32.0.11", "fd32::a20:c"]));
    assert!(refused.code().is_some() && refused.words().contains("fd32::a20:b"));
}

/// A pod gets both addresses or neither.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_pod_that_cannot_have_ipv6_gets_nothing() {
    let world = cluster(1, 0, &DUAL);
    let (pod, mut config) = (PodNs::new(), config(&world, 0));
    (config["mtu"], config["cniVersion"], config["name"]) =
        (json!(1200), json!("1.0.0"), json!("weft"));
    let (verb, container_id) = ("ADD", &pod.name);
    let call = Call {
        verb,
        container_id,
        config,
    };
    let refused = pod.execute(&world.nodes[0].netns, &call);
    refused.expect_error(7, "IPv6 needs at least 1280");
    assert_eq!(world.nodes[0].status().unwrap().node.pods, 0);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_running_cluster_becomes_dual_and_returns() {
    let policies = Policies::new();
    let mut world = cluster_over(Families::Dual, (2, 0), 1500, &policies.args());
    let stranger = Stranger::join(&world, 100);
    let old = [0, 1].map(|node| NewPod::attach(&world, node));
    restart(&mut world, 0, &DUAL);
    let first = NewPod::attach(&world, 0);
    assert_eq!(first.addresses().len(), 2);
    assert!(old.iter().all(|pod| first.reaches(pod.addresses())));
    restart(&mut world, 1, &DUAL);
    let second = NewPod::attach(&world, 1);
    settle(&world, [VXLAN; 2]);
    assert!(first.reaches(second.addresses()));
    old.iter().for_each(|pod| pod.call(&world, "CHECK"));
    // The bridge's pods keep one MTU.
    assert_eq!(world.nodes[0].status().unwrap().overlay.mtu, 1450);

    // Pods keep IPv6 for as long as they run.
    (0..2).for_each(|node| restart(&mut world, node, &[]));
    let last = NewPod::attach(&world, 0);
    assert_eq!(last.result["routes"].as_array().unwrap().len(), 1);
    assert!(second.reaches([first.addresses(), last.addresses()].concat()));
    first.call(&world, "CHECK");
    let six = second.addresses()[1];
    let outside = (machine(&world, 100, six), 80);
    let seen = seen_as(&first.ns.netns, outside, &stranger.netns);
    assert_eq!(seen, machine(&world, 1, six));
    echo(&second.ns.netns);
    eventually("it is open", || connect(&first.ns.netns, six).is_some());
    policies.apply_in("default", "closed", "{podSelector: {}, ingress: []}");
    await_rules(&world.nodes[1].netns);
    let leaks = Forbidden::sources(&second.ns.netns, first.addresses());
    assert!(connect(&first.ns.netns, six).is_none());
    leaks.assert_none();
    policies.delete("closed");

    first.call(&world, "DEL");
    restart(&mut world, 0, &[]);
    let look =
        "nft list ruleset; ip -6 address; ip -6 route; cat /proc/sys/net/ipv6/conf/all/forwarding";
    eventually("nothing is left of IPv6", || {
        let left = sh(&world.nodes[0].netns, look);
        // The other node's pod is still announced.
        let mut lines = left.lines().filter(|line| !line.contains(&six.to_string()));
        left.ends_with("\n0\n") && !lines.any(|line| line.contains("fd32:") && line.contains("/1"))
    });
    eventually("the old pods go on", || old[0].reaches(old[1].addresses()));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn another_ipv6_range_is_reported() {
    let mut world = cluster(2, 0, &[]);
    let told = |world: &World, node: usize, text: &str| {
        let conditions = world.nodes[node].status().unwrap().conditions;
        let mut conditions = conditions.iter();
        conditions.any(|one| one.name == "ipv6_range" && one.message.contains(text))
    };
    restart(&mut world, 0, &DUAL);
    restart(&mut world, 1, &["--range", "10.32.0.0/12,fd33::/48"]);
    eventually("both nodes name the other", || {
        told(&world, 0, "node2 has the address fd33:") && told(&world, 1, "node1")
    });
    let pod = NewPod::attach(&world, 1);
    restart(&mut world, 1, &DUAL);
    eventually("the pod is named", || told(&world, 1, "recreate them"));
    pod.call(&world, "DEL");
    eventually("all is well", || (0..2).all(|node| !told(&world, node, "")));
}

/// Other programs often damage one family only.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn damage_to_ipv6_alone_is_mended_or_reported() {
    let world = cluster(1, 2, &DUAL);
    let node = &world.nodes[0];
    let [_, gateway] = node.status().unwrap().overlay.bridge_addresses[..] else {
        panic!("the bridge has not two addresses");
    };
    let six = world.pods[1].addresses().nth(1).unwrap();
    for change in [
        "ip link set weft down && ip link set weft up",
        "ip -6 address flush dev weft",
        "ip -6 route flush dev weft",
        "ip6tables -P FORWARD DROP",
    ] {
        sh(&node.netns, change);
        eventually(change, || {
            let mut netlink = Netlink::open_in(&node.netns).unwrap();
            let bridge = netlink.link("weft").unwrap().unwrap().index;
            netlink.addresses(bridge).unwrap().contains(&gateway)
                && pings(&node.netns, six, 56)
                && pings(&world.pods[0].netns, six, 56)
        });
    }
    let firewall = "nft 'table ip6 firewall { chain output { type filter hook output priority 0; \
                    oifname weft tcp dport 7 drop; }; }'";
    sh(&node.netns, firewall);
    eventually("the status names the family and the firewall", || {
        let conditions = node.status().unwrap().conditions;
        let mut messages = conditions.iter().map(|one| &one.message);
        messages.any(|text| text.starts_with("over IPv6") && text.contains("firewall"))
    });
    sh(&node.netns, "nft delete table ip6 firewall");
    eventually("all is well", || {
        node.status().unwrap().conditions.is_empty()
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_cannot_take_the_ipv6_addresses_of_others() {
    let world = cluster(1, 3, &[&DUAL[..], &["--spoof-guard", "on"]].concat());
    let [thief, owner, client] = [0, 1, 2].map(|number| &world.pods[number]);
    let IpAddr::V6(global) = owner.addresses().nth(1).unwrap() else {
        panic!("{owner:?}");
    };
    let stolen: [Ipv6Addr; 2] = [global, owner.mac.ipv6_link_local()];
    sh(&owner.netns, "ip link set eth0 down");
    let dropped = || {
        counter(
            &world.nodes[0].status().unwrap(),
            "drop_pod_spoofed_address",
        )
    };
    for address in stolen {
        let leaks = Forbidden::matching(&client.netns, [format!("ip6 saddr {address}")]);
        let before = dropped();
        sh(
            &thief.netns,
            &format!("ip address add {address}/128 dev eth0"),
        );
        assert!(!pings_soon(&client.netns, address, 56), "{address}");
        eventually("the guard has dropped the answer", || dropped() > before);
        leaks.assert_none();
    }
}

/// The client has missed that the addresses have another MAC address, and would not ask for an hour.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_returning_link_corrects_the_neighbours_of_pods() {
    let mut world = cluster_over(Families::Ipv4, (2, 1), 1500, &DUAL);
    world.end_router(0, Signal::SIGTERM).unwrap();
    let addresses = Vec::from_iter(world.pods[1].addresses());
    for (address, family) in addresses.iter().zip(["ipv4", "ipv6"]) {
        let script = format!(
            "echo 3600 >/proc/sys/net/{family}/neigh/eth0/delay_first_probe_time
             ip neighbour replace {address} dev eth0 lladdr 2:0:0:0:0:9 nud stale"
        );
        sh(&world.pods[0].netns, &script);
    }
    world.start_router_again(0, &[]).unwrap();
    for address in addresses {
        assert!(pings(&world.pods[0].netns, address, 56), "{address}");
    }
}
