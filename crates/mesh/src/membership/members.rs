//! Decides which nodes are members. In a network without a [member list](super::member_list), the
//! password alone admits a node.
//!
//! Times are milliseconds on this node's wall clock.

mod encoding;
mod newcomers;

use std::collections::{BTreeMap, BTreeSet};

use wire::{PeerId, PeerName};

use super::member_list::{Admission, Invitation, MemberList, Removal, Roll};
use super::signature::Signer;
use super::statement::{Statement, Topic};
pub use encoding::{Access, Credentials};
pub use newcomers::Ages;
use newcomers::{LISTED, Newcomers};

/// Most handovers that are kept. A node that has missed more needs `weft admin`.
const MAX_HANDOVERS: usize = 16;

/// What a node knows of who may be in its network. The caller stores it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// The only node whose lists count.
    admin: Option<PeerId>,
    /// The handovers that this node has followed, oldest first.
    handovers: Vec<Statement>,
    list: Option<MemberList>,
    /// Always that of `list`.
    invitation: Option<Invitation>,
    /// The invitation of a token, until its list arrives.
    offer: Option<Invitation>,
    /// This node's admission, if a list has lacked its identity. It stays when a list has it, for
    /// peers that still have the former one.
    admission: Option<Admission>,
    /// Removals of former lists that `list` lacks, because its admin has not heard of them.
    missed: BTreeSet<Removal>,
    newcomers: Newcomers,
    /// The only identities that the caller allows, besides what `list` says.
    allowed: Option<BTreeSet<PeerId>>,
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

    /// Names the next admin for all members, as the admin.
    pub(crate) fn hand_over(&mut self, signer: &mut Signer, next: PeerId) {
        let serial = self.next_serial();
        let handover = Statement::sign(signer, Topic::Successor, serial, next.0.into());
        self.follow(handover);
    }

    /// Follows the handovers that lead on from this node's admin.
    pub(crate) fn take_handovers(&mut self, handovers: &[Vec<u8>]) {
        for bytes in handovers {
            let is_new = self.handovers.iter().all(|own| own.bytes() != bytes);
            if is_new && let Some(handover) = Statement::verify(Topic::Successor, bytes) {
                self.follow(handover);
            }
        }
    }

    fn follow(&mut self, handover: Statement) {
        let edition = handover.edition();
        // An older one is from an earlier term of this admin.
        let is_current = edition.serial > self.list().map_or(0, MemberList::serial);
        if let Some(next) = successor(&handover)
            && is_current
            && self.admin == Some(edition.signer)
        {
            self.admin = Some(next);
            if self.handovers.len() >= MAX_HANDOVERS {
                self.handovers.remove(0);
            }
            self.handovers.push(handover);
        }
    }

    /// The handovers for others to follow. They are void if the operator has named another admin.
    fn valid_handovers(&self) -> &[Statement] {
        match self.handovers.last().and_then(successor) == self.admin {
            true => &self.handovers,
            false => &[],
        }
    }

    /// Whether the role of the admin has come from this node by handovers.
    pub(crate) fn has_handed_over(&self, id: PeerId) -> bool {
        let mut handovers = self.valid_handovers().iter();
        handovers.any(|handover| handover.edition().signer == id)
    }

    /// Lists and handovers share their numbers.
    fn next_serial(&self) -> u64 {
        let handover = self.handovers.last().map(|last| last.edition().serial);
        let last = self.list().map(MemberList::serial).max(handover);
        last.and_then(|last| last.checked_add(1)).unwrap_or(1)
    }

    /// The current list.
    pub const fn list(&self) -> Option<&MemberList> {
        self.list.as_ref()
    }

    /// The invitation of the current list, if this node has got it.
    pub const fn invitation(&self) -> Option<&Invitation> {
        self.invitation.as_ref()
    }

    /// Whether a former member, or the holder of a former token, may know the password.
    pub fn has_revoked(&self) -> bool {
        // The list of `weft init` has only its signer.
        let is_first = |list: &MemberList| {
            list.serial() == 1
                && list.members().len() == 1
                && list.removals().is_some_and(BTreeSet::is_empty)
        };
        !self.list().is_none_or(is_first)
    }

    /// Whether a node that shows these admissions is a member.
    pub(crate) fn admits(&self, id: PeerId, admissions: &[Admission]) -> bool {
        let allowed = self.allowed.as_ref();
        allowed.is_none_or(|allowed| allowed.contains(&id))
            && !self.is_missed(id)
            && (self.newcomers.has(id)
                || self.list().is_none_or(|list| list.admits(id, admissions)))
    }

    /// Whether this node knows of a removal of that one, and the admin does not.
    pub(crate) fn is_missed(&self, id: PeerId) -> bool {
        self.missed.iter().any(|removal| removal.id == Some(id))
    }

    /// Whether the list excludes this node itself.
    pub fn excludes(&self, me: PeerId) -> bool {
        let admissions = self.admission.as_slice();
        self.list().is_some_and(|list| !list.admits(me, admissions))
    }

    /// All members that this node knows of, also those that have left or were off for long.
    pub fn roll(&self) -> BTreeMap<PeerId, Option<PeerName>> {
        let mut roll = self.list().map_or_default(|list| list.members().clone());
        let newcomers = self.newcomers.names();
        roll.extend(newcomers.map(|(id, name)| (id, Some(name.clone()))));
        roll.retain(|id, _| !self.is_missed(*id));
        roll
    }

    /// Notes a member. Returns whether that is news.
    pub(crate) fn meet(&mut self, id: PeerId, name: &PeerName, now: u64) -> bool {
        let listed = self.list().and_then(|list| list.members().get(&id));
        let is_listed = listed.is_some_and(|listed| listed.as_ref() == Some(name));
        !is_listed && self.newcomers.meet(id, name, now)
    }

    /// Forgets the newcomers that have no entry here. The admin would never learn of them, so nobody
    /// could see or remove them.
    pub(crate) fn keep_newcomers(&mut self, has_entry: impl Fn(PeerId) -> bool) {
        self.newcomers.keep_known(has_entry);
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
    ///
    /// If the admin itself sends it, it replaces any list of a former one, which may have signed more
    /// since. From other nodes it could be an old copy.
    pub(crate) fn take_list(&mut self, me: PeerId, list: &MemberList, sender: Option<PeerId>) {
        // A former admin that returns still has such a list, and an old token its invitation.
        if self.newcomers.has_ended(list.tag()) {
            return;
        }
        let is_offered = self.offer.iter().any(|offer| list.has_invitation(offer));
        let has_other_admin = self.list().is_some_and(|own| own.admin() != list.admin());
        // A former admin may have used the same number for a list that its successor has missed.
        let is_newer = self.list().is_none_or(|own| {
            list.is_after(own) || has_other_admin && list.serial() == own.serial()
        });
        let is_from_signer = has_other_admin && sender == Some(list.admin());
        if self.admin == Some(list.admin()) && (is_newer || is_from_signer) {
            self.replace_list(list.clone());
        } else if is_offered && has_other_admin {
            // With a token, the operator overrides the lists of a former admin. Otherwise a stolen
            // one could sign a number that no other exceeds, or remove all hosts for good.
            self.replace_list(list.clone());
            self.missed.clear();
        } else if is_offered && is_newer {
            self.replace_list(list.clone());
        }
        self.take_offer(me);
    }

    /// Keeps the members and removals that the new list has not heard of.
    fn replace_list(&mut self, list: MemberList) {
        let (heard, members) = (self.removals(), self.roll());
        let former = self.list.take();
        if let Some(former) = former.filter(|former| former.removals().is_some()) {
            self.newcomers.is_forked |= former.admin() != list.admin();
            let named = former.members().iter();
            for (id, name) in named.filter_map(|(id, name)| Some((*id, name.as_ref()?))) {
                if !list.members().contains_key(&id) {
                    self.newcomers.meet(id, name, LISTED);
                }
            }
        }
        let is_listed = |id: PeerId| list.members().contains_key(&id);
        self.newcomers
            .forget(|id| list.removals().is_none() || is_listed(id));
        let removals = list.removals().cloned().unwrap_or_default();
        let mut repeated = BTreeSet::new();
        for removal in removals.difference(&heard) {
            self.newcomers.remove(removal);
            repeated.insert(removal.id);
        }
        let is_barred = |removal: &Removal| {
            !removal.id.is_some_and(is_listed)
                && (list.removals().is_none() || repeated.contains(&removal.id))
        };
        self.missed = &heard - &removals;
        let has_rejoined =
            |removal: &Removal| removal.id.is_some_and(|id| members.contains_key(&id));
        self.missed
            .retain(|removal| !is_barred(removal) && !has_rejoined(removal));
        (self.list, self.invitation) = (Some(list), None);
    }

    /// All removals that this node has heard of.
    fn removals(&self) -> BTreeSet<Removal> {
        let listed = self.list().and_then(MemberList::removals);
        listed.map_or_else(|| self.missed.clone(), |listed| listed | &self.missed)
    }

    fn take_offer(&mut self, me: PeerId) {
        let Some(list) = &self.list else { return };
        if let Some(offer) = self.offer.take_if(|offer| list.has_invitation(offer)) {
            let (signer, handovers) = (list.admin(), self.valid_handovers().to_vec());
            if self.admin != Some(signer) {
                (self.admin, self.handovers) = (Some(signer), Vec::new());
                handovers.into_iter().for_each(|one| self.follow(one));
            }
            // A token does not say when the former lists have ended, so the newcomers wait for a
            // member's credentials.
            if self.excludes(me) {
                self.admission = Some(offer.admit(me));
            }
            if self.newcomers.is_empty() {
                self.take_invitation(me, offer, &Ages::new(), 0);
            }
        }
    }

    /// Takes an invitation, if it is that of the list.
    pub(crate) fn take_invitation(
        &mut self,
        me: PeerId,
        invitation: Invitation,
        ages: &Ages,
        now: u64,
    ) {
        if self
            .list()
            .is_some_and(|list| list.has_invitation(&invitation))
        {
            if self.excludes(me) {
                self.admission = Some(invitation.admit(me));
            }
            self.newcomers.note_ends(ages, now);
            self.newcomers.settle(invitation.tag(), now);
            self.invitation = Some(invitation);
        }
    }

    /// Signs the next list, as the admin. It has `roll`, and a removal for each of `removed`.
    /// Returns false if it is too large.
    pub(crate) fn sign(
        &mut self,
        signer: &mut Signer,
        invitation: Invitation,
        roll: &Roll,
        removed: Vec<(Option<PeerId>, Option<PeerName>)>,
        now: u64,
    ) -> bool {
        let (list, mut removals) = (invitation.tag(), self.removals());
        removals.extend((removed.into_iter()).map(|(id, name)| Removal { id, name, list }));
        let serial = self.next_serial();
        let Some(signed) = MemberList::sign(signer, serial, &invitation, roll, &removals) else {
            return false;
        };
        let ended = [(self.access().list, 0)].into();
        self.newcomers.forget(|_| true);
        (self.list, self.offer, self.missed) = (Some(signed), None, BTreeSet::new());
        self.newcomers.note_ends(&ended, now);
        self.newcomers.settle(list, now);
        self.invitation = Some(invitation);
        true
    }

    /// What to tell any peer. None if there is nothing to tell.
    pub(crate) fn credentials(&self, me: PeerId) -> Option<Credentials> {
        let offered = self.offer.as_ref().map(|offer| offer.admit(me));
        let handovers = self.valid_handovers().iter();
        let credentials = Credentials {
            list: self.list().map_or(&[][..], MemberList::bytes).to_vec(),
            admissions: self.admission.into_iter().chain(offered).collect(),
            handovers: handovers.map(|one| one.bytes().to_vec()).collect(),
            ..Credentials::default()
        };
        (credentials != Credentials::default()).then_some(credentials)
    }

    /// What to tell a member.
    pub(crate) fn secret_credentials(&self, me: PeerId, now: u64) -> Credentials {
        Credentials {
            invitation: self.invitation.clone(),
            ages: self.newcomers.ages(now),
            ..self.credentials(me).unwrap_or_default()
        }
    }

    /// What this node publishes in its entry.
    pub fn access(&self) -> Access {
        Access {
            admin: self.admin,
            list: self.list().map_or(0, MemberList::tag),
            admission: self.admission,
        }
    }
}

fn successor(handover: &Statement) -> Option<PeerId> {
    handover.content().try_into().ok().map(PeerId)
}

#[cfg(test)]
mod tests;
