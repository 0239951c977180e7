//! Questions about network policies.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{EndKind, Span};

/// Without Kubernetes, labels with this prefix name ports of a pod: `weft/port.http: 80`, or
/// `udp/53`.
pub const PORT_LABEL: &str = "weft/port.";

/// Asks whether policies allow a connection.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyQuestion {
    /// Who opens it: a pod, workload, label, Service, node or address.
    pub from: String,
    /// Who receives it. It may also be a DNS name.
    pub to: String,
    /// The receiver's port, such as `80`, `udp/53` or `http`; or `icmp`.
    pub port: String,
}

/// Answer to [`PolicyQuestion`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyAnswer {
    /// The connection.
    pub connection: JudgedConnection,
    /// Whether it is allowed.
    pub allowed: bool,
    /// What decides on the client's side; `None` if policies do not apply to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<PolicyDecision>,
    /// What decides on the server's side; `None` if policies do not apply to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<PolicyDecision>,
    /// Rules that would allow it, if it is not allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<String>,
    /// The same in parts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<AllowingRule>,
    /// Why policies are not enforced now, if they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_enforced: Option<String>,
    /// The answer for the other family, if both ends have two and the verdict differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_family: Option<Box<Self>>,
}

/// A rule that would allow a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowingRule {
    /// Where to add it, such as `ingress of NetworkPolicy shop/db`.
    pub place: String,
    /// The rule as YAML, and what else to do.
    pub rule: String,
}

/// A connection between pods, nodes or others.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JudgedConnection {
    /// Who opens it.
    pub client: PolicyEnd,
    /// Who receives it.
    pub server: PolicyEnd,
    /// The protocol, and the server's port if there is one: `TCP 80`.
    pub port: String,
}

/// An end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PolicyEnd {
    /// The pod or node; `None` for others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The node's name, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The DNS name of a server outside the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Its address. It is unspecified for a DNS name that no pod has looked up.
    pub address: IpAddr,
}

impl PolicyEnd {
    /// The name as flows have it, and what has this name.
    pub fn name_and_kind(&self) -> (String, EndKind) {
        match (&self.node, &self.name) {
            (Some(node), _) => (node.clone(), EndKind::Node),
            (None, Some(pod)) => (pod.clone(), EndKind::Pod),
            (None, None) => {
                let name = self
                    .domain
                    .clone()
                    .unwrap_or_else(|| self.address.to_string());
                (name, EndKind::Outside)
            }
        }
    }
}

/// What policies say about one side of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyDecision {
    /// Whether this side allows the connection.
    pub allowed: bool,
    /// The deciding policy.
    pub reason: String,
    /// Whether no policy selects the pod on this side.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_policy: bool,
}

/// The connections that policies have denied on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeniedConnections {
    /// The last ones, latest first.
    pub connections: Vec<DeniedConnection>,
}

/// A denied connection, with the names and the reason of that time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedConnection {
    /// The connection.
    pub connection: JudgedConnection,
    /// The workloads of its client and its server.
    #[serde(default)]
    pub workloads: [Option<String>; 2],
    /// When it was last denied, in seconds since 1970.
    pub last: u64,
    /// Seconds from the first denial to the last.
    #[serde(default)]
    pub for_secs: u64,
    /// Whether the present policies allow it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_allowed_now: bool,
    /// How often it was seen. Only some packets are, if there are many.
    pub count: u64,
    /// The deciding policy and rule.
    pub reason: String,
    /// The kind and name of the policies that denied it, if they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Whether it was allowed, because the deciding policy is only audited.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audited: bool,
}

impl DeniedConnection {
    /// A denial goes on for this many seconds after its last packet. A client may wait for two
    /// minutes before it tries again.
    pub const LASTS: u64 = 125;

    /// When it was denied, if [`Self::last`] is an age.
    pub fn span(&self) -> Span {
        Span {
            began_secs: self.last.saturating_add(self.for_secs),
            last_secs: self.last,
            ended_secs: (self.is_allowed_now || self.last > Self::LASTS).then_some(self.last),
        }
    }
}

impl JudgedConnection {
    /// The protocol in lower case, and the port or 0.
    pub fn protocol_and_port(&self) -> (String, u16) {
        let (protocol, port) = self.port.split_once(' ').unwrap_or((&self.port, "0"));
        (protocol.to_lowercase(), port.parse().unwrap_or(0))
    }
}

/// The packets that a policy has denied for the pods of one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenialCount {
    /// The namespace of the pods that the policy selects.
    pub namespace: String,
    /// As [`DeniedConnection::policy`].
    pub policy: String,
    /// As [`DeniedConnection::count`].
    pub packets: u64,
}

/// Asks what would change if these manifests were applied.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyTrial {
    /// Policies and namespaces as YAML.
    pub manifests: String,
}

/// Answer to [`PolicyTrial`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyTrialResult {
    /// The connections whose verdict would change. Pods with the same labels are named once.
    pub changes: Vec<PolicyChange>,
    /// Whether there are more changes.
    #[serde(default)]
    pub truncated: bool,
    /// Open connections of this node's pods that would be cut.
    #[serde(default)]
    pub cut: Vec<JudgedConnection>,
    /// What is wrong with the manifests.
    #[serde(default)]
    pub problems: Vec<String>,
}

/// Connections whose verdict would change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    /// The pods, nodes or addresses that open them.
    pub from: String,
    /// The pods, nodes or addresses that receive them.
    pub to: String,
    /// The ports.
    pub ports: Vec<String>,
    /// Whether they would be allowed.
    pub allowed: bool,
    /// The policy that would decide.
    pub reason: String,
}

impl std::fmt::Display for PolicyEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.name.as_ref().or(self.domain.as_ref()) {
            Some(name) if self.address.is_unspecified() => name.fmt(f),
            Some(name) => write!(f, "{name} ({})", self.address),
            None => self.address.fmt(f),
        }
    }
}
