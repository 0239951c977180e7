//! Properties of random clusters: the tables agree with the policies, and change as they should.

use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;

const NAMESPACES: [&str; 3] = ["a", "b", "c"];
const NODES: [&str; 2] = ["node0", "node1"];
/// Addresses outside the cluster, inside and outside of [`BLOCKS`].
const OTHERS: [&str; 3] = ["203.0.113.1", "203.0.113.200", "2001:db8::1"];
/// Addresses of the pods' range that no pod has.
const FREE: [&str; 2] = ["10.32.0.100", "10.32.0.3"];
const DOMAINS: [&str; 3] = ["a.x.test", "*.x.test", "*.y.test"];
const NAMES: [&str; 3] = ["a.x.test", "b.a.x.test", "y.test"];
/// Those of a pod and a node are no hosts.
const NAMED: [&str; 5] = [OTHERS[0], OTHERS[1], OTHERS[2], FREE[1], "192.0.2.11"];
const BLOCKS: [&str; 8] = [
    "203.0.113.1/32",
    "0.0.0.0/0",
    "10.32.0.0/12",
    "10.32.0.0/30",
    "203.0.113.0/25",
    "192.0.2.10/32",
    "::/0",
    "fd00::/126",
];
const PORTS: [(Protocol, u16); 6] = [
    (Protocol::Tcp, 80),
    (Protocol::Tcp, 81),
    (Protocol::Udp, 80),
    (Protocol::Udp, 53),
    (Protocol::Sctp, 0),
    (Protocol::Other, 0),
];

fn labels() -> impl Strategy<Value = Labels> {
    let label = (select(&["x", "y"][..]), select(&["0", "1"][..]));
    vec(label, 0..3).prop_map(|pairs| super::labels(&pairs))
}

fn selector() -> impl Strategy<Value = Selector> {
    let values = btree_set(select(&["0", "1"][..]).prop_map(str::to_owned), 1..3);
    let operator = prop_oneof![
        values.clone().prop_map(Operator::In),
        values.prop_map(Operator::NotIn),
        Just(Operator::Exists),
        Just(Operator::DoesNotExist),
    ];
    let requirement = (select(&["x", "y"][..]), operator).prop_map(|(key, operator)| Requirement {
        key: key.to_owned(),
        operator,
    });
    vec(requirement, 0..2).prop_map(Selector::from_iter)
}

fn pod_selector() -> impl Strategy<Value = PodSelector> {
    let named = select(&NAMESPACES[..]).prop_map(|name| Namespaces::Named(name.to_owned()));
    let namespaces = prop_oneof![named, selector().prop_map(Namespaces::Labelled)];
    (namespaces, selector()).prop_map(|(namespaces, pods)| PodSelector { namespaces, pods })
}

fn rule() -> impl Strategy<Value = Rule> {
    let network = || select(&BLOCKS[..]).prop_map(|text| text.parse().unwrap());
    let block = (network(), vec(network(), 0..2));
    let peer = prop_oneof![
            4 => pod_selector().prop_map(Peer::Pods),
            1 => selector().prop_map(Peer::Nodes),
            2 => block.prop_map(|(network, except)| Peer::Block(Block { network, except })),
            1 => Just(Peer::NewPods("10.32.0.0/12".parse().unwrap())),
            2 => select(&DOMAINS[..]).prop_map(|text| Peer::Domain(text.parse().unwrap())),
    1 => Just(Peer::Unknown),
        ];
    let port = prop_oneof![
        select(&PORTS[..]).prop_map(|(protocol, _)| Port::All(protocol)),
        (80..82_u16, 0..2_u16).prop_map(|(port, more)| Port::Range(
            Protocol::Tcp,
            port,
            port + more
        )),
        Just(Port::Range(Protocol::Udp, 53, 53)),
        option::of(Just(Protocol::Tcp)).prop_map(|protocol| Port::Named("p".to_owned(), protocol)),
    ];
    (vec(peer, 0..3), vec(port, 0..3)).prop_map(|(peers, ports)| Rule { peers, ports })
}

