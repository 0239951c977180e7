//! `weft-bench packet`: weft beside flannel and Calico, and then beside other encrypted overlays.
//! In the first part, the testbeds alternate about every millisecond, so a machine whose speed
//! varies affects all alike.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use control::NextHop;
use lab::interrupt::Interrupt;

use crate::bar::Bar;
use crate::binaries::Binaries;
use crate::record::{Metric, NotRun, Output, Record};
use crate::stats::{Short, Spread};
use crate::summary::{distinct, median, table};
use crate::testbed::{Overlay, Setup, Testbed, Underlay};
use crate::traffic::Bursts;
use crate::{pair, pods};

/// The overlays, each with or without weft's spoof guard and a policy. The first is the baseline.
const CASES: [(Overlay, bool); 8] = [
    (Overlay::RoutedVxlan, false),
    (Overlay::CalicoVxlan, false),
    (Overlay::Routed, false),
    (Overlay::Weft, true),
    (Overlay::NoShortcut, true),
    (Overlay::WeftDirect, true),
    (Overlay::Beside, false),
    (Overlay::Beside, true),
];

type Burst = fn(&mut Bursts<'_>) -> anyhow::Result<Duration>;

/// The UDP flow comes first, because conntrack forgets it while it is idle.
pub(crate) const COLUMNS: [(&str, Burst); 4] = [
    ("small packet", |bursts| bursts.packet()),
    ("request", |bursts| bursts.request()),
    ("stream", |bursts| bursts.stream()),
    ("new connection", |bursts| bursts.connection()),
];
/// Each testbed has one [`Bursts`] for each table, in this order.
const TABLES: [&str; 2] = ["Two nodes", "One node"];
/// Time limit for the routers to admit the flows to the shortcut.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of `weft-bench packet`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the measurement of each column in seconds
    #[arg(long, default_value_t = 10.0, value_parser = crate::seconds)]
    seconds: f64,
    /// The network between the nodes
    #[arg(long, value_enum, default_value = "card")]
    underlay: Underlay,
    /// Also measure another build of `weft`
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
}

/// Runs the benchmark and prints the tables.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let mut not_run = Vec::new();
    print!("{}", unencrypted(args, &mut not_run, interrupt)?);
    let settings = pair::Args::of_packet(args.underlay, (args.seconds / 10.0).max(0.1));
    let mut record = pair::measure(&settings, interrupt)?;
    record.not_run.extend(not_run);
    record.notes.push(format!("underlay: {}", args.underlay));
    Output::default().finish(&record, &encrypted(&record))
}

/// Builds and settles the available testbeds. Builds none without the baseline.
fn build(
    args: &Args,
    not_run: &mut Vec<NotRun>,
    bar: &Bar,
    interrupt: &Interrupt,
) -> anyhow::Result<Vec<Testbed>> {
    let (own, other) = (Binaries::own()?, args.beside.as_deref().map(Binaries::one));
    let mut testbeds = Vec::new();
    for (overlay, policy) in CASES {
        let binaries = match (overlay, &other) {
            (Overlay::Beside, None) => continue,
            (Overlay::Beside, Some(other)) => other,
            _ => &own,
        };
        let setup = Setup {
            policy,
            services: true,
            neighbour: true,
            beside_path: Some(NextHop::Vxlan),
            ..Setup::new(overlay, args.underlay)
        };
        if let Some(missing) = setup.missing() {
            not_run.push(missing);
            if testbeds.is_empty() {
                break;
            }
            continue;
        }
        bar.prepare(&format!("building two nodes: {}", overlay.label()));
        testbeds.push(Testbed::build(setup, binaries, interrupt).context(overlay.label())?);
    }
    each(&testbeds, |testbed| testbed.settle(interrupt))?;
    Ok(testbeds)
}

