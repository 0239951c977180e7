//! The faults of this node in the last hour.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use control::{Fault, Health, PastFault, Span, Status, SurveyRequest};

/// Most faults that last, and most that have ended. A new one replaces the oldest of these.
const MOST: usize = 200;

/// See the module. It sees the faults only from time to time.
#[derive(Debug, Default)]
pub struct FaultHistory {
    /// By subject and summary.
    present: BTreeMap<(Option<String>, String), Seen>,
    /// The latest first.
    past: VecDeque<Seen>,
}

#[derive(Debug)]
struct Seen {
    fault: Fault,
    /// Its duration when it was last seen, in seconds, and that time.
    secs: u64,
    last: Duration,
}

impl FaultHistory {
    /// Looks at the node's status. `unix` is the time in seconds since 1970.
    pub fn look(&mut self, status: &Status, unix: u64, now: Duration) {
        let faults = status.faults(unix).into_iter().chain(lesser_faults(status));
        self.update(faults.filter(|fault| fault.health != Health::Starting), now);
    }

    fn update(&mut self, faults: impl Iterator<Item = Fault>, now: Duration) {
        let mut before = std::mem::take(&mut self.present);
        for fault in faults.take(MOST) {
            let key = (fault.subject.clone(), fault.summary.clone());
            let known = before.remove(&key);
            let secs = known.map(|old| old.secs + now.as_secs().saturating_sub(old.last.as_secs()));
            let secs = secs.or(fault.for_secs).unwrap_or(0);
            let last = now;
            self.present
                .entry(key)
                .or_insert(Seen { fault, secs, last });
        }
        before
            .into_values()
            .for_each(|ended| self.past.push_front(ended));
        let hour = Duration::from_secs(SurveyRequest::HISTORY);
        self.past.retain(|ended| now <= ended.last + hour);
        self.past.truncate(MOST);
    }

    /// The faults that have ended within this many seconds, latest first.
    pub fn past(&self, since_secs: Option<u64>, now: Duration) -> Vec<PastFault> {
        let past = self.past.iter().map(|seen| {
            let age = now.saturating_sub(seen.last).as_secs();
            let span = Span {
                began_secs: age + seen.secs,
                last_secs: age,
                ended_secs: Some(age),
            };
            let fault = seen.fault.clone();
            PastFault { fault, span }
        });
        past.filter(|one| one.span.is_within(since_secs)).collect()
    }
}

/// What `weft status --all` shows as problems, although the node's health is good.
fn lesser_faults(status: &Status) -> impl Iterator<Item = Fault> {
    let fault = |summary, for_secs, detail| Fault {
        health: Health::Attention,
        summary,
        subject: None,
        for_secs,
        detail,
    };
    let busy = status.node.late_ms.map(|late| {
        let detail = format!("it ran up to {late} ms late");
        fault("a busy router".to_owned(), None, detail)
    });
    let lossy = status.peers.iter().filter_map(move |peer| {
        let loss = peer.steady_loss?;
        let mut ends = [status.node.name.as_str(), &peer.name];
        ends.sort_unstable();
        let summary = format!("steady loss between {}", ends.join(" and "));
        let detail = format!("{} % of round trips were lost", loss.percent);
        Some(fault(summary, Some(loss.for_secs), detail))
    });
    busy.into_iter().chain(lossy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_keeps_its_start_and_end_for_an_hour() {
        let (mut history, secs) = (FaultHistory::default(), Duration::from_secs);
        let fault = Fault {
            health: Health::Bad,
            summary: "node2 is unreachable".to_owned(),
            subject: Some("node2".to_owned()),
            for_secs: Some(4),
            detail: String::new(),
        };
        for at in (0..=4000).step_by(10) {
            let is_down = (100..=200).contains(&at);
            history.update(is_down.then(|| fault.clone()).into_iter(), secs(at));
            let past = history.past(Some(u64::MAX), secs(at));
            let spans = past
                .iter()
                .map(|one| (one.span.began_secs, one.span.ended_secs));
            let expected = (210..=3800)
                .contains(&at)
                .then(|| (at - 96, Some(at - 200)));
            assert!(spans.eq(expected), "{at}: {past:?}");
            assert_eq!(history.past(None, secs(at)), []);
        }
    }
}
