//! Health and readiness of the node, for probes and metrics.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use control::{ApiError, IpamStatus, NotReady, Status};
use mesh::Slowdown;
use mesh::links::LinkState;

use wire::Trouble;

use super::Reporter;
use super::metrics::Observed;
use crate::driver::NodeView;
use crate::driver::{refusal, reports};
use crate::reconcile::liveness::{Health, STALL_TIMEOUT};
use datapath::Datapath;

/// Why the node is not ready, for programs and for people.
type Reason = (NotReady, String);

impl Observed for Reporter {
    async fn status(&self) -> Result<Status, ApiError> {
        Self::status(self).await
    }

    fn names_all_peers(&self) -> bool {
        self.settings.metrics_all_peers
    }

    async fn health(&self) -> Health {
        let stuck = self.loops.stalled(STALL_TIMEOUT).into_iter();
        let mut reasons: Vec<String> = stuck
            .map(|(name, silence)| format!("{name} has been stuck for {silence:?}"))
            .collect();
        reasons.extend(self.stalled_worker().flatten());
        // A starved node answers late, and its loop shows whether it works.
        if self.loops.slowdown() > Slowdown::NONE {
            return Health { reasons };
        }
        if let Err(error) = reports::read(&self.node, |_, _| ()).await {
            reasons.push(error.message);
        }
        if let Err(error) = reports::ipam(&self.node).await {
            reasons.push(error.message);
        }
        Health { reasons }
    }

    async fn readiness(&self) -> Health {
        self.was_probed.store(true, Relaxed);
        let isolation = async {
            match reports::read(&self.node, has_no_link).await? {
                true => reports::mesh(&self.node).await.map(|mesh| isolated(&mesh)),
                false => Ok(None),
            }
        };
        let (ipam, isolation) = tokio::join!(reports::ipam(&self.node), isolation);
        let mut reasons = self.cannot_attach(ipam.as_ref());
        reasons.extend(self.wrong_settings());
        reasons.extend(self.awaits_docker().filter(|_| reasons.is_empty()));
        match isolation {
            Ok(reason) => reasons.extend(reason),
            Err(error) => reasons.push(other(error.message)),
        }
        let reasons = reasons.into_iter().map(|(_, text)| text).collect();
        Health { reasons }
    }
}

impl Reporter {
    /// Whether pods can be attached. That does not depend on other nodes, so a node with no
    /// reachable peer still gets pods.
    pub async fn can_attach(&self) -> bool {
        let ipam = reports::ipam(&self.node).await;
        self.cannot_attach(ipam.as_ref()).is_empty()
    }

    /// Reasons why the node is not ready, from reports that its parts have just sent.
    pub(crate) fn not_ready(&self, ipam: &IpamStatus, mesh: &NodeView) -> Vec<Reason> {
        let mut reasons = self.cannot_attach(Ok(ipam));
        reasons.extend(self.wrong_settings());
        reasons.extend(self.awaits_docker().filter(|_| reasons.is_empty()));
        reasons.extend(isolated(mesh));
        reasons
    }

    /// Why settings are invalid, or `--mtu` does not fit the underlay. So a rolling update with a
    /// wrong value stops at the first node. A detected MTU that became too large is no reason,
    /// because no update helps.
    fn wrong_settings(&self) -> Option<Reason> {
        let conditions = &self.conditions;
        let told = conditions.first_of(&[Trouble::MtuTooLarge]);
        let told = told.filter(|_| self.settings.mtu.is_some());
        let invalid = conditions.first_of(&[Trouble::SettingsInvalid]);
        invalid.or(told).map(of_condition)
    }

    /// So `docker run` works after `weft status --wait`.
    fn awaits_docker(&self) -> Option<Reason> {
        let awaits = self.awaits_docker.load(Relaxed);
        awaits.then(|| {
            other(format!(
                "Docker has no network {} yet",
                self.settings.network
            ))
        })
    }

    /// `None` without a data path.
    fn stalled_worker(&self) -> Option<Option<String>> {
        let limit = self.loops.slowdown().scale(STALL_TIMEOUT);
        self.forwarder.with(|datapath| stalled(datapath, limit))
    }

    fn cannot_attach(&self, ipam: Result<&IpamStatus, &ApiError>) -> Vec<Reason> {
        let mut reasons = Vec::new();
        match self.stalled_worker() {
            Some(stalled) => reasons.extend(stalled.map(other)),
            None => reasons.push(other("the data path is not running".to_owned())),
        }
        let conditions = &self.conditions;
        let closed = self.enforcement.policies().is_some_and(|count| count > 0);
        let broken = conditions.first_of(&[Trouble::PoliciesNotEnforced, Trouble::BridgeNetfilter]);
        reasons.extend(broken.filter(|_| closed).map(of_condition));
        match ipam {
            Ok(ipam) if ipam.ready => {
                if self.endpoints.gateways().is_empty() && !self.settings.is_second_network() {
                    let bridge = &self.settings.bridge;
                    reasons.push(other(format!("the bridge {bridge} has no address yet")));
                }
            }
            Ok(ipam) => {
                let (condition, why) = match refusal::reason(conditions) {
                    Some((kind, why)) => (Some(kind.name().to_owned()), Some(why)),
                    None => (ipam.condition.clone(), ipam.reason.clone()),
                };
                let why = why.as_deref().unwrap_or("unknown reason");
                reasons.push(because(NotReady::NoAddress { condition }, why));
            }
            Err(error) => reasons.push(other(error.message.clone())),
        }
        reasons
    }
}

const fn other(text: String) -> Reason {
    (NotReady::Other, text)
}

fn of_condition((kind, message): (Trouble, String)) -> Reason {
    let condition = kind.name().to_owned();
    (NotReady::Condition { condition }, message)
}

fn because(cause: NotReady, why: &str) -> Reason {
    let text = format!("{}: {why}", cause.summary().unwrap_or_default());
    (cause, text)
}

fn has_no_link(node: &node::Node, _: Duration) -> bool {
    let mut states = node
        .probed_links()
        .into_iter()
        .flat_map(|links| links.states());
    !states.any(|(_, state)| works(state))
}

const fn works(state: LinkState) -> bool {
    matches!(state, LinkState::Up | LinkState::Degraded)
}

/// Why pods here reach no other node although other nodes answer on the mesh port. If none answers,
/// they are down and this node is not at fault.
fn isolated(mesh: &NodeView) -> Option<Reason> {
    // A roaming host may be in a network that passes only TCP.
    let mut reachable = mesh
        .peers
        .iter()
        .filter(|peer| peer.hops.is_some())
        .peekable();
    let only_roaming = reachable.peek().is_some() && reachable.all(|peer| peer.roaming);
    if !mesh.answered || only_roaming || mesh.links.iter().any(|link| works(link.state)) {
        return None;
    }
    let links = mesh.links.iter();
    let no_answer =
        links.filter_map(|link| Some(format!("{}: {}", link.name, link.reason.as_ref()?)));
    let refused = mesh.targets.iter().filter_map(|one| one.reason.clone());
    let password = mesh.password_refusal.iter().cloned();
    let why = password.chain(no_answer).chain(refused).next();
    let why = why.unwrap_or_else(|| "other nodes answer on the mesh port only".to_owned());
    Some(because(NotReady::NoLink, &why))
}

fn stalled(datapath: &Datapath, limit: Duration) -> Option<String> {
    let silence = datapath.stalled_for();
    (silence > limit).then(|| match silence {
        Duration::MAX => "a data path worker has died".to_owned(),
        silence => format!("a data path worker has been stuck for {silence:?}"),
    })
}
