//! Spreads the policies that the admin has signed. Each member keeps them, and passes them on.
//!
//! Credentials name the edition that their sender has. A neighbour with a later one sends it at once,
//! so it precedes all gossip on a new connection. A new node thus has it before its first address.

use std::sync::Arc;
use std::time::Duration;

use wire::PeerId;

use super::{Mesh, Output};
use crate::membership::connection::{ConnId, Phase};
use crate::membership::frame::MAX_MESSAGE;
use crate::membership::message::Message;
use crate::membership::statement::{Edition, Statement, Topic};

/// Largest content of [`Input::Publish`](super::Input::Publish), in bytes.
pub const MAX_POLICIES: usize = MAX_MESSAGE - 256;

/// The edition of a node without policies.
const NONE: Edition = Edition {
    signer: PeerId([0; 8]),
    serial: 0,
};

impl Mesh {
    /// The last policies of the admin, or of a former one.
    pub fn policies(&self) -> Option<&Arc<Statement>> {
        self.core.config.policies.as_ref()
    }

    pub(super) fn edition(&self) -> Edition {
        let (me, members) = (self.core.me(), self.members());
        // This node may have been the admin of a network of its own before it joined.
        let is_void = |own: &Edition| {
            own.signer == me && members.admin() != Some(me) && !members.has_handed_over(me)
        };
        let own = self.policies().map(|own| own.edition());
        own.filter(|own| !is_void(own)).unwrap_or(NONE)
    }

    /// Whether this node is the admin. A restored one is not before it has a list.
    pub fn may_publish(&self) -> bool {
        self.core.config.may_publish()
    }

    pub(super) fn sign_policies(&mut self, content: Vec<u8>, now: Duration) {
        let me = self.core.me();
        let is_same = |own: &Arc<Statement>| own.edition().signer == me && own.content() == content;
        if !self.may_publish() || self.policies().is_some_and(is_same) {
            return;
        }
        if content.len() > MAX_POLICIES {
            self.core.counters.gossip_too_large += 1;
            return;
        }
        // With the clock, an admin that has lost the last edition does not repeat its number.
        let serial = self.edition().serial.checked_add(1).unwrap_or(1);
        let serial = serial.max(self.wall_clock(now));
        let signer = &mut self.core.config.signer;
        let signed = Statement::sign(signer, Topic::Policies, serial, content);
        self.set_policies(signed);
    }

    pub(super) fn take_policies(&mut self, conn: ConnId, bytes: &[u8]) {
        let Some(theirs) = Statement::verify(Topic::Policies, bytes) else {
            self.core.counters.malformed += 1;
            return;
        };
        let (edition, own) = (theirs.edition(), self.edition());
        let is_from_signer = self.core.neighbours.of(edition.signer) == Some(conn);
        let is_of_admin = self.members().admin() == Some(edition.signer)
            && (edition.serial > own.serial || is_from_signer && edition.signer != own.signer);
        // The last edition of a former admin counts until the present one has signed any.
        let is_of_former = self.members().admin() != Some(own.signer)
            && edition.serial > own.serial
            && (edition.signer == own.signer || self.members().has_handed_over(edition.signer));
        // A new node may not know its admin yet, or that one is new too and has signed nothing.
        let is_first = own == NONE && self.dialler.has_dialled_target(&self.core, conn);
        if let Some(connection) = self.core.neighbours.get_mut(conn) {
            connection.policies = Some(edition);
        }
        if is_of_admin || is_of_former || is_first {
            self.set_policies(theirs);
        }
    }

    fn set_policies(&mut self, policies: Statement) {
        let policies = Arc::new(policies);
        self.core.config.policies = Some(Arc::clone(&policies));
        self.core.outputs.push_back(Output::Policies(policies));
        for conn in self.core.neighbours.matching(|_| true) {
            self.share_policies(conn);
        }
    }

    /// Sends the policies if the neighbour has older ones.
    pub(super) fn share_policies(&mut self, conn: ConnId) {
        let (me, own) = (self.core.me(), self.edition());
        let (Some(policies), Some(connection)) = (
            &self.core.config.policies,
            self.core.neighbours.get_mut(conn),
        ) else {
            return;
        };
        // A former admin may have used higher numbers.
        let is_older =
            |theirs: Edition| theirs.serial < own.serial || own.signer == me && theirs.signer != me;
        if connection.phase == Phase::Established && connection.policies.is_some_and(is_older) {
            connection.policies = Some(own);
            let message = Message::Policies(policies.bytes().to_vec());
            self.core.send(conn, &message);
        }
    }
}
