//! The operator's changes of the members: removals, a new admin, and tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::{PeerId, PeerName, Trouble};

use super::Mesh;
use crate::membership::member_list::Invitation;
use crate::membership::members::Members;

/// A change of the members by the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Signs a list of all members, except those with these names.
    Sign {
        /// The nodes to remove.
        without: Vec<PeerName>,
        /// 32 random bytes for the new invitation.
        private: [u8; 32],
    },
    /// Accepts the lists of the node with this name. If this node is the admin, all members do.
    Admin(PeerName),
    /// Joins with the invitation of a token.
    Join(Invitation),
}

/// Why the members cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// Only the admin signs lists.
    #[error("this node is not the admin")]
    NotAdmin,
    /// The admin would remove itself.
    #[error("{0} is this node")]
    Myself(PeerName),
    /// No node has this name, or several have.
    #[error("{count} members have the name {name}")]
    Name {
        /// The name.
        name: PeerName,
        /// How many have it.
        count: usize,
    },
    /// The list has no room for its members and removals.
    #[error("the member list is full")]
    Full,
    /// These reachable members would ignore this node's list.
    #[error("some members have another admin")]
    OtherAdmin(Vec<PeerName>),
}

impl Mesh {
    /// Changes the members. Then poll the outputs.
    ///
    /// # Errors
    /// See [`MemberError`]. Nothing has changed then.
    pub fn change_members(
        &mut self,
        change: MemberChange,
        now: Duration,
    ) -> Result<(), MemberError> {
        let me = self.core.me();
        let mut members = self.members().clone();
        match change {
            MemberChange::Sign { without, private } => {
                self.check_removal(&without, now)?;
                self.sign_list(&mut members, &without, Invitation::new(me, private), now)?;
            }
            MemberChange::Admin(name) => match self.member_named(name, now)? {
                next if next != me && members.admin() == Some(me) => {
                    members.hand_over(&mut self.core.config.signer, next);
                }
                next => members.replace_admin(next),
            },
            MemberChange::Join(invitation) => members.offer(me, invitation),
        }
        self.set_members(members, now);
        self.dialler.dial_again(&mut self.core, now);
        Ok(())
    }

    fn member_named(&self, name: PeerName, now: Duration) -> Result<PeerId, MemberError> {
        if name == self.core.config.me.name {
            return Ok(self.core.me());
        }
        let mut named = self.known(now);
        named.retain(|known| known.entry.name == name);
        match &named[..] {
            [only] => Ok(only.entry.id),
            _ => Err(MemberError::Name {
                name,
                count: named.len(),
            }),
        }
    }

    /// Fails unless all members that stay would enforce this node's list.
    fn check_removal(&self, without: &[PeerName], now: Duration) -> Result<(), MemberError> {
        let (me, name) = (self.core.me(), &self.core.config.me.name);
        if self.members().admin() != Some(me) {
            return Err(MemberError::NotAdmin);
        }
        if without.contains(name) {
            return Err(MemberError::Myself(name.clone()));
        }
        // An absent one must not delay a removal. It is named as unconfirmed.
        let known = self.known(now).into_iter().map(|known| known.entry);
        let others = known
            .filter(|entry| entry.admin() != Some(me) && self.core.is_reachable(entry.id))
            .map(|entry| entry.name.clone());
        let others = Vec::from_iter(others.filter(|name| !without.contains(name)));
        match others.is_empty() {
            true => Ok(()),
            false => Err(MemberError::OtherAdmin(others)),
        }
    }

    fn sign_list(
        &mut self,
        members: &mut Members,
        without: &[PeerName],
        invitation: Invitation,
        now: Duration,
    ) -> Result<(), MemberError> {
        let known = self.known(now).into_iter().map(|known| known.entry);
        let known = known.chain([self.core.roster.own().clone()]);
        let known = BTreeMap::from_iter(known.map(|entry| (entry.id, entry.name.clone())));
        let mut roll = members.roll();
        roll.extend(known.iter().map(|(id, name)| (*id, Some(name.clone()))));

        let is_named = |name: &Option<PeerName>| name.iter().any(|name| without.contains(name));
        // Copies of one host take turns in its entry.
        let is_copy_named = |id: PeerId| {
            let copies = self
                .core
                .conditions
                .message(Trouble::DuplicateIdentity, id.to_string());
            let peer = self.core.roster.get(id).filter(|_| copies.is_some());
            peer.is_some_and(|peer| is_named(&peer.replaced_name))
        };
        let named = roll.extract_if(.., |id, name| is_named(name) || is_copy_named(*id));
        let mut removed = Vec::from_iter(named.map(|(id, name)| (Some(id), name)));
        for name in without.iter().cloned().map(Some) {
            if removed.iter().all(|(_, other)| *other != name) {
                removed.push((None, name));
            }
        }
        // Nobody could see such an identity, or remove it without its namesake.
        let is_running = |name: &PeerName| *name == self.core.config.me.name || self.reaches(name);
        let reinstalled = roll.extract_if(.., |id, name| {
            !known.contains_key(id) && name.as_ref().is_some_and(is_running)
        });
        removed.extend(reinstalled.map(|(id, _)| (Some(id), None)));

        let (now, signer) = (self.wall_clock(now), &mut self.core.config.signer);
        let is_signed = members.sign(signer, invitation, &roll, removed, now);
        is_signed.ok_or(MemberError::Full)
    }
}
