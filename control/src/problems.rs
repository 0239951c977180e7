//! The problems of a cluster: each cause once, however many nodes notice it.

mod loss;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use wire::Trouble;

use crate::health::list;
use crate::{DropRate, Health, LinkReport, NodeReport, PeerState, Survey};

/// Fewer lost packets a second are no problem. Every node drops some now and then.
pub const FEW_DROPS: f64 = 20.0;
/// A denied connection is a problem for this many seconds.
const DENIED: u64 = 60;
/// Most problems about denied connections.
const MOST_DENIED: usize = 5;
/// Reasons for drops that follow from a link that is down.
const WITHOUT_LINK: [&str; 4] = ["no_peer", "no_route", "seal_no_key", "underlay_error"];
/// Reasons for drops at the queues that the node's own pods fill.
const FILLED_BY_PODS: [&str; 2] = ["tap_queue_full", "underlay_busy"];

/// A problem: one cause with its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// How bad it is for pods.
    pub health: Health,
    /// What kind of trouble it is.
    pub kind: ProblemKind,
    /// The node that has it, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The pod that has it, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// What is wrong. Continues a sentence that begins with the node or pod, if there is one.
    pub text: String,
    /// The cause or the remedy. A command at its end can be copied.
    pub detail: String,
    /// Its duration in seconds, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_secs: Option<u64>,
}

/// The kind of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// Something does not work.
    Down,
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
    let mut problems = [nodes.down(), nodes.degraded()].concat();
    let of_links = problems.iter().filter_map(|problem| problem.node.as_ref());
    let explained: BTreeSet<_> = of_links.cloned().collect();
    problems.extend(nodes.silent(&explained));
    problems.extend(nodes.faults());
    problems.extend(drops(&survey.reports));
    problems.extend(denied(&survey.reports));
    problems.extend(nodes.relayed());
    // The sort is stable.
    problems.sort_by_key(|problem| (Reverse(problem.health), problem.kind));
    problems
}

impl Problem {
    /// What is wrong with whom.
    pub fn summary(&self) -> String {
        let mut subject = self.node.iter().chain(&self.pod);
        match subject.next() {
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
    /// All nodes, with those that do not report.
    names: BTreeSet<&'a str>,
}

impl<'a> Nodes<'a> {
    fn new(survey: &'a Survey) -> Self {
        let reported = survey.reports.iter().map(|report| &report.node[..]);
        let missing = survey.missing.iter().map(|node| &node.name[..]);
        Self {
            survey,
            names: reported.chain(missing).collect(),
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
        let is_missing = |name: &str| self.survey.missing.iter().any(|node| node.name == name);
        let mut groups = Vec::new();
        while !pairs.is_empty() {
            let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
            for (one, other) in pairs.keys() {
                *counts.entry(one).or_default() += 1;
                *counts.entry(other).or_default() += 1;
            }
            let explains =
                |(name, count): &(&'a str, usize)| (*count, is_missing(name), Reverse(*name));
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
                text,
                detail: match (kernel, all) {
                    (true, _) => format!("{reason}. The kernel carries what pods send"),
                    (false, true) => format!(
                        "{reason}. Check that the node and its router run, and that no firewall \
                         blocks them. If it is gone for good: weft rmpeer {node}"
                    ),
                    (false, false) => {
                        format!("{reason}. Check the firewalls and routes between these nodes")
                    }
                },
                for_secs: longest(&links),
            }
        };
        groups.into_iter().map(problem).collect()
    }

    /// Nodes without a report although their links work.
    fn silent(&self, explained: &BTreeSet<String>) -> Vec<Problem> {
        let missing = self.survey.missing.iter();
        let missing = missing.filter(|node| !explained.contains(&node.name));
        let problem = |node: &crate::MissingNode| Problem {
            health: Health::Attention,
            kind: ProblemKind::Degraded,
            node: Some(node.name.clone()),
            pod: None,
            text: "does not report".to_owned(),
            detail: node.reason.clone(),
            for_secs: None,
        };
        missing.map(problem).collect()
    }

    /// Faults that are not about links. Several nodes may have the same.
    fn faults(&self) -> Vec<Problem> {
        let mut faults: BTreeMap<_, (BTreeSet<&str>, Problem)> = BTreeMap::new();
        for report in &self.survey.reports {
            for fault in &report.faults {
                let subject = fault.subject.as_deref();
                if subject.is_some_and(|subject| self.names.contains(subject)) {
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
                    text: fault.summary.clone(),
                    detail: fault.detail.clone(),
                    for_secs: fault.for_secs,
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
                count => format!("and {} more nodes report: {}", count - 1, problem.text),
            };
            Problem {
                node: nodes.first().map(|node| (*node).to_owned()),
                text,
                ..problem
            }
        });
        faults.collect()
    }

    /// Links that lose packets or carry only small ones.
    fn degraded(&self) -> Vec<Problem> {
        let is_degraded = |link: &LinkReport| link.state == PeerState::Degraded;
        let mut pairs = self.pairs(is_degraded);
        for (pair, link) in self.survey.lossy_links() {
            pairs.entry(pair).or_insert(link);
        }
        let groups = self.by_node(pairs);
        let problem = |(node, links): Group<'_>| {
            let losses = links.iter().filter_map(|(_, link)| link.loss_percent);
            let losses: BTreeSet<_> = losses.filter(|loss| *loss > 0).collect();
            let on = match links.len() {
                1 => format!("the link to {}", names(&links)),
                count => format!("{count} of {} links", self.others()),
            };
            let text = match (losses.first(), losses.last()) {
                (Some(least), Some(most)) if least < most => {
                    format!("loses {least} to {most} % of packets on {on}")
                }
                (Some(loss), _) => format!("loses {loss} % of packets on {on}"),
                _ => format!("has trouble on {on}"),
            };
            // The reason and the age of a link that is up say nothing about its loss.
            let degraded = links.iter().copied().filter(|(_, link)| is_degraded(link));
            let degraded: Vec<_> = degraded.collect();
            let reason = degraded.iter().find_map(|(_, link)| link.reason.as_deref());
            let detail = match (links.len(), reason) {
                (2.., _) if !losses.is_empty() => {
                    "the bad links share this node: look at its cable, port or bond".to_owned()
                }
                (_, Some(reason)) => reason.to_owned(),
                _ => "look at the network between these nodes".to_owned(),
            };
            Problem {
                health: Health::Attention,
                kind: ProblemKind::Degraded,
                node: Some(node.to_owned()),
                pod: None,
                text,
                detail,
                for_secs: longest(&degraded),
            }
        };
        groups.into_iter().map(problem).collect()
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
                text: format!("is reached through {through} by {by}"),
                detail: reason.unwrap_or("there is no direct path").to_owned(),
                for_secs: longest(&links),
            }
        };
        groups.into_iter().map(problem).collect()
    }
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
            2 => "and 1 more node drop".to_owned(),
            count => format!("and {} more nodes drop", count - 1),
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
            None => format!("look up {reason} in docs/troubleshooting.md"),
        };
        let problem = Problem {
            health: Health::Attention,
            kind: ProblemKind::Degraded,
            node: Some(worst.node.clone()),
            pod: None,
            text: format!("{verb} {rate:.0} packets a second: {title}"),
            detail,
            for_secs: None,
        };
        Some((rate, problem))
    });
    let mut problems: Vec<_> = problems.collect();
    problems.sort_by(|a, b| b.0.total_cmp(&a.0));
    problems.into_iter().map(|(_, problem)| problem).collect()
}

