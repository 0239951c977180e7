//! The problems that have ended.

use std::collections::BTreeSet;

use super::{Problem, ProblemKind, connections};
use crate::{Health, PastFault, Span, Survey};

/// Most problems that are listed.
const MOST: usize = 50;

/// The problems that have ended within this many seconds, latest first. The survey has to be one
/// with [`since_secs`](crate::SurveyRequest::since_secs).
pub fn past_problems(survey: &Survey, since_secs: u64) -> Vec<Problem> {
    let mut problems = [faults(survey), connections::past(survey)].concat();
    problems.retain(|problem| problem.ended_secs <= Some(since_secs));
    problems.sort_by_key(|problem| problem.ended_secs);
    problems.truncate(MOST);
    problems
}

/// One problem for each fault, however many nodes have had it.
fn faults(survey: &Survey) -> Vec<Problem> {
    let reports = survey.reports.iter();
    let faults = reports.flat_map(|report| report.past_faults.iter().map(move |one| (report, one)));
    let faults = faults.map(|(report, past)| (&report.node[..], past));
    let is_same =
        |(_, past): &(_, &'_ PastFault)| (past.fault.subject.clone(), past.fault.summary.clone());
    let problem = |(span, events): (Span, Vec<(&str, &PastFault)>)| {
        let nodes: BTreeSet<_> = events.iter().map(|(node, _)| *node).collect();
        let (node, PastFault { fault, .. }) = events.first()?;
        let text = match nodes.len() {
            1 => format!("reported: {}", fault.summary),
            count => format!("and {} more reported: {}", count - 1, fault.summary),
        };
        Some(Problem {
            health: fault.health,
            kind: match fault.health {
                Health::Bad => ProblemKind::Down,
                _ => ProblemKind::Degraded,
            },
            for_secs: Some(span.secs()),
            ended_secs: span.ended_secs,
            ..Problem::of_node(node, text, fault.detail.clone())
        })
    };
    let events = events(faults.collect(), is_same, |(_, past)| past.span);
    events.into_iter().filter_map(problem).collect()
}

/// Groups the items that have the same key at the same time.
pub(super) fn events<T, K: Ord>(
    mut items: Vec<T>,
    key: impl Fn(&T) -> K,
    span: impl Fn(&T) -> Span,
) -> Vec<(Span, Vec<T>)> {
    items.sort_by_cached_key(|item| (key(item), span(item).ended_secs));
    let mut events: Vec<(Span, Vec<T>)> = Vec::new();
    for item in items {
        match events.last_mut() {
            Some((all, same)) if key(&same[0]) == key(&item) && all.overlaps(&span(&item)) => {
                *all = all.union(span(&item));
                same.push(item);
            }
            _ => events.push((span(&item), vec![item])),
        }
    }
    events
}
