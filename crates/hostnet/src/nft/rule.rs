//! Rules as lists of expressions, and their encoding.
//!
//! Expressions exchange values through registers. Fields in successive registers form the key of a
//! set.
//!
//! The kernel evaluates some expressions inline: aligned loads of up to four bytes from the IP header
//! on, tests for equality, and masks of four bytes (`nft_do_chain`, net/netfilter/nf_tables_core.c).
//! Each other one costs a call, so a rule that all packets meet begins with these.

use std::time::Duration;

use nix::libc;

use super::message::{Attributes, attributes};
use super::{hash, notes};

/// A rule: a list of expressions, evaluated until one does not match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule(pub Vec<Expr>);

/// An expression of a rule.
///
/// `nft` loads a listed [`Lookup`](Self::Lookup) only if it knows the type of each field of the key.
/// For an address, the same rule has to check the packet's family first. For a MAC address in an
/// `inet` table, it has to check [`Meta::InType`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expr {
    /// Loads packet metadata into the first register.
    Meta(Meta),
    /// Loads [`Meta::L4Proto`] into any register.
    TransportProtocol(Register),
    /// Loads bytes of the packet.
    Payload {
        /// The header that the offset refers to.
        base: Base,
        /// Offset in bytes.
        offset: u32,
        /// Length in bytes, at most 16.
        len: u32,
        /// Where to store them.
        to: Register,
    },
    /// Loads what connection tracking knows of the packet's connection. The rule does not match if
    /// it has none.
    Tracked {
        /// What to load.
        key: Tracked,
        /// Where to store it.
        to: Register,
    },
    /// Stores the first register in the connection's mark.
    SetMark,
    /// Tracks the packet in the zone in the first register (two bytes in host byte order), apart
    /// from packets with the same addresses and ports. Answers need no zone. Only before connection
    /// tracking; the first zone stays.
    SetZone,
    /// Replaces this many bytes of the first register by their [`hash`](super::hash()), four bytes in
    /// host byte order.
    Hash(u32),
    /// Loads the ID of a control group (version 2) of the packet's socket into the first register,
    /// eight bytes in host byte order. Level 1 is below the root. Fails before Linux 5.13.
    ///
    /// Compare its [`Hash`](Self::Hash): `nft` lists an ID as a path, which is missing at boot.
    ControlGroup(u32),
    /// Writes the start of the first register into the frame's Ethernet header.
    WriteLink {
        /// Offset in bytes.
        offset: u32,
        /// Length in bytes, at most 16.
        len: u32,
    },
    /// Stores the first register as the packet's [`Meta::Mark`] or [`Meta::PacketType`].
    SetMeta(Meta),
    /// Loads a constant of at most 16 bytes.
    Constant {
        /// The constant.
        value: Vec<u8>,
        /// Where to store it.
        to: Register,
    },
    /// Applies a bit mask to the first register. `nft` lists one for an interface's name as a text,
    /// which ends at the first zero. `nft` 1.1.3 garbles some with gaps between their bits.
    Mask(Vec<u8>),
    /// Applies the first bit mask to the first register, and then inverts the bits of the second.
    MaskAndFlip(Vec<u8>, Vec<u8>),
    /// Continues if the comparison with the first register is true.
    Compare(Operator, Vec<u8>),
    /// Continues if the loaded key is in a set, or is not.
    Lookup {
        /// The set.
        set: String,
        /// Where the key is.
        key: Register,
        /// Continue if the key is not in the set.
        absent: bool,
    },
    /// Adds the key in the first register to a set with a timeout, or starts its time again. That
    /// time is the set's, unless the rule has its own.
    Remember(String, Option<Duration>),
    /// Adds the key in the first register to a set with a timeout. A known key keeps its time.
    Add(String),
    /// Deletes the key in the first register from a set with a timeout, if it is there.
    Delete(String),
    /// Continues if the loaded key is in a map, and loads its value. `nft` has no syntax for that,
    /// and lists the rule without this condition. Only another `Find` may use the value.
    Find {
        /// The map.
        map: String,
        /// Where the key is.
        key: Register,
        /// Where to store the value.
        to: Register,
    },
    /// Loads the route type for the source address into the first register (`RTN_LOCAL` etc., four
    /// bytes in host byte order).
    SourceType,
    /// The same for the destination address.
    DestinationType,
    /// Loads the index of the incoming interface into the first register if the route to the source
    /// address leads there, and else 0 (four bytes). Only for packets that come in.
    SourceInterface,
    /// Loads the next hop of the packet's route into the first register: the destination itself, if
    /// it is on the link. Only for packets that leave, and after a check of the family.
    NextHop(Field),
    /// Increments a counter of the table.
    Count(String),
    /// Increments the rule's own counter, which all rules of iptables have.
    CountHere,
    /// Continues for at most this number of packets per second.
    Limit(u32),
    /// The same for each key in the first register. A set with a timeout remembers the keys. Does not
    /// match if that is full.
    LimitEach(String, u32),
    /// Sends the start of the packet to the readers of a group (`NETLINK_NETFILTER`).
    Log {
        /// The group.
        group: u16,
        /// Number of bytes of the packet.
        len: u32,
        /// A text for the readers.
        prefix: String,
    },
    /// Holds the packet in a [`PacketQueue`](super::PacketQueue). It then goes on to the next base
    /// chain, and at once if nobody has bound the queue.
    Queue(u16),
    /// Reports the packet's further path to [`Trace`](super::Trace) if the first register is 1.
    Trace,
    /// Disables connection tracking.
    NoTrack,
    /// Replaces the source address by that of the outgoing interface, with a random port.
    Masquerade,
    /// Sends the connection to this machine, to the port in the first register: to the address of
    /// the incoming interface, or to loopback.
    Redirect,
    /// Sends the connection to the address in the first register.
    Translate {
        /// The family of the address.
        family: Field,
        /// Where the new port is; `None` keeps it.
        port: Option<Register>,
    },
    /// Gives the connection the source address in the first register, of this family.
    TranslateSource(Field),
    /// The same with a random port, as [`Masquerade`](Self::Masquerade) chooses it.
    TranslateSourceAndPort(Field),
    /// Drops a TCP segment, and sends a reset to its sender.
    Reset,
    /// Ends the rule with a verdict.
    Verdict(Verdict),
    /// A text of at most 127 bytes that `nft` lists with the rule. It does nothing.
    Comment(&'static str),
}

