//! Follows the FDBs of the VXLAN devices by the kernel's notifications, and says what to change.
//!
//! The kernel learns, moves and ages pods' addresses itself. The router adds two static entries for
//! a peer: one leads answers to its router, and the all-zeros entry sends it the frames without an
//! entry. It deletes learned entries that lead to no admitted peer.
//!
//! A peer may use the path a moment before this node does. Then only the bridge's entries are
//! deleted. The peer's next frame restores them, and without its own entry the device would send
//! the replies only to the peers in use.
//!
//! It also deletes an entry whose remote has changed, because `vxlan_snoop` keeps the route that it
//! has cached for the old remote. The router carries the frames until the device learns it again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use hostnet::fdb::{FdbChange, FdbEntry};
use node::kernel_path::vxlan::{Members, Vtep};
use wire::kernel_probe::{answer_mac, device_mac};
use wire::{Mac, PeerId};

use crate::connectivity::twin_mac;
use crate::rules::IpFamily;

/// Further lists after which a path counts as gone. Each delays the start.
const REREADS: usize = 2;

/// The indices of the devices that exist, by the [`IpFamily`] of their underlay.
pub type Indices = [Option<u32>; 2];

/// Counts since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Addresses that the bridge has learned on a device whose own table was full.
    pub refused: u64,
    /// Entries that were deleted because they led to a machine that is not admitted.
    pub strangers: u64,
    /// How often the kernel has dropped notifications.
    pub overruns: u64,
}

impl Counters {
    /// The counters with their names in status and metrics.
    pub const fn named(self) -> [(&'static str, u64); 3] {
        [
            ("kernel_macs_refused", self.refused),
            ("kernel_macs_of_strangers", self.strangers),
            ("kernel_mac_overruns", self.overruns),
        ]
    }
}

/// The entries of the devices. The kernel limits their number.
#[derive(Debug, Default)]
pub struct Mirror {
    devices: Indices,
    fixed: BTreeSet<FdbEntry>,
    learned: HashMap<(u32, Mac), Learned>,
    /// The peer of each address at the last plan.
    peers: BTreeMap<IpAddr, PeerId>,
    /// Whether the bridge has entries on a device that has none for them.
    has_orphans: bool,
    /// See [`Counters`].
    pub counters: Counters,
}

#[derive(Debug, Clone, Copy)]
struct Learned {
    remote: IpAddr,
    /// Whether the bridge has the address on the device too. Otherwise it has moved or aged.
    is_current: bool,
    /// Whether the bridge may have had the address first, while the device's table was full.
    is_new: bool,
    /// Whether the entry has had another remote.
    has_moved: bool,
}

/// Steps to the wanted entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Changes of single entries.
    pub changes: Vec<FdbChange>,
    /// The devices whose entries in the bridge are deleted afterwards.
    pub flushed: Vec<u32>,
}

impl Plan {
    /// The steps that create the devices' learned entries again, without their cached routes.
    pub fn renewing(mut entries: Vec<FdbEntry>) -> Self {
        entries.retain(|entry| entry.remote.is_some() && !entry.is_static);
        let renew = |entry| [FdbChange::Delete(entry), FdbChange::Add(entry)];
        Self {
            changes: entries.into_iter().flat_map(renew).collect(),
            flushed: Vec::new(),
        }
    }
}

/// Whether a peer tests the path from this MAC address, also while the path is not in use.
pub fn is_probing(id: PeerId, mac: Mac) -> bool {
    mac == device_mac(id) || mac == twin_mac(id)
}

impl Mirror {
    /// Whether a notification only confirms a static entry of the last plan.
    pub fn has_planned(&self, change: FdbChange) -> bool {
        matches!(change, FdbChange::Add(entry) if self.fixed.contains(&entry))
    }

    /// Replaces everything by a list of the devices' entries.
    pub fn load(&mut self, devices: Indices, mut entries: Vec<FdbEntry>) {
        let (counters, before) = (self.counters, std::mem::take(&mut self.learned));
        *self = Self {
            devices,
            ..Self::default()
        };
        // As in the kernel, a device learns before the bridge.
        entries.sort_by_key(|entry| entry.remote.is_none());
        for entry in entries {
            self.follow(FdbChange::Add(entry));
        }
        for (key, learned) in &mut self.learned {
            let old = before.get(key);
            learned.has_moved =
                old.is_some_and(|old| old.has_moved || old.remote != learned.remote);
        }
        self.counters = counters;
    }

