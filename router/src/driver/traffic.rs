//! Traffic on each link since the last call. The mesh sends more probes on links that carry
//! traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use datapath::Datapath;
use fastpath::LinkTotals;
use hostnet::nft::Counted;
use mesh::links::Activity;
use wire::{Encapsulation, Link, PeerId};

use super::NodeHandle;
use super::forwarder::Forwarder;
use crate::reconcile::{Ended, Findings, Reconciler};

/// Tells the node about the traffic, and ends the router if the data path has died.
pub(super) struct TrafficMonitor<F> {
    pub(super) forwarder: Forwarder,
    pub(super) node: NodeHandle,
    /// What the kernel has sent to a peer, and received from it.
    pub(super) by_kernel: F,
    pub(super) traffic: Traffic,
}

impl<F: Fn(PeerId) -> [Counted; 2] + Send + 'static> Reconciler for TrafficMonitor<F> {
    const NAME: &str = "the traffic monitor";

    fn interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn run(&mut self) -> Findings {
        if self.forwarder.with(Datapath::stalled_for) == Some(Duration::MAX) {
            return Err(Ended::DataPath.into());
        }
        if let Some(totals) = self.forwarder.with(Datapath::links) {
            let (activity, too_big) = self.traffic.since(totals, &self.by_kernel);
            self.node.traffic(activity, too_big).await;
        }
        Ok(Vec::new())
    }
}

/// Previous totals of each link.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    seen: BTreeMap<PeerId, LinkTotals>,
}

impl Traffic {
    /// Compares with the previous totals, with what the kernel has forwarded itself. Returns the links with traffic, and those on which a
    /// datagram was refused as too long.
    pub(crate) fn since(
        &mut self,
        totals: Vec<(Link, LinkTotals)>,
        by_kernel: impl Fn(PeerId) -> [Counted; 2],
    ) -> (Vec<Activity>, Vec<(PeerId, Encapsulation)>) {
        let before = std::mem::take(&mut self.seen);
        let (mut activity, mut too_big) = (Vec::new(), Vec::new());
        for (link, mut now) in totals {
            let Some(id) = link.peer else {
                continue;
            };
            let [sent, received] = by_kernel(id);
            now.tx_frames += sent.packets;
            now.rx_frames += received.packets;
            self.seen.insert(id, now);
            let then = before.get(&id).copied().unwrap_or_default();
            // A new link counts from zero.
            let sent = now.addressed().saturating_sub(then.addressed());
            let received = now.rx_frames.saturating_sub(then.rx_frames);
            if sent > 0 || received > 0 {
                activity.push(Activity { id, sent, received });
            }
            if now.too_big > then.too_big {
                too_big.push((id, link.encapsulation));
            }
        }
        (activity, too_big)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_with_new_traffic_are_returned() {
        let id = PeerId([1; 8]);
        let link = |tx_frames, too_big| {
            let endpoint = ([192, 0, 2, 1], 6784).into();
            let totals = LinkTotals {
                tx_frames,
                too_big,
                ..LinkTotals::default()
            };
            vec![(Link::vxlan(Some(id), endpoint, 1450), totals)]
        };
        let sent = |sent| Activity {
            id,
            sent,
            received: 0,
        };
        let mut traffic = Traffic::default();
        let mut since = |totals, by_kernel: u64| {
            let counted = [by_kernel, 0].map(|packets| Counted { packets, bytes: 0 });
            traffic.since(totals, |_| counted)
        };
        assert_eq!(since(link(5, 0), 0), (vec![sent(5)], vec![]));
        assert_eq!(since(link(5, 0), 0), (vec![], vec![]));
        let refused = vec![(id, Encapsulation::Vxlan)];
        assert_eq!(since(link(9, 2), 0), (vec![sent(4)], refused));
        assert_eq!(since(link(9, 2), 3), (vec![sent(3)], vec![]));
        assert_eq!(since(vec![], 3), (vec![], vec![]));
        assert_eq!(since(link(3, 0), 0), (vec![sent(3)], vec![]));
    }
}
