//! `weft status --all`: the problems of the cluster.

use std::fmt::Write as _;

use control::{Health, Problem, Survey, problems};
use lab::cleanup::counted;
use serde::Serialize;

use super::super::shown;
use super::summary::{has_colour, paint};
use super::{Format, span};

/// The answer as JSON.
#[derive(Debug, Serialize)]
struct Report<'a> {
    problems: &'a [Problem],
    #[serde(flatten)]
    survey: &'a Survey,
}

/// Formats the survey with its problems.
pub(super) fn show(survey: &Survey, format: Format) -> Result<String, String> {
    let problems = problems(survey);
    match format {
        Format::Text => Ok(text(survey, &problems, has_colour())),
        Format::Json => {
            let report = Report {
                problems: &problems,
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
    let found = match problems.len() {
        0 => String::new(),
        found => format!(": {}", counted(found, "problem")),
    };
    let (start, end) = match colour {
        true => (paint(health), "\x1b[0m"),
        false => ("", ""),
    };
    let mut out = format!(
        "health     {start}{}{found}{end}\ncluster    {}, {}, seen from {}\n",
        health.as_str(),
        counted(nodes, "node"),
        counted(usize::try_from(pods).unwrap_or(usize::MAX), "pod"),
        survey.via
    );
    for problem in problems {
        let age = problem
            .for_secs
            .map_or_else(String::new, |secs| format!(", for {}", span(secs)));
        // On one line, however long, so that a command in it can be copied.
        let _ = write!(
            out,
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
