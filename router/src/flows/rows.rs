//! Selects, adds up and sorts flows.

use std::cmp::Reverse;
use std::net::IpAddr;

use control::{EndKind, Failure, Flow, FlowQuery, FlowVerdict, Flows, Span, share_fairly};

use super::names::End;

/// Whether a query asks for everything.
pub(super) fn selects_all(query: &FlowQuery) -> bool {
    let FlowQuery {
        about,
        from,
        to,
        port,
        nodes,
        failed,
        since_secs: _,
        aliases: _,
        by: _,
        limit: _,
    } = query;
    let names_end = !about.is_empty() || from.is_some() || to.is_some();
    !names_end && port.is_none() && nodes.is_empty() && !failed
}

/// Whether a flow matches a query. Its clients send to `asked`, which may be a Service's address.
pub(super) fn selects(
    query: &FlowQuery,
    ends: [&End; 2],
    asked: IpAddr,
    port: u16,
    is_failed: bool,
) -> bool {
    let [from, to] = ends;
    let has = |text: &str, address| {
        query
            .aliases
            .get(text)
            .is_some_and(|all| all.contains(&address))
    };
    let is_client = |text: &str| from.is(text) || has(text, from.address);
    let is_server = |text: &str| {
        to.is(text) || text.parse() == Ok(asked) || has(text, asked) || has(text, to.address)
    };
    // As the column TO has it: `db:5432`, `[fd00::1]:53/udp`.
    let is_server = |text: &str| {
        let with_port = without_port(text).filter(|(_, number)| *number == port);
        is_server(text) || with_port.is_some_and(|(name, _)| is_server(name))
    };
    let is_end = |text: &str| {
        is_client(text) || is_server(text) || ends.iter().any(|end| end.contains(text))
    };
    let mut nodes = query.nodes.iter();
    query.port.is_none_or(|wanted| port == wanted)
        && (!query.failed || is_failed)
        && query.from.as_deref().is_none_or(is_client)
        && query.to.as_deref().is_none_or(is_server)
        && nodes.all(|node| ends.iter().any(|end| end.node() == Some(node.as_str())))
        && query.about.iter().all(|text| is_end(text))
}

/// The name and the port of a server, if it has one.
pub fn without_port(text: &str) -> Option<(&str, u16)> {
    let (name, rest) = text
        .rsplit_once(':')
        .filter(|_| text.parse::<IpAddr>().is_err())?;
    let port = rest.split('/').next()?.parse().ok()?;
    Some((name.trim_matches(['[', ']']), port))
}

/// Adds up the flows of several nodes.
pub fn merge(all: Vec<Flows>, query: &FlowQuery) -> Flows {
    let (mut total, mut failed) = (0_u64, 0_u64);
    let mut measured = Some(0.0_f64);
    let mut problems = Vec::new();
    let mut rows = Vec::new();
    for flows in all {
        // Several nodes may have left out the same rows.
        total = total.max(flows.total.saturating_sub(flows.rows.len() as u64));
        failed = failed.max(flows.failed.saturating_sub(count_failed(&flows.rows)));
        // A node that cannot read has no rates to wait for.
        if flows.measured_secs.is_some() || flows.problem.is_none() {
            let both = measured.zip(flows.measured_secs);
            measured = both.map(|(one, other)| one.max(other));
        }
        problems.extend(flows.problem);
        rows.extend(flows.rows);
    }
    let mut merged = answer(rows, query);
    merged.total += total;
    merged.failed += failed;
    merged.measured_secs = measured.filter(|secs| *secs > 0.0);
    merged.problem = match &problems[..] {
        [] => None,
        [problem] => Some(problem.clone()),
        [first, others @ ..] => Some(format!("{first} (and {} other nodes)", others.len())),
    };
    merged
}

