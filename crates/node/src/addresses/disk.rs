//! The state on disk: reading it, and writing each batch before its answers and messages leave.
//!
//! A failed write may have happened. So after any failure the state is read again before something
//! else is written, and the agent is made anew from it.

use std::net::IpAddr;
use std::time::Duration;

use ipam::{Agent, AgentSettings, Allocation, AllocationKey, Allocator, Change, Ring};
use wire::{PeerId, PeerName};

use super::{Addresses, Answer, Output, RangeStart, Ticket};
use crate::error::RequestError;

/// Interval between attempts to read and write after a failure, while there are no requests.
const RETRY: Duration = Duration::from_secs(1);

/// The content of the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The node that the state belongs to.
    pub node: PeerName,
    /// The ring, which includes its range.
    pub ring: Ring,
    /// The agent's own state; empty at first.
    pub agent: Vec<u8>,
    /// Addresses in use, in order.
    pub allocations: Vec<Allocation>,
    /// Addresses held down, and when they can be used again, in milliseconds since 1970-01-01 UTC.
    pub released: Vec<(IpAddr, u64)>,
}

impl Stored {
    /// Makes the changes of a batch, as the disk does. For simulations and tests.
    pub fn apply(&mut self, batch: Batch) {
        for write in batch.writes {
            match write {
                Write::Used(allocation) => {
                    let address = allocation.address.addr();
                    self.released.retain(|(held, _)| *held != address);
                    self.allocations.push(allocation);
                }
                Write::Released {
                    address,
                    reusable_unix_ms,
                } => {
                    self.allocations
                        .retain(|used| used.address.addr() != address);
                    self.released.push((address, reusable_unix_ms));
                }
                Write::Reusable { address } => self.released.retain(|(held, _)| *held != address),
                Write::Ring(ring, agent) => (self.ring, self.agent) = (ring, agent),
            }
        }
    }
}

/// Changes that are written together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// First remove everything, because the node has another name or range.
    pub reset: bool,
    /// The changes.
    pub writes: Vec<Write>,
}

/// A change to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// The address is in use, and no longer held down.
    Used(Allocation),
    /// The address was released and is held down.
    Released {
        /// The address.
        address: IpAddr,
        /// End of the hold-down, in milliseconds since 1970-01-01 UTC.
        reusable_unix_ms: u64,
    },
    /// The hold-down of an address is over.
    Reusable {
        /// The address.
        address: IpAddr,
    },
    /// The ring or the agent's state has changed.
    Ring(Ring, Vec<u8>),
}

/// What the disk does.
#[derive(Debug)]
pub(super) enum Disk {
    Idle,
    Loading,
    Storing(Pending),
    /// The last read or write failed.
    Failed {
        retry_at: Duration,
    },
}

/// What waits for a batch to be on disk.
#[derive(Debug, Default)]
pub(super) struct Pending {
    changes: Vec<Change>,
    answers: Vec<(Ticket, Result<Answer, RequestError>)>,
    messages: Vec<(Option<PeerId>, Vec<u8>)>,
}

impl Addresses {
    /// Writes the changes. Answers and messages leave afterwards.
    pub(super) fn settle(
        &mut self,
        answers: Vec<(Ticket, Result<Answer, RequestError>)>,
        now: Duration,
    ) {
        let changes = self.agent.drain_changes();
        let changed = self.agent.take_unsaved();
        self.owners_changed |= changed;
        let pending = Pending {
            messages: self.messages(),
            changes,
            answers,
        };
        let reset = std::mem::take(&mut self.reset);
        let plan = changed && self.foreign.is_none();
        // Ends of hold-downs alone are not worth a sync. Reading the state recovers them.
        let is_hold_down_end = |change: &Change| matches!(change, Change::Reusable { .. });
        if !plan && !reset && pending.changes.iter().all(is_hold_down_end) {
            return self.release_pending(pending);
        }
        let writes = pending.changes.iter().map(|change| self.write(change, now));
        let ring = plan.then(|| Write::Ring(self.agent.ring().clone(), self.agent.state()));
        let writes = writes.chain(ring).collect();
        self.outputs
            .push_back(Output::Store(Batch { reset, writes }));
        self.disk = Disk::Storing(pending);
    }

    fn write(&self, change: &Change, now: Duration) -> Write {
        match change {
            Change::Allocated { allocation, .. } => Write::Used(allocation.clone()),
            Change::Released {
                allocation: Allocation { address, .. },
                reusable_at,
            } => Write::Released {
                address: address.addr(),
                reusable_unix_ms: self.clock.unix_ms((*reusable_at).max(now)),
            },
            Change::Reusable { address } => Write::Reusable { address: *address },
        }
    }

    /// The agent's messages to nodes that can be reached.
    fn messages(&mut self) -> Vec<(Option<PeerId>, Vec<u8>)> {
        let mut messages = Vec::new();
        while let Some(message) = self.agent.poll_output() {
            let to = match &message.to {
                None => None,
                Some(name) => match self.peers.get(name) {
                    Some(id) => Some(*id),
                    None => continue,
                },
            };
            // The state on disk is about another range.
            if self.foreign.is_none() {
                messages.push((to, message.payload));
            }
        }
        messages
    }

    /// Lets out what waited for a batch.
    fn release_pending(&mut self, pending: Pending) {
        if std::mem::take(&mut self.blocks_confirmed) {
            self.config.awaits_record = false;
        }
        for (to, payload) in pending.messages {
            self.counters.messages += 1;
            self.counters.bytes += payload.len() as u64;
            self.outputs.push_back(Output::Gossip { to, payload });
        }
        for (ticket, answer) in pending.answers {
            self.outputs.push_back(Output::Answer(ticket, answer));
        }
        self.publish_blocks();
        self.report_start(Ok(()));
    }

