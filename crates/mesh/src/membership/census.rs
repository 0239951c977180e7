//! Reads a network's members over a control connection. The reader sends no entry, so it does not
//! become a member and displaces none.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::PeerId;

use super::config::KnownNode;
use super::entry::{EncodedEntry, fingerprint};
use super::frame::{Deframer, FrameError, Stage, emit};
use super::hello::Hello;
use super::member_list::{Invitation, MemberList};
use super::members::Credentials;
use super::message::{EntryUpdate, Message};
use crate::MAX_PEERS;
use crate::stream::preamble;

/// See the module.
#[derive(Debug)]
pub struct Census {
    me: PeerId,
    deframer: Deframer,
    stage: Stage,
    outgoing: Vec<u8>,
    members: BTreeMap<PeerId, KnownNode>,
    is_complete: bool,
    is_refused: bool,
    list: Option<MemberList>,
}

impl Census {
    /// Starts on a new connection, with the invitation of a token.
    pub fn new(me: Hello, invitation: Option<&Invitation>) -> Self {
        let (id, mut outgoing) = (me.id, preamble().to_vec());
        if let Some(invitation) = invitation {
            let credentials = Credentials {
                admissions: vec![invitation.admit(id)],
                ..Credentials::default()
            };
            emit(&Message::Credentials(Box::new(credentials)), &mut outgoing);
        }
        emit(&Message::Hello(Box::new(me)), &mut outgoing);
        Self {
            me: id,
            deframer: Deframer::new(),
            stage: Stage::Handshake,
            outgoing,
            members: BTreeMap::new(),
            is_complete: false,
            is_refused: false,
            list: None,
        }
    }

    /// Takes the bytes to send.
    pub fn outgoing(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.outgoing)
    }

    /// Handles received bytes. Returns whether all members are known.
    ///
    /// # Errors
    /// The stream is invalid.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<bool, FrameError> {
        self.deframer.push(bytes);
        while let Some(message) = self.deframer.next_message(self.stage)? {
            self.handle(message);
        }
        Ok(self.is_complete)
    }

    /// The members that are known so far, reachable or not.
    pub fn members(&self) -> impl Iterator<Item = &KnownNode> {
        self.members.values()
    }

    /// The peer's member list, which it sends even if it refuses the reader.
    pub const fn list(&self) -> Option<&MemberList> {
        self.list.as_ref()
    }

    /// Whether the peer has refused the reader.
    pub const fn is_refused(&self) -> bool {
        self.is_refused
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Hello(other) if other.id < self.me => self.send(&Message::Ready),
            Message::Credentials(theirs) => self.list = MemberList::verify(&theirs.list),
            Message::Ready => {
                self.send(&Message::Welcome);
                self.ask_for_all();
            }
            Message::Welcome => self.ask_for_all(),
            Message::Entries(updates) => {
                updates.iter().for_each(|update| self.store(update));
                // The peer answers a digest that differs with its own.
                self.send(&Message::Digest(!self.total()));
            }
            Message::Versions { known, .. } => {
                self.send(&Message::Ask(known.into_iter().map(|(id, _)| id).collect()));
            }
            Message::Buckets(sums) => {
                self.is_complete |= sums.into_iter().fold(0, u64::wrapping_add) == self.total();
            }
            Message::Refuse(_) => self.is_refused = self.stage == Stage::Handshake,
            _ => {}
        }
    }

    /// A peer sends the entries that a complete list of versions lacks.
    fn ask_for_all(&mut self) {
        self.stage = Stage::Established;
        let (buckets, known) = (u64::MAX, Vec::new());
        self.send(&Message::Versions { buckets, known });
    }

    fn store(&mut self, update: &EntryUpdate) {
        // A member has sent it, and has checked the signature.
        let Ok(entry) = EncodedEntry::read(&update.bytes) else {
            return;
        };
        self.members.remove(&entry.id);
        if !entry.left && self.members.len() <= MAX_PEERS {
            let idle = Duration::from_secs(update.idle.into());
            self.members.insert(entry.id, KnownNode { entry, idle });
        }
    }

    /// The digest of a roster with these members.
    fn total(&self) -> u64 {
        let all = self.members().map(|one| fingerprint(one.entry.stamp()));
        all.fold(0, u64::wrapping_add)
    }

    fn send(&mut self, message: &Message) {
        emit(message, &mut self.outgoing);
    }
}
