//! Why a kernel path is not used, and the sentence that `weft status` shows for it.

use std::net::IpAddr;

use wire::PeerName;

/// Why pods' packets do not take a kernel path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// This node has `--datapath userspace`.
    Userspace,
    /// This node lacks `--datapath direct`.
    NotDirect,
    /// This node has left the network.
    Departed,
    /// The kernel refuses the nftables rules.
    NoRules,
    /// This machine's kernel, firewall or network card prevents it, as the text says.
    Host(String),

    /// The peer has no VXLAN device.
    PeerUserspace,
    /// The peer lacks `--datapath direct`.
    PeerNotDirect,
    /// The peer lacks this node's IPv6 range.
    PeerLacksRange,
    /// The peer is no member of the network.
    PeerDeparted,
    /// The peer offers no path.
    PeerDeclines,
    /// The VXLAN devices have different UDP ports.
    PortMismatch(Mismatch),
    /// The pods have different MTUs.
    MtuMismatch(Mismatch),
    /// The peer's test endpoint is unknown.
    NoEndpoint,
    /// A route to the peer's blocks would not reach its test endpoint.
    EndpointOutsideBlocks,

    /// There is no link.
    NoLink,
    /// The link is encrypted.
    Encrypted,
    /// The link takes a relay.
    Relayed,
    /// The link uses sleeve.
    Sleeve,
    /// Pods' packets do not fit into the link.
    LinkMtuTooSmall {
        /// The link's MTU.
        link: u16,
        /// The pods' MTU.
        pods: u16,
    },
    /// The underlay has no route to this address of the peer.
    NoRoute(IpAddr),
    /// The peer is behind this router of the underlay.
    OtherSubnet(IpAddr),
    /// The peer has no IPv6 address that can be a gateway.
    NoCommonIpv6Subnet,

    /// The probes have no result yet.
    Untested,
    /// Requests to the peer's VXLAN device at this UDP port get no answer.
    NoAnswer(u16),
    /// The path was tried, and does not work.
    Failed(Fault),
}

/// A setting that two nodes must share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mismatch {
    /// This node's value.
    pub local: u16,
    /// The peer's value.
    pub remote: u16,
}

/// How a path has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No routed probe is answered.
    Filtered,
    /// Only small probes are answered.
    MtuTooSmall,
    /// Only pings are answered.
    Blocked,
    /// Probes arrive with this source address.
    Translated(IpAddr),
    /// The kernel refuses the route.
    Refused,
    /// A health check has lost packets, although probes are answered.
    CheckFailed,
}

impl Reason {
    /// Returns the sentence for the path to this peer.
    pub fn describe(&self, peer: &PeerName) -> String {
        match self {
            Self::Userspace => "--datapath is userspace".into(),
            Self::NotDirect => "--datapath is not direct".into(),
            Self::Departed => "this node has left".into(),
            Self::NoRules => "the nftables rules are not in place".into(),
            Self::Host(error) => error.clone(),
            Self::PeerUserspace => format!("{peer} has --datapath userspace"),
            Self::PeerNotDirect => format!("{peer} does not have --datapath direct"),
            Self::PeerLacksRange => format!("{peer} does not have this IPv6 range"),
            Self::PeerDeparted => "it is no member of the network".into(),
            Self::PeerDeclines => format!("{peer} cannot use it: see weft status links there"),
            Self::PortMismatch(Mismatch { local, remote }) => {
                format!("{peer} has UDP port {remote} for it, and this node {local}")
            }
            Self::MtuMismatch(Mismatch { local, remote }) => {
                format!("pods have the MTU {remote} on {peer}, and {local} here")
            }
            Self::NoEndpoint => format!("{peer} has not told its endpoint yet"),
            Self::EndpointOutsideBlocks => {
                format!("the address of {peer}'s endpoint is outside of its blocks")
            }
            Self::NoLink => "the link is down".into(),
            Self::Encrypted => "frames are encrypted".into(),
            Self::Relayed => format!("{peer} is only reached through a relay"),
            Self::Sleeve => format!("VXLAN does not reach the router of {peer}"),
            Self::LinkMtuTooSmall { link, pods } => {
                format!("the link's MTU is {link}, and that of pods {pods}")
            }
            Self::NoRoute(address) => format!("there is no route to {address}"),
            Self::OtherSubnet(router) => format!("it is in another subnet, behind {router}"),
            Self::NoCommonIpv6Subnet => "the nodes have no IPv6 subnet in common".into(),
            Self::Untested => "not tested yet".into(),
            Self::NoAnswer(port) => format!(
                "no answer to full-size frames on UDP {port}: a firewall may close that port"
            ),
            Self::Failed(fault) => fault.describe(),
        }
    }
}

impl Fault {
    fn describe(self) -> String {
        match self {
            Self::Filtered => {
                "packets with pods' addresses do not arrive: the network may filter them".into()
            }
            Self::MtuTooSmall => "only small packets pass".into(),
            Self::Blocked => {
                "pings pass, but new connections do not: a firewall may drop them".into()
            }
            Self::Translated(source) => {
                format!("pods' packets arrive with the source address {source}")
            }
            Self::Refused => "the kernel refuses the route".into(),
            Self::CheckFailed => "pods' packets were lost on it".into(),
        }
    }
}
