//! Counters of workers and links.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

macro_rules! drop_reasons {
    ($($(#[doc = $doc:literal])* $name:ident = $label:literal $title:literal,)*) => {
        /// The reason why a frame or datagram was dropped. Each has a counter, shown under its
        /// label in `weft status` and in the metrics.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(usize)]
        pub enum DropReason { $($(#[doc = $doc])* $name,)* }

        impl DropReason {
            /// All reasons, ordered by discriminant.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The label in the metrics.
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// A few words for people.
            pub const fn title(self) -> &'static str {
                match self { $(Self::$name => $title,)* }
            }

            /// The meaning, and the remedy if there is one. For docs/troubleshooting.md, too.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*),)* }
            }
        }
    };
}

drop_reasons! {
    /// A frame from the TAP shorter than an Ethernet header.
    TapRunt = "tap_runt" "Frame from a pod too short",
    /// The offload header from the kernel does not match the frame, or requests an unsupported
    /// offload.
    TapBadOffload = "tap_bad_offload" "Frame with a bad offload request",
    /// The source MAC of a frame from the TAP is a group address or zero.
    TapBadSource = "tap_bad_source" "Frame without a valid sender",
    /// Spanning tree, LLDP and other frames that never leave their link (IEEE 802.1Q table 8-1).
    LinkLocal = "link_local" "Frame that stays on its link",
    /// The destination is on this node's bridge, which has already delivered the frame.
    SamePort = "same_port" "Already delivered by the bridge",
    /// There is no link to send on: no other node is up, or the destination's node is not.
    NoPeer = "no_peer" "No link to send on",
    /// The frame is larger than the link's MTU, and is no IP packet that can be split.
    TooBig = "too_big" "Packet larger than the MTU",
    /// The underlay socket was temporarily unable to send (ENOBUFS, EAGAIN).
    UnderlayBusy = "underlay_busy" "Network card busy",
    /// The datagram was too long for the underlay (EMSGSIZE).
    UnderlayTooBig = "underlay_too_big" "Datagram larger than the network's MTU",
    /// Any other send error, such as no route to the peer.
    UnderlayError = "underlay_error" "Cannot send to the node",
    /// A datagram too short for its VXLAN header.
    VxlanTruncated = "vxlan_truncated" "VXLAN datagram too short",
    /// A datagram that is not VXLAN: its I flag is clear.
    VxlanNoVni = "vxlan_no_vni" "Datagram that is not VXLAN",
    /// A datagram with another VNI.
    VxlanForeignVni = "vxlan_foreign_vni" "Datagram of another VXLAN network",
    /// A datagram too short for its sleeve header.
    SleeveTruncated = "sleeve_truncated" "Sleeve datagram too short",
    /// A sleeve datagram for this node of an unknown kind.
    SleeveUnknownKind = "sleeve_unknown_kind" "Sleeve datagram of an unknown kind",
    /// A sleeve datagram from a node without a link.
    SleeveUnknownPeer = "sleeve_unknown_peer" "Sleeve datagram from an unknown node",
    /// A relayed datagram whose hop limit is exhausted.
    HopLimit = "hop_limit" "Relayed too often",
    /// A relayed datagram for a peer that cannot be reached by sleeve.
    NoRoute = "no_route" "No link to relay on",
    /// A relayed datagram whose next hop is the node that sent it. The routes of both nodes differ
    /// temporarily.
    RouteBack = "route_back" "Relayed back to its sender",
    /// A probe that did not fit into the router's queue.
    ProbeQueueFull = "probe_queue_full" "Queue for probes full",
    /// A datagram from an unknown address.
    UnknownSource = "unknown_source" "Datagram from an unknown address",
    /// A decapsulated frame shorter than an Ethernet header.
    PeerRunt = "peer_runt" "Frame from a node too short",
    /// The source MAC of a decapsulated frame is a group address or zero, or a sealed probe names a
    /// different sender.
    PeerBadSource = "peer_bad_source" "Frame from a node without a valid sender",
    /// The rest of an aggregate, after a frame length that exceeds it. No weft sends that: a member
    /// runs another program with its keys, or this is a fault to report.
    PeerBadAggregate = "peer_bad_aggregate" "Damaged aggregate of frames",
    /// A frame that waited for a session with its peer and was dropped: it waited too long, newer
    /// frames replaced it, or its link was removed.
    SealNoKey = "seal_no_key" "Waited too long for a key",
    /// A handshake message that was damaged, or whose sender does not know this node's public key.
    HandshakeForged = "handshake_forged" "Invalid handshake",
    /// A handshake message or key event that did not fit into the session layer's queue: a flood.
    HandshakeQueueFull = "handshake_queue_full" "Queue for handshakes full",
    /// A plain frame where encryption is required. It comes from a node without the password, from
    /// one that still trusts this network, or from an attacker.
    PlainRefused = "plain_refused" "Frame without encryption",
    /// A sealed datagram too short for its counter and tag.
    SealTruncated = "seal_truncated" "Encrypted datagram too short",
    /// A sealed datagram from a peer without a session: one of both has just started.
    SealNoSession = "seal_no_session" "Encrypted without a session",
    /// A datagram sealed with an unknown or expired key: one of both has just started.
    SealUnknownEpoch = "seal_unknown_epoch" "Encrypted with an old key",
    /// A sealed datagram whose tag is invalid: it was forged or damaged. If there are many, test the
    /// cables, switches and network cards on its way.
    SealBadTag = "seal_bad_tag" "Encrypted datagram damaged",
    /// A sealed datagram that was already received.
    SealReplayed = "seal_replayed" "Encrypted datagram repeated",
    /// A sealed datagram older than the replay window.
    SealTooOld = "seal_too_old" "Encrypted datagram too late",
    /// A GSO frame from a kernel VXLAN peer with a wrong checksum.
    PeerTooBig = "peer_too_big" "Damaged TCP from a VXLAN endpoint",
    /// The TAP rejected the frame: it is down, or the kernel had no memory.
    TapRefused = "tap_refused" "Refused by the node's kernel",
    /// The TAP's queue was full: pods send faster than the worker reads. Limit the pod that sends
    /// most, or move it to another node.
    TapQueueFull = "tap_queue_full" "Queue from the pods full",
    /// The socket's receive buffer was full: peers send faster than the worker reads. A train that
    /// the kernel coalesced counts as one.
    UnderlayQueueFull = "underlay_queue_full" "Queue from other nodes full",
}

/// A counter for each [`DropReason`].
#[derive(Debug)]
struct Drops([AtomicU64; DropReason::ALL.len()]);

impl Default for Drops {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; DropReason::ALL.len()])
    }
}

