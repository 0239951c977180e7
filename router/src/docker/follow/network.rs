//! Makes the network in Docker, and makes it anew if it is gone or wrong.

use anyhow::{Context as _, bail};
use ipnet::IpNet;
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::Follower;
use crate::docker::api::{Docker, DockerError};
use crate::docker::state::DockerState;
use crate::docker::{Listed, Network, Step, Wanted, hosts, protection};
use crate::rules::DockerShare;
use crate::state::{PATIENCE, StateFile};

impl Follower {
    /// Takes the next step towards the wanted network. Returns false if another one follows.
    pub(super) async fn keep_network(
        &mut self,
        docker: &mut Docker,
        found: Option<&Network>,
        listed: &[Listed],
    ) -> anyhow::Result<bool> {
        let (settings, conditions) = (
            self.handles.settings.clone(),
            self.handles.conditions.clone(),
        );
        let name = settings.network.as_str();
        if found.is_some_and(|found| !found.is_of(&settings.bridge)) {
            let message = format!(
                "Docker has a network {name} that this router did not create and does not change. Remove \
                it with `docker network rm {name}`, or set --docker off"
            );
            conditions.raise(Trouble::DockerOutdated, message);
            return self.note(None).await.map(|()| true);
        }
        if settings.ranges.ring().addr().is_ipv6() {
            tracing::debug!("no network in Docker, which needs an IPv4 range");
            return Ok(true);
        }
        let now = found.and_then(Network::addresses);
        if now.is_some() {
            self.note(now).await?;
        }
        let Some(addresses) = self.reserve(now).await? else {
            return Ok(false);
        };
        let share = DockerShare::of(self.state.addresses.and(Some(addresses)));
        self.handles.rules.set_docker(share).await;
        let wanted = Wanted {
            name: name.to_owned(),
            bridge: settings.bridge.clone(),
            gateway: self.handles.endpoints.lasting_gateway().await?,
            addresses,
            mtu: self.handles.mtu,
            masquerade: settings.masquerade,
            api: docker.api,
        };
        let step = wanted.step(found);
        let mut remedies = Vec::from_iter(check_protection(found).await?);
        if let Step::Postpone(remedy) = &step {
            remedies.push(remedy.clone());
        }
        match remedies.is_empty() {
            true => conditions.clear(Trouble::DockerOutdated),
            false => conditions.raise(Trouble::DockerOutdated, remedies.join("; ")),
        }
        match (step, found) {
            (Step::Remove, Some(found)) => {
                self.take_out(docker, listed.iter().collect(), addresses)
                    .await?;
                docker
                    .remove(&found.id)
                    .await
                    .context("cannot remove the old one")?;
                tracing::info!(network = name, "outdated network removed from Docker");
                self.create(docker, &wanted).await.map(|()| false)
            }
            (_, Some(found)) => {
                self.check_room(found, addresses);
                self.bring_back(docker, found, listed, addresses).await
            }
            (_, None) => self.create(docker, &wanted).await.map(|()| false),
        }
    }

    async fn create(&mut self, docker: &mut Docker, wanted: &Wanted) -> anyhow::Result<()> {
        // Docker goes on without its client. A router that stopped now would delete the bridge
        // meanwhile, and have no record of the network.
        let _until_noted = self.stop_lock.clone().lock_owned().await;
        // A container may start at once. But if Docker refuses, it may have another network in the
        // range, which the guard would cut off.
        if !self.is_refused {
            let share = DockerShare::Addresses(wanted.addresses);
            self.handles.rules.set_docker(share).await;
        }
        let created = docker.create(wanted.request()).await;
        self.is_refused = matches!(created, Err(DockerError::Refused(..)));
        if self.is_refused {
            self.handles.rules.set_docker(DockerShare::NoNetwork).await;
            self.note(None).await?;
        }
        created.context("cannot create it")?;
        tracing::info!(network = wanted.name, addresses = %wanted.addresses, "network created in Docker");
        self.note(Some(wanted.addresses)).await
    }

    /// Records which addresses Docker's network has.
    pub(super) async fn note(&mut self, addresses: Option<IpNet>) -> anyhow::Result<()> {
        if addresses == self.state.addresses {
            return Ok(());
        }
        self.handles
            .rules
            .set_docker(DockerShare::of(addresses))
            .await;
        self.handles
            .host
            .blocking(move |host| host.share_bridge(addresses.is_some()))
            .await?;
        let state = DockerState {
            addresses,
            ..self.state.clone()
        };
        self.save(state);
        self.tell_dns();
        Ok(())
    }

