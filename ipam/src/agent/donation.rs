//! Moves free space to the nodes that need it.
//!
//! A node requests space before it runs out, from one peer at a time: the reachable owner with the
//! most free addresses. The donor gives one CIDR block of its part of the pool, at most half of its
//! free addresses. It writes a claim for the new owner and sends it to all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::PeerName;

use super::Agent;
use super::message::{Message, Request};
use crate::node_block::fixed_subnet;
use crate::range::Range;
use crate::roster::Member;

/// Smallest size requested: twice the pods that a Kubernetes node runs at most.
const LEAST: u128 = 256;
/// Largest size requested: a 16th of the default range.
const MOST: u128 = 1 << 16;
/// More space is requested when fewer addresses are free. This allows several pods to start at once
/// while a request takes milliseconds.
pub(super) const LOW_WATER: u128 = 64;
/// Timeout of a request. Then another peer is asked.
const ANSWER: Duration = Duration::from_secs(2);
/// Its limit on a late node while a container is waiting, which gives up after 8 s.
const MAX_URGENT_ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a peer that had nothing to give is not asked again.
const DENIED: Duration = Duration::from_secs(30);
/// The same while a container is waiting.
const DENIED_URGENT: Duration = Duration::from_millis(900);
/// How long a request stays urgent after the last call that needed an address.
const PATIENCE: Duration = Duration::from_secs(3);
/// Maximum number of windows with open requests: the default subnet, and others that callers need.
const MAX_WINDOWS: usize = 16;

/// The space that this node needs.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct Wants {
    /// Windows in which space is needed. A time means that a caller waits until then.
    windows: BTreeMap<Range, Option<Duration>>,
    /// The pending request: the peer, the request and its timeout.
    asked: Option<(PeerName, Request, Duration)>,
}

impl Wants {
    pub(super) fn is_empty(&self) -> bool {
        self.windows.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.windows.len()
    }

    /// The place that was requested as this node's block.
    pub(super) fn asked_for_block(&self) -> Option<Range> {
        let asked = self.asked.as_ref().map(|(_, request, _)| request);
        let block = asked.filter(|request| request.block_above.is_some());
        block.map(|request| request.window)
    }

    pub(super) fn drop_request(&mut self) {
        self.asked = None;
    }
}

impl Agent {
    /// Registers that a caller needs an address in this window.
    pub(super) fn want(&mut self, window: Range, now: Duration) {
        if self.wants.windows.len() < MAX_WINDOWS || self.wants.windows.contains_key(&window) {
            let before = self.wants.windows.insert(window, Some(now + PATIENCE));
            if before.flatten().is_none() {
                // A peer that had no reserve to give may still have one address for a waiting
                // container.
                for peer in self.peers.values_mut() {
                    peer.denied_until = None;
                }
            }
        }
        self.ask(now);
        self.schedule(now);
    }

    /// Requests more space when few addresses are left.
    pub(super) fn request_reserve(&mut self, now: Duration) {
        let window = self.reserve_window();
        // In a small range no reserves are requested.
        let low = LOW_WATER.min(Range::of(self.default_net()).size() / 16);
        if !self.is_admitted()
            || self.leaving
            || self.allocator.free().size_within(window) >= low.max(1)
            || self.ring().is_undecided()
            || !self.round.ranges.is_empty()
        {
            return;
        }
        self.wants.windows.entry(window).or_insert(None);
        self.ask(now);
        self.schedule(now);
    }

    /// The default subnet without the fixed addresses.
    pub(super) fn reserve_window(&self) -> Range {
        let all = Range::of(self.default_net());
        let fixed = fixed_subnet(self.default_net()).map(Range::of);
        let above = fixed.and_then(|fixed| Range::new(fixed.last() + 1, all.last()));
        above.unwrap_or(all)
    }

