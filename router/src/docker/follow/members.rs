//! Makes the containers in Docker's network pods of this node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wire::Trouble;

use super::Follower;
use crate::docker::api::Docker;
use crate::docker::{Listed, Network};
use crate::endpoints::Container;
use crate::host::Host;

/// A container that starts or stops may lack its port for this long.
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
        self.handles.endpoints.set_docker(containers, ports).await;
        self.report(&strays, network);
        Ok(is_complete)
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
    fn report(&mut self, strays: &[Container], network: &Network) {
        let portless = self.handles.endpoints.docker_without_port();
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
