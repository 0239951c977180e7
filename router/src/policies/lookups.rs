//! The addresses that DNS has given to this node's pods (docs/internals/dns-policies.md).
//!
//! An address counts for all pods of the node, because Docker hides which container has asked.

pub(crate) mod answer;
pub(crate) mod packets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem;
use std::net::IpAddr;

use policy::{DomainName, HostNames};
use serde::{Deserialize, Serialize};

use answer::Answer;

/// Most entries. A share may grow while it is smaller than the free room, so it gets at most half,
/// and any number of shares leave room for another.
pub const CAPACITY: usize = 1 << 16;
/// Most names of one address in a share. A wildcard record gives it any number.
const MAX_NAMES: usize = 64;
/// The least lifetime, in seconds. Clients keep short answers longer than they should.
const MIN_TTL: u64 = 60;
/// The longest, as in Unbound's cache.
const MAX_TTL: u64 = 86_400;
/// How long an expired entry explains denials, in seconds.
const REMEMBERED: u64 = 3600;

/// The pod that has asked. `None` is the node itself.
pub type Asker = Option<IpAddr>;
/// The entries of an asker under one name of the policies, or under none.
pub type Share = (Asker, Option<DomainName>);

/// See the module. Times are seconds since 1970, because they outlive the router.
#[derive(Debug, Default)]
pub struct Lookups {
    /// The names in all policies.
    domains: BTreeSet<DomainName>,
    entries: BTreeMap<IpAddr, Vec<Entry>>,
    /// The size of each share, and of all.
    shares: BTreeMap<Share, usize>,
    len: usize,
    /// The addresses whose allowed names may have changed.
    changed: BTreeSet<IpAddr>,
    /// Grows when [`Self::save`] has something new.
    pub revision: u64,
    /// Entries that have found no room.
    pub refused: u64,
    /// The share of the last one, and its time.
    pub last_refused: Option<(Share, u64)>,
    /// Entries that were removed before their time.
    pub evicted: u64,
}

#[derive(Debug, Clone)]
struct Entry {
    name: String,
    /// Its name is the most specific one that matches, so a share's entries match the same rules.
    share: Share,
    expires: u64,
    /// `expires` when the entry last raised the revision.
    saved: u64,
    has_expired: bool,
}

/// An entry on disk.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedLookup(IpAddr, String, Asker, u64);

/// What is known of the address that a pod connects to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    /// The name that has led to it.
    pub name: String,
    /// When the answer expired, if it has.
    pub expired: Option<u64>,
}

impl Entry {
    const fn is_allowed(&self) -> bool {
        !self.has_expired && self.share.1.is_some()
    }
}

impl Lookups {
    /// Continues with saved entries. Their last renewals may be missing, so each lasts a while.
    pub fn restore(saved: Vec<SavedLookup>, now: u64) -> Self {
        let mut lookups = Self::default();
        for SavedLookup(address, name, asker, expires) in saved.into_iter().take(CAPACITY) {
            let mut known = lookups.entries.get(&address).into_iter().flatten();
            if !known.any(|entry| entry.name == name && entry.share.0 == asker) {
                lookups.insert(address, name, (asker, None), expires.max(now + MIN_TTL));
            }
        }
        lookups
    }

    /// The entries that policies depend on.
    pub fn save(&self) -> Vec<SavedLookup> {
        let allowed = self.all().filter(|(_, entry)| entry.is_allowed());
        let saved = |(address, one): (_, &Entry)| {
            SavedLookup(address, one.name.clone(), one.share.0, one.expires)
        };
        allowed.map(saved).collect()
    }

    /// The number of entries.
    pub const fn size(&self) -> usize {
        self.len
    }

    /// Replaces the names in policies.
    pub fn set_domains(&mut self, domains: BTreeSet<DomainName>) {
        if self.domains == domains {
            return;
        }
        self.shares.clear();
        for entry in self.entries.values_mut().flatten() {
            entry.share.1 = DomainName::matching(&domains, &entry.name).next().cloned();
            *self.shares.entry(entry.share.clone()).or_default() += 1;
        }
        self.domains = domains;
        self.touch_all();
        self.revision += 1;
    }

