//! The verdict about one connection, and its reason.

use std::fmt;
use std::net::IpAddr;

use crate::cluster::{Cluster, Owner, Pod};
use crate::ports::{NamedPort, PortSet, Protocol};
use crate::rules::{Action, ClusterPolicy, Direction, NetworkPolicy, Peer, Rule, Tier};

/// A connection, after Service addresses are translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection {
    /// The address that opens it.
    pub client: IpAddr,
    /// The address that receives it. A pod that reaches itself through a Service is both.
    pub server: IpAddr,
    /// The protocol.
    pub protocol: Protocol,
    /// The server's port; 0 for a protocol without ports.
    pub port: u16,
}

/// What policies say about a connection. Both sides must allow it.
#[derive(Clone, Debug)]
pub struct Judgement<'a> {
    /// The decision for the client. `None` if it is no pod.
    pub egress: Option<Decision<'a>>,
    /// The decision for the server. `None` if it is no pod.
    pub ingress: Option<Decision<'a>>,
}

/// A decision for one direction.
#[derive(Clone, Debug)]
pub struct Decision<'a> {
    /// Whether the connection is allowed in this direction.
    pub allowed: bool,
    /// What decided it.
    pub reason: Reason<'a>,
}

/// What decided about a connection. Rules are named by their index in the policy's direction.
#[derive(Clone, Debug)]
pub enum Reason<'a> {
    /// No policy has a say.
    NoPolicy,
    /// NetworkPolicies do not apply between a pod and its own node.
    OwnNode,
    /// A DNS query to a local address of the pod's node, which no rule denies expressly.
    LocalDns,
    /// NetworkPolicies do not apply to a pod that reaches itself.
    Itself,
    /// A rule of a NetworkPolicy allows it.
    NetworkPolicy {
        /// The policy.
        policy: &'a NetworkPolicy,
        /// The rule.
        rule: usize,
    },
    /// These NetworkPolicies isolate the pod, and no rule allows the connection.
    Isolated(Vec<&'a NetworkPolicy>),
    /// The first matching rule of a cluster policy decides.
    ClusterPolicy {
        /// The policy.
        policy: &'a ClusterPolicy,
        /// The rule.
        rule: usize,
        /// What it does.
        action: Action,
    },
}

impl Reason<'_> {
    /// The kind and name of the deciding policies, if there are any.
    pub fn policies(&self) -> Option<String> {
        let policies = match self {
            Self::NoPolicy | Self::OwnNode | Self::LocalDns | Self::Itself => return None,
            Self::ClusterPolicy { policy, .. } => {
                let (name, tier) = (&policy.name, policy.tier);
                return Some(format!("{} {name} ({tier:?} tier)", policy.kind));
            }
            Self::NetworkPolicy { policy, .. } => std::slice::from_ref(policy),
            Self::Isolated(policies) => policies,
        };
        let names: Vec<_> = policies
            .iter()
            .map(|policy| format!("{}/{}", policy.namespace, policy.name))
            .collect();
        Some(format!("NetworkPolicy {}", names.join(", ")))
    }
}

impl fmt::Display for Reason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policies = self.policies().unwrap_or_default();
        match self {
            Self::NoPolicy => f.write_str("no policy applies"),
            Self::OwnNode => {
                f.write_str("NetworkPolicies do not apply between a pod and its own node")
            }
            Self::LocalDns => f.write_str(
                "a pod reaches its node's DNS cache, unless a ClusterNetworkPolicy denies exactly \
                 that address, or port 53 of nodes",
            ),
            Self::Itself => f.write_str("NetworkPolicies do not apply between a pod and itself"),
            Self::Isolated(_) => write!(f, "no rule of {policies} allows it"),
            Self::NetworkPolicy { rule, .. }
            | Self::ClusterPolicy {
                rule,
                action: Action::Accept,
                ..
            } => write!(f, "rule {} of {policies} allows it", rule + 1),
            Self::ClusterPolicy { rule, .. } => {
                write!(f, "rule {} of {policies} forbids it", rule + 1)
            }
        }
    }
}

impl Judgement<'_> {
    /// Whether both sides allow the connection.
    pub fn allowed(&self) -> bool {
        let sides = [&self.egress, &self.ingress];
        sides.into_iter().flatten().all(|decision| decision.allowed)
    }
}

