//! Turns failed and denied connections into problems: one for each server and port, or one for a
//! client that fails everywhere.

mod text;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::past::events;
use super::{Problem, ProblemKind};
use crate::{
    Attempts, DeniedConnection, EndKind, FailedEnd, FailedFlow, FailingServer, Failure, Health,
    NodeReport, OtherClient, PolicyEnd, Span, Survey, SurveyRequest,
};

/// A client that fails at this many ports or workloads is one problem.
const WIDESPREAD: usize = 10;
/// Most present problems that need attention, and most others of each kind.
const MOST_FAILING: usize = 10;
const MOST_DENIED: usize = 5;

/// What one node has seen of one flow.
#[derive(Debug)]
struct Record<'a> {
    flow: Cow<'a, FailedFlow>,
    /// The reason, if a policy denies it.
    denial: Option<&'a str>,
    report: &'a NodeReport,
}

/// Whether failures need attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Normal,
    /// See [`FailedFlow::is_minor`].
    Minor,
    Muted,
}

impl Record<'_> {
    fn severity(&self) -> Severity {
        match self.report.muted.contains(&self.flow.ends()) {
            true => Severity::Muted,
            false if self.flow.is_minor() => Severity::Minor,
            false => Severity::Normal,
        }
    }

    /// The server's workload and port.
    fn target(&self) -> (&str, u16, &str) {
        (workload(&self.flow.to), self.flow.port, &self.flow.protocol)
    }

    fn lasts(&self) -> bool {
        self.denial.is_some() || self.flow.lasts()
    }

    /// Whether lost packets can be the cause.
    fn is_silent(&self) -> bool {
        let (failure, icmp) = (self.flow.failure, self.flow.icmp.as_ref());
        // A node sends an error if it finds no neighbour with the address.
        let by_node = icmp.is_some_and(|icmp| icmp.sender.kind == EndKind::Node);
        let is_lost = matches!(failure, Failure::Unanswered | Failure::Incomplete);
        self.denial.is_none() && (is_lost || failure.is_stall() || by_node)
    }
}

fn workload(end: &FailedEnd) -> &str {
    end.workload.as_ref().unwrap_or(&end.name)
}

/// The problems of connections that go on. Failures that a problem of a node or a link explains are
/// left out.
pub fn connection_problems(survey: &Survey) -> Vec<Problem> {
    let broken = Broken::new(survey);
    let records = records(survey).filter(|record| record.flow.span.ended_secs.is_none());
    let records = records.filter(|record| !broken.explains(record));
    problems(survey, records.collect())
}

/// The servers whose other clients belong into a problem's share. Those of alarms come first.
pub fn failing_servers(survey: &Survey) -> Vec<FailingServer> {
    let mut records = Vec::from_iter(records(survey).filter(|Record { flow, denial, .. }| {
        let is_counted = denial.is_none() && flow.port != 0 && !flow.failure.is_stall();
        is_counted && flow.lasts() && flow.span.ended_secs.is_none()
    }));
    records.sort_by_key(Record::severity);
    let mut servers = BTreeMap::new();
    for one @ Record { flow, .. } in &records {
        let key = (one.target(), flow.to.address.is_ipv6());
        if servers.len() < SurveyRequest::MOST_NAMES || servers.contains_key(&key) {
            let server = servers.entry(key).or_insert_with(|| FailingServer {
                name: workload(&flow.to).to_owned(),
                address: flow.to.address,
                port: flow.port,
                protocol: flow.protocol.clone(),
                span: flow.span,
            });
            server.span = server.span.union(flow.span);
        }
    }
    servers.into_values().collect()
}

/// As many of them as people read.
pub(super) fn present(survey: &Survey) -> Vec<Problem> {
    let (good, mut failing): (Vec<_>, Vec<_>) = connection_problems(survey)
        .into_iter()
        .partition(|problem| problem.health == Health::Good);
    if failing.len() > MOST_FAILING {
        let text = format!("{} more servers fail", failing.len() - MOST_FAILING + 1);
        failing.truncate(MOST_FAILING - 1);
        failing.push(Problem {
            kind: ProblemKind::Failing,
            node: None,
            ..Problem::of_node("", text, "to list them: weft flows --failed".to_owned())
        });
    }
    for kind in [ProblemKind::Failing, ProblemKind::Denied] {
        let of_kind = good.iter().filter(|problem| problem.kind == kind);
        failing.extend(of_kind.take(MOST_DENIED).cloned());
    }
    failing
}

