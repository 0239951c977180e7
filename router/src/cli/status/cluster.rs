//! `weft status --all`: the problems of the cluster.

use control::{Health, MigrationStage, Problem, ProblemKind, Survey, past_problems, problems};
use lab::cleanup::counted;
use serde::Serialize;

use super::super::terminal::{PLAIN, has_colour, paint};
use super::super::{print_error, shown};
use super::{Format, period, span};

/// The answer as JSON.
#[derive(Debug, Serialize)]
struct Report<'a> {
    problems: &'a [Problem],
    #[serde(skip_serializing_if = "Option::is_none")]
    past: Option<&'a [Problem]>,
    #[serde(flatten)]
    survey: &'a Survey,
}

/// Formats the survey with its problems, and those that have ended within `since_secs`.
pub(super) fn show(
    survey: &Survey,
    since_secs: Option<u64>,
    format: Format,
) -> Result<String, String> {
    let problems = problems(survey);
    let past = since_secs.map(|secs| past_problems(survey, secs));
    let without = survey.reports.iter().filter(|one| one.failures.is_none());
    let without: Vec<_> = without.map(|one| shown(&one.node)).collect();
    if since_secs.is_some() && !without.is_empty() {
        let nodes = control::first_few(without, 5);
        print_error(format_args!(
            "no history of connections from {nodes}: no access to conntrack"
        ));
    }
    match format {
        Format::Text => Ok(text(survey, &problems, has_colour())
            + &match past.as_deref() {
                None => String::new(),
                Some([]) => "\nno problem has ended in that time\n".to_owned(),
                Some(past) => format!("\nended:\n{}", list(past)),
            }),
        Format::Json => {
            let report = Report {
                problems: &problems,
                past: past.as_deref(),
                survey,
            };
            let json = serde_json::to_string_pretty(&report).map(|json| json + "\n");
            json.map_err(|error| format!("cannot write the status as JSON: {error}"))
        }
    }
}

fn text(survey: &Survey, problems: &[Problem], colour: bool) -> String {
    let pods: u64 = survey.reports.iter().map(|report| report.pods).sum();
    let nodes = survey.reports.len() + survey.missing.len();
    let health = problems
        .first()
        .map_or(Health::Good, |problem| problem.health);
    let (problems, good) =
        problems.split_at(problems.partition_point(|one| one.health > Health::Good));
    let (minor, denied) =
        good.split_at(good.partition_point(|one| one.kind != ProblemKind::Denied));
    let found = match problems.len() {
        0 => String::new(),
        found => format!(": {}", counted(found, "problem")),
    };
    let (start, end) = match colour {
        true => (paint(health), PLAIN),
        false => ("", ""),
    };
    let mut out = format!(
        "health     {start}{}{found}{end}\ncluster    {}, {}, seen from {}\n",
        health.as_str(),
        counted(nodes, "node"),
        counted(usize::try_from(pods).unwrap_or(usize::MAX), "pod"),
        survey.via
    );
    out.extend(migration(survey));
    let drained = survey.drained();
    if !drained.is_empty() {
        let nodes = control::first_few(drained.into_iter().map(shown), 5);
        out +=
            &format!("drained    {nodes}: cordoned, without pods, and shut down or out of reach\n");
    }
    let late = survey.reports.iter().filter_map(|report| {
        Some(format!(
            "{} (as of {} ago)",
            shown(&report.node),
            span(report.age_secs?)
        ))
    });
    let late: Vec<_> = late.collect();
    if !late.is_empty() {
        out += &format!("late       {}\n", control::first_few(late, 5));
    }
    out += &list(problems);
    if !minor.is_empty() {
        out += &format!("\nminor or muted:\n{}", list(minor));
    }
    if !denied.is_empty() {
        out += "\ndenied by policies:\n";
    }
    out + &list(denied)
}

fn migration(survey: &Survey) -> Option<String> {
    let all = survey
        .reports
        .iter()
        .filter_map(|report| Some((&report.node, report.migration.as_ref()?)));
    let (_, running) = all.clone().find(|(_, one)| one.is_running())?;
    let waiting = all.filter(|(_, one)| one.stage == MigrationStage::Beside);
    let waiting = control::first_few(waiting.map(|(node, _)| shown(node)), 3);
    let label = if waiting.is_empty() {
        ""
    } else {
        "; not switched: "
    };
    Some(format!(
        "migration  beside another network, {running}{label}{waiting}\n"
    ))
}

fn list(problems: &[Problem]) -> String {
    let mut out = String::new();
    for problem in problems {
        let age = match (problem.for_secs, problem.ended_secs) {
            (Some(secs), Some(ended)) => format!(", {}", period(ended, secs)),
            (Some(secs @ 1..), None) => format!(", for {}", span(secs)),
            _ => String::new(),
        };
        // On one line, however long, so that a command in it can be copied.
        out += &format!(
            "\n{}{age}\n  {}\n",
            shown(&problem.summary()),
            shown(&problem.detail)
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use control::{MissingNode, NodeReport};

    use super::*;

    #[test]
    fn problems_are_listed_below_the_health() {
        let mut survey = Survey {
            via: "node1".to_owned(),
            reports: vec![NodeReport {
                node: "node1".to_owned(),
                pods: 2,
                ..NodeReport::default()
            }],
            ..Survey::default()
        };
        let page = text(&survey, &problems(&survey), false);
        assert_eq!(
            page,
            "health     good\ncluster    1 node, 2 pods, seen from node1\n"
        );
        survey.missing.push(MissingNode {
            name: "node2".to_owned(),
            reason: "unreachable".to_owned(),
        });
        let page = text(&survey, &problems(&survey), false);
        let expected = "\
health     attention: 1 problem
cluster    2 nodes, 2 pods, seen from node1

node2 does not report
  unreachable
";
        assert_eq!(page, expected);
    }
}
