//! Repeats the pods' gratuitous ARP and neighbour advertisements for peers that may have missed them.
//!
//! An address can return with another MAC address. The kernel announces that once, and a client that
//! misses it sends to the former one for up to 53 s.
//!
//! A pod's announcement reaches every node. With encryption, that takes a handshake with each idle
//! peer.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use datapath::Datapath;
use hostnet::errors::ResultExt as _;
use hostnet::{Netlink, NetlinkError};
use node::timing::TICK_INTERVAL;
use wire::{Mac, PeerId, arp, ndp};

use super::{Endpoints, found};
use crate::reconcile::{Findings, Reconciler, Source};
use crate::rules::PodInterface;
use schedule::Schedule;

/// Sends the announcements that are due.
#[derive(Debug)]
pub(super) struct Announcer {
    endpoints: Arc<Endpoints>,
    schedule: Schedule,
    /// The node's revision at the last run.
    revision: u64,
    started: Instant,
}

impl Announcer {
    pub(super) fn new(endpoints: Arc<Endpoints>) -> Self {
        let schedule = Schedule::new(interfaces(&endpoints).into_keys());
        Self {
            endpoints,
            schedule,
            revision: 0,
            started: Instant::now(),
        }
    }

    /// Tells the schedule which links have changed.
    async fn follow_links(&mut self, now: Duration) {
        let known = self.revision;
        let read = self.endpoints.node.read(move |node, _| {
            let (revisions, links) = (node.revisions(), node.links().peers());
            let changed = revisions.since(known);
            let is_complete = changed.is_none();
            let ids = changed.unwrap_or_else(|| links.keys().copied().collect());
            let (up, down): (BTreeSet<_>, BTreeSet<_>) =
                ids.iter().partition(|id| links.contains_key(id));
            (revisions.latest(), up, (!is_complete).then_some(down))
        });
        if let Some((revision, up, down)) = read.await {
            self.revision = revision;
            self.schedule.links_changed(up, down.as_ref(), now);
        }
    }
}

impl Reconciler for Announcer {
    const NAME: &str = "the announcement of pods' addresses";
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.schedule.is_idle(self.started.elapsed())
    }

    fn interval(&self) -> Duration {
        TICK_INTERVAL
    }

    async fn run(&mut self) -> Findings {
        let now = self.started.elapsed();
        self.follow_links(now).await;
        let interfaces = interfaces(&self.endpoints);
        let due = self
            .schedule
            .tick(&interfaces.keys().copied().collect(), now);
        let prober = self.endpoints.gateway.forwarder.with(Datapath::prober);
        let Some(prober) = prober.filter(|_| !due.is_empty()) else {
            return Ok(Vec::new());
        };
        let announce = move || -> Findings {
            let mut netlink = Netlink::open()?;
            for (mac, peers) in due {
                let send = |to: &PeerId, frame: &[u8]| {
                    prober
                        .send_on_link(*to, frame)
                        .ignore("the link reports its faults")
                };
                let frames = frames(&mut netlink, &interfaces[&mac]);
                for frame in frames
                    .or_warn("cannot read a pod's interface")
                    .unwrap_or_default()
                {
                    peers.iter().for_each(|to| send(to, &frame));
                }
            }
            Ok(Vec::new())
        };
        tokio::task::spawn_blocking(announce).await?
    }
}

fn interfaces(endpoints: &Endpoints) -> BTreeMap<Mac, PodInterface> {
    let attachments = endpoints.attachments.lock();
    let pods = attachments
        .iter()
        .filter(|(of, _)| !control::is_of_router(&of.container_id));
    let interfaces = pods.filter_map(|(of, entry)| entry.interface(of));
    // A container of Docker has no port while it starts.
    let interfaces = interfaces.filter(|pod| !pod.veth.is_empty());
    interfaces.map(|pod| (pod.mac, pod)).collect()
}

/// Announces only addresses that the pod was given and still has. These frames pass no spoof guard.
fn frames(netlink: &mut Netlink, pod: &PodInterface) -> Result<Vec<Vec<u8>>, NetlinkError> {
    let Some(port) = netlink.link(&pod.veth)? else {
        return Ok(Vec::new());
    };
    let inner = found::read(netlink, &port)?.filter(|(inner, _)| inner.up && inner.mac == pod.mac);
    let addresses = inner.into_iter().flat_map(|(_, addresses)| addresses);
    let given = addresses
        .map(|net| net.addr())
        .filter(|ip| pod.addresses.contains(ip));
    let frames = given.map(|address| match address {
        IpAddr::V4(address) => arp::announcement(pod.mac, address).to_vec(),
        IpAddr::V6(address) => ndp::unsolicited_na(pod.mac, address).to_vec(),
    });
    Ok(frames.collect())
}
