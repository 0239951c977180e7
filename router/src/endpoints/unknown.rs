//! Finds out which pods those are whose records were lost.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{AttachmentRef, PodRef};
use tokio::time::sleep;
use wire::Trouble;

use super::Endpoints;
use crate::conditions::Conditions;
use crate::kube::Cluster;
use crate::rules::PodInterface;

/// Interval between checks whether the containers are still there.
const INTERVAL: Duration = Duration::from_secs(1);
/// First and longest pause between questions to the API server.
const PAUSES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];

/// Identifies pods without a record. Until then, policies isolate them. Only a start finds such
/// pods, so this ends when all are known.
pub(super) async fn identify(
    endpoints: Arc<Endpoints>,
    cluster: Option<Cluster>,
    conditions: Conditions,
) -> &'static str {
    let [mut pause, longest] = PAUSES;
    let mut is_correct = false;
    loop {
        is_correct = is_correct || endpoints.correct_unknown().await;
        let unknown = endpoints.attachments.lock().unknown();
        let Some(first) = unknown.first() else {
            conditions.clear(Trouble::PodUnknown);
            return std::future::pending().await;
        };
        let why = match &cluster {
            // A pod could give itself the address of another one, and so its name.
            _ if !is_correct => "the address pool is not open yet".to_owned(),
            Some(cluster) => match cluster.pods_on(endpoints.settings.name.as_str()).await {
                Ok(pods) if endpoints.name_unknown(&unknown, &pods) => continue,
                Ok(_) => "the API server has no running pod with its address".to_owned(),
                Err(error) => error.to_string(),
            },
            None => "only the container runtime knows its labels".to_owned(),
        };
        match endpoints.enforcement.policies() {
            Some(1..) => conditions.raise(
                Trouble::PodUnknown,
                format!(
                    "network policies isolate {} containers, such as {}, because their records in {} are \
                    lost: {why}. Recreate these containers",
                    unknown.len(),
                    first.container_id,
                    endpoints.settings.state_dir.display(),
                ),
            ),
            Some(0) | None => conditions.clear(Trouble::PodUnknown),
        }
        let end = Instant::now() + pause;
        while Instant::now() < end && endpoints.attachments.lock().unknown() == unknown {
            sleep(INTERVAL).await;
        }
        pause = (pause * 2).min(longest);
    }
}

impl Endpoints {
    /// A pod can add addresses to its interface. Once the address pool is open, only those that it
    /// has allocated count. Returns whether it is open.
    async fn correct_unknown(&self) -> bool {
        let unknown = self.attachments.lock().unknown();
        if unknown.is_empty() {
            return true;
        }
        let Ok(status) = self.node.pool_status().await else {
            return false;
        };
        // While its disk fails, it has no addresses and gives out none.
        if !status.ready && status.allocations.is_empty() {
            return false;
        }
        for attachment in unknown {
            let _one_at_a_time = self.shard(&attachment).await;
            let held = status.allocations.iter().filter(|held| {
                held.container_id == attachment.container_id && held.ifname == attachment.ifname
            });
            let ranges = self.settings.ranges;
            let had = self.attachments.lock().get(&attachment).cloned();
            let had = had.map(|entry| entry.addresses).unwrap_or_default();
            // A pod from before the IPv6 range has no counterpart.
            let held = held.flat_map(|held| {
                let both = ranges.counterparts(held.address);
                both.filter(|net| *net == held.address || had.contains(net))
            });
            let held: Vec<_> = held.collect();
            self.attachments.lock().correct(&attachment, &held);
            self.apply(&attachment).await;
        }
        true
    }

    /// Gives unknown pods the names that the API server has for their addresses. Returns whether it
    /// had any. All interfaces of a container belong to one pod.
    fn name_unknown(&self, unknown: &[AttachmentRef], pods: &BTreeMap<IpAddr, PodRef>) -> bool {
        let mut attachments = self.attachments.lock();
        let containers: BTreeMap<_, _> = attachments
            .iter()
            .filter_map(|(attachment, entry)| {
                let mut addresses = entry.addresses.iter();
                let pod = addresses.find_map(|address| pods.get(&address.addr()))?;
                Some((attachment.container_id.clone(), pod.clone()))
            })
            .collect();
        let mut is_any = false;
        for attachment in unknown {
            let Some(pod) = containers.get(&attachment.container_id) else {
                continue;
            };
            tracing::info!(
                container = attachment.container_id,
                namespace = pod.namespace,
                pod = pod.name,
                "pod identified by its address"
            );
            attachments.identify(attachment, pod.clone());
            is_any = true;
            let entry = attachments.get(attachment);
            if let Some(pod) = entry.and_then(|entry| entry.pod_of(attachment)) {
                self.inventory
                    .update(|all| all.add_pod(attachment.clone(), pod));
            }
        }
        is_any
    }

    /// Updates the packet rules and policies of a pod whose entry has changed.
    async fn apply(&self, attachment: &AttachmentRef) {
        let entry = self.attachments.lock().get(attachment).cloned();
        let Some((entry, mac)) = entry.and_then(|entry| entry.mac.map(|mac| (entry, mac))) else {
            return;
        };
        let interface = PodInterface::new(attachment, mac, &entry.addresses);
        self.rules.add(attachment.clone(), interface).await;
        if let Some(pod) = entry.pod_of(attachment) {
            self.inventory
                .update(|all| all.add_pod(attachment.clone(), pod));
        }
    }
}
