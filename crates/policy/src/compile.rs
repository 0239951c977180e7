//! Compiles policies to tables.
//!
//! The rules are evaluated once for each profile and class, not for each pod and address.

mod areas;
mod classes;
mod incremental;
mod kinds;
mod limit;
mod profile;
mod rules;
mod steps;
mod work;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub use areas::areas;
use classes::{Classes, Classifier};
pub use incremental::{Claimant, Compiler};
pub use limit::Closed;
#[cfg(test)]
pub(crate) use limit::WORK_FOR_EACH;
use profile::Profile;
use rules::{Rules, port_names};
use steps::Steps;
pub(crate) use work::TooLarge;
use work::{ENTRY, Work};

use crate::cluster::{Cluster, Owner};
use crate::id::{ClassId, Numbers, PortSetId, ProfileId, number};
use crate::ports::PortSet;
use crate::rules::Direction;
use crate::tables::Tables;

type Owners<'a> = BTreeMap<IpAddr, Owner<'a>>;

impl Cluster {
    /// The tables that enforce the policies on the pods of this node.
    pub fn compile(&self, node: &str) -> Tables {
        let tables = self.compile_within(node, usize::MAX);
        tables.expect("there is no limit")
    }

    /// The same, up to an amount of work.
    pub(crate) fn compile_within(&self, node: &str, limit: usize) -> Result<Tables, TooLarge> {
        self.compile_for(&self.owners(), node, limit)
    }

    /// The same for these addresses, instead of those of the cluster's pods and nodes.
    fn compile_for(
        &self,
        owners: &Owners<'_>,
        node: &str,
        limit: usize,
    ) -> Result<Tables, TooLarge> {
        if self.network_policies.is_empty() && self.cluster_policies.is_empty() {
            return Ok(Tables::default());
        }
        let work = Work::up_to(limit);

        let local: Vec<_> = owners
            .iter()
            .filter_map(|(address, owner)| match owner {
                Owner::Pod(pod) if *pod.node == *node => Some((*address, *pod)),
                _ => None,
            })
            .collect();
        let mut rules = Rules::default();
        let mut profiles = |direction| -> Vec<_> {
            let pods = local.iter();
            pods.filter_map(|&(address, pod)| {
                Some((
                    address,
                    pod,
                    Profile::new(self, pod, direction, &mut rules)?,
                ))
            })
            .collect()
        };
        let ingress = profiles(Direction::Ingress);
        let egress = profiles(Direction::Egress);
        if ingress.is_empty() && egress.is_empty() {
            return Ok(Tables::default());
        }
        let used: BTreeSet<_> = egress
            .iter()
            .flat_map(|(_, _, profile)| profile.rules())
            .collect();
        let names = used
            .into_iter()
            .map(|id| rules.get(id).rule)
            .flat_map(port_names)
            .collect();

        let classifier = Classifier::new(self, owners, node, &rules, names, &work)?;
        let mut tables = Tables::default();
        let mut classes = Classes::default();
        classifier.add_networks(&mut tables, &mut classes)?;
        classifier.add_peers(owners, &mut tables, &mut classes)?;
        if !egress.is_empty() {
            let tiers = egress.iter().flat_map(|(_, _, profile)| profile.tiers());
            let tiered = tiers.filter_map(|id| rules.get(id).peers).collect();
            classifier.add_own_node((owners, &tiered), &mut tables, &mut classes)?;
        }
        let own: BTreeMap<_, _> = local
            .iter()
            .map(|&(address, pod)| {
                let id = classifier.class_of(address, Owner::Pod(pod), &mut classes)?;
                Ok((address, id))
            })
            .collect::<Result<_, TooLarge>>()?;
        for (direction, pods) in [
            (&mut tables.ingress, &ingress),
            (&mut tables.egress, &egress),
        ] {
            let mut profiles = BTreeMap::new();
            let mut numbers = Numbers::default();
            for (address, _, profile) in pods {
                let (id, steps) = profiles.entry(profile).or_insert_with(|| {
                    let id = ProfileId(numbers.assign(profile));
                    (id, Steps::new(profile, &rules, &work))
                });
                direction.pods.insert(*address, *id);
                // Both directions must allow the ports at which a pod reaches itself.
                let class = &classes.all[&own[address]];
                let mut allowed = steps.allowed(&steps.matching(class)?, class, true)?;
                if let Some(other) = tables.hairpin.get(address) {
                    allowed = allowed.intersection(&tables.port_sets[other]);
                }
                let ports = add_port_set(allowed, &mut tables.port_sets, &work)?;
                tables.hairpin.insert(*address, ports);
            }
            for (id, steps) in profiles.values() {
                add_verdicts(
                    *id,
                    steps,
                    &classes,
                    &mut direction.verdicts,
                    &mut tables.port_sets,
                    &work,
                )?;
            }
        }
        Ok(tables)
    }
}

/// Adds the ports that a profile allows with each class.
fn add_verdicts(
    profile: ProfileId,
    steps: &Steps<'_>,
    classes: &Classes<'_>,
    verdicts: &mut BTreeMap<(ProfileId, ClassId), PortSetId>,
    port_sets: &mut BTreeMap<PortSetId, PortSet>,
    work: &Work,
) -> Result<(), TooLarge> {
    // Many classes differ in nothing that matters to this profile.
    let mut known = BTreeMap::new();
    for id in classes.relevant(steps.only()) {
        let class = &classes.all[&id];
        let matching = steps.matching(class)?;
        let key = (matching, &class.ports, class.is_own_node, &class.exact);
        let ports = match known.get(&key) {
            Some(ports) => *ports,
            None => {
                let allowed = steps.allowed(&key.0, class, class.is_own_node)?;
                let ports = match allowed.is_empty() {
                    true => None,
                    false => Some(add_port_set(allowed, port_sets, work)?),
                };
                known.insert(key, ports);
                ports
            }
        };
        if let Some(ports) = ports {
            work.spend(ENTRY)?;
            verdicts.insert((profile, id), ports);
        }
    }
    Ok(())
}

fn add_port_set(
    ports: PortSet,
    port_sets: &mut BTreeMap<PortSetId, PortSet>,
    work: &Work,
) -> Result<PortSetId, TooLarge> {
    let mut id = PortSetId(number(&ports));
    while port_sets.get(&id).is_some_and(|other| *other != ports) {
        id.0 = id.0.wrapping_add(1);
    }
    if let Entry::Vacant(vacant) = port_sets.entry(id) {
        work.spend(ports.len() * ENTRY)?;
        vacant.insert(ports);
    }
    Ok(id)
}
