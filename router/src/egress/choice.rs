//! Chooses each Namespace's gateway: the first that works. It stays until it fails, because a change
//! breaks connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use control::{EgressRoute, first_few};
use mesh::links::LinkState;
use serde::{Deserialize, Serialize};
use wire::{PeerId, PeerName};

use super::demand::{Candidate, Group};
use crate::rules::IpFamily;
use crate::rules::egress::{Exit, FIRST_EXIT, Steered};

/// How long a gateway stays while its link is not probed, because one of the two routers starts.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Most addresses and nodes in a message.
const NAMED: usize = 3;

/// How well a gateway is reached, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Failed,
    /// Its router does not answer, but the kernel path may still carry the pods that it knows.
    Silent,
    /// Its link is not probed yet.
    Unknown,
    Working,
}

impl Health {
    /// `link` is the state of the link and its age. `now` counts from the router's start.
    pub(super) fn new(
        link: Option<(LinkState, Duration)>,
        has_kernel_path: bool,
        now: Duration,
    ) -> Self {
        match link {
            Some((LinkState::Up | LinkState::Degraded, _)) => Self::Working,
            Some((LinkState::Connecting, age)) if age < GRACE_PERIOD => Self::Unknown,
            None if has_kernel_path || now < GRACE_PERIOD => Self::Unknown,
            _ if has_kernel_path => Self::Silent,
            _ => Self::Failed,
        }
    }
}

/// The earlier choices. The next router continues with them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Choices {
    /// The gateway of each Namespace, by [`IpFamily`].
    gateways: [BTreeMap<String, PeerName>; 2],
    /// The mark of each gateway's bridge address, and of this node's egress addresses.
    marks: BTreeMap<IpAddr, u8>,
}

/// Keeps the choices, and how long each peer's health has been unknown.
#[derive(Debug, Default)]
pub(super) struct Chooser {
    pub(super) choices: Choices,
    /// Each with the time of its last change.
    health: BTreeMap<PeerId, (Health, Duration)>,
    /// Until when each listed address may be unknown to its gateway. `None` before the first plan.
    listed: Option<BTreeMap<IpAddr, Duration>>,
}

/// The result of the choices.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steered: Vec<Steered>,
    /// The bridge address of the gateway that each mark leads to.
    pub(super) gateways: BTreeMap<u8, IpAddr>,
    pub(super) status: Vec<EgressRoute>,
    /// The Namespaces whose pods on this node cannot leave as they should, with the reason.
    pub(super) faults: BTreeMap<String, String>,
}

impl Chooser {
    pub(super) fn new(choices: Choices) -> Self {
        Self {
            choices,
            ..Self::default()
        }
    }

    /// Replaces the health of all peers.
    pub(super) fn observe(&mut self, health: BTreeMap<PeerId, Health>, now: Duration) {
        let dated = health.into_iter().map(|(id, health)| {
            let same = self.health.get(&id).filter(|(last, _)| *last == health);
            (id, same.copied().unwrap_or((health, now)))
        });
        self.health = dated.collect();
    }

    pub(super) fn plan(&mut self, groups: &[Group], now: Duration) -> Plan {
        let before = self.listed.take();
        let until = |address| match &before {
            Some(before) => *before.get(address).unwrap_or(&(now + GRACE_PERIOD)),
            None => now,
        };
        let listed = groups
            .iter()
            .flat_map(|group| group.sources.iter().flatten());
        self.listed = Some(listed.map(|address| (*address, until(address))).collect());
        let (mut next, mut plan) = (Choices::default(), Plan::default());
        for group in groups {
            let chosen = self.choose(group, now);
            let kept = chosen.map(|one| (group.namespace.clone(), one.name.clone()));
            next.gateways[group.family as usize].extend(kept);
            let mut problem = self.problem(group, chosen, now);
            for (pods, gateway) in [(&group.local, chosen), (&group.remote, group.own())] {
                if pods.is_empty() {
                    continue;
                }
                let exit = gateway.and_then(|one| self.exit(one, &mut next, &mut plan));
                if gateway.is_some() && exit.is_none() {
                    let most = u8::MAX - FIRST_EXIT + 1;
                    let why = format!("this node uses {most} gateways and addresses: list fewer");
                    plan.faults.insert(group.namespace.clone(), why.clone());
                    problem = Some(why);
                }
                plan.steered.push(Steered {
                    family: group.family,
                    pods: Arc::clone(pods),
                    destinations: group.destinations.clone(),
                    exit: exit.unwrap_or(Exit::Closed),
                });
            }
            if let Some(problem) = problem.clone().filter(|_| is_needed(group, groups)) {
                plan.faults
                    .entry(group.namespace.clone())
                    .or_insert(problem);
            }
            plan.status.push(self.status(group, chosen, problem, now));
        }
        self.choices = next;
        plan
    }

