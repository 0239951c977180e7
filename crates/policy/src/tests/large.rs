//! Policies with many address blocks and ports.

use std::cell::Cell;

use ipnet::IpNet;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, TestRunner};

use super::*;
use crate::compile::{TooLarge, WORK_FOR_EACH};

/// Blocks, or ranges of ports, of the policies below.
const MANY: u32 = 25_000;

fn block(network: IpNet, except: Vec<IpNet>) -> Peer {
    Peer::Block(Block { network, except })
}

fn network(address: impl Into<IpAddr>, len: u8) -> IpNet {
    IpNet::new(address.into(), len).unwrap().trunc()
}

/// Blocks of 256 addresses, from 20.0.0.0 on.
fn v4(number: u32) -> IpNet {
    network((0x1400_0000_u32 + number * 256).to_be_bytes(), 24)
}

fn policy(name: usize, pod: &str, egress: Vec<Rule>) -> NetworkPolicy {
    let app = Requirement {
        key: "app".to_owned(),
        operator: Operator::In([pod.to_owned()].into()),
    };
    NetworkPolicy {
        namespace: "shop".to_owned(),
        name: name.to_string(),
        pods: Selector::from_iter([app]),
        ingress: None,
        egress: Some(egress),
    }
}

fn ports(number: u32) -> Vec<Port> {
    let port = u16::try_from(number % 60_000 + 1).unwrap();
    vec![Port::Range(Protocol::Tcp, port, port)]
}

/// Large policies of all shapes, by what is special.
fn shapes() -> Vec<(&'static str, Vec<NetworkPolicy>)> {
    let to = |peers: Vec<Peer>, ports: Vec<Port>| Rule { peers, ports };
    let one = |peers| vec![policy(0, "web", vec![to(peers, Vec::new())])];
    let rules = |count: u32, rule: &dyn Fn(u32) -> Rule| {
        vec![policy(0, "web", (0..count).map(rule).collect())]
    };
    let mut random = TestRunner::deterministic();
    let mut overlapping = |_| {
        let any = (any::<[u8; 3]>(), 9..29_u8)
            .prop_map(|([a, b, c], len)| block(network([20, a, b, c], len), Vec::new()));
        vec(any, 250).new_tree(&mut random).unwrap().current()
    };
    let plain = |number| block(v4(number), Vec::new());
    vec![
        ("blocks", one((0..MANY).map(plain).collect())),
        (
            "exceptions",
            one((0..MANY / 2)
                .map(|number| block(v4(number), vec![network(v4(number).addr(), 26)]))
                .collect()),
        ),
        (
            "one block with exceptions",
            one(vec![block(
                network([20, 0, 0, 0], 6),
                (0..MANY).map(|number| v4(number * 2)).collect(),
            )]),
        ),
        (
            "IPv6",
            one((0..MANY)
                .map(|number| {
                    let address = (0x2001_0db8_u128 << 96) + (u128::from(number) << 64);
                    block(network(address.to_be_bytes(), 64), Vec::new())
                })
                .collect()),
        ),
        (
            "a rule for each block",
            rules(MANY, &|number| to(vec![plain(number)], ports(number / 250))),
        ),
        (
            "rules that share blocks",
            rules(250, &|rule| {
                let shared = (0..1000).filter(|block| (block + rule) % 10 == 0);
                to(shared.map(plain).collect(), ports(rule))
            }),
        ),
        (
            "policies with overlapping blocks",
            (0..100)
                .map(|number| policy(number, "web", vec![to(overlapping(number), Vec::new())]))
                .collect(),
        ),
        (
            "ports",
            rules(250, &|rule| {
                let all = (0..100).flat_map(|port| ports((rule * 100 + port) * 2));
                to(vec![plain(rule % 25)], all.collect())
            }),
        ),
    ]
}

/// The work is counted, because time is not the same everywhere.
#[test]
#[ignore = "slow: .ci/full"]
fn work_grows_with_the_size_of_policies() {
    for (shape, policies) in shapes() {
        let mut cluster = cluster();
        cluster.network_policies = policies;
        let tables = cluster.compile_within("node0", WORK_FOR_EACH * MANY as usize);
        assert!(tables.is_ok(), "{shape}: too much work");
    }
}

#[test]
fn only_policies_that_are_too_large_are_closed() {
    let mut cluster = cluster();
    cluster.network_policies.extend(shapes().swap_remove(0).1);
    let rule = Rule {
        peers: vec![block(v4(1), Vec::new())],
        ports: Vec::new(),
    };
    cluster.network_policies.push(policy(1, "db", vec![rule]));
    let mut closed = Closed::default();
    let tables = cluster.close_beyond(10_000, "node0", &mut closed);
    assert_eq!(closed.names(), ["NetworkPolicy shop/0"]);
    let to_block = |client| Connection {
        client: address(client),
        server: address("20.0.1.9"),
        protocol: Protocol::Tcp,
        port: 80,
    };
    let allowed = ["web", "db"].map(|client| tables.allows(&to_block(client)));
    assert_eq!(allowed, [false, true]);
}

