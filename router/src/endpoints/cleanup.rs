//! Releases the addresses of endpoints that are gone although no DEL has arrived.

use std::sync::Arc;
use std::time::Duration;

use control::{AttachmentRef, is_of_router, pending};
use hostnet::errors::ResultExt as _;

use super::Endpoints;
use crate::driver::reports;
use crate::host::Host;
use crate::reconcile::{Findings, Reconciler};
use crate::shared::Shared;

/// See the module.
#[derive(Debug)]
pub(super) struct Cleanup {
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) host: Shared<Host>,
}

impl Reconciler for Cleanup {
    const NAME: &str = "the release of addresses";
    /// Each release has its own time limit.
    const WAITS: Duration = Duration::from_secs(3600);

    fn interval(&self) -> Duration {
        Duration::from_secs(30)
    }

    async fn run(&mut self) -> Findings {
        self.endpoints.release_pending().await;
        self.endpoints.release_absent(&self.host).await;
        Ok(Vec::new())
    }
}

impl Endpoints {
    /// Carries out releases that the plugin recorded because the router was down or too slow.
    async fn release_pending(&self) {
        let socket = &self.settings.socket;
        let listing = match pending::list(socket) {
            Ok(listing) => listing,
            Err(error) => {
                let dir = pending::directory(socket);
                tracing::warn!(dir = %dir.display(), %error, "cannot read the pending releases");
                return;
            }
        };
        for (file, error) in listing.unreadable {
            tracing::warn!(file = %file.display(), %error, "cannot read a pending release");
        }
        for pending in listing.pending {
            let request = pending.request;
            match self.detach(request.clone()).await {
                Ok(_) => tracing::info!(
                    container = request.container_id,
                    interface = request.ifname,
                    "pending release done"
                ),
                Err(error) => tracing::warn!(
                    container = request.container_id,
                    interface = request.ifname,
                    %error,
                    "pending release failed"
                ),
            }
        }
    }

    /// Releases the addresses of pods whose interface has been gone for long.
    async fn release_absent(&self, host: &Shared<Host>) {
        let list = |host: &mut Host| host.veths().or_warn("cannot list the pods' interfaces");
        let Ok(Some(veths)) = host.blocking(list).await else {
            return;
        };
        let expected: Vec<_> = self
            .attachments
            .lock()
            .iter()
            // The router's own endpoint has a TAP.
            .filter(|(of, entry)| entry.mac.is_some() && !is_of_router(&of.container_id))
            .filter(|(_, entry)| entry.docker_port.is_none())
            .map(|(attachment, _)| attachment.clone())
            .collect();
        let now = self.started.elapsed();
        let is_gone = |of: &AttachmentRef| !veths.contains(&of.host_veth());
        let ipam = reports::ipam(&self.node).await;
        let due: Vec<_> = match ipam.is_ok_and(|ipam| ipam.range != self.settings.ranges.ring()) {
            // No pod is being attached, and the new range waits for these addresses.
            true => expected.into_iter().filter(is_gone).collect(),
            false => self.absences.lock().due(expected.into_iter(), &veths, now),
        };
        for attachment in due {
            let _one_at_a_time = self.shard(&attachment).await;
            let (container, interface) = (&attachment.container_id, &attachment.ifname);
            match self.release(&attachment).await {
                Ok(released) => tracing::info!(
                    container,
                    interface,
                    ?released,
                    "released the addresses of a pod whose interface is gone"
                ),
                Err(error) => tracing::warn!(
                    container, interface, %error,
                    "cannot release the addresses of a pod whose interface is gone"
                ),
            }
        }
    }

    /// Deletes the record of a pending release. Returns whether there was one.
    pub(super) fn forget_pending(&self, attachment: &AttachmentRef) -> std::io::Result<bool> {
        match pending::find(&self.settings.socket, &attachment.clone().into())? {
            Some(pending) => pending::forget(&pending).map(|()| true),
            None => Ok(false),
        }
    }
}
