//! Benchmarks the compiler of network policies: 10,000 pods, 1,000 policies, and a node with 100 of
//! the pods. Then policies with 25,000 address blocks, or as many ranges of ports.

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use criterion::{Criterion, criterion_group, criterion_main};
use ipnet::IpNet;
use policy::{
    Block, Closed, Cluster, Direction, Labels, Namespaces, NetworkPolicy, Operator, Peer, Pod,
    PodSelector, Port, Protocol, Requirement, Rule, Selector,
};

const PODS: u32 = 10_000;
const NODES: u32 = 100;
const NAMESPACES: u32 = 250;

fn labels(pairs: &[(&str, u32)]) -> Labels {
    let pairs = pairs.iter();
    pairs
        .map(|(key, value)| ((*key).to_owned(), value.to_string()))
        .collect()
}

fn selector(key: &str, value: u32) -> Selector {
    let requirement = Requirement {
        key: key.to_owned(),
        operator: Operator::In([value.to_string()].into()),
    };
    [requirement].into_iter().collect()
}

/// Each namespace has four policies. One allows its own pods, the others those of a team.
fn cluster() -> Cluster {
    let mut cluster = Cluster::default();
    for index in 0..NAMESPACES {
        let name = index.to_string();
        cluster
            .namespaces
            .insert(name.clone(), labels(&[("team", index % 25)]));
        for app in 0..4 {
            let namespaces = match app {
                0 => Namespaces::Named(name.clone()),
                _ => Namespaces::Labelled(selector("team", (index + app) % 25)),
            };
            let pods = selector("app", app);
            let rule = Rule {
                peers: vec![Peer::Pods(PodSelector { namespaces, pods })],
                ports: vec![Port::Range(Protocol::Tcp, 80, 80)],
            };
            cluster.network_policies.push(NetworkPolicy {
                namespace: name.clone(),
                name: app.to_string(),
                pods: selector("app", app),
                ingress: Some(vec![rule.clone()]),
                egress: Some(vec![rule]),
            });
        }
    }
    cluster.pods = (0..PODS)
        .map(|index| {
            Arc::new(Pod {
                namespace: (index % NAMESPACES).to_string(),
                name: index.to_string(),
                node: (index / (PODS / NODES)).to_string().into(),
                addresses: vec![IpAddr::V4((0x0a20_0000 + index).into())],
                labels: Arc::new(labels(&[("app", index / NAMESPACES % 4), ("pod", index)])),
                ports: Vec::new(),
            })
        })
        .collect();
    cluster
}

fn compile(c: &mut Criterion) {
    let mut cluster = cluster();
    c.bench_function("policy, 10,000 pods, 1,000 policies: compile", |b| {
        b.iter(|| black_box(cluster.compile("0")));
    });
    let before = cluster.compile("0");
    assert!(!before.peers.is_empty());
    let mut closed = Closed::default();
    cluster.compile_or_close("0", &mut closed);
    assert!(closed.names().is_empty(), "too large: {closed:?}");
    let policy = &mut cluster.network_policies[0];
    assert!(policy.rules(Direction::Ingress).is_some());
    policy.ingress = None;
    let after = cluster.compile("0");
    c.bench_function("policy, 10,000 pods, 1,000 policies: compare", |b| {
        let update = before.update_to(after.clone());
        b.iter(|| black_box(before.may_forbid(&update)));
    });
}

/// A policy for the first application of a namespace.
fn policy(name: u32, rules: Vec<Rule>) -> NetworkPolicy {
    NetworkPolicy {
        namespace: "0".to_owned(),
        name: format!("large {name}"),
        pods: selector("app", 0),
        ingress: None,
        egress: Some(rules),
    }
}

fn block(address: impl Into<IpAddr>, len: u8, except: Vec<IpNet>) -> Peer {
    let network = IpNet::new(address.into(), len).expect("a valid length");
    Peer::Block(Block {
        network: network.trunc(),
        except,
    })
}

fn v4(number: u32) -> Ipv4Addr {
    (0x1400_0000 + number * 256).into()
}

fn port(number: u32) -> Port {
    let port = u16::try_from(number % 60_000).expect("below 60,000") + 1;
    Port::Range(Protocol::Tcp, port, port)
}

/// Policies with so many blocks or ranges of ports, by what is special.
fn large(count: u32) -> [(&'static str, Vec<NetworkPolicy>); 7] {
    let rule = |peers, ports| Rule { peers, ports };
    let plain = |number| block(v4(number), 24, Vec::new());
    let but_a_part = |number| {
        let part = IpNet::new(v4(number).into(), 26).expect("a valid length");
        block(v4(number), 24, vec![part])
    };
    let v6 = |number: u32| {
        let address = (0x2001_0db8_u128 << 96) + (u128::from(number) << 64);
        block(Ipv6Addr::from(address), 64, Vec::new())
    };
    let shared = |number: u32| {
        let blocks = (0..count / 25).filter(|block| (block + number).is_multiple_of(10));
        rule(blocks.map(plain).collect(), vec![port(number)])
    };
    let overlapping = |name: u32| {
        let blocks = (0..count / 100).map(|number| {
            let random = (name * 1000 + number).wrapping_mul(0x9e37_79b1);
            let len = u8::try_from(10 + random % 18).expect("a valid length");
            block(Ipv4Addr::from(0x1400_0000 + (random >> 8)), len, Vec::new())
        });
        policy(name, vec![rule(blocks.collect(), Vec::new())])
    };
    let ports = |number: u32| {
        let ports = (0..count / 250).map(|index| port((number * 100 + index) * 2));
        rule(vec![plain(number % 25)], ports.collect())
    };
    let one = |peers| vec![policy(0, vec![rule(peers, Vec::new())])];
    [
        ("one rule", one((0..count).map(plain).collect())),
        ("exceptions", one((0..count / 2).map(but_a_part).collect())),
        ("IPv6", one((0..count).map(v6).collect())),
        (
            "one rule for each",
            vec![policy(
                0,
                (0..count)
                    .map(|number| rule(vec![plain(number)], vec![port(number / 250)]))
                    .collect(),
            )],
        ),
        (
            "250 rules share them",
            vec![policy(0, (0..250).map(shared).collect())],
        ),
        (
            "100 policies, overlapping",
            (0..100).map(overlapping).collect(),
        ),
        ("ports", vec![policy(0, (0..250).map(ports).collect())]),
    ]
}

fn compile_large(c: &mut Criterion) {
    let mut group = c.benchmark_group("policy, 25,000 address blocks");
    group.sample_size(10);
    for (shape, policies) in large(25_000) {
        let mut cluster = cluster();
        cluster.network_policies.extend(policies);
        group.bench_function(format!("{shape}: compile"), |b| {
            b.iter(|| black_box(cluster.compile("0")));
        });
    }
    group.finish();
}

criterion_group!(benches, compile, compile_large);
criterion_main!(benches);
