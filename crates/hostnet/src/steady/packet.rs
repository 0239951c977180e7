//! What rules can know about the packets of one flow.

use std::ops::{BitAnd, Not, RangeInclusive};

use crate::nft::{HookPoint, padded};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
/// `NF_IP_PRI_CONNTRACK`. Earlier chains see no connection.
const CONNTRACK_PRIORITY: i32 = -200;
/// The TCP flags FIN, SYN, RST and ACK. The packets have only the last.
const DECISIVE_FLAGS: u8 = 0x17;
const ACK: u8 = 0x10;

/// An interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its index.
    pub index: u32,
}

/// Packets that would bypass the rules. None has options or is a fragment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Traffic {
    /// Established TCP and UDP between the ports of a bridge, without SYN, FIN and RST.
    Pods {
        /// The bridge.
        bridge: Interface,
        /// The names of its ports.
        ports: Vec<String>,
        /// Interfaces between which and the bridge the packets are also routed.
        cards: Vec<Interface>,
    },
    /// Untracked VXLAN of this machine. All frames of one remote pod count as one flow.
    Tunnel {
        /// The UDP port.
        port: u16,
        /// The interfaces of the underlay.
        cards: Vec<Interface>,
    },
}

/// The result of a match for the packets of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Test {
    Yes,
    /// It is the same for all packets.
    Maybe,
    Varies,
    No,
}

/// A byte of a packet. Bits that are in neither mask are unknown, but the same in all packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Byte {
    /// Zero where it is not known.
    pub(crate) value: u8,
    pub(crate) known: u8,
    pub(crate) varies: u8,
}

/// A kind of packet at a hook.
#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) is_ipv6: bool,
    pub(crate) protocol: u8,
    /// The destination port of [`Traffic::Tunnel`].
    pub(crate) tunnel: Option<u16>,
    /// Whether the rules see it as established, or a tunnel as untracked.
    pub(crate) has_state: bool,
    /// The incoming and the outgoing interface, if known.
    pub(crate) interfaces: [Option<Interface>; 2],
    /// The bridge that forwards it.
    pub(crate) bridge: Option<Interface>,
    hooks: &'static [HookPoint],
    /// The interfaces whose ingress and egress chains it passes.
    devices: [Vec<String>; 2],
}

impl Traffic {
    pub(crate) fn packets(&self) -> Vec<Packet> {
        use HookPoint::{Forward, Input, Output, PostRouting, PreRouting};
        let packet = |hooks, interfaces: [Option<&Interface>; 2], devices| Packet {
            is_ipv6: false,
            protocol: UDP,
            tunnel: None,
            has_state: false,
            interfaces: interfaces.map(Option::<&Interface>::cloned),
            bridge: None,
            hooks,
            devices,
        };
        let mut all = Vec::new();
        match self {
            Self::Pods {
                bridge,
                ports,
                cards,
            } => {
                let routed = cards.iter().flat_map(|it| [[it, bridge], [bridge, it]]);
                for [from, to] in routed.chain([[bridge; 2]]) {
                    let devices = [from, to].map(|it| [ports, &[it.name.clone()][..]].concat());
                    let hooks = &[PreRouting, Forward, PostRouting];
                    all.extend([TCP, UDP].map(|protocol| Packet {
                        protocol,
                        bridge: Some(bridge.clone()),
                        ..packet(hooks, [Some(from), Some(to)], devices.clone())
                    }));
                }
            }
            Self::Tunnel { port, cards } => {
                for card in cards {
                    // A redirect at tc egress also skips the egress hook of netfilter.
                    let own = [(); 2].map(|()| vec![card.name.clone()]);
                    let received = packet(&[PreRouting, Input], [Some(card), None], own.clone());
                    let sent = packet(&[Output, PostRouting], [None, Some(card)], own);
                    let tunnel = Some(*port);
                    all.extend([received, sent].map(|packet| Packet { tunnel, ..packet }));
                }
            }
        }
        let is_ipv6 = true;
        let families = |v4: Packet| [v4.clone(), Packet { is_ipv6, ..v4 }];
        all.into_iter().flat_map(families).collect()
    }
}

impl Packet {
    /// The packet at a hook of IP, if it passes that.
    pub(crate) fn at_ip_hook(&self, hook: HookPoint, priority: i32) -> Option<Self> {
        let mut packet = self.hooks.contains(&hook).then(|| self.clone())?;
        packet.has_state = priority > CONNTRACK_PRIORITY;
        match hook {
            HookPoint::PreRouting => packet.interfaces[1] = None,
            HookPoint::PostRouting => packet.interfaces[0] = None,
            _ => {}
        }
        Some(packet)
    }

    /// The packet at the hooks of bridges, if it passes those.
    pub(crate) fn in_bridge(&self) -> Option<Self> {
        self.bridge.is_some().then(|| self.at_any_port())
    }

