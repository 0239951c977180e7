//! Detects that all other nodes refuse this one, for its password or because its name is taken.

use std::time::Duration;

use control::{ApiError, ErrorCode};
use tokio::time::Instant;
use wire::Trouble;

use super::{NodeHandle, NodeView, reports};
use crate::conditions::Conditions;
use crate::reconcile::{Findings, Reconciler, found};

/// Minimum duration before the condition is raised. A starting router may use an old password at
/// first, and a neighbour may be restarting.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Most unanswered targets that a reason lists.
const MOST_UNANSWERED: usize = 3;

/// Finds that a peer refuses this node for its password, and no peer accepts it.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) node: NodeHandle,
    pub(super) conditions: Conditions,
    pub(super) since: Option<Instant>,
}

impl Reconciler for Refusal {
    const NAME: &str = "the check of refusals";

    fn interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn run(&mut self) -> Findings {
        let why = match self.conditions.message(Trouble::OtherPassword) {
            Some(_) => self
                .node
                .read(|node, _| node.mesh().password_refusal().map(str::to_owned))
                .await
                .flatten(),
            None => None,
        };
        self.since = why
            .is_some()
            .then(|| self.since.unwrap_or_else(Instant::now));
        let is_lasting = self
            .since
            .is_some_and(|since| since.elapsed() >= GRACE_PERIOD);
        let message = why.filter(|_| is_lasting).map(|why| {
            format!(
                "all other nodes refuse this one for its password, so its pods cannot reach \
                theirs: set the password of the other nodes. {why}"
            )
        });
        Ok(found([(Trouble::PasswordRefused, message)]))
    }
}

/// Why all other nodes refuse this one for its password, if they do.
pub fn by_password(conditions: &Conditions) -> Option<String> {
    conditions.message(Trouble::PasswordRefused)
}

/// Why other nodes give this node no addresses, if known: the condition and its message.
pub fn reason(conditions: &Conditions) -> Option<(Trouble, String)> {
    conditions.first_of(&[Trouble::PasswordRefused, Trouble::NameInUse])
}

/// Adds to an error why other nodes refuse this one or do not answer, if that may be the cause.
pub async fn with_cause(
    node: &NodeHandle,
    conditions: &Conditions,
    mut error: ApiError,
) -> ApiError {
    if error.code != ErrorCode::NotReady || error == ApiError::restarting() {
        return error;
    }
    let cause = match reason(conditions) {
        Some((_, reason)) => Some(reason),
        None => reports::mesh(node).await.ok().as_ref().and_then(unanswered),
    };
    if let Some(cause) = cause {
        error.message.push_str(&format!(" ({cause})"));
    }
    error
}

/// Why the targets do not answer, if no other node has answered.
fn unanswered(mesh: &NodeView) -> Option<String> {
    let failed = mesh.targets.iter().filter(|_| !mesh.answered);
    let reasons = failed.filter_map(|target| target.reason.as_deref());
    let named: Vec<&str> = reasons.take(MOST_UNANSWERED).collect();
    (!named.is_empty()).then(|| named.join("; "))
}
