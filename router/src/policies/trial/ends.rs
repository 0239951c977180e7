//! The ends of connections, grouped by what policies can know of them.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use control::first_few;
use ipnet::{IpSubnets, Ipv4Subnets, Ipv6Subnets};
use policy::{
    Cluster, DomainName, Labels, NamedPort, Namespaces, Node, Peer, Pod, Port, Protocol, Rule,
    Selector, areas,
};

use super::super::question::domains::ordinary_address;
use super::super::question::is_generated;

/// Most members of a group that are named.
const SHOWN: usize = 20;

/// Pods, nodes or other addresses that policies treat alike.
pub(super) struct End<'a> {
    /// The members, as people read them.
    pub(super) name: String,
    /// Whether other rules apply to the members than before.
    pub(super) is_changed: bool,
    /// The ports at which a rule for the members may begin or end.
    pub(super) borders: BTreeSet<(Protocol, u16)>,
    members: Vec<Member<'a>>,
}

/// One of them.
#[derive(Clone, Copy)]
pub(super) enum Member<'a> {
    Pod(&'a Arc<Pod>, IpAddr),
    Node(&'a Node, IpAddr),
    /// A host outside whose name matches.
    Host(&'a DomainName, IpAddr),
    Other(IpAddr),
}

/// Two members that stand for all, and the names of those for which they stand.
pub(super) struct Pair<'a> {
    pub(super) members: [Member<'a>; 2],
    pub(super) from: String,
    pub(super) to: String,
}

impl<'a> Member<'a> {
    pub(super) const fn address(&self) -> IpAddr {
        match *self {
            Self::Pod(_, address)
            | Self::Node(_, address)
            | Self::Host(_, address)
            | Self::Other(address) => address,
        }
    }

    pub(super) const fn pod(&self) -> Option<&'a Arc<Pod>> {
        match *self {
            Self::Pod(pod, _) => Some(pod),
            Self::Node(..) | Self::Host(..) | Self::Other(_) => None,
        }
    }

    pub(super) const fn node(&self) -> Option<&'a Node> {
        match *self {
            Self::Node(node, _) => Some(node),
            Self::Pod(..) | Self::Host(..) | Self::Other(_) => None,
        }
    }

    /// The name of the node that it is, or that runs it.
    fn place(&self) -> &'a str {
        match *self {
            Self::Pod(pod, _) => &pod.node,
            Self::Node(node, _) => &node.name,
            Self::Host(..) | Self::Other(_) => "",
        }
    }
}

impl<'a> End<'a> {
    pub(super) fn is_node(&self) -> bool {
        matches!(self.members.first(), Some(Member::Node(..)))
    }

    fn is_pod(&self) -> bool {
        matches!(self.members.first(), Some(Member::Pod(..)))
    }

    /// Pairs of members that policies may treat differently.
    pub(super) fn pairs(&self, server: &Self) -> Vec<Pair<'a>> {
        let pair = |one: &Member<'a>, two: &Member<'a>, from: &str, to: &str| Pair {
            members: [*one, *two],
            from: from.to_owned(),
            to: to.to_owned(),
        };
        let (Some(one), Some(two)) = (self.members.first(), server.members.first()) else {
            return Vec::new();
        };
        // Names apply only to egress.
        if matches!(one, Member::Host(..)) {
            return Vec::new();
        }
        if std::ptr::eq(self, server) && self.is_pod() {
            let mut pairs = vec![pair(one, one, &self.name, "itself")];
            if let Some(other) = self.members.get(1) {
                pairs.push(pair(one, other, &self.name, &self.name));
            }
            return pairs;
        }
        if (self.is_pod() && server.is_node()) || (self.is_node() && server.is_pod()) {
            return self.pairs_with_nodes(server);
        }
        vec![pair(one, two, &self.name, &server.name)]
    }

    /// A pod and its own node first, if there are such, and then a pod and another node.
    fn pairs_with_nodes(&self, server: &Self) -> Vec<Pair<'a>> {
        let places = |end: &Self| -> BTreeMap<&'a str, Member<'a>> {
            let members = end.members.iter();
            members.map(|member| (member.place(), *member)).collect()
        };
        let (clients, servers) = (places(self), places(server));
        let own = clients
            .iter()
            .find_map(|(place, client)| Some([*client, *servers.get(place)?]));
        // If there is such a pair, the first two of each side have one.
        let mut pairs = clients.iter().take(2).flat_map(|(place, client)| {
            let servers = servers.iter().take(2);
            let others = servers.filter(move |(other, _)| *other != place);
            others.map(move |(_, server)| [*client, *server])
        });
        let other = pairs.next();
        let names = |node: &dyn Fn(&str) -> String| match self.is_node() {
            true => (node(&self.name), server.name.clone()),
            false => (self.name.clone(), node(&server.name)),
        };
        let is_mixed = own.is_some() && other.is_some();
        let (pods, nodes) = match self.is_node() {
            true => (&servers, &clients),
            false => (&clients, &servers),
        };
        // Otherwise other nodes run some of the pods.
        let has_all = pods.keys().all(|place| nodes.contains_key(place));
        let own = own.map(|members| {
            let (from, to) = names(&|name: &str| match (is_mixed, has_all) {
                (true, true) => "its own node".to_owned(),
                (true, false) => format!("{name}, if it is its own node"),
                (false, _) => name.to_owned(),
            });
            Pair { members, from, to }
        });
        let other = other.map(|members| {
            let (from, to) = names(&|name: &str| match is_mixed {
                true => format!("{name} (except its own node)"),
                false => name.to_owned(),
            });
            Pair { members, from, to }
        });
        own.into_iter().chain(other).collect()
    }
}

