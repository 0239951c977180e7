//! `weft-bench mesh`: measures how long routers need to have links to all others, when all start at
//! once and when another one joins.

use std::path::PathBuf;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use lab::interrupt::Interrupt;
use tempfile::TempDir;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::cpu::CpuTime;
use crate::nodes::{Nodes, address};
use crate::pods;
use crate::record::{Bench, Case, Metric, Output, Record};
use crate::testbed::weft;

/// Flags of `weft-bench mesh`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Numbers of routers to test
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [3, 10, 25, 50],
        value_parser = clap::value_parser!(u8).range(2..=100)
    )]
    routers: Vec<u8>,
    /// How often each cluster is built
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    rounds: u16,
    /// Only test three and ten routers
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

/// Time limit, sufficient for slow and busy machines.
const DEADLINE: Duration = Duration::from_secs(120);
/// Time limit for a router to stop before it is killed.
const GRACE: Duration = Duration::from_secs(10);

/// Runs the benchmark and prints the table.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let record = measure(args, interrupt)?;
    args.output.finish(&record, &Bench::Mesh.tables(&record))
}

impl Args {
    /// The settings of `weft-bench all`.
    pub(crate) fn of_all(quick: bool) -> Self {
        Self {
            routers: vec![3, 10, 25, 50],
            rounds: 3,
            quick,
            output: Output::default(),
        }
    }
}

pub(crate) fn measure(args: &Args, interrupt: &Interrupt) -> anyhow::Result<Record> {
    let binaries = Binaries::own()?;
    let sizes = if args.quick {
        &[3, 10]
    } else {
        &args.routers[..]
    };
    let mut record = Record::new();
    let bar = Bar::new("mesh", sizes.len() * usize::from(args.rounds));
    for round in 1..=args.rounds {
        for &size in sizes {
            interrupt.check()?;
            bar.next(format!("round {round}: {size} routers"));
            let mut cluster = Cluster::new(size)?;
            let before = CpuTime::now()?;
            let all = cluster
                .join(1..size, &binaries, interrupt)
                .with_context(|| format!("{} routers", size - 1))?;
            let busy = CpuTime::now()?.since(before);
            let one = cluster
                .join(size..size + 1, &binaries, interrupt)
                .with_context(|| format!("router {size}"))?;
            // The last router does not start together with the others.
            push(&mut record, size - 1, Metric::Join, all);
            push(&mut record, size - 1, Metric::JoinCpu, busy);
            push(&mut record, size, Metric::JoinOne, one);
        }
    }
    Ok(record)
}

fn push(record: &mut Record, routers: u8, metric: Metric, time: Duration) {
    let case = Case {
        bench: Bench::Mesh,
        setting: "real routers on one machine, from start to a full mesh of links".to_owned(),
        subject: "weft".to_owned(),
        load: String::new(),
        metric,
        x: Some(f64::from(routers)),
    };
    record.push(case, time.as_secs_f64());
}

/// Nodes with a network between them. Removed when dropped.
#[derive(Debug)]
struct Cluster {
    directory: TempDir,
    nodes: Nodes,
    routers: Vec<Child>,
}

impl Cluster {
    /// Creates `size` nodes without routers.
    fn new(size: u8) -> anyhow::Result<Self> {
        Ok(Self {
            directory: TempDir::with_prefix(pods::name("mesh-")).context("make a directory")?,
            nodes: Nodes::create(size)?,
            routers: Vec::new(),
        })
    }

    /// Starts routers at the same time, and waits until each has a link to every other.
    fn join(
        &mut self,
        numbers: std::ops::Range<u8>,
        binaries: &Binaries,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Duration> {
        let started = Instant::now();
        for number in numbers {
            let arguments = [
                format!("--name=n{number}"),
                "--ipam-init=seed=n1".to_owned(),
                // All have the first one as peer. The first one ignores its own address.
                format!("--peer={}", address(if number == 1 { 2 } else { 1 })),
            ];
            let node = &self.nodes.all[usize::from(number) - 1];
            let router = weft::start(&binaries.weft, node, &self.router(number), &arguments)?;
            self.routers.push(router);
        }
        let others = self.routers.len() - 1;
        for number in (1..).take(self.routers.len()) {
            weft::wait(
                &self.router(number),
                started + DEADLINE,
                interrupt,
                |status| weft::links(status) == others,
            )?;
        }
        Ok(started.elapsed())
    }

    fn router(&self, number: u8) -> PathBuf {
        self.directory.path().join(number.to_string())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Signals all routers before waiting for the first.
        for router in &mut self.routers {
            drop(router.stdin.take());
        }
        let end = Instant::now() + GRACE;
        for router in &mut self.routers {
            while matches!(router.try_wait(), Ok(None)) && Instant::now() < end {
                thread::sleep(Duration::from_millis(5));
            }
            // Neither affects a process that has already ended.
            let _ = router.kill();
            let _ = router.wait();
        }
    }
}
