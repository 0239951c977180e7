//! What policies would change.

mod ends;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use control::{JudgedConnection, PolicyChange, PolicyTrialResult};
use policy::{Cluster, Connection, Peer, Protocol};

use super::question::{describe, reason};
use ends::{End, Member, ends};

/// Most changes in an answer.
const MOST: usize = 200;

/// Compares the verdicts between all pods, nodes and other addresses. Stops when `is_over`.
///
/// One of those that policies treat alike stands for all.
pub fn compare(before: &Cluster, after: &Cluster, is_over: impl Fn() -> bool) -> PolicyTrialResult {
    let clusters = [before, after].map(|cluster| {
        let mut cluster = cluster.clone();
        let policies = cluster.cluster_policies.iter_mut();
        let rules = policies.flat_map(|policy| policy.ingress.iter_mut().chain(&mut policy.egress));
        // They match only until the labels of a new pod are known.
        rules.for_each(|one| {
            one.rule
                .peers
                .retain(|peer| !matches!(peer, Peer::NewPods(_)))
        });
        cluster
    });
    let pods = || before.pods.iter().flat_map(|pod| &pod.addresses);
    let families: Vec<_> = [true, false]
        .into_iter()
        .filter(|is_v4| pods().any(|address| address.is_ipv4() == *is_v4))
        .collect();
    let mut results = families
        .into_iter()
        .map(|is_v4| compare_family(&clusters, is_v4, &is_over));
    let Some(mut first) = results.next() else {
        return PolicyTrialResult::default();
    };
    if let Some(mut second) = results.next() {
        // What changes in one family only is named with it.
        let [v4, v6] = [&first.changes, &second.changes].map(Clone::clone);
        let name = |changes: &mut Vec<PolicyChange>, others: &[PolicyChange], family: &str| {
            let alone = changes.iter_mut().filter(|change| !others.contains(change));
            let ports = alone.flat_map(|change| &mut change.ports);
            ports.for_each(|port| *port = format!("{port} over {family}"));
        };
        name(&mut first.changes, &v6, "IPv4");
        name(&mut second.changes, &v4, "IPv6");
        second
            .changes
            .retain(|change| !first.changes.contains(change));
        first.changes.extend(second.changes);
        first.truncated |= second.truncated || first.changes.len() > MOST;
        first.changes.truncate(MOST);
    }
    first
}

fn compare_family(
    clusters: &[Cluster; 2],
    is_v4: bool,
    is_over: &impl Fn() -> bool,
) -> PolicyTrialResult {
    let mut result = PolicyTrialResult::default();
    let ends = ends(clusters, is_v4, is_over);
    let mut judges = clusters.clone();
    for client in &ends {
        for server in &ends {
            if !client.is_changed && !server.is_changed {
                continue;
            }
            if is_over() {
                result.truncated = true;
                return result;
            }
            result.changes.extend(between(&mut judges, client, server));
            if result.changes.len() > MOST {
                result.truncated = true;
                result.changes.truncate(MOST);
                return result;
            }
        }
    }
    result.truncated = is_over();
    result
}

/// The changes between two ends.
fn between(judges: &mut [Cluster; 2], client: &End<'_>, server: &End<'_>) -> Vec<PolicyChange> {
    let borders: BTreeSet<_> = client.borders.union(&server.borders).copied().collect();
    let intervals = intervals(&borders);
    let mut changes = Vec::new();
    for pair in client.pairs(server) {
        let found = verdicts(judges, &pair.members, &intervals);
        let found = found
            .into_iter()
            .map(|((allowed, reason), ports)| PolicyChange {
                from: pair.from.clone(),
                to: pair.to.clone(),
                ports: show(&ports),
                allowed,
                reason,
            });
        changes.push(found.collect::<Vec<_>>());
    }
    // A pod's own node is named only if it differs from the others.
    if let [own, others] = &mut changes[..]
        && client.is_node() != server.is_node()
    {
        let without_ends = |changes: &[PolicyChange]| -> Vec<_> {
            let changes = changes.iter().cloned();
            changes
                .map(|change| (change.ports, change.allowed, change.reason))
                .collect()
        };
        if without_ends(own) == without_ends(others) {
            own.clear();
            for change in others {
                (change.from, change.to) = (client.name.clone(), server.name.clone());
            }
        }
    }
    changes.concat()
}

