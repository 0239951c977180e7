//! `weft-bench many`: what it costs real routers to start, to rest and to restart.
//!
//! A hundred routers saturate two cores. So nothing here asks a router: the figures come from
//! /proc, the logs, the network's counters and one echo between each pair of pods.

mod cluster;
mod pairs;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::value_parser;
use crowd::{Outcome, Router};
use lab::interrupt::Interrupt;

use self::cluster::{Cluster, Sent};
use self::pairs::Pairs;
use crate::binaries::Binaries;
use crate::cpu::CpuTime;
use crate::pods;

/// The longest time in which the traffic of one restart is counted. More would add only noise.
const MAX_RESTART_WINDOW: Duration = Duration::from_secs(20);

/// Flags of `weft-bench many`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of routers, each with one pod
    #[arg(long, default_value_t = 12, value_parser = value_parser!(u8).range(1..=250))]
    nodes: u8,
    /// The router to measure [default: the one in this program]
    #[arg(long, value_name = "PATH")]
    weft: Option<PathBuf>,
    /// A second router, which alternates with the first
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// Runs of each router; the table shows medians
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Phases to run, always in the order below [default: all]
    #[arg(long, value_name = "PHASE,...", value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Length of the rest
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Pause after all pods talk. Links that are lost in it count
    #[arg(long, value_name = "SECONDS", default_value_t = 45)]
    settle: u32,
    /// Time limit until all pods talk
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    patience: u32,
    /// Labels of 70 bytes for each pod; 120 are as large as the records of 30 pods
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u8).range(..=200))]
    labels: u8,
    /// Keep each run's logs and state below this directory
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// More arguments for `weft run`
    #[arg(last = true)]
    router_args: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Phase {
    /// All routers start together; always runs
    Start,
    /// Nothing changes; also runs for the phase one, which subtracts it
    Rest,
    /// One router restarts, and nothing else changes
    One,
    /// All routers restart together
    Restart,
}

/// Runs the benchmark and prints the table.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let own = Binaries::own()?.weft;
    let (weft, beside) = (args.weft.as_ref().unwrap_or(&own), args.beside.as_deref());
    let title = format!("encrypted routers: {}", args.nodes);
    crowd::alternate(&title, weft, beside, args.rounds, |weft| {
        measure(weft, args, interrupt)
    })
}

/// Runs the phases once. An error in them is a part of the outcome, so that the other runs follow.
fn measure(weft: &Path, args: &Args, interrupt: &Interrupt) -> anyhow::Result<Outcome> {
    let mut run = Run {
        cluster: Cluster::create(weft, args)?,
        outcome: Outcome::default(),
        args,
        interrupt,
    };
    let result = run.phases();
    interrupt.check()?;
    if let Err(error) = result {
        eprintln!("  FAILED {error:#}");
        run.outcome.failures.push(format!("{error:#}"));
    }
    Ok(run.outcome)
}

struct Run<'a> {
    cluster: Cluster,
    outcome: Outcome,
    args: &'a Args,
    interrupt: &'a Interrupt,
}

/// The beginning of a joint start.
struct Start {
    phase: &'static str,
    at: Instant,
    machine: CpuTime,
    cpu_ms: f64,
}

