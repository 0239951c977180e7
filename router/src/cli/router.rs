//! How a verb finds its router.

use std::path::PathBuf;
use std::time::Duration;

use control::{Client, Network};

/// Longer than the router's own time limit, so that its error arrives.
pub(super) const DEADLINE: Duration = Duration::from_secs(12);

/// The flags that select the router.
#[derive(Debug, clap::Args)]
pub(super) struct RouterArgs {
    /// Path of the router's API socket [default: /run/weft/weft.sock]
    #[arg(long, env = "WEFT_SOCKET", value_name = "PATH")]
    socket: Option<PathBuf>,

    /// The router's network, if this host has several
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME", default_value_t)]
    network: Network,
}

impl RouterArgs {
    /// A client for the router. [`DEADLINE`] applies to each request.
    pub(super) fn client(&self) -> Client {
        Client::new(self.socket(), DEADLINE)
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| self.network.socket())
    }
}
