//! Inputs that wait until the disk is idle.
//!
//! Of each fact only the last value is kept, so the inbox is bounded by the number of nodes.
//! Messages of other nodes have a limit, because their senders repeat them.

use std::collections::{BTreeMap, BTreeSet};

use ipam::NodeBlock;
use wire::{PeerId, PeerName};

use super::{Request, Ticket};

/// Messages that wait. Further ones are dropped and counted.
const GOSSIP: usize = 256;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// Nodes that became reachable, with their ID, or unreachable.
    pub(super) peers: BTreeMap<PeerName, Option<PeerId>>,
    /// Nodes with a new control connection.
    pub(super) neighbours: BTreeSet<PeerName>,
    pub(super) blocks: BTreeMap<PeerName, Vec<NodeBlock>>,
    pub(super) gossip: Vec<(PeerName, PeerId, Vec<u8>)>,
    pub(super) requests: Vec<(Ticket, Request)>,
    dropped: u64,
}

impl Inbox {
    pub(super) fn peer(&mut self, name: PeerName, id: Option<PeerId>) {
        self.peers.insert(name, id);
    }

    pub(super) fn neighbour(&mut self, name: PeerName) {
        self.neighbours.insert(name);
    }

    pub(super) fn blocks(&mut self, name: PeerName, blocks: Vec<NodeBlock>) {
        self.blocks.insert(name, blocks);
    }

    pub(super) fn gossip(&mut self, from: PeerName, id: PeerId, payload: Vec<u8>) {
        match self.gossip.len() < GOSSIP {
            true => self.gossip.push((from, id, payload)),
            false => self.dropped += 1,
        }
    }

    pub(super) fn request(&mut self, ticket: Ticket, request: Request) {
        self.requests.push((ticket, request));
    }

    pub(super) fn cancel(&mut self, ticket: Ticket) {
        self.requests.retain(|(waiting, _)| *waiting != ticket);
    }

    /// Takes everything that waits.
    pub(super) fn take(&mut self) -> Self {
        let dropped = self.dropped;
        std::mem::replace(
            self,
            Self {
                dropped,
                ..Self::default()
            },
        )
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.blocks.is_empty() && !self.is_urgent()
    }

    /// Whether a caller or another node may be waiting.
    pub(super) fn is_urgent(&self) -> bool {
        !(self.neighbours.is_empty() && self.gossip.is_empty() && self.requests.is_empty())
    }

    /// Whether a request waits that changes something.
    pub(super) fn has_writes(&self) -> bool {
        self.requests.iter().any(|(_, request)| !request.is_read())
    }

    /// Messages dropped since the start.
    pub(super) const fn dropped(&self) -> u64 {
        self.dropped
    }
}