/// Measures the paths inside the kernel, and returns their tables.
fn unencrypted(
    args: &Args,
    not_run: &mut Vec<NotRun>,
    interrupt: &Interrupt,
) -> anyhow::Result<String> {
    let bar = Bar::new("packet", COLUMNS.len());
    let testbeds = build(args, not_run, &bar, interrupt)?;
    if testbeds.is_empty() {
        return Ok(String::new());
    }
    let mut bursts = Vec::new();
    for testbed in &testbeds {
        for ends in [testbed.ends()].into_iter().chain(testbed.local_ends()) {
            bursts.push(Bursts::open(ends).context(testbed.setup.overlay.label())?);
        }
    }
    bar.prepare("waiting for the shortcut");
    let end = Instant::now() + ADMISSION_TIMEOUT;
    while let Err(error) = each(&testbeds, |testbed| testbed.check_shortcut(Bursts::FLOWS)) {
        if Instant::now() > end {
            return Err(error);
        }
        for (_, burst) in &COLUMNS[..2] {
            alternate(&mut bursts, 0.1, interrupt, *burst)?;
        }
    }
    let mut columns = Vec::new();
    for (name, burst) in COLUMNS {
        bar.next(name.to_owned());
        columns.push(alternate(&mut bursts, args.seconds, interrupt, burst).context(name)?);
        // Only the TCP connection is sure to be left.
        each(&testbeds, |testbed| testbed.check_shortcut(1))?;
    }
    let tables = TABLES.iter().enumerate().map(|(first, title)| {
        let rows = testbeds
            .iter()
            .enumerate()
            .map(|(row, Testbed { setup, .. })| {
                let rules = if setup.policy {
                    ", guard and policy"
                } else {
                    ""
                };
                let index = first + row * TABLES.len();
                let cells = columns
                    .iter()
                    .map(|times| cell(&times[index], &times[first]));
                let label = setup.overlay.label().to_owned() + rules;
                [label].into_iter().chain(cells.flatten()).collect()
            });
        let head = ["network"].into_iter().chain(COLUMNS.map(|(name, _)| name));
        let title = format!("{title}, µs (time against flannel, so lower is better)");
        table(&title, head.map(str::to_owned).collect(), rows.collect())
    });
    Ok(tables.collect())
}

/// The table of the encrypted overlays.
fn encrypted(record: &Record) -> String {
    let subjects = distinct(record.series.iter().map(|series| &series.case.subject));
    let rows = subjects.into_iter().map(|subject| {
        let cells = [Metric::Throughput, Metric::LatencyP50].map(|metric| {
            let figure = median(record, |case| {
                case.subject == *subject && case.metric == metric
            });
            crate::summary::cell(figure, None)
        });
        [subject.clone()].into_iter().chain(cells).collect()
    });
    let head = ["network", "one stream, Gb/s", "round trip, µs"].map(str::to_owned);
    table("Encrypted, two nodes", head.into(), rows.collect())
}

/// Calls a function for each testbed. An error names the testbed.
fn each(testbeds: &[Testbed], call: impl Fn(&Testbed) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let named = |testbed: &Testbed| call(testbed).context(testbed.setup.overlay.label());
    testbeds.iter().try_for_each(named)
}

/// Measures all in random order, again and again. Returns the microseconds of each, by turn.
pub(crate) fn alternate(
    all: &mut [Bursts<'_>],
    seconds: f64,
    interrupt: &Interrupt,
    burst: Burst,
) -> anyhow::Result<Vec<Vec<f64>>> {
    let (began, mut times) = (Instant::now(), vec![Vec::new(); all.len()]);
    let mut order = Vec::from_iter(0..all.len());
    loop {
        interrupt.check()?;
        let random = RandomState::new();
        order.sort_by_key(|index| random.hash_one(index));
        for &index in &order {
            times[index].push(burst(&mut all[index])?.as_secs_f64() * 1e6);
        }
        if began.elapsed().as_secs_f64() >= seconds {
            return Ok(times);
        }
    }
}

/// The median time, and the median of the ratios within each turn.
pub(crate) fn cell(times: &[f64], baseline: &[f64]) -> Option<String> {
    let ratios = times.iter().zip(baseline).map(|(time, base)| time / base);
    let ratio = Spread::of(&Vec::from_iter(ratios))?.median;
    Some(format!("{} ({ratio:.2})", Short(Spread::of(times)?.median)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_holds_when_the_machine_slows_down_within_a_turn() {
        let cell = cell(&[11.0, 22.0, 22.0], &[10.0, 10.0, 20.0]);
        assert_eq!(cell.unwrap(), "22.0 (1.10)");
    }
}
