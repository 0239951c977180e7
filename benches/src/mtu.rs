//! `weft-bench mtu`: measures the effect of the underlay's MTU, and of a wrong MTU of the pods.

use std::time::Duration;

use anyhow::Context as _;
use lab::interrupt::Interrupt;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::events::Events;
use crate::pair::load;
use crate::pods;
use crate::record::{Bench, Case, Metric, NotRun, Output, Record};
use crate::stats::{Short, Spread};
use crate::testbed::{Overlay, Setup, Testbed, Underlay};
use crate::traffic;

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

/// Runs the benchmark and prints the table.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let record = measure(args, interrupt)?;
    args.output.finish(&record, &Bench::Mtu.tables(&record))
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
    let binaries = Binaries::own()?;
    let (rounds, seconds, underlays) = if args.quick {
        (3, 0.15, QUICK)
    } else {
        (args.rounds, args.seconds, UNDERLAYS)
    };
    let duration = Duration::from_secs_f64(seconds);
    let mut record = Record::new();
    let most = underlays.len() * (2 * Choice::ALL.len() + 4) * usize::from(rounds);
    let bar = Bar::new("mtu", most);
    for &underlay in underlays {
        bar.prepare(&format!("building nodes on an underlay of {underlay}"));
        let build = |overlay, pod_mtu| {
            interrupt.check()?;
            let setup = Setup {
                underlay_mtu: underlay,
                pod_mtu,
                ..Setup::new(overlay, Underlay::Card)
            };
            Testbed::build(setup, &binaries, interrupt)
        };
        let automatic = build(Overlay::Weft, None)?;
        let right = u16::try_from(automatic.pod_mtu()?).context("no MTU is that large")?;
        let mut testbeds = vec![(Choice::Automatic, automatic)];
        for (overlay, mtu) in [
            (Overlay::WeftDirect, None),
            (Overlay::WeftUserspace, None),
            (Overlay::WeftSealed, None),
            (Overlay::Kernel, Some(right)),
            (Overlay::KernelTracked, Some(right)),
        ] {
            match overlay.missing() {
                Some(not_run) if record.not_run.contains(&not_run) => {}
                Some(not_run) => record.not_run.push(not_run),
                None => testbeds.push((Choice::Automatic, build(overlay, mtu)?)),
            }
        }
        // The kernel's VXLAN device is not used with an MTU that is too large.
        for overlay in [Overlay::WeftDirect, Overlay::WeftUserspace] {
            for choice in Choice::ALL {
                if let Some(mtu) = choice.fixed(underlay, right) {
                    testbeds.push((choice, build(overlay, Some(mtu))?));
                }
            }
        }
        // A small underlay may not carry every path.
        let mut settled = Vec::new();
        for (choice, testbed) in testbeds {
            match testbed.settle(interrupt) {
                Ok(()) => settled.push((choice, testbed)),
                Err(error) => {
                    interrupt.check()?;
                    let label = testbed.setup.overlay.label();
                    record.not_run.push(NotRun {
                        subject: format!("{label}, underlay {underlay}"),
                        reason: error.to_string(),
                    });
                }
            }
        }
        for round in 1..=rounds {
            for (choice, testbed) in &settled {
                interrupt.check()?;
                let label = testbed.setup.overlay.label();
                let chosen = choice.label();
                bar.next(format!("round {round}: {underlay}, {label}, {chosen}"));
                testbed
                    .settle(interrupt)
                    .with_context(|| format!("{label}, {chosen}"))?;
                for (metric, figure) in stream(testbed, duration)? {
                    record.push(case(testbed, *choice, metric), figure);
                }
            }
        }
        let note = verdict(&record, underlay, right);
        record.notes.extend(note);
    }
    Ok(record)
}

/// Measures one TCP stream and its problems.
fn stream(testbed: &Testbed, duration: Duration) -> anyhow::Result<Vec<(Metric, f64)>> {
    // A sender remembers the path's MTU, which must not affect the next run.
    let before = Events::of(testbed.namespaces())?;
    let mut figures = load::tcp(testbed, 1, duration)?;
    // Packets of the pods' full MTU, which may have to be fragmented.
    let payload = usize::try_from(testbed.pod_mtu()?)?.saturating_sub(28);
    let datagrams = traffic::udp(testbed.ends(), 1, payload, duration / 4)?;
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

fn case(testbed: &Testbed, choice: Choice, metric: Metric) -> Case {
    Case {
        bench: Bench::Mtu,
        setting: format!(
            "one TCP stream, the pods' MTU chosen in several ways; {}",
            Underlay::Card
        ),
        subject: testbed.setup.overlay.label().to_owned(),
        load: choice.label().to_owned(),
        metric,
        x: Some(f64::from(testbed.setup.underlay_mtu)),
    }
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
