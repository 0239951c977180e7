//! The first message on a connection.

use std::net::SocketAddr;

use wire::peer::ParsePeerNameError;
use wire::{PeerId, PeerName, Vni};

use super::proto;
use crate::stream::{Address, printable};

/// Limit for the software version, in bytes.
const MAX_VERSION_TEXT: usize = 64;

/// A node's introduction.
///
/// It has no address of the sender, because a node does not know under which address others reach
/// it. The receiver takes the address from the connection and returns it in `seen`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Identity, derived from `public_key`. Encrypted connections authenticate the key.
    pub id: PeerId,
    /// Name, unique in the network.
    pub name: PeerName,
    /// Static public key.
    pub public_key: [u8; 32],
    /// A number for each start of the node, greater than before. Distinguishes a restart from a
    /// second connection.
    pub run: u64,
    /// TCP port for control connections; 0 for none.
    pub control_port: u16,
    /// UDP port for VXLAN.
    pub vxlan_port: u16,
    /// VXLAN network identifier.
    pub vni: Vni,
    /// Largest IP packet that it accepts over a direct link, in bytes.
    pub mtu: u16,
    /// Software version, for status.
    pub version: String,
    /// UDP port for sleeve; 0 for none.
    pub sleeve_port: u16,
    /// The receiver's address as observed by the sender: the dialled address or the source address.
    pub seen: Option<SocketAddr>,
    /// Whether the sender has dialled a target that its operator named, not an address from gossip.
    pub is_target: bool,
}

/// Why a Hello is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// A field has the wrong length.
    #[error("invalid {field}: {len} bytes instead of {expected}")]
    Length {
        /// Name of the field.
        field: &'static str,
        /// Its length in bytes.
        len: usize,
        /// The required length in bytes.
        expected: usize,
    },
    /// The name is invalid.
    #[error("invalid name")]
    Name(#[source] ParsePeerNameError),
    /// A number is out of range.
    #[error("invalid {field} {value}: out of range")]
    Range {
        /// Name of the field.
        field: &'static str,
        /// Its value.
        value: u32,
    },
}

impl Hello {
    pub(crate) fn to_proto(&self) -> proto::Hello {
        proto::Hello {
            id: self.id.0.to_vec(),
            name: self.name.as_str().to_owned(),
            public_key: self.public_key.to_vec(),
            run: self.run,
            control_port: self.control_port.into(),
            vxlan_port: self.vxlan_port.into(),
            vni: self.vni.get(),
            mtu: self.mtu.into(),
            version: printable(&self.version, MAX_VERSION_TEXT),
            sleeve_port: self.sleeve_port.into(),
            seen: self.seen.as_ref().map(Address::new),
            is_target: self.is_target,
        }
    }

    pub(crate) fn from_proto(hello: &proto::Hello) -> Result<Self, HelloError> {
        let vxlan_port = port("vxlan_port", hello.vxlan_port)?;
        if vxlan_port == 0 {
            return Err(HelloError::Range {
                field: "vxlan_port",
                value: 0,
            });
        }
        Ok(Self {
            id: PeerId(array("id", &hello.id)?),
            name: hello.name.parse().map_err(HelloError::Name)?,
            public_key: array("public_key", &hello.public_key)?,
            run: hello.run,
            control_port: port("control_port", hello.control_port)?,
            vxlan_port,
            vni: hello.vni.try_into().map_err(|_| HelloError::Range {
                field: "vni",
                value: hello.vni,
            })?,
            mtu: port("mtu", hello.mtu)?,
            version: printable(&hello.version, MAX_VERSION_TEXT),
            sleeve_port: port("sleeve_port", hello.sleeve_port)?,
            seen: hello.seen.as_ref().and_then(Address::read),
            is_target: hello.is_target,
        })
    }
}

/// Converts a 16-bit number, which Protocol Buffers transmit as 32 bits.
pub(crate) fn port(field: &'static str, value: u32) -> Result<u16, HelloError> {
    value
        .try_into()
        .map_err(|_| HelloError::Range { field, value })
}

/// Converts a field of `N` bytes.
pub(crate) fn array<const N: usize>(
    field: &'static str,
    bytes: &[u8],
) -> Result<[u8; N], HelloError> {
    bytes.try_into().map_err(|_| HelloError::Length {
        field,
        len: bytes.len(),
        expected: N,
    })
}
