//! The endpoints on this node: pods and other interfaces that the CNI plugin attached, with their
//! addresses and packet rules.

mod absent;
pub(crate) mod addresses;
mod annotations;
mod announce;
mod attachments;
mod cleanup;
mod docker;
mod fixed;
pub(crate) mod follow;
mod found;
mod gateway;
pub(crate) mod ipv6;
mod mtu;
mod node_routes;
mod ports;
pub(crate) mod range;
#[cfg(test)]
pub(crate) mod reconciler_tests;
mod requested;
mod routed;
mod sockets;
mod unknown;
mod upkeep;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{
    ApiError, AttachRequest, Attachment, AttachmentRef, BRIDGE_HOLDER, Collected, DetachRequest,
    Detached, GcRequest, PodStatus, ReleasedAttachment, is_of_router, pending,
};
use hostnet::errors::ResultExt as _;
use ipam::AllocationKey;
use ipnet::IpNet;
use tokio::sync::{Mutex, MutexGuard, watch};
use wire::Mac;

use crate::driver::NodeHandle;
use crate::driver::underlay::peers::MtuChoice;
use crate::egress::Egress;
use crate::inventory::{Inventory, OwnPod};
use crate::policies::enforcement::Enforcement;
use crate::rules::packet_rules::PacketRules;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shortcuts::Shortcut;
use crate::state::{StateDir, StateFile};
use absent::Absences;
pub use attachments::Attachments;
pub use docker::Container;
pub use found::find as find_pods;
pub use gateway::Gateway;

/// Time limit for a request to attach a pod. Shorter than the API's own deadline, so that the
/// caller gets the reason.
pub const ATTACH_DEADLINE: Duration = Duration::from_secs(8);
/// Time limit for saving that a pod is gone. After a restart, a leftover record expires by itself.
const RELEASE_SAVED: Duration = Duration::from_millis(500);
/// Number of locks that serialise changes of the same attachment.
const SHARDS: usize = 64;

/// The endpoints on this node.
#[derive(Debug)]
pub struct Endpoints {
    settings: Arc<Settings>,
    mtu: u16,
    pub(crate) mtu_choice: watch::Sender<MtuChoice>,
    node: NodeHandle,
    rules: PacketRules,
    inventory: Inventory,
    enforcement: Enforcement,
    pub(crate) egress: Egress,
    shortcut: Shortcut,
    gateway: Gateway,
    attachments: Shared<Attachments>,
    absences: Shared<Absences>,
    /// Held while the rules of a pod are removed, or are changed without its shard.
    rules_change: Mutex<()>,
    state: StateDir,
    started: Instant,
    shards: [Mutex<()>; SHARDS],
}

/// The other features that the endpoints use.
#[derive(Debug)]
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) node: NodeHandle,
    pub(crate) rules: PacketRules,
    pub(crate) inventory: Inventory,
    pub(crate) enforcement: Enforcement,
    pub(crate) egress: Egress,
    pub(crate) shortcut: Shortcut,
}

impl Endpoints {
    /// Continues with the endpoints of an earlier run.
    pub(crate) fn new(
        handles: Handles,
        mtu: u16,
        gateway: Gateway,
        attachments: Attachments,
    ) -> Self {
        Self {
            settings: handles.settings,
            mtu,
            mtu_choice: watch::Sender::default(),
            node: handles.node,
            rules: handles.rules,
            inventory: handles.inventory,
            enforcement: handles.enforcement,
            egress: handles.egress,
            shortcut: handles.shortcut,
            gateway,
            state: attachments.state(),
            attachments: Shared::new(attachments),
            absences: Shared::default(),
            rules_change: Mutex::default(),
            started: Instant::now(),
            shards: std::array::from_fn(|_| Mutex::default()),
        }
    }

