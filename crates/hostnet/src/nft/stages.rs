//! Applies steps that exceed the socket's send buffer, so that packets still see a single change.
//!
//! A transaction is one datagram, and root of a user namespace cannot enlarge the buffer beyond
//! `net.core.wmem_max`. Large changes consist of elements. So the sets that change most get a
//! *stand-in*: a temporary set in the same table.
//!
//! 1. Several transactions copy each set to its stand-in, and change the stand-in. No rule uses it.
//! 2. One transaction executes all other steps, and switches the rules to the stand-ins.
//! 3. Several transactions change the sets, which no rule uses now.
//! 4. One transaction switches back, because sets cannot be renamed. The stand-ins are deleted.
//!
//! If the process dies, either the old or the new state stays in force. [`plan`](super::plan())
//! then finds surplus sets and rules with another digest, and repairs the table.
//!
//! A second table would not do. It has its own hooks, and a packet between the two hooks at the
//! moment of the switch would pass both.

mod stored;

use std::collections::{BTreeMap, BTreeSet};

use self::stored::{StoredRule, StoredTable};
use super::change::{encode, encode_elements, encode_table, encode_table_name};
use super::message::{Kind, Messages};
use super::{ChainRef, Element, Elements, Nft, NftError, Rule, Set, Step, Table, TableRef};
use crate::errors::ResultExt as _;

/// The steps for one table.
struct TableChange<'a> {
    before: StoredTable,
    steps: Vec<&'a Step>,
    /// The rules after the steps.
    rules: BTreeMap<ChainRef, Vec<StoredRule>>,
    /// The sets after the steps.
    sets: BTreeMap<String, SetChange<'a>>,
    /// The names of the stand-ins, by the names of their sets.
    stand_ins: BTreeMap<String, String>,
}

/// The steps for one set.
#[derive(Default)]
struct SetChange<'a> {
    /// The definition, if a step creates the set.
    created: Option<&'a Set>,
    /// Additions and deletions, in order.
    edits: Vec<(Kind, &'a BTreeSet<Element>)>,
}

impl Nft {
    /// Applies steps whose messages have `len` bytes.
    pub(super) fn apply_in_stages(&mut self, steps: &[Step], len: usize) -> Result<(), NftError> {
        let mut by_table: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for step in steps {
            by_table.entry(table_of(step)).or_default().push(step);
        }
        let mut changes = Vec::new();
        for (table, steps) in by_table {
            changes.push(TableChange::new(self.stored(table)?, steps));
        }
        let room = self.room()?;
        choose_stand_ins(&mut changes, len, room)?;
        let mut copies = Messages::default();
        for change in &changes {
            change.prepare(self, &mut copies)?;
        }
        let switched = self.commit_in_parts(&copies, room).and_then(|()| {
            self.transaction(true, |all| changes.iter().for_each(|one| one.switch(all)))
        });
        if switched.is_err() {
            for step in changes.iter().flat_map(TableChange::undo) {
                self.transaction(true, |messages| encode(&step, messages))
                    .ignore("it may not have been created yet");
            }
            return switched;
        }
        changes.retain(|change| !change.stand_ins.is_empty());
        changes
            .iter()
            .try_for_each(|change| self.finish(change, room))
    }

    /// Stages 3 and 4.
    fn finish(&mut self, change: &TableChange<'_>, room: usize) -> Result<(), NftError> {
        let mut edits = Messages::default();
        for set in change.stand_ins.keys() {
            change.edit(set, set, &mut edits);
        }
        self.wait_for_packets(&change.before.table)?;
        self.commit_in_parts(&edits, room)?;
        self.transaction(true, |all| change.write_users(&BTreeMap::new(), all))?;
        self.wait_for_packets(&change.before.table)?;
        self.transaction(true, |all| {
            change.deletions().for_each(|one| encode(&one, all))
        })
    }

    fn commit_in_parts(&mut self, messages: &Messages, room: usize) -> Result<(), NftError> {
        let mut rest = messages.each().peekable();
        while let Some(first) = rest.next() {
            self.transaction(true, |part| {
                part.append(first);
                let mut len = first.len();
                while let Some(next) = rest.next_if(|next| len + next.len() <= room) {
                    part.append(next);
                    len += next.len();
                }
            })?;
        }
        Ok(())
    }

