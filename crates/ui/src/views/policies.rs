//! What is blocked, and why?

use control::{FlowEnd, PolicyEnd, PolicyView};
use serde::Serialize;

use super::{Answer, ROWS, Seen};

/// Policies and what they deny.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Policies {
    /// The denied connections that the nodes report, latest first.
    pub denied: Vec<Denied>,
    /// Number of denied connections in the reports. Each node reports only its latest ones.
    pub denied_count: usize,
    /// The policies, by name.
    pub policies: Vec<PolicyView>,
    /// Number of policies, with those that are left out.
    pub policy_count: usize,
}

/// A denied connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Denied {
    /// Who opens it.
    pub from: FlowEnd,
    /// Who receives it.
    pub to: FlowEnd,
    /// The protocol and the receiver's port.
    pub port: String,
    /// Seconds since it was last denied.
    pub ago_secs: u64,
    /// The deciding policy.
    pub reason: String,
    /// Whether it was allowed, because the deciding policy is only audited.
    pub audited: bool,
}

/// The view of policies.
pub fn policies(seen: &Seen<'_>) -> Answer<Policies> {
    let denied = seen.survey.reports.iter().flat_map(|report| &report.denied);
    let mut denied: Vec<Denied> = denied
        .map(|one| Denied {
            from: end(&one.connection.client),
            to: end(&one.connection.server),
            port: one.connection.port.clone(),
            ago_secs: one.last,
            reason: match one.is_allowed_now {
                true => format!("{} (allowed now)", one.reason),
                false => one.reason.clone(),
            },
            audited: one.audited,
        })
        .collect();
    // Both nodes may deny a connection. The stable sort keeps the latest report.
    denied.sort_by(|a, b| {
        (&a.from, &a.to, &a.port, a.ago_secs).cmp(&(&b.from, &b.to, &b.port, b.ago_secs))
    });
    denied.dedup_by(|b, a| (&a.from, &a.to, &a.port) == (&b.from, &b.to, &b.port));
    denied.sort_by_key(|one| one.ago_secs);
    let view = Policies {
        denied_count: denied.len(),
        denied: denied.into_iter().take(ROWS).collect(),
        policy_count: seen.cluster.policies.len(),
        policies: seen.cluster.policies.iter().take(ROWS).cloned().collect(),
    };
    seen.answer(&["weft", "flows", "--failed"], view)
}

/// An end of a judged connection.
pub(super) fn end(end: &PolicyEnd) -> FlowEnd {
    let (name, kind) = end.name_and_kind();
    FlowEnd {
        name,
        kind,
        node: None,
    }
}
