//! The TCP connections of the mesh. Each has a reader and a writer task that move bytes. Nothing
//! waits for a peer: what is sent is queued, and the queue is limited. A peer that lets it fill, or
//! that does not accept a write in time, loses its connection; the others are not affected.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hostnet::errors::ResultExt as _;
use mesh::noise::Psk;
use mesh::{ConnId, ConnectionSlots, Input, Invitation, Target};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinHandle};

use super::Report;
use super::connection::{self, Encryption, Outgoing, Transport};
use super::dial::Dial;
use super::secure::{ControlKeys, MAX_HANDSHAKES, MAX_HANDSHAKES_PER_SOURCE, SecureError, admit};
use crate::reconcile::liveness::Loops;

/// All connections.
pub(super) struct Connections {
    open: HashMap<ConnId, Open>,
    keys: Option<Arc<ControlKeys>>,
    /// Tasks of incoming connections that are not admitted yet.
    unproven: ConnectionSlots<AbortHandle>,
    reports: mpsc::Sender<Report>,
    loops: Loops,
    accepted: u64,
    dials: usize,
    counters: ConnectionCounters,
}

/// Counts since the start.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConnectionCounters {
    /// Connections closed because the peer did not read.
    pub cut_off: u64,
    /// Incoming connections that were replaced by newer ones before their handshake was done.
    pub unproven_dropped: u64,
    /// Relayed messages dropped because a peer's queue was nearly full.
    pub cargo_dropped: u64,
}

/// A connection that is open or being dialled.
struct Open {
    /// `None` while it is being dialled.
    outgoing: Option<Outgoing>,
    /// The password that it uses, if any.
    psk: Option<Psk>,
    /// Its address on this node.
    local: Option<IpAddr>,
    /// Aborts the dial or the reader when dropped.
    _task: AbortOnDrop,
}

