//! A trace of events for debugging failed scenarios.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::Duration;

/// Limit for the events shown.
const SHOWN: usize = 400;

/// The last events, if tracing is enabled.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    lines: Option<VecDeque<String>>,
}

impl Trace {
    pub(crate) fn begin(&mut self) {
        self.lines = Some(VecDeque::new());
    }

    /// Records an event. The text is only created if tracing is enabled.
    pub(crate) fn note(&mut self, now: Duration, text: impl FnOnce() -> String) {
        let Some(lines) = &mut self.lines else { return };
        if lines.len() >= SHOWN {
            lines.pop_front();
        }
        lines.push_back(format!("{:>12.6} {}", now.as_secs_f64(), text()));
    }

    pub(crate) fn end(&self) -> String {
        let mut text = String::new();
        for line in self.lines.iter().flatten() {
            let _ = writeln!(text, "{line}");
        }
        text
    }
}
