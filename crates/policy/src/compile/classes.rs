//! What policies know of an address.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Owners;
use super::areas::{Areas, after};
use super::profile::named_ports;
use super::rules::{PeersId, Rules};
use super::work::{ENTRY, PEER, TooLarge, Work};
use crate::cluster::{Cluster, Owner};
use crate::domain::DomainName;
use crate::id::{ClassId, number};
use crate::labels::{Labels, Selector};
use crate::ports::NamedPort;
use crate::rules::{Block, Peer, PodSelector};
use crate::tables::Tables;

/// What the profiles of a node's pods know of an address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Class<'a> {
    /// The lists of peers that match it, ascending.
    pub(super) peers: Vec<PeersId>,
    /// Its ports that egress rules name.
    pub(super) ports: Vec<&'a NamedPort>,
    pub(super) is_own_node: bool,
    /// For a [local address](Cluster::local_node), the lists of peers that have exactly it.
    pub(super) exact: Option<Vec<PeersId>>,
}

/// All classes.
#[derive(Default)]
pub(super) struct Classes<'a> {
    pub(super) all: BTreeMap<ClassId, Class<'a>>,
    /// By the lists of peers that match.
    matched: BTreeMap<PeersId, Vec<ClassId>>,
    own_node: Vec<ClassId>,
    /// By the single peers that match. Many addresses have the same.
    known: BTreeMap<Traits<'a>, ClassId>,
}

/// As [`Class`], with the numbers of single peers.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Traits<'a> {
    peers: Vec<usize>,
    ports: Vec<&'a NamedPort>,
    is_own_node: bool,
    is_local: bool,
}

/// The peers of all rules, each once. Their indexes are their numbers.
pub(super) struct Classifier<'a> {
    peers: Vec<(&'a Peer, Vec<PeersId>)>,
    areas: Areas,
    /// The selectors that can match pods of a namespace.
    pods: BTreeMap<&'a str, Vec<(&'a Selector, usize)>>,
    nodes: Vec<(&'a Selector, usize)>,
    domains: Vec<(&'a DomainName, usize)>,
    own_node: BTreeSet<IpAddr>,
    own_labels: Option<&'a Labels>,
    /// The names of ports in egress rules.
    port_names: BTreeSet<&'a str>,
    work: &'a Work,
}

impl Classes<'_> {
    /// The classes that match one of these peers, and those of the own node. `None`: all.
    pub(super) fn relevant(&self, peers: Option<impl Iterator<Item = PeersId>>) -> Vec<ClassId> {
        let Some(peers) = peers else {
            return self.all.keys().copied().collect();
        };
        let matched = peers.filter_map(|peers| self.matched.get(&peers)).flatten();
        let relevant: BTreeSet<_> = matched.chain(&self.own_node).copied().collect();
        relevant.into_iter().collect()
    }
}

