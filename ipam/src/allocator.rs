//! Hands out single addresses to containers from the ranges that this node owns.

mod error;
mod key;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerName;

pub(crate) use self::error::rounded;
pub use self::error::{AllocateError, RestoreError};
pub use self::key::{AllocationKey, KeyError};
use crate::range::{Range, Universe};
use crate::range_set::RangeSet;
use crate::ring::Ring;
use crate::space::Space;

/// An address in use.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Allocation {
    /// The container interface that uses it.
    pub key: AllocationKey,
    /// The address, with the prefix length of the subnet it was allocated from.
    pub address: IpNet,
}

/// A change to persist, in this order, before answering the request that caused it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Change {
    /// An address was allocated. This ends its hold-down, if any.
    Allocated {
        /// The address and its user.
        allocation: Allocation,
        /// When its hold-down would have ended, on the clock of `now`.
        held_down_until: Option<Duration>,
    },
    /// An address was released. The hold-down starts.
    Released {
        /// The address and its former user.
        allocation: Allocation,
        /// When the hold-down ends, on the clock of `now`.
        reusable_at: Duration,
    },
    /// A hold-down is over. This record may be lost: expired entries are detected when read.
    Reusable {
        /// The address.
        address: IpAddr,
    },
}

/// Address counts, without reserved addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Owned by this node.
    pub owned: u128,
    /// In use by containers of this node.
    pub used: u128,
    /// In hold-down after a release. They are used when `free` is 0.
    pub cooling: u128,
    /// Owned, not in use and not in hold-down.
    pub free: u128,
}

/// Hands out the addresses that this node owns. Each address goes to one container interface at a
/// time.
///
/// `now` is a monotonic time since an arbitrary start, the same for all calls.
///
/// Invariants:
///
/// - A1: an address has at most one key.
/// - A2: an address that is handed out is owned by this node at that moment and lies in the requested
///   subnet. It is neither the first nor the last address of the subnet or the universe.
/// - A3: a key that asks again gets the address that it has.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Allocator {
    me: PeerName,
    ring: Ring,
    hold_down: Duration,
    space: Space,
    /// Addresses that only this node uses, in the order of their use.
    blocks: Vec<Range>,
    /// Owned addresses outside the pool: these blocks, and others that the ring assigns to this
    /// node.
    reserved: RangeSet,
    /// Owned addresses that must not be handed out for now.
    withheld: RangeSet,
    /// Addresses of the blocks that other nodes claim to use. They are handed out last.
    disputed: RangeSet,
    /// The addresses of each key, at most one per subnet.
    held: BTreeMap<AllocationKey, Vec<IpNet>>,
    pub(crate) used: BTreeMap<u128, AllocationKey>,
    changes: Vec<Change>,
}

impl Allocator {
    /// Creates an allocator for the node `me`. Released addresses are not reused for `hold_down`.
    pub fn new(me: PeerName, ring: Ring, hold_down: Duration) -> Self {
        let universe = ring.universe().range();
        let hosts = universe.hosts().expect("a universe has at least two hosts");
        let mut new = Self {
            me,
            ring,
            hold_down,
            space: Space::new(hosts),
            blocks: Vec::new(),
            reserved: RangeSet::new(),
            withheld: RangeSet::new(),
            disputed: RangeSet::new(),
            held: BTreeMap::new(),
            used: BTreeMap::new(),
            changes: Vec::new(),
        };
        new.update_space();
        new
    }

    /// Restores an allocator from persisted data: addresses in use, and released addresses with the
    /// end of their hold-down.
    pub fn restore(
        me: PeerName,
        ring: Ring,
        hold_down: Duration,
        allocations: impl IntoIterator<Item = Allocation>,
        released: impl IntoIterator<Item = (IpAddr, Duration)>,
    ) -> Result<Self, RestoreError> {
        let mut new = Self::new(me, ring, hold_down);
        let universe = new.universe();
        let inside = |address| {
            universe.number(address).ok_or(RestoreError::Outside {
                address,
                range: universe,
            })
        };
        for Allocation { key, address } in allocations {
            let number = inside(address.addr())?;
            if let Some(other) = new.used.insert(number, key.clone()) {
                return Err(RestoreError::Twice {
                    address: address.addr(),
                    first: other,
                    second: key,
                });
            }
            new.space.take(number);
            new.held.entry(key).or_default().push(address);
        }
        for (address, reusable_at) in released {
            let number = inside(address)?;
            if let Some(key) = new.used.get(&number) {
                return Err(RestoreError::ReleasedInUse {
                    address,
                    key: key.clone(),
                });
            }
            new.space.give_back(number, reusable_at);
        }
        Ok(new)
    }

    /// The name of this node.
    pub fn me(&self) -> &PeerName {
        &self.me
    }

