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
/// See [`SPOOFED_MAC`].
pub const NO_GATEWAY: &str = "egress_no_gateway";
/// See [`SPOOFED_MAC`].
pub const NOT_ADMITTED: &str = "pod_not_known";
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
        "A pod used another MAC address. VMs, VRRP and plugins that change it need \
        `WEFT_SPOOF_GUARD=off`.",
    ),
    (
        SPOOFED_ADDRESS,
        "Pod with a forged IP address",
        "A pod used an IP address other than its own.",
    ),
    (
        ROUTER_ADVERTISEMENT,
        "Pod that claims to be a router",
        "A pod sent an IPv6 router advertisement.",
    ),
    (
        PRIORITY_TAG,
        "Frame with VLAN tag 0",
        "A pod used VLAN 0, which can hide forged packets. It is dropped even without the spoof \
        guard.",
    ),
    (
        LOOPBACK,
        "Pod to the node's loopback",
        "A pod addressed its node's 127.0.0.0/8.",
    ),
    (
        ROUTER_PORT,
        "Packet to a port of weft's routers",
        "A pod addressed weft's ports outside the overlay, or a machine without a kernel path to \
         this node addressed UDP 6786. Peers cause a few while their path changes.",
    ),
    (
        OUTSIDE_SOURCE,
        "Pod's address from outside",
        "An outside machine sent from a pod address. New peers or network cards cause a few.",
    ),
    (
        STRANGER,
        "Machine that uses the node as a router",
        "A machine used this node as a gateway. To allow that, set `net.ipv4.ip_forward=1` or \
        `net.ipv6.conf.all.forwarding=1`.",
    ),
    (
        OTHER_NETWORK,
        "Container of another network",
        "A container addressed another weft network. Connect it to both, or publish the port.",
    ),
    (
        CLOSED_NETWORK,
        "Packet across the edge of an additional network",
        "A packet tried to enter or leave an additional network in Kubernetes. Broadcast and \
        multicast to the node are not counted.",
    ),
    (
        UNPUBLISHED,
        "Port that is not published",
        "A machine outside `--masquerade-except` addressed a container's unpublished port.",
    ),
    (
        STALE_ROUTE,
        "Route that is not weft's",
        "A foreign or outdated route would bypass the overlay or a VPN. `ip route show proto 67` \
        lists weft's.",
    ),
    (
        NO_GATEWAY,
        "Packet without an egress gateway",
        "A packet needs an egress gateway, and has none. New pods cause a few. Run `weft status \
         egress`.",
    ),
    (
        NOT_ADMITTED,
        "Pod that policies do not know yet",
        "A new container waits for its router, or a reused address for the router of another \
        node. New containers cause a few.",
    ),
    (
        DENIED_EGRESS,
        "Denied by the sender's policy",
        "The sender's policy denies it. Run `weft policy denied`.",
    ),
    (
        DENIED_INGRESS,
        "Denied by the receiver's policy",
        "The receiver's policy denies it. Run `weft policy denied`.",
    ),
    (
        DENIED_STRAY,
        "Late answer at an isolated pod",
        "A packet of a pod that a policy isolates belongs to no known connection.",
    ),
    (
        DENIED_FRAME,
        "Broadcast at an isolated pod",
        "Isolated pods exchange only unicast IP. Some drops are normal.",
    ),
    (
        UNTRACKED,
        "Conntrack table full",
        "The conntrack table is full, or two packets began one connection. A few are normal.",
    ),
];
