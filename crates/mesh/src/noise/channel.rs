//! An encrypted control connection.
//!
//! ```text
//! accepting                                       dialling
//!      | -- preamble, Noise: e --------------------> |   preambles cross
//!      | <- preamble                                 |
//!      | <- Noise: e, ee, s, es, psk --------------  |   proves password and key
//!      | -- Noise: s, se --------------------------> |   proves both in return
//!      | <= records both ways =====================> |
//! ```
//!
//! This is Noise's `XXpsk2` with the accepting side as initiator. That side reveals nothing before
//! the other one has proven that it knows the password. An observer gets no data for guessing
//! passwords offline. Messages are framed as on an unencrypted connection, with kind 32. A side
//! that rejects a message sends a refusal (kind 2) in the clear and closes the connection. After
//! the handshake, data is sent in records: a length (16 bits, big-endian, authenticated), then the
//! ciphertext and 16-byte tag of ChaCha20-Poly1305. The nonce is four zero bytes and the record
//! number.

use std::collections::BTreeSet;
use std::fmt;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use snow::HandshakeState;
use zeroize::{Zeroize as _, Zeroizing};

use wire::Trouble;

use super::random::Entropy;
use super::secret::{Fingerprint, Psk, Secrets};
use super::voucher::{SealingKey, Validity, Voucher, VoucherError};
use crate::stream::{
    PREAMBLE_LEN, PreambleError, Refusal, RefusalCode, check_preamble, frame, kind, preamble,
};

const PATTERN: &str = "Noise_XXpsk2_25519_ChaChaPoly_BLAKE2s";
const PSK_PLACE: usize = 2;
const PROLOGUE: &[u8] = b"weft control 1";
/// Longest message during the handshake, including its kind: a refusal.
const MAX_HANDSHAKE: usize = 1024;
/// Limit for the plaintext of a record, in bytes.
const MAX_RECORD: usize = 16 << 10;
const TAG_LEN: usize = 16;
const LENGTH_LEN: usize = 2;
/// Records after which the key is replaced by one derived from it, so that a leaked key does not
/// decrypt earlier records.
const RECORDS_PER_KEY: u64 = 1024;

/// This node's role on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// This node accepted the connection.
    Accepted,
    /// This node dialled.
    Dialled,
}

/// Why a connection cannot be encrypted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    /// The other side uses another protocol or version.
    #[error(transparent)]
    Preamble(#[from] PreambleError),
    /// The other side has no password.
    #[error("it has no password, and this node has one: give it the password if it is yours")]
    PeerIsPlain,
    /// The other side has another password.
    #[error("the password differs: correct it if this is a node of yours")]
    OtherPassword,
    /// The other side's key is not on the allow list.
    #[error("the node with the fingerprint {0} is not listed in --allow-identity")]
    NotAllowed(Fingerprint),
    /// The other side's token is not valid.
    #[error(transparent)]
    Voucher(#[from] VoucherError),
    /// The other side refused this node.
    #[error("refused by the other side: {0}")]
    Refused(Refusal),
    /// The handshake is invalid, or a record was modified.
    #[error("invalid handshake or record")]
    Malformed,
}

impl ChannelError {
    /// The refusal code for this error, whichever side closes the connection.
    pub(crate) const fn code(&self) -> RefusalCode {
        match self {
            Self::Refused(refusal) => refusal.code,
            Self::Preamble(PreambleError::Version { .. }) => RefusalCode::Version,
            Self::Preamble(PreambleError::NotWeft(_)) | Self::Malformed => RefusalCode::Malformed,
            Self::PeerIsPlain => RefusalCode::Plain,
            Self::OtherPassword => RefusalCode::Password,
            Self::NotAllowed(_) => RefusalCode::NotAllowed,
            Self::Voucher(_) => RefusalCode::Voucher,
        }
    }

    /// Whether the other side asks to exchange the roles: see [`Channel::turn_around`].
    pub fn is_joining(&self) -> bool {
        self.code() == RefusalCode::Joining
    }

    /// Whether the passwords differ, including when only one side has one.
    pub fn is_other_password(&self) -> bool {
        self.code().condition() == Some(Trouble::OtherPassword)
    }

    /// The refusal to send to the other side.
    fn refusal(&self) -> Option<Refusal> {
        let text = match self {
            Self::Refused(_) => return None,
            Self::Voucher(error) => &error.to_string(),
            Self::Preamble(PreambleError::Version { .. }) => "no protocol version in common",
            Self::Preamble(PreambleError::NotWeft(_)) | Self::Malformed => "not a handshake",
            Self::PeerIsPlain => "the network has a password: give your node the same one",
            Self::OtherPassword => "the password differs: give your node the one of the network",
            Self::NotAllowed(_) => "your key is not listed in --allow-identity",
        };
        Some(Refusal::new(self.code(), text))
    }
}

/// The handshake of one connection: a state machine without I/O that ends with a pair of ciphers.
pub struct Channel {
    side: Side,
    state: Box<HandshakeState>,
    passwords: Vec<Psk>,
    allowed: Option<BTreeSet<Fingerprint>>,
    received: Vec<u8>,
    preamble_read: bool,
    outgoing: Vec<u8>,
    /// The encoded invitation and the seconds since 1970, until a token is shown.
    redeems: Option<(Zeroizing<Vec<u8>>, u64)>,
    /// The keys of the token that was shown, for each password.
    vouchers: Vec<Voucher>,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel")
            .field("side", &self.side)
            .finish_non_exhaustive()
    }
}

