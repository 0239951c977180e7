//! The bridge's own address and its counterpart, which are the pods' gateways. It comes from the
//! address pool like any other. Another node has it if this one was declared gone and came back.
//!
//! The bridge of a second network has no address. Calico and Talos would take it for the node's.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use control::{
    ApiError, AttachmentRef, BRIDGE_HOLDER, ErrorCode, IpamStatus, Ranges, is_of_router,
};
use fastpath::OwnAddress;
use ipam::AllocationKey;
use ipnet::IpNet;
use tokio::sync::{Mutex, watch};
use wire::Mac;

use super::{Attachments, Endpoints, key, left};
use crate::driver::forwarder::Forwarder;
use crate::driver::{NodeHandle, reports};
use crate::host::Host;
use crate::reconcile::{Findings, Reconciler, Source};
use crate::rules::IpFamily;
use crate::settings::Settings;
use crate::shared::Shared;

/// Interval between checks that the bridge's address still belongs to this node.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for one attempt to get the bridge's address.
const ATTEMPT: Duration = Duration::from_secs(5);
/// Pause after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);

/// The bridge's address.
#[derive(Debug)]
pub struct Gateway {
    bridge: String,
    ranges: Ranges,
    pub(super) is_needed: bool,
    /// Whether the address moves into a block. Docker's containers would be connected again for it.
    follows_blocks: bool,
    mac: Mac,
    host: Shared<Host>,
    node: NodeHandle,
    pub(super) forwarder: Forwarder,
    /// Empty until the bridge has an address. Changed under `changing`.
    addresses: watch::Sender<Vec<IpNet>>,
    changing: Mutex<()>,
}

impl Gateway {
    /// The gateway on this bridge, without an address.
    pub fn new(
        settings: &Settings,
        mac: Mac,
        host: Shared<Host>,
        node: NodeHandle,
        forwarder: Forwarder,
    ) -> Self {
        Self {
            bridge: settings.bridge.clone(),
            ranges: settings.ranges,
            is_needed: !settings.is_second_network(),
            follows_blocks: settings.kubernetes,
            mac,
            host,
            node,
            forwarder,
            addresses: watch::Sender::default(),
            changing: Mutex::default(),
        }
    }

    /// The bridge's addresses; empty until it has some.
    pub(super) fn addresses(&self) -> Vec<IpNet> {
        self.addresses.borrow().clone()
    }

    /// The bridge's MAC address.
    pub(super) fn mac(&self) -> Mac {
        self.mac
    }

    /// Gives the bridge an address if it has none, or if the pool has started anew since.
    pub(super) async fn ensure(&self, deadline: Duration) -> Result<Vec<IpNet>, ApiError> {
        if !self.is_needed {
            return Ok(Vec::new());
        }
        let (key, end) = (self.key()?, Instant::now() + deadline);
        loop {
            // Without the lock, so that each caller gets the reason at its own deadline. Returns
            // the same address each time.
            let address = self.node.allocate(key.clone(), None, None, left(end));
            let address = address.await?;
            let addresses = self.addresses();
            if addresses.contains(&address) {
                return Ok(addresses);
            }
            let _one_at_a_time = self.changing.lock().await;
            let is_set = self.addresses().contains(&address);
            if !is_set && self.node.lookup(key.clone()).await? == Some(address) {
                return self.set(address).await;
            }
        }
    }

    /// Replaces the bridge's address if it now belongs to another node, because this node was
    /// declared gone and came back. Also if it is outside of the blocks, where no direct route leads.
    /// While the node has pods the bridge keeps its address, because their default routes use it.
    async fn renew(
        &self,
        attachments: &Shared<Attachments>,
        deadline: Duration,
    ) -> Result<(), ApiError> {
        {
            let _one_at_a_time = self.changing.lock().await;
            let key = self.key()?;
            let holder = key.to_string();
            let mut own = self.addresses().into_iter();
            let is_misplaced = match own.find(|own| self.ranges.ring().contains(own)) {
                Some(own) => self.follows_blocks && self.node.is_misplaced(own.addr()).await,
                None => false,
            };
            let is_lost = |ipam: &IpamStatus| {
                let mut lost = ipam.owned_elsewhere.iter();
                is_misplaced || lost.any(|held| held.holder == holder)
            };
            if !is_lost(&reports::ipam(&self.node).await?) {
                return Ok(());
            }
            let ipam = self.node.pool_status().await?;
            let mut holders = ipam.allocations.iter().map(|held| &held.container_id);
            if !is_lost(&ipam) || holders.any(|id| !is_of_router(id)) {
                return Ok(());
            }
            {
                // Locked until the address is gone, so that no pod gets it as its gateway.
                let attachments = attachments.lock();
                // Docker's containers are connected again.
                let mut pods = attachments
                    .iter()
                    .filter(|(_, entry)| entry.docker_port.is_none());
                if pods.any(|(of, _)| !is_of_router(&of.container_id)) {
                    return Ok(());
                }
                self.addresses.send_replace(Vec::new());
            }
            let released = self.node.release(key).await?;
            tracing::info!(?released, "bridge address released");
        }
        self.ensure(deadline).await.map(drop)
    }

