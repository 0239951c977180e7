//! Connects the session layer with the workers. Workers send key events through a bounded queue,
//! and get the keys of each peer from a shared table.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fastpath::{KeyEvent, Sealer};
use hostnet::poll::Waker;
use wire::sleeve::{Header, Kind};
use wire::{PathEnds, PeerId};

use super::Shared;
use super::probes::Prober;

/// Capacity of the event queue. More events are dropped and counted. They are repeated anyway:
/// frames request their key again, and handshakes are retransmitted.
pub const QUEUE: usize = 1024;

/// An event about the keys of a peer.
#[derive(Debug)]
pub enum SealEvent {
    /// A frame waits for a session with this peer.
    Want(PeerId),
    /// A key was used or is missing.
    News(PeerId, KeyEvent),
    /// An unauthenticated handshake message.
    Handshake {
        /// The sender according to the header.
        from: PeerId,
        /// Its path on the underlay.
        origin: PathEnds,
        /// The bytes after the header.
        message: Vec<u8>,
    },
}

/// The sealers of all peers with a link or a session.
#[derive(Debug, Default)]
pub(super) struct Sealers {
    known: Mutex<BTreeMap<PeerId, Arc<Sealer>>>,
    /// Number of frames that waited for a key and were dropped because their link was removed.
    dropped_waiting: AtomicU64,
}

impl Sealers {
    /// The sealer of a peer. Created without keys if missing.
    pub(super) fn get(&self, peer: PeerId) -> Arc<Sealer> {
        Arc::clone(self.lock().entry(peer).or_default())
    }

    /// The sealer of a peer, if it has one.
    pub(super) fn find(&self, peer: PeerId) -> Option<Arc<Sealer>> {
        self.lock().get(&peer).cloned()
    }

    /// Removes unused sealers without keys.
    pub(super) fn tidy(&self) {
        self.lock().retain(|_, sealer| {
            let used = Arc::strong_count(sealer) > 1 || !sealer.is_empty();
            if !used {
                // A worker may have queued a frame on a link that was just removed.
                self.dropped_waiting
                    .fetch_add(sealer.drop_waiting(), Relaxed);
            }
            used
        });
    }

    /// Drops and counts the frames that wait for a key, because the link to the peer was removed.
    pub(super) fn drop_waiting(&self, peer: PeerId) {
        if let Some(sealer) = self.find(peer) {
            self.dropped_waiting
                .fetch_add(sealer.drop_waiting(), Relaxed);
        }
    }

    /// Number of frames dropped this way.
    pub(super) fn dropped_waiting(&self) -> u64 {
        self.dropped_waiting.load(Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerId, Arc<Sealer>>> {
        // Every change leaves the table consistent, even if a thread panicked.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The session layer's interface to the data path.
#[derive(Debug, Clone)]
pub struct SealHandle {
    pub(super) sealers: Arc<Sealers>,
    pub(super) shared: Arc<Shared>,
    pub(super) prober: Prober,
    pub(super) waker: Arc<Waker>,
}

impl SealHandle {
    /// The sealer of a peer.
    pub fn sealer(&self, peer: PeerId) -> Arc<Sealer> {
        self.sealers.get(peer)
    }

    /// Removes unused sealers. Call this every few seconds.
    pub fn tidy(&self) {
        self.sealers.tidy();
    }

    /// Sends the waiting frames of a peer that now has a key.
    pub fn resume(&self, peer: PeerId) {
        self.shared
            .keyed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(peer);
        self.shared.resume.store(true, Relaxed);
        self.waker.wake();
    }

    /// Sends a handshake message to an address of the peer or a relay.
    pub fn send_handshake(&self, to: PeerId, at: PathEnds, message: &[u8]) {
        let header = Header {
            kind: Kind::HANDSHAKE,
            ..Header::plain(self.prober.me, to)
        };
        self.send(to, at, &[&header.bytes()[..], message].concat());
    }

    /// Sends an empty sealed datagram, which proves to the peer that this node has the key.
    pub fn confirm(&self, to: PeerId, at: PathEnds) {
        if let Some(datagram) = self.sealer(to).datagram(self.prober.me, to, &[]) {
            self.send(to, at, &datagram);
        }
    }

    fn send(&self, to: PeerId, at: PathEnds, datagram: &[u8]) {
        if let Err(error) = self.prober.send_sleeve(at, datagram) {
            tracing::debug!(%to, at = %at.remote, %error, "sending a handshake failed");
        }
    }
}
