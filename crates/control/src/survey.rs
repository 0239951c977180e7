//! What the nodes of a cluster see: faults, links, lost packets and traffic. One node asks all
//! others, for `weft flows`, `weft status --all` and `weft ui`.
//!
//! Reports contain ages instead of times, because clocks differ. Rates are those of the last
//! seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use wire::{Encapsulation, NextHop, PeerName};

use crate::timing::CONNECT_TIMEOUT_SECS;
use crate::{
    ApiError, DeniedConnection, FailedFlow, FailingServer, Failure, Fault, OtherClient, PathStatus,
    PeerState, Span, SteadyLoss,
};

/// Asks all nodes for a report.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SurveyRequest {
    /// The flows to report. `None` for none: then no node reads its tracked connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flows: Option<FlowQuery>,
    /// Report the traffic of these pods: a pod or workload as `namespace/name`. `None` for the pods
    /// that send most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pods: Option<String>,
    /// Report all paths of the links between these nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths_between: Vec<PeerName>,
    /// With `only_flows`: also report the [other clients](NodeReport::other_clients) of these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<FailingServer>,
    /// Report nothing but the flows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_flows: bool,
    /// Also report the faults and failures that have ended within this many seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_secs: Option<u64>,
}

impl SurveyRequest {
    /// Most names in a request. Each is compared with every flow of every node.
    pub(crate) const MOST_NAMES: usize = 16;
    /// Longest name in bytes: a namespace, a slash and a pod.
    const LONGEST_NAME: usize = 63 + 1 + 253;
    /// Seconds for which nodes remember faults and failures.
    pub const HISTORY: u64 = 3600;

    /// Checks the limits of a request.
    ///
    /// # Errors
    /// It has too many names, or one that is too long.
    pub fn check(&self) -> Result<(), ApiError> {
        let queries = self.flows.iter();
        let nodes = queries.clone().flat_map(|query| &query.nodes);
        let ends = queries.flat_map(FlowQuery::names);
        let nodes = nodes.chain(&self.paths_between).map(PeerName::as_str);
        let names: Vec<_> = ends
            .chain(&self.pods)
            .chain(self.failing.iter().map(|server| &server.name))
            .map(String::as_str)
            .chain(nodes)
            .collect();
        let aliases = self.flows.iter().flat_map(|query| query.aliases.values());
        if aliases.flatten().count() > Self::MOST_NAMES * FlowQuery::MOST_ALIASES {
            return Err(ApiError::bad_request("too many aliases", "leave them out"));
        }
        if names.len() > Self::MOST_NAMES {
            return Err(ApiError::bad_request(
                format!("{} names are too many for one request", names.len()),
                format!("the limit is {}", Self::MOST_NAMES),
            ));
        }
        match names.iter().find(|name| name.len() > Self::LONGEST_NAME) {
            Some(name) => Err(ApiError::bad_request(
                format!("a name of {} bytes is too long", name.len()),
                format!("the limit is {}", Self::LONGEST_NAME),
            )),
            None => Ok(()),
        }
    }
}

/// Selects flows. An end is named by its pod, workload, label, Service, namespace, node or address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FlowQuery {
    /// Each of these names either end, or is a part of its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub about: Vec<String>,
    /// Names the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Names the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The server's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Each of these nodes has one of the ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<PeerName>,
    /// Only flows that fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// Also the failures that have ended within this many seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_secs: Option<u64>,
    /// The addresses of those names that are Services. The asked node adds them for the others.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aliases: BTreeMap<String, BTreeSet<IpAddr>>,
    /// What is added up.
    #[serde(default)]
    pub by: FlowsBy,
    /// Most flows in the answer; 0 for [`MOST`](Self::MOST).
    #[serde(default)]
    pub limit: usize,
}

impl FlowQuery {
    /// Most flows in an answer, unless the query says otherwise.
    pub const MOST: usize = 50;
    /// Most addresses of a name.
    pub const MOST_ALIASES: usize = 256;

