//! Routers on a kernel that lacks parts of nftables. `.ci/kernels` removes real modules, but no
//! kernel of Debian lacks the family `bridge`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use etherparse::PacketBuilder;
use hostnet::NetNs;
use hostnet::kernel::Feature;
use hostnet::packet::PacketSocket;
use lab::layout::Families;
use lab::world::{Node, Pod, World, WorldOptions};
use nix::net::if_::if_nametoindex;
use nix::sys::signal::Signal;
use serde_json::json;
use tempfile::TempDir;
use wire::{NextHop, Trouble};

use crate::cluster::{
    PATIENCE, Stranger, WEFT, assert_all_reach, assert_blocked, build, eventually, nft, options,
    pings, pings_soon, seen_as, sh, udp, v4,
};
use crate::forbidden::Forbidden;
use crate::network_policy::Policies;
use crate::runtime::{Call, PodNs};

/// The optional parts, by their names in `kernel_features.c`.
const PARTS: [(&str, Feature); 7] = [
    ("bridge", Feature::BridgeTables),
    ("fib", Feature::Fib),
    ("log", Feature::Log),
    ("limit", Feature::Limit),
    ("reject", Feature::Reject),
    ("objref", Feature::Counters),
    ("nat", Feature::Nat),
];
const DENY_ALL: &str = "{podSelector: {}, policyTypes: [Ingress]}";

/// The directory has the `weft` of the nodes, and a file for each hidden part.
fn cluster_without(hidden: &[&str], size: (u16, u16), args: &[&str]) -> (TempDir, World) {
    let dir = tempfile::tempdir().unwrap();
    let (path, hidden) = (dir.path().display(), hidden.join(" "));
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/overlay/kernel_features.c"
    );
    let script = format!(
        r#"cd '{path}'; touch {hidden}
        cc -shared -fPIC -DHIDDEN='"{path}"' -o hide.so '{source}'
        printf '#!/bin/sh\nLD_PRELOAD={path}/hide.so exec "{WEFT}" "$@"\n' >weft
        chmod +x weft; ln -s '{WEFT}' weft-cni"#
    );
    sh(&NetNs::current().unwrap(), &script);
    let world = build(&WorldOptions {
        weft: dir.path().join("weft"),
        cni: Some(dir.path().join("weft-cni")),
        ..options(Families::Ipv4, size, 1500, args)
    });
    (dir, world)
}

fn subjects(node: &Node, kind: Trouble) -> BTreeSet<String> {
    let all = node.status().unwrap().conditions.into_iter();
    all.filter(|one| one.name == kind.name())
        .map(|one| one.subject)
        .collect()
}

/// Each bit of `choice` hides one of [`PARTS`].
fn only_what_needs_them_is_off(choice: u32) {
    let parts = (0..).zip(PARTS).filter(|(bit, _)| choice >> bit & 1 == 1);
    let (hidden, missing): (Vec<_>, Vec<_>) = parts.map(|(_, part)| part).unzip();
    eprintln!("without {hidden:?}");
    let policies = Policies::new();
    let (dir, world) = cluster_without(&hidden, (2, 1), &policies.args());
    let (node, pod, far) = (&world.nodes[0], &world.pods[0], &world.pods[1]);
    let names: BTreeSet<_> = missing.iter().map(|one| one.names().to_owned()).collect();
    eventually("status names them", || {
        subjects(node, Trouble::KernelFeature) == names
    });
    let (weft, socket) = (dir.path().join("weft"), node.layout.socket.display());
    let doctor = sh(
        &node.netns,
        &format!("{} doctor --socket {socket} || true", weft.display()),
    );
    assert!(
        missing.iter().all(|one| doctor.contains(&one.loss())),
        "{doctor}"
    );
    assert!(!doctor.contains("rejects"), "{doctor}");

    assert_broadcasts_arrive_once_on_the_kernel_path(&world);
    assert_all_reach(&world);
    let stranger = Stranger::join(&world, 100);
    let source = seen_as(&pod.netns, &stranger.netns, stranger.address.into());
    assert_eq!(source, Some(node.layout.address.into()));
    assert_forged_source_is_dropped(&world, &stranger);

    // The node reaches pods under the bridge's address, also from one that is new.
    let new = Ipv4Addr::new(198, 51, 100, 7);
    sh(&node.netns, &format!("ip address add {new} dev eth0"));
    let server = udp(&pod.netns, (v4(pod), 7000));
    eventually("the address is masqueraded", || {
        udp(&node.netns, (new, 0))
            .send_to(b"?", (v4(pod), 7000))
            .unwrap();
        Some(server.recv_from(&mut [0]).unwrap().1.ip()) == pod.gateway
    });

    let is_complete = !missing.contains(&Feature::BridgeTables);
    policies.apply("deny", DENY_ALL);
    let isolated = "nft list set inet weft_policy ingress_isolated || true";
    let is_isolated = || sh(&node.netns, isolated).contains("elements");
    eventually("the policy is installed", is_isolated);
    let arrivals = Forbidden::matching(&pod.netns, ["udp dport 9"]);
    let sender = udp(&far.netns, (Ipv4Addr::UNSPECIFIED, 0));
    sender.set_broadcast(true).unwrap();
    for group in [pod.address.broadcast(), [224, 0, 0, 1].into()] {
        sender.send_to(b"!", (group, 9)).unwrap();
    }
    sh(&pod.netns, "ip address add fe80::1/64 dev eth0 nodad");
    sh(
        &far.netns,
        "ip address add fe80::2/64 dev eth0 nodad; echo >/dev/udp/fe80::1%eth0/9",
    );
    assert!(pings(&pod.netns, stranger.address, 56), "egress is allowed");
    assert_blocked(&far.netns, pod);
    arrivals.assert_none();
    nft(&node.netns, "delete table inet weft_policy");
    eventually("the policy is restored", is_isolated);
    assert_eq!(starts_pod(node), is_complete);
    assert_eq!(
        subjects(node, Trouble::PoliciesNotEnforced).is_empty(),
        is_complete
    );
    policies.delete("deny");
    eventually("the pod is open", || pings_soon(&far.netns, v4(pod), 56));
    assert!(starts_pod(node));
}

