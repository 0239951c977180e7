//! `STATUS` (CNI 1.1.0): whether pods can be added now.
//!
//! After an error, the runtime marks the node NotReady. So the plugin waits for a router that is
//! being replaced.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use control::{Client, ClientError};

use crate::config::{Config, Role};
use crate::error::{CniError, Code};
use crate::replaced::{self, RESTART};

/// Checks that the router answers and, unless another IPAM plugin is used, that it can allocate
/// addresses.
pub(crate) fn status(config: &Config, router: &Client) -> Result<String, CniError> {
    replaced::retry(|| ask(config, router))
}

/// Checks once. The error comes with whether the router may be starting.
fn ask(config: &Config, router: &Client) -> Result<String, (CniError, bool)> {
    // The router forwards the pods' frames, so without it pods are isolated.
    let status = router.status().map_err(|error| {
        let away = replaced::is_restarting(router, &error) || is_starting(router, &error);
        let msg = "the router does not answer";
        let error = CniError::new(Code::LimitedConnectivity, msg, error.to_string());
        (error, away)
    })?;
    let gives = !matches!(config.role, Role::Delegating(_));
    if gives && !status.ipam.ready {
        let reason = status
            .ipam
            .reason
            .unwrap_or_else(|| "unknown reason".to_owned());
        let msg = format!("no address of {} can be allocated now", status.ipam.range);
        let error = CniError::new(Code::Unavailable, msg, reason);
        return Err((error, is_recent(status.node.started_unix)));
    }
    Ok(format!("ready on node {}", status.node.name))
}

/// A router opens its socket first, and may need seconds on a busy node before it answers.
fn is_starting(router: &Client, error: &ClientError) -> bool {
    let opened = fs::metadata(router.socket()).and_then(|socket| socket.modified());
    matches!(error, ClientError::Deadline { .. })
        && opened.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < RESTART))
}

fn is_recent(started_unix: u64) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let age = now.map_or(0, |now| now.as_secs().saturating_sub(started_unix));
    age < RESTART.as_secs()
}
