//! `weft forget`: removes addresses that `weft connect` or the settings added.

use std::process::ExitCode;

use control::ForgetRequest;

use super::print_error;
use super::router::RouterArgs;

/// Flags of `weft forget`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Addresses as in weft status targets; the nodes at these addresses stay in the network
    #[arg(required = true, value_name = "HOST[:PORT]")]
    addresses: Vec<String>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    let request = ForgetRequest {
        targets: args.addresses.clone(),
    };
    match args.router.client().forget_peers(&request) {
        Ok(answer) => {
            for target in &answer.unknown {
                print_error(format_args!("{target} is not a target"));
            }
            match answer.targets.as_slice() {
                [] => println!("no targets left; nodes that know this one can still connect to it"),
                targets => println!("targets: {}", targets.join(", ")),
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}