    /// The current ring.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// The range that the ring divides.
    pub fn universe(&self) -> Universe {
        self.ring.universe()
    }

    /// Replaces the ring by another version for the same universe. Addresses in use stay in use,
    /// even if this node no longer owns them.
    pub fn set_ring(&mut self, ring: Ring) {
        debug_assert_eq!(ring.universe(), self.ring.universe());
        self.ring = ring;
        self.update_space();
    }

    /// Sets this node's blocks. The node owns them whatever the ring says.
    pub(crate) fn set_blocks(&mut self, blocks: Vec<Range>) {
        if blocks != self.blocks {
            self.blocks = blocks;
            self.update_space();
        }
    }

    /// Sets the owned addresses that must not be handed out for now (`withheld`), and the addresses
    /// of the blocks that are handed out last, because other nodes may use them (`disputed`).
    pub(crate) fn set_withheld(&mut self, withheld: RangeSet, disputed: RangeSet) {
        if (&withheld, &disputed) != (&self.withheld, &self.disputed) {
            (self.withheld, self.disputed) = (withheld, disputed);
            self.update_space();
        }
    }

    /// Addresses that can be handed out now: owned, and not withheld, reserved, in use or in
    /// hold-down.
    pub fn free(&self) -> &RangeSet {
        self.space.free()
    }

    /// Number of free addresses in the part of this node's blocks that lies in a window.
    pub(crate) fn free_in_blocks(&self, window: Range) -> u128 {
        let blocks = self.blocks.iter();
        let parts = blocks.filter_map(|block| block.overlap(&window));
        parts.map(|part| self.free().size_within(part)).sum()
    }

    /// Free addresses that other nodes can get: those outside this node's blocks.
    pub(crate) fn free_pool(&self) -> RangeSet {
        let mut pool = self.free().clone();
        pool.remove_all(&self.reserved);
        pool
    }

    /// Whether this address can be given to another node: a pool address that is owned, not
    /// withheld and not in use. It may be in hold-down.
    pub(crate) fn may_give(&self, address: u128) -> bool {
        let pool = self.space.owned().contains(address) && !self.reserved.contains(address);
        pool && !self.used.contains_key(&address)
    }

    /// Whether an address in this range is in use here or in hold-down.
    pub(crate) fn is_used_within(&self, range: Range) -> bool {
        self.used_within(range).next().is_some() || self.space.has_cooling_within(range)
    }

