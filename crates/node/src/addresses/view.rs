//! The address pool as others see it.

use std::collections::{BTreeSet, HashMap};

use foldhash::fast::FixedState;
use ipam::{
    AgentView, AllocateError, Allocation, NodeBlock, Notice, Range, RangeId, Universe, Usage,
};
use wire::{PeerName, Trouble};

use super::Addresses;

/// The pool at a moment when everything in it was on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressView {
    /// The range of addresses.
    pub universe: Universe,
    /// Why no address can be allocated, with the remedy.
    pub refusal: Option<String>,
    /// The notice that says the same, if there is one.
    pub refusal_notice: Option<Trouble>,
    /// This node's blocks, oldest first.
    pub blocks: Vec<NodeBlock>,
    /// The ranges that this node owns.
    pub owned: Vec<Range>,
    /// Numbers of addresses.
    pub usage: Usage,
    /// The addresses in use on this node.
    pub allocations: Vec<Allocation>,
    /// The agent's view.
    pub agent: AgentView,
    /// Number of requests that wait for an address.
    pub waiting: usize,
    /// The range that this node is in, if any.
    pub range: Option<RangeId>,
    /// Reachable nodes without a range.
    pub without_range: BTreeSet<PeerName>,
    /// The number of each node's latest block.
    pub block_numbers: HashMap<PeerName, u32, FixedState>,
    /// Whether this node may not use its blocks before
    /// [`Request::FreedUpTo`](super::Request::FreedUpTo).
    pub awaits_record: bool,
    /// Messages to other nodes since the start.
    pub counters: GossipCounters,
}

/// Messages to other nodes since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipCounters {
    /// Number of messages.
    pub messages: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// Messages of other nodes that were dropped because the disk was busy for too long.
    pub dropped: u64,
}

impl Addresses {
    /// What operators have to know.
    pub fn notices(&self) -> Vec<Notice> {
        let mut notices = self.agent.notices();
        let unable = [
            (Trouble::IpamForeign, &self.foreign),
            (Trouble::IpamDisk, &self.failure),
        ];
        notices.extend(unable.into_iter().filter_map(|(kind, error)| {
            let message = error.as_ref()?.with_remedy();
            Some(Notice { kind, message })
        }));
        notices
    }

    /// Counts since the start.
    pub fn counters(&self) -> GossipCounters {
        GossipCounters {
            dropped: self.inbox.dropped(),
            ..self.counters
        }
    }

    /// The pool as it is now. It may be ahead of the disk.
    pub fn view(&self) -> AddressView {
        let mut allocations = self.agent.allocations();
        for held in &mut allocations {
            held.address = self.on_link(held.address);
        }
        AddressView {
            allocations,
            agent: self.agent.view(),
            block_numbers: self.agent.block_numbers(),
            ..self.summary()
        }
    }

    /// Like [`view`](Self::view), without the allocations and the lists of all nodes.
    pub fn summary(&self) -> AddressView {
        let agent = &self.agent;
        let unable = self.foreign.clone().or_else(|| self.failure.clone());
        let available = match self.proposed {
            Some(_) => Err(self.no_range()),
            None => agent.available(),
        };
        let refusal_notice = match available {
            _ if self.foreign.is_some() => Some(Trouble::IpamForeign),
            _ if self.failure.is_some() => Some(Trouble::IpamDisk),
            Err(AllocateError::OtherRange { .. }) => Some(Trouble::IpamRange),
            Err(AllocateError::Unconfirmed { .. }) => Some(Trouble::IpamUnconfirmed),
            _ => None,
        };
        let refusal = unable.or_else(|| available.err().map(|error| self.explained(error)));
        AddressView {
            universe: agent.ring().universe(),
            refusal: refusal.map(|error| error.with_remedy()),
            refusal_notice,
            blocks: agent.blocks().to_vec(),
            owned: agent.plan().owned_by(agent.me()).iter().collect(),
            usage: agent.allocator().usage(),
            allocations: Vec::new(),
            agent: agent.own_view(),
            waiting: self.waiting.len(),
            range: agent.range(),
            without_range: agent.without_range().cloned().collect(),
            block_numbers: HashMap::default(),
            awaits_record: self.config.awaits_record,
            counters: self.counters(),
        }
    }
}