    /// The names of ends.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.about.iter().chain(&self.from).chain(&self.to)
    }
}

/// What a row stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowsBy {
    /// All pods of a workload, such as a Deployment.
    #[default]
    Workload,
    /// One pod.
    Pod,
    /// All pods of a namespace.
    Namespace,
}

/// Answer to [`SurveyRequest`].
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Survey {
    /// The node that has asked the others.
    pub via: String,
    /// What the nodes have answered, by name.
    pub reports: Vec<NodeReport>,
    /// The nodes that have not answered.
    #[serde(default)]
    pub missing: Vec<MissingNode>,
    /// The flows of all nodes, the busiest first. If the query names an end, failed ones come first.
    #[serde(default)]
    pub flows: Flows,
}

impl Survey {
    /// The drained nodes that are out of reach. In a large cluster, few nodes know of each.
    pub fn drained(&self) -> BTreeSet<&str> {
        let named = self.reports.iter().flat_map(|report| &report.drained);
        let mut drained: BTreeSet<_> = named.map(String::as_str).collect();
        for report in self.reports.iter().filter(|one| one.age_secs.is_none()) {
            drained.remove(&report.node[..]);
        }
        drained
    }
}

/// A node without a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingNode {
    /// Its name.
    pub name: String,
    /// Why: it is unreachable, or does not answer.
    pub reason: String,
}

/// What one node sees.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node's name.
    pub node: String,
    /// Version of the router's software.
    #[serde(default)]
    pub version: String,
    /// Number of pods on the node.
    #[serde(default)]
    pub pods: u64,
    /// The node's faults, worst first.
    #[serde(default)]
    pub faults: Vec<Fault>,
    /// The links to other nodes.
    #[serde(default)]
    pub links: Vec<LinkReport>,
    /// Packets that the node drops, by reason. Those that policies deny are among them
    /// (`policy_*`).
    #[serde(default)]
    pub drops: Vec<DropRate>,
    /// The traffic of pods, the busiest first.
    #[serde(default)]
    pub senders: Vec<PodTraffic>,
    /// How full the table of tracked connections is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracked: Option<TrackedConnections>,
    /// The last hour.
    #[serde(default)]
    pub history: History,
    /// The flows whose client is on this node, and those from outside the cluster. Without rows in
    /// a [`Survey`], which has the sums.
    #[serde(default)]
    pub flows: Flows,
    /// The connections that policies have denied, latest first. [`DeniedConnection::last`] is an
    /// age in seconds here.
    #[serde(default)]
    pub denied: Vec<DeniedConnection>,
    /// The flows that fail. `None` if the node does not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<Vec<FailedFlow>>,
    /// The traces of those flows, latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub traces: Vec<crate::KeptTrace>,
    /// The failed and denied flows that are muted, by [`FailedFlow::ends`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub muted: BTreeSet<(IpAddr, IpAddr, u16, String)>,
    /// The clients that have no problem with the servers that fail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_clients: Vec<OtherClient>,
    /// Whether denied connections or failing flows are left out, because there are too many.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut: bool,
    /// The faults that have ended, latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_faults: Vec<PastFault>,
    /// As [`NodeStatus::late_ms`](crate::NodeStatus::late_ms).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_ms: Option<u64>,
    /// The pods' MTU, in bytes.
    #[serde(default)]
    pub mtu: u16,
    /// As [`Status::drained`](crate::Status::drained).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drained: Vec<String>,
    /// As [`Status::migration`](crate::Status::migration).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<crate::MigrationStatus>,
    /// The age of the report, if the node has not answered in time and this is its last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_secs: Option<u64>,
}

/// A fault that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastFault {
    /// The fault as it was last seen.
    pub fault: Fault,
    /// When it lasted.
    #[serde(flatten)]
    pub span: Span,
}

