//! Rules and sets in the kernel's encoding, which can be written back without being understood.

use std::collections::{BTreeMap, BTreeSet};

use netlink_packet_core::NLM_F_CREATE;
use nix::errno::Errno;

use crate::netlink::{Answer, attributes, text};
use crate::nft::change::{RANGES, encode, encode_elements, encode_rule, number};
use crate::nft::message::{self, Attributes, Kind, Messages, NESTED};
use crate::nft::rule::{COUNTER, LIST_ELEM};
use crate::nft::socket::{CHANGE, DUMP_ATTEMPTS, NFGENMSG};
use crate::nft::{ChainRef, Element, Nft, NftError, Rule, Step, TableRef, notes};
use crate::sockaddr::field;

/// `NFTA_CHAIN_TABLE`, `NFTA_RULE_TABLE`, `NFTA_SET_TABLE` and `NFTA_OBJ_TABLE`.
const TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_RULE_USERDATA: u16 = 7;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_DATA_LEN: u16 = 7;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_USERDATA: u16 = 13;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_TYPE: u16 = 3;
const NFT_SET_ANONYMOUS: u32 = 1;

/// A table without its elements.
pub(super) struct StoredTable {
    pub(super) table: TableRef,
    pub(super) exists: bool,
    /// Has all chains, also the empty ones.
    pub(super) rules: BTreeMap<ChainRef, Vec<StoredRule>>,
    /// The attributes of each named set.
    pub(super) sets: BTreeMap<String, Vec<u8>>,
    counters: Vec<String>,
}

#[derive(Clone)]
pub(super) struct StoredRule {
    exprs: Vec<u8>,
    notes: Vec<u8>,
}

impl Nft {
    pub(super) fn stored(&mut self, table: TableRef) -> Result<StoredTable, NftError> {
        let (family, name) = (table.family, &table.name);
        let mut list = |operation, kind| {
            let own = |answer: &Answer<'_>| {
                let all = answer.payload.get(NFGENMSG..)?;
                (text(value(all, TABLE)) == *name).then(|| all.to_vec())
            };
            settled(
                || self.dump(operation, kind, family, |a| a.text(TABLE, name), own),
                Vec::len,
            )
        };
        let chain = |chain: &[u8]| ChainRef {
            family,
            table: name.clone(),
            chain: text(chain),
        };
        let mut rules = BTreeMap::new();
        for all in list("list chains", Kind::GetChain)? {
            rules.insert(chain(value(&all, NFTA_CHAIN_NAME)), Vec::new());
        }
        for all in list("list rules", Kind::GetRule)? {
            let of_chain = rules.entry(chain(value(&all, NFTA_RULE_CHAIN)));
            of_chain.or_default().push(StoredRule {
                exprs: value(&all, NFTA_RULE_EXPRESSIONS).to_vec(),
                notes: value(&all, NFTA_RULE_USERDATA).to_vec(),
            });
        }
        let sets = list("list sets", Kind::GetSet)?.into_iter();
        let named = sets.filter(|all| !has_flag(all, NFT_SET_ANONYMOUS));
        Ok(StoredTable {
            exists: self.tables(family)?.contains_key(name),
            rules,
            sets: named
                .map(|all| (text(value(&all, NFTA_SET_NAME)), all))
                .collect(),
            counters: self.counters(family, name)?.into_keys().collect(),
            table,
        })
    }
}

impl StoredTable {
    /// Creates the set `copy` with the type and the elements of `set`.
    pub(super) fn copy_set(
        &self,
        nft: &mut Nft,
        set: &str,
        copy: &str,
        messages: &mut Messages,
    ) -> Result<(), NftError> {
        let TableRef { family, name } = &self.table;
        let all = self.sets.get(set).ok_or(refused(Errno::ENOENT))?;
        let id = messages.sequence();
        messages.add(Kind::NewSet, NLM_F_CREATE, number(*family), |a| {
            a.text(TABLE, name);
            a.text(NFTA_SET_NAME, copy);
            a.be32(NFTA_SET_ID, id);
            for (kind, value) in attributes(all) {
                if matches!(kind, NFTA_SET_FLAGS..=NFTA_SET_DATA_LEN | NFTA_SET_USERDATA) {
                    a.bytes(kind, value);
                }
            }
        });
        let read = || nft.contents(*family, name, set, has_flag(all, RANGES));
        let elements = settled(read, BTreeSet::<Element>::clone)?;
        encode_elements(Kind::NewSetElem, &self.table, copy, &elements, messages);
        Ok(())
    }

