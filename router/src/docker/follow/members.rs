//! Makes the containers in Docker's network pods of this node.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use wire::Trouble;

use super::Follower;
use crate::docker::api::{Docker, DockerError};
use crate::docker::state::DockerState;
use crate::docker::{Endpoint, Listed, Network};
use crate::endpoints::Container;
use crate::host::Host;
use crate::rules::OtherGate;

/// The subject of the condition for containers that cannot be admitted.
const HELD: &str = "Docker";
/// A container that stops may lack its port for this long.
const PORTLESS: Duration = Duration::from_secs(8);
/// A fixed address may need this long to come from another host.
const MOVING: Duration = Duration::from_secs(2);

impl Follower {
    /// Takes over the running containers, from the lists of the network and of all. Returns false
    /// if one of them is still starting.
    pub(super) async fn follow_members(
        &mut self,
        docker: &mut Docker,
        network: Option<&Network>,
        listed: &[Listed],
        all: &[Listed],
    ) -> anyhow::Result<bool> {
        let none = Network::default();
        let network = network.unwrap_or(&none);
        self.follow_names(docker, network, all).await?;
        let running = || {
            listed
                .iter()
                .filter_map(|one| Some((one, network.containers.get(&one.id)?)))
        };
        let others = self.other_networks(docker, listed).await?;
        let is_gated = self.close_gate(all, &others).await;
        // A network lists an address before the container does.
        let other_addresses = |id| {
            let endpoints = others.iter().filter_map(|other| other.containers.get(id));
            endpoints.flat_map(Endpoint::addresses).collect()
        };
        let containers = running().filter_map(|(one, endpoint)| {
            Some(Container {
                other_addresses: other_addresses(&one.id),
                ..one.container(endpoint, &self.inspected.names(one, &network.name))?
            })
        });
        let is_allowed = |one: &Container| {
            network
                .addresses()
                .is_some_and(|own| own.contains(&one.address.addr()))
        };
        let (mut containers, fixed): (Vec<_>, Vec<_>) = containers.partition(is_allowed);
        let (fixed, stray, is_waiting) = self.claim(fixed).await;
        containers.extend(fixed.iter().cloned());
        let ports = self.handles.host.blocking(Host::docker_ports).await??;
        let is_complete =
            running().filter(|(one, _)| one.has_started()).count() == network.containers.len();
        let held = self.handles.endpoints.set_docker(containers, ports).await;
        let rules = &self.handles.rules;
        rules.set_other_gate(OtherGate::default()).await;
        let portless = self.handles.endpoints.docker_without_port();
        let is_starting =
            |one: &Listed| !one.has_started() && portless.iter().any(|name| name == one.name());
        self.awaits_port = is_gated && listed.iter().any(is_starting);
        let is_waiting = is_waiting || held.is_some();
        let conditions = &self.handles.conditions;
        match held {
            Some(why) => conditions.raise_for(Trouble::PoliciesWaiting, HELD, why),
            None => conditions.clear_for(Trouble::PoliciesWaiting, HELD),
        }
        self.announce(&fixed, listed).await;
        let added = self.added_address(network).await?;
        self.report(stray.or(added), listed);
        Ok(is_complete && !is_waiting)
    }

    /// Closes new containers until they are admitted, if it matters who they are: with policies, and
    /// with several projects, whose names must not mix. Returns whether it does.
    async fn close_gate(&mut self, all: &[Listed], others: &[Network]) -> bool {
        let projects: BTreeSet<_> = all.iter().filter_map(Listed::project).collect();
        self.save(DockerState {
            has_projects: projects.len() > 1,
            other_subnets: others.iter().flat_map(Network::subnets).collect(),
            ..self.state.clone()
        });
        let is_gated = self.state.is_gated(&self.handles.settings);
        self.handles.rules.set_gated(is_gated).await;
        is_gated
    }

    /// With policies, Docker's own networks that these containers are in.
    async fn other_networks(
        &self,
        docker: &mut Docker,
        members: &[Listed],
    ) -> Result<Vec<Network>, DockerError> {
        let (settings, mut found) = (&self.handles.settings, Vec::new());
        if !settings.has_policies {
            return Ok(found);
        }
        let mut names: BTreeSet<_> = members.iter().flat_map(Listed::all_networks).collect();
        names.remove(settings.network.as_str());
        // Each of weft's networks has its own policies.
        for sibling in control::Network::on_this_host() {
            names.remove(sibling.as_str());
        }
        for name in names {
            found.extend(docker.network(name).await?);
        }
        Ok(found)
    }

