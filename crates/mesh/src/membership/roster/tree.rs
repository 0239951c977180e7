//! Routes over control connections: which peers are reachable, and through which neighbour.
//!
//! Two nodes are joined if each lists the other. This node is joined to its neighbours, whatever
//! they list. A spanning tree with this node as root contains all reachable peers, and each has a
//! parent one hop closer. A change repairs only the affected part of the tree, so its cost does not
//! grow with the network. It may leave detours, which [`Roster::shorten_paths`] removes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use wire::PeerId;

use super::Roster;

/// The peers affected by a change, and whether they were reachable before.
type Touched = BTreeMap<PeerId, bool>;

impl Roster {
    /// Adds the connection with a neighbour.
    pub(crate) fn connect(&mut self, id: PeerId, now: Duration) {
        let mut touched = Touched::new();
        if self.direct.insert(id) {
            self.join(self.own.id, id, &mut touched);
        }
        self.conclude(touched, now);
    }

    /// Removes the connection with a neighbour.
    pub(crate) fn disconnect(&mut self, id: PeerId, now: Duration) {
        let mut touched = Touched::new();
        if self.direct.remove(&id) && self.parent(id) == Some(self.own.id) {
            self.set_parent(id, None, &mut touched);
            self.mend(VecDeque::from([id]), &mut touched);
        }
        self.conclude(touched, now);
    }

    /// The neighbour that gossip for this peer is forwarded to.
    pub(crate) fn next_hop(&self, id: PeerId) -> Option<PeerId> {
        self.path(id).last()
    }

    /// Makes all paths the shortest. Only then does each hop bring a message closer: with detours,
    /// two nodes may route through each other. Returns false if the tree has not changed since the
    /// last call.
    pub(crate) fn shorten_paths(&mut self) -> bool {
        if !std::mem::take(&mut self.has_detours) {
            return false;
        }
        let mut seen = foldhash::HashSet::from_iter([self.own.id]);
        let mut queue = VecDeque::from([self.own.id]);
        while let Some(at) = queue.pop_front() {
            let first = queue.len();
            let next = self.listed(at);
            queue.extend(next.filter(|id| !seen.contains(id) && self.are_joined(at, *id)));
            for id in queue.range(first..) {
                seen.insert(*id);
                if let Some(peer) = self.peers.get_mut(*id) {
                    peer.parent = Some(at);
                }
            }
        }
        true
    }

    /// Number of connections on the route to this peer; None if it is unreachable.
    pub(crate) fn hops(&self, id: PeerId) -> Option<usize> {
        if id == self.own.id {
            return Some(0);
        }
        let path = self.path(id);
        // A broken path ends at a node that is not joined to this one.
        let (count, last) = path.fold((0, None), |(count, _), step| (count + 1, Some(step)));
        (self.parent(last?)? == self.own.id).then_some(count)
    }

    /// Whether this neighbour would remain reachable without its connection.
    pub(crate) fn is_spare(&self, id: PeerId) -> bool {
        let mut seen = BTreeSet::from([id, self.own.id]);
        let mut queue = VecDeque::from([id]);
        while let Some(at) = queue.pop_front() {
            for next in self.listed(at) {
                if seen.contains(&next) || !self.are_joined(at, next) {
                    continue;
                }
                seen.insert(next);
                if self.hops(next).is_some() && self.next_hop(next) != Some(id) {
                    return true;
                }
                queue.push_back(next);
            }
        }
        false
    }

    /// Updates the tree after an entry changed or its owner was removed. `before` are the
    /// neighbours that the entry listed, in ascending order.
    pub(super) fn edges_changed(&mut self, id: PeerId, before: &[PeerId], now: Duration) {
        let mut touched = Touched::new();
        let (me, parent) = (self.own.id, self.parent(id));
        let living = self.peers.get(id).filter(|peer| peer.gone.is_none());
        let entry = living.map(|peer| Arc::clone(&peer.entry));
        let now_listed = entry.as_ref().map_or(&[][..], |entry| &entry.neighbours);
        let mut cut = VecDeque::new();
        for other in only_in(before, now_listed) {
            if self.parent(other) == Some(id) {
                self.set_parent(other, None, &mut touched);
                cut.push_back(other);
            }
        }
        if parent.is_some_and(|parent| !self.are_joined(parent, id)) {
            self.set_parent(id, None, &mut touched);
            cut.push_back(id);
        }
        self.mend(cut, &mut touched);
        for other in only_in(now_listed, before).chain([me]) {
            self.join(other, id, &mut touched);
        }
        self.conclude(touched, now);
    }

