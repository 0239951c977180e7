//! Which faults of this node become Kubernetes Events, and when.

use std::collections::BTreeMap;
use std::time::Duration;

use control::{Fault, Health, NodeReport, Survey, problems};

use crate::kube::Notice;

/// A shorter fault, such as one of a rolling update, becomes no event.
const LASTING: Duration = Duration::from_secs(30);
/// Events are repeated, because Kubernetes deletes them after an hour.
const REPEATED: Duration = Duration::from_secs(1800);

/// The faults that last, by reason.
#[derive(Debug, Default)]
pub(super) struct Events(BTreeMap<String, Lasting>);

#[derive(Debug)]
struct Lasting {
    since: Duration,
    reported: Option<Duration>,
}

impl Events {
    /// An event was published.
    pub(super) fn published(&mut self, reason: &str, now: Duration) {
        if let Some(lasting) = self.0.get_mut(reason) {
            lasting.reported = Some(now);
        }
    }

    /// The events that are due, until they are published. `faults` has the worst first. `is_peer`
    /// says whether a fault is about another node: Kubernetes has its own events for a silent one.
    pub(super) fn due(
        &mut self,
        node: &str,
        faults: Vec<Fault>,
        is_peer: impl Fn(&str) -> bool,
        now: Duration,
    ) -> Vec<Notice> {
        let own = faults.into_iter().filter(|fault| {
            fault.health != Health::Starting && !fault.subject.as_deref().is_some_and(&is_peer)
        });
        // Of several with one reason, the map keeps the last.
        let own: BTreeMap<_, _> = own.rev().map(|fault| (reason(&fault), fault)).collect();
        self.0.retain(|reason, _| own.contains_key(reason));
        let due = own.into_iter().filter_map(|(reason, fault)| {
            let lasting = self.0.entry(reason.clone()).or_insert(Lasting {
                since: now,
                reported: None,
            });
            let is_due = match lasting.reported {
                None => now.saturating_sub(lasting.since) >= LASTING,
                Some(last) => now.saturating_sub(last) >= REPEATED,
            };
            is_due.then(|| Notice {
                note: note(node, fault),
                reason,
            })
        });
        due.collect()
    }
}

/// The condition's name in the style of Kubernetes: `WeftIpamRange`.
fn reason(fault: &Fault) -> String {
    let name = fault.subject.as_deref().unwrap_or("not_ready");
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric());
    let words = words.filter_map(|word| {
        let (first, rest) = word.split_at_checked(1)?;
        Some(first.to_ascii_uppercase() + rest)
    });
    "Weft".to_owned() + &words.collect::<String>()
}

fn note(node: &str, fault: Fault) -> String {
    let report = NodeReport {
        node: node.to_owned(),
        faults: vec![fault],
        ..NodeReport::default()
    };
    let survey = Survey {
        reports: vec![report],
        ..Survey::default()
    };
    let problems = problems(&survey);
    let problem = problems.first();
    problem.map_or_else(String::new, |one| {
        format!("{}: {}", one.summary(), one.detail)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(subject: Option<&str>, health: Health) -> Fault {
        Fault {
            health,
            summary: "no new pods".to_owned(),
            subject: subject.map(str::to_owned),
            for_secs: None,
            detail: "free the disk".to_owned(),
        }
    }

    #[test]
    fn lasting_faults_of_the_node_are_reported_again_and_again() {
        let mut events = Events::default();
        let mut reported = Vec::new();
        for minute in 0..70 {
            let faults = vec![
                fault(Some("ipam_disk"), Health::Bad),
                fault(Some("node2"), Health::Bad),
                fault(None, Health::Starting),
            ];
            let now = Duration::from_secs(60 * minute);
            let due = events.due("node1", faults, |subject| subject == "node2", now);
            // The API server is away at first.
            for notice in due.into_iter().filter(|_| minute > 3) {
                events.published(&notice.reason, now);
                reported.push((minute, notice));
            }
        }
        let notice = Notice {
            reason: "WeftIpamDisk".to_owned(),
            note: "node1 reports: no new pods: free the disk".to_owned(),
        };
        let expected = [4, 34, 64].map(|minute| (minute, notice.clone()));
        assert_eq!(reported, expected);
    }

    #[test]
    fn short_faults_are_not_reported() {
        let mut events = Events::default();
        for turn in 0..100 {
            let is_bad = turn % 3 < 2;
            let faults = is_bad.then(|| fault(None, Health::Bad)).into_iter();
            let now = Duration::from_secs(20 * turn);
            assert_eq!(events.due("node1", faults.collect(), |_| false, now), []);
        }
    }

    #[test]
    fn worst_fault_of_a_reason_is_reported() {
        let lesser = Fault {
            summary: "little space".to_owned(),
            ..fault(Some("ipam_disk"), Health::Attention)
        };
        let faults = vec![fault(Some("ipam_disk"), Health::Bad), lesser];
        let mut events = Events::default();
        events.due("node1", faults.clone(), |_| false, Duration::ZERO);
        let due = events.due("node1", faults, |_| false, LASTING);
        let notes: Vec<_> = due.iter().map(|notice| &notice.note).collect();
        assert_eq!(notes, ["node1 reports: no new pods: free the disk"]);
    }
}
