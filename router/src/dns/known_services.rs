//! The names that each Compose project has or has had. While its `db` is stopped or removed, a
//! project must not get another's.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::inventory::LONGEST_NAME;

/// Most pairs of a name and a project that are remembered without a container.
pub(super) const MOST: usize = 16_384;
/// Number of hexadecimal digits in the short ID of a container, which is one of its names.
const SHORT_ID: usize = 12;

/// The content of `services.json`: the projects of each name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownServices(BTreeMap<String, BTreeSet<String>>);

impl KnownServices {
    /// The projects that have or have had this name.
    pub(super) fn projects(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.get(name).into_iter().flatten().map(String::as_str)
    }

    /// All names.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Adds the current names, each with its project. Returns the result and the number of names
    /// that were forgotten to make room; `None` if none is new.
    pub(super) fn with<'a>(
        &self,
        current: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Option<(Self, usize)> {
        let current: BTreeSet<_> = current.filter(|(name, of)| is_lasting(name, of)).collect();
        let is_known = |(name, project): &(&str, &str)| {
            self.0.get(*name).is_some_and(|all| all.contains(*project))
        };
        if current.iter().all(is_known) {
            return None;
        }
        let known = self
            .names()
            .flat_map(|name| self.projects(name).map(move |of| (name, of)));
        let mut former: Vec<_> = known.filter(|pair| !current.contains(pair)).collect();
        let active: BTreeSet<_> = current.iter().map(|(_, project)| project).collect();
        former.sort_by_key(|(_, project)| !active.contains(project));
        let mut next = Self::default();
        for &(name, project) in current.iter().chain(former.iter().take(MOST)) {
            next.0
                .entry(name.to_owned())
                .or_default()
                .insert(project.to_owned());
        }
        Some((next, former.len().saturating_sub(MOST)))
    }
}

/// Whether a project's next container may have this name too. An ID differs each time, and so do
/// the names that Compose builds from it for `run` and while it replaces a container.
fn is_lasting(name: &str, project: &str) -> bool {
    name.len().max(project.len()) <= LONGEST_NAME && !name.split(['-', '_']).any(is_short_id)
}

/// Whether a text has the form of Docker's short IDs.
pub(super) fn is_short_id(text: &str) -> bool {
    text.len() == SHORT_ID && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