impl Run<'_> {
    fn phases(&mut self) -> anyhow::Result<()> {
        let args = self.args;
        let runs = |phase| args.phases.is_empty() || args.phases.contains(&phase);
        let start = self.begin("start")?;
        self.cluster.start(args)?;
        let attached = self.cluster.attach(args, self.deadline(), self.interrupt);
        let pairs = attached.inspect_err(|_| self.note_losses("start"))?;
        let seconds = start.at.elapsed().as_secs_f64();
        self.outcome.note("start: s until all have a pod", seconds);
        self.finish(&start, &pairs)?;
        if runs(Phase::Rest) || runs(Phase::One) {
            let resting = self.rest()?;
            if runs(Phase::One) {
                self.restart_one(resting, &pairs)?;
            }
        }
        if runs(Phase::Restart) {
            let start = self.begin("restart")?;
            self.cluster.restart(0)?;
            self.finish(&start, &pairs)?;
        }
        Ok(())
    }

    fn begin(&self, phase: &'static str) -> anyhow::Result<Start> {
        Ok(Start {
            phase,
            cpu_ms: self.cluster.cpu_ms()?,
            machine: CpuTime::now()?,
            at: Instant::now(),
        })
    }

    /// Waits until all pods talk, and then for the pause.
    fn finish(&mut self, start: &Start, pairs: &Pairs) -> anyhow::Result<()> {
        let phase = start.phase;
        let talk = pairs.await_all(self.deadline(), self.interrupt);
        let most = talk.inspect_err(|_| self.note_losses(phase))?;
        for router in &self.cluster.routers {
            // A lone router has no pair that would wait for it.
            router.await_process()?;
        }
        let took = start.at.elapsed();
        let cpu_ms = (self.cluster.cpu_ms()? - start.cpu_ms) / f64::from(self.args.nodes);
        let cores = CpuTime::now()?.since(start.machine).div_duration_f64(took);
        for (row, value) in [
            (
                "s until 95 % of pairs talk",
                (most - start.at).as_secs_f64(),
            ),
            ("s until all pods talk", took.as_secs_f64()),
            ("CPU s until then, each", cpu_ms / 1e3),
            ("busy cores of the machine", cores),
        ] {
            self.outcome.note(&format!("{phase}: {row}"), value);
        }
        self.interrupt.sleep(seconds_of(self.args.settle))?;
        self.note_losses(phase);
        Ok(())
    }

    fn note_losses(&mut self, phase: &str) {
        let routers = &self.cluster.routers;
        let lost: usize = routers.iter().map(|it| it.lost_links().len()).sum();
        let crashes = |router: &Router| router.log().matches("router crashed").count();
        let crashes: usize = routers.iter().map(crashes).sum();
        self.outcome
            .note(&format!("{phase}: links lost"), lost as f64);
        self.outcome
            .note(&format!("{phase}: crashes"), crashes as f64);
    }

    /// Returns what the cluster sends in a second.
    fn rest(&mut self) -> anyhow::Result<Sent> {
        let routers = &self.cluster.routers;
        let (sent, began) = (self.cluster.sent()?, Instant::now());
        let cpu_ms = self.cluster.cpu_ms()?;
        let wakeups = Vec::from_iter(routers.iter().map(Router::wakeups));
        self.interrupt.sleep(seconds_of(self.args.seconds))?;
        let cpu_ms = self.cluster.cpu_ms()? - cpu_ms;
        let each = routers.iter().zip(&wakeups);
        let wakeups: u64 = each.map(|(it, before)| it.wakeups().since(before)).sum();
        let sent = self.cluster.sent()?.minus(sent);
        let seconds = began.elapsed().as_secs_f64();
        for (row, total) in [
            ("CPU ms/s", cpu_ms),
            ("wake-ups/s", wakeups as f64),
            ("packets sent/s", sent.packets),
            ("kB sent/s", sent.kb),
            ("kB of TCP sent/s", sent.tcp_kb),
        ] {
            let each = total / seconds / f64::from(self.args.nodes);
            self.outcome.note(&format!("rest: {row}, each"), each);
        }
        Ok(sent.times(seconds.recip()))
    }

    fn restart_one(&mut self, resting: Sent, pairs: &Pairs) -> anyhow::Result<()> {
        let (sent, began) = (self.cluster.sent()?, Instant::now());
        self.cluster.restart(self.cluster.routers.len() - 1)?;
        let window = seconds_of(self.args.seconds).min(MAX_RESTART_WINDOW);
        self.interrupt.sleep(window)?;
        let sent = self.cluster.sent()?.minus(sent);
        let extra = sent.minus(resting.times(began.elapsed().as_secs_f64()));
        self.outcome.note("one: kB of all, above rest", extra.kb);
        self.outcome
            .note("one: kB of TCP of all, above rest", extra.tcp_kb);
        // Little traffic would mean nothing if the router did not return.
        pairs.await_all(self.deadline(), self.interrupt).map(drop)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + seconds_of(self.args.patience)
    }
}

fn seconds_of(seconds: u32) -> Duration {
    Duration::from_secs(seconds.into())
}
