//! The Kubernetes API server: which nodes exist, who starts the range, and who takes over the
//! addresses of a deleted node.
//!
//! Running routers do not depend on it. While it is down, links stay and pods are attached. Only a
//! node without pods waits for it when it starts. Routers notice its return within 30 s.
//!
//! The cluster's record is a ConfigMap, [`record_of`], in the router's own namespace:
//!
//! | key | value |
//! | --- | --- |
//! | `range` | the overlay's range |
//! | `ranges` | the same with the IPv6 range, for nodes without `--range` |
//! | `id` | ID of the range ([`ipam::RangeId`]) |
//! | `seeds` | the node that started the range; only for releases before node blocks |
//! | `node.NAME` | UID of the Node with that name whose router registered last |
//! | `admitted.NAME` | `yes` if no node has removed that one since it was last admitted, else `no`; `recalled` if another node has moved both keys here |
//! | `heir.UID` | name of the successor: the node that takes over the addresses of the node with this UID |
//! | `deleted.NAME` | time of the takeover, in seconds since 1970; the node's block is still reserved |
//! | `freed.NAME` | number of that node's block, which is being freed |
//! | `password` | `yes` if the cluster has a password |
//!
//! Most nodes have `node.NAME` and `admitted.NAME` in a Registration instead, so that a join does
//! not write the ConfigMap.

pub(crate) mod annotations;
pub(crate) mod api;
mod connection;
pub(crate) mod egress;
mod events;
mod hints;
mod own_pods;
pub(crate) mod proxy;
mod registration;
pub(crate) mod removals;
mod retry;
mod secret;
mod services;
pub(crate) mod slim_node;
mod watch;

use std::time::Duration;

pub use api::{ApiFailure, Cluster};
pub use events::Notice;
pub use hints::Hints;
pub use secret::{ClusterPassword, PasswordSearch};
pub use services::Services;
pub(crate) use watch::{Watched, watched};

/// Time limit for a request. A watch may be silent for longer.
const REQUEST: Duration = Duration::from_secs(10);

/// Name of the network's ConfigMap.
pub fn record_of(network: &control::Network) -> String {
    network.unit().replace('@', "-")
}
