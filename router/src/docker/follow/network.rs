//! Makes the network in Docker, and makes it anew if it is gone or wrong.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use ipnet::IpNet;
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::Follower;
use crate::docker::api::{Docker, DockerError};
use crate::docker::state::DockerState;
use crate::docker::{Listed, Network, Step, Wanted, protection};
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
        // Without a network, its containers may still wait for their addresses.
        let Some(addresses) = self.reserve(now.or(self.state.addresses)).await? else {
            return Ok(false);
        };
        let share = DockerShare::of(self.state.addresses.and(Some(addresses)));
        self.handles.rules.set_docker(share).await;
        let mut wanted = Wanted {
            name: name.to_owned(),
            bridge: settings.bridge.clone(),
            gateway: self.handles.endpoints.lasting_gateway().await?,
            addresses,
            gaps: self.state.gaps(addresses, settings.ranges.ring()),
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
                self.take_out(docker, listed.iter().collect()).await?;
                if let Some(former) = now.filter(|former| *former != addresses) {
                    let mut state = self.state.clone();
                    state.release(former);
                    self.save(state);
                }
                wanted.gaps = self.state.gaps(addresses, settings.ranges.ring());
                docker
                    .remove(&found.id)
                    .await
                    .context("cannot remove the old one")?;
                tracing::info!(network = name, "outdated network removed from Docker");
                self.create(docker, &wanted).await.map(|()| false)
            }
            (_, Some(found)) => {
                self.check_room(found, addresses);
                self.bring_back(docker, found, listed).await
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
    ) -> anyhow::Result<()> {
        let name = self.handles.settings.network.to_string();
        let range = self.handles.settings.ranges.ring();
        let mut state = self.state.clone();
        for container in &containers {
            if let Some(details) = docker.inspect(&container.id).await? {
                state.record(&container.id, &details, &name, range);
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
    ) -> anyhow::Result<bool> {
        let name = &network.name;
        let stale = self.stale(docker, network, listed).await?;
        if stale.is_empty() && self.state.returning.is_empty() {
            let mut state = self.state.clone();
            let pinned = listed.iter().filter(|one| self.state.is_pinned(one, name));
            let pinned: BTreeSet<_> = pinned.map(|one| &one.id).collect();
            state.held.retain(|id, _| pinned.contains(id));
            self.save(state);
            docker.remove_stand_ins(name, listed).await?;
            return Ok(true);
        }
        self.take_out(docker, stale).await?;
        let mut waiting: BTreeSet<_> = self.state.returning.keys().cloned().collect();
        for one in docker.containers().await? {
            if one.network_id(name).is_some() {
                waiting.remove(&one.id);
            }
        }
        let mut state = self.state.clone();
        state.returning.retain(|id, _| waiting.contains(id));
        let mut refused = None;
        // Other containers may start or stop meanwhile.
        while let Some(now) = docker.network(name).await?
            && let Some((id, chosen)) = state.next_join(&waiting, &now)
        {
            waiting.remove(&id);
            if let Some(details) = docker.inspect(&id).await? {
                if let Some(former) = details.host_config.network_id() {
                    docker.add_stand_in(former, name).await?;
                }
                match docker.join(name, &id, &chosen).await {
                    Ok(()) => self.log_return(docker, name, &id).await?,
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

    /// The network's containers that have to be connected anew.
    async fn stale<'a>(
        &self,
        docker: &mut Docker,
        network: &Network,
        listed: &'a [Listed],
    ) -> Result<Vec<&'a Listed>, DockerError> {
        let (name, state, mut stale) = (&network.name, &self.state, Vec::new());
        for one in listed {
            let last = one.network_id(name);
            let is_stale = last.is_some_and(|id| !id.is_empty() && id != network.id)
                || one.has_exited() && state.is_pinned(one, name)
                || state.returning.contains_key(&one.id)
                    && (docker.inspect(&one.id).await?)
                        .is_some_and(|now| state.has_lost_settings(&one.id, &now.chosen(name)));
            stale.extend(is_stale.then_some(one));
        }
        Ok(stale)
    }

    async fn log_return(
        &self,
        docker: &mut Docker,
        network: &str,
        container: &str,
    ) -> Result<(), DockerError> {
        let details = docker.inspect(container).await?;
        let address = details.and_then(|details| details.address(network));
        match self.state.held.get(container).zip(address) {
            Some((former, address)) if *former != address => {
                tracing::warn!(container, %former, %address, "container connected with another address: its former one is taken");
            }
            _ => tracing::info!(container, "container connected to the new network"),
        }
        Ok(())
    }

    fn check_room(&self, network: &Network, addresses: IpNet) {
        if network.free().next().is_some() {
            return self.handles.conditions.clear(Trouble::DockerFull);
        }
        let (name, used) = (&network.name, network.containers.len());
        let mut message = format!(
            "{used} containers use all of Docker's addresses on this host, {addresses}: start more \
            on another host"
        );
        if let reserved @ 1.. = network.reserved().count() {
            message += &format!(
                ", or free the {reserved} that a repair of the network has reserved: \
                all=$(docker ps -qf network={name}); docker stop $all; docker network rm {name}; \
                sleep 3; docker start $all"
            );
        }
        self.handles.conditions.raise(Trouble::DockerFull, message);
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
        let error = protection::install(&bridge, None).err()?;
        Some(format!(
            "a boot without this router may open the unpublished ports of Docker's containers \
            ({error:#}): run `weft protect-docker --bridge {bridge}`"
        ))
    };
    Ok(spawn_blocking(install).await?)
}
