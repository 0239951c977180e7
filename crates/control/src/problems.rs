//! The problems of a cluster: each cause once, however many nodes notice it.

mod connections;
mod loss;
mod past;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use wire::Trouble;

use crate::health::NAMED;
use crate::{DropRate, Health, LinkReport, NodeReport, PeerState, Survey, first_few};
pub use connections::{connection_problems, denied_flow, failing_servers, scanners};
pub use past::past_problems;

/// Fewer lost packets a second are no problem. Every node drops some now and then.
pub const FEW_DROPS: f64 = 20.0;
/// A pod that sends fewer bytes a second fills no link.
const FILLING: u64 = 500_000;
/// Reasons for drops that follow from a link that is down.
const WITHOUT_LINK: [&str; 4] = ["no_peer", "no_route", "seal_no_key", "underlay_error"];
/// Reasons for drops at the queues that the node's own pods fill.
const FILLED_BY_PODS: [&str; 2] = ["tap_queue_full", "underlay_busy"];

/// A problem: one cause with its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// How bad it is for pods. It is good for denials, which may be intended.
    pub health: Health,
    /// What kind of trouble it is.
    pub kind: ProblemKind,
    /// The node that has it, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The pod that has it, if it is one. With a server, this or the node is the first client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The server and port to which connections fail, if it is one. The text begins with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// The share of the connections that fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_percent: Option<u8>,
    /// What is wrong. Without a server, it continues a sentence that begins with the node or pod.
    pub text: String,
    /// The cause or the remedy. A command at its end can be copied.
    pub detail: String,
    /// Its duration in seconds, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_secs: Option<u64>,
    /// Seconds since its end; `None` while it lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_secs: Option<u64>,
}

/// The kind of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// Something does not work.
    Down,
    /// Connections of pods fail.
    Failing,
    /// Something works badly.
    Degraded,
    /// A policy denies connections.
    Denied,
    /// Traffic takes a detour.
    Relayed,
}

/// The problems that follow from what the nodes report, worst first.
pub fn problems(survey: &Survey) -> Vec<Problem> {
    let nodes = Nodes::new(survey);
    let mut problems = [nodes.down(), nodes.degraded(), nodes.busy()].concat();
    let of_links = problems.iter().filter_map(|problem| problem.node.as_ref());
    let explained: BTreeSet<_> = of_links.cloned().collect();
    problems.extend(nodes.silent(&explained));
    problems.extend(nodes.narrow());
    problems.extend(nodes.faults());
    problems.extend(drops(&survey.reports));
    problems.extend(connections::present(survey));
    problems.extend(nodes.relayed());
    // The sort is stable.
    problems.sort_by_key(|problem| (Reverse(problem.health), problem.kind));
    problems
}

impl Problem {
    /// A problem of a node that needs attention, and whose duration is not known.
    fn of_node(node: &str, text: String, detail: String) -> Self {
        Self {
            health: Health::Attention,
            kind: ProblemKind::Degraded,
            node: Some(node.to_owned()),
            pod: None,
            server: None,
            failed_percent: None,
            text,
            detail,
            for_secs: None,
            ended_secs: None,
        }
    }

    /// What is wrong with whom.
    pub fn summary(&self) -> String {
        let mut subject = self.node.iter().chain(&self.pod);
        match subject.next().filter(|_| self.server.is_none()) {
            Some(subject) => format!("{subject} {}", self.text),
            None => self.text.clone(),
        }
    }
}

/// The links of one kind of trouble, without direction.
type Pairs<'a> = BTreeMap<(&'a str, &'a str), &'a LinkReport>;

/// A node, with its links to others that have one kind of trouble.
type Group<'a> = (&'a str, Vec<(&'a str, &'a LinkReport)>);

struct Nodes<'a> {
    survey: &'a Survey,
    /// All nodes, with those that do not report, and without `drained`.
    names: BTreeSet<&'a str>,
    drained: BTreeSet<&'a str>,
}

impl<'a> Nodes<'a> {
    fn new(survey: &'a Survey) -> Self {
        let reported = survey.reports.iter().map(|report| &report.node[..]);
        let missing = survey.missing.iter().map(|node| &node.name[..]);
        let (all, drained) = (reported.chain(missing), survey.drained());
        Self {
            survey,
            names: all.filter(|name| !drained.contains(name)).collect(),
            drained,
        }
    }

