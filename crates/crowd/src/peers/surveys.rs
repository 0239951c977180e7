//! Answers `weft status --all` and the page. Each peer sends a copy of the router's own report, so
//! reports have the size that this release gives them.

use std::collections::BTreeMap;
use std::time::Duration;

use control::{Fault, Health, NodeReport};
use serde_json::{Value, json};

use super::gossip::SURVEYS;
use super::{Peers, Timer};
use crate::cluster::peer_name;

/// The router waits at least this long after the last report is due.
const LATE: Duration = Duration::from_millis(700);

#[derive(Default)]
pub(super) struct Surveys {
    /// The report as JSON.
    report: Option<String>,
    faults: usize,
    /// When the last report of each survey is due, and its text.
    answers: BTreeMap<u64, (Duration, String)>,
}

impl Peers {
    /// Requests the router's report. The copies list no faults, or as many as a report holds.
    pub(crate) fn copy_report(&mut self, has_faults: bool) {
        let faults = if has_faults {
            self.survey_limits().1
        } else {
            0
        };
        (self.surveys.report, self.surveys.faults) = (None, faults);
        let request = json!({ "kind": "ask", "run": 1, "request": {} });
        self.unicast(0, SURVEYS, request.to_string().into());
    }

    pub(crate) const fn has_report(&self) -> bool {
        self.surveys.report.is_some()
    }

    pub(super) fn handle_survey(&mut self, payload: &[u8]) {
        let mut message: Value = serde_json::from_slice(payload).unwrap_or_default();
        if let Some(report) = message.get_mut("report") {
            report["faults"] = (0..self.surveys.faults)
                .map(|it| json!(fault(it)))
                .collect();
            self.surveys.report = Some(report.to_string());
        } else if let Some(run @ 1..) = message["run"].as_u64() {
            let report = match &self.surveys.report {
                Some(report) if message["request"]["only_flows"] != true => report,
                _ => &json!(NodeReport::default()).to_string(),
            };
            let answer = format!(r#"{{"kind":"report","run":{run},"report":{report}}}"#);
            let (spread, _) = self.survey_limits();
            self.surveys
                .answers
                .insert(run, (self.now() + spread, answer));
            for index in 0..self.all.len() {
                self.within(spread, Timer::Report(index, run));
            }
        }
    }

    pub(super) fn report(&mut self, index: usize, run: u64) {
        if let Some((due, answer)) = self.surveys.answers.get(&run).cloned() {
            self.counts.note_delay(self.now().saturating_sub(due), LATE);
            self.unicast(index, SURVEYS, answer.into());
        }
    }

    /// The time over which nodes spread their reports, and the most faults in one. These are the
    /// values of `router::survey` in the router's release.
    fn survey_limits(&self) -> (Duration, usize) {
        let nodes = self.all.len();
        match &self.router {
            Some(router) if router.version.starts_with("0.2.") => (Duration::from_millis(300), 50),
            _ => (
                Duration::from_millis(nodes.min(3000) as u64),
                (10_000 / nodes).clamp(5, 50),
            ),
        }
    }
}

fn fault(peer: usize) -> Fault {
    let name = peer_name(peer);
    Fault {
        health: Health::Attention,
        summary: format!("the link to {name} is degraded"),
        subject: Some(name.to_string()),
        for_secs: Some(60),
        detail: "no answer to full-size frames on UDP 6786: a firewall may close that port".into(),
    }
}
