//! Takes over the addresses of nodes that are deleted or out of service. Each has exactly one
//! successor, which the cluster's record names.

use std::collections::BTreeSet;

use wire::PeerName;

use super::admission::admitted_key;
use super::cluster::{Task, deleted_key, node_key, registered, successor_key, taken_over, task};
use super::reconciler::{Members, Reconciler, RouterActions};
use crate::inventory::Nodes;
use crate::kube::api::{ApiFailure, Record, facts};
use crate::shared::clock::since_1970;

/// Most nodes in one turn. Each costs up to three requests.
const BATCH: usize = 256;

impl<F: RouterActions> Reconciler<'_, F> {
    pub(super) async fn take_over_gone(
        &mut self,
        nodes: &Nodes,
        members: &Members,
    ) -> Result<(), ApiFailure> {
        let (now, me) = (self.started.elapsed(), self.options.me.clone());
        let mut due =
            self.departures
                .due(me.as_str(), nodes, &members.others, self.rank(nodes), now);
        self.remove_finished(&members.others).await?;
        // A router runs until its pod is deleted, usually for most of a minute.
        let names = due.iter().map(PeerName::to_string).collect();
        let stopped = self.actions.unreached(names).await;
        due.retain(|name| {
            let is_stopped = stopped.contains(name.as_str());
            if !is_stopped {
                self.report_refusal(name, "its router is still connected");
            }
            is_stopped
        });
        if due.is_empty() {
            return Ok(());
        }
        // The watch may be behind.
        let mut record = self.cluster.record().await?.unwrap_or_default();
        due.truncate(BATCH);
        match self.recall(&record, &due, members).await {
            Ok(true) => record = self.cluster.record().await?.unwrap_or_default(),
            Ok(false) => {}
            // Another node changed the record first.
            Err(ApiFailure::Conflict) => return Ok(()),
            Err(error) => return Err(error),
        }
        let (mut claims, mut ours) = (Vec::new(), Vec::new());
        for name in due {
            match task(&record.data, name.as_str(), me.as_str(), nodes) {
                Task::NotOurs => self.departures.defer(name, now + self.options.look),
                Task::Theirs(_) => self.departures.defer(name, now + self.options.grace),
                Task::Claim { uid } => {
                    claims.push((successor_key(&uid), Some(me.as_str())));
                    ours.push((name, uid));
                }
                Task::Ours { uid } => ours.push((name, uid)),
            }
        }
        if !claims.is_empty() {
            match self
                .cluster
                .change_record(record.version.as_deref(), &claims)
                .await
            {
                // Another node changed the record first.
                Err(ApiFailure::Conflict) => return Ok(()),
                changed => changed?,
            }
        }
        self.take_over(ours).await
    }

    async fn take_over(&mut self, ours: Vec<(PeerName, String)>) -> Result<(), ApiFailure> {
        let mut gone = Vec::new();
        for (name, uid) in ours {
            // Checks again that the Node is gone. A node that has returned keeps its addresses.
            let node = self.cluster.node(name.as_str()).await?;
            if node.is_none_or(|node| facts(&node).is_some_and(|(_, node)| node.is_out_of_service))
            {
                gone.push((name, uid));
            }
        }
        if gone.is_empty() {
            return Ok(());
        }
        let refused = self
            .actions
            .remove(gone.iter().map(|(name, _)| name.clone()).collect())
            .await;
        for (name, uid) in gone {
            match refused.get(&name) {
                Some(reason) => self.report_refusal(&name, reason),
                None => {
                    tracing::info!(node = %name, uid, "taking over addresses of a departed node");
                    self.taken_over.insert((name, uid));
                }
            }
        }
        Ok(())
    }

    fn report_refusal(&mut self, name: &PeerName, reason: &str) {
        if self.departures.is_new_failure(name, reason) {
            tracing::warn!(node = %name, reason, "cannot take over addresses of a departed node yet");
        }
    }

    /// Finds entries of the record that nobody else would remove.
    pub(super) async fn resume_takeovers(
        &mut self,
        nodes: &Nodes,
        record: &Record,
    ) -> Result<(), ApiFailure> {
        let me = self.options.me.as_str();
        let is_own =
            |(key, value): (&String, &String)| key.starts_with(&successor_key("")) && value == me;
        self.is_successor = record.data.iter().any(is_own);
        if !self.list.is_complete {
            return Ok(());
        }
        // An earlier run of this router may have stopped before it removed their entries.
        self.taken_over.extend(taken_over(&record.data, me, nodes));

        // These were removed by hand, or deleted before they had addresses.
        let members = self
            .actions
            .members()
            .await
            .filter(|members| members.is_admitted && self.rank(nodes) == 0);
        let Some(members) = members else {
            return Ok(());
        };
        let others = BTreeSet::from_iter(members.others.iter().map(PeerName::as_str));
        let unlisted = self.cluster.registered(None).await?;
        let all = registered(&record.data).map(|(name, uid)| (name, Some(uid)));
        let all = all.chain(unlisted.iter().map(|name| (name.as_str(), None)));
        let left = all.filter(|(name, _)| !nodes.contains_key(*name) && !others.contains(name));
        let left = left.filter_map(|(name, uid)| Some((name.parse::<PeerName>().ok()?, uid)));
        let mut recalled = Vec::new();
        for (name, uid) in Vec::from_iter(left.take(BATCH)) {
            if self.cluster.node(name.as_str()).await?.is_none() {
                match uid {
                    Some(uid) => self.taken_over.extend([(name, uid.clone())]),
                    None => recalled.push(name),
                }
            }
        }
        self.recall(record, &recalled, &members).await.map(drop)
    }

    /// Removes nodes from the record that have no addresses left.
    async fn remove_finished(&mut self, members: &[PeerName]) -> Result<(), ApiFailure> {
        let over = self
            .taken_over
            .iter()
            .filter(|(name, _)| !members.contains(name));
        let over: Vec<_> = over.cloned().collect();
        if over.is_empty() {
            return Ok(());
        }
        if let Some(record) = self.cluster.record().await? {
            let (now, mut changes) = (since_1970().as_secs().to_string(), Vec::new());
            for (name, uid) in &over {
                let name = name.as_str();
                changes.push((successor_key(uid), None));
                if record.data.get(&node_key(name)) == Some(uid) {
                    changes.extend([
                        (node_key(name), None),
                        (admitted_key(name), None),
                        (deleted_key(name), Some(now.as_str())),
                    ]);
                }
            }
            match self
                .cluster
                .change_record(record.version.as_deref(), &changes)
                .await
            {
                Err(ApiFailure::Conflict) => return Ok(()),
                changed => changed?,
            }
        }
        for entry @ (node, _) in &over {
            tracing::info!(%node, "took over addresses of a departed node");
            self.taken_over.remove(entry);
        }
        Ok(())
    }
}
