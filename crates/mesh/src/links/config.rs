//! Configuration of the links.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerId;

use crate::slowdown::Slowdown;

/// Configuration of [`Links`](super::Links).
#[derive(Debug, Clone)]
pub struct LinkConfig {
    /// This node's identity.
    pub me: PeerId,
    /// This node's run ID, as in [`Hello::run`](crate::Hello::run).
    pub run: u64,
    /// UDP port for sleeve. If peers observe another one, there is a NAT.
    pub sleeve_port: u16,
    /// This node's addresses, if known. If peers observe another one, there is a NAT.
    pub addresses: Vec<IpAddr>,
    /// MTU of the underlay interface, in bytes.
    pub underlay_mtu: u16,
    /// Largest inner IP packet that pods send, in bytes.
    pub mtu: u16,
    /// Whether frames are encrypted. Then only sleeve is used, with more overhead.
    pub sealed: bool,
    /// Whether sleeve can encrypt for peers that require it although this node does not.
    pub seals_on_demand: bool,
    /// Trusted subnets of the underlay. Frames to and from a peer in one of them are unencrypted
    /// VXLAN, if the peer trusts this node's address too.
    pub trusted: Vec<IpNet>,
    /// Addresses of this node's tunnels, such as a VPN, with their prefixes.
    pub tunnels: Vec<IpNet>,
    /// Whether unencrypted frames may move from a tunnel or private address to a public one.
    pub public_failover: bool,
    /// Where the last router has reached each peer.
    pub last_addresses: BTreeMap<PeerId, IpAddr>,
    /// Seed for jitter and nonces.
    pub seed: u64,
    /// Table sizes.
    pub limits: LinkLimits,
    /// Intervals and rates.
    pub timing: LinkTiming,
}

/// Table sizes. Each field says what happens when its table is full.
#[derive(Debug, Clone)]
pub struct LinkLimits {
    /// Peers; further ones are ignored and counted.
    pub peers: usize,
    /// Addresses tried per peer and encapsulation. The one that has not answered for longest is
    /// evicted.
    pub addresses: usize,
    /// Probe requests answered per second for all peers. Excess requests are dropped and counted.
    pub answers: u32,
    /// Probe requests answered per second for one peer.
    pub answers_per_peer: u32,
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self {
            peers: crate::MAX_PEERS,
            addresses: 8,
            // What a thousand peers send while they doubt both paths. With less, the limit itself
            // would keep them in doubt.
            answers: 20_000,
            // Enough for a path MTU search while all paths are probed.
            answers_per_peer: 100,
        }
    }
}

/// Intervals and rates of probing.
#[derive(Debug, Clone)]
pub struct LinkTiming {
    /// Interval between probes on a link with traffic.
    pub busy: Duration,
    /// Shortest interval between probes on an idle link. It grows with the number of nodes.
    pub idle: Duration,
    /// Interval between probes that keep a NAT mapping alive: below the 30 s that some NATs use,
    /// although RFC 4787 §4.3 requires two minutes.
    pub keep_alive: Duration,
    /// Shortest interval between probes on a path that is down.
    pub retry: Duration,
    /// Wait for an answer while the round trip is unknown (RFC 6298 §2.1).
    pub answer: Duration,
    /// Shortest wait for an answer, because a busy machine schedules slowly.
    pub answer_min: Duration,
    /// Shortest silence after which a path is down.
    pub dead: Duration,
    /// Interval between probes to an address that the peer prefers, while the link has traffic.
    pub prefer: Duration,
    /// How long a relay that failed is avoided for the same peer.
    pub shun: Duration,
    /// Uptime after which earlier failures of a path are forgotten.
    pub settled: Duration,
    /// Probes per second on all idle links together, and to all absent peers together.
    pub idle_rate: u32,
    /// Probes per second on all links with traffic together.
    pub busy_rate: u32,
    /// Probes per second on new and failing paths, and unanswered ones on paths under repair.
    /// Each of the three has this rate.
    pub urgent_rate: u32,
    /// The node's own delay, which the times here already contain.
    pub slowdown: Slowdown,
}

