//! `weft test` between the nodes of running clusters.

mod underlay;

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use control::{Condition, PeerState, TestCheck, TestReport};
use hostnet::netlink::Netlink;
use lab::world::{Node, World};
use mesh::noise::Fingerprint;
use mesh::{Hello, Signer};
use nix::sys::signal::Signal;
use router::connectivity::message::{CHANNEL, Message};
use router::driver::start_bare;
use wire::Vni;

use crate::cluster::{Stranger, WEFT, cluster, eventually, nft, sh};

fn command(node: &Node, line: &[&str]) -> Command {
    let mut command = Command::new(WEFT);
    command
        .arg("test")
        .args(line)
        .arg("--socket")
        .arg(&node.layout.socket)
        .env_clear();
    command
}

pub(crate) fn run(node: &Node, line: &[&str]) -> Output {
    command(node, line).output().unwrap()
}

fn report(output: &Output) -> TestReport {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        let said = String::from_utf8_lossy(&output.stderr);
        panic!("{error}: {said}")
    })
}

/// Each failed check as "from to check: reason".
fn failures(report: &TestReport) -> Vec<(String, TestCheck, String)> {
    let results = report.results.iter();
    let failed = results.filter_map(|result| {
        let between = format!("{} {}", result.from, result.to);
        Some((between, result.check, result.error.clone()?))
    });
    failed.collect()
}

/// What each node keeps for its endpoint: two TAPs and an address.
const KEPT: usize = 3;

/// Number of TAPs and addresses of all endpoints.
fn endpoints(world: &World) -> usize {
    let on = |node: &Node| {
        let links = Netlink::open_in(&node.netns).unwrap().links().unwrap();
        let marked = |alias: &Option<String>| {
            let alias = alias.as_deref();
            alias.is_some_and(|alias| alias.starts_with("weft:weft:test"))
        };
        let taps = links.iter().filter(|link| marked(&link.alias)).count();
        let held = node.status().map_or(0, |status| {
            let held = status.ipam.allocations.iter();
            held.filter(|held| held.container_id.starts_with("weft:test"))
                .count()
        });
        taps + held
    };
    world.nodes.iter().map(on).sum()
}