fn starts_pod(node: &Node) -> bool {
    let pod = PodNs::new();
    let config = json!({"cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": node.layout.socket});
    let call = Call {
        verb: "ADD",
        container_id: &pod.name,
        config,
    };
    let args = format!("K8S_POD_NAMESPACE=lab;K8S_POD_NAME={}", pod.name);
    pod.execute_with(&node.netns, &call, &args).code().is_none()
}

fn assert_broadcasts_arrive_once_on_the_kernel_path(world: &World) {
    let is_switched = |node: &Node| {
        let mut paths = node
            .status()
            .unwrap()
            .peers
            .into_iter()
            .filter_map(|peer| peer.kernel);
        paths.any(|path| path.next_hop == Some(NextHop::Vxlan))
    };
    eventually("the kernel path is up", || {
        world.nodes.iter().all(is_switched)
    });
    let receiver = udp(&world.pods[1].netns, (Ipv4Addr::UNSPECIFIED, 7001));
    let senders = [&world.pods[0].netns, &world.nodes[0].netns];
    for (number, netns) in (0..10_u8).zip(senders.into_iter().cycle()) {
        let sender = udp(netns, (Ipv4Addr::UNSPECIFIED, 0));
        sender.set_broadcast(true).unwrap();
        sender
            .send_to(&[number], (world.pods[0].address.broadcast(), 7001))
            .unwrap();
        let mut received = [0];
        receiver.recv(&mut received).unwrap();
        assert_eq!(received, [number]);
    }
}

fn assert_forged_source_is_dropped(world: &World, stranger: &Stranger) {
    let (node, pod) = (&world.nodes[0], &world.pods[0]);
    let (forged, target, via) = (IpAddr::from([10, 47, 0, 9]), v4(pod), node.layout.address);
    sh(
        &node.netns,
        "echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter",
    );
    let script = format!("ip address add {forged} dev lo; ip route add {target} via {via}");
    sh(&stranger.netns, &script);
    let arrivals = Forbidden::sources(&pod.netns, [forged]);
    udp(&stranger.netns, (forged, 0))
        .send_to(b"!", (target, 9))
        .unwrap();
    assert!(pings(&stranger.netns, via, 56));
    arrivals.assert_none();
}

