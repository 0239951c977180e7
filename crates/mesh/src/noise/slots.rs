//! The sessions with one peer during renewal. All of them can decrypt, so no datagram is lost.
//!
//! - `current`: encrypts datagrams to the peer.
//! - `previous`: the session before. The peer may still use it, and datagrams may be in flight.
//! - `next`: started by the peer. It becomes `current` when a datagram encrypted with it arrives,
//!   which shows that the peer has the key.

use std::sync::Arc;
use std::time::Duration;

use super::keys::{DirectionKey, SessionKeys};
use super::secret::Psk;

/// The result of one handshake.
#[derive(Debug, Clone)]
pub(super) struct Session {
    pub(super) sealing: Arc<DirectionKey>,
    pub(super) opening: Arc<DirectionKey>,
    /// The password used in the handshake.
    pub(super) psk: Psk,
    pub(super) began: Duration,
    /// When to renew the session.
    pub(super) renew: Duration,
    /// When it stops encrypting.
    pub(super) sealed_until: Duration,
    /// When it stops decrypting: later, because datagrams are delayed and clocks differ.
    pub(super) opened_until: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    previous: Option<Session>,
    current: Option<Session>,
    next: Option<Session>,
}

impl Slots {
    /// Adds a session that this node started and the peer answered.
    pub(super) fn completed(&mut self, session: Session) {
        self.previous = self.current.replace(session);
    }

    /// Adds a session that the peer started and this node answers.
    pub(super) fn answered(&mut self, session: Session) {
        self.next = Some(session);
    }

    /// When this node answered the session that the peer has not used yet.
    pub(super) fn answered_at(&self) -> Option<Duration> {
        self.next.as_ref().map(|session| session.began)
    }

    /// Handles the first datagram decrypted with `epoch`. Returns whether the sessions changed.
    pub(super) fn used(&mut self, epoch: u16) -> bool {
        let Some(next) = self.next.take_if(|next| next.opening.epoch == epoch) else {
            return false;
        };
        // If both sides started a session at once, both have to end up with the newer one.
        // Otherwise the next renewal drops a key that the peer still uses.
        if self
            .current
            .as_ref()
            .is_some_and(|current| current.began > next.began)
        {
            self.previous = Some(next);
        } else {
            self.previous = self.current.replace(next);
        }
        true
    }

    /// Removes expired sessions. Returns whether any was removed.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        self.retain(|session| session.opened_until > now)
    }

    /// Keeps the sessions that use one of these passwords. Returns whether any was removed.
    pub(super) fn keep(&mut self, passwords: &[Psk]) -> bool {
        self.retain(|session| passwords.contains(&session.psk))
    }

    fn retain(&mut self, stays: impl Fn(&Session) -> bool) -> bool {
        let mut changed = false;
        for slot in [&mut self.previous, &mut self.current, &mut self.next] {
            if slot.as_ref().is_some_and(|session| !stays(session)) {
                *slot = None;
                changed = true;
            }
        }
        changed
    }

    /// The session for encryption.
    pub(super) fn sealing(&self, now: Duration) -> Option<&Session> {
        self.current
            .as_ref()
            .filter(|session| session.sealed_until > now)
    }

    /// When the next session expires or has to be renewed, after `now`.
    pub(super) fn deadline(&self, now: Duration) -> Option<Duration> {
        let current = self.current.iter();
        let current = current.flat_map(|session| [session.renew, session.sealed_until]);
        let all = self.all().map(|session| session.opened_until);
        current.chain(all).filter(|at| *at > now).min()
    }

    pub(super) fn has_epoch(&self, epoch: u16) -> bool {
        self.all().any(|session| session.opening.epoch == epoch)
    }

    pub(super) fn keys(&self, now: Duration) -> SessionKeys {
        SessionKeys {
            sealing: self
                .sealing(now)
                .map(|session| Arc::clone(&session.sealing)),
            opening: self
                .all()
                .map(|session| Arc::clone(&session.opening))
                .collect(),
        }
    }

    fn all(&self) -> impl Iterator<Item = &Session> {
        [&self.previous, &self.current, &self.next]
            .into_iter()
            .flatten()
    }
}
