//! Reports the policies of kinds that weft does not enforce.

use std::collections::BTreeSet;
use std::pin::pin;

use futures::StreamExt as _;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event};
use wire::Trouble;

use super::{Follower, MISSING};
use crate::kube::{ApiFailure, Watched};

/// A predecessor of ClusterNetworkPolicy.
#[derive(Debug, Clone, Copy)]
pub(super) struct IgnoredKind {
    kind: &'static str,
    plural: &'static str,
    /// The tier that replaces it.
    tier: &'static str,
}

pub(super) const ADMIN: IgnoredKind = IgnoredKind {
    kind: "AdminNetworkPolicy",
    plural: "adminnetworkpolicies",
    tier: "Admin",
};

pub(super) const BASELINE: IgnoredKind = IgnoredKind {
    kind: "BaselineAdminNetworkPolicy",
    plural: "baselineadminnetworkpolicies",
    tier: "Baseline",
};

/// Most policies that the condition names.
const NAMED: usize = 5;

impl IgnoredKind {
    fn message(self, names: &BTreeSet<String>) -> String {
        let Self { kind, tier, .. } = self;
        format!(
            "weft does not enforce {kind} {}: rewrite each as a ClusterNetworkPolicy with \
             `tier: {tier}`, and delete the original",
            control::first_few(names, NAMED)
        )
    }
}

impl Follower<'_> {
    /// Keeps the condition for one kind. There is none while the cluster lacks the kind, or the
    /// router may not read it.
    pub(super) async fn ignored(&self, ignored: IgnoredKind) {
        // Another program may enforce the cluster's policies.
        if !self.enforcement.is_on() {
            return;
        }
        let IgnoredKind { kind, plural, .. } = ignored;
        let of = GroupVersionKind::gvk("policy.networking.k8s.io", "v1alpha1", kind);
        let resource = ApiResource::from_gvk_with_plural(&of, plural);
        let conditions = self.conditions;
        loop {
            let api: Api<DynamicObject> = Api::all_with(self.client.clone(), &resource);
            let mut stream = pin!(self.watch(kind, api, watcher::Config::default()));
            let mut names = BTreeSet::new();
            while let Some(event) = stream.next().await {
                let event = match event {
                    Watched::Event(event) => event,
                    Watched::Failed(ApiFailure::NotFound { .. } | ApiFailure::Forbidden { .. }) => {
                        break;
                    }
                    Watched::Failed(failure) => {
                        tracing::debug!(kind, %failure, "watching policies failed");
                        continue;
                    }
                    Watched::Recovered => continue,
                };
                let is_listing = matches!(event, Event::Init | Event::InitApply(_));
                match event {
                    Event::Init => names.clear(),
                    Event::InitApply(object) | Event::Apply(object) => {
                        names.extend(object.metadata.name);
                    }
                    Event::Delete(object) => {
                        names.remove(&object.metadata.name.unwrap_or_default());
                    }
                    Event::InitDone => {}
                }
                match (is_listing, names.is_empty()) {
                    (true, _) => {}
                    (false, true) => conditions.clear_for(Trouble::PoliciesIgnored, kind),
                    (false, false) => {
                        conditions.raise_for(
                            Trouble::PoliciesIgnored,
                            kind,
                            ignored.message(&names),
                        );
                    }
                }
            }
            conditions.clear_for(Trouble::PoliciesIgnored, kind);
            tokio::time::sleep(MISSING).await;
        }
    }
}
