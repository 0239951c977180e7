//! `weft-bench mtu`: measures the effect of the underlay's MTU, and of a wrong MTU of the pods.

mod tables;

use std::time::Duration;

use anyhow::Context as _;
use lab::interrupt::Interrupt;
use wire::vxlan;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::cpu;
use crate::events::Events;
use crate::pair::load;
use crate::pods;
use crate::record::{Bench, Case, Metric, NotRun, Output, Record};
use crate::stats::{Short, Spread};
use crate::summary::distinct;
use crate::testbed::{Overlay, Setup, Testbed, Underlay};
use crate::traffic::{Until, WINDOW, windowed};

pub(crate) use tables::tables;

/// Flags of `weft-bench mtu`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds, each with one measurement of every case
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    rounds: u16,
    /// Duration of a measurement in seconds
    #[arg(long, default_value_t = 1.0, value_parser = crate::seconds)]
    seconds: f64,
    /// Run three short rounds over three underlays, for rough results
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

/// The minimum of IPv4 (RFC 791) and of IPv6 (RFC 8200), typical values of tunnels and clouds,
/// Ethernet, and two sizes of jumbo frames.
const UNDERLAYS: &[u16] = &[576, 1280, 1400, 1460, 1500, 4000, 9000];
const QUICK: &[u16] = &[576, 1500, 9000];

/// The load of the cases in which weft chooses the MTU of the pods.
pub(crate) const AUTOMATIC: &str = Choice::Automatic.label();

/// How the MTU of the pods is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Choice {
    /// By weft: the underlay's MTU minus the encapsulation.
    Automatic,
    /// Half of that, which is too small.
    Half,
    /// The fixed value of Weave Net.
    Weave,
    /// The underlay's own MTU, which is too large.
    TooBig,
}

impl Choice {
    const ALL: [Self; 4] = [Self::Automatic, Self::Half, Self::Weave, Self::TooBig];

    const fn label(self) -> &'static str {
        match self {
            Self::Automatic => "automatic",
            Self::Half => "half of it",
            Self::Weave => "1376",
            Self::TooBig => "the underlay's own",
        }
    }

    /// The value of `--mtu`. `None` if weft should choose, or if the value would equal that of
    /// another choice.
    fn fixed(self, underlay: u16, automatic: u16) -> Option<u16> {
        const WEAVE: u16 = 1376;
        // weft refuses smaller values, because every host must be able to receive packets of this
        // size.
        const LEAST: u16 = 576;
        match self {
            Self::Automatic => None,
            Self::Half => Some(automatic / 2).filter(|half| *half >= LEAST),
            Self::Weave => Some(WEAVE).filter(|weave| *weave < automatic),
            Self::TooBig => Some(underlay),
        }
    }
}

/// Runs the benchmark and prints the tables.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let record = measure(args, interrupt)?;
    args.output.finish(&record, &tables(&record))
}

impl Args {
    /// The settings of `weft-bench all`.
    pub(crate) fn of_all(quick: bool) -> Self {
        Self {
            rounds: 3,
            seconds: 0.5,
            quick,
            output: Output::default(),
        }
    }
}

pub(crate) fn measure(args: &Args, interrupt: &Interrupt) -> anyhow::Result<Record> {
    let (rounds, seconds, underlays) = if args.quick {
        (3, 0.15, QUICK)
    } else {
        (args.rounds, args.seconds, UNDERLAYS)
    };
    let group = |&underlay: &u16| {
        let automatic = [
            Overlay::Weft,
            Overlay::WeftDirect,
            Overlay::WeftUserspace,
            Overlay::WeftSealed,
            Overlay::Kernel,
            Overlay::KernelTracked,
        ];
        let wrong = [Overlay::WeftDirect, Overlay::WeftUserspace];
        [
            networks(&[underlay], &automatic, &[Choice::Automatic]),
            networks(
                &[underlay],
                &wrong,
                &[Choice::Half, Choice::Weave, Choice::TooBig],
            ),
        ]
        .concat()
    };
    let plan = Plan {
        groups: underlays.iter().map(group).collect(),
        rounds,
        duration: Duration::from_secs_f64(seconds),
    };
    let mut record = plan.measure(&Bar::new("mtu", plan.measurements()), interrupt)?;
    for &underlay in underlays {
        let note = verdict(&record, underlay, underlay - vxlan::OVERHEAD_IPV4);
        record.notes.extend(note);
    }
    Ok(record)
}

