//! Who talks to this pod or workload, and to whom does it talk?

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;

use control::{
    ClusterView, EndKind, Flow, FlowQuery, FlowVerdict, FlowsBy, PodTraffic, PodView, SurveyRequest,
};
use serde::Serialize;

use super::{Answer, ROWS, Seen};

/// Most flows to ask for. Those whose names only contain this one are left out later.
const FLOWS: usize = 200;

/// A pod, or a workload with all its pods.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Pod {
    /// Its name.
    pub name: String,
    /// Whether it is a workload.
    pub is_workload: bool,
    /// The workload of a pod.
    pub workload: Option<String>,
    /// Number of its pods.
    pub count: usize,
    /// Its pods, those that send most first.
    pub members: Vec<Member>,
    /// Bytes a second that all its pods send.
    pub sends: u64,
    /// Bytes a second that they receive.
    pub receives: u64,
    /// Incoming connections, failed ones first.
    pub clients: Vec<Flow>,
    /// Outgoing connections, failed ones first.
    pub servers: Vec<Flow>,
    /// Number of flows that were left out.
    pub more: u64,
    /// Why no flows can be read, if so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A pod of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Member {
    /// The pod's name.
    pub pod: String,
    /// Its node.
    pub node: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Bytes a second; `None` without a report.
    pub sends: Option<u64>,
    /// Bytes a second; `None` without a report.
    pub receives: Option<u64>,
}

/// What the nodes have to report for this view.
pub fn pod_request(cluster: &ClusterView, name: &str) -> SurveyRequest {
    let is_pod = cluster.pods.iter().any(|pod| pod.name == name);
    SurveyRequest {
        flows: Some(FlowQuery {
            about: vec![name.to_owned()],
            by: if is_pod {
                FlowsBy::Pod
            } else {
                FlowsBy::Workload
            },
            limit: FLOWS,
            ..FlowQuery::default()
        }),
        pods: Some(name.to_owned()),
        ..SurveyRequest::default()
    }
}

/// The view of a pod or workload; `None` if it does not exist.
pub fn pod(seen: &Seen<'_>, name: &str) -> Option<Answer<Pod>> {
    let pods = &seen.cluster.pods;
    let one = pods.iter().find(|pod| pod.name == name);
    let all: Vec<&PodView> = match one {
        Some(pod) => vec![pod],
        None => {
            let pods = pods.iter();
            pods.filter(|pod| pod.workload.as_deref() == Some(name))
                .collect()
        }
    };
    if all.is_empty() {
        return None;
    }
    let reports = seen.survey.reports.iter();
    let traffic: HashMap<&str, &PodTraffic> = reports
        .flat_map(|report| report.senders.iter().map(|pod| (pod.pod.as_str(), pod)))
        .collect();
    let members = all.iter().map(|pod| {
        let traffic = traffic.get(pod.name.as_str());
        Member {
            pod: pod.name.clone(),
            node: pod.node.clone(),
            addresses: pod.addresses.clone(),
            sends: traffic.map(|traffic| traffic.sends),
            receives: traffic.map(|traffic| traffic.receives),
        }
    });
    let mut members: Vec<Member> = members.collect();
    members.sort_by(|a, b| b.sends.cmp(&a.sends).then_with(|| a.pod.cmp(&b.pod)));
    let flows = &seen.survey.flows;
    let with = |is: fn(&Flow) -> &control::FlowEnd| {
        let rows = flows.rows.iter().filter(|flow| {
            let end = is(flow);
            end.kind == EndKind::Pod && end.name == name
        });
        let mut rows: Vec<Flow> = rows.cloned().collect();
        rows.sort_by_key(|flow| {
            let works = flow.verdict == FlowVerdict::Forwarded;
            (works, Reverse(flow.sent + flow.received))
        });
        rows.truncate(ROWS);
        rows
    };
    let view = Pod {
        name: name.to_owned(),
        is_workload: one.is_none(),
        workload: one
            .and_then(|pod| pod.workload.clone())
            .filter(|workload| workload != name),
        count: members.len(),
        sends: members.iter().filter_map(|pod| pod.sends).sum(),
        receives: members.iter().filter_map(|pod| pod.receives).sum(),
        members: members.into_iter().take(ROWS).collect(),
        clients: with(|flow| &flow.to),
        servers: with(|flow| &flow.from),
        more: flows.total.saturating_sub(flows.rows.len() as u64),
        problem: flows.problem.clone(),
    };
    Some(seen.answer(&["weft", "flows", name], view))
}
