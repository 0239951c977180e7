//! The signed list of a network's members, and the invitation that admits further ones.
//!
//! A node is a member if the list has its identity, or if it shows an *admission*: a signature of
//! its identity with the invitation key. Each list has a new invitation key, which only its members
//! get. So nothing that a removed node has stored admits it again.
//!
//! A list also has all removals so far. They tell a node that was removed from one that the admin
//! has not heard of.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prost::Message as _;
use wire::{PeerId, PeerName};
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::entry::{join, split};
use super::signature::{self, SIGNATURE_LEN, Signer};
use super::{hello, proto};
use crate::noise::Fingerprint;

/// Signature contexts.
const LIST: &[u8] = b"weft members 1";
const ADMISSION: &[u8] = b"weft admission 1";

/// Largest list in bytes, which leaves room for the rest of the credentials in their message.
const MAX_BYTES: usize = 120 << 10;

/// A signature of a node's identity with an invitation key.
pub type Admission = [u8; SIGNATURE_LEN];

/// The private invitation key, and the admin that has generated it. Tokens carry it.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct Invitation {
    #[zeroize(skip)]
    admin: PeerId,
    private: [u8; 32],
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Invitation(..)")
    }
}

impl Invitation {
    /// `private` is 32 random bytes.
    pub const fn new(admin: PeerId, private: [u8; 32]) -> Self {
        Self { admin, private }
    }

    /// Decodes [`to_bytes`](Self::to_bytes). None if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (admin, private) = bytes.split_first_chunk()?;
        Some(Self::new(PeerId(*admin), private.try_into().ok()?))
    }

    /// The admin's identity, then the key. Keep them secret.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.admin.0[..], &self.private].concat()
    }

    /// Signs the admission of a node.
    pub fn admit(&self, id: PeerId) -> Admission {
        let mut signature = Vec::new();
        self.signer().sign(&admission_context(id), &mut signature);
        signature.try_into().expect("a signature has this length")
    }

    /// The [tag](MemberList::tag) of its list.
    pub(crate) fn tag(&self) -> u64 {
        tag(&self.signer().public_key())
    }

    /// XEdDSA hashes the key and the message into its nonce, so a constant seed is safe.
    fn signer(&self) -> Signer {
        Signer::new(self.private, [0; 32])
    }
}

fn tag(&[a, b, c, d, e, f, g, h, ..]: &[u8; 32]) -> u64 {
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

fn admission_context(id: PeerId) -> Vec<u8> {
    [ADMISSION, &id.0].concat()
}

/// One removal of a node. It stays on record if the node joins again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Removal {
    /// None if the admin has known only the name.
    pub(crate) id: Option<PeerId>,
    /// None if the node was reinstalled, and the name goes on.
    pub(crate) name: Option<PeerName>,
    /// The [tag](MemberList::tag) of the list that has made it.
    pub(crate) list: u64,
}

impl Removal {
    pub(super) fn to_proto(&self) -> proto::Removal {
        proto::Removal {
            id: join(self.id.as_slice()),
            name: self.name.as_ref().map_or_default(PeerName::to_string),
            list: self.list,
        }
    }

    pub(super) fn from_proto(body: &proto::Removal) -> Self {
        Self {
            id: body.id[..].try_into().ok().map(PeerId),
            name: body.name.parse().ok(),
            list: body.list,
        }
    }
}

/// Identities with their names, where these are known.
pub(crate) type Roll = BTreeMap<PeerId, Option<PeerName>>;

/// A list whose signature is valid. Whether its admin counts is for the reader to decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberList {
    admin: PeerId,
    serial: u64,
    invitation_key: [u8; 32],
    members: Roll,
    /// None in a list of 0.4.0, which removes a node by leaving it out.
    removals: Option<BTreeSet<Removal>>,
    bytes: Vec<u8>,
}

impl MemberList {
    /// Signs a list. None if it is too large, even without the members' names.
    pub(crate) fn sign(
        signer: &mut Signer,
        serial: u64,
        invitation: &Invitation,
        members: &Roll,
        removals: &BTreeSet<Removal>,
    ) -> Option<Self> {
        let names = members.values().map(Option::as_ref);
        let names = names.map(|name| name.map_or_default(PeerName::to_string));
        let mut body = proto::MemberList {
            admin_key: signer.public_key().to_vec(),
            serial,
            invitation_key: invitation.signer().public_key().to_vec(),
            members: join(&Vec::from_iter(members.keys().copied())),
            names: names.collect(),
            removals: removals.iter().map(Removal::to_proto).collect(),
            has_removals: true,
        };
        if body.encoded_len() > MAX_BYTES {
            body.names.clear();
        }
        let mut bytes = (body.encoded_len() <= MAX_BYTES).then(|| body.encode_to_vec())?;
        signer.sign(LIST, &mut bytes);
        Self::verify(&bytes)
    }

    /// Decodes a list. None if it is malformed, or not signed by the admin that it names.
    pub fn verify(bytes: &[u8]) -> Option<Self> {
        let body = proto::MemberList::decode(bytes).ok()?;
        let admin_key = hello::array("admin_key", &body.admin_key).ok()?;
        signature::verify(&admin_key, LIST, bytes)?;
        let names = body.names.iter().map(|name| name.parse().ok());
        let names = names.chain(std::iter::repeat(None));
        let removals = body.removals.iter().map(Removal::from_proto);
        Some(Self {
            admin: Fingerprint::of(&admin_key).id(),
            serial: body.serial,
            invitation_key: hello::array("invitation_key", &body.invitation_key).ok()?,
            members: split(&body.members).into_iter().zip(names).collect(),
            removals: body.has_removals.then(|| removals.collect()),
            bytes: bytes.to_vec(),
        })
    }

    /// The nodes that it names. Others show an admission.
    pub(crate) const fn members(&self) -> &Roll {
        &self.members
    }

    /// All removals so far, if it records them.
    pub(crate) const fn removals(&self) -> Option<&BTreeSet<Removal>> {
        self.removals.as_ref()
    }

    /// The node that has signed it.
    pub const fn admin(&self) -> PeerId {
        self.admin
    }

    /// Its number, which grows with each list.
    pub(crate) const fn serial(&self) -> u64 {
        self.serial
    }

    /// Tells lists apart, also those of two admins with one number: the start of its random key.
    pub(crate) fn tag(&self) -> u64 {
        tag(&self.invitation_key)
    }

    /// The encoding with its signature.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether this is the list's invitation.
    pub fn has_invitation(&self, invitation: &Invitation) -> bool {
        invitation.admin == self.admin && invitation.signer().public_key() == self.invitation_key
    }

    /// Whether a node that shows these admissions is a member.
    pub(crate) fn admits(&self, id: PeerId, admissions: &[Admission]) -> bool {
        let is_valid = |admission: &Admission| {
            signature::verify(&self.invitation_key, &admission_context(id), admission).is_some()
        };
        self.members.contains_key(&id) || admissions.iter().any(is_valid)
    }

    /// Whether it replaces `other`. Equal numbers come from an admin that was restored from a
    /// backup, and the bytes let all nodes choose the same list.
    pub(crate) fn is_after(&self, other: &Self) -> bool {
        (self.serial, &self.bytes) > (other.serial, &other.bytes)
    }
}
