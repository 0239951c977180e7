//! Which pod floods this node, and which of its links are bad?

use std::cmp::Reverse;
use std::collections::BTreeMap;

use control::{LinkReport, NodeReport, PeerState, Problem, TrackedConnections};
use serde::Serialize;

use super::overview::mentions;
use super::{Answer, FoundKind, Loss, ROWS, Seen, Sender, State, losses};

/// A node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Why it has not reported, if it has not. Then the links are as the other nodes see them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent: Option<String>,
    /// Its version.
    pub version: String,
    /// Number of its pods.
    pub pods: usize,
    /// Its problems.
    pub problems: Vec<Problem>,
    /// The names that they mention.
    pub mentions: BTreeMap<String, FoundKind>,
    /// Its pods that send most.
    pub senders: Vec<Sender>,
    /// The links, worst first.
    pub links: Vec<LinkRow>,
    /// Number of links, with those that are left out.
    pub link_count: usize,
    /// Lost packets by reason.
    pub lost: Vec<Loss>,
    /// How full the table of tracked connections is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracked: Option<TrackedConnections>,
}

/// A link in one direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LinkRow {
    /// The node that sends, and that has measured this.
    pub from: String,
    /// The node that receives.
    pub to: String,
    /// Its state.
    pub state: State,
    /// Why it is not up, or does not use the best path.
    pub reason: Option<String>,
    /// The relay.
    pub via: Option<String>,
    /// Lost probes in percent.
    pub loss: u8,
    /// Round-trip time in microseconds.
    pub rtt_us: Option<u64>,
    /// Bytes a second from `from` to `to`.
    pub bytes: u64,
}

pub(super) fn row_of(node: &str, link: &LinkReport) -> LinkRow {
    LinkRow {
        from: node.to_owned(),
        to: link.peer.clone(),
        state: match link.state {
            PeerState::Up if link.via.is_some() && link.next_hop.is_none() => State::Relayed,
            PeerState::Up => State::Up,
            PeerState::Degraded => State::Degraded,
            // The router does not answer, but the kernel carries what pods send.
            PeerState::Connecting | PeerState::Down if link.next_hop.is_some() => State::Degraded,
            PeerState::Connecting | PeerState::Down => State::Down,
        },
        reason: link.reason.clone(),
        via: link.via.clone(),
        loss: link.loss_percent.unwrap_or(0),
        rtt_us: link.rtt_us,
        bytes: link.sent,
    }
}

/// The view of a node; `None` if there is none with this name.
pub fn node(seen: &Seen<'_>, name: &str) -> Option<Answer<Node>> {
    let reports = &seen.survey.reports;
    let report = reports.iter().find(|report| report.node == name);
    let missing = seen
        .survey
        .missing
        .iter()
        .find(|missing| missing.name == name);
    let is_known = seen.cluster.nodes.iter().any(|node| node == name);
    if report.is_none() && missing.is_none() && !is_known {
        return None;
    }
    let mut links: Vec<LinkRow> = match report {
        Some(report) => report.links.iter().map(|link| row_of(name, link)).collect(),
        None => {
            let links = reports.iter().flat_map(|other| {
                let links = other.links.iter().filter(|link| link.peer == name);
                links.map(|link| row_of(&other.node, link))
            });
            links.collect()
        }
    };
    links.sort_by_key(|link| Reverse((link.state, link.loss, link.bytes)));
    let link_count = links.len();
    links.truncate(ROWS);
    let problems = seen.problems.iter();
    let problems: Vec<Problem> = problems
        .filter(|problem| problem.node.as_deref() == Some(name))
        .map(|problem| seen.with_pods(problem))
        .collect();
    let mut senders = report.map_or_else(Vec::new, |one| senders(std::slice::from_ref(one)));
    senders.truncate(ROWS);
    let drops = report.into_iter().flat_map(|report| &report.drops);
    let silent = || {
        missing
            .map_or("no answer", |missing| &missing.reason)
            .to_owned()
    };
    let view = Node {
        name: name.to_owned(),
        silent: report.is_none().then(silent),
        version: report.map_or_else(String::new, |report| report.version.clone()),
        pods: seen
            .cluster
            .pods
            .iter()
            .filter(|pod| pod.node == name)
            .count(),
        mentions: mentions(seen, &problems),
        problems,
        senders,
        links,
        link_count,
        lost: losses(seen, drops.map(|drop| (name, drop))),
        tracked: report.and_then(|report| report.tracked),
    };
    Some(seen.answer(&["weft", "flows", "--node", name], view))
}

/// The pods of these nodes that send something, those that send most first.
pub(super) fn senders(reports: &[NodeReport]) -> Vec<Sender> {
    let all = reports.iter().flat_map(|report| {
        let busy = report.senders.iter().filter(|pod| pod.sends > 0);
        busy.map(|traffic| Sender {
            node: report.node.clone(),
            traffic: traffic.clone(),
        })
    });
    let mut all: Vec<Sender> = all.collect();
    all.sort_by(|a, b| {
        let order = b.traffic.sends.cmp(&a.traffic.sends);
        order.then_with(|| a.traffic.pod.cmp(&b.traffic.pod))
    });
    all
}