    fn others(&self) -> usize {
        self.names.len().saturating_sub(1)
    }

    fn pairs(&self, select: impl Fn(&LinkReport) -> bool) -> Pairs<'a> {
        let links = self.survey.reports.iter().flat_map(|report| {
            let node = &report.node[..];
            report.links.iter().map(move |link| (node, link))
        });
        let links = links.filter(|(_, link)| self.names.contains(&link.peer[..]) && select(link));
        let pair = |node: &'a str, peer: &'a str| (node.min(peer), node.max(peer));
        links
            .map(|(node, link)| (pair(node, &link.peer), link))
            .collect()
    }

    /// Assigns each link to the node that explains most of them. Of two, it is the one that does
    /// not report.
    fn by_node(&self, mut pairs: Pairs<'a>) -> Vec<Group<'a>> {
        let current = self
            .survey
            .reports
            .iter()
            .filter(|one| one.age_secs.is_none());
        let current: BTreeSet<_> = current.map(|report| &report.node[..]).collect();
        let mut groups = Vec::new();
        while !pairs.is_empty() {
            let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
            for (one, other) in pairs.keys() {
                *counts.entry(one).or_default() += 1;
                *counts.entry(other).or_default() += 1;
            }
            let explains = |(name, count): &(&'a str, usize)| {
                (*count, !current.contains(name), Reverse(*name))
            };
            let Some((node, _)) = counts.into_iter().max_by_key(explains) else {
                break;
            };
            let (mine, rest): (Pairs<'_>, Pairs<'_>) = pairs
                .into_iter()
                .partition(|((one, other), _)| *one == node || *other == node);
            pairs = rest;
            let other = |(one, other): (&'a str, &'a str)| if one == node { other } else { one };
            let links = mine.into_iter().map(|(pair, link)| (other(pair), link));
            groups.push((node, links.collect()));
        }
        groups
    }

    /// Nodes that have no link, or lack some.
    fn down(&self) -> Vec<Problem> {
        let is_down = |link: &LinkReport| link.is_down() && !link.is_explained;
        let groups = self.by_node(self.pairs(is_down));
        let problem = |(node, links): Group<'_>| {
            let kernel = links.iter().all(|(_, link)| link.next_hop.is_some());
            let all = links.len() >= self.others();
            let (others, names) = (self.others(), names(&links));
            let text = match (kernel, all, links.len()) {
                (true, true, _) => "has a router that does not answer".to_owned(),
                (true, false, _) => format!("and {names} do not hear each other's router"),
                (false, true, 1) => format!("does not answer {names}"),
                (false, true, _) => format!("does not answer any of {others} nodes"),
                (false, false, _) => format!("has no link to {names}"),
            };
            let reason = links.iter().find_map(|(_, link)| link.reason.as_deref());
            let reason = reason.unwrap_or("no answer to probes");
            Problem {
                health: if kernel {
                    Health::Attention
                } else {
                    Health::Bad
                },
                kind: if kernel {
                    ProblemKind::Degraded
                } else {
                    ProblemKind::Down
                },
                node: Some(node.to_owned()),
                pod: None,
                server: None,
                failed_percent: None,
                text,
                detail: match (kernel, all) {
                    (true, _) => format!("{reason}. The kernel carries what pods send"),
                    (false, true) if *node == *self.survey.via => format!(
                        "{reason}. This is the node that was asked: check its network and its firewall"
                    ),
                    (false, true) => format!(
                        "{reason}. Check that the node and its router run, and that no firewall \
                         blocks them. If it is permanently gone: weft remove {node}, or in \
                         Kubernetes, delete its Node"
                    ),
                    (false, false) => {
                        format!("{reason}. Check the firewalls and routes between these nodes")
                    }
                },
                for_secs: longest(&links),
                ended_secs: None,
            }
        };
        groups.into_iter().map(problem).collect()
    }

    /// Nodes without a report although their links work.
    fn silent(&self, explained: &BTreeSet<String>) -> Vec<Problem> {
        let missing = self.survey.missing.iter();
        let missing = missing.filter(|node| !explained.contains(&node.name));
        let missing = missing.filter(|node| !self.drained.contains(&node.name[..]));
        let missing: Vec<_> = missing.collect();
        let (current, late): (Vec<_>, Vec<_>) = self
            .survey
            .reports
            .iter()
            .partition(|one| one.age_secs.is_none());
        if let ([own], 2..) = (&current[..], late.len() + self.survey.missing.len()) {
            let is_explained = late.iter().all(|one| explained.contains(&one.node));
            if explained.contains(&own.node) || missing.is_empty() && is_explained {
                return Vec::new();
            }
            let text = format!("gets no report from any of {} nodes", self.others());
            let detail = format!(
                "the cause is probably on {}: check its load and its network, and ask another node",
                own.node
            );
            return vec![Problem::of_node(&own.node, text, detail)];
        }
        let problem = |node: &crate::MissingNode| {
            Problem::of_node(
                &node.name,
                "does not report".to_owned(),
                node.reason.clone(),
            )
        };
        missing.into_iter().map(problem).collect()
    }

    /// Routers that wait for a processor.
    fn busy(&self) -> Vec<Problem> {
        let reports = self.survey.reports.iter();
        let late = reports.filter_map(|report| Some((report.late_ms?, &report.node)));
        let Some((late_ms, node)) = late.clone().max() else {
            return Vec::new();
        };
        let text = match late.count() {
            1 => "has a busy router".to_owned(),
            count => format!("{} have busy routers", and_more_nodes(count - 1)),
        };
        let detail = format!(
            "it runs up to {late_ms} ms late, which can delay encrypted and relayed packets, but \
             none that the kernel carries. Check the load of the node, and the router's CPU limit"
        );
        vec![Problem::of_node(node, text, detail)]
    }

    /// Links that carry less than the pods' MTU.
    fn narrow(&self) -> Vec<Problem> {
        let mut pairs = Pairs::new();
        let mut for_secs = None;
        for report in &self.survey.reports {
            let Some(fault) = report.faults.iter().find(|fault| is_about_mtu(fault)) else {
                continue;
            };
            for_secs = for_secs.max(fault.for_secs);
            let links = report.links.iter();
            for link in links.filter(|link| link.state.is_open() && link.mtu < report.mtu) {
                let (node, peer) = (&report.node[..], &link.peer[..]);
                pairs.insert((node.min(peer), node.max(peer)), link);
            }
        }
        let problem = |(node, links): Group<'_>| {
            let mtu = links.iter().map(|(_, link)| link.mtu).min().unwrap_or(0);
            let text = format!("has an MTU of only {mtu} on {}", self.on(&links));
            let detail = format!(
                "weft splits large packets, slowly. Raise the MTU of the switch ports and routers \
                 on the way, or set WEFT_MTU={mtu} on all nodes"
            );
            Problem {
                for_secs,
                ..Problem::of_node(node, text, detail)
            }
        };
        self.by_node(pairs).into_iter().map(problem).collect()
    }

    /// Names some links of a node.
    fn on(&self, links: &[(&str, &LinkReport)]) -> String {
        match links.len() {
            1 => format!("the link to {}", names(links)),
            count => format!("{count} of {} links", self.others()),
        }
    }

    /// Names the pod that sends most of what these links of a node carry, with the remedy.
    fn filling(&self, (node, links): &Group<'_>) -> Option<String> {
        let is_bad = |from: &str, to: &str| {
            let mut others = links.iter();
            others.any(|(other, _)| [(*node, *other), (*other, *node)].contains(&(from, to)))
        };
        let busiest = self.survey.reports.iter().filter_map(|report| {
            let bad = report.links.iter();
            let bad = bad.filter(|link| is_bad(&report.node, &link.peer));
            let sent: u64 = bad.map(|link| link.sent).sum();
            let all: u64 = report.links.iter().map(|link| link.sent).sum();
            let pod = report.senders.first()?;
            let is_most = 2 * pod.sends >= all && 4 * sent >= pod.sends;
            (is_most && pod.sends >= FILLING).then_some((&pod.pod[..], pod.sends))
        });
        let (pod, sends) = busiest.max_by_key(|(_, sends)| *sends)?;
        Some(format!(
            "{pod} sends {} Mb/s there, most of the traffic. If the network carries no more, limit \
             or move that pod",
            sends / 125_000
        ))
    }

    /// Faults that are not about links. Several nodes may have the same.
    fn faults(&self) -> Vec<Problem> {
        let mut faults: BTreeMap<_, (BTreeSet<&str>, Problem)> = BTreeMap::new();
        for report in &self.survey.reports {
            for fault in &report.faults {
                let subject = fault.subject.as_deref();
                if subject
                    .is_some_and(|node| self.names.contains(node) || self.drained.contains(node))
                    || is_about_mtu(fault) && report.links.iter().any(|link| link.mtu < report.mtu)
                {
                    continue;
                }
                let problem = || Problem {
                    health: fault.health,
                    kind: match fault.health {
                        Health::Bad => ProblemKind::Down,
                        _ => ProblemKind::Degraded,
                    },
                    node: None,
                    pod: None,
                    server: None,
                    failed_percent: None,
                    text: fault.summary.clone(),
                    detail: fault.detail.clone(),
                    for_secs: fault.for_secs,
                    ended_secs: None,
                };
                let key = (subject, &fault.summary, &fault.detail);
                let (nodes, known) = faults
                    .entry(key)
                    .or_insert_with(|| (BTreeSet::new(), problem()));
                nodes.insert(&report.node);
                known.for_secs = known.for_secs.max(fault.for_secs);
            }
        }
        let faults = faults.into_values().map(|(nodes, problem)| {
            let text = match nodes.len() {
                1 => format!("reports: {}", problem.text),
                count => format!("{} report: {}", and_more_nodes(count - 1), problem.text),
            };
            Problem {
                node: nodes.first().map(|node| (*node).to_owned()),
                text,
                ..problem
            }
        });
        faults.collect()
    }

    /// Links that lose packets, carry only small ones, or are full.
    fn degraded(&self) -> Vec<Problem> {
        let is_degraded = |link: &LinkReport| link.state == PeerState::Degraded;
        let mut pairs = self.pairs(is_degraded);
        for (pair, link) in self.survey.lossy_links() {
            pairs.entry(pair).or_insert(link);
        }
        let slow = self.by_node(self.pairs(|link| link.queued_us.is_some()));
        let full = slow.into_iter().filter_map(|group| {
            let (detail, (node, links)) = (self.filling(&group)?, group);
            for (other, _) in &links {
                pairs.remove(&(node.min(other), node.max(other)));
            }
            let queued = links.iter().filter_map(|(_, link)| link.queued_us).max()?;
            let text = format!("has a queue of {} ms on {}", queued / 1000, self.on(&links));
            Some(Problem::of_node(node, text, detail))
        });
        let full: Vec<_> = full.collect();
        let groups = self.by_node(pairs);
        let problem = |group: Group<'_>| {
            let (node, links) = &group;
            let losses = links.iter().filter_map(|(_, link)| link.loss());
            let losses: BTreeSet<_> = losses.filter(|loss| *loss > 0).collect();
            let on = self.on(links);
            let text = match (losses.first(), losses.last()) {
                (Some(least), Some(most)) if least < most => {
                    format!("loses {least} to {most} % of round trips on {on}")
                }
                (Some(loss), _) => format!("loses {loss} % of round trips on {on}"),
                _ => format!("passes only small packets on {on}"),
            };
            let detail = match links.len() {
                _ if losses.is_empty() => {
                    "check the MTU of the switch ports and routers on the way".to_owned()
                }
                2.. => "the bad links share this node: check its cable, port or bond".to_owned(),
                _ => "check the network between these nodes".to_owned(),
            };
            // Without a queue, nothing says that the pod is the cause.
            let filling = self.filling(&group).filter(|_| !losses.is_empty());
            let detail = detail + &filling.map_or_else(String::new, |pod| format!(". {pod}"));
            // The age of a link that is up says nothing about its loss.
            let ages = links.iter().filter_map(|(_, link)| {
                let steady = link.steady_loss.map(|loss| loss.for_secs);
                steady.max(is_degraded(link).then_some(link.since_secs))
            });
            Problem {
                for_secs: ages.max(),
                ..Problem::of_node(node, text, detail)
            }
        };
        groups.into_iter().map(problem).chain(full).collect()
    }

    /// Nodes that others reach only through a third one.
    fn relayed(&self) -> Vec<Problem> {
        let is_relayed = |link: &LinkReport| {
            link.state.is_open() && link.via.is_some() && link.next_hop.is_none()
        };
        let groups = self.by_node(self.pairs(is_relayed));
        let problem = |(node, links): Group<'_>| {
            let relays: BTreeSet<_> = links
                .iter()
                .filter_map(|(_, link)| link.via.as_deref())
                .collect();
            let through = match relays.len() {
                1 => relays.first().copied().unwrap_or_default().to_owned(),
                count => format!("{count} other nodes"),
            };
            let by = match links.len() {
                1 => names(&links),
                count => format!("{count} of {} nodes", self.others()),
            };
            let reason = links.iter().find_map(|(_, link)| link.reason.as_deref());
            Problem {
                health: Health::Attention,
                kind: ProblemKind::Relayed,
                node: Some(node.to_owned()),
                pod: None,
                server: None,
                failed_percent: None,
                text: format!("is reached through {through} by {by}"),
                detail: reason.unwrap_or("there is no direct path").to_owned(),
                for_secs: longest(&links),
                ended_secs: None,
            }
        };
        groups.into_iter().map(problem).collect()
    }
}