    /// The health of a candidate, and whether it has only just become unknown.
    fn health(&self, candidate: &Candidate, now: Duration) -> (Health, bool) {
        let until = self
            .listed
            .as_ref()
            .and_then(|all| all.get(&candidate.address));
        let is_new = until.is_some_and(|until| now < *until);
        let (health, since) = match candidate.peer {
            _ if !candidate.has_uplink && !is_new => (Health::Failed, now),
            None => (Health::Working, now),
            Some((id, _)) => *self.health.get(&id).unwrap_or(&(Health::Unknown, now)),
        };
        (
            health,
            health == Health::Unknown && now < since + GRACE_PERIOD,
        )
    }

    fn choose<'a>(&self, group: &'a Group, now: Duration) -> Option<&'a Candidate> {
        let last = self.choices.gateways[group.family as usize].get(&group.namespace);
        let rank = |one: &&Candidate| match (self.health(one, now), Some(&one.name) == last) {
            ((_, true), true) => (Health::Working, true),
            ((health, _), is_last) => (health, is_last),
        };
        // Of equal ones, `max_by_key` returns the last.
        let best = group.candidates.iter().rev().max_by_key(rank);
        best.filter(|one| rank(one).0 > Health::Failed)
    }

    /// `None` if all marks are in use. A mark never changes its meaning in one step, because routes
    /// and rules do not change together.
    fn exit(&self, gateway: &Candidate, next: &mut Choices, plan: &mut Plan) -> Option<Exit> {
        let key = gateway.peer.map_or(gateway.address, |(_, bridge)| bridge);
        let both = [&self.choices.marks, &next.marks];
        let known = both.iter().find_map(|marks| marks.get(&key).copied());
        let mark = known.or_else(|| {
            let used: BTreeSet<_> = both.iter().flat_map(|marks| marks.values()).collect();
            (FIRST_EXIT..=u8::MAX).find(|mark| !used.contains(mark))
        })?;
        next.marks.insert(key, mark);
        if gateway.peer.is_none() {
            return Some(Exit::Here(mark, key));
        }
        plan.gateways.insert(mark, key);
        Some(Exit::Gateway(mark))
    }

    fn problem(&self, group: &Group, chosen: Option<&Candidate>, now: Duration) -> Option<String> {
        if let Some(one) = chosen {
            let (health, is_new) = self.health(one, now);
            return (health != Health::Working && !is_new).then(|| {
                let name = &one.name;
                format!("the router of the gateway {name} does not answer: start it")
            });
        }
        let failed = group.candidates.iter().map(|one| match one.has_uplink {
            true => format!("{} is unreachable", one.name),
            false => format!(
                "{} has no working uplink, or lacks the Namespace's manifest",
                one.name
            ),
        });
        Some(match &group.sources {
            Err(invalid) => invalid.clone(),
            Ok(sources) if sources.is_empty() => {
                "weft/egress lists no address of this family, so it stays inside the cluster"
                    .to_owned()
            }
            Ok(sources) if group.candidates.is_empty() => format!(
                "no node offers {}: assign the address to a node, and list it in that node's \
                 --egress-addresses",
                first_few(sources, NAMED)
            ),
            Ok(_) => format!("no gateway works: {}", first_few(failed, NAMED)),
        })
    }

    fn status(
        &self,
        group: &Group,
        chosen: Option<&Candidate>,
        problem: Option<String>,
        now: Duration,
    ) -> EgressRoute {
        let others = group.candidates.iter().filter(|one| Some(*one) != chosen);
        let standby = others.filter(|one| self.health(one, now).0 == Health::Working);
        EgressRoute {
            namespace: group.namespace.clone(),
            ipv6: group.family == IpFamily::V6,
            pods: group.local.len(),
            gateway: chosen.map(|one| one.name.to_string()),
            address: chosen.map(|one| one.address),
            standby: standby.map(|one| one.name.to_string()).collect(),
            problem,
        }
    }
}

/// Whether pods on this node should be able to leave. A Namespace may list one family only.
fn is_needed(group: &Group, all: &[Group]) -> bool {
    let is_unlisted = |one: &Group| one.sources.as_ref().is_ok_and(Vec::is_empty);
    let mut siblings = all.iter().filter(|one| one.namespace == group.namespace);
    let is_meant = !is_unlisted(group) || !group.destinations.is_empty();
    !group.local.is_empty() && (is_meant || siblings.all(is_unlisted))
}
