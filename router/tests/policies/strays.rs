//! Frames that belong to no connection. Pods that policies apply to neither get nor send them.

use std::net::{Ipv4Addr, Ipv6Addr};

use wire::Mac;
use wire::ethernet::header;

use crate::frames::{ipv4, ipv6, udp};
use crate::node::Node;
use crate::verdicts::{cluster, cluster6, policy};

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 2);
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 3);
/// A link-local address, and the multicast address of all nodes.
const LINK_LOCAL: [u8; 16] = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9];

/// A frame's name, its bytes, and whether a closed pod gets it.
type Case = (&'static str, Vec<u8>, bool);

fn frames(dst: Mac, src: Mac) -> Vec<Case> {
    let packet = |to, payload: &[u8]| ipv4(CLIENT, to, 17, 7, &udp(4000, 80, payload));
    let direct = packet(SERVER, b"direct");
    let framed = |dst, ethertype, rest: &[u8]| [&header(dst, src, ethertype)[..], rest].concat();
    let tagged =
        |outer: u16, tag: [u8; 2]| framed(dst, outer, &[&tag[..], &[8, 0], &direct].concat());
    let tcp = |flags| {
        let segment = [
            0x0f, 0xa0, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, flags, 1, 0, 0, 0, 0, 0,
        ];
        framed(dst, 0x0800, &ipv4(CLIENT, SERVER, 6, 8, &segment))
    };
    let icmp = |kind: u8| {
        framed(
            dst,
            0x0800,
            &ipv4(CLIENT, SERVER, 1, 9, &[kind, 0, 0, 0, 0, 1, 0, 1]),
        )
    };
    let ipv6 = |next: u8, payload: &[u8]| {
        let len = u8::try_from(payload.len()).unwrap();
        let addresses = [LINK_LOCAL, LINK_LOCAL].concat();
        framed(
            dst,
            0x86dd,
            &[&[0x60, 0, 0, 0, 0, len, next, 255][..], &addresses, payload].concat(),
        )
    };
    let group = Mac([1, 0, 0x5e, 1, 2, 3]);
    vec![
        ("ARP", framed(dst, 0x0806, &[0; 28]), true),
        (
            "neighbour solicitation",
            ipv6(58, &[&[135, 0, 0, 0][..], &[0; 20]].concat()),
            true,
        ),
        ("VLAN tag 0", tagged(0x8100, [0, 0]), false),
        ("VLAN tag 5", tagged(0x8100, [0, 5]), false),
        ("service tag 0", tagged(0x88a8, [0, 0]), false),
        (
            "PPPoE",
            framed(dst, 0x8864, &[0x11, 0, 0, 1, 0, 4, 0, 0x21, 0, 0]),
            false,
        ),
        ("another ethertype", framed(dst, 0x88b5, b"anything"), false),
        (
            "broadcast",
            framed(Mac::BROADCAST, 0x0800, &packet(Ipv4Addr::BROADCAST, b"all")),
            false,
        ),
        (
            "the range's broadcast address",
            framed(
                dst,
                0x0800,
                &packet(Ipv4Addr::new(10, 47, 255, 255), b"all"),
            ),
            false,
        ),
        (
            "multicast",
            framed(
                group,
                0x0800,
                &packet(Ipv4Addr::new(239, 1, 2, 3), b"group"),
            ),
            false,
        ),
        (
            "multicast in a unicast frame",
            framed(dst, 0x0800, &packet(Ipv4Addr::new(239, 1, 2, 3), b"group")),
            false,
        ),
        ("RST", tcp(4), false),
        ("SYN with FIN", tcp(3), false),
        ("ACK without a connection", tcp(16), false),
        ("echo reply", icmp(0), false),
        ("ICMP redirect", icmp(5), false),
        (
            "UDP over link-local IPv6",
            ipv6(17, &udp(4000, 80, b"six")),
            false,
        ),
    ]
}

const CLIENT6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);
const SERVER6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 3);

/// The same for pods with IPv6 addresses.
fn frames6(dst: Mac, src: Mac) -> Vec<Case> {
    let link_local = Ipv6Addr::from(LINK_LOCAL);
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let group = Mac([0x33, 0x33, 0, 0, 0, 1]);
    let framed =
        |dst, ethertype, packet: Vec<u8>| [&header(dst, src, ethertype)[..], &packet].concat();
    let six =
        |dst, from, to, next, payload: &[u8]| framed(dst, 0x86dd, ipv6(from, to, next, 7, payload));
    let datagram = udp(4000, 80, b"six");
    let discovery = [&[135, 0, 0, 0][..], &[0; 20]].concat();
    let reset = [
        0x0f, 0xa0, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 4, 1, 0, 0, 0, 0, 0,
    ];
    let tagged = [
        &[0, 0, 0x86, 0xdd][..],
        &ipv6(CLIENT6, SERVER6, 17, 7, &datagram),
    ]
    .concat();
    vec![
        (
            "neighbour solicitation",
            six(dst, link_local, SERVER6, 58, &discovery),
            true,
        ),
        ("VLAN tag 0", framed(dst, 0x8100, tagged), false),
        (
            "IPv4",
            framed(dst, 0x0800, ipv4(CLIENT, SERVER, 17, 7, &datagram)),
            false,
        ),
        (
            "to a link-local address",
            six(dst, CLIENT6, link_local, 17, &datagram),
            false,
        ),
        (
            "from a link-local address",
            six(dst, link_local, SERVER6, 17, &datagram),
            false,
        ),
        (
            "between link-local addresses",
            six(dst, link_local, link_local, 17, &datagram),
            false,
        ),
        (
            "multicast",
            six(group, CLIENT6, all_nodes, 17, &datagram),
            false,
        ),
        ("RST", six(dst, CLIENT6, SERVER6, 6, &reset), false),
        (
            "echo reply",
            six(dst, CLIENT6, SERVER6, 58, &[129, 0, 0, 0, 0, 1, 0, 1]),
            false,
        ),
    ]
}