    /// Takes containers out of their network. They are recorded first, so that a router which is
    /// killed now still brings them back.
    async fn take_out(
        &mut self,
        docker: &mut Docker,
        containers: Vec<&Listed>,
        addresses: IpNet,
    ) -> anyhow::Result<()> {
        let name = self.handles.settings.network.to_string();
        let mut kept = vec![addresses];
        kept.extend(self.handles.settings.fixed_subnet());
        let mut state = self.state.clone();
        for container in &containers {
            if let Some(details) = docker.inspect(&container.id).await? {
                state
                    .returning
                    .insert(container.id.clone(), details.chosen(&name, &kept));
            }
        }
        let before = self.state.clone();
        self.save(state);
        if !containers.is_empty()
            && let Err(error) = self.handles.state.saved(StateFile::Docker, PATIENCE).await
        {
            self.save(before);
            bail!("cannot write to the state directory: {error}");
        }
        for container in containers {
            let left = docker.leave(&name, &container.id).await;
            if left.is_err() && docker.inspect(&container.id).await?.is_some() {
                left.with_context(|| format!("cannot disconnect {}", container.name()))?;
            }
        }
        Ok(())
    }

    /// Connects the containers of an earlier network. Those that were stopped when it was removed
    /// would not start otherwise. Returns whether there were none.
    async fn bring_back(
        &mut self,
        docker: &mut Docker,
        network: &Network,
        listed: &[Listed],
        addresses: IpNet,
    ) -> anyhow::Result<bool> {
        let is_stale = |one: &&Listed| {
            one.network_id(&network.name)
                .is_some_and(|id| !id.is_empty() && id != network.id)
        };
        let stale: Vec<_> = listed.iter().filter(is_stale).collect();
        if stale.is_empty() && self.state.returning.is_empty() {
            docker.remove_stand_ins(&network.name, listed).await?;
            return Ok(true);
        }
        self.take_out(docker, stale, addresses).await?;
        let mut members = docker.containers().await?;
        members.retain(|one| one.network_id(&network.name).is_some());
        let mut state = self.state.clone();
        let mut refused = None;
        for (id, chosen) in self.state.returning.clone() {
            let is_back = members.iter().any(|member| member.id == id);
            if !is_back && let Some(details) = docker.inspect(&id).await? {
                if let Some(former) = details.host_config.network_id() {
                    docker.add_stand_in(former, &network.name).await?;
                }
                match docker.join(&network.name, &id, &chosen).await {
                    Ok(()) => {
                        tracing::info!(container = id, "container connected to the new network")
                    }
                    Err(error @ DockerError::Refused(..)) => {
                        refused = Some(format!(
                            "cannot connect the container {id} again: {error}. Remove it, and create it again"
                        ));
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            state.returning.remove(&id);
        }
        self.save(state);
        match refused {
            Some(refused) => bail!(refused),
            None => Ok(false),
        }
    }

    fn check_room(&self, network: &Network, addresses: IpNet) {
        let (used, room) = (
            network.containers.len(),
            hosts(addresses, self.handles.settings.ranges.ring()).count(),
        );
        match used < room {
            true => self.handles.conditions.clear(Trouble::DockerFull),
            false => {
                let message = format!(
                    "{used} containers use all of Docker's addresses on this host, {addresses}: start \
                    more on another host"
                );
                self.handles.conditions.raise(Trouble::DockerFull, message);
            }
        }
    }
}

/// Installs the [`protection`] of a network that needs it. Returns the remedy if that fails.
async fn check_protection(network: Option<&Network>) -> anyhow::Result<Option<String>> {
    let bridge = network.and_then(Network::unprotected_bridge);
    let Some(bridge) = bridge
        .filter(|_| protection::has_systemd())
        .map(str::to_owned)
    else {
        return Ok(None);
    };
    let install = move || {
        let error = protection::install(&bridge).err()?;
        Some(format!(
            "a boot without this router may open the unpublished ports of Docker's containers \
            ({error:#}): run `weft protect-docker --bridge {bridge}`"
        ))
    };
    Ok(spawn_blocking(install).await?)
}
