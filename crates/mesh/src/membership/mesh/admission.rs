//! Enforces [`Members`] on connections and entries, and spreads the member list.
//!
//! Each side sends its list before its Hello, so both judge the other by the newer one. Only an
//! established, encrypted connection carries the invitation.
//!
//! A node that was off may have an outdated list, and a removed node would not tell it. So after a
//! start it *holds* all handshakes until it has heard from the admin or enough other members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use wire::{PeerId, PeerName, Trouble};

use super::{Mesh, Output};
use crate::links::{Gone, PeerUpdate};
use crate::membership::connection::{ConnId, Connection, Phase};
use crate::membership::core::Timer;
use crate::membership::entry::{EncodedEntry, Entry};
use crate::membership::hello::Hello;
use crate::membership::member_list::{Invitation, MemberList};
use crate::membership::members::{Credentials, Members};
use crate::membership::message::Message;
use crate::membership::peer::Why;
use crate::membership::target::Target;
use crate::noise::Fingerprint;
use crate::stream::{Refusal, RefusalCode};

/// Known members whose lists end the hold without the admin's. Two stolen nodes are too few.
const ENOUGH_MEMBERS: usize = 3;
/// The subject of the conditions about lists.
const SUBJECT: &str = "member list";
const REJOIN: &str = "To let it in, run weft join with a new token";

/// A change of the members by the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Signs a list of all known nodes, except those with these names.
    Sign {
        /// The nodes to remove.
        without: Vec<PeerName>,
        /// 32 random bytes for the new invitation.
        private: [u8; 32],
    },
    /// Accepts the lists of the node with this name.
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
    /// These reachable members would ignore this node's list.
    #[error("some members have another admin")]
    OtherAdmin(Vec<PeerName>),
}

/// The state of enforcement.
#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    /// The known members that have sent their Hello, while handshakes are held.
    answered: Option<BTreeSet<PeerId>>,
    /// The nodes that were barred since the start, until they are members again.
    excluded: BTreeSet<PeerId>,
    /// Whether a node or an entry was refused since the members last changed.
    has_refused: bool,
}

impl Mesh {
    /// Who may be in the network.
    pub const fn members(&self) -> &Members {
        &self.core.config.members
    }

    /// The nodes that this one has barred since its start.
    pub const fn excluded(&self) -> &BTreeSet<PeerId> {
        &self.admission.excluded
    }

