//! Why a node refuses a request.

use std::fmt::Display;
use std::sync::Arc;

use ipam::{AllocateError, RemoveError, Universe, UniverseError};
use wire::PeerName;

use crate::targets::MOST;

/// Why a request was refused. Nothing has changed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RequestError {
    /// The allocator has no suitable address.
    #[error(transparent)]
    Allocate(#[from] AllocateError),
    /// There is no range, and only other nodes may start one.
    #[error("no address range yet: --ipam-init seed={seeds} does not name this node, {me}")]
    NotSeed {
        /// This node's name.
        me: PeerName,
        /// The names in the setting.
        seeds: String,
    },
    /// The range in the settings is invalid.
    #[error(transparent)]
    Range(#[from] UniverseError),
    /// The state is for another range, which containers of this node still use.
    #[error(
        "--range is {wanted}, but this node has {used} addresses of {stored} in use: not \
        allocating new addresses"
    )]
    OtherRange {
        /// The range of the stored addresses.
        stored: Universe,
        /// The range in the settings.
        wanted: Universe,
        /// Addresses in use.
        used: usize,
    },
    /// The state is for another node, whose containers still use its addresses.
    #[error(
        "the state directory belongs to node {stored} and has {used} addresses in use: not \
        allocating new addresses"
    )]
    OtherNode {
        /// The name of that node.
        stored: PeerName,
        /// Addresses in use.
        used: usize,
    },
    /// Another node has this one's name and addresses.
    #[error("{0}")]
    NameInUse(String),
    /// A node cannot be removed.
    #[error(transparent)]
    Remove(#[from] RemoveError),
    /// The state could not be read or written.
    #[error("cannot write the address store: {0}")]
    Disk(Arc<str>),
    /// There would be too many targets.
    #[error("{count} targets exceed the limit of {MOST}")]
    TooManyTargets {
        /// Number of targets after the change.
        count: usize,
    },
    /// The targets could not be written.
    #[error("cannot write the targets: {0}")]
    Targets(Arc<str>),
    /// The state on disk contradicts itself.
    #[error("the address store is damaged ({0})")]
    Damaged(Arc<str>),
}

impl RequestError {
    pub(crate) fn damaged(detail: impl Display) -> Self {
        Self::Damaged(detail.to_string().into())
    }

    /// The message and the remedy.
    pub fn with_remedy(&self) -> String {
        match self.remedy() {
            remedy if remedy.is_empty() => self.to_string(),
            remedy => format!("{self}: {remedy}"),
        }
    }

    /// What the user can do about it; empty if the message says it.
    pub fn remedy(&self) -> String {
        match self {
            Self::Allocate(error) => error.remedy(),
            Self::NotSeed { .. } => "start a node that it names and connect to it (weft connect \
                HOST), or correct --ipam-init"
                .to_owned(),
            Self::OtherRange { stored, .. } => format!(
                "restart the router with --range {stored}, or move all containers off this node"
            ),
            Self::OtherNode { stored, .. } => {
                format!(
                    "restart the router with --name {stored}, or move all containers off this node"
                )
            }
            Self::Damaged(_) => {
                "it has the addresses in use on this node: restore a copy, or stop \
                                 this node's containers, move the file away and restart the router"
                    .to_owned()
            }
            Self::TooManyTargets { .. } => {
                "one address of one node is enough: pass only a few".to_owned()
            }
            Self::Targets(_) => "make the file writable; nothing has changed".to_owned(),
            Self::Range(_) | Self::Disk(_) | Self::Remove(_) | Self::NameInUse(_) => String::new(),
        }
    }
}
