//! Decides whether a node's keys `node.NAME` and `admitted.NAME` are in the ConfigMap or in its
//! Registration, and moves them. See "The cluster's record" in docs/internals/ipam.md.
//!
//! A Registration counts only while the ConfigMap has no key of its node. Each move writes the new
//! place first, and the ConfigMap's version fences it.

use wire::PeerName;

use super::admission::{NO, RECALLED, YES, admitted_key, is_intact};
use super::cluster::{deleted_key, is_gone, node_key, registered, successor_key};
use super::reconciler::{Members, Reconciler, RouterActions};
use crate::inventory::Nodes;
use crate::kube::api::{ApiFailure, Record};

/// Whether the ConfigMap overrides the node's Registration.
fn mentions(record: &Record, name: &str) -> bool {
    let keys = [node_key, admitted_key, deleted_key].map(|key| key(name));
    keys.iter().any(|key| record.data.contains_key(key))
}

impl<F: RouterActions> Reconciler<'_, F> {
    /// The ConfigMap, with the keys of this node's Registration if that counts.
    pub(super) async fn own_record(&self, nodes: &Nodes) -> Result<Option<Record>, ApiFailure> {
        let (me, mut record) = (self.options.me.as_str(), self.cluster.record().await?);
        if let Some(record) = record.as_mut().filter(|record| !mentions(record, me))
            && let Some(own) = self.cluster.registration(me, false).await?
            && own.record == record.uid
            // The object may be that of an earlier Node, whose block was freed.
            && nodes.get(me).is_some_and(|node| node.uid == own.node)
        {
            let keys = [(node_key(me), own.node), (admitted_key(me), own.admitted)];
            record.data.extend(keys);
            record.has_registration = true;
        }
        Ok(record)
    }

    /// Writes this node's Registration, or else these changes of the ConfigMap. `admitted` is
    /// `None` if the Registration is correct. Returns whether the ConfigMap was written.
    pub(super) async fn write_own(
        &self,
        uid: &str,
        admitted: Option<&str>,
        changes: &[(String, Option<&str>)],
    ) -> Result<bool, ApiFailure> {
        let (me, cluster) = (self.options.me.as_str(), &self.cluster);
        if self.options.starts_range {
            // Without a record, write nothing: another node may create it before a change arrives.
            let action = "register in weft's ConfigMap".to_owned();
            let record = cluster.record().await?;
            let record = record.ok_or(ApiFailure::NotFound { action })?;
            if !mentions(&record, me)
                && match admitted {
                    Some(admitted) => cluster.register(me, [&record.uid, uid, admitted]).await?,
                    None => true,
                }
            {
                return Ok(false);
            }
        }
        cluster.change_record(None, changes).await.map(|()| true)
    }

    /// Moves this node's keys into its Registration.
    pub(super) async fn leave_config_map(
        &mut self,
        nodes: &Nodes,
        record: &Record,
    ) -> Result<(), ApiFailure> {
        let me = self.options.me.to_string();
        let Some(uid) = self.registered.clone().filter(|uid| {
            !record.has_registration
                && !record.data.contains_key(&successor_key(uid))
                && !is_gone(nodes, &me)
                && !self.actions.is_on_trial()
        }) else {
            return Ok(());
        };
        let Some(members) = self.actions.members().await.filter(|all| all.is_admitted) else {
            return Ok(());
        };
        // This node's keys have kept Registrations from admitting the nodes that it has removed.
        self.admission.revoked.clear();
        self.revoke(nodes, &members).await?;
        let is_admitted = is_intact(&record.data, &me, &uid);
        let admitted = if is_admitted { YES } else { NO };
        let cluster = &self.cluster;
        if cluster.register(&me, [&record.uid, &uid, admitted]).await? {
            let changes = [node_key, admitted_key, deleted_key].map(|key| (key(&me), None));
            let version = record.version.as_deref();
            cluster.change_record(version, &changes).await?;
        }
        Ok(())
    }

    /// Moves the Registrations of departed or removed nodes into the ConfigMap, where the routers
    /// agree on a successor. That ends their admission. Returns true after a change.
    pub(super) async fn recall(
        &self,
        record: &Record,
        names: &[PeerName],
        members: &Members,
    ) -> Result<bool, ApiFailure> {
        let mut found = Vec::new();
        let is_listed = |name: &PeerName| record.data.contains_key(&node_key(name.as_str()));
        for name in names.iter().filter(|name| !is_listed(name)) {
            let registration = self.cluster.registration(name.as_str(), true).await?;
            found.extend(registration.map(|registration| (name, registration)));
        }
        let (blocks, mut changes) = (self.actions.range().await.blocks, Vec::new());
        for (name, one) in &found {
            // Otherwise a node whose block was freed would look like one that has kept it.
            let has_addresses = blocks.contains_key(*name) || members.others.contains(name);
            if has_addresses && one.record == record.uid {
                changes.push((node_key(name.as_str()), Some(one.node.as_str())));
                changes.push((admitted_key(name.as_str()), Some(RECALLED)));
            }
        }
        let is_changed = !changes.is_empty();
        if is_changed {
            let version = record.version.as_deref();
            self.cluster.change_record(version, &changes).await?;
        }
        for (name, one) in found {
            self.cluster.unregister(name.as_str(), one).await?;
        }
        Ok(is_changed)
    }
}

/// The nodes whose own routers have registered in the ConfigMap. They may lack access to
/// Registrations.
pub(super) fn self_registered(record: &Record) -> impl Iterator<Item = &str> {
    let admitted = |name: &str| record.data.get(&admitted_key(name));
    let names = registered(&record.data).map(|(name, _)| name);
    names.filter(move |name| admitted(name).is_none_or(|value| value != RECALLED))
}