/// Packet metadata (`enum nft_meta_keys`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Meta {
    /// The ethertype, two bytes in network byte order.
    Protocol = 1,
    /// The packet's mark, four bytes in host byte order.
    Mark = 3,
    /// Name of the incoming interface, 16 bytes.
    InName = 6,
    /// Name of the outgoing interface, 16 bytes.
    OutName = 7,
    /// Type of the incoming interface (`ARPHRD_*`), two bytes in host byte order.
    InType = 8,
    /// The user of the sending socket, four bytes in host byte order. The rule does not match packets
    /// that no program of this namespace has sent.
    User = 10,
    /// Address family: 2 for IPv4, 10 for IPv6. One byte.
    NfProto = 15,
    /// Transport protocol, one byte.
    L4Proto = 16,
    /// The type of the packet, one byte (`PACKET_*` in linux/if_packet.h).
    PacketType = 19,
}

/// The header that an offset refers to (`enum nft_payload_bases`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Base {
    /// The Ethernet header.
    Link = 0,
    /// The network header, such as IP.
    Network = 1,
    /// The transport header.
    Transport = 2,
}

/// The index of a register with four bytes. Longer values continue in the next ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Register(pub u8);

impl Register {
    /// The first register.
    pub const FIRST: Self = Self(0);

    /// The kernel has two names for the first one (`NFT_REG_1`, `NFT_REG32_00`).
    const fn number(self) -> u32 {
        match self.0 {
            0 => FIRST,
            index => 8 + index as u32,
        }
    }
}

