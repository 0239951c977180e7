//! The annotations that send a Namespace's traffic through a gateway.

use std::net::IpAddr;

use ipnet::IpNet;
use policy::Labels;

use super::annotations::{EGRESS, EGRESS_TO};

/// Most entries in one annotation.
const MAX_ENTRIES: usize = 256;

/// The valid annotations of a Namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Binding {
    /// The addresses under which its pods may leave, the preferred one first.
    pub(crate) sources: Vec<IpAddr>,
    /// The destinations that this applies to. Empty for all.
    pub(crate) destinations: Vec<IpNet>,
}

impl Binding {
    /// `None` without the annotations. An error stops the pods' traffic, so an empty list of
    /// addresses is one: a template may have lost its value.
    pub(crate) fn read(annotations: &Labels) -> Option<Result<Self, String>> {
        let to = annotations.get(EGRESS_TO);
        let to = to.filter(|value| !value.trim().is_empty());
        let Some(sources) = annotations.get(EGRESS) else {
            let why = format!("the Namespace has {EGRESS_TO} but no {EGRESS}: add it");
            return to.map(|_| Err(why));
        };
        let destinations = to.map_or(Ok(Vec::new()), |to| list(EGRESS_TO, to, network));
        Some(list(EGRESS, sources, address).and_then(|sources| {
            Ok(Self {
                sources,
                destinations: destinations?,
            })
        }))
    }

    /// Why the traffic of a Namespace stops that has this text in place of the annotation.
    pub(crate) fn misplaced(text: &str) -> String {
        control::shortened(format!(
            "the Namespace has {text:?}, but no annotation {EGRESS}: write `{EGRESS}: ADDRESS` under \
             metadata.annotations"
        ))
    }
}

fn list<T>(key: &str, value: &str, read: fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    let entries = value.split(',').map(str::trim);
    if entries.clone().count() > MAX_ENTRIES {
        return Err(format!(
            "the Namespace's {key} is too long: list at most {MAX_ENTRIES} entries"
        ));
    }
    let invalid = |entry, remedy| {
        control::shortened(format!(
            "the Namespace has the invalid {key} {entry:?}: {remedy}"
        ))
    };
    entries
        .map(|entry| read(entry).map_err(|remedy| invalid(entry, remedy)))
        .collect()
}

fn address(text: &str) -> Result<IpAddr, String> {
    let is_unicast = |at: &IpAddr| !(at.is_unspecified() || at.is_loopback() || at.is_multicast());
    let address = text.parse().ok().filter(is_unicast);
    address.ok_or_else(|| "list addresses of nodes, as in 192.0.2.7,192.0.2.8".to_owned())
}

fn network(text: &str) -> Result<IpNet, String> {
    match control::address_or_network(text) {
        Some(network) if network == network.trunc() => Ok(network),
        Some(network) => Err(format!("write {} or {}", network.trunc(), network.addr())),
        None => Err("list networks, as in 198.51.100.0/24,203.0.113.7".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(sources: Option<&str>, to: Option<&str>) -> Option<Result<Binding, String>> {
        let given = [(EGRESS, sources), (EGRESS_TO, to)].into_iter();
        let given = given.filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned())));
        Binding::read(&given.collect())
    }

    #[test]
    fn lists_keep_their_order() {
        let binding = read(
            Some("192.0.2.8, 192.0.2.7,fd00::1"),
            Some("010.0.0.0/8,::7"),
        );
        let expected = Binding {
            sources: Vec::from(["192.0.2.8", "192.0.2.7", "fd00::1"].map(|at| at.parse().unwrap())),
            destinations: Vec::from(["10.0.0.0/8", "::7/128"].map(|net| net.parse().unwrap())),
        };
        assert_eq!(binding, Some(Ok(expected)));
        assert_eq!(read(None, Some(" ")), None);
    }

    #[test]
    fn errors_name_the_annotation_the_value_and_the_remedy() {
        let many = ["192.0.2.7"; MAX_ENTRIES + 1].join(",");
        let valid = Some("192.0.2.7");
        for (sources, to, words) in [
            (Some(""), None, "weft/egress \"\": list addresses"),
            (Some("192.0.2.7,node2"), None, "weft/egress \"node2\": list"),
            (
                Some("192.0.2.0/24"),
                None,
                "\"192.0.2.0/24\": list addresses",
            ),
            (Some("0.0.0.0"), None, "\"0.0.0.0\": list addresses"),
            (Some(&many), None, "at most 256"),
            (valid, Some("10.0.0.1/8"), "write 10.0.0.0/8 or 10.0.0.1"),
            (
                valid,
                Some("a.example"),
                "weft/egress-to \"a.example\": list",
            ),
            (None, Some("10.0.0.0/8"), "but no weft/egress"),
        ] {
            let error = read(sources, to).unwrap().unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