    /// Waits until no CPU evaluates rules that were replaced. A commit does not wait for that, but
    /// an abort does (`synchronize_rcu` in `__nf_tables_abort`, net/netfilter/nf_tables_api.c).
    fn wait_for_packets(&mut self, table: &TableRef) -> Result<(), NftError> {
        let step = Step::AddCounters(table.clone(), vec!["never_committed".to_owned()]);
        self.transaction(false, |messages| encode(&step, messages))
    }
}

/// Gives stand-ins to the sets that change most, until each transaction fits into `room` bytes.
fn choose_stand_ins(
    changes: &mut [TableChange<'_>],
    len: usize,
    room: usize,
) -> Result<(), NftError> {
    let mut sets = Vec::new();
    for (index, change) in changes.iter().enumerate() {
        for set in change.sets.keys() {
            let mut edits = Messages::default();
            change.edit(set, set, &mut edits);
            sets.extend((!edits.bytes.is_empty()).then(|| (edits.bytes.len(), index, set.clone())));
        }
    }
    sets.sort();
    let mut needed = len;
    while needed > room {
        let (_, index, set) = sets.pop().ok_or(NftError::TooLarge { bytes: needed })?;
        changes[index].add_stand_in(set);
        let mut switch = Messages::default();
        changes.iter().for_each(|change| change.switch(&mut switch));
        needed = needed.min(switch.bytes.len());
    }
    Ok(())
}

impl<'a> TableChange<'a> {
    fn new(before: StoredTable, steps: Vec<&'a Step>) -> Self {
        let mut change = Self {
            rules: before.rules.clone(),
            sets: before
                .sets
                .keys()
                .map(|name| (name.clone(), SetChange::default()))
                .collect(),
            stand_ins: BTreeMap::new(),
            before,
            steps: Vec::new(),
        };
        if !steps
            .iter()
            .all(|step| change.follow(step, steps.len() == 1))
        {
            change.sets.clear();
        }
        Self { steps, ..change }
    }

    /// Notes the effect of a step. Returns false if it rules out stand-ins in this table, which no
    /// step of a [`plan`](super::plan()) with elements does.
    fn follow(&mut self, step: &'a Step, is_alone: bool) -> bool {
        match step {
            Step::Replace(table) if is_alone => {
                self.sets.clear();
                self.rules.clear();
                table.sets.iter().for_each(|set| self.add_set(set));
                for chain in &table.chains {
                    self.set_rules(table.chain(&chain.name), &chain.rules);
                }
            }
            Step::AddSet(_, set) => self.add_set(set),
            Step::DelSet(_, set) => {
                return self
                    .sets
                    .remove(set)
                    .is_some_and(|set| set.edits.is_empty());
            }
            Step::AddElements(elements) => self.add_edit(Kind::NewSetElem, elements),
            Step::DelElements(elements) => self.add_edit(Kind::DelSetElem, elements),
            Step::SetRules(chain, rules) => self.set_rules(chain.clone(), rules),
            Step::DelChain(chain) => drop(self.rules.remove(chain)),
            Step::AddCounters(..) | Step::AddChain(..) => {}
            Step::Replace(_)
            | Step::CreateOwned(_)
            | Step::Delete(..)
            | Step::AddRule { .. }
            | Step::DelRule { .. } => return false,
        }
        true
    }

    fn add_set(&mut self, set: &'a Set) {
        let new = SetChange {
            created: Some(set),
            edits: Vec::new(),
        };
        let change = self.sets.entry(set.name.clone()).or_insert(new);
        change.edits.push((Kind::NewSetElem, &set.elements));
    }

    fn add_edit(&mut self, kind: Kind, elements: &'a Elements) {
        let change = self.sets.entry(elements.set.clone()).or_default();
        change.edits.push((kind, &elements.elements));
    }

    fn set_rules(&mut self, chain: ChainRef, rules: &[Rule]) {
        self.rules
            .insert(chain, rules.iter().map(StoredRule::from).collect());
    }

    fn add_stand_in(&mut self, set: String) {
        // Rules may still use the stand-in of a process that died.
        let name = (0..u32::MAX)
            .map(|number| format!("{set}_next{number}"))
            .find(|name| !self.before.sets.contains_key(name) && !self.sets.contains_key(name));
        self.stand_ins.extend(name.map(|name| (set, name)));
    }

    /// Stage 1.
    fn prepare(&self, nft: &mut Nft, messages: &mut Messages) -> Result<(), NftError> {
        let table = &self.before.table;
        if self.creates_table() {
            encode_table_name(Kind::NewTable, table, messages);
        }
        for (set, stand_in) in &self.stand_ins {
            match self.sets[set].created {
                Some(set) => encode(&Step::AddSet(table.clone(), empty(set, stand_in)), messages),
                None => self.before.copy_set(nft, set, stand_in, messages)?,
            }
            self.edit(set, stand_in, messages);
        }
        Ok(())
    }

    /// Whether stage 1 creates the table. It has no chains then, and so counts as missing.
    fn creates_table(&self) -> bool {
        !self.before.exists
            && !self.stand_ins.is_empty()
            && matches!(self.steps[..], [Step::Replace(_)])
    }

    /// The steps that undo stage 1.
    fn undo(&self) -> Vec<Step> {
        let table = &self.before.table;
        match self.creates_table() {
            true => vec![Step::Delete(table.family, table.name.clone())],
            false => self.deletions().collect(),
        }
    }

    fn deletions(&self) -> impl Iterator<Item = Step> {
        let names = self.stand_ins.values();
        names.map(|name| Step::DelSet(self.before.table.clone(), name.clone()))
    }

    /// Applies the edits of `set` to the set `target`.
    fn edit(&self, set: &str, target: &str, messages: &mut Messages) {
        for (kind, elements) in &self.sets[set].edits {
            encode_elements(*kind, &self.before.table, target, elements, messages);
        }
    }

    /// Stage 2.
    fn switch(&self, messages: &mut Messages) {
        let reduced = |set: &Set| match self.stand_ins.contains_key(&set.name) {
            true => empty(set, &set.name),
            false => set.clone(),
        };
        for step in &self.steps {
            match step {
                // Deleting the table would delete the stand-ins.
                Step::Replace(table) if !self.stand_ins.is_empty() => {
                    let mut rest = Table {
                        family: table.family,
                        name: table.name.clone(),
                        counters: table.counters.clone(),
                        sets: table.sets.iter().map(reduced).collect(),
                        chains: table.chains.clone(),
                    };
                    for chain in &mut rest.chains {
                        if self.is_user(&table.chain(&chain.name)) {
                            chain.rules.clear();
                        }
                    }
                    self.before.clear(messages);
                    encode_table(&rest, messages);
                }
                Step::AddSet(table, set) => {
                    encode(&Step::AddSet(table.clone(), reduced(set)), messages)
                }
                Step::AddElements(edit) | Step::DelElements(edit)
                    if self.stand_ins.contains_key(&edit.set) => {}
                Step::SetRules(chain, _) if self.is_user(chain) => {
                    encode(&Step::SetRules(chain.clone(), Vec::new()), messages);
                }
                step => encode(step, messages),
            }
        }
        self.write_users(&self.stand_ins, messages);
    }

    /// Whether the chain uses a set that has a stand-in.
    fn is_user(&self, chain: &ChainRef) -> bool {
        let mut rules = self.rules.get(chain).into_iter().flatten();
        rules.any(|rule| rule.uses(&self.stand_ins))
    }

    /// Replaces the rules of these chains, with other names for some sets.
    fn write_users(&self, names: &BTreeMap<String, String>, messages: &mut Messages) {
        for (chain, rules) in self.rules.iter().filter(|(chain, _)| self.is_user(chain)) {
            encode(&Step::SetRules(chain.clone(), Vec::new()), messages);
            rules
                .iter()
                .for_each(|rule| rule.encode(chain, names, messages));
        }
    }
}

/// A set of the same type without elements.
fn empty(set: &Set, name: &str) -> Set {
    Set {
        name: name.to_owned(),
        key: set.key.clone(),
        value: set.value.clone(),
        elements: BTreeSet::new(),
        ..*set
    }
}

fn table_of(step: &Step) -> TableRef {
    let (family, name) = match step {
        Step::Replace(table) | Step::CreateOwned(table) => (table.family, &table.name),
        Step::Delete(family, name) => (*family, name),
        Step::AddCounters(table, _)
        | Step::AddSet(table, _)
        | Step::DelSet(table, _)
        | Step::AddElements(Elements { table, .. })
        | Step::DelElements(Elements { table, .. }) => (table.family, &table.name),
        Step::AddChain(chain, _)
        | Step::DelChain(chain)
        | Step::SetRules(chain, _)
        | Step::AddRule { to: chain, .. }
        | Step::DelRule { from: chain, .. } => (chain.family, &chain.table),
    };
    let name = name.clone();
    TableRef { family, name }
}
