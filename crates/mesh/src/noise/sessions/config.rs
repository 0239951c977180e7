//! Configuration of the sessions.

use std::collections::BTreeSet;
use std::time::Duration;

use wire::PeerId;

use crate::noise::keys::CipherChoice;
use crate::noise::secret::{Fingerprint, Secrets};

/// Configuration of [`Sessions`](super::Sessions).
#[derive(Debug)]
pub struct SessionConfig {
    /// This node's identity.
    pub id: PeerId,
    /// This node's keys and passwords.
    pub secrets: Secrets,
    /// This node's incarnation. It must be larger than at all earlier starts with the same keys,
    /// otherwise peers treat new handshakes as replays.
    pub start: u64,
    /// The ciphers that are fast on this machine. ChaCha20-Poly1305 is always offered too.
    pub ciphers: Vec<CipherChoice>,
    /// Whether this node accepts several frames in one datagram, and lanes.
    pub features: bool,
    /// The allow list of keys; None allows all peers with the password.
    pub allowed: Option<BTreeSet<Fingerprint>>,
    /// Random bytes from the kernel.
    pub seed: [u8; 32],
    /// Intervals and rates.
    pub timing: SessionTiming,
    /// Limit for known peers. Initiations from further ones are dropped.
    pub peers: usize,
}

/// Intervals and rates of sessions.
#[derive(Debug, Clone)]
pub struct SessionTiming {
    /// Age at which the side that started a session renews it.
    pub renew: Duration,
    /// Extra time after which the other side renews it instead.
    pub renew_other: Duration,
    /// Age at which a session stops encrypting.
    pub seal: Duration,
    /// Age at which a session stops decrypting.
    pub open: Duration,
    /// Datagrams after which a session is renewed.
    pub datagrams: u64,
    /// First wait for an answer, doubled on each attempt.
    pub retry: Duration,
    /// Longest wait for an answer, unless the round trip is longer.
    pub retry_max: Duration,
    /// How long to continue a handshake after the last frame that needed it.
    pub patience: Duration,
    /// A session with traffic within this time is in use.
    pub idle: Duration,
    /// Minimum interval between handshakes caused by datagrams that cannot be decrypted.
    pub mend: Duration,
    /// Initiations per second that are accepted without a cookie.
    pub initiations: u32,
}

impl SessionTiming {
    /// How long a peer counts as heard after a report of opened datagrams.
    pub const RX_HOLD_TIME: Duration = Duration::from_secs(5);

    /// The wait for an answer after this many earlier attempts.
    pub(super) fn backoff(&self, attempt: u32) -> Duration {
        (self.retry * 2_u32.pow(attempt.min(10))).min(self.retry_max)
    }

    /// The defaults, with sessions renewed at another age. It must not exceed the default.
    pub fn renewed_after(renew: Duration) -> Self {
        let usual = Self::default();
        let sooner = usual.renew.saturating_sub(renew);
        Self {
            renew,
            seal: usual.seal - sooner,
            open: usual.open - sooner,
            ..usual
        }
    }
}

impl Default for SessionTiming {
    fn default() -> Self {
        Self {
            renew: Duration::from_secs(120),
            renew_other: Duration::from_secs(15),
            seal: Duration::from_secs(170),
            open: Duration::from_secs(190),
            // Half of the 2^36 datagrams that a key may encrypt.
            datagrams: 1 << 35,
            retry: Duration::from_millis(250),
            // After an outage, a busy peer takes several attempts: it asks for a cookie first.
            retry_max: Duration::from_secs(2),
            // WireGuard's REKEY_ATTEMPT_TIME.
            patience: Duration::from_secs(90),
            idle: Duration::from_secs(60),
            mend: Duration::from_secs(2),
            // Half a millisecond each, so a tenth of a core.
            initiations: 200,
        }
    }
}
