//! `weft status --wait` and `--watch`.

use std::io::{IsTerminal as _, Write as _};
use std::thread::sleep;
use std::time::{Duration, Instant};

use control::{Client, ClientError, Status};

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
        let client = Client::new(router.socket(), left.clamp(HEALTHY_ANSWER, DEADLINE));
        let why = match client.status() {
            Ok(status) if status.not_ready.is_empty() => return Ok(status),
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
