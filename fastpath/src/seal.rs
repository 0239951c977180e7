//! Encryption of sleeve datagrams with an AEAD. Only the destination can open them.
//!
//! ```text
//! header, 20 bytes | counter, 8 bytes | ciphertext, as long as the frame | tag, 16 bytes
//! ```
//!
//! A [`SealKey`] or [`OpenKey`] protects one direction between two peers for one session. All
//! workers share it. The nonce consists of four zero bytes and the counter, which is unique under
//! each key: its first byte is the [`Lane`], and each lane counts by itself. The header is
//! authenticated with a hop limit of zero, because relays change it. There is no padding, so the
//! length of the frame is visible.
//!
//! A [`Sealer`] has the keys for one peer: at most one to seal and three to open. While a session
//! is replaced, datagrams of the old session can still arrive, and the peer may not use the new one
//! yet.

mod state;
mod waiting;
mod window;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use wire::PeerId;
use wire::sleeve::{self, COUNTER_LEN, HEADER_LEN, Lane, SEAL_LEN, TAG_LEN};

use crate::counters::DropReason;
use crate::source_ports::SourcePorts;
pub use state::KeyState;
use waiting::Waiting;
use window::Window;

/// Offset of the ciphertext in a sealed datagram.
pub(crate) const SEALED_FRAME_AT: usize = HEADER_LEN + COUNTER_LEN;

/// Maximum number of datagrams per key and lane. A session is replaced after two minutes, long
/// before it reaches this limit. The limit keeps block numbers of the replay window within 32 bits,
/// and the probability of a forgery with AES-GCM below 2^-40 (NIST SP 800-38D appendix C).
pub const MAX_COUNTER: u64 = 1 << 36;
/// Position of the lane in a counter.
const LANE_SHIFT: u32 = u64::BITS - u8::BITS;
/// Words from one lane's counter to the next: a cache line.
const STRIDE: usize = 8;

/// An AEAD (RFC 5116). Two peers negotiate one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cipher {
    /// AES-256-GCM. Faster on CPUs with AES instructions.
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 8439). Fast on all CPUs.
    ChaCha20Poly1305,
}

impl Cipher {
    /// All ciphers. The first is preferred if several are equally fast.
    pub const ALL: [Self; 2] = [Self::Aes256Gcm, Self::ChaCha20Poly1305];

    /// The name shown to operators.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Aes256Gcm => "aes-256-gcm",
            Self::ChaCha20Poly1305 => "chacha20-poly1305",
        }
    }

    fn key(self, bytes: &[u8; 32]) -> LessSafeKey {
        let algorithm = match self {
            Self::Aes256Gcm => &AES_256_GCM,
            Self::ChaCha20Poly1305 => &CHACHA20_POLY1305,
        };
        LessSafeKey::new(
            UnboundKey::new(algorithm, bytes).expect("both ciphers' keys have 32 bytes"),
        )
    }
}

/// A key that seals datagrams for one peer.
pub struct SealKey {
    key: LessSafeKey,
    cipher: Cipher,
    epoch: u16,
    aggregates: bool,
    lanes: bool,
    /// The next counter of each lane.
    state: KeyState,
    /// Whether a counter may have grown since [`Self::sealed_if_changed`].
    changed: AtomicBool,
}

/// Reserved counters, each to be used for one datagram.
#[derive(Debug)]
pub struct Claim {
    next: u64,
    end: u64,
}

impl SealKey {
    /// Words of the counters.
    pub const WORDS: usize = (Lane::LAST.0 as usize + 1) * STRIDE;

    /// Creates a key. `epoch` is the peer's number for it.
    pub fn new(cipher: Cipher, bytes: &[u8; 32], epoch: u16) -> Self {
        Self::with_state(cipher, bytes, epoch, KeyState::new(Self::WORDS))
    }

    /// Creates a key that counts in these words. They must be the only counters that the key has
    /// ever had.
    ///
    /// # Panics
    /// If there are fewer than [`Self::WORDS`].
    pub fn with_state(cipher: Cipher, bytes: &[u8; 32], epoch: u16, state: KeyState) -> Self {
        assert!(state.len() >= Self::WORDS, "the words hold all counters");
        Self {
            key: cipher.key(bytes),
            cipher,
            epoch,
            aggregates: false,
            lanes: false,
            state,
            changed: AtomicBool::new(true),
        }
    }