    /// Adds an answer. Of its aliases, only those that policies name are kept. Returns the
    /// entries that are newly allowed.
    pub(crate) fn learn(&mut self, asker: Asker, answer: &Answer, now: u64) -> Vec<SavedLookup> {
        let mut new = Vec::new();
        let expires = now + u64::from(answer.ttl).clamp(MIN_TTL, MAX_TTL);
        // CoreDNS's `autopath` answers a name with a search domain by an alias to the plain one.
        let is_searched = |names: &[String]| {
            matches!(names, [asked, plain, ..]
            if asked.strip_prefix(plain).is_some_and(|domain| domain.starts_with('.')))
        };
        let meant = usize::from(is_searched(&answer.names));
        for (index, name) in answer.names.iter().enumerate() {
            let domain = DomainName::matching(&self.domains, name).next().cloned();
            if domain.is_some() || index == meant {
                let share = (asker, domain);
                for address in &answer.addresses {
                    if self.add(*address, name, &share, (expires, now)) {
                        self.changed.insert(*address);
                        new.push(SavedLookup(*address, name.clone(), asker, expires));
                    }
                }
            }
        }
        new
    }

    /// Returns whether the entry is newly allowed.
    fn add(
        &mut self,
        address: IpAddr,
        name: &str,
        share: &Share,
        (expires, now): (u64, u64),
    ) -> bool {
        let all = self.entries.get_mut(&address).into_iter().flatten();
        let own = Vec::from_iter(all.filter(|entry| entry.share == *share));
        let is_full = own.len() >= MAX_NAMES;
        let replaced = own
            .into_iter()
            .min_by_key(|entry| (entry.name != name, entry.expires));
        let is_new = match replaced.filter(|entry| is_full || entry.name == name) {
            Some(entry) => {
                let is_new = mem::take(&mut entry.has_expired) || entry.name != name;
                name.clone_into(&mut entry.name);
                entry.expires = entry.expires.max(expires);
                if !is_new && entry.expires < entry.saved + MIN_TTL {
                    return false;
                }
                entry.saved = entry.expires;
                is_new
            }
            None if self.shares.get(share).unwrap_or(&0) < &(CAPACITY - self.len) => {
                self.insert(address, name.to_owned(), share.clone(), expires);
                true
            }
            None => {
                self.refused += 1;
                self.last_refused = Some((share.clone(), now));
                return false;
            }
        };
        self.revision += u64::from(share.1.is_some());
        is_new && share.1.is_some()
    }

    fn insert(&mut self, address: IpAddr, name: String, share: Share, expires: u64) {
        *self.shares.entry(share.clone()).or_default() += 1;
        self.len += 1;
        let entries = self.entries.entry(address).or_default();
        entries.reserve_exact(1);
        entries.push(Entry {
            name,
            share,
            expires,
            saved: expires,
            has_expired: false,
        });
    }

    /// Whether [`Self::sweep`] has something to do.
    pub fn needs_sweep(&self, now: u64) -> bool {
        let is_due = |one: &Entry| one.expires + u64::from(one.has_expired) * REMEMBERED <= now;
        self.shares.values().any(|size| self.excess(*size) > 0)
            || self.all().any(|(_, one)| is_due(one))
    }