    /// Allocates the addresses of an interface. Repeated requests get the same ones.
    ///
    /// # Errors
    /// The request is invalid, there is no address within [`ATTACH_DEADLINE`], or the pod's record
    /// cannot be saved.
    pub async fn attach(&self, mut request: AttachRequest) -> Result<Attachment, ApiError> {
        let end = Instant::now() + ATTACH_DEADLINE;
        let attachment = AttachmentRef::new(&request.container_id, &request.ifname);
        let key = key(&attachment)?;
        let _one_at_a_time = self.shard(&attachment).await;
        // Otherwise the old release would free the address that is allocated now.
        if pending::find(&self.settings.socket, &attachment.clone().into())
            .is_ok_and(|p| p.is_some())
        {
            self.release(&attachment).await?;
        }
        if request.mac == Some(self.gateway.mac()) {
            return Err(ApiError::bad_request(
                format!("the bridge has the MAC address {}", self.gateway.mac()),
                "choose another one for the pod",
            ));
        }
        ports::check(&request.ports, &self.settings)?;
        if request.no_address && self.settings.spoof_guard {
            return Err(ApiError::bad_request(
                "the spoof guard would drop the frames of a port without an address",
                "use an additional network (docs/second-network.md), or set --spoof-guard off",
            ));
        }
        let foreign = request.no_address || !request.addresses.is_empty();
        let addresses = if foreign {
            check_addresses(&request.addresses)?;
            request.addresses.clone()
        } else {
            self.gateway.ensure(left(end)).await?;
            self.confirm_mtu(left(end)).await?;
            let ranges = match is_of_router(&request.container_id) {
                true => self.settings.ranges,
                false => self.settings.ranges.of_new_pods(),
            };
            self.apply_annotations(&mut request).await?;
            let wanted = requested::in_ring(&request, ranges)?;
            let address = self.allocate(key, wanted, end).await?;
            self.forget_former(&attachment, address.addr()).await;
            ranges.counterparts(address).collect()
        };
        self.attachments
            .lock()
            .insert(&request, &addresses, self.mtu);
        // Only Podman gives names. Before 5.3, it finds a port in use after the attachment.
        if request.names.is_empty() {
            self.take_ports(&attachment, &request.ports).await;
        }
        // From here on the bridge keeps its address (`Gateway::renew`). It may have changed before.
        let gateways = match foreign {
            true => self.gateway.addresses(),
            false => self.gateway.ensure(left(end)).await?,
        };
        let entry = self.attachments.lock().get(&attachment).cloned();
        let pod = entry.as_ref().and_then(|entry| entry.pod_of(&attachment));
        if let Some(interface) = entry.and_then(|entry| entry.interface(&attachment)) {
            self.rules.add(attachment.clone(), interface).await;
        }
        // Garbage collection finds an address only by its record's network.
        if pod.is_some() || request.network.is_some() {
            self.require_saved(left(end)).await?;
        }
        if let Some(pod) = pod {
            let name = pod.pod.clone();
            self.inventory.update(|all| all.add_pod(attachment, pod));
            self.enforcement.isolate(&name, left(end)).await?;
            self.egress.admit(&name).await?;
        }
        Ok(self.attachment(addresses, &gateways))
    }

    /// Releases the addresses of an interface.
    ///
    /// # Errors
    /// The request is invalid, or the address pool fails.
    pub async fn detach(&self, request: DetachRequest) -> Result<Detached, ApiError> {
        let attachment = AttachmentRef::new(&request.container_id, &request.ifname);
        let _one_at_a_time = self.shard(&attachment).await;
        Ok(Detached {
            released: self.release(&attachment).await?,
        })
    }

    /// The addresses of an interface.
    ///
    /// # Errors
    /// It has none, or the address pool fails.
    pub async fn look_up(&self, attachment: AttachmentRef) -> Result<Attachment, ApiError> {
        let address = self.node.lookup(key(&attachment)?).await?;
        let entry = self.attachments.lock().get(&attachment).cloned();
        let addresses = match (address, entry) {
            // A pod keeps what it was given, also if the ranges have changed since.
            (Some(address), Some(entry)) if entry.addresses.contains(&address) => {
                Some(entry.addresses)
            }
            (Some(address), _) => Some(vec![address]),
            (None, entry) => entry
                .filter(|entry| entry.foreign)
                .map(|entry| entry.addresses),
        };
        match addresses {
            Some(addresses) => Ok(self.attachment(addresses, &self.gateway.addresses())),
            None => Err(ApiError::not_found(
                format!(
                    "interface {} of container {} has no address",
                    attachment.ifname, attachment.container_id
                ),
                "it was never attached on this node, or is already detached",
            )),
        }
    }