/// The cases of a run.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The networks of a group exist at the same time, and alternate.
    groups: Vec<Vec<Network>>,
    rounds: u16,
    duration: Duration,
}

impl Plan {
    /// The cases of `weft-bench cost`.
    pub(crate) fn main_cases(rounds: u16, duration: Duration) -> Self {
        let overlays = [Overlay::baseline(), Overlay::Weft, Overlay::WeftSealed];
        let group = [
            networks(&[1280, 1500, 9000], &overlays, &[Choice::Automatic]),
            networks(&[1500], &[Overlay::Weft], &[Choice::Half, Choice::TooBig]),
        ];
        Self {
            groups: vec![group.concat()],
            rounds,
            duration,
        }
    }

    pub(crate) fn measurements(&self) -> usize {
        self.groups.iter().flatten().count() * usize::from(self.rounds)
    }

    pub(crate) fn measure(&self, bar: &Bar, interrupt: &Interrupt) -> anyhow::Result<Record> {
        let mut record = Record::new();
        for group in &self.groups {
            bar.prepare("building two nodes for each MTU");
            let testbeds = build(group, &mut record, interrupt)?;
            for round in 1..=self.rounds {
                bar.prepare(&format!("MTUs, round {round} of {}", self.rounds));
                for (network, testbed) in &testbeds {
                    interrupt.check()?;
                    bar.next(format!("round {round}: {}", network.label()));
                    let figures = testbed
                        .settle(interrupt)
                        .and_then(|()| stream(testbed, self.duration));
                    for (metric, figure) in figures.with_context(|| network.label())? {
                        record.push(network.case(metric), figure);
                    }
                }
            }
            let underlays = distinct(group.iter().map(|one| one.setup.underlay_mtu.to_string()));
            let what = format!("underlay {}", underlays.join(", "));
            record.notes.push(cpu::background(&what, interrupt)?);
        }
        Ok(record)
    }
}

/// An overlay with the MTUs of its underlay and its pods.
#[derive(Debug, Clone, Copy)]
struct Network {
    setup: Setup,
    choice: Choice,
}

impl Network {
    fn label(self) -> String {
        let (overlay, choice) = (self.setup.overlay.label(), self.choice.label());
        format!("{overlay}, underlay {}, {choice}", self.setup.underlay_mtu)
    }

    fn case(self, metric: Metric) -> Case {
        Case {
            bench: Bench::Mtu,
            setting: format!(
                "one TCP stream, the pods' MTU chosen in several ways; {}",
                Underlay::Card
            ),
            subject: self.setup.overlay.label().to_owned(),
            load: self.choice.label().to_owned(),
            metric,
            x: Some(f64::from(self.setup.underlay_mtu)),
        }
    }
}

/// All combinations, except for choices that do not apply to an underlay.
fn networks(underlays: &[u16], overlays: &[Overlay], choices: &[Choice]) -> Vec<Network> {
    let mut networks = Vec::new();
    for &underlay_mtu in underlays {
        for &overlay in overlays {
            for &choice in choices {
                let pod_mtu = choice.fixed(underlay_mtu, underlay_mtu - vxlan::OVERHEAD_IPV4);
                if pod_mtu.is_some() || choice == Choice::Automatic {
                    let setup = Setup {
                        underlay_mtu,
                        pod_mtu,
                        ..Setup::new(overlay, Underlay::Card)
                    };
                    networks.push(Network { setup, choice });
                }
            }
        }
    }
    networks
}

/// Builds the testbeds of a group. Notes in the record which networks are not available.
fn build(
    group: &[Network],
    record: &mut Record,
    interrupt: &Interrupt,
) -> anyhow::Result<Vec<(Network, Testbed)>> {
    let binaries = Binaries::own()?;
    let mut testbeds = Vec::new();
    for &network in group {
        interrupt.check()?;
        match network.setup.overlay.missing() {
            Some(not_run) if record.not_run.contains(&not_run) => {}
            Some(not_run) => record.not_run.push(not_run),
            None => testbeds.push((
                network,
                Testbed::build(network.setup, &binaries, interrupt)?,
            )),
        }
    }
    let mut settled = Vec::new();
    for (network, mut testbed) in testbeds {
        // weft does not use the kernel's VXLAN device with such an MTU, so expect the router's path.
        if (network.setup.overlay, network.choice) == (Overlay::Weft, Choice::TooBig) {
            testbed.setup.overlay = Overlay::WeftUserspace;
        }
        match testbed.settle(interrupt) {
            Ok(()) => settled.push((network, testbed)),
            // A small underlay may not carry every path.
            Err(error) => {
                interrupt.check()?;
                record.not_run.push(NotRun {
                    subject: network.label(),
                    reason: error.to_string(),
                });
            }
        }
    }
    Ok(settled)
}

