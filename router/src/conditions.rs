//! Conditions: faults that last until somebody repairs them. `weft status` and the metrics show
//! them.

use std::collections::{BTreeMap, BTreeSet};

use control::Condition;
use wire::Trouble;

use crate::shared::Shared;
use crate::shared::clock::since_1970;

/// The raised conditions, by kind and subject. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Conditions(Shared<BTreeMap<(Trouble, String), Condition>>);

impl Conditions {
    /// Raises a condition of the node, or updates its message.
    pub fn raise(&self, kind: Trouble, message: String) {
        self.raise_for(kind, "", message);
    }

    /// Raises a condition that can exist for several subjects, such as peers.
    pub fn raise_for(&self, kind: Trouble, subject: &str, message: String) {
        self.raise_with_reason(kind, subject, message, String::new());
    }

    /// Also sets [`Condition::reason`].
    pub fn raise_with_reason(&self, kind: Trouble, subject: &str, message: String, reason: String) {
        let message = control::shortened(message);
        let mut conditions = self.0.lock();
        let key = (kind, subject.to_owned());
        let raised = conditions.get(&key);
        if raised.is_some_and(|condition| condition.message == message) {
            return;
        }
        tracing::warn!(
            condition = kind.name(),
            subject,
            message,
            "condition raised"
        );
        let since = raised.map_or_else(unix_now, |condition| condition.since);
        conditions.insert(
            key,
            Condition {
                name: kind.name().to_owned(),
                subject: subject.to_owned(),
                reason: control::shortened(reason),
                message,
                since,
            },
        );
    }

    /// Clears a condition of the node.
    pub fn clear(&self, kind: Trouble) {
        self.clear_for(kind, "");
    }

    /// Clears a condition for one subject.
    pub fn clear_for(&self, kind: Trouble, subject: &str) {
        let key = (kind, subject.to_owned());
        if self.0.lock().remove(&key).is_some() {
            tracing::info!(condition = kind.name(), subject, "condition cleared");
        }
    }

    /// Whether a condition is raised for this subject.
    pub fn has(&self, kind: Trouble, subject: &str) -> bool {
        self.0.lock().contains_key(&(kind, subject.to_owned()))
    }

    /// The message of a raised condition. If it has several subjects, that of the first.
    pub fn message(&self, kind: Trouble) -> Option<String> {
        let conditions = self.0.lock();
        let mut found = conditions.iter().filter(|((of, _), _)| *of == kind);
        found.next().map(|(_, found)| found.message.clone())
    }

    /// The first of these kinds that is raised, with its message.
    pub fn first_of(&self, kinds: &[Trouble]) -> Option<(Trouble, String)> {
        kinds
            .iter()
            .find_map(|kind| Some((*kind, self.message(*kind)?)))
    }

    /// The kinds of the raised conditions.
    pub fn kinds(&self) -> BTreeSet<Trouble> {
        self.0.lock().keys().map(|(kind, _)| *kind).collect()
    }

    /// All raised conditions.
    pub fn all(&self) -> Vec<Condition> {
        self.0.lock().values().cloned().collect()
    }
}

/// Seconds since 1970.
pub fn unix_now() -> u64 {
    since_1970().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_lasts_until_its_last_subject_is_cleared() {
        let conditions = Conditions::default();
        conditions.raise_for(Trouble::NameInUse, "a", "first".to_owned());
        conditions.raise_for(Trouble::NameInUse, "b", "second".to_owned());
        conditions.raise_for(Trouble::NameInUse, "b", "third".to_owned());
        conditions.clear(Trouble::NameInUse);
        assert_eq!(conditions.all().len(), 2);
        conditions.clear_for(Trouble::NameInUse, "a");
        assert_eq!(conditions.message(Trouble::NameInUse).unwrap(), "third");
        conditions.clear_for(Trouble::NameInUse, "b");
        assert_eq!(conditions.message(Trouble::NameInUse), None);
    }
}
