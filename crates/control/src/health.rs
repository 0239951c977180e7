//! Derives a node's health from its status.

use serde::{Deserialize, Serialize};
use wire::Trouble;

use crate::timing::{CONNECT_TIMEOUT_SECS, FIRST_PROBES_PER_SECOND};
use crate::{Condition, NotReady, PeerState, PeerStatus, Status, TargetSource, first_few};

/// A router that started less than this many seconds ago may still be connecting to its peers.
const STARTING: u64 = 15;
/// Most nodes that a text names.
pub(crate) const NAMED: usize = 3;

/// How well a node serves its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// No faults.
    Good,
    /// The router has just started and is not ready yet.
    Starting,
    /// Pods work, but an operator should look at something.
    Attention,
    /// Pods are affected.
    Bad,
}

impl Health {
    /// The word that `weft status` shows.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Starting => "starting",
            Self::Attention => "attention",
            Self::Bad => "bad",
        }
    }
}

/// A reason why a node's health is not good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The best possible health while this fault lasts.
    pub health: Health,
    /// A short description.
    pub summary: String,
    /// The condition or peer that causes it, if there is one.
    pub subject: Option<String>,
    /// Its duration in seconds, if known.
    pub for_secs: Option<u64>,
    /// The reason, and the remedy if there is one.
    pub detail: String,
}

impl Condition {
    /// How this condition affects pods; `None` if it does not.
    pub fn harm_to_pods(&self) -> Option<&'static str> {
        Trouble::named(&self.name)?.harm()
    }
}

impl Status {
    /// The node's faults, worst first; empty if it is healthy. `now` is in seconds since 1970-01-01
    /// UTC.
    pub fn faults(&self, now: u64) -> Vec<Fault> {
        let uptime = now.saturating_sub(self.node.started_unix);
        let starting = uptime < STARTING + self.peers.len() as u64 / FIRST_PROBES_PER_SECOND;
        let conditions = self.causes().into_iter().map(|one| {
            let mut fault = condition(&one, now);
            // The reason says more than the condition: what the node cannot do because of it.
            let stopped = self.unready().find(|(cause, _)| {
                matches!(cause, NotReady::NoAddress { condition: Some(name) } if *name == one.name)
            });
            if let Some((cause, why)) = stopped.filter(|_| fault.health < Health::Bad) {
                let stopped = unready(&cause, why, starting);
                (fault.health, fault.summary) = (stopped.health, stopped.summary);
            }
            fault
        });
        let not_ready = self
            .unready()
            .filter(|(cause, _)| !self.is_explained(cause))
            .map(|(cause, why)| unready(&cause, why, starting));
        let peers = self
            .peers
            .iter()
            .filter(|peer| !peer.roaming && !self.is_refused(peer))
            .filter_map(|peer| {
                let unanswered = self.is_unanswered(peer);
                unreachable(peer, self.node_at(peer), starting, unanswered)
            });
        let mut faults: Vec<_> = conditions.chain(not_ready).chain(peers).collect();
        // The sort is stable. Conditions come first, because they name the cause of other faults.
        faults.sort_by_key(|fault| std::cmp::Reverse(fault.health));
        faults
    }

    /// Whether all other nodes refuse this one. Then this is the cause of most other faults.
    fn is_refused_by_all(&self) -> bool {
        self.has_condition(Trouble::PasswordRefused) || self.has_condition(Trouble::NotMember)
    }

    /// Whether this condition is raised.
    pub fn has_condition(&self, kind: Trouble) -> bool {
        self.conditions.iter().any(|one| one.name == kind.name())
    }

    /// The conditions, one for each cause: nodes that are refused for the same reason share one.
    fn causes(&self) -> Vec<Condition> {
        let mut causes: Vec<(Vec<String>, Condition)> = Vec::new();
        for found in &self.conditions {
            let is_refusal = [Trouble::OtherPassword, Trouble::NotAllowed]
                .iter()
                .any(|kind| found.name == kind.name());
            if is_refusal && self.is_refused_by_all() {
                continue;
            }
            let same = causes.iter_mut().find(|(_, cause)| {
                !found.reason.is_empty() && cause.reason == found.reason && cause.name == found.name
            });
            let node = self.describe(&found.subject);
            match same {
                Some((nodes, cause)) => {
                    nodes.push(node);
                    cause.since = cause.since.min(found.since);
                    cause.message = format!("{}: {}", first_few(&*nodes, NAMED), cause.reason);
                }
                None => causes.push((vec![node], found.clone())),
            }
        }
        causes.into_iter().map(|(_, cause)| cause).collect()
    }

