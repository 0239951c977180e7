//! Signatures with a node's Curve25519 key: XEdDSA, revision 1
//! (<https://signal.org/docs/specifications/xeddsa/>).
//!
//! A signature occupies the last 66 bytes of the signed data. Protocol Buffers treat them as field
//! 15.

use std::fmt;

use curve25519_dalek::edwards::EdwardsPoint;
use curve25519_dalek::montgomery::MontgomeryPoint;
use curve25519_dalek::scalar::{Scalar, clamp_integer};
use ring::digest::{Context, SHA512};
use ring::signature::{ED25519, UnparsedPublicKey};
use zeroize::{Zeroize, ZeroizeOnDrop};

use crate::noise::Entropy;

/// Tag of field 15, and the length of its value.
const MARK: [u8; 2] = [0x7a, 64];
/// Length that a signature adds, in bytes.
pub(crate) const SIGNATURE_LEN: usize = MARK.len() + 64;

/// Signs with a node's private key.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct Signer {
    /// The private scalar, negated if its point has sign 1, because verifiers assume sign 0.
    secret: [u8; 32],
    /// The Ed25519 public key for `secret`.
    #[zeroize(skip)]
    point: [u8; 32],
    #[zeroize(skip)]
    entropy: Entropy,
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer(..)")
    }
}

impl Signer {
    /// Creates a signer from a Curve25519 private key and 32 random bytes.
    pub fn new(private: [u8; 32], seed: [u8; 32]) -> Self {
        let scalar = Scalar::from_bytes_mod_order(clamp_integer(private));
        let mut point = EdwardsPoint::mul_base(&scalar).compress().to_bytes();
        let negative = point[31] >> 7 == 1;
        point[31] &= 0x7f;
        let secret = if negative { -scalar } else { scalar };
        Self {
            secret: secret.to_bytes(),
            point,
            entropy: Entropy::new(seed),
        }
    }

    /// The Curve25519 public key.
    pub fn public_key(&self) -> [u8; 32] {
        let secret = Scalar::from_bytes_mod_order(self.secret);
        EdwardsPoint::mul_base(&secret).to_montgomery().to_bytes()
    }

    /// Signs `context` and `text`, and appends the signature to `text`.
    pub(crate) fn sign(&mut self, context: &[u8], text: &mut Vec<u8>) {
        // XEdDSA §2.3. No point encoding starts with this prefix, which separates the two hashes.
        let mut prefix = [0xff; 32];
        prefix[0] = 0xfe;
        let random: [u8; 64] = self.entropy.bytes();
        let nonce = hash(&[&prefix, &self.secret, context, text, &random]);
        let commitment = EdwardsPoint::mul_base(&nonce).compress().to_bytes();
        let challenge = hash(&[&commitment, &self.point, context, text]);
        let response = nonce + challenge * Scalar::from_bytes_mod_order(self.secret);
        text.extend(MARK);
        text.extend(commitment);
        text.extend(response.to_bytes());
    }
}

/// Returns the data without its signature if that is valid for this Curve25519 key and context.
pub(crate) fn verify<'a>(public: &[u8; 32], context: &[u8], bytes: &'a [u8]) -> Option<&'a [u8]> {
    let (text, signature) = split(bytes)?;
    let point = MontgomeryPoint(*public).to_edwards(0)?;
    if point.is_small_order() {
        return None;
    }
    let key = UnparsedPublicKey::new(&ED25519, point.compress().to_bytes());
    let signed = key.verify(&[context, text].concat(), signature);
    signed.ok().map(|()| text)
}

fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (text, end) = bytes.split_last_chunk::<SIGNATURE_LEN>()?;
    let signature = end.strip_prefix(&MARK)?;
    Some((text, signature))
}

fn hash(parts: &[&[u8]]) -> Scalar {
    let mut context = Context::new(&SHA512);
    for part in parts {
        context.update(part);
    }
    let digest = context.finish();
    let wide = digest.as_ref().try_into().expect("SHA-512 has 64 bytes");
    Scalar::from_bytes_mod_order_wide(wide)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// RFC 7748 §6.1, Alice's pair.
    const PRIVATE: &str = "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a";
    const PUBLIC: &str = "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a";
    /// Alice's signature of `text` in the context `weft entry 1`, computed in Python from the
    /// specification. The random bytes are the first ChaCha20 block under the key 32 times `07`.
    const SIGNATURE: &str = concat!(
        "ac5d00266220e389dfc5bfad78678d48fb2c99fc2dd2f911e4f4639abd7a4054",
        "18ea0d929cfaaebf16c3d15839c3a454c6f1e4a6e3ce5f07fb4e8d67d08e9705",
    );

    fn unhex<const N: usize>(text: &str) -> [u8; N] {
        std::array::from_fn(|i| u8::from_str_radix(&text[2 * i..2 * i + 2], 16).unwrap())
    }

    fn alice() -> Signer {
        Signer::new(unhex(PRIVATE), [7; 32])
    }

    #[test]
    fn the_public_key_matches_rfc_7748() {
        assert_eq!(alice().public_key(), unhex(PUBLIC));
    }

    #[test]
    fn the_signature_matches_the_specification() {
        let mut signer = alice();
        let mut bytes = b"text".to_vec();
        signer.sign(b"weft entry 1", &mut bytes);
        assert_eq!(bytes[..6], *b"text\x7a\x40");
        assert_eq!(bytes[6..], unhex::<64>(SIGNATURE));
    }
    #[test]
    fn verification_fails_for_modified_data() {
        let mut signer = alice();
        let public = signer.public_key();
        let mut bytes = b"text".to_vec();
        signer.sign(b"context", &mut bytes);
        assert_eq!(verify(&public, b"context", &bytes), Some(&b"text"[..]));
        assert_eq!(verify(&public, b"contex", &bytes), None);
        let other = Signer::new([9; 32], [7; 32]).public_key();
        assert_eq!(verify(&other, b"context", &bytes), None);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(verify(&public, b"context", &changed), None, "byte {at}");
        }
        // Points of small order, for which anyone can sign.
        for key in [[0; 32], std::array::from_fn(|i| u8::from(i == 0))] {
            assert_eq!(verify(&key, b"context", &bytes), None);
        }
    }

    proptest! {
        #[test]
        fn ring_verifies_signatures_of_any_key(private: [u8; 32], text: Vec<u8>) {
            let mut signer = Signer::new(private, [1; 32]);
            let mut bytes = text.clone();
            signer.sign(b"context", &mut bytes);
            prop_assert_eq!(verify(&signer.public_key(), b"context", &bytes), Some(&text[..]));
        }
    }
}
