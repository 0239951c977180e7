//! The address or subnet that the annotations of a pod and of its Namespace select.

use std::net::IpAddr;

use control::{ApiError, PodRef, Ranges, shortened};
use ipam::Range;
use ipnet::IpNet;
use policy::Labels;

use crate::kube::annotations::{ADDRESS, ADDRESSES, SUBNET};

/// Where a pod's address comes from, in the family of the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Any,
    Address(IpAddr),
    Within(IpNet),
}

/// The addresses that annotations may name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plan {
    pub(super) ranges: Ranges,
    /// See [`ipam::fixed_subnet`].
    pub(super) fixed: Option<IpNet>,
}

/// An annotation, for errors.
#[derive(Clone, Copy)]
struct Annotation<'a> {
    of: &'a str,
    key: &'a str,
    value: &'a str,
}

impl<'a> Annotation<'a> {
    /// An empty one is not set, as templates leave it.
    fn find(of: &'a str, all: &'a Labels, key: &'a str) -> Option<Self> {
        let value = all.get(key)?.trim();
        (!value.is_empty()).then_some(Self { of, key, value })
    }

    fn invalid(self, remedy: impl Into<String>) -> ApiError {
        let (of, key, value) = (self.of, self.key, shortened(format!("{:?}", self.value)));
        ApiError::bad_request(format!("invalid annotation {key}={value} of {of}"), remedy)
    }

    /// Its items, also if they are written as a list of JSON or YAML.
    fn items(self) -> impl Iterator<Item = &'a str> {
        let is_between = |letter: char| letter.is_whitespace() || ",;[]\"'".contains(letter);
        let items = self.value.split(is_between);
        items.filter(|item| !["", "-"].contains(item))
    }
}

impl Plan {
    /// # Errors
    /// An annotation is invalid, or the Namespace does not allow the address.
    pub(super) fn wanted(
        self,
        pod: &PodRef,
        own: &Labels,
        of_namespace: &Labels,
    ) -> Result<Wanted, ApiError> {
        let namespace = format!("the Namespace {}", pod.namespace);
        let subnet = Annotation::find(&namespace, of_namespace, SUBNET);
        let subnet = subnet.map(|one| self.subnet(one)).transpose()?;
        let Some(address) = self.address(pod, own)? else {
            return Ok(subnet.map_or(Wanted::Any, Wanted::Within));
        };
        let allowed = Annotation::find(&namespace, of_namespace, ADDRESSES);
        let allowed = allowed.map(|one| self.networks(one)).transpose()?;
        if !allowed.iter().flatten().any(|net| net.contains(&address)) {
            return Err(ApiError::bad_request(
                format!("{namespace} does not allow the address {address}"),
                format!("an administrator can add it to the Namespace's annotation {ADDRESSES}"),
            ));
        }
        match subnet.filter(|subnet| subnet.contains(&address)) {
            Some(subnet) => Err(ApiError::bad_request(
                format!("any pod of {namespace} may get {address}, because {SUBNET} is {subnet}"),
                "use a fixed address outside of that subnet",
            )),
            None => Ok(Wanted::Address(address)),
        }
    }

    /// The subnet in a value of [`SUBNET`], unless that is invalid.
    pub(super) fn valid_subnet(self, value: &str) -> Option<IpNet> {
        let (of, key) = ("a Namespace", SUBNET);
        self.subnet(Annotation { of, key, value }).ok()
    }

    fn address(self, pod: &PodRef, own: &Labels) -> Result<Option<IpAddr>, ApiError> {
        let of = format!("the pod {pod}");
        let is_mistake = |key: &&String| {
            let is_near = strsim::levenshtein(key, ADDRESS) <= 2 || *key == SUBNET;
            is_near && ![ADDRESS, ADDRESSES].contains(&key.as_str())
        };
        let mistakes = own.keys().filter(is_mistake);
        if let Some(one) = mistakes
            .filter_map(|key| Annotation::find(&of, own, key))
            .next()
        {
            return Err(one.invalid(format!("a pod takes {ADDRESS} or {ADDRESSES}")));
        }
        match [ADDRESS, ADDRESSES].map(|key| Annotation::find(&of, own, key)) {
            [None, None] => Ok(None),
            [Some(one), None] => self.single(one).map(Some),
            [None, Some(list)] => self.by_ordinal(list, &pod.name).map(Some),
            [Some(_), Some(list)] => Err(list.invalid(format!("set either this or {ADDRESS}"))),
        }
    }

