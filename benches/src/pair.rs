//! `weft-bench pair`: measures traffic between two nodes on this machine, over weft, the kernel's
//! VXLAN and other installed overlays, which take turns. Only ratios within a run are comparable
//! between days or machines, because nodes, pods and traffic share the same cores.

mod iperf;
pub(crate) mod load;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use control::NextHop;
use lab::interrupt::Interrupt;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::pods;
use crate::record::{Bench, Case, Counted, Metric, NotRun, Output, Record};
use crate::stats::{Short, Spread};
use crate::testbed::{Counters, Overlay, Peer, Setup, Testbed, Underlay};
use load::Load;

/// Flags of `weft-bench pair`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds, each with one measurement of every case; results are medians over the
    /// rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    rounds: u16,
    /// Duration of a measurement in seconds
    #[arg(long, default_value_t = 3.0, value_parser = crate::seconds)]
    seconds: f64,
    /// Run three short rounds with few cases, for rough results
    #[arg(long)]
    quick: bool,
    /// Only use this underlay
    #[arg(long, value_enum)]
    underlay: Option<Underlay>,
    /// Only measure these overlays
    #[arg(long, value_enum, value_delimiter = ',')]
    overlay: Vec<Overlay>,
    /// Only measure these kinds of traffic
    #[arg(long, value_enum, value_delimiter = ',')]
    load: Vec<Load>,
    /// Also measure another build of `weft` (or weft-bench)
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// Wait until the other build uses this path of the kernel (direct or vxlan), and fail otherwise
    #[arg(long, value_name = "NAME", requires = "beside", value_parser = next_hop)]
    beside_path: Option<NextHop>,
    /// Run the other build with encryption
    #[arg(long, requires = "beside", conflicts_with = "beside_path")]
    beside_encrypted: bool,
    /// Run weft with the spoof guard, a network policy that selects the pods by a label, and
    /// kube-proxy's rules
    #[arg(long)]
    policy: bool,
    #[command(flatten)]
    output: Output,
}

impl Args {
    /// The settings of `weft-bench all`.
    pub(crate) fn of_all(quick: bool) -> Self {
        Self {
            rounds: 3,
            seconds: 1.0,
            quick,
            underlay: None,
            overlay: Vec::new(),
            load: Vec::new(),
            beside: None,
            beside_path: None,
            beside_encrypted: false,
            policy: false,
            output: Output::default(),
        }
    }

    /// The settings of the encrypted comparison of `weft-bench packet`.
    pub(crate) fn of_packet(underlay: Underlay, seconds: f64) -> Self {
        let peers = [Peer::WireGuardGo, Peer::Nebula].map(Overlay::Peer);
        Self {
            rounds: 5,
            seconds,
            underlay: Some(underlay),
            overlay: [&[Overlay::WeftSealed][..], &peers].concat(),
            load: vec![Load::Tcp1, Load::RoundTrip],
            ..Self::of_all(false)
        }
    }

    fn setup(&self, overlay: Overlay, underlay: Underlay) -> Setup {
        Setup {
            policy: self.policy,
            services: self.policy,
            beside_path: self.beside_path,
            beside_encrypted: self.beside_encrypted,
            ..Setup::new(overlay, underlay)
        }
    }

    /// The installed overlays in the order of the table's columns. Missing ones are noted in the
    /// record.
    fn overlays(&self, record: &mut Record) -> Vec<Overlay> {
        let mut overlays = Vec::new();
        for &overlay in Overlay::ALL {
            let wanted = match overlay {
                Overlay::Beside => self.beside.is_some(),
                Overlay::Peer(_) if self.quick && self.overlay.is_empty() => false,
                other => self.overlay.is_empty() || self.overlay.contains(&other),
            };
            if !wanted {
                continue;
            }
            match self.setup(overlay, Underlay::Veth).missing() {
                Some(not_run) => record.not_run.push(not_run),
                None => overlays.push(overlay),
            }
        }
        overlays
    }

    fn loads(&self) -> Vec<Load> {
        let wanted = |load: &Load| {
            if self.load.is_empty() {
                !self.quick || load.is_quick()
            } else {
                self.load.contains(load)
            }
        };
        Load::ALL.iter().copied().filter(wanted).collect()
    }
}

fn next_hop(text: &str) -> Result<NextHop, &'static str> {
    match text {
        "direct" => Ok(NextHop::Direct),
        "vxlan" => Ok(NextHop::Vxlan),
        _ => Err("use direct or vxlan"),
    }
}

/// Runs the benchmark and prints the table.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let record = measure(args, interrupt)?;
    args.output.finish(&record, &Bench::Pair.tables(&record))
}

