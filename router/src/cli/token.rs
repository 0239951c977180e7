//! `weft token`: prints the token of this host's network, or replaces it.

use std::time::Duration;

use anyhow::Context as _;
use control::{Client, Network};

use super::router::DEADLINE;
use super::setup::Setup;
use super::{print_error, remove};

/// Flags of `weft token`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Revoke all existing tokens, and print a new one. The hosts in weft status stay
    #[arg(long)]
    rotate: bool,

    /// Let the token expire after this time, such as 1h [default: never]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    ttl: Option<Duration>,

    /// The network, if this host has several
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME", default_value_t)]
    network: Network,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let parsed = humantime::parse_duration(text).ok();
    let parsed = parsed.filter(|time| time.as_secs() > 0);
    parsed.ok_or_else(|| "must be a time of at least 1s, such as 30m, 1h or 7d".to_owned())
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let setup = Setup::read(&args.network, None)?;
    if args.rotate {
        let members = remove::sign(&setup.client().patient(), &args.network, Vec::new())?;
        // Standard output has only the token.
        remove::report(&members, &args.network.flag(), print_error);
    }
    println!("{}", setup.token(args.ttl)?);
    if args.rotate && args.network.is_default() {
        // A former token has the password.
        for network in remove::additional_networks() {
            let client = Client::new(network.socket(), DEADLINE).patient();
            let closed = client.members().map_err(Into::into);
            let closed = closed.and_then(|all| remove::close(&client, &network, &all, print_error));
            closed
                .with_context(|| format!("former tokens may still open the network {network}"))?;
        }
    }
    Ok(())
}
