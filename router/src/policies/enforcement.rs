//! Enforces network policies: collects what they depend on, and keeps the kernel's rules up to
//! date.
//!
//! A pod is isolated before it starts. So [`Enforcement::isolate`] returns once the kernel has its
//! rules. All other changes are gathered for a moment.
//!
//! Nothing waits for other nodes: no rule allows a pod that is not announced yet.

mod answers;
mod denied;
mod learner;
mod lookups;
mod recent;
mod saved;
mod strangers;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use control::{ApiError, PodRef, PolicyFilesStatus};
use hostnet::errors::ResultExt as _;
use hostnet::kernel::Feature;
use hostnet::nft::NftError;
use mesh::Edition;
use policy::Closed;
use tokio::sync::watch;
use tokio::time::timeout;
use wire::{PeerName, Trouble};

use crate::conditions::Conditions;
use crate::host::Dockerd;
use crate::inventory::{Acks, Inventory, Publication, Snapshot};
use crate::policies::Policies;
use crate::policies::compiled::Compiled;
use crate::policies::keeper::PolicyKeeper;
use crate::policies::lookups::Lookups;
use crate::policies::reuse::{Reuse, Separated};
use crate::policies::rules::{Enforced, PolicyRules};
use crate::rules::installed_tables::lacks_bridge_tables;
use crate::settings::{DockerChoice, Settings};
use crate::shared::{Shared, random};
use crate::shortcuts::Shortcut;
use crate::state::StateFile;

use denied::DeniedLog;
pub use denied::follow as follow_denied;
use learner::Learner;
pub(crate) use lookups::LookupUpkeep;
use strangers::Strangers;

/// How long a pod waits for its labels, or for the policies after a start.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a container of Docker waits for the peers' acknowledgements.
const ACK_TIMEOUT: Duration = Duration::from_millis(250);

/// The policies and their enforcement. Clones share them.
#[derive(Debug, Clone)]
pub struct Enforcement {
    /// It also counts the changes of the policies.
    inventory: Inventory,
    policies: Shared<Policies>,
    /// The setting `--network-policy`.
    is_enabled: bool,
    /// `None` if the kernel lacks nftables.
    keeper: Option<Shared<PolicyKeeper>>,
    log_group: u16,
    progress: Arc<watch::Sender<Progress>>,
    /// Whether a pod could not start, because the policies were not read yet.
    has_refused: Arc<AtomicBool>,
    guards: Shared<BTreeSet<Guard>>,
    /// See [`Enforced::docker_group`]. Docker's proxies may outlive it.
    docker_group: Shared<Option<u64>>,
    /// Whether the last run has saved what it knew.
    is_restored: bool,
    /// Whether the pods that ended with the machine's last boot are removed.
    has_checked_pods: Arc<AtomicBool>,
    denied: Shared<DeniedLog>,
    strangers: Shared<Strangers>,
    reuse: Shared<Reuse>,
    lookups: Shared<Lookups>,
    learner: Shared<Learner>,
    /// The result of [`Self::unknown_pods`], with the change that it follows from.
    unknown: Shared<(u64, Vec<PodRef>)>,
    /// The version of the files that the policies are from.
    files: Shared<Option<String>>,
    /// The last policies of the admin that are among them, or that do not apply here.
    taken: Shared<Option<Edition>>,
    /// The last change that the kernel enforces.
    enforced: Shared<Option<u64>>,
    /// `None` without policies, and if the kernel has missed a change.
    compiled: Shared<Option<Compiled>>,
    /// The policies that are too large.
    closed: Shared<Closed>,
    conditions: Conditions,
    shortcut: Shortcut,
}

/// How much is known after a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// The policies are being read. The kernel keeps the rules of the last run.
    Reading,
    /// That takes long, so the saved policies are enforced. They may lack those of a new pod.
    Saved,
    /// The policies are read, and enforced.
    Current,
}