/// Whether a link or a fault in the report is the cause of the drops with this reason.
fn explains(report: &NodeReport, reason: &str) -> bool {
    let mut subjects = report.faults.iter().map(|fault| fault.subject.as_deref());
    match reason {
        "conntrack_refused" => subjects.any(|name| name == Some(Trouble::ConntrackFull.name())),
        _ => WITHOUT_LINK.contains(&reason) && report.links.iter().any(LinkReport::is_down),
    }
}

/// What policies have denied lately: the connections that fail for one reason are one problem.
fn denied(reports: &[NodeReport]) -> Vec<Problem> {
    let denied = reports.iter().flat_map(|report| &report.denied);
    let latest = denied.filter(|one| one.last <= DENIED && !one.audited);
    let mut causes: BTreeMap<_, BTreeMap<_, BTreeMap<_, u64>>> = BTreeMap::new();
    for one in latest {
        let connection = &one.connection;
        let clients = causes.entry((&one.reason, &connection.port)).or_default();
        let servers = clients.entry(&connection.client).or_default();
        let last = servers.entry(&connection.server).or_insert(one.last);
        *last = one.last.min(*last);
    }
    let name = |end: &crate::PolicyEnd| {
        let name = end.name.clone();
        name.unwrap_or_else(|| end.address.to_string())
    };
    let more = |count: usize| match count {
        0 | 1 => String::new(),
        count => format!(" and {} more", count - 1),
    };
    let mut causes: Vec<_> = causes.into_iter().collect();
    causes.sort_by_key(|(_, clients)| Reverse(clients.len()));
    let problems = causes.into_iter().filter_map(|((reason, port), clients)| {
        let (client, of_client) = clients.first_key_value()?;
        let server = of_client.keys().next()?;
        let last = clients.values().flat_map(BTreeMap::values).min()?;
        let detail = format!(
            "{reason}, last denied {last} s ago. To see how to allow it: weft policy why {} {} {}",
            argument(client),
            argument(server),
            port.to_lowercase()
                .replace(' ', "/")
                .trim_start_matches("tcp/"),
        );
        let server = name(server);
        let servers: BTreeSet<_> = clients.values().flat_map(BTreeMap::keys).collect();
        let verb = if clients.len() > 1 { "are" } else { "is" };
        let (others, servers) = (more(clients.len()), more(servers.len()));
        let text = format!("{others} {verb} denied {port} of {server}{servers}");
        let (node, pod, text) = match (client.node(), &client.name) {
            (Some(node), _) => (Some(node.to_owned()), None, text),
            (None, Some(pod)) => (None, Some(pod.clone()), text),
            (None, None) => (None, None, format!("{}{text}", client.address)),
        };
        Some(Problem {
            health: Health::Attention,
            kind: ProblemKind::Denied,
            node,
            pod,
            text: text.trim_start().to_owned(),
            detail,
            for_secs: None,
        })
    });
    problems.take(MOST_DENIED).collect()
}

/// Names an end in a command. A name that a shell would change gives way to the address.
fn argument(end: &crate::PolicyEnd) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let name = end.node().or(end.name.as_deref());
    let name = name.filter(|name| name.chars().all(is_plain));
    name.map_or_else(|| end.address.to_string(), str::to_owned)
}

fn longest(links: &[(&str, &LinkReport)]) -> Option<u64> {
    links.iter().map(|(_, link)| link.since_secs).max()
}

fn names(links: &[(&str, &LinkReport)]) -> String {
    list(&links.iter().map(|(name, _)| *name).collect::<Vec<_>>())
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
