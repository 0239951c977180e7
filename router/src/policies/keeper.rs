//! Keeps the rules that enforce network policies in the kernel.

use std::mem;

use hostnet::errors::ResultExt as _;
use hostnet::kernel::{Feature, Features, Missing};
use hostnet::nft::{Family, NftError, Observed, Table};
use hostnet::{Netlink, NetlinkError};
use policy::{Tables, Update};
use wire::Mac;

use crate::policies::rules::separation::separate;
use crate::policies::rules::{Enforced, Generation, PolicyRules};
use crate::policies::veth_filters;
use crate::rules::installed_tables::{InstalledTables, lacks_bridge_tables};
use crate::rules::stamp::{self, Filters};

/// The rules of a node. Until a policy applies to one of its pods, it has at most the [stamp].
#[derive(Debug)]
pub struct PolicyKeeper {
    rules: PolicyRules,
    installed: InstalledTables,
    state: Option<State>,
    /// The result of [`missing_features`] that the rules follow.
    missing: Features,
    bridge_mac: Mac,
    /// See [`Enforced::is_guarded`]. `None` while the kernel keeps the rules of the last run.
    is_guarded: Option<bool>,
    /// What the stamp follows while there is no `state`.
    withdrawn: Enforced,
    filters: FilterState,
}

/// Whether frames need the stamp.
#[derive(Debug)]
enum FilterState {
    /// As in the last run.
    Unknown,
    Off,
    On(Filters),
}

/// What the kernel has.
#[derive(Debug)]
struct State {
    enforced: Enforced,
    generation: Generation,
    /// The generation of which connections may still have a mark, though they were not judged
    /// since. All others had their marks cleared before they began.
    reserved: Generation,
}

impl PolicyKeeper {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not open a socket.
    pub fn open(rules: PolicyRules) -> Result<Self, NftError> {
        let installed = InstalledTables::open()?.with_large_sets(PolicyRules::large_sets());
        let bridge = Netlink::open().and_then(|mut netlink| netlink.link(&rules.bridge));
        Ok(Self {
            installed: installed.with_stamp(rules.bridge.clone()),
            rules,
            state: None,
            missing: missing_features(),
            // Without a bridge, nothing is stamped yet.
            bridge_mac: bridge.ok().flatten().map_or(Mac::ZERO, |link| link.mac),
            is_guarded: None,
            withdrawn: Enforced::default(),
            filters: FilterState::Unknown,
        })
    }

