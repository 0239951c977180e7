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

            /// The meaning, and the remedy if there is one. For docs/drop-reasons.md, too.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*),)* }
            }
        }
    };
}

drop_reasons! {
    /// A local Ethernet header is truncated.
    TapRunt = "tap_runt" "Frame from a pod too short",
    /// The kernel's offload header is invalid or unsupported.
    TapBadOffload = "tap_bad_offload" "Frame with a bad offload request",
    /// A local frame's source MAC is multicast or zero.
    TapBadSource = "tap_bad_source" "Frame without a valid sender",
    /// Frames such as LLDP never leave their link (IEEE 802.1Q table 8-1).
    LinkLocal = "link_local" "Frame that stays on its link",
    /// The bridge has already delivered the frame.
    SamePort = "same_port" "Already delivered by the bridge",
    /// No link to the destination is up.
    NoPeer = "no_peer" "No link to send on",
    /// A frame exceeds the link's MTU and cannot be split.
    TooBig = "too_big" "Packet larger than the MTU",
    /// Sending failed temporarily (ENOBUFS, EAGAIN).
    UnderlayBusy = "underlay_busy" "Network card busy",
    /// A datagram exceeds the underlay's MTU (EMSGSIZE).
    UnderlayTooBig = "underlay_too_big" "Datagram larger than the network's MTU",
    /// Sending failed, for example without a route.
    UnderlayError = "underlay_error" "Cannot send to the node",
    /// The VXLAN header is truncated.
    VxlanTruncated = "vxlan_truncated" "VXLAN datagram too short",
    /// The VXLAN header's I flag is clear.
    VxlanNoVni = "vxlan_no_vni" "Datagram that is not VXLAN",
    /// The sender has another VXLAN network identifier (`--vni`).
    VxlanForeignVni = "vxlan_foreign_vni" "Datagram of another VXLAN network",
    /// The sleeve header is truncated.
    SleeveTruncated = "sleeve_truncated" "Sleeve datagram too short",
    /// The sleeve datagram's kind is unknown.
    SleeveUnknownKind = "sleeve_unknown_kind" "Sleeve datagram of an unknown kind",
    /// This node has no link to the sender.
    SleeveUnknownPeer = "sleeve_unknown_peer" "Sleeve datagram from an unknown node",
    /// A datagram was relayed too often.
    HopLimit = "hop_limit" "Relayed too often",
    /// This relay has no sleeve path to the destination.
    NoRoute = "no_route" "No link to relay on",
    /// Two relays briefly route to each other.
    RouteBack = "route_back" "Relayed back to its sender",
    /// Probes arrive too fast.
    ProbeQueueFull = "probe_queue_full" "Queue for probes full",
    /// A datagram came from an address that belongs to no peer.
    UnknownSource = "unknown_source" "Datagram from an unknown address",
    /// A peer's Ethernet header is truncated.
    PeerRunt = "peer_runt" "Frame from a node too short",
    /// A peer's frame or probe has an invalid source.
    PeerBadSource = "peer_bad_source" "Frame from a node without a valid sender",
    /// A member sent a malformed aggregate of frames. Please report it.
    PeerBadAggregate = "peer_bad_aggregate" "Damaged aggregate of frames",
    /// A frame could not be encrypted, because the handshake with the peer took too long.
    SealNoKey = "seal_no_key" "Waited too long for a key",
    /// A handshake is damaged, or meant for another key.
    HandshakeForged = "handshake_forged" "Invalid handshake",
    /// Handshakes arrive too fast.
    HandshakeQueueFull = "handshake_queue_full" "Queue for handshakes full",
    /// A frame lacks encryption. Check the sender's password and trusted subnets.
    PlainRefused = "plain_refused" "Frame without encryption",
    /// An encrypted datagram is truncated.
    SealTruncated = "seal_truncated" "Encrypted datagram too short",
    /// The sender has no session, as after a restart.
    SealNoSession = "seal_no_session" "Encrypted without a session",
    /// The key is unknown or expired, as after a restart.
    SealUnknownEpoch = "seal_unknown_epoch" "Encrypted with an old key",
    /// An encrypted datagram is forged or damaged. If many are, test cables, switches and cards.
    SealBadTag = "seal_bad_tag" "Encrypted datagram damaged",
    /// An encrypted datagram arrived twice.
    SealReplayed = "seal_replayed" "Encrypted datagram repeated",
    /// A datagram is older than the replay window.
    SealTooOld = "seal_too_old" "Encrypted datagram too late",
    /// A kernel VXLAN peer's GSO frame has a wrong checksum.
    PeerTooBig = "peer_too_big" "Damaged TCP from a VXLAN endpoint",
    /// The TAP is down, or the kernel lacks memory.
    TapRefused = "tap_refused" "Refused by the node's kernel",
    /// Pods send faster than the router reads. Limit or move the busiest.
    TapQueueFull = "tap_queue_full" "Queue from the pods full",
    /// Peers send faster than the router reads. Coalesced datagrams count as one.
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
    /// A high count means that pods resolve unused or moved addresses.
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

    /// A number that grows with each frame of a pod, but not with probes and handshakes.
    pub fn frames(&self) -> u64 {
        let all = [
            &self.tap_rx_frames,
            &self.tap_tx_frames,
            &self.relayed_datagrams,
        ];
        all.iter()
            .fold(0, |sum, one| sum.wrapping_add(one.load(Relaxed)))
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
