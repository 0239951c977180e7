//! One round of a trace: joins the passes of all nodes to connections, and counts their steps. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use control::{StepState, TraceReport, TraceStep};

use super::connection::{Connection, Step};
use super::question::Owners;
use super::{Ends, Kind, Outcome, Pass, Watched};
use crate::rules::trace::{Class, Direction, Filter};
use crate::rules::{DNS_PORT, TCP, UDP};

/// A packet reaches the next node within this time, and nodes agree on a moment this closely.
const TRANSIT_MILLIS: i64 = 250;
/// How long the other end may take to react.
const REACTION_MILLIS: i64 = 1000;
/// The time at both ends of a watch in which packets cannot be followed.
pub(super) const MARGIN_MILLIS: u64 = (TRANSIT_MILLIS + REACTION_MILLIS) as u64;
/// A sixteenth of fewer connections may be none.
const MANY_CONNECTIONS: usize = 100;
/// Most steps of a report. Failures are left out last.
const MAX_STEPS: usize = 40;

/// What a node has seen, with the start of its watch on the asking node's clock.
#[derive(Debug, Clone)]
pub(super) struct Observation {
    pub(super) watched: Watched,
    pub(super) start_millis: i64,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Round<'a> {
    /// The connections that were asked for.
    asked: &'a Filter,
    /// Those that the nodes have watched.
    pub(super) watched: &'a Filter,
    pub(super) owners: &'a Owners,
    observations: &'a BTreeMap<String, Observation>,
    /// The time in which all nodes could see a packet and the reaction to it.
    common_millis: Range<i64>,
    has_answers: bool,
    /// The sender and the meaning of an ICMP error, by its client.
    pub(super) errors: BTreeMap<IpAddr, (IpAddr, &'a str)>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        asked: &'a Filter,
        watched: &'a Filter,
        owners: &'a Owners,
        observations: &'a BTreeMap<String, Observation>,
    ) -> Self {
        let all = || observations.values();
        let start = all().map(|one| one.start_millis).max();
        let end = all()
            .map(|one| one.start_millis + i64::from(one.watched.millis))
            .min();
        let errors = all()
            .flat_map(|one| &one.watched.passes)
            .filter_map(|pass| match &pass.kind {
                Kind::Error(meaning) => Some((
                    pass.left.client.ip(),
                    (pass.entered.server.ip(), &**meaning),
                )),
                _ => None,
            });
        Self {
            asked,
            watched,
            owners,
            observations,
            common_millis: start.unwrap_or(0) + TRANSIT_MILLIS..end.unwrap_or(0) - REACTION_MILLIS,
            has_answers: all()
                .flat_map(|one| &one.watched.passes)
                .any(|pass| pass.direction == Direction::Answer),
            errors: errors.collect(),
        }
    }

    /// The filter for another round, and the nodes that the packets pass. It also has the packets
    /// after their translation. If new connections exceed the rate limit, it has fewer of them, which
    /// are the same on all nodes.
    pub(super) fn widened(&self) -> (Filter, BTreeSet<String>) {
        let (mut filter, mut nodes) = (self.watched.clone(), BTreeSet::new());
        let all = self.connections();
        let (connections, passes) = (all.len(), all.into_iter().flat_map(|one| one.passes));
        for (node, pass) in passes.filter(|(_, pass)| pass.direction == Direction::Request) {
            filter.add_server(pass.left.server);
            nodes.extend(
                self.owners
                    .node(pass.entered.client.ip())
                    .map(str::to_owned),
            );
            if let Some(next) = self.next_node(node, pass) {
                nodes.insert(next.to_owned());
                filter.add_client(pass.left.client.ip());
            }
        }
        let first = Class {
            direction: Direction::Request,
            is_opening: filter.protocol == Some(TCP),
        };
        let mut observed = self.observations.keys();
        if connections >= MANY_CONNECTIONS && observed.any(|node| !self.has_seen_all(node, first)) {
            filter.skip_more_ports();
        }
        (filter, nodes)
    }