/// Measures one TCP stream, then one UDP flow, and counts the problems of both.
fn stream(testbed: &Testbed, duration: Duration) -> anyhow::Result<Vec<(Metric, f64)>> {
    // A sender remembers the path's MTU, which must not affect the next run.
    let before = Events::of(testbed.namespaces())?;
    let mut figures = load::tcp(testbed, 1, duration)?;
    // Packets of the pods' full MTU, which may have to be fragmented.
    let payload = usize::try_from(testbed.pod_mtu()?)?.saturating_sub(28);
    let datagrams = windowed(
        testbed.ends(),
        payload,
        WINDOW,
        Until::Elapsed(duration / 2),
    )?;
    figures.push((Metric::Goodput, datagrams.megabits()));
    let events = Events::of(testbed.namespaces())?.since(before);
    let received = figures
        .iter()
        .find(|(metric, _)| *metric == Metric::Throughput);
    let bytes = received.map_or(0.0, |(_, gigabits)| gigabits / 8.0 * duration.as_secs_f64());
    let gigabytes = bytes + datagrams.bytes as f64 / 1e9;
    if gigabytes > 0.0 {
        figures.push((Metric::Fragments, events.fragments as f64 / gigabytes));
        figures.push((Metric::TooBig, events.unreachable as f64 / gigabytes));
    }
    Ok(figures)
}

/// Compares the automatic choice with the best one, and the wrong ones with the automatic one.
fn verdict(record: &Record, underlay: u16, right: u16) -> Option<String> {
    let medians: Vec<(&str, Spread)> = Choice::ALL
        .iter()
        .filter_map(|choice| {
            let series = record.of(Bench::Mtu).find(|series| {
                series.case.subject == Overlay::WeftUserspace.label()
                    && series.case.load == choice.label()
                    && series.case.metric == Metric::Throughput
                    && series.case.x == Some(f64::from(underlay))
            })?;
            Some((choice.label(), series.spread()?))
        })
        .collect();
    let (_, automatic) = medians.first()?;
    let (best, most) = medians
        .iter()
        .max_by(|(_, a), (_, b)| a.median.total_cmp(&b.median))?;
    let others: Vec<_> = medians[1..]
        .iter()
        .map(|(label, spread)| format!("{label} {}x", Short(spread.median / automatic.median)))
        .collect();
    Some(format!(
        "underlay {underlay}, userspace: automatic ({right}) {automatic} Gb/s, {}x of the best ({best}); {}",
        Short(automatic.median / most.median),
        others.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::{case as any, empty};

    #[test]
    fn a_choice_that_is_not_what_its_name_says_is_left_out() {
        assert_eq!(Choice::Half.fixed(1500, 1450), Some(725));
        assert_eq!(Choice::Half.fixed(576, 526), None);
        assert_eq!(Choice::Weave.fixed(1500, 1450), Some(1376));
        assert_eq!(Choice::Weave.fixed(1400, 1350), None);
        assert_eq!(Choice::TooBig.fixed(1500, 1450), Some(1500));
        assert_eq!(Choice::Automatic.fixed(1500, 1450), None);
    }

    #[test]
    fn the_verdict_is_about_one_underlay_and_the_router() {
        let mut record = empty();
        for (subject, choice, x, gigabits) in [
            ("weft, userspace", Choice::Automatic, 1500.0, 4.0),
            ("weft, userspace", Choice::TooBig, 1500.0, 1.0),
            ("weft, userspace", Choice::Half, 1500.0, 5.0),
            ("weft, userspace", Choice::Half, 9000.0, 50.0),
            ("kernel VXLAN", Choice::Automatic, 1500.0, 8.0),
        ] {
            let case = Case {
                bench: Bench::Mtu,
                x: Some(x),
                ..any(subject, choice.label(), Metric::Throughput)
            };
            record.push(case, gigabits);
        }
        let verdict = verdict(&record, 1500, 1450).unwrap();
        assert!(
            verdict.contains("0.80x of the best (half of it)"),
            "{verdict}"
        );
        assert!(verdict.contains("the underlay's own 0.25x"), "{verdict}");
        assert_eq!(super::verdict(&record, 576, 526), None);
    }
}