/// A reason other than a policy to close the pods while rules are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guard {
    /// Egress gateways are in use.
    Gateways,
    /// Only rules separate this network from the host's others.
    AdditionalNetwork,
    /// The last run had one of these.
    LastRun,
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
        let has_policies = settings.network_policy && policies.manifests().policies() > 0;
        inventory.update(|all| all.set_policies(|own| own.exist = has_policies));
        // The peers know the pods that have ended meanwhile, too.
        let (saved, now) = (
            StateFile::Absences.load(&settings.state_dir),
            Instant::now(),
        );
        let random = random::number().unwrap_or_default();
        let mut reuse = Reuse::new(saved, settings.fixed_subnet(), random, now);
        reuse.follow(&inventory.snapshot(), (&Acks::new(), &[]), now);
        let (lookups, learner) = lookups::load(settings);
        let rules = PolicyRules {
            bridge: settings.bridge.clone(),
            marks: settings.policy_marks,
            crossing: settings
                .ranges
                .networks()
                .filter(|_| !settings.migrate_from.is_empty())
                .collect(),
            // No other router of this machine has that port.
            log_group: settings.vxlan_port,
        };
        let keeper = PolicyKeeper::open(rules)
            .inspect_err(|error| conditions.raise(Trouble::PoliciesNotEnforced, error.to_string()));
        let is_additional = !settings.network.is_default() && !settings.kubernetes;
        let guards = BTreeSet::from_iter(is_additional.then_some(Guard::AdditionalNetwork));
        let has_docker = !settings.kubernetes && settings.docker != DockerChoice::Off;
        let dockerd = (settings.network_policy && has_docker).then(Dockerd::find);
        Self {
            inventory,
            policies: Shared::new(policies),
            is_enabled: settings.network_policy,
            keeper: keeper.ok().map(Shared::new),
            log_group: settings.vxlan_port,
            progress: Arc::new(watch::Sender::new(Progress::Reading)),
            has_refused: Arc::default(),
            guards: Shared::new(guards),
            docker_group: Shared::new(dockerd.flatten().and_then(recognisable_group)),
            is_restored,
            has_checked_pods: Arc::default(),
            denied: Shared::default(),
            strangers: Shared::default(),
            reuse: Shared::new(reuse),
            lookups: Shared::new(lookups),
            learner: Shared::new(learner),
            unknown: Shared::default(),
            files: Shared::default(),
            taken: Shared::default(),
            enforced: Shared::default(),
            compiled: Shared::default(),
            closed: Shared::default(),
            conditions,
            shortcut,
        }
    }

    /// Whether policies are enforced on this node.
    pub const fn is_on(&self) -> bool {
        self.is_enabled && self.keeper.is_some()
    }

    /// Says whether a reason to close the pods holds.
    pub fn guard(&self, reason: Guard, holds: bool) {
        let mut guards = self.guards.lock();
        let has_changed = match holds {
            true => guards.insert(reason),
            false => guards.remove(&reason),
        };
        if has_changed {
            self.inventory.notify();
        }
    }

    /// Ends the separation from the nodes that are back.
    pub fn end_absences(&self) {
        if self.reuse.lock().is_due(Instant::now()) {
            self.inventory.notify();
        }
    }

    /// Gives the peers a moment to learn of these addresses, if they are reused. Until then their
    /// packets are dropped, and TCP would repeat the first one only after a second.
    pub async fn await_acks(&self, addresses: &BTreeSet<IpAddr>) {
        let mut changes = self.changes();
        let waits = || {
            let reuse = self.reuse.lock();
            reuse.unacknowledged().any(|one| addresses.contains(&one))
        };
        let acknowledged = async { while waits() && changes.changed().await.is_ok() {} };
        timeout(ACK_TIMEOUT, acknowledged)
            .await
            .ignore("the pod starts, and is kept from the late peers");
    }

    /// An address that is kept from a node, and that node.
    pub fn separated(&self) -> Option<(IpAddr, PeerName)> {
        let (address, id) = self.reuse.lock().late?;
        Some((address, self.inventory.snapshot().peer(id)?.name.clone()))
    }

    /// Says which process Docker runs in now.
    pub fn set_dockerd(&self, dockerd: Dockerd) {
        let group = self.is_on().then(|| recognisable_group(dockerd)).flatten();
        if std::mem::replace(&mut *self.docker_group.lock(), group) != group {
            self.inventory.notify();
        }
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

    /// Follows the admin's policies.
    pub fn publication(&self) -> watch::Receiver<Publication> {
        self.inventory.publication()
    }

    /// New pods need not wait for this edition of them any more.
    pub fn take_publication(&self, edition: Option<Edition>) {
        if std::mem::replace(&mut *self.taken.lock(), edition) != edition {
            self.inventory.notify();
        }
    }

    fn awaits_publication(&self) -> bool {
        self.publication().borrow().edition() != *self.taken.lock()
    }

    /// `None` if no files have been read.
    pub fn files(&self) -> Option<PolicyFilesStatus> {
        let version = self.files.lock().clone()?;
        let enforced = self.is_up_to_date();
        Some(PolicyFilesStatus { version, enforced })
    }

    /// Whether the kernel has taken the last rules of policies, even if it lacks a feature for them.
    pub fn has_current_rules(&self) -> bool {
        self.compiled.lock().is_some()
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
    /// Its policies are not known, or the kernel does not enforce them.
    pub async fn isolate(&self, pod: &PodRef, limit: Duration) -> Result<(), ApiError> {
        if self.is_enabled || self.awaits_publication() {
            timeout(limit.min(PATIENCE), self.wait_for(pod))
                .await
                .ignore("the pod is refused, or isolated until its labels are known");
        }
        self.admit(pod).await
    }

    /// Checks that a new pod could be admitted, without a change of the rules.
    ///
    /// # Errors
    /// As [`Self::isolate`].
    pub fn check_ready(&self, pod: &PodRef) -> Result<(), ApiError> {
        self.check_known(pod)?;
        let failure = self.conditions.message(Trouble::PoliciesNotEnforced);
        let failure = failure.filter(|_| self.policies().is_some_and(|count| count > 0));
        failure.map_or(Ok(()), |why| {
            Err(ApiError::not_ready(why, "see weft status"))
        })
    }

    fn check_known(&self, pod: &PodRef) -> Result<(), ApiError> {
        if self.awaits_publication() {
            return Err(ApiError::not_ready(
                "the admin's policies have arrived, and are not enforced yet",
                "try again in a few seconds, and see weft status",
            ));
        }
        if !self.is_enabled {
            return Ok(());
        }
        if self.progress() < Progress::Current {
            self.has_refused.store(true, Relaxed);
            return Err(ApiError::not_ready(
                "the network policies have not been read since the router started",
                "try again in a few seconds, and see weft status",
            ));
        }
        if let Some(file) = self.read(|all| all.unread_for(&pod.namespace).map(Path::to_owned)) {
            return Err(ApiError::not_ready(
                format!(
                    "{} cannot be read, and may have a policy for {pod}",
                    file.display()
                ),
                "correct or remove it: weft status says what is wrong",
            ));
        }
        Ok(())
    }

    /// [`Self::isolate`] without waiting.
    ///
    /// # Errors
    /// As there.
    pub async fn admit(&self, pod: &PodRef) -> Result<(), ApiError> {
        self.check_known(pod)?;
        let enforced = match self.keeper {
            None if self.is_enabled && self.read(|all| all.manifests().policies() > 0) => {
                Err("the kernel lacks nftables".to_owned())
            }
            _ => self.enforce().await,
        };
        enforced.map_err(|error| {
            ApiError::not_ready(
                format!("the network policies for the pod cannot be enforced: {error}"),
                "see weft status, or set --network-policy off",
            )
        })
    }

    /// Whether pods wait for the policies to be read.
    pub fn holds_up_pods(&self) -> bool {
        self.progress() < Progress::Current && self.has_refused.load(Relaxed)
    }

    /// Waits until this much is known.
    async fn reaches(&self, wanted: Progress) {
        self.progress
            .subscribe()
            .wait_for(|progress| *progress >= wanted)
            .await
            .ignore("self has the sender");
    }

    async fn wait_for(&self, pod: &PodRef) {
        let mut changes = self.changes();
        self.reaches(Progress::Current).await;
        while self.awaits_publication() || !self.inventory.snapshot().is_known(pod) {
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
        if self.progress() == Progress::Reading {
            return Ok(());
        }
        self.with_keeper(|own, keeper| own.report(own.enforce_with(keeper)))
            .await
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
        let separated = self.separate(&inventory);
        // Without the spoof guard and the gate, any pod could pass for one that policies allow.
        let has_policies = self.policies().is_some_and(|count| count > 0);
        let guards = self.guards.lock().clone();
        let mut wanted = Enforced {
            pods: inventory.interfaces().cloned().collect(),
            is_guarded: has_policies || !guards.is_empty() || !separated.is_empty(),
            has_gateways: guards.contains(&Guard::Gateways),
            separated,
            docker_group: *self.docker_group.lock(),
            ..Enforced::default()
        };
        if !self.is_enabled {
            keeper.withdraw(wanted)?;
        } else if self.read(Policies::is_empty) {
            // Without policies, the pods of other nodes do not matter.
            self.set_closed(Closed::default());
            self.lookups.lock().set_domains(BTreeSet::new());
            self.watch(None);
            keeper.enforce(wanted)?;
        } else {
            let is_first = last.is_none();
            let mut compiled = last.unwrap_or_else(|| Compiled::new(&inventory));
            let update = compiled.update(&self.policies, &inventory, &self.lookups);
            self.set_closed(compiled.closed().clone());
            wanted.audited.clone_from(&compiled.audited);
            wanted.watch = self.watch(Some(&compiled));
            if is_first {
                wanted.verdicts.apply(update);
                keeper.enforce(wanted)?;
            } else {
                keeper.update(update, Some(wanted))?;
            }
            *self.compiled.lock() = Some(compiled);
        }
        self.shortcut.invalidate();
        if keeper.has_other_filters() {
            self.keep_filters_with(keeper);
        }
        keeper.check_complete()?;
        *self.enforced.lock() = Some(change);
        Ok(())
    }

    /// Finds the reused addresses, and asks for the acknowledgements that they wait for.
    fn separate(&self, inventory: &Arc<Snapshot>) -> Vec<Separated> {
        let (mut reuse, acks) = (self.reuse.lock(), self.inventory.acks().clone());
        let owners = self.inventory.owners();
        let separated = reuse.follow(inventory, (&acks, &owners), Instant::now());
        let sequence = reuse.sequence();
        if sequence != inventory.policies().sequence {
            self.inventory
                .update(|all| all.set_policies(|own| own.sequence = sequence));
        }
        separated
    }

    /// Gives the bridge's ports the filters of the stamp. Returns whether some are left for later.
    pub async fn keep_filters(&self) -> bool {
        let (Some(keeper), own) = (&self.keeper, self.clone()) else {
            return false;
        };
        let kept = keeper.blocking(move |keeper| own.keep_filters_with(keeper));
        kept.await.unwrap_or(false)
    }

    fn keep_filters_with(&self, keeper: &mut PolicyKeeper) -> bool {
        const SUBJECT: &str = "filters";
        let error = match keeper.keep_filters() {
            Ok(is_pending) => {
                self.conditions
                    .clear_for(Trouble::PoliciesUnguarded, SUBJECT);
                return is_pending;
            }
            Err(error) => anyhow::Error::from(error),
        };
        let message = format!(
            "pods would be open if another program deleted weft's nftables rules: {error:#}. Run \
             `modprobe -a cls_bpf sch_ingress` on the node"
        );
        self.conditions
            .raise_for(Trouble::PoliciesUnguarded, SUBJECT, message);
        true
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

    /// Restores the kernel's rules if another program has changed them. Returns whether the stamp
    /// still waits for the node's other rules.
    pub async fn restore(&self) -> bool {
        let (Some(keeper), own) = (&self.keeper, self.clone()) else {
            return false;
        };
        let restore = move |keeper: &mut PolicyKeeper| {
            own.report(own.restore_with(keeper))
                .ignore("the condition says why it failed");
            keeper.lacks_stamp()
        };
        keeper.blocking(restore).await.unwrap_or(false)
    }

    /// Whether the stamp has begun or returned since the last call.
    pub async fn take_reopened(&self) -> bool {
        match &self.keeper {
            Some(keeper) => keeper
                .blocking(PolicyKeeper::take_reopened)
                .await
                .unwrap_or(false),
            None => false,
        }
    }

    fn restore_with(&self, keeper: &mut PolicyKeeper) -> Result<(), NftError> {
        let is_reading = self.progress() == Progress::Reading;
        // Until they are read, the policies are those of the last run.
        let needs_saved = is_reading && self.is_restored && !keeper.has_earlier_rules()?;
        if needs_saved || !is_reading && self.has_failed() {
            self.enforce_with(keeper)?;
        }
        if keeper.restore()? {
            self.shortcut.invalidate();
            tracing::warn!("rules of network policies restored after a change by another program");
        }
        if keeper.has_other_filters() {
            self.shortcut.invalidate();
            self.keep_filters_with(keeper);
        }
        Ok(())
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

/// The ID of Docker's control group, if the kernel can match it.
fn recognisable_group(dockerd: Dockerd) -> Option<u64> {
    static CAN_MATCH: LazyLock<bool> =
        LazyLock::new(|| matches!(Feature::Socket.is_missing(), Ok(false)));
    dockerd.control_group().filter(|_| *CAN_MATCH)
}