impl<'a> Classifier<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        owners: &Owners<'a>,
        node: &str,
        rules: &Rules<'a>,
        port_names: BTreeSet<&'a str>,
        work: &'a Work,
    ) -> Result<Self, TooLarge> {
        let mut lists: BTreeMap<&Peer, Vec<PeersId>> = BTreeMap::new();
        for (id, peers) in rules.peers() {
            work.spend(peers.len() * PEER)?;
            for peer in peers {
                let lists = lists.entry(peer).or_default();
                if lists.last() != Some(&id) {
                    lists.push(id);
                }
            }
        }
        let peers: Vec<_> = lists.into_iter().collect();
        let (mut blocks, mut pods, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
        let mut domains = Vec::new();
        for (number, (peer, _)) in peers.iter().enumerate() {
            match peer {
                Peer::Pods(selector) => pods.push((selector, number)),
                Peer::Nodes(selector) => nodes.push((selector, number)),
                Peer::Block(block) => blocks.push((number, block.clone())),
                Peer::NewPods(range) => {
                    let (network, except) = (*range, Vec::new());
                    blocks.push((number, Block { network, except }));
                }
                Peer::Domain(domain) => domains.push((domain, number)),
                Peer::Unknown => {}
            }
        }
        let namespaces: BTreeSet<&str> = owners
            .values()
            .filter_map(|owner| match owner {
                Owner::Pod(pod) => Some(pod.namespace.as_str()),
                _ => None,
            })
            .collect();
        let of_namespace = |namespace| {
            let pods = pods
                .iter()
                .filter(|(selector, _)| cluster.selects_namespace(selector, namespace));
            let selector = |(selector, number): &(&'a PodSelector, _)| (&selector.pods, *number);
            pods.map(selector).collect()
        };
        let mut own = cluster.nodes.iter().filter(|own| own.name == node);
        let addresses = own.clone();
        let addresses =
            addresses.flat_map(|own| own.addresses.iter().chain(&own.overlay_addresses));
        Ok(Self {
            areas: Areas::new(&blocks, work)?,
            pods: namespaces
                .into_iter()
                .map(|namespace| (namespace, of_namespace(namespace)))
                .collect(),
            peers,
            nodes,
            domains,
            own_node: addresses.copied().collect(),
            own_labels: own.next().map(|own| &*own.labels),
            port_names,
            work,
        })
    }

    /// Adds the classes of addresses outside the cluster. They change only at the borders of
    /// blocks.
    pub(super) fn add_networks(
        &self,
        tables: &mut Tables,
        classes: &mut Classes<'a>,
    ) -> Result<(), TooLarge> {
        tables.networks = self.ranges(classes, |peers| Traits {
            peers: peers.to_vec(),
            ..Traits::default()
        })?;
        Ok(())
    }

    /// Adds the class that each address has if it is this node's. Only the lists of peers in
    /// `tiered` matter, because NetworkPolicies do not apply.
    pub(super) fn add_own_node(
        &self,
        (owners, tiered): (&Owners<'a>, &BTreeSet<PeersId>),
        tables: &mut Tables,
        classes: &mut Classes<'a>,
    ) -> Result<(), TooLarge> {
        let selectors = self.nodes.iter().filter(|(selector, _)| {
            self.own_labels
                .is_some_and(|labels| selector.matches(labels))
        });
        let selectors: Vec<_> = selectors.map(|(_, number)| *number).collect();
        let matters = |(peer, lists): &(&Peer, Vec<PeersId>)| {
            !matches!(peer, Peer::NewPods(_)) && lists.iter().any(|list| tiered.contains(list))
        };
        let matters: Vec<_> = self.peers.iter().map(matters).collect();
        let mut ranges = self.ranges(classes, |blocks| {
            let peers = blocks.iter().chain(&selectors).copied();
            Traits {
                peers: peers.filter(|number| matters[*number]).collect(),
                is_own_node: true,
                is_local: true,
                ..Traits::default()
            }
        })?;
        for (address, owner) in self
            .own_node
            .iter()
            .filter_map(|own| owners.get_key_value(own))
        {
            let around = ranges.range(..=address).next_back().map(|(_, id)| *id);
            if let Some((next, id)) = after(*address).zip(around) {
                ranges.entry(next).or_insert(id);
            }
            ranges.insert(*address, self.class_of(*address, *owner, classes)?);
        }
        tables.own_node = ranges;
        Ok(())
    }

    /// The class of each area, by its first address. Equal neighbours are joined.
    fn ranges(
        &self,
        classes: &mut Classes<'a>,
        traits: impl Fn(&[usize]) -> Traits<'a>,
    ) -> Result<BTreeMap<IpAddr, ClassId>, TooLarge> {
        let (mut ranges, mut last) = (BTreeMap::new(), None);
        for (first, blocks) in self.areas.iter() {
            let id = self.class(traits(blocks), classes)?;
            if last != Some((first.is_ipv4(), id)) {
                self.work.spend(ENTRY)?;
                ranges.insert(first, id);
            }
            last = Some((first.is_ipv4(), id));
        }
        Ok(ranges)
    }

    /// Adds the pods and nodes whose class differs from that of their network.
    pub(super) fn add_peers(
        &self,
        owners: &Owners<'a>,
        tables: &mut Tables,
        classes: &mut Classes<'a>,
    ) -> Result<(), TooLarge> {
        for (&address, &owner) in owners {
            let id = self.class_of(address, owner, classes)?;
            if tables.class(address) != Some(id) {
                tables.peers.insert(address, id);
            }
        }
        Ok(())
    }

    /// The class of an address with this owner.
    pub(super) fn class_of(
        &self,
        address: IpAddr,
        owner: Owner<'a>,
        classes: &mut Classes<'a>,
    ) -> Result<ClassId, TooLarge> {
        let is_block = |number: &usize| matches!(self.peers[*number].0, Peer::Block(_));
        let blocks = self.areas.at(address).iter().copied().filter(is_block);
        let mut traits = Traits::default();
        match owner {
            Owner::Pod(pod) => {
                let selectors = self.pods[pod.namespace.as_str()]
                    .iter()
                    .filter(|(selector, _)| selector.matches(&pod.labels));
                traits.peers = selectors.map(|(_, number)| *number).chain(blocks).collect();
                traits.ports = named_ports(pod, &self.port_names);
            }
            Owner::Node(node) => {
                let selectors = self
                    .nodes
                    .iter()
                    .filter(|(selector, _)| selector.matches(&node.labels));
                traits.peers = selectors.map(|(_, number)| *number).collect();
                traits.is_own_node = self.own_node.contains(&address);
                if node.overlay_addresses.contains(&address) {
                    // As in `Node::is_in`.
                    let known = node
                        .addresses
                        .iter()
                        .filter(|known| known.is_ipv4() == address.is_ipv4());
                    let is_known = |number: &usize| match self.peers[*number].0 {
                        Peer::Block(block) => {
                            known.clone().any(|known| block.network.contains(known))
                        }
                        _ => false,
                    };
                    traits
                        .peers
                        .extend(blocks.filter(|number| !is_known(number)));
                    let known = known.clone().flat_map(|known| self.areas.at(*known));
                    traits.peers.extend(known.copied().filter(is_block));
                } else {
                    traits.peers.extend(blocks);
                }
            }
            Owner::Host(names) => {
                let domains = self.domains.iter();
                let named =
                    domains.filter(|(domain, _)| names.iter().any(|name| domain.matches(name)));
                traits.peers = named.map(|(_, number)| *number).chain(blocks).collect();
            }
            // A stranger, which is no new pod.
            Owner::Nobody => traits.peers = blocks.collect(),
        }
        traits.peers.sort_unstable();
        traits.peers.dedup();
        self.class(traits, classes)
    }

    fn class(&self, traits: Traits<'a>, classes: &mut Classes<'a>) -> Result<ClassId, TooLarge> {
        self.work.spend(traits.peers.len())?;
        if let Some(id) = classes.known.get(&traits) {
            return Ok(*id);
        }
        let mut peers = Vec::new();
        for number in &traits.peers {
            let lists = &self.peers[*number].1;
            self.work.spend(lists.len())?;
            peers.extend(lists);
        }
        peers.sort_unstable();
        peers.dedup();
        let single = traits.peers.iter().map(|number| &self.peers[*number]);
        let single = single.filter(|(peer, _)| peer.single_address().is_some());
        let exact = single.flat_map(|(_, lists)| lists).copied();
        let class = Class {
            peers,
            exact: traits
                .is_local
                .then(|| Vec::from_iter(BTreeSet::from_iter(exact))),
            ports: traits.ports.clone(),
            is_own_node: traits.is_own_node,
        };
        let mut id = ClassId(number(&class));
        while classes.all.get(&id).is_some_and(|other| *other != class) {
            id.0 = id.0.wrapping_add(1);
        }
        if let Entry::Vacant(vacant) = classes.all.entry(id) {
            for peers in &class.peers {
                classes.matched.entry(*peers).or_default().push(id);
            }
            if class.is_own_node {
                classes.own_node.push(id);
            }
            vacant.insert(class);
        }
        classes.known.insert(traits, id);
        Ok(id)
    }
}