fn is_about_mtu(fault: &crate::Fault) -> bool {
    fault.subject.as_deref() == Some(Trouble::PathMtu.name())
}

/// Lost packets that no other problem explains: one problem for each reason, the most first.
fn drops(reports: &[NodeReport]) -> Vec<Problem> {
    let mut reasons: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for report in reports {
        for drop in &report.drops {
            let reason = &drop.reason[..];
            if drop.rate >= FEW_DROPS && DropRate::is_loss(reason) && !explains(report, reason) {
                reasons.entry(reason).or_default().push((report, drop));
            }
        }
    }
    let problems = reasons.into_iter().filter_map(|(reason, nodes)| {
        let rate: f64 = nodes.iter().map(|(_, drop)| drop.rate).sum();
        let (worst, drop) = nodes.iter().min_by(|a, b| b.1.rate.total_cmp(&a.1.rate))?;
        let verb = match nodes.len() {
            1 => "drops".to_owned(),
            count => format!("{} drop", and_more_nodes(count - 1)),
        };
        let title = match &drop.title[..] {
            "" => reason.replace('_', " "),
            title => uncapitalised(title),
        };
        let sender = worst.senders.first();
        let detail = match sender.filter(|pod| pod.sends > 0 && FILLED_BY_PODS.contains(&reason)) {
            Some(pod) => format!(
                "the pod that sends most on {} is {}: limit or move it",
                worst.node, pod.pod
            ),
            None => format!("look up {reason} in docs/drop-reasons.md"),
        };
        let text = format!("{verb} {rate:.0} packets a second: {title}");
        Some((rate, Problem::of_node(&worst.node, text, detail)))
    });
    let mut problems: Vec<_> = problems.collect();
    problems.sort_by(|a, b| b.0.total_cmp(&a.0));
    problems.into_iter().map(|(_, problem)| problem).collect()
}

