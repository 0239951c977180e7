//! Counters of the mesh.

/// Counters since the start. Everything that a limit or a check rejects is counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Dials started.
    pub dials: u64,
    /// Dials that failed.
    pub dials_failed: u64,
    /// Connections accepted.
    pub accepted: u64,
    /// Connections closed because too many were in their handshake, or because the peer table was
    /// full.
    pub refused_busy: u64,
    /// Connections refused at [`Limits::connections`](crate::Limits::connections).
    pub refused_full: u64,
    /// Connections refused because of the other side's version, network, identity or name.
    pub refused: u64,
    /// Connections refused by the other side.
    pub refused_by_peer: u64,
    /// Connections to this node itself.
    pub dialled_myself: u64,
    /// Handshakes completed.
    pub established: u64,
    /// Connections replaced by a newer one with the same peer.
    pub replaced: u64,
    /// Connections closed because neither side needed them.
    pub spared: u64,
    /// Messages that were invalid or unexpected.
    pub malformed: u64,
    /// Connections closed because the other side was silent.
    pub silent: u64,
    /// Messages of unknown kinds, which are ignored.
    pub unknown_messages: u64,
    /// Peers ignored because the table was full.
    pub peers_full: u64,
    /// Unreachable peers evicted for new ones.
    pub peers_evicted: u64,
    /// Targets ignored because the table was full.
    pub targets_full: u64,
    /// Versions of this node's entry.
    pub published: u64,
    /// Entries sent.
    pub entries_sent: u64,
    /// Entries received that were new.
    pub entries_taken: u64,
    /// Entries received that were known.
    pub entries_known: u64,
    /// Announced versions that were known.
    pub announced_known: u64,
    /// Requested entries that did not arrive in time. Another neighbour was asked.
    pub entries_late: u64,
    /// Entries with a wrong signature, or with an identity that does not match their key.
    pub entries_refused: u64,
    /// Entries that could not be parsed.
    pub malformed_entries: u64,
    /// Digest comparisons that found a difference.
    pub repairs: u64,
    /// Gossip messages sent.
    pub gossip_sent: u64,
    /// Gossip messages received.
    pub gossip_received: u64,
    /// Gossip messages forwarded.
    pub gossip_carried: u64,
    /// Broadcasts received again.
    pub gossip_repeated: u64,
    /// Gossip messages dropped because there was no route or the hop limit was reached.
    pub gossip_undeliverable: u64,
    /// Gossip messages dropped because the sender is unknown, or another node takes precedence for
    /// its name.
    pub gossip_unknown: u64,
    /// Gossip messages without a valid signature of their sender.
    pub gossip_refused: u64,
    /// Gossip messages not sent because they exceed [`MAX_GOSSIP`](crate::MAX_GOSSIP).
    pub gossip_too_large: u64,
    /// Fetched broadcasts that did not arrive in time. Another neighbour was asked.
    pub gossip_late: u64,
    /// Offered broadcasts that were dropped early, to make room for newer ones.
    pub gossip_evicted: u64,
}

impl Counters {
    /// Names as in metrics and status, with values.
    pub fn named(&self) -> [(&'static str, u64); 36] {
        [
            ("mesh_dials", self.dials),
            ("mesh_dials_failed", self.dials_failed),
            ("mesh_accepted", self.accepted),
            ("mesh_refused_busy", self.refused_busy),
            ("mesh_refused_full", self.refused_full),
            ("mesh_refused", self.refused),
            ("mesh_refused_by_peer", self.refused_by_peer),
            ("mesh_dialled_myself", self.dialled_myself),
            ("mesh_established", self.established),
            ("mesh_replaced", self.replaced),
            ("mesh_spared", self.spared),
            ("mesh_malformed", self.malformed),
            ("mesh_silent", self.silent),
            ("mesh_unknown_messages", self.unknown_messages),
            ("mesh_peers_full", self.peers_full),
            ("mesh_peers_evicted", self.peers_evicted),
            ("mesh_targets_full", self.targets_full),
            ("mesh_published", self.published),
            ("mesh_entries_sent", self.entries_sent),
            ("mesh_entries_taken", self.entries_taken),
            ("mesh_entries_known", self.entries_known),
            ("mesh_announced_known", self.announced_known),
            ("mesh_entries_late", self.entries_late),
            ("mesh_entries_refused", self.entries_refused),
            ("mesh_malformed_entries", self.malformed_entries),
            ("mesh_repairs", self.repairs),
            ("mesh_gossip_sent", self.gossip_sent),
            ("mesh_gossip_received", self.gossip_received),
            ("mesh_gossip_carried", self.gossip_carried),
            ("mesh_gossip_repeated", self.gossip_repeated),
            ("mesh_gossip_undeliverable", self.gossip_undeliverable),
            ("mesh_gossip_unknown", self.gossip_unknown),
            ("mesh_gossip_refused", self.gossip_refused),
            ("mesh_gossip_too_large", self.gossip_too_large),
            ("mesh_gossip_late", self.gossip_late),
            ("mesh_gossip_evicted", self.gossip_evicted),
        ]
    }
}
