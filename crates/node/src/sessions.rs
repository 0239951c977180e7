//! Encryption sessions with all peers, and the addresses to which their handshakes go.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh::noise::{
    ProbedAddresses, Psk, Route, SessionConfig, SessionCounters, SessionInput, SessionOutput,
    SessionView, Sessions,
};
use wire::{Encapsulation, LocalEnd, PathEnds, PeerId};

use crate::Output;
use crate::links::LinkTable;

/// An event for the sessions.
#[derive(Debug)]
pub enum SessionEvent {
    /// A frame waits for a session with this peer.
    Wanted(PeerId),
    /// A datagram from a peer was encrypted with an unknown key, so one side has lost the session.
    Lost(PeerId),
    /// The first datagram with a new key was decrypted.
    Used {
        /// The peer.
        id: PeerId,
        /// The epoch of the key.
        epoch: u16,
    },
    /// Sessions that carried datagrams since the last report.
    Active(Vec<ActiveSession>),
    /// A handshake message was received.
    Handshake {
        /// The sender according to the sleeve header, not authenticated.
        from: PeerId,
        /// Its path on the underlay, from the peer or the last relay.
        origin: PathEnds,
        /// The message without the sleeve header.
        message: Vec<u8>,
    },
    /// The passwords were changed. Sessions that use a removed one end.
    Passwords(Vec<Psk>),
    /// This machine was restored from a snapshot, see [`SessionInput::Restored`].
    Restored {
        /// The new incarnation.
        start: u64,
        /// New random bytes.
        seed: [u8; 32],
    },
}

/// See [`SessionInput::Active`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveSession {
    /// The peer.
    pub id: PeerId,
    /// Datagrams encrypted with the current key so far.
    pub sealed: u64,
    /// Whether any datagram was decrypted since the last report.
    pub opened: bool,
}

/// See the module.
#[derive(Debug)]
pub struct PeerSessions {
    sessions: Sessions,
    probed_addresses: ProbedAddresses,
    /// Where the last handshake message has arrived. Its answer is drained before the next one.
    arrived_at: LocalEnd,
    runs: BTreeMap<PeerId, Run>,
}

/// A peer's current router.
#[derive(Debug)]
struct Run {
    id: u64,
    /// When it has replaced another, or has returned to the mesh. It may lack older sessions.
    returned_at: Option<Duration>,
}

impl PeerSessions {
    pub(crate) fn new(config: SessionConfig, now: Duration) -> Self {
        Self {
            sessions: Sessions::new(config, now),
            probed_addresses: ProbedAddresses::default(),
            arrived_at: LocalEnd::default(),
            runs: BTreeMap::new(),
        }
    }

    /// The session that encrypts datagrams to a peer.
    pub fn view(&self, id: PeerId, now: Duration) -> Option<SessionView> {
        self.sessions.view(id, now)
    }

    /// Counters since the start.
    pub fn counters(&self) -> SessionCounters {
        self.sessions.counters()
    }

    pub(crate) fn handle(&mut self, event: SessionEvent, now: Duration) {
        match event {
            SessionEvent::Wanted(id) => self.sessions.handle(SessionInput::Want(id), now),
            SessionEvent::Lost(id) => self.sessions.handle(SessionInput::Lost(id), now),
            SessionEvent::Used { id, epoch } => {
                self.sessions.handle(SessionInput::Used { id, epoch }, now);
            }
            SessionEvent::Active(active) => {
                for ActiveSession { id, sealed, opened } in active {
                    let active = SessionInput::Active { id, sealed, opened };
                    self.sessions.handle(active, now);
                }
                self.probed_addresses.tidy(now);
            }
            SessionEvent::Handshake {
                from,
                origin,
                message,
            } => {
                let message = &message;
                self.arrived_at = origin.local;
                let received = SessionInput::Received {
                    from,
                    origin: origin.remote,
                    message,
                };
                let crossed = self.counters().crossed;
                self.sessions.handle(received, now);
                // This node keeps its own handshake, and the peer's NAT may admit no other path.
                if self.counters().crossed > crossed {
                    self.probed_addresses.note(from, origin, now);
                }
            }
            SessionEvent::Passwords(passwords) => {
                self.sessions
                    .handle(SessionInput::Passwords(passwords), now);
            }
            SessionEvent::Restored { start, seed } => {
                self.sessions
                    .handle(SessionInput::Restored { start, seed }, now);
            }
        }
    }

