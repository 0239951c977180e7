//! Deadlines by key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// At most one deadline per key, ordered by time.
#[derive(Debug)]
pub struct Timers<K> {
    at: BTreeMap<K, Duration>,
    order: BTreeSet<(Duration, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self {
            at: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Clone> Timers<K> {
    /// Sets or replaces a key's deadline.
    pub fn set(&mut self, key: K, at: Duration) {
        if self.get(&key) == Some(at) {
            return;
        }
        self.cancel(&key);
        self.at.insert(key.clone(), at);
        self.order.insert((at, key));
    }

    /// Sets a key's deadline unless it has an earlier one.
    pub fn bring_forward(&mut self, key: K, at: Duration) {
        if self.at.get(&key).is_none_or(|old| *old > at) {
            self.set(key, at);
        }
    }

    /// Removes a key's deadline.
    pub fn cancel(&mut self, key: &K) {
        if let Some(old) = self.at.remove(key) {
            self.order.remove(&(old, key.clone()));
        }
    }

    /// The deadline of a key.
    pub fn get(&self, key: &K) -> Option<Duration> {
        self.at.get(key).copied()
    }

    /// The earliest deadline.
    pub fn next(&self) -> Option<Duration> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Removes and returns a key whose deadline has passed.
    pub fn pop_due(&mut self, now: Duration) -> Option<K> {
        if self.next()? > now {
            return None;
        }
        let (_, key) = self.order.pop_first()?;
        self.at.remove(&key);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_deadline_per_key_in_order() {
        let s = Duration::from_secs;
        let mut timers = Timers::default();
        timers.set('a', s(3));
        timers.set('b', s(2));
        timers.set('a', s(1));
        timers.bring_forward('b', s(5));
        timers.bring_forward('c', s(4));
        timers.bring_forward('c', s(3));
        assert_eq!((timers.next(), timers.get(&'c')), (Some(s(1)), Some(s(3))));
        assert_eq!(timers.pop_due(s(0)), None);
        let mut due = Vec::new();
        while let Some(key) = timers.pop_due(s(9)) {
            due.push(key);
        }
        assert_eq!(due, ['a', 'b', 'c']);
        timers.set('d', s(1));
        timers.cancel(&'d');
        assert_eq!(timers.next(), None);
    }
}
