//! Enforces network policies: collects what they depend on, and keeps the kernel's rules up to
//! date.
//!
//! A pod is isolated before it starts. So [`Enforcement::isolate`] returns once the kernel has its
//! rules. All other changes are gathered for a moment.

mod answers;
mod denied;
mod learner;
mod lookups;
mod recent;
mod saved;
mod strangers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use control::{ApiError, PodRef, PolicyFilesStatus};
use hostnet::errors::ResultExt as _;
use hostnet::nft::{Nft, NftError};
use policy::Closed;
use tokio::sync::watch;
use tokio::time::timeout;
use wire::Trouble;

use crate::conditions::Conditions;
use crate::inventory::Inventory;
use crate::policies::Policies;
use crate::policies::compiled::Compiled;
use crate::policies::keeper::PolicyKeeper;
use crate::policies::lookups::Lookups;
use crate::policies::rules::{Enforced, PolicyRules};
use crate::rules::TableKind;
use crate::rules::installed_tables::lacks_bridge_tables;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shortcuts::Shortcut;

use denied::DeniedLog;
pub use denied::follow as follow_denied;
use learner::Learner;
pub(crate) use lookups::LookupUpkeep;
use strangers::Strangers;

/// How long a pod waits for its labels, or for the policies after a start.
const PATIENCE: Duration = Duration::from_secs(5);
/// After this time, new pods start without waiting for policies.
const STARTING: Duration = Duration::from_secs(30);

