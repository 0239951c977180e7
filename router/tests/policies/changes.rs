//! What happens to connections when rules change, are lost, and come back.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use control::{AttachmentRef, PodRef, PolicyQuestion};
use hostnet::nft::{Family, Nft};
use ipnet::IpNet;
use policy::{Block, Cluster, Connection, Peer, Protocol, Rule};
use router::conditions::Conditions;
use router::inventory::{Inventory, OwnPod};
use router::policies::enforcement::Enforcement;
use router::rules::TableKind;
use router::rules::table_watch::TableWatch;
use router::settings::{self, Options, Settings};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use wire::Trouble;

use crate::frames;
use crate::node::{BRIDGE, Node, Way};
use crate::verdicts::{cluster, policy};

/// A connection from the first pod to the second.
fn connection(cluster: &Cluster) -> Connection {
    Connection {
        client: cluster.pods[0].addresses[0],
        server: cluster.pods[1].addresses[0],
        protocol: Protocol::Udp,
        port: 80,
    }
}

fn flush(node: &Node) {
    let flush = || Command::new("nft").args(["flush", "ruleset"]).output();
    let output = node.netns.run(flush).unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// The test of [`Node::wrong`].
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn one_forbidden_packet_is_noticed() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, "node0");
    let leaky = "nft 'table bridge leaky { chain leak {
        type filter hook forward priority 0; ip id != 1 udp dport 80 drop; }; }'";
    lab::inside::shell(&node.netns, leaky).unwrap();
    let leaked = connection(&cluster);
    assert_eq!(node.wrong(&[(leaked, false)], Way::Pod), [leaked]);
    assert_eq!(node.wrong(&[(leaked, false)], Way::Pod), []);

    // The second packet arrives in a later batch.
    flush(&node);
    let [dst, src] = [leaked.server, leaked.client].map(|pod| node.mac(pod));
    node.send_frame(leaked.client, &frames::opening(dst, src, &leaked, 2));
    let allowed = Connection { port: 81, ..leaked };
    assert_eq!(node.wrong(&[(allowed, true)], Way::Pod), [leaked]);
}

/// Every second half of 256 addresses is forbidden.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn many_address_blocks_hold_for_packets() {
    let mut cluster = cluster();
    let mut node = Node::new(&cluster, "node0");
    let first = |number: u32| Ipv4Addr::from(0x1400_0000 + number * 256);
    let block = |number| {
        let network = IpNet::new(first(number).into(), 25).unwrap();
        let except = Vec::new();
        Peer::Block(Block { network, except })
    };
    let rule = Rule {
        peers: (0..25_000).map(block).collect(),
        ports: Vec::new(),
    };
    let mut many = policy("{podSelector: {}, policyTypes: [Egress]}");
    many.egress = Some(vec![rule]);
    cluster.network_policies = vec![many];
    node.enforce(&cluster);
    let verdicts = [0, 12_345, 24_999, 25_000].map(|number| {
        [(9, number < 25_000), (200, false)].map(|(last, allowed)| {
            let server = Ipv4Addr::from(u32::from(first(number)) + last).into();
            let connection = Connection {
                server,
                ..connection(&cluster)
            };
            (connection, allowed)
        })
    });
    assert_eq!(node.wrong(verdicts.as_flattened(), Way::Pod), []);
}