    /// The indices of the devices.
    pub const fn devices(&self) -> Indices {
        self.devices
    }

    /// Follows a change. Returns a MAC address that has appeared behind a device, with the remote
    /// if that is known.
    pub fn follow(&mut self, change: FdbChange) -> Option<(Mac, Option<IpAddr>)> {
        let (FdbChange::Add(entry) | FdbChange::Delete(entry)) = change;
        let is_added = change == FdbChange::Add(entry);
        let is_own = self.devices.contains(&Some(entry.index));
        let key = (entry.index, entry.mac);
        match entry.remote {
            Some(_) if !is_own => return None,
            Some(_) if entry.is_static => {
                self.follow_static(entry, is_added);
                return None;
            }
            Some(remote) if is_added => {
                let new = Learned {
                    remote,
                    is_current: false,
                    is_new: true,
                    has_moved: false,
                };
                let learned = self.learned.entry(key).or_insert(new);
                learned.has_moved |= std::mem::replace(&mut learned.remote, remote) != remote;
            }
            Some(_) => {
                let old = self.learned.remove(&key);
                self.has_orphans |= old.is_some_and(|old| old.is_current);
                return None;
            }
            None => {
                for device in self.devices.into_iter().flatten() {
                    if let Some(learned) = self.learned.get_mut(&(device, entry.mac))
                        && (is_added || device == entry.index)
                    {
                        learned.is_current = is_added && device == entry.index;
                    }
                }
                if !is_own || !is_added || entry.is_static {
                    return None;
                }
            }
        }
        let Some(learned) = self.learned.get(&key) else {
            self.has_orphans = true;
            self.counters.refused += 1;
            return Some((entry.mac, None));
        };
        (learned.is_current).then_some((entry.mac, Some(learned.remote)))
    }

    fn follow_static(&mut self, entry: FdbEntry, is_added: bool) {
        if !is_added {
            self.fixed.remove(&entry);
            return;
        }
        let first = FdbEntry::learned(entry.index, entry.mac, None);
        let replaced = self.fixed.range(first..).next().copied();
        if let Some(old) = replaced
            && (old.index, old.mac) == (entry.index, entry.mac)
            && entry.mac != Mac::ZERO
        {
            self.fixed.remove(&old);
        }
        self.fixed.insert(entry);
    }

    /// Whether a change may call for a [`plan`](Self::plan). `is_used` says which MAC addresses
    /// may be behind which remotes.
    pub fn needs_plan(&self, change: FdbChange, is_used: impl Fn(Mac, IpAddr) -> bool) -> bool {
        let (FdbChange::Add(entry) | FdbChange::Delete(entry)) = change;
        let learned = self.learned.get(&(entry.index, entry.mac));
        let has_moved = learned.is_some_and(|learned| learned.has_moved);
        let is_astray = |remote| entry.is_static || has_moved || !is_used(entry.mac, remote);
        let current = learned.filter(|learned| learned.is_current);
        let remote = entry.remote.or(current.map(|learned| learned.remote));
        self.devices.contains(&Some(entry.index)) && remote.is_some_and(is_astray)
    }

    /// The MAC addresses that are behind a device, with their remotes.
    pub fn current(&self) -> impl Iterator<Item = (Mac, IpAddr)> {
        let current = self
            .learned
            .iter()
            .filter(|(_, learned)| learned.is_current);
        current.map(|((_, mac), learned)| (*mac, learned.remote))
    }

