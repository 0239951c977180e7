//! Turns failed and denied connections into problems: one for each server and cause, or one for a
//! client that fails everywhere.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::past::events;
use super::{Problem, ProblemKind};
use crate::{
    DeniedConnection, EndKind, FailedEnd, Failure, Health, NodeReport, PolicyEnd, Span, Survey,
};

/// Connections that fail for fewer seconds are no problem. Some do whenever a pod starts or ends.
const LASTING: u64 = 10;
/// A client that fails at this many ports or workloads is one problem.
const WIDESPREAD: usize = 10;
/// Most present problems about failed connections, and about denied ones.
const MOST_FAILING: usize = 10;
const MOST_DENIED: usize = 5;

/// What one node has seen of one flow.
#[derive(Debug)]
struct Record<'a> {
    from: Cow<'a, FailedEnd>,
    to: Cow<'a, FailedEnd>,
    /// As commands take it: `5432`, `53/udp`, `icmp`.
    port: String,
    cause: Cause<'a>,
    span: Span,
    witness: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause<'a> {
    Failed(Failure),
    /// The reason.
    Denied(&'a str),
}

impl Record<'_> {
    /// The server's workload and port.
    fn target(&self) -> (&str, &str) {
        let server = self.to.workload.as_ref().unwrap_or(&self.to.name);
        (server, &self.port)
    }

    fn flow(&self) -> (IpAddr, IpAddr, String) {
        (self.from.address, self.to.address, self.port.clone())
    }

    /// Whether lost packets can be the cause.
    fn is_silent(&self) -> bool {
        use Failure::{ClientStalled, ServerStalled, Unanswered};
        matches!(
            self.cause,
            Cause::Failed(Unanswered | ServerStalled | ClientStalled)
        )
    }

    fn is_denied(&self) -> bool {
        matches!(self.cause, Cause::Denied(_))
    }
}

/// The problems that last. Failures that a problem of a node or a link explains are left out.
pub(super) fn present(survey: &Survey) -> Vec<Problem> {
    let mut records = records(survey);
    let broken = Broken::new(survey);
    records.retain(|record| record.span.ended_secs.is_none() && !broken.explains(record));
    let (mut denied, mut failing): (Vec<_>, Vec<_>) = problems(survey, records)
        .into_iter()
        .partition(|problem| problem.kind == ProblemKind::Denied);
    if failing.len() > MOST_FAILING {
        let text = format!("{} more servers fail", failing.len() - MOST_FAILING + 1);
        failing.truncate(MOST_FAILING - 1);
        failing.push(Problem {
            kind: ProblemKind::Failing,
            node: None,
            ..Problem::of_node("", text, "to list them: weft flows --failed".to_owned())
        });
    }
    denied.truncate(MOST_DENIED);
    [failing, denied].concat()
}

/// The problems that have ended.
pub(super) fn past(survey: &Survey) -> Vec<Problem> {
    let mut records = records(survey);
    records.retain(|record| record.span.ended_secs.is_some() && !was_cut_off(survey, record));
    let (mut problems, mut denials) = (problems(survey, records), 0);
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
    let [from, to] = [&record.from, &record.to].map(|end| end.node.as_deref());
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
                is_about && past.span.covers(&record.span)
            })
    };
    record.is_silent() && survey.reports.iter().any(has_lost)
}

