//! `weft-bench overhead`: measures the overhead of each encapsulation. The bytes are computed from
//! the headers and read from the underlay's counters, which must agree exactly. Goodput and CPU
//! time are measured for several frame sizes.

mod capture;
pub(crate) mod format;

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use lab::interrupt::Interrupt;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::cpu::{self, CpuTime};
use crate::pods;
use crate::record::{Bench, Case, Check, Metric, Output, Record};
use crate::summary;
use crate::testbed::{Overlay, Setup, Testbed, Underlay};
use crate::traffic::{Until, WINDOW, windowed};
use capture::Capture;
use format::{Encapsulation, Family, INNER};

/// Flags of `weft-bench overhead`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds, each with every size and encapsulation
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=50))]
    rounds: u16,
    /// Duration of a measurement of CPU time in seconds
    #[arg(long, default_value_t = 1.0, value_parser = crate::seconds)]
    seconds: f64,
    /// Run three short rounds with few sizes, for rough results
    #[arg(long)]
    quick: bool,
    /// Only count bytes
    #[arg(long)]
    bytes: bool,
    #[command(flatten)]
    output: Output,
}

/// Lengths of pods' frames, from the Ethernet header on, without FCS.
const SIZES: &[usize] = &[64, 128, 256, 512, 1024, 1464, 4000, 9000];
const QUICK: &[usize] = &[64, 512, 1464, 9000];
/// Large enough for the longest frame with the largest encapsulation.
const UNDERLAY_MTU: u16 = 9216;
const POD_MTU: u16 = 9000;
/// Number of frames whose bytes are counted.
const COUNTED: u64 = 64;
/// Number of attempts. A count is repeated if other packets passed the underlay, or if the machine
/// was so busy that a frame arrived too late.
const TRIES: usize = 5;

/// Runs the benchmark and prints the results. Fails if a count is wrong.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let record = measure(args, interrupt)?;
    args.output
        .finish(&record, &Bench::Overhead.tables(&record))?;
    record.verify()
}

impl Args {
    /// The settings of `weft-bench all`.
    pub(crate) fn of_all(quick: bool) -> Self {
        Self {
            rounds: 3,
            seconds: 0.5,
            quick,
            bytes: false,
            output: Output::default(),
        }
    }
}

pub(crate) fn measure(args: &Args, interrupt: &Interrupt) -> anyhow::Result<Record> {
    let (rounds, seconds, sizes) = if args.quick {
        (3, 0.1, QUICK)
    } else {
        (args.rounds, args.seconds, SIZES)
    };
    let plan = Plan {
        paths: paths(),
        sizes,
        rounds: if args.bytes { 0 } else { rounds },
        duration: Duration::from_secs_f64(seconds),
    };
    plan.measure(&Bar::new("overhead", plan.measurements()), interrupt)
}

/// Goodput and CPU time by frame size.
pub(crate) fn tables(record: &Record) -> String {
    [
        (
            Metric::GoodputShare,
            "UDP payload's share of the link by frame size",
        ),
        (Metric::Goodput, "UDP goodput by frame size"),
        (Metric::CpuPerFrame, "CPU time per frame by frame size"),
    ]
    .map(|(metric, title)| summary::sweep(record, Bench::Overhead, "", metric, title))
    .concat()
}

/// The cases of a run.
#[derive(Debug)]
pub(crate) struct Plan {
    paths: Vec<(Encapsulation, Overlay, bool)>,
    sizes: &'static [usize],
    /// With 0, only bytes are counted.
    rounds: u16,
    duration: Duration,
}

impl Plan {
    /// The cases of `weft-bench cost`.
    pub(crate) fn main_cases(rounds: u16, duration: Duration) -> Self {
        let overlays = [
            Overlay::baseline(),
            Overlay::Weft,
            Overlay::WeftSealed,
            Overlay::None,
        ];
        let path = |wanted| {
            paths()
                .into_iter()
                .find(|(_, overlay, _)| *overlay == wanted)
        };
        Self {
            paths: overlays.into_iter().filter_map(path).collect(),
            sizes: QUICK,
            rounds,
            duration,
        }
    }

    pub(crate) fn measurements(&self) -> usize {
        self.paths.len() * self.sizes.len() * usize::from(self.rounds + 1)
    }