/// An encrypted connection.
#[derive(Debug)]
pub struct Secured {
    /// The other side's static key, authenticated.
    pub public: [u8; 32],
    /// The password that both sides know.
    pub psk: Psk,
    /// Encrypts what is sent.
    pub sender: RecordSealer,
    /// Decrypts what is received, including bytes that arrived with the handshake.
    pub receiver: RecordOpener,
    /// Set if the other side has proved a token, not the password. Send it this key, and close.
    pub redeemed: Option<SealingKey>,
}

impl Channel {
    /// Starts a handshake. `allowed` is the allow list of keys; None allows all peers with the
    /// password. `seed` is 32 random bytes.
    ///
    /// # Panics
    /// If there is no password.
    pub fn new(
        side: Side,
        secrets: &Secrets,
        allowed: Option<BTreeSet<Fingerprint>>,
        seed: [u8; 32],
    ) -> Self {
        let params = PATTERN.parse().expect("the pattern is one of Noise's");
        let first = secrets.passwords.first().expect("there is a password");
        let builder = snow::Builder::with_resolver(params, Entropy::new(seed).resolver())
            .local_private_key(&secrets.private)
            .and_then(|b| b.prologue(PROLOGUE))
            .and_then(|b| b.psk(2, first.bytes()))
            .expect("each is set once");
        let state = match side {
            Side::Accepted => builder.build_initiator(),
            Side::Dialled => builder.build_responder(),
        };
        let mut channel = Self {
            side,
            state: Box::new(state.expect("the pattern has these keys")),
            passwords: secrets.passwords.clone(),
            allowed,
            received: Vec::new(),
            preamble_read: false,
            outgoing: preamble().to_vec(),
            redeems: None,
            vouchers: Vec::new(),
        };
        if side == Side::Accepted {
            channel.write_handshake();
        }
        channel
    }

    /// The answer to a caller's preamble from a host that cannot dial. The caller then begins again
    /// on the same connection, as the accepting side.
    pub fn turn_around() -> Vec<u8> {
        let mut bytes = preamble().to_vec();
        let refusal = Refusal::new(RefusalCode::Joining, "that host is about to join");
        frame(&mut bytes, |out| refusal.encode(out));
        bytes
    }

    /// On the accepting side, also accepts [tokens that expire](super::Voucher). `invitation` is as
    /// in [`Voucher::derive`], and `now` is in seconds since 1970.
    pub fn accept_vouchers(&mut self, invitation: &[u8], now: u64) {
        self.redeems = Some((invitation.to_vec().into(), now));
    }

    /// On the dialling side, says that the password is the proof of a token with this validity.
    pub fn show_voucher(&mut self, validity: Validity) {
        frame(&mut self.outgoing, |out| {
            out.push(kind::VOUCHER);
            out.extend(validity.to_bytes());
        });
    }

    /// Expects the proof of a token instead of a password.
    fn read_voucher(&mut self, body: &[u8]) -> Result<(), ChannelError> {
        let shown = self.redeems.take().zip(Validity::from_bytes(body));
        let ((invitation, now), validity) = shown.ok_or(ChannelError::Malformed)?;
        validity.check(now)?;
        let derive = |password| Voucher::derive(password, &invitation, validity);
        self.vouchers = self.passwords.iter().map(derive).collect();
        self.passwords = self.vouchers.iter().map(|one| one.proof.clone()).collect();
        // The holder has no lasting key yet, and does not reach the mesh.
        self.allowed = None;
        Ok(())
    }