pub(crate) fn measure(args: &Args, interrupt: &Interrupt) -> anyhow::Result<Record> {
    let binaries = Binaries::own()?;
    let mut record = Record::new();
    if args.policy {
        let note = "weft ran with the spoof guard, one network policy and kube-proxy's rules";
        record.notes.push(note.to_owned());
    }
    let (rounds, seconds) = if args.quick {
        (3, 0.2)
    } else {
        (args.rounds, args.seconds)
    };
    let duration = Duration::from_secs_f64(seconds);
    let overlays = args.overlays(&mut record);
    let loads = args.loads();
    let both = vec![Underlay::Veth, Underlay::Card];
    let underlays = args.underlay.map_or(both, |only| vec![only]);
    let count = underlays.len() * overlays.len() * loads.len();
    let bar = Bar::new("pair", count * usize::from(rounds));
    for underlay in underlays {
        let mut testbeds = Vec::new();
        for &overlay in &overlays {
            interrupt.check()?;
            bar.prepare(&format!(
                "building two nodes: {underlay}, {}",
                overlay.label()
            ));
            let binaries = match (&args.beside, overlay) {
                (Some(other), Overlay::Beside) => &Binaries::one(other),
                _ => &binaries,
            };
            match Testbed::build(args.setup(overlay, underlay), binaries, interrupt) {
                Ok(testbed) => testbeds.push(testbed),
                // A broken daemon of another project must not stop the run.
                Err(error) if matches!(overlay, Overlay::Peer(_)) => {
                    interrupt.check()?;
                    lacks(&mut record, overlay, format!("{error:#}"));
                }
                Err(error) => return Err(error),
            }
        }
        for round in 1..=rounds {
            for &load in &loads {
                // The overlays take turns, so that other load on the machine affects all of them.
                for testbed in &mut testbeds {
                    interrupt.check()?;
                    if let Some(reason) = testbed.ended() {
                        lacks(&mut record, testbed.setup.overlay, reason);
                        continue;
                    }
                    let label = testbed.setup.overlay.label();
                    bar.next(format!(
                        "round {round}: {underlay}, {}, {label}",
                        load.label()
                    ));
                    testbed
                        .settle(interrupt)
                        .and_then(|()| one(&mut record, testbed, load, round, duration))
                        .with_context(|| format!("{label}, {}", load.label()))?;
                }
            }
        }
        for testbed in &testbeds {
            let shortcut = testbed
                .status(0)
                .ok()
                .and_then(|status| status.overlay.shortcut);
            if let Some(reason) = shortcut.and_then(|shortcut| shortcut.reason) {
                let label = testbed.setup.overlay.label();
                record
                    .notes
                    .push(format!("{underlay}, {label}: no shortcut: {reason}"));
            }
            if let Some(bytes) = testbed.resident() {
                let case = case(testbed, "after all loads", Metric::Resident);
                record.push(case, bytes as f64 / 1e6);
            }
        }
        if !args.quick && args.load.is_empty() {
            cross_check(&mut record, &testbeds, rounds, duration, &bar, interrupt)?;
        }
    }
    Ok(record)
}

fn lacks(record: &mut Record, overlay: Overlay, reason: String) {
    let subject = overlay.label().to_owned();
    let not_run = NotRun { subject, reason };
    if !record.not_run.contains(&not_run) {
        record.not_run.push(not_run);
    }
}

/// Runs a load once, and records the results and the routers' counters.
fn one(
    record: &mut Record,
    testbed: &Testbed,
    load: Load,
    round: u16,
    duration: Duration,
) -> anyhow::Result<()> {
    let before = testbed.counters()?;
    for (metric, figure) in load.run(testbed, duration)? {
        record.push(case(testbed, load.label(), metric), figure);
    }
    let counters: Vec<_> = (before.iter().zip(&testbed.counters()?))
        .map(|(before, after)| moved(before, after))
        .collect();
    if !counters.is_empty() {
        record.counted.push(Counted {
            setting: testbed.setup.underlay.to_string(),
            subject: testbed.setup.overlay.label().to_owned(),
            load: load.label().to_owned(),
            round,
            counters,
        });
    }
    Ok(())
}

/// Measures the same TCP streams with iperf3, if installed, to verify the results of this program.
fn cross_check(
    record: &mut Record,
    testbeds: &[Testbed],
    rounds: u16,
    duration: Duration,
    bar: &Bar,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    if let Some(not_run) = iperf::missing() {
        if !record.not_run.contains(&not_run) {
            record.not_run.push(not_run);
        }
        return Ok(());
    }
    bar.prepare("the same streams by iperf3");
    let overlays = [Overlay::Kernel, Overlay::Weft];
    let compared = |testbed: &&Testbed| overlays.contains(&testbed.setup.overlay);
    for _ in 0..rounds {
        for testbed in testbeds.iter().filter(compared) {
            interrupt.check()?;
            let gigabits = iperf::tcp(testbed.ends(), duration)?;
            record.push(case(testbed, iperf::LOAD, Metric::Throughput), gigabits);
        }
    }
    for testbed in testbeds.iter().filter(compared) {
        let of = |load: &str| {
            let case = case(testbed, load, Metric::Throughput);
            let series = record.series.iter().find(|series| series.case == case)?;
            Spread::of(&series.runs)
        };
        if let (Some(own), Some(theirs)) = (of(Load::Tcp1.label()), of(iperf::LOAD)) {
            record.notes.push(format!(
                "{}, {}: one TCP stream by weft-bench {own} Gb/s, by iperf3 {theirs} Gb/s, ratio {}",
                testbed.setup.underlay,
                testbed.setup.overlay.label(),
                Short(own.median / theirs.median)
            ));
        }
    }
    Ok(())
}

fn case(testbed: &Testbed, load: &str, metric: Metric) -> Case {
    Case {
        bench: Bench::Pair,
        setting: testbed.setup.underlay.to_string(),
        subject: testbed.setup.overlay.label().to_owned(),
        load: load.to_owned(),
        metric,
        x: None,
    }
}

/// The counters that have changed, with their differences.
fn moved(before: &Counters, after: &Counters) -> Counters {
    let moved = after.iter().map(|(name, value)| {
        let by = value.saturating_sub(*before.get(name).unwrap_or(&0));
        (name.clone(), by)
    });
    moved.filter(|(_, by)| *by > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counters_that_moved_are_kept() {
        let of = |pairs: &[(&str, u64)]| -> Counters {
            pairs.iter().map(|(n, v)| ((*n).to_owned(), *v)).collect()
        };
        let before = of(&[("same", 3), ("more", 3), ("less", 3)]);
        let after = of(&[("same", 3), ("more", 5), ("less", 1), ("new", 2)]);
        assert_eq!(moved(&before, &after), of(&[("more", 2), ("new", 2)]));
    }
}
