//! Keys and passwords.

use std::fmt;
use std::str::FromStr;

use ring::digest::{SHA256, digest};
use wire::PeerId;
use zeroize::{Zeroize, ZeroizeOnDrop};

/// A key derived from a password: the pre-shared key of all handshakes.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct Psk([u8; 32]);

impl Psk {
    /// Wraps a key that the caller has derived from a password with a slow hash.
    pub const fn new(key: [u8; 32]) -> Self {
        Self(key)
    }

    /// The key bytes. Keep them secret.
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for Psk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Psk(..)")
    }
}

/// A node's key pair (Curve25519) and the passwords that it accepts.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct Secrets {
    /// The private key.
    pub private: [u8; 32],
    /// The public key.
    pub public: [u8; 32],
    /// At least one. This node uses the first to start handshakes and accepts any of them.
    pub passwords: Vec<Psk>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

/// A public key in the form that operators compare: its SHA-256 digest as 64 hexadecimal digits.
/// The first 16 are the identity.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Fingerprint([u8; 32]);

/// The text is not a fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a fingerprint has 64 hexadecimal digits, as `weft status -v` shows it")]
pub struct ParseFingerprintError;

impl Fingerprint {
    /// The fingerprint of a public key.
    pub fn of(public: &[u8; 32]) -> Self {
        let digest = digest(&SHA256, public);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// The identity for the key.
    pub fn id(&self) -> PeerId {
        PeerId::from_digest(&self.0)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for Fingerprint {
    type Err = ParseFingerprintError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseFingerprintError);
        }
        let mut bytes = [0; 32];
        for (byte, at) in bytes.iter_mut().zip((0..).step_by(2)) {
            *byte = u8::from_str_radix(&text[at..at + 2], 16).map_err(|_| ParseFingerprintError)?;
        }
        Ok(Self(bytes))
    }
}

/// The identity for a public key.
pub(crate) fn identity(public: &[u8; 32]) -> PeerId {
    Fingerprint::of(public).id()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_is_written_and_read() {
        let fingerprint = Fingerprint::of(&[1; 32]);
        let text = fingerprint.to_string();
        assert_eq!(text.parse(), Ok(fingerprint));
        assert_eq!(text[..16], fingerprint.id().to_string());
        for wrong in [
            "",
            &text[1..],
            &format!("{text}0"),
            &text.replace(&text[..1], "g"),
            &"é".repeat(32),
        ] {
            assert_eq!(
                wrong.parse::<Fingerprint>(),
                Err(ParseFingerprintError),
                "{wrong}"
            );
        }
    }
}
