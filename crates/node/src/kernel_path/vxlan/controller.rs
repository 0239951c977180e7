//! Decides when the VXLAN devices' task reads the node and the host, and changes the kernel.
//!
//! A *tick* follows the links, the host and the traffic. A *flush* gives the kernel the members, and
//! sends the probes that are due. The stages yield their [`Action`]s in this order.
//!
//! | stage | acts if |
//! | --- | --- |
//! | `Idle` | never. A tick begins at `ReadHost`, and a flush alone at `ReadProbes` |
//! | `ReadHost`, `ReadChanges` | always |
//! | `ReadPeers` | peers have changed, a path is unconfirmed, or all peers are due |
//! | `RepairDevices` | a peer is admitted, or the tick is a [refresh](TICKS_PER_REFRESH) |
//! | `SyncMacs` | always |
//! | `ReadCounters` | its interval is over |
//! | `PublishCounters` | it has read them, and the kernel has the members |
//! | `ReadProbes` | a flush is due. Otherwise `Idle` follows |
//! | `Install` | always. Without changed members, it only repairs the FDB |
//! | `PublishMembers` | it has installed members |
//! | `Send` | frames are due. It repeats until none is left, then `Idle` follows |

use std::collections::BTreeMap;
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::kernel_probe::KernelProbe;
use wire::{PeerId, PeerName};

use super::{Change, HostState, Members, Transmit, VxlanPaths};
use crate::kernel_path::{Reason, TICKS_PER_REFRESH};
use crate::timing::{self, IDLE_TICK_INTERVAL, TICK_INTERVAL};
use crate::{ChangedPeers, LinkedPeers, Membership, PeerReader, Scope};

/// Shortest pause between two flushes. Many peers change at once when nodes start.
const MIN_FLUSH_INTERVAL: Duration = Duration::from_millis(20);
/// Shortest interval between two ticks, if an event calls for one.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Work for the caller. It reports the result, if there is one, before it polls again.
#[derive(Debug)]
pub enum Action {
    /// Report [`Event::Host`] and [`Event::Suspended`].
    ReadHost {
        /// Whether to read the firewalls again.
        with_firewalls: bool,
    },
    /// Report the [`Event::Changes`] after this revision.
    ReadChanges(u64),
    /// Report [`Event::Peers`].
    ReadPeers {
        /// The peers whose links are needed.
        scope: Scope,
        /// The peers whose membership is needed, with their names if the mesh has known them.
        unlinked: BTreeMap<PeerId, Option<PeerName>>,
    },
    /// Undo other programs' changes to the devices. Without routes, only if the kernel has
    /// announced a change.
    RepairDevices {
        /// Whether to copy the host's routes again.
        with_routes: bool,
    },
    /// Move the MAC addresses of new members from the router's table to the kernel's.
    SyncMacs {
        /// Whether to copy the kernel's to the router's table too, so that they do not expire.
        both_ways: bool,
    },
    /// Report [`Event::Traffic`].
    ReadCounters,
    /// Report each [`Event::Probe`] that waits. Answers count, however busy this machine is.
    ReadProbes,
    /// Give the kernel these members. A failure is [`Event::RulesRefused`].
    Install(Arc<Members>),
    /// Correct the FDB, if it has drifted.
    RepairFdb,
    /// Show the [views](VxlanPaths::views) and the counters to status and links.
    Publish,
    /// Send frames.
    Send(Transmit),
}

