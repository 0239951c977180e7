//! Decides whether a new router gives its node all that the replaced one did.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::{PeerStatus, Status};
use mesh::Slowdown;
use node::timing::TRIAL_PERIOD;
use wire::Trouble;

use crate::settings::Settings;

/// How long a new router without losses is watched. A changed password has ended the links by then,
/// and the health checks have had their turns.
const WATCHED: Duration = Duration::from_secs(12);
/// How long losses may last without getting fewer. A large cluster needs time for all links.
const PATIENCE: Duration = Duration::from_secs(5);
/// Conditions that do not speak against a new router.
const EXPECTED: [Trouble; 3] = [
    // They follow from any change of the MTU, until the pods are recreated.
    Trouble::PodMtu,
    Trouble::Ipv6Mtu,
    // They describe the cluster, and the old router may just not report them.
    Trouble::PodsStranded,
];

/// Something that the replaced router had.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The same text whenever this is lost.
    pub(crate) summary: String,
    /// The cause and the remedy.
    pub(crate) detail: String,
    /// Whether waiting cannot help.
    is_final: bool,
    /// Whether the update of another node can cause it.
    pub(crate) is_of_peer: bool,
}

impl Loss {
    /// A loss that may end by itself.
    pub(crate) fn new(summary: impl Into<String>, detail: &str) -> Self {
        Self {
            summary: summary.into(),
            detail: detail.to_owned(),
            is_final: false,
            is_of_peer: false,
        }
    }
}

/// What a router gives its node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Baseline {
    conditions: BTreeSet<String>,
    /// The peers with a link, and those among them that need no relay.
    linked: BTreeSet<String>,
    direct: BTreeSet<String>,
}

impl Baseline {
    /// Reads the links and conditions from a status.
    pub(crate) fn of(status: &Status) -> Self {
        let linked = status
            .peers
            .iter()
            .filter(|peer| peer.id.is_some() && peer.state.is_open());
        let name = |peer: &PeerStatus| peer.name.clone();
        Self {
            conditions: status
                .conditions
                .iter()
                .map(|one| one.name.clone())
                .collect(),
            direct: linked
                .clone()
                .filter(|peer| peer.via.is_none())
                .map(name)
                .collect(),
            linked: linked.map(name).collect(),
        }
    }

    /// What the router with this status lacks, causes first.
    pub(crate) fn losses(&self, status: &Status) -> Vec<Loss> {
        let new = status
            .conditions
            .iter()
            .filter(|one| !self.conditions.contains(&one.name));
        let new = new.filter(|one| EXPECTED.iter().all(|kind| kind.name() != one.name));
        let harms = new.filter_map(|one| {
            Some(Loss {
                is_final: one.name == Trouble::PasswordRefused.name(),
                is_of_peer: one.name == Trouble::NodeCutOff.name(),
                ..Loss::new(one.harm_to_pods()?, &one.message)
            })
        });
        let unready = status.unready().map(|(cause, why)| Loss {
            is_of_peer: cause == control::NotReady::NoLink,
            ..Loss::new("it is not ready", why)
        });
        let now = Self::of(status);
        let reasons: BTreeMap<_, _> = status
            .peers
            .iter()
            .filter_map(|peer| Some((&peer.name, peer.reason.as_deref()?)))
            .collect();
        let links = self.linked.iter().filter_map(|name| {
            let state = match now.linked.contains(name) {
                false => "down",
                true if self.direct.contains(name) && !now.direct.contains(name) => "relayed",
                true => return None,
            };
            let reason = reasons.get(name).copied().unwrap_or_default();
            Some(Loss {
                is_of_peer: true,
                ..Loss::new(format!("the link to {name} is {state}"), reason)
            })
        });
        harms.chain(unready).chain(links).collect()
    }
}

/// Why these settings cannot pass, given the running router's status. A trial would only do harm.
pub(super) fn objection(status: &Status, settings: &Settings) -> Option<String> {
    let Status {
        node,
        overlay,
        ipam,
        ..
    } = status;
    // A router that has no addresses may be the one with the wrong value.
    let has_pods = node.pods > 0 && ipam.ready;
    let port = node.control.map_or(settings.control_port, |at| at.port());
    let changes: [(_, _, &dyn ToString, &dyn ToString); 4] = [
        ("bridge", true, &overlay.bridge, &settings.bridge),
        ("name", has_pods, &node.name, &settings.name),
        (
            "range",
            has_pods && !settings.is_range_open,
            &ipam.range,
            &settings.ranges.ring(),
        ),
        // Nodes are dialled at the router's own port.
        (
            "control_port",
            settings.kubernetes && node.connections > 0,
            &port,
            &settings.control_port,
        ),
    ];
    changes.into_iter().find_map(|(key, is_in_use, old, new)| {
        let (old, new) = (old.to_string(), new.to_string());
        (is_in_use && old != new).then(|| {
            format!(
                "{key} is {new}, and this node uses {old}: correct it, or update without --replace \
             (in Kubernetes, without surge)"
            )
        })
    })
}

/// The state of a trial.
#[derive(Debug, Default)]
pub(crate) struct Trial {
    /// The fewest losses since there were none, and the time of that number.
    best: Option<(usize, Duration)>,
}

impl Trial {
    /// The verdict, once there is one. `now` is the time since the router's start.
    pub(crate) fn judge<'a>(
        &mut self,
        losses: &'a [Loss],
        slowdown: Slowdown,
        now: Duration,
    ) -> Option<Result<(), &'a Loss>> {
        let Some(first) = losses.first() else {
            self.best = None;
            return (now >= WATCHED).then_some(Ok(()));
        };
        self.best.take_if(|(fewest, _)| losses.len() < *fewest);
        let (_, since) = *self.best.get_or_insert((losses.len(), now));
        let lasting = (now >= TRIAL_PERIOD.max(since + slowdown.scale(PATIENCE))).then_some(first);
        losses
            .iter()
            .find(|loss| loss.is_final)
            .or(lasting)
            .map(Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a router passes that has so many losses in each second, and when that is decided.
    fn verdict(count: impl Fn(u64) -> u64) -> (bool, u64) {
        let mut trial = Trial::default();
        let mut verdicts = (0..1000).filter_map(|second| {
            let losses: Vec<_> = (0..count(second)).map(|_| Loss::new("", "")).collect();
            Some((
                trial
                    .judge(&losses, Slowdown::NONE, Duration::from_secs(second))?
                    .is_ok(),
                second,
            ))
        });
        verdicts.next().unwrap()
    }

    #[test]
    fn lasting_loss_fails_whenever_it_begins() {
        for begin in 0..=12 {
            let expected = (false, 20.max(begin + 5));
            assert_eq!(verdict(|second| (second >= begin).into()), expected);
            let wavering = |second: u64| second.checked_sub(begin).map_or(0, |n| 1 + n % 3);
            assert_eq!(verdict(wavering), expected);
        }
    }

    #[test]
    fn short_losses_and_slow_starts_pass() {
        for at in 0..100 {
            assert!(verdict(|second| (at..at + 5).contains(&second).into()).0);
            assert_eq!(
                verdict(|second| at.saturating_sub(second / 4)),
                (true, 12.max(4 * at))
            );
        }
    }
}