/// The records of all nodes. Those of one flow have the cause that says most.
fn records(survey: &Survey) -> Vec<Record<'_>> {
    let records = survey.reports.iter().flat_map(|report| {
        let failed = report.failures.iter().flatten();
        let failed = failed.filter(|flow| flow.matters()).map(|flow| Record {
            from: Cow::Borrowed(&flow.from),
            to: Cow::Borrowed(&flow.to),
            port: port(&flow.protocol, flow.port),
            cause: Cause::Failed(flow.failure),
            span: flow.span,
            witness: &report.node,
        });
        let denied = report.denied.iter().filter(|one| !one.audited);
        failed.chain(denied.map(|one| denial(one, report)))
    });
    let flows = events(records.collect(), Record::flow, |record| record.span);
    let flows = flows.into_iter().flat_map(|(_, mut records)| {
        // The client's node only sees that a denied connection gets no answer.
        let denials = records.iter().filter(|record| record.is_denied());
        if let Some(denied) = denials.map(|record| record.span).reduce(Span::union) {
            records.retain(|record| {
                let span = record.span;
                let is_before = span.ended_secs.is_some()
                    && !denied.covers(&span)
                    && span.began_secs > denied.began_secs + 3;
                record.is_denied() || is_before || span.last_secs + LASTING < denied.last_secs
            });
        }
        let seen: Vec<_> = records.iter().map(|one| (one.cause, one.span)).collect();
        for record in records.iter_mut().filter(|record| !record.is_denied()) {
            let is_alike = |other: &Span| match (record.span.ended_secs, other.ended_secs) {
                (Some(_), Some(_)) => other.covers(&record.span),
                (one, other) => one == other,
            };
            let alike = seen.iter().filter(|(_, span)| is_alike(span));
            let failure = alike.fold(Failure::Unanswered, |known, (cause, _)| match cause {
                Cause::Failed(failure) => known.or(*failure),
                Cause::Denied(_) => known,
            });
            record.cause = Cause::Failed(failure);
        }
        records
    });
    flows.collect()
}

fn denial<'a>(denied: &'a DeniedConnection, report: &'a NodeReport) -> Record<'a> {
    let end = |end: &PolicyEnd| {
        let (name, kind) = end.name_and_kind();
        Cow::Owned(FailedEnd {
            name,
            kind,
            address: end.address,
            workload: None,
            node: None,
            service: None,
        })
    };
    let (protocol, number) = denied.connection.protocol_and_port();
    Record {
        from: end(&denied.connection.client),
        to: end(&denied.connection.server),
        port: port(&protocol, number),
        cause: Cause::Denied(&denied.reason),
        span: denied.span(),
        witness: &report.node,
    }
}

fn port(protocol: &str, port: u16) -> String {
    match (protocol, port) {
        ("", _) => String::new(),
        (_, 0) => "icmp".to_owned(),
        ("tcp", _) => port.to_string(),
        _ => format!("{port}/{protocol}"),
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
        let [from, to] = [&record.from, &record.to].map(|end| end.node.as_deref());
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
    for (span, records) in events(records, |one| one.from.address, |one| one.span) {
        // A client that policies keep from many pods does what they are for.
        let targets = |lasting: bool| {
            let failed = records.iter().filter(|one| !one.is_denied());
            let failed = failed.filter(|one| !lasting || is_lasting(one, one.span));
            failed.map(Record::target).collect::<BTreeSet<_>>().len()
        };
        let is_widespread = targets(true) >= WIDESPREAD || targets(false) >= 3 * WIDESPREAD;
        match ports(&records) >= WIDESPREAD || is_widespread {
            true => problems.push((usize::MAX, of_client(&records, span))),
            false => rest.extend(records),
        }
    }
    let cause = |one: &Record<'_>| {
        let server = (!one.is_denied()).then(|| one.target().0.to_owned());
        let (failure, reason) = match one.cause {
            Cause::Failed(failure) => (Some(failure), None),
            Cause::Denied(reason) => (None, Some(reason.to_owned())),
        };
        (server, one.port.clone(), failure, reason)
    };
    for (span, records) in events(rest, cause, |one| one.span) {
        if is_lasting(&records[0], span) {
            let clients = names(&records, |one| &one.from.name).len();
            problems.push((clients, of_server(survey, &records, span)));
        }
    }
    problems.sort_by_key(|(clients, _)| Reverse(*clients));
    problems.into_iter().map(|(_, problem)| problem).collect()
}

