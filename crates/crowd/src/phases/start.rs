//! The router joins the running cluster as a new node.

use anyhow::ensure;

use super::{controls, note_heap, probe};
use crate::bench::{Bench, SECOND};

/// Pods on the router's node, each in another namespace.
const PODS: usize = 15;

pub(super) fn start(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let options = bench.options;
    let patience = options.patience * SECOND;
    let path = options.path();
    let has_paths = bench.until(patience, SECOND / 2, || {
        ensure!(bench.router.pid().is_some(), "the router has ended");
        Ok(bench.router.count_up(path) * 100 >= options.nodes * 95)
    })?;
    bench.require(has_paths, "fewer than 95 % of the paths came up");
    if has_paths {
        bench.note(
            "s until 95 % of paths",
            bench.started.elapsed().as_secs_f64(),
        );
        bench.note("CPU s until then", bench.router.cpu_ms()? / 1e3);
    }
    let left = patience.saturating_sub(bench.started.elapsed());
    let is_ready = bench.until(left, SECOND, || Ok(probe(&bench.network.node, "/readyz")))?;
    bench.require(is_ready, "the router is not ready");
    let added = (0..PODS).try_for_each(|_| bench.add_pod().map(drop));
    bench.sleep(options.settle * SECOND)?;

    let counts = bench.counts()?;
    let per_peer = |count| f64::from(count) / options.nodes as f64;
    let api: usize = bench.api.store().traffic.values().map(|it| it.bytes).sum();
    bench.note("CPU s with pods and pause", bench.router.cpu_ms()? / 1e3);
    bench.note("paths", bench.router.count_up(path) as f64);
    bench.note("connections", counts.connections);
    bench.note(
        "handshake messages from each peer",
        per_peer(counts.handshakes_sent),
    );
    bench.note(
        "handshake messages to each peer",
        per_peer(counts.handshakes_received),
    );
    bench.note("links lost", bench.router.lost_links().len() as f64);
    bench.note("links lost by peers", counts.links_lost);
    bench.note("API kB", api as f64 / 1e3);
    note_heap(bench)?;
    added?;
    controls::check(bench)
}
