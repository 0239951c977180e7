//! weft's annotations, and keys that were meant as one of them but have no effect.

use kube::api::ObjectMeta;
use strsim::damerau_levenshtein as distance;

use super::egress::Binding;
use crate::inventory::{MAX_MUTE_LEN, MUTE};

/// Of a pod: its address.
pub(crate) const ADDRESS: &str = "weft/address";
/// Of a StatefulSet's pods: their addresses. Of a Namespace: those that its pods may ask for.
pub(crate) const ADDRESSES: &str = "weft/addresses";
/// Of a Namespace: the subnet of its other pods.
pub(crate) const SUBNET: &str = "weft/subnet";
/// Of a Namespace: the addresses under which its pods leave the cluster.
pub(crate) const EGRESS: &str = "weft/egress";
/// Of a Namespace: the destinations to which that applies.
pub(crate) const EGRESS_TO: &str = "weft/egress-to";
/// With the value `true`, a policy only reports what it would deny.
pub(crate) const AUDIT: &str = "weft/audit";

/// Names that people use for each annotation.
const NAMES: [(&str, &[&str]); 7] = [
    (
        ADDRESS,
        &[
            "address",
            "addr",
            "ip",
            "ipv4",
            "ipv6",
            "ipaddress",
            "fixedip",
            "staticip",
        ],
    ),
    (
        ADDRESSES,
        &["addresses", "addrs", "ips", "ipaddrs", "ipaddresses"],
    ),
    (SUBNET, &["subnet", "cidr", "range", "pool", "ippool"]),
    (
        EGRESS,
        &["egress", "egressip", "egressips", "egressgateway"],
    ),
    (EGRESS_TO, &["egressto", "egressdestinations"]),
    (AUDIT, &["audit"]),
    (MUTE, &["mute", "silence"]),
];
/// Most mistakes that are reported for one object.
const MOST: usize = 3;

/// The object that has a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Pod,
    Namespace,
    /// The metadata of a pod's controller, outside of the pod template.
    Workload,
}

/// One sentence for each mistaken annotation or label, with the remedy.
pub(super) fn mistakes(place: Place, metadata: &ObjectMeta) -> Vec<String> {
    let annotations = metadata
        .annotations
        .iter()
        .flatten()
        .map(|one| (one, false));
    let labels = metadata.labels.iter().flatten().map(|one| (one, true));
    // Templates leave values empty.
    let all = annotations
        .chain(labels)
        .filter(|((_, value), _)| !value.trim().is_empty());
    let mistakes = all.filter_map(|((key, value), is_label)| match (place, &key[..]) {
        (Place::Pod, MUTE) => mute_mistake(value),
        _ => mistake(place, key, is_label),
    });
    let of_namespace = metadata
        .annotations
        .as_ref()
        .filter(|_| place == Place::Namespace);
    let invalid = of_namespace.and_then(Binding::read).and_then(Result::err);
    let invalid = invalid.map(|why| format!("The pod cannot reach the outside: {why}."));
    invalid.into_iter().chain(mistakes).take(MOST).collect()
}

fn mute_mistake(value: &str) -> Option<String> {
    let why = match value.len() > MAX_MUTE_LEN {
        true => format!(
            "a value of {} bytes: use at most {MAX_MUTE_LEN}",
            value.len()
        ),
        false => control::Mute::list(value).find_map(|(text, entry)| {
            Some(format!("the invalid entry {text:?}: {}", entry.err()?))
        })?,
    };
    Some(format!("The annotation {MUTE} of the pod has {why}."))
}

fn mistake(place: Place, key: &str, is_label: bool) -> Option<String> {
    let (object, valid): (_, &[&str]) = match place {
        Place::Pod => ("the pod", &[ADDRESS, ADDRESSES]),
        Place::Namespace => ("its Namespace", &[ADDRESSES, SUBNET, EGRESS, EGRESS_TO]),
        Place::Workload => ("its workload", &[]),
    };
    if !is_label && valid.contains(&key) {
        return None;
    }
    let is_own = !is_label && key.starts_with(control::ANNOTATIONS);
    let remedy = match (meant(key), place) {
        (None, _) if !is_own => return None,
        (None, _) => format!(
            "pods take {ADDRESS} or {ADDRESSES} and {MUTE}, and Namespaces take {ADDRESSES}, \
             {SUBNET}, {EGRESS} and {EGRESS_TO}"
        ),
        (Some(AUDIT), _) => format!("annotate a network policy with {AUDIT}"),
        (Some(right @ (SUBNET | EGRESS | EGRESS_TO)), _) => {
            format!("annotate the Namespace with {right}")
        }
        (Some(MUTE), Place::Namespace) => format!("annotate its pods with {MUTE}"),
        (Some(_), Place::Namespace) => {
            format!("annotate the Namespace with {ADDRESSES}, and the pod with {ADDRESS}")
        }
        (Some(right), Place::Pod) => format!("annotate the pod with {right}"),
        (Some(right), Place::Workload) => {
            format!("put {right} into spec.template.metadata.annotations")
        }
    };
    let kind = if is_label { "label" } else { "annotation" };
    Some(format!(
        "The {kind} {key} of {object} has no effect: {remedy}."
    ))
}

