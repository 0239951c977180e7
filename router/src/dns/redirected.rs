//! Selects the names whose queries the rules send to the router.
//!
//! Docker's resolver keeps each name for which it has the right answer. So the containers of one
//! host find each other while the router is stopped, and lookups of weft's other names fail.

use std::collections::BTreeSet;
use std::net::IpAddr;

use control::{Lookup, PODMAN_DOMAIN};

use super::Directory;
use super::directory::{is_healthy, project, reverse_name};
use super::local::LocalContainer;
use super::rules::name_hashes;

/// The hashes for the host's rules.
pub(super) fn on_host(names: &Directory) -> BTreeSet<u32> {
    let mut hashes = BTreeSet::new();
    spell(names, |_, spelling| hashes.extend(name_hashes(spelling)));
    hashes
}

/// Calls `each` with all that a client may ask for, except in the domain. It also gets the
/// container's name if Docker's resolver knows the spelling, or the reverse name of an address.
fn spell(names: &Directory, mut each: impl FnMut(Option<&str>, &str)) {
    let running = names.all().map(|(name, pod)| (name, project(pod)));
    // Docker knows a stranger's container before the router does.
    let local: BTreeSet<_> = names.docker.names().collect();
    let contested = names.services.names().filter(|name| {
        names.services.projects(name).nth(1).is_some()
            || local.contains(name) && names.is_contested(name)
    });
    let all: BTreeSet<_> = running.chain(contested.map(|name| (name, None))).collect();
    for (name, project) in all {
        let short = [name.to_owned(), format!("{name}.{}", names.network)];
        for spelling in &short {
            each(Some(name), spelling);
        }
        let full = project.map(|project| names.full_name(name, project));
        for spelling in short
            .into_iter()
            .chain([format!("{name}.{}", names.domain)])
            .chain(full)
        {
            for domain in names.search.before(&spelling) {
                each(None, &format!("{spelling}.{domain}"));
            }
        }
    }
    let addresses: BTreeSet<_> = names.all().flat_map(|(_, pod)| &pod.addresses).collect();
    for reverse in addresses.into_iter().copied().map(reverse_name) {
        each(Some(&reverse), &reverse);
    }
}

/// The hashes for the rules in Docker's containers.
#[derive(Debug)]
pub(super) struct InContainers<'a> {
    names: &'a Directory,
    /// Those that all containers have.
    common: BTreeSet<u32>,
    /// The spellings that Docker may answer for some containers.
    local: BTreeSet<String>,
}

impl<'a> InContainers<'a> {
    pub(super) fn new(names: &'a Directory) -> Self {
        let (mut of_docker, known) = (BTreeSet::new(), BTreeSet::from_iter(names.docker.names()));
        for one in &names.docker.containers {
            if let Some(own) = one.own().filter(|own| !own.addresses.is_empty()) {
                of_docker.extend(
                    own.names
                        .iter()
                        .filter(|name| !names.is_contested(name))
                        .filter(|name| names.own.find(name).all(is_healthy))
                        .cloned(),
                );
                of_docker.extend(own.addresses.iter().copied().map(reverse_name));
            }
        }
        let (mut common, mut local) = (BTreeSet::new(), BTreeSet::new());
        spell(names, |name, spelling| match name {
            Some(name) if of_docker.contains(name) => {}
            Some(name) if known.contains(name) => {
                local.insert(spelling.to_owned());
            }
            None if spelling.ends_with(PODMAN_DOMAIN) => {}
            _ => common.extend(name_hashes(spelling)),
        });
        Self {
            names,
            common,
            local,
        }
    }

    /// The hashes for the container with this address.
    pub(super) fn hashes(&self, address: IpAddr) -> BTreeSet<u32> {
        let client = self.names.listed(address);
        let mut hashes = self.common.clone();
        for name in &self.local {
            if !client.is_some_and(|client| self.is_docker_right(name, address, client)) {
                hashes.extend(name_hashes(name));
            }
        }
        hashes
    }

    /// Whether Docker has the right container for this client, and no wrong one.
    fn is_docker_right(&self, name: &str, address: IpAddr, client: &LocalContainer) -> bool {
        let docker = &self.names.docker;
        if client.links.contains_key(name) {
            return true;
        }
        let Some(Lookup::Addresses(right)) = self.names.look_up_inside(name, address) else {
            return false;
        };
        // Docker ignores health checks.
        let own = self
            .names
            .stems(name)
            .flat_map(|stem| self.names.own.find(stem));
        let mut unhealthy = own.filter(|pod| !is_healthy(pod));
        if unhealthy.any(|pod| !pod.addresses.iter().any(|own| right.contains(own)))
            && docker.private(client, name).is_none()
        {
            return false;
        }
        let is_right = |one: &&LocalContainer| {
            let mut addresses = one.endpoints.iter().flat_map(|own| &own.addresses);
            addresses.any(|own| right.contains(own))
        };
        docker
            .containers
            .iter()
            .find(is_right)
            .is_some_and(|right| {
                let others = docker
                    .containers
                    .iter()
                    .filter(|one| one.own().is_some() && !one.has_started);
                // Docker tells a container's aliases only after its start.
                let others = others.filter_map(|one| one.project.as_deref());
                let others = others.filter(|other| Some(*other) != right.project.as_deref());
                self.names.stems(name).all(|stem| {
                    docker.named(stem).all(|one| one.project == right.project)
                        && !others
                            .clone()
                            .any(|other| self.names.belongs_to(stem, other))
                })
            })
    }
}