    /// The address may have the length of the range, and its counterpart beside it.
    fn single(self, annotation: Annotation<'_>) -> Result<IpAddr, ApiError> {
        let items = annotation.items();
        let items = items.map(|item| item.split('/').next().unwrap_or(item));
        let all = items.map(|item| self.network(annotation, item));
        let mut all = all.collect::<Result<Vec<_>, _>>()?;
        all.dedup();
        match all[..] {
            [one] => Ok(one.addr()),
            _ => Err(annotation.invalid(format!(
                "write one address; a StatefulSet takes several in {ADDRESSES}"
            ))),
        }
    }

    fn by_ordinal(self, annotation: Annotation<'_>, name: &str) -> Result<IpAddr, ApiError> {
        let ordinal = name.rsplit_once('-');
        let Some(ordinal) = ordinal.and_then(|(_, last)| last.parse::<u128>().ok()) else {
            return Err(annotation.invalid(format!(
                "this is for the numbered pods of a StatefulSet: use {ADDRESS}"
            )));
        };
        let mut before = 0;
        for network in self.networks(annotation)? {
            let range = Range::of(network);
            if ordinal - before < range.size() {
                let family = ipam::Family::of(network.addr());
                let at = Range::single(range.first() + (ordinal - before));
                return Ok(at.net(family).addr());
            }
            before += range.size();
        }
        Err(annotation.invalid(format!(
            "it has {before} addresses, and none for pod number {ordinal}: add more"
        )))
    }

    fn subnet(self, annotation: Annotation<'_>) -> Result<IpNet, ApiError> {
        match self.networks(annotation)?[..] {
            [one] if Range::of(one).size() >= 4 => Ok(one),
            _ => Err(annotation.invalid("write one subnet with at least four addresses")),
        }
    }

    fn networks(self, annotation: Annotation<'_>) -> Result<Vec<IpNet>, ApiError> {
        let items = annotation.items();
        items.map(|item| self.network(annotation, item)).collect()
    }

