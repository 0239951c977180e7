//! What the router has done in Docker. It has to know that before Docker answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::containers::{Details, fixed_address, set_fixed_address};
use super::{Listed, Network, hosts};
use crate::settings::{DockerChoice, Settings};
use crate::state::{StateDir, StateFile};

/// The content of `docker.json`. Without that file, Docker tells the addresses.
///
/// Running containers keep their addresses in a new network. Asking Docker for one would fix it for
/// good, and the container would fail to start whenever another one has got it first. But Docker
/// allocates the lowest free address. So the containers return in the order of their addresses, and
/// the new network reserves the gaps between them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerState {
    /// The addresses of the network in Docker; `None` if there is none.
    pub addresses: Option<IpNet>,
    /// The containers that the router takes out of the network and has to connect again, by ID, with
    /// their settings.
    pub returning: BTreeMap<String, Value>,
    /// The addresses that Docker had allocated to these containers. An entry stays while the
    /// container is pinned.
    pub held: BTreeMap<String, IpAddr>,
    /// Whether the host has containers of several Compose projects.
    pub has_projects: bool,
    /// With policies, the subnets of the other networks that weft's containers are in.
    pub other_subnets: BTreeSet<IpNet>,
}

impl DockerState {
    /// See [`ContainerRules::is_gated`](crate::rules::ContainerRules::is_gated).
    pub fn is_gated(&self, settings: &Settings) -> bool {
        let follows_docker = !settings.kubernetes && settings.docker != DockerChoice::Off;
        follows_docker && (settings.has_policies || self.has_projects)
    }

    /// The subnets of the [`OtherGate`](crate::rules::OtherGate).
    pub fn gated_subnets(&self, settings: &Settings) -> BTreeSet<IpNet> {
        let subnets = self.other_subnets.iter().copied();
        subnets.filter(|_| self.is_gated(settings)).collect()
    }

    /// Replaces the file, and returns at once.
    pub fn store(&self, state: &StateDir) {
        // Strings and numbers can always be written as JSON.
        state.store(
            StateFile::Docker,
            serde_json::to_vec(self).unwrap_or_default(),
        );
    }

    /// Records a container before it is disconnected. A fixed address stays if it is in the range.
    pub(super) fn record(&mut self, id: &str, details: &Details, network: &str, range: IpNet) {
        let mut chosen = details.chosen(network);
        let held = self.held.get(id).copied();
        if fixed_address(&chosen).is_some_and(|own| Some(own) == held || !range.contains(&own)) {
            set_fixed_address(&mut chosen, None);
        }
        if !self.has_lost_settings(id, &chosen) {
            self.returning.insert(id.to_owned(), chosen);
        }
        let is_dynamic = self.returning.get(id).and_then(fixed_address).is_none();
        match details.address(network).filter(|_| is_dynamic) {
            Some(address) => self.held.insert(id.to_owned(), address),
            None => self.held.remove(id),
        };
    }

    /// Drops the fixed addresses in Docker's former half. Its block is no longer this node's, so the
    /// containers would reach nobody.
    pub(super) fn release(&mut self, former: IpNet) {
        for chosen in self.returning.values_mut() {
            if fixed_address(chosen).is_some_and(|own| former.contains(&own)) {
                set_fixed_address(chosen, None);
            }
        }
    }

    /// Whether Docker has connected a returning container by itself, without its settings. It does
    /// that at the start of a container without a network.
    pub(super) fn has_lost_settings(&self, id: &str, chosen: &Value) -> bool {
        let is_empty = |all: &Value| all.as_object().is_none_or(serde_json::Map::is_empty);
        is_empty(chosen) && self.returning.get(id).is_some_and(|all| !is_empty(all))
    }

    /// Whether the router has fixed a container's address, because an unreserved lower one was free.
    /// That is undone when the container stops.
    pub(super) fn is_pinned(&self, one: &Listed, network: &str) -> bool {
        let held = self.held.get(&one.id);
        held.is_some_and(|held| one.fixed_address(network) == Some(*held))
    }

    /// The addresses of Docker's half below that of a returning container that none of them needs.
    pub(super) fn gaps(&self, half: IpNet, range: IpNet) -> Vec<IpAddr> {
        let held = self.returning.keys().filter_map(|id| self.held.get(id));
        let mut needed: BTreeSet<_> = held.copied().filter(|own| half.contains(own)).collect();
        let highest = needed.last().copied();
        needed.extend(self.returning.values().filter_map(fixed_address));
        let below = hosts(half, range).take_while(|address| Some(*address) < highest);
        below.filter(|address| !needed.contains(address)).collect()
    }

    /// Selects the one of the `waiting` containers to connect next, and gives its settings.
    pub(super) fn next_join(
        &self,
        waiting: &BTreeSet<String>,
        network: &Network,
    ) -> Option<(String, Value)> {
        let free: Vec<_> = network.free().collect();
        let kept = |id: &String| self.held.get(id).filter(|held| free.contains(held));
        // Those without a place come last, so that they take no other container's.
        let all = self
            .returning
            .iter()
            .filter(|(id, _)| waiting.contains(*id));
        let (id, chosen) = all.min_by_key(|(id, chosen)| {
            (
                fixed_address(chosen).is_none(),
                kept(id).is_none(),
                kept(id),
            )
        })?;
        let mut chosen = chosen.clone();
        if let Some(address) = kept(id).filter(|kept| free.first() != Some(kept)) {
            set_fixed_address(&mut chosen, Some(*address));
        }
        Some((id.clone(), chosen))
    }
}
