//! The tables of `weft-bench mtu`.

use super::{AUTOMATIC, Choice};
use crate::record::{Bench, Metric, Record};
use crate::summary::{cell, distinct, median, sweep, table};

/// The effect of the underlay's MTU, then that of a wrong pod MTU on each underlay.
pub(crate) fn tables(record: &Record) -> String {
    let by_underlay = [
        (Metric::Throughput, "TCP throughput by underlay MTU"),
        (Metric::CpuPerGb, "CPU time for TCP by underlay MTU"),
    ]
    .map(|(metric, title)| sweep(record, Bench::Mtu, AUTOMATIC, metric, title));
    let underlays = distinct(record.of(Bench::Mtu).filter_map(|series| series.case.x));
    let by_pods = underlays.into_iter().map(|mtu| by_pod_mtu(record, mtu));
    by_underlay.into_iter().chain(by_pods).collect()
}

fn by_pod_mtu(record: &Record, underlay: f64) -> String {
    const COLUMNS: [(&str, Metric); 4] = [
        ("TCP", Metric::Throughput),
        ("its CPU", Metric::CpuPerGb),
        ("UDP", Metric::Goodput),
        ("fragments", Metric::Fragments),
    ];
    let cases = record.of(Bench::Mtu).map(|series| &series.case);
    let wrong = cases.filter(|case| case.x == Some(underlay) && case.load != AUTOMATIC);
    let mut rows = Vec::new();
    for subject in distinct(wrong.map(|case| &case.subject)) {
        let at = |load: &str, metric| {
            median(record, |case| {
                (case.bench, case.x, case.metric) == (Bench::Mtu, Some(underlay), metric)
                    && case.subject == *subject
                    && case.load == load
            })
        };
        let loads = Choice::ALL.map(Choice::label).into_iter();
        for load in loads.filter(|load| at(load, Metric::Throughput).is_some()) {
            let mut row = vec![subject.clone(), load.to_owned()];
            row.extend(COLUMNS.map(|(_, metric)| {
                let base = at(AUTOMATIC, metric).filter(|_| load != AUTOMATIC);
                cell(at(load, metric), base)
            }));
            rows.push(row);
        }
    }
    let mut head = vec!["network".to_owned(), "pod MTU".to_owned()];
    head.extend(COLUMNS.map(|(name, metric)| format!("{name}, {}", metric.unit())));
    let title = format!("A wrong pod MTU on an underlay of {underlay} (ratio to {AUTOMATIC})");
    table(&title, head, rows)
}
