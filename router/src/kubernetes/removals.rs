//! Enforces the removals of `kubectl weft remove`.
//!
//! A removed node knows the password, and can make a new key. So while [`Removals`] exist, a router
//! admits only the members that they list, and identities that other Nodes have published since.
//! The node stores that set, and only an answer of the API server changes it.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::StreamExt as _;
use kube::runtime::watcher::Event;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use wire::PeerId;

use super::{PAUSES, WATCH_SECS};
use crate::driver::NodeHandle;
use crate::driver::names::STARTUP_TIMEOUT;
use crate::inventory::Nodes;
use crate::kube::removals::Removals;
use crate::kube::{Cluster, Watched, api};
use crate::settings::Settings;
use crate::shared::Shared;

/// What the enforcement shares with the watch of Nodes.
#[derive(Debug, Default)]
pub(super) struct RemovalWatch {
    /// The known Nodes, and whether these are all.
    nodes: Shared<(Arc<Nodes>, bool)>,
    nodes_changed: Notify,
    is_enforcing: AtomicBool,
    trouble: Shared<Option<String>>,
}

impl RemovalWatch {
    pub(super) fn set_nodes(&self, nodes: &Arc<Nodes>, is_complete: bool) {
        *self.nodes.lock() = (Arc::clone(nodes), is_complete);
        self.nodes_changed.notify_one();
    }

    /// Any Node may publish an identity.
    pub(super) fn needs_all_nodes(&self) -> bool {
        self.is_enforcing.load(Relaxed)
    }

    pub(super) fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    /// Never returns.
    pub(super) async fn follow(&self, cluster: &Cluster, node: &NodeHandle, me: &str, id: PeerId) {
        let mut events = pin!(cluster.watch_removals(WATCH_SECS, PAUSES));
        // The outer `None` of `known` and `applied` means "not yet".
        let (mut known, mut applied) = (None::<Option<Removals>>, None);
        let (mut listed, mut watch_error, mut write_error) = (None, None, None);
        loop {
            tokio::select! {
                Some(event) = events.next() => match event {
                    Watched::Event(Event::Init) => listed = None,
                    Watched::Event(Event::InitApply(secret)) => listed = Some(secret.into()),
                    Watched::Event(Event::InitDone) => known = Some(listed.take()),
                    Watched::Event(Event::Apply(secret)) => known = Some(Some(secret.into())),
                    Watched::Event(Event::Delete(_)) => known = Some(None),
                    Watched::Failed(failure) => watch_error = Some(failure.to_string()),
                    Watched::Recovered => watch_error = None,
                },
                () = self.nodes_changed.notified() => {}
                () = sleep(PAUSES[1]), if write_error.is_some() => {}
            }
            let (nodes, is_complete) = self.nodes.lock().clone();
            let published = nodes.get(me).map(|own| own.membership.as_deref());
            if let Some(removals) = known.as_ref().map(Option::as_ref) {
                self.is_enforcing.store(removals.is_some(), Relaxed);
                let is_due =
                    |all| is_complete || published.is_some() && is_new(all, &nodes, me, id);
                let admitted = removals.map(|removals| removals.admitted(&nodes));
                if removals.is_none_or(is_due) && applied.as_ref() != Some(&admitted) {
                    node.admit(admitted.clone()).await;
                    applied = Some(admitted);
                }
                let removals = removals.filter(|removals| !removals.removed.contains(me));
                let wanted = removals.map(|removals| removals.confirmation(id));
                write_error = match published.is_some_and(|own| own != wanted.as_deref()) {
                    true => cluster.set_membership(me, wanted.as_deref()).await.err(),
                    false => None,
                };
            }
            *self.trouble.lock() = watch_error
                .clone()
                .or_else(|| write_error.as_ref().map(ToString::to_string))
                .or_else(|| known.as_ref()?.as_ref()?.error.clone());
        }
    }
}

/// Whether this router has not confirmed these removals. Otherwise its stored set is better than
/// one from a part of the Nodes.
fn is_new(removals: &Removals, nodes: &Nodes, me: &str, id: PeerId) -> bool {
    nodes.get(me).and_then(|own| removals.published(own)) != Some(id)
}

/// The identities to admit from the start, if a node was removed while this router was down.
pub(crate) async fn missed_removal(
    cluster: &Cluster,
    settings: &Settings,
    id: PeerId,
) -> Option<BTreeSet<PeerId>> {
    let me = settings
        .is_pod_network()
        .then_some(settings.name.as_str())?;
    // The watches report a failure, and try again.
    let read = async {
        let removals = cluster.removals().await.ok()??;
        let own = cluster.node(me).await.ok()?;
        let own = Nodes::from_iter(own.as_ref().and_then(api::facts));
        is_new(&removals, &own, me, id).then(|| removals.admitted(&own))
    };
    timeout(STARTUP_TIMEOUT, read).await.ok()?
}