/// Ports of a protocol, from the first to the last.
type Interval = (Protocol, u16, u16);

/// The protocols with ports.
const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
/// Protocols without ports.
const OTHER: Interval = (Protocol::Other, 0, 0);

/// All ports, so that those between two borders have one verdict.
fn intervals(borders: &BTreeSet<(Protocol, u16)>) -> Vec<Interval> {
    let with_ports = PROTOCOLS.into_iter().flat_map(|protocol| {
        let borders = borders.range((protocol, 2)..=(protocol, u16::MAX));
        let starts: Vec<_> = [1]
            .into_iter()
            .chain(borders.map(|(_, port)| *port))
            .collect();
        let ends = starts.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
        let intervals = starts.iter().zip(ends);
        let intervals = intervals.map(|(first, last)| (protocol, *first, last));
        intervals.collect::<Vec<_>>()
    });
    with_ports.chain([OTHER]).collect()
}

/// The ports whose verdict changes between two members, by the next verdict and its reason.
fn verdicts(
    judges: &mut [Cluster; 2],
    members: &[Member<'_>; 2],
    intervals: &[Interval],
) -> BTreeMap<(bool, String), Vec<Interval>> {
    // Nobody else matters, and a short list is fast.
    let pods = members.iter().filter_map(Member::pod);
    let pods: Vec<_> = pods.map(Arc::clone).collect();
    let nodes: Vec<_> = members.iter().filter_map(Member::node).cloned().collect();
    for judge in judges.iter_mut() {
        judge.pods.clone_from(&pods);
        judge.nodes.clone_from(&nodes);
        judge.hosts.clear();
        if let Member::Host(name, address) = members[1] {
            judge.hosts.insert(address, [name.to_string()].into());
        }
    }
    let [before, after] = &*judges;
    let [client, server] = members.each_ref().map(Member::address);
    let mut verdicts: BTreeMap<_, Vec<Interval>> = BTreeMap::new();
    for &(protocol, first, last) in intervals {
        let connection = Connection {
            client,
            server,
            protocol,
            port: first,
        };
        let next = after.judge(&connection);
        let allowed = next.allowed();
        if before.judge(&connection).allowed() == allowed {
            continue;
        }
        let ports = verdicts.entry((allowed, reason(&next))).or_default();
        match ports.last_mut() {
            Some((of, _, end)) if *of == protocol && *end < first && first - *end == 1 => {
                *end = last;
            }
            _ => ports.push((protocol, first, last)),
        }
    }
    verdicts
}

/// Ports as people read them.
fn show(ports: &[Interval]) -> Vec<String> {
    let all = PROTOCOLS.map(|protocol| (protocol, 1, u16::MAX));
    if ports.len() > all.len() && all.iter().chain([&OTHER]).all(|one| ports.contains(one)) {
        return vec!["all ports and protocols".to_owned()];
    }
    let ports = ports
        .iter()
        .map(|&(protocol, first, last)| match (first, last) {
            (0, 0) => protocol.to_string(),
            (1, u16::MAX) => format!("all {protocol} ports"),
            (first, last) if first == last => format!("{protocol} {first}"),
            (first, last) => format!("{protocol} {first}-{last}"),
        });
    ports.collect()
}

/// The open connections that the next state forbids.
pub fn cut(
    before: &Cluster,
    after: &Cluster,
    open: &BTreeSet<Connection>,
    is_over: impl Fn() -> bool,
) -> Vec<JudgedConnection> {
    let pods = before.pods.iter().flat_map(|pod| &pod.addresses);
    let pods: BTreeSet<&IpAddr> = pods.collect();
    let of_pods = open
        .iter()
        .filter(|one| pods.contains(&one.client) || pods.contains(&one.server));
    let connections = of_pods.take_while(|_| !is_over());
    let cut = connections.filter(|one| before.judge(one).allowed() && !after.judge(one).allowed());
    cut.take(MOST).map(|one| describe(before, one)).collect()
}