/// After a forged RST, the kernel forgets a forbidden connection. The server's next packet must not
/// open it in the other direction.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn closed_server_cannot_revive_a_connection() {
    let mut cluster = cluster();
    cluster.network_policies = vec![policy("{podSelector: {matchLabels: {pod: b}}}")];
    let mut node = Node::new(&cluster, "node0");
    node.enforce(&cluster);
    let [client, server] = [0, 1].map(|index| cluster.pods[index].addresses[0]);
    let [dst, src] = [client, server].map(|address| node.mac(address));
    for (flags, passes) in [(16, false), (2, true)] {
        let ports = [0, 80, 0x0f, 0xa0 + flags];
        let rest = [0, 0, 0, 1, 0, 0, 0, 1, 0x50, flags, 1, 0, 0, 0, 0, 0];
        let packet = ipv4(SERVER, CLIENT, 6, 8, &[&ports[..], &rest].concat());
        let frame = [&header(dst, src, 0x0800)[..], &packet].concat();
        let arrived = node.passes(server, client, &frame);
        assert_eq!(arrived, passes, "flags {flags}");
    }
}

/// The pod `b` may only answer. Its records let it open nothing, even from its server's port.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn recorded_roles_open_no_connection() {
    let mut cluster = cluster();
    let spec = "{podSelector: {matchLabels: {pod: b}}, policyTypes: [Egress]}";
    cluster.network_policies = vec![policy(spec)];
    let mut node = Node::new(&cluster, "node0");
    node.enforce(&cluster);
    let tcp = |from: u16, to: u16, flags| {
        let rest = [0, 0, 0, 1, 0, 0, 0, 2, 0x50, flags, 1, 0, 0, 0, 0, 0];
        (
            6,
            [&from.to_be_bytes()[..], &to.to_be_bytes(), &rest].concat(),
        )
    };
    let (there, back) = ([CLIENT, SERVER], [SERVER, CLIENT]);
    let steps = [
        (there, tcp(4000, 80, 2), true),
        (back, tcp(80, 4000, 18), true),
        (there, tcp(4000, 80, 16), true),
        (back, tcp(80, 22, 2), false),
        (back, tcp(80, 22, 3), false),
        (back, tcp(81, 22, 16), false),
        // This creates a mirrored entry.
        (back, tcp(80, 22, 16), true),
        (back, tcp(80, 22, 2), false),
        (there, (17, udp(4000, 80, b"query")), true),
        (back, (17, udp(80, 4001, b"another port")), false),
    ];
    for (id, ([from, to], (protocol, payload), passes)) in (1..).zip(steps) {
        let header = header(node.mac(to.into()), node.mac(from.into()), 0x0800);
        let frame = [&header[..], &ipv4(from, to, protocol, id, &payload)].concat();
        let arrived = node.passes(from.into(), to.into(), &frame);
        assert_eq!(arrived, passes, "step {id}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn closed_pods_get_no_strays() {
    type Frames = fn(Mac, Mac) -> Vec<Case>;
    let families: [(_, Frames); 2] = [(cluster(), frames), (cluster6(), frames6)];
    for (mut cluster, frames) in families {
        let mut node = Node::new(&cluster, "node0");
        let ends = [0, 1].map(|index| cluster.pods[index].addresses[0]);
        let check = |node: &mut Node, is_open: bool, what: &str| {
            let [src, dst] = ends.map(|address| node.mac(address));
            for (name, frame, passes_closed) in frames(dst, src) {
                let arrived = node.passes(ends[0], ends[1], &frame);
                assert_eq!(arrived, is_open || passes_closed, "{what}: {name}");
            }
        };
        // Once the tables exist, they must not disturb open pods.
        cluster.network_policies = vec![policy("{podSelector: {matchLabels: {pod: none}}}")];
        node.enforce(&cluster);
        check(&mut node, true, "open");
        for (pod, direction) in [("b", "Ingress"), ("a", "Egress")] {
            let spec = format!(
                "{{podSelector: {{matchLabels: {{pod: {pod}}}}}, policyTypes: [{direction}]}}"
            );
            cluster.network_policies = vec![policy(&spec)];
            node.enforce(&cluster);
            check(&mut node, false, direction);
        }
    }
}