/// Members by the selectors and the rules with blocks that match them.
type Groups<'a, 'b> = BTreeMap<(Vec<usize>, &'b [usize]), Vec<Member<'a>>>;

/// All ends with an address of this family.
pub(super) fn ends<'a>(
    clusters: &'a [Cluster; 2],
    is_v4: bool,
    is_over: &impl Fn() -> bool,
) -> Vec<End<'a>> {
    let [before, after] = clusters;
    let rules: BTreeSet<&Rule> = clusters.iter().flat_map(Cluster::rules).collect();
    let zones = Zones::new(&rules, is_v4);
    let selectors = Selectors::new(clusters, &rules);
    let mut owned: BTreeMap<IpAddr, Member<'a>> = BTreeMap::new();
    let is_family = |address: &&IpAddr| address.is_ipv4() == is_v4;
    for pod in &before.pods {
        // If two pods claim an address, the first has it.
        let address = pod.addresses.iter().find(is_family);
        if let Some(address) = address {
            owned.entry(*address).or_insert(Member::Pod(pod, *address));
        }
    }
    for node in &before.nodes {
        for address in node.addresses.iter().filter(is_family) {
            owned
                .entry(*address)
                .or_insert(Member::Node(node, *address));
        }
    }

    let mut pods: BTreeMap<Kind<'a>, Groups<'a, '_>> = BTreeMap::new();
    let mut nodes = Groups::new();
    let mut matching: BTreeMap<&Labels, Vec<usize>> = BTreeMap::new();
    for &member in owned.values() {
        let zone = zones.key(member.address());
        match member {
            Member::Pod(pod, _) => {
                let labels = matching.entry(&pod.labels);
                let labels = labels.or_insert_with(|| selectors.matching(&pod.labels));
                let alike = pods.entry(Kind::of(pod)).or_default();
                let group = alike.entry((labels.clone(), zone)).or_default();
                group.push(member);
            }
            Member::Node(node, _) => {
                let labels = selectors.matching(&node.labels);
                nodes.entry((labels, zone)).or_default().push(member);
            }
            Member::Host(..) | Member::Other(_) => {}
        }
    }

    let mut ends = Vec::new();
    for alike in pods.into_values() {
        let is_whole = alike.len() == 1;
        for members in alike.into_values() {
            let Some(pod) = members.first().and_then(Member::pod) else {
                continue;
            };
            ends.push(End {
                name: name_of_pods(&members, is_whole),
                is_changed: is_over() || !before.applies_alike(after, pod),
                borders: borders(clusters, pod),
                members,
            });
        }
    }
    let is_whole = nodes.len() == 1;
    let unchanged = |name, members| End {
        name,
        is_changed: false,
        borders: BTreeSet::new(),
        members,
    };
    for members in nodes.into_values() {
        ends.push(unchanged(name_of_nodes(&members, is_whole), members));
    }
    for (name, address) in zones.others(&owned) {
        ends.push(unchanged(name, vec![Member::Other(address)]));
    }
    let domains = BTreeSet::from_iter(rules.iter().flat_map(|rule| rule.domains()));
    if let Some(address) = ordinary_address(rules.iter().copied(), is_v4) {
        let host =
            |name: &'a DomainName| unchanged(name.to_string(), vec![Member::Host(name, address)]);
        ends.extend(domains.into_iter().map(host));
    }
    ends
}

/// What people see of a pod: its namespace, its lasting labels and its ports.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind<'a> {
    namespace: &'a str,
    labels: Vec<(&'a String, &'a String)>,
    ports: &'a [NamedPort],
}