    /// Sets whether the peer accepts several frames in one datagram. The default is no.
    pub fn aggregating(self, aggregates: bool) -> Self {
        Self { aggregates, ..self }
    }

    /// Sets whether the peer accepts lanes. By default, all datagrams have [`Lane::NONE`].
    pub fn with_lanes(self, lanes: bool) -> Self {
        Self { lanes, ..self }
    }

    /// Whether the peer accepts several frames in one datagram.
    pub fn aggregates(&self) -> bool {
        self.aggregates
    }

    /// The key's number in the header.
    pub fn epoch(&self) -> u16 {
        self.epoch
    }

    /// Number of datagrams sealed so far.
    pub fn sealed(&self) -> u64 {
        let counters = self.state[..Self::WORDS].iter().step_by(STRIDE);
        counters.map(|counter| counter.load(Relaxed)).sum()
    }

    /// The same, unless none was sealed since the last call. An idle key costs one read then.
    pub fn sealed_if_changed(&self) -> Option<u64> {
        self.changed.swap(false, Relaxed).then(|| self.sealed())
    }

    /// Number of datagrams that can still be sealed in a lane.
    pub(crate) fn left(&self, lane: Lane) -> u64 {
        MAX_COUNTER.saturating_sub(self.counter(lane).1.load(Relaxed))
    }

    /// The lane that the peer gets instead of this one, and its counter.
    fn counter(&self, lane: Lane) -> (Lane, &AtomicU64) {
        assert!(lane <= Lane::LAST, "only these lanes have a counter");
        let lane = if self.lanes { lane } else { Lane::NONE };
        (lane, &self.state[usize::from(lane.0) * STRIDE])
    }

    /// Derives the header of a sealed datagram from that of a plain one.
    pub(crate) fn header(&self, kind: sleeve::Kind, plain: &[u8; HEADER_LEN]) -> [u8; HEADER_LEN] {
        let mut header = *plain;
        header[0] = kind.0;
        header[2..4].copy_from_slice(&self.epoch.to_be_bytes());
        header
    }

    /// Reserves counters for `count` datagrams. Returns `None` if the lane is exhausted.
    ///
    /// Any thread may use any lane. The 64-bit counter cannot overflow in practice.
    ///
    /// # Panics
    /// If the lane is beyond [`Lane::LAST`].
    pub fn claim(&self, lane: Lane, count: u32) -> Option<Claim> {
        let ((lane, counter), count) = (self.counter(lane), u64::from(count));
        let next = counter.fetch_add(count, Relaxed);
        if !self.changed.load(Relaxed) {
            self.changed.store(true, Relaxed);
        }
        let end = next.saturating_add(count);
        let first = u64::from(lane.0) << LANE_SHIFT;
        (end <= MAX_COUNTER).then(|| Claim {
            next: first + next,
            end: first + end,
        })
    }

    /// Seals a datagram in place. It must have its header, space for the counter, the frame, and
    /// space for the tag.
    ///
    /// # Panics
    /// If the claim is exhausted, or the datagram is shorter than header, counter and tag.
    pub fn seal(&self, datagram: &mut [u8], claim: &mut Claim) {
        assert!(
            claim.next < claim.end,
            "the claim has a counter for every datagram"
        );
        let counter = claim.next;
        claim.next += 1;
        let associated = associated_data(datagram);
        let (head, rest) = datagram.split_at_mut(SEALED_FRAME_AT);
        head[HEADER_LEN..].copy_from_slice(&counter.to_be_bytes());
        let (frame, tag) = rest.split_at_mut(rest.len() - TAG_LEN);
        let made = self
            .key
            .seal_in_place_separate_tag(nonce(counter), Aad::from(associated), frame)
            .expect("a frame is shorter than the ciphers' limit");
        tag.copy_from_slice(made.as_ref());
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealKey")
            .field("cipher", &self.cipher)
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

/// A key with reserved counters for the datagrams of one frame.
#[derive(Debug)]
pub(crate) struct Seal<'a> {
    key: &'a SealKey,
    claim: Claim,
}

impl<'a> Seal<'a> {
    /// Reserves counters for `count` datagrams. Returns `None` if the key is exhausted.
    pub(crate) fn new(key: &'a SealKey, lane: Lane, count: usize) -> Option<Self> {
        let claim = key.claim(lane, u32::try_from(count).ok()?)?;
        Some(Self { key, claim })
    }