/// Sends frames that no `inet` rule attributes to the pods. Returns how many arrive.
fn evading_frames(from: &Pod, to: &Pod) -> usize {
    let open = |pod: &Pod| {
        let bind = || PacketSocket::bind(if_nametoindex("eth0").unwrap()).unwrap();
        pod.netns.run(bind).unwrap()
    };
    let packet = |source: [u8; 4], destination| {
        let mut bytes = vec![0x08, 0];
        let udp = PacketBuilder::ipv4(source, destination, 64).udp(9, 9);
        udp.write(&mut bytes, b"evades").unwrap();
        bytes
    };
    let own = packet(v4(from).octets(), v4(to).octets());
    let mut frames = vec![
        packet([10, 47, 0, 8], [10, 47, 0, 9]),
        b"\x88\xb5evades".to_vec(),
    ];
    // An IPv6 header whose ICMP message is missing.
    frames.push(
        [
            &[0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, 58, 64][..],
            &[0xfd; 26],
            b"evades",
        ]
        .concat(),
    );
    for tag in [[0x81, 0, 0, 0], [0x81, 0, 0, 7], [0x88, 0xa8, 0, 0]] {
        frames.extend((1..=3).map(|depth| [tag.repeat(depth), own.clone()].concat()));
    }
    // ARP always passes, so it marks the end.
    frames.push([&[0x08, 0x06][..], &[0; 28], b"end"].concat());
    let (near, mut far) = (open(from), open(to));
    for frame in frames {
        near.send(&[&to.mac.0[..], &from.mac.0, &frame].concat())
            .unwrap();
    }
    let mut arrived = 0;
    loop {
        let frame = far.recv(PATIENCE).unwrap().expect("ARP passes").bytes;
        if frame.ends_with(b"end") {
            return arrived;
        }
        // An ICMP error of the receiver quotes the packet.
        arrived += usize::from(frame.starts_with(&to.mac.0) && frame.ends_with(b"evades"));
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn no_frame_evades_a_policy_without_bridge_tables() {
    const ALL: usize = 12;
    let policies = Policies::new();
    let args = [&policies.args()[..], &["--range", "dual"]].concat();
    let (dir, mut world) = cluster_without(&["bridge"], (1, 2), &args);
    let await_policy = |world: &World, is_due: bool| {
        eventually("the condition follows the policy", || {
            subjects(&world.nodes[0], Trouble::PoliciesNotEnforced).is_empty() != is_due
        });
    };
    let select_first = |world: &World, kind: &str| {
        let spec = json!({
            "podSelector": {"matchLabels": {"name": "node1-pod1"}}, "policyTypes": [kind],
            "ingress": [{"from": [{"podSelector": {}}]}], "egress": [{"to": [{"podSelector": {}}]}],
        });
        policies.apply("one", &spec.to_string());
        await_policy(world, true);
    };
    let evading = |world: &World| {
        [(0, 1), (1, 0)].map(|(from, to)| evading_frames(&world.pods[from], &world.pods[to]))
    };
    for (kind, expected) in [("Ingress", [ALL, 0]), ("Egress", [0, ALL])] {
        select_first(&world, kind);
        assert_eq!(evading(&world), expected);
        sh(&world.pods[1].netns, "ip neighbour flush all");
        assert_all_reach(&world);
        policies.delete("one");
        await_policy(&world, false);
        assert_eq!(evading(&world), [ALL; 2]);
    }

    let for_each_veth = |command: &str| {
        let veths = "ip -brief link show master weft type veth | cut -d@ -f1";
        let all = format!("for veth in $({veths}); do {command}; done");
        sh(&world.nodes[0].netns, &all);
    };
    let ports_with = |option: &str| {
        let ports = "ip -details link show master weft type veth";
        sh(&world.nodes[0].netns, ports).matches(option).count()
    };
    for_each_veth("bridge link set dev $veth state 0");
    eventually("ports without a policy are enabled again", || {
        ports_with("state forwarding") == 2
    });

    // The plugin `bandwidth` adds this qdisc.
    for_each_veth("tc qdisc delete dev $veth clsact || true; tc qdisc add dev $veth ingress");
    select_first(&world, "Ingress");
    assert_blocked(&world.pods[1].netns, &world.pods[0]);
    // The repair of the ports must not reconnect the pod.
    for_each_veth("bridge link set dev $veth learning off");
    eventually("the other pod's port is repaired", || {
        ports_with("learning on") > 0
    });
    assert_blocked(&world.pods[1].netns, &world.pods[0]);
    assert_eq!(ports_with("learning off"), 1);
    let off = ["--range=dual", "--network-policy=off"].map(Into::into);
    world.end_router(0, Signal::SIGTERM).unwrap();
    world
        .start_router_as(0, &dir.path().join("weft"), off.into())
        .unwrap();
    eventually("the pod is free", || {
        pings_soon(&world.pods[1].netns, v4(&world.pods[0]), 56)
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_work_without_all_optional_parts() {
    only_what_needs_them_is_off(u32::MAX);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn pods_work_without_each_part_and_without_several() {
    let single = (0..PARTS.len()).map(|bit| 1 << bit);
    let several = (1..=4_u32).map(|seed| seed.wrapping_mul(0x9e37_79b9) >> 25);
    single.chain(several).for_each(only_what_needs_them_is_off);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn guards_stay_without_masquerading_until_its_module_arrives() {
    let (dir, world) = cluster_without(&["masq"], (2, 1), &[]);
    let (node, stranger) = (&world.nodes[0], Stranger::join(&world, 100));
    eventually("status names it", || {
        subjects(node, Trouble::PacketRules).contains("nft_masq")
    });
    assert_broadcasts_arrive_once_on_the_kernel_path(&world);
    assert_forged_source_is_dropped(&world, &stranger);
    std::fs::remove_file(dir.path().join("masq")).unwrap();
    eventually("the condition ends", || {
        subjects(node, Trouble::PacketRules).is_empty()
    });
    eventually("pods are masqueraded", || {
        let source = seen_as(
            &world.pods[0].netns,
            &stranger.netns,
            stranger.address.into(),
        );
        source == Some(node.layout.address.into())
    });
}