/// The counters of a worker. Only the worker's own thread writes them.
#[derive(Debug, Default)]
pub struct Counters {
    drops: Drops,
    /// Frames read from the TAP. A GSO frame counts as one.
    pub(crate) tap_rx_frames: AtomicU64,
    /// Frames written to the TAP. A coalesced frame counts as one.
    pub(crate) tap_tx_frames: AtomicU64,
    /// Datagrams sent.
    pub(crate) tx_datagrams: AtomicU64,
    /// System calls that sent them.
    pub(crate) tx_trains: AtomicU64,
    /// Datagrams received.
    pub(crate) rx_datagrams: AtomicU64,
    /// Received datagrams with several frames.
    pub(crate) rx_aggregates: AtomicU64,
    /// Relayed datagrams.
    pub(crate) relayed_datagrams: AtomicU64,
    /// Received probes.
    pub(crate) probes: AtomicU64,
    /// Frames sent to all peers: broadcast, multicast and unknown unicast.
    pub(crate) flooded: AtomicU64,
    /// ARP and neighbour requests sent only to the node that owns the address.
    pub(crate) asked_owner: AtomicU64,
    /// ARP and neighbour requests for an address of this node, which were not forwarded.
    pub(crate) asked_here: AtomicU64,
    /// ARP and neighbour requests sent to all nodes, because the owner's node has not answered.
    pub(crate) asked_all: AtomicU64,
    /// Multicast frames sent only to the members of the group.
    pub(crate) multicast_selected: AtomicU64,
    /// IGMP and MLD messages from pods.
    pub(crate) group_messages: AtomicU64,
    /// IGMP and MLD messages that were not evaluated, because there were too many.
    pub(crate) group_messages_lost: AtomicU64,
    /// Frames that were split because they exceed their link's MTU. Dashboards rely on the name.
    pub(crate) too_big_reports: AtomicU64,
    /// Checksums completed in software.
    pub(crate) checksums_completed: AtomicU64,
    /// Received frames with a partial inner checksum, from a peer's kernel or a sealed link.
    pub(crate) partial_checksums: AtomicU64,
    /// Received frames with a wrong inner checksum. They are delivered without coalescing.
    pub(crate) bad_checksums: AtomicU64,
}