impl Cluster {
    /// Evaluates all policies for a connection.
    pub fn judge(&self, connection: &Connection) -> Judgement<'_> {
        let Connection { client, server, .. } = *connection;
        let decide = |direction, subject, other| {
            let Owner::Pod(pod) = self.owner(subject) else {
                return None;
            };
            let owner = self.owner_for(pod, other);
            let side = Side {
                cluster: self,
                connection,
                direction,
                pod,
                other,
                owner,
                is_local: matches!(owner, Owner::Node(_))
                    && self.local_node(&pod.node, other).is_some(),
            };
            let decision = side.decide();
            Some(match !decision.allowed && side.is_local_dns() {
                true => Decision {
                    allowed: true,
                    reason: Reason::LocalDns,
                },
                false => decision,
            })
        };
        Judgement {
            egress: decide(Direction::Egress, client, server),
            ingress: decide(Direction::Ingress, server, client),
        }
    }
}

/// A connection, seen from the pod on one of its sides.
struct Side<'a, 'b> {
    cluster: &'a Cluster,
    connection: &'b Connection,
    direction: Direction,
    pod: &'a Pod,
    /// The address on the other side.
    other: IpAddr,
    owner: Owner<'a>,
    /// See [`Cluster::local_node`].
    is_local: bool,
}

impl<'a> Side<'a, '_> {
    fn decide(&self) -> Decision<'a> {
        let allowed = |reason| Decision {
            allowed: true,
            reason,
        };
        let is_own_node = !matches!(self.owner, Owner::Pod(_))
            && (self.is_local || self.cluster.node_has(&self.pod.node, self.other));
        // These connections do not pass the hook where the kernel judges.
        if is_own_node && self.direction == Direction::Ingress {
            return allowed(Reason::OwnNode);
        }
        if let Some(decision) = self.tier(Tier::Admin) {
            return decision;
        }
        let isolating: Vec<_> = self.cluster.isolating(self.pod, self.direction).collect();
        if isolating.is_empty() {
            let baseline = self.tier(Tier::Baseline);
            return baseline.unwrap_or(allowed(Reason::NoPolicy));
        }
        if is_own_node {
            return allowed(Reason::OwnNode);
        }
        if self.connection.client == self.connection.server {
            return allowed(Reason::Itself);
        }
        for &(policy, rules) in &isolating {
            if let Some(rule) = rules.iter().position(|rule| self.matches(rule)) {
                return allowed(Reason::NetworkPolicy { policy, rule });
            }
        }
        let policies = isolating.into_iter().map(|(policy, _)| policy);
        Decision {
            allowed: false,
            reason: Reason::Isolated(policies.collect()),
        }
    }

    /// A cache on the node stands in for the cluster's DNS server, so rules that allow that server
    /// and deny the rest must not end DNS.
    fn is_local_dns(&self) -> bool {
        let policies = [Tier::Admin, Tier::Baseline].into_iter();
        let policies = policies.flat_map(|tier| self.cluster.tier(tier, self.pod, self.direction));
        let mut rules = policies.flat_map(|policy| policy.rules(self.direction));
        let is_address = |peer: &Peer| peer.single_address() == Some(self.other);
        self.is_local
            && PortSet::dns().contains(self.connection.protocol, self.connection.port)
            && !rules.any(|one| {
                one.action == Action::Deny
                    && (one.rule.peers.iter().any(is_address) || one.rule.is_for_dns_of_nodes())
                    && self.matches(&one.rule)
            })
    }

    /// The decision of a cluster tier. `None` leaves it to the next.
    fn tier(&self, tier: Tier) -> Option<Decision<'a>> {
        for policy in self.cluster.tier(tier, self.pod, self.direction) {
            let mut rules = policy.rules(self.direction).iter().enumerate();
            if let Some((index, rule)) = rules.find(|(_, rule)| self.matches(&rule.rule)) {
                return (rule.action != Action::Pass).then_some(Decision {
                    allowed: rule.action == Action::Accept,
                    reason: Reason::ClusterPolicy {
                        policy,
                        rule: index,
                        action: rule.action,
                    },
                });
            }
        }
        None
    }

    fn matches(&self, rule: &Rule) -> bool {
        let receiver: Vec<&NamedPort> = match (self.direction, self.owner) {
            (Direction::Ingress, _) => self.pod.ports.iter().collect(),
            (Direction::Egress, Owner::Pod(server)) => server.ports.iter().collect(),
            (Direction::Egress, _) => Vec::new(),
        };
        let mut peers = rule.peers.iter();
        let matches = |peer| self.cluster.matches(peer, self.other, self.owner);
        (rule.peers.is_empty() || peers.any(matches))
            && PortSet::of_rule(&rule.ports, &receiver)
                .contains(self.connection.protocol, self.connection.port)
    }
}