/// How a node reaches another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// The other node.
    pub peer: String,
    /// The state of the link.
    pub state: PeerState,
    /// Why it is not up, or does not use the best path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether one of the node's faults already says why there is no link.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_explained: bool,
    /// Seconds in this state.
    pub since_secs: u64,
    /// The node that relays frames; `None` if they go directly to the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Where the kernel sends pods' packets; `None` if the router forwards them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_hop: Option<NextHop>,
    /// The encapsulation of frames that the router forwards.
    pub encapsulation: Encapsulation,
    /// Shortest of the last round trips, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Lost probes, in percent of the last ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<u8>,
    /// Loss that lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steady_loss: Option<SteadyLoss>,
    /// How much longer round trips take than they once did, in microseconds, if that is much.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_us: Option<u64>,
    /// Largest inner IP packet that fits, in bytes.
    #[serde(default)]
    pub mtu: u16,
    /// Bytes a second that this node sends to the other one.
    #[serde(default)]
    pub sent: u64,
    /// Bytes a second that it receives.
    #[serde(default)]
    pub received: u64,
    /// All paths, if [`SurveyRequest::paths_between`] names both nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<PathStatus>,
}

impl LinkReport {
    /// Lost probes in percent, over the longest time that is known.
    pub fn loss(&self) -> Option<u8> {
        let steady = self.steady_loss.map(|loss| loss.percent);
        steady.or(self.loss_percent)
    }

    /// Whether the other node is out of reach. A new link may take a moment.
    pub fn is_down(&self) -> bool {
        match self.state {
            PeerState::Down => true,
            PeerState::Connecting => self.since_secs >= CONNECT_TIMEOUT_SECS,
            PeerState::Up | PeerState::Degraded => false,
        }
    }
}

/// Packets that are dropped for one reason.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DropRate {
    /// The reason, as in the metric `weft_drops_total`.
    pub reason: String,
    /// The reason in a few words. Empty if the node has none for it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub title: String,
    /// Packets a second.
    pub rate: f64,
}

impl DropRate {
    /// Whether a policy has denied these packets.
    pub fn is_denial(reason: &str) -> bool {
        reason.starts_with("policy_")
    }

    /// Whether somebody may miss these packets. Frames that never leave their link, and those that
    /// the bridge has delivered already, are dropped on every node.
    pub fn is_loss(reason: &str) -> bool {
        !Self::is_denial(reason) && !["link_local", "same_port"].contains(&reason)
    }
}

/// Why packets are dropped, in words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DropText {
    /// The counter, as in the metrics.
    pub reason: &'static str,
    /// A few words for people.
    pub title: &'static str,
    /// The meaning, and the remedy if there is one.
    pub meaning: &'static str,
}

/// The traffic of a pod's interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodTraffic {
    /// The pod as `namespace/name`.
    pub pod: String,
    /// Its workload, if the pod is a part of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// Its first address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// Bytes a second.
    pub sends: u64,
    /// Bytes a second.
    pub receives: u64,
}

/// The table in which the kernel tracks connections. When it is full, new connections fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackedConnections {
    /// Number of entries.
    pub used: u64,
    /// Most entries.
    pub limit: u64,
}

/// One value for each full minute of the last hour, oldest first. There are fewer after a start.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct History {
    /// Bytes a second that the node's pods send to other nodes.
    pub bytes: Vec<u64>,
    /// Mean round-trip time to the other nodes, in microseconds.
    pub rtt_us: Vec<u64>,
    /// Lost packets a second, without denied ones.
    pub lost: Vec<f64>,
    /// Packets a second that policies have denied.
    pub denied: Vec<f64>,
}

