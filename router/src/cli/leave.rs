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
    let client = args.router.client();
    let is_admin = client
        .members()
        .is_ok_and(|all| all.is_admin && !all.others.is_empty());
    match client.leave() {
        Ok(left) => {
            println!(
                "left the network: {} addresses were given to other nodes, {} are kept",
                left.given, left.kept
            );
            println!("to rejoin, run weft connect ADDRESS");
            if is_admin {
                println!("this host was the admin: run weft admin NAME on each other host");
            }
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