    /// Sends the next request, if one is due and a peer can be asked.
    pub(super) fn ask(&mut self, now: Duration) {
        if !self.is_admitted() || self.leaving || self.is_settling() {
            return;
        }
        self.drop_expired_wants(now);
        if let Some((peer, _, until)) = &self.wants.asked {
            if *until > now && self.is_reachable(peer) {
                return;
            }
            let peer = peer.clone();
            self.request_failed(&peer, now);
        }
        // A block also serves waiting callers.
        if self.ask_for_block(now) {
            return;
        }
        // Windows with waiting callers come first.
        let mut windows: Vec<(Range, bool)> = self
            .wants
            .windows
            .iter()
            .map(|(w, u)| (*w, u.is_some()))
            .collect();
        windows.sort_by_key(|(_, urgent)| !urgent);
        for (window, urgent) in windows {
            let Some(peer) = self.donor(window, now) else {
                continue;
            };
            let size = self.plan().pool_of(&self.me).size().clamp(LEAST, MOST);
            let request = Request {
                window,
                size: u64::try_from(size).unwrap_or(u64::MAX),
                urgent,
                incarnation: self.incarnation(),
                block_above: None,
            };
            return self.request(&peer, request, now);
        }
    }

    pub(super) fn request(&mut self, to: &PeerName, request: Request, now: Duration) {
        self.send(Some(to), &Message::Request(request.clone()));
        let mut wait = ANSWER * self.slowdown;
        if self.wants.windows.values().any(Option::is_some) {
            wait = wait.min(MAX_URGENT_ANSWER_TIMEOUT);
        }
        self.wants.asked = Some((to.clone(), request, now + wait));
    }

    /// Removes windows whose callers have given up. The default subnet stays, to build a reserve.
    fn drop_expired_wants(&mut self, now: Duration) {
        let default_net = Range::of(self.default_net());
        self.wants.windows.retain(|window, until| {
            if until.is_some_and(|until| until < now) {
                *until = None;
                return *window == default_net;
            }
            true
        });
    }

    pub(super) fn can_be_asked(&self, name: &PeerName) -> bool {
        self.is_reachable(name) && self.ring().roster().is_alive(name)
    }

    /// The reachable peer with the most free addresses, according to its last message.
    fn donor(&self, window: Range, now: Duration) -> Option<PeerName> {
        let mut best: Option<(u128, PeerName)> = None;
        for (name, owned) in self.plan().pools_within(window) {
            let Some(peer) = self.peers.get(name) else {
                continue;
            };
            let resting = peer.denied_until.is_some_and(|until| until > now);
            if resting || !self.can_be_asked(name) {
                continue;
            }
            let free = peer.free.map_or(owned, u128::from).min(owned);
            if best.as_ref().is_none_or(|(most, _)| free > *most) {
                best = Some((free, name.clone()));
            }
        }
        best.map(|(_, name)| name)
    }