/// The annotation that a key resembles.
fn meant(key: &str) -> Option<&'static str> {
    let key = key.to_ascii_lowercase();
    let (prefix, name) = key
        .split_once('/')
        .or_else(|| key.split_once(['.', '-', '_']))?;
    if !prefix.split(['.', '-']).any(|part| part == "weft") && distance(prefix, "weft") > 1 {
        return None;
    }
    let name = &name.replace(['.', '-', '_'], "");
    let near = NAMES.iter().flat_map(|(right, names)| {
        let names = names
            .iter()
            .map(|known| (distance(name, known), known.len() / 3));
        names.filter_map(|(found, allowed)| (found <= allowed).then_some((found, *right)))
    });
    near.min().map(|(_, right)| right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_keys_and_synonyms_get_the_right_annotation() {
        for (place, key, is_label, remedy) in [
            (Place::Pod, "weft/ip", false, "pod with weft/address."),
            (
                Place::Pod,
                "weft.io/address",
                false,
                "pod with weft/address.",
            ),
            (
                Place::Pod,
                "cni.weft.dev/ipAddrs",
                false,
                "pod with weft/addresses.",
            ),
            (
                Place::Pod,
                "weft.ip-address",
                false,
                "pod with weft/address.",
            ),
            (Place::Pod, ADDRESS, true, "pod with weft/address."),
            (Place::Pod, SUBNET, false, "Namespace with weft/subnet."),
            (Place::Pod, "weft/mac", false, "pods take weft/address"),
            (
                Place::Namespace,
                ADDRESS,
                false,
                "Namespace with weft/addresses,",
            ),
            (
                Place::Namespace,
                "weft.io/cidr",
                false,
                "Namespace with weft/subnet.",
            ),
            (
                Place::Workload,
                ADDRESS,
                false,
                "weft/address into spec.template",
            ),
        ] {
            let found = mistake(place, key, is_label).unwrap_or_default();
            assert!(
                found.contains(key) && found.contains(remedy),
                "{key}: {found}"
            );
        }
    }

    #[test]
    fn each_dropped_doubled_or_swapped_letter_is_recognised() {
        for right in [ADDRESS, ADDRESSES, SUBNET, EGRESS] {
            for at in (0..right.len() - 1).filter(|at| !right[*at..at + 2].contains('/')) {
                let (before, after) = (&right[..at], &right[at + 2..]);
                let (one, next) = (&right[at..=at], &right[at + 1..at + 2]);
                for middle in [
                    next.to_owned(),
                    [one, one, next].concat(),
                    [next, one].concat(),
                ] {
                    let key = [before, &middle, after].concat();
                    // `weft/addresss` is as near to the singular.
                    assert!(
                        meant(&key).is_some_and(|found| right.starts_with(found)),
                        "{key}"
                    );
                }
            }
        }
    }

    #[test]
    fn mute_is_accepted_unless_an_entry_is_invalid() {
        for (value, words) in [
            ("true", ""),
            ("db:5432, fd00::/64", ""),
            ("db,a:b", "\"a:b\""),
        ] {
            let metadata = ObjectMeta {
                annotations: Some([(MUTE.to_owned(), value.to_owned())].into()),
                ..ObjectMeta::default()
            };
            let found = mistakes(Place::Pod, &metadata).concat();
            assert!(
                found.contains(words) && found.is_empty() == words.is_empty(),
                "{found}"
            );
        }
    }

    #[test]
    fn invalid_egress_address_is_a_mistake_of_the_namespace() {
        let found = |value: &str| {
            let metadata = ObjectMeta {
                annotations: Some([(EGRESS.to_owned(), value.to_owned())].into()),
                ..ObjectMeta::default()
            };
            mistakes(Place::Namespace, &metadata).concat()
        };
        assert_eq!(found("192.0.2.7"), "");
        for value in ["192.0.2.777", ""] {
            assert!(found(value).contains(&format!("{EGRESS} {value:?}")));
        }
    }

    #[test]
    fn valid_keys_and_those_of_other_programs_are_no_mistakes() {
        for key in [
            ADDRESS,
            ADDRESSES,
            "address",
            "example.com/address",
            "west/zone",
            "weft-test",
        ] {
            assert_eq!(mistake(Place::Pod, key, false), None);
        }
        assert_eq!(mistake(Place::Pod, "weft/port.http", true), None);
        assert_eq!(mistake(Place::Namespace, SUBNET, false), None);
    }
}
