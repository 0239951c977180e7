//! Names and meanings of the counters of dropped packets.

pub use control::DropText;
use fastpath::DropReason;

/// Counters of dropped packets, as in `weft status` and the metrics.
pub const SPOOFED_MAC: &str = "pod_spoofed_mac";
/// See [`SPOOFED_MAC`].
pub const SPOOFED_ADDRESS: &str = "pod_spoofed_address";
/// See [`SPOOFED_MAC`].
pub const ROUTER_ADVERTISEMENT: &str = "pod_router_advertisement";
/// See [`SPOOFED_MAC`].
pub const PRIORITY_TAG: &str = "pod_priority_tag";
/// See [`SPOOFED_MAC`].
pub const LOOPBACK: &str = "pod_loopback";
/// See [`SPOOFED_MAC`].
pub const ROUTER_PORT: &str = "pod_router_port";
/// See [`SPOOFED_MAC`].
pub const OUTSIDE_SOURCE: &str = "outside_pod_address";
/// See [`SPOOFED_MAC`].
pub const STRANGER: &str = "stranger_forwarded";
/// See [`SPOOFED_MAC`].
pub const STALE_ROUTE: &str = "stale_route";
/// See [`SPOOFED_MAC`].
pub const OTHER_NETWORK: &str = "other_network";
/// See [`SPOOFED_MAC`].
pub const CLOSED_NETWORK: &str = "closed_network";
/// See [`SPOOFED_MAC`].
pub const UNPUBLISHED: &str = "port_not_published";
/// Counters of packets that policies have dropped, as in the metrics.
pub const DENIED_EGRESS: &str = "policy_egress";
/// See [`DENIED_EGRESS`].
pub const DENIED_INGRESS: &str = "policy_ingress";
/// See [`DENIED_EGRESS`].
pub const DENIED_STRAY: &str = "policy_stray";
/// See [`DENIED_EGRESS`].
pub const DENIED_FRAME: &str = "policy_frame";

/// Counts packets that the kernel could not track, as in `weft status` and the metrics.
pub const UNTRACKED: &str = "conntrack_refused";

/// Counts packets of the node's endpoint that would have left the node. Nothing is lost with them.
pub const LEFT: &str = "endpoint_left";

/// The texts for all counters of dropped packets: those of the data path, then those of the kernel.
pub fn drop_texts() -> impl Iterator<Item = DropText> {
    let of_engine = DropReason::ALL.iter().map(|one| DropText {
        reason: one.label(),
        title: one.title(),
        meaning: one.meaning().trim(),
    });
    of_engine.chain(RULES.iter().map(|&(reason, title, meaning)| DropText {
        reason,
        title,
        meaning,
    }))
}

/// The counters of packets that the kernel drops: name, title and meaning as in [`DropText`].
const RULES: &[(&str, &str, &str)] = &[
    (
        SPOOFED_MAC,
        "Pod with a forged MAC address",
        "A pod sent from a MAC address that is not its own. Pods with machines of their own (VMs, \
        VRRP) need `WEFT_SPOOF_GUARD=off`; so does a chained plugin that changes the pod's MAC.",
    ),
    (
        SPOOFED_ADDRESS,
        "Pod with a forged IP address",
        "A pod sent from an IP address that is not its own, or answered for one.",
    ),
    (
        ROUTER_ADVERTISEMENT,
        "Pod that claims to be a router",
        "A pod sent an IPv6 router advertisement.",
    ),
    (
        PRIORITY_TAG,
        "Frame with VLAN tag 0",
        "A pod sent a frame whose outer VLAN tag has the ID 0. Such tags can hide forged packets, \
        so they are dropped, also with `WEFT_SPOOF_GUARD=off`. Other VLANs pass.",
    ),
    (
        LOOPBACK,
        "Pod to the node's loopback",
        "A pod sent a packet for 127.0.0.0/8 to its node.",
    ),
    (
        ROUTER_PORT,
        "Packet to a port of weft's routers",
        "A pod sent to TCP 6783, UDP 6783, UDP 6784 or UDP 6786 of a node or of a machine outside. \
        Pods reach these ports of other pods only. Or a machine that is not a node sent to UDP 6786.",
    ),
    (
        OUTSIDE_SOURCE,
        "Pod's address from outside",
        "A machine outside the overlay sent a packet from an address of the overlay's range. Pods' \
        packets come through the bridge only. Nodes that have just met, or have a new network card, \
        cause a few.",
    ),
    (
        STRANGER,
        "Machine that uses the node as a router",
        "A machine tried to use this node as a router between other networks. The node forwards for \
        pods only, unless another program or the administrator enables forwarding: `sysctl -w net.ipv4.ip_forward=1`, or \
        `net.ipv6.conf.all.forwarding=1`.",
    ),
    (
        OTHER_NETWORK,
        "Container of another network",
        "A container tried to reach another of weft's networks on its host. Connect it to both, or \
        publish the port.",
    ),
    (
        CLOSED_NETWORK,
        "Packet across the edge of a second network",
        "A packet would have left or entered a second network, or gone from there to its node. \
        Broadcast and multicast for the node are dropped without counting.",
    ),
    (
        UNPUBLISHED,
        "Port that is not published",
        "A machine outside the overlay sent a packet to a container's own address. Where Docker or \
        Podman use the network, others reach published ports only, unless they are in \
        `--masquerade-except` or `--masquerade` is off.",
    ),
    (
        STALE_ROUTE,
        "Route that is not weft's",
        "This machine has a route to pods of another node that weft does not use, so their packets \
        would leave it in the clear. Or two nodes disagree for a moment about who has a block of \
        addresses. `ip route show proto 67` lists weft's own routes.",
    ),
    (
        DENIED_EGRESS,
        "Denied by the sender's policy",
        "A network policy of the sender denies the connection. `weft policy denied` names it.",
    ),
    (
        DENIED_INGRESS,
        "Denied by the receiver's policy",
        "A network policy of the receiver denies the connection. `weft policy denied` names it.",
    ),
    (
        DENIED_STRAY,
        "Late answer at an isolated pod",
        "A packet for an isolated pod, or from one, belongs to no valid connection: a late or \
        forged answer.",
    ),
    (
        DENIED_FRAME,
        "Broadcast at an isolated pod",
        "An isolated pod sent or should have got broadcast, multicast or frames that are not IP. \
        Some are normal.",
    ),
    (
        UNTRACKED,
        "Conntrack table full",
        "Conntrack could not create an entry for a packet of a pod or of the node. Its table is \
        full, which `weft status` shows. Or two packets began one connection at once; a few \
        are normal.",
    ),
];