impl<'a> Kind<'a> {
    fn of(pod: &'a Pod) -> Self {
        let labels = pod.labels.iter().filter(|(key, _)| !is_generated(key));
        Self {
            namespace: &pod.namespace,
            labels: labels.collect(),
            ports: &pod.ports,
        }
    }
}

fn name_of_pods(members: &[Member<'_>], is_whole: bool) -> String {
    let pods = members.iter().filter_map(Member::pod);
    let names: Vec<_> = pods.map(ToString::to_string).collect();
    match (&names[..], is_whole) {
        ([first, _, ..], true) => format!("{first} and {} like it", names.len() - 1),
        _ => first_few(&names, SHOWN),
    }
}

fn name_of_nodes(members: &[Member<'_>], is_whole: bool) -> String {
    let nodes = members.iter().filter_map(Member::node);
    // A node may have several addresses.
    let count = nodes
        .clone()
        .map(|node| &node.name)
        .collect::<BTreeSet<_>>()
        .len();
    if is_whole && count > 1 {
        return "all nodes".to_owned();
    }
    let names = members.iter().map(|member| match is_whole {
        true => format!("node {}", member.place()),
        false => format!("node {} ({})", member.place(), member.address()),
    });
    let names: BTreeSet<_> = names.collect();
    first_few(names, SHOWN)
}

/// The selectors of all policies.
struct Selectors<'a>(BTreeSet<&'a Selector>);

impl<'a> Selectors<'a> {
    fn new(clusters: &'a [Cluster; 2], rules: &BTreeSet<&'a Rule>) -> Self {
        let peers = rules.iter().flat_map(|rule| &rule.peers);
        let peers = peers.filter_map(|peer| match peer {
            Peer::Pods(selector) => Some(&selector.pods),
            Peer::Nodes(selector) => Some(selector),
            Peer::Block(_) | Peer::Domain(_) | Peer::NewPods(_) | Peer::Unknown => None,
        });
        let network = clusters
            .iter()
            .flat_map(|cluster| &cluster.network_policies);
        let network = network.map(|policy| &policy.pods);
        let cluster = clusters
            .iter()
            .flat_map(|cluster| &cluster.cluster_policies);
        let cluster = cluster.map(|policy| &policy.subject.pods);
        Self(peers.chain(network).chain(cluster).collect())
    }

    /// The numbers of those that match.
    fn matching(&self, labels: &Labels) -> Vec<usize> {
        let selectors = self.0.iter().enumerate();
        let matching = selectors.filter(|(_, selector)| selector.matches(labels));
        matching.map(|(number, _)| number).collect()
    }
}

/// The ports at which a rule for the pod may begin or end.
fn borders(clusters: &[Cluster; 2], pod: &Pod) -> BTreeSet<(Protocol, u16)> {
    let network = clusters
        .iter()
        .flat_map(|cluster| &cluster.network_policies);
    let network = network
        .filter(|policy| policy.namespace == pod.namespace && policy.pods.matches(&pod.labels))
        .flat_map(|policy| policy.ingress.iter().chain(&policy.egress).flatten());
    let cluster = clusters
        .iter()
        .flat_map(|cluster| &cluster.cluster_policies);
    let cluster = cluster
        .filter(|policy| match &policy.subject.namespaces {
            Namespaces::Named(name) => *name == pod.namespace,
            Namespaces::Labelled(_) => true,
        })
        .flat_map(|policy| policy.ingress.iter().chain(&policy.egress))
        .map(|rule| &rule.rule);
    let ports = network.chain(cluster).flat_map(|rule| &rule.ports);
    let ranges = ports.filter_map(|port| match port {
        Port::Range(protocol, first, last) => Some((*protocol, *first, *last)),
        Port::All(_) | Port::Named(..) => None,
    });
    let named = pod
        .ports
        .iter()
        .map(|port| (port.protocol, port.port, port.port));
    ranges
        .chain(named)
        .flat_map(|(protocol, first, last)| {
            [
                Some((protocol, first)),
                last.checked_add(1).map(|next| (protocol, next)),
            ]
        })
        .flatten()
        .collect()
}

/// The addresses of a family, divided where a block of a rule begins or ends.
struct Zones {
    /// The first address of each.
    starts: Vec<IpAddr>,
    /// The numbers of the rules whose blocks match it.
    keys: Vec<Vec<usize>>,
}

impl Zones {
    fn new(rules: &BTreeSet<&Rule>, is_v4: bool) -> Self {
        let of_rule = |(number, rule): (usize, &&Rule)| {
            let blocks = rule.peers.iter().filter_map(|peer| match peer {
                Peer::Block(block) => Some(block.clone()),
                _ => None,
            });
            blocks.map(|block| (number, block)).collect::<Vec<_>>()
        };
        let (numbers, blocks): (Vec<_>, Vec<_>) =
            rules.iter().enumerate().flat_map(of_rule).unzip();
        let blocks: Vec<_> = blocks.into_iter().enumerate().collect();
        let areas = areas(&blocks).into_iter();
        let areas = areas.filter(|(first, _)| first.is_ipv4() == is_v4);
        let (starts, keys) = areas
            .map(|(first, blocks)| {
                let mut rules: Vec<_> = blocks.iter().map(|block| numbers[*block]).collect();
                rules.dedup();
                (first, rules)
            })
            .unzip();
        Self { starts, keys }
    }

    fn key(&self, address: IpAddr) -> &[usize] {
        let number = self.starts.partition_point(|start| *start <= address);
        &self.keys[number - 1]
    }

    /// The last address of a zone.
    fn end(&self, number: usize) -> IpAddr {
        match self.starts.get(number + 1) {
            Some(next) => predecessor(next),
            None if self.starts[0].is_ipv4() => Ipv4Addr::BROADCAST.into(),
            None => Ipv6Addr::from(u128::MAX).into(),
        }
    }

    /// An address of each kind that belongs to nobody in the cluster, with the name of the kind.
    fn others(&self, owned: &BTreeMap<IpAddr, Member<'_>>) -> Vec<(String, IpAddr)> {
        let size = |number: &usize| {
            let [first, last] = [self.starts[*number], self.end(*number)].map(bits);
            last - first
        };
        let largest = (0..self.starts.len()).max_by_key(size).unwrap_or_default();
        let mut kinds: BTreeMap<&[usize], Vec<usize>> = BTreeMap::new();
        for (number, key) in self.keys.iter().enumerate() {
            kinds.entry(key).or_default().push(number);
        }
        let rest = kinds.values().filter(|zones| !zones.contains(&largest));
        let rest: Vec<_> = rest.flatten().copied().collect();
        let others = kinds.values().filter_map(|zones| {
            let free = zones.iter().find_map(|zone| {
                let end = self.end(*zone);
                let mut addresses = successors(Some(self.starts[*zone]), successor);
                let free = addresses.find(|address| !owned.contains_key(address))?;
                (free <= end).then_some(free)
            })?;
            let name = match zones.contains(&largest) {
                true if rest.is_empty() => "the outside".to_owned(),
                true => format!(
                    "the outside, except {}",
                    first_few(self.names(&rest), SHOWN)
                ),
                false => {
                    let has_owned = |zone: &usize| {
                        let mut inside = owned.range(self.starts[*zone]..=self.end(*zone));
                        inside.next().is_some()
                    };
                    let start = match zones.iter().any(has_owned) {
                        true => "other addresses of ",
                        false => "",
                    };
                    format!("{start}{}", first_few(self.names(zones), SHOWN))
                }
            };
            Some((name, free))
        });
        others.collect()
    }

    /// The networks or ranges that these zones are, in order.
    fn names(&self, zones: &[usize]) -> Vec<String> {
        let mut ranges: Vec<(usize, usize)> = Vec::new();
        let zones: BTreeSet<_> = zones.iter().copied().collect();
        for zone in zones {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == zone => *last = zone,
                _ => ranges.push((zone, zone)),
            }
        }
        let names = ranges.into_iter().map(|(begin, end)| {
            let (first, last) = (self.starts[begin], self.end(end));
            let mut networks = networks(first, last);
            match (networks.next(), networks.next()) {
                (Some(network), None) => network.to_string(),
                _ => format!("{first}-{last}"),
            }
        });
        names.collect()
    }
}

fn networks(first: IpAddr, last: IpAddr) -> IpSubnets {
    match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => IpSubnets::V4(Ipv4Subnets::new(first, last, 0)),
        (first, last) => {
            let [first, last] = [first, last].map(|address| Ipv6Addr::from(bits(address)));
            IpSubnets::V6(Ipv6Subnets::new(first, last, 0))
        }
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn successor(address: &IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => Some(Ipv4Addr::from(address.to_bits().checked_add(1)?).into()),
        IpAddr::V6(address) => Some(Ipv6Addr::from(address.to_bits().checked_add(1)?).into()),
    }
}

/// The address before one that is not the first.
fn predecessor(address: &IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => Ipv4Addr::from(address.to_bits().saturating_sub(1)).into(),
        IpAddr::V6(address) => Ipv6Addr::from(address.to_bits().saturating_sub(1)).into(),
    }
}
