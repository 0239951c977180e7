//! Checks of invariants. Each returns a description of the first violation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh::FULL_MESH;
use mesh::links::LinkChange;
use wire::{Encapsulation, Link};

use crate::{Cluster, Machine};

/// Each node in the network has a link to every other one and to no other, on the best path that
/// the underlay allows, and gossip reaches all of them.
///
/// # Errors
/// Describes the first violation.
pub fn all_know_all(cluster: &Cluster) -> Result<(), String> {
    let nodes = cluster.nodes();
    let inside = cluster.inside();
    let now = cluster.now();
    for number in &inside {
        let node = &nodes[*number];
        let used = node.router.iter().flat_map(|node| node.links().links());
        let used: BTreeSet<_> = used.filter_map(|link| link.peer).collect();
        for other in inside.iter().filter(|other| *other != number) {
            let name = &nodes[*other].hello.name;
            let Some((called, link)) = node.links().get(&nodes[*other].hello.id) else {
                return Err(format!("at {now:?} node {number} has no link to {name}"));
            };
            if !used.contains(&nodes[*other].hello.id) {
                return Err(format!(
                    "at {now:?} the data path of node {number} leaves out the link to {name}"
                ));
            }
            if called != name {
                return Err(format!("at {now:?} node {number} calls {name} {called}"));
            }
            if *link != best(cluster, *number, *other, link) {
                return Err(format!(
                    "at {now:?} node {number} has a wrong link to {name}: {link:?}"
                ));
            }
        }
        let others = inside.len() - 1;
        if node.links().len() != others {
            let known = |id| inside.iter().any(|other| nodes[*other].hello.id == id);
            let extra = node.links().iter().filter(|(id, _)| !known(**id));
            let extra: Vec<_> = extra.map(|(_, (name, _))| name).collect();
            return Err(format!(
                "at {now:?} node {number} still has links to {extra:?}"
            ));
        }
        let reachable = |other: &usize| node.reachable.contains_key(&nodes[*other].hello.id);
        let silent: Vec<_> = inside
            .iter()
            .filter(|n| *n != number && !reachable(n))
            .collect();
        if !silent.is_empty() || node.reachable.len() != others {
            return Err(format!(
                "at {now:?} node {number} can send to {:?} only, not to {silent:?}",
                node.reachable.keys()
            ));
        }
    }
    Ok(())
}

/// The best link between two nodes, or the current one if the best is not known.
fn best(cluster: &Cluster, from: usize, to: usize, link: &Link) -> Link {
    let rules = [cluster.rule_of(from, to), cluster.rule_of(to, from)];
    if cluster.is_translated(from)
        || cluster.is_translated(to)
        || rules.iter().any(|rule| !rule.vxlan)
    {
        return link.clone();
    }
    if cluster.password.is_some() {
        return Link {
            encapsulation: Encapsulation::Sleeve,
            ..link.clone()
        };
    }
    let node = &cluster.nodes()[to];
    let mut endpoint = node.control();
    endpoint.set_port(node.hello.vxlan_port);
    // VXLAN needs 50 bytes. On an idle link, it takes a while until a larger MTU is tried.
    let room = rules.iter().map(|rule| rule.mtu.saturating_sub(50)).min();
    let room = room.unwrap_or(0).min(node.hello.mtu).min(link.mtu);
    Link {
        sleeve: link.sleeve,
        local: link.local,
        sources: link.sources.clone(),
        ..Link::vxlan(Some(node.hello.id), endpoint, room)
    }
}

/// The nodes are connected, no pair has two control connections, and no node has too many. In a
/// small network all pairs have one.
///
/// # Errors
/// Describes the first violation.
pub fn connections_are_few_and_enough(cluster: &Cluster) -> Result<(), String> {
    let inside = cluster.inside();
    let count = inside.len();
    // A node chooses four ring neighbours and some random ones, and others choose it.
    let most = match count {
        0..=FULL_MESH => count.saturating_sub(1),
        _ => 12 + 2 * usize::try_from(count.ilog2()).unwrap_or(0),
    };
    let held = cluster.held();
    let mut edges: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
    for (a, b) in held {
        if !edges.entry(a).or_default().insert(b) | !edges.entry(b).or_default().insert(a) {
            return Err(format!("{a} and {b} have two connections"));
        }
    }
    for number in &inside {
        let degree = edges.get(number).map_or(0, BTreeSet::len);
        if degree > most || (count <= FULL_MESH && degree < most && !cluster.has_nat()) {
            return Err(format!(
                "{number} of {count} nodes has {degree} connections"
            ));
        }
    }
    let mut found: BTreeSet<usize> = inside.iter().take(1).copied().collect();
    let mut queue: Vec<usize> = found.iter().copied().collect();
    while let Some(at) = queue.pop() {
        let next = edges.get(&at).into_iter().flatten();
        queue.extend(next.copied().filter(|other| found.insert(*other)));
    }
    if found.len() != count {
        return Err(format!(
            "{found:?} have no connection with the others of {inside:?}"
        ));
    }
    Ok(())
}

/// No link between these nodes went down or was removed after `since`.
///
/// # Errors
/// Describes the first violation.
pub fn no_link_lost(cluster: &Cluster, among: &[usize], since: Duration) -> Result<(), String> {
    let nodes = cluster.nodes();
    for number in among {
        for (at, change) in nodes[*number].changes.iter().filter(|(at, _)| *at >= since) {
            let concerns = among
                .iter()
                .any(|other| nodes[*other].hello.id == change.id());
            match change {
                LinkChange::Down { name, reason, .. } if concerns => {
                    return Err(format!("at {at:?} node {number} lost {name}: {reason}"));
                }
                LinkChange::Left { name, .. } if concerns => {
                    return Err(format!("at {at:?} node {number} heard that {name} left"));
                }
                LinkChange::Up { .. } | LinkChange::Down { .. } | LinkChange::Left { .. } => {}
            }
        }
    }
    Ok(())
}

/// I3: each of these frames arrived exactly once at each of its destinations.
///
/// # Errors
/// Describes the first violation.
pub fn arrived(cluster: &Cluster, frames: &[u64]) -> Result<(), String> {
    cluster.frames.check()?;
    for number in frames {
        let Some(frame) = cluster.frames.get(*number) else {
            return Err(format!("frame {number} is forgotten"));
        };
        let missing = frame.copies.iter().filter(|(_, at)| at.is_none());
        let missing: Vec<_> = missing.map(|(to, _)| to).collect();
        if !missing.is_empty() {
            return Err(format!(
                "frame {number} of {} at {:?} did not arrive at {missing:?}",
                frame.from, frame.at
            ));
        }
    }
    Ok(())
}

/// Number of dials of all running nodes since their starts.
pub fn dials(cluster: &Cluster) -> u64 {
    cluster
        .nodes()
        .iter()
        .filter_map(Machine::mesh)
        .map(|m| m.counters().dials)
        .sum()
}
