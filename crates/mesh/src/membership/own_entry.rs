//! A node's own entry: what the next version contains, and when it is published.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::membership::Groups;
use wire::{PeerId, Trouble};

use super::config::{Config, Timing};
use super::core::{Core, Timer};
use super::entry::{Entry, MAX_NEIGHBOURS};
use super::pace::Pace;
use crate::links::Reach;

/// Own entries of earlier starts that may arrive after a restart. More than that come from another
/// node with this identity.
const OLD_ENTRIES: u32 = 3;

/// How often connections with one peer must be replaced by those of another node with this
/// identity, and the longest time between two of them. A slow node's own connections can look like
/// that, if they come from several addresses or if the peer runs 0.3.
const PUSHED_OUT: u32 = 3;
const PUSHED_OUT_AGAIN: Duration = Duration::from_secs(60);

/// Writes the versions of this node's entry. The roster has the published one.
#[derive(Debug)]
pub(crate) struct OwnEntry {
    draft: Entry,
    pace: Pace,
    /// The version that was announced last.
    announced: u64,
    /// Number of newer entries received that carry this node's identity.
    refuted: u32,
    /// How often another node took this one's place in a connection with each peer, and when it
    /// last did.
    pushed_out: BTreeMap<PeerId, (u32, Duration)>,
    /// The run ID in the last entry or Hello of another start with this identity, and where that
    /// node is.
    other: Option<(u64, String)>,
}

impl OwnEntry {
    pub(crate) fn new(config: &Config, now: Duration) -> Self {
        let me = &config.me;
        let draft = Entry {
            id: me.id,
            version: config.first_version,
            run: me.run,
            left: false,
            permanent: false,
            name: me.name.clone(),
            public_key: me.public_key,
            addresses: Vec::new(),
            interfaces: Vec::new(),
            vxlan_port: me.vxlan_port,
            sleeve_port: me.sleeve_port,
            kernel_port: config.kernel_port,
            sleeve_seen: None,
            mtu: me.mtu,
            software: me.version.clone(),
            neighbours: Vec::new(),
            reach: Reach::default(),
            groups: Groups::All,
            blocks: None,
            roaming: config.roaming,
            access: config.members.access(),
        };
        Self {
            draft,
            pace: Pace::new(now),
            announced: 0,
            refuted: 0,
            pushed_out: BTreeMap::new(),
            other: None,
        }
    }

    /// Starts again after the node left the network with this version.
    pub(crate) const fn reset(&mut self, version: u64, now: Duration) {
        self.pace = Pace::new(now);
        self.announced = version;
    }

    /// The contents of the next version.
    pub(crate) const fn draft(&self) -> &Entry {
        &self.draft
    }

    /// Changes the contents of the next version.
    pub(crate) const fn draft_mut(&mut self) -> &mut Entry {
        &mut self.draft
    }

    /// Returns the next version, unless the published one has the same contents. `interval` is the
    /// average time between two versions.
    fn next_version(
        &mut self,
        published: &Entry,
        interval: Duration,
        now: Duration,
    ) -> Option<Entry> {
        let mut entry = self.draft.clone();
        (entry.version, entry.left) = (published.version, published.left);
        entry.permanent = published.permanent;
        if entry == *published {
            return None;
        }
        entry.version = entry.version.saturating_add(1);
        self.pace.written(interval, now);
        Some(entry)
    }

    /// Another running node has this node's identity.
    pub(crate) fn raise_copy(&self, core: &mut Core, now: Duration) {
        let id = core.me();
        let other = self.other().map_or("another node", |(_, place)| place);
        let text = format!(
            "{other} has this node's identity {id} too, so both push each other out of the \
             network: one is a copy of the other. On the copy, stop weft, delete its state \
             directory and start weft"
        );
        core.raise(Trouble::DuplicateIdentity, id.to_string(), text, now);
    }

    /// Schedules publishing a new version.
    pub(crate) fn changed(&self, core: &mut Core, now: Duration) {
        let publish = core.config.timing.publish;
        let at = self
            .pace
            .in_turn(core.scaled(publish), core.shared(publish));
        self.publish_at(core, at, now);
    }