    pub(crate) fn measure(&self, bar: &Bar, interrupt: &Interrupt) -> anyhow::Result<Record> {
        let binaries = Binaries::own()?;
        let sizes = self.sizes;
        let mut record = Record::new();
        // The values of the headers need no measurement, so all of them are included.
        for encapsulation in Encapsulation::ALL {
            for &size in sizes {
                let share = encapsulation.goodput_share(size) * 100.0;
                let case = Case {
                    setting: "headers of a frame".to_owned(),
                    ..case(encapsulation.label(), size, Metric::GoodputShare)
                };
                record.push(case, share);
            }
        }
        bar.prepare("building two nodes for each path");
        let mut testbeds = Vec::new();
        for &(encapsulation, overlay, v6) in &self.paths {
            let setup = Setup {
                v6,
                underlay_mtu: UNDERLAY_MTU,
                pod_mtu: Some(POD_MTU),
                ..Setup::new(overlay, Underlay::Card)
            };
            if let Some(not_run) = overlay.missing() {
                record.not_run.push(not_run);
                continue;
            }
            let testbed = Testbed::build(setup, &binaries, interrupt)?;
            testbeds.push((encapsulation, testbed));
        }
        for (encapsulation, testbed) in &testbeds {
            // A veth that joins segments counts packets without their Ethernet header.
            testbed.join(false)?;
            for &size in sizes {
                interrupt.check()?;
                let what = format!("{COUNTED} frames of {size} B, {}", subject(testbed));
                bar.next(what.clone());
                testbed.settle(interrupt)?;
                let counted = count(testbed, size).with_context(|| what.clone())?;
                let expected = encapsulation.on_wire(size) as u64 * COUNTED;
                record.checks.push(Check {
                    what,
                    expected,
                    counted,
                });
                let bytes = counted as f64 / COUNTED as f64;
                record.push(case(&subject(testbed), size, Metric::WireBytes), bytes);
            }
            testbed.join(true)?;
        }
        if self.rounds == 0 {
            return Ok(record);
        }
        for round in 1..=self.rounds {
            bar.prepare(&format!("frame sizes, round {round} of {}", self.rounds));
            for &size in sizes {
                // The paths take turns, so that other load on the machine affects all of them.
                for (_, testbed) in &testbeds {
                    interrupt.check()?;
                    let subject = subject(testbed);
                    bar.next(format!("round {round}: {size} B, {subject}"));
                    testbed.settle(interrupt)?;
                    let before = CpuTime::now()?;
                    let until = Until::Elapsed(self.duration);
                    let arrived = windowed(testbed.ends(), size - INNER, WINDOW, until)?;
                    let busy = CpuTime::now()?.since(before).as_secs_f64();
                    ensure!(arrived.bytes > 0, "no frame of {size} B arrived");
                    for (metric, figure) in [
                        (Metric::Goodput, arrived.megabits()),
                        (Metric::CpuPerFrame, busy * 1e6 / arrived.packets as f64),
                        (Metric::CpuPerGb, busy / (arrived.bytes as f64 / 1e9)),
                    ] {
                        record.push(case(&subject, size, metric), figure);
                    }
                }
            }
        }
        record
            .notes
            .push(cpu::background("frame sizes", interrupt)?);
        Ok(record)
    }
}

/// The overlays with their encapsulations, and whether the underlay uses IPv6.
fn paths() -> Vec<(Encapsulation, Overlay, bool)> {
    let vxlan = Encapsulation::Vxlan(Family::V4);
    vec![
        (Encapsulation::None, Overlay::None, false),
        (vxlan, Overlay::Kernel, false),
        (vxlan, Overlay::KernelTracked, false),
        (vxlan, Overlay::Weft, false),
        (Encapsulation::None, Overlay::WeftDirect, false),
        (vxlan, Overlay::WeftUserspace, false),
        (
            Encapsulation::Vxlan(Family::V6),
            Overlay::WeftUserspace,
            true,
        ),
        (
            Encapsulation::Sealed(Family::V4),
            Overlay::WeftSealed,
            false,
        ),
    ]
}

fn subject(testbed: &Testbed) -> String {
    let family = if testbed.setup.v6 { ", over IPv6" } else { "" };
    format!("{}{family}", testbed.setup.overlay.label())
}

fn case(subject: &str, size: usize, metric: Metric) -> Case {
    Case {
        bench: Bench::Overhead,
        setting: format!("frames of a pod, one UDP packet each; {}", Underlay::Card),
        subject: subject.to_owned(),
        load: String::new(),
        metric,
        x: Some(size as f64),
    }
}

/// Bytes of [`COUNTED`] frames on the underlay. The interface's counter also includes other
/// packets, such as those between routers and for address resolution. A capture identifies these.
/// It is complete if its total equals the counter.
fn count(testbed: &Testbed, size: usize) -> anyhow::Result<u64> {
    let [node, ..] = testbed.namespaces();
    let payload = size - INNER;
    let send = |packets| windowed(testbed.ends(), payload, WINDOW, Until::Packets(packets));
    // Resolves addresses and learns MAC addresses first, so that nothing is flooded.
    send(2)?;
    for _ in 0..TRIES {
        let capture = Capture::start(node, "eth0")?;
        let before = capture.sent_bytes()?;
        let mut arrived = 0;
        // One at a time, because several small ones could share a sealed datagram.
        for sent in 1..=COUNTED {
            arrived += send(1)?.packets;
            capture.wait_for(sent);
        }
        let counter = capture.sent_bytes()? - before;
        let seen = capture.finish()?;
        // A frame of another sender can share a datagram too.
        if arrived == COUNTED && seen.most_alike() >= COUNTED && seen.bytes() == counter {
            return Ok(counter - seen.bytes_besides(COUNTED));
        }
    }
    bail!("in {TRIES} tries frames came late or something else began or ended to pass meanwhile")
}
