//! Handshake counters.

/// Counts since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SessionCounters {
    /// Initiations sent, including repetitions.
    pub initiations_sent: u64,
    /// Initiations answered.
    pub answered: u64,
    /// Handshakes that this node started and completed.
    pub completed: u64,
    /// Messages that could not be parsed.
    pub malformed: u64,
    /// Messages with a wrong MAC: corrupted, or the sender does not know this node's key.
    pub unsigned: u64,
    /// Messages that no password decrypts: corrupted, or the passwords differ.
    pub other_password: u64,
    /// Initiations from nodes that are not on the allow list.
    pub not_allowed: u64,
    /// Initiations received twice or after a newer one.
    pub replayed: u64,
    /// Initiations dropped in favour of this node's own.
    pub crossed: u64,
    /// Answers without a pending handshake.
    pub unexpected: u64,
    /// Initiations answered with a cookie.
    pub cookies_sent: u64,
    /// Initiations dropped because of the rate limit.
    pub overload: u64,
    /// Initiations from peers beyond the limit.
    pub table_full: u64,
    /// Handshakes abandoned without an answer.
    pub given_up: u64,
    /// Times that all sessions ended because the machine was restored from a snapshot.
    pub restored: u64,
}

impl SessionCounters {
    /// Names as in metrics and status, with values.
    pub fn each(&self) -> [(&'static str, u64); 15] {
        [
            ("handshake_initiations_sent", self.initiations_sent),
            ("handshake_answered", self.answered),
            ("handshake_completed", self.completed),
            ("handshake_malformed", self.malformed),
            ("handshake_unsigned", self.unsigned),
            ("handshake_other_password", self.other_password),
            ("handshake_not_allowed", self.not_allowed),
            ("handshake_replayed", self.replayed),
            ("handshake_crossed", self.crossed),
            ("handshake_unexpected", self.unexpected),
            ("handshake_cookies_sent", self.cookies_sent),
            ("handshake_overload", self.overload),
            ("handshake_table_full", self.table_full),
            ("handshake_given_up", self.given_up),
            ("sessions_restored", self.restored),
        ]
    }
}
