//! Lets a restarted node use its part of the pool although no admitted peer answers.
//!
//! That is safe if no node has removed it meanwhile (R7 in docs/internals/ipam.md). So an admitted
//! node writes `yes` into the cluster's record, and every removal ends that:
//!
//! | removal | trace in the record |
//! | --- | --- |
//! | the Node is deleted or out of service | a successor is named first, and the registration ends with it |
//! | `weft rmpeer` | each node that learns of it writes `no`, or recalls the Registration |
//! | `weft rmpeer --reset-pool` | the range has another ID |
//!
//! Restoring an older etcd undoes a `no`. If the removed node then returns without peers, nobody
//! tells it of its removal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipam::RangeId;
use wire::PeerName;

use super::cluster::{is_gone, node_key, successor_key};
use super::reconciler::{Members, Reconciler, RouterActions};
use super::registration::self_registered;
use crate::inventory::Nodes;
use crate::kube::api::{ApiFailure, Record};

/// Time for peers to answer first. They also notice a state directory that is out of date.
const PEERS_FIRST: Duration = Duration::from_secs(5);
pub(super) const YES: &str = "yes";
pub(super) const NO: &str = "no";
/// Like [`NO`], for a node whose Registration another node has moved into the ConfigMap.
pub(super) const RECALLED: &str = "recalled";

/// The key of a node's entry.
pub(super) fn admitted_key(name: &str) -> String {
    format!("admitted.{name}")
}

/// The reconciler's state of these entries.
#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    /// Whether the record has `yes` for this node.
    pub(super) is_recorded: bool,
    /// Whether the record has had `yes` for this admission. It must not get it again: the node may
    /// have been removed without hearing of it.
    pub(super) was_recorded: bool,
    /// Whether the record was asked, or a peer has answered.
    pub(super) is_decided: bool,
    /// Whether `weft rmpeer` has run here. This router may not know the Node.
    pub(super) has_removed: bool,
    /// Removed nodes for which the record has no `yes`.
    pub(super) revoked: BTreeSet<PeerName>,
}

impl<F: RouterActions> Reconciler<'_, F> {
    /// Writes the entries, or has this node admitted by its own.
    pub(super) async fn settle_admission(
        &mut self,
        nodes: &Nodes,
        members: &Members,
    ) -> Result<(), ApiFailure> {
        let me = self.options.me.as_str();
        let is_served = self.options.starts_range && !is_gone(nodes, me);
        let Some(uid) = self.registered.as_ref().filter(|_| is_served) else {
            return Ok(());
        };
        if members.is_admitted {
            self.admission.is_decided = true;
            self.admission.was_recorded |= self.admission.is_recorded;
            // The replaced router may return.
            if !self.admission.was_recorded && !self.actions.is_on_trial() {
                let changes = [(admitted_key(me), Some(YES)), (successor_key(uid), None)];
                if self.write_own(uid, Some(YES), &changes).await? && self.range.is_small {
                    // The keys may move now.
                    self.range.settled = None;
                }
                (self.admission.is_recorded, self.admission.was_recorded) = (true, true);
            }
            return self.revoke(nodes, members).await;
        }
        if std::mem::take(&mut self.admission.was_recorded) {
            // The node has heard of its removal.
            self.admission.is_recorded = false;
        }
        if !self.admission.is_decided && self.started.elapsed() >= PEERS_FIRST {
            let record = self.own_record(nodes).await?.unwrap_or_default();
            let range = self.actions.range().await.range;
            if range.is_some_and(|range| admits(&record, me, uid, range)) {
                tracing::info!("admitted by the cluster's record");
                self.actions.confirm_membership().await;
            }
            self.admission.is_decided = true;
        }
        Ok(())
    }

    /// Ends the admission of nodes that were removed by hand.
    pub(super) async fn revoke(
        &mut self,
        nodes: &Nodes,
        members: &Members,
    ) -> Result<(), ApiFailure> {
        let removed = members
            .removed
            .iter()
            .filter(|name| self.admission.has_removed || nodes.contains_key(name.as_str()));
        let removed: BTreeSet<_> = removed.cloned().collect();
        if !removed.is_subset(&self.admission.revoked) {
            let record = self.cluster.record().await?.unwrap_or_default();
            let new = Vec::from_iter(&removed - &self.admission.revoked);
            self.recall(&record, &new, members).await?;
            let keys = removed.iter().map(|name| admitted_key(name.as_str()));
            let keys = keys.filter(|key| record.data.get(key).is_some_and(|value| value == YES));
            let changes: Vec<_> = keys.map(|key| (key, Some(NO))).collect();
            if !changes.is_empty() {
                self.cluster.change_record(None, &changes).await?;
            }
        }
        (self.admission.revoked, self.admission.has_removed) = (removed, false);
        Ok(())
    }
}

/// Whether the record shows no removal of the Node with this name and UID.
pub(super) fn is_intact(record: &BTreeMap<String, String>, name: &str, uid: &str) -> bool {
    let has = |key: String, wanted| record.get(&key).is_some_and(|value| value == wanted);
    has(admitted_key(name), YES)
        && has(node_key(name), uid)
        && !record.contains_key(&successor_key(uid))
}

fn admits(record: &Record, me: &str, uid: &str, range: RangeId) -> bool {
    let has_others = self_registered(record).any(|name| name != me);
    is_intact(&record.data, me, uid)
        && record.data.get("id") == Some(&range.to_string())
        // A router without access to Registrations records `weft rmpeer` only in the ConfigMap.
        && !(record.has_registration && has_others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i1_each_trace_of_a_removal_prevents_the_admission() {
        let (range, other) = (RangeId::new(1, 1), RangeId::new(2, 1).to_string());
        let id = range.to_string();
        let intact = [
            ("id", &id[..]),
            ("node.a", "1"),
            ("admitted.a", YES),
            ("node.b", "2"),
            ("admitted.b", NO),
        ];
        let intact = BTreeMap::from(intact.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let admits = |data: &BTreeMap<_, _>, has_registration| {
            let record = Record {
                data: data.clone(),
                has_registration,
                ..Record::default()
            };
            admits(&record, "a", "1", range)
        };
        assert!(admits(&intact, false));
        assert!(!admits(&intact, true), "b may lack access to Registrations");
        let mut recalled = intact.clone();
        recalled.insert(admitted_key("b"), RECALLED.to_owned());
        assert!(admits(&recalled, true));
        for (key, value) in [
            ("admitted.a", Some(NO)),
            ("admitted.a", Some(RECALLED)),
            ("admitted.a", None),
            ("node.a", Some("0")),
            ("node.a", None),
            ("heir.1", Some("b")),
            ("id", Some(&other[..])),
        ] {
            let mut record = intact.clone();
            record.remove(key);
            record.extend(value.map(|value| (key.to_owned(), value.to_owned())));
            assert!(!admits(&record, false), "{key}: {value:?}");
        }
    }
}