/// The problems that have ended.
pub(super) fn past(survey: &Survey) -> Vec<Problem> {
    let records = records(survey).filter(|record| record.flow.span.ended_secs.is_some());
    let records = records.filter(|record| !was_cut_off(survey, record));
    let (mut problems, mut denials) = (problems(survey, records.collect()), 0);
    // Intended denials must not push out the failures.
    problems.sort_by_key(|problem| problem.ended_secs);
    problems.retain(|problem| {
        denials += usize::from(problem.kind == ProblemKind::Denied);
        problem.kind != ProblemKind::Denied || denials <= 2 * MOST_DENIED
    });
    problems
}

/// Whether the node of one end had a fault about the other end's node at that time.
fn was_cut_off(survey: &Survey, record: &Record<'_>) -> bool {
    let [from, to] = [&record.flow.from, &record.flow.to].map(|end| end.node.as_deref());
    let has_lost = |report: &NodeReport| {
        let other = if Some(&report.node[..]) == from {
            to
        } else {
            from
        };
        let mut faults = report.past_faults.iter();
        [from, to].contains(&Some(&report.node[..]))
            && faults.any(|past| {
                let is_about = other.is_some() && past.fault.subject.as_deref() == other;
                is_about && past.span.covers(&record.flow.span)
            })
    };
    record.is_silent() && survey.reports.iter().any(has_lost)
}

/// What the nodes count, and what they deny.
fn records(survey: &Survey) -> impl Iterator<Item = Record<'_>> {
    survey.reports.iter().flat_map(|report| {
        let failed = report.failures.iter().flatten();
        let failed = failed.filter(|flow| flow.matters());
        let failed = failed.map(|flow| (Cow::Borrowed(flow), None));
        let denied = report.denied.iter().filter(|one| !one.audited);
        let denied = denied.map(|one| (Cow::Owned(denied_flow(one)), Some(&one.reason[..])));
        failed.chain(denied).map(move |(flow, denial)| Record {
            flow,
            denial,
            report,
        })
    })
}

/// A denied connection as a flow without an answer.
pub fn denied_flow(denied: &DeniedConnection) -> FailedFlow {
    let end = |end: &PolicyEnd, workload: &Option<String>| {
        let (name, kind) = end.name_and_kind();
        FailedEnd {
            name,
            kind,
            address: end.address,
            workload: workload.clone(),
            node: None,
            service: None,
        }
    };
    let (protocol, port) = denied.connection.protocol_and_port();
    FailedFlow {
        from: end(&denied.connection.client, &denied.workloads[0]),
        to: end(&denied.connection.server, &denied.workloads[1]),
        protocol,
        port,
        failure: Failure::Unanswered,
        other_failures: Vec::new(),
        working_servers: 0,
        span: denied.span(),
        attempts: None,
        asked: None,
        icmp: None,
        repeated_bytes: None,
    }
}

/// The nodes and links that have a problem of their own.
struct Broken<'a> {
    nodes: BTreeSet<&'a str>,
    links: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Broken<'a> {
    fn new(survey: &'a Survey) -> Self {
        let mut nodes = BTreeSet::new();
        let mut links: BTreeSet<_> = survey.lossy_links().into_keys().collect();
        for report in &survey.reports {
            let node = &report.node[..];
            let mut subjects = report
                .faults
                .iter()
                .filter_map(|one| one.subject.as_deref());
            if subjects.any(|name| wire::Trouble::named(name).is_some_and(stops_packets)) {
                nodes.insert(node);
            }
            let down = report.links.iter();
            let down = down.filter(|link| link.is_down() && link.next_hop.is_none());
            links.extend(down.map(|link| (node.min(&link.peer), node.max(&link.peer))));
        }
        Self { nodes, links }
    }

    fn explains(&self, record: &Record<'_>) -> bool {
        if !record.is_silent() {
            return false;
        }
        let [from, to] = [&record.flow.from, &record.flow.to].map(|end| end.node.as_deref());
        let link = from
            .zip(to)
            .map(|(one, other)| (one.min(other), one.max(other)));
        link.is_some_and(|link| self.links.contains(&link))
            || from
                .into_iter()
                .chain(to)
                .any(|node| self.nodes.contains(node))
    }
}

