//! Selects, adds up and sorts flows.

use std::cmp::Reverse;

use control::{EndKind, Flow, FlowQuery, FlowVerdict, Flows};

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
        by: _,
        limit: _,
    } = query;
    let names_end = !about.is_empty() || from.is_some() || to.is_some();
    !names_end && port.is_none() && nodes.is_empty() && !failed
}

/// Whether a flow matches a query.
pub(super) fn selects(
    query: &FlowQuery,
    ends: [End<'_>; 2],
    port: u16,
    verdict: &FlowVerdict,
) -> bool {
    let [from, to] = &ends;
    // As the column TO has it: `db:5432`, `[fd00::1]:53/udp`.
    let is_server = |text: &str| {
        text.rsplit_once(':').is_some_and(|(name, rest)| {
            let number = rest.split('/').next().unwrap_or(rest);
            number.parse() == Ok(port) && to.is(name.trim_matches(['[', ']']))
        })
    };
    let is_end = |text: &str| ends.iter().any(|end| end.is(text) || end.contains(text));
    let mut about = query.about.iter();
    let mut nodes = query.nodes.iter();
    query.port.is_none_or(|wanted| port == wanted)
        && (!query.failed || is_failed(verdict))
        && query.from.as_ref().is_none_or(|text| from.is(text))
        && query
            .to
            .as_ref()
            .is_none_or(|text| to.is(text) || is_server(text))
        && nodes.all(|node| ends.iter().any(|end| end.node() == Some(node.as_str())))
        && about.all(|text| is_end(text) || is_server(text))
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
        (is_later, Reverse(row.sent.saturating_add(row.received)))
    });
    rows.truncate(match query.limit {
        0 => FlowQuery::MOST,
        limit => limit,
    });
    Flows {
        rows,
        total,
        failed,
        measured_secs: None,
        problem: None,
    }
}

/// Adds up the flows that have equal ends, port and protocol, and that fail or work alike.
fn add_up(flows: &mut Vec<Flow>) {
    flows.sort_unstable_by(|a, b| identity(a).cmp(&identity(b)));
    flows.dedup_by(|flow, row| {
        let is_same = identity(flow) == identity(row);
        if is_same {
            add(row, flow);
        }
        is_same
    });
    // What the server's node denies may still look forwarded to the client's node.
    flows.dedup_by(|flow, row| {
        let is_denied = matches!(flow.verdict, FlowVerdict::Denied { .. });
        let is_same = is_denied && row.received == 0 && identity(flow).0 == identity(row).0;
        if is_same {
            add(row, flow);
        }
        is_same
    });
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
    if is_more_telling(&flow.verdict, &row.verdict) {
        row.verdict = flow.verdict.clone();
    }
}

/// Whether a verdict explains more than another one. If the server's node denies a connection, the
/// client's node only sees that it gets no answer.
fn is_more_telling(verdict: &FlowVerdict, than: &FlowVerdict) -> bool {
    use FlowVerdict::{Denied, Forwarded, Unanswered};
    match (verdict, than) {
        (Denied { ago_secs, .. }, Denied { ago_secs: than, .. }) => ago_secs < than,
        (Unanswered { for_secs }, Unanswered { for_secs: than }) => for_secs > than,
        (Denied { .. }, _) => true,
        (Unanswered { .. }, _) => matches!(than, Forwarded),
        (Forwarded, _) => false,
    }
}

const fn is_failed(verdict: &FlowVerdict) -> bool {
    !matches!(verdict, FlowVerdict::Forwarded)
}

fn count_failed(rows: &[Flow]) -> u64 {
    rows.iter().filter(|row| is_failed(&row.verdict)).count() as u64
}
