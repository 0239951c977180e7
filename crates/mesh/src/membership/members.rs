//! Decides which nodes are members. The password alone admits a node until the first
//! [member list](super::member_list).

use std::collections::BTreeSet;

use prost::Message as _;
use wire::PeerId;

use super::entry::{join, split};
use super::member_list::{Admission, Invitation, MemberList};
use super::proto;
use super::signature::Signer;

/// What a node knows of who may be in its network. The caller stores it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// The only node whose lists count.
    admin: Option<PeerId>,
    list: Option<MemberList>,
    /// Always that of `list`.
    invitation: Option<Invitation>,
    /// The invitation of a token, until its list arrives.
    offer: Option<Invitation>,
    /// This node's admission, if a list has lacked its identity. It stays when a list has it, for
    /// peers that still have the former one.
    admission: Option<Admission>,
    /// The only identities that the caller allows, besides what `list` says.
    allowed: Option<BTreeSet<PeerId>>,
}

/// What a node tells its peers about membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The sender's encoded [`MemberList`]; empty if it has none.
    pub list: Vec<u8>,
    /// The sender's admissions: the one that it has, and that of a new token.
    pub admissions: Vec<Admission>,
    /// The list's invitation. Only members get it.
    pub invitation: Option<Invitation>,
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
    /// The node whose lists this one accepts.
    pub const fn admin(&self) -> Option<PeerId> {
        self.admin
    }

    /// Accepts this node's lists from now on, unless there is an admin.
    pub fn set_admin(&mut self, admin: PeerId) {
        self.admin.get_or_insert(admin);
    }

    /// Accepts only this node's lists from now on. The current one holds until it has signed one.
    pub(crate) fn replace_admin(&mut self, admin: PeerId) {
        // A token of the former admin would bring that back.
        (self.admin, self.offer) = (Some(admin), None);
    }

    /// The current list.
    pub const fn list(&self) -> Option<&MemberList> {
        self.list.as_ref()
    }

    /// The invitation of the current list, if this node has got it.
    pub const fn invitation(&self) -> Option<&Invitation> {
        self.invitation.as_ref()
    }

    /// Whether a node that shows these admissions is a member.
    pub(crate) fn admits(&self, id: PeerId, admissions: &[Admission]) -> bool {
        let allowed = self.allowed.as_ref();
        allowed.is_none_or(|allowed| allowed.contains(&id))
            && self.list().is_none_or(|list| list.admits(id, admissions))
    }

    /// Whether the list excludes this node itself.
    pub fn excludes(&self, me: PeerId) -> bool {
        let admissions = self.admission.as_slice();
        self.list().is_some_and(|list| !list.admits(me, admissions))
    }

    /// Admits only these identities, or all.
    pub fn allow(&mut self, allowed: Option<BTreeSet<PeerId>>) {
        self.allowed = allowed;
    }

    /// Takes the invitation of a token. An outdated one changes nothing else.
    pub(crate) fn offer(&mut self, me: PeerId, invitation: Invitation) {
        self.offer = Some(invitation);
        self.take_offer(me);
    }

    /// Takes a peer's list, if it is a newer one of the admin or that of the token.
    pub(crate) fn take_list(&mut self, me: PeerId, list: MemberList) {
        let is_offered = self.offer.iter().any(|offer| list.has_invitation(offer));
        let has_other_admin = self.list().is_some_and(|own| own.admin() != list.admin());
        // A former admin may have used the same number for a list that its successor has missed.
        let is_newer = self.list().is_none_or(|own| {
            list.is_after(own) || has_other_admin && list.serial() == own.serial()
        });
        // With a token, the operator overrides the lists of a former admin. Otherwise a stolen one
        // could sign a number that no other exceeds.
        if is_newer && self.admin == Some(list.admin())
            || is_offered && (is_newer || has_other_admin)
        {
            (self.list, self.invitation) = (Some(list), None);
            self.take_offer(me);
        }
    }

    /// Takes a list from the node that has signed it. That of the admin replaces any list of a
    /// former one, which may have signed more since. From other nodes it could be an old copy.
    pub(crate) fn take_list_from_signer(&mut self, me: PeerId, list: MemberList) {
        if self.admin == Some(list.admin()) {
            self.list.take_if(|own| own.admin() != list.admin());
        }
        self.take_list(me, list);
    }

    fn take_offer(&mut self, me: PeerId) {
        let Some(list) = &self.list else { return };
        if let Some(offer) = self.offer.take_if(|offer| list.has_invitation(offer)) {
            self.admin = Some(list.admin());
            self.take_invitation(me, offer);
        }
    }

    /// Takes an invitation, if it is that of the list.
    pub(crate) fn take_invitation(&mut self, me: PeerId, invitation: Invitation) {
        if self
            .list()
            .is_some_and(|list| list.has_invitation(&invitation))
        {
            if self.excludes(me) {
                self.admission = Some(invitation.admit(me));
            }
            self.invitation = Some(invitation);
        }
    }

    /// Signs the next list, as the admin.
    pub(crate) fn sign(
        &mut self,
        signer: &mut Signer,
        invitation: Invitation,
        members: BTreeSet<PeerId>,
    ) {
        let serial = self.list().map_or(0, MemberList::serial);
        let serial = serial.checked_add(1).unwrap_or(1);
        let list = MemberList::sign(signer, serial, &invitation, members);
        (self.list, self.invitation, self.offer) = (Some(list), Some(invitation), None);
    }

    /// What to tell a peer, without the invitation. None if there is nothing to tell.
    pub(crate) fn credentials(&self, me: PeerId) -> Option<Credentials> {
        let offered = self.offer.as_ref().map(|offer| offer.admit(me));
        (self.list.is_some() || offered.is_some()).then(|| Credentials {
            list: self.list().map_or(&[][..], MemberList::bytes).to_vec(),
            admissions: self.admission.into_iter().chain(offered).collect(),
            invitation: None,
        })
    }

    /// What this node publishes in its entry.
    pub fn access(&self) -> Access {
        Access {
            admin: self.admin,
            list: self.list().map_or(0, MemberList::tag),
            admission: self.admission,
        }
    }

    /// The form on disk. It has the invitation, so keep it secret.
    pub fn encode(&self) -> Vec<u8> {
        let bytes = |one: &Option<Invitation>| one.as_ref().map(Invitation::to_bytes);
        let allowed = self.allowed.as_ref();
        let stored = proto::Members {
            access: Some(self.access().to_proto()),
            list: self.list().map(|list| list.bytes().to_vec()),
            invitation: bytes(&self.invitation),
            offer: bytes(&self.offer),
            allowed: allowed.map(|ids| join(&Vec::from_iter(ids.iter().copied()))),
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
        Some(Self {
            admin,
            invitation: invitation(stored.invitation).filter(is_current),
            offer: invitation(stored.offer),
            admission,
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
        }
    }

    pub(crate) fn from_proto(body: proto::Credentials) -> Self {
        let admissions = body.admissions.into_iter().take(Self::MAX_ADMISSIONS);
        Self {
            list: body.list,
            admissions: admissions.filter_map(|one| one.try_into().ok()).collect(),
            invitation: body.invitation.as_deref().and_then(Invitation::from_bytes),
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

#[cfg(test)]
mod tests;