/// The node marks allowed connections with 255 generations in turn.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn idle_connection_stays_forbidden_when_generations_repeat() {
    let mut cluster = cluster();
    let connection = connection(&cluster);
    let [client, server] = [connection.client, connection.server];
    let mut node = Node::new(&cluster, "node0");
    let allow = |port: u16| {
        let spec = format!(
            "{{podSelector: {{}}, ingress: [{{ports: [{{protocol: UDP, port: {port}}}]}}]}}"
        );
        vec![policy(&spec)]
    };
    let frame = frames::opening(node.mac(server), node.mac(client), &connection, 7);
    for rounds in [255, 254, 256] {
        cluster.network_policies = allow(80);
        node.enforce(&cluster);
        assert!(node.passes(client, server, &frame), "it is allowed");
        for round in 0..rounds {
            cluster.network_policies = allow(81 + round);
            node.enforce(&cluster);
        }
        assert!(
            !node.passes(client, server, &frame),
            "after {rounds} changes"
        );
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn deleted_rules_are_noticed_and_restored() {
    let mut cluster = cluster();
    cluster.network_policies = vec![policy("{podSelector: {}}")];
    let mut node = Node::new(&cluster, "node0");
    let names = || vec![TableKind::Policy.name(BRIDGE)];
    let mut watch = node
        .netns
        .run(|| TableWatch::open(names()))
        .unwrap()
        .unwrap();
    assert!(!watch.lost().unwrap(), "there was no table");
    node.enforce(&cluster);
    assert!(!watch.lost().unwrap());
    assert!(!node.keeper.restore().unwrap());
    for _ in 0..2 {
        flush(&node);
        assert!(watch.lost().unwrap() && !watch.lost().unwrap());
        assert!(node.keeper.restore().unwrap());
        assert!(!watch.lost().unwrap() && !node.keeper.restore().unwrap());
        let forbidden = [(connection(&cluster), false)];
        assert_eq!(node.wrong(&forbidden, Way::Pod), []);
    }
}

/// A restart of `nftables.service` flushes twice.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_that_are_deleted_again_between_two_looks_are_noticed() {
    let mut cluster = cluster();
    cluster.network_policies = vec![policy("{podSelector: {}}")];
    let mut node = Node::new(&cluster, "node0");
    node.enforce(&cluster);
    let open = || TableWatch::open(vec![TableKind::Policy.name(BRIDGE)]);
    let mut watch = node.netns.run(open).unwrap().unwrap();
    assert!(!watch.lost().unwrap());
    for sees_restores in [[false, false], [false, true], [true, false], [true, true]] {
        for sees_restore in sees_restores {
            flush(&node);
            assert!(watch.lost().unwrap(), "{sees_restores:?}");
            assert!(node.keeper.restore().unwrap());
            assert!(!(sees_restore && watch.lost().unwrap()));
        }
    }
}

/// Each change between four kinds of isolation. A table that was replaced has another handle.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn hooks_follow_the_policies_and_the_tables_stay() {
    let mut cluster = cluster();
    let mut node = Node::new(&cluster, "node0");
    let mut nft = Nft::open_in(&node.netns).unwrap();
    let (table, mut first) = (TableKind::Policy.name(BRIDGE), None);
    let kinds = [
        ("Ingress", 4),
        ("Egress", 4),
        ("Ingress, Egress", 4),
        ("", 3),
    ];
    for (types, hooks) in kinds
        .iter()
        .flat_map(|from| kinds.map(|to| [*from, to]))
        .flatten()
    {
        let closed = || policy(&format!("{{podSelector: {{}}, policyTypes: [{types}]}}"));
        cluster.network_policies = Vec::from_iter((!types.is_empty()).then(closed));
        node.enforce(&cluster);
        let families = [Family::Inet, Family::Bridge];
        let observed = families.map(|family| nft.observe(family, &table).unwrap().unwrap());
        let chains = observed.iter().flat_map(|one| &one.chains);
        let judging = chains.filter(|(name, hook)| hook.is_some() && !name.starts_with("stamp_"));
        assert_eq!(judging.count(), hooks, "{types}");
        let handles = families.map(|family| nft.tables(family).unwrap()[&table]);
        assert_eq!(handles, *first.get_or_insert(handles), "{types}");
        let verdict = [(connection(&cluster), types.is_empty())];
        assert_eq!(node.wrong(&verdict, Way::Pod), [], "{types}");
    }
}

/// Settings of a router whose last run has saved this policy.
fn saved(directory: &Path, spec: &Value) -> Settings {
    let file = directory.join("weft.toml");
    let text =
        format!("state_dir = {directory:?}\npolicies = {directory:?}\nbridge = {BRIDGE:?}\n");
    fs::write(&file, text).unwrap();
    let settings = settings::load(Options::default(), Some(&file), "node0").unwrap();
    let manifest = json!({
        "kind": "NetworkPolicy", "metadata": {"name": "closed", "namespace": "x"}, "spec": spec,
    });
    let inventory = Inventory::new(&settings, std::iter::empty()).snapshot();
    fs::write(
        directory.join("policies.json"),
        inventory.save(1, vec![manifest]),
    )
    .unwrap();
    settings
}