/// The policies and their enforcement. Clones share them.
#[derive(Debug, Clone)]
pub struct Enforcement {
    /// It also counts the changes of the policies.
    inventory: Inventory,
    policies: Shared<Policies>,
    /// `None` if policies are not enforced, or the kernel lacks nftables.
    keeper: Option<Shared<PolicyKeeper>>,
    progress: Arc<watch::Sender<Progress>>,
    started: Instant,
    /// Whether the last run has saved what it knew.
    is_restored: bool,
    /// Whether the pods that ended with the machine's last boot are removed.
    has_checked_pods: Arc<AtomicBool>,
    denied: Shared<DeniedLog>,
    strangers: Shared<Strangers>,
    lookups: Shared<Lookups>,
    learner: Shared<Learner>,
    /// The result of [`Self::unknown_pods`], with the change that it follows from.
    unknown: Shared<(u64, Vec<PodRef>)>,
    /// The version of the files that the policies are from.
    files: Shared<Option<String>>,
    /// The last change that the kernel enforces.
    enforced: Shared<Option<u64>>,
    /// `None` without policies, and if the kernel has missed a change.
    compiled: Shared<Option<Compiled>>,
    /// The policies that are too large.
    closed: Shared<Closed>,
    conditions: Conditions,
    shortcut: Shortcut,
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
    /// Knows the pods that exist already, and what the last run has saved. Changes nothing yet.
    pub fn new(
        settings: &Settings,
        inventory: Inventory,
        conditions: Conditions,
        shortcut: Shortcut,
    ) -> Self {
        let mut policies = Policies::new(inventory.clone());
        let is_restored = saved::load(&settings.state_dir, &mut policies);
        let (lookups, learner) = lookups::load(settings);
        let rules = PolicyRules {
            bridge: settings.bridge.clone(),
            marks: settings.policy_marks,
            crossing: settings
                .ranges
                .networks()
                .filter(|_| !settings.migrate_from.is_empty())
                .collect(),
        };
        let keeper = match settings.network_policy {
            true => PolicyKeeper::open(rules).map(Some),
            // There may be rules of an earlier run.
            false => {
                super::veth_filters::update(&settings.bridge, &Enforced::default());
                Nft::open()
                    .and_then(|mut nft| nft.apply(&TableKind::Policy.deletion(&settings.bridge)))
                    .map(|()| None)
            }
        };
        let keeper = match keeper {
            Ok(keeper) => keeper.map(Shared::new),
            Err(error) => {
                conditions.raise(Trouble::PoliciesNotEnforced, error.to_string());
                None
            }
        };
        Self {
            inventory,
            policies: Shared::new(policies),
            keeper,
            progress: Arc::new(watch::Sender::new(Progress::Reading)),
            started: Instant::now(),
            is_restored,
            has_checked_pods: Arc::default(),
            denied: Shared::default(),
            strangers: Shared::default(),
            lookups: Shared::new(lookups),
            learner: Shared::new(learner),
            unknown: Shared::default(),
            files: Shared::default(),
            enforced: Shared::default(),
            compiled: Shared::default(),
            closed: Shared::default(),
            conditions,
            shortcut,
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

    /// Changes the policies. `change` returns whether it changed anything.
    pub fn update(&self, change: impl FnOnce(&mut Policies) -> bool) {
        let mut policies = self.policies.lock();
        let revision = policies.revision;
        if change(&mut policies) {
            drop(policies);
            self.inventory.notify();
        } else {
            policies.revision = revision;
        }
    }

    /// Reads the policies.
    pub fn read<T>(&self, read: impl FnOnce(&Policies) -> T) -> T {
        read(&self.policies.lock())
    }

    /// Grows with each change of the policies or the inventory.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inventory.changes()
    }

    /// See [`Policies::unknown_pods`]. Reads the pods only after a change.
    pub fn unknown_pods(&self) -> Vec<PodRef> {
        let (change, mut last) = (*self.changes().borrow(), self.unknown.lock());
        if last.0 != change {
            *last = (change, self.read(Policies::unknown_pods));
        }
        last.1.clone()
    }

    /// Whether this run began with what the last one has saved.
    pub const fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// The pods that ended with the machine's last boot are removed, or that has failed.
    pub fn pods_checked(&self) {
        if !self.has_checked_pods.swap(true, Relaxed) {
            self.inventory.notify();
        }
    }

    /// Whether this node knows its pods well enough to replace what its last run has announced.
    pub fn may_announce(&self) -> bool {
        // Without the API server, the saved labels count after a while.
        let has_labels =
            self.progress() > Progress::Reading || !self.inventory.snapshot().awaits_labels();
        has_labels && self.has_checked_pods.load(Relaxed)
    }

    /// Whether `veth_filters` may have disabled a port. Without bridge tables, the
    /// enforcement stays incomplete while a policy applies to a pod.
    pub fn may_cut_off_pods(&self) -> bool {
        self.is_on() && lacks_bridge_tables() && !self.is_up_to_date()
    }

    /// Whether the kernel enforces the last change.
    fn is_up_to_date(&self) -> bool {
        let change = *self.changes().borrow();
        *self.enforced.lock() == Some(change)
    }

    /// The policies have been [updated](Self::update) from this version of their files.
    pub fn files_read(&self, version: String) {
        *self.files.lock() = Some(version);
    }

    /// `None` if no files have been read.
    pub fn files(&self) -> Option<PolicyFilesStatus> {
        let version = self.files.lock().clone()?;
        let enforced = self.is_up_to_date();
        Some(PolicyFilesStatus { version, enforced })
    }

    /// Whether the kernel has refused the last rules.
    pub fn has_failed(&self) -> bool {
        self.conditions
            .message(Trouble::PoliciesNotEnforced)
            .is_some()
    }

    /// How much is known.
    pub fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// Follows how much is known.
    pub fn follow_progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// From now on, this much is known.
    pub fn advance(&self, to: Progress) {
        self.progress.send_if_modified(|progress| {
            let is_new = *progress < to;
            *progress = to.max(*progress);
            is_new
        });
    }

    /// Isolates a new pod of the inventory before it gets its interface.
    ///
    /// # Errors
    /// There are policies, but the kernel does not enforce them.
    pub async fn isolate(&self, pod: &PodRef, limit: Duration) -> Result<(), ApiError> {
        if !self.is_on() {
            return Ok(());
        }
        // Without an answer, the pod is isolated until its labels are known.
        if self.progress() == Progress::Enforcing || self.started.elapsed() < STARTING {
            timeout(limit.min(PATIENCE), self.wait_for(pod))
                .await
                .ignore("the pod is isolated until its labels are known");
        }
        // Later, `policies_waiting` is raised instead, because an old node never announces its pods.
        let is_early = self.progress() == Progress::Meeting && self.started.elapsed() < STARTING;
        if is_early && self.read(|policies| policies.manifests().policies() > 0) {
            return Err(ApiError::not_ready(
                "network policies wait for other nodes to announce their pods",
                "try again in a few seconds",
            ));
        }
        self.enforce().await.map_err(|error| {
            ApiError::not_ready(
                format!("the network policies for the pod cannot be enforced: {error}"),
                "see weft status, or set --network-policy off",
            )
        })
    }

    /// Waits until the policies are enforced.
    async fn enforcing(&self) {
        let is_enforcing = |progress: &Progress| *progress == Progress::Enforcing;
        self.progress
            .subscribe()
            .wait_for(is_enforcing)
            .await
            .ignore("self has the sender");
    }

    async fn wait_for(&self, pod: &PodRef) {
        let mut changes = self.changes();
        self.enforcing().await;
        while !self.inventory.snapshot().is_known(pod) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Brings the kernel's rules up to date.
    ///
    /// # Errors
    /// There are policies, but the kernel does not enforce them.
    pub async fn enforce(&self) -> Result<(), String> {
        if self.progress() < Progress::Enforcing {
            return Ok(());
        }
        self.with_keeper(|own, keeper| own.report(own.enforce_with(keeper)))
            .await
    }

    /// Enforces the saved policies, unless the kernel still has the rules of the last run.
    pub async fn enforce_saved(&self) {
        let enforce = |own: &Self, keeper: &mut PolicyKeeper| -> Result<(), NftError> {
            if keeper.has_rules()? {
                return Ok(());
            }
            own.enforce_with(keeper)?;
            // If the policies are unchanged, only the kernel's rules are missing.
            keeper.restore().map(drop)
        };
        self.with_keeper(move |own, keeper| own.report(enforce(own, keeper)))
            .await
            .ignore("the condition says why it failed");
    }

    /// Runs work that [reports](Self::report) its result. The keeper is locked meanwhile, so that an
    /// older result cannot replace a newer one.
    async fn with_keeper(
        &self,
        work: impl FnOnce(&Self, &mut PolicyKeeper) -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        let Some(keeper) = &self.keeper else {
            return Ok(());
        };
        let own = self.clone();
        let worked = keeper.blocking(move |keeper| work(&own, keeper)).await;
        worked.unwrap_or_else(|error| self.report(Err(error)))
    }

    /// The policies are read with the keeper locked, so that an older state cannot replace a newer
    /// one.
    fn enforce_with(&self, keeper: &mut PolicyKeeper) -> Result<(), NftError> {
        let change = *self.changes().borrow();
        if *self.enforced.lock() == Some(change) {
            return Ok(());
        }
        let (inventory, last) = (self.inventory.snapshot(), self.compiled.lock().take());
        let pods = inventory.interfaces().cloned().collect();
        if self.read(|policies| policies.manifests().policies() == 0) {
            // Without policies, the pods of other nodes do not matter.
            self.set_closed(Closed::default());
            self.lookups.lock().set_domains(BTreeSet::new());
            self.watch(None);
            keeper.enforce(Enforced {
                pods,
                ..Enforced::default()
            })?;
        } else {
            let is_first = last.is_none();
            let mut compiled = last.unwrap_or_else(|| Compiled::new(&inventory));
            let update = compiled.update(&self.policies, &inventory, &self.lookups);
            self.set_closed(compiled.closed().clone());
            let mut wanted = Enforced {
                audited: compiled.audited.clone(),
                watch: self.watch(Some(&compiled)),
                pods,
                ..Enforced::default()
            };
            if is_first {
                wanted.verdicts.apply(update);
                keeper.enforce(wanted)?;
            } else {
                keeper.update(update, Some(wanted))?;
            }
            *self.compiled.lock() = Some(compiled);
        }
        self.shortcut.invalidate();
        keeper.check_complete()?;
        *self.enforced.lock() = Some(change);
        Ok(())
    }

    fn set_closed(&self, closed: Closed) {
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
    }

    /// Restores the kernel's rules if another program has changed them.
    pub async fn restore(&self) {
        self.with_keeper(Self::restore_with)
            .await
            .ignore("the condition says why it failed");
    }

    fn restore_with(&self, keeper: &mut PolicyKeeper) -> Result<(), String> {
        if self.has_failed() {
            return match self.progress() < Progress::Enforcing {
                true => Ok(()),
                false => self.report(self.enforce_with(keeper)),
            };
        }
        let restored = keeper.restore();
        if let Ok(true) = restored {
            self.shortcut.invalidate();
            tracing::warn!("rules of network policies restored after a change by another program");
        }
        self.report(restored.map(drop))
    }

    fn report(&self, result: Result<(), impl Into<anyhow::Error>>) -> Result<(), String> {
        let Err(error) = result else {
            self.conditions.clear(Trouble::PoliciesNotEnforced);
            return Ok(());
        };
        let failed = format!("{:#}", error.into());
        *self.enforced.lock() = None;
        let message =
            format!("the kernel refuses the nftables rules of network policies: {failed}");
        self.conditions.raise(Trouble::PoliciesNotEnforced, message);
        Err(failed)
    }
}
