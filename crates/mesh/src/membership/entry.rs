//! A node's entry: its description for all other nodes.
//!
//! Only its owner writes an entry, and the owner's signature prevents forgery. Other nodes pass on
//! the original bytes, so fields of newer releases survive. Two nodes with the same version of an
//! entry have identical copies.

use std::net::SocketAddr;
use std::sync::Arc;

use prost::Message as _;
use wire::{PeerId, PeerName};

use super::hello::{HelloError, array, port};
use super::members::Access;
use super::proto;
use super::signature::{self, Signer};
use crate::links::Reach;
use crate::noise::Fingerprint;
use crate::rng::mix;
use crate::stream::{Address, printable};
use wire::membership::Groups;

/// Largest entry, in bytes: 256 neighbours (2 KiB), a [`Reach`] (2 KiB), 256 groups (1.5 KiB), 16
/// addresses and the rest, with room for future fields.
pub const MAX_ENTRY: usize = 8 << 10;
/// Limit for the neighbours in an entry.
pub(crate) const MAX_NEIGHBOURS: usize = 256;
/// Limit for each of the two address lists in an entry.
pub(crate) const MAX_ADDRESSES: usize = 8;
/// Limit for the encoded address blocks, in bytes: eight IPv6 blocks take at most 232.
pub(crate) const MAX_BLOCKS: usize = 256;
/// Identity, version and run ID precede the body.
const HEADER_LEN: usize = 24;
/// Upper bound for versions, because broadcast sequence numbers are versions times 65,536.
const VERSIONS: u64 = 1 << 48;
/// Signature context.
const CONTEXT: &[u8] = b"weft entry 1";
/// Limit for the software version, in bytes.
const MAX_VERSION_TEXT: usize = 64;

/// A node's description of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The owner's identity.
    pub id: PeerId,
    /// Grows with each change. The highest version counts.
    pub version: u64,
    /// The run ID of the node when it wrote the entry.
    pub run: u64,
    /// The router has stopped, or the node has left the network. Only `permanent` counts then.
    pub left: bool,
    /// The node has left the network, and does not return with the next start of its router.
    pub permanent: bool,
    /// Name.
    pub name: PeerName,
    /// Static public key.
    pub public_key: [u8; 32],
    /// Addresses for control connections as observed by peers, best first.
    pub addresses: Vec<SocketAddr>,
    /// Addresses of the node's interfaces, best first. Empty if there is only one and peers have
    /// observed it. Two nodes may have the same address, so it is used only after a probe has
    /// identified the node.
    pub interfaces: Vec<SocketAddr>,
    /// UDP port for VXLAN.
    pub vxlan_port: u16,
    /// UDP port for sleeve; 0 for none.
    pub sleeve_port: u16,
    /// UDP port of the VXLAN device on its bridge; 0 for none.
    pub kernel_port: u16,
    /// Observed address of its sleeve datagrams, if a NAT translates it.
    pub sleeve_seen: Option<SocketAddr>,
    /// Largest IP packet that it accepts from the overlay, in bytes.
    pub mtu: u16,
    /// Software version, for status.
    pub software: String,
    /// Peers with an established control connection, in ascending order.
    pub neighbours: Vec<PeerId>,
    /// Peers that it reaches directly over sleeve.
    pub reach: Reach,
    /// Multicast groups that its pods have joined.
    pub groups: Groups,
    /// The node's address blocks, encoded by the `ipam` crate. None if not known yet.
    pub blocks: Option<Vec<u8>>,
    /// The node is often off, so its absence is no fault.
    pub roaming: bool,
    /// Its admin, member list and admission.
    pub access: Access,
}

/// An entry, and the bytes that its owner wrote.
#[derive(Debug, PartialEq, Eq)]
pub struct EncodedEntry {
    entry: Entry,
    bytes: Box<[u8]>,
}

/// The fields that identify an encoded entry without parsing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Stamp {
    /// The owner's identity.
    pub id: PeerId,
    /// The version.
    pub version: u64,
    /// The owner's run ID.
    pub run: u64,
}

impl Stamp {
    /// Reads the start of an encoded entry. None if it is too short.
    pub fn peek(bytes: &[u8]) -> Option<Self> {
        let [id, version, run] = bytes.first_chunk::<HEADER_LEN>()?.as_chunks::<8>().0 else {
            return None;
        };
        Some(Self {
            id: PeerId(*id),
            version: u64::from_be_bytes(*version),
            run: u64::from_be_bytes(*run),
        })
    }