    /// Releases the addresses of all interfaces that are not in the request.
    ///
    /// # Errors
    /// The address pool fails.
    pub async fn collect(&self, request: GcRequest) -> Result<Collected, ApiError> {
        let mut released = Vec::new();
        for attachment in self.all().await? {
            let ours = is_of_router(&attachment.container_id);
            let judged = request
                .network
                .as_deref()
                .is_none_or(|network| self.attachments.lock().is_of(&attachment, network));
            if ours || !judged || request.keep.contains(&attachment) {
                continue;
            }
            let _one_at_a_time = self.shard(&attachment).await;
            let addresses = self.release(&attachment).await?;
            released.push(ReleasedAttachment {
                attachment,
                addresses,
            });
        }
        Ok(Collected { released })
    }

    /// All attachments that have an address or a record.
    ///
    /// # Errors
    /// The address pool does not answer.
    pub async fn all(&self) -> Result<BTreeSet<AttachmentRef>, ApiError> {
        let held = self.node.pool_status().await?.allocations.into_iter();
        let held = held.map(|held| AttachmentRef::new(held.container_id, held.ifname));
        let mut all: BTreeSet<_> = held.collect();
        let attachments = self.attachments.lock();
        all.extend(attachments.iter().map(|(attachment, _)| attachment.clone()));
        Ok(all)
    }

    /// The bridge's addresses, which are the pods' gateways; empty until it has some.
    pub fn gateways(&self) -> Vec<IpNet> {
        self.gateway.addresses()
    }

    /// The MAC address of an interface, or of the bridge.
    pub fn mac(&self, attachment: &AttachmentRef) -> Option<Mac> {
        match attachment.container_id == BRIDGE_HOLDER {
            true => Some(self.gateway.mac()),
            false => self.attachments.lock().mac(attachment),
        }
    }

    /// The pods' interfaces on the bridge.
    pub fn pods(&self) -> Vec<PodStatus> {
        let attachments = self.attachments.lock();
        let pods = attachments.pods();
        pods.map(|(attachment, OwnPod { pod, interface, .. })| PodStatus {
            name: pod.to_string(),
            container_id: attachment.container_id,
            ifname: attachment.ifname,
            node_interface: interface.veth,
            addresses: interface.addresses,
            mac: Some(interface.mac),
        })
        .collect()
    }

    /// Number of interfaces with addresses from another IPAM plugin.
    pub fn foreign(&self) -> usize {
        let attachments = self.attachments.lock();
        let foreign = attachments.iter().filter(|(_, entry)| entry.foreign);
        foreign.count()
    }

