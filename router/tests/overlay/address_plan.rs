//! Torture test for the address pool. `weft-bench torture --minutes N` runs it for longer.

use std::time::Duration;

use lab::interrupt::Interrupt;
use lab::torture::{ROUTER_ARGS, torture};

use crate::cluster::cluster;

/// Five nodes continuously allocate and release addresses while routers are killed, the underlay is
/// partitioned, and a node is removed and returns.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i1_i2_i7_no_address_is_used_twice_or_lost() {
    let span = Duration::from_secs(30);
    // Kills, partitions, removals, and given and confirmed addresses. A slow machine needs several
    // runs for that many. Each run has to keep the invariants.
    let mut missing = [3_u64, 1, 1, 500, 1];
    for seed in 1..=10 {
        let mut world = cluster(5, 0, &ROUTER_ARGS);
        let report = torture(&mut world, span, seed, &Interrupt::default());
        let report = report.unwrap_or_else(|error| panic!("{error:#}"));
        let faults = [report.kills, report.partitions, report.removals].map(u64::from);
        let done = faults
            .into_iter()
            .chain([report.tally.given, report.tally.confirmed]);
        for (missing, done) in missing.iter_mut().zip(done) {
            *missing = missing.saturating_sub(done);
        }
        if missing == [0; 5] {
            return;
        }
    }
    panic!("too little has happened: {missing:?} are missing");
}
