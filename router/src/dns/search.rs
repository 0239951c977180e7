//! The search list that containers copy from the host (resolv.conf(5)).
//!
//! A client may append a search domain before it tries a container's name. The router answers that
//! query too, so that no machine in the domain takes the container's place.

use control::PODMAN_DOMAIN;

/// Most search domains that count (`MAXDNSRCH`). A client stops at the first answer.
const MOST: usize = 6;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Search {
    domains: Vec<String>,
    /// Names with fewer dots get a domain first. Docker sets 0 unless the host has a value.
    ndots: usize,
}

impl Search {
    /// Reads the text of a `resolv.conf`. Later lines win.
    pub(super) fn parse(text: &str) -> Self {
        let mut search = Self::default();
        for line in text.lines() {
            let mut words = line
                .split_whitespace()
                .take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("search" | "domain") => {
                    let domains = words.map(|one| one.trim_matches('.').to_ascii_lowercase());
                    search.domains = domains.filter(|one| !one.is_empty()).take(MOST).collect();
                }
                Some("options") => {
                    let values = words.filter_map(|one| one.strip_prefix("ndots:")?.parse().ok());
                    search.ndots = values.last().unwrap_or(search.ndots);
                }
                _ => {}
            }
        }
        search
    }

    /// Adds an earlier list, which a container still has.
    pub(super) fn and(mut self, earlier: &Self) -> Self {
        self.ndots = self.ndots.max(earlier.ndots);
        for domain in &earlier.domains {
            if !self.domains.contains(domain) && self.domains.len() < 2 * MOST {
                self.domains.push(domain.clone());
            }
        }
        self
    }

    /// The domains that a client may append to this name before it tries the name itself.
    pub(super) fn before(&self, name: &str) -> impl Iterator<Item = &str> + use<'_> {
        let dots = name.matches('.').count();
        let of_host = self.domains.iter().filter(move |_| dots < self.ndots);
        let of_podman = (dots < self.ndots.max(1)).then_some(PODMAN_DOMAIN);
        of_podman.into_iter().chain(of_host.map(String::as_str))
    }

    /// The names that a query may be for, its own first.
    pub(super) fn meant<'a>(&'a self, asked: &'a str) -> impl Iterator<Item = &'a str> {
        let parts = asked
            .match_indices('.')
            .map(|(at, _)| (&asked[..at], &asked[at + 1..]));
        let searched = parts.filter(|(name, domain)| self.before(name).any(|one| one == *domain));
        [asked].into_iter().chain(searched.map(|(name, _)| name))
    }
}