    /// Whether this entry is newer than `other` from the same owner. The run ID decides between
    /// equal versions, which exist only if two nodes have the same identity.
    pub fn replaces(&self, other: &Self) -> bool {
        (self.version, self.run) > (other.version, other.run)
    }
}

impl EncodedEntry {
    /// Encodes and signs an entry.
    pub fn sign(mut entry: Entry, signer: &mut Signer) -> Arc<Self> {
        entry.addresses.truncate(MAX_ADDRESSES);
        entry.interfaces.truncate(MAX_ADDRESSES);
        entry.neighbours.truncate(MAX_NEIGHBOURS);
        entry.software = printable(&entry.software, MAX_VERSION_TEXT);
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(&entry.id.0);
        bytes.extend_from_slice(&entry.version.to_be_bytes());
        bytes.extend_from_slice(&entry.run.to_be_bytes());
        bytes.extend_from_slice(&body(&entry).encode_to_vec());
        signer.sign(CONTEXT, &mut bytes);
        Arc::new(Self {
            entry,
            bytes: bytes.into(),
        })
    }

    /// Decodes an entry from another node and checks that its owner wrote it.
    ///
    /// # Errors
    /// Those of [`read`](Self::read), or an invalid identity, signature or version.
    pub fn verify(bytes: &[u8]) -> Result<Arc<Self>, EntryError> {
        let entry = Self::read(bytes)?;
        let Entry {
            id,
            version,
            public_key,
            ..
        } = &entry.entry;
        if Fingerprint::of(public_key).id() != *id {
            return Err(EntryError::Identity(*id));
        }
        if *version >= VERSIONS {
            return Err(EntryError::Version(*version));
        }
        if signature::verify(public_key, CONTEXT, bytes).is_none() {
            return Err(EntryError::Signature(*id));
        }
        Ok(entry)
    }

    /// Decodes an entry without checking who wrote it.
    ///
    /// # Errors
    /// The length is wrong, the body is not valid Protocol Buffers, a field is out of range, or there
    /// is no signature.
    pub fn read(bytes: &[u8]) -> Result<Arc<Self>, EntryError> {
        if bytes.len() > MAX_ENTRY {
            return Err(EntryError::Length(bytes.len()));
        }
        let stamp = Stamp::peek(bytes).ok_or(EntryError::Length(bytes.len()))?;
        let body = proto::Entry::decode(&bytes[HEADER_LEN..])?;
        if body.signature.is_empty() {
            return Err(EntryError::Signature(stamp.id));
        }
        Ok(Arc::new(Self {
            entry: parse(stamp, &body)?,
            bytes: bytes.into(),
        }))
    }

    /// The fields that identify this entry.
    pub const fn stamp(&self) -> Stamp {
        Stamp {
            id: self.entry.id,
            version: self.entry.version,
            run: self.entry.run,
        }
    }

    /// The original encoding.
    pub const fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl std::ops::Deref for EncodedEntry {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        &self.entry
    }
}

impl Entry {
    /// The node whose member lists the owner accepts.
    pub const fn admin(&self) -> Option<PeerId> {
        self.access.admin
    }

    /// Whether the entry lists this node as a neighbour.
    pub fn lists(&self, peer: PeerId) -> bool {
        !self.left && self.neighbours.binary_search(&peer).is_ok()
    }

    /// All addresses for control connections without duplicates, those observed by peers first.
    pub fn all_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let unseen = |address: &&SocketAddr| !self.addresses.contains(address);
        let unseen = self.interfaces.iter().filter(unseen);
        self.addresses.iter().chain(unseen).copied()
    }

    /// Whether both entries are equal in everything that the data link to the node depends on.
    pub(crate) fn links_like(&self, other: &Self) -> bool {
        let ports = |entry: &Self| (entry.run, entry.vxlan_port, entry.sleeve_port, entry.mtu);
        ports(self) == ports(other)
            && self.name == other.name
            && self.sleeve_seen == other.sleeve_seen
            && self.addresses == other.addresses
            && self.interfaces == other.interfaces
            && self.reach == other.reach
    }
}

