//! Counts the traffic of routers.

/// Minimum size of the IP and TCP headers of a message, in bytes.
const TCP: u64 = 40;

/// Traffic sent by one router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Messages on control connections.
    pub messages: u64,
    /// Their size in bytes, including headers.
    pub message_bytes: u64,
    /// The part of that which is gossip.
    pub gossip_bytes: u64,
    /// Probes and their answers.
    pub probes: u64,
    /// Their size in bytes, including headers.
    pub probe_bytes: u64,
}

impl Traffic {
    pub(crate) fn message(&mut self, bytes: usize, is_gossip: bool) {
        self.messages += 1;
        self.message_bytes += bytes as u64 + TCP;
        self.gossip_bytes += u64::from(is_gossip) * (bytes as u64 + TCP);
    }

    pub(crate) fn probe(&mut self, bytes: u16) {
        self.probes += 1;
        self.probe_bytes += u64::from(bytes);
    }

    /// The difference to an earlier count.
    #[must_use]
    pub const fn since(&self, earlier: &Self) -> Self {
        Self {
            messages: self.messages - earlier.messages,
            message_bytes: self.message_bytes - earlier.message_bytes,
            gossip_bytes: self.gossip_bytes - earlier.gossip_bytes,
            probes: self.probes - earlier.probes,
            probe_bytes: self.probe_bytes - earlier.probe_bytes,
        }
    }

    /// Total bytes.
    pub const fn bytes(&self) -> u64 {
        self.message_bytes + self.probe_bytes
    }

    /// Total number of messages and probes.
    pub const fn count(&self) -> u64 {
        self.messages + self.probes
    }
}

/// The maximum traffic of a cluster in one second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Peak {
    second: u64,
    messages: u64,
    dials: u64,
    /// Most messages in one second.
    pub most_messages: u64,
    /// Most dials in one second.
    pub most_dials: u64,
}

impl Peak {
    fn at(&mut self, second: u64) {
        if self.second != second {
            (self.second, self.messages, self.dials) = (second, 0, 0);
        }
    }

    pub(crate) fn message(&mut self, second: u64) {
        self.at(second);
        self.messages += 1;
        self.most_messages = self.most_messages.max(self.messages);
    }

    pub(crate) fn dial(&mut self, second: u64) {
        self.at(second);
        self.dials += 1;
        self.most_dials = self.most_dials.max(self.dials);
    }
}
