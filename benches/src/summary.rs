//! Small tables for a terminal, each with the medians that answer one question.

use lab::table::{Align, Table};

use crate::record::{Bench, Case, Metric, Record};
use crate::stats::Short;

/// The median of the first series that matches.
pub(crate) fn median(record: &Record, wanted: impl Fn(&Case) -> bool) -> Option<f64> {
    let series = record.series.iter().find(|series| wanted(&series.case))?;
    Some(series.spread()?.median)
}

/// A median, with its ratio to `base` in parentheses.
pub(crate) fn cell(median: Option<f64>, base: Option<f64>) -> String {
    match (median, base.filter(|base| *base > 0.0)) {
        (Some(median), Some(base)) => format!("{} ({:.2})", Short(median), median / base),
        (Some(median), None) => Short(median).to_string(),
        (None, _) => "not run".to_owned(),
    }
}

/// Formats a table below its title; nothing if it has no rows.
pub(crate) fn table(title: &str, head: Vec<String>, rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&vec![Align::Left; head.len()]);
    table.row(head);
    for row in rows {
        table.row(row);
    }
    format!("{title}\n{}\n", table.render(2))
}

/// One metric of a sweep, with a row for each subject and a column for each size.
pub(crate) fn sweep(
    record: &Record,
    bench: Bench,
    load: &str,
    metric: Metric,
    title: &str,
) -> String {
    let wanted = |case: &Case| case.bench == bench && case.load == load && case.metric == metric;
    let cases = || {
        record
            .series
            .iter()
            .map(|series| &series.case)
            .filter(|case| wanted(case))
    };
    let subjects = distinct(cases().map(|case| case.subject.as_str()));
    let sizes = distinct(cases().filter_map(|case| case.x));
    let reference = bench
        .references()
        .iter()
        .find(|name| subjects.contains(name));
    let at = |subject: &str, size| {
        median(record, |case| {
            wanted(case) && case.subject == subject && case.x == Some(size)
        })
    };
    let rows = subjects.iter().map(|subject| {
        let reference = reference.filter(|name| *name != subject);
        let cells = sizes
            .iter()
            .map(|&size| cell(at(subject, size), reference.and_then(|name| at(name, size))));
        [(*subject).to_owned()].into_iter().chain(cells).collect()
    });
    let mut head = vec!["network".to_owned()];
    head.extend(sizes.iter().map(|size| format!("{size} B")));
    let ratio = reference.map(|name| format!(" (ratio to {name})"));
    let title = format!("{title}, {}{}", metric.unit(), ratio.unwrap_or_default());
    table(&title, head, rows.collect())
}

/// The first occurrence of each item.
pub(crate) fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for item in items {
        if !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::{case, empty};

    #[test]
    fn a_sweep_has_medians_and_ratios_of_one_load() {
        let mut record = empty();
        for (subject, load, x, figure) in [
            ("weft", "other", 576.0, 7.0),
            ("kernel VXLAN", "", 1500.0, 4.0),
            ("kernel VXLAN", "", 9000.0, 8.0),
            ("weft", "", 1500.0, 1.0),
            ("weft", "", 1500.0, 3.0),
            ("weft", "", 1500.0, 9.0),
        ] {
            let case = case(subject, load, Metric::Throughput);
            record.push(Case { x: Some(x), ..case }, figure);
        }
        let text = sweep(&record, Bench::Pair, "", Metric::Throughput, "TCP");
        let expected = [
            "TCP, Gb/s (ratio to kernel VXLAN)",
            "  network       1500 B       9000 B",
            "  kernel VXLAN  4.00         8.00",
            "  weft          3.00 (0.75)  not run",
            "",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
        assert_eq!(sweep(&record, Bench::Pair, "", Metric::Loss, "Loss"), "");
    }
}
