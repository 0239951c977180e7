//! What the CNI plugin, the command line and the cluster's record ask for.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipam::{AllocateError, AllocationKey, HandedOver, RangeId};
use ipnet::IpNet;
use mesh::Target;
use wire::PeerName;

use super::disk::containers;
use super::range_start::{Knowledge, is_majority};
use super::{AddressView, Addresses, RangeStart};
use crate::error::RequestError;

/// Identifies a request. The caller chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// A request to the address pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Allocates an address for `key`: the lowest free one of `subnet` or the whole range, or
    /// exactly `address`. Repeated requests for a key get the same address.
    Allocate {
        /// The interface.
        key: AllocationKey,
        /// Where the address has to lie.
        subnet: Option<IpNet>,
        /// The only acceptable address.
        address: Option<IpAddr>,
        /// Until when the request waits for space from other nodes.
        until: Duration,
    },
    /// Releases all addresses of a key. Unknown keys have none.
    Release(AllocationKey),
    /// The first address of a key.
    Lookup(AllocationKey),
    /// Takes over the part of the pool of a node that is gone.
    Remove {
        /// The node.
        name: PeerName,
        /// Whether its blocks are free as well, because its machine was wiped.
        forget: bool,
    },
    /// The same for several nodes, in one take-over.
    RemoveAll {
        /// The nodes.
        names: Vec<PeerName>,
        /// Whether their blocks are free as well.
        forget: bool,
    },
    /// Starts the pool again, because this member has damaged it.
    ResetPool(PeerName),
    /// Gives away all free addresses, because this node is about to leave.
    HandOver,
    /// Starts a range, unless this node is already in one.
    StartRange(RangeId),
    /// See [`ipam::Agent::freed_up_to`].
    FreedUpTo(Option<u32>),
    /// See [`ipam::Agent::confirm_membership`].
    ConfirmMembership,
    /// See [`ipam::Agent::spread`].
    Spread(Vec<IpNet>),
    /// Asks for the state of the pool.
    View,
}

impl Request {
    /// Whether the request changes nothing.
    pub(super) const fn is_read(&self) -> bool {
        matches!(self, Self::Lookup(_) | Self::View)
    }
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// To [`Request::Allocate`].
    Address(IpNet),
    /// To [`Request::Release`].
    Released(Vec<IpNet>),
    /// To [`Request::Lookup`].
    Found(Option<IpNet>),
    /// To [`Request::Remove`] and [`Request::ResetPool`].
    Removed(Removed),
    /// To [`Request::RemoveAll`]: the nodes that were not removed.
    Refused(Vec<(PeerName, ipam::RemoveError)>),
    /// To [`Request::HandOver`], and to [`JoinRequest::Leave`](crate::JoinRequest::Leave).
    HandedOver(HandedOver),
    /// To all other join requests.
    Targets {
        /// The targets that the mesh dials.
        all: BTreeSet<Target>,
        /// Those in the request that it did not dial.
        unknown: BTreeSet<Target>,
    },
    /// To [`Request::View`].
    View(Box<AddressView>),
    /// To all others.
    Done,
}

/// What a node gets by removing another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Removed {
    /// Number of addresses that it takes over.
    pub taken: u128,
    /// The blocks that stay reserved for the removed node, oldest first.
    pub reserved: Vec<IpNet>,
    /// Nodes that still have to confirm.
    pub waiting: Vec<PeerName>,
    /// Nodes that were removed earlier and have to be still down.
    pub unheard: Vec<PeerName>,
}

/// A request that waits for an address.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) ticket: Ticket,
    key: AllocationKey,
    subnet: Option<IpNet>,
    address: Option<IpAddr>,
    until: Duration,
}

/// Answers of a batch.
type Answers = Vec<(Ticket, Result<Answer, RequestError>)>;