/// What connection tracking knows of a connection. The client opened it, and the server is the one
/// that answers, after address translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tracked {
    /// The packet's state, four bytes in host byte order (`NF_CT_STATE_BIT`). Also known for
    /// packets without a connection.
    State,
    /// Whether the server sent the packet: one byte, 0 or 1.
    IsReply,
    /// What happened to the connection, four bytes in host byte order (`enum ip_conntrack_status`).
    Status,
    /// The connection's mark, four bytes in host byte order.
    Mark,
    /// The client's address. The rule does not match connections of another family.
    Client(Field),
    /// The server's address. The rule does not match connections of another family.
    Server(Field),
    /// The address that the client has sent to, such as that of a Service.
    Asked(Field),
    /// The address that the server answers to, such as that of masquerading.
    Answered(Field),
    /// The transport protocol, one byte.
    Protocol,
    /// The client's port, two bytes in network byte order.
    ClientPort,
    /// The port that the client has sent to, two bytes in network byte order.
    AskedPort,
    /// The server's port, two bytes in network byte order.
    ServerPort,
    /// The zone of the client's packets, two bytes in host byte order.
    Zone,
    /// Number of bytes in both directions, eight bytes in host byte order. A rule that loads it
    /// makes the kernel count the packets and bytes of all new connections in the network
    /// namespace, even if no packet passes the rule (`nft_ct_get_init`, net/netfilter/nft_ct.c).
    Bytes,
}

impl Tracked {
    /// `enum nft_ct_keys`, and the direction of an address or port.
    const fn encoded(self) -> (u32, Option<u8>) {
        const ORIGINAL: u8 = 0;
        const REPLY: u8 = 1;
        const fn source(field: Field) -> u32 {
            match field {
                Field::Ipv4 => 19,
                _ => 21,
            }
        }
        match self {
            Self::State => (0, None),
            Self::IsReply => (1, None),
            Self::Status => (2, None),
            Self::Mark => (3, None),
            Self::Client(family) => (source(family), Some(ORIGINAL)),
            Self::Server(family) => (source(family), Some(REPLY)),
            Self::Asked(Field::Ipv4) => (20, Some(ORIGINAL)),
            Self::Asked(_) => (22, Some(ORIGINAL)),
            Self::Answered(Field::Ipv4) => (20, Some(REPLY)),
            Self::Answered(_) => (22, Some(REPLY)),
            Self::Protocol => (10, None),
            Self::ClientPort => (11, Some(ORIGINAL)),
            Self::AskedPort => (12, Some(ORIGINAL)),
            Self::ServerPort => (11, Some(REPLY)),
            Self::Zone => (17, Some(ORIGINAL)),
            Self::Bytes => (15, None),
        }
    }
}

/// A comparison operator (`enum nft_cmp_ops`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Operator {
    /// Equal.
    Is = 0,
    /// Not equal.
    IsNot = 1,
    /// Less or equal, byte by byte.
    AtMost = 3,
    /// Greater or equal, byte by byte.
    AtLeast = 5,
}

/// A verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Drops the packet.
    Drop,
    /// Accepts the packet. Later chains can still drop it.
    Accept,
    /// Continues in another chain, and then here.
    Jump(String),
    /// Continues in another chain.
    Goto(String),
    /// Returns to the rule after the last jump.
    Return,
}

/// The type of a field in a set key. It determines the length, and how `nft` displays the field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// An interface's name.
    Interface,
    /// An Ethernet address.
    Ether,
    /// An IPv4 address.
    Ipv4,
    /// An IPv6 address.
    Ipv6,
    /// A port of TCP or UDP. Only in a key with several fields.
    Port,
    /// A transport protocol. Only in a key with several fields.
    Protocol,
    /// A number of four bytes.
    Number,
    /// The result of [`Expr::Hash`]. Only as the whole key.
    Hash,
    /// A [`Meta::PacketType`]. Only as the whole key.
    PacketType,
}

impl Field {
    /// Length in a key, in bytes.
    pub const fn size(self) -> u32 {
        match self {
            Self::Interface | Self::Ipv6 => 16,
            Self::Ether => 8,
            Self::Ipv4 | Self::Port | Self::Protocol | Self::Number | Self::Hash => 4,
            Self::PacketType => 1,
        }
    }

