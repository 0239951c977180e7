//! Finds nodes, workloads, pods and ports by a part of their name or address.

use std::collections::BTreeMap;

use control::ClusterView;
use serde::Serialize;

/// Most results.
const MOST: usize = 10;

/// What the search has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Find {
    /// Nodes first, then workloads, then pods.
    pub found: Vec<Found>,
}

/// Something with a view of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Found {
    /// What it is.
    pub kind: FoundKind,
    /// Its name.
    pub name: String,
    /// Something to tell it from others.
    pub note: String,
}

/// What a name stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FoundKind {
    /// A node.
    Node,
    /// A workload.
    Workload,
    /// A pod.
    Pod,
    /// A port of servers.
    Port,
}

/// Searches the cluster. Exact names come first, then those that begin with the text.
pub fn find(cluster: &ClusterView, words: &str) -> Find {
    let text = words.trim().to_lowercase();
    if text.is_empty() {
        return Find { found: Vec::new() };
    }
    let rank = |name: &str| {
        let name = name.to_lowercase();
        let last = name.rsplit('/').next().unwrap_or_default();
        match name.find(&text) {
            _ if name == text || last == text => Some(0),
            _ if name.starts_with(&text) || last.starts_with(&text) => Some(1),
            Some(_) => Some(2),
            None => None,
        }
    };
    let mut found = Vec::new();
    let mut add = |rank: Option<u8>, kind, name: &str, note: String| {
        if let Some(rank) = rank {
            let name = name.to_owned();
            found.push((rank, Found { kind, name, note }));
        }
    };

    let mut pods_of: BTreeMap<&str, usize> = BTreeMap::new();
    let mut workloads: BTreeMap<&str, usize> = BTreeMap::new();
    for pod in &cluster.pods {
        *pods_of.entry(&pod.node).or_default() += 1;
        if let Some(workload) = &pod.workload {
            *workloads.entry(workload).or_default() += 1;
        }
    }
    for node in &cluster.nodes {
        let pods = pods_of.get(node.as_str()).copied().unwrap_or(0);
        add(rank(node), FoundKind::Node, node, pods_text(pods));
    }
    for (workload, pods) in workloads {
        add(
            rank(workload),
            FoundKind::Workload,
            workload,
            pods_text(pods),
        );
    }
    for pod in &cluster.pods {
        let address = pod.addresses.iter().map(ToString::to_string);
        let mut address = address.filter(|address| address.starts_with(&text));
        let by_address = address.next().map(|address| u8::from(address != text));
        let first = pod.addresses.first();
        let first = first.map_or_else(String::new, |address| format!("{address} on "));
        let note = format!("{first}{}", pod.node);
        add(
            rank(&pod.name).or(by_address),
            FoundKind::Pod,
            &pod.name,
            note,
        );
    }
    if text.parse::<u16>().is_ok_and(|port| port > 0) {
        add(
            Some(0),
            FoundKind::Port,
            &text,
            "flows to this port".to_owned(),
        );
    }
    // The sort is stable, so the kinds keep their order.
    found.sort_by_key(|(rank, _)| *rank);
    let found = found.into_iter().take(MOST).map(|(_, found)| found);
    Find {
        found: found.collect(),
    }
}

fn pods_text(pods: usize) -> String {
    match pods {
        1 => "1 pod".to_owned(),
        _ => format!("{pods} pods"),
    }
}
