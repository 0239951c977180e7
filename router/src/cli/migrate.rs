//! `weft migrate`: the logic of `kubectl weft migrate`.

mod finish;
mod node;
mod session;

use std::io;

use anyhow::{Context as _, ensure};

use super::router::RouterArgs;
use crate::migration::plan;
use session::Session;

/// Flags of `weft migrate`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    step: Step,
    #[command(flatten)]
    router: RouterArgs,
    /// Standard input and output lead to kubectl-weft
    #[arg(long, hide = true)]
    from_kubectl: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Step {
    /// Show the old network, weft's range, what will differ, and the commands. Changes nothing
    Plan(plan::Options),
    /// Give a node's new pods to weft, and evict its other pods
    Node(node::Args),
    /// Remove the old network from all nodes, after its pods and its DaemonSet have gone
    Finish,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(
        args.from_kubectl,
        "this command needs your permissions in the cluster: run kubectl weft migrate"
    );
    match &args.step {
        Step::Plan(options) => {
            let objects = plan::Objects::read(io::stdin().lock())
                .context("cannot read the cluster's objects")?;
            let plan = plan::Plan::new(&objects, options)?;
            print!("{plan}");
            ensure!(
                plan.is_possible(),
                "this cluster cannot move as it is: see \"Obstacles\""
            );
            Ok(())
        }
        Step::Node(flags) => node::run(&Session::open(&args.router)?, flags),
        Step::Finish => finish::run(&Session::open(&args.router)?),
    }
}
