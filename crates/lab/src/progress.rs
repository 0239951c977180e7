//! Progress messages on standard error: a spinner on a terminal, otherwise plain lines.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use indicatif::{ProgressBar, ProgressStyle};

/// Interval between frames of the spinner.
const TICK: Duration = Duration::from_millis(100);

/// Shows one step at a time. The last one ends when this is dropped.
#[derive(Debug)]
pub struct Progress {
    output: Output,
    current: Option<(String, Instant)>,
}

#[derive(Debug)]
enum Output {
    /// A terminal, with a line that is rewritten.
    Spinner(ProgressBar),
    /// A file or a pipe, with a line for each step.
    Lines,
    /// No output, for tests and benchmarks.
    Silent,
}

impl Progress {
    /// Writes to standard error in the suitable format.
    pub fn stderr() -> Self {
        let output = if std::io::stderr().is_terminal() {
            let bar = ProgressBar::new_spinner();
            bar.set_style(
                ProgressStyle::with_template("{spinner} {msg}").unwrap_or_else(|_| {
                    // The template is a constant, and the default one shows the message too.
                    ProgressStyle::default_spinner()
                }),
            );
            bar.enable_steady_tick(TICK);
            Output::Spinner(bar)
        } else {
            Output::Lines
        };
        Self {
            output,
            current: None,
        }
    }

    /// Shows nothing.
    pub const fn silent() -> Self {
        Self {
            output: Output::Silent,
            current: None,
        }
    }

    /// Ends the previous step and starts a new one.
    pub fn step(&mut self, what: impl Into<String>) {
        self.finish();
        let what = what.into();
        match &self.output {
            Output::Spinner(bar) => bar.set_message(what.clone()),
            Output::Lines => print_line(&format!("{what} ...")),
            Output::Silent => {}
        }
        self.current = Some((what, Instant::now()));
    }

    /// Updates the details of the current step.
    pub fn detail(&self, detail: &str) {
        if let (Output::Spinner(bar), Some((what, _))) = (&self.output, &self.current) {
            bar.set_message(format!("{what}: {detail}"));
        }
    }

    /// Prints a line that stays.
    pub fn note(&self, text: &str) {
        match &self.output {
            Output::Spinner(bar) => bar.suspend(|| print_line(text)),
            Output::Lines => print_line(text),
            Output::Silent => {}
        }
    }

    /// Ends the current step.
    pub fn finish(&mut self) {
        let Some((what, started)) = self.current.take() else {
            return;
        };
        if let Output::Spinner(bar) = &self.output {
            let line = format!("  {what} ({:.1} s)", started.elapsed().as_secs_f64());
            bar.suspend(|| print_line(&line));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Output::Spinner(bar) = &self.output {
            bar.finish_and_clear();
        }
    }
}

pub(crate) fn print_line(line: &str) {
    writeln!(std::io::stderr(), "{line}").ignore("a closed standard error must not stop the lab");
}