    /// The packet in a chain of the interfaces whose names begin like one of these.
    pub(crate) fn at_devices(&self, is_egress: bool, prefixes: &[String]) -> Option<Self> {
        let is_named = |name: &String| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let mut passed = self.devices[usize::from(is_egress)].iter();
        passed.any(is_named).then(|| self.at_any_port())
    }

    fn at_any_port(&self) -> Self {
        Self {
            interfaces: [None, None],
            ..self.clone()
        }
    }

    /// A byte of the IP header. ECN varies, and DSCP does not.
    pub(crate) const fn network(&self, offset: usize) -> Byte {
        match (self.is_ipv6, offset) {
            (false, 0) => Byte::exactly(0x45),
            (false, 1) => Byte::varying(0x03),
            // The flag "don't fragment".
            (false, 6) => Byte::known(0, !0x40),
            (false, 7) => Byte::exactly(0),
            (false, 9) | (true, 6) => Byte::exactly(self.protocol),
            (false, 8 | 12..20) | (true, 0 | 7..40) => Byte::STEADY,
            (true, 1) => Byte::varying(0x3f),
            _ => Byte::VARIES,
        }
    }

    /// A byte from the transport header on.
    pub(crate) const fn transport(&self, offset: usize) -> Byte {
        match (self.tunnel, offset) {
            (Some(port), 2 | 3) => Byte::exactly(port.to_be_bytes()[offset - 2]),
            // The VXLAN header.
            (Some(_), 8..16) | (None, 0..4) => Byte::STEADY,
            (None, 13) if self.protocol == TCP => Byte::known(ACK, DECISIVE_FLAGS),
            _ => Byte::VARIES,
        }
    }

    /// The name of the incoming (0) or outgoing (1) interface.
    pub(crate) fn name(&self, side: usize) -> Vec<Byte> {
        Byte::name(self.interfaces[side].as_ref())
    }

    /// Whether the source (0) or destination (1) port is in the range.
    pub(crate) fn has_port(&self, side: usize, range: RangeInclusive<u16>) -> Test {
        let port = [0, 1].map(|byte| self.transport(2 * side + byte));
        match range == (0..=u16::MAX) {
            true => Test::Yes,
            false => Test::of(&port, |port| {
                range.contains(&u16::from_be_bytes([port[0], port[1]]))
            }),
        }
    }
}

impl Byte {
    pub(crate) const STEADY: Self = Self::varying(0);
    pub(crate) const VARIES: Self = Self::varying(u8::MAX);

    pub(crate) const fn exactly(value: u8) -> Self {
        Self::known(value, u8::MAX)
    }

    /// The other bits vary.
    const fn known(value: u8, known: u8) -> Self {
        Self {
            value,
            known,
            varies: !known,
        }
    }

    const fn varying(varies: u8) -> Self {
        Self {
            value: 0,
            known: 0,
            varies,
        }
    }

    pub(crate) fn all(bytes: &[u8]) -> Vec<Self> {
        bytes.iter().copied().map(Self::exactly).collect()
    }

    pub(crate) fn name(of: Option<&Interface>) -> Vec<Self> {
        of.map_or_else(|| vec![Self::STEADY; 16], |it| Self::all(&padded(&it.name)))
    }

    /// `self & mask ^ xor`.
    pub(crate) const fn masked(self, mask: u8, xor: u8) -> Self {
        let known = self.known | !mask;
        Self {
            value: (self.value & mask ^ xor) & known,
            known,
            varies: self.varies & mask,
        }
    }
}

impl Test {
    /// Any function of the bytes.
    pub(crate) fn of(bytes: &[Byte], holds: impl FnOnce(&[u8]) -> bool) -> Self {
        if bytes.iter().all(|byte| byte.known == u8::MAX) {
            holds(&Vec::from_iter(bytes.iter().map(|byte| byte.value))).into()
        } else if bytes.iter().any(|byte| byte.varies != 0) {
            Self::Varies
        } else {
            Self::Maybe
        }
    }

    pub(crate) fn equal(bytes: &[Byte], values: &[u8]) -> Self {
        let differs = |(byte, value): (&Byte, &u8)| value & byte.known != byte.value;
        match bytes.iter().zip(values).any(differs) {
            true => Self::No,
            false => Self::of(bytes, |_| true),
        }
    }

    pub(crate) fn or(self, other: Self) -> Self {
        !(!self & !other)
    }

    pub(crate) fn inverted(self, is_inverted: bool) -> Self {
        if is_inverted { !self } else { self }
    }
}

impl From<bool> for Test {
    fn from(holds: bool) -> Self {
        if holds { Self::Yes } else { Self::No }
    }
}

impl BitAnd for Test {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        self.max(other)
    }
}

impl Not for Test {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::Yes => Self::No,
            Self::No => Self::Yes,
            open => open,
        }
    }
}
