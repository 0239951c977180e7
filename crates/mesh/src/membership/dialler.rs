//! What this node dials, and when.
//!
//! There are two kinds of candidates: targets and peers. Once a peer has answered at a target, the
//! target counts as one of its addresses and is dialled only while the peer is unreachable.

mod myself;
mod table;

use std::net::SocketAddr;
use std::time::Duration;

use wire::link::canonical;
use wire::{PeerId, Trouble};

use super::choice::FULL_MESH;
use super::connection::{ConnId, Connection, Phase};
use super::core::{Core, Timer};
use super::dial::{Candidate, DialError, Dialling, TargetEntry, TargetState, TargetView};
use super::mesh::Output;
use super::needs;
use super::observed::is_local;
use super::peer::Peer;
use super::target::Target;
use crate::stream::RefusalCode;
use table::DialTable;

/// Unreachable peers to dial at once, at most.
const TURN: usize = 8;
/// More new peers than this between two choices of neighbours suggest that further ones follow.
const ARRIVING: usize = 64;
/// How long a neighbour that has stopped keeps its place, if this many others are connected.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(20);
const MIN_NEIGHBOURS: usize = 7;

/// Decides what to dial, and when.
#[derive(Debug)]
pub(crate) struct Dialler {
    table: DialTable,
    /// The size of the mesh at the last attempt to choose neighbours.
    last_size: usize,
    /// A neighbour that has stopped, and until when it keeps its place.
    awaited: Option<(PeerId, Duration)>,
}

impl Dialler {
    pub(crate) fn new(me: PeerId) -> Self {
        Self {
            table: DialTable::new(me),
            last_size: 0,
            awaited: None,
        }
    }

    /// Forgets all targets, peers and dials in progress.
    pub(crate) fn clear(&mut self) {
        self.table.clear();
    }

    /// All targets that the operator added.
    pub(crate) fn targets(&self, core: &Core, now: Duration) -> Vec<TargetView> {
        let view = |(target, entry): (&Target, &TargetEntry)| {
            let state = match entry.peer.filter(|id| core.is_known(*id)) {
                Some(id) => TargetState::Peer(id),
                None if entry.dialling.conn.is_some() => TargetState::Connecting,
                None if entry.myself => TargetState::Myself,
                None => TargetState::Waiting,
            };
            let dial = Timer::Dial(Candidate::Target(target.clone()));
            let due = core.timers.get(&dial);
            TargetView {
                target: target.clone(),
                state,
                peer: self.peer_at(core, target),
                reason: entry.dialling.failure.clone(),
                retry_in: due.map(|at| at.saturating_sub(now)),
            }
        };
        let targets = self.table.targets();
        let named = targets.filter(|(_, entry)| !entry.remembered);
        named.map(view).collect()
    }

    /// The same, without their state.
    pub(crate) fn named(&self) -> impl Iterator<Item = &Target> {
        let targets = self.table.targets();
        targets.filter_map(|(target, entry)| (!entry.remembered).then_some(target))
    }

    /// Whether this connection, which is still in its handshake, leads to a target that the operator
    /// has named.
    pub(crate) fn has_dialled_target(&self, core: &Core, conn: ConnId) -> bool {
        let dialled = core.neighbours.get(conn).and_then(|c| c.dialled.as_ref());
        let entry = dialled.and_then(|target| self.table.target(target));
        entry.is_some_and(|entry| !entry.remembered)
    }

    /// The node that has answered at a target last, also before the restart.
    pub(crate) fn peer_at(&self, core: &Core, target: &Target) -> Option<PeerId> {
        let stored = || core.config.target_peers.get(target).copied();
        self.table.target(target)?.peer.or_else(stored)
    }

