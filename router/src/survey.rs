//! What this node tells others that ask, and the survey that follows from the reports of all.
//!
//! ```text
//! node that was asked              every other node
//!   Ask (request) ──────────────▶  measure, answer with its own report
//!       ◀──────────────── Report
//! ```
//!
//! Nothing is repeated: the asking node uses the last report of a late node, or names it. `task`
//! does the I/O.

mod gathering;
mod history;
mod log;
mod meter;
mod report;
mod services;
pub(crate) mod task;

use control::{NodeReport, SurveyRequest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use gathering::{Gathering, LastReports};
pub use history::FaultHistory;
pub use meter::{Meter, Sample};
pub use report::{Inputs, PodCounters, report};

/// Most flows in a report, so that it fits into a message. No other list is longer.
pub const MOST_FLOWS: usize = 2000;
/// Largest number in a report, so that the sums of all nodes cannot overflow. In bytes a second,
/// that is 8.8 Tb/s.
const LARGEST: f64 = (1_u64 << 40) as f64;

/// A message. `run` distinguishes surveys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Message {
    /// Report what you see.
    Ask {
        /// The survey.
        run: u64,
        /// What to report.
        request: Box<SurveyRequest>,
        /// Always true. Without it, 0.4.0 marks its report as incomplete.
        #[serde(default)]
        reads_traces: bool,
    },
    /// What the sender sees.
    Report {
        /// The survey.
        run: u64,
        /// The report.
        report: Box<NodeReport>,
    },
}

impl Message {
    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        // Names, numbers and texts can always be written as JSON.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes a message. `None` if it is damaged, beyond the limits, or from a later version.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let message: Value = serde_json::from_slice(payload).ok()?;
        if !message.get("report").is_none_or(is_within_limits) {
            return None;
        }
        match serde_json::from_value(message).ok()? {
            Self::Ask { request, .. } if request.check().is_err() => None,
            message => Some(message),
        }
    }
}

/// Whether all numbers and lists of a report are possible.
fn is_within_limits(value: &Value) -> bool {
    match value {
        Value::Number(number) => number
            .as_f64()
            .is_some_and(|n| (0.0..=LARGEST).contains(&n)),
        Value::Array(items) => items.len() <= MOST_FLOWS && items.iter().all(is_within_limits),
        Value::Object(fields) => fields.values().all(is_within_limits),
        Value::Null | Value::Bool(_) | Value::String(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use control::FlowQuery;
    use serde_json::json;

    use super::*;

    /// The places of all numbers, as JSON pointers.
    fn numbers(value: &Value, at: &str) -> Vec<String> {
        let inner: Vec<(String, &Value)> = match value {
            Value::Number(_) => return vec![at.to_owned()],
            Value::Array(items) => (0..).map(|n| n.to_string()).zip(items).collect(),
            Value::Object(fields) => fields.keys().cloned().zip(fields.values()).collect(),
            _ => Vec::new(),
        };
        let inner = inner.into_iter();
        inner
            .flat_map(|(key, value)| numbers(value, &format!("{at}/{key}")))
            .collect()
    }

    #[test]
    fn i6_no_number_of_a_report_can_overflow_a_sum() {
        let (request, meter) = (SurveyRequest::default(), Meter::default());
        let mut report = report(Inputs {
            request: &request,
            status: &crate::status::sample::status(),
            meter: &meter,
            pods: &[],
            flows: control::Flows::default(),
            denied: Vec::new(),
            failures: None,
            past_faults: Vec::new(),
            now: 1_000_100,
        });
        report.history.lost.push(0.5);
        let (run, report) = (u64::MAX, Box::new(report));
        let message = Message::Report { run, report };
        assert_eq!(Message::decode(&message.encode()).as_ref(), Some(&message));
        let message = json!(message);
        let places = numbers(&message["report"], "/report");
        assert!(places.len() > 10, "{places:?}");
        for place in places {
            for extreme in [json!(u64::MAX), json!(1e308), json!(-1)] {
                let mut message = message.clone();
                *message.pointer_mut(&place).unwrap() = extreme;
                let decoded = Message::decode(message.to_string().as_bytes());
                assert_eq!(decoded, None, "{place}");
            }
        }
    }

    #[test]
    fn i6_a_question_cannot_keep_a_node_busy() {
        for (names, len, is_taken) in [(16, 317, true), (17, 0, false), (1, 318, false)] {
            let request = SurveyRequest {
                flows: Some(FlowQuery {
                    about: vec!["a".repeat(len); names],
                    ..FlowQuery::default()
                }),
                ..SurveyRequest::default()
            };
            let request = Box::new(request);
            let decoded = Message::decode(
                &Message::Ask {
                    run: 1,
                    request,
                    reads_traces: true,
                }
                .encode(),
            );
            assert_eq!(decoded.is_some(), is_taken, "{names} of {len}");
        }
    }
}
