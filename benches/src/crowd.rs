//! `weft-bench crowd`. The crate `crowd` has the benchmark, because it does not link the router.

pub(crate) use crowd::Options as Args;
use lab::interrupt::Interrupt;

use crate::binaries::find_router;

pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    match &args.weft {
        Some(weft) => crowd::run(weft, args, interrupt),
        None => crowd::run(&find_router()?, args, interrupt),
    }
}