    /// Derives the header of a sealed datagram from that of a plain one.
    pub(crate) fn header(&self, plain: &[u8; HEADER_LEN]) -> [u8; HEADER_LEN] {
        self.key.header(sleeve::Kind::SEALED, plain)
    }

    /// Seals a datagram.
    pub(crate) fn close(&mut self, datagram: &mut [u8]) {
        self.key.seal(datagram, &mut self.claim);
    }
}

/// A key that opens datagrams from one peer.
pub struct OpenKey {
    key: LessSafeKey,
    epoch: u16,
    window: Window,
    /// Whether it has opened a datagram: ever, and since [`Self::take_used`].
    opened: AtomicBool,
    used: AtomicBool,
}

impl OpenKey {
    /// Words of the replay window.
    pub const WORDS: usize = window::WORDS;

    /// Creates a key. `epoch` is this node's number for it.
    pub fn new(cipher: Cipher, bytes: &[u8; 32], epoch: u16) -> Self {
        Self::with_state(cipher, bytes, epoch, KeyState::new(Self::WORDS))
    }

    /// Creates a key with this replay window.
    ///
    /// # Panics
    /// If there are fewer than [`Self::WORDS`].
    pub fn with_state(cipher: Cipher, bytes: &[u8; 32], epoch: u16, state: KeyState) -> Self {
        Self {
            key: cipher.key(bytes),
            epoch,
            window: Window::new(state),
            opened: AtomicBool::new(false),
            used: AtomicBool::new(false),
        }
    }

    /// The key's number in the header.
    pub fn epoch(&self) -> u16 {
        self.epoch
    }

    /// Whether it has opened a datagram since the last call.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Relaxed)
    }

    /// Opens a datagram in place and returns its frame. The first one shows that the peer uses the
    /// key.
    ///
    /// # Errors
    /// If the datagram is truncated, forged, or was already opened. The buffer's content is then
    /// undefined.
    pub fn open<'a>(&self, datagram: &'a mut [u8]) -> Result<Opened<'a>, DropReason> {
        if datagram.len() < HEADER_LEN + SEAL_LEN {
            return Err(DropReason::SealTruncated);
        }
        let associated = associated_data(datagram);
        let (head, rest) = datagram.split_at_mut(SEALED_FRAME_AT);
        let bytes = head.last_chunk::<COUNTER_LEN>();
        let counter = u64::from_be_bytes(*bytes.expect("the head ends with the counter"));
        // Reject replayed datagrams before the expensive decryption.
        self.window.check(counter)?;
        let frame = self
            .key
            .open_in_place(nonce(counter), Aad::from(associated), rest)
            .map_err(|_| DropReason::SealBadTag)?;
        // Another worker may have opened a copy in the meantime.
        self.window.take(counter)?;
        // Write only on a change, because workers share the cache line.
        let set = |flag: &AtomicBool| !flag.load(Relaxed) && !flag.swap(true, Relaxed);
        let first = set(&self.used) && set(&self.opened);
        Ok(Opened { frame, first })
    }
}

impl fmt::Debug for OpenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenKey")
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

/// An opened datagram.
#[derive(Debug, PartialEq, Eq)]
pub struct Opened<'a> {
    /// The frame.
    pub frame: &'a mut [u8],
    /// Whether it is the first that this key has opened.
    pub first: bool,
}

/// Number of keys to open with: the previous session, the current one and the next.
pub const OPEN_KEYS: usize = 3;

/// The keys for one peer. Workers read them without a lock, and the control plane replaces them.
#[derive(Debug)]
pub struct Sealer {
    sealing: ArcSwapOption<SealKey>,
    opening: ArcSwap<[Option<Arc<OpenKey>>; OPEN_KEYS]>,
    waiting: Waiting,
    /// One more than the second in which the control plane was last told about a missing key.
    asked: AtomicU32,
    pub(crate) ports: SourcePorts,
}

