//! The address pool as `weft status` shows it.

use control::{AllocationStatus, BlockedRange, ForeignAddress, IpamPeer, IpamStatus, OwnedRange};
use node::addresses::AddressView;

/// The status without its conditions.
pub(super) fn pool_status(view: AddressView) -> IpamStatus {
    let family = view.universe.family();
    let agent = view.agent;
    let allocations = view.allocations.into_iter();
    let blocks = view.blocks.iter();
    let blocks: Vec<String> = blocks
        .map(|block| block.range.net(family).to_string())
        .collect();
    IpamStatus {
        range: view.universe.net(),
        ipv6_network: None,
        ready: view.refusal.is_none(),
        reason: view.refusal,
        condition: view.refusal_notice.map(|kind| kind.name().to_owned()),
        block: blocks.first().cloned(),
        blocks,
        docker: None,
        owned: view
            .owned
            .iter()
            .map(|range| OwnedRange {
                range: range.text(family),
                size: count(range.size()),
            })
            .collect(),
        used: count(view.usage.used),
        // Held addresses are allocated too, if no other is left.
        free: count(view.usage.free.saturating_add(view.usage.cooling)),
        allocations: allocations
            .map(|held| AllocationStatus {
                container_id: held.key.container_id().to_owned(),
                ifname: held.key.ifname().to_owned(),
                address: held.address,
                mac: None,
            })
            .collect(),
        peers: agent
            .peers
            .into_iter()
            .map(|peer| IpamPeer {
                name: peer.name,
                owned: count(peer.owned),
                reserved: count(peer.reserved),
                free: peer.free,
                connected: peer.connected,
                gone: peer.gone,
            })
            .collect(),
        seeds: Vec::new(),
        unconfirmed: count(agent.unconfirmed.iter().map(ipam::Range::size).sum()),
        waiting: agent.waiting,
        blocked: agent
            .blocked
            .into_iter()
            .map(|(range, node)| BlockedRange {
                range: range.text(family),
                node,
            })
            .collect(),
        owned_elsewhere: agent
            .owned_elsewhere
            .into_iter()
            .map(|(at, holder)| ForeignAddress {
                address: family.address(at),
                holder,
            })
            .collect(),
        pending: view.waiting as u64,
        gossip_messages: view.counters.messages,
        gossip_bytes: view.counters.bytes,
        conditions: Vec::new(),
    }
}

/// Caps a count at 2^64 - 1, which IPv6 ranges exceed.
pub(super) fn count(number: u128) -> u64 {
    number.try_into().unwrap_or(u64::MAX)
}