/// The result of an [`Action`], or something that has happened while the controller was idle.
#[derive(Debug)]
pub enum Event {
    /// The host's current state.
    Host(HostState),
    /// Why the network card allows no path, if it does not.
    Suspended(Option<String>),
    /// The answer of [`Node::changed_peers`](crate::Node::changed_peers).
    Changes(ChangedPeers),
    /// The answers of the node about the requested peers.
    Peers(LinkedPeers, Vec<Membership>),
    /// The peers to which the kernel has sent unicast frames since the last reading.
    Traffic(Vec<PeerId>),
    /// The kernel has refused the rules, so the devices have no members.
    RulesRefused,
    /// A frame has arrived.
    Probe {
        /// The member that has the source address.
        peer: Option<PeerId>,
        /// The source address.
        source: IpAddr,
        /// The content.
        probe: KernelProbe,
    },
    /// The host's routes have changed. The devices use copies of them.
    RoutesChanged,
    /// A peer has changed while the controller [is at rest](VxlanController::is_at_rest).
    PeersChanged,
    /// The FDB may have wrong entries, or lack some.
    FdbDrifted,
    /// Health checks have lost pods' packets to these peers.
    ChecksFailed(Vec<PeerId>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    ReadHost,
    ReadChanges,
    ReadPeers,
    RepairDevices,
    SyncMacs,
    ReadCounters,
    PublishCounters,
    ReadProbes,
    Install,
    PublishMembers,
    Send,
}

/// Runs [`VxlanPaths`]. Its clock begins with their adoption.
#[derive(Debug)]
pub struct VxlanController {
    paths: VxlanPaths,
    stage: Stage,
    host: HostState,
    /// Whether the host has changed since all peers were read.
    has_host_changed: bool,
    reader: PeerReader,
    /// The peers that this tick reads.
    scope: Option<Scope>,
    /// The members that the kernel has, and since when.
    installed: Arc<Members>,
    installed_at: Duration,
    /// A change of the members that the kernel lacks.
    pending: Option<Change>,
    counted_at: Duration,
    ticks: u32,
    last_tick: Duration,
    next_tick: Duration,
    next_regular_tick: Duration,
    /// A time of the shared slow tick, within the first [`IDLE_TICK_INTERVAL`].
    aligned_to: Duration,
    /// Whether no peer has changed since the last tick, as far as the caller has said.
    is_current: bool,
    flush_began: Duration,
    earliest_flush: Duration,
    next_flush: Duration,
}

impl VxlanController {
    /// Begins with a tick. The kernel must have the members of `paths`. Regular ticks are
    /// aligned to a time, so that tasks can share their wake-ups.
    pub fn new(paths: VxlanPaths, aligned_to: Duration, now: Duration) -> Self {
        Self {
            installed: Arc::new(paths.members()),
            paths,
            stage: Stage::Idle,
            host: HostState::default(),
            has_host_changed: false,
            reader: PeerReader::default(),
            scope: None,
            installed_at: now,
            pending: None,
            counted_at: now,
            ticks: 0,
            last_tick: now,
            next_tick: now,
            next_regular_tick: now,
            aligned_to: Duration::from_nanos_u128(
                aligned_to.as_nanos() % IDLE_TICK_INTERVAL.as_nanos(),
            ),
            is_current: false,
            flush_began: now,
            earliest_flush: now,
            next_flush: now,
        }
    }

    /// The paths to all peers.
    pub const fn paths(&self) -> &VxlanPaths {
        &self.paths
    }

    /// When an idle controller has work again.
    pub fn poll_timeout(&self) -> Duration {
        self.next_tick.min(self.next_flush)
    }

    /// Whether it skips regular ticks, because no peer can have a path.
    pub fn is_at_rest(&self) -> bool {
        self.next_tick > self.next_regular_tick
    }

    /// Returns the next action. `None` ends a pass, even if another one is due, so that events get
    /// their turn on a slow machine.
    pub fn poll_action(&mut self, now: Duration) -> Option<Action> {
        loop {
            let (action, next) = self.run_stage(now);
            self.stage = next;
            if action.is_some() || next == Stage::Idle {
                return action;
            }
        }
    }

    /// Handles an event. Then poll the actions.
    pub fn handle(&mut self, event: Event, now: Duration) {
        match event {
            Event::Host(host) => {
                self.has_host_changed |= host != self.host || !host.has_rules;
                self.host = host;
            }
            Event::Suspended(cause) => self.paths.suspend(cause, now),
            Event::Changes(changed) => {
                self.scope = self.reader.scope(changed, self.has_host_changed, now);
            }
            Event::Peers(view, unlinked) => self.update_paths(&view, unlinked, now),
            Event::Traffic(peers) => {
                let next_reading = self.counted_at + self.counter_interval();
                for id in peers {
                    self.paths.busy(id, next_reading);
                }
            }
            Event::RulesRefused => {
                self.installed = Arc::default();
                self.has_host_changed = true;
                self.paths.close_all(&Reason::NoRules, now);
            }
            Event::Probe {
                peer,
                source,
                probe,
            } => {
                let is_admitted =
                    peer.is_some_and(|id| self.paths.received(id, source, probe, now));
                if !is_admitted && self.stage == Stage::Idle {
                    // The peer has its link already.
                    self.tick_soon();
                }
                self.flush_soon();
            }
            Event::RoutesChanged => self.tick_soon(),
            Event::PeersChanged => {
                (self.next_tick, self.is_current) = (self.next_regular_tick, false);
            }
            Event::FdbDrifted => self.flush_soon(),
            Event::ChecksFailed(peers) => {
                for id in peers {
                    self.paths.check_failed(id, now);
                }
                self.flush_soon();
            }
        }
    }

