//! What a node tells its peers about membership, and what it stores.

use prost::Message as _;
use wire::PeerId;

use super::Members;
use super::newcomers::{Ages, Newcomers};
use crate::membership::entry::{join, split};
use crate::membership::member_list::{Admission, Invitation, MemberList, Removal};
use crate::membership::proto;
use crate::membership::statement::{Edition, Statement, Topic};

/// What a node tells its peers about membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The sender's encoded [`MemberList`]; empty if it has none.
    pub list: Vec<u8>,
    /// The sender's admissions: the one that it has, and that of a new token.
    pub admissions: Vec<Admission>,
    /// The list's invitation. Only members get it.
    pub invitation: Option<Invitation>,
    /// They count only beside the invitation, which proves that the sender is a member.
    pub ages: Ages,
    /// The encoded statements by which the last admins have named their successors, oldest first.
    pub handovers: Vec<Vec<u8>>,
    /// The policies that the sender has; the number 0 for none. None if it takes no policies.
    pub policies: Option<Edition>,
}

/// The part of an entry that concerns membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Access {
    /// The node whose lists the owner accepts.
    pub admin: Option<PeerId>,
    /// Identifies its list; 0 for none.
    pub list: u64,
    /// The owner's admission, for nodes that have no connection with it.
    pub admission: Option<Admission>,
}

impl Members {
    /// The form on disk. It has the invitation, so keep it secret.
    pub fn encode(&self) -> Vec<u8> {
        let bytes = |one: &Option<Invitation>| one.as_ref().map(Invitation::to_bytes);
        let allowed = self.allowed.as_ref();
        let handovers = self.handovers.iter().map(|one| one.bytes().to_vec());
        let stored = proto::Members {
            access: Some(self.access().to_proto()),
            list: self.list().map(|list| list.bytes().to_vec()),
            invitation: bytes(&self.invitation),
            offer: bytes(&self.offer),
            allowed: allowed.map(|ids| join(&Vec::from_iter(ids.iter().copied()))),
            handovers: handovers.collect(),
            missed: self.missed.iter().map(Removal::to_proto).collect(),
            newcomers: Some(self.newcomers.to_proto()),
        };
        stored.encode_to_vec()
    }

    /// Reads the form on disk. None if it is damaged.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = proto::Members::decode(bytes).ok()?;
        let Access {
            admin,
            list: tag,
            admission,
        } = Access::from_proto(&stored.access?);
        let list = stored.list.as_deref().and_then(MemberList::verify);
        if list.as_ref().map_or(0, MemberList::tag) != tag {
            return None;
        }
        let invitation = |bytes: Option<Vec<u8>>| Invitation::from_bytes(&bytes?);
        let is_current = |one: &Invitation| list.iter().any(|list| list.has_invitation(one));
        let handovers = stored.handovers.iter();
        let handovers = handovers.map(|bytes| Statement::verify(Topic::Successor, bytes));
        let newcomers = stored.newcomers.unwrap_or(proto::Newcomers {
            list: tag,
            ..proto::Newcomers::default()
        });
        Some(Self {
            admin,
            handovers: handovers.collect::<Option<_>>()?,
            invitation: invitation(stored.invitation).filter(is_current),
            offer: invitation(stored.offer),
            admission,
            missed: stored.missed.iter().map(Removal::from_proto).collect(),
            newcomers: Newcomers::from_proto(newcomers),
            allowed: stored.allowed.map(|ids| split(&ids).into_iter().collect()),
            list,
        })
    }
}

impl Credentials {
    /// Limit for `admissions`, each of which costs a verification.
    const MAX_ADMISSIONS: usize = 2;

    pub(crate) fn to_proto(&self) -> proto::Credentials {
        proto::Credentials {
            list: self.list.clone(),
            admissions: self.admissions.iter().map(|one| one.to_vec()).collect(),
            invitation: self.invitation.as_ref().map(Invitation::to_bytes),
            ages: self.ages.clone(),
            handovers: self.handovers.clone(),
            policies_signer: self.policies.map_or_default(|one| one.signer.0.to_vec()),
            policies_serial: self.policies.map_or(0, |one| one.serial),
        }
    }

    pub(crate) fn from_proto(mut body: proto::Credentials) -> Self {
        let admissions = body.admissions.into_iter().take(Self::MAX_ADMISSIONS);
        body.handovers.truncate(super::MAX_HANDOVERS);
        let signer = body.policies_signer.try_into().ok().map(PeerId);
        let serial = body.policies_serial;
        Self {
            list: body.list,
            admissions: admissions.filter_map(|one| one.try_into().ok()).collect(),
            invitation: body.invitation.as_deref().and_then(Invitation::from_bytes),
            ages: body.ages,
            handovers: body.handovers,
            policies: signer.map(|signer| Edition { signer, serial }),
        }
    }
}

impl Access {
    pub(crate) fn to_proto(&self) -> proto::Access {
        proto::Access {
            admin: join(self.admin.as_slice()),
            list: self.list,
            admission: self.admission.map(Vec::from).unwrap_or_default(),
        }
    }

    pub(crate) fn from_proto(body: &proto::Access) -> Self {
        Self {
            admin: body.admin[..].try_into().ok().map(PeerId),
            list: body.list,
            admission: body.admission[..].try_into().ok(),
        }
    }
}