    /// The caller holds `changing`.
    async fn set(&self, address: IpNet) -> Result<Vec<IpNet>, ApiError> {
        let bridge = &self.bridge;
        let addresses: Vec<_> = self.ranges.counterparts(address).collect();
        let wanted = addresses.clone();
        let set = self.host.blocking(move |host| host.set_addresses(wanted));
        match set.await {
            Ok(Ok(())) => {
                tracing::info!(%address, bridge, "bridge address set");
                let (mut v4, mut v6) = (None, None);
                for address in &addresses {
                    match address.addr() {
                        IpAddr::V4(address) => v4 = Some(address),
                        IpAddr::V6(address) => v6 = Some(address),
                    }
                }
                let own = OwnAddress { v4, v6 };
                self.forwarder.with(|datapath| datapath.set_own(own));
                self.addresses.send_replace(addresses.clone());
                Ok(addresses)
            }
            Ok(Err(error)) => Err(ApiError::internal(
                format!("cannot set the address of the bridge {bridge}: {error:#}"),
                "see the router's log",
            )),
            Err(error) => Err(ApiError::internal(format!("task failed: {error}"), "")),
        }
    }

    fn key(&self) -> Result<AllocationKey, ApiError> {
        key(&AttachmentRef::new(BRIDGE_HOLDER, &self.bridge))
    }
}

impl Endpoints {
    /// Follows the bridge's addresses. There are none until the address pool has given one.
    pub fn follow_gateways(&self) -> watch::Receiver<Vec<IpNet>> {
        self.gateway.addresses.subscribe()
    }

    /// The bridge's address of the ring, after it was replaced if it has to be.
    ///
    /// # Errors
    /// There is none within some seconds.
    pub async fn lasting_gateway(&self) -> Result<IpNet, ApiError> {
        self.gateway.renew(&self.attachments, ATTEMPT).await?;
        let addresses = self.gateway.ensure(ATTEMPT).await?;
        let none = || ApiError::not_ready("the bridge has no address yet", "");
        let family = IpFamily::from(self.settings.ranges.ring());
        let mut addresses = addresses.into_iter();
        addresses
            .find(|net| family.has(net.addr()))
            .ok_or_else(none)
    }
}

/// Gives the bridge its address when one is available, and a new one if that is lost.
#[derive(Debug)]
pub(super) struct GatewayUpkeep {
    pub(super) endpoints: Arc<Endpoints>,
    /// Why the last run has failed.
    pub(super) failure: Option<ErrorCode>,
}

impl Reconciler for GatewayUpkeep {
    const NAME: &str = "the bridge's address";
    /// The address pool answers each request in time, if only with an error.
    const WAITS: Duration = Duration::from_secs(60);
    const SOURCE: Source = Source::Network;

    fn interval(&self) -> Duration {
        match self.failure {
            None => RENEW_INTERVAL,
            Some(ErrorCode::Deadline) => Self::PAUSE,
            Some(_) => PAUSE,
        }
    }

    async fn run(&mut self) -> Findings {
        let (gateway, attachments) = (&self.endpoints.gateway, &self.endpoints.attachments);
        let kept = match gateway.ensure(ATTEMPT).await {
            Ok(_) => gateway.renew(attachments, ATTEMPT).await,
            Err(error) => Err(error),
        };
        self.failure = kept.as_ref().err().map(|error| error.code);
        kept.context("no address for the bridge yet")?;
        Ok(Vec::new())
    }
}