    /// Deletes these rules, sets, chains and counters, but not the table.
    pub(super) fn clear(&self, messages: &mut Messages) {
        let chains = || self.rules.keys().cloned();
        let rules = chains().map(|chain| Step::SetRules(chain, Vec::new()));
        let sets = self
            .sets
            .keys()
            .map(|set| Step::DelSet(self.table.clone(), set.clone()));
        for step in rules.chain(sets).chain(chains().map(Step::DelChain)) {
            encode(&step, messages);
        }
        for counter in &self.counters {
            messages.add(Kind::DelObj, 0, number(self.table.family), |a| {
                a.text(TABLE, &self.table.name);
                a.text(NFTA_OBJ_NAME, counter);
                a.be32(NFTA_OBJ_TYPE, COUNTER);
            });
        }
    }
}

impl From<&Rule> for StoredRule {
    fn from(rule: &Rule) -> Self {
        Self {
            exprs: message::attributes(|list| rule.encode(list)),
            notes: notes::of_rule(rule),
        }
    }
}

impl StoredRule {
    /// Whether the rule looks up a set that is a key of `names`.
    pub(super) fn uses(&self, names: &BTreeMap<String, String>) -> bool {
        attributes(&self.exprs).any(|(_, expr)| new_name(expr, names).is_some())
    }

    /// Appends the rule to a chain, with other names for some sets.
    pub(super) fn encode(
        &self,
        chain: &ChainRef,
        names: &BTreeMap<String, String>,
        messages: &mut Messages,
    ) {
        let exprs = |list: &mut Attributes<'_>| {
            for (_, expr) in attributes(&self.exprs) {
                match new_name(expr, names) {
                    Some(set) => list.nest(LIST_ELEM, |a| encode_lookup(expr, set, a)),
                    None => list.bytes(LIST_ELEM | NESTED, expr),
                }
            }
        };
        let mut notes = self.notes.clone();
        if let Some(digest) = notes.first_chunk_mut().filter(|_| self.uses(names)) {
            *digest = notes::digest(0).to_be_bytes();
        }
        encode_rule(chain, exprs, &notes, messages);
    }
}

/// The new name of the set that an expression looks up.
fn new_name<'a>(expr: &[u8], names: &'a BTreeMap<String, String>) -> Option<&'a String> {
    let data =
        (text(value(expr, NFTA_EXPR_NAME)) == "lookup").then(|| value(expr, NFTA_EXPR_DATA))?;
    names.get(&text(value(data, NFTA_LOOKUP_SET)))
}

fn encode_lookup(expr: &[u8], set: &str, to: &mut Attributes<'_>) {
    to.bytes(NFTA_EXPR_NAME, value(expr, NFTA_EXPR_NAME));
    to.nest(NFTA_EXPR_DATA, |data| {
        for (kind, value) in attributes(value(expr, NFTA_EXPR_DATA)) {
            match kind {
                NFTA_LOOKUP_SET => data.text(kind, set),
                _ => data.bytes(kind, value),
            }
        }
    });
}

/// Reads until two results in a row have the same key. A dump returns its last attempt even if
/// that may have missed objects, which a copy would then lack.
fn settled<T, K: PartialEq>(
    mut read: impl FnMut() -> Result<T, NftError>,
    key: impl Fn(&T) -> K,
) -> Result<T, NftError> {
    let mut last = key(&read()?);
    for _ in 0..DUMP_ATTEMPTS {
        let next = read()?;
        if std::mem::replace(&mut last, key(&next)) == last {
            return Ok(next);
        }
    }
    Err(refused(Errno::EAGAIN))
}

const fn refused(errno: Errno) -> NftError {
    let operation = CHANGE;
    NftError::Refused { operation, errno }
}

fn has_flag(set: &[u8], flag: u32) -> bool {
    field(value(set, NFTA_SET_FLAGS), 0).map_or(0, u32::from_be_bytes) & flag != 0
}

/// The value of an attribute. Empty if it is missing.
fn value(all: &[u8], kind: u16) -> &[u8] {
    attributes(all)
        .find(|(found, _)| *found == kind)
        .map_or(&[], |(_, value)| value)
}
