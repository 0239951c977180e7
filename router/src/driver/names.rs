//! Addresses of other nodes and VTEPs that the settings give by name.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::NodeHandle;
use crate::reconcile::{Findings, Reconciler};
use crate::settings::Endpoint;

/// Time limit for each answer from another machine during the start.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between look-ups of the VTEPs' names.
const INTERVAL: Duration = Duration::from_secs(60);
/// Time limit for one look-up.
const LOOKUP: Duration = Duration::from_secs(10);

/// The addresses of these endpoints. Logs and omits names that are not resolved within
/// [`STARTUP_TIMEOUT`].
pub(crate) async fn look_up(endpoints: &[Endpoint]) -> Vec<SocketAddr> {
    let mut names = JoinSet::new();
    let mut addresses = Vec::new();
    for endpoint in endpoints {
        match endpoint.address() {
            Some(address) => addresses.push(address),
            None => {
                let endpoint = endpoint.clone();
                names.spawn(async move {
                    let found = resolve(&endpoint, STARTUP_TIMEOUT).await;
                    found
                        .inspect_err(|reason| {
                            tracing::warn!(name = %endpoint, reason, "DNS lookup of a node failed; retrying");
                        })
                        .ok()
                });
            }
        }
    }
    while let Some(found) = names.join_next().await {
        addresses.extend(found.ok().flatten());
    }
    addresses
}

async fn resolve(endpoint: &Endpoint, limit: Duration) -> Result<SocketAddr, String> {
    match timeout(limit, lookup_host((endpoint.host.as_str(), endpoint.port))).await {
        Ok(Ok(mut found)) => found
            .next()
            .ok_or_else(|| "the name has no address".to_owned()),
        Ok(Err(error)) => Err(format!("cannot resolve the name: {error}")),
        Err(_) => Err("resolving the name timed out".to_owned()),
    }
}

/// Looks up VTEPs that were given by name. Their addresses may change.
#[derive(Debug)]
pub(super) struct VtepNames {
    pub(super) vteps: Vec<Endpoint>,
    pub(super) node: NodeHandle,
}

impl Reconciler for VtepNames {
    const NAME: &str = "the look-up of VTEPs";
    const WAITS: Duration = LOOKUP;

    fn interval(&self) -> Duration {
        INTERVAL
    }

    async fn run(&mut self) -> Findings {
        let names = || self.vteps.iter().filter(|vtep| vtep.address().is_none());
        let resolved = join_all(names().map(|name| resolve(name, LOOKUP))).await;
        for (endpoint, resolved) in names().zip(resolved) {
            if let Err(reason) = &resolved {
                tracing::warn!(vtep = %endpoint, reason, "DNS lookup of a VTEP failed");
            }
            self.node
                .vtep_resolved(endpoint.to_string(), resolved)
                .await;
        }
        Ok(Vec::new())
    }
}