    /// Reports whether the first batch is on disk.
    fn report_start(&mut self, result: Result<(), RequestError>) {
        if !std::mem::replace(&mut self.start_reported, true) {
            self.outputs.push_back(Output::Started(result));
        }
    }

    /// Publishes this node's blocks if they have changed.
    fn publish_blocks(&mut self) {
        let blocks = self.agent.own_blocks();
        if self.foreign.is_none() && self.blocks != blocks {
            self.outputs.extend(blocks.clone().map(Output::Blocks));
            self.blocks = blocks;
        }
    }

    /// Handles the result of [`Output::Store`].
    pub(crate) fn stored(&mut self, result: Result<(), RequestError>, now: Duration) {
        let Disk::Storing(pending) = &mut self.disk else {
            return;
        };
        let pending = std::mem::take(pending);
        self.disk = Disk::Idle;
        match result {
            Ok(()) => {
                if self.failure.take().is_some() {
                    tracing::info!("address store is writable again");
                }
                self.release_pending(pending);
            }
            Err(error) => {
                // Lookups go on with the state before the batch.
                self.agent.undo(&pending.changes);
                for (ticket, _) in pending.answers {
                    self.outputs
                        .push_back(Output::Answer(ticket, Err(error.clone())));
                }
                self.fail(error, now);
            }
        }
    }

    fn fail(&mut self, error: RequestError, now: Duration) {
        if self.failure.is_none() {
            tracing::error!(%error, "cannot write to the address store; refusing requests");
        }
        self.report_start(Err(error.clone()));
        self.failure = Some(error);
        let retry_at = now + RETRY;
        self.disk = Disk::Failed { retry_at };
    }

    /// Handles the result of [`Output::Load`].
    pub(crate) fn loaded(&mut self, result: Result<Stored, RequestError>, now: Duration) {
        if !matches!(self.disk, Disk::Loading) {
            return;
        }
        match result.and_then(|stored| self.restore(stored, now)) {
            Ok(()) => {
                self.disk = Disk::Idle;
                self.adopt_live(now);
                self.process(now);
            }
            Err(error) => {
                for (ticket, request) in std::mem::take(&mut self.inbox.requests) {
                    let answer = match self.read(&request) {
                        Some(answer) => Ok(answer),
                        None => Err(error.clone()),
                    };
                    self.outputs.push_back(Output::Answer(ticket, answer));
                }
                for waiting in std::mem::take(&mut self.waiting) {
                    let answer = Err(error.clone());
                    self.outputs
                        .push_back(Output::Answer(waiting.ticket, answer));
                }
                self.fail(error, now);
            }
        }
    }

    /// Makes the agent anew from the state on disk.
    fn restore(&mut self, stored: Stored, now: Duration) -> Result<(), RequestError> {
        let Stored {
            mut node,
            mut ring,
            mut agent,
            mut allocations,
            mut released,
        } = stored;
        let config = &self.config;
        let other = node != config.me || ring.universe() != self.universe;
        let used = containers(allocations.iter().map(|held| &held.key));
        if other && used == 0 {
            tracing::info!(
                was = %node, was_range = %ring.universe(), node = %config.me, range = %self.universe,
                "node name or range changed while no container has an address: starting with an \
                empty store"
            );
            self.reset = true;
            node = config.me.clone();
            ring = Ring::undecided(self.universe);
            agent.clear();
            allocations.clear();
            released.clear();
        }
        self.foreign = if ring.universe() != self.universe {
            Some(RequestError::OtherRange {
                stored: ring.universe(),
                wanted: self.universe,
                used,
            })
        } else if node != config.me {
            let stored = node.clone();
            Some(RequestError::OtherNode { stored, used })
        } else {
            None
        };
        if let Some(foreign) = &self.foreign {
            tracing::error!(error = %foreign, remedy = foreign.remedy(), "not allocating new addresses");
        }
        let (unix_ms, hold_down) = (self.clock.unix_ms(now), config.hold_down);
        let released = released.into_iter().map(|(address, reusable_unix_ms)| {
            // If the clock was set back, the address must not be held for longer than the
            // hold-down.
            let rest = Duration::from_millis(reusable_unix_ms.saturating_sub(unix_ms));
            (address, now + rest.min(hold_down))
        });
        let allocator = Allocator::restore(node, ring, hold_down, allocations, released)
            .map_err(RequestError::damaged)?;
        let settings = match &self.foreign {
            Some(_) => AgentSettings::default(),
            None => AgentSettings {
                default_subnet: config.default_subnet,
                blocks: config.blocks.clone(),
                awaits_record: config.awaits_record,
                roaming: config.roaming,
                resumes_fixed: config.resumes_fixed,
            },
        };
        let restored = Agent::start(allocator, &agent, settings, now);
        let named = self.agent.take_named();
        self.agent = restored.map_err(RequestError::damaged)?;
        if self.foreign.is_none() {
            self.agent.note_blocks(named, now);
            for name in self.peers.keys() {
                self.agent.handle(ipam::Input::Reachable(name.clone()), now);
            }
        }
        // Not even the bridge has an address: the node crashed before others had joined its range.
        let is_unused = self.agent.allocations().is_empty()
            && self
                .agent
                .ring()
                .roster()
                .alive_except(&self.config.me)
                .next()
                .is_none();
        if is_unused && self.config.start == (RangeStart::IfNone { named: false }) {
            self.proposed = self.agent.range();
        }
        self.owners_changed = true;
        Ok(())
    }
}

/// Counts the addresses of containers. The router's own are easily replaced.
pub(super) fn containers<'a>(keys: impl Iterator<Item = &'a AllocationKey>) -> usize {
    keys.filter(|key| !key.is_of_router()).count()
}