impl Addresses {
    /// Carries out a request. An allocation may have to wait.
    pub(super) fn carry_out(
        &mut self,
        ticket: Ticket,
        request: Request,
        answers: &mut Answers,
        now: Duration,
    ) {
        let answer = match request {
            Request::Allocate {
                key,
                subnet,
                address,
                until,
            } => {
                return self.waiting.push(Waiting {
                    ticket,
                    key,
                    subnet,
                    address,
                    until,
                });
            }
            Request::Release(key) => {
                let released = self.agent.release(&key, now).into_iter();
                Ok(Answer::Released(
                    released.map(|net| self.on_link(net)).collect(),
                ))
            }
            Request::Remove { name, forget } => self.remove(&name, forget, now),
            Request::RemoveAll { names, forget } => self
                .own_range()
                .map(|()| Answer::Refused(self.agent.remove_all(&names, forget, now))),
            Request::ResetPool(name) => self.reset_pool(&name, now),
            Request::HandOver => self.hand_over(now),
            Request::StartRange(id) => {
                self.start_range(id, now);
                Ok(Answer::Done)
            }
            Request::FreedUpTo(number) => {
                if self.foreign.is_none() {
                    self.blocks_confirmed = true;
                    self.agent.freed_up_to(number, now);
                }
                Ok(Answer::Done)
            }
            Request::ConfirmMembership => self.own_range().map(|()| {
                self.agent.confirm_membership(now);
                Answer::Done
            }),
            Request::Spread(subnets) => self.own_range().map(|()| {
                for subnet in subnets {
                    self.agent.spread(subnet, now);
                }
                Answer::Done
            }),
            Request::Lookup(_) | Request::View => Ok(self.read(&request).unwrap_or(Answer::Done)),
        };
        answers.push((ticket, answer));
    }

    /// Answers a request that changes nothing; `None` for others.
    pub(super) fn read(&self, request: &Request) -> Option<Answer> {
        match request {
            Request::Lookup(key) => {
                let held = self.agent.allocator().lookup(key).first().copied();
                Some(Answer::Found(held.map(|net| self.on_link(net))))
            }
            Request::View => Some(Answer::View(Box::new(self.view()))),
            _ => None,
        }
    }

    /// Answers reads while the disk fails. Nothing else waits.
    pub(super) fn answer_reads(&mut self) {
        for (ticket, request) in std::mem::take(&mut self.inbox.requests) {
            let answer = Ok(self.read(&request).unwrap_or(Answer::Done));
            self.outputs
                .push_back(super::Output::Answer(ticket, answer));
        }
    }

    /// Allocates addresses for waiting requests in their order. Those past their deadline get the
    /// reason.
    pub(super) fn serve_waiting(&mut self, answers: &mut Answers, now: Duration) {
        for waiting in std::mem::take(&mut self.waiting) {
            match self.allocate(&waiting, now) {
                Err(RequestError::Allocate(error)) if may_change(&error) && now < waiting.until => {
                    self.waiting.push(waiting);
                }
                Err(RequestError::Allocate(error)) => {
                    answers.push((waiting.ticket, Err(self.explained(error))));
                }
                allocated => answers.push((waiting.ticket, allocated.map(Answer::Address))),
            }
        }
    }

    fn allocate(&mut self, wanted: &Waiting, now: Duration) -> Result<IpNet, RequestError> {
        let (key, subnet) = (&wanted.key, wanted.subnet);
        let allocated = match (&self.foreign, wanted.address) {
            (Some(foreign), _) => self
                .agent
                .lookup_in(key, subnet)
                .ok_or_else(|| foreign.clone())?,
            (None, _) if self.proposed.is_some() => self
                .agent
                .lookup_in(key, subnet)
                .ok_or_else(|| self.no_range())?,
            (None, Some(address)) => self.agent.claim(key, subnet, address, now)?,
            (None, None) => self.agent.allocate(key, subnet, now)?,
        };
        Ok(self.on_link(allocated))
    }

    /// The error while more than half of the listed nodes are missing.
    pub(super) const fn no_range(&self) -> AllocateError {
        let range = self.universe;
        AllocateError::Undecided { range }
    }

    /// Names `--ipam-init` if it keeps this node from starting a range.
    pub(super) fn explained(&self, error: AllocateError) -> RequestError {
        let (me, seeds) = (&self.config.me, &self.config.seeds);
        match error {
            AllocateError::Undecided { .. } if !seeds.is_empty() && !seeds.contains(me) => {
                let seeds: Vec<_> = seeds.iter().map(PeerName::as_str).collect();
                RequestError::NotSeed {
                    me: me.clone(),
                    seeds: seeds.join(","),
                }
            }
            error => error.into(),
        }
    }

    /// Starts a range if there is none to join.
    pub(super) fn start_range_if_due(&mut self, now: Duration) {
        if !self.agent.ring().is_undecided() {
            let members = self.agent.ring().roster().alive_except(&self.config.me);
            if self.agent.range() != self.proposed || is_majority(members.count(), self.listed) {
                self.proposed = None;
            }
            return;
        }
        let seen = Knowledge {
            time: now.saturating_sub(self.started),
            listed: self.listed,
            reachable: self.peers.len(),
            without_range: self.agent.without_range().count(),
            is_lowest: self.peers.keys().all(|name| self.config.me < *name),
        };
        if self.config.start.is_due(seen) {
            let id = RangeId::new(self.clock.unix_ms(now), self.random());
            self.start_range(id, now);
            let named = self.config.start == RangeStart::IfNone { named: true };
            self.proposed = (!named && self.listed > 0).then_some(id);
        }
    }

