//! Turns changes of the policies and the inventory into changes of the kernel's tables.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use policy::{Claimant, Closed, Cluster, Compiler, Update};

use super::Policies;
use crate::inventory::Snapshot;
use crate::shared::Shared;

/// A compiler with its last inputs.
#[derive(Debug)]
pub(super) struct Compiled {
    compiler: Compiler,
    inventory: Arc<Snapshot>,
    strangers: BTreeSet<IpAddr>,
    /// That of the manifests.
    revision: Option<u64>,
    /// The pods to which the audited policies would apply.
    pub(super) audited: BTreeSet<IpAddr>,
}

impl Compiled {
    /// Begins with empty tables, for the node of this inventory.
    pub(super) fn new(like: &Snapshot) -> Self {
        Self {
            compiler: Compiler::new(like.node().as_str()),
            inventory: Arc::new(Snapshot::new(like.node().clone(), like.ranges(), false)),
            strangers: BTreeSet::new(),
            revision: None,
            audited: BTreeSet::new(),
        }
    }

    /// The changes of the tables since the last call.
    pub(super) fn update(
        &mut self,
        policies: &Shared<Policies>,
        inventory: &Arc<Snapshot>,
    ) -> Update {
        let earlier = std::mem::replace(&mut self.inventory, Arc::clone(inventory));
        let is_local = inventory.update_claims(&earlier, &mut self.compiler);

        let policies = policies.lock();
        for address in self.strangers.difference(&policies.strangers) {
            self.compiler.remove(&Claimant::Stranger(*address));
        }
        for address in policies.strangers.difference(&self.strangers) {
            self.compiler.add(&Claimant::Stranger(*address));
        }
        self.strangers.clone_from(&policies.strangers);
        let is_new = self.revision.replace(policies.revision) != Some(policies.revision);
        let manifests = &policies.manifests;
        let cluster = |audited| policies.complete(inventory.local(), inventory, manifests, audited);
        let clusters = (is_local || is_new).then(|| {
            (
                cluster(false),
                manifests.has_audited().then(|| cluster(true)),
            )
        });
        drop(policies);

        if let Some((enforced, all)) = clusters {
            self.audited = all
                .map(|all| audited_pods(&enforced, &all))
                .unwrap_or_default();
            self.compiler.set_policies(enforced);
        }
        self.compiler.update()
    }

    /// The policies that are too large.
    pub(super) const fn closed(&self) -> &Closed {
        self.compiler.closed()
    }
}

fn audited_pods(enforced: &Cluster, all: &Cluster) -> BTreeSet<IpAddr> {
    let audited = enforced
        .pods
        .iter()
        .filter(|pod| !enforced.applies_alike(all, pod));
    audited
        .flat_map(|pod| pod.addresses.iter().copied())
        .collect()
}
