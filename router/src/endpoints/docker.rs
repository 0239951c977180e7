//! Docker's containers as endpoints. Docker makes their interfaces and chooses their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::{ApiError, AttachmentRef, ErrorCode, PodRef};
use hostnet::errors::ResultExt as _;
use ipnet::IpNet;
use policy::Labels;
use wire::Mac;

use super::attachments::Entry;
use super::{Endpoints, key};
use crate::host::Dockerd;

/// Stands for the name of the interface, which Docker's API does not tell.
const IFNAME: &str = "docker";

/// A running container in the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// Its ID.
    pub id: String,
    /// Its name, and its Compose project as namespace.
    pub pod: PodRef,
    /// The labels that policies can name. Others may be long or secret, and stay on this host.
    pub labels: Labels,
    /// Its names in DNS.
    pub names: Vec<String>,
    /// Its MAC address.
    pub mac: Mac,
    /// Its address.
    pub address: IpNet,
    /// Those in Docker's other networks.
    pub other_addresses: Vec<IpNet>,
}

impl Endpoints {
    /// Replaces Docker's containers. The port of one is empty while it has none.
    ///
    /// `ports` have the MAC address at their other end. A container can change that, so it keeps the
    /// port that was found first.
    ///
    /// Returns why a container cannot be admitted yet. The caller tries again.
    pub async fn set_docker(
        &self,
        containers: Vec<Container>,
        mut ports: BTreeMap<String, Mac>,
    ) -> Option<String> {
        let known = self.attachments.lock().of_docker();
        let containers = containers.into_iter().map(|container| {
            let attachment = AttachmentRef::new(&container.id, IFNAME);
            let port = known
                .get(&attachment)
                .and_then(|entry| entry.docker_port.clone());
            (
                attachment,
                port.filter(|port| ports.remove(port).is_some()),
                container,
            )
        });
        let containers: Vec<_> = containers.collect();
        let entries = containers.into_iter().map(|(attachment, port, container)| {
            let found = || ports.iter().find(|(_, mac)| **mac == container.mac);
            let port = port.or_else(|| found().map(|(port, _)| port.clone()));
            (
                attachment,
                Entry::of_docker(container, port.unwrap_or_default()),
            )
        });
        self.replace_docker(entries.collect()).await
    }

    /// See [`Enforcement::set_dockerd`](crate::policies::enforcement::Enforcement::set_dockerd).
    pub fn set_dockerd(&self, dockerd: Dockerd) {
        self.enforcement.set_dockerd(dockerd);
    }

    /// Allocates the address that a container has from `--ip`, outside of Docker's own.
    ///
    /// # Errors
    /// It is in use, or has not come from its node yet.
    pub async fn claim_docker(&self, one: &Container) -> Result<(), ApiError> {
        let (attachment, address) = (AttachmentRef::new(&one.id, IFNAME), one.address.addr());
        let has_it = |entry: &Entry| entry.addresses.contains(&one.address);
        let had_it = self.attachments.lock().get(&attachment).is_some_and(has_it);
        // The address's owner is asked in the background, so other containers need not wait.
        let claimed = self
            .node
            .allocate(key(&attachment)?, None, Some(address), Duration::ZERO);
        match claimed.await {
            Ok(_) => Ok(()),
            // A failing disk cuts off no running container.
            Err(error) if had_it && error.code != ErrorCode::Conflict => Ok(()),
            Err(error) => self.refuse_held(address).and(Err(error)),
        }
    }

    /// Releases the addresses from `--ip` of containers that have ended or changed their address.
    async fn release_docker(
        &self,
        entries: &BTreeMap<AttachmentRef, Entry>,
    ) -> Result<(), ApiError> {
        for held in self.node.pool_status().await?.allocations {
            let attachment = AttachmentRef::new(held.container_id, held.ifname);
            let has_it = |entry: &Entry| entry.addresses.contains(&held.address);
            let is_of_cni = self
                .attachments
                .lock()
                .get(&attachment)
                .is_some_and(|one| one.docker_port.is_none());
            if attachment.ifname == IFNAME
                && !is_of_cni
                && !entries.get(&attachment).is_some_and(has_it)
            {
                self.node.release(key(&attachment)?).await?;
            }
        }
        Ok(())
    }

