//! Answers `weft status --all` and the page. Each peer sends a copy of the router's own report, so
//! reports have the size that this release gives them.

use std::collections::BTreeMap;
use std::time::Duration;

use control::{Fault, Health, NodeReport};
use serde_json::{Value, json};

use super::gossip::SURVEYS;
use super::{Peers, Timer};
use crate::cluster::peer_name;

/// The nodes of a large cluster answer within this time.
const SPREAD: Duration = Duration::from_millis(300);
/// The router waits for a second at least.
const LATE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Surveys {
    /// The report as JSON.
    report: Option<String>,
    faults: usize,
    /// The start of each survey, and its answer.
    answers: BTreeMap<u64, (Duration, String)>,
}

impl Peers {
    /// Requests the router's report. The copies will list this many faults instead of its own.
    pub(crate) fn copy_report(&mut self, faults: usize) {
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
            self.surveys.answers.insert(run, (self.now(), answer));
            for index in 0..self.all.len() {
                self.within(SPREAD, Timer::Report(index, run));
            }
        }
    }

    pub(super) fn report(&mut self, index: usize, run: u64) {
        if let Some((asked, answer)) = self.surveys.answers.get(&run).cloned() {
            self.counts.note_delay(self.now() - asked, LATE);
            self.unicast(index, SURVEYS, answer.into());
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