/// The rows for a query, not measured.
pub(super) fn answer(mut rows: Vec<Flow>, query: &FlowQuery) -> Flows {
    add_up(&mut rows);
    let (total, failed) = (rows.len() as u64, count_failed(&rows));
    let names_end = !query.about.is_empty() || query.from.is_some() || query.to.is_some();
    // The sort is stable, so equally busy ones stay sorted by name.
    rows.sort_by_key(|row| {
        let is_later = names_end && !is_failed(&row.verdict);
        (
            row.ended_secs(),
            is_later,
            Reverse(row.sent.saturating_add(row.received)),
        )
    });
    let limit = match query.limit {
        0 => FlowQuery::MOST,
        limit => limit,
    };
    match query.failed {
        true => share_fairly(&mut rows, limit, |row| row.from.name.clone()),
        false => rows.truncate(limit),
    }
    Flows {
        rows,
        total,
        failed,
        measured_secs: None,
        problem: None,
    }
}

/// Adds up the flows that have equal ends, port and protocol, and that fail or work alike.
/// A row sums IPv4 and IPv6.
fn add_up(flows: &mut Vec<Flow>) {
    flows
        .sort_unstable_by(|a, b| (identity(a), a.ended_secs()).cmp(&(identity(b), b.ended_secs())));
    flows.dedup_by(|flow, row| {
        let is_same = identity(flow) == identity(row)
            && match (flow.span, row.span) {
                (Some(one), Some(other)) if one.ended_secs.is_some() => {
                    let is_repeated = one.overlaps(&other) && failure(flow) == failure(row);
                    other.ended_secs.is_some()
                        && (is_repeated || one.covers(&other) || other.covers(&one))
                }
                _ => true,
            };
        if is_same {
            add(row, flow);
        }
        is_same
    });
    // What the server's node denies looks forwarded to the client's node.
    flows.dedup_by(|flow, row| {
        let by_server = matches!(flow.verdict, FlowVerdict::Denied { .. });
        let is_same = by_server && flow.ended_secs().is_none() && row.received == 0;
        let is_same = is_same && identity(flow).0 == identity(row).0;
        if is_same {
            add(row, flow);
        }
        is_same
    });
}

const fn failure(flow: &Flow) -> Option<Failure> {
    match flow.verdict {
        FlowVerdict::Unanswered { failure, .. } => Some(failure),
        FlowVerdict::Forwarded | FlowVerdict::Denied { .. } => None,
    }
}

type Name<'a> = (&'a str, EndKind);

fn identity(flow: &Flow) -> ((Name<'_>, Name<'_>, u16, &str), bool) {
    let [from, to] = [&flow.from, &flow.to].map(|end| (&*end.name, end.kind));
    let is_failed = is_failed(&flow.verdict);
    ((from, to, flow.port, &flow.protocol), is_failed)
}

fn add(row: &mut Flow, flow: &Flow) {
    for (end, other) in [(&mut row.from, &flow.from), (&mut row.to, &flow.to)] {
        if end.node != other.node {
            end.node = None;
        }
    }
    row.sent = row.sent.saturating_add(flow.sent);
    row.received = row.received.saturating_add(flow.received);
    row.opened += flow.opened;
    row.ipv6 &= flow.ipv6;
    row.failed_percent = row.failed_percent.max(flow.failed_percent);
    row.span = row.span.into_iter().chain(flow.span).reduce(Span::union);
    row.verdict = more_telling(&row.verdict, &flow.verdict);
}

/// The verdict that explains more. If the server's node denies a connection, the client's node only
/// sees that it gets no answer.
fn more_telling(one: &FlowVerdict, other: &FlowVerdict) -> FlowVerdict {
    use FlowVerdict::{Denied, Forwarded, Unanswered};
    match (one, other) {
        (Denied { ago_secs, .. }, Denied { ago_secs: than, .. }) if than < ago_secs => {
            other.clone()
        }
        (
            Unanswered { for_secs, failure },
            Unanswered {
                for_secs: secs,
                failure: or,
            },
        ) => Unanswered {
            for_secs: *for_secs.max(secs),
            failure: failure.or(*or),
        },
        (Denied { .. }, _) | (_, Forwarded) => one.clone(),
        (Forwarded | Unanswered { .. }, _) => other.clone(),
    }
}

const fn is_failed(verdict: &FlowVerdict) -> bool {
    !matches!(verdict, FlowVerdict::Forwarded)
}

fn count_failed(rows: &[Flow]) -> u64 {
    rows.iter().filter(|row| is_failed(&row.verdict)).count() as u64
}