/// Most ports of one server.
fn ports(records: &[Record<'_>]) -> usize {
    let mut ports = BTreeMap::<_, BTreeSet<_>>::new();
    for one in records {
        ports.entry(one.to.address).or_default().insert(&one.port);
    }
    ports.values().map(BTreeSet::len).max().unwrap_or(0)
}

/// An open connection fails all the time. Other attempts have to be repeated, because conntrack
/// keeps them after the client has given up.
fn is_lasting(record: &Record<'_>, span: Span) -> bool {
    let repeated = span.began_secs.saturating_sub(span.last_secs);
    // An end is dated back to the last reading. What was a problem has to stay in the history.
    let lasting = span.ended_secs.map_or(LASTING, |_| LASTING - 3);
    match record.cause {
        Cause::Denied(_) => true,
        Cause::Failed(Failure::Hung | Failure::ServerStalled | Failure::ClientStalled) => {
            span.secs() >= lasting
        }
        Cause::Failed(Failure::Refused | Failure::Gone) => repeated >= lasting,
        Cause::Failed(_) if record.port.contains('/') => repeated >= lasting,
        Cause::Failed(_) => span.secs() >= lasting && repeated >= LASTING / 2,
    }
}

fn of_client(records: &[Record<'_>], span: Span) -> Problem {
    let (client, ports) = (&records[0].from, ports(records));
    let servers = and_more(&names(records, |one| &one.to.name));
    let flows = format!("weft flows --failed --from {}", argument(client));
    let (text, detail) = match ports >= WIDESPREAD {
        true => (
            format!("fails to connect to {ports} or more ports of {servers}"),
            format!("that looks like a port scan. To list them: {flows}"),
        ),
        false => (
            format!("fails to connect to {servers}"),
            format!("check the client and its node. To list them: {flows}"),
        ),
    };
    match (records[0].cause, records.iter().all(Record::is_denied)) {
        (Cause::Denied(reason), true) => problem(
            client,
            text,
            format!("{reason}, and {detail}"),
            ProblemKind::Denied,
            span,
        ),
        _ => problem(client, text, detail, ProblemKind::Failing, span),
    }
}

fn of_server(survey: &Survey, records: &[Record<'_>], span: Span) -> Problem {
    let first = records
        .iter()
        .min_by_key(|one| (&one.from.name, &one.to.name));
    let first = first.unwrap_or(&records[0]);
    let (clients, servers) = (
        names(records, |one| &one.from.name),
        names(records, |one| &one.to.name),
    );
    let (is, gets, has, keeps, does) = match clients.len() {
        1 => ("is", "gets", "has", "keeps", "does"),
        _ => ("are", "get", "have", "keep", "do"),
    };
    let server = match &first.port[..] {
        "" => and_more(&servers),
        "icmp" => format!("{} by ICMP", and_more(&servers)),
        port => format!("{} on port {port}", and_more(&servers)),
    };
    let failure = match first.cause {
        Cause::Failed(failure) => failure,
        Cause::Denied(reason) => {
            let [from, to] = [&first.from, &first.to].map(|end| argument(end));
            let text = format!("{}{is} blocked from {server}", more(&clients));
            let detail = match span.ended_secs {
                Some(_) => reason.to_owned(),
                None => format!(
                    "{reason}, last denied {} s ago. If that is not intended: weft policy why {from} \
                     {to} {}",
                    span.last_secs, first.port
                ),
            };
            return problem(&first.from, text, detail, ProblemKind::Denied, span);
        }
    };
    let what = match failure {
        Failure::Refused => format!("{is} refused by {server}"),
        Failure::Gone => format!("{keeps} sending to {server}, which is gone"),
        Failure::ServerStalled => format!("{has} a stalled connection to {server}"),
        Failure::ClientStalled => format!("{does} not acknowledge data from {server}"),
        Failure::Hung => format!("{is} kept waiting by {server}"),
        Failure::Filtered | Failure::QueueFull | Failure::Unanswered => {
            format!("{gets} no answer from {server}")
        }
    };
    let is_ipv6 = records.iter().all(|one| one.to.address.is_ipv6());
    let family = if is_ipv6 { ", over IPv6" } else { "" };
    let text = format!("{}{what}{family}", more(&clients));
    let detail = explain(survey, failure, first, records);
    problem(&first.from, text, detail, ProblemKind::Failing, span)
}

/// What was seen, and what to check.
fn explain(survey: &Survey, failure: Failure, first: &Record<'_>, all: &[Record<'_>]) -> String {
    let (silent, other) = match failure {
        Failure::ClientStalled => (&first.from, &first.to),
        _ => (&first.to, &first.from),
    };
    let name = &silent.name;
    if let Some((namespace, service)) = &silent.service {
        return format!(
            "no pod got these connections. The Service has no ready endpoint for this port, or its \
             proxy lacks the rules: kubectl -n {namespace} describe service {service}"
        );
    }
    let node = silent.node.as_deref();
    let has_arrived = all
        .iter()
        .any(|one| one.to == first.to && Some(one.witness) == node);
    let mut reports = survey.reports.iter();
    let has_looked =
        reports.any(|one| Some(&one.node[..]) == node && one.failures.is_some() && !one.is_cut);
    let (node, from) = (node.unwrap_or_default(), other.node.as_deref());
    let from = from.unwrap_or(first.witness);
    match failure {
        Failure::Refused if silent.kind == EndKind::Pod => {
            format!(
                "nothing listens on that port, or a firewall rejects it. Check the program in {name}"
            )
        }
        Failure::Refused => {
            "nothing listens on that port, a firewall rejects it, or it is a Service \
            without endpoints"
                .to_owned()
        }
        Failure::Gone => format!(
            "no pod has the address {} any more. Make the client look up the name again, or restart it",
            silent.address
        ),
        Failure::Hung => format!(
            "the data reaches {name}, whose program does not read it, or lets the client give up. \
             Check whether it hangs"
        ),
        Failure::QueueFull => format!(
            "the packets reach {name}, whose listen queue is full. Its program accepts no \
             connections, or too few"
        ),
        Failure::Filtered => format!(
            "the packets reach {name}, and no listen queue is full. Check the firewall in that pod, \
             and its interface"
        ),
        _ if silent.kind == EndKind::Outside => format!(
            "the packets leave {from}, and nothing comes back. Check {name} and the firewalls on the way"
        ),
        Failure::ServerStalled | Failure::ClientStalled if has_arrived => format!(
            "the packets for {name} reach {node}, and are not acknowledged. Check the firewalls of \
             {node} and of that pod"
        ),
        Failure::Unanswered if has_arrived && first.port.contains('/') => format!(
            "the packets reach {name}. Check whether its program hangs, and the firewall in that pod"
        ),
        Failure::Unanswered if has_arrived => format!(
            "the packets reach {name}. Check the firewall in that pod, and whether its listen queue \
             is full (ss -lnt)"
        ),
        _ if has_looked && silent.kind == EndKind::Pod => format!(
            "the packets for {name} or their answers get lost between {from} and that pod. Check \
             the firewalls of {from} and {node}, and their drops in weft status"
        ),
        _ => format!("the packets leave {from}. Whether they reach {name} is not known"),
    }
}

/// `text` continues the client's name.
fn problem(
    client: &FailedEnd,
    text: String,
    detail: String,
    kind: ProblemKind,
    span: Span,
) -> Problem {
    let named = |kind| (client.kind == kind).then(|| client.name.clone());
    Problem {
        health: match kind {
            ProblemKind::Denied => Health::Good,
            _ => Health::Attention,
        },
        kind,
        node: named(EndKind::Node),
        pod: named(EndKind::Pod),
        text: match client.kind {
            EndKind::Outside => format!("{} {text}", client.name),
            EndKind::Pod | EndKind::Node => text,
        },
        detail,
        for_secs: Some(span.secs()),
        ended_secs: span.ended_secs,
    }
}

fn names<'a, 'b>(
    records: &'a [Record<'b>],
    name: impl Fn(&'a Record<'b>) -> &'a String,
) -> BTreeSet<&'a String> {
    records.iter().map(name).collect()
}

/// What follows the first name, with a space at its end.
fn more(names: &BTreeSet<&String>) -> String {
    match names.len() {
        0 | 1 => String::new(),
        count => format!("and {} more ", count - 1),
    }
}

fn and_more(names: &BTreeSet<&String>) -> String {
    let first = names.first().map_or("", |name| name);
    format!("{first} {}", more(names)).trim_end().to_owned()
}

/// Names an end in a command. A name that a shell would change gives way to the address.
fn argument(end: &FailedEnd) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    match end.name.chars().all(is_plain) {
        true => end.name.clone(),
        false => end.address.to_string(),
    }
}
