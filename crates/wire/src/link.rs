//! How frames reach another node. The mesh decides it, and the packet engine follows it.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{PeerId, sleeve, vxlan};

/// Maps the IPv4-mapped address of a dual-stack socket to IPv4.
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// How frames are encapsulated on the underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Encapsulation {
    /// VXLAN (RFC 7348): never encrypted, to direct neighbours only.
    Vxlan,
    /// [`sleeve`]: names source and destination, so it works encrypted, relayed and through NAT.
    Sleeve,
}

impl Encapsulation {
    /// The name in status and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Sleeve => "sleeve",
        }
    }

    /// Difference between an IP packet on the underlay to this address and the packet inside it, in
    /// bytes. `sealed`: sleeve encrypts.
    pub const fn overhead(self, to: IpAddr, sealed: bool) -> u16 {
        match (self, to.to_canonical()) {
            (Self::Vxlan, IpAddr::V4(_)) => vxlan::OVERHEAD_IPV4,
            (Self::Vxlan, IpAddr::V6(_)) => vxlan::OVERHEAD_IPV6,
            (Self::Sleeve, IpAddr::V4(_)) => sleeve::OVERHEAD_IPV4 + seal(sealed),
            (Self::Sleeve, IpAddr::V6(_)) => sleeve::OVERHEAD_IPV6 + seal(sealed),
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "24 bytes")]
const fn seal(sealed: bool) -> u16 {
    if sealed { sleeve::SEAL_LEN as u16 } else { 0 }
}

impl fmt::Display for Encapsulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Where the kernel sends packets for the pods of another node, without the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NextHop {
    /// A route to the node itself, without encapsulation.
    Direct,
    /// The kernel's VXLAN device, a port of the bridge.
    Vxlan,
}

impl NextHop {
    /// The name in status and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Vxlan => "kernel vxlan",
        }
    }
}

/// Whether frames on a link are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protection {
    /// They need not be.
    Clear,
    /// They always are.
    Sealed,
    /// They are, except VXLAN to and from this address of the peer. Both sides trust the subnet.
    Trusted(IpAddr),
}

impl Protection {
    /// Whether frames to and from this address of the peer may be in the clear.
    pub fn allows_clear(self, address: IpAddr) -> bool {
        match self {
            Self::Clear => true,
            Self::Sealed => false,
            Self::Trusted(trusted) => trusted.to_canonical() == address.to_canonical(),
        }
    }

    /// The one address that is exempt from encryption, in canonical form.
    pub const fn trusted(self) -> Option<IpAddr> {
        match self {
            Self::Trusted(address) => Some(address.to_canonical()),
            Self::Clear | Self::Sealed => None,
        }
    }
}

/// This node's end of a sleeve path. The default is the sleeve port, and the source address that the
/// host's routes select.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalEnd {
    /// An address of this node.
    pub address: Option<IpAddr>,
    /// The number of a spare port, below [`Self::SPARE_PORTS`]. The kernel chooses the port itself.
    pub spare_port: Option<u8>,
}

impl LocalEnd {
    /// The number of ports that can replace the sleeve port.
    pub const SPARE_PORTS: u8 = 16;

    /// Whether it names neither an address nor a port.
    pub const fn is_default(&self) -> bool {
        self.address.is_none() && self.spare_port.is_none()
    }
}

/// Both ends of a path on the underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathEnds {
    /// This node's end.
    pub local: LocalEnd,
    /// The peer or a relay.
    pub remote: SocketAddr,
}

impl From<SocketAddr> for PathEnds {
    /// The path from the default end to this address.
    fn from(remote: SocketAddr) -> Self {
        let local = LocalEnd::default();
        Self { local, remote }
    }
}

/// A link to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The peer. None for a VTEP, which supports only VXLAN.
    pub peer: Option<PeerId>,
    /// Destination address of its datagrams: the peer, or the next relay.
    pub endpoint: SocketAddr,
    /// The source of its sleeve datagrams.
    #[serde(default, skip_serializing_if = "LocalEnd::is_default")]
    pub local: LocalEnd,
    /// The next relay. None for a direct link.
    pub relay: Option<PeerId>,
    /// Encapsulation of outgoing frames. Frames are accepted in any.
    pub encapsulation: Encapsulation,
    /// Whether frames are encrypted.
    pub protection: Protection,
    /// Largest inner IP packet that fits into one datagram.
    pub mtu: u16,
    /// Where sleeve reaches the peer directly, whatever the link's encapsulation. Datagrams of
    /// other nodes are relayed there. If None, they follow the link, provided that it uses sleeve.
    pub sleeve: Option<SocketAddr>,
    /// Additional addresses of the peer. VXLAN has no sender field, so they identify its frames.
    pub sources: Vec<IpAddr>,
}

