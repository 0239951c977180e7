//! Health and readiness of the node, for probes and metrics.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use control::{ApiError, ErrorCode, IpamStatus, Status};
use mesh::links::{LinkState, LinkView};

use wire::Trouble;

use super::Api;
use crate::api::{refusal, reports};
use crate::http::health::{Health, STALL_TIMEOUT};
use crate::http::metrics::Observed;
use crate::io::driver::NodeView;
use datapath::Datapath;

/// Most unanswered targets that a reason lists.
const MOST_UNANSWERED: usize = 3;

impl Observed for Api {
    async fn status(&self) -> Result<Status, ApiError> {
        Self::status(self).await
    }

    async fn health(&self) -> Health {
        let stuck = self.parts.loops.stalled(STALL_TIMEOUT).into_iter();
        let mut reasons: Vec<String> = stuck
            .map(|(name, silence)| format!("{name} has been stuck for {silence:?}"))
            .collect();
        reasons.extend(self.parts.forwarder.with(stalled).flatten());
        if let Err(error) = reports::mesh(&self.parts.node).await {
            reasons.push(error.message);
        }
        if let Err(error) = reports::ipam(&self.parts.node).await {
            reasons.push(error.message);
        }
        Health { reasons }
    }

    async fn readiness(&self) -> Health {
        let (ipam, mesh) = tokio::join!(
            reports::ipam(&self.parts.node),
            reports::mesh(&self.parts.node)
        );
        let mut reasons = self.cannot_attach(ipam.as_ref());
        reasons.extend(self.wrong_settings());
        reasons.extend(self.awaits_docker().filter(|_| reasons.is_empty()));
        match mesh {
            Ok(mesh) => reasons.extend(isolated(&mesh)),
            Err(error) => reasons.push(error.message),
        }
        Health { reasons }
    }
}

impl Api {
    /// Adds to an error why other nodes refuse this one or do not answer, if that may be the cause.
    pub(super) async fn with_cause(&self, mut error: ApiError) -> ApiError {
        if error.code != ErrorCode::NotReady {
            return error;
        }
        let cause = match refusal::reason(&self.parts.conditions) {
            Some(reason) => Some(reason),
            None => match reports::mesh(&self.parts.node).await {
                Ok(mesh) => unanswered(&mesh),
                Err(_) => None,
            },
        };
        if let Some(cause) = cause {
            error.message.push_str(&format!(" ({cause})"));
        }
        error
    }

    /// Whether pods can be attached. That does not depend on other nodes, so a node with no
    /// reachable peer still gets pods.
    pub async fn can_attach(&self) -> bool {
        let ipam = reports::ipam(&self.parts.node).await;
        self.cannot_attach(ipam.as_ref()).is_empty()
    }

    /// Reasons why the node is not ready, from reports that its parts have just sent.
    pub(super) fn not_ready(&self, ipam: &IpamStatus, mesh: &NodeView) -> Vec<String> {
        let mut reasons = self.cannot_attach(Ok(ipam));
        reasons.extend(self.wrong_settings());
        reasons.extend(self.awaits_docker().filter(|_| reasons.is_empty()));
        reasons.extend(isolated(mesh));
        reasons
    }

    /// Why settings are invalid, or `--mtu` does not fit the underlay. So a rolling update with a
    /// wrong value stops at the first node. A detected MTU that became too large is no reason,
    /// because no update helps.
    fn wrong_settings(&self) -> Option<String> {
        let conditions = &self.parts.conditions;
        let told = conditions.message(Trouble::MtuTooLarge);
        let told = told.filter(|_| self.parts.settings.mtu.is_some());
        conditions.message(Trouble::SettingsInvalid).or(told)
    }

    /// So `docker run` works after `weft status --wait`.
    fn awaits_docker(&self) -> Option<String> {
        let awaits = self.parts.awaits_docker.load(Relaxed);
        awaits.then(|| format!("Docker has no network {} yet", self.parts.settings.network))
    }

    fn cannot_attach(&self, ipam: Result<&IpamStatus, &ApiError>) -> Vec<String> {
        let mut reasons = Vec::new();
        match self.parts.forwarder.with(stalled) {
            Some(stalled) => reasons.extend(stalled),
            None => reasons.push("the data path is not running".to_owned()),
        }
        let conditions = &self.parts.conditions;
        let closed = self
            .parts
            .enforcement
            .policies()
            .is_some_and(|count| count > 0);
        let broken = [Trouble::PoliciesNotEnforced, Trouble::BridgeNetfilter].into_iter();
        let mut broken = broken
            .filter_map(|name| conditions.message(name))
            .filter(|_| closed);
        reasons.extend(broken.next());
        match ipam {
            Ok(ipam) if ipam.ready => {
                if self.parts.endpoints.gateways().is_empty() {
                    let bridge = &self.parts.settings.bridge;
                    reasons.push(format!("the bridge {bridge} has no address yet"));
                }
            }
            Ok(ipam) => {
                let reason = refusal::reason(&self.parts.conditions);
                let reason = reason.or_else(|| ipam.reason.clone());
                let reason = reason.unwrap_or_else(|| "unknown reason".to_owned());
                reasons.push(format!("no address can be handed out: {reason}"));
            }
            Err(error) => reasons.push(error.message.clone()),
        }
        reasons
    }
}

/// Why pods here reach no other node although other nodes answer on the mesh port. If none answers,
/// they are down and this node is not at fault.
fn isolated(mesh: &NodeView) -> Option<String> {
    let works = |link: &LinkView| matches!(link.state, LinkState::Up | LinkState::Degraded);
    if !mesh.answered || mesh.links.iter().any(works) {
        return None;
    }
    let links = mesh.links.iter();
    let no_answer =
        links.filter_map(|link| Some(format!("{}: {}", link.name, link.reason.as_ref()?)));
    let refused = mesh.targets.iter().filter_map(|one| one.reason.clone());
    let password = mesh.password_refusal.iter().cloned();
    let why = password.chain(no_answer).chain(refused).next();
    let why = why.unwrap_or_else(|| "other nodes answer on the mesh port only".to_owned());
    Some(format!("no link to another node works: {why}"))
}

/// Why the targets do not answer, if no other node has answered.
fn unanswered(mesh: &NodeView) -> Option<String> {
    let failed = mesh.targets.iter().filter(|_| !mesh.answered);
    let reasons = failed.filter_map(|target| target.reason.as_deref());
    let named: Vec<&str> = reasons.take(MOST_UNANSWERED).collect();
    (!named.is_empty()).then(|| named.join("; "))
}

fn stalled(datapath: &Datapath) -> Option<String> {
    let silence = datapath.stalled_for();
    (silence > STALL_TIMEOUT).then(|| match silence {
        Duration::MAX => "a data path worker has died".to_owned(),
        silence => format!("a data path worker has been stuck for {silence:?}"),
    })
}
