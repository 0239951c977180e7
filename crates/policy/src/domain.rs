//! The DNS names in rules, as the Network Policy API defines them (NPEP-133).

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

/// RFC 1035, section 2.3.4, without the final dot.
const MAX_NAME_LEN: usize = 253;
const MAX_LABEL_LEN: usize = 63;

/// The names that resolve to an address, in lower case and without the final dot.
pub type HostNames = BTreeSet<String>;

/// A name such as `api.example.com`, or a wildcard such as `*.example.com`. The star stands for one
/// label or more.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DomainName(Arc<str>);

impl DomainName {
    /// Those of `all` that match a name, the most specific first.
    pub fn matching<'a>(all: &'a BTreeSet<Self>, name: &str) -> impl Iterator<Item = &'a Self> {
        let parents = name.match_indices('.').filter(|(dot, _)| *dot > 0);
        let wildcards = parents.filter_map(|(dot, _)| all.get(&*format!("*{}", &name[dot..])));
        all.get(name).into_iter().chain(wildcards)
    }

    /// Whether it matches a name.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_prefix('*') {
            Some(parent) => name.len() > parent.len() && name.ends_with(parent),
            None => *self.0 == *name,
        }
    }
}

impl FromStr for DomainName {
    /// The remedy.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let labels = name.strip_prefix("*.").unwrap_or(&name);
        let is_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            (1..=MAX_LABEL_LEN).contains(&label.len()) && label.bytes().all(is_allowed)
        };
        let address = name.split('/').next().unwrap_or_default();
        if address.parse::<IpAddr>().is_ok() {
            Err("must be a name: write an address under networks")
        } else if name.contains([':', '/']) {
            Err("must be only the name, without scheme, port or path")
        } else if labels.contains('*') {
            Err("a wildcard is the whole first label, as in *.example.com")
        } else if !name.is_ascii() {
            Err("must be ASCII: write an internationalized name in its form with xn--")
        } else if !labels.contains('.') {
            Err("must have two labels or more, as in example.com or *.example.com")
        } else if name.len() > MAX_NAME_LEN || !labels.split('.').all(is_label) {
            Err("must be one DNS name: labels of 1 to 63 letters, digits, hyphens and underscores")
        } else {
            Ok(Self(name.into()))
        }
    }
}

impl Borrow<str> for DomainName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for DomainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_stands_for_whole_labels() {
        let all = ["*.Example.com.", "api.example.com", "*.b.example.com"];
        let all = BTreeSet::from(all.map(|text| text.parse::<DomainName>().unwrap()));
        for (name, expected) in [
            ("api.example.com", "api.example.com *.example.com"),
            ("a.b.example.com", "*.b.example.com *.example.com"),
            ("b.example.com", "*.example.com"),
            ("example.com", ""),
            (".example.com", ""),
            ("myexample.com", ""),
            ("api.example.com.evil.test", ""),
        ] {
            let found = Vec::from_iter(DomainName::matching(&all, name));
            let texts = Vec::from_iter(found.iter().map(ToString::to_string));
            assert_eq!(texts.join(" "), expected, "{name}");
            assert!(
                all.iter()
                    .all(|one| one.matches(name) == found.contains(&one))
            );
        }
    }

    #[test]
    fn each_mistake_has_its_remedy() {
        for (text, remedy) in [
            ("203.0.113.7", "networks"),
            ("2001:db8::/32", "networks"),
            ("https://example.com/", "scheme"),
            ("example.com:443", "port"),
            ("*", "wildcard"),
            ("api-*.example.com", "wildcard"),
            ("**.example.com", "wildcard"),
            ("bücher.example", "xn--"),
            ("*.com", "two labels"),
            ("", "two labels"),
            (".example.com", "one DNS name"),
            ("a.example.com, b.example.com", "one DNS name"),
        ] {
            assert!(
                text.parse::<DomainName>().unwrap_err().contains(remedy),
                "{text}"
            );
        }
    }
}
