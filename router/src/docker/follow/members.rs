//! Makes the containers in Docker's network pods of this node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wire::Trouble;

use super::Follower;
use crate::dns::View;
use crate::dns::askers::{Client, Process};
use crate::docker::api::{Docker, Dockerd};
use crate::docker::{Listed, Network};
use crate::endpoints::Container;
use crate::host::Host;

/// A container that stops may lack its port for this long.
const PORTLESS: Duration = Duration::from_secs(8);

/// The further names of running containers, by endpoint and name.
pub(super) type Aliases = BTreeMap<(String, String), Vec<String>>;

impl Follower {
    /// Takes over the running containers. Returns false if one of them is still starting.
    pub(super) async fn follow_members(
        &mut self,
        docker: &mut Docker,
        network: Option<&Network>,
        listed: &[Listed],
    ) -> anyhow::Result<bool> {
        let none = Network::default();
        let network = network.unwrap_or(&none);
        let running = listed.iter().filter_map(|one| {
            let endpoint = network.containers.get(&one.id)?;
            Some((one, endpoint, (endpoint.id.clone(), one.name().to_owned())))
        });
        let running: Vec<_> = running.collect();
        self.aliases
            .retain(|known, _| running.iter().any(|(.., key)| key == known));
        for (one, _, key) in &running {
            if one.has_started() && !self.aliases.contains_key(key) {
                let details = docker.inspect(&one.id).await?.unwrap_or_default();
                self.aliases
                    .insert(key.clone(), details.aliases(&network.name));
            }
        }
        let containers = running.iter().filter_map(|(one, endpoint, key)| {
            one.container(endpoint, self.aliases.get(key).map_or(&[], Vec::as_slice))
        });
        let is_allowed = |one: &Container| {
            network
                .addresses()
                .is_some_and(|own| own.contains(&one.address.addr()))
        };
        let (containers, strays): (Vec<_>, Vec<_>) = containers.partition(is_allowed);
        let ports = self.handles.host.blocking(Host::docker_ports).await??;
        let is_complete = self.aliases.len() == network.containers.len();
        self.follow_clients(docker, &containers).await?;
        self.handles.endpoints.set_docker(containers, ports).await;
        self.report(&strays, network, listed);
        Ok(is_complete)
    }

    /// Tells the DNS server for whom Docker may ask.
    async fn follow_clients(
        &mut self,
        docker: &mut Docker,
        members: &[Container],
    ) -> anyhow::Result<()> {
        let member = |one: &Container| {
            let address = one.address.addr();
            (
                address,
                View::new(&one.pod.namespace, &one.labels, &[address]),
            )
        };
        let mut running = docker.running().await?;
        // One that shares another's namespace has no endpoints, and counts as that one.
        running.retain(|one| one.has_started() && !one.endpoints().is_empty());
        let sees_processes = self.dockerd.is_some_and(Dockerd::shares_process_ids);
        let mut clients = Vec::new();
        for one in &running {
            let endpoints = one.endpoints();
            let mut known = self.clients.iter().flatten();
            let process = match known.find(|known| known.endpoints == endpoints) {
                _ if !sees_processes => Process::Hidden,
                Some(known) if known.process != Process::Known(0) => known.process,
                _ => Process::Known(docker.inspect(&one.id).await?.unwrap_or_default().pid()),
            };
            clients.push(Client {
                name: one.name().to_owned(),
                member: members.iter().find(|own| own.id == one.id).map(member),
                process,
                endpoints,
            });
        }
        let starting = members.iter();
        let starting = starting.filter(|own| running.iter().all(|one| one.id != own.id));
        clients.extend(starting.map(|one| Client {
            name: one.pod.name.clone(),
            member: Some(member(one)),
            process: Process::Starting,
            endpoints: Vec::new(),
        }));
        self.clients = Some(clients);
        self.tell_askers();
        Ok(())
    }

    /// While Docker does not answer, a container has ended if its port is gone. Returns whether there
    /// were any.
    pub(super) async fn forget_ended(&self) -> bool {
        if self.handles.endpoints.docker_ports().is_empty() {
            return false;
        }
        if let Ok(Ok(veths)) = self.handles.host.blocking(Host::veths).await {
            self.handles.endpoints.keep_docker(&veths).await;
        }
        true
    }

    /// Names a container that reaches nobody.
    fn report(&mut self, strays: &[Container], network: &Network, listed: &[Listed]) {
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
        let (Some(first), Some(own)) = (strays.first(), network.addresses()) else {
            return self.handles.conditions.clear(Trouble::DockerAddress);
        };
        let message = format!(
            "the container {} has {}, which other containers may get, so it reaches nobody. Start it \
            without --ip, or with an address of {own}",
            first.pod.name,
            first.address.addr()
        );
        self.handles
            .conditions
            .raise(Trouble::DockerAddress, message);
    }
}
