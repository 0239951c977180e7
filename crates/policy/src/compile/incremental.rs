//! Follows the changes of a cluster, at a cost that does not grow with its pods.
//!
//! Addresses are grouped by [`Kind`], and only one address of each group is compiled. A pod of a
//! known kind needs no compilation at all.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use super::Closed;
use super::kinds::{Criteria, Kind};
use super::limit::LIMIT;
use crate::cluster::{Cluster, Node, Owner, Pod};
use crate::domain::HostNames;
use crate::id::ClassId;
use crate::tables::{Tables, Update};

/// Claims addresses. Of several claimants, the earlier kind in this list has the address.
#[derive(Clone, Debug)]
pub enum Claimant {
    /// A pod with its rank, which no other pod has. The lowest rank comes first.
    Pod(u64, Arc<Pod>),
    /// A node. The lowest name comes first.
    Node(Arc<Node>),
    /// See [`Cluster::strangers`].
    Stranger(IpAddr),
    /// See [`Cluster::hosts`]. Remove an address's claim before you add the next.
    Host(IpAddr, HostNames),
}

impl Claimant {
    fn precedence(&self) -> (u8, u64, &str) {
        match self {
            Self::Pod(rank, _) => (0, *rank, ""),
            Self::Node(node) => (1, 0, &node.name),
            Self::Stranger(_) => (2, 0, ""),
            Self::Host(..) => (3, 0, ""),
        }
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let lists: [&[IpAddr]; 2] = match self {
            Self::Pod(_, pod) => [&pod.addresses, &[]],
            Self::Node(node) => [&node.addresses, &node.overlay_addresses],
            Self::Stranger(address) | Self::Host(address, _) => {
                [std::slice::from_ref(address), &[]]
            }
        };
        lists.into_iter().flatten().copied()
    }

    fn owner(&self) -> Owner<'_> {
        match self {
            Self::Pod(_, pod) => Owner::Pod(pod),
            Self::Node(node) => Owner::Node(node),
            Self::Stranger(_) => Owner::Nobody,
            Self::Host(_, names) => Owner::Host(names),
        }
    }
}

/// The addresses of one kind.
#[derive(Debug, Default)]
struct Group {
    addresses: BTreeSet<IpAddr>,
    /// Their entry in [`Tables::peers`].
    class: Option<ClassId>,
}

/// Computes the changes of a node's [`Tables`], beginning with empty ones.
#[derive(Debug, Default)]
pub struct Compiler {
    node: String,
    policies: Cluster,
    criteria: Criteria,
    closed: Closed,
    owners: BTreeMap<IpAddr, Claimant>,
    /// The further claimants of an address, the next owner last.
    waiting: BTreeMap<IpAddr, Vec<Claimant>>,
    groups: BTreeMap<Kind, Group>,
    /// Groups that have lost their last address since the last update.
    emptied: Vec<Kind>,
    /// The entries of changed addresses in the last update, and now.
    changes: BTreeMap<IpAddr, [Option<ClassId>; 2]>,
    needs_compiling: bool,
}

impl Compiler {
    /// Starts without policies and addresses.
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            ..Self::default()
        }
    }

    /// Replaces the policies and namespaces. `cluster` also has this node and its pods, and needs no
    /// others. Only [`Self::add`] gives addresses to them.
    pub fn set_policies(&mut self, cluster: Cluster) {
        let criteria = Criteria::new(&cluster, &self.node);
        (self.policies, self.needs_compiling) = (cluster, true);
        if criteria != self.criteria {
            self.criteria = criteria;
            for group in mem::take(&mut self.groups).into_values() {
                for address in group.addresses {
                    note(&mut self.changes, address, [group.class, None]);
                    self.enter_group(address);
                }
            }
        }
    }

    /// Adds claims.
    pub fn add(&mut self, claimant: &Claimant) {
        for address in claimant.addresses() {
            self.change_claims(address, |all| all.push(claimant.clone()));
        }
    }

    /// Ends claims that were added.
    pub fn remove(&mut self, claimant: &Claimant) {
        for address in claimant.addresses() {
            self.change_claims(address, |all| {
                all.retain(|one| one.precedence() != claimant.precedence())
            });
        }
    }

    /// The changes of the tables since the last call.
    pub fn update(&mut self) -> Update {
        for kind in mem::take(&mut self.emptied) {
            if self
                .groups
                .get(&kind)
                .is_some_and(|group| group.addresses.is_empty())
            {
                self.groups.remove(&kind);
                self.needs_compiling = true;
            }
        }
        let rest = mem::take(&mut self.needs_compiling).then(|| self.compile());
        let changes = mem::take(&mut self.changes).into_iter();
        let peers =
            changes.filter_map(|(address, [old, new])| (old != new).then_some((address, new)));
        Update {
            peers: peers.collect(),
            rest,
        }
    }

    /// The policies that are too large, see [`Cluster::compile_or_close`].
    pub const fn closed(&self) -> &Closed {
        &self.closed
    }

    fn compile(&mut self) -> Tables {
        let samples = self
            .groups
            .values()
            .filter_map(|group| group.addresses.first());
        let owners = samples
            .map(|address| (*address, self.owners[address].owner()))
            .collect();
        let mut tables =
            self.policies
                .clone()
                .close_for(&owners, LIMIT, &self.node, &mut self.closed);
        let classes = mem::take(&mut tables.peers);
        for group in self.groups.values_mut() {
            let new = group
                .addresses
                .first()
                .and_then(|sample| classes.get(sample))
                .copied();
            let old = mem::replace(&mut group.class, new);
            if old != new {
                for address in &group.addresses {
                    note(&mut self.changes, *address, [old, new]);
                }
            }
        }
        tables
    }

    fn change_claims(&mut self, address: IpAddr, change: impl FnOnce(&mut Vec<Claimant>)) {
        self.leave_group(address);
        let mut all = self.waiting.remove(&address).unwrap_or_default();
        all.extend(self.owners.remove(&address));
        change(&mut all);
        all.sort_by(|a, b| b.precedence().cmp(&a.precedence()));
        all.dedup_by(|a, b| a.precedence() == b.precedence());
        self.owners.extend(all.pop().map(|owner| (address, owner)));
        if !all.is_empty() {
            self.waiting.insert(address, all);
        }
        self.enter_group(address);
    }

    fn kind(&self, address: IpAddr) -> Option<Kind> {
        Some(
            self.criteria
                .kind(address, self.owners.get(&address)?.owner()),
        )
    }

    fn enter_group(&mut self, address: IpAddr) {
        if let Some(kind) = self.kind(address) {
            let group = self.groups.entry(kind).or_insert_with(|| {
                self.needs_compiling = true;
                Group::default()
            });
            group.addresses.insert(address);
            note(&mut self.changes, address, [None, group.class]);
        }
    }

    fn leave_group(&mut self, address: IpAddr) {
        if let Some(kind) = self.kind(address)
            && let Some(group) = self.groups.get_mut(&kind)
        {
            group.addresses.remove(&address);
            note(&mut self.changes, address, [group.class, None]);
            self.emptied
                .extend(group.addresses.is_empty().then_some(kind));
        }
    }
}

fn note(
    changes: &mut BTreeMap<IpAddr, [Option<ClassId>; 2]>,
    address: IpAddr,
    [old, new]: [Option<ClassId>; 2],
) {
    if old != new {
        changes.entry(address).or_insert([old; 2])[1] = new;
    }
}
