//! The configuration of the encrypted sessions.

use std::time::{Duration, Instant};

use fastpath::{Cipher, SealKey};
use mesh::noise::{CipherChoice, Psk, Secrets, SessionConfig, SessionTiming};

use crate::driver::ControlKeys;
use crate::settings::Settings;
use crate::shared::random;
use crate::state::StateDir;
use crate::state::identity::{self, Identity};

/// Bytes that each cipher encrypts to measure its speed.
const TEST_BYTES: usize = 1 << 20;

/// The keys for handshakes, if this node has a password.
pub(crate) fn control_keys(
    settings: &Settings,
    identity: &Identity,
    passwords: Vec<Psk>,
) -> Option<ControlKeys> {
    let allowed = &settings.allow_identity;
    (!passwords.is_empty()).then(|| ControlKeys {
        secrets: Secrets {
            private: identity.private,
            public: identity.public,
            passwords,
        },
        allowed: (!allowed.is_empty()).then(|| allowed.clone()),
        plain_too: settings.password_transition,
    })
}

/// The configuration of the sessions.
pub(crate) fn config(
    settings: &Settings,
    identity: &Identity,
    keys: &ControlKeys,
    state: &StateDir,
) -> anyhow::Result<SessionConfig> {
    Ok(SessionConfig {
        id: identity.id,
        secrets: keys.secrets.clone(),
        start: identity::next_start(state),
        ciphers: fast_ciphers(),
        features: true,
        allowed: keys.allowed.clone(),
        seed: random::bytes()?,
        timing: SessionTiming::renewed_after(settings.rekey_interval),
        peers: mesh::MAX_PEERS,
    })
}

/// The ciphers to offer: AES only where it is faster than ChaCha20, which every node accepts.
fn fast_ciphers() -> Vec<CipherChoice> {
    let time = |cipher| {
        let key = SealKey::new(cipher, &[1; 32], 1);
        let mut datagram = vec![0; 1500];
        let mut claim = key
            .claim(wire::sleeve::Lane::NONE, 2000)
            .expect("the key is new");
        // The first round warms up.
        let mut took = Duration::ZERO;
        for _ in 0..2 {
            let began = Instant::now();
            for _ in 0..TEST_BYTES / datagram.len() {
                key.seal(&mut datagram, &mut claim);
            }
            took = began.elapsed();
        }
        took
    };
    let aes_is_faster = time(Cipher::Aes256Gcm) <= time(Cipher::ChaCha20Poly1305);
    aes_is_faster
        .then_some(CipherChoice::Aes256Gcm)
        .into_iter()
        .collect()
}
