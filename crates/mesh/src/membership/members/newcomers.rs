//! The members that a list lacks, because they have joined since.
//!
//! The admin may not have heard of one when it signs the next list. So each node goes on admitting
//! those that it has met before that list was signed, and gives them the new invitation. A node that
//! came later has used a token that had ended.
//!
//! Times are milliseconds on this node's wall clock. Peers exchange ages, so their clocks may differ.

use std::collections::BTreeMap;

use wire::{PeerId, PeerName};

use crate::MAX_PEERS;
use crate::membership::member_list::Removal;
use crate::membership::proto;

/// Most lists whose end is remembered.
const MAX_ENDS: usize = 256;
/// The time of a node that a former list has had.
pub(super) const LISTED: u64 = 0;

/// For former lists, by their tags: the milliseconds since the next one was signed. The tag 0 stands
/// for the time before the first list.
pub type Ages = BTreeMap<u64, u64>;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Newcomers {
    /// The tag of the last list whose invitation this node has had.
    list: u64,
    /// Whether another admin has signed the current list, perhaps without knowing of that one.
    pub(super) is_forked: bool,
    /// The name of each, and when it was met.
    hosts: BTreeMap<PeerId, (PeerName, u64)>,
    /// When former lists have ended, by their tags.
    ends: BTreeMap<u64, u64>,
}

impl Newcomers {
    pub(super) fn has(&self, id: PeerId) -> bool {
        self.hosts.contains_key(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = (PeerId, &PeerName)> {
        self.hosts.iter().map(|(id, (name, _))| (*id, name))
    }

    /// Notes a member. Returns whether that is news.
    pub(super) fn meet(&mut self, id: PeerId, name: &PeerName, now: u64) -> bool {
        let known = self.hosts.get(&id);
        if known.map_or(self.hosts.len() >= MAX_PEERS, |(own, _)| own == name) {
            return false;
        }
        let since = known.map_or(now, |(_, since)| now.min(*since));
        self.hosts.insert(id, (name.clone(), since));
        true
    }

    /// Keeps those of a former list, and those for which `stays` is true.
    pub(super) fn keep_known(&mut self, stays: impl Fn(PeerId) -> bool) {
        self.hosts
            .retain(|id, (_, since)| *since == LISTED || stays(*id));
    }

    pub(super) fn forget(&mut self, is_forgotten: impl Fn(PeerId) -> bool) {
        self.hosts.retain(|id, _| !is_forgotten(*id));
    }

    /// Also forgets one that only has the name, because the admin may not know its identity.
    pub(super) fn remove(&mut self, removal: &Removal) {
        self.hosts
            .retain(|id, (name, _)| removal.id != Some(*id) && removal.name.as_ref() != Some(name));
    }

    pub(super) fn has_ended(&self, list: u64) -> bool {
        self.ends.contains_key(&list)
    }

    /// Learns when lists have ended.
    pub(super) fn note_ends(&mut self, ages: &Ages, now: u64) {
        for (list, age) in ages.iter().take(MAX_ENDS) {
            self.ends.entry(*list).or_insert(now.saturating_sub(*age));
        }
        while self.ends.len() > MAX_ENDS {
            let oldest = self.ends.iter().min_by_key(|(_, end)| **end);
            let oldest = oldest.map_or(0, |(list, _)| *list);
            self.ends.remove(&oldest);
        }
    }

    /// This node gets the invitation of this list. Keeps those that came while theirs was valid.
    pub(super) fn settle(&mut self, list: u64, now: u64) {
        if self.list == list {
            return;
        }
        if std::mem::take(&mut self.is_forked) && !self.is_empty() {
            self.note_ends(&[(self.list, 0)].into(), now);
        }
        // Without an end, 0.4.0 has signed the next list, and may have left nodes out on purpose.
        let end = self.ends.get(&self.list).copied();
        // If a time is still to come, the clock was set back since.
        self.hosts
            .retain(|_, (_, since)| end.is_some_and(|end| *since <= end || *since > now));
        self.list = list;
    }

    pub(super) fn ages(&self, now: u64) -> Ages {
        let ends = self.ends.iter();
        ends.map(|(list, end)| (*list, now.saturating_sub(*end)))
            .collect()
    }

    pub(super) fn to_proto(&self) -> proto::Newcomers {
        let hosts = self
            .hosts
            .iter()
            .map(|(id, (name, since))| proto::Newcomer {
                id: u64::from_be_bytes(id.0),
                name: name.to_string(),
                since: *since,
            });
        proto::Newcomers {
            list: self.list,
            is_forked: self.is_forked,
            hosts: hosts.collect(),
            ends: self.ends.clone(),
        }
    }

    pub(super) fn from_proto(body: proto::Newcomers) -> Self {
        let hosts = body.hosts.iter().filter_map(|host| {
            let id = PeerId(host.id.to_be_bytes());
            Some((id, (host.name.parse().ok()?, host.since)))
        });
        Self {
            list: body.list,
            is_forked: body.is_forked,
            hosts: hosts.collect(),
            ends: body.ends,
        }
    }
}
