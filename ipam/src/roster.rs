//! The nodes that take part, each with its current incarnation.
//!
//! The incarnation is a number that a node raises each time its router starts. Removing a node
//! records the incarnation that was removed, so a later incarnation takes part again. Both numbers
//! only grow and are merged by maximum, so a roster merges like a ring. Names that own nothing
//! expire (`agent::expiry`).

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

use wire::PeerName;

/// Maximum number of nodes in a roster: several times the largest supported cluster.
pub(crate) const MAX_MEMBERS: usize = 1 << 14;

/// Incarnation of a seed node that was configured but never answered.
pub(crate) const NAMED: u32 = 1;

/// The entry of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Member {
    /// Its latest known incarnation. 1: a seed that never answered.
    pub incarnation: u32,
    /// Its latest incarnation that was removed.
    pub gone: u32,
}

impl Member {
    /// Whether the node takes part: it was not removed, or has returned since.
    pub fn is_alive(self) -> bool {
        self.incarnation > self.gone
    }

    fn join(self, other: Self) -> Self {
        Self {
            incarnation: self.incarnation.max(other.incarnation),
            gone: self.gone.max(other.gone),
        }
    }
}

/// A date in days since 1970.
pub(crate) type Day = u32;

/// The date of an entry that has just changed, or that was stored without one.
pub(crate) const UNDATED: Day = 0;

/// The nodes that take part, and those that were removed recently.
#[derive(Debug, Clone, Default)]
pub struct Roster {
    /// Each with the last day on which its name was in use. Comparisons ignore the days.
    members: Arc<BTreeMap<PeerName, (Member, Day)>>,
    /// The cache of [`Self::hashes`].
    pub(crate) hashes: OnceLock<Vec<u64>>,
}

impl PartialEq for Roster {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.members, &other.members) || self.iter().eq(other.iter())
    }
}

impl Eq for Roster {}

impl Hash for Roster {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        self.iter().for_each(|entry| entry.hash(state));
    }
}

impl Roster {
    /// An empty roster.
    pub fn new() -> Self {
        Self::default()
    }

    /// The entry of a node. Zeros if it is unknown.
    pub fn get(&self, name: &PeerName) -> Member {
        self.members.get(name).copied().unwrap_or_default().0
    }

    /// Whether the node has an entry.
    pub fn contains(&self, name: &PeerName) -> bool {
        self.members.contains_key(name)
    }

    /// Whether the node takes part.
    pub fn is_alive(&self, name: &PeerName) -> bool {
        self.get(name).is_alive()
    }

    /// All nodes that take part, except `me`.
    pub fn alive_except<'a>(&'a self, me: &'a PeerName) -> impl Iterator<Item = &'a PeerName> + 'a {
        let alive = self.iter().filter(|(_, member)| member.is_alive());
        alive.map(|(name, _)| name).filter(move |name| *name != me)
    }

    /// All entries, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&PeerName, Member)> + '_ {
        self.dated().map(|(name, member, _)| (name, member))
    }

    /// All entries with their dates.
    pub(crate) fn dated(&self) -> impl Iterator<Item = (&PeerName, Member, Day)> + '_ {
        self.members
            .iter()
            .map(|(name, (member, day))| (name, *member, *day))
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether it has no entries.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Updates an entry. Returns whether it changed.
    pub(crate) fn note(&mut self, name: &PeerName, member: Member) -> bool {
        self.note_dated(name, member, UNDATED)
    }

    /// Like [`Self::note`]. The date counts only if `member` is the whole new entry.
    pub(crate) fn note_dated(&mut self, name: &PeerName, member: Member, day: Day) -> bool {
        let is_new = self.lacks(name, member);
        if is_new {
            let joined = self.get(name).join(member);
            let day = if joined == member { day } else { UNDATED };
            Arc::make_mut(&mut self.members).insert(name.clone(), (joined, day));
            self.hashes.take();
        }
        is_new
    }

    /// Whether [`Self::note`] would change the entry.
    pub(crate) fn lacks(&self, name: &PeerName, member: Member) -> bool {
        let known = self.get(name);
        known.join(member) != known
    }

    /// Replaces the dates.
    pub(crate) fn redate(&mut self, date: impl Fn(&PeerName, Day) -> Day) {
        for (name, (_, day)) in Arc::make_mut(&mut self.members) {
            *day = date(name, *day);
        }
    }

    /// The entries for which `keep` is true.
    pub(crate) fn only(&self, keep: impl Fn(&PeerName, Member, Day) -> bool) -> Self {
        let kept = self
            .dated()
            .filter(|(name, member, day)| keep(name, *member, *day));
        let kept = kept.map(|(name, member, day)| (name.clone(), (member, day)));
        Self {
            members: Arc::new(kept.collect()),
            hashes: OnceLock::new(),
        }
    }

    /// Number of entries after a merge with `other`.
    pub(crate) fn len_with(&self, other: &Self) -> usize {
        let is_new = |name: &&PeerName| !self.members.contains_key(*name);
        self.len() + other.members.keys().filter(is_new).count()
    }

    /// Merges another roster. Returns whether an entry changed.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let mut news = false;
        for (name, member, day) in other.dated() {
            news |= self.note_dated(name, member, day);
        }
        news
    }
}

impl FromIterator<(PeerName, Member)> for Roster {
    fn from_iter<I: IntoIterator<Item = (PeerName, Member)>>(entries: I) -> Self {
        let mut roster = Self::new();
        for (name, member) in entries {
            roster.note(&name, member);
        }
        roster
    }
}