    fn start_range(&mut self, id: RangeId, now: Duration) {
        if self.foreign.is_none() && self.agent.ring().is_undecided() {
            self.agent.start_range(id, now);
            tracing::info!(range = %self.universe, %id, "address range started");
        }
    }

    /// Distinguishes ranges that were started at the same time.
    fn random(&mut self) -> u32 {
        let [_, _, _, _, last @ ..] = self.rng.next_u64().to_be_bytes();
        u32::from_be_bytes(last)
    }

    fn own_range(&self) -> Result<(), RequestError> {
        self.foreign.clone().map_or(Ok(()), Err)
    }

    fn remove(
        &mut self,
        name: &PeerName,
        forget: bool,
        now: Duration,
    ) -> Result<Answer, RequestError> {
        self.own_range()?;
        let was_removed = self.is_removed(name);
        let removed = match forget {
            true => self.agent.forget(name, now)?,
            false => self.agent.remove(name, now)?,
        };
        // `weft rmpeer` repeats its request until it is confirmed.
        if !was_removed || removed.taken > 0 {
            tracing::warn!(
                peer = %name, addresses = %removed.taken, waiting = removed.waiting.len(),
                unheard = ?removed.unheard, forget,
                "taking over addresses of a removed node"
            );
        }
        Ok(Answer::Removed(Removed {
            taken: removed.taken,
            reserved: self.reserved_by(name),
            waiting: removed.waiting,
            unheard: removed.unheard,
        }))
    }

    /// The blocks that stay reserved for a removed node.
    fn reserved_by(&self, name: &PeerName) -> Vec<IpNet> {
        let ring = self.agent.plan();
        let claims = ring.ranges().filter_map(|(range, claim)| {
            let claim = claim.filter(|claim| claim.owner == *name && claim.is_node_block())?;
            Some((claim.block, range))
        });
        let blocks: BTreeSet<_> = claims.collect();
        let blocks = blocks.into_iter();
        blocks
            .map(|(_, range)| range.net(ring.universe().family()))
            .collect()
    }

    fn reset_pool(&mut self, name: &PeerName, now: Duration) -> Result<Answer, RequestError> {
        self.own_range()?;
        let (unix_ms, random) = (self.clock.unix_ms(now), self.random());
        let id = self.agent.reset_pool(name, unix_ms, random, now)?;
        tracing::warn!(peer = %name, %id, "address pool reset");
        Ok(Answer::Removed(Removed::default()))
    }

    fn hand_over(&mut self, now: Duration) -> Result<Answer, RequestError> {
        self.own_range()?;
        let handed = self.agent.hand_over(now);
        tracing::info!(given = %handed.given, kept = %handed.kept, "free addresses given to other nodes");
        Ok(Answer::HandedOver(handed))
    }

    /// Updates how many containers still use addresses of the other node or range.
    pub(super) fn count_foreign(&mut self) {
        let left = containers(self.agent.allocator().allocations().map(|(key, _)| key));
        if let Some(RequestError::OtherRange { used, .. } | RequestError::OtherNode { used, .. }) =
            &mut self.foreign
        {
            *used = left;
        }
    }

    /// Whether the last container with an address of the other node or range has ended. Then the
    /// state on disk is replaced.
    pub(super) fn foreign_ended(&self) -> bool {
        matches!(
            self.foreign,
            Some(
                RequestError::OtherRange { used: 0, .. } | RequestError::OtherNode { used: 0, .. }
            )
        )
    }
}

/// Whether a refusal may end when other nodes answer or a container is removed.
fn may_change(error: &AllocateError) -> bool {
    matches!(
        error,
        AllocateError::Undecided { .. }
            | AllocateError::OtherRange { .. }
            | AllocateError::NotAdmitted { .. }
            | AllocateError::AwaitsRecord
            | AllocateError::Unconfirmed { .. }
            | AllocateError::NothingOwned { .. }
            | AllocateError::SubnetOfPeers { .. }
            | AllocateError::Full { .. }
            | AllocateError::BlockFull { .. }
            | AllocateError::HeldByAbsent { .. }
            | AllocateError::HeldByRemoved { .. }
            // Its owner is asked for it.
            | AllocateError::AddressOfPeer { .. }
    )
}
