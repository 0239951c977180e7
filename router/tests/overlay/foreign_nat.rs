//! The order of weft's NAT rules and those of other programs.

use std::net::IpAddr;

use crate::cluster::{Stranger, cluster, eventually, nft, seen_as, sh, udp, v4};
use crate::weft_test;

fn source_nat(priority: i32, rule: &str) -> String {
    format!(
        "add table inet other; delete table inet other
         table inet other {{ chain out {{ type nat hook postrouting priority {priority}; {rule}; }}; }}"
    )
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_keep_their_source_whatever_masquerades() {
    let world = cluster(2, 2, &["--range", "dual"]);
    let client = &world.pods[0];
    for priority in [-198, 0, 99, 100, 110, 5000] {
        for node in &world.nodes {
            nft(
                &node.netns,
                &source_nat(priority, "oifname weft masquerade"),
            );
        }
        for server in &world.pods[1..] {
            for (own, address) in client.addresses().zip(server.addresses()) {
                assert_eq!(
                    seen_as(&client.netns, &server.netns, address),
                    Some(own),
                    "priority {priority}"
                );
            }
        }
    }
    // Through a Service, only a pod's connection to itself needs another source.
    for (port, server) in (1..).zip(&world.pods) {
        let (socket, sender) = (
            udp(&server.netns, (v4(server), port)),
            udp(&client.netns, (v4(client), 0)),
        );
        let service = format!(
            "table ip proxy {{ chain in {{ type nat hook prerouting priority -100; udp dport {port} dnat to {}; }}; }}",
            v4(server)
        );
        nft(&world.nodes[0].netns, &service);
        sender.send_to(b"?", ("10.96.0.9", port)).unwrap();
        let (_, source) = socket.recv_from(&mut [0]).unwrap();
        assert_eq!(
            source.ip() == v4(client),
            port != 1,
            "{source} at {}",
            v4(server)
        );
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn masquerading_comes_last_whichever_rules_are_older() {
    let world = cluster(1, 1, &[]);
    let (node, stranger) = (&world.nodes[0].netns, Stranger::join(&world, 100));
    let chosen = IpAddr::from([10, 99, 0, 77]);
    sh(node, &format!("ip address add {chosen} dev lo"));
    let seen = || {
        seen_as(
            &world.pods[0].netns,
            &stranger.netns,
            stranger.address.into(),
        )
    };
    for priority in [100, 110] {
        nft(
            node,
            &source_nat(
                priority,
                &format!("iifname weft oifname eth0 snat ip to {chosen}"),
            ),
        );
        assert_eq!(seen(), Some(chosen));
        nft(node, "delete table inet weft");
        eventually("the rules are back", || {
            sh(node, "nft list tables")
                .lines()
                .any(|line| line == "table inet weft")
        });
        assert_eq!(seen(), Some(chosen));
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn answers_arrive_whichever_port_masquerading_chooses() {
    /// A DNS header whose ID looks like the flags of VXLAN.
    const ANSWER: [u8; 12] = [8, 0, 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    let world = cluster(2, 1, &[]);
    let (node, stranger) = (&world.nodes[0].netns, Stranger::join(&world, 100));
    let server = udp(&stranger.netns, (stranger.address, 53));
    for port in 6780..6790 {
        nft(
            node,
            &source_nat(100, &format!("udp dport 53 masquerade to :{port}")),
        );
        let client = udp(&world.pods[0].netns, (v4(&world.pods[0]), port + 1000));
        client.send_to(b"?", (stranger.address, 53)).unwrap();
        let (_, source) = server.recv_from(&mut [0]).unwrap();
        assert_eq!(source.port(), port);
        for len in 0..=ANSWER.len() {
            server.send_to(&ANSWER[..len], source).unwrap();
            assert_eq!(client.recv(&mut [0; 16]).ok(), Some(len), "port {port}");
        }
    }
    let counting = "table inet seen { chain in { type filter hook input priority -1
        udp dport { 6784, 6786 } ct state != untracked counter; }; }";
    nft(node, counting);
    let [near, far] = [0, 1].map(|at| &world.pods[at]);
    assert!(seen_as(&near.netns, &far.netns, v4(far).into()).is_some());
    let tracked = sh(node, "nft list table inet seen");
    assert!(tracked.contains("packets 0 "), "{tracked}");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn weft_test_names_a_changed_source() {
    let world = cluster(2, 0, &[]);
    let node = &world.nodes[0];
    nft(&node.netns, &source_nat(100, "oifname weft masquerade"));
    assert!(weft_test::run(node, &[]).status.success());
    let marking = "table inet other { chain in { type filter hook forward priority 0; meta mark set 0x4000; }; }";
    nft(&node.netns, marking);
    let output = weft_test::run(node, &[]);
    let page = String::from_utf8_lossy(&output.stdout);
    assert!(
        !output.status.success() && page.contains("NAT changes the source"),
        "{page}"
    );
}