/// Flows of one or all nodes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Flows {
    /// The flows.
    pub rows: Vec<Flow>,
    /// Number of flows that match the query, including those that are left out. If nodes have left
    /// out some, there may be more.
    pub total: u64,
    /// How many of them fail.
    pub failed: u64,
    /// Seconds over which the rates were measured; `None` if the node has just begun to measure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured_secs: Option<f64>,
    /// Why flows or their bytes are missing, if so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// All traffic between a client and a server on one port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Flow {
    /// Who opens the connections.
    pub from: FlowEnd,
    /// Who receives them.
    pub to: FlowEnd,
    /// The transport protocol in lower case: `tcp`, `udp`, `icmp`, or its number.
    pub protocol: String,
    /// The server's port; 0 without ports.
    pub port: u16,
    /// Whether all its connections are of IPv6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// Bytes a second that the client sends.
    pub sent: u64,
    /// Bytes a second that the client receives.
    pub received: u64,
    /// New connections a second.
    pub opened: f64,
    /// What happens to the connections.
    #[serde(flatten)]
    pub verdict: FlowVerdict,
    /// The share of its attempts that fail, on the worst node. `None` if it works, or if nobody has
    /// counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_percent: Option<u8>,
    /// When they have failed.
    #[serde(flatten)]
    pub span: Option<Span>,
}

impl Flow {
    /// A flow from the first end to the second that works, and has no traffic.
    pub fn idle([from, to]: [FlowEnd; 2], protocol: &str, port: u16) -> Self {
        Self {
            from,
            to,
            protocol: protocol.to_owned(),
            port,
            ipv6: false,
            sent: 0,
            received: 0,
            opened: 0.0,
            verdict: FlowVerdict::Forwarded,
            failed_percent: None,
            span: None,
        }
    }

    /// Seconds since the end of its failure; `None` for a flow of now.
    pub fn ended_secs(&self) -> Option<u64> {
        self.span?.ended_secs
    }
}

/// What happens to the connections of a flow. A script should accept unknown values too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub enum FlowVerdict {
    /// The server answers.
    Forwarded,
    /// The server does not answer as it should.
    Unanswered {
        /// Seconds for which that has lasted.
        for_secs: u64,
        /// What happens instead. It is no verdict of its own, because 0.4.0 would
        /// refuse the report.
        #[serde(default)]
        failure: Failure,
    },
    /// A policy denies them.
    Denied {
        /// The deciding policy and rule.
        reason: String,
        /// As [`DeniedConnection::policy`]. Read it with [`FlowVerdict::policy`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        policy: Option<String>,
        /// Seconds since the last denied packet.
        ago_secs: u64,
    },
}

impl FlowVerdict {
    /// The kind and name of the policies that deny the connections.
    pub fn policy(&self) -> Option<&str> {
        let Self::Denied { policy, .. } = self else {
            return None;
        };
        policy.as_deref()
    }
}

/// The client or the server of a flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowEnd {
    /// The pod, workload or namespace. Otherwise the node, the Service or the address.
    pub name: String,
    /// What has this name.
    pub kind: EndKind,
    /// The node; `None` outside the cluster, or if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// What an end of a flow is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndKind {
    /// A pod, or several.
    Pod,
    /// A node.
    Node,
    /// An address outside the cluster.
    Outside,
}

/// Answer to `GET /v1/cluster`: what all nodes have announced.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterView {
    /// The nodes, by name.
    pub nodes: Vec<String>,
    /// The pods, by name.
    pub pods: Vec<PodView>,
    /// The network policies, by name.
    pub policies: Vec<PolicyView>,
}

/// Answer to `GET /v1/pods`: what a name stands for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Named {
    /// The pod, or those of the workload, the label or the Service, by name.
    pub pods: Vec<PodView>,
    /// The Service, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// A pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodView {
    /// Its name as `namespace/name`.
    pub name: String,
    /// Its workload, if the pod is a part of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// The node that runs it.
    pub node: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

/// A network policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyView {
    /// Its kind and name, such as `NetworkPolicy shop/database-clients`.
    pub name: String,
    /// Number of pods that it selects.
    pub pods: u64,
    /// Whether it has rules for incoming connections.
    pub ingress: bool,
    /// Whether it has rules for outgoing connections.
    pub egress: bool,
}
