//! Random events, after each of which the tables and the journal are compared with the whole state.

use std::collections::BTreeMap;

use mesh::SplitMix64;
use policy::Tables;
use wire::PeerId;

use super::*;
use crate::inventory::{News, NodeAddress, NodeFacts, Nodes};
use crate::policies::compiled::Compiled;
use crate::shared::Shared;

const APPS: [&str; 3] = ["web", "db", "job"];

/// Few addresses, so that pods and nodes claim the same ones.
fn address(number: u8) -> IpAddr {
    IpAddr::from([10, 40, number % 2, number])
}

fn record(name: &str, address: IpAddr, app: &str) -> Vec<u8> {
    let pod =
        json!({"namespace": "shop", "name": name, "addresses": [address], "labels": {"app": app}});
    json!({"pod": pod}).to_string().into_bytes()
}

fn allowing(app: &str, block: u8) -> (Name, Value) {
    let pods = json!({"podSelector": {"matchLabels": {"app": app}}});
    let block = json!({"ipBlock": {"cidr": format!("{}/32", address(block))}});
    policy(
        app,
        json!({"podSelector": {}, "ingress": [{"from": [pods, block]}]}),
    )
}

/// What other nodes announce, and what the API server lists.
#[derive(Default)]
struct Others {
    records: BTreeMap<u8, BTreeMap<u8, Vec<u8>>>,
    nodes: Nodes,
}

fn random_event(policies: &mut Policies, others: &mut Others, random: &mut SplitMix64) {
    let mut below = |bound: u8| u8::try_from(random.below(bound.into())).unwrap();
    let (node, number, app) = (2 + below(3), below(8), APPS[usize::from(below(3))]);
    let (name, at) = (format!("p{number}"), address(number));
    let (attachment, pod) = own_pod("shop", &name, &at.to_string());
    match below(16) {
        0 => apply(policies, allowing(app, number)),
        1 => drop(policies.set_strangers([at].into())),
        2 => change(policies, |all| all.add_pod(attachment, pod)),
        3 => change(policies, |all| all.remove_pod(&attachment)),
        4 => change(policies, |all| {
            all.describe("shop", &name, Some(description(app)))
        }),
        5 => policies.inventory.set_addresses([], [at]),
        6 => change(policies, |all| {
            all.update_peers([(PeerId([node; 8]), News::Away)])
        }),
        7 => {
            let facts = NodeFacts {
                uid: name,
                addresses: vec![NodeAddress {
                    internal: true,
                    address: at,
                }],
                network_unavailable: None,
                is_out_of_service: false,
                is_cordoned: false,
                membership: None,
                labels: Arc::default(),
            };
            let name = format!("n{}", node - 1);
            if others.nodes.remove(&name).is_none() {
                others.nodes.insert(name, facts.into());
            }
            change(policies, |all| {
                all.set_nodes(Arc::new(others.nodes.clone()))
            });
        }
        kind => {
            let records = others.records.entry(node).or_default();
            match kind {
                8 => records.clear(),
                9 | 10 => drop(records.remove(&number)),
                11 => drop(
                    records.insert(
                        u8::MAX,
                        json!({"node": {"overlay_addresses": [at]}})
                            .to_string()
                            .into_bytes(),
                    ),
                ),
                _ => drop(records.insert(number, record(&name, at, app))),
            }
            change(policies, |all| {
                all.update_peers([announced(node, records.values().cloned().collect())])
            });
        }
    }
}

#[test]
fn updates_equal_a_full_compile_after_each_event() {
    for seed in 0..40 {
        let (policies, mut others, mut random) = (
            Shared::new(policies()),
            Others::default(),
            SplitMix64::new(seed),
        );
        apply(&mut policies.lock(), allowing("web", 0));
        let inventory = policies.lock().inventory.clone();
        let (mut compiled, mut tables) = (Compiled::new(&inventory.snapshot()), Tables::default());
        for step in 0..60 {
            for _ in 0..=seed % 3 {
                random_event(&mut policies.lock(), &mut others, &mut random);
            }
            tables.apply(compiled.update(&policies, &inventory.snapshot(), &Shared::default()));
            assert_eq!(
                tables,
                policies.lock().cluster().compile("n1"),
                "seed {seed}, step {step}"
            );
        }
    }
}