    /// An address, with the name of the node that has it if that is known.
    fn describe(&self, address: &str) -> String {
        let mut peers = self.peers.iter().filter(|peer| peer.id.is_some());
        match peers.find(|peer| peer.has(address)) {
            Some(peer) => format!("{} ({address})", peer.name),
            None => address.to_owned(),
        }
    }

    /// Whether a condition already says why the node is not ready.
    fn is_explained(&self, cause: &NotReady) -> bool {
        let is_raised = |name: &String| self.conditions.iter().any(|one| one.name == *name);
        match cause {
            NotReady::Condition { condition } => is_raised(condition),
            NotReady::NoAddress { condition } => condition.as_ref().is_some_and(is_raised),
            NotReady::NoLink => self.is_refused_by_all(),
            NotReady::Other => false,
        }
    }

    /// Whether a condition already says why there is no link to a peer or target.
    pub fn is_refused(&self, peer: &PeerStatus) -> bool {
        let mut refusals = self.conditions.iter().filter(|one| !one.reason.is_empty());
        !peer.state.is_open()
            && (self.is_refused_by_all() || refusals.any(|one| peer.has(&one.subject)))
    }

    /// The Node at a target where no peer was found.
    fn node_at(&self, peer: &PeerStatus) -> Option<&str> {
        let mut targets = self.targets.iter().filter(|_| peer.id.is_none());
        targets.find(|one| one.target == peer.name)?.node.as_deref()
    }

    /// Whether this is a target without an answer although other nodes answer. Its node may have
    /// been removed.
    fn is_unanswered(&self, peer: &PeerStatus) -> bool {
        let by_operator = |source| source != TargetSource::Cluster;
        let mut targets = self.targets.iter();
        peer.id.is_none()
            && targets.any(|target| target.target == peer.name && by_operator(target.source))
            && self.peers.iter().any(|other| other.control_hops.is_some())
    }
}

impl PeerStatus {
    /// Whether this is one of the peer's addresses.
    fn has(&self, address: &str) -> bool {
        // With a relay, the address is the relay's.
        let direct = self.address.filter(|_| self.via.is_none());
        let paths = self
            .ways
            .iter()
            .filter(|path| path.via.is_none())
            .filter_map(|path| path.address);
        let mut all = paths.chain(direct).chain(self.control);
        all.any(|at| at.ip().to_string() == address)
    }
}

fn condition(condition: &Condition, now: u64) -> Fault {
    let harm = condition.harm_to_pods();
    Fault {
        health: harm.map_or(Health::Attention, |_| Health::Bad),
        summary: harm.map_or_else(|| condition.name.replace('_', " "), str::to_owned),
        subject: Some(condition.name.clone()),
        for_secs: Some(now.saturating_sub(condition.since)),
        detail: condition.message.clone(),
    }
}

fn unready(cause: &NotReady, why: &str, starting: bool) -> Fault {
    Fault {
        health: if starting {
            Health::Starting
        } else {
            Health::Bad
        },
        summary: cause.summary().unwrap_or(why).to_owned(),
        subject: None,
        for_secs: None,
        detail: why.to_owned(),
    }
}

