//! How a verb finds its router.

use std::path::PathBuf;
use std::time::Duration;

use control::{Client, Network};

use crate::settings::{self, Options};

/// Longer than the router's own time limit, so that its error arrives.
pub(super) const DEADLINE: Duration = Duration::from_secs(12);

/// The flags that select the router.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct RouterArgs {
    /// Path of the router's API socket [default: /run/weft/weft.sock]
    #[arg(long, env = "WEFT_SOCKET", value_name = "PATH")]
    socket: Option<PathBuf>,

    /// The router's network, if this host has several
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME", default_value_t)]
    pub(super) network: Network,
}

impl RouterArgs {
    /// A client for the router. [`DEADLINE`] applies to each request.
    pub(super) fn client(&self) -> Client {
        self.client_within(DEADLINE).patient()
    }

    /// A client with another time limit, which does not wait for the next router.
    pub(super) fn client_within(&self, deadline: Duration) -> Client {
        let (client, network) = (Client::new(self.socket(), deadline), &self.network);
        match self.is_unused() {
            true => client.if_absent(format!(
                "this host is not in the network {network} yet: start it with weft init{}, or add \
                 this host with weft join",
                network.flag()
            )),
            false => client,
        }
    }

    /// Whether no router of the network has run on this host, or it was uninstalled.
    fn is_unused(&self) -> bool {
        let settings = || settings::load(Options::of_network(&self.network), None, "node");
        self.socket.is_none()
            && !self.socket().exists()
            && settings().is_ok_and(|settings| !settings.state_dir.exists())
    }

    /// Whether the flags select nothing but the default network's router.
    pub(super) fn is_default(&self) -> bool {
        self.socket() == Network::default().socket()
    }

    /// The network that is named, or else the one in whose directory the socket is.
    pub(super) fn implied_network(&self) -> Network {
        let of_socket = || {
            let unit = self.socket.as_ref()?.parent()?.file_name()?.to_str()?;
            unit.strip_prefix("weft@")?.parse().ok()
        };
        let of_socket = of_socket().filter(|_| self.network.is_default());
        of_socket.unwrap_or_else(|| self.network.clone())
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| self.network.socket())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_implies_the_network_unless_one_is_named() {
        for (socket, network, implied) in [
            ("/run/weft@shop/weft.sock", "weft", "shop"),
            ("/var/run/weft@shop/weft.sock", "blog", "blog"),
            ("/run/weft/weft.sock", "weft", "weft"),
            ("weft.sock", "shop", "shop"),
        ] {
            let (socket, network) = (Some(socket.into()), network.parse().unwrap());
            let args = RouterArgs { socket, network };
            assert_eq!(args.implied_network().as_str(), implied);
        }
    }
}