    /// Whether the kernel still has the complete rules of an earlier router.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn has_earlier_rules(&mut self) -> Result<bool, NftError> {
        let is_stamping = |table: Observed| stamp::is_stamping(&table);
        Ok(self.is_guarded.is_none() && self.observe()?.is_some_and(is_stamping))
    }

    /// A saved copy does not count.
    fn observe(&mut self) -> Result<Option<Observed>, NftError> {
        let (name, large) = (self.rules.table(), PolicyRules::large_sets());
        let observed = self
            .installed
            .nft
            .observe_without(Family::Inet, &name, &large)?;
        Ok(observed.filter(|observed| !observed.is_copy()))
    }

    /// Leaves no rule of policies, not even one of an earlier router.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn withdraw(&mut self, rest: Enforced) -> Result<(), NftError> {
        let is_guarded = rest.is_guarded;
        (self.state, self.is_guarded, self.withdrawn) = (None, Some(is_guarded), rest);
        // The filters go before their stamp.
        if !is_guarded {
            self.keep_filters()
                .or_warn("cannot remove the bridge's filters");
        }
        self.installed.restore(&self.stamp_tables()).map(drop)
    }

    /// Enforces these verdicts. Open connections that they forbid end at their next packet.
    ///
    /// # Errors
    /// The kernel refuses. Then it still enforces the last verdicts.
    pub fn enforce(&mut self, mut wanted: Enforced) -> Result<(), NftError> {
        let Some(state) = &self.state else {
            return self.install(wanted);
        };
        if state.enforced == wanted {
            return Ok(());
        }
        let update = state
            .enforced
            .verdicts
            .update_to(mem::take(&mut wanted.verdicts));
        self.update(update, Some(wanted))
    }

    /// Like [`Self::enforce`], with a change of the last verdicts. `rest` has all but the verdicts, if
    /// that may have changed.
    ///
    /// # Errors
    /// The kernel refuses. Then it still enforces the last verdicts.
    pub fn update(&mut self, update: Update, rest: Option<Enforced>) -> Result<(), NftError> {
        let Some(mut state) = self.state.take() else {
            let mut enforced = rest.unwrap_or_default();
            enforced.verdicts.apply(update);
            return self.install(enforced);
        };
        let enforced = &mut state.enforced;
        let (generation, reserved) = match enforced.verdicts.may_forbid(&update) {
            true => self.next(state.generation, state.reserved),
            false => (state.generation, state.reserved),
        };
        self.is_guarded = rest.as_ref().map(|it| it.is_guarded).or(self.is_guarded);
        let mut rest = rest.filter(|rest| !rest.differs_only_in_verdicts(enforced));
        let only_peers = update.rest.is_none() && generation == state.generation && rest.is_none();
        let steps = self.rules.change_peers(&enforced.verdicts, &update);
        let undo = enforced.verdicts.apply(update);
        let mut swap_rest = |enforced: &mut Enforced| {
            if let Some(rest) = &mut rest {
                mem::swap(rest, enforced);
                mem::swap(&mut rest.verdicts, &mut enforced.verdicts);
            }
        };
        swap_rest(enforced);

        let peers = mem::take(&mut enforced.verdicts.peers);
        let tables = (!only_peers).then(|| self.tables(enforced, generation));
        enforced.verdicts.peers = peers;
        let changed = self
            .installed
            .try_change(tables.as_slice().as_flattened(), steps);
        // Another program may have changed a table.
        let changed = changed.or_else(|_| {
            self.installed
                .restore(&self.tables(enforced, generation))
                .map(drop)
        });
        if changed.is_ok() {
            (state.generation, state.reserved) = (generation, reserved);
        } else {
            enforced.verdicts.apply(undo);
            swap_rest(enforced);
        }
        self.state = Some(state);
        changed
    }

    /// Installs the first rules of this run, if any are needed.
    fn install(&mut self, enforced: Enforced) -> Result<(), NftError> {
        // Connections may have marks of an earlier router, and of rules that were deleted.
        let last = self.observe()?.as_ref().and_then(PolicyRules::generation);
        if last.is_none() && enforced.verdicts == Tables::default() && enforced.audited.is_empty() {
            return self.withdraw(enforced);
        }
        let last = last.unwrap_or(Generation(0));
        let (generation, reserved) = self.next(last, last.next(self.rules.marks));
        let tables = self.tables(&enforced, generation);
        self.installed.restore(&tables)?;
        self.is_guarded = Some(enforced.is_guarded);
        self.state = Some(State {
            enforced,
            generation,
            reserved,
        });
        Ok(())
    }

    /// Checks that the rules see all packets of the pods that have policies.
    ///
    /// # Errors
    /// The kernel lacks a feature for that. Then the rules drop more than the policies deny.
    pub fn check_complete(&mut self) -> Result<(), NftError> {
        let enforced = self.state.as_ref().map(|state| &state.enforced);
        veth_filters::update(&self.rules.bridge, enforced.unwrap_or(&Enforced::default()));
        let is_isolating = enforced.is_some_and(isolates);
        // While a change fails, the upkeep repeats it instead of restoring the rules.
        if self.missing != missing_features() || is_isolating && !self.missing.is_empty() {
            self.restore()?;
        }
        match is_isolating && !self.missing.is_empty() {
            true => Err(NftError::Missing(Missing(self.missing.clone()))),
            false => Ok(()),
        }
    }

    fn tables(&self, enforced: &Enforced, generation: Generation) -> [Table; 2] {
        let mut tables = self.rules.tables(enforced, generation);
        if isolates(enforced) {
            self.rules.close(&mut tables, &self.missing);
        }
        self.stamped(tables, enforced)
    }

    /// The tables while no policy has applied.
    fn stamp_tables(&self) -> [Table; 2] {
        let empty = [Family::Inet, Family::Bridge].map(|family| Table {
            family,
            name: self.rules.table(),
            counters: Vec::new(),
            sets: Vec::new(),
            chains: Vec::new(),
        });
        match self.is_guarded {
            Some(true) => self.stamped(empty, &self.withdrawn),
            Some(false) | None => empty,
        }
    }

    fn stamped(&self, mut tables: [Table; 2], enforced: &Enforced) -> [Table; 2] {
        let by_ip = !self.missing.contains(&Feature::BridgeNetfilter);
        stamp::add_chains(&mut tables, (&self.rules.bridge, self.bridge_mac), by_ip);
        if enforced.has_gateways {
            stamp::require_main_table(&mut tables[0], &self.rules.bridge);
        }
        for table in &mut tables {
            separate(table, &enforced.separated);
        }
        tables
    }

    /// Whether the stamp waits for the node's other rules. Pods may be closed meanwhile.
    pub const fn lacks_stamp(&self) -> bool {
        self.installed.lacks_stamp()
    }

    /// See [`InstalledTables::take_reopened`].
    pub const fn take_reopened(&mut self) -> bool {
        self.installed.take_reopened()
    }

    /// Whether frames should need the stamp. `None` if the filters have to stay as they are.
    fn wants_filters(&self) -> Option<bool> {
        let is_isolating = self.state.as_ref().is_some_and(|it| isolates(&it.enforced));
        let is_wanted = (self.is_guarded? || is_isolating) && !lacks_bridge_tables();
        (!is_wanted || !self.lacks_stamp()).then_some(is_wanted)
    }

    /// Whether the filters have to be added or removed.
    pub fn has_other_filters(&self) -> bool {
        !matches!(
            (self.wants_filters(), &self.filters),
            (None, _) | (Some(true), FilterState::On(_)) | (Some(false), FilterState::Off)
        )
    }

    /// Adds the missing filters, or removes all. Returns whether some are left for later.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn keep_filters(&mut self) -> Result<bool, NetlinkError> {
        if self.has_other_filters() {
            self.filters = match self.wants_filters() {
                Some(true) => FilterState::On(Filters::default()),
                _ => {
                    Netlink::open()?.waive_stamp(&self.rules.bridge)?;
                    FilterState::Off
                }
            };
        }
        let FilterState::On(filters) = &mut self.filters else {
            return Ok(false);
        };
        filters.keep(&self.rules.bridge)?;
        Ok(filters.are_pending())
    }

    /// The next generation, and the reserved one after that.
    ///
    /// Generations repeat. A connection that was idle meanwhile would be valid again, though
    /// policies forbid it by now. So its mark is cleared first.
    fn next(&mut self, last: Generation, reserved: Generation) -> (Generation, Generation) {
        let next = last.next(self.rules.marks);
        if next != reserved || self.rules.marks == 0 {
            return (next, reserved);
        }
        let kept = last.mark(self.rules.marks);
        if let Err(error) = self.installed.nft.clear_marks(self.rules.marks, kept) {
            let error = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(error, "network policies evaluate every packet from now on");
            self.rules.marks = 0;
        }
        // Without rules before, all marks are cleared.
        (next, if last == Generation(0) { next } else { last })
    }

    /// Restores the rules if another program has changed them. Returns whether one had.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn restore(&mut self) -> Result<bool, NftError> {
        if self.is_guarded.is_none() {
            return self.installed.delete_copies(&self.rules.table());
        }
        let before = mem::replace(&mut self.missing, missing_features());
        if before == self.missing && self.installed.is_intact()? {
            return Ok(false);
        }
        let tables = match &self.state {
            Some(state) => self.tables(&state.enforced, state.generation),
            None => self.stamp_tables(),
        };
        self.installed.restore(&tables)
    }
}

/// Whether a policy applies to a pod of this node.
fn isolates(Enforced { verdicts, .. }: &Enforced) -> bool {
    !verdicts.ingress.pods.is_empty() || !verdicts.egress.pods.is_empty()
}

/// The missing features that hide packets from the rules.
fn missing_features() -> Features {
    let mut missing = Features::from_iter(lacks_bridge_tables().then_some(Feature::BridgeTables));
    if !matches!(Feature::BridgeNetfilter.is_missing(), Ok(false)) {
        missing.insert(Feature::BridgeNetfilter);
    }
    missing
}
