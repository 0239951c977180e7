//! Who uses this link, and which paths does it have?

use control::{EndKind, Flow, FlowQuery, FlowsBy, NodeReport, SurveyRequest};
use serde::Serialize;
use wire::PeerName;

use super::node::{LinkRow, row_of};
use super::{Answer, ROWS, Seen, State};

/// A link between two nodes.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Link {
    /// The link as its sender sees it; `None` without a report.
    pub link: Option<LinkRow>,
    /// The opposite direction.
    pub back: Option<LinkRow>,
    /// The sender.
    pub from: String,
    /// The receiver.
    pub to: String,
    /// Its paths, as the sender sees them.
    pub paths: Vec<PathRow>,
    /// The flows that use it, those that send most first.
    pub senders: Vec<LinkSender>,
    /// Why no flows can be read, if so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A path to the other node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PathRow {
    /// Its name: who carries packets, and how.
    pub path: String,
    /// The relay.
    pub via: Option<String>,
    /// Whether it is in use.
    pub used: bool,
    /// Its state.
    pub state: State,
    /// Why it is not up.
    pub reason: Option<String>,
    /// Round-trip time in microseconds.
    pub rtt_us: Option<u64>,
    /// Largest packet that fits.
    pub mtu: Option<u16>,
}

/// Data of a flow that crosses the link in its direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LinkSender {
    /// The pod, node or address that sends.
    pub from: String,
    /// What it is.
    pub from_kind: EndKind,
    /// Who receives.
    pub to: String,
    /// What that is.
    pub to_kind: EndKind,
    /// The server's port.
    pub port: u16,
    /// The protocol.
    pub protocol: String,
    /// Whether the data is the server's answer.
    pub answers: bool,
    /// Bytes a second.
    pub bytes: u64,
}

/// What the nodes have to report for this view.
pub fn link_request(from: &PeerName, to: &PeerName) -> SurveyRequest {
    let nodes = vec![from.clone(), to.clone()];
    SurveyRequest {
        flows: Some(FlowQuery {
            nodes: nodes.clone(),
            by: FlowsBy::Pod,
            ..FlowQuery::default()
        }),
        paths_between: nodes,
        ..SurveyRequest::default()
    }
}

/// The view of a link; `None` if one of the nodes does not exist.
pub fn link(seen: &Seen<'_>, from: &str, to: &str) -> Option<Answer<Link>> {
    let reports = &seen.survey.reports;
    let report = |name: &str| reports.iter().find(|report| report.node == name);
    let exists = |name: &str| {
        let mut nodes = seen.cluster.nodes.iter();
        report(name).is_some() || nodes.any(|node| node == name)
    };
    if from == to || !exists(from) || !exists(to) {
        return None;
    }
    let flows = &seen.survey.flows;
    let mut senders: Vec<_> = flows
        .rows
        .iter()
        .filter_map(|flow| sender(flow, from, to))
        .collect();
    senders.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.from.cmp(&b.from)));
    senders.truncate(ROWS);
    let view = Link {
        link: report(from).and_then(|report| between(report, to)),
        back: report(to).and_then(|report| between(report, from)),
        from: from.to_owned(),
        to: to.to_owned(),
        paths: report(from).map_or_else(Vec::new, |report| paths(report, to)),
        senders,
        problem: flows.problem.clone(),
    };
    Some(seen.answer(&["weft", "status", "links"], view))
}

pub(super) fn between(report: &NodeReport, to: &str) -> Option<LinkRow> {
    let link = report.links.iter().find(|link| link.peer == to)?;
    Some(row_of(&report.node, link))
}

/// The part of a flow that the first node sends to the second.
fn sender(flow: &Flow, from: &str, to: &str) -> Option<LinkSender> {
    let ends = (flow.from.node.as_deref()?, flow.to.node.as_deref()?);
    let (sends, receives, bytes, answers) = match ends {
        _ if ends == (from, to) => (&flow.from, &flow.to, flow.sent, false),
        _ if ends == (to, from) => (&flow.to, &flow.from, flow.received, true),
        _ => return None,
    };
    (bytes > 0).then(|| LinkSender {
        from: sends.name.clone(),
        from_kind: sends.kind,
        to: receives.name.clone(),
        to_kind: receives.kind,
        port: flow.port,
        protocol: flow.protocol.clone(),
        answers,
        bytes,
    })
}

/// The kernel's path first, if it has one, then those of the router.
fn paths(report: &NodeReport, to: &str) -> Vec<PathRow> {
    let Some(link) = report.links.iter().find(|link| link.peer == to) else {
        return Vec::new();
    };
    let of_kernel = link.next_hop.map(|hop| PathRow {
        path: match hop {
            control::NextHop::Direct => "kernel, direct".to_owned(),
            control::NextHop::Vxlan => "kernel, VXLAN".to_owned(),
        },
        via: None,
        used: true,
        state: State::Up,
        reason: None,
        rtt_us: link.rtt_us,
        mtu: Some(link.mtu).filter(|mtu| *mtu > 0),
    });
    let of_router = link.paths.iter().map(|path| PathRow {
        path: match path.encapsulation {
            control::Encapsulation::Vxlan => "router, VXLAN".to_owned(),
            control::Encapsulation::Sleeve => "router, sleeve".to_owned(),
        },
        via: path.via.clone(),
        // The router's path carries what the kernel does not.
        used: path.in_use && link.next_hop.is_none(),
        state: match path.state {
            control::PeerState::Connecting | control::PeerState::Down => State::Down,
            control::PeerState::Up => State::Up,
            control::PeerState::Degraded => State::Degraded,
        },
        reason: path.reason.clone(),
        rtt_us: path.rtt_us,
        mtu: path.mtu,
    });
    of_kernel.into_iter().chain(of_router).collect()
}