    /// Ends the entries whose time is over, and the oldest of large shares. Those of the addresses
    /// `in_use` stay.
    pub fn sweep(&mut self, in_use: &HashSet<IpAddr>, now: u64) {
        let mut idle: BTreeMap<Share, Vec<u64>> = BTreeMap::new();
        for (address, entry) in self.all() {
            if self.excess(self.shares[&entry.share]) > 0 && !in_use.contains(&address) {
                idle.entry(entry.share.clone())
                    .or_default()
                    .push(entry.expires);
            }
        }
        // For each large share, how many go, and the last time at which they expire.
        let mut surplus = BTreeMap::new();
        for (share, mut times) in idle {
            let count = self.excess(self.shares[&share]).min(times.len());
            let last = *times.select_nth_unstable(count - 1).1;
            let equal = count - times.iter().filter(|time| **time < last).count();
            surplus.insert(share, (equal, last));
        }
        self.shares.clear();
        self.entries.retain(|address, entries| {
            let is_in_use = in_use.contains(address);
            entries.retain_mut(|entry| {
                let was_allowed = entry.is_allowed();
                if is_in_use && !entry.has_expired && entry.expires <= now {
                    entry.expires = now + MIN_TTL;
                }
                entry.has_expired |= entry.expires <= now;
                let is_surplus = !is_in_use
                    && surplus.get_mut(&entry.share).is_some_and(|(equal, last)| {
                        let is_taken = entry.expires == *last && *equal > 0;
                        *equal -= usize::from(is_taken);
                        is_taken || entry.expires < *last
                    });
                let stays = !is_surplus && now < entry.expires + REMEMBERED;
                self.evicted += u64::from(is_surplus && entry.is_allowed());
                if was_allowed && (entry.has_expired || !stays) {
                    self.changed.insert(*address);
                    self.revision += 1;
                }
                if stays {
                    *self.shares.entry(entry.share.clone()).or_default() += 1;
                }
                stays
            });
            !entries.is_empty()
        });
        self.len = self.shares.values().sum();
    }

    /// How many entries a share has to lose to be half as large as the free room.
    const fn excess(&self, size: usize) -> usize {
        (2 * size).saturating_sub(CAPACITY - self.len).div_ceil(3)
    }

    fn all(&self) -> impl Iterator<Item = (IpAddr, &Entry)> {
        let entries = self.entries.iter();
        entries.flat_map(|(address, all)| all.iter().map(|entry| (*address, entry)))
    }

    /// Makes [`Self::take_changes`] return all addresses.
    pub fn touch_all(&mut self) {
        self.changed.extend(self.entries.keys());
    }

    /// The addresses whose names in policies may have changed, each with those names.
    pub fn take_changes(&mut self) -> Vec<(IpAddr, HostNames)> {
        let changed = mem::take(&mut self.changed).into_iter();
        changed
            .map(|address| (address, self.names_if(address, Entry::is_allowed)))
            .collect()
    }

    /// The names of an address that have not expired.
    pub fn names(&self, address: IpAddr) -> HostNames {
        self.names_if(address, |entry| !entry.has_expired)
    }

    fn names_if(&self, address: IpAddr, counts: impl Fn(&Entry) -> bool) -> HostNames {
        let entries = self.entries.get(&address).into_iter().flatten();
        entries
            .filter(|entry| counts(entry))
            .map(|entry| entry.name.clone())
            .collect()
    }

    /// The addresses of a name that have not expired.
    pub fn addresses(&self, name: &str) -> BTreeSet<IpAddr> {
        let named = self
            .all()
            .filter(|(_, entry)| !entry.has_expired && entry.name == name);
        named.map(|(address, _)| address).collect()
    }

    /// The lookup that has most likely led a client to a server.
    pub fn behind(&self, client: IpAddr, server: IpAddr) -> Option<Lookup> {
        let entries = self.entries.get(&server)?.iter();
        // Many names share an address, so another pod's says little.
        let entries = entries
            .filter(|one| one.share.1.is_some() || one.share.0.is_none_or(|asker| asker == client));
        let entry = entries.max_by_key(|one| {
            (
                one.share.0 == Some(client),
                !one.has_expired,
                one.expires,
                one.share.1.is_some(),
            )
        })?;
        Some(Lookup {
            name: entry.name.clone(),
            expired: entry.has_expired.then_some(entry.expires),
        })
    }
}