    /// Like [`Self::changed`], but soon: the change affects where gossip or frames go.
    pub(crate) fn changed_much(&self, core: &mut Core, now: Duration) {
        let least = core.scaled(core.config.timing.publish);
        self.publish_at(core, self.pace.soon(least), now);
    }

    /// Publishes soon if a new neighbour is reachable through this node only. Other nodes cannot
    /// reach the neighbour before this node's entry lists it.
    pub(crate) fn publish_sole_link(&self, core: &mut Core, id: PeerId, now: Duration) {
        let Some(peer) = core.roster.get(id) else {
            return;
        };
        if !core.neighbours.contains(id) || core.roster.own().lists(id) {
            return;
        }
        let me = core.me();
        let mut others = peer.entry.neighbours.iter().filter(|other| **other != me);
        if !others.any(|other| core.is_reachable(*other)) {
            self.changed_much(core, now);
        }
    }

    fn publish_at(&self, core: &mut Core, at: Duration, now: Duration) {
        let soon = now + core.scaled(core.config.timing.flush);
        core.timers.bring_forward(Timer::Publish, at.max(soon));
    }

    /// Writes a new version if the contents changed. Returns whether to announce it.
    #[must_use]
    pub(crate) fn publish(&mut self, core: &mut Core, now: Duration) -> bool {
        let interval = core.shared(core.config.timing.publish);
        let neighbours = core.neighbours.introduced();
        let draft = self.draft_mut();
        draft.addresses = core.observed.list();
        draft.interfaces = core.observed.interfaces(core.config.me.control_port);
        draft.neighbours = neighbours.take(MAX_NEIGHBOURS).collect();
        let published = core.roster.own();
        if let Some(entry) = self.next_version(published, interval, now) {
            core.set_own(entry);
            core.counters.published += 1;
        }
        // Changed and changed back: the announced version is still right.
        let version = core.roster.own().version;
        std::mem::replace(&mut self.announced, version) != version
    }

    /// Notes another start with this identity: an earlier one of this node, or that of a copy.
    pub(crate) fn note_other(&mut self, run: u64, place: String) {
        self.other = Some((run, place));
    }

    /// That start's run ID, and where the node is.
    pub(crate) const fn other(&self) -> Option<&(u64, String)> {
        self.other.as_ref()
    }

    /// Counts a connection that was replaced although this node has no newer one. Returns whether
    /// another node must have this identity.
    pub(crate) fn pushed_out(&mut self, by: PeerId, now: Duration) -> bool {
        let recent = |(_, last): &(u32, Duration)| *last + PUSHED_OUT_AGAIN > now;
        self.pushed_out.retain(|_, times| recent(times));
        let (count, last) = self.pushed_out.entry(by).or_default();
        (*count, *last) = (count.saturating_add(1), now);
        *count >= PUSHED_OUT
    }

    /// Counts a newer entry that carries this node's identity. The first ones are usually from
    /// before a restart. Later ones come from another node with the same identity: returns how long
    /// to wait before replacing its entry.
    pub(crate) fn refute(&mut self, timing: &Timing) -> Option<Duration> {
        self.refuted = self.refuted.saturating_add(1);
        // The two nodes would replace each other's entries forever. Slow down, but stay below the
        // time after which the conditions about it end.
        let wait = timing.publish * 2u32.saturating_pow(self.refuted.min(4));
        (self.refuted > OLD_ENTRIES).then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::entry::tests::{node, signer};

    fn own() -> OwnEntry {
        OwnEntry::new(&Config::new(node(5, 1), signer(5), 1), Duration::ZERO)
    }

    #[test]
    fn only_changes_make_a_new_version() {
        let mut own = own();
        let mut published = own.draft().clone();
        // Set elsewhere, and kept.
        (published.version, published.left) = (70, true);
        let next =
            |own: &mut OwnEntry| own.next_version(&published, Duration::ZERO, Duration::ZERO);
        assert_eq!(next(&mut own), None);
        own.draft_mut().blocks = Some(vec![1]);
        let entry = next(&mut own).unwrap();
        assert_eq!((entry.version, entry.left), (71, true));
        assert_eq!(entry.blocks, Some(vec![1]));
    }
}
