//! `weft status --wait` and `--watch`.

use std::io::{IsTerminal as _, Write as _};
use std::thread::sleep;
use std::time::{Duration, Instant};

use control::{ClientError, Status, TargetSource, TargetState, first_few};

use super::super::router::{DEADLINE, RouterArgs};
use super::super::terminal::{escaped, has_colour};

/// Interval between checks whether the node is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between refreshes of the status.
pub(super) const EACH_SECOND: Duration = Duration::from_secs(1);
/// Time within which a healthy router answers on a busy machine.
const HEALTHY_ANSWER: Duration = Duration::from_secs(1);

/// Returns the status once the node is ready, or the reason why it is not ready in time.
pub(super) fn ready(router: &RouterArgs, within: Duration) -> Result<Status, String> {
    let started = Instant::now();
    loop {
        let left = within.saturating_sub(started.elapsed());
        let client = router.client_within(left.clamp(HEALTHY_ANSWER, DEADLINE));
        let why = match client.status() {
            Ok(status) if status.not_ready.is_empty() => match never_reached(&status) {
                Some(why) => why,
                None => return Ok(status),
            },
            Ok(status) => status.not_ready.join("; "),
            Err(error) if is_final(&error) => return Err(error.to_string()),
            Err(error) => error.to_string(),
        };
        let left = within.saturating_sub(started.elapsed());
        if left.is_zero() {
            let within = humantime::format_duration(within);
            return Err(format!("the node is not ready after {within}: {why}"));
        }
        sleep(left.min(POLL_INTERVAL));
    }
}

/// Whether the node has met another member, in this run of its router or an earlier one.
pub(in crate::cli) fn knows_others(status: &Status) -> bool {
    let mut owners = status.ipam.peers.iter();
    status.peers.iter().any(|peer| peer.id.is_some())
        || owners.any(|peer| peer.name != status.node.name && !peer.gone)
}

/// Why the node has not joined the network that the operator's targets lead to.
fn never_reached(status: &Status) -> Option<String> {
    let targets = status.targets.iter().filter(|target| {
        target.source != TargetSource::Cluster && target.state != TargetState::Myself
    });
    let reasons = targets.map(|target| {
        let silent = || format!("{}: no answer yet", target.target);
        target.reason.clone().unwrap_or_else(silent)
    });
    let reasons: Vec<_> = reasons.collect();
    (!reasons.is_empty() && !knows_others(status)).then(|| {
        format!(
            "no target has been reached: {}. Open the port there, or remove the target with weft \
             forget",
            first_few(&reasons, 3)
        )
    })
}

/// Whether retrying is pointless, because this user has no access to the API socket.
fn is_final(error: &ClientError) -> bool {
    matches!(error, ClientError::Connect { reason, .. }
        if reason.kind() == std::io::ErrorKind::PermissionDenied)
}

/// Prints a page again and again until nobody reads it.
pub(in crate::cli) fn refresh(interval: Duration, page: impl Fn() -> String) -> ! {
    let mut out = std::io::stdout();
    let terminal = out.is_terminal();
    loop {
        let page = escaped(&page(), has_colour());
        let page = if terminal { overwrite(&page) } else { page };
        if out
            .write_all(page.as_bytes())
            .and_then(|()| out.flush())
            .is_err()
        {
            // The reader is gone.
            std::process::exit(0);
        }
        sleep(interval);
    }
}

/// Overwrites the previous page line by line, then clears the rest. Clearing the screen first would
/// flicker.
fn overwrite(page: &str) -> String {
    format!("\x1b[H{}\x1b[J", page.replace('\n', "\x1b[K\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_has_met_nobody_waits_for_its_targets() {
        let mut status = crate::status::sample::status();
        status.targets[0].state = TargetState::Waiting;
        assert_eq!(never_reached(&status), None);
        status.peers.retain(|peer| peer.id.is_none());
        assert!(never_reached(&status).unwrap().contains("192.0.2.171:6783"));

        let restarted = |status: &mut Status| {
            status.ipam.peers.push(control::IpamPeer {
                name: "node-2".parse().unwrap(),
                owned: 256,
                reserved: 256,
                free: None,
                connected: false,
                gone: false,
            });
        };
        let changes: [fn(&mut Status); 4] = [
            restarted,
            |status| status.targets.clear(),
            |status| status.targets[0].state = TargetState::Myself,
            |status| status.targets[0].source = TargetSource::Cluster,
        ];
        for change in changes {
            let mut status = status.clone();
            change(&mut status);
            assert_eq!(never_reached(&status), None);
        }
    }
}