    /// Handles a refused or unanswered request.
    fn request_failed(&mut self, peer: &PeerName, now: Duration) {
        let asked = self.wants.asked.take();
        if let Some((_, request, _)) = asked
            && request.block_above.is_some()
        {
            return self.block_refused(request.window, now);
        }
        let urgent = self.wants.windows.values().any(Option::is_some);
        let rest = if urgent { DENIED_URGENT } else { DENIED };
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.denied_until = Some(now + rest);
        }
    }

    /// Handles a refusal.
    pub(super) fn denied(&mut self, from: &PeerName, free: u64, now: Duration) {
        self.note_free(from, free);
        let asked = self.wants.asked.as_ref();
        if asked.is_some_and(|(peer, ..)| peer == from) {
            self.request_failed(from, now);
        }
    }

    /// Removes the windows that now have free addresses.
    pub(super) fn check_wants(&mut self, now: Duration) {
        self.reserve_given(now);
        let free = self.allocator.free();
        let had = self.wants.windows.len();
        self.wants
            .windows
            .retain(|window, _| free.lowest_within(*window).is_none());
        let place = self.wants.asked_for_block();
        if place.is_some_and(|place| self.has_block(place)) || self.wants.windows.len() < had {
            self.wants.asked = None;
            self.request_reserve(now);
        }
    }

    /// Handles a request for space.
    pub(super) fn donate(&mut self, to: &PeerName, request: &Request, now: Duration) {
        if self.is_settling() {
            // Pods of other nodes may use addresses there. The peer will ask again.
            return;
        }
        self.allocator.expire(now);
        let mut ring = self.ring().clone();
        let incarnation = request.incarnation;
        let noted = ring.note(
            to,
            Member {
                incarnation,
                gone: 0,
            },
        );
        let asker = ring.roster().get(to);
        let allowed = self.is_admitted() && asker.is_alive() && asker.incarnation == incarnation;
        let gift = match request.block_above {
            _ if !allowed => None,
            Some(above) => self.give_block(&mut ring, to, request.window, above),
            None => self
                .part_for(request)
                .and_then(|part| ring.give(part, &self.me, to).ok()),
        };
        if let Some(mut gift) = gift {
            // Nodes that learn of the gift must also know its new owner: a successor has to ask it.
            gift.roster.note(to, asker);
            self.set_ring(ring, now);
            self.send_update(None, &gift);
            return;
        }
        if noted {
            self.set_ring(ring, now);
        }
        let (window, free) = (request.window, self.free());
        self.send(Some(to), &Message::Denied { window, free });
    }

    /// The part of the pool for a request.
    fn part_for(&self, request: &Request) -> Option<Range> {
        let window = request.window;
        match window.size() {
            // A request for one address ignores its hold-down, like a local request for a given
            // address.
            1 => (request.urgent && self.allocator.may_give(window.first())).then_some(window),
            _ => self.largest_part(window, u128::from(request.size), request.urgent, None),
        }
    }

    /// The part of the pool that a joining node gets with its block.
    pub(super) fn share_beside(&self, block: Range) -> Option<Range> {
        let share = self.largest_part(Range::of(self.default_net()), MOST, false, Some(block));
        // A place for a block is lost for as long as it has several owners.
        share.filter(|share| share.size() >= block.size())
    }

    /// The highest free CIDR block in a window, with at most half of all free addresses. Of a
    /// Namespace's subnet it is at most half too, so that no failing node takes all of it along.
    /// This node itself allocates the lowest first.
    pub(super) fn largest_part(
        &self,
        window: Range,
        size: u128,
        urgent: bool,
        without: Option<Range>,
    ) -> Option<Range> {
        let mut free = self.allocator.free_pool();
        if let Some(given) = without {
            free.remove(given);
        }
        let fixed = fixed_subnet(self.default_net());
        let all = match fixed.is_some_and(|fixed| Range::of(fixed).covers(&window)) {
            true => free.size_within(window),
            false => free.size(),
        };
        let half = if urgent { all.div_ceil(2) } else { all / 2 };
        let most = size.min(half);
        let mut width = most.checked_ilog2().map(|bits| 1u128 << bits)?;
        let runs: Vec<Range> = free.within(window).collect();
        loop {
            for run in runs.iter().rev() {
                let end = (run.last().checked_add(1)? / width) * width;
                if let Some(first) = end.checked_sub(width)
                    && first >= run.first()
                {
                    return Range::new(first, end - 1);
                }
            }
            width /= 2;
            if width == 0 {
                return None;
            }
        }
    }

    /// Merges neighbouring claims. The merged claim gets the greatest block number of all, so other
    /// nodes' blocks in this range would look freed. The merge is skipped as long as there are any.
    pub(super) fn tidy(&mut self, now: Duration) {
        if !self.is_admitted() {
            return;
        }
        self.record_absent(now);
        let mut ring = self.ring().clone();
        if self.in_own_pool().next().is_none()
            && let Ok(delta) = ring.coalesce(&self.me)
            && !delta.is_empty()
        {
            self.set_ring(ring, now);
            self.send_update(None, &delta);
        }
    }
}
