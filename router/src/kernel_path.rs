//! The kernel path: packets between pods of two nodes that the kernel forwards without the router.
//!
//! Each node has a block of addresses. If this node has a route to a peer's block, and the packet
//! rules select the block, the kernel routes what pods send there. Everything else stays with the
//! router, and so does each packet whose route is missing.
//!
//! ```text
//! pod ── bridge ─┬─ TAP ── router ── UDP ────▶ peer   broadcast, encrypted and relayed links
//!                └─ routes ─┬─ via the peer ─▶ peer   same subnet
//!                           └─ VXLAN device ─▶ peer   any other
//! ```
//!
//! Each family of the pods has paths of its own.
//!
//! Pure: [`Paths`] decides which routes there are. `daemon::kernel_path` does the I/O, with the
//! node's endpoint (`connectivity`) for the probes and [`routes`] for the kernel.

mod device;
pub mod offer;
pub mod paths;
mod peer;
pub mod routes;

use std::collections::BTreeMap;
use std::net::IpAddr;

use hostnet::nft::Counted;
use wire::PeerId;

pub use offer::Offer;
pub use paths::{Paths, Table, View};

/// A ping that arrived at this node's endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ping {
    /// The sender's address.
    pub from: IpAddr,
    /// Whether it answers a ping of this node, whose data it repeats.
    pub is_answer: bool,
    /// The data.
    pub offer: Offer,
}

/// The state of all paths, for status, metrics and links.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The path to each peer.
    pub views: BTreeMap<PeerId, View>,
    /// The paths of IPv6, if pods have both families. `views` are those of IPv4 then.
    pub ipv6_views: BTreeMap<PeerId, View>,
    /// What the kernel has sent to the pods of each peer, and received from them.
    pub carried: BTreeMap<PeerId, [Counted; 2]>,
}
