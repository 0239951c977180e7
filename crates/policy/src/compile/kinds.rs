//! Sorts addresses into kinds that no policy can tell apart. Unlike classes, kinds do not depend on
//! the pods of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use super::areas::after;
use super::rules::port_names;
use crate::cluster::{Cluster, Owner};
use crate::domain::DomainName;
use crate::labels::{Labels, Operator, Selector};
use crate::ports::NamedPort;
use crate::rules::Peer;

/// Everything about an address that a rule asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A pod of this node. It has profiles, so it is unlike all others.
    Local(IpAddr, String, Labels, Vec<NamedPort>),
    Pod {
        area: Area,
        namespace: String,
        labels: Seen,
        ports: Vec<NamedPort>,
    },
    Node {
        area: Area,
        labels: Seen,
        /// For an address on the overlay, the areas of the node's other addresses.
        outside: Option<BTreeSet<Area>>,
    },
    Stranger(Area),
    Host(Area, BTreeSet<DomainName>),
}

/// The last border at or before an address.
type Area = Option<IpAddr>;

/// The labels that selectors name. Values that none names are left out.
type Seen = Vec<(String, Option<String>)>;

/// The keys and values in selectors.
#[derive(Debug, Default, PartialEq, Eq)]
struct Selected(BTreeMap<String, BTreeSet<String>>);

impl Selected {
    fn add(&mut self, selector: &Selector) {
        for requirement in selector.requirements() {
            let all = self.0.entry(requirement.key.clone()).or_default();
            if let Operator::In(values) | Operator::NotIn(values) = &requirement.operator {
                all.extend(values.iter().cloned());
            }
        }
    }

    fn of(&self, labels: &Labels) -> Seen {
        let seen = labels.iter().filter_map(|(key, value)| {
            let value = self.0.get(key)?.get(value);
            Some((key.clone(), value.cloned()))
        });
        seen.collect()
    }
}

/// What the rules of all policies ask for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Criteria {
    node: String,
    pods: Selected,
    nodes: Selected,
    ports: BTreeSet<String>,
    domains: BTreeSet<DomainName>,
    /// Where address blocks, families and this node's addresses begin and end.
    borders: BTreeSet<IpAddr>,
}

impl Criteria {
    pub(super) fn new(cluster: &Cluster, node: &str) -> Self {
        let mut criteria = Self {
            node: node.to_owned(),
            ..Self::default()
        };
        let own = cluster.nodes.iter().filter(|own| own.name == node);
        let own = own.flat_map(|own| own.addresses.iter().chain(&own.overlay_addresses));
        let mut networks: Vec<_> = own.copied().map(IpNet::from).collect();
        for rule in cluster.rules() {
            networks.extend(rule.networks());
            criteria.ports.extend(port_names(rule).map(str::to_owned));
            for peer in &rule.peers {
                match peer {
                    Peer::Pods(selector) => criteria.pods.add(&selector.pods),
                    Peer::Nodes(selector) => criteria.nodes.add(selector),
                    Peer::NewPods(range) => networks.push(*range),
                    Peer::Domain(name) => drop(criteria.domains.insert(name.clone())),
                    Peer::Block(_) | Peer::Unknown => {}
                }
            }
        }
        let borders = networks
            .iter()
            .flat_map(|net| [Some(net.network()), after(net.broadcast())]);
        criteria.borders = borders
            .flatten()
            .chain([Ipv6Addr::UNSPECIFIED.into()])
            .collect();
        criteria
    }

    pub(super) fn kind(&self, address: IpAddr, owner: Owner<'_>) -> Kind {
        let area = self.area(address);
        match owner {
            Owner::Pod(pod) if *pod.node == self.node => Kind::Local(
                address,
                pod.namespace.clone(),
                Labels::clone(&pod.labels),
                pod.ports.clone(),
            ),
            Owner::Pod(pod) => {
                let ports = pod
                    .ports
                    .iter()
                    .filter(|port| self.ports.contains(&port.name));
                Kind::Pod {
                    area,
                    namespace: pod.namespace.clone(),
                    labels: self.pods.of(&pod.labels),
                    ports: ports.cloned().collect(),
                }
            }
            Owner::Node(node) => {
                let outside = node.addresses.iter().map(|other| self.area(*other));
                Kind::Node {
                    area,
                    labels: self.nodes.of(&node.labels),
                    outside: node
                        .overlay_addresses
                        .contains(&address)
                        .then(|| outside.collect()),
                }
            }
            Owner::Host(names) => {
                let domains = names
                    .iter()
                    .flat_map(|name| DomainName::matching(&self.domains, name));
                Kind::Host(area, domains.cloned().collect())
            }
            Owner::Nobody => Kind::Stranger(area),
        }
    }

    fn area(&self, address: IpAddr) -> Area {
        self.borders.range(..=address).next_back().copied()
    }
}
