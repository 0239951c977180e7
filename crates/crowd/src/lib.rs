//! `weft-bench crowd`: what a large Kubernetes cluster costs one real router.
//!
//! An unchanged `weft` executable runs in a network namespace, with its real kernel state. A second
//! namespace has thousands of cheap `peers` and an `api` server. The `phases` change that cluster
//! and measure the router from outside.

mod api;
mod bench;
mod cluster;
mod elements;
mod network;
mod options;
mod outcome;
mod peers;
mod phases;
mod router;

use std::path::Path;

use anyhow::{Context, ensure};
use lab::interrupt::Interrupt;

pub use self::options::Options;
pub use self::outcome::Outcome;
pub use self::phases::measure;
pub use self::router::{Router, Wakeups};

/// Measures a router, and prints the table. Fails afterwards if a run was not valid.
pub fn run(weft: &Path, options: &Options, interrupt: &Interrupt) -> anyhow::Result<()> {
    let encrypted = if options.encryption {
        ", encrypted"
    } else {
        ""
    };
    let title = format!("{} nodes in {}{encrypted}", options.nodes, options.range());
    let beside = options.beside.as_deref();
    alternate(&title, weft, beside, options.rounds, |weft| {
        measure(weft, options, interrupt)
    })
}

/// Measures one executable, or two in turn, and prints the medians of their runs. Fails afterwards
/// if a run was not valid.
pub fn alternate(
    title: &str,
    weft: &Path,
    beside: Option<&Path>,
    rounds: u16,
    measure: impl Fn(&Path) -> anyhow::Result<Outcome>,
) -> anyhow::Result<()> {
    let routers: Vec<_> = [weft].into_iter().chain(beside).collect();
    for weft in &routers {
        weft.metadata()
            .with_context(|| format!("cannot find {}", weft.display()))?;
    }
    let mut outcomes: Vec<_> = routers.iter().map(|_| Vec::new()).collect();
    let mut failures = Vec::new();
    for _ in 0..rounds {
        for (weft, outcomes) in routers.iter().zip(&mut outcomes) {
            let outcome = measure(weft)?;
            let all = outcome.failures.iter().chain(&outcome.late);
            failures.extend(all.map(|failure| format!("{}: {failure}", weft.display())));
            outcomes.push(outcome);
        }
    }
    print!("{}", outcome::table(title, &outcomes));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
