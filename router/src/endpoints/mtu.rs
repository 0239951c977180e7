//! Keeps the pods of a node at one MTU.

use std::sync::Arc;
use std::time::Duration;

use control::ApiError;
use hostnet::errors::ResultExt as _;
use tokio::time::timeout;
use wire::Trouble;
use wire::ethernet::IPV6_MIN_MTU;

use super::{Endpoints, find_pods};
use crate::driver::underlay::peers::MtuChoice;
use crate::host::Host;
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::shared::Shared;

/// Most pods that the condition names.
const NAMED: usize = 10;

/// How long a pod waits for the first link of a node that has just joined.
const FIRST_LINK_TIMEOUT: Duration = Duration::from_secs(2);

impl Endpoints {
    /// Waits until the first link's route is known. Fails if the MTU is about to change.
    pub(super) async fn confirm_mtu(&self, limit: Duration) -> Result<(), ApiError> {
        let mut choice = self.mtu_choice.subscribe();
        let is_tentative = *choice.borrow() == MtuChoice::Tentative;
        if is_tentative && self.node.read(|node, _| node.mesh().size()).await > Some(1) {
            let decided = choice.wait_for(|choice| *choice != MtuChoice::Tentative);
            timeout(FIRST_LINK_TIMEOUT.min(limit / 2), decided)
                .await
                .ignore("pods start without links too");
        }
        if *choice.borrow() == MtuChoice::Outdated {
            return Err(ApiError::restarting());
        }
        Ok(())
    }
}

/// Finds pods with another MTU than new ones get. The bridge drops a packet that exceeds the MTU
/// of its recipient, and no router sees it.
#[derive(Debug)]
pub(super) struct MtuCheck {
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) host: Shared<Host>,
    /// Whether the last run has found none. Only a start changes the MTU of new pods.
    pub(super) is_uniform: bool,
}

impl Reconciler for MtuCheck {
    const NAME: &str = "the check of the pods' MTU";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let mtu = self.endpoints.mtu;
        if self.is_uniform && self.host.blocking(|host| host.port_mtu()).await? == mtu {
            return Ok(Vec::new());
        }
        let bridge = self.endpoints.settings.bridge.clone();
        let pods = tokio::task::spawn_blocking(move || find_pods(&bridge)).await??;
        let attachments = self.endpoints.attachments.lock();
        let old = pods.iter().filter(|pod| {
            let entry = attachments.get(&pod.attachment);
            let is_configured =
                entry.is_some_and(|entry| entry.node_mtu.is_none_or(|then| pod.mtu < then.into()));
            // `ipv6_mtu` names these.
            let lacks_ipv6 =
                self.endpoints.settings.ranges.has_ipv6() && pod.mtu < IPV6_MIN_MTU.into();
            pod.mtu > mtu.into() || pod.mtu < mtu.into() && !is_configured && !lacks_ipv6
        });
        let names = old.map(|pod| {
            let entry = attachments.iter().find(|(of, _)| **of == pod.attachment);
            let named = entry.and_then(|(of, entry)| entry.pod_of(of));
            named.map_or_else(
                || pod.attachment.container_id.clone(),
                |named| named.pod.to_string(),
            )
        });
        let mut names: Vec<_> = names.collect();
        let count = names.len();
        self.is_uniform = count == 0;
        names.sort();
        names.truncate(NAMED);
        let message = format!(
            "new pods get an MTU of {mtu}, and large datagrams between them and older pods are \
             lost: recreate {} ({count} in all)",
            names.join(", ")
        );
        Ok(found([(Trouble::PodMtu, (count > 0).then_some(message))]))
    }
}