#[test]
fn cluster_around_two_addresses_judges_like_the_whole() {
    for seed in 0..20 {
        let (mut policies, mut others, mut random) =
            (policies(), Others::default(), SplitMix64::new(seed));
        apply(&mut policies, allowing("web", 0));
        for step in 0..64 {
            random_event(&mut policies, &mut others, &mut random);
            let [client, server] = [step / 8, step % 8].map(address);
            let connection = Connection {
                client,
                server,
                protocol: policy::Protocol::Tcp,
                port: 80,
            };
            let part = policies.cluster_around(&[client, server].into(), false);
            let [part, whole] = [part, policies.cluster()].map(|cluster| {
                let owners = [client, server].map(|end| cluster.owner(end));
                format!("{owners:?} {:?}", cluster.judge(&connection))
            });
            assert_eq!(part, whole, "seed {seed}, step {step}");
        }
    }
}

/// All that a restarted router knows.
fn restored(file: &[u8], journal: &[u8]) -> BTreeSet<String> {
    let mut policies = without_pods(true);
    for number in 0..8 {
        let (attachment, pod) =
            own_pod("shop", &format!("p{number}"), &format!("10.33.0.{number}"));
        change(&policies, |all| all.add_pod(attachment, pod));
    }
    assert!(policies.restore(file, journal));
    let Cluster {
        pods,
        nodes,
        network_policies,
        ..
    } = policies.cluster();
    pods.iter()
        .map(|pod| format!("{pod:?}"))
        .chain([format!("{nodes:?} {network_policies:?}")])
        .collect()
}

#[test]
fn file_and_journal_equal_a_new_file_after_each_event() {
    for seed in 0..20 {
        let (mut policies, mut others, mut random) =
            (policies(), Others::default(), SplitMix64::new(seed));
        let (file, mut journal) = (save(&policies), Vec::new());
        for step in 0..30 {
            let (earlier, revision, before) = (
                policies.inventory.snapshot(),
                policies.revision,
                restored(&file, &journal),
            );
            for _ in 0..=seed % 3 {
                random_event(&mut policies, &mut others, &mut random);
            }
            let manifests = (policies.revision != revision).then(|| policies.saved());
            journal.extend(
                policies
                    .inventory
                    .snapshot()
                    .save_changes(1, &earlier, manifests),
            );
            assert_eq!(
                restored(&file, &journal),
                restored(&save(&policies), &[]),
                "seed {seed}, step {step}"
            );
            assert_eq!(
                restored(&file, &journal[..journal.len() - 5]),
                before,
                "a torn line"
            );
        }
        let other = two_nodes().save(2, Vec::new());
        assert_eq!(
            restored(&other, &journal),
            restored(&other, &[]),
            "the journal of another file"
        );
    }
}

#[test]
fn pod_elsewhere_changes_one_element_and_writes_one_record() {
    let policies = Shared::new(policies());
    apply(&mut policies.lock(), allowing("web", 0));
    let inventory = policies.lock().inventory.clone();
    let announce = |node: u8, pods: u8| {
        let records = (0..pods)
            .map(|pod| record(&format!("p{pod}"), IpAddr::from([10, 41, node, pod]), "web"));
        change(&policies.lock(), |all| {
            all.update_peers([announced(node, records.collect())])
        });
    };
    (2..100).for_each(|node| announce(node, 30));
    let mut compiled = Compiled::new(&inventory.snapshot());
    assert!(
        compiled
            .update(&policies, &inventory.snapshot(), &Shared::default())
            .peers
            .len()
            >= 98 * 30
    );
    for pods in [31, 30, 29] {
        let earlier = inventory.snapshot();
        announce(7, pods);
        let update = compiled.update(&policies, &inventory.snapshot(), &Shared::default());
        assert_eq!((update.peers.len(), update.rest), (1, None));
        assert!(inventory.snapshot().save_changes(1, &earlier, None).len() < 300);
    }
}

#[test]
fn unchanged_pods_are_reused_and_equal_newly_parsed_ones() {
    let (mut random, mut records) = (SplitMix64::new(1), BTreeMap::new());
    let announce = |policies: &Policies, records: &BTreeMap<u8, Vec<u8>>| {
        change(policies, |all| {
            all.update_peers([announced(3, records.values().cloned().collect())])
        });
        policies
            .inventory
            .snapshot()
            .peer(PeerId([3; 8]))
            .unwrap()
            .pods
            .clone()
    };
    let (running, mut before) = (policies(), Vec::new());
    for _ in 0..100 {
        let [number, app] = [8, 3].map(|bound| u8::try_from(random.below(bound)).unwrap());
        records.insert(
            number,
            record(
                &format!("p{number}"),
                address(number),
                APPS[usize::from(app)],
            ),
        );
        let pods = announce(&running, &records);
        assert_eq!(pods, announce(&policies(), &records));
        let parsed = pods
            .iter()
            .filter(|pod| !before.iter().any(|old| Arc::ptr_eq(old, pod)));
        assert!(parsed.count() <= 1);
        before = pods;
    }
}
