//! Questions about network policies.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Without Kubernetes, labels with this prefix name ports of a pod: `weft/port.http: 80`, or
/// `udp/53`.
pub const PORT_LABEL: &str = "weft/port.";

/// Asks whether policies allow a connection.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyQuestion {
    /// Who opens it: a pod as `namespace/name`, a node's name, or an address.
    pub from: String,
    /// Who receives it.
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
    /// Why policies are not enforced now, if they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_enforced: Option<String>,
    /// The answer for the other family, if both ends have two and the verdict differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_family: Option<Box<Self>>,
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
    /// Its address.
    pub address: IpAddr,
}

impl PolicyEnd {
    /// The node's name, if this end is a node. Its `name` then begins with `node `.
    pub fn node(&self) -> Option<&str> {
        self.name.as_deref()?.strip_prefix("node ")
    }
}

/// What policies say about one side of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyDecision {
    /// Whether this side allows the connection.
    pub allowed: bool,
    /// The deciding policy.
    pub reason: String,
}

/// The connections that policies have denied on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeniedConnections {
    /// The last ones, latest first.
    pub connections: Vec<DeniedConnection>,
}

/// A denied connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedConnection {
    /// The connection.
    pub connection: JudgedConnection,
    /// When it was last denied, in seconds since 1970.
    pub last: u64,
    /// How often it was seen. Only some packets are, if there are many.
    pub count: u64,
    /// The deciding policy.
    pub reason: String,
    /// Whether it was allowed, because the deciding policy is only audited.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audited: bool,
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
        match &self.name {
            Some(name) => write!(f, "{name} ({})", self.address),
            None => self.address.fmt(f),
        }
    }
}
