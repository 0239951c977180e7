//! Enforces network policies: collects what they depend on, and keeps the kernel's rules up to
//! date.
//!
//! A pod is isolated before it starts. So [`Enforcement::attach`] returns once the kernel has its
//! rules. All other changes are gathered for a moment.

mod answers;
mod denied;
mod saved;
mod strangers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use control::{ApiError, AttachmentRef, PodRef};
use hostnet::nft::{Nft, NftError};
use node::Record;
use policy::{Closed, Cluster};
use tokio::sync::watch;
use tokio::time::timeout;
use wire::{Mac, PeerId, PeerName, Trouble};

use crate::io::rules_keeper::withdraw_policies;
use crate::policies::keeper::PolicyKeeper;
use crate::policies::rules::{Enforced, PolicyRules};
use crate::policies::{OwnPod, Policies};
use crate::rules::PodInterface;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::status::conditions::Conditions;
use denied::DeniedLog;
pub use denied::follow as follow_denied;
pub use saved::SavedPolicies;

/// How long a pod waits for its labels, or for the policies after a start.
const PATIENCE: Duration = Duration::from_secs(5);
/// After this time, new pods start without waiting for policies.
const STARTING: Duration = Duration::from_secs(30);

/// The policies and their enforcement. Clones share them.
#[derive(Debug, Clone)]
pub struct Enforcement {
    policies: Shared<Policies>,
    /// `None` if policies are not enforced, or the kernel lacks nftables.
    keeper: Option<Shared<PolicyKeeper>>,
    /// Grows with each change of the policies.
    changes: Arc<watch::Sender<u64>>,
    progress: Arc<watch::Sender<Progress>>,
    started: Instant,
    /// What other nodes have announced since `policies` were last read or changed.
    announced: Shared<BTreeMap<PeerId, (PeerName, Vec<Record>)>>,
    denied: Shared<DeniedLog>,
    /// Addresses of the range that belong to no pod, with their MAC addresses.
    strangers: Shared<BTreeMap<IpAddr, Mac>>,
    /// The last change that the kernel enforces.
    enforced: Shared<Option<u64>>,
    /// The policies that are too large.
    closed: Shared<Closed>,
    conditions: Conditions,
}

/// The pods to which the audited policies would apply.
fn audited_pods(enforced: &Cluster, all: &Cluster, own: &[PodInterface]) -> BTreeSet<IpAddr> {
    let own: BTreeSet<_> = own.iter().flat_map(|pod| &pod.addresses).collect();
    let pods = enforced.pods.iter();
    let pods = pods.filter(|pod| pod.addresses.iter().any(|address| own.contains(address)));
    let audited = pods.filter(|pod| !enforced.applies_alike(all, pod));
    audited
        .flat_map(|pod| pod.addresses.iter().copied())
        .collect()
}

/// How much is known after a start. Until it is enough, the kernel keeps the rules of the last run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// The policies are being read.
    Reading,
    /// The policies are known, but not yet the pods of all other nodes.
    Meeting,
    /// The policies are enforced.
    Enforcing,
}

impl Enforcement {
    /// Knows only the pods that exist already. Changes nothing yet.
    pub fn new(
        settings: &Settings,
        pods: impl Iterator<Item = (AttachmentRef, OwnPod)>,
        conditions: Conditions,
    ) -> Self {
        let mut policies =
            Policies::new(settings.name.clone(), settings.ranges, settings.kubernetes);
        pods.for_each(|(attachment, pod)| policies.add_pod(attachment, pod));
        let rules = PolicyRules {
            bridge: settings.bridge.clone(),
            marks: settings.policy_marks,
        };
        let keeper = match settings.network_policy {
            true => PolicyKeeper::open(rules).map(Some),
            // There may be rules of an earlier run.
            false => Nft::open()
                .and_then(|mut nft| withdraw_policies(&mut nft, &settings.bridge))
                .map(|()| None),
        };
        let keeper = match keeper {
            Ok(keeper) => keeper.map(Shared::new),
            Err(error) => {
                conditions.raise(Trouble::PoliciesNotEnforced, error.to_string());
                None
            }
        };
        Self {
            policies: Shared::new(policies),
            keeper,
            changes: Arc::new(watch::Sender::new(0)),
            progress: Arc::new(watch::Sender::new(Progress::Reading)),
            started: Instant::now(),
            announced: Shared::default(),
            denied: Shared::default(),
            strangers: Shared::default(),
            enforced: Shared::default(),
            closed: Shared::default(),
            conditions,
        }
    }

