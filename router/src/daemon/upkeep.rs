//! Restores what other programs change on this machine. Raises a condition where it cannot.

use std::sync::Arc;

use hostnet::sysctl;
use wire::Trouble;

use crate::api::parts::Parts;
use crate::shared::Shared;
use crate::state::files::StateFiles;

/// Restores the bridge, the pods' ports and the range's route if another program has changed them.
pub(super) async fn keep_host(parts: &Parts) {
    let endpoints = Arc::clone(&parts.endpoints);
    let kept = parts.host.blocking(move |host| {
        let bridge = host.restore_bridge().and_then(|mut steps| {
            steps.extend(host.restore_docker_ports(&endpoints.docker_ports())?);
            Ok(steps)
        });
        let ports = host.restore_ports(|pod| endpoints.mac(pod).is_some());
        (bridge, ports, host.restore_routes(), host.keep_route())
    });
    let (bridge, ports, routes, taken) = match kept.await {
        Ok(kept) => kept,
        Err(error) => return tracing::error!(%error, "checking the machine's interfaces failed"),
    };
    let name = &parts.settings.bridge;
    let mut restored = Vec::new();
    let lost = match bridge {
        Ok(steps) => {
            restored.extend(steps);
            None
        }
        Err(error) => Some(format!(
            "another program has changed or removed the bridge {name}, and it cannot be restored: \
             {error:#}. The router tries again every 5 s"
        )),
    };
    report(parts, Trouble::BridgeLost, lost);
    match ports {
        Ok(ports) => {
            restored.extend(ports.restored);
            report(parts, Trouble::PortLost, lost_ports(&ports.lost));
        }
        Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot read the pods' ports"),
    }
    match routes {
        Ok(deleted) => restored.extend(deleted),
        Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot restore the routes"),
    }
    match taken {
        Ok(taken) => report(parts, Trouble::RouteTaken, taken),
        Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot read the routes"),
    }
    if !restored.is_empty() {
        tracing::warn!(
            bridge = name,
            steps = restored.join(", "),
            "interfaces restored after a change by another program"
        );
    }
}

fn report(parts: &Parts, trouble: Trouble, message: Option<String>) {
    match message {
        Some(message) => parts.conditions.raise(trouble, message),
        None => parts.conditions.clear(trouble),
    }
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
         does not help, delete the pod, so that it starts anew.{more}"
    ))
}

/// Raises a condition if Services or network policies do not work. Without the module
/// `br_netfilter`, the answer to a pod comes from the wrong address, and policies do not see its
/// packets.
pub(super) fn check_services(parts: &Parts) {
    let has_policies = parts.enforcement.policies().is_some_and(|count| count > 0);
    let is_needed = parts.settings.kubernetes || has_policies;
    if !is_needed || sysctl::read("net/bridge/bridge-nf-call-iptables").is_ok() {
        return parts.conditions.clear(Trouble::BridgeNetfilter);
    }
    let harm = match has_policies {
        true => "network policies are not enforced, and pods cannot use Services",
        false => "pods cannot reach other pods through Services",
    };
    let message = format!(
        "{harm}, run: modprobe br_netfilter && echo br_netfilter >/etc/modules-load.d/weft.conf"
    );
    parts.conditions.raise(Trouble::BridgeNetfilter, message);
}

/// Restores the state directory if somebody deleted it.
pub(super) async fn keep_state(parts: &Parts, files: &Shared<StateFiles>) {
    let dir = parts.settings.state_dir.display();
    match files.blocking(StateFiles::update).await {
        Ok(Ok(written)) => {
            parts.conditions.clear(Trouble::StateLost);
            if written {
                // They may be newer than the copy.
                parts.endpoints.save();
                tracing::warn!(%dir, "state directory was deleted; restored it");
            }
        }
        Ok(Err(error)) => parts.conditions.raise(
            Trouble::StateLost,
            format!(
                "the state directory {dir} was deleted or cannot be read, and cannot be \
                restored: {error}. Make it writable before this router restarts, or it starts \
                as a new node"
            ),
        ),
        Err(error) => tracing::error!(%error, "checking the state directory failed"),
    }
}
