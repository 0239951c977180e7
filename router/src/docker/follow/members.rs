//! Makes the containers in Docker's network pods of this node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use wire::Trouble;

use super::Follower;
use crate::dns::View;
use crate::dns::askers::{Client, Process, first_processes};
use crate::docker::api::Docker;
use crate::docker::{Endpoint, Listed, Network};
use crate::endpoints::Container;
use crate::host::Host;

/// A container that stops may lack its port for this long.
const PORTLESS: Duration = Duration::from_secs(8);
/// A fixed address may need this long to come from another host.
const MOVING: Duration = Duration::from_secs(2);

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
        let (mut containers, fixed): (Vec<_>, Vec<_>) = containers.partition(is_allowed);
        let (fixed, stray, is_waiting) = self.claim(fixed).await;
        containers.extend(fixed.iter().cloned());
        let ports = self.handles.host.blocking(Host::docker_ports).await??;
        let is_complete = self.aliases.len() == network.containers.len();
        self.follow_clients(docker, &containers, listed).await?;
        self.handles.endpoints.set_docker(containers, ports).await;
        self.announce(&fixed, listed).await;
        let added = self.added_address(network).await?;
        self.report(stray.or(added), listed);
        Ok(is_complete && !is_waiting)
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

    /// Tells the DNS server for whom Docker may ask.
    async fn follow_clients(
        &mut self,
        docker: &mut Docker,
        members: &[Container],
        listed: &[Listed],
    ) -> anyhow::Result<()> {
        let member = |one: &Container| {
            let address = one.address.addr();
            (
                address,
                View::new(&one.pod.namespace, &one.labels, &[address]),
            )
        };
        let mut running = docker.running().await?;
        running.retain(|one| one.has_started() && !one.endpoints().is_empty());
        let known = |one: &Listed| {
            let mut known = self.clients.iter().flatten();
            let known = known.find(|known| known.endpoints == one.endpoints());
            known.map(|known| known.process)
        };
        let processes = match running.iter().all(|one| known(one).is_some()) {
            true => BTreeMap::new(),
            false => spawn_blocking(first_processes).await?,
        };
        let found = |one: &Listed| processes.get(&one.id).copied().map(Process::Known);
        let clients = running.iter().map(|one| Client {
            id: one.id.clone(),
            name: one.name().to_owned(),
            member: members.iter().find(|own| own.id == one.id).map(member),
            further: Vec::new(),
            process: known(one).or_else(|| found(one)).unwrap_or(Process::Hidden),
            endpoints: one.endpoints(),
        });
        let mut clients: Vec<_> = clients.collect();
        let is_starting = |own: &&Container| running.iter().all(|one| one.id != own.id);
        for one in members.iter().filter(is_starting) {
            let mut further = Vec::new();
            let own = listed.iter().filter(|own| own.id == one.id);
            for name in own.flat_map(Listed::networks) {
                if name != self.handles.settings.network.as_str() {
                    let network = docker.network(name).await?.unwrap_or_default();
                    further.extend(network.containers.get(&one.id).and_then(Endpoint::address));
                }
            }
            clients.push(Client {
                id: one.id.clone(),
                name: one.pod.name.clone(),
                member: Some(member(one)),
                further,
                process: self.dockerd.map_or(Process::Hidden, |_| Process::Starting),
                endpoints: Vec::new(),
            });
        }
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
