//! Keeps the rules that enforce network policies in the kernel.

use std::mem;

use hostnet::kernel::{Feature, Features, Missing};
use hostnet::nft::{Family, NftError, Observed, Table};
use policy::{Tables, Update};

use crate::policies::rules::{Enforced, Generation, PolicyRules};
use crate::policies::veth_filters;
use crate::rules::installed_tables::{InstalledTables, lacks_bridge_tables};

/// The rules of a node. There are none until a policy applies to one of its pods.
#[derive(Debug)]
pub struct PolicyKeeper {
    rules: PolicyRules,
    installed: InstalledTables,
    state: Option<State>,
    /// The result of [`missing_features`] that the rules follow.
    missing: Features,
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
        Ok(Self {
            rules,
            installed: InstalledTables::open()?.with_large_sets(PolicyRules::large_sets()),
            state: None,
            missing: missing_features(),
        })
    }

    /// Whether the kernel has rules, perhaps of an earlier router. A saved copy does not count.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn has_rules(&mut self) -> Result<bool, NftError> {
        Ok(self.observe()?.is_some())
    }

    fn observe(&mut self) -> Result<Option<Observed>, NftError> {
        let (name, large) = (self.rules.table(), PolicyRules::large_sets());
        let observed = self
            .installed
            .nft
            .observe_without(Family::Inet, &name, &large)?;
        Ok(observed.filter(|observed| !observed.is_copy()))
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
        let observed = self.observe()?;
        if observed.is_none()
            && enforced.verdicts == Tables::default()
            && enforced.audited.is_empty()
        {
            return self.installed.delete_copies(&self.rules.table()).map(drop);
        }
        // Connections may have marks of an earlier router, and of rules that were deleted.
        let last = observed.as_ref().and_then(PolicyRules::generation);
        let last = last.unwrap_or(Generation(0));
        let (generation, reserved) = self.next(last, last.next(self.rules.marks));
        let tables = self.tables(&enforced, generation);
        self.installed.restore(&tables)?;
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
        let missing = missing_features();
        let before = mem::replace(&mut self.missing, missing);
        let enforced = self.state.as_ref().map(|state| &state.enforced);
        veth_filters::update(&self.rules.bridge, enforced.unwrap_or(&Enforced::default()));
        let Some(state) = self
            .state
            .as_ref()
            .filter(|state| isolates(&state.enforced))
        else {
            return Ok(());
        };
        if before != self.missing {
            self.installed
                .restore(&self.tables(&state.enforced, state.generation))?;
        }
        if self.missing.is_empty() {
            return Ok(());
        }
        // While a change fails, the upkeep repeats it instead of restoring the rules.
        self.restore()?;
        Err(NftError::Missing(Missing(self.missing.clone())))
    }

    fn tables(&self, enforced: &Enforced, generation: Generation) -> [Table; 2] {
        let mut tables = self.rules.tables(enforced, generation);
        if isolates(enforced) {
            self.rules.close(&mut tables, &self.missing);
        }
        tables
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
        match &self.state {
            Some(_) if self.installed.is_intact()? => Ok(false),
            Some(state) => {
                let tables = self.tables(&state.enforced, state.generation);
                self.installed.restore(&tables)
            }
            None => self.installed.delete_copies(&self.rules.table()),
        }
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
