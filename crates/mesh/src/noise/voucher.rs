//! Tokens that expire.
//!
//! Such a token has the network's secrets only in sealed form, and a *proof*. Its holder uses the
//! proof as the password of a [`Channel`](super::Channel) with any member. That member checks the
//! time, and answers with the key that opens the secrets. Proof and key are derived from the
//! password, the invitation and the [`Validity`], so members store nothing for a token, and a new
//! password or invitation ends it.

use ring::aead::{Aad, Nonce};
use ring::hmac;
use zeroize::Zeroizing;

use super::channel::cipher;
use super::secret::Psk;

/// How far a member's clock may be behind the issuer's, in seconds.
const MAX_CLOCK_SKEW: u64 = 300;

/// When a token is valid, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// When it was printed.
    pub issued: u64,
    /// When it expires.
    pub expires: u64,
}

/// Why a member refuses a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VoucherError {
    /// Its time is over.
    #[error("the token expired {0} s ago, by that member's clock")]
    Expired(u64),
    /// With its clock, the member would accept the token for too long.
    #[error("that member's clock is {0} s behind that of the token's host: correct the wrong one")]
    ClockBehind(u64),
    /// The proof is wrong.
    #[error("the token was replaced, or is of another network")]
    Unknown,
}

impl Validity {
    /// Decodes [`to_bytes`](Self::to_bytes). None if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (issued, expires) = bytes.split_first_chunk()?;
        Some(Self {
            issued: u64::from_be_bytes(*issued),
            expires: u64::from_be_bytes(expires.try_into().ok()?),
        })
    }

    /// Both times, big-endian.
    pub fn to_bytes(self) -> Vec<u8> {
        [self.issued.to_be_bytes(), self.expires.to_be_bytes()].concat()
    }

    pub(super) const fn check(self, now: u64) -> Result<(), VoucherError> {
        if now >= self.expires {
            return Err(VoucherError::Expired(now - self.expires));
        }
        match self.issued.saturating_sub(now) {
            behind if behind > MAX_CLOCK_SKEW => Err(VoucherError::ClockBehind(behind)),
            _ => Ok(()),
        }
    }
}

/// The keys of a token that expires.
#[derive(Debug)]
pub struct Voucher {
    /// The token has it.
    pub proof: Psk,
    /// Only members have it.
    pub key: SealingKey,
}

impl Voucher {
    /// `invitation` is the encoded invitation, or empty if the network has no member list.
    pub fn derive(password: &Psk, invitation: &[u8], validity: Validity) -> Self {
        let secret = Zeroizing::new([password.bytes(), invitation].concat());
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let derive = |label: &[u8]| {
            let tag = hmac::sign(&secret, &[label, &validity.to_bytes()].concat());
            Psk::new(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
        };
        Self {
            proof: derive(b"weft token proof 1"),
            key: SealingKey(derive(b"weft token key 1")),
        }
    }
}

/// Seals the secrets of one token. They are also what the key is derived from, so it never seals
/// two texts, and the nonce is constant.
#[derive(Debug, Clone)]
pub struct SealingKey(pub Psk);

impl SealingKey {
    fn nonce() -> Nonce {
        Nonce::assume_unique_for_key([0; 12])
    }

    /// Encrypts the secrets.
    pub fn seal(&self, secrets: &[u8]) -> Vec<u8> {
        let mut bytes = secrets.to_vec();
        cipher(self.0.bytes())
            .seal_in_place_append_tag(Self::nonce(), Aad::empty(), &mut bytes)
            .expect("a token is not too long");
        bytes
    }

    /// Decrypts the secrets. None if this is not their key.
    pub fn open(&self, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut bytes = Zeroizing::new(sealed.to_vec());
        let opened = cipher(self.0.bytes()).open_in_place(Self::nonce(), Aad::empty(), &mut bytes);
        Some(opened.ok()?.to_vec().into())
    }
}