    /// Whether policies are enforced on this node.
    pub const fn is_on(&self) -> bool {
        self.keeper.is_some()
    }

    /// Number of policies that are enforced; `None` if that is off.
    pub fn policies(&self) -> Option<u64> {
        let count = self.read(|policies| policies.manifests().policies());
        self.is_on().then_some(count as u64)
    }

    /// Changes what this node knows. `change` returns whether it changed anything.
    pub fn update(&self, change: impl FnOnce(&mut Policies) -> bool) {
        if change(&mut self.lock()) {
            self.changes.send_modify(|number| *number += 1);
        }
    }

    /// Reads what this node knows.
    pub fn read<T>(&self, read: impl FnOnce(&Policies) -> T) -> T {
        read(&self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Policies> {
        let mut policies = self.policies.lock();
        let announced = std::mem::take(&mut *self.announced.lock());
        for (id, (name, records)) in announced {
            policies.set_peer(id, name, &records);
        }
        policies
    }

    /// Changes whenever this node knows something new.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Another node has announced its pods. Returns at once: the caller drives the links, too.
    pub fn announced(&self, id: PeerId, name: PeerName, records: Vec<Record>) {
        self.announced.lock().insert(id, (name, records));
        self.changes.send_modify(|number| *number += 1);
    }

    /// How much is known.
    pub fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// From now on, this much is known.
    pub fn advance(&self, to: Progress) {
        self.progress.send_if_modified(|progress| {
            let is_new = *progress < to;
            *progress = to.max(*progress);
            is_new
        });
    }

    /// Isolates a pod before it gets its interface.
    ///
    /// # Errors
    /// There are policies, but the kernel does not enforce them.
    pub async fn attach(
        &self,
        attachment: AttachmentRef,
        pod: OwnPod,
        limit: Duration,
    ) -> Result<(), ApiError> {
        let name = pod.pod.clone();
        self.update(|policies| {
            policies.add_pod(attachment, pod);
            true
        });
        if !self.is_on() {
            return Ok(());
        }
        // Without an answer, the pod is isolated until its labels are known.
        if self.progress() == Progress::Enforcing || self.started.elapsed() < STARTING {
            let _ = timeout(limit.min(PATIENCE), self.wait_for(&name)).await;
        }
        self.enforce().await.map_err(|error| {
            ApiError::not_ready(
                format!("the network policies for the pod cannot be enforced: {error}"),
                "see weft status, or set --network-policy off",
            )
        })
    }

    async fn wait_for(&self, pod: &PodRef) {
        let (mut changes, mut progress) = (self.changes(), self.progress.subscribe());
        let is_enforcing = |progress: &Progress| *progress == Progress::Enforcing;
        drop(progress.wait_for(is_enforcing).await);
        while !self.read(|policies| policies.is_known(pod)) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Removes a pod. Its address must not be given to another one before this returns.
    pub async fn detach(&self, attachment: &AttachmentRef) {
        self.update(|policies| policies.remove_pod(attachment));
        // The condition says why it failed.
        let _ = self.enforce().await;
    }

    /// Brings the kernel's rules up to date.
    ///
    /// # Errors
    /// There are policies, but the kernel does not enforce them.
    pub async fn enforce(&self) -> Result<(), String> {
        let Some(keeper) = &self.keeper else {
            return Ok(());
        };
        if self.progress() < Progress::Enforcing {
            return Ok(());
        }
        let own = self.clone();
        let enforced = keeper.blocking(move |keeper| own.enforce_with(keeper));
        self.report(enforced.await)
    }

    /// Enforces the saved policies, unless the kernel still has the rules of the last run.
    pub async fn enforce_saved(&self) {
        let Some(keeper) = &self.keeper else {
            return;
        };
        let own = self.clone();
        let enforced = keeper.blocking(move |keeper| {
            if keeper.has_rules()? {
                return Ok(());
            }
            own.enforce_with(keeper)?;
            // If the policies are unchanged, only the kernel's rules are missing.
            keeper.restore().map(drop)
        });
        // The condition says why it failed.
        let _ = self.report(enforced.await);
    }

    /// The policies are read with the keeper locked, so that an older state cannot replace a newer
    /// one.
    fn enforce_with(&self, keeper: &mut PolicyKeeper) -> Result<(), NftError> {
        let change = *self.changes.borrow();
        if *self.enforced.lock() == Some(change) {
            return Ok(());
        }
        let (node, mut cluster, with_audited, pods) = self.read(|policies| {
            let has_audited = policies.manifests().has_audited();
            let with_audited = has_audited.then(|| policies.cluster_with_audited());
            let node = policies.node().to_string();
            (
                node,
                policies.cluster(),
                with_audited,
                policies.interfaces(),
            )
        });
        let audited =
            with_audited.map_or_else(BTreeSet::new, |all| audited_pods(&cluster, &all, &pods));
        let mut closed = self.closed.lock().clone();
        let verdicts = cluster.compile_or_close(&node, &mut closed);
        let names = closed.names();
        match names.first() {
            None => self.conditions.clear(Trouble::PolicyTooLarge),
            Some(first) => {
                let others = match names.len() {
                    1 => String::new(),
                    count => format!(" and {} others", count - 1),
                };
                let message = format!(
                    "{first}{others}: too many address blocks or ports to be enforced in time. Until \
                     there are fewer, the rules allow nothing to the pods that the policy selects. Join \
                     neighbouring blocks, or leave out what other rules allow"
                );
                self.conditions.raise(Trouble::PolicyTooLarge, message);
            }
        }
        *self.closed.lock() = closed;
        keeper.enforce(Enforced {
            verdicts,
            audited,
            pods,
        })?;
        *self.enforced.lock() = Some(change);
        Ok(())
    }

    /// Restores the kernel's rules if another program has changed them.
    pub async fn restore(&self) {
        if self
            .conditions
            .message(Trouble::PoliciesNotEnforced)
            .is_some()
        {
            // The condition says why it failed.
            let _ = self.enforce().await;
        } else if let Some(keeper) = &self.keeper {
            let restored = keeper.blocking(PolicyKeeper::restore).await;
            let restored = restored.map(|restored| {
                if let Ok(true) = restored {
                    tracing::warn!(
                        "rules of network policies restored after a change by another program"
                    );
                }
                restored.map(drop)
            });
            // The condition says why it failed.
            let _ = self.report(restored);
        }
    }

    fn report<E: std::error::Error + Send + Sync + 'static>(
        &self,
        result: Result<Result<(), E>, tokio::task::JoinError>,
    ) -> Result<(), String> {
        let failed = match result {
            Ok(Ok(())) => {
                self.conditions.clear(Trouble::PoliciesNotEnforced);
                return Ok(());
            }
            Ok(Err(error)) => format!("{:#}", anyhow::Error::from(error)),
            Err(error) => error.to_string(),
        };
        *self.enforced.lock() = None;
        let message = format!("the kernel does not take the rules of network policies: {failed}");
        self.conditions.raise(Trouble::PoliciesNotEnforced, message);
        Err(failed)
    }

    /// What this node announces to all others.
    pub fn announcements(&self) -> BTreeSet<Vec<u8>> {
        self.read(Policies::announcements)
    }
}