const fn stops_packets(trouble: wire::Trouble) -> bool {
    use wire::Trouble as T;
    matches!(
        trouble,
        T::BridgeLost
            | T::ConntrackFull
            | T::ForwardingBlocked
            | T::ForwardingOff
            | T::NeighboursFull
            | T::NodeCutOff
            | T::OutsideCutOff
            | T::PodsCutOff
    )
}

/// Those with most clients first.
fn problems(survey: &Survey, records: Vec<Record<'_>>) -> Vec<Problem> {
    let (mut problems, mut rest) = (Vec::new(), Vec::new());
    let span = |one: &Record<'_>| one.flow.span;
    let client = |one: &Record<'_>| (one.flow.from.address, one.severity());
    for (span, records) in events(records, client, span) {
        // A client that policies keep from many pods does what they are for.
        let targets = |lasting: bool| {
            let failed = records.iter().filter(|one| one.denial.is_none());
            // In a drain, many pods fail for a moment.
            let failed =
                failed.filter(|one| one.lasts() || !lasting && one.flow.to.kind != EndKind::Pod);
            failed.map(Record::target).collect::<BTreeSet<_>>().len()
        };
        let is_widespread = targets(true) >= WIDESPREAD || targets(false) >= 3 * WIDESPREAD;
        let is_minor = records[0].severity() == Severity::Minor;
        match !is_minor
            && (ports(records.iter().map(|one| &*one.flow)) >= WIDESPREAD || is_widespread)
        {
            true => problems.push((usize::MAX, of_client(&records, span))),
            false => rest.extend(records.into_iter().filter(Record::lasts)),
        }
    }
    // A search for a MAC address has no port. The attempts that have one say more.
    let key = |one: &Record<'_>| (one.flow.to.address, one.flow.span.ended_secs.is_some());
    let with_port = rest.iter().filter(|one| !one.flow.protocol.is_empty());
    let with_port: BTreeSet<_> = with_port.map(key).collect();
    rest.retain(|one| !one.flow.protocol.is_empty() || !with_port.contains(&key(one)));
    let cause = |one: &Record<'_>| {
        let (server, port, protocol) = one.target();
        let denial = one.denial.map(str::to_owned);
        // In the history, one kind of failure may follow another.
        let kind = one.flow.span.ended_secs.map(|_| one.flow.failure);
        (
            server.to_owned(),
            port,
            protocol.to_owned(),
            denial,
            kind,
            one.severity(),
        )
    };
    for (span, records) in events(rest, cause, span) {
        let clients = text::distinct(&records, |flow| &flow.from.name).len();
        problems.push((clients, of_server(survey, records, span)));
    }
    problems.sort_by_key(|(clients, _)| Reverse(*clients));
    problems.into_iter().map(|(_, problem)| problem).collect()
}

/// The clients whose failures look like a port scan.
pub fn scanners(flows: &[FailedFlow]) -> BTreeSet<IpAddr> {
    let clients = flows.iter().map(|flow| flow.from.address);
    let mut clients = BTreeSet::from_iter(clients);
    clients.retain(|client| {
        ports(flows.iter().filter(|flow| flow.from.address == *client)) >= WIDESPREAD
    });
    clients
}

/// Most ports of one server.
fn ports<'a>(flows: impl Iterator<Item = &'a FailedFlow>) -> usize {
    let mut ports = BTreeMap::<_, BTreeSet<_>>::new();
    for flow in flows {
        ports.entry(flow.to.address).or_default().insert(flow.port);
    }
    ports.values().map(BTreeSet::len).max().unwrap_or(0)
}