    /// Bytes to send now. Call this after an error too.
    pub fn outgoing(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.outgoing)
    }

    /// Handles received bytes, in chunks of any size. Returns the encrypted connection when the
    /// handshake is complete.
    ///
    /// # Errors
    /// The other side is not a member, or it refused this node. [`outgoing`](Self::outgoing) may
    /// have a message for it.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<Secured>, ChannelError> {
        self.received.extend_from_slice(bytes);
        let result = self.advance();
        if let Err(error) = &result
            && let Some(refusal) = error.refusal()
        {
            self.refuse(&refusal);
        }
        result
    }

    /// Sends a refusal: in the clear during the handshake, otherwise encrypted.
    fn refuse(&mut self, refusal: &Refusal) {
        let secured = self.state.is_handshake_finished();
        let mut bytes = if secured {
            preamble().to_vec()
        } else {
            Vec::new()
        };
        frame(&mut bytes, |out| refusal.encode(out));
        if secured {
            let (sending, _) = self.split();
            bytes = RecordSealer(Ratchet::new(sending)).seal(&bytes);
        }
        self.outgoing.extend(bytes);
    }

    /// The other side's stream so far, for continuing without encryption after
    /// [`ChannelError::PeerIsPlain`]. The other side ignores everything that this one sent except
    /// the preamble.
    pub fn into_plain(self) -> Vec<u8> {
        [&preamble()[..], &self.received].concat()
    }

    fn advance(&mut self) -> Result<Option<Secured>, ChannelError> {
        if !self.preamble_read && !self.read_preamble()? {
            return Ok(None);
        }
        while let Some((kind, body)) = self.next_message()? {
            match kind {
                kind::NOISE => {}
                kind::VOUCHER => {
                    self.read_voucher(&body)?;
                    continue;
                }
                kind::REFUSE => {
                    let refusal = Refusal::decode(&body);
                    return Err(refusal.map_or(ChannelError::Malformed, ChannelError::Refused));
                }
                _ => return Err(ChannelError::Malformed),
            }
            let psk = self.read_handshake(&body)?;
            // The accepting side checks the other key before revealing its own.
            if self.side == Side::Accepted {
                self.check_peer_key()?;
            }
            if self.state.is_my_turn() && !self.state.is_handshake_finished() {
                self.write_handshake();
            }
            if self.state.is_handshake_finished() {
                return self.secured(psk).map(Some);
            }
        }
        Ok(None)
    }

    fn read_preamble(&mut self) -> Result<bool, ChannelError> {
        self.preamble_read = check_preamble(&self.received)?;
        if self.preamble_read {
            self.received.drain(..PREAMBLE_LEN);
        }
        Ok(self.preamble_read)
    }

    /// The next message as kind and body.
    fn next_message(&mut self) -> Result<Option<(u8, Vec<u8>)>, ChannelError> {
        let Some((&[a, b, c, d, kind], rest)) = self.received.split_first_chunk::<5>() else {
            return Ok(None);
        };
        // The first message of a node without a password. It may be longer than any handshake
        // message.
        if kind == kind::HELLO {
            return Err(ChannelError::PeerIsPlain);
        }
        let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        if !(1..=MAX_HANDSHAKE).contains(&length) {
            return Err(ChannelError::Malformed);
        }
        let Some(body) = rest.get(..length - 1) else {
            return Ok(None);
        };
        let body = body.to_vec();
        self.received.drain(..4 + length);
        Ok(Some((kind, body)))
    }

    /// Reads a handshake message, trying all passwords where possible.
    fn read_handshake(&mut self, body: &[u8]) -> Result<Psk, ChannelError> {
        let mut payload = [0; MAX_HANDSHAKE];
        for psk in &self.passwords {
            let set = self.state.set_psk(PSK_PLACE, psk.bytes());
            debug_assert!(set.is_ok(), "the place and the length are right");
            if self.state.read_message(body, &mut payload).is_ok() {
                // Messages that this side sends next use this password too.
                return Ok(psk.clone());
            }
            // Only the accepting side can still choose, because the dialling side has already used
            // its first password.
            if self.side == Side::Dialled {
                break;
            }
        }
        if !self.vouchers.is_empty() {
            return Err(VoucherError::Unknown.into());
        }
        // Corrupted bytes have the same effect, but TCP makes them rare.
        Err(ChannelError::OtherPassword)
    }

    fn write_handshake(&mut self) {
        let mut body = [0; MAX_HANDSHAKE];
        let written = self
            .state
            .write_message(&[], &mut body)
            .expect("it is this side's turn, and the buffer is long enough");
        frame(&mut self.outgoing, |out| {
            out.push(kind::NOISE);
            out.extend(&body[..written]);
        });
    }

    fn secured(&mut self, psk: Psk) -> Result<Secured, ChannelError> {
        let public = self.check_peer_key()?;
        let (sending, receiving) = self.split();
        let redeemed = self.vouchers.iter().find(|one| one.proof == psk);
        Ok(Secured {
            redeemed: redeemed.map(|one| one.key.clone()),
            public,
            psk,
            sender: RecordSealer(Ratchet::new(sending)),
            receiver: RecordOpener {
                ratchet: Ratchet::new(receiving),
                received: std::mem::take(&mut self.received),
            },
        })
    }

    /// The other side's key, if it is allowed.
    fn check_peer_key(&self) -> Result<[u8; 32], ChannelError> {
        let public = self.state.get_remote_static();
        let public = public.and_then(|key| key.try_into().ok());
        let public: [u8; 32] = public.ok_or(ChannelError::Malformed)?;
        let fingerprint = Fingerprint::of(&public);
        let allowed = self.allowed.as_ref();
        if allowed.is_some_and(|allowed| !allowed.contains(&fingerprint)) {
            return Err(ChannelError::NotAllowed(fingerprint));
        }
        Ok(public)
    }

    /// The keys for sending and for receiving.
    fn split(&mut self) -> (Zeroizing<[u8; 32]>, Zeroizing<[u8; 32]>) {
        let (mut of_initiator, mut of_responder) = self.state.dangerously_get_raw_split();
        let keys = (Zeroizing::new(of_initiator), Zeroizing::new(of_responder));
        of_initiator.zeroize();
        of_responder.zeroize();
        match self.side {
            Side::Accepted => keys,
            Side::Dialled => (keys.1, keys.0),
        }
    }
}