    /// The report, and the nodes whose drop reasons could explain a failure.
    pub(super) fn report(&self) -> (TraceReport, BTreeSet<String>) {
        let (mut connections, partial): (Vec<_>, Vec<_>) = self
            .connections()
            .into_iter()
            .partition(Connection::is_followed);
        // A rare client's only connection may come when not all nodes watch.
        if connections.is_empty() {
            connections = partial;
        }
        let mut report = TraceReport {
            nodes: self.observations.keys().cloned().collect(),
            ..TraceReport::default()
        };
        // With the greatest depth, because an earlier node may have missed some connections.
        let mut counts = BTreeMap::<Step, (usize, u32)>::new();
        for connection in connections {
            let steps = connection.steps();
            report.connections += u32::from(!steps.is_empty());
            report.failed += u32::from(
                steps
                    .iter()
                    .any(|step| step.has_failed() && !step.is_occasional),
            );
            for step in steps {
                let depth = connection.depth(step.direction, &step.node);
                let (greatest, count) = counts.entry(step).or_default();
                (*greatest, *count) = (depth.max(*greatest), *count + 1);
            }
        }
        let unexplained = counts.keys().filter(|step| step.lacks_reason);
        let mut unexplained = BTreeSet::from_iter(unexplained.map(|step| step.node.clone()));
        if counts.is_empty() {
            // The client may drop its packets itself.
            let clients = self.asked.clients.iter();
            let nodes = clients.filter_map(|net| self.owners.node(net.addr()));
            unexplained.extend(nodes.map(str::to_owned));
        }
        if let bits @ 1.. = self.watched.skipped_ports.count_ones() {
            report.notes.push(format!(
                "there are many connections, so one in {} was followed",
                1 << bits
            ));
        }
        let mut steps = Vec::from_iter(counts);
        if let omitted @ 1.. = steps.len().saturating_sub(MAX_STEPS) {
            steps.sort_by_key(|(step, (_, count))| (step.state == StepState::Passed, !count));
            steps.truncate(MAX_STEPS);
            report
                .notes
                .push(format!("{omitted} rare steps are left out: name one pod"));
        }
        steps.sort_by_cached_key(|(step, (depth, _))| (step.direction, *depth, step.clone()));
        let step = |(step, (_, connections)): (Step, _)| TraceStep {
            node: step.node,
            at: step.at,
            end: step.end,
            state: step.state,
            text: step.text,
            connections,
        };
        report.steps = steps.into_iter().map(step).collect();
        (report, unexplained)
    }

    /// The connections that were asked for. The passes link a connection's addresses before and after
    /// NAT.
    fn connections(&self) -> Vec<Connection<'_>> {
        let passes = self.observations.iter().flat_map(|(node, one)| {
            let passes = one.watched.passes.iter();
            let passes = passes.filter(|pass| !matches!(pass.kind, Kind::Error(_)));
            passes.map(move |pass| (&**node, pass))
        });
        let mut links = BTreeMap::<Ends, Ends>::new();
        let root = |links: &BTreeMap<Ends, Ends>, ends: Ends| {
            // NAT happens at most twice on each of a few nodes.
            let path = std::iter::successors(Some(ends), |ends| links.get(ends).copied());
            path.take(8).last().unwrap_or(ends)
        };
        for (_, pass) in passes.clone() {
            let [one, other] = [pass.entered, pass.left].map(|ends| root(&links, ends));
            if one != other {
                links.insert(one.max(other), one.min(other));
            }
        }
        let mut all = BTreeMap::new();
        for (node, pass) in passes.clone() {
            let connection = all.entry(root(&links, pass.entered));
            connection
                .or_insert_with(|| Connection::new(self))
                .add_pass(node, pass);
        }
        // A pod may change a request's port.
        let by_client =
            passes.map(|(_, pass)| ((pass.left.client, pass.left.server.ip()), pass.left));
        let by_client = BTreeMap::from_iter(by_client);
        for (node, one) in self.observations {
            for event in &one.watched.events {
                let ends = by_client.get(&(event.ends.client, event.ends.server.ip()));
                let connection = all.entry(root(&links, *ends.unwrap_or(&event.ends)));
                connection
                    .or_insert_with(|| Connection::new(self))
                    .add_event(node, event);
            }
        }
        all.into_values().filter(|one| self.is_asked(one)).collect()
    }

    fn is_asked(&self, connection: &Connection<'_>) -> bool {
        let is_client = |address: IpAddr| {
            let is_inside = self.owners.node(address).is_some();
            self.asked.has_client(address) && !(self.asked.is_from_outside && is_inside)
        };
        connection.ends().any(|ends| is_client(ends.client.ip()))
            && connection
                .ends()
                .any(|ends| self.asked.has_server(ends.server))
    }

    /// Whether all nodes were watching when some of these packets came.
    pub(super) fn is_followed(&self, node: &str, pass: &Pass) -> bool {
        let start = self.observations[node].start_millis;
        let mut times = pass.millis.iter().map(|time| start + i64::from(*time));
        times.any(|time| self.common_millis.contains(&time))
    }

    /// The other node to which the packets go.
    pub(super) fn next_node(&self, node: &str, pass: &Pass) -> Option<&'a str> {
        let next = self
            .owners
            .node(pass.left.destination(pass.direction).ip())?;
        let has_left = matches!(pass.outcome, Outcome::Tunnelled | Outcome::Left(_));
        (has_left && next != node).then_some(next)
    }

    pub(super) fn has_watched(&self, node: &str) -> bool {
        self.observations.contains_key(node)
    }

    /// Whether nothing shows that these packets should get an answer.
    pub(super) fn may_be_one_way(&self, sent: &Pass) -> bool {
        let is_query = [sent.entered, sent.left]
            .iter()
            .any(|ends| ends.server.port() == DNS_PORT);
        self.watched.protocol == Some(UDP) && !is_query && !self.has_answers
    }

    /// Whether the node has watched, and has missed no packet of this class.
    pub(super) fn has_seen_all(&self, node: &str, class: Class) -> bool {
        let observation = self.observations.get(node);
        observation.is_some_and(|one| !one.watched.sampled.contains(&class))
    }
}
