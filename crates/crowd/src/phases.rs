//! The sequence of a run.

mod controls;
mod load;
mod outages;
mod reload;
mod restarts;
mod start;
mod views;

use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;

use anyhow::ensure;
use clap::ValueEnum;
use hostnet::NetNs;
use lab::interrupt::Interrupt;

use crate::bench::{Bench, SECOND};
use crate::network::Network;
use crate::options::Phase;
use crate::{Options, Outcome};

/// A phase is valid if at most one in this many of the peers' answers is late.
const LATE_ONE_IN: u32 = 100;

/// Runs the chosen phases once. An error of the router ends them, and is a part of the outcome.
pub fn measure(weft: &Path, options: &Options, interrupt: &Interrupt) -> anyhow::Result<Outcome> {
    let network = &Network::create()?;
    let mut bench = Bench::start(weft, network, options, interrupt)?;
    let result = thread::scope(|scope| {
        let (_running, stop) = mpsc::channel();
        scope.spawn(move || kubelet(&network.node, &stop));
        run_all(&mut bench)
    });
    interrupt.check()?;
    if let Err(error) = result {
        let log = bench.router.log();
        let last = log.lines().last().unwrap_or_default();
        bench.require(false, &format!("{error:#}\nits last log line: {last}"));
    }
    Ok(bench.outcome)
}

fn run_all(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let mut pid = bench.router.await_process()?;
    let (options, mut peak_kb) = (bench.options, 0.0);
    for &phase in Phase::value_variants()
        .iter()
        .filter(|it| options.runs(**it))
    {
        bench.phase = format!("{phase:?}").to_lowercase();
        let at = bench.started.elapsed().as_secs();
        eprintln!("crowd: phase {} at {at} s, pid {pid}", bench.phase);
        let before = bench.counts()?;
        let result = run(bench, phase);
        let after = bench.counts()?;
        note_late(
            bench,
            after.late - before.late,
            after.handled - before.handled,
        );
        if matches!(phase, Phase::Reload | Phase::Update | Phase::Restart) {
            pid = bench.router.pid().unwrap_or(pid);
        }
        ensure!(bench.router.pid() == Some(pid), "the router has ended");
        result?;
        peak_kb = bench.router.field("status", "VmHWM:")?.max(peak_kb);
    }
    bench.phase = "end".to_owned();
    note_heap(bench)?;
    bench.note("peak memory, MB", peak_kb / 1024.0);
    bench.note("late answers of peers", bench.counts()?.late);
    Ok(())
}

fn run(bench: &mut Bench<'_>, phase: Phase) -> anyhow::Result<()> {
    match phase {
        Phase::Start => start::start(bench),
        Phase::Rest => load::rest(bench),
        Phase::Trickle => load::churn(bench, 1),
        Phase::Churn => load::churn(bench, 10),
        Phase::Pod => load::own_pods(bench),
        Phase::Join => load::join(bench),
        Phase::Scrape => views::scrape(bench),
        Phase::Status => views::status(bench),
        Phase::Page => views::page(bench),
        Phase::Reload => reload::reload(bench),
        Phase::Loss => outages::loss(bench),
        Phase::Late => restarts::late(bench),
        Phase::Update => restarts::update(bench),
        Phase::Restart => restarts::restart(bench),
        Phase::Delete => outages::delete(bench),
    }
}

fn note_late(bench: &mut Bench<'_>, late: u32, handled: u32) {
    if late > handled / LATE_ONE_IN {
        bench.note("late answers of peers", late);
        bench.outcome.late.get_or_insert(format!(
            "{}: {late} of the peers' {handled} answers were late: the machine is too busy",
            bench.phase
        ));
    }
}

fn note_heap(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.note(
        "heap, MB",
        bench.router.field("status", "RssAnon:")? / 1024.0,
    );
    Ok(())
}

/// Sends the manifest's probes, for their cost: readiness twice in 10 s, and liveness once.
fn kubelet(node: &NetNs, stop: &Receiver<()>) {
    for path in ["/readyz", "/healthz", "/readyz"].into_iter().cycle() {
        if stop.recv_timeout(10 * SECOND / 3) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        probe(node, path);
    }
}

fn probe(node: &NetNs, path: &str) -> bool {
    matches!(lab::inside::get(node, "127.0.0.1:6785", path), Ok((200, _)))
}
