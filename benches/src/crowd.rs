//! `weft-bench crowd`. The crate `crowd` has the benchmark, because it does not link the router.

pub(crate) use crowd::Options as Args;
use lab::interrupt::Interrupt;

use crate::binaries::Binaries;

pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    match &args.weft {
        Some(weft) => crowd::run(weft, args, interrupt),
        None => crowd::run(&Binaries::find()?.weft, args, interrupt),
    }
}
