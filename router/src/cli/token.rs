//! `weft token`: prints the token of this host's network.

use control::Network;

use super::setup::Setup;

/// Flags of `weft token`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The network, if this host has several
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME", default_value_t)]
    network: Network,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", Setup::read(&args.network, None)?.token()?);
    Ok(())
}
