//! A single node: `weft run` in its own network namespace.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hostnet::netns::NetNs;
use lab::router::{Launch, Router, SOCKET};
use tempfile::TempDir;

use crate::pods;

/// Fixed, so that both plugins use the same MTU. It fits an underlay of 1500.
pub(crate) const MTU: u16 = 1450;

/// The running node. Stops the router and removes everything when dropped.
#[derive(Debug)]
pub(crate) struct Node {
    netns: NetNs,
    name: String,
    directory: TempDir,
    router: Option<Router>,
}

impl Node {
    /// Starts the router with this `--range`, and waits until it can allocate addresses.
    pub(crate) fn start(weft: &Path, range: &str) -> anyhow::Result<Self> {
        let directory =
            TempDir::with_prefix(pods::name("node-")).context("cannot make a directory")?;
        let name = pods::name(&format!("node-{range}").replace(['.', '/'], "-"));
        let netns = NetNs::create(&name)?;
        let mut node = Self {
            netns,
            name,
            directory,
            router: None,
        };
        let args = [
            "--name=bench",
            "--ipam-init=seed=bench",
            "--metrics-address=off",
            &format!("--mtu={MTU}"),
            &format!("--range={range}"),
        ];
        let launch = Launch::new(weft, node.directory(), &args);
        node.router = Some(launch.start(&node.netns, |status| status.ipam.ready)?);
        Ok(node)
    }

    /// The router's namespace.
    pub(crate) fn netns(&self) -> &NetNs {
        &self.netns
    }

    /// A directory that is removed with the node.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The router's API socket.
    pub(crate) fn socket(&self) -> PathBuf {
        self.directory().join(SOCKET)
    }

    /// The router's PID.
    pub(crate) fn router(&self) -> Option<u32> {
        self.router.as_ref().map(|router| router.child.id())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.router.take());
        if let Err(error) = NetNs::remove(&self.name) {
            eprintln!("weft-bench: {error}");
        }
    }
}