/// A task that is aborted when dropped.
pub(super) struct AbortOnDrop(pub(super) JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Connections {
    pub(super) fn new(
        keys: Option<ControlKeys>,
        reports: mpsc::Sender<Report>,
        loops: Loops,
    ) -> Self {
        Self {
            open: HashMap::new(),
            keys: keys.map(Arc::new),
            unproven: ConnectionSlots::new(MAX_HANDSHAKES, MAX_HANDSHAKES_PER_SOURCE),
            reports,
            loops,
            accepted: 0,
            dials: 0,
            counters: ConnectionCounters::default(),
        }
    }

    pub(super) const fn counters(&self) -> ConnectionCounters {
        self.counters
    }

    /// Starts the handshake with an incoming connection. `known` says whether its source is that of
    /// a known node. Tokens that expire depend on the `invitation`.
    pub(super) fn examine(
        &mut self,
        stream: TcpStream,
        remote: SocketAddr,
        known: bool,
        invitation: Option<Invitation>,
    ) {
        let source = remote.ip();
        self.unproven.retain(|task| !task.is_finished());
        let before = self.unproven.count_of(source, known);
        let (keys, reports) = (self.keys.clone(), self.reports.clone());
        let task = tokio::spawn(admit(stream, remote, before, keys, invitation, reports));
        if let Some(oldest) = self.unproven.insert(source, known, task.abort_handle()) {
            oldest.abort();
            self.counters.unproven_dropped += 1;
        }
    }

    /// Connects to a target.
    pub(super) fn dial(&mut self, conn: ConnId, target: Target, avoid: Vec<SocketAddr>) {
        let first = self.dials;
        self.dials = first.wrapping_add(1);
        let dial = Dial {
            conn,
            target,
            avoid,
            first,
        };
        let task = tokio::spawn(dial.carry_out(self.keys.clone(), self.reports.clone()));
        self.open.insert(
            conn,
            Open {
                outgoing: None,
                psk: None,
                local: None,
                _task: AbortOnDrop(task),
            },
        );
    }

    /// Starts using a dialled connection.
    pub(super) fn dialled(
        &mut self,
        conn: ConnId,
        transport: Transport,
        remote: SocketAddr,
    ) -> Vec<Input> {
        match self.open.contains_key(&conn) {
            true => self.start(conn, transport, Input::Dialled { conn, remote }),
            // The mesh has closed it meanwhile.
            false => Vec::new(),
        }
    }

    /// Starts using an incoming connection.
    pub(super) fn admitted(&mut self, transport: Transport, remote: SocketAddr) -> Vec<Input> {
        let conn = ConnId::Accepted(self.accepted);
        self.accepted += 1;
        self.start(conn, transport, Input::Accepted { conn, remote })
    }

    /// Starts using a connection. Returns the inputs for the mesh, beginning with `news`.
    fn start(&mut self, conn: ConnId, transport: Transport, news: Input) -> Vec<Input> {
        let (proven, psk) = match &transport.encryption {
            Encryption::Sealed(secured) => (Some(secured.public), Some(secured.psk.clone())),
            Encryption::Plain | Encryption::Resumed(_) => (None, None),
        };
        let local = transport
            .stream
            .local_addr()
            .or_warn("cannot read a connection's local address");
        let (outgoing, reader) =
            connection::split(conn, transport, self.reports.clone(), self.loops.clone());
        let open = Open {
            outgoing: Some(outgoing),
            psk,
            local: local.map(|local| local.ip().to_canonical()),
            _task: AbortOnDrop(reader),
        };
        self.open.insert(conn, open);
        let proven = proven.map(|public| Input::Proven { conn, public });
        [news].into_iter().chain(proven).collect()
    }

    /// Passes on what a connection's task reports, unless the mesh has closed the connection.
    pub(super) fn reported(&mut self, input: Input) -> Option<Input> {
        let known = match &input {
            Input::DialFailed { conn, .. } | Input::Closed { conn, .. } => {
                self.open.remove(conn).is_some()
            }
            Input::Received { conn, .. } => self.open.contains_key(conn),
            _ => true,
        };
        known.then_some(input)
    }

    /// Queues bytes. Returns an input for the mesh if the peer does not read.
    pub(super) fn send(&mut self, conn: ConnId, bytes: Vec<u8>, cargo: bool) -> Option<Input> {
        let outgoing = self.open.get(&conn)?.outgoing.as_ref()?;
        // Relayed messages must not cost this peer its connection.
        if cargo && outgoing.is_nearly_full() {
            self.counters.cargo_dropped += 1;
            return None;
        }
        let full = outgoing.push(bytes).err()?;
        self.cut_off(conn, full.to_string())
    }

    /// Closes the connection of a peer that does not read.
    pub(super) fn cut_off(&mut self, conn: ConnId, reason: String) -> Option<Input> {
        let open = self.open.remove(&conn)?;
        tracing::warn!(%conn, reason, "closing the connection of a peer that does not read");
        self.counters.cut_off += 1;
        if let Some(outgoing) = open.outgoing {
            outgoing.cut();
        }
        Some(Input::Closed { conn, reason })
    }

    /// Closes a connection. The returned task ends when everything in its queue is sent.
    pub(super) fn close(&mut self, conn: ConnId) -> Option<JoinHandle<()>> {
        let open = self.open.remove(&conn)?;
        open.outgoing.map(Outgoing::finish)
    }

    /// The error of an incoming handshake, for the mesh.
    pub(super) fn refused(remote: SocketAddr, error: SecureError) -> Option<Input> {
        tracing::debug!(%remote, %error, "handshake of a control connection failed");
        match error {
            SecureError::Channel(error) => Some(Input::Unproven { remote, error }),
            SecureError::Io(_) => None,
        }
    }

    /// Changes the accepted passwords, and closes the connections that use another one.
    pub(super) fn set_passwords(&mut self, passwords: Vec<Psk>) -> Vec<Input> {
        let stays = |psk: &Psk| passwords.contains(psk);
        let mut inputs = self.end_secured("its password is no longer accepted", stays);
        if let Some(keys) = &mut self.keys {
            Arc::make_mut(keys).secrets.passwords = passwords;
            inputs.push(Input::RetryDials);
        }
        inputs
    }

    /// Closes the connections whose password does not pass `stays`.
    pub(super) fn end_secured(&mut self, reason: &str, stays: impl Fn(&Psk) -> bool) -> Vec<Input> {
        self.end(reason, |open| {
            open.psk.as_ref().is_some_and(|psk| !stays(psk))
        })
    }

    /// Replaces the connections from addresses that this machine no longer has. TCP would keep them
    /// open, and deliver nothing.
    pub(super) fn set_own_addresses(&mut self, own: &[IpAddr]) -> Vec<Input> {
        let is_gone = |local: IpAddr| !local.is_loopback() && !own.contains(&local);
        let mut inputs = self.end("this node's address has changed", |open| {
            open.local.is_some_and(is_gone)
        });
        inputs.extend((!inputs.is_empty()).then_some(Input::RetryDials));
        inputs
    }

    fn end(&mut self, reason: &str, ends: impl Fn(&Open) -> bool) -> Vec<Input> {
        let ended = self.open.iter().filter(|(_, open)| ends(open));
        let mut ended: Vec<_> = ended.map(|(conn, _)| *conn).collect();
        ended.sort_unstable();
        let close = |conn| {
            let open = self.open.remove(&conn)?;
            if let Some(outgoing) = open.outgoing {
                outgoing.cut();
            }
            let reason = reason.to_owned();
            Some(Input::Closed { conn, reason })
        };
        ended.into_iter().filter_map(close).collect()
    }
}
