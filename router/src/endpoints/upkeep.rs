//! Restores the bridge, the pods' ports and the range's route if another program has changed them.

use std::sync::Arc;

use wire::Trouble;

use super::Endpoints;
use crate::host::Host;
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::shared::Shared;

/// See the module. It waits for its tick after a notification, because a plugin or Docker that is
/// setting up a port would look like damage.
#[derive(Debug)]
pub(super) struct Upkeep {
    pub(super) host: Shared<Host>,
    pub(super) endpoints: Arc<Endpoints>,
    /// The last messages about ports and routes. They stay if the kernel does not answer.
    pub(super) last: Shared<[Option<String>; 2]>,
}

impl Reconciler for Upkeep {
    const NAME: &str = "the upkeep of the bridge";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let (endpoints, last) = (Arc::clone(&self.endpoints), self.last.clone());
        self.host
            .blocking(move |host| restore(host, &endpoints, &mut last.lock()))
            .await?
    }
}

fn restore(host: &mut Host, endpoints: &Endpoints, last: &mut [Option<String>; 2]) -> Findings {
    let name = &endpoints.settings.bridge;
    let bridge = host.restore_bridge().and_then(|mut steps| {
        steps.extend(host.restore_docker_ports(&endpoints.docker_ports())?);
        Ok(steps)
    });
    let lost = bridge.as_ref().err().map(|error| {
        format!(
            "another program has changed or removed the bridge {name}, and it cannot be restored: \
             {error:#}. The router tries again every 5 s"
        )
    });
    let [ports, taken] = last;
    let mut restored = bridge.unwrap_or_default();
    let may_cut_off = || endpoints.enforcement.may_cut_off_pods();
    if let Some(now) = checked(host.restore_ports(|pod| endpoints.mac(pod).is_some(), may_cut_off))
    {
        *ports = lost_ports(&now.lost);
        restored.extend(now.restored);
    }
    restored.extend(checked(host.restore_routes()).into_iter().flatten());
    *taken = checked(host.keep_route()).unwrap_or_else(|| taken.take());
    if !restored.is_empty() {
        tracing::warn!(
            bridge = name,
            steps = restored.join(", "),
            "interfaces restored after a change by another program"
        );
    }
    Ok(found([
        (Trouble::BridgeLost, lost),
        (Trouble::PortLost, ports.clone()),
        (Trouble::RouteTaken, taken.clone()),
    ]))
}

/// A step that fails does not hide the findings of the others.
fn checked<T>(result: anyhow::Result<T>) -> Option<T> {
    let log = |error: &anyhow::Error| {
        tracing::debug!(error = format!("{error:#}"), "cannot check ports or routes");
    };
    result.inspect_err(log).ok()
}

/// The message about ports that cannot be restored.
fn lost_ports(lost: &[String]) -> Option<String> {
    let (first, rest) = lost.split_first()?;
    let more = match rest.len() {
        0 => String::new(),
        more => format!(" The same happened to {more} more."),
    };
    Some(format!(
        "another program has changed the port {first}. The router tries again every 5 s; if that \
         does not help, delete the pod, so that it is recreated.{more}"
    ))
}