    /// Whether this node still holds handshakes, because its list may be outdated.
    pub const fn is_holding(&self) -> bool {
        self.admission.answered.is_some()
    }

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
                let staying = self.staying(&without, now)?;
                let signer = &mut self.core.config.signer;
                members.sign(signer, Invitation::new(me, private), staying);
            }
            MemberChange::Admin(name) => members.replace_admin(self.member_named(name, now)?),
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

    /// The members of the next list, if all of them would enforce it.
    fn staying(
        &self,
        without: &[PeerName],
        now: Duration,
    ) -> Result<BTreeSet<PeerId>, MemberError> {
        let (me, name) = (self.core.me(), &self.core.config.me.name);
        if self.members().admin() != Some(me) {
            return Err(MemberError::NotAdmin);
        }
        if without.contains(name) {
            return Err(MemberError::Myself(name.clone()));
        }
        let known = self.known(now).into_iter().map(|known| known.entry);
        let staying = Vec::from_iter(known.filter(|entry| !without.contains(&entry.name)));
        let names = |matches: &dyn Fn(&Entry) -> bool| {
            let matching = staying.iter().filter(|entry| matches(entry));
            Vec::from_iter(matching.map(|entry| entry.name.clone()))
        };
        // An absent one must not delay a removal. It is named as unconfirmed.
        let others = names(&|entry| entry.admin() != Some(me) && self.core.is_reachable(entry.id));
        if !others.is_empty() {
            return Err(MemberError::OtherAdmin(others));
        }
        Ok(staying.iter().map(|entry| entry.id).chain([me]).collect())
    }

    /// Allows only these identities, or all.
    pub(super) fn allow(&mut self, allowed: Option<BTreeSet<PeerId>>, now: Duration) {
        let mut members = self.members().clone();
        members.allow(allowed);
        self.set_members(members, now);
    }

    /// Applies the stored members at the start.
    pub(super) fn begin_admission(&mut self, now: Duration) {
        self.exclude_outsiders(now);
        self.report_exclusion(now);
        let is_led = self
            .members()
            .admin()
            .is_some_and(|id| id != self.core.me());
        let may_be_outdated = is_led && !self.core.config.known.is_empty();
        self.admission.answered = may_be_outdated.then(BTreeSet::new);
    }

    /// A node without an admin takes that of the one node through which it has joined. The operator
    /// has trusted that node with the token. Any other one may be stolen, and name itself.
    pub(super) fn inherit_admin(&mut self, now: Duration) {
        let target = self.core.config.first_target.as_ref();
        let target = target.filter(|_| self.members().admin().is_none());
        let member = target.and_then(|target| self.dialler.peer_at(&self.core, target));
        if let Some(admin) = member.and_then(|id| self.core.roster.entry(id)?.admin()) {
            let mut members = self.members().clone();
            members.set_admin(admin);
            self.set_members(members, now);
        }
    }

    /// Handles a peer's credentials, in any phase of its connection.
    pub(super) fn credentials(&mut self, conn: ConnId, theirs: Credentials, now: Duration) {
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        connection.admissions = theirs.admissions;
        let is_established = connection.phase == Phase::Established;
        let sender = connection.proven.map(|key| Fingerprint::of(&key).id());
        let (me, mut members) = (self.core.me(), self.members().clone());
        let mut is_ahead = false;
        if members.list().map_or(&[][..], MemberList::bytes) != theirs.list {
            let list = MemberList::verify(&theirs.list);
            self.core.counters.malformed += u64::from(list.is_none() && !theirs.list.is_empty());
            is_ahead = members
                .list()
                .is_some_and(|own| list.as_ref().is_none_or(|list| own.is_after(list)));
            if let Some(list) = list {
                // A peer with this node's admin may still have the list of a former one.
                let entry = sender.and_then(|id| self.core.roster.entry(id));
                let has_same_admin = entry.is_some_and(|entry| entry.admin() == members.admin());
                let is_foreign = Some(list.admin()) != members.admin() && !has_same_admin;
                if is_established && !is_ahead && is_foreign {
                    self.report_ignored(&list, now);
                }
                match sender == Some(list.admin()) {
                    true => members.take_list_from_signer(me, list),
                    false => members.take_list(me, list),
                }
            }
        }
        if let Some(invitation) = theirs.invitation {
            members.take_invitation(me, invitation);
        }
        self.set_members(members, now);
        if is_established && is_ahead {
            self.send_credentials(conn);
        }
    }

    /// Sends this node's credentials, and the invitation if the peer may have it.
    pub(super) fn send_credentials(&mut self, conn: ConnId) {
        let credentials = self.members().credentials(self.core.me());
        let mut credentials = credentials.unwrap_or_default();
        let is_trusted = |one: &Connection| one.phase == Phase::Established && one.proven.is_some();
        if self.core.neighbours.get(conn).is_some_and(is_trusted) {
            credentials.invitation = self.members().invitation().cloned();
        }
        let message = Message::Credentials(Box::new(credentials));
        self.core.send(conn, &message);
    }

    /// Replaces the members, and bars all others before any peer gets the invitation.
    fn set_members(&mut self, members: Members, now: Duration) {
        if *self.members() == members {
            return;
        }
        let before = std::mem::replace(&mut self.core.config.members, members.clone());
        let (me, access) = (self.core.me(), members.access());
        let has_new_admin = before.admin() != members.admin();
        let has_news = before.credentials(me) != members.credentials(me)
            || before.invitation() != members.invitation();
        if before.list() != members.list() || has_new_admin {
            self.core.end_condition(Trouble::NotAllowed, SUBJECT, now);
        }
        let stored = Output::Members(Box::new(members));
        self.core.outputs.push_back(stored);
        self.exclude_outsiders(now);
        self.report_exclusion(now);
        let has_new_admission = before.access().admission != access.admission;
        self.own.draft_mut().access = access;
        match has_new_admission {
            // Peers refuse an entry without it.
            true => self.publish(now),
            false => self.own.changed(&mut self.core, now),
        }
        let has_refused = std::mem::take(&mut self.admission.has_refused);
        for conn in self.core.neighbours.matching(|_| true) {
            if has_news || has_new_admin {
                // Peers answer with a list that this node has ignored so far.
                self.send_credentials(conn);
            }
            if has_refused {
                self.core.send_digest(conn);
            }
        }
    }

    /// Refuses the other side of a connection unless it is a member.
    pub(super) fn check_member(&mut self, conn: ConnId, hello: &Hello) -> Result<(), Refusal> {
        let connection = self.core.neighbours.get(conn);
        // Without a proven key, anyone can claim a member's identity.
        let is_member = connection.is_some_and(|one| {
            self.members().admits(hello.id, &one.admissions)
                && (one.proven.is_some() || self.members().list().is_none())
        });
        if is_member {
            return Ok(());
        }
        self.core.counters.refused += 1;
        self.admission.has_refused = true;
        let text = match self.members().list() {
            Some(_) => format!("{} is not a member. {REJOIN}", hello.name),
            None => format!("{} is not a member: it was removed, or is new", hello.name),
        };
        Err(Refusal::new(RefusalCode::Outsider, &text))
    }

    /// Whether to accept an entry.
    pub(super) fn check_entry(&mut self, entry: &Entry) -> bool {
        let is_member = self.is_member(entry);
        if is_member {
            self.admission.excluded.remove(&entry.id);
        } else {
            self.core.counters.entries_refused += 1;
            self.admission.has_refused = true;
        }
        is_member
    }

    fn is_member(&self, entry: &Entry) -> bool {
        self.members().admits(entry.id, entry.access.admission.as_slice())
    }

    /// Ends the connections, entries and links of all nodes that are not members.
    fn exclude_outsiders(&mut self, now: Duration) {
        let peers = self.core.roster.iter().map(|(_, peer)| &peer.entry);
        let stored = self.core.config.known.iter().map(|known| &known.entry);
        let stored = stored.filter(|entry| self.core.roster.get(entry.id).is_none());
        let (staying, outsiders): (Vec<_>, Vec<_>) =
            (peers.chain(stored).cloned()).partition(|entry| self.is_member(entry));
        // Closing a connection makes its targets forget their peer.
        let targets = outsiders
            .iter()
            .map(|entry| self.targets_of(entry, &staying));
        let targets: Vec<_> = targets.collect();
        for (conn, hello) in self.core.neighbours.greeted() {
            if let Err(refusal) = self.check_member(conn, &hello) {
                // The list tells it why.
                if let Some(credentials) = self.members().credentials(self.core.me()) {
                    let message = Message::Credentials(Box::new(credentials));
                    self.core.send(conn, &message);
                }
                self.end(conn, &refusal, now);
            }
        }
        for (entry, targets) in outsiders.iter().zip(targets) {
            self.exclude(entry, targets, now);
        }
    }

    fn exclude(&mut self, entry: &Entry, targets: Vec<Target>, now: Duration) {
        let (id, name) = (entry.id, entry.name.clone());
        self.core.config.known.retain(|known| known.entry.id != id);
        if let Some(peer) = self.core.roster.get_mut(id) {
            // Otherwise its link would stay for as long as it answers.
            peer.reset_link(now);
        }
        self.core.roster.mark_removed(id, Why::Expelled, now);
        self.handle_reachability(now);
        self.peer_removed(id, now);
        self.core.roster.remove(id);
        if self.admission.excluded.len() >= self.core.config.limits.peers {
            self.admission.excluded.pop_first();
        }
        self.admission.excluded.insert(id);
        let why = Gone::Removed("it was removed from the network".to_owned());
        self.core.outputs.extend([
            Output::Peer(PeerUpdate::Gone { id, why }),
            Output::Excluded { id, name, targets },
        ]);
    }

    /// The targets that lead to a node. Behind a NAT, it may share its address with a member.
    fn targets_of(&self, entry: &Entry, members: &[Arc<EncodedEntry>]) -> Vec<Target> {
        let leads_to = |target: &Target, entry: &Entry| match target.literal() {
            Some(address) => entry.all_addresses().any(|own| own == address),
            None => target.host().eq_ignore_ascii_case(entry.name.as_str()),
        };
        let is_its = |target: &&Target| match self.dialler.peer_at(&self.core, target) {
            Some(id) if id == entry.id => true,
            Some(id) if members.iter().any(|one| one.id == id) => false,
            _ => leads_to(target, entry) && !members.iter().any(|one| leads_to(target, one)),
        };
        self.dialler.named().filter(is_its).cloned().collect()
    }

    /// Raises or ends the condition that the list excludes this node.
    pub(super) fn report_exclusion(&mut self, now: Duration) {
        if self.members().excludes(self.core.me()) {
            let text = format!(
                "this node is not a member: it was removed, or its token was replaced. {REJOIN}"
            );
            let subject = SUBJECT.to_owned();
            self.core.raise(Trouble::NotMember, subject, text, now);
        } else {
            self.core.end_condition(Trouble::NotMember, SUBJECT, now);
        }
    }

    fn report_ignored(&mut self, list: &MemberList, now: Duration) {
        let signer = self.core.name_of(list.admin());
        let signer = signer.map_or_else(|| list.admin().to_string(), |name| name.to_string());
        let text = format!(
            "this node ignores the member list of {signer}, which is not its admin, so it may admit \
             removed nodes. If you have made that node the admin, run weft admin {signer} here"
        );
        let subject = SUBJECT.to_owned();
        self.core.raise(Trouble::NotAllowed, subject, text, now);
    }

    /// Whether a Hello has to wait for [`Self::release`].
    pub(super) fn must_hold(&mut self, hello: &Hello, now: Duration) -> bool {
        let (config, me) = (&self.core.config, self.core.me());
        let Some(answered) = &mut self.admission.answered else {
            return false;
        };
        let is_known = config.known.iter().any(|known| known.entry.id == hello.id);
        if is_known || self.core.roster.get(hello.id).is_some() {
            answered.insert(hello.id);
        }
        let admin = config.members.admin();
        if Some(hello.id) == admin
            || answered.len() >= ENOUGH_MEMBERS
            || config.members.excludes(me)
        {
            self.core.timers.set(Timer::Hold, now);
            return false;
        }
        // The time begins here, because the network may come up long after the router.
        if self.core.timers.get(&Timer::Hold).is_none() {
            self.core.timers.set(Timer::Hold, now + config.timing.hold);
            self.dial_for_list(now);
        }
        true
    }

    /// Dials the admin and other members at once.
    fn dial_for_list(&mut self, now: Duration) {
        if self.core.config.discovery {
            let mut known = self.known(now);
            known.sort_by_key(|known| Some(known.entry.id) != self.members().admin());
            for known in known.iter().take(2 * ENOUGH_MEMBERS) {
                if let Some(address) = known.entry.all_addresses().next() {
                    self.dialler.remember(&mut self.core, address, now);
                }
            }
        }
        self.dialler.dial_again(&mut self.core, now);
    }

    /// Ends the hold, and continues the handshakes that have waited.
    pub(super) fn release(&mut self, now: Duration) {
        self.admission.answered = None;
        for (conn, hello) in self.core.neighbours.take_held() {
            self.hello(conn, hello, now);
            self.received(conn, &[], now);
        }
    }
}