    /// Forgets Docker's containers that have none of these ports.
    pub async fn keep_docker(&self, ports: &BTreeSet<String>) {
        let mut entries = self.attachments.lock().of_docker();
        entries.retain(|_, entry| {
            entry
                .docker_port
                .as_ref()
                .is_some_and(|port| ports.contains(port))
        });
        self.replace_docker(entries).await;
    }

    /// The names of Docker's containers that have no port.
    pub fn docker_without_port(&self) -> Vec<String> {
        let entries = self.attachments.lock().of_docker().into_values();
        let found = entries.filter(|entry| entry.docker_port.as_deref() == Some(""));
        found.filter_map(|entry| Some(entry.pod?.name)).collect()
    }

    /// The ports of Docker's containers.
    pub fn docker_ports(&self) -> BTreeSet<String> {
        let attachments = self.attachments.lock();
        attachments
            .iter()
            .filter_map(|(_, entry)| entry.docker_port.clone())
            .collect()
    }

    /// Number of Docker's containers.
    pub fn of_docker(&self) -> usize {
        self.attachments.lock().of_docker().len()
    }

    async fn replace_docker(&self, entries: BTreeMap<AttachmentRef, Entry>) -> Option<String> {
        let waiting = self.record_docker(entries.clone()).await;
        // Also without a change: an earlier attempt may have failed.
        if let Err(error) = self.release_docker(&entries).await {
            tracing::debug!(%error, "cannot release the fixed addresses of ended containers");
        }
        waiting
    }

    /// Finds the lasting obstacles before a container is announced.
    async fn check_ready(&self, pod: &PodRef) -> Result<(), ApiError> {
        self.enforcement.check_ready(pod)?;
        self.egress.admit(pod).await
    }

    /// A container that cannot be admitted is [held](Entry::hold), and stays behind the gate.
    async fn record_docker(&self, mut entries: BTreeMap<AttachmentRef, Entry>) -> Option<String> {
        let (before, mut waiting) = (self.attachments.lock().of_docker(), None);
        // A container has another port after each start.
        let is_new = |attachment: &AttachmentRef, entry: &Entry| {
            let last = before.get(attachment);
            last.is_none_or(|last| last.is_held() || last.docker_port != entry.docker_port)
        };
        let mut hold = |entry: &mut Entry, name: &PodRef, error: ApiError| {
            waiting.get_or_insert(format!("the container {name} reaches nobody: {error}"));
            entry.hold();
        };
        for (attachment, entry) in &mut entries {
            if let Some(pod) = entry.pod.clone().filter(|_| is_new(attachment, entry))
                && let Err(error) = self.check_ready(&pod).await
            {
                hold(entry, &pod, error);
            }
        }
        if before == entries {
            return waiting;
        }
        let gone: Vec<_> = before
            .keys()
            .filter(|old| !entries.contains_key(old))
            .collect();
        let changed = entries
            .iter()
            .filter(|(attachment, entry)| before.get(attachment) != Some(entry));
        let changed = changed.filter_map(|(attachment, entry)| {
            Some((attachment.clone(), entry.pod_of(attachment)?))
        });
        let changed: Vec<_> = changed.collect();
        // At once, because Docker gives the address of one container to the next.
        self.inventory.update(|inventory| {
            for attachment in &gone {
                inventory.remove_pod(attachment);
            }
            for (attachment, pod) in &changed {
                inventory.add_pod(attachment.clone(), pod.clone());
            }
            true
        });
        self.enforcement
            .enforce()
            .await
            .ignore("the condition says why it failed");
        for attachment in gone {
            self.rules.remove(attachment.clone()).await;
        }
        let addresses = changed.iter().flat_map(|(_, pod)| &pod.interface.addresses);
        let addresses = addresses.copied().collect();
        self.enforcement.await_acks(&addresses).await;
        for (attachment, pod) in changed {
            let Some(entry) = entries.get_mut(&attachment) else {
                continue;
            };
            let admitted = async {
                self.enforcement.admit(&pod.pod).await?;
                self.egress.admit(&pod.pod).await
            };
            if let Err(error) = admitted.await
                && is_new(&attachment, entry)
            {
                hold(entry, &pod.pod, error);
                if let Some(held) = entry.pod_of(&attachment) {
                    self.inventory
                        .update(|all| all.add_pod(attachment.clone(), held));
                }
            }
            match entry.is_held() {
                true => self.rules.remove(attachment).await,
                false => self.rules.add(attachment, pod.interface).await,
            }
        }
        self.attachments.lock().replace_docker(entries);
        waiting
    }
}
