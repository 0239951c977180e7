//! The ports that a profile allows.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::classes::Class;
use super::profile::Profile;
use super::rules::{Known, PeersId, RuleId, Rules};
use super::work::{TooLarge, Work};
use crate::ports::{NamedPort, PortSet};
use crate::rules::{Action, Direction, Tier};

/// The rules of a profile, in their order.
pub(super) struct Steps<'a> {
    profile: &'a Profile<'a>,
    all: Vec<Step<'a>>,
    /// The indexes of the rules for these peers.
    by_peers: BTreeMap<PeersId, Vec<usize>>,
    /// The indexes of the rules that match every address.
    always: Vec<usize>,
    work: &'a Work,
}

struct Step<'a> {
    /// `None` for the rules of NetworkPolicies.
    tier: Option<Tier>,
    action: Action,
    rule: &'a Known<'a>,
}

impl<'a> Steps<'a> {
    pub(super) fn new(profile: &'a Profile<'a>, rules: &'a Rules<'a>, work: &'a Work) -> Self {
        let of_tier = |tier, steps: &'a [(Action, RuleId)]| {
            steps.iter().map(move |(action, id)| (tier, *action, *id))
        };
        let isolating = profile
            .isolating
            .iter()
            .flatten()
            .map(|id| (None, Action::Accept, *id));
        let mut steps = Self {
            profile,
            all: Vec::new(),
            by_peers: BTreeMap::new(),
            always: Vec::new(),
            work,
        };
        for (tier, action, id) in of_tier(Some(Tier::Admin), &profile.admin)
            .chain(isolating)
            .chain(of_tier(Some(Tier::Baseline), &profile.baseline))
        {
            let rule = rules.get(id);
            match rule.peers {
                Some(peers) => steps.by_peers.entry(peers).or_default(),
                None => &mut steps.always,
            }
            .push(steps.all.len());
            steps.all.push(Step { tier, action, rule });
        }
        steps
    }

    /// The only peers with which the profile allows anything. `None` if it may be all.
    pub(super) fn only(&self) -> Option<impl Iterator<Item = PeersId>> {
        let is_closed = self.profile.isolating.is_some() && self.always.is_empty();
        is_closed.then(|| self.by_peers.keys().copied())
    }

    /// The indexes of the rules that match a class.
    pub(super) fn matching(&self, class: &Class<'_>) -> Result<Vec<usize>, TooLarge> {
        let peers = class.peers.iter();
        let by_peers = peers.filter_map(|peers| self.by_peers.get(peers));
        let mut matching: Vec<_> = by_peers.flatten().chain(&self.always).copied().collect();
        self.work.spend(class.peers.len() + matching.len())?;
        matching.sort_unstable();
        Ok(matching)
    }

    /// The ports that are allowed with a class that matches these rules. NetworkPolicies forbid
    /// nothing between a pod and itself or its node, so these are `exempt`.
    pub(super) fn allowed(
        &self,
        matching: &[usize],
        class: &Class<'_>,
        exempt: bool,
    ) -> Result<PortSet, TooLarge> {
        // A node's connections to its own pods do not pass the hook where the kernel judges.
        if class.is_own_node && self.profile.direction == Direction::Ingress {
            return Ok(PortSet::all());
        }
        let receiver = match self.profile.direction {
            Direction::Ingress => &self.profile.ports,
            Direction::Egress => &class.ports,
        };
        let of_tier = |tier| {
            let steps = matching.iter().map(|index| &self.all[*index]);
            steps.filter(move |step| step.tier == tier)
        };
        let (mut allowed, open) =
            self.in_order(of_tier(Some(Tier::Admin)), receiver, PortSet::all())?;
        match &self.profile.isolating {
            Some(_) if exempt => allowed.add(&open),
            Some(_) => {
                let mut accepted = PortSet::default();
                for step in of_tier(None) {
                    let ports = step.ports(receiver);
                    self.work.spend(ports.len())?;
                    accepted.extend(&ports);
                }
                accepted.normalize();
                allowed.add(&accepted.intersection(&open));
            }
            None => {
                let baseline = of_tier(Some(Tier::Baseline));
                let (accepted, open) = self.in_order(baseline, receiver, open)?;
                allowed.add(&accepted);
                allowed.add(&open);
            }
        }
        if let Some(exact) = &class.exact {
            let exact = exact.iter().filter_map(|peers| self.by_peers.get(peers));
            let steps = exact.flatten().map(|index| &self.all[*index]);
            let matching = matching.iter().map(|index| &self.all[*index]);
            let steps = steps.chain(matching.filter(|step| step.rule.rule.is_for_dns_of_nodes()));
            let denying = steps.filter(|step| step.action == Action::Deny);
            allowed.add(&denying.fold(PortSet::dns(), |dns, step| dns.without(&step.ports(&[]))));
        }
        Ok(allowed)
    }

    /// Applies rules in order to the ports that are still open. Returns those that they accept, and
    /// those that they leave to the next tier.
    fn in_order<'b>(
        &self,
        steps: impl Iterator<Item = &'b Step<'b>>,
        receiver: &[&NamedPort],
        mut open: PortSet,
    ) -> Result<(PortSet, PortSet), TooLarge> {
        let mut accepted = PortSet::default();
        let mut passed = PortSet::default();
        for step in steps {
            let ports = step.ports(receiver);
            self.work.spend(ports.len() + open.len())?;
            let ports = ports.intersection(&open);
            open = open.without(&ports);
            match step.action {
                Action::Accept => accepted.extend(&ports),
                Action::Pass => passed.extend(&ports),
                Action::Deny => {}
            }
        }
        accepted.normalize();
        open.add(&passed);
        Ok((accepted, open))
    }
}

impl Step<'_> {
    fn ports(&self, receiver: &[&NamedPort]) -> Cow<'_, PortSet> {
        match &self.rule.ports {
            Some(ports) => Cow::Borrowed(ports),
            None => Cow::Owned(PortSet::of_rule(&self.rule.rule.ports, receiver)),
        }
    }
}
