//! What pods reach of their own node, by each of its addresses.

use std::net::{Ipv6Addr, SocketAddrV6};

use super::*;

const INNER: [&str; 2] = ["172.17.0.1", "fd17::1"];

impl Scene {
    /// Gives the node addresses that no other node knows, and returns all that pods can use.
    fn node_addresses(&self) -> Vec<IpAddr> {
        let node = &self.world.nodes[0];
        sh(&node.netns, "ip link add docker0 up type bridge");
        for address in INNER {
            sh(
                &node.netns,
                &format!("ip address add {address} dev docker0 nodad"),
            );
        }
        let known = [
            node.layout.address.into(),
            self.world.pods[0].gateway.unwrap(),
            CACHE.into(),
        ];
        INNER
            .iter()
            .map(|text| text.parse().unwrap())
            .chain(known)
            .collect()
    }

    /// Whether a datagram reaches the node. The sender's kernel delivers it before the call returns.
    fn reaches_node(&self, to: SocketAddr) -> bool {
        let node = &self.world.nodes[0].netns;
        let counted = || sh(node, "nft list counter inet arrivals marked | grep packets");
        let (before, socket) = (counted(), udp(self.pod(), ([0_u8; 16], 0)));
        socket.set_broadcast(true).unwrap();
        socket.send_to(b"!", to).unwrap();
        counted() != before
    }

    fn count_arrivals(&self) {
        let chain = "type filter hook input priority 10000; udp length 9 counter name marked";
        nft(
            &self.world.nodes[0].netns,
            &format!("table inet arrivals {{ counter marked {{ }}; chain last {{ {chain}; }}; }}"),
        );
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn verdicts_and_packets_agree_at_each_local_address() {
    let scene = Scene::new(false);
    let addresses = scene.node_addresses();
    scene.count_arrivals();
    // Neighbour discovery would delay a first datagram.
    for address in &addresses {
        eventually("the node is reached", || {
            scene.reaches_node((*address, 80).into())
        });
    }
    let deny = |peers: &str| format!("{{action: Deny, to: {peers}}}");
    let only_inner = "{action: Accept, to: [{networks: [172.17.0.0/16]}]}";
    // For each address: `+` is open, `d` open for DNS, and `-` closed.
    for (rules, expected) in [
        (deny(ALL), "dd--d"),
        (deny("[{nodes: {}}]"), "dd--d"),
        (
            format!(
                "{}, {}",
                deny(&format!("[{{nodes: {{}}}}], protocols: {DNS}")),
                deny(ALL)
            ),
            "-----",
        ),
        (
            deny("[{networks: [169.254.20.10/32, 'fd17::1/128']}]"),
            "+-++-",
        ),
        (format!("{only_inner}, {}", deny(ALL)), "+d--d"),
        (deny("[{networks: [203.0.113.0/24]}]"), "+++++"),
    ] {
        scene.apply(&Scene::manifest(&rules, false));
        let found = addresses.iter().map(|address| {
            let open = [53, 80].map(|port| {
                let verdict = scene.why(&address.to_string(), &format!("udp/{port}"));
                assert_eq!(
                    scene.reaches_node((*address, port).into()),
                    verdict.allowed,
                    "{rules}: {verdict:?}"
                );
                verdict.allowed
            });
            ['-', 'd', '+'][open.into_iter().filter(|is_open| *is_open).count()]
        });
        assert_eq!(String::from_iter(found), expected, "{rules}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn sandbox_of_the_manual_reaches_three_names_and_nothing_else() {
    let scene = Scene::new(false);
    let (pod, node) = (scene.pod(), &scene.world.nodes[0].netns);
    let local = scene
        .node_addresses()
        .into_iter()
        .chain([Ipv4Addr::BROADCAST.into()]);
    let link_local = sh(
        node,
        "ip -6 -o address show weft scope link | tr -s ' /' '\\n\\n' | grep fe80",
    );
    let index = sh(pod, "ip -o link show eth0 | cut -d: -f1")
        .trim()
        .parse()
        .unwrap();
    let on_link = [link_local.trim(), "ff02::1"].map(|text| text.parse::<Ipv6Addr>().unwrap());
    let on_link = on_link.map(|address| SocketAddrV6::new(address, 80, 0, index).into());
    let ways = Vec::from_iter(
        local
            .map(|address| SocketAddr::new(address, 80))
            .chain(on_link),
    );
    scene.count_arrivals();
    for to in &ways {
        eventually(&format!("{to} is open without a policy"), || {
            scene.reaches_node(*to)
        });
    }

    let page = include_str!("../../../../docs/dns-policies.md");
    let recipe = page
        .split("```yaml\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let recipe = recipe
        .replace("name: sandbox}", "name: lab}")
        .replace("kube-system", "lab");
    scene.apply(
        &recipe
            .replace("k8s-app: kube-dns", "name: node1-pod2")
            .replace("443", "80"),
    );
    for name in ["api.example.com", "git.example.net", "h7.example.org"] {
        establish(pod, scene.look_up(SERVICE, name));
    }
    scene.assert_denied(scene.look_up(CACHE, "h8.example.com"));
    echo(&scene.world.pods[1].netns);
    assert!(connect(pod, v4(&scene.world.pods[1])).is_none());
    let resolvers = INNER.map(|address| SocketAddr::new(address.parse().unwrap(), 53));
    for to in ways.into_iter().chain(resolvers) {
        assert!(!scene.reaches_node(to), "{to}");
    }
    // kubelet's probes go on.
    echo(pod);
    establish(node, v4(&scene.world.pods[0]));
}