/// Separate blocks cost the kernel most. More than these delay each pod by seconds.
#[test]
fn policy_with_60_000_blocks_is_too_large() {
    for (count, expected) in [(MANY, &[][..]), (60_000, &["NetworkPolicy shop/0"])] {
        let half = |number| network(v4(number).addr(), 25);
        let rule = Rule {
            peers: (0..count)
                .map(|number| block(half(number), Vec::new()))
                .collect(),
            ports: Vec::new(),
        };
        let mut cluster = cluster();
        cluster.network_policies = vec![policy(0, "web", vec![rule])];
        let mut closed = Closed::default();
        cluster.compile_or_close("node0", &mut closed);
        assert_eq!(closed.names(), expected, "{count} blocks");
    }
}

/// Each pod that comes or goes waits for this.
#[test]
fn search_for_policies_that_are_too_large_is_short_and_not_repeated() {
    let with = |count: usize, blocks: u32| {
        let mut cluster = cluster();
        let rule = || Rule {
            peers: (0..blocks)
                .map(|number| block(v4(number), Vec::new()))
                .collect(),
            ports: Vec::new(),
        };
        cluster.network_policies = (0..count)
            .map(|name| policy(name, "web", vec![rule()]))
            .collect();
        cluster
    };
    let compiled = Cell::new(0);
    // Ten of the policies fit.
    let compile = |cluster: &Cluster| {
        compiled.set(compiled.get() + 1);
        match cluster.rules().count() {
            ..=10 => Ok(Tables::default()),
            _ => Err(TooLarge),
        }
    };
    let mut closed = Closed::default();
    let mut check = |mut cluster: Cluster, most, expected| {
        compiled.set(0);
        let tables = cluster.close_until(compile, 50, "node0", &mut closed);
        assert!(
            tables.is_ok() && compiled.get() <= most,
            "{}",
            compiled.get()
        );
        assert_eq!(closed.names().len(), expected);
    };
    check(with(500, 5), 3, 490);
    check(with(500, 5), 1, 490);
    // One more policy.
    check(with(501, 5), 2, 491);
    // All are smaller, and some are gone.
    check(with(10, 4), 1, 0);
}

/// Small policies of many pods take work, too.
#[test]
fn small_policies_are_never_closed() {
    let mut cluster = cluster();
    cluster.network_policies.extend(shapes().swap_remove(0).1);
    let mut closed = Closed::default();
    let never = |_: &Cluster| Err(TooLarge);
    let tables = cluster.close_until(never, MANY as usize, "node0", &mut closed);
    assert!(tables.is_err() && closed.names().is_empty(), "{closed:?}");
}

/// A small network, so that blocks contain, touch and except each other.
fn any_network() -> impl Strategy<Value = IpNet> {
    let v4 = (any::<u8>(), 23..33_u8).prop_map(|(last, len)| network([203, 0, 113, last], len));
    let v6 = (any::<u8>(), 119..129_u8).prop_map(|(last, len)| {
        let address = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(last)]);
        network(address, len)
    });
    prop_oneof![4 => v4, 1 => v6, 1 => Just(network([0; 4], 0)), 1 => Just(network([0; 16], 0))]
}

proptest! {
    #![proptest_config(Config::with_cases(64))]
    #[test]
    fn every_address_is_judged_by_its_blocks(
        rules in vec((vec((any_network(), vec(any_network(), 0..4)), 1..6), option::of(80..84_u16)), 1..6),
        limit in option::of(0..3000_usize),
    ) {
        let mut cluster = cluster();
        let rule = |(blocks, port): (Vec<(IpNet, Vec<IpNet>)>, Option<u16>)| Rule {
            peers: blocks.into_iter().map(|(network, except)| block(network, except)).collect(),
            ports: port.into_iter().map(|port| Port::Range(Protocol::Tcp, port, port)).collect(),
        };
        for (number, rules) in rules.chunks(2).enumerate() {
            let rules = rules.iter().cloned().map(rule).collect();
            cluster.network_policies.push(policy(number, "web", rules));
        }
        // Closed policies are judged as such.
        let limit = limit.unwrap_or(usize::MAX);
        let tables = cluster.close_beyond(limit, "node0", &mut Closed::default());
        let v4 = (0..=255).flat_map(|last| [[203, 0, 112, last], [203, 0, 113, last]]);
        let v6 = (0..=0x1ff).map(|last| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last]));
        let others = ["0.0.0.0", "255.255.255.255", "::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"];
        let others = others.map(|text| text.parse().unwrap());
        for server in v4.map(IpAddr::from).chain(v6).chain(others) {
            for port in 80..85 {
                let client = address("web");
                let connection = Connection { client, server, protocol: Protocol::Tcp, port };
                let judged = cluster.judge(&connection).allowed();
                prop_assert_eq!(judged, tables.allows(&connection), "{:?}", connection);
            }
        }
    }
}