    /// Addresses in this range that are in use here.
    pub(crate) fn used_within(&self, range: Range) -> impl Iterator<Item = u128> + '_ {
        let used = self.used.range(range.first()..=range.last());
        used.map(|(at, _)| *at)
    }

    /// Addresses in use here that another node owns, with their keys.
    pub fn owned_elsewhere(&self) -> impl Iterator<Item = (u128, &AllocationKey)> + '_ {
        self.used
            .iter()
            .filter(|(at, _)| !self.is_mine(**at))
            .map(|(at, key)| (*at, key))
    }

    /// Whether this node may use an address: it is in a block, or the ring assigns it to this
    /// node.
    pub(crate) fn is_mine(&self, at: u128) -> bool {
        self.blocks.iter().any(|block| block.contains(at))
            || self.ring.owner_of(at) == Some(&self.me)
    }

    /// The user of an address on this node.
    pub fn user_of(&self, address: u128) -> Option<&AllocationKey> {
        self.used.get(&address)
    }

    /// Allocates the lowest free address of `subnet` for `key`, preferring this node's blocks.
    /// Without a subnet, the whole universe is used. Returns the existing address if `key` has one
    /// there.
    pub fn allocate(
        &mut self,
        key: &AllocationKey,
        subnet: Option<IpNet>,
        now: Duration,
    ) -> Result<IpNet, AllocateError> {
        self.allocate_sparing(key, subnet.unwrap_or(self.universe().net()), None, now)
    }

    /// Like [`Self::allocate`], but prefers addresses above the network `spared`.
    pub(crate) fn allocate_sparing(
        &mut self,
        key: &AllocationKey,
        subnet: IpNet,
        spared: Option<IpNet>,
        now: Duration,
    ) -> Result<IpNet, AllocateError> {
        let subnet = self.subnet(Some(subnet))?;
        if let Some(held) = self.held_in(key, subnet) {
            return Ok(held);
        }
        self.expire(now);
        let window = Range::of(subnet)
            .hosts()
            .expect("a subnet has at least two hosts");
        let above = spared.and_then(|net| Range::new(Range::of(net).last() + 1, window.last()));
        let above = above.and_then(|above| above.overlap(&window));
        let above = above.filter(|above| self.next_within(*above).is_some());
        match self.next_within(above.unwrap_or(window)) {
            Some(number) => Ok(self.take(key, number, subnet)),
            None => Err(self.why_none(subnet, window)),
        }
    }

    /// Allocates the given address of `subnet` for `key`. Without a subnet, the whole universe is
    /// used. A hold-down is ignored, because the caller asked for this address.
    pub fn claim(
        &mut self,
        key: &AllocationKey,
        subnet: Option<IpNet>,
        address: IpAddr,
        now: Duration,
    ) -> Result<IpNet, AllocateError> {
        let subnet = self.subnet(subnet)?;
        if let Some(has) = self.held_in(key, subnet) {
            if has.addr() == address {
                return Ok(has);
            }
            return Err(AllocateError::HoldsAnother {
                key: key.clone(),
                has,
                wanted: address,
            });
        }
        let Some(number) = self
            .universe()
            .number(address)
            .filter(|_| subnet.contains(&address))
        else {
            return Err(AllocateError::AddressOutside { address, subnet });
        };
        let window = Range::of(subnet)
            .hosts()
            .expect("a subnet has at least two hosts");
        if !window.contains(number) || !self.hosts().contains(number) {
            return Err(AllocateError::AddressReserved { address, subnet });
        }
        if let Some(by) = self.used.get(&number) {
            return Err(AllocateError::AddressInUse {
                address,
                by: by.clone(),
            });
        }
        match self.ring.owner_of(number) {
            _ if self.is_mine(number) => {}
            Some(owner) => {
                return Err(AllocateError::AddressOfPeer {
                    address,
                    owner: owner.clone(),
                });
            }
            None => {
                return Err(AllocateError::Undecided {
                    range: self.universe(),
                });
            }
        }
        if self.withheld.contains(number) {
            return Err(AllocateError::AddressWithheld { address });
        }
        self.expire(now);
        Ok(self.take(key, number, subnet))
    }

    /// Records an address that `key` already has, whoever owns it. Returns false if it is in use
    /// here.
    pub(crate) fn adopt(&mut self, key: &AllocationKey, address: IpAddr) -> bool {
        let free = self
            .universe()
            .number(address)
            .filter(|number| !self.used.contains_key(number));
        if let Some(number) = free {
            self.take(key, number, self.universe().net());
        }
        free.is_some()
    }

    /// Releases all addresses of `key` and returns them.
    pub fn release(&mut self, key: &AllocationKey, now: Duration) -> Vec<IpNet> {
        self.expire(now);
        let released = self.held.remove(key).unwrap_or_default();
        let reusable_at = now.saturating_add(self.hold_down);
        for net in &released {
            let number = self.held_number(*net);
            self.used.remove(&number);
            self.space.give_back(number, reusable_at);
            let allocation = Allocation {
                key: key.clone(),
                address: *net,
            };
            self.changes.push(Change::Released {
                allocation,
                reusable_at,
            });
        }
        released
    }

    /// The addresses of `key`, oldest first.
    pub fn lookup(&self, key: &AllocationKey) -> &[IpNet] {
        self.held.get(key).map_or(&[], Vec::as_slice)
    }

    /// The address of `key` in `subnet`. Without a subnet, the whole universe is used.
    pub fn lookup_in(&self, key: &AllocationKey, subnet: Option<IpNet>) -> Option<IpNet> {
        self.held_in(key, subnet.unwrap_or(self.universe().net()))
    }

    /// All addresses in use, ordered by key.
    pub fn allocations(&self) -> impl Iterator<Item = (&AllocationKey, IpNet)> + '_ {
        self.held
            .iter()
            .flat_map(|(key, nets)| nets.iter().map(move |&net| (key, net)))
    }

    /// How many addresses are owned, used and free.
    pub fn usage(&self) -> Usage {
        Usage {
            owned: self.space.owned().size(),
            used: self.used.len() as u128,
            cooling: self.space.cooling() as u128,
            free: self.space.free().size(),
        }
    }

    /// The changes since the last call. They must be persisted.
    pub fn drain_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Reverts the changes of the last [`drain_changes`](Self::drain_changes), because persisting
    /// them failed.
    pub fn undo(&mut self, changes: &[Change]) {
        for change in changes.iter().rev() {
            match change {
                Change::Allocated {
                    allocation: Allocation { key, address },
                    held_down_until,
                } => {
                    let number = self.held_number(*address);
                    self.used.remove(&number);
                    if let Some(nets) = self.held.get_mut(key) {
                        nets.retain(|net| net != address);
                        if nets.is_empty() {
                            self.held.remove(key);
                        }
                    }
                    match held_down_until {
                        Some(until) => self.space.give_back(number, *until),
                        None => self.space.free_again(number),
                    }
                }
                Change::Released {
                    allocation: Allocation { key, address },
                    ..
                } => {
                    let number = self.held_number(*address);
                    self.space.take(number);
                    self.used.insert(number, key.clone());
                    // Changes are undone in reverse order, so the last one goes first.
                    self.held
                        .entry(key.clone())
                        .or_default()
                        .insert(0, *address);
                }
                // The hold-down is over whether or not that is recorded.
                Change::Reusable { .. } => {}
            }
        }
    }

    /// Whether an [`allocate`](Self::allocate) in this subnet would succeed now, and otherwise its
    /// error.
    pub fn available(&self, subnet: IpNet) -> Result<(), AllocateError> {
        let subnet = self.subnet(Some(subnet))?;
        let window = Range::of(subnet)
            .hosts()
            .expect("a subnet has at least two hosts");
        match self.next_within(window) {
            Some(_) => Ok(()),
            None => Err(self.why_none(subnet, window)),
        }
    }

    fn held_number(&self, address: IpNet) -> u128 {
        self.universe()
            .number(address.addr())
            .expect("allocated addresses are in the universe")
    }

    /// The next address to hand out. The first and last address of a block are used late, because
    /// people take them for network and broadcast addresses.
    fn next_within(&self, window: Range) -> Option<u128> {
        let free = |block: &Range| self.free().lowest_within(block.hosts()?.overlap(&window)?);
        let mut blocks = self.blocks.iter();
        blocks
            .find_map(free)
            .or_else(|| self.space.next_within(window))
            .or_else(|| self.next_disputed(window))
    }

    /// Picks the highest address, because other nodes hand out the lowest first.
    fn next_disputed(&self, window: Range) -> Option<u128> {
        let runs: Vec<Range> = self.disputed.within(window).collect();
        let all = runs.iter().flat_map(|run| run.first()..=run.last());
        let unused = all.filter(|at| !self.used.contains_key(at));
        // Addresses in hold-down come last.
        unused.max_by_key(|at| (!self.space.has_cooling_within(Range::single(*at)), *at))
    }

    fn update_space(&mut self) {
        let mut owned = self.ring.owned_by(&self.me);
        self.reserved = owned.clone();
        self.reserved.remove_all(&self.ring.pool_of(&self.me));
        for block in &self.blocks {
            owned.insert(*block);
            self.reserved.insert(*block);
        }
        owned.remove_all(&self.withheld);
        owned.remove_all(&self.disputed);
        self.space.set_owned(&owned, self.used.keys().copied());
    }

    fn hosts(&self) -> Range {
        self.universe()
            .range()
            .hosts()
            .expect("a universe has at least two hosts")
    }

    fn subnet(&self, subnet: Option<IpNet>) -> Result<IpNet, AllocateError> {
        let universe = self.universe();
        let Some(subnet) = subnet else {
            return Ok(universe.net());
        };
        if subnet != subnet.trunc() {
            return Err(AllocateError::SubnetHostBits {
                subnet,
                network: subnet.trunc(),
            });
        }
        if !universe.net().contains(&subnet) {
            return Err(AllocateError::SubnetOutside {
                subnet,
                range: universe,
            });
        }
        let longest = Universe::longest_prefix(universe.family());
        if subnet.prefix_len() > longest {
            return Err(AllocateError::SubnetTooSmall { subnet, longest });
        }
        Ok(subnet)
    }

    fn held_in(&self, key: &AllocationKey, subnet: IpNet) -> Option<IpNet> {
        self.lookup(key)
            .iter()
            .copied()
            .find(|net| net.trunc() == subnet)
    }

    /// Records an allocation without any check.
    pub(crate) fn take(&mut self, key: &AllocationKey, number: u128, subnet: IpNet) -> IpNet {
        let address = IpNet::new(self.universe().address(number), subnet.prefix_len())
            .expect("the prefix length of a valid subnet");
        let held_down_until = self.space.take(number);
        self.used.insert(number, key.clone());
        self.held.entry(key.clone()).or_default().push(address);
        let allocation = Allocation {
            key: key.clone(),
            address,
        };
        self.changes.push(Change::Allocated {
            allocation,
            held_down_until,
        });
        address
    }

    /// Ends the hold-downs that are over. The other operations call this themselves.
    pub fn expire(&mut self, now: Duration) {
        for number in self.space.expire(now) {
            let address = self.universe().address(number);
            self.changes.push(Change::Reusable { address });
        }
    }

    /// The reason why `subnet`, whose hosts are `window`, has no free address.
    fn why_none(&self, subnet: IpNet, window: Range) -> AllocateError {
        let range = self.universe();
        if self.ring.is_undecided() {
            return AllocateError::Undecided { range };
        }
        let owners: Vec<PeerName> = self.ring.owners().into_keys().cloned().collect();
        if !owners.contains(&self.me) && self.blocks.is_empty() {
            return AllocateError::NothingOwned { range, owners };
        }
        let mine = self.space.owned().size_within(window);
        if mine == 0 {
            return AllocateError::SubnetOfPeers { subnet };
        }
        AllocateError::Full {
            subnet,
            mine,
            elsewhere: window.size() - mine,
        }
    }
}