/// Whether a link or a fault in the report is the cause of the drops with this reason.
fn explains(report: &NodeReport, reason: &str) -> bool {
    let mut subjects = report.faults.iter().map(|fault| fault.subject.as_deref());
    match reason {
        "conntrack_refused" => subjects.any(|name| {
            matches!(
                name.and_then(Trouble::named),
                Some(Trouble::ConntrackFull | Trouble::ConntrackClashes)
            )
        }),
        _ => WITHOUT_LINK.contains(&reason) && report.links.iter().any(LinkReport::is_down),
    }
}

fn longest(links: &[(&str, &LinkReport)]) -> Option<u64> {
    links.iter().map(|(_, link)| link.since_secs).max()
}

fn names(links: &[(&str, &LinkReport)]) -> String {
    first_few(links.iter().map(|(name, _)| name), NAMED)
}

/// A title in the middle of a sentence. Abbreviations keep their capitals.
pub fn uncapitalised(title: &str) -> String {
    let mut letters = title.chars();
    match (letters.next(), letters.clone().next()) {
        (Some(first), Some(second)) if !second.is_uppercase() => {
            first.to_lowercase().chain(letters).collect()
        }
        _ => title.to_owned(),
    }
}

fn and_more_nodes(count: usize) -> String {
    format!("and {count} more node{}", if count == 1 { "" } else { "s" })
}
