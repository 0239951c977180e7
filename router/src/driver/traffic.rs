//! Traffic on each link since the last call. The mesh sends more probes on links that carry
//! traffic.

use std::future::pending;
use std::mem::take;
use std::time::Duration;

use datapath::Datapath;
use fastpath::LinkTotals;
use foldhash::HashMap;
use hostnet::nft::Counted;
use mesh::links::{Activity, LinkInput};
use wire::{Link, PeerId};

use super::NodeHandle;
use super::forwarder::Forwarder;
use super::link_use::LinkUse;
use crate::reconcile::{Ended, Findings, RARELY, Reconciler};

/// Passes without traffic after which the monitor waits for the next frame.
const IDLE_PASSES: u32 = 2;

/// Tells the node about the traffic, and ends the router if the data path has died.
pub(super) struct TrafficMonitor<F> {
    pub(super) forwarder: Forwarder,
    pub(super) node: NodeHandle,
    /// What the kernel has sent to a peer, and received from it.
    pub(super) by_kernel: F,
    pub(super) traffic: Traffic,
    pub(super) idle_passes: u32,
}

impl<F: Fn(PeerId) -> [Counted; 2] + Send + 'static> Reconciler for TrafficMonitor<F> {
    const NAME: &str = "the traffic monitor";

    fn interval(&self) -> Duration {
        match self.idle_passes < IDLE_PASSES {
            true => node::timing::traffic_report_interval(self.traffic.seen.len()),
            false => RARELY,
        }
    }

    async fn woken(&mut self) {
        let is_idle = self.idle_passes >= IDLE_PASSES;
        let frames = is_idle.then(|| self.forwarder.with(Datapath::await_frames));
        let Some(frames) = frames.flatten() else {
            return pending().await;
        };
        tokio::select! {
            () = frames.notified() => {}
            () = self.node.link_use.counted.notified() => {}
        }
        self.idle_passes = 0;
    }

    async fn run(&mut self) -> Findings {
        if self.forwarder.with(Datapath::stalled_for) == Some(Duration::MAX) {
            return Err(Ended::DataPath.into());
        }
        self.forwarder.with(|datapath| {
            datapath.visit_links(|link, totals| self.traffic.note(link, totals, &self.by_kernel))
        });
        let inputs = self.traffic.finish(&self.node.link_use);
        self.idle_passes = match inputs.is_empty() {
            true => self.idle_passes.saturating_add(1),
            false => 0,
        };
        for input in inputs {
            self.node.tell_links(input).await;
        }
        Ok(Vec::new())
    }
}

/// Previous totals of each link.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    seen: HashMap<PeerId, Seen>,
    activity: Vec<Activity>,
    heard: Vec<PeerId>,
    too_big: Vec<LinkInput>,
}

#[derive(Debug, Default)]
struct Seen {
    /// Frames sent and received, also by the kernel.
    all: [u64; 2],
    rx_frames: u64,
    too_big: u64,
    /// Whether the link was noted in this pass.
    is_noted: bool,
}

impl Traffic {
    /// Compares a link's totals with the previous ones, with what the kernel has forwarded itself.
    fn note(&mut self, link: &Link, now: LinkTotals, by_kernel: impl Fn(PeerId) -> [Counted; 2]) {
        let Some(id) = link.peer else {
            return;
        };
        let [sent, received] = by_kernel(id);
        let all = [
            now.addressed() + sent.packets,
            now.rx_frames + received.packets,
        ];
        let seen = Seen {
            all,
            rx_frames: now.rx_frames,
            too_big: now.too_big,
            is_noted: true,
        };
        // A new link counts from zero.
        let then = self.seen.insert(id, seen).unwrap_or_default();
        let [sent, received] = [0, 1].map(|way| all[way].saturating_sub(then.all[way]));
        if sent > 0 || received > 0 {
            self.activity.push(Activity { id, sent, received });
        }
        if now.rx_frames > then.rx_frames {
            self.heard.push(id);
        }
        if now.too_big > then.too_big {
            let encapsulation = link.encapsulation;
            self.too_big.push(LinkInput::TooBig { id, encapsulation });
        }
    }

    /// Ends a pass over all links, and returns what has happened since the last one.
    fn finish(&mut self, link_use: &LinkUse) -> Vec<LinkInput> {
        self.seen.retain(|_, seen| take(&mut seen.is_noted));
        let (mut activity, heard) = (take(&mut self.activity), take(&mut self.heard));
        for Activity { id, sent, .. } in &mut activity {
            *sent = link_use.subtract_checks(*id, *sent, self.seen.len());
        }
        if activity.iter().any(|link| link.sent > 0) {
            link_use.used.send_replace(());
        }
        let mut inputs = take(&mut self.too_big);
        inputs.extend((!activity.is_empty()).then_some(LinkInput::Activity(activity)));
        inputs.extend((!heard.is_empty()).then_some(LinkInput::Heard(heard)));
        inputs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_traffic_is_reported_and_floods_are_none() {
        let id = PeerId([1; 8]);
        let link = Link::vxlan(Some(id), ([192, 0, 2, 1], 6784).into(), 1450);
        let activity = |sent, received| LinkInput::Activity(vec![Activity { id, sent, received }]);
        let (mut traffic, mut totals) = (Traffic::default(), LinkTotals::default());
        let mut since = |totals, by_kernel: [u64; 2]| {
            let counted = by_kernel.map(|packets| Counted { packets, bytes: 0 });
            traffic.note(&link, totals, |_| counted);
            traffic.finish(&LinkUse::default())
        };
        totals.tx_frames = 5;
        assert_eq!(since(totals, [0, 0]), [activity(5, 0)]);
        (totals.tx_frames, totals.flooded) = (9, 4);
        assert_eq!(since(totals, [0, 0]), []);
        assert_eq!(since(totals, [3, 2]), [activity(3, 2)]);
        totals.rx_frames = 1;
        assert_eq!(
            since(totals, [3, 2]),
            [activity(0, 1), LinkInput::Heard(vec![id])]
        );
        totals.too_big = 2;
        let encapsulation = link.encapsulation;
        assert_eq!(
            since(totals, [3, 2]),
            [LinkInput::TooBig { id, encapsulation }]
        );
    }
}
