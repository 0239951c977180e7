//! Routers that restart, or that are too busy to answer in time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;

use super::controls;
use crate::bench::{Bench, SECOND};
use crate::cluster::{DELETED, peer_name};
use crate::peers::Peers;

/// Rounds of an update with `maxUnavailable: 4%`.
const UPDATE_ROUNDS: usize = 25;
/// How long a router is away in a joint restart.
const RESTART_SILENCE: Duration = Duration::from_secs(1);
const MAX_LATE_PEERS: usize = 100;
const MAX_DELAY: Duration = Duration::from_secs(4);

/// By default a round lasts 15 s: 3 s without a router, and the manifest's `minReadySeconds`. It
/// does not wait for readiness, so no real update is faster.
pub(super) fn update(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let length = bench.options.seconds * SECOND / 4;
    let (nodes, silence) = (bench.peers.call(|peers| peers.count())?, length / 5);
    let (before, counts) = (bench.network.traffic()?, bench.counts()?);
    let mut seen = bench.router.lost_links().len();
    let (mut to_running, mut to_stopped) = (0, 0);
    let usage = bench.usage(|bench| {
        for round in 0..UPDATE_ROUNDS {
            let members = || (round..nodes).step_by(UPDATE_ROUNDS);
            let is_own_turn = round == UPDATE_ROUNDS / 2;
            to_running += newly_lost(bench, &mut seen).len();
            for_each(bench, members(), Peers::stop)?;
            if is_own_turn {
                stop_router(bench)?;
            }
            bench.sleep(silence)?;
            for name in newly_lost(bench, &mut seen) {
                match members().any(|index| peer_name(index).as_str() == name) {
                    true => to_stopped += 1,
                    false => to_running += 1,
                }
            }
            for_each(bench, members(), Peers::start)?;
            if is_own_turn {
                start_router(bench)?;
                seen = 0;
            }
            bench.sleep(length - silence)?;
        }
        let began = Instant::now();
        await_paths(bench, 100)?;
        bench.note("s from the last round to all paths", seconds(began));
        Ok(())
    })?;
    let (after, per_node) = (bench.network.traffic()?, |total| total / nodes as f64);
    bench.note("CPU ms/s", usage.cpu_ms / usage.seconds);
    bench.note("CPU ms per node", per_node(usage.cpu_ms));
    for (row, bytes) in [
        ("kB sent per node", after.tx_bytes - before.tx_bytes),
        ("kB received per node", after.rx_bytes - before.rx_bytes),
    ] {
        bench.note(row, per_node(bytes as f64 / 1e3));
    }
    let checked = controls::check(bench);
    to_running += newly_lost(bench, &mut seen).len();
    bench.note("links lost to running peers", to_running as f64);
    bench.note("links lost to stopped peers", to_stopped);
    let lost = bench.counts()?.links_lost - counts.links_lost;
    bench.note("links lost by peers", lost);
    checked
}

pub(super) fn restart(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let nodes = bench.peers.call(|peers| peers.count())?;
    stop_router(bench)?;
    for_each(bench, 0..nodes, Peers::stop)?;
    bench.sleep(RESTART_SILENCE)?;
    let (before, counts) = (bench.network.traffic()?, bench.counts()?);
    for_each(bench, 0..nodes, Peers::start)?;
    let began = Instant::now();
    let earlier_cpu_ms = start_router(bench)?;
    for (percent, share) in [(95, "95 % of"), (100, "all")] {
        if await_paths(bench, percent)? {
            bench.note(&format!("s until {share} paths"), seconds(began));
            let cpu_ms = bench.router.cpu_ms()? - earlier_cpu_ms;
            bench.note(&format!("CPU s until {share} paths"), cpu_ms / 1e3);
        }
    }
    let after = bench.network.traffic()?;
    bench.note("MB sent", (after.tx_bytes - before.tx_bytes) as f64 / 1e6);
    bench.note(
        "MB received",
        (after.rx_bytes - before.rx_bytes) as f64 / 1e6,
    );
    let checked = controls::check(bench);
    bench.note("links lost", bench.router.lost_links().len() as f64);
    let lost = bench.counts()?.links_lost - counts.links_lost;
    bench.note("links lost by peers", lost);
    checked
}

