//! `weft connect`: adds addresses of other nodes.

use std::process::ExitCode;

use control::ConnectRequest;

use super::print_error;
use super::router::RouterArgs;

/// Flags of `weft connect`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Addresses of other nodes; one address of one node is enough
    #[arg(required = true, value_name = "HOST[:PORT]")]
    addresses: Vec<String>,

    /// Forget all other addresses, including those of --peer; existing connections stay
    #[arg(long)]
    replace: bool,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    let request = ConnectRequest {
        targets: args.addresses.clone(),
        replace: args.replace,
    };
    match args.router.client().connect_peers(&request) {
        Ok(answer) => {
            println!("targets: {}", answer.targets.join(", "));
            println!("run weft status targets to see whether they answer");
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}
