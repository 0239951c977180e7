//! Flows that fail, as a node has seen them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{EndKind, Problem};

/// How connections fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// The server answers with a reset, or with the ICMP error for a closed port.
    Refused,
    /// Another ICMP error comes back, or one from somebody on the way.
    Rejected,
    /// The server does not acknowledge what the client sends again and again.
    ServerStalled,
    /// The client does not acknowledge what the server sends again and again.
    ClientStalled,
    /// The connection opens, and the first segments of the server's data never arrive.
    Incomplete,
    /// No pod has the server's address, which is in the pods' range.
    Gone,
    /// No answer. Also a failure that this version does not know.
    #[default]
    #[serde(other)]
    Unanswered,
}

impl Failure {
    /// The words for a row of a table.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gone => "no pod",
            Self::Refused => "refused",
            Self::Rejected => "rejected",
            Self::ServerStalled | Self::ClientStalled | Self::Incomplete => "stalled",
            Self::Unanswered => "no answer",
        }
    }

    /// Whether open connections fail, not attempts.
    pub const fn is_stall(self) -> bool {
        matches!(self, Self::ServerStalled | Self::ClientStalled)
    }

    /// The one of two that says more.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        match (self, other) {
            (Self::Unanswered, known) | (known, Self::Unanswered) => known,
            _ => self.max(other),
        }
    }
}

/// The connections from one address to one port of another, for as long as they have failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedFlow {
    /// Who opens them.
    pub from: FailedEnd,
    /// Who should answer.
    pub to: FailedEnd,
    /// As [`Flow::protocol`](crate::Flow::protocol).
    pub protocol: String,
    /// The server's port; 0 without ports.
    pub port: u16,
    /// How they fail.
    pub failure: Failure,
    /// How some of them have failed besides.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_failures: Vec<Failure>,
    /// If the server is one of a few outside servers that fail among many: the number of those that
    /// answer the client's workload on this port. Otherwise 0.
    #[serde(default)]
    pub working_servers: u32,
    /// When they have failed.
    #[serde(flatten)]
    pub span: Span,
    /// `None` for a denied connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempts: Option<Attempts>,
    /// Where the client sends, if that is not the server: a Service, or a port of a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked: Option<FailedEnd>,
    /// The last ICMP error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub icmp: Option<IcmpError>,
    /// The mean size of the packets that are repeated in a stall.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeated_bytes: Option<u64>,
}

impl FailedFlow {
    /// Whether it can be part of a problem. Whoever sends a ping sees its result.
    pub fn matters(&self) -> bool {
        self.protocol != "icmp"
    }

    /// Whether the server is one of a few outside servers that fail among many. That is no alarm.
    pub const fn is_minor(&self) -> bool {
        self.working_servers > 0 && self.to.service.is_none() && self.asked.is_none()
    }

    /// The client, the server, its port and the protocol, as in [`NodeReport::muted`](crate::NodeReport::muted).
    pub fn ends(&self) -> (IpAddr, IpAddr, u16, String) {
        (
            self.from.address,
            self.to.address,
            self.port,
            self.protocol.clone(),
        )
    }

    /// Whether a share of its attempts has failed for long enough to be a problem.
    pub fn lasts(&self) -> bool {
        self.attempts.is_some_and(|attempts| attempts.lasts)
    }
}

/// What the pods of the client's workload on one node have tried on one port of the server's
/// workload, during the last minute in which some failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Attempts {
    /// New connections. For a stall: open connections with traffic.
    pub all: u32,
    /// Those that have failed.
    pub failed: u32,
    /// Whether that has lasted long enough to be a problem.
    pub lasts: bool,
}

impl Attempts {
    /// The share that has failed, at least 1.
    pub fn percent(&self) -> u8 {
        let (failed, all) = (u64::from(self.failed), u64::from(self.all).max(1));
        u8::try_from(((100 * failed + all / 2) / all).clamp(1, 100)).unwrap_or(100)
    }
}

/// A server at which some clients fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingServer {
    /// Its workload, or else its name.
    pub name: String,
    /// One of its addresses, of the family that fails.
    pub address: IpAddr,
    /// Its port.
    pub port: u16,
    /// As [`FailedFlow::protocol`].
    pub protocol: String,
    /// When the clients have failed.
    pub span: Span,
}

