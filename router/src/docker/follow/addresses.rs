//! Reserves Docker's addresses in the address pool. So all that protects a pod's address, on disk
//! and between nodes, protects them too.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use control::DOCKER_HOLDER;
use futures::future::try_join_all;
use ipam::{AllocationKey, NodeBlock, Range};
use ipnet::IpNet;
use node::addresses::AddressView;

use super::Follower;
use crate::docker::{half, hosts};
use crate::rules::DockerShare;

/// For this long after its return to other nodes, the router believes that its block was given
/// away. Any member can claim that, and must not cut off running containers.
const RETURNING: Duration = Duration::from_secs(60);
/// A router that has seen no other node for this long was away.
const AWAY: Duration = Duration::from_secs(30);
/// Time limit for reserving an address of an own block, which only waits for the disk.
const DEADLINE: Duration = Duration::from_secs(5);

/// The time in which this node has been connected to others. The wall clock also runs while a
/// machine is suspended.
#[derive(Debug)]
pub(super) struct Presence {
    /// The times of the first and of the last connection.
    stay: Option<(SystemTime, SystemTime)>,
    /// Whether the next stay is the node's first. Then its block is new, and whoever else uses it
    /// is the one that returns.
    is_new: bool,
}

impl Presence {
    pub(super) const fn new(is_new: bool) -> Self {
        Self { stay: None, is_new }
    }

    /// Notes a connection. Returns whether this node has just returned.
    fn has_returned(&mut self, now: SystemTime) -> bool {
        let is_within = |time, limit| now.duration_since(time).unwrap_or_default() < limit;
        let first = match self.stay.filter(|(_, last)| is_within(*last, AWAY)) {
            Some((first, _)) => first.min(now),
            None if std::mem::take(&mut self.is_new) => SystemTime::UNIX_EPOCH,
            None => now,
        };
        self.stay = Some((first, now));
        is_within(first, RETURNING)
    }
}

impl Follower {
    /// Reserves the addresses that Docker should have. Those that it has `now` stay reserved, and
    /// all others are released. `None` while this node waits for a block.
    pub(super) async fn reserve(&mut self, now: Option<IpNet>) -> anyhow::Result<Option<IpNet>> {
        let node = self.handles.node.clone();
        let view = node.pool_view().await?;
        if let Some(lost) = self.lost_block(&view, now) {
            tracing::warn!(block = %lost.range.text(view.universe.family()), "block was freed while this node was away: giving it up");
            self.handles.rules.set_docker(DockerShare::Lost).await;
            node.freed_up_to(Some(lost.number)).await;
            return Ok(None);
        }
        let range = self.handles.settings.ranges.ring();
        let blocks = view
            .blocks
            .iter()
            .map(|block| block.range.net(view.universe.family()));
        let blocks: Vec<_> = blocks.collect();
        if blocks.is_empty() && view.refusal.is_none() {
            bail!(
                "this node has no block of addresses (weft status ipam): use a larger --range, or set --docker off"
            );
        }
        if blocks.is_empty() || view.universe.net() != range {
            return Ok(None);
        }
        let (own, others): (Vec<_>, Vec<_>) = view
            .allocations
            .iter()
            .partition(|held| held.key.container_id() == DOCKER_HOLDER);
        let of_pods: Vec<_> = others.iter().map(|held| held.address.addr()).collect();
        let Some(wanted) = half(&blocks, &of_pods, now) else {
            bail!(
                "other containers have addresses in the upper half of each block of this node: end some (weft ps), or set --docker off"
            );
        };
        let missing = hosts(wanted, range)
            .filter(|address| own.iter().all(|held| held.address.addr() != *address));
        let reserve = missing.map(async |address| {
            let key = AllocationKey::new(DOCKER_HOLDER, address.to_string())?;
            anyhow::Ok(node.allocate(key, None, Some(address), DEADLINE).await?)
        });
        try_join_all(reserve)
            .await
            .context("cannot reserve its addresses")?;
        let is_needed = |address| {
            [Some(wanted), now]
                .iter()
                .flatten()
                .any(|half| half.contains(&address))
        };
        let surplus = own.iter().filter(|held| !is_needed(held.address.addr()));
        try_join_all(surplus.map(|held| node.release(held.key.clone()))).await?;
        Ok(Some(wanted))
    }

    /// Releases all of Docker's addresses.
    pub(super) async fn release(&self) -> anyhow::Result<()> {
        let node = &self.handles.node;
        let keys = node
            .pool_view()
            .await?
            .allocations
            .into_iter()
            .map(|held| held.key);
        let keys = keys.filter(|key| key.container_id() == DOCKER_HOLDER);
        try_join_all(keys.map(|key| node.release(key))).await?;
        Ok(())
    }

    /// The block with Docker's addresses, if `weft rmpeer --forget` has freed it and other nodes use
    /// it now.
    fn lost_block(&mut self, view: &AddressView, addresses: Option<IpNet>) -> Option<NodeBlock> {
        let mut peers = view.agent.peers.iter();
        let is_connected =
            peers.any(|peer| peer.connected && peer.name != self.handles.settings.name);
        let is_returning = is_connected && self.presence.has_returned(SystemTime::now());
        let addresses = Range::of(addresses.filter(|own| view.universe.net().contains(own))?);
        let block = view
            .blocks
            .iter()
            .find(|block| block.range.covers(&addresses))?;
        // A node that holds the whole block, or Docker's half, has returned itself.
        let is_of_pods = |held: &Range| !held.covers(&addresses);
        let mut held = view.agent.blocked.iter().map(|(held, _)| held);
        let is_used = held.any(|held| held.overlap(&addresses).is_some() && is_of_pods(held));
        (is_returning && (is_used || view.agent.taken.contains(block))).then_some(*block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_has_not_returned() {
        let mut presence = Presence::new(true);
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let seen = [1000, 1010, 2000].map(|seconds| presence.has_returned(at(seconds)));
        assert_eq!(seen, [false, false, true]);
    }

    #[test]
    fn each_absence_is_followed_by_a_minute_of_return() {
        let mut presence = Presence::new(false);
        let mut at =
            |seconds| presence.has_returned(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        for start in [1000, 2000] {
            let seen = [0, 25, 50, 75, 100].map(|seconds| at(start + seconds));
            assert_eq!(seen, [true, true, true, false, false]);
        }
    }
}
