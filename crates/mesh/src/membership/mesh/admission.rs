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
use crate::membership::member_list::MemberList;
use crate::membership::members::{Credentials, Members};
use crate::membership::message::Message;
use crate::membership::peer::Why;
use crate::membership::target::Target;
use crate::noise::Fingerprint;
use crate::stream::{Refusal, RefusalCode};

/// Known members whose lists end the hold without the admin's. Two stolen nodes are too few.
const ENOUGH_MEMBERS: usize = 3;
/// The subjects of the conditions about lists.
const SUBJECT: &str = "member list";
const MISSED: &str = "missed removal";
const REJOIN: &str = "To let it in, run weft join with a new token";

/// The state of enforcement.
#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    /// The known members that have sent their Hello, while handshakes are held.
    answered: Option<BTreeSet<PeerId>>,
    /// The nodes that were barred since the start, until they are members again.
    excluded: BTreeSet<PeerId>,
    /// Whether a node or an entry was refused since the members last changed.
    has_refused: bool,
    /// Whether a member was met since they were last stored.
    has_met: bool,
    started: Duration,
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

    /// The milliseconds since 1970, as far as the clock at the start was right.
    pub(super) fn wall_clock(&self, now: Duration) -> u64 {
        let running = now.saturating_sub(self.admission.started).as_millis();
        let running = u64::try_from(running).unwrap_or(u64::MAX);
        self.core.config.first_version.saturating_add(running)
    }

    /// Allows only these identities, or all.
    pub(super) fn allow(&mut self, allowed: Option<BTreeSet<PeerId>>, now: Duration) {
        let mut members = self.members().clone();
        members.allow(allowed);
        self.set_members(members, now);
    }

    /// Applies the stored members at the start.
    pub(super) fn begin_admission(&mut self, now: Duration) {
        self.admission.started = now;
        self.exclude_outsiders(now);
        self.meet_all(now);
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
        connection.policies = theirs.policies.filter(|_| connection.proven.is_some());
        let is_established = connection.phase == Phase::Established;
        let sender = connection.proven.map(|key| Fingerprint::of(&key).id());
        let (me, mut members) = (self.core.me(), self.members().clone());
        let mut is_ahead = false;
        let mut list = None;
        if members.list().map_or(&[][..], MemberList::bytes) != theirs.list {
            list = MemberList::verify(&theirs.list);
            self.core.counters.malformed += u64::from(list.is_none() && !theirs.list.is_empty());
            is_ahead = members
                .list()
                .is_some_and(|own| list.as_ref().is_none_or(|list| own.is_after(list)));
        }
        // The list may be the last one before the handovers, or one after them.
        list.iter()
            .for_each(|list| members.take_list(me, list, sender));
        members.take_handovers(&theirs.handovers);
        list.iter()
            .for_each(|list| members.take_list(me, list, sender));
        if members.list() != self.members().list() {
            let known = self.known(now);
            let known = BTreeSet::from_iter(known.iter().map(|known| known.entry.id));
            members.keep_newcomers(|id| known.contains(&id));
        }
        if let Some(invitation) = theirs.invitation {
            members.take_invitation(me, invitation, &theirs.ages, self.wall_clock(now));
        }
        if let Some(list) = list.filter(|list| members.list() != Some(list)) {
            // A peer with this node's admin may still have the list of a former one.
            let entry = sender.and_then(|id| self.core.roster.entry(id));
            let has_same_admin = entry.is_some_and(|entry| entry.admin() == members.admin());
            let is_foreign = Some(list.admin()) != members.admin() && !has_same_admin;
            if is_established && !is_ahead && is_foreign {
                self.report_ignored(&list, now);
            }
        }
        self.set_members(members, now);
        if is_established && is_ahead {
            self.send_credentials(conn, now);
        }
        self.share_policies(conn);
    }

    /// Sends this node's credentials, and the invitation if the peer may have it.
    pub(super) fn send_credentials(&mut self, conn: ConnId, now: Duration) {
        let (me, members) = (self.core.me(), self.members());
        let is_trusted = |one: &Connection| one.phase == Phase::Established && one.proven.is_some();
        let credentials = match self.core.neighbours.get(conn).is_some_and(is_trusted) {
            true => Credentials {
                policies: Some(self.edition()),
                ..members.secret_credentials(me, self.wall_clock(now))
            },
            false => members.credentials(me).unwrap_or_default(),
        };
        let message = Message::Credentials(Box::new(credentials));
        self.core.send(conn, &message);
    }

    /// Notes all nodes that have an entry as members.
    fn meet_all(&mut self, now: Duration) {
        for known in self.known(now) {
            self.meet(&known.entry, now);
        }
    }

    fn meet(&mut self, entry: &Entry, now: Duration) {
        let (now, config) = (self.wall_clock(now), &mut self.core.config);
        // In Kubernetes, the Nodes are the members.
        self.admission.has_met |=
            config.stays_member && config.members.meet(entry.id, &entry.name, now);
    }

    /// Stores the members once for all that an input has brought.
    pub(super) fn store_newcomers(&mut self) {
        if std::mem::take(&mut self.admission.has_met) {
            let stored = Output::Members(Box::new(self.members().clone()));
            self.core.outputs.push_back(stored);
        }
    }

    /// Replaces the members, and bars all others before any peer gets the invitation.
    pub(super) fn set_members(&mut self, members: Members, now: Duration) {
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
            self.core.end_condition(Trouble::NotAllowed, MISSED, now);
        }
        let stored = Output::Members(Box::new(members));
        self.core.outputs.push_back(stored);
        self.exclude_outsiders(now);
        self.meet_all(now);
        self.store_newcomers();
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
                self.send_credentials(conn, now);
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
                && match self.members().list() {
                    Some(_) => one.proven.is_some(),
                    None => !self.core.config.needs_list,
                }
        });
        if is_member || self.ignores_list() {
            return Ok(());
        }
        self.core.counters.refused += 1;
        self.admission.has_refused = true;
        let text = match self.members().list() {
            Some(_) => format!("{} is not a member. {REJOIN}", hello.name),
            None if self.core.config.needs_list => {
                format!("{} has lost its member list", self.core.config.me.name)
            }
            None => format!("{} is not a member: it was removed, or is new", hello.name),
        };
        Err(Refusal::new(RefusalCode::Outsider, &text))
    }

    /// Whether to accept an entry.
    pub(super) fn check_entry(&mut self, entry: &Entry, now: Duration) -> bool {
        let is_member = self.is_member(entry);
        if is_member {
            self.admission.excluded.remove(&entry.id);
            self.meet(entry, now);
        } else {
            let (members, admissions) = (self.members(), entry.access.admission.as_slice());
            if members.is_missed(entry.id)
                && members
                    .list()
                    .is_some_and(|list| list.admits(entry.id, admissions))
            {
                self.report_missed(&entry.name, now);
            }
            self.core.counters.entries_refused += 1;
            self.admission.has_refused = true;
        }
        is_member
    }

    fn ignores_list(&self) -> bool {
        let members = self.members();
        self.core.config.is_open && members.list().is_some() && !members.has_revoked()
    }

    fn is_member(&self, entry: &Entry) -> bool {
        self.ignores_list()
            || self
                .members()
                .admits(entry.id, entry.access.admission.as_slice())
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
        // A reinstalled node has its former address, and may be the one that has brought the list.
        let is_other = |key: &[u8; 32]| Fingerprint::of(key).id() != entry.id;
        let leads_elsewhere = |target: &Target| {
            let is_there = |one: &Connection| {
                one.dialled.as_ref() == Some(target) && one.proven.as_ref().is_some_and(is_other)
            };
            self.core.neighbours.any(is_there)
        };
        let targets = self.dialler.named().filter(is_its);
        targets.filter(|it| !leads_elsewhere(it)).cloned().collect()
    }

    /// Raises or ends the condition that this node is not a member.
    pub(super) fn report_exclusion(&mut self, now: Duration) {
        let text = if self.members().excludes(self.core.me()) && !self.ignores_list() {
            format!(
                "this node is not a member: it was removed, or its token was replaced. {REJOIN}"
            )
        } else if self.core.config.needs_list && self.members().list().is_none() {
            "this node has no member list, as after a reinstallation, so it admits nobody. Run weft \
             join with a member's token, or weft init for a new network"
                .to_owned()
        } else {
            return self.core.end_condition(Trouble::NotMember, SUBJECT, now);
        };
        let subject = SUBJECT.to_owned();
        self.core.raise(Trouble::NotMember, subject, text, now);
    }

    fn report_missed(&mut self, name: &PeerName, now: Duration) {
        let text = format!(
            "{name} was removed by another admin, so this node bars it. The present admin has not \
             heard of that: run weft remove {name} there"
        );
        let subject = MISSED.to_owned();
        self.core.raise(Trouble::NotAllowed, subject, text, now);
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