impl Default for LinkTiming {
    fn default() -> Self {
        Self {
            busy: Duration::from_secs(1),
            idle: wire::probe::idle_interval(1),
            keep_alive: Duration::from_secs(20),
            retry: Duration::from_secs(2),
            answer: Duration::from_millis(1000),
            answer_min: Duration::from_millis(300),
            dead: Duration::from_secs(3),
            prefer: Duration::from_secs(15),
            shun: Duration::from_secs(30),
            settled: Duration::from_secs(60),
            idle_rate: 10,
            busy_rate: 50,
            urgent_rate: 200,
            slowdown: Slowdown::NONE,
        }
    }
}

/// The time that each link adds to [`LinkTiming::first_answer_timeout`].
const FIRST_ANSWER_SPACING: Duration = Duration::from_millis(300);

/// Peers that may greet a starting router at once, and its time for each further one.
const GREETED_AT_ONCE: usize = 32;
const GREETING: Duration = Duration::from_millis(10);

impl LinkTiming {
    /// Longest wait for a peer that may not know this node yet.
    pub(super) const MAX_FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
    /// Interval between new idle links during a backlog, so that a lasting one does not stop them.
    pub const BACKLOG_PROBE_SPACING: Duration = Duration::from_millis(100);

    /// How long a report of received frames keeps a path up. Reports are rarer with more links.
    pub fn rx_hold_time(links: usize) -> Duration {
        Duration::from_millis(links.max(2500) as u64)
    }

    /// How long a link counts as busy after a report of sent frames.
    pub fn busy_hold_time(links: usize) -> Duration {
        Duration::from_millis(3 * links.max(1000) as u64)
    }

    /// The time over which the nodes of a cluster spread their first probes to a router that has just
    /// started. `links` is the number of a node's working links.
    pub fn greeting_spread(links: usize) -> Duration {
        GREETING * u32::try_from(links.saturating_sub(GREETED_AT_ONCE)).unwrap_or(u32::MAX)
    }

    /// Shortest silence after which a link that has never been up is down. A peer answers only once
    /// the mesh has told it of this node, and that takes longer when many nodes start together.
    pub fn first_answer_timeout(&self, links: usize) -> Duration {
        let spread = FIRST_ANSWER_SPACING * u32::try_from(links).unwrap_or(u32::MAX);
        let spread = self.slowdown.scale(spread);
        self.dead.max(spread.min(Self::MAX_FIRST_ANSWER_TIMEOUT))
    }

    /// The timing of a node that is late.
    pub(super) fn slowed(&self, slowdown: Slowdown) -> Self {
        Self {
            busy: slowdown.scale(self.busy),
            retry: slowdown.scale(self.retry),
            answer: slowdown.scale(self.answer),
            answer_min: slowdown.scale(self.answer_min),
            dead: slowdown.scale(self.dead),
            slowdown,
            ..*self
        }
    }

    /// Interval between probes on each idle link of a node with `links` links.
    pub fn idle_interval(&self, links: usize) -> Duration {
        self.idle.max(wire::probe::idle_interval(links))
    }
}

impl LinkConfig {
    /// The defaults for a node without a password on an underlay with an MTU of 1500.
    pub fn new(me: PeerId, run: u64, seed: u64) -> Self {
        Self {
            me,
            run,
            sleeve_port: 6783,
            addresses: Vec::new(),
            underlay_mtu: 1500,
            mtu: 1450,
            sealed: false,
            seals_on_demand: false,
            trusted: Vec::new(),
            tunnels: Vec::new(),
            public_failover: false,
            last_addresses: BTreeMap::new(),
            seed,
            limits: LinkLimits::default(),
            timing: LinkTiming::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_idle_probes_grows_with_the_logarithm_of_the_node_count() {
        let timing = LinkTiming::default();
        let interval = |nodes: usize| timing.idle_interval(nodes - 1).as_secs();
        assert_eq!([2, 5, 10].map(interval), [10, 10, 10]);
        assert_eq!([100, 1000, 5000].map(interval), [56, 380, 1551]);
        let rate =
            |nodes: usize| (nodes - 1) as f64 / timing.idle_interval(nodes - 1).as_secs_f64();
        for nodes in [20, 50, 100, 500, 1000, 5000] {
            let log = (nodes as f64).log2() / 10_f64.log2();
            assert!(rate(nodes) <= rate(10) * log, "{nodes} nodes");
        }
        // The number of links may come from forged entries.
        assert!(timing.idle_interval(usize::MAX) > timing.idle_interval(5000));
    }
}
