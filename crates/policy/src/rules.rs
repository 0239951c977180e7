//! Policies and their rules.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;

use crate::domain::DomainName;
use crate::labels::Selector;
use crate::ports::Port;

/// The direction of a connection, seen from the pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

/// A `NetworkPolicy` of `networking.k8s.io/v1`: what pods of one namespace may do.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "serde_json::Value")]
pub struct NetworkPolicy {
    /// The namespace of the policy and its pods.
    pub namespace: String,
    /// The name, unique in the namespace.
    pub name: String,
    /// The pods of the namespace that it selects.
    pub pods: Selector,
    /// The only connections that the pods accept. `None` does not isolate them.
    pub ingress: Option<Vec<Rule>>,
    /// The only connections that the pods open. `None` does not isolate them.
    pub egress: Option<Vec<Rule>>,
}

/// A `ClusterNetworkPolicy` of `policy.networking.k8s.io/v1alpha2`: an administrator's rules for
/// the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "serde_json::Value")]
pub struct ClusterPolicy {
    /// The kind of its manifest.
    #[serde(skip)]
    pub kind: &'static str,
    /// The name, unique for the kind.
    pub name: String,
    /// Whether it applies before or after NetworkPolicies.
    pub tier: Tier,
    /// The place in the tier, from 0 to 1000. The lowest comes first; equal ones are in order of
    /// name.
    pub priority: u16,
    /// The pods that it applies to.
    pub subject: PodSelector,
    /// The rules for connections to the pods.
    pub ingress: Vec<ClusterRule>,
    /// The rules for connections from the pods.
    pub egress: Vec<ClusterRule>,
}

/// When a cluster policy applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tier {
    /// Before all NetworkPolicies, which cannot override it.
    Admin,
    /// Only to pods that no NetworkPolicy selects.
    Baseline,
}

/// A rule of a cluster policy. The first that matches decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterRule {
    /// The name, which may be empty.
    pub name: String,
    /// What happens to the connections that it matches.
    pub action: Action,
    /// The connections.
    pub rule: Rule,
}

/// What a cluster rule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Action {
    /// Allows the connection.
    Accept,
    /// Forbids the connection.
    Deny,
    /// Leaves the decision to the next tier.
    Pass,
}

/// Matches connections by the other side's address and by the port.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rule {
    /// The other side: any of these, or any address if the list is empty.
    pub peers: Vec<Peer>,
    /// The receiver's port: any of these, or any port and protocol if the list is empty.
    pub ports: Vec<Port>,
}

/// The other side of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peer {
    /// Pods with these labels.
    Pods(PodSelector),
    /// Nodes with these labels.
    Nodes(Selector),
    /// Addresses of a network, pods included.
    Block(Block),
    /// [Hosts](crate::Cluster::hosts) with such a name. Never a pod or a node.
    Domain(DomainName),
    /// Addresses of the pods' range that belong to nobody. They may be those of new pods, which are
    /// not known yet. [`strangers`](crate::Cluster::strangers) are not.
    NewPods(IpNet),
    /// A kind of peer that weft does not know. Matches nothing.
    Unknown,
}

/// A network without some of its parts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Block {
    /// The network.
    pub network: IpNet,
    /// The parts that do not match.
    pub except: Vec<IpNet>,
}

/// Selects pods by their labels and those of their namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodSelector {
    /// Selects the namespaces.
    pub namespaces: Namespaces,
    /// Selects pods in them.
    pub pods: Selector,
}

/// Selects namespaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Namespaces {
    /// The one with this name.
    Named(String),
    /// Those with these labels.
    Labelled(Selector),
}

impl NetworkPolicy {
    /// The rules for a direction. `None` if the policy does not isolate pods in it.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl ClusterPolicy {
    /// The rules for a direction.
    pub fn rules(&self, direction: Direction) -> &[ClusterRule] {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }
}

impl Rule {
    /// Whether it is about the DNS servers of nodes: it selects nodes, and lists port 53 by itself.
    pub(crate) fn is_for_dns_of_nodes(&self) -> bool {
        self.peers.iter().any(|peer| matches!(peer, Peer::Nodes(_)))
            && self
                .ports
                .iter()
                .any(|port| matches!(port, Port::Range(_, 53, 53)))
    }

    /// The DNS names among its peers.
    pub fn domains(&self) -> impl Iterator<Item = &DomainName> {
        self.peers.iter().filter_map(|peer| match peer {
            Peer::Domain(name) => Some(name),
            _ => None,
        })
    }

    /// The networks that its peers name, with their exceptions.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        let blocks = self.peers.iter().filter_map(|peer| match peer {
            Peer::Block(block) => Some(block),
            _ => None,
        });
        blocks.flat_map(|block| block.except.iter().chain([&block.network]).copied())
    }
}

impl Peer {
    /// The address, if this is a block of only one.
    pub(crate) fn single_address(&self) -> Option<IpAddr> {
        let Self::Block(block) = self else {
            return None;
        };
        let address = block.network.addr();
        (block.network == address.into() && block.contains(address)).then_some(address)
    }
}

impl Block {
    /// Whether the address is in the network and in none of the exceptions.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.network.contains(&address) && !self.except.iter().any(|part| part.contains(&address))
    }
}