impl Link {
    /// A direct VXLAN link in the clear.
    pub fn vxlan(peer: Option<PeerId>, endpoint: SocketAddr, mtu: u16) -> Self {
        Self {
            peer,
            endpoint,
            local: LocalEnd::default(),
            relay: None,
            encapsulation: Encapsulation::Vxlan,
            protection: Protection::Clear,
            mtu,
            sleeve: None,
            sources: Vec::new(),
        }
    }

    /// The path of its frames.
    pub fn ends(&self) -> PathEnds {
        match self.encapsulation {
            Encapsulation::Vxlan => self.endpoint.into(),
            Encapsulation::Sleeve => PathEnds {
                local: self.local,
                remote: self.endpoint,
            },
        }
    }

    /// The link after its clear-text agreement has ended. `None` if only VXLAN reaches the peer.
    pub fn without_agreement(&self) -> Option<Self> {
        let mut link = self.clone();
        if !matches!(self.protection, Protection::Trusted(_)) {
            return Some(link);
        }
        link.protection = Protection::Sealed;
        if self.encapsulation == Encapsulation::Vxlan {
            (link.endpoint, link.encapsulation) = (self.sleeve?, Encapsulation::Sleeve);
            let overhead = |of: &Self| of.encapsulation.overhead(of.endpoint.ip(), true);
            let packet = self.mtu.saturating_add(overhead(self));
            link.mtu = packet.saturating_sub(overhead(&link));
        }
        Some(link)
    }

    /// Identifies the link while its other fields change.
    pub fn key(&self) -> LinkKey {
        self.peer
            .map_or(LinkKey::Vtep(self.endpoint), LinkKey::Peer)
    }
}

/// The remote end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LinkKey {
    /// Another router.
    Peer(PeerId),
    /// An endpoint that supports only VXLAN.
    Vtep(SocketAddr),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overhead_depends_on_the_family_and_the_encryption() {
        let overhead = |to: &str| {
            let to = to.parse().unwrap();
            [Encapsulation::Vxlan, Encapsulation::Sleeve]
                .map(|by| (by.overhead(to, false), by.overhead(to, true)))
        };
        assert_eq!(overhead("192.0.2.1"), [(50, 50), (62, 86)]);
        assert_eq!(overhead("::ffff:192.0.2.1"), [(50, 50), (62, 86)]);
        assert_eq!(overhead("2001:db8::1"), [(70, 70), (82, 106)]);
    }

    #[test]
    fn only_the_trusted_address_gets_frames_in_the_clear() {
        let [here, there] = [[192, 0, 2, 1], [192, 0, 2, 2]].map(IpAddr::from);
        let mapped = "::ffff:192.0.2.1".parse().unwrap();
        let allowed = |of: Protection| [here, mapped, there].map(|ip| of.allows_clear(ip));
        assert_eq!(allowed(Protection::Clear), [true; 3]);
        assert_eq!(allowed(Protection::Sealed), [false; 3]);
        assert_eq!(allowed(Protection::Trusted(here)), [true, true, false]);
    }

    #[test]
    fn link_without_its_agreement_is_encrypted() {
        let at = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let clear = Link::vxlan(Some(PeerId([1; 8])), at(6784), 1450);
        assert_eq!(clear.without_agreement().as_ref(), Some(&clear));
        let mut agreed = Link {
            protection: Protection::Trusted(at(0).ip()),
            ..clear
        };
        assert_eq!(agreed.without_agreement(), None);
        agreed.sleeve = Some(at(6783));
        let sealed = Link {
            endpoint: at(6783),
            encapsulation: Encapsulation::Sleeve,
            protection: Protection::Sealed,
            mtu: 1414,
            ..agreed.clone()
        };
        assert_eq!(agreed.without_agreement().as_ref(), Some(&sealed));
        let only_accepts = Link {
            protection: agreed.protection,
            ..sealed.clone()
        };
        assert_eq!(only_accepts.without_agreement(), Some(sealed));
    }
}
