//! Turns changes of the policies and the inventory into changes of the kernel's tables.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use policy::{Claimant, Closed, Cluster, Compiler, Direction, Pod, Update};

use super::Policies;
use super::lookups::Lookups;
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
    /// The pods with a rule by DNS name.
    pub(super) naming: BTreeSet<IpAddr>,
    /// The same, and those whose egress is audited. An audit shows the names that they need.
    pub(super) watched: BTreeSet<IpAddr>,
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
            naming: BTreeSet::new(),
            watched: BTreeSet::new(),
        }
    }

    /// The changes of the tables since the last call.
    pub(super) fn update(
        &mut self,
        policies: &Shared<Policies>,
        inventory: &Arc<Snapshot>,
        lookups: &Shared<Lookups>,
    ) -> Update {
        let is_first = self.revision.is_none();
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
        let domains = is_new.then(|| manifests.domains());
        drop(policies);

        if let Some((enforced, all)) = clusters {
            let has_names = |pod: &Pod| {
                enforced
                    .egress_rules(pod)
                    .any(|rule| rule.domains().next().is_some())
            };
            let audited = |direction| {
                addresses(&enforced, |pod| {
                    all.iter()
                        .any(|all| !enforced.applies_alike_in(direction, all, pod))
                })
            };
            let egress = audited(Direction::Egress);
            self.audited = &egress | &audited(Direction::Ingress);
            self.naming = addresses(&enforced, has_names);
            self.watched = &self.naming | &egress;
            self.compiler.set_policies(enforced);
        }
        if let Some(domains) = domains {
            let mut lookups = lookups.lock();
            lookups.set_domains(domains);
            if is_first {
                lookups.touch_all();
            }
        }
        self.update_hosts(lookups)
    }

    /// The same if only the lookups have changed.
    pub(super) fn update_hosts(&mut self, lookups: &Shared<Lookups>) -> Update {
        let changes = lookups.lock().take_changes();
        for (address, names) in changes {
            let is_named = !names.is_empty();
            let host = Claimant::Host(address, names);
            self.compiler.remove(&host);
            if is_named {
                self.compiler.add(&host);
            }
        }
        self.compiler.update()
    }

    /// The policies that are too large.
    pub(super) const fn closed(&self) -> &Closed {
        self.compiler.closed()
    }
}

fn addresses(cluster: &Cluster, selects: impl Fn(&Pod) -> bool) -> BTreeSet<IpAddr> {
    let selected = cluster.pods.iter().filter(|pod| selects(pod));
    selected
        .flat_map(|pod| pod.addresses.iter().copied())
        .collect()
}