fn network_policy() -> impl Strategy<Value = NetworkPolicy> {
    let rules = || option::of(vec(rule(), 0..3));
    let parts = (select(&NAMESPACES[..]), selector(), rules(), rules());
    parts.prop_map(|(namespace, pods, ingress, egress)| NetworkPolicy {
        namespace: namespace.to_owned(),
        name: String::new(),
        pods,
        ingress,
        egress,
    })
}

fn cluster_policy() -> impl Strategy<Value = ClusterPolicy> {
    let rules = || {
        let action = select(&[Action::Accept, Action::Deny, Action::Pass][..]);
        let rule = (action, rule()).prop_map(|(action, rule)| ClusterRule {
            name: String::new(),
            action,
            rule,
        });
        vec(rule, 0..3)
    };
    let tier = select(&[Tier::Admin, Tier::Baseline][..]);
    let parts = (tier, pod_selector(), rules(), rules());
    parts.prop_map(|(tier, subject, ingress, egress)| ClusterPolicy {
        kind: "ClusterNetworkPolicy",
        name: String::new(),
        tier,
        priority: 0,
        subject,
        ingress,
        egress,
    })
}

fn host() -> impl Strategy<Value = (IpAddr, HostNames)> {
    let names = btree_set(select(&NAMES[..]).prop_map(str::to_owned), 0..3);
    (
        select(&NAMED[..]).prop_map(|text| text.parse().unwrap()),
        names,
    )
}

/// A cluster whose cluster policies have different priorities.
fn cluster() -> impl Strategy<Value = Cluster> {
    let port = (select(&PORTS[..3]), select(&["p", "q"][..]));
    let ports = vec(
        port.prop_map(|((protocol, port), name)| (name, protocol, port)),
        0..2,
    );
    let pod = (select(&NAMESPACES[..]), select(&NODES[..]), labels(), ports);
    let namespaces = vec(labels(), NAMESPACES.len());
    let policies = (vec(network_policy(), 0..5), vec(cluster_policy(), 0..3));
    let strangers = btree_set(
        select(&FREE[..]).prop_map(|text| text.parse().unwrap()),
        0..2,
    );
    let parts = (
        namespaces,
        vec(pod, 1..7),
        policies,
        strangers,
        vec(host(), 0..4),
    );
    parts.prop_map(|(namespaces, pods, policies, strangers, hosts)| {
        let (network_policies, mut cluster_policies) = policies;
        for (priority, policy) in (0..).zip(&mut cluster_policies) {
            policy.priority = priority;
        }
        let pods = (1..)
            .zip(pods)
            .map(|(index, (namespace, node, labels, ports))| Pod {
                namespace: namespace.to_owned(),
                name: index.to_string(),
                node: node.into(),
                addresses: vec![
                    IpAddr::from([10, 32, 0, index]),
                    IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, index.into()]),
                ],
                labels: labels.into(),
                ports: ports
                    .into_iter()
                    .map(|(name, protocol, port)| NamedPort {
                        name: name.to_owned(),
                        protocol,
                        port,
                    })
                    .collect(),
            });
        let mut nodes = super::cluster().nodes;
        nodes[1]
            .addresses
            .push(IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 1, 1]));
        Cluster {
            namespaces: NAMESPACES
                .map(str::to_owned)
                .into_iter()
                .zip(namespaces)
                .collect(),
            pods: pods.map(Arc::new).collect(),
            nodes,
            strangers,
            hosts: hosts.into_iter().collect(),
            network_policies,
            cluster_policies,
            ..Cluster::default()
        }
    })
}

