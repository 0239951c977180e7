//! Records events and findings in the order in which they happen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Instant, SystemTime};

use super::lock;

/// Most lines for one kind of finding.
const MAX_REPORTS: usize = 30;

/// README.md explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    Outage,
    Relapse,
    NewPod,
    Bystander,
    Twice,
    Denied,
    WrongAddress,
    Plaintext,
    DoubledAddress,
    Exit,
    Silent,
    Alarm,
    Leftover,
    Error,
}

pub(super) struct Story {
    began: Instant,
    text: Mutex<String>,
    counts: Mutex<BTreeMap<Finding, usize>>,
}

impl Story {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            text: Mutex::default(),
            counts: Mutex::default(),
        }
    }

    /// Adds a line, with the time of day for comparison with the routers' logs.
    pub(super) fn note(&self, line: &str) {
        let now = humantime::format_rfc3339_millis(SystemTime::now());
        let seconds = self.began.elapsed().as_secs_f32();
        *lock(&self.text) += &format!("{now} {seconds:5.1} {line}\n");
    }

    pub(super) fn report(&self, finding: Finding, detail: &str) {
        let mut counts = lock(&self.counts);
        let count = counts.entry(finding).or_default();
        *count += 1;
        if *count <= MAX_REPORTS {
            self.note(&format!("FINDING {finding:?}: {detail}"));
        }
    }

    pub(super) fn report_all(&self, finding: Finding, details: &BTreeSet<String>) {
        details
            .iter()
            .for_each(|detail| self.report(finding, detail));
    }

    pub(super) fn findings(&self) -> BTreeSet<Finding> {
        lock(&self.counts).keys().copied().collect()
    }

    pub(super) fn text(&self) -> String {
        lock(&self.text).clone()
    }
}