impl Counters {
    /// Counts dropped frames.
    pub fn drop(&self, reason: DropReason, frames: u64) {
        add(&self.drops.0[reason as usize], frames);
    }

    /// Counts sent datagrams.
    pub fn sent_datagrams(&self, datagrams: u64) {
        add(&self.tx_datagrams, datagrams);
    }

    /// Counts system calls that sent datagrams.
    pub fn sent_trains(&self, trains: u64) {
        add(&self.tx_trains, trains);
    }

    /// Counts IGMP and MLD messages that were not evaluated.
    pub fn lost_group_messages(&self, messages: u64) {
        add(&self.group_messages_lost, messages);
    }

    /// Number of frames dropped for a reason.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops.0[reason as usize].load(Relaxed)
    }

    /// Calls `see` for every counter with its name. The name of a drop counter is its label.
    pub fn each(&self, mut see: impl FnMut(&str, Option<DropReason>, u64)) {
        for (name, counter) in [
            ("tap_rx_frames", &self.tap_rx_frames),
            ("tap_tx_frames", &self.tap_tx_frames),
            ("tx_datagrams", &self.tx_datagrams),
            ("tx_trains", &self.tx_trains),
            ("rx_datagrams", &self.rx_datagrams),
            ("rx_aggregates", &self.rx_aggregates),
            ("relayed_datagrams", &self.relayed_datagrams),
            ("probes", &self.probes),
            ("flooded", &self.flooded),
            ("asked_owner", &self.asked_owner),
            ("asked_here", &self.asked_here),
            ("asked_all", &self.asked_all),
            ("multicast_selected", &self.multicast_selected),
            ("group_messages", &self.group_messages),
            ("group_messages_lost", &self.group_messages_lost),
            ("too_big_reports", &self.too_big_reports),
            ("checksums_completed", &self.checksums_completed),
            ("partial_checksums", &self.partial_checksums),
            ("bad_checksums", &self.bad_checksums),
        ] {
            see(name, None, counter.load(Relaxed));
        }
        for &reason in DropReason::ALL {
            see(reason.label(), Some(reason), self.dropped(reason));
        }
    }
}

/// Adds to a counter that only this thread writes. This avoids a locked instruction.
pub(crate) fn add(counter: &AtomicU64, by: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(by), Relaxed);
}

/// Traffic counters of one link, in frames of the inner network. All workers update them, once per
/// train.
#[derive(Debug, Default)]
pub struct LinkCounters {
    tx_frames: AtomicU64,
    tx_bytes: AtomicU64,
    rx_frames: AtomicU64,
    rx_bytes: AtomicU64,
    too_big: AtomicU64,
    flooded: AtomicU64,
}

/// A snapshot of [`LinkCounters`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkTotals {
    /// Frames sent.
    pub tx_frames: u64,
    /// Bytes sent, including Ethernet headers.
    pub tx_bytes: u64,
    /// Frames received.
    pub rx_frames: u64,
    /// Bytes received, including Ethernet headers.
    pub rx_bytes: u64,
    /// Datagrams that were too long for the underlay.
    pub too_big: u64,
    /// The part of `tx_frames` that went to all links.
    pub flooded: u64,
}

impl LinkTotals {
    /// Frames that were sent to this peer in particular. Only they make a link busy.
    pub const fn addressed(&self) -> u64 {
        self.tx_frames.saturating_sub(self.flooded)
    }
}

impl LinkCounters {
    pub(crate) fn sent(&self, frames: u64, bytes: u64) {
        self.tx_frames.fetch_add(frames, Relaxed);
        self.tx_bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn flooded(&self, frames: usize) {
        self.flooded.fetch_add(frames as u64, Relaxed);
    }

    pub(crate) fn received(&self, frames: u64, bytes: u64) {
        self.rx_frames.fetch_add(frames, Relaxed);
        self.rx_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts datagrams that were too long for the underlay.
    pub fn too_big(&self, datagrams: u64) {
        self.too_big.fetch_add(datagrams, Relaxed);
    }

    /// Returns the current values.
    pub fn totals(&self) -> LinkTotals {
        LinkTotals {
            tx_frames: self.tx_frames.load(Relaxed),
            tx_bytes: self.tx_bytes.load(Relaxed),
            rx_frames: self.rx_frames.load(Relaxed),
            rx_bytes: self.rx_bytes.load(Relaxed),
            too_big: self.too_big.load(Relaxed),
            flooded: self.flooded.load(Relaxed),
        }
    }
}