/// Connections between all addresses.
fn connections(cluster: &Cluster) -> Vec<Connection> {
    let nodes = cluster.nodes.iter().flat_map(|node| {
        let addresses = node.addresses.iter().chain(&node.overlay_addresses);
        addresses.copied()
    });
    let pods = cluster.pods.iter().flat_map(|pod| pod.addresses.clone());
    let others = OTHERS.iter().chain(&FREE).map(|text| text.parse().unwrap());
    let addresses: Vec<IpAddr> = nodes.chain(pods).chain(others).collect();
    let pairs = addresses
        .iter()
        .flat_map(|&client| addresses.iter().map(move |&server| (client, server)));
    pairs
        .flat_map(|(client, server)| {
            PORTS.map(|(protocol, port)| Connection {
                client,
                server,
                protocol,
                port,
            })
        })
        .collect()
}

fn tables(cluster: &Cluster) -> [Tables; 2] {
    NODES.map(|node| cluster.compile(node))
}

/// A change of a cluster.
#[derive(Clone, Debug)]
enum Event {
    /// A pod starts, perhaps with the addresses of another.
    Start(Index, u8),
    End(Index),
    Relabel(Index, Labels),
    Stranger(IpAddr),
    /// Without names, the host is forgotten.
    Host((IpAddr, HostNames)),
    /// The policies and namespaces become those of another cluster.
    Policies(Cluster),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
            6 => (any::<Index>(), 1..12_u8).prop_map(|(like, host)| Event::Start(like, host)),
            3 => any::<Index>().prop_map(Event::End),
            2 => (any::<Index>(), labels()).prop_map(|(node, labels)| Event::Relabel(node, labels)),
            1 => select(&FREE[..]).prop_map(|text| Event::Stranger(text.parse().unwrap())),
            4 => host().prop_map(Event::Host),
    1 => cluster().prop_map(Event::Policies),
        ]
}

/// Applies the events to a cluster without pods and to a compiler, and compares them after each.
fn follow(mut cluster: Cluster, events: Vec<Event>) {
    let templates = std::mem::take(&mut cluster.pods);
    let (mut compiler, mut tables) = (Compiler::new(NODES[0]), Tables::default());
    let of_node = |node: &Node| Claimant::Node(Arc::new(node.clone()));
    cluster.strangers.clear();
    cluster.hosts.clear();
    compiler.set_policies(cluster.clone());
    for node in &cluster.nodes {
        compiler.add(&of_node(node));
    }
    let mut pods = Vec::new();
    for (rank, event) in (0..).zip(events) {
        match event {
            Event::Start(like, host) => {
                let mut pod = Arc::clone(like.get(&templates));
                Arc::make_mut(&mut pod).addresses[0] = IpAddr::from([10, 32, 0, host]);
                cluster.pods.push(Arc::clone(&pod));
                let pod = Claimant::Pod(rank, pod);
                compiler.add(&pod);
                pods.push(pod);
            }
            Event::End(_) if pods.is_empty() => {}
            Event::End(pod) => {
                let index = pod.index(pods.len());
                cluster.pods.remove(index);
                compiler.remove(&pods.remove(index));
            }
            Event::Relabel(node, labels) => {
                let node = node.get_mut(&mut cluster.nodes);
                compiler.remove(&of_node(node));
                node.labels = labels.into();
                compiler.add(&of_node(node));
                if node.name == NODES[0] {
                    compiler.set_policies(cluster.clone());
                }
            }
            Event::Stranger(address) if cluster.strangers.remove(&address) => {
                compiler.remove(&Claimant::Stranger(address))
            }
            Event::Stranger(address) => {
                cluster.strangers.insert(address);
                compiler.add(&Claimant::Stranger(address));
            }
            Event::Host((address, names)) => {
                let host = Claimant::Host(address, names.clone());
                cluster.hosts.remove(&address);
                compiler.remove(&host);
                if !names.is_empty() {
                    cluster.hosts.insert(address, names);
                    compiler.add(&host);
                }
            }
            Event::Policies(other) => {
                cluster.namespaces = other.namespaces;
                cluster.network_policies = other.network_policies;
                cluster.cluster_policies = other.cluster_policies;
                compiler.set_policies(cluster.clone());
            }
        }
        let (update, wanted) = (compiler.update(), cluster.compile(NODES[0]));
        assert_eq!(update.peers, tables.update_to(wanted.clone()).peers);
        tables.apply(update);
        assert_eq!(tables, wanted);
    }
}

