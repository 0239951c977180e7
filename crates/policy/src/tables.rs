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

impl Tables {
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

    /// The class of an address. `None` if no pod of the node has a profile.
    pub(crate) fn class(&self, address: IpAddr) -> Option<ClassId> {
        let network = || Some(self.networks.range(..=address).next_back()?.1);
        self.peers.get(&address).or_else(network).copied()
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

    /// Whether the next tables may forbid what these allow, so that open connections must be judged
    /// again.
    ///
    /// That is assumed of all changes but one: a pod elsewhere comes or goes. This is frequent and
    /// rarely forbids anything, so the ports of its old and new class are compared.
    pub fn may_forbid(&self, next: &Self) -> bool {
        if has_new(&self.ingress.pods, &next.ingress.pods)
            || has_new(&self.egress.pods, &next.egress.pods)
            || has_new(&self.hairpin, &next.hairpin)
            || self.networks != next.networks
        {
            return true;
        }
        let addresses = self.peers.keys().chain(next.peers.keys());
        let addresses =
            addresses.filter(|address| self.peers.get(address) != next.peers.get(address));
        let classes: BTreeSet<_> = addresses
            .filter_map(|&address| self.class(address).zip(next.class(address)))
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
