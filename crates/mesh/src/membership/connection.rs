//! The state of one control connection.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use wire::PeerId;

use super::config::Timing;
use super::dial::Candidate;
use super::frame::{Deframer, Stage};
use super::hello::Hello;
use super::member_list::Admission;
use super::statement::Edition;
use super::target::Target;

/// Identifies a connection. The mesh numbers those that it dials, and the driver those that it
/// accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ConnId {
    /// Dialled by this node.
    Dialled(u64),
    /// Accepted by this node.
    Accepted(u64),
}

impl fmt::Display for ConnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dialled(n) => write!(f, "dialled {n}"),
            Self::Accepted(n) => write!(f, "accepted {n}"),
        }
    }
}

/// Progress of a connection.
///
/// Both sides send Hello at once. The node with the larger identity then sends Ready. The one with
/// the smaller identity now knows that both agree, and establishes the connection with Welcome. The
/// new connection replaces an existing one with the same peer, because a node never dials a
/// connected peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The driver is connecting.
    Dialling,
    /// Open, waiting for Hello.
    Hello,
    /// This node has the smaller identity and waits for Ready.
    Ready,
    /// This node has the larger identity, sent Ready, and waits for Welcome.
    Welcome,
    /// The handshake is complete.
    Established,
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) phase: Phase,
    /// The candidate that it was dialled for.
    pub(crate) candidate: Option<Candidate>,
    /// The address that was dialled.
    pub(crate) dialled: Option<Target>,
    /// The other side's address, once connected.
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) deframer: Deframer,
    /// The other side's static key, if the connection is encrypted.
    pub(crate) proven: Option<[u8; 32]>,
    /// Whether the established connection with its peer has ended during its handshake.
    pub(crate) may_be_dead: bool,
    /// The other side's Hello.
    pub(crate) hello: Option<Box<Hello>>,
    /// Its Hello while this node holds handshakes. Nothing else is read meanwhile.
    pub(crate) held: Option<Box<Hello>>,
    /// The admissions that it has shown.
    pub(crate) admissions: Vec<Admission>,
    /// The policies that it has. None if it takes none.
    pub(crate) policies: Option<Edition>,
    /// When it was opened or established.
    pub(crate) since: Duration,
    pub(crate) heard: Duration,
    /// Silence allowed at the moment.
    pub(crate) patience: Duration,
    pub(crate) next_ping: Duration,
    pub(crate) rtt: Option<Duration>,
    /// Whether the other side has sent its own entry. Until then, its known entry may be outdated,
    /// and no route uses the connection.
    pub(crate) introduced: bool,
    /// Whether this node needs the connection, as last sent to the other side.
    pub(crate) needed: bool,
    /// Whether the other side needs the connection, as last received.
    pub(crate) needed_there: bool,
    /// When to close the connection if it stays unneeded.
    pub(crate) spare_at: Option<Duration>,
    /// Whether it gets no announcements, because neither side needs it and the peer is reachable on
    /// another route.
    pub(crate) quiet: bool,
    /// Entries queued for it, which the other side requested or cannot have.
    pub(crate) queued_entries: BTreeSet<PeerId>,
}

impl Connection {
    pub(crate) fn new(
        phase: Phase,
        dial: Option<(Candidate, Target)>,
        remote: Option<SocketAddr>,
        now: Duration,
    ) -> Self {
        let (candidate, dialled) = dial.unzip();
        Self {
            phase,
            candidate,
            dialled,
            remote,
            deframer: Deframer::new(),
            proven: None,
            may_be_dead: false,
            hello: None,
            held: None,
            admissions: Vec::new(),
            policies: None,
            since: now,
            heard: now,
            patience: Duration::ZERO,
            next_ping: Duration::MAX,
            rtt: None,
            introduced: false,
            needed: true,
            needed_there: true,
            spare_at: None,
            quiet: false,
            queued_entries: BTreeSet::new(),
        }
    }

    pub(crate) const fn stage(&self) -> Stage {
        match self.phase {
            Phase::Established => Stage::Established,
            Phase::Dialling | Phase::Hello | Phase::Ready | Phase::Welcome => Stage::Handshake,
        }
    }

    /// Whether it is not established yet, and has the Hello of this peer.
    pub(crate) fn is_handshake_with(&self, id: PeerId) -> bool {
        let hello = self.hello.as_ref();
        self.phase != Phase::Established && hello.is_some_and(|hello| hello.id == id)
    }

    /// Records that something arrived.
    pub(crate) const fn hear(&mut self, now: Duration, timing: &Timing) {
        self.heard = now;
        self.patience = timing.dead;
    }

    /// When an established connection's timer is due.
    pub(crate) fn deadline(&self) -> Duration {
        let deadline = self.next_ping.min(self.heard + self.patience);
        self.spare_at.map_or(deadline, |spare| spare.min(deadline))
    }

    /// Whether either side needs the connection.
    pub(crate) const fn is_needed(&self) -> bool {
        self.needed || self.needed_there
    }
}