/// Each late peer has another delay. A pod of each pings the router's node, because idle links are
/// rarely probed. Every second one restarts halfway, so that it needs a handshake.
pub(super) fn late(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let chosen = (DELETED.end..bench.options.nodes).step_by(10);
    let chosen = chosen.take(MAX_LATE_PEERS);
    let (mut delays, mut pods) = (BTreeMap::new(), Vec::new());
    for (rank, index) in (1..).zip(chosen.clone()) {
        let delay = MAX_DELAY.mul_f64(f64::from(rank) / chosen.len() as f64);
        delays.insert(peer_name(index).to_string(), delay);
        let pod = bench.peers.call(move |peers| {
            peers.set_delay(index, delay);
            peers.start_pod(index, 0)
        })?;
        pods.push((index, pod));
    }
    let (own, duration) = (bench.pods[0].1, bench.options.seconds);
    let (mut seen, mut second) = (bench.router.lost_links().len(), 0);
    let usage = bench.repeat(duration, SECOND, |bench| {
        second += 1;
        if second == duration / 2 {
            for_each(bench, chosen.clone().step_by(2), Peers::stop)?;
        } else if second == duration / 2 + 1 {
            for_each(bench, chosen.clone().step_by(2), Peers::start)?;
        }
        let pods = pods.clone();
        bench.peers.call(move |peers| {
            for (index, pod) in pods {
                peers.ping_from(index, pod, own);
            }
        })
    })?;
    for_each(bench, chosen, |peers, index| {
        peers.set_delay(index, Duration::ZERO);
    })?;
    // Datagrams that still wait can cost a link.
    bench.sleep(MAX_DELAY)?;
    await_paths(bench, 100)?;
    let lost = newly_lost(bench, &mut seen);
    let late = Vec::from_iter(lost.iter().filter_map(|name| delays.get(name)));
    bench.note("CPU ms/s", usage.cpu_ms / usage.seconds);
    bench.note("late peers", delays.len() as f64);
    bench.note("links lost to them", late.len() as f64);
    if let Some(delay) = late.iter().min() {
        bench.note("least delay that lost one, s", delay.as_secs_f64());
    }
    bench.note("links lost to others", (lost.len() - late.len()) as f64);
    Ok(())
}

fn for_each(
    bench: &Bench<'_>,
    indices: impl Iterator<Item = usize> + Send + 'static,
    action: fn(&mut Peers, usize),
) -> anyhow::Result<()> {
    bench
        .peers
        .call(move |peers| indices.for_each(|index| action(peers, index)))
}

fn stop_router(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.router.terminate()?;
    bench.peers.call(Peers::forget_router)?;
    bench.router.wait()
}

/// Returns the router's CPU time so far.
fn start_router(bench: &mut Bench<'_>) -> anyhow::Result<f64> {
    bench.router.start_again(&bench.network.node)?;
    bench.router.await_process()?;
    bench.router.cpu_ms()
}

/// The peers whose links were lost after the first `seen`, which it advances.
fn newly_lost(bench: &Bench<'_>, seen: &mut usize) -> Vec<String> {
    let lost = bench.router.lost_links().split_off(*seen);
    *seen += lost.len();
    lost
}

/// Requires that this share of the peers gets a link, and a path for pods.
fn await_paths(bench: &mut Bench<'_>, percent: usize) -> anyhow::Result<bool> {
    let nodes = bench.peers.call(|peers| peers.count())?;
    let (router, mut up) = (&bench.router, 0);
    let has_paths = bench.until(bench.options.patience * SECOND, SECOND / 2, || {
        ensure!(router.pid().is_some(), "the router has ended");
        up = router.count_up(bench.options.path());
        if up * 100 >= nodes * percent {
            // A kernel path outlasts the link to a router that has stopped.
            up = up.min(router.count_up("link"));
        }
        Ok(up * 100 >= nodes * percent)
    })?;
    bench.require(has_paths, &format!("only {up} of {nodes} paths work"));
    Ok(has_paths)
}

fn seconds(began: Instant) -> f64 {
    began.elapsed().as_secs_f64()
}