    /// Fails unless the records are saved. After a restart, a pod without one has no names and no
    /// published ports, and policies isolate it.
    async fn require_saved(&self, limit: Duration) -> Result<(), ApiError> {
        let Err(error) = self.state.saved(StateFile::Attachments, limit).await else {
            return Ok(());
        };
        let (cause, remedy) = match error.kind() {
            // A deleted directory is restored within seconds, with all records.
            io::ErrorKind::NotFound => return Ok(()),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                ("no disk space left".to_owned(), "free some space")
            }
            io::ErrorKind::TimedOut => (error.to_string(), "check the disk"),
            _ => (error.to_string(), "make it writable"),
        };
        let dir = self.settings.state_dir.display();
        Err(ApiError::internal(
            format!("cannot save the pod's record in {dir}: {cause}"),
            format!("{remedy}; running containers are not affected"),
        ))
    }

    fn attachment(&self, addresses: Vec<IpNet>, gateways: &[IpNet]) -> Attachment {
        let gateways = gateways.iter().map(IpNet::addr).filter(|gateway| {
            let mut own = addresses.iter();
            own.any(|own| own.addr().is_ipv4() == gateway.is_ipv4())
        });
        Attachment {
            gateways: gateways.collect(),
            addresses,
            range: self.settings.ranges.of_new_pods().networks().collect(),
            mtu: self.mtu,
            bridge: self.settings.bridge.clone(),
            shortcut: self.settings.shortcut.is_some() && self.shortcut.needs_qdisc(),
        }
    }

    async fn shard(&self, attachment: &AttachmentRef) -> MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        (&attachment.container_id, &attachment.ifname).hash(&mut hasher);
        let index = usize::try_from(hasher.finish() % SHARDS as u64).unwrap_or(0);
        self.shards[index].lock().await
    }

    /// Forgets other records with an address that the pool has given to this attachment. A record
    /// outlives its pod if the router stops before the disk takes the change. Policies would take
    /// the new pod for that one.
    async fn forget_former(&self, new: &AttachmentRef, address: IpAddr) {
        let former: Vec<_> = {
            let mut attachments = self.attachments.lock();
            let has_it = |(of, entry): &(&AttachmentRef, &attachments::Entry)| {
                let mut addresses = entry.addresses.iter();
                *of != new && !entry.foreign && addresses.any(|net| net.addr() == address)
            };
            let former = attachments.iter().filter(has_it);
            let former: Vec<_> = former.map(|(of, _)| of.clone()).collect();
            attachments.remove(&former);
            former
        };
        for attachment in former {
            self.inventory.update(|all| all.remove_pod(&attachment));
            self.remove_rules(attachment).await;
        }
    }

    async fn remove_rules(&self, attachment: AttachmentRef) {
        let _in_order = self.rules_change.lock().await;
        self.rules.remove(attachment).await;
    }

    /// Releases the addresses of an attachment. The caller has locked its shard.
    async fn release(&self, attachment: &AttachmentRef) -> Result<Vec<IpNet>, ApiError> {
        // Policies must not take the address's next pod for this one.
        self.inventory.update(|all| all.remove_pod(attachment));
        self.enforcement
            .enforce()
            .await
            .ignore("the condition says why it failed");
        let mut released = self.node.release(key(attachment)?).await?;
        {
            let mut attachments = self.attachments.lock();
            let given = attachments.get(attachment).map(|entry| &entry.addresses);
            if let Some(given) =
                given.filter(|given| given.iter().any(|net| released.contains(net)))
            {
                released.clone_from(given);
            }
            attachments.remove([attachment]);
        }
        self.remove_rules(attachment.clone()).await;
        self.state
            .saved(StateFile::Attachments, RELEASE_SAVED)
            .await
            .ignore("the condition says why it failed");
        if let Err(error) = self.forget_pending(attachment) {
            tracing::warn!(container = attachment.container_id, %error, "cannot forget a pending release");
        }
        Ok(released)
    }
}

fn key(attachment: &AttachmentRef) -> Result<AllocationKey, ApiError> {
    AllocationKey::new(&attachment.container_id, &attachment.ifname)
        .map_err(|error| ApiError::bad_request(error.to_string(), ""))
}

/// Checks addresses that another IPAM plugin has assigned.
fn check_addresses(addresses: &[IpNet]) -> Result<(), ApiError> {
    let most = AttachRequest::MAX_FOREIGN_ADDRESSES;
    if addresses.len() > most {
        return Err(ApiError::bad_request(
            format!(
                "{} addresses are too many for one interface",
                addresses.len()
            ),
            format!("the limit is {most}"),
        ));
    }
    let bad = |address: &&IpNet| address.addr().is_multicast() || address.addr().is_unspecified();
    match addresses.iter().find(bad) {
        Some(address) => Err(ApiError::bad_request(
            format!("{address} cannot be the address of an interface"),
            "check the IPAM plugin that assigned it",
        )),
        None => Ok(()),
    }
}

fn left(end: Instant) -> Duration {
    end.saturating_duration_since(Instant::now())
}
