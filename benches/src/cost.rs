//! `weft-bench cost`: the main cases of `overhead` and `mtu`, with which docs/performance.md begins.

use std::time::Duration;

use lab::interrupt::Interrupt;

use crate::bar::Bar;
use crate::record::Output;
use crate::{mtu, overhead, pods};

/// Flags of `weft-bench cost`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds, each with one measurement of every case
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..=50))]
    rounds: u16,
    /// Duration of a measurement in seconds
    #[arg(long, default_value_t = 0.25, value_parser = crate::seconds)]
    seconds: f64,
    #[command(flatten)]
    output: Output,
}

/// Runs both benchmarks and prints their tables. Fails if a byte count is wrong.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let duration = Duration::from_secs_f64(args.seconds);
    let frames = overhead::Plan::main_cases(args.rounds, duration);
    let mtus = mtu::Plan::main_cases(args.rounds, duration);
    let bar = Bar::new("cost", frames.measurements() + mtus.measurements());
    let mut record = frames.measure(&bar, interrupt)?;
    record.append(mtus.measure(&bar, interrupt)?);
    drop(bar);
    let tables = overhead::tables(&record) + &mtu::tables(&record);
    args.output.finish(&record, &tables)?;
    record.verify()
}