/// The attempts of a client that has no problem with a [`FailingServer`], during the failures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherClient {
    /// The server.
    pub server: FailingServer,
    /// The client's workload. Empty for the clients outside the cluster.
    pub name: String,
    /// Those on the reporting node.
    pub attempts: Attempts,
}

/// An ICMP error that a client has got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IcmpError {
    /// Who has sent it.
    pub sender: FailedEnd,
    /// Its meaning, such as `host unreachable`.
    pub error: String,
}

/// The outcomes of the connections that one node counts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ConnectionCounts {
    /// Attempts since the router's start, by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// The problems that follow from them.
    pub problems: Vec<Problem>,
}

/// An end of a failed flow, with the names that it had then.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FailedEnd {
    /// The pod or node, the Service as `name.namespace.svc`, or else the address.
    pub name: String,
    /// What has this name.
    pub kind: EndKind,
    /// Its address.
    pub address: IpAddr,
    /// The workload of a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// The node; `None` outside the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The namespace and the name of a Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<(String, String)>,
}

/// When something happened, as ages in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Span {
    /// Its start.
    pub began_secs: u64,
    /// The last time that it happened.
    pub last_secs: u64,
    /// Its end; `None` while it goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_secs: Option<u64>,
}

impl Span {
    /// Nodes notice one event at different times.
    const SLACK: u64 = 15;

    /// Its duration.
    pub fn secs(&self) -> u64 {
        self.began_secs.saturating_sub(self.ended_secs.unwrap_or(0))
    }

    /// Whether it goes on, or has ended within this many seconds.
    pub fn is_within(&self, secs: Option<u64>) -> bool {
        self.ended_secs.is_none_or(|ended| Some(ended) <= secs)
    }

    /// Whether both may be one event.
    pub fn overlaps(&self, other: &Self) -> bool {
        let end = self.ended_secs.max(other.ended_secs).unwrap_or(0);
        end <= self.began_secs.min(other.began_secs) + Self::SLACK
    }

    /// Whether it has lasted at the middle of the other one.
    pub fn covers(&self, other: &Self) -> bool {
        let middle = other.began_secs.midpoint(other.ended_secs.unwrap_or(0));
        (self.ended_secs.unwrap_or(0)..=self.began_secs).contains(&middle)
    }

    /// The same, seen this many seconds later.
    pub fn age(&mut self, secs: u64) {
        let ages = [&mut self.began_secs, &mut self.last_secs].into_iter();
        ages.chain(&mut self.ended_secs)
            .for_each(|age| *age += secs);
    }

    /// The time of both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            began_secs: self.began_secs.max(other.began_secs),
            last_secs: self.last_secs.min(other.last_secs),
            ended_secs: self.ended_secs.min(other.ended_secs),
        }
    }
}

/// Shortens a list so that no owner pushes out the others: all keep their first item, then their
/// second, and so on. The order stays.
pub fn share_fairly<T, K: Ord>(items: &mut Vec<T>, most: usize, owner: impl Fn(&T) -> K) {
    if items.len() <= most {
        return;
    }
    let mut counts = BTreeMap::new();
    let rank = |item| {
        *counts
            .entry(owner(item))
            .and_modify(|n| *n += 1)
            .or_insert(0_usize)
    };
    let ranks: Vec<_> = items.iter().map(rank).zip(0_usize..).collect();
    let first_cut = *ranks.clone().select_nth_unstable(most).1;
    let mut ranks = ranks.into_iter();
    items.retain(|_| ranks.next() < Some(first_cut));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_owner_pushes_out_the_others() {
        for most in 0..12 {
            let mut items: Vec<_> = "aaaaaabbac".chars().collect();
            share_fairly(&mut items, most, |owner| *owner);
            assert_eq!(items.len(), most.min(10));
            assert_eq!(items.contains(&'c'), most >= 3);
        }
    }

    #[test]
    fn failure_of_a_later_version_is_understood() {
        let failure: Failure = serde_json::from_str("\"later\"").unwrap();
        assert_eq!(failure, Failure::Unanswered);
    }
}