    /// Updates the tree for two nodes that may be newly joined.
    fn join(&mut self, a: PeerId, b: PeerId, touched: &mut Touched) {
        let (near, far, reached) = match (self.hops(a), self.hops(b)) {
            (Some(one), Some(two)) if one + 1 < two => (a, b, true),
            (Some(two), Some(one)) if one + 1 < two => (b, a, true),
            (Some(_), None) => (a, b, false),
            (None, Some(_)) => (b, a, false),
            (Some(_), Some(_)) | (None, None) => return,
        };
        // Checked last, because it is expensive and rarely decides.
        if !self.are_joined(near, far) {
            return;
        }
        if reached {
            self.set_parent(far, Some(near), touched);
        } else {
            self.attach(far, near, touched);
        }
    }

    /// Finds new parents for nodes that lost theirs, and for the nodes behind them.
    fn mend(&mut self, mut cut: VecDeque<PeerId>, touched: &mut Touched) {
        while let Some(id) = cut.pop_front() {
            if self.parent(id).is_some() {
                continue;
            }
            let mut near: Vec<(usize, PeerId)> = self
                .listed(id)
                .filter_map(|other| Some((self.hops(other)?, other)))
                .collect();
            near.sort_unstable();
            if let Some((_, parent)) = near
                .into_iter()
                .find(|(_, other)| self.are_joined(id, *other))
            {
                self.attach(id, parent, touched);
                continue;
            }
            let behind: Vec<PeerId> = self
                .listed(id)
                .filter(|other| self.parent(*other) == Some(id) && self.are_joined(id, *other))
                .collect();
            for other in behind {
                self.set_parent(other, None, touched);
                cut.push_back(other);
            }
        }
    }

    /// Sets a peer's parent, and attaches the nodes around it that have none.
    fn attach(&mut self, id: PeerId, parent: PeerId, touched: &mut Touched) {
        self.set_parent(id, Some(parent), touched);
        let mut queue = VecDeque::from([id]);
        while let Some(at) = queue.pop_front() {
            let waiting: Vec<PeerId> = self
                .listed(at)
                .filter(|other| *other != self.own.id && self.parent(*other).is_none())
                .filter(|other| self.are_joined(at, *other))
                .collect();
            for other in waiting {
                self.set_parent(other, Some(at), touched);
                queue.push_back(other);
            }
        }
    }

    /// Records which peers became reachable or unreachable.
    fn conclude(&mut self, touched: Touched, now: Duration) {
        self.has_detours = true;
        for (id, before) in touched {
            let Some(peer) = self.peers.get_mut(id) else {
                continue;
            };
            let after = peer.parent.is_some();
            match (before, after) {
                (false, true) => {
                    self.reachable += 1;
                    peer.found();
                }
                (true, false) => {
                    self.reachable -= 1;
                    peer.lose(now);
                }
                (true, true) | (false, false) => continue,
            }
            self.changes.push((id, after));
        }
    }

    fn parent(&self, id: PeerId) -> Option<PeerId> {
        self.peers.get(id)?.parent
    }

    fn set_parent(&mut self, id: PeerId, parent: Option<PeerId>, touched: &mut Touched) {
        if let Some(peer) = self.peers.get_mut(id) {
            touched.entry(id).or_insert(peer.parent.is_some());
            peer.parent = parent;
        }
    }

    /// A peer and its ancestors, without this node.
    fn path(&self, id: PeerId) -> impl Iterator<Item = PeerId> {
        let me = self.own.id;
        let first = self.parent(id).map(|_| id);
        std::iter::successors(first, move |at| {
            self.parent(*at).filter(|parent| *parent != me)
        })
    }

    /// Nodes that `id` may be joined to: those that it lists, and this node. Callers check
    /// `are_joined` last, because it is expensive.
    fn listed(&self, id: PeerId) -> impl Iterator<Item = PeerId> {
        let me = self.own.id;
        let (listed, direct) = if id == me {
            (None, Some(&self.direct))
        } else {
            (self.peers.get(id), None)
        };
        let listed = listed.into_iter().flat_map(|peer| &peer.entry.neighbours);
        let listed = listed.copied().filter(move |other| *other != me);
        let mine = (id != me).then_some(me);
        listed
            .chain(direct.into_iter().flatten().copied())
            .chain(mine)
    }

    fn are_joined(&self, a: PeerId, b: PeerId) -> bool {
        let living = |id| self.peers.get(id).filter(|peer| peer.gone.is_none());
        let me = self.own.id;
        if a == me || b == me {
            let other = if a == me { b } else { a };
            return a != b && self.direct.contains(&other) && living(other).is_some();
        }
        match (living(a), living(b)) {
            (Some(one), Some(two)) => one.entry.lists(b) && two.entry.lists(a),
            _ => false,
        }
    }
}

/// Elements of the first list that are missing in the second. Both are in ascending order.
fn only_in<'a>(these: &'a [PeerId], others: &'a [PeerId]) -> impl Iterator<Item = PeerId> + 'a {
    let mut others = others.iter().peekable();
    these.iter().copied().filter(move |id| {
        while others.next_if(|other| *other < id).is_some() {}
        others.peek() != Some(&id)
    })
}
