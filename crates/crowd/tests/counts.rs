//! Checks that an event costs the same in small and large clusters. Compares counts, never times.
//!
//! Needs root, and the router in `WEFT_TEST_EXECUTABLE`. `.ci/full crowd` runs the tests.

use clap::Parser;
use crowd::{Options, Outcome};
use lab::interrupt::Interrupt;

const PER_EVENT: [&str; 2] = ["churn: set elements per event", "churn: disk kB per event"];

/// Limits for a cluster of any size.
fn limits(nodes: u16) -> [(&'static str, f64); 4] {
    // The first second is one burst, which a busy machine answers late and so has to repeat.
    let handshakes = 2.5 + 500.0 / f64::from(nodes);
    [
        ("start: connections", 40.0),
        ("start: handshake messages from each peer", handshakes),
        ("start: handshake messages to each peer", handshakes),
        ("churn: disk kB per event", 30.0),
    ]
}

/// Up to 100 nodes, each peer has its own series.
const SERIES: (&str, f64) = ("scrape: series", 800.0);

#[test]
fn counts_do_not_grow_from_100_to_1000_nodes() {
    let short = "--phases churn,scrape --seconds 10 --settle 5";
    let [small, large] = [100, 1000].map(|nodes| measure(&format!("--nodes {nodes} {short}")));
    // Ten times the nodes would show as a factor of ten. The events and their batches vary less.
    let same = PER_EVENT.map(|row| (row, 2.0 * small.figure(row).unwrap_or(0.0) + 1.0));
    check(&small, &limits(100));
    check(&large, &[&limits(1000)[..], &same, &[SERIES]].concat());
}

/// One flooded frame in the window would exceed the limit.
#[test]
fn a_router_among_1000_nodes_floods_nothing_at_rest() {
    let outcome = measure("--nodes 1000 --phases rest --seconds 20");
    check(&outcome, &[("rest: packets sent/s", 50.0)]);
}

const UPDATE: (&str, f64) = ("update: links lost to running peers", 0.0);

#[test]
fn an_update_of_1000_nodes_loses_no_link() {
    let outcome = measure("--nodes 1000 --phases update --seconds 40 --settle 5");
    check(&outcome, &[UPDATE]);
}

/// The run also fails unless all paths return after each phase.
#[test]
fn an_update_of_5000_nodes_loses_no_link() {
    let outcome = measure("--nodes 5000 --phases late,update,restart");
    check(&outcome, &[UPDATE, ("late: links lost to others", 0.0)]);
}

#[test]
fn a_release_build_carries_5000_nodes() {
    let phases = "rest,trickle,churn,pod,join,scrape,status,page,reload,loss,delete";
    let outcome = measure(&format!("--nodes 5000 --phases {phases}"));
    let more = [
        SERIES,
        ("start: links lost", 0.0),
        // A survey has a time limit, so only a release build counts.
        ("status: healthy, missing nodes", 0.0),
        ("status: many faults, missing nodes", 0.0),
        ("reload: links lost", 0.0),
        ("reload: kernel paths lost", 0.0),
        ("reload: conditions raised", 0.0),
        ("delete: afterwards, packets to them", 0.0),
    ];
    check(&outcome, &[&limits(5000)[..], &more].concat());
    assert_eq!(outcome.late, None);
}

/// Unlike the kernel path, encrypted traffic depends on the handover.
#[test]
fn encrypted_traffic_outlasts_a_reload_among_5000_nodes() {
    check(
        &measure("--nodes 5000 --encryption --phases reload"),
        &[
            ("reload: links lost", 0.0),
            ("reload: conditions raised", 0.0),
        ],
    );
}

/// The router gets no block. The run fails unless its pods get addresses and reach others.
#[test]
fn default_range_carries_5000_nodes() {
    check(
        &measure("--nodes 5000 --range 10.32.0.0/12 --phases pod"),
        &[("start: links lost", 0.0)],
    );
}

fn measure(args: &str) -> Outcome {
    let weft = std::env::var_os("WEFT_TEST_EXECUTABLE").expect("WEFT_TEST_EXECUTABLE is set");
    let options = Options::parse_from(["crowd"].into_iter().chain(args.split(' ')));
    crowd::measure(weft.as_ref(), &options, &Interrupt::default()).expect("the cluster starts")
}

#[track_caller]
fn check(outcome: &Outcome, limits: &[(&str, f64)]) {
    let mut failures = outcome.failures.clone();
    for &(row, limit) in limits {
        match outcome.figure(row) {
            Some(value) if value <= limit => {}
            Some(value) => failures.push(format!("{row}: {value:.1} exceeds {limit:.1}")),
            None => failures.push(format!("{row}: not measured")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