    /// Returns the current stage's action, and the next stage.
    fn run_stage(&mut self, now: Duration) -> (Option<Action>, Stage) {
        match self.stage {
            Stage::Idle if now >= self.next_tick => (None, Stage::ReadHost),
            Stage::Idle => (None, Stage::ReadProbes),
            Stage::ReadHost => {
                self.begin_tick(now);
                let with_firewalls = self.is_refresh();
                (
                    Some(Action::ReadHost { with_firewalls }),
                    Stage::ReadChanges,
                )
            }
            Stage::ReadChanges => {
                let revision = self.reader.revision();
                (Some(Action::ReadChanges(revision)), Stage::ReadPeers)
            }
            Stage::ReadPeers => (self.read_peers(), Stage::RepairDevices),
            Stage::RepairDevices => (self.repair_devices(), Stage::SyncMacs),
            Stage::SyncMacs => {
                let both_ways = self.is_refresh();
                (Some(Action::SyncMacs { both_ways }), Stage::ReadCounters)
            }
            Stage::ReadCounters if now >= self.counted_at + self.counter_interval() => {
                self.counted_at = now;
                (Some(Action::ReadCounters), Stage::PublishCounters)
            }
            // Status must not name a path before the kernel has it (I8).
            Stage::PublishCounters if self.paths.has(&self.installed) => {
                (Some(Action::Publish), Stage::ReadProbes)
            }
            Stage::ReadCounters | Stage::PublishCounters => (None, Stage::ReadProbes),
            Stage::ReadProbes if now < self.next_flush => (None, Stage::Idle),
            Stage::ReadProbes => (Some(Action::ReadProbes), Stage::Install),
            Stage::Install => match self.begin_flush(now) {
                Some(members) => (Some(Action::Install(members)), Stage::PublishMembers),
                None => (Some(Action::RepairFdb), Stage::Send),
            },
            Stage::PublishMembers => {
                self.installed_at = now;
                (Some(Action::Publish), Stage::Send)
            }
            Stage::Send => match self.paths.poll_transmit() {
                Some(transmit) => (Some(Action::Send(transmit)), Stage::Send),
                None => {
                    self.end_flush(now);
                    (None, Stage::Idle)
                }
            },
        }
    }

    fn begin_tick(&mut self, now: Duration) {
        self.ticks = self.ticks.wrapping_add(1);
        self.next_regular_tick = self.next_aligned(TICK_INTERVAL, now);
        self.is_current = true;
        (self.last_tick, self.next_tick) = (now, self.next_regular_tick);
        self.scope = None;
        self.flush_soon();
    }

    const fn is_refresh(&self) -> bool {
        self.ticks % TICKS_PER_REFRESH == 1
    }

    fn next_aligned(&self, interval: Duration, now: Duration) -> Duration {
        let passed = (now + IDLE_TICK_INTERVAL - self.aligned_to).as_nanos() % interval.as_nanos();
        now + interval - Duration::from_nanos_u128(passed)
    }

    fn counter_interval(&self) -> Duration {
        timing::counter_interval(self.reader.pace())
    }

    fn tick_soon(&mut self) {
        self.next_tick = self.next_tick.min(self.last_tick + MIN_TICK_INTERVAL);
    }

    const fn flush_soon(&mut self) {
        self.next_flush = self.earliest_flush;
    }

    fn read_peers(&mut self) -> Option<Action> {
        match self.scope.as_mut()? {
            Scope::All => self.has_host_changed = false,
            Scope::Only(ids) => {
                ids.extend(self.paths.unconfirmed());
                if ids.is_empty() {
                    return None;
                }
            }
        }
        let mut unlinked = BTreeMap::new();
        if self.is_refresh() {
            unlinked.extend(self.paths.unlinked().map(|(id, name)| (id, name.cloned())));
        }
        let scope = self.scope.clone()?;
        Some(Action::ReadPeers { scope, unlinked })
    }

    fn update_paths(&mut self, view: &LinkedPeers, unlinked: Vec<Membership>, now: Duration) {
        let known = self.host.eligibilities(view, unlinked);
        for id in &view.excluded {
            self.paths.close(*id, now);
        }
        match &mut self.scope {
            Some(Scope::All) => self.paths.update(known, now),
            Some(Scope::Only(ids)) => self.paths.update_only(take(ids), known, now),
            None => {}
        }
        if view.has_left {
            self.paths.close_all(&Reason::Departed, now);
        }
    }

    fn repair_devices(&self) -> Option<Action> {
        let with_routes = self.is_refresh() || self.scope == Some(Scope::All);
        let is_due = self.is_refresh() || !self.installed.admitted.is_empty();
        is_due.then_some(Action::RepairDevices { with_routes })
    }

    /// Runs the paths' timers. Returns the members if the kernel is to get new ones.
    fn begin_flush(&mut self, now: Duration) -> Option<Arc<Members>> {
        self.flush_began = now;
        self.paths.handle_timeout(now);
        self.pending = self.pending.max(self.paths.take_change());
        let is_paused = now < self.installed_at + self.reader.pace();
        self.pending
            .take_if(|change| *change == Change::Urgent || !is_paused)?;
        if self.paths.has(&self.installed) {
            return None;
        }
        self.installed = Arc::new(self.paths.members());
        Some(Arc::clone(&self.installed))
    }

    fn end_flush(&mut self, now: Duration) {
        self.paths.sent(self.flush_began, now);
        self.earliest_flush = now + MIN_FLUSH_INTERVAL;
        let has_no_path = !self.host.has_devices || self.paths.peers.is_empty();
        if has_no_path && self.is_current && self.next_tick == self.next_regular_tick {
            self.next_tick = self.next_aligned(IDLE_TICK_INTERVAL, now);
        }
        let due = self.paths.poll_timeout().unwrap_or(self.next_tick);
        self.next_flush = due.max(self.earliest_flush);
    }
}

#[cfg(test)]
mod tests;