fn start(node: &Node) -> Child {
    let mut command = command(node, &[]);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn i8_working_cluster_passes() {
    let world = cluster(3, 0, &[]);
    let output = run(&world.nodes[1], &["--json"]);
    let tested = report(&output);
    assert!(output.status.success() && tested.passed, "{tested:?}");
    // Each of three nodes checks its own host, and has five checks for each other node.
    assert_eq!((tested.nodes.len(), tested.results.len()), (3, 33));
    assert!(tested.results.iter().all(|r| r.rtt_us.is_some()));
    eventually("each keeps its endpoint", || endpoints(&world) == 3 * KEPT);
    let pods = world
        .nodes
        .iter()
        .map(|node| node.status().unwrap().node.pods);
    assert_eq!(pods.sum::<u64>(), 0, "endpoints are no pods");

    let output = run(&world.nodes[0], &["node1", "node3"]);
    let page = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{page}");
    assert!(
        page.contains("2 node3") && !page.contains("node2"),
        "{page}"
    );
    let output = run(&world.nodes[0], &["node9"]);
    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("no node is named node9"), "{error}");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn clusters_with_a_password_or_ipv6_pass() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "correct horse battery staple").unwrap();
    for args in [
        ["--password-file", file.path().to_str().unwrap()],
        ["--range", "fd00:77::/64"],
    ] {
        let world = cluster(2, 0, &args);
        let tested = report(&run(&world.nodes[0], &["--json"]));
        assert!(tested.passed, "{args:?}: {tested:?}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i8_lost_full_size_packets_are_found() {
    let world = cluster(2, 0, &["--datapath", "userspace"]);
    // A path with a smaller MTU and no ICMP errors. Probes pass.
    nft(
        &world.nodes[1].netns,
        "add table bridge narrow
         add chain bridge narrow in { type filter hook forward priority 0; }
         add rule bridge narrow in ip length > 1400 drop",
    );
    let output = run(&world.nodes[0], &["--json"]);
    let tested = report(&output);
    assert_eq!(output.status.code(), Some(1));
    let lost = "no answer to 16 pings of 1450 bytes".to_owned();
    let expected = ["node1 node2", "node2 node1"]
        .map(|between| (between.to_owned(), TestCheck::FullSize, lost.clone()));
    assert_eq!(failures(&tested), expected);
    let conditions = || world.nodes[0].status().unwrap().conditions;
    let large =
        |told: &Condition| told.name == "node_cut_off" && told.message.starts_with("large packets");
    eventually("the status says so", || conditions().iter().any(large));
    let page = String::from_utf8(run(&world.nodes[0], &[]).stdout).unwrap();
    assert!(page.contains("   size"), "{page}");
    assert!(
        page.contains("node1 to node2: full-size packets: "),
        "{page}"
    );
}

/// A firewall with `FORWARD DROP`, which weft's rules cannot override.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i8_blocked_forwarding_is_found() {
    let world = cluster(3, 0, &[]);
    for (firewall, chain) in [
        (
            "nft 'add table inet wall; add chain inet wall forward {
                 type filter hook forward priority 10; policy drop; }'",
            "inet wall forward",
        ),
        (
            "nft delete table inet wall; iptables-legacy -A FORWARD -j REJECT",
            "iptables-legacy FORWARD",
        ),
    ] {
        sh(&world.nodes[2].netns, firewall);
        let output = run(&world.nodes[0], &[]);
        let page = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.status.code(), Some(1), "{page}");
        // Lines may be broken anywhere.
        let words: Vec<_> = page.split_whitespace().collect();
        let words = words.join(" ");
        assert!(words.contains("node3 reaches no other node: "), "{page}");
        let expected = format!("; node3 drops forwarded packets in chain {chain}");
        assert!(words.contains(&expected), "{page}");
        assert!(!page.contains("node1 to node2"), "{page}");
    }
}

/// UDP is blocked, so the nodes are connected but their pods are not.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i8_broken_link_is_found_with_its_reason() {
    let world = cluster(2, 0, &["--datapath", "userspace"]);
    nft(
        &world.nodes[1].netns,
        "add table inet mute
         add chain inet mute in { type filter hook input priority 0; }
         add rule inet mute in iifname eth0 meta l4proto udp drop",
    );
    eventually("both see that the link is down", || {
        world.nodes.iter().all(|node| {
            let peers = node.status().unwrap().peers;
            peers.iter().all(|peer| peer.state == PeerState::Down)
        })
    });
    let output = run(&world.nodes[0], &["--json"]);
    assert_eq!(output.status.code(), Some(1));
    let failed = failures(&report(&output));
    // Five checks in each direction.
    assert_eq!(failed.len(), 10, "{failed:?}");
    let known = |reason: &String| reason.starts_with("the link is down: ");
    assert!(
        failed.iter().all(|(_, _, reason)| known(reason)),
        "{failed:?}"
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i8_missing_node_is_found() {
    let mut world = cluster(3, 0, &[]);
    world.end_router(2, Signal::SIGKILL).unwrap();
    let output = run(&world.nodes[0], &["--json"]);
    let tested = report(&output);
    assert_eq!(output.status.code(), Some(1));
    let problems = tested.nodes.iter().map(|node| node.problem.is_some());
    assert_eq!(problems.collect::<Vec<_>>(), [false, false, true]);
    assert!(failures(&tested).is_empty(), "{tested:?}");
}

/// The endpoint outlives a killed test and a killed router. It does not keep the bridge of a router
/// that leaves.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i7_endpoints_survive_killed_tests_and_routers() {
    let mut world = cluster(3, 0, &[]);
    let all = 3 * KEPT;
    eventually("each node has an endpoint", || endpoints(&world) == all);
    // With this rule, the test takes seconds, because it waits for answers.
    nft(
        &world.nodes[1].netns,
        "add table bridge wall
         add chain bridge wall forward { type filter hook forward priority 0; policy drop; }",
    );
    eventually("a test is killed while it refuses another one", || {
        // Which one continues depends on the routers' IDs, which are random.
        let mut callers = [0, 1].map(|node| start(&world.nodes[node]));
        let ended = |caller: &mut Child| caller.try_wait().unwrap().is_some();
        eventually("one of them ends", || callers.iter_mut().any(ended));
        let outputs = callers.map(|mut caller| {
            caller.kill().unwrap();
            caller.wait_with_output().unwrap()
        });
        let refused = |of: &Output| String::from_utf8_lossy(&of.stderr).contains("another test");
        outputs.iter().any(refused) && outputs.iter().any(|of| of.status.code().is_none())
    });
    nft(&world.nodes[1].netns, "delete table bridge wall");

    let address = |world: &World| {
        let held = world.nodes[0].status().unwrap().ipam.allocations;
        let mut held = held.into_iter();
        held.find(|held| held.container_id.starts_with("weft:test"))
            .map(|held| held.address)
    };
    let before = address(&world);
    world.end_router(0, Signal::SIGKILL).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("a test passes", || {
        run(&world.nodes[1], &[]).status.success()
    });
    assert_eq!((endpoints(&world), address(&world)), (all, before));

    world.end_router(0, Signal::SIGTERM).unwrap();
    let links = Netlink::open_in(&world.nodes[0].netns).unwrap().links();
    let names: Vec<_> = links.unwrap().into_iter().map(|link| link.name).collect();
    assert!(!names.contains(&"weft".to_owned()), "{names:?}");
}