/// Why an entry is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The length is out of range.
    #[error("invalid entry length {0}: must be between 24 and {MAX_ENTRY} bytes")]
    Length(usize),
    /// The body is not valid Protocol Buffers.
    #[error("the entry is not valid Protocol Buffers")]
    Body(#[from] prost::DecodeError),
    /// A field is out of range.
    #[error("the entry has an invalid field")]
    Value(#[from] HelloError),
    /// The identity does not match the key.
    #[error("the identity {0} does not match the entry's key")]
    Identity(PeerId),
    /// The signature is missing or wrong.
    #[error("the entry is not signed by its owner {0}")]
    Signature(PeerId),
    /// The version is out of range.
    #[error("invalid version {0}: must be below {VERSIONS}")]
    Version(u64),
}

/// A hash that identifies a version of an entry. Rosters are compared by sums of these hashes.
pub(crate) fn fingerprint(stamp: Stamp) -> u64 {
    mix(u64::from_be_bytes(stamp.id.0) ^ mix(stamp.version))
}

fn body(entry: &Entry) -> proto::Entry {
    let (reach_only, reach) = match &entry.reach {
        Reach::AllExcept(list) => (false, list),
        Reach::Only(list) => (true, list),
    };
    let (groups_known, groups) = match &entry.groups {
        Groups::All => (false, Vec::new()),
        Groups::Only(list) => (true, list.iter().flat_map(|mac| mac.0).collect()),
    };
    proto::Entry {
        left: entry.left,
        permanent: entry.permanent,
        name: entry.name.as_str().to_owned(),
        public_key: entry.public_key.to_vec(),
        addresses: entry.addresses.iter().map(Address::new).collect(),
        vxlan_port: entry.vxlan_port.into(),
        sleeve_port: entry.sleeve_port.into(),
        kernel_port: entry.kernel_port.into(),
        sleeve_seen: entry.sleeve_seen.as_ref().map(Address::new),
        mtu: entry.mtu.into(),
        software: entry.software.clone(),
        neighbours: join(&entry.neighbours),
        reach_only,
        reach: join(reach),
        groups_known,
        groups,
        signature: Vec::new(),
        interfaces: entry.interfaces.iter().map(Address::new).collect(),
        blocks: entry.blocks.clone(),
        roaming: entry.roaming,
        access: Some(entry.access.to_proto()),
    }
}

fn parse(stamp: Stamp, body: &proto::Entry) -> Result<Entry, EntryError> {
    let reach = split(&body.reach);
    let reach = if body.reach_only {
        Reach::Only(reach)
    } else {
        Reach::AllExcept(reach)
    };
    let mut neighbours = split(&body.neighbours);
    neighbours.sort_unstable();
    neighbours.dedup();
    neighbours.truncate(MAX_NEIGHBOURS);
    let addresses = |list: &[Address]| {
        let readable = list.iter().filter_map(Address::read);
        readable.take(MAX_ADDRESSES).collect()
    };
    Ok(Entry {
        id: stamp.id,
        version: stamp.version,
        run: stamp.run,
        left: body.left,
        permanent: body.left && body.permanent,
        name: body.name.parse().map_err(HelloError::Name)?,
        public_key: array("public_key", &body.public_key)?,
        addresses: addresses(&body.addresses),
        interfaces: addresses(&body.interfaces),
        vxlan_port: port("vxlan_port", body.vxlan_port)?,
        sleeve_port: port("sleeve_port", body.sleeve_port)?,
        kernel_port: port("kernel_port", body.kernel_port)?,
        sleeve_seen: body.sleeve_seen.as_ref().and_then(Address::read),
        mtu: port("mtu", body.mtu)?,
        software: printable(&body.software, MAX_VERSION_TEXT),
        neighbours,
        reach: reach.normalised(),
        groups: if body.groups_known {
            Groups::read(&body.groups)
        } else {
            Groups::All
        },
        blocks: body
            .blocks
            .clone()
            .filter(|blocks| blocks.len() <= MAX_BLOCKS),
        roaming: body.roaming,
        access: body.access.as_ref().map_or_default(Access::from_proto),
    })
}

pub(super) fn join(ids: &[PeerId]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.0).collect()
}

pub(super) fn split(bytes: &[u8]) -> Vec<PeerId> {
    bytes
        .as_chunks::<8>()
        .0
        .iter()
        .copied()
        .map(PeerId)
        .collect()
}

#[cfg(test)]
pub(crate) mod tests;
