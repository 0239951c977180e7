//! Tells steady loss from a few lost probes.
//!
//! A link is degraded only from 20 % loss, because its own probes are too few to prove less. Both
//! directions and all links of a node together have enough. A link with traffic soon has enough by
//! itself ([`LinkReport::steady_loss`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::{LinkReport, Survey};

/// Fewest and most probes behind [`LinkReport::loss_percent`], as in `mesh::links::meter`.
const WINDOW: (u64, u64) = (8, 32);
/// Fewest lost probes that count as steady loss: more than two in each direction of a link.
const ENOUGH: u64 = 5;

/// The lost probes of a node's links.
#[derive(Debug, Clone, Copy, Default)]
struct Lost {
    /// Probes that the node has sent.
    own: u64,
    /// Probes that its peers have sent.
    peers: u64,
}

impl Lost {
    const fn total(self) -> u64 {
        self.own + self.peers
    }

    /// A probe is a round trip, so both ends notice a bad network. Mostly the peers notice a router
    /// that restarts or stalls. One lost probe in each direction of each link can be one hiccup.
    fn is_steady(self, links: u64) -> bool {
        let total = self.total();
        total >= ENOUGH && total > 2 * links && 4 * self.own.min(self.peers) >= total
    }
}

/// Estimates the number of lost probes. A new link has sent few, so one of them is up to 12 %.
fn lost_probes(link: &LinkReport, peers: usize) -> u64 {
    let interval = if link.sent > 0 {
        1
    } else {
        wire::probe::idle_interval(peers).as_secs()
    };
    let probes = (link.since_secs / interval).clamp(WINDOW.0, WINDOW.1);
    (u64::from(link.loss_percent.unwrap_or(0)) * probes).div_ceil(100)
}

impl Survey {
    /// The links that lose packets steadily, each with the report of its worse direction. The key
    /// has the names of both nodes in ascending order.
    pub fn lossy_links(&self) -> BTreeMap<(&str, &str), &LinkReport> {
        let mut links: BTreeMap<_, (Lost, &LinkReport)> = BTreeMap::new();
        for report in &self.reports {
            let count = report.links.len().max(self.reports.len() - 1);
            let open = report.links.iter().filter(|link| link.state.is_open());
            for link in open.filter(|link| link.loss() > Some(0)) {
                let (node, peer) = (&report.node[..], &link.peer[..]);
                let entry = links.entry((node.min(peer), node.max(peer)));
                let (lost, worse) = entry.or_insert((Lost::default(), link));
                match node < peer {
                    true => lost.own = lost_probes(link, count),
                    false => lost.peers = lost_probes(link, count),
                }
                let weight = |link: &LinkReport| (link.steady_loss.is_some(), link.loss());
                if weight(link) > weight(worse) {
                    *worse = link;
                }
            }
        }
        let peers = self.reports.len().saturating_sub(1) as u64;
        // The worst node goes first, so that its links do not count against its peers.
        let mut lossy = BTreeSet::new();
        loop {
            let mut nodes: BTreeMap<&str, Lost> = BTreeMap::new();
            for (&(one, other), (lost, _)) in &links {
                if lossy.contains(one) || lossy.contains(other) {
                    continue;
                }
                let ends = [(one, lost.own, lost.peers), (other, lost.peers, lost.own)];
                for (node, own, peers) in ends {
                    let sum = nodes.entry(node).or_default();
                    sum.own += own;
                    sum.peers += peers;
                }
            }
            let steady = nodes.into_iter().filter(|(_, lost)| lost.is_steady(peers));
            let Some((node, _)) = steady.max_by_key(|(_, lost)| lost.total()) else {
                break;
            };
            lossy.insert(node);
        }
        let links = links.into_iter().filter(|((one, other), (lost, worse))| {
            worse.steady_loss.is_some()
                || lost.is_steady(1)
                || lossy.contains(one)
                || lossy.contains(other)
        });
        links.map(|(pair, (_, link))| (pair, link)).collect()
    }
}
