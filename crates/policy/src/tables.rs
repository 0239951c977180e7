//! The tables in which the kernel of a node looks up verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::id::{ClassId, PortSetId, ProfileId};
#[cfg(test)]
use crate::judge::Connection;
use crate::ports::PortSet;

/// The verdicts for the pods of one node.
///
/// Each address has a class. Each pod to which policies apply has a profile for each direction. A
/// profile and a class lead to the ports that are allowed between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// The classes of pods and nodes, if they differ from those of their networks.
    pub peers: BTreeMap<IpAddr, ClassId>,
    /// The classes of all other addresses. Each holds from its address up to the next.
    pub networks: BTreeMap<IpAddr, ClassId>,
    /// Like `networks`, for connections that end at this node, whatever address they use. Empty if
    /// no pod has an egress profile.
    pub own_node: BTreeMap<IpAddr, ClassId>,
    /// Connections to the node's pods.
    pub ingress: DirectionTables,
    /// Connections from the node's pods.
    pub egress: DirectionTables,
    /// The ports at which pods with a profile reach themselves through a Service.
    pub hairpin: BTreeMap<IpAddr, PortSetId>,
    /// The sets of ports that the other tables name.
    pub port_sets: BTreeMap<PortSetId, PortSet>,
}

/// The verdicts for one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectionTables {
    /// The profiles of pods. A pod without one may do everything.
    pub pods: BTreeMap<IpAddr, ProfileId>,
    /// The ports that a profile allows with a class. Without an entry, it allows none.
    pub verdicts: BTreeMap<(ProfileId, ClassId), PortSetId>,
}

/// A change of [`Tables`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// The entries of [`Tables::peers`] that change. `None` removes one.
    pub peers: BTreeMap<IpAddr, Option<ClassId>>,
    /// All other tables, if they may have changed.
    pub rest: Option<Tables>,
}

impl Tables {
    /// The change that leads to the next tables.
    pub fn update_to(&self, mut next: Self) -> Update {
        let new = std::mem::take(&mut next.peers);
        let addresses = self.peers.keys().chain(new.keys());
        let changed = addresses.filter(|address| self.peers.get(address) != new.get(address));
        Update {
            peers: changed
                .map(|address| (*address, new.get(address).copied()))
                .collect(),
            rest: Some(next),
        }
    }

    /// Applies a change. Returns the change that undoes it.
    pub fn apply(&mut self, mut update: Update) -> Update {
        let mut peers = std::mem::take(&mut self.peers);
        if let Some(rest) = &mut update.rest {
            std::mem::swap(self, rest);
        }
        for (address, class) in &mut update.peers {
            *class = match *class {
                Some(class) => peers.insert(*address, class),
                None => peers.remove(address),
            };
        }
        self.peers = peers;
        update
    }

    /// The verdict that the node's kernel finds for a connection.
    #[cfg(test)]
    pub(crate) fn allows(&self, connection: &Connection) -> bool {
        let Connection { client, server, .. } = *connection;
        let contains = |ports: &PortSet| ports.contains(connection.protocol, connection.port);
        if client == server
            && let Some(ports) = self.hairpin.get(&client)
        {
            return contains(&self.port_sets[ports]);
        }
        let sides = [
            (&self.egress, client, server),
            (&self.ingress, server, client),
        ];
        sides.into_iter().all(|(tables, pod, other)| {
            let judged = tables.pods.get(&pod).zip(self.class(other));
            judged.is_none_or(|(&profile, class)| {
                self.ports(tables, profile, class).is_some_and(contains)
            })
        })
    }

    /// The verdict that the node's kernel finds for a connection to the node itself.
    #[cfg(test)]
    pub(crate) fn allows_input(&self, connection: &Connection) -> bool {
        self.egress
            .pods
            .get(&connection.client)
            .is_none_or(|profile| {
                let (_, class) = self
                    .own_node
                    .range(..=connection.server)
                    .next_back()
                    .unwrap();
                let ports = self.ports(&self.egress, *profile, *class);
                ports.is_some_and(|ports| ports.contains(connection.protocol, connection.port))
            })
    }

    /// The pods to which policies deny some connection to their own node.
    pub fn kept_from_node(&self) -> BTreeSet<IpAddr> {
        let (classes, all) = (BTreeSet::from_iter(self.own_node.values()), PortSet::all());
        let is_open = |profile| {
            let mut classes = classes.iter();
            classes.all(|class| self.ports(&self.egress, profile, **class) == Some(&all))
        };
        let pods = self.egress.pods.iter();
        let kept = pods.filter(|(_, profile)| !is_open(**profile));
        kept.map(|(pod, _)| *pod).collect()
    }

    /// The ports that an ingress profile opens to every client. A rule that denies a pod also denies
    /// the unknown addresses around it, so the networks stand for all.
    pub fn open_to_all(&self, profile: ProfileId) -> PortSet {
        let classes = BTreeSet::from_iter(self.networks.values());
        classes.into_iter().fold(PortSet::all(), |open, class| {
            let ports = self.ports(&self.ingress, profile, *class);
            ports.map_or_else(PortSet::default, |ports| open.intersection(ports))
        })
    }

    /// The class of an address. `None` if no pod of the node has a profile.
    pub(crate) fn class(&self, address: IpAddr) -> Option<ClassId> {
        self.peers
            .get(&address)
            .copied()
            .or_else(|| self.network(address))
    }

    fn network(&self, address: IpAddr) -> Option<ClassId> {
        Some(*self.networks.range(..=address).next_back()?.1)
    }

    fn ports(
        &self,
        tables: &DirectionTables,
        profile: ProfileId,
        class: ClassId,
    ) -> Option<&PortSet> {
        let ports = tables.verdicts.get(&(profile, class));
        ports.map(|ports| &self.port_sets[ports])
    }

    /// Whether a change may forbid what these tables allow, so that open connections must be judged
    /// again.
    ///
    /// That is assumed of all changes but one: a pod elsewhere comes or goes. This is frequent and
    /// rarely forbids anything, so the ports of its old and new class are compared.
    pub fn may_forbid(&self, update: &Update) -> bool {
        let next = update.rest.as_ref().unwrap_or(self);
        let has_new_rules = |next: &Self| {
            has_new(&self.ingress.pods, &next.ingress.pods)
                || has_new(&self.egress.pods, &next.egress.pods)
                || has_new(&self.hairpin, &next.hairpin)
                || self.networks != next.networks
                || self.own_node != next.own_node
        };
        if update.rest.as_ref().is_some_and(has_new_rules) {
            return true;
        }
        let classes: BTreeSet<_> = update
            .peers
            .iter()
            .filter_map(|(&address, new)| {
                self.class(address)
                    .zip(new.or_else(|| next.network(address)))
            })
            .collect();
        let directions = [(&self.ingress, &next.ingress), (&self.egress, &next.egress)];
        directions.into_iter().any(|(before, after)| {
            let profiles: BTreeSet<_> = after.pods.values().collect();
            profiles.into_iter().any(|&profile| {
                classes.iter().any(|&(old, new)| {
                    let old = self.ports(before, profile, old);
                    let new = next.ports(after, profile, new);
                    old.is_some_and(|old| !new.is_some_and(|new| new.includes(old)))
                })
            })
        })
    }
}

/// Whether a key is new or has another value.
fn has_new<V: PartialEq>(old: &BTreeMap<IpAddr, V>, new: &BTreeMap<IpAddr, V>) -> bool {
    new.iter()
        .any(|(address, value)| old.get(address) != Some(value))
}