    /// The type number that `nft` uses for display (`enum datatypes`).
    pub(super) const fn shown_as(self) -> u32 {
        match self {
            Self::Hash => 4,
            Self::Ipv4 => 7,
            Self::Ipv6 => 8,
            Self::Ether => 9,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::Number => 19,
            Self::PacketType => 31,
            Self::Interface => 41,
        }
    }
}

/// An interface's name as rules compare it, padded to `IFNAMSIZ` bytes.
pub fn padded(interface: &str) -> Vec<u8> {
    let mut name = interface.as_bytes().to_vec();
    name.resize(libc::IFNAMSIZ, 0);
    name
}

/// `NFT_REG_1`: the first 16 bytes.
const FIRST: u32 = 1;
/// `NFT_REG_VERDICT`.
const VERDICT: u32 = 0;
/// `NFT_OBJECT_COUNTER`.
pub(super) const COUNTER: u32 = 1;
/// `NF_NAT_RANGE_PROTO_RANDOM_FULLY`.
const FULLY_RANDOM: u32 = 1 << 4;
/// `NFT_FIB_RESULT_ADDRTYPE`.
const FIB_ADDRESS_TYPE: u32 = 3;
/// `NFT_FIB_RESULT_OIF`.
const FIB_INTERFACE: u32 = 1;
/// `NFTA_FIB_F_SADDR`.
const FIB_SOURCE: u32 = 1;
/// `NFTA_FIB_F_DADDR`.
const FIB_DESTINATION: u32 = 1 << 1;
/// `NFTA_FIB_F_IIF`.
const FIB_INCOMING: u32 = 1 << 3;
const NFTA_DYNSET_EXPR: u16 = 7;
/// `NFTA_LIST_ELEM`.
pub(super) const LIST_ELEM: u16 = 1;
/// `NFTA_DATA_VALUE`.
pub(super) const DATA_VALUE: u16 = 1;

impl Rule {
    /// A hash of the rule (FNV-1a, 48 bits). It is stored with the rule in the kernel, so that rules
    /// can be compared without parsing them.
    pub fn digest(&self) -> u64 {
        let bytes = attributes(|attributes| self.encode(attributes));
        notes::digest(bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        }))
    }

    /// Encodes the rule as a list of expressions (`NFTA_RULE_EXPRESSIONS`).
    pub(super) fn encode(&self, list: &mut Attributes<'_>) {
        for expr in self.0.iter().filter(|expr| expr.name().is_some()) {
            list.nest(LIST_ELEM, |element| expr.encode_named(element));
        }
    }
}

