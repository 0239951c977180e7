//! Counters of the links.

/// Counters since the start. Everything that a limit rejects is counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkCounters {
    /// Requests sent.
    pub requests_sent: u64,
    /// Answers sent.
    pub answers_sent: u64,
    /// Answers to this node's requests.
    pub answers_received: u64,
    /// Requests without an answer in time.
    pub unanswered: u64,
    /// Probes that are invalid or addressed to another node.
    pub malformed: u64,
    /// Probes from unknown peers.
    pub unknown_peer: u64,
    /// Answers without a matching request, or too late.
    pub stray_answers: u64,
    /// Requests not answered because of the rate limit.
    pub answers_limited: u64,
    /// Requests not answered because frames may not take their path.
    pub answers_barred: u64,
    /// Peer addresses evicted for new ones.
    pub addresses_evicted: u64,
    /// Times that a peer's frames moved to another address.
    pub moved: u64,
    /// Paths that went down.
    pub ways_lost: u64,
    /// Relays that failed to deliver.
    pub relays_shunned: u64,
    /// Peers ignored because the table was full.
    pub peers_full: u64,
}

impl LinkCounters {
    /// Names as in metrics and status, with values.
    pub fn named(&self) -> [(&'static str, u64); 14] {
        [
            ("link_requests_sent", self.requests_sent),
            ("link_answers_sent", self.answers_sent),
            ("link_answers_received", self.answers_received),
            ("link_unanswered", self.unanswered),
            ("link_malformed", self.malformed),
            ("link_unknown_peer", self.unknown_peer),
            ("link_stray_answers", self.stray_answers),
            ("link_answers_limited", self.answers_limited),
            ("link_answers_barred", self.answers_barred),
            ("link_addresses_evicted", self.addresses_evicted),
            ("link_moved", self.moved),
            ("link_ways_lost", self.ways_lost),
            ("link_relays_shunned", self.relays_shunned),
            ("link_peers_full", self.peers_full),
        ]
    }
}