/// The pods of the node, as the router's records have them.
fn pods(node: &Node, cluster: &Cluster) -> Vec<(AttachmentRef, OwnPod)> {
    let pods = node.interfaces.iter().zip(&cluster.pods).enumerate();
    let pods = pods.map(|(number, (interface, pod))| {
        let attachment = AttachmentRef::new(format!("c{}", number + 1), "eth0");
        let own = OwnPod {
            names: Vec::new(),
            pod: PodRef {
                namespace: pod.namespace.clone(),
                name: pod.name.clone(),
                uid: None,
            },
            interface: interface.clone(),
            labels: (*pod.labels).clone(),
        };
        (attachment, own)
    });
    pods.collect()
}

/// Another program deletes all rules, and the router restarts without the API server.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn saved_policies_apply_before_anything_else() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, "node0");
    let directory = tempfile::tempdir().unwrap();
    let settings = saved(directory.path(), &json!({"podSelector": {}}));
    let pods = pods(&node, &cluster).into_iter();
    let runtime = Runtime::new().unwrap();
    node.netns
        .run(|| runtime.block_on(Enforcement::resume(&settings, pods)))
        .unwrap();
    let forbidden = connection(&cluster);
    let allowed = Connection {
        server: cluster.pods[3].addresses[0],
        ..forbidden
    };
    let verdicts = [(forbidden, false), (allowed, true)];
    assert_eq!(node.wrong(&verdicts, Way::Pod), []);
}

/// Another program deletes all rules again and again, before the router has read the policies.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn saved_policies_apply_again_whenever_rules_are_lost() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, "node0");
    let directory = tempfile::tempdir().unwrap();
    let settings = saved(directory.path(), &json!({"podSelector": {}}));
    let pods = pods(&node, &cluster).into_iter();
    let enforcement = node
        .netns
        .run(|| {
            Enforcement::new(
                &settings,
                Inventory::new(&settings, pods),
                Conditions::default(),
                Default::default(),
            )
        })
        .unwrap();
    let runtime = Runtime::new().unwrap();
    for _ in 0..3 {
        flush(&node);
        runtime.block_on(enforcement.restore());
        let forbidden = [(connection(&cluster), false)];
        assert_eq!(node.wrong(&forbidden, Way::Pod), []);
    }
}

/// Such a policy would delay each pod by seconds. A pod that it selects stays isolated.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn policy_that_is_too_large_is_closed_and_named() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, "node0");
    let directory = tempfile::tempdir().unwrap();
    let block = |number: u32| {
        let first = Ipv4Addr::from(0x1400_0000 + number * 256);
        json!({"ipBlock": {"cidr": format!("{first}/25")}})
    };
    let mut blocks: Vec<_> = (0..60_000).map(block).collect();
    blocks.push(json!({"podSelector": {}}));
    let spec = json!({"podSelector": {}, "ingress": [{"from": blocks}]});
    let settings = saved(directory.path(), &spec);
    let pods = pods(&node, &cluster).into_iter();
    let conditions = Conditions::default();
    let enforcement = node
        .netns
        .run(|| {
            Enforcement::new(
                &settings,
                Inventory::new(&settings, pods),
                conditions.clone(),
                Default::default(),
            )
        })
        .unwrap();
    let runtime = Runtime::new().unwrap();
    runtime.block_on(enforcement.restore());
    let message = conditions.message(Trouble::PolicyTooLarge).unwrap();
    assert!(message.starts_with("NetworkPolicy x/closed: "), "{message}");
    let connection = connection(&cluster);
    assert_eq!(node.wrong(&[(connection, false)], Way::Pod), []);
    let question = PolicyQuestion {
        from: connection.client.to_string(),
        to: connection.server.to_string(),
        port: "udp/80".to_owned(),
    };
    let answer = runtime
        .block_on(enforcement.why(question, &settings, &Default::default()))
        .unwrap();
    let reason = answer.ingress.unwrap().reason;
    assert!(!answer.allowed && reason.contains("too large"), "{reason}");
    assert!(answer.remedies.is_empty(), "a rule would not apply");
}