    /// Reads again while a recorded peer lacks its path. A list can miss entries if others age
    /// meanwhile. Only routers change the static ones, so those of several lists add up.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn complete<E>(
        &mut self,
        recorded: &BTreeMap<IpAddr, PeerId>,
        mut read: impl FnMut() -> Result<Vec<FdbEntry>, E>,
    ) -> Result<(), E> {
        let peers = BTreeSet::from_iter(recorded.values()).len();
        for _ in 0..REREADS {
            if self.left(recorded).len() == peers {
                break;
            }
            for entry in read()? {
                if entry.is_static && entry.remote.is_some() {
                    self.fixed.insert(entry);
                }
            }
        }
        Ok(())
    }

    /// The paths that the last run has left. `recorded` are their peers, by each of their addresses.
    pub fn left(&self, recorded: &BTreeMap<IpAddr, PeerId>) -> BTreeMap<PeerId, Vtep> {
        let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
        for (address, id) in recorded {
            sources.entry(*id).or_default().insert(*address);
        }
        let vteps = self.fixed.iter().filter_map(|entry| {
            let router = SocketAddr::new(entry.remote?, entry.port?);
            let id = *recorded.get(&router.ip())?;
            let [answers, floods] = self.entries_of(id, router)?;
            let is_used = answers == *entry && self.fixed.contains(&floods);
            let sources = sources.get(&id).filter(|_| is_used)?.clone().into();
            Some((id, Vtep { router, sources }))
        });
        vteps.collect()
    }

    /// The static entries of a peer: that for answers, and that for floods.
    fn entries_of(&self, id: PeerId, router: SocketAddr) -> Option<[FdbEntry; 2]> {
        let index = self.devices[IpFamily::of(router.ip()) as usize]?;
        let entry = |mac, port| FdbEntry {
            port,
            is_static: true,
            ..FdbEntry::learned(index, mac, Some(router.ip()))
        };
        let answers = entry(answer_mac(id), Some(router.port()));
        Some([answers, entry(Mac::ZERO, None)])
    }

    /// Like [`plan`](Self::plan), if the members have only [grown](Members::growth) by these peers.
    pub fn extend(&mut self, members: &Members, grown: &[PeerId]) -> Plan {
        let mut plan = Plan::default();
        for (id, vtep) in grown
            .iter()
            .filter_map(|id| members.admitted.get_key_value(id))
        {
            self.peers
                .extend(vtep.sources.iter().map(|source| (*source, *id)));
            let entries = self.entries_of(*id, vtep.router).into_iter().flatten();
            let wanted = entries.take(1 + usize::from(members.used.contains(id)));
            plan.changes.extend(
                wanted
                    .filter(|entry| self.fixed.insert(*entry))
                    .map(FdbChange::Add),
            );
        }
        plan
    }

    /// The steps to the entries of these members. They count as done.
    pub fn plan(&mut self, members: &Members) -> Plan {
        let entries = |id, vtep: &Vtep| self.entries_of(id, vtep.router);
        let answers = members
            .admitted
            .iter()
            .filter_map(|(id, vtep)| Some(entries(*id, vtep)?[0]));
        let floods = members
            .in_use()
            .filter_map(|(id, vtep)| Some(entries(id, vtep)?[1]));
        let wanted: BTreeSet<_> = floods.chain(answers).collect();
        let surplus = self.fixed.difference(&wanted).copied();
        let has_left = surplus.clone().any(|entry| entry.mac == Mac::ZERO);
        let mut changes: Vec<_> = surplus.map(FdbChange::Delete).collect();
        changes.extend(wanted.difference(&self.fixed).copied().map(FdbChange::Add));
        self.fixed = wanted;
        let before = std::mem::replace(&mut self.peers, members.by_source());
        self.learned.retain(|&(index, mac), learned| {
            let remote = learned.remote;
            let peer = self.peers.get(&remote);
            // A virtual address may have moved to another peer.
            let same = peer.filter(|id| before.get(&remote).is_none_or(|old| old == *id));
            let is_used = same.is_some_and(|id| members.used.contains(id) || is_probing(*id, mac));
            self.counters.strangers += u64::from(peer.is_none() && !has_left);
            let delete = |at| FdbChange::Delete(FdbEntry::learned(index, mac, at));
            let is_wrong = same.is_none() || learned.has_moved;
            changes.extend(is_wrong.then(|| delete(Some(remote))));
            if is_wrong || !is_used && (learned.is_current || learned.is_new) {
                // The bridge floods further frames, and the router carries them.
                changes.push(delete(None));
                (learned.is_current, learned.is_new) = (false, false);
            }
            // A moved entry stays until the kernel confirms: deleting fails if it moves again.
            same.is_some()
        });
        let mut flushed = Vec::new();
        if has_left && std::mem::take(&mut self.has_orphans) {
            flushed.extend(self.devices.into_iter().flatten());
        }
        Plan { changes, flushed }
    }

    /// The steps that move an address from the TAP to the device, because its peer is in use now.
    /// The bridge forgets the TAP's addresses when the router ends.
    pub fn hand_over(&self, mac: Mac, remote: IpAddr) -> impl Iterator<Item = FdbChange> + use<> {
        let index = self.devices[IpFamily::of(remote) as usize].into_iter();
        let entries = move |index| [Some(remote), None].map(|at| FdbEntry::learned(index, mac, at));
        index.flat_map(entries).map(FdbChange::Add)
    }
}

#[cfg(test)]
mod tests;
