//! Measures ADD and DEL of `weft-cni` with IPv4 and with dual-stack, and of Debian's `bridge` with
//! `host-local`. The plugins take turns, so that they run under the same conditions. Then measures
//! many simultaneous calls, as when a node starts, and the cost of an idle router on a full node.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use hostnet::caps;
use lab::interrupt::Interrupt;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::latency::Latency;
use crate::node::Node;
use crate::plugin::{Plugin, Verb};
use crate::pods::{self, Pods};
use crate::process;
use crate::record::{Bench, Case, Metric, NotRun, Output, Record};

/// Pods before the measurement, to load executables into the page cache and create the bridges.
const WARM_UP: usize = 3;
/// Number of groups of calls. Each has its own percentiles, which results in a spread.
const PARTS: usize = 5;
/// Pods of an idle router: kubelet's default limit (`--max-pods`).
const FULL_NODE: usize = 110;
/// Duration of each measurement of an idle router, long enough for the clock's resolution of 10 ms.
const REST: Duration = Duration::from_secs(4);
/// Name of the sequential calls in records.
const ALONE: &str = "one at a time";

/// Flags of `weft-bench cni`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of pods that each plugin attaches and detaches
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(10..=1000))]
    pods: u16,
    /// Number of simultaneous calls, after the sequential ones
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=200))]
    parallel: u16,
    /// Use few pods, for rough results
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

/// Runs the benchmark.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let record = measure(args, interrupt)?;
    args.output.finish(&record, &Bench::Cni.tables(&record))
}

impl Args {
    /// The settings of `weft-bench all`.
    pub(crate) fn of_all(quick: bool) -> Self {
        Self {
            pods: 100,
            parallel: 16,
            quick,
            output: Output::default(),
        }
    }
}

pub(crate) fn measure(args: &Args, interrupt: &Interrupt) -> anyhow::Result<Record> {
    let mut record = Record::new();
    let binaries = Binaries::find().or_else(|missing| {
        record.notes.push(format!(
            "weft-cni was measured as another name of weft-bench, for {missing:#}"
        ));
        Binaries::own()
    })?;
    if !caps::has_net_admin() {
        anyhow::bail!(
            "making network namespaces needs CAP_NET_ADMIN and CAP_SYS_ADMIN: run as root"
        );
    }
    let count = if args.quick { 40 } else { args.pods.into() };
    let node = Node::start(&binaries.weft, "10.32.0.0/12")?;
    let dual_node = Node::start(&binaries.weft, "dual")?;
    let mut dual = Plugin::weft(&binaries.weft_cni, &dual_node.socket());
    dual.title = "weft-cni, dual stack";
    let weft = Plugin::weft(&binaries.weft_cni, &node.socket());
    let debian = Plugin::debian(node.directory());

    let mut contestants = vec![
        Contestant::new(&weft, &node, "w", count)?,
        Contestant::new(&dual, &dual_node, "b", count)?,
    ];
    match &debian {
        Ok(debian) => contestants.push(Contestant::new(debian, &node, "d", count)?),
        Err(reason) => record.not_run.push(NotRun {
            subject: "bridge + host-local".to_owned(),
            reason: reason.to_string(),
        }),
    }
    let calls = contestants.len() * 2 * (WARM_UP + count);
    let bar = Bar::new("cni", calls);
    one_at_a_time(&mut contestants, &bar, interrupt)?;
    bar.prepare(&format!("{} calls at once", args.parallel));
    at_once(&mut contestants, args.parallel.into(), interrupt)?;
    for contestant in &contestants {
        contestant.write(&mut record, args.parallel);
    }
    bar.prepare("an idle router");
    at_rest(&node, &contestants[0], &mut record, interrupt)?;
    Ok(record)
}

/// A plugin with its pods and measurements.
#[derive(Debug)]
struct Contestant<'a> {
    plugin: &'a Plugin,
    node: &'a Node,
    pods: Pods,
    alone: Calls,
    at_once: Calls,
    /// For bursts: the duration divided by the number of calls.
    add_each: Vec<Duration>,
    del_each: Vec<Duration>,
}

/// Durations of calls, in the order of their ends.
#[derive(Debug, Default)]
struct Calls {
    add: Vec<Duration>,
    del: Vec<Duration>,
}

impl<'a> Contestant<'a> {
    fn new(plugin: &'a Plugin, node: &'a Node, kind: &str, pods: usize) -> anyhow::Result<Self> {
        let pods = Pods::create(kind, WARM_UP + pods)?;
        Ok(Self {
            plugin,
            node,
            pods,
            alone: Calls::default(),
            at_once: Calls::default(),
            add_each: Vec::new(),
            del_each: Vec::new(),
        })
    }

    fn call(&mut self, verb: Verb, pod: usize) -> anyhow::Result<()> {
        let call = || self.plugin.call(verb, &self.pods.names()[pod]);
        let took = self.node.netns().run(call)??;
        if pod >= WARM_UP {
            self.alone.of(verb).push(took);
        }
        Ok(())
    }