/// The router is killed, starts again, and a node joins: no condition appears.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_restarts_are_no_faults() {
    let mut world = cluster(3, 1, &[]);
    for _ in 0..4 {
        world.end_router(2, Signal::SIGKILL).unwrap();
        world.start_router_again(2, &[]).unwrap();
        eventually("it answers again", || world.nodes[2].status().is_ok());
        let next = Instant::now() + Duration::from_secs(4);
        while Instant::now() < next {
            for node in &world.nodes {
                assert_eq!(node.status().unwrap().conditions, []);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// A member starts tests faster than the node can attach endpoints.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i6_tests_work_during_a_flood_of_test_messages() {
    let world = cluster(1, 0, &[]);
    let stranger = Stranger::join(&world, 100);
    let node = SocketAddr::new(world.nodes[0].layout.address.into(), 6783);
    let flood = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(async {
            let signer = Signer::new([1; 32], [2; 32]);
            let public_key = signer.public_key();
            let me = Hello {
                id: Fingerprint::of(&public_key).id(),
                name: "intruder".parse().unwrap(),
                public_key,
                run: 1,
                control_port: 6783,
                vxlan_port: 6784,
                vni: Vni::DEFAULT,
                mtu: 1450,
                version: "test".into(),
                sleeve_port: 0,
                seen: None,
                is_target: false,
            };
            let mut config = mesh::Config::new(me, signer, 1);
            config.targets.push(node.into());
            let listen = SocketAddr::from(([0, 0, 0, 0], 6783));
            let nowhere = Path::new("/nowhere");
            let bare = start_bare(config.into(), listen, nowhere, None);
            let member = bare.unwrap().handle;
            let id = loop {
                tokio::time::sleep(Duration::from_millis(10)).await;
                if let Some(peer) = member.peers().await.iter().find(|peer| peer.connected) {
                    break peer.id;
                }
            };
            for run in 0..3000 {
                let begin = Message::Begin { run }.encode();
                member.gossip(Some(id), CHANNEL, begin).await.unwrap();
            }
            // Until the node has read them.
            tokio::time::sleep(Duration::from_secs(2)).await;
        });
    };
    stranger.netns.run(flood).unwrap();
    eventually("a test passes", || {
        run(&world.nodes[0], &["node1"]).status.success()
    });
    assert_eq!(endpoints(&world), KEPT);
}
