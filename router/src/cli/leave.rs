//! `weft leave`: takes this node out of the network.

use std::process::ExitCode;

use super::print_error;
use super::router::RouterArgs;

/// Flags of `weft leave`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    match args.router.client().leave() {
        Ok(left) => {
            println!(
                "left the network: {} addresses were given to other nodes, {} are kept",
                left.given, left.kept
            );
            println!("to rejoin, run weft connect ADDRESS");
            if left.kept > 0 {
                println!(
                    "to free the kept addresses, stop its router and run weft rmpeer --forget NAME \
                    on another node"
                );
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}
