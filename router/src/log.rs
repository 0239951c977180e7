//! The router's log: standard error, and its last events in memory for `weft report`.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _};
use std::sync::LazyLock;

use control::{RecentLog, shortened};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt};

use crate::shared::Shared;

/// Bytes of the events in memory, which are about 2,000. The oldest make room.
const CAPACITY: usize = 256 << 10;
/// The crates of weft that log. A library may log a request or an answer with its secrets.
const CRATES: [&str; 5] = ["router", "hostnet", "node", "datapath", "shortcut"];

/// A process has one log. A router inherits the events of its supervisor.
static RECENT: LazyLock<Shared<Ring>> = LazyLock::new(Shared::default);

/// Logs to standard error, which systemd and Kubernetes collect. `level` is that of `--log-level`.
pub fn start(level: &str) {
    let stderr = fmt::layer()
        .with_writer(io::stderr)
        // Otherwise it prints that it cannot write the log, and panics if standard error is closed.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal());
    let memory = fmt::layer().with_writer(|| Memory).with_ansi(false);
    let registry = tracing_subscriber::registry();
    let filtered = registry.with(filter(level));
    filtered.with(stderr).with(memory).init();
}

/// Silences kube unless `level` names its crates. It logs every failed attempt, and an answer that
/// it cannot parse in full, even a Secret. The condition `kubernetes_api` has the reason.
fn filter(level: &str) -> EnvFilter {
    let quiet = "kube_client=off,kube_runtime=off";
    EnvFilter::try_new(format!("{quiet},{level}"))
        .unwrap_or_else(|_| EnvFilter::new(format!("{quiet},info")))
}

/// The last events of weft's own code.
pub fn recent() -> RecentLog {
    let ring = RECENT.lock();
    RecentLog {
        events: ring.events.iter().cloned().collect(),
        dropped: ring.dropped,
    }
}

/// Whether a line of the log begins an event of weft's own code: `TIME LEVEL MODULE: ...`.
pub fn is_own_event(line: &str) -> bool {
    let module = line.split_whitespace().nth(2);
    let name = module.and_then(|module| Some(module.split_once(':')?.0));
    line.starts_with(|first: char| first.is_ascii_digit())
        && name.is_some_and(|name| CRATES.contains(&name))
}

/// Gets each event in one write.
struct Memory;

impl io::Write for Memory {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let event = String::from_utf8_lossy(bytes);
        if is_own_event(&event) {
            RECENT.lock().push(event.trim_end());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Ring {
    events: VecDeque<String>,
    bytes: usize,
    dropped: u64,
}

impl Ring {
    fn push(&mut self, event: &str) {
        let mut event = shortened(event.to_owned());
        event.shrink_to_fit();
        self.bytes += event.len();
        self.events.push_back(event);
        while self.bytes > CAPACITY
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.len();
            self.dropped += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn i6_the_oldest_events_make_room() {
        let mut ring = Ring::default();
        for number in 0..10_000 {
            ring.push(&format!("{} {number}", "x".repeat(number)));
        }
        let bytes: usize = ring.events.iter().map(String::capacity).sum();
        assert!((CAPACITY / 2..=CAPACITY).contains(&bytes), "{bytes}");
        assert!(ring.events.back().unwrap().ends_with(" 9999"));
        assert_eq!(ring.dropped + ring.events.len() as u64, 10_000);
    }

    #[test]
    fn answers_of_the_api_server_are_logged_only_on_request() {
        for (level, is_logged) in [
            ("info", false),
            ("trace", false),
            ("mesh=debug,warn", false),
            ("mesh=invalid", false),
            ("kube_client=warn,info", true),
        ] {
            let log = tracing_subscriber::registry().with(filter(level));
            tracing::subscriber::with_default(log, || {
                let kube = tracing::enabled!(target: "kube_client::client", Level::WARN);
                assert_eq!(kube, is_logged, "{level}");
                assert!(tracing::enabled!(Level::WARN), "{level}");
            });
        }
    }

    #[test]
    fn only_events_of_weft_are_kept() {
        for (line, is_own) in [
            ("2026-01-02T03:04:05Z  INFO router::daemon: started", true),
            ("2026-01-02T03:04:05Z DEBUG node: started", true),
            ("2026-01-02T03:04:05Z  WARN kube_client::client: {}", false),
            ("1 | password = router:", false),
            ("", false),
        ] {
            assert_eq!(is_own_event(line), is_own, "{line}");
        }
    }
}