impl Default for Sealer {
    fn default() -> Self {
        Self {
            sealing: ArcSwapOption::empty(),
            opening: ArcSwap::from_pointee([const { None }; OPEN_KEYS]),
            waiting: Waiting::default(),
            asked: AtomicU32::new(0),
            ports: SourcePorts::default(),
        }
    }
}

impl Sealer {
    /// Creates a sealer without keys.
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the keys. The order of the keys to open with is irrelevant.
    pub fn set(&self, sealing: Option<Arc<SealKey>>, opening: [Option<Arc<OpenKey>>; OPEN_KEYS]) {
        // Before the key to seal: the peer may answer in the new session at once.
        self.opening.store(Arc::new(opening));
        self.sealing.store(sealing);
    }

    /// Whether there is a key to seal with whose lane is not exhausted.
    pub(crate) fn is_usable(&self, lane: Lane) -> bool {
        let key = self.sealing.load();
        key.as_ref().is_some_and(|key| key.left(lane) > 0)
    }

    /// The key to seal with, if there is a session.
    pub fn sealing(&self) -> Option<Arc<SealKey>> {
        self.sealing.load_full()
    }

    /// The same for one frame. It leaves the reference count alone, which all workers would write.
    pub(crate) fn lend_sealing(&self) -> Guard<Option<Arc<SealKey>>> {
        self.sealing.load()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        let opens = self.opening.load().iter().any(Option::is_some);
        !opens && self.sealing.load().is_none()
    }

    /// Whether to tell the control plane about a missing key. True at most once a second, so that
    /// forged datagrams cannot flood it.
    pub(crate) fn may_report_missing_key(&self, now: u32) -> bool {
        let now = now.wrapping_add(1);
        self.asked.load(Relaxed) != now && self.asked.swap(now, Relaxed) != now
    }

    /// Creates a sealed datagram with this frame for the peer `to`. Returns `None` without a
    /// session.
    pub fn datagram(&self, me: PeerId, to: PeerId, frame: &[u8]) -> Option<Vec<u8>> {
        self.datagram_in(Lane::CONTROL, me, to, frame)
    }

    pub(crate) fn datagram_in(
        &self,
        lane: Lane,
        me: PeerId,
        to: PeerId,
        frame: &[u8],
    ) -> Option<Vec<u8>> {
        let key = self.sealing()?;
        let mut seal = Seal::new(&key, lane, 1)?;
        let header = seal.header(&sleeve::Header::plain(me, to).bytes());
        let parts = [&header[..], &[0; COUNTER_LEN], frame, &[0; TAG_LEN]];
        let mut datagram = parts.concat();
        seal.close(&mut datagram);
        Some(datagram)
    }

    /// Queues a frame from the TAP until there is a key. Returns the number of older frames
    /// dropped.
    pub(crate) fn hold(&self, read: &[&[u8]], now: u32) -> u64 {
        self.waiting.push(read, now)
    }

    /// Takes the queued frames. Also returns how many were dropped because they waited too long.
    pub(crate) fn release(&self, now: u32) -> (Vec<Box<[u8]>>, u64) {
        self.waiting.take(now)
    }

    /// Drops the queued frames, because the link was removed. Returns their number.
    pub fn drop_waiting(&self) -> u64 {
        self.waiting.clear()
    }

    /// Opens a datagram that [`sleeve::parse`] identified as sealed under `epoch`.
    ///
    /// # Errors
    /// If there is no session with this epoch, or for the reasons of [`OpenKey::open`].
    pub fn open<'a>(&self, epoch: u16, datagram: &'a mut [u8]) -> Result<Opened<'a>, DropReason> {
        let keys = self.opening.load();
        let mut known = keys.iter().flatten().peekable();
        if known.peek().is_none() {
            return Err(DropReason::SealNoSession);
        }
        let key = known
            .find(|key| key.epoch == epoch)
            .ok_or(DropReason::SealUnknownEpoch)?;
        key.open(datagram)
    }
}

/// The header with a hop limit of zero.
fn associated_data(datagram: &[u8]) -> [u8; HEADER_LEN] {
    let (header, _) = sleeve::parse(datagram).expect("a sealed datagram begins with its header");
    header.associated_data()
}

/// Four zero bytes and the counter, big-endian.
fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - COUNTER_LEN..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests;