    /// Adds a peer with its public key, or removes it.
    pub(crate) fn set_peer(&mut self, id: PeerId, public: Option<[u8; 32]>, now: Duration) {
        match public {
            Some(public) => {
                self.sessions.handle(SessionInput::Peer { id, public }, now);
                // A probe may have been sent before the key was known.
                if self.probed_addresses.knows(id, now) {
                    self.sessions.handle(SessionInput::Want(id), now);
                }
            }
            None => {
                self.probed_addresses.forget(id);
                self.runs.remove(&id);
                self.sessions.handle(SessionInput::Gone(id), now);
            }
        }
    }

    pub(crate) fn set_slowdown(&mut self, slowdown: mesh::Slowdown) {
        self.sessions.set_slowdown(slowdown);
    }

    /// Notes a peer's run ID.
    pub(crate) fn set_run(&mut self, peer: PeerId, id: u64, now: Duration) {
        let run = self.runs.entry(peer).or_insert(Run {
            id,
            returned_at: None,
        });
        if std::mem::replace(&mut run.id, id) != id {
            run.returned_at = Some(now);
        }
    }

    /// Notes that the mesh reaches a peer again. Meanwhile, it may have removed this node.
    pub(crate) fn returned(&mut self, peer: PeerId, now: Duration) {
        if let Some(run) = self.runs.get_mut(&peer) {
            run.returned_at = Some(now);
        }
    }

    /// Requests a session if a probe has none, or one that the peer has lost. The handshake takes the
    /// probe's path. Such a peer may know no path to this node, so it cannot begin one itself.
    pub(crate) fn probing(
        &mut self,
        id: PeerId,
        ends: PathEnds,
        is_unanswered: bool,
        now: Duration,
    ) {
        let returned_at = self.runs.get(&id).and_then(|run| run.returned_at);
        let input = match (self.sessions.view(id, now), returned_at) {
            (None, _) => SessionInput::Want(id),
            (Some(session), Some(at)) if is_unanswered && at + session.age > now => {
                SessionInput::Lost(id)
            }
            (Some(_), _) => return,
        };
        self.probed_addresses.note(id, ends, now);
        self.sessions.handle(input, now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.sessions.poll_timeout()
    }

    pub(crate) fn timeout(&mut self, now: Duration) {
        if self.poll_timeout().is_some_and(|due| due <= now) {
            self.sessions.handle(SessionInput::Timeout, now);
        }
    }

    /// Moves the sessions' outputs to the node's. `links` say where frames to each peer go.
    pub(crate) fn drain(
        &mut self,
        links: &LinkTable,
        outputs: &mut impl Extend<Output>,
        now: Duration,
    ) {
        while let Some(output) = self.sessions.poll_output() {
            match output {
                SessionOutput::Send { to, route, message } => {
                    let paths = self.addresses(to, route, links, now);
                    outputs.extend(paths.into_iter().map(|ends| Output::Handshake {
                        to,
                        ends,
                        message: message.clone(),
                    }));
                }
                SessionOutput::Keys { id, keys } => outputs.extend([Output::Keys { id, keys }]),
                SessionOutput::Confirm(to) => {
                    let paths = self.addresses(to, Route::Link, links, now).into_iter();
                    outputs.extend(paths.map(|ends| Output::ConfirmKey { to, ends }));
                }
            }
        }
    }

    /// The addresses for a message to a peer: back to the sender, or where sleeve reaches it.
    /// While no link works, all addresses that are probed.
    fn addresses(
        &self,
        to: PeerId,
        route: Route,
        links: &LinkTable,
        now: Duration,
    ) -> Vec<PathEnds> {
        match route {
            Route::Back(remote) => vec![PathEnds {
                local: self.arrived_at,
                remote,
            }],
            Route::Link => {
                let mut addresses = self.probed_addresses.of(to, now);
                let link = links.peers().get(&to).and_then(|(_, link)| {
                    let remote = match link.encapsulation {
                        Encapsulation::Sleeve => link.endpoint,
                        Encapsulation::Vxlan => link.sleeve?,
                    };
                    Some(PathEnds {
                        local: link.local,
                        remote,
                    })
                });
                addresses.extend(link.filter(|link| !addresses.contains(link)));
                addresses
            }
        }
    }
}