fn unreachable(
    peer: &PeerStatus,
    node: Option<&str>,
    starting: bool,
    unanswered: bool,
) -> Option<Fault> {
    let tried = peer.state == PeerState::Down
        || peer.reason.is_some()
        || peer.since_secs >= CONNECT_TIMEOUT_SECS;
    let kernel = peer.kernel.as_ref();
    let by_kernel = kernel.is_some_and(|kernel| kernel.next_hop.is_some());
    let (health, what) = match (peer.state, tried) {
        (PeerState::Up, _) => return None,
        (PeerState::Degraded, _) => (Health::Attention, "the link to {} is degraded"),
        (_, true) if by_kernel => (Health::Attention, "the router of {} does not answer"),
        _ if starting => (Health::Starting, "connecting to {}"),
        (_, true) if unanswered => (Health::Attention, "no node answers at {}"),
        (_, true) => (Health::Bad, "{} is unreachable"),
        (_, false) => (Health::Attention, "connecting to {}"),
    };
    // For a target without a node, the reason begins with the address.
    let address = format!("{}: ", peer.name);
    let reason = peer
        .reason
        .as_deref()
        .unwrap_or("no answer yet")
        .trim_start_matches(&address);
    let detail = match (unanswered, by_kernel) {
        (true, _) => format!(
            "{reason}. If the node is permanently gone: weft forget {}",
            peer.name
        ),
        (false, true) => format!("{reason}. The kernel carries what pods send"),
        (false, false) => reason.to_owned(),
    };
    let name = node.map_or_else(
        || peer.name.clone(),
        |node| format!("{node} ({})", peer.name),
    );
    Some(Fault {
        health,
        summary: what.replace("{}", &name),
        subject: Some(peer.name.clone()),
        // A target without a node has no state that could have a duration.
        for_secs: (peer.since_secs > 0).then_some(peer.since_secs),
        detail,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts of [`health`].
    fn faults(
        conditions: &[(Trouble, &str, &str)],
        down: &[&str],
        not_ready: &[(NotReady, &str)],
    ) -> Vec<String> {
        let faults = health(conditions, down, not_ready).into_iter();
        faults.map(|fault| fault.detail).collect()
    }

    /// The faults of a node with a down peer for each address, and with these conditions: kind,
    /// refused address or "", and text.
    fn health(
        conditions: &[(Trouble, &str, &str)],
        down: &[&str],
        not_ready: &[(NotReady, &str)],
    ) -> Vec<Fault> {
        let peers = down.iter().map(|ip| {
            let address = std::net::SocketAddr::new(ip.parse().unwrap(), 6784);
            serde_json::json!({
                "name": format!("node-{ip}"), "id": "0202020202020202", "kind": "peer",
                "address": address,
                "state": "down", "reason": "refused", "since_secs": 60, "encapsulation": "vxlan",
                "mtu": 0, "tx_frames": 0, "rx_frames": 0, "tx_bytes": 0, "rx_bytes": 0
            })
        });
        let conditions = conditions.iter().map(|(kind, subject, text)| {
            let (message, reason) = match subject.is_empty() {
                true => ((*text).to_owned(), ""),
                false => (format!("{subject}:6783: {text}"), *text),
            };
            serde_json::json!({
                "name": kind.name(), "subject": subject, "message": message, "reason": reason,
                "since": 1000
            })
        });
        let status = serde_json::json!({
            "version": "0.4.0",
            "node": {
                "name": "a", "id": "0101010101010101", "started_unix": 900, "socket": "",
                "state_dir": ""
            },
            "overlay": {
                "bridge": "weft", "bridge_mac": "02:00:00:00:00:01", "tap": "weft-tap", "queues": 1,
                "mtu": 1450, "underlay_mtu": 1500, "vni": 1, "vxlan_port": 6784, "encrypted": true
            },
            "ipam": {"range": "10.32.0.0/12", "ready": true, "used": 0, "free": 1},
            "peers": peers.collect::<Vec<_>>(),
            "conditions": conditions.collect::<Vec<_>>(),
        });
        let mut status: Status = serde_json::from_value(status).unwrap();
        let owned = |(cause, text): &(NotReady, &str)| (cause.clone(), (*text).to_owned());
        (status.not_ready_causes, status.not_ready) = not_ready.iter().map(owned).unzip();
        let faults = status.faults(2000);

        // The wording decides nothing.
        status.not_ready.fill("reworded".to_owned());
        let verdict = |fault: &Fault| (fault.health, fault.subject.clone());
        let reworded = status.faults(2000);
        assert!(
            faults.iter().map(verdict).eq(reworded.iter().map(verdict)),
            "{reworded:?}"
        );
        faults
    }

    /// Pods reach each other while a router restarts.
    #[test]
    fn a_silent_router_with_a_kernel_path_is_not_bad() {
        let peer = |kernel| -> PeerStatus {
            serde_json::from_value(serde_json::json!({
                "name": "b", "id": "0202020202020202", "kind": "peer", "state": "down",
                "reason": "no reply", "since_secs": 60, "encapsulation": "vxlan", "mtu": 0,
                "tx_frames": 0, "rx_frames": 0, "tx_bytes": 0, "rx_bytes": 0, "kernel": kernel
            }))
            .unwrap()
        };
        for (kernel, expected) in [
            (
                serde_json::json!({"next_hop": "direct", "since_secs": 1}),
                Health::Attention,
            ),
            (
                serde_json::json!({"next_hop": null, "since_secs": 1}),
                Health::Bad,
            ),
            (serde_json::json!(null), Health::Bad),
        ] {
            let fault = unreachable(&peer(kernel), None, false, false).unwrap();
            assert_eq!(fault.health, expected, "{}", fault.summary);
        }
    }

    /// A condition may be harmless on one node, and keep another from starting pods.
    #[test]
    fn a_condition_that_stops_pods_is_bad() {
        let text = "nodes were started with different --range";
        let because = format!("no address can be allocated: {text}");
        let condition = Trouble::IpamRange.name().to_owned();
        let no_address = NotReady::NoAddress {
            condition: Some(condition.clone()),
        };
        for (not_ready, expected) in [
            (&[][..], (Health::Attention, "ipam range")),
            (
                &[(NotReady::Condition { condition }, text)],
                (Health::Attention, "ipam range"),
            ),
            (
                &[(no_address, &because[..])],
                (Health::Bad, "no address can be allocated"),
            ),
        ] {
            let faults = health(&[(Trouble::IpamRange, "", text)], &[], not_ready);
            let found: Vec<_> = faults
                .iter()
                .map(|one| (one.health, &one.summary[..]))
                .collect();
            assert_eq!(found, [expected]);
        }
    }

    #[test]
    fn cause_of_a_later_version_is_understood() {
        let cause = serde_json::json!({"kind": "later", "more": 1});
        assert_eq!(
            serde_json::from_value::<NotReady>(cause).unwrap(),
            NotReady::Other
        );
    }

    #[test]
    fn each_cause_is_one_fault() {
        let reason = "the password differs";
        let ips = [
            "192.0.2.1",
            "192.0.2.2",
            "fd00::3",
            "192.0.2.4",
            "192.0.2.5",
        ];
        // Any number of nodes with one reason: the peers themselves are not listed again.
        for kind in [
            Trouble::OtherPassword,
            Trouble::NotAllowed,
            Trouble::OtherVersion,
        ] {
            for count in 1..=ips.len() {
                let conditions = ips.map(|ip| (kind, ip, reason));
                let faults = faults(&conditions[..count], &ips[..count], &[]);
                assert_eq!(faults.len(), 1, "{faults:?}");
                assert!(
                    faults[0].ends_with(reason) && faults[0].contains(ips[0]),
                    "{faults:?}"
                );
            }
        }
        // Another peer and another reason are other causes.
        let two = [
            (Trouble::OtherPassword, "192.0.2.1", "the password differs"),
            (Trouble::OtherPassword, "192.0.2.2", "it has no password"),
        ];
        assert_eq!(faults(&two, &["192.0.2.1", "192.0.2.3"], &[]).len(), 3);
        // All others refuse this node, which explains everything else.
        let refused = "all other nodes refuse this one";
        let all = [(Trouble::PasswordRefused, "", refused), two[0], two[1]];
        let condition = Some(Trouble::PasswordRefused.name().to_owned());
        let not_ready = [
            (
                NotReady::NoAddress { condition },
                "no address can be allocated: all other nodes refuse this one",
            ),
            (
                NotReady::NoLink,
                "no link to another node works: 192.0.2.1: the password differs",
            ),
            (NotReady::Other, "the data path is not running"),
        ];
        let faults = faults(&all, &ips, &not_ready);
        assert_eq!(faults, [refused, "the data path is not running"]);
    }
}