fn of_client(records: &[Record<'_>], span: Span) -> Problem {
    let (client, ports) = (
        &records[0].flow.from,
        ports(records.iter().map(|one| &*one.flow)),
    );
    let servers = text::and_more(&text::distinct(records, |flow| &flow.to.name));
    let flows = format!("weft flows --failed --from {}", text::argument(client));
    let (text, detail) = match ports >= WIDESPREAD {
        true => (
            format!("fails to connect to {ports} or more ports of {servers}"),
            format!("that looks like a port scan. To list them: {flows}"),
        ),
        false => (
            format!("fails to connect to {servers}"),
            match text::traced(records).join("; ") {
                traced if traced.is_empty() => {
                    format!("check the client and its node. To list them: {flows}")
                }
                traced => format!("{traced}. To list them: {flows}"),
            },
        ),
    };
    let is_denied = records.iter().all(|one| one.denial.is_some());
    let denial = records[0].denial.filter(|_| is_denied);
    let detail = denial.map_or_else(String::new, |reason| format!("{reason}, and ")) + &detail;
    let text = match client.kind {
        EndKind::Outside => format!("{} {text}", client.name),
        EndKind::Pod | EndKind::Node => text,
    };
    problem(records, text, detail, span)
}

fn of_server(survey: &Survey, mut records: Vec<Record<'_>>, span: Span) -> Problem {
    // Attempts and open connections have no common share.
    let stalls = records.iter().filter(|one| one.flow.failure.is_stall());
    let also_stalls = (1..records.len()).contains(&stalls.count());
    if also_stalls {
        records.retain(|one| !one.flow.failure.is_stall());
    }
    let failures = records.iter().map(|one| one.flow.failure);
    let failure = failures.fold(Failure::Unanswered, Failure::or);
    records.sort_by_cached_key(|Record { flow, .. }| {
        (flow.failure != failure, flow.from.clone(), flow.to.clone())
    });
    let first = &records[0];
    let others = other_clients(survey, &records);
    let (server, share) = (text::server(&first.flow), percent(&records, &others));
    let text = format!("{server}: {}", text::summary(&records, share, also_stalls));
    let mut detail = text::working(&records, &others);
    detail.push(text::detail(&records, span));
    let mut problem = problem(&records, text, detail.join("; "), span);
    // Without names, a pod cannot even use what policies allow.
    let is_dns = |one: &Record<'_>| one.flow.port == 53 && one.flow.from.kind == EndKind::Pod;
    if first.severity() == Severity::Normal && records.iter().any(is_dns) {
        problem.health = Health::Attention;
    }
    (problem.server, problem.failed_percent) = (Some(server), share);
    problem
}

/// The clients without a problem at the server of these records, with their nodes.
fn other_clients<'a>(
    survey: &'a Survey,
    records: &[Record<'_>],
) -> Vec<(&'a str, &'a OtherClient)> {
    let Record { flow, denial, .. } = &records[0];
    if denial.is_some() || flow.failure.is_stall() || flow.span.ended_secs.is_some() {
        return Vec::new();
    }
    let addresses = BTreeSet::from_iter(records.iter().map(|one| one.flow.to.address));
    let is_meant = |OtherClient { server, .. }: &OtherClient| {
        (server.port, &server.protocol) == (flow.port, &flow.protocol)
            && addresses.contains(&server.address)
    };
    let all = survey.reports.iter().flat_map(|report| {
        let clients = report.other_clients.iter();
        clients.map(|client| (&report.node[..], client))
    });
    all.filter(|(_, client)| is_meant(client)).collect()
}

/// The share that fails. The records of a node repeat the counts of their workloads.
fn percent(records: &[Record<'_>], others: &[(&str, &OtherClient)]) -> Option<u8> {
    let counts = records
        .iter()
        .filter_map(|one @ Record { flow, report, .. }| {
            let client = (flow.from.kind != EndKind::Outside).then(|| workload(&flow.from));
            let key = (
                &report.node,
                client,
                one.target(),
                flow.to.address.is_ipv6(),
            );
            Some((key, flow.attempts?))
        });
    let counts = counts.collect::<BTreeMap<_, _>>().into_values();
    let counts = counts.chain(others.iter().map(|(_, other)| other.attempts));
    let sum = counts.reduce(|sum, one| Attempts {
        all: sum.all.saturating_add(one.all),
        failed: sum.failed.saturating_add(one.failed),
        ..sum
    });
    sum.as_ref().map(Attempts::percent)
}

fn problem(records: &[Record<'_>], text: String, detail: String, span: Span) -> Problem {
    let client = &records[0].flow.from;
    let named = |kind| (client.kind == kind).then(|| client.name.clone());
    let kind = match records.iter().all(|one| one.denial.is_some()) {
        true => ProblemKind::Denied,
        false => ProblemKind::Failing,
    };
    let (health, text) = match (records[0].severity(), kind) {
        (Severity::Muted, _) => (Health::Good, format!("{text}, muted")),
        (Severity::Minor, _) | (_, ProblemKind::Denied) => (Health::Good, text),
        (Severity::Normal, _) => (Health::Attention, text),
    };
    Problem {
        health,
        kind,
        node: named(EndKind::Node),
        pod: named(EndKind::Pod),
        failed_percent: percent(records, &[]),
        for_secs: Some(span.secs()),
        ended_secs: span.ended_secs,
        ..Problem::of_node("", text, detail)
    }
}