    fn network(self, annotation: Annotation<'_>, item: &str) -> Result<IpNet, ApiError> {
        let Some(fixed) = self.fixed else {
            return Err(annotation.invalid("the range is too small for fixed addresses"));
        };
        let Some(network) = control::address_or_network(item) else {
            if let Some((at, odd)) =
                pasted::odd(annotation.value).find(|(_, odd)| item.contains(odd.0))
            {
                let at = pasted::Position::of(annotation.value, at);
                return Err(annotation.invalid(format!("{at} has {odd}")));
            }
            return Err(annotation.invalid(format!(
                "{} is no address or CIDR: write it as {fixed}",
                shortened(format!("{item:?}"))
            )));
        };
        if network.trunc() != network {
            let remedy = format!("{network} has host bits set: write {}", network.trunc());
            return Err(annotation.invalid(remedy));
        }
        let network = self.ranges.ring_subnet(network);
        network.filter(|net| fixed.contains(net)).ok_or_else(|| {
            annotation.invalid(format!(
                "{item} cannot move between nodes: use addresses of {fixed}"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    fn wanted(name: &str, own: &[(&str, &str)], of_namespace: &[(&str, &str)]) -> String {
        let ranges: Ranges = "dual".parse().unwrap();
        let fixed = ipam::fixed_subnet(ranges.ring());
        let pod = PodRef {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            uid: None,
        };
        let [own, of_namespace] = [own, of_namespace].map(|all| {
            let all = all.iter().map(|&(key, value)| (key.into(), value.into()));
            all.collect::<Labels>()
        });
        match (Plan { ranges, fixed }).wanted(&pod, &own, &of_namespace) {
            Ok(wanted) => format!("{wanted:?}"),
            Err(error) => error.to_string(),
        }
    }

    const ALLOWED: [(&str, &str); 2] = [
        (ADDRESSES, "10.32.0.50, 10.32.1.0/24"),
        (SUBNET, "10.32.1.128/25"),
    ];

    #[test]
    fn pasted_character_is_named() {
        for at in 0..=9 {
            let mut value = "10.32.0.9".to_owned();
            value.insert(at, '\u{201d}');
            let error = wanted("db", &[(ADDRESS, &value)], &[]);
            assert!(
                error.contains(&format!("column {} has U+201D", at + 1)),
                "{error}"
            );
        }
    }

    #[test]
    fn address_is_read_as_people_write_it() {
        for text in [
            "10.32.0.50",
            " 10.32.0.50\r\n",
            "10.32.0.50/12",
            r#"["10.32.0.50"]"#,
            "- 10.32.0.50\n",
            "FD32::10.32.0.50",
            "10.32.0.50,fd32::a20:32",
        ] {
            let found = wanted("db", &[(ADDRESS, text)], &ALLOWED);
            assert_eq!(found, "Address(10.32.0.50)", "{text}");
        }
        let found = wanted("db", &[(ADDRESS, "")], &ALLOWED);
        assert_eq!(found, "Within(10.32.1.128/25)");
        assert_eq!(wanted("db", &[("weft/audit", "true")], &[]), "Any");
    }

    #[test]
    fn networks_may_have_leading_zeros() {
        let allowed = [(ADDRESSES, "010.032.001.000/24")];
        let found = wanted("db-1", &[(ADDRESSES, "10.32.001.016/28")], &allowed);
        assert_eq!(found, "Address(10.32.1.17)");
        let found = wanted("db", &[], &[(SUBNET, "10.032.01.128/25")]);
        assert_eq!(found, "Within(10.32.1.128/25)");
    }

    #[test]
    fn errors_name_the_remedy() {
        for (name, key, value, says) in [
            ("db", ADDRESS, "10.40.0.5", "use addresses of 10.32.0.0/16"),
            ("db", ADDRESS, "10.32.1.1-10.32.1.9", "no address or CIDR"),
            ("db", ADDRESS, "10.32.0.51", "does not allow"),
            ("db", ADDRESS, "10.32.1.200", "outside of that subnet"),
            ("db", ADDRESS, "10.32.1.1 10.32.1.2", "write one address"),
            ("db", "weft/adress", "10.32.0.50", "a pod takes"),
            ("db", SUBNET, "10.32.1.0/24", "a pod takes"),
            ("db", ADDRESSES, "10.32.1.0/28", "StatefulSet"),
            ("db-16", ADDRESSES, "10.32.1.0/28", "it has 16 addresses"),
            ("db-1", ADDRESSES, "10.32.1.1/28", "write 10.32.1.0/28"),
        ] {
            let found = wanted(name, &[(key, value)], &ALLOWED);
            assert!(found.contains(says), "{value}: {found}");
        }
        let found = wanted("db", &[(ADDRESS, "10.32.0.50")], &[]);
        assert!(found.contains("does not allow"), "{found}");
        let found = wanted("db", &[], &[(SUBNET, "10.33.0.0/24")]);
        assert!(found.contains("of the Namespace shop"), "{found}");
    }

    proptest! {
        #[test]
        fn pods_of_a_stateful_set_get_the_listed_addresses_in_order(
            lengths in prop::collection::vec(29u8..=32, 1..5),
        ) {
            let networks = (1..).zip(lengths).map(|(third, length)| {
                ipnet::Ipv4Net::new_assert(Ipv4Addr::new(10, 32, third, 8), length)
            });
            let networks: Vec<_> = networks.collect();
            let list: Vec<_> = networks.iter().map(ToString::to_string).collect();
            let list = list.join(",");
            let annotations = [(ADDRESSES, &list[..])];
            let of = |ordinal| wanted(&format!("db-1-{ordinal}"), &annotations, &annotations);
            let all = networks.iter().flat_map(|net| net.subnets(32).unwrap());
            let all: Vec<_> = all.map(|one| format!("Address({})", one.addr())).collect();
            prop_assert_eq!((0..all.len()).map(of).collect::<Vec<_>>(), &all[..]);
            prop_assert!(of(all.len()).contains("add more"));
        }

        #[test]
        fn no_text_gets_an_address_that_is_not_allowed(
            text in "(10\\.32\\.[01]\\.[0-9]{1,3}(/[0-9]{1,2})?|fd32::a20:[0-9]{1,3}|\\PC{0,3}){1,3}",
            key in prop::sample::select(&[ADDRESS, ADDRESSES]),
            ordinal in prop_oneof![0u128..4, any::<u128>()],
        ) {
            let found = wanted(&format!("db-{ordinal}"), &[(key, &text)], &ALLOWED[..1]);
            let is_allowed = found == "Address(10.32.0.50)" || found.starts_with("Address(10.32.1.");
            prop_assert!(is_allowed || !found.starts_with("Address"), "{}", found);
        }
    }
}
