//! The addresses where this node looks for others, across restarts.
//!
//! `--peer` sets addresses at each start. `weft connect` adds addresses and `weft forget` removes
//! them, including those of `--peer`. These changes are kept on disk. A removed address of `--peer`
//! stays removed as long as the settings contain it. After `weft leave`, the node stays out of the
//! network until `weft connect`.

use std::collections::BTreeSet;

use mesh::Target;

/// Most targets, as in the mesh.
pub(crate) const MOST: usize = 1024;

/// What the operator has changed since the first start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TargetChanges {
    /// Whether the node has left the network.
    pub left: bool,
    /// Added targets.
    pub connect: BTreeSet<Target>,
    /// Removed targets of the settings.
    pub forget: BTreeSet<Target>,
}

/// The targets of the settings and the operator.
#[derive(Debug, Clone, Default)]
pub struct Targets {
    settings: BTreeSet<Target>,
    changes: TargetChanges,
}

impl Targets {
    /// Combines the targets in the settings with the operator's changes.
    pub fn new(settings: BTreeSet<Target>, mut changes: TargetChanges) -> Self {
        // A target that is no longer in the settings may be added there again later.
        changes.forget.retain(|target| settings.contains(target));
        Self { settings, changes }
    }

    /// Whether the node has left the network.
    pub const fn has_left(&self) -> bool {
        self.changes.left
    }

    /// All targets to dial; none if the node has left the network.
    pub fn all(&self) -> BTreeSet<Target> {
        if self.changes.left {
            return BTreeSet::new();
        }
        let settings = self.settings.difference(&self.changes.forget);
        settings.chain(&self.changes.connect).cloned().collect()
    }

    /// Whether the operator added this target.
    pub fn is_added(&self, target: &Target) -> bool {
        self.changes.connect.contains(target)
    }

    /// Whether the settings have this target.
    pub fn is_in_settings(&self, target: &Target) -> bool {
        self.settings.contains(target)
    }

    /// The operator's changes.
    pub const fn changes(&self) -> &TargetChanges {
        &self.changes
    }

    /// With more targets, or with only these. A node that has left the network rejoins it.
    pub(crate) fn connected(&self, targets: &BTreeSet<Target>, replace: bool) -> Self {
        let mut next = self.clone();
        let changes = &mut next.changes;
        changes.left = false;
        if replace {
            changes.connect.clear();
            changes.forget = self.settings.clone();
        }
        changes.connect.extend(targets.iter().cloned());
        changes.forget.retain(|target| !targets.contains(target));
        next
    }

    /// Without these targets.
    pub(crate) fn forgotten(&self, targets: &BTreeSet<Target>) -> Self {
        let mut next = self.clone();
        let changes = &mut next.changes;
        changes.connect.retain(|target| !targets.contains(target));
        let named = targets.intersection(&self.settings);
        changes.forget.extend(named.cloned());
        next
    }

    /// Outside the network, without the targets that the operator added.
    pub(crate) fn left(&self) -> Self {
        let mut next = self.clone();
        next.changes.left = true;
        next.changes.connect.clear();
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(list: &[&str]) -> BTreeSet<Target> {
        list.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn targets(settings: &[&str]) -> Targets {
        Targets::new(set(settings), TargetChanges::default())
    }

    /// After a restart with these settings.
    fn restarted(targets: &Targets, settings: &[&str]) -> Targets {
        Targets::new(set(settings), targets.changes.clone())
    }

    #[test]
    fn changes_survive_a_restart() {
        let before = targets(&["a", "b"]).connected(&set(&["c", "a"]), false);
        let before = before.forgotten(&set(&["b", "z"]));
        let after = restarted(&before, &["a", "b"]);
        assert_eq!(after.all(), set(&["a", "c"]));
        let a = "a".parse().unwrap();
        assert!(
            after.is_added(&a),
            "it stays after it is removed from the settings"
        );
        assert_eq!(restarted(&after, &[]).all(), set(&["a", "c"]));
    }

    #[test]
    fn removed_peer_of_the_settings_can_be_added_again() {
        let removed = targets(&["a"]).forgotten(&set(&["a"]));
        assert_eq!(restarted(&removed, &["a"]).all(), set(&[]));
        let added = removed.connected(&set(&["a"]), false);
        assert_eq!(restarted(&added, &["a"]).all(), set(&["a"]));
        // After one start without the target, it counts as new.
        let without = restarted(&removed, &["b"]);
        assert_eq!(restarted(&without, &["a", "b"]).all(), set(&["a", "b"]));
    }

    #[test]
    fn removed_target_stays_removed_whatever_happens_to_others() {
        let changes: [fn(&Targets) -> Targets; 5] = [
            Targets::left,
            |targets| targets.connected(&set(&["c"]), false),
            |targets| targets.connected(&set(&["b"]), true),
            |targets| targets.forgotten(&set(&["b", "c"])),
            |targets| restarted(targets, &["a", "b"]),
        ];
        let removed = set(&["a"]);
        let mut states = vec![targets(&["a", "b"]).forgotten(&removed)];
        for _ in 0..4 {
            let successors = |state| changes.map(|change| change(state));
            states = states.iter().flat_map(successors).collect();
            for state in &states {
                assert!(state.all().is_disjoint(&removed), "{state:?}");
            }
        }
    }

    #[test]
    fn replace_removes_all_other_targets() {
        let before = targets(&["a", "b"]).connected(&set(&["c", "d"]), false);
        let after = before.connected(&set(&["b", "d"]), true);
        assert_eq!(restarted(&after, &["a", "b"]).all(), set(&["b", "d"]));
    }

    #[test]
    fn node_stays_out_until_it_connects_again() {
        let away = targets(&["a"]).connected(&set(&["c"]), false).left();
        let away = restarted(&away, &["a"]);
        assert!(away.has_left());
        assert_eq!(away.all(), set(&[]));
        let back = away.connected(&set(&["d"]), false);
        assert!(!back.has_left());
        assert_eq!(back.all(), set(&["a", "d"]));
    }
}