    /// The targets that are addresses.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let targets = self.table.targets();
        targets.filter_map(|(target, _)| target.literal())
    }

    /// Why the last dial to a peer failed.
    pub(crate) fn failure(&self, id: PeerId) -> Option<&str> {
        let dialling = self.table.get(&Candidate::Peer(id))?;
        dialling.failure.as_deref()
    }

    pub(crate) fn connect(&mut self, core: &mut Core, target: Target, now: Duration) {
        if core.has_left() {
            return;
        }
        // Adding a known target again means: retry now.
        if !self.table.add_target(&target, core.config.limits.targets) {
            core.counters.targets_full += 1;
            return;
        }
        let peer = self.table.target(&target).and_then(|entry| entry.peer);
        self.dial_soon(core, Candidate::Target(target), now);
        if let Some(id) = peer.filter(|id| core.is_known(*id)) {
            self.retry_soon(core, id, now);
        }
    }

    /// Makes the next delay the shortest.
    pub(crate) fn reset_backoff(&mut self, candidate: &Candidate) {
        if let Some(dialling) = self.table.get_mut(candidate) {
            dialling.backoff.reset();
        }
    }

    /// Dials all candidates again at once, because the cause of their refusals may be fixed.
    pub(crate) fn dial_again(&mut self, core: &mut Core, now: Duration) {
        let targets = self.table.targets();
        let targets = targets.map(|(target, _)| Candidate::Target(target.clone()));
        let targets: Vec<_> = targets.collect();
        for target in &targets {
            self.reset_backoff(target);
        }
        let due = targets
            .into_iter()
            .filter(|target| self.is_wanted(core, target));
        for candidate in due.collect::<Vec<_>>() {
            self.dial_soon(core, candidate, now);
        }
        for id in self.table.peers() {
            self.retry_soon(core, id, now);
        }
    }

    /// Dials an address where another node was seen earlier, unless there is a connection already.
    pub(crate) fn remember(&mut self, core: &mut Core, address: SocketAddr, now: Duration) {
        if core.has_left() || !core.neighbours.is_empty() {
            return;
        }
        let target = Target::from(address);
        let limit = core.config.limits.remembered;
        let Some(turn) = self.table.remember(&target, limit) else {
            return;
        };
        // One at a time: the first that answers is enough.
        let turn = u32::try_from(turn).unwrap_or(u32::MAX);
        let wait = core.rng.around(core.config.timing.flush) * 2 * turn.min(100);
        let timer = Timer::Dial(Candidate::Target(target));
        core.timers.bring_forward(timer, now + wait);
    }

    /// Dials the remembered addresses a second time, except those of nodes that are reachable by
    /// then.
    ///
    /// When all nodes start together, the first connection may lead to only a part of the network.
    /// Each part is complete for itself, and only remembered addresses lead from one to another.
    pub(crate) fn dial_remembered_once_more(&mut self, core: &mut Core, now: Duration) {
        for (turn, target) in (0..).zip(self.table.mark_remembered()) {
            // By then the entries of all nodes behind the new connection have arrived.
            let wait = core.rng.around(core.config.timing.linger);
            let wait = wait + core.config.timing.flush * 2 * turn;
            let timer = Timer::Dial(Candidate::Target(target));
            core.timers.set(timer, now + wait);
        }
    }

    /// Whether this is the address of a reachable node.
    fn leads_to_known(&self, core: &Core, target: &Target) -> bool {
        let of_known = |address: SocketAddr| {
            let mut peers = core.roster.after(core.me());
            peers.any(|(_, peer)| {
                peer.is_reachable() && peer.entry.all_addresses().any(|known| known == address)
            })
        };
        target.literal().is_some_and(of_known)
    }

    /// Forgets a remembered address after its second dial. Returns false for any other candidate.
    fn forget_if_last(&mut self, core: &mut Core, candidate: &Candidate) -> bool {
        let Candidate::Target(target) = candidate else {
            return false;
        };
        let entry = self.table.target(target);
        let last = entry.is_some_and(|entry| entry.once_more);
        if last {
            self.forget(core, target);
        }
        last
    }

    pub(crate) fn forget(&mut self, core: &mut Core, target: &Target) {
        let dial = self.table.remove_target(target);
        // A dial in progress continues, because it may still reach a peer.
        if let Some(connection) = dial.and_then(|conn| core.neighbours.get_mut(conn)) {
            connection.candidate = None;
        }
        let candidate = Candidate::Target(target.clone());
        core.timers.cancel(&Timer::Dial(candidate));
    }

    /// Handles a candidate's dial timer.
    pub(crate) fn dial_due(&mut self, core: &mut Core, candidate: Candidate, now: Duration) {
        let known =
            matches!(&candidate, Candidate::Target(target) if self.leads_to_known(core, target));
        let wanted = self.is_wanted(core, &candidate);
        if known || !wanted {
            let last = self.forget_if_last(core, &candidate);
            if last || !wanted {
                return;
            }
        }
        if self.table.dials() >= core.config.limits.dials {
            self.table.queue(candidate);
        } else {
            self.dial(core, candidate, now);
        }
    }

    /// Dials queued candidates while the limit allows.
    pub(crate) fn dial_waiting(&mut self, core: &mut Core, now: Duration) {
        while self.table.dials() < core.config.limits.dials {
            let Some(candidate) = self.table.next_queued() else {
                return;
            };
            if self.is_wanted(core, &candidate) {
                self.dial(core, candidate, now);
            }
        }
    }

    fn dial(&mut self, core: &mut Core, candidate: Candidate, now: Duration) {
        let target = match &candidate {
            Candidate::Target(target) => target.clone(),
            Candidate::Peer(id) => match self.next_address(core, *id, now) {
                Some(target) => target,
                // A peer without addresses counts as one that does not answer.
                None => {
                    return self.attempt_failed(core, &candidate, "no known address", false, now);
                }
            },
        };
        let conn = self.table.begin(&candidate);
        core.counters.dials += 1;
        let dial = Some((candidate, target.clone()));
        let connection = Connection::new(Phase::Dialling, dial, None, now);
        core.neighbours.dial(conn, connection);
        let lasts = core.config.timing.retry_rarely;
        let avoid = self.table.myself().list(now, lasts);
        core.outputs.push_back(Output::Dial {
            conn,
            target,
            avoid,
        });
    }

    /// The next of a peer's addresses and targets, in turn.
    fn next_address(&mut self, core: &Core, id: PeerId, now: Duration) -> Option<Target> {
        let mut usable: Vec<SocketAddr> = self.usable(core, id, now).collect();
        // Start with the address of the data link: that network works.
        let linked = core.roster.get(id).and_then(|peer| peer.endpoint);
        usable.sort_by_key(|address| linked.is_none_or(|linked| linked.ip() != address.ip()));
        self.table.next_address(id, usable.into_iter())
    }

    /// The addresses of a peer's entry that can be dialled from here.
    fn usable(&self, core: &Core, id: PeerId, now: Duration) -> impl Iterator<Item = SocketAddr> {
        let lasts = core.config.timing.retry_rarely;
        let here = core.observed.any_local();
        let peer = core.roster.get(id).filter(|peer| peer.gone.is_none());
        let addresses = peer.into_iter().flat_map(|peer| peer.entry.all_addresses());
        addresses.filter(move |address| {
            let ip = address.ip();
            let myself = self.table.myself();
            let own = core.observed.is_own(ip) || myself.contains(*address, now, lasts);
            (here || !is_local(ip)) && !own
        })
    }

    /// A dial succeeded: starts the handshake.
    pub(crate) fn dial_succeeded(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        remote: SocketAddr,
        now: Duration,
    ) {
        let connection = core.neighbours.get_mut(conn);
        let Some(connection) = connection.filter(|c| c.phase == Phase::Dialling) else {
            // Closed meanwhile: the driver's event and our close crossed.
            return core.close(conn, "no longer wanted");
        };
        connection.phase = Phase::Hello;
        connection.remote = Some(remote);
        let candidate = connection.candidate.as_ref();
        self.table.note_answer(candidate, true);
        self.table.end();
        core.timers
            .set(Timer::Connection(conn), now + core.config.timing.handshake);
        core.send_hello(conn, remote, self.has_dialled_target(core, conn));
        self.dial_waiting(core, now);
    }

    /// Whether another node answers on its mesh port, even if it refuses this node.
    pub(crate) fn is_answered(&self, core: &Core) -> bool {
        !core.has_left() && (self.table.is_answered() || !core.neighbours.is_empty())
    }

    /// Notes why a dial failed and whether a node answered. Returns what was dialled.
    pub(crate) fn dial_failed(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        error: &DialError,
    ) -> Option<Candidate> {
        core.counters.dials_failed += 1;
        let connection = core.neighbours.get(conn);
        let candidate = connection.and_then(|connection| connection.candidate.clone());
        let answered = matches!(error, DialError::OtherPassword(_) | DialError::Refused(_));
        self.table.note_answer(candidate.as_ref(), answered);
        if let Some(Candidate::Target(target)) = &candidate
            && let Some(entry) = self.table.target_mut(target)
        {
            entry.myself = *error == DialError::OnlyMyself;
        }
        candidate
    }

    /// A dial ended without a connection.
    pub(crate) const fn dial_ended(&mut self) {
        self.table.end();
    }

    /// A dial or the handshake after it failed.
    pub(crate) fn attempt_failed(
        &mut self,
        core: &mut Core,
        candidate: &Candidate,
        reason: &str,
        lasting: bool,
        now: Duration,
    ) {
        self.table.failed(candidate, reason);
        if self.forget_if_last(core, candidate) {
            return;
        }
        let wait = if self.table.is_myself(candidate) {
            core.rng.around(core.config.timing.retry_rarely)
        } else if lasting {
            core.rng.around(core.config.timing.retry_max)
        } else {
            self.next_wait(core, candidate)
        };
        if let Candidate::Peer(_) = candidate {
            // Choose another peer in its place.
            core.schedule_choice(now);
        }
        if self.may_dial(core, candidate) {
            core.timers.set(Timer::Dial(candidate.clone()), now + wait);
        }
    }

    /// A dial led to a peer, whether the intended one or another.
    pub(crate) fn attempt_succeeded(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        id: PeerId,
        now: Duration,
    ) {
        let Some(connection) = core.neighbours.get_mut(conn) else {
            return;
        };
        let (candidate, dialled) = (connection.candidate.take(), connection.dialled.take());
        if let Some(target) = dialled
            && let Some(entry) = self.table.target_mut(&target)
        {
            core.config.target_peers.remove(&target);
            entry.peer = Some(id);
            entry.myself = false;
        }
        match candidate {
            None => {}
            Some(candidate @ Candidate::Peer(meant)) if meant != id => {
                let reason = "the address belongs to another node";
                self.attempt_failed(core, &candidate, reason, false, now);
            }
            Some(candidate) => {
                self.table.succeeded(&candidate);
                self.forget_if_last(core, &candidate);
            }
        }
    }

    /// A dial reached this node itself.
    pub(crate) fn dialled_self(&mut self, core: &mut Core, conn: ConnId, now: Duration) {
        let Some(connection) = core.neighbours.get(conn) else {
            return;
        };
        let Some(remote) = connection.remote else {
            return;
        };
        match &connection.candidate {
            // An accepted connection from this node to itself: the dialling side notes it.
            None => return,
            Some(Candidate::Peer(_)) => {}
            Some(Candidate::Target(target)) => {
                // A host name may resolve to other nodes too. It is tried again without this
                // address, and the driver reports if no other address is left.
                if let Some(entry) = self.table.target_mut(target) {
                    entry.myself = target.literal().map(canonical) == Some(remote);
                }
            }
        }
        core.counters.dialled_myself += 1;
        self.table.reached_myself(remote, now);
    }

    /// Schedules a dial to a wanted peer that has no connection.
    pub(crate) fn schedule_peer(&mut self, core: &mut Core, id: PeerId, now: Duration) {
        let candidate = Candidate::Peer(id);
        if !self.may_dial(core, &candidate) {
            return;
        }
        let dialling = self.table.peer(id);
        let (busy, first) = (dialling.is_busy(), !dialling.attempted);
        let timer = Timer::Dial(candidate.clone());
        if busy || core.timers.get(&timer).is_some() {
            return;
        }
        let wait = if first {
            spread_delay(core)
        } else {
            self.next_wait(core, &candidate)
        };
        core.timers.set(timer, now + wait + yield_delay(core, id));
    }

    /// Dials a peer soon, whatever its back-off: its state has changed.
    pub(crate) fn retry_soon(&mut self, core: &mut Core, id: PeerId, now: Duration) {
        let candidate = Candidate::Peer(id);
        if let Some(dialling) = self.table.get_mut(&candidate) {
            dialling.backoff.reset();
            if self.is_wanted(core, &candidate) {
                self.dial_soon(core, candidate, now);
            }
        }
    }

    /// Dials a peer at once if its data link uses another address than the lost connection did. In
    /// that case one of two networks has failed.
    pub(crate) fn dial_elsewhere(
        &mut self,
        core: &mut Core,
        id: PeerId,
        lost: Option<SocketAddr>,
        now: Duration,
    ) {
        let linked = core.roster.get(id).filter(|peer| peer.is_up());
        let linked = linked
            .and_then(|peer| peer.endpoint)
            .map(|linked| linked.ip());
        let candidate = Candidate::Peer(id);
        if linked.is_some()
            && linked != lost.map(|lost| lost.ip())
            && self.is_wanted(core, &candidate)
        {
            let wait = spread_delay(core) + yield_delay(core, id);
            core.timers
                .bring_forward(Timer::Dial(candidate), now + wait);
        }
    }

    /// A peer was removed: its targets are dialled by themselves again. Those of a member that has
    /// only stopped still stand for it.
    pub(crate) fn release_targets(&mut self, core: &mut Core, id: PeerId, now: Duration) {
        let last = core.roster.entry(id).filter(|_| core.config.stays_member);
        let has_stopped = last.is_some_and(|last| last.left && !last.permanent);
        for target in self.table.targets_of(id) {
            if let Some(entry) = self.table.target_mut(&target).filter(|_| !has_stopped) {
                entry.peer = None;
            }
            let wait = core.rng.around(core.config.timing.retry);
            core.timers
                .bring_forward(Timer::Dial(Candidate::Target(target)), now + wait);
        }
    }

    /// Dials the targets of an unreachable peer.
    pub(crate) fn retry_targets(&mut self, core: &mut Core, id: PeerId, now: Duration) {
        for target in self.table.targets_of(id) {
            let candidate = Candidate::Target(target);
            if self.is_wanted(core, &candidate)
                && core.timers.get(&Timer::Dial(candidate.clone())).is_none()
            {
                let wait = self.next_wait(core, &candidate);
                core.timers.set(Timer::Dial(candidate), now + wait);
            }
        }
    }

    /// Dials a candidate within [`Timing::spread`](crate::Timing::spread).
    fn dial_soon(&mut self, core: &mut Core, candidate: Candidate, now: Duration) {
        let wait = spread_delay(core);
        core.timers
            .bring_forward(Timer::Dial(candidate), now + wait);
    }

    /// The next delay of a candidate's back-off.
    fn next_wait(&mut self, core: &mut Core, candidate: &Candidate) -> Duration {
        let timing = &core.config.timing;
        self.table.next_wait(candidate, timing, &mut core.rng)
    }

    /// Whether a candidate should be dialled now.
    fn is_wanted(&self, core: &Core, candidate: &Candidate) -> bool {
        let idle = self.table.get(candidate);
        idle.is_some_and(|dialling| !dialling.is_busy()) && self.may_dial(core, candidate)
    }

    /// Like [`Self::is_wanted`], but ignores a dial in progress.
    fn may_dial(&self, core: &Core, candidate: &Candidate) -> bool {
        if core.has_left() {
            return false;
        }
        match candidate {
            Candidate::Target(target) => self.table.target(target).is_some_and(|entry| {
                let found = |id| {
                    let near = core.neighbours.contains(id) || core.neighbours.is_connecting(id);
                    near || (core.config.discovery && core.is_reachable(id))
                };
                !entry.peer.is_some_and(found)
            }),
            Candidate::Peer(id) => {
                !core.neighbours.contains(*id)
                    && !core.neighbours.is_connecting(*id)
                    && (core.neighbours.is_wanted(*id) || self.table.is_reviving(*id))
                    && core.is_known(*id)
            }
        }
    }

    /// Chooses neighbours, dials the missing ones and updates which connections are needed.
    pub(crate) fn choose(&mut self, core: &mut Core, now: Duration) {
        if core.has_left() {
            return;
        }
        self.awaited.take_if(|(id, until)| {
            now >= *until || core.is_reachable(*id) || core.neighbours.len() < MIN_NEIGHBOURS
        });
        if let Some((_, until)) = self.awaited {
            return core.timers.bring_forward(Timer::Choose, until);
        }
        // While a large roster arrives, each choice would replace the last one.
        let (size, before) = (core.roster.size(), self.last_size);
        self.last_size = size;
        if size > before + (before / 16).max(ARRIVING) {
            return core.schedule_choice(now);
        }
        let table = &self.table;
        let failed = |id: PeerId| {
            let dialling = table.get(&Candidate::Peer(id));
            dialling.is_some_and(Dialling::has_failed)
        };
        let mut wanted = core.neighbours.choose(&core.roster, failed);
        if !core.config.discovery {
            wanted.retain(|id| table.is_named(*id));
            let others = table.targets().filter_map(|(_, entry)| entry.peer);
            wanted.extend(others.filter(|id| core.is_reachable(*id)));
        }
        core.neighbours.want(wanted.clone());
        for id in wanted {
            self.schedule_peer(core, id, now);
        }
        needs::update(core, now);
    }

    /// Keeps the place of a lost neighbour if it has said that it stops, and enough others remain.
    /// It is probably restarting, and all nodes would hear of its replacement twice. Returns until
    /// when.
    pub(crate) fn await_return(
        &mut self,
        core: &Core,
        id: PeerId,
        now: Duration,
    ) -> Option<Duration> {
        let entry = core.roster.entry(id)?;
        let has_stopped = !entry.permanent && (entry.left || entry.neighbours.is_empty());
        if !has_stopped || core.neighbours.len() < MIN_NEIGHBOURS {
            self.awaited = None;
            return None;
        }
        let (_, until) = self.awaited.get_or_insert((id, now + RESTART_GRACE_PERIOD));
        Some(*until)
    }

    /// A connection with this peer was established, by either side.
    pub(crate) fn connected(&mut self, core: &mut Core, id: PeerId) {
        self.table.connected(id);
        core.timers.cancel(&Timer::Dial(Candidate::Peer(id)));
    }

    /// The established connection with a peer was lost after this time.
    pub(crate) fn disconnected(&mut self, core: &Core, id: PeerId, lived: Duration) {
        if core.neighbours.is_empty() {
            self.table.forget_answers();
        }
        if lived >= core.config.timing.settled
            && let Some(dialling) = self.table.get_mut(&Candidate::Peer(id))
        {
            dialling.backoff.reset();
        }
    }

    /// This node's addresses changed: what led to this node may lead to others now.
    pub(crate) fn own_addresses_changed(&mut self, core: &mut Core, now: Duration) {
        if self.table.forget_myself() {
            self.dial_again(core, now);
        }
        // A node that starts has lost no peer, and many may start together.
        let is_cut_off = core.neighbours.is_empty() && core.timers.get(&Timer::Revive).is_some();
        if !is_cut_off {
            return;
        }
        // Peers do not know the new addresses, so they cannot dial. No other node reacts to this
        // event, so there is no random delay.
        let targets = self.table.targets();
        let targets = targets.map(|(target, _)| Candidate::Target(target.clone()));
        let peers = self.table.peers().into_iter().map(Candidate::Peer);
        let dials = targets.chain(peers).map(Timer::Dial);
        for timer in dials.chain([Timer::Revive]) {
            if core.timers.get(&timer).is_some() {
                core.timers.bring_forward(timer, now);
            }
        }
    }

    /// The link to an unreachable peer came up, so the network works again: ends the back-off.
    pub(crate) fn link_returned(&mut self, core: &mut Core, id: PeerId, now: Duration) {
        self.table.revival().reset();
        // All reachable nodes see this, and one connection is enough.
        let nodes = u32::try_from(core.roster.size()).unwrap_or(u32::MAX);
        let at = now + core.rng.up_to(core.config.timing.spread * nodes);
        let targets = self.table.targets_of(id).into_iter().map(Candidate::Target);
        let dials = targets.chain([Candidate::Peer(id)]).map(Timer::Dial);
        for timer in dials.chain([Timer::Revive]) {
            if core.timers.get(&timer).is_some() {
                core.timers.bring_forward(timer, at);
            }
        }
    }

    /// A peer became reachable or unreachable: the next dial to an unreachable one comes soon.
    pub(crate) fn reachability_changed(&mut self) {
        self.table.revival().reset();
    }

    /// Drops the state of peers that are neither wanted nor dialled.
    pub(crate) fn sweep(&mut self, core: &Core) {
        self.table.retain_peers(|id| {
            let dial = Timer::Dial(Candidate::Peer(id));
            core.neighbours.is_wanted(id) || core.timers.get(&dial).is_some()
        });
    }

    /// Schedules the next dial to an unreachable peer.
    pub(crate) fn schedule_revival(&mut self, core: &mut Core, now: Duration) {
        if core.has_left() || !core.config.discovery {
            return;
        }
        let timing = &core.config.timing;
        // All reachable nodes do this, so scale the interval with their number.
        let share = timing.revive * u32::try_from(core.roster.size()).unwrap_or(u32::MAX);
        let mut backoff = self.table.revival().clone();
        let wait = backoff.next(timing, timing.retry_max, &mut core.rng);
        let wait = wait.max(core.rng.around(share));
        core.timers.bring_forward(Timer::Revive, now + wait);
    }

    /// Dials the next unreachable peer, or several if most peers are unreachable.
    pub(crate) fn revive(&mut self, core: &mut Core, now: Duration) {
        let timing = &core.config.timing;
        let revival = self.table.revival();
        let _ = revival.next(timing, timing.retry_max, &mut core.rng);
        let lost = |(id, peer): (PeerId, &Peer)| {
            (peer.gone.is_none() && !peer.is_reachable()).then_some(id)
        };
        let count = core.roster.iter().filter_map(lost).count();
        // All peers are reachable. The next loss starts the timer again.
        if count == 0 {
            return;
        }
        let turn = (count / core.roster.size()).clamp(1, TURN);
        let next = core.roster.after(self.table.revived()).filter_map(lost);
        let next: Vec<PeerId> = next.take(turn).collect();
        for id in next {
            self.table.revive(id);
            self.dial_due(core, Candidate::Peer(id), now);
        }
        self.schedule_revival(core, now);
    }

    /// Dials back after an accepted connection failed with a different password. That connection
    /// proves nothing, since anyone can open one, but a refusal of our own dial does.
    pub(crate) fn dial_back(
        &mut self,
        core: &mut Core,
        remote: SocketAddr,
        code: RefusalCode,
        now: Duration,
    ) {
        let other_password = code.condition() == Some(Trouble::OtherPassword);
        if other_password && core.config.discovery {
            let port = core.config.me.control_port;
            self.remember(core, SocketAddr::new(remote.ip().to_canonical(), port), now);
        }
    }

    /// Notes that a candidate's last dial failed because the passwords differ.
    pub(crate) fn note_other_password(&mut self, candidate: &Candidate) {
        if let Some(dialling) = self.table.get_mut(candidate) {
            dialling.other_password = true;
        }
    }

    /// The reason why a dialled node refused this node's password, if no control connection is
    /// open. Accepted connections do not count, since anyone can open one.
    pub(crate) fn password_refusal(&self, core: &Core) -> Option<&str> {
        if core.has_left() || !core.neighbours.is_empty() {
            return None;
        }
        self.table.password_refusal()
    }
}

/// A random delay within [`Timing::spread`](crate::Timing::spread).
fn spread_delay(core: &mut Core) -> Duration {
    let span = core.scaled(core.config.timing.spread);
    core.rng.up_to(span)
}

/// Extra delay that lets the peer with the smaller identity dial first.
fn yield_delay(core: &Core, id: PeerId) -> Duration {
    // In a full mesh both sides want to dial.
    if core.me() > id && core.roster.size() <= FULL_MESH {
        core.config.timing.yield_to_smaller
    } else {
        Duration::ZERO
    }
}

#[cfg(test)]
impl Dialler {
    pub(crate) const fn table(&self) -> &DialTable {
        &self.table
    }
}