    /// The containers whose address from `--ip` this node can get, what is wrong with another one,
    /// and whether an address may still arrive.
    async fn claim(&mut self, fixed: Vec<Container>) -> (Vec<Container>, Option<String>, bool) {
        let before = std::mem::take(&mut self.unclaimed);
        let (mut admitted, mut stray, mut is_waiting) = (Vec::new(), None, false);
        for one in fixed {
            let Err(error) = self.handles.endpoints.claim_docker(&one).await else {
                admitted.push(one);
                continue;
            };
            let since = before.get(&one.id).copied().unwrap_or_else(Instant::now);
            match since.elapsed() < MOVING {
                true => is_waiting = true,
                false => {
                    let (name, address) = (&one.pod.name, one.address.addr());
                    stray.get_or_insert(format!(
                        "the container {name} has {address}, and reaches nobody: {error}"
                    ));
                }
            }
            self.unclaimed.insert(one.id, since);
        }
        (admitted, stray, is_waiting)
    }

    /// Announces each container with a fixed address once it runs, because it may have moved here.
    async fn announce(&mut self, fixed: &[Container], listed: &[Listed]) {
        let runs = |one: &&Container| listed.iter().any(|is| is.id == one.id && is.has_started());
        let before = std::mem::take(&mut self.announced);
        for one in fixed.iter().filter(runs) {
            self.announced.insert(one.id.clone());
            let address = one.address.addr();
            let announce = move |host: &mut Host| host.announce_container(address);
            if !before.contains(&one.id)
                && let Ok(Err(error)) = self.handles.host.blocking(announce).await
            {
                tracing::warn!(%address, %error, "cannot announce a container");
            }
        }
    }

    /// Names an address that a container has added, and that the guard drops.
    async fn added_address(&self, network: &Network) -> anyhow::Result<Option<String>> {
        let (settings, endpoints) = (&self.handles.settings, &self.handles.endpoints);
        let ports = endpoints.docker_ports();
        let Some(own) = network.addresses().filter(|_| !ports.is_empty()) else {
            return Ok(None);
        };
        let read = move |host: &mut Host| host.all_addresses_behind(&ports);
        // A container may end meanwhile.
        let found = self.handles.host.blocking(read).await?.unwrap_or_default();
        let (pods, fixed) = (endpoints.pods(), settings.fixed_subnet());
        Ok(found.into_iter().find_map(|(port, added)| {
            let (added, pod) = (
                added.addr(),
                pods.iter().find(|pod| pod.node_interface == port)?,
            );
            let is_shared = [Some(own), fixed]
                .iter()
                .flatten()
                .any(|net| net.contains(&added));
            let remedy = match (settings.spoof_guard, fixed) {
                _ if !settings.ranges.contains(added) || pod.addresses.contains(&added) => None,
                (true, _) => Some("shared addresses need --spoof-guard off".to_owned()),
                _ if is_shared => None,
                (_, fixed) => Some(format!("use an address of {}", fixed.unwrap_or(own))),
            };
            let name = &pod.name;
            Some(format!(
                "the container {name} has added {added}, which nobody reaches: {}",
                remedy?
            ))
        }))
    }

    /// While Docker does not answer, a container has ended if its port is gone. Returns whether there
    /// were any.
    pub(super) async fn forget_ended(&self) -> bool {
        if self.handles.endpoints.docker_ports().is_empty() {
            return false;
        }
        if let Ok(veths) = self.handles.host.blocking(Host::veths).await
            && let Some(veths) = veths.or_warn("cannot list the pods' interfaces")
        {
            self.handles.endpoints.keep_docker(&veths).await;
        }
        true
    }

    /// Names a container that reaches nobody.
    fn report(&mut self, stray: Option<String>, listed: &[Listed]) {
        let runs = |name: &String| {
            listed
                .iter()
                .any(|one| one.name() == name && one.has_started())
        };
        let portless = self.handles.endpoints.docker_without_port();
        let portless = portless.into_iter().find(runs);
        let last = self
            .portless
            .take()
            .filter(|(name, _)| portless.as_ref() == Some(name));
        self.portless = last.or_else(|| Some((portless?, Instant::now())));
        let lost = self
            .portless
            .as_ref()
            .filter(|(_, since)| since.elapsed() > PORTLESS);
        if let Some((name, _)) = lost {
            let message = format!(
                "the container {name} has lost its interface, so it reaches nobody: docker restart {name}"
            );
            return self
                .handles
                .conditions
                .raise(Trouble::DockerAddress, message);
        }
        let conditions = &self.handles.conditions;
        match stray {
            Some(message) => conditions.raise(Trouble::DockerAddress, message),
            None => conditions.clear(Trouble::DockerAddress),
        }
    }
}