    /// Calls the plugin for these pods, with `parallel` calls at a time.
    fn burst(&mut self, verb: Verb, pods: &[String], parallel: usize) -> anyhow::Result<()> {
        let next = AtomicUsize::new(0);
        let plugin = self.plugin;
        let started = Instant::now();
        // New threads inherit the network namespace.
        let took = thread::scope(|scope| {
            let callers: Vec<_> = (0..parallel)
                .map(|_| {
                    scope.spawn(|| {
                        let mut took = Vec::new();
                        while let Some(pod) = pods.get(next.fetch_add(1, Relaxed)) {
                            took.push(plugin.call(verb, pod)?);
                        }
                        anyhow::Ok(took)
                    })
                })
                .collect();
            callers
                .into_iter()
                .map(|caller| caller.join().map_err(|_| anyhow!("a call panicked"))?)
                .collect::<anyhow::Result<Vec<_>>>()
        })?;
        let each = started.elapsed() / u32::try_from(pods.len())?.max(1);
        self.at_once.of(verb).extend(took.into_iter().flatten());
        match verb {
            Verb::Add => self.add_each.push(each),
            Verb::Del => self.del_each.push(each),
        }
        Ok(())
    }

    fn write(&self, record: &mut Record, parallel: u16) {
        let at_once = format!("{parallel} at once");
        for (calls, load) in [(&self.alone, ALONE), (&self.at_once, &at_once)] {
            for (durations, p50, p99) in [
                (&calls.add, Metric::Add, Metric::AddP99),
                (&calls.del, Metric::Del, Metric::DelP99),
            ] {
                for part in durations.chunks(durations.len().div_ceil(PARTS).max(1)) {
                    if let Some(latency) = Latency::of(part.iter().copied()) {
                        record.push(self.case(load, p50), millis(latency.p50_ns));
                        record.push(self.case(load, p99), millis(latency.p99_ns));
                    }
                }
            }
        }
        for (durations, metric) in [
            (&self.add_each, Metric::AddParallel),
            (&self.del_each, Metric::DelParallel),
        ] {
            for each in durations {
                record.push(self.case(&at_once, metric), each.as_secs_f64() * 1e3);
            }
        }
    }

    fn case(&self, load: &str, metric: Metric) -> Case {
        Case {
            bench: Bench::Cni,
            setting: "calls of a CNI plugin".to_owned(),
            subject: self.plugin.title.to_owned(),
            load: load.to_owned(),
            metric,
            x: None,
        }
    }
}

/// Attaches all pods and then detaches them. The plugins take turns, and each round starts with
/// another one.
fn one_at_a_time(
    contestants: &mut [Contestant<'_>],
    bar: &Bar,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    let pods = contestants[0].pods.names().len();
    let mut warm: Vec<_> = (0..WARM_UP).collect();
    let mut rounds: Vec<(Verb, usize)> = Vec::new();
    rounds.extend(warm.iter().map(|&pod| (Verb::Add, pod)));
    rounds.extend(warm.drain(..).map(|pod| (Verb::Del, pod)));
    rounds.extend((WARM_UP..pods).map(|pod| (Verb::Add, pod)));
    rounds.extend((WARM_UP..pods).map(|pod| (Verb::Del, pod)));
    let count = contestants.len();
    for (verb, pod) in rounds {
        for turn in 0..count {
            interrupt.check()?;
            let contestant = &mut contestants[(pod + turn) % count];
            bar.next(format!("{verb}, {}", contestant.plugin.title));
            contestant.call(verb, pod)?;
        }
    }
    Ok(())
}

impl Calls {
    fn of(&mut self, verb: Verb) -> &mut Vec<Duration> {
        match verb {
            Verb::Add => &mut self.add,
            Verb::Del => &mut self.del,
        }
    }
}

/// Bursts of ADD and then of DEL for the same pods. The plugins take turns.
fn at_once(
    contestants: &mut [Contestant<'_>],
    parallel: usize,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    for _ in 0..PARTS {
        for contestant in &mut *contestants {
            interrupt.check()?;
            let pods = contestant.pods.names().to_vec();
            let node = contestant.node;
            node.netns().run(|| {
                contestant.burst(Verb::Add, &pods, parallel)?;
                contestant.burst(Verb::Del, &pods, parallel)
            })??;
        }
    }
    Ok(())
}

/// Memory and CPU time of a router with a full node of idle pods.
fn at_rest(
    node: &Node,
    weft: &Contestant<'_>,
    record: &mut Record,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    let router = node.router().context("the router was not started")?;
    let pods = Pods::create("r", FULL_NODE)?;
    let attached = pods.names();
    node.netns().run(|| {
        let mut calls = attached.iter();
        calls.try_for_each(|pod| weft.plugin.call(Verb::Add, pod).map(drop))
    })??;
    let load = format!("at rest with {FULL_NODE} pods");
    for _ in 0..PARTS {
        let before = process::busy(router).context("the router has ended")?;
        interrupt.sleep(REST)?;
        let used = process::busy(router).context("the router has ended")? - before;
        let resident = process::resident(router).context("the router has ended")?;
        let busy = used.as_secs_f64() * 1e3 / REST.as_secs_f64();
        record.push(weft.case(&load, Metric::IdleCpu), busy);
        record.push(weft.case(&load, Metric::Resident), resident as f64 / 1e6);
    }
    node.netns().run(|| {
        let mut calls = attached.iter();
        calls.try_for_each(|pod| weft.plugin.call(Verb::Del, pod).map(drop))
    })?
}

fn millis(nanos: u64) -> f64 {
    nanos as f64 / 1e6
}
