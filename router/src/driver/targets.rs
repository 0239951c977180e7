//! Joining and leaving the network, and the addresses where the node looks for others.

pub mod file;
mod remembered;

use std::collections::BTreeSet;
use std::sync::Arc;

use control::{ApiError, ConnectRequest, ForgetRequest, Left};
use mesh::Target;
use node::{JoinRequest, Node, PeerReader};

use wire::Trouble;

use super::NodeHandle;
use crate::conditions::Conditions;
use crate::reconcile::{Findings, Reconciler, Source};
use crate::settings::Endpoint;
use crate::shared::Shared;
pub use remembered::Remembered;

/// What operators say about the network that the node is in.
#[derive(Debug)]
pub struct Targets {
    remembered: Shared<Remembered>,
    default_port: u16,
    node: NodeHandle,
    conditions: Conditions,
}

/// Saves what is known of other nodes.
pub(super) struct PeerRecord(pub(super) Arc<Targets>, pub(super) PeerReader);

impl Reconciler for PeerRecord {
    const NAME: &str = "the record of peers";
    const SOURCE: Source = Source::Network;

    /// A crash loses the members that are not stored yet.
    async fn woken(&mut self) {
        let Self(targets, changes) = self;
        targets.node.gather_peer_changes(changes).await;
    }

    async fn run(&mut self) -> Findings {
        let Self(targets, changes) = self;
        if targets.node.are_peers_due(changes, false).await {
            targets.remember_peers().await;
        }
        Ok(Vec::new())
    }
}

impl Targets {
    /// `default_port` is for targets without a port. `has_left` says whether the node is outside
    /// the network.
    pub fn new(
        remembered: Remembered,
        default_port: u16,
        node: NodeHandle,
        conditions: Conditions,
        has_left: bool,
    ) -> Self {
        let targets = Self {
            remembered: Shared::new(remembered),
            default_port,
            node,
            conditions,
        };
        if has_left {
            targets.raise_left();
        }
        targets
    }

    /// Adds targets, or replaces all existing ones. A node that has left the network rejoins it.
    ///
    /// # Errors
    /// A target is invalid, there are too many, or the disk fails.
    pub async fn connect(&self, request: ConnectRequest) -> Result<control::Targets, ApiError> {
        let (targets, replace) = (self.read(&request.targets)?, request.replace);
        tracing::info!(?targets, replace, "connecting to targets");
        let request = JoinRequest::Connect { targets, replace };
        let dialled = self.node.change_targets(request).await?;
        self.conditions.clear(Trouble::Left);
        Ok(dialled)
    }

    /// Removes targets.
    ///
    /// # Errors
    /// A target is invalid, or the disk fails.
    pub async fn forget(&self, request: ForgetRequest) -> Result<control::Targets, ApiError> {
        let targets = self.read(&request.targets)?;
        tracing::info!(?targets, "removing targets");
        self.node.change_targets(JoinRequest::Forget(targets)).await
    }

    /// Gives away the node's free addresses and takes it out of the network.
    ///
    /// # Errors
    /// The disk or the address pool fails. Then the node stays in the network.
    pub async fn leave(&self) -> Result<Left, ApiError> {
        let left = self.node.leave_network().await?;
        self.raise_left();
        Ok(left)
    }

    fn raise_left(&self) {
        let message = "this node has left the network: its pods reach only each other. \
                       `weft connect ADDRESS` brings it back";
        self.conditions.raise(Trouble::Left, message.to_owned());
    }

    /// Whether the node has left the network.
    pub async fn has_left(&self) -> bool {
        self.node.read(|node, _| node.targets().has_left()).await == Some(true)
    }

    /// Saves what is known of other nodes for the next start.
    pub async fn remember_peers(&self) {
        let Some(addresses) = self.node.peer_addresses().await else {
            return;
        };
        let read = |node: &Node, now| (node.mesh().known(now), node.mesh().target_peers());
        let Some((known, target_peers)) = self.node.read(read).await else {
            return;
        };
        let mut remembered = self.remembered.lock();
        remembered.keep(addresses, &known);
        remembered.keep_target_peers(&target_peers);
    }

    /// Parses targets from an operator.
    fn read(&self, texts: &[String]) -> Result<BTreeSet<Target>, ApiError> {
        let read = |text: &String| {
            let bad = |error: &dyn std::fmt::Display| {
                let text: String = text.chars().take(80).collect();
                ApiError::bad_request(format!("invalid address {text:?}: {error}"), "")
            };
            let endpoint = Endpoint::parse(text, self.default_port).map_err(|error| bad(&error))?;
            endpoint
                .to_string()
                .parse::<Target>()
                .map_err(|error| bad(&error))
        };
        texts.iter().map(read).collect()
    }
}
