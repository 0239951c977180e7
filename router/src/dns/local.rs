//! The containers of this host's Docker, and so the names that its own resolver has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::rules::HostAskers;
use crate::host::Dockerd;
use crate::inventory::ComposeService;

/// What the DNS server knows of Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalDocker {
    /// Its latest process, which may have ended. `None` if the router sees none.
    pub daemon: Option<Dockerd>,
    /// Whether it has the network.
    pub has_network: bool,
    /// How rules recognise the queries that it forwards from the host.
    pub host: HostAskers,
    /// Its containers, running or not. Empty until it has listed them.
    pub containers: Vec<LocalContainer>,
}

/// A container of Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalContainer {
    /// Its Compose project.
    pub project: Option<String>,
    /// Its Compose service, and those that it depends on.
    pub services: Vec<String>,
    /// Whether its start is over.
    pub has_started: bool,
    /// Its places in the networks that have DNS.
    pub endpoints: Vec<LocalEndpoint>,
    /// The aliases of `--link`, each with the name of its container.
    pub links: BTreeMap<String, String>,
}

/// A container's place in a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalEndpoint {
    /// The network.
    pub network: Scope,
    /// Empty while the container does not run.
    pub addresses: Vec<IpAddr>,
    /// The container's names there.
    pub names: Vec<String>,
}

/// A network in Docker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// That of this router.
    Own,
    /// That of another router on this host.
    Sibling,
    /// One without weft, by name.
    Private(String),
}

impl LocalEndpoint {
    const fn is_of_weft(&self) -> bool {
        !matches!(self.network, Scope::Private(_))
    }

    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }
}

impl LocalContainer {
    /// Its place in this router's network.
    pub(super) fn own(&self) -> Option<&LocalEndpoint> {
        self.endpoints.iter().find(|one| one.network == Scope::Own)
    }
}

impl LocalDocker {
    fn endpoints(&self) -> impl Iterator<Item = (&LocalContainer, &LocalEndpoint)> {
        let all = self.containers.iter();
        all.flat_map(|one| one.endpoints.iter().map(move |endpoint| (one, endpoint)))
    }

    /// The names of all containers and links, some of them several times.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let links = self.containers.iter().flat_map(|one| one.links.keys());
        self.endpoints()
            .flat_map(|(_, one)| &one.names)
            .chain(links)
            .map(String::as_str)
    }

    /// The container with this address in any network of weft.
    pub(super) fn member(&self, address: IpAddr) -> Option<&LocalContainer> {
        let mut all = self.endpoints();
        let found = all.find(|(_, one)| one.is_of_weft() && one.addresses.contains(&address));
        found.map(|(container, _)| container)
    }

    /// Whether a container with one of these addresses has started outside this router's network.
    pub(super) fn has_started_outside(&self, addresses: &[IpAddr]) -> bool {
        let mut outside = self
            .endpoints()
            .filter(|(one, _)| one.has_started && one.own().is_none());
        outside.any(|(_, one)| one.addresses.iter().any(|own| addresses.contains(own)))
    }

    /// The containers that have this name in any network of weft, or will have it once they start.
    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a LocalContainer> {
        let found = self
            .endpoints()
            .filter(|(_, one)| one.is_of_weft() && one.has(name));
        found.map(|(container, _)| container)
    }

    /// The running containers in a client's private networks.
    pub(super) fn neighbours<'a>(
        &'a self,
        client: &'a LocalContainer,
    ) -> impl Iterator<Item = (&'a LocalContainer, &'a LocalEndpoint)> {
        let private = client.endpoints.iter().filter(|one| !one.is_of_weft());
        private.flat_map(move |own| {
            let all = self.endpoints();
            all.filter(|(_, one)| one.network == own.network && !one.addresses.is_empty())
        })
    }

    /// The addresses of a name in the first of a client's private networks that has it.
    pub(super) fn private(&self, client: &LocalContainer, name: &str) -> Option<Vec<IpAddr>> {
        let found = || {
            self.neighbours(client)
                .map(|(_, one)| one)
                .filter(|one| one.has(name))
        };
        let network = &found().next()?.network;
        let there = found().filter(|one| one.network == *network);
        Some(
            there
                .flat_map(|one| one.addresses.iter().copied())
                .collect(),
        )
    }

    /// The services of the projects that use weft, also those in their private networks.
    pub(super) fn services(&self) -> BTreeSet<ComposeService> {
        let of_weft = self.endpoints().filter(|(_, one)| one.is_of_weft());
        let projects: BTreeSet<_> = of_weft
            .filter_map(|(one, _)| one.project.as_ref())
            .collect();
        let mut services = BTreeSet::new();
        for one in &self.containers {
            if let Some(project) = one.project.as_ref().filter(|own| projects.contains(own)) {
                services.extend(one.services.iter().map(|name| ComposeService {
                    name: name.clone(),
                    project: project.clone(),
                }));
            }
        }
        services
    }
}
