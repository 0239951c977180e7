//! Conditions: problems that only an operator can fix.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::Trouble;

/// How long two nodes with one identity are a condition after the last sign of both. While both
/// run, they show it every few seconds.
const COPIES: Duration = Duration::from_secs(60);

/// What to do about two nodes with one identity. Containers that are left keep the bridge, which
/// names the original's block of addresses.
pub(crate) const COPY_REMEDY: &str =
    "On the copy, end all containers, stop weft, delete its state directory and start weft";

/// A condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The kind.
    pub kind: Trouble,
    /// The affected name, identity or address. There is one condition per kind and subject.
    pub subject: String,
    /// Description and remedy.
    pub message: String,
    /// Why the node at the address `subject` refuses this one or is refused; otherwise empty.
    pub reason: String,
    /// Time since the condition was first observed.
    pub since: Duration,
}

/// Active conditions. Each ends when it was not observed for a while.
#[derive(Debug)]
pub(crate) struct Conditions {
    open: BTreeMap<(Trouble, String), Open>,
    capacity: usize,
    lasts: Duration,
}

#[derive(Debug)]
struct Open {
    message: String,
    reason: String,
    raised: Duration,
    seen: Duration,
}

impl Open {
    fn condition(&self, key: &(Trouble, String), now: Duration) -> Condition {
        Condition {
            kind: key.0,
            subject: key.1.clone(),
            message: self.message.clone(),
            reason: self.reason.clone(),
            since: now.saturating_sub(self.raised),
        }
    }
}

impl Conditions {
    pub(crate) const fn new(capacity: usize, lasts: Duration) -> Self {
        Self {
            open: BTreeMap::new(),
            capacity,
            lasts,
        }
    }

    /// Records an observation. Returns the condition if it is new or its message changed, and the
    /// one that was evicted for it.
    pub(crate) fn raise(
        &mut self,
        kind: Trouble,
        subject: String,
        (message, reason): (String, String),
        now: Duration,
    ) -> (Option<Condition>, Option<Condition>) {
        let key = (kind, subject);
        if let Some(open) = self.open.get_mut(&key) {
            open.seen = now;
            if open.message == message {
                return (None, None);
            }
            (open.message, open.reason) = (message, reason);
            return (Some(open.condition(&key, now)), None);
        }
        let evicted = if self.open.len() >= self.capacity {
            self.take_oldest(now)
        } else {
            None
        };
        let open = Open {
            message,
            reason,
            raised: now,
            seen: now,
        };
        let raised = open.condition(&key, now);
        self.open.insert(key, open);
        (Some(raised), evicted)
    }

    /// Ends a condition early. Returns it if it was active.
    pub(crate) fn end(&mut self, kind: Trouble, subject: &str, now: Duration) -> Option<Condition> {
        let key = (kind, subject.to_owned());
        let open = self.open.remove(&key)?;
        Some(open.condition(&key, now))
    }

    /// Removes a condition that has expired.
    pub(crate) fn take_over(&mut self, now: Duration) -> Option<Condition> {
        if self.next()? > now {
            None
        } else {
            self.take_oldest(now)
        }
    }

    /// When the next condition expires.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.expiries().map(|(at, _)| at).min()
    }

    /// The conditions with the time when each expires.
    fn expiries(&self) -> impl Iterator<Item = (Duration, &(Trouble, String))> {
        self.open.iter().map(|(key, open)| {
            let lasts = match key.0 {
                Trouble::DuplicateIdentity => self.lasts.min(COPIES),
                _ => self.lasts,
            };
            (open.seen + lasts, key)
        })
    }

    pub(crate) fn message(&self, kind: Trouble, subject: String) -> Option<&str> {
        let open = self.open.get(&(kind, subject))?;
        Some(&open.message)
    }

    pub(crate) fn list(&self, now: Duration) -> Vec<Condition> {
        self.open
            .iter()
            .map(|(key, open)| open.condition(key, now))
            .collect()
    }

    /// Removes the condition that expires first.
    fn take_oldest(&mut self, now: Duration) -> Option<Condition> {
        let key = self.expiries().min()?.1.clone();
        let open = self.open.remove(&key)?;
        Some(open.condition(&key, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn raise(conditions: &mut Conditions, subject: &str, now: u64) -> (bool, Option<String>) {
        let (raised, evicted) = conditions.raise(
            Trouble::DuplicateName,
            subject.into(),
            Default::default(),
            S(now),
        );
        (raised.is_some(), evicted.map(|c| c.subject))
    }

    #[test]
    fn raised_once_and_ended_when_not_observed_again() {
        let mut conditions = Conditions::new(2, S(10));
        assert_eq!(raise(&mut conditions, "a", 0), (true, None));
        assert_eq!(raise(&mut conditions, "a", 5), (false, None));
        assert_eq!(conditions.take_over(S(14)), None);
        assert_eq!(conditions.next(), Some(S(15)));
        assert_eq!(conditions.take_over(S(15)).unwrap().since, S(15));
        assert_eq!(conditions.list(S(15)), []);
    }

    #[test]
    fn copies_are_a_condition_for_a_minute_after_the_last_sign() {
        let mut conditions = Conditions::new(9, S(600));
        raise(&mut conditions, "a", 0);
        let text = || "one".to_owned();
        conditions.raise(Trouble::DuplicateIdentity, text(), (text(), text()), S(5));
        assert_eq!(conditions.next(), Some(S(65)));
        let over = conditions.take_over(S(65)).unwrap();
        assert_eq!(over.kind, Trouble::DuplicateIdentity);
        assert_eq!(conditions.next(), Some(S(600)));
    }

    #[test]
    fn the_least_recently_observed_is_evicted() {
        let mut conditions = Conditions::new(2, S(10));
        raise(&mut conditions, "a", 0);
        raise(&mut conditions, "b", 1);
        raise(&mut conditions, "a", 2);
        assert_eq!(raise(&mut conditions, "c", 3), (true, Some("b".into())));
        assert_eq!(conditions.list(S(3)).len(), 2);
    }
}
