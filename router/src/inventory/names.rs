//! The names by which containers find each other.

use std::sync::Arc;

use policy::Pod;
use serde::{Deserialize, Serialize};

/// Longest name in bytes. The nftables rules have to read it with its domain.
pub const LONGEST_NAME: usize = 128;
/// RFC 1035 §2.3.4.
const LONGEST_LABEL: usize = 63;
/// Most names of a container.
const MOST_NAMES: usize = 16;
/// Clients trust whoever has these names, also in a search domain.
const RESERVED: [&str; 3] = ["localhost", "wpad", "isatap"];

/// A name that belongs to a Compose project.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ComposeService {
    /// The name.
    pub name: String,
    /// The project.
    pub project: String,
}

/// The first names that are valid, each once, in lower case.
pub fn valid_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label =
        |label: &str| (1..=LONGEST_LABEL).contains(&label.len()) && label.bytes().all(is_letter);
    let mut valid = Vec::new();
    for name in names {
        let name = name.as_ref().to_ascii_lowercase();
        let is_valid = name.len() <= LONGEST_NAME && name.split('.').all(is_label);
        let is_reserved = RESERVED
            .iter()
            .any(|one| name.split('.').next() == Some(one));
        if is_valid && !is_reserved && !valid.contains(&name) && valid.len() < MOST_NAMES {
            valid.push(name);
        }
    }
    valid
}

/// The names of one node's containers. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct NodeNames(Arc<[(Box<str>, Arc<Pod>)]>);

impl NodeNames {
    /// Takes the valid names of these containers.
    pub fn new<'a>(pods: impl IntoIterator<Item = (&'a Arc<Pod>, &'a [String])>) -> Self {
        let named = pods.into_iter().flat_map(|(pod, names)| {
            let names = valid_names(names).into_iter();
            names.map(|name| (name.into_boxed_str(), Arc::clone(pod)))
        });
        let mut named: Vec<_> = named.collect();
        named.sort_by(|a, b| a.0.cmp(&b.0));
        Self(named.into())
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each name with its container.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Arc<Pod>)> {
        self.0.iter().map(|(name, pod)| (&**name, pod))
    }

    /// The names of the containers for which `keep` is true.
    pub(super) fn only(&self, keep: impl Fn(&Pod) -> bool) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(_, pod)| keep(pod))
                .cloned()
                .collect(),
        )
    }

    /// The containers with this name.
    pub fn find<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Pod> {
        let first = self.0.partition_point(|(other, _)| &**other < name);
        let found = self.0[first..].iter();
        let found = found.take_while(move |(other, _)| &**other == name);
        found.map(|(_, pod)| &**pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_names_are_never_given() {
        let long = "a".repeat(64);
        let names = [
            "DB",
            "db",
            "my.db",
            "my..db",
            "wpad.lan",
            &["a"; 65].join("."),
            "",
            "WPAD",
            "localhost",
            &long,
            "d\u{e4}",
            "a_1",
        ];
        assert_eq!(valid_names(names), ["db", "my.db", "a_1"]);
        assert_eq!(
            valid_names((0..99).map(|n| n.to_string())).len(),
            MOST_NAMES
        );
    }
}