proptest! {
    #[test]
    fn updates_equal_a_full_compile_after_each_event(
        cluster in cluster(),
        events in vec(event(), 1..20),
    ) {
        follow(cluster, events);
    }

    #[test]
    fn tables_agree_with_policies(cluster in cluster()) {
        let tables = tables(&cluster);
        for connection in connections(&cluster) {
            let judgement = cluster.judge(&connection);
            let compiled = tables.iter().all(|tables| tables.allows(&connection));
            prop_assert_eq!(judgement.allowed(), compiled, "{:?} {:?}", connection, judgement);
        }
    }

    #[test]
    fn tables_agree_with_policies_at_each_local_address(mut cluster in cluster()) {
        let tables = cluster.compile(NODES[0]);
        let own = &cluster.nodes[0];
        let local = OTHERS.iter().map(|text| text.parse().unwrap());
        let local = local.chain([&own.addresses[..], &own.overlay_addresses].concat());
        // Another node may have an address of this one's inner interfaces.
        let local: Vec<IpAddr> = local.chain(cluster.nodes[1].addresses.clone()).collect();
        let networks = local.iter().map(|address| (*address).into()).collect();
        cluster.local_networks.insert(NODES[0].to_owned(), networks);
        for connection in connections(&cluster) {
            let client = cluster.owner(connection.client);
            if matches!(client, Owner::Pod(pod) if &*pod.node == NODES[0])
                && local.contains(&connection.server)
&& !matches!(cluster.owner(connection.server), Owner::Pod(_))
            {
                let (judged, compiled) = (cluster.judge(&connection), tables.allows_input(&connection));
                prop_assert_eq!(judged.allowed(), compiled, "{:?} {:?}", connection, judged);
                prop_assert!(compiled || tables.kept_from_node().contains(&connection.client));
            }
        }
    }

    #[test]
    fn names_and_order_of_policies_do_not_matter(cluster in cluster()) {
        let before = tables(&cluster);
        let mut changed = cluster;
        changed.network_policies.reverse();
        changed.cluster_policies.reverse();
        changed.pods.reverse();
        for (index, policy) in changed.network_policies.iter_mut().enumerate() {
            policy.name = index.to_string();
        }
        prop_assert_eq!(before, tables(&changed));
    }

    #[test]
    #[ignore = "slow: .ci/run"]
    fn open_connections_are_judged_again_if_one_is_forbidden(
        cluster in cluster(),
        change in (any::<Index>(), labels(), any::<bool>()),
    ) {
        let mut next = cluster.clone();
        let (index, labels, is_gone) = change;
        let index = index.index(next.pods.len());
        if is_gone {
            next.pods.remove(index);
        } else {
            Arc::make_mut(&mut next.pods[index]).labels = labels.into();
        }
        for (before, after) in tables(&cluster).into_iter().zip(tables(&next)) {
            let forbids = before.may_forbid(&before.update_to(after.clone()));
            for connection in connections(&cluster) {
                let is_cut = before.allows(&connection) && !after.allows(&connection);
                prop_assert!(forbids || !is_cut, "{:?}", connection);
            }
        }
    }

    /// Once in the tables, a class and a profile allow the same ports for ever.
    #[test]
    fn numbers_never_change_their_meaning(one in cluster(), two in cluster()) {
        for (before, after) in tables(&one).into_iter().zip(tables(&two)) {
            for (before, after) in [(before.ingress, after.ingress), (before.egress, after.egress)] {
                for (key, ports) in before.verdicts {
                    prop_assert!(after.verdicts.get(&key).is_none_or(|other| *other == ports));
                }
            }
        }
    }
}
