//! Addresses of pods that exist although the state on disk does not know them, because its
//! directory was lost or replaced with an old copy.

use std::collections::BTreeSet;
use std::time::Duration;

use ipam::AllocationKey;

use super::Addresses;

impl Addresses {
    pub(super) fn adopt_live(&mut self, now: Duration) {
        if self.foreign.is_some() {
            return;
        }
        let live = std::mem::take(&mut self.config.live);
        let keys: BTreeSet<&AllocationKey> = live.iter().map(|(key, _)| key).collect();
        let recorded = self.agent.allocations().into_iter();
        let recorded: BTreeSet<_> = recorded.map(|allocation| allocation.key).collect();
        // A pod can add addresses to its interface. The bridge's are weft's own.
        let is_known = |key: &AllocationKey| recorded.contains(key) && !key.is_of_router();
        for (key, address) in live.iter().filter(|(key, _)| !is_known(key)) {
            let user = self.agent.user_of(address.addr());
            match user.filter(|user| user != key) {
                Some(other) if keys.contains(&other) => {
                    tracing::error!(%address, first = %key, second = %other, "two pods have the same address");
                    continue;
                }
                // The record is older than the pod.
                Some(other) => drop(self.agent.release(&other, now)),
                None => {}
            }
            if self.agent.adopt(key, address.addr()) {
                tracing::warn!(%address, pod = %key, "adopted the address of an unrecorded pod");
            }
        }
    }
}