/// A record key that is replaced regularly, and the next record number.
struct Ratchet {
    bytes: Zeroizing<[u8; 32]>,
    key: LessSafeKey,
    number: u64,
}

impl fmt::Debug for Ratchet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ratchet")
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

impl Ratchet {
    fn new(bytes: Zeroizing<[u8; 32]>) -> Self {
        Self {
            key: cipher(&bytes),
            bytes,
            number: 0,
        }
    }

    /// The key and nonce for the next record.
    fn turn(&mut self) -> (&LessSafeKey, Nonce) {
        if self.number > 0 && self.number.is_multiple_of(RECORDS_PER_KEY) {
            let old = hmac::Key::new(hmac::HMAC_SHA256, &*self.bytes);
            let new = hmac::sign(&old, b"weft next record key");
            self.bytes.copy_from_slice(new.as_ref());
            self.key = cipher(&self.bytes);
        }
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.number.to_be_bytes());
        self.number += 1;
        (&self.key, Nonce::assume_unique_for_key(nonce))
    }
}

pub(super) fn cipher(bytes: &[u8; 32]) -> LessSafeKey {
    let key = UnboundKey::new(&CHACHA20_POLY1305, bytes);
    LessSafeKey::new(key.expect("the key has 32 bytes"))
}

/// Encrypts records.
#[derive(Debug)]
pub struct RecordSealer(Ratchet);

impl RecordSealer {
    /// Splits bytes into records and encrypts them.
    pub fn seal(&mut self, plain: &[u8]) -> Vec<u8> {
        let records = plain.len().div_ceil(MAX_RECORD);
        let mut out = Vec::with_capacity(plain.len() + records * (LENGTH_LEN + TAG_LEN));
        for chunk in plain.chunks(MAX_RECORD) {
            let length = u16::try_from(chunk.len() + TAG_LEN).expect("a record is short");
            let length = length.to_be_bytes();
            out.extend(length);
            let from = out.len();
            out.extend_from_slice(chunk);
            let (key, nonce) = self.0.turn();
            let tag = key
                .seal_in_place_separate_tag(nonce, Aad::from(length), &mut out[from..])
                .expect("a record is not too long");
            out.extend_from_slice(tag.as_ref());
        }
        out
    }
}

/// Decrypts records.
#[derive(Debug)]
pub struct RecordOpener {
    ratchet: Ratchet,
    received: Vec<u8>,
}

impl RecordOpener {
    /// Handles received bytes, in chunks of any size. Returns the plaintext of all complete
    /// records, and keeps less than one record.
    ///
    /// # Errors
    /// A record was modified, dropped or repeated. The connection must be closed.
    pub fn open(&mut self, bytes: &[u8]) -> Result<Vec<u8>, ChannelError> {
        self.received.extend_from_slice(bytes);
        let mut plain = Vec::new();
        let mut read = 0;
        while let Some((length, rest)) = self.received[read..].split_first_chunk_mut::<LENGTH_LEN>()
        {
            let size = usize::from(u16::from_be_bytes(*length));
            if !(TAG_LEN..=MAX_RECORD + TAG_LEN).contains(&size) {
                return Err(ChannelError::Malformed);
            }
            let Some(record) = rest.get_mut(..size) else {
                break;
            };
            let (key, nonce) = self.ratchet.turn();
            let opened = key
                .open_in_place(nonce, Aad::from(*length), record)
                .map_err(|_| ChannelError::Malformed)?;
            plain.extend_from_slice(opened);
            read += LENGTH_LEN + size;
        }
        self.received.drain(..read);
        Ok(plain)
    }
}

#[cfg(test)]
mod tests;
