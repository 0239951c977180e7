//! Tells the DNS server which names Docker's containers have, in which networks.

use std::collections::{BTreeMap, BTreeSet};

use super::Follower;
use crate::dns::local::{LocalContainer, LocalEndpoint, Scope};
use crate::docker::api::{Docker, DockerError};
use crate::docker::{Details, Endpoint, Listed, Network};
use crate::inventory::valid_names;

/// The details of running containers, by name and endpoints. Docker's list lacks their aliases.
#[derive(Debug, Default)]
pub(super) struct Inspected(BTreeMap<(String, Vec<String>), Details>);

impl Inspected {
    fn key(one: &Listed) -> (String, Vec<String>) {
        (one.name().to_owned(), one.endpoints())
    }

    fn get(&self, one: &Listed) -> Option<&Details> {
        self.0.get(&Self::key(one))
    }

    /// A container's names in a network. Until it has started, its labels tell its service.
    pub(super) fn names(&self, one: &Listed, network: &str) -> Vec<String> {
        let aliases = self.get(one).map(|details| details.aliases(network));
        let aliases = aliases.unwrap_or_else(|| valid_names(one.service()));
        valid_names([one.name().to_owned()].into_iter().chain(aliases))
    }
}

impl Follower {
    /// Inspects the containers in the network and their neighbours in others.
    pub(super) async fn follow_names(
        &mut self,
        docker: &mut Docker,
        network: &Network,
        all: &[Listed],
    ) -> Result<(), DockerError> {
        let members = all
            .iter()
            .filter(|one| one.network_id(&network.name).is_some());
        let shared: BTreeSet<_> = members.flat_map(Listed::networks).collect();
        let is_near = |one: &&Listed| one.networks().any(|name| shared.contains(name));
        let mut before = std::mem::take(&mut self.inspected);
        for one in all.iter().filter(is_near).filter(|one| one.has_started()) {
            let key = Inspected::key(one);
            let details = match before.0.remove(&key) {
                Some(details) => details,
                None => docker.inspect(&one.id).await?.unwrap_or_default(),
            };
            self.inspected.0.insert(key, details);
        }
        let siblings: Vec<_> = control::Network::on_this_host().collect();
        let endpoint = |one: &Listed, name: &str| {
            let scope = match name == network.name {
                true => Scope::Own,
                false if siblings.iter().any(|other| other.as_str() == name) => Scope::Sibling,
                false => Scope::Private(name.to_owned()),
            };
            // The network lists an address before the container does.
            let own = network.containers.get(&one.id).and_then(Endpoint::address);
            LocalEndpoint {
                addresses: match scope {
                    Scope::Own => Vec::from_iter(own.map(|own| own.addr())),
                    Scope::Sibling | Scope::Private(_) => one.addresses(name),
                },
                network: scope,
                names: self.inspected.names(one, name),
            }
        };
        let containers = all.iter().map(|one| LocalContainer {
            project: one.project(),
            services: valid_names(one.service().into_iter().chain(one.dependencies())),
            has_started: one.has_started(),
            endpoints: one.networks().map(|name| endpoint(one, name)).collect(),
            links: self
                .inspected
                .get(one)
                .map(Details::links)
                .unwrap_or_default(),
        });
        self.containers = containers.collect();
        self.tell_dns();
        Ok(())
    }
}