impl Expr {
    /// The kernel's name for it. A comment is user data.
    pub(super) const fn name(&self) -> Option<&'static str> {
        Some(match self {
            Self::Meta(_) | Self::TransportProtocol(_) | Self::Trace | Self::SetMeta(_) => "meta",
            Self::Payload { .. } | Self::WriteLink { .. } => "payload",
            Self::Tracked { .. } | Self::SetMark | Self::SetZone => "ct",
            Self::Hash(_) => "hash",
            Self::ControlGroup(_) => "socket",
            Self::Redirect => "redir",
            Self::Reset => "reject",
            Self::Translate { .. } | Self::TranslateSource(_) | Self::TranslateSourceAndPort(_) => {
                "nat"
            }
            Self::Mask(_) | Self::MaskAndFlip(..) => "bitwise",
            Self::Compare(..) => "cmp",
            Self::Lookup { .. } | Self::Find { .. } => "lookup",
            Self::SourceType | Self::DestinationType | Self::SourceInterface => "fib",
            Self::NextHop(_) => "rt",
            Self::Remember(..) | Self::Add(_) | Self::Delete(_) | Self::LimitEach(..) => "dynset",
            Self::Count(_) => "objref",
            Self::CountHere => "counter",
            Self::Limit(_) => "limit",
            Self::Log { .. } => "log",
            Self::Queue(_) => "queue",
            Self::NoTrack => "notrack",
            Self::Masquerade => "masq",
            Self::Constant { .. } | Self::Verdict(_) => "immediate",
            Self::Comment(_) => return None,
        })
    }

    fn encode_named(&self, element: &mut Attributes<'_>) {
        element.text(1, self.name().unwrap_or_default());
        element.nest(2, |data| self.encode(data));
    }

    fn encode(&self, data: &mut Attributes<'_>) {
        match self {
            Self::Meta(key) => {
                data.be32(1, FIRST);
                data.be32(2, *key as u32);
            }
            Self::TransportProtocol(to) => {
                data.be32(1, to.number());
                data.be32(2, Meta::L4Proto as u32);
            }
            // `NFT_REJECT_TCP_RST`.
            Self::Reset => data.be32(1, 1),
            Self::Payload {
                base,
                offset,
                len,
                to,
            } => {
                data.be32(1, to.number());
                data.be32(2, *base as u32);
                data.be32(3, *offset);
                data.be32(4, *len);
            }
            Self::Tracked { key, to } => {
                let (key, direction) = key.encoded();
                data.be32(1, to.number());
                data.be32(2, key);
                if let Some(direction) = direction {
                    data.bytes(3, &[direction]);
                }
            }
            Self::SetMark => {
                data.be32(2, Tracked::Mark.encoded().0);
                data.be32(4, FIRST);
            }
            Self::SetZone => {
                let (key, direction) = Tracked::Zone.encoded();
                data.be32(2, key);
                data.bytes(3, direction.as_slice());
                data.be32(4, FIRST);
            }
            Self::Hash(len) => {
                data.be32(1, FIRST);
                data.be32(2, FIRST);
                data.be32(3, *len);
                data.be32(4, hash::MODULUS);
                // Without a seed, the kernel chooses one.
                data.be32(5, hash::SEED);
            }
            Self::ControlGroup(level) => {
                // `NFT_SOCKET_CGROUPV2`.
                data.be32(1, 3);
                data.be32(2, FIRST);
                data.be32(3, *level);
            }
            Self::Redirect => data.be32(1, FIRST),
            Self::Translate { family, port } => {
                // `NFT_NAT_DNAT`, and `NFPROTO_IPV4` or `NFPROTO_IPV6`.
                data.be32(1, 1);
                data.be32(2, if *family == Field::Ipv4 { 2 } else { 10 });
                data.be32(3, FIRST);
                if let Some(port) = port {
                    data.be32(5, port.number());
                }
            }
            Self::TranslateSource(family) => {
                // `NFT_NAT_SNAT`, and `NFPROTO_IPV6` or `NFPROTO_IPV4`.
                data.be32(1, 0);
                data.be32(2, if *family == Field::Ipv6 { 10 } else { 2 });
                data.be32(3, FIRST);
            }
            Self::TranslateSourceAndPort(family) => {
                Self::TranslateSource(*family).encode(data);
                // `NFTA_NAT_FLAGS`.
                data.be32(7, FULLY_RANDOM);
            }
            Self::WriteLink { offset, len } => {
                data.be32(2, Base::Link as u32);
                data.be32(3, *offset);
                data.be32(4, *len);
                data.be32(5, FIRST);
            }
            Self::SetMeta(key) => {
                data.be32(2, *key as u32);
                data.be32(3, FIRST);
            }
            Self::Constant { value, to } => {
                data.be32(1, to.number());
                data.nest(2, |constant| constant.bytes(DATA_VALUE, value));
            }
            Self::Mask(mask) => encode_bitwise(data, mask, &vec![0; mask.len()]),
            Self::MaskAndFlip(mask, bits) => encode_bitwise(data, mask, bits),
            Self::Compare(operator, value) => {
                data.be32(1, FIRST);
                data.be32(2, *operator as u32);
                data.nest(3, |operand| operand.bytes(DATA_VALUE, value));
            }
            Self::Lookup { set, key, absent } => {
                data.text(1, set);
                data.be32(2, key.number());
                data.be32(5, u32::from(*absent));
            }
            Self::Remember(set, timeout) => {
                data.text(1, set);
                // `NFT_DYNSET_OP_UPDATE`.
                data.be32(3, 1);
                data.be32(4, FIRST);
                if let Some(timeout) = timeout {
                    data.millis(6, *timeout);
                }
            }
            Self::Add(set) | Self::Delete(set) => {
                data.text(1, set);
                // `NFT_DYNSET_OP_ADD` and `NFT_DYNSET_OP_DELETE`.
                data.be32(3, if matches!(self, Self::Add(_)) { 0 } else { 2 });
                data.be32(4, FIRST);
            }
            Self::Find { map, key, to } => {
                data.text(1, map);
                data.be32(2, key.number());
                data.be32(3, to.number());
            }
            Self::SourceType => {
                data.be32(1, FIRST);
                data.be32(2, FIB_ADDRESS_TYPE);
                data.be32(3, FIB_SOURCE);
            }
            Self::DestinationType => {
                data.be32(1, FIRST);
                data.be32(2, FIB_ADDRESS_TYPE);
                data.be32(3, FIB_DESTINATION);
            }
            Self::SourceInterface => {
                data.be32(1, FIRST);
                data.be32(2, FIB_INTERFACE);
                data.be32(3, FIB_SOURCE | FIB_INCOMING);
            }
            Self::NextHop(family) => {
                // `NFT_RT_NEXTHOP4` and `NFT_RT_NEXTHOP6`.
                data.be32(1, FIRST);
                data.be32(2, if *family == Field::Ipv4 { 1 } else { 2 });
            }
            Self::Count(counter) => {
                data.be32(1, COUNTER);
                data.text(2, counter);
            }
            Self::CountHere => {
                data.be64(1, 0);
                data.be64(2, 0);
            }
            Self::Limit(packets) => {
                const SECOND: u64 = 1;
                data.be64(1, u64::from(*packets));
                data.be64(2, SECOND);
                // The burst.
                data.be32(3, *packets);
            }
            Self::LimitEach(set, packets) => {
                Self::Remember(set.clone(), None).encode(data);
                data.nest(NFTA_DYNSET_EXPR, |inner| {
                    Self::Limit(*packets).encode_named(inner)
                });
            }
            Self::Log { group, len, prefix } => {
                data.bytes(1, &group.to_be_bytes());
                // `nft` 1.1 lists an empty text, and refuses it.
                if !prefix.is_empty() {
                    data.text(2, prefix);
                }
                data.be32(3, *len);
            }
            Self::Queue(number) => {
                data.bytes(1, &number.to_be_bytes());
                // `NFT_QUEUE_FLAG_BYPASS`.
                data.bytes(3, &1_u16.to_be_bytes());
            }
            Self::Trace => {
                // `NFT_META_NFTRACE`.
                data.be32(2, 12);
                data.be32(3, FIRST);
            }
            Self::NoTrack | Self::Comment(_) => {}
            Self::Masquerade => data.be32(1, FULLY_RANDOM),
            Self::Verdict(verdict) => {
                let (code, chain): (i32, _) = match verdict {
                    Verdict::Drop => (0, None),
                    Verdict::Accept => (1, None),
                    Verdict::Jump(chain) => (-3, Some(chain)),
                    Verdict::Goto(chain) => (-4, Some(chain)),
                    Verdict::Return => (-5, None),
                };
                data.be32(1, VERDICT);
                data.nest(2, |value| {
                    value.nest(2, |verdict| {
                        verdict.be32(1, code.cast_unsigned());
                        if let Some(chain) = chain {
                            verdict.text(2, chain);
                        }
                    });
                });
            }
        }
    }
}

/// Computes `(register & mask) ^ flipped`.
fn encode_bitwise(data: &mut Attributes<'_>, mask: &[u8], flipped: &[u8]) {
    data.be32(1, FIRST);
    data.be32(2, FIRST);
    data.be32(3, u32::try_from(mask.len()).unwrap_or(u32::MAX));
    data.nest(4, |value| value.bytes(DATA_VALUE, mask));
    data.nest(5, |value| value.bytes(DATA_VALUE, flipped));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_that_differ_have_different_digests() {
        let name = |text: &str| {
            Rule(vec![
                Expr::Meta(Meta::InName),
                Expr::Compare(Operator::Is, text.into()),
                Expr::Verdict(Verdict::Drop),
            ])
        };
        assert_eq!(name("vw").digest(), name("vw").digest());
        assert_ne!(name("vw").digest(), name("vx").digest());
    }
}
