//! Finds the pod that a command is about.

use std::net::IpAddr;

use control::{Client, PodStatus, PodView, first_few};

use super::{print_error, shown};

/// Length of the container IDs that `docker ps` shows.
const SHORT_ID: usize = 12;

/// The interfaces of a pod on this node. Users name it as `namespace/name`, or by its name or its
/// container ID. An address means the interface that has it. A workload, label or Service means its
/// first pod here. If another node runs the pod, the error says to run `command` there.
pub(super) fn find(client: &Client, text: &str, command: &str) -> Result<Vec<PodStatus>, String> {
    let status = client.status().map_err(|error| error.to_string())?;
    if let Some(pod) = select(status.pods.clone(), text)? {
        return Ok(pod);
    }
    let named = client.named(text).map_err(|error| error.to_string())?.pods;
    let is_here = |pod: &&PodView| pod.node == status.node.name.as_str();
    let Some(pod) = named.iter().find(is_here) else {
        return Err(elsewhere(&named, text, command));
    };
    if named.iter().any(|other| other.name != pod.name) {
        let all = first_few(
            named
                .iter()
                .map(|pod| format!("{} on {}", pod.name, pod.node)),
            5,
        );
        print_error(shown(&format!("taking {}, of {all}", pod.name)));
    }
    select(status.pods, &pod.name)?.ok_or_else(|| elsewhere(&[], text, command))
}

/// Why this node has none of the pods that a text names.
fn elsewhere(named: &[PodView], text: &str, command: &str) -> String {
    match named.first() {
        Some(pod) => format!(
            "{} is on {}. Run this there: {command}",
            shown(&pod.name),
            shown(&pod.node)
        ),
        None => format!("no pod {text:?} on this node: weft ps lists them"),
    }
}

fn select(pods: Vec<PodStatus>, text: &str) -> Result<Option<Vec<PodStatus>>, String> {
    let is_meant = |pod: &PodStatus| {
        is_named(text, &pod.name, &pod.addresses)
            || (text.len() >= SHORT_ID && pod.container_id.starts_with(text))
    };
    let found: Vec<_> = pods.into_iter().filter(is_meant).collect();
    let Some(first) = found.first() else {
        return Ok(None);
    };
    let other = found
        .iter()
        .find(|pod| pod.container_id != first.container_id);
    match other {
        None => Ok(Some(found)),
        Some(other) => Err(format!(
            "{text:?} means {} in container {}, and {} in container {}: name its namespace too, or \
             the container",
            shown(&first.name),
            shown(&first.container_id),
            shown(&other.name),
            shown(&other.container_id)
        )),
    }
}

fn is_named(text: &str, name: &str, addresses: &[IpAddr]) -> bool {
    let short = name.split_once('/').map(|(_, short)| short);
    name == text
        || short == Some(text)
        || text
            .parse()
            .is_ok_and(|address| addresses.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, container_id: &str, ifname: &str, address: [u8; 4]) -> PodStatus {
        PodStatus {
            name: name.to_owned(),
            container_id: container_id.to_owned(),
            ifname: ifname.to_owned(),
            node_interface: format!("vw-{container_id}-{ifname}"),
            addresses: vec![address.into()],
            mac: None,
        }
    }

    #[test]
    fn pods_are_found_by_each_of_their_names() {
        let all = vec![
            pod("shop/web", "0123456789abcdef", "eth0", [10, 32, 0, 1]),
            pod("shop/web", "0123456789abcdef", "net1", [10, 32, 0, 2]),
            pod("shop/db", "0123456789abffff", "eth0", [10, 32, 0, 3]),
            pod("test/db", "fedcba9876543210", "eth0", [10, 32, 0, 4]),
        ];
        let found = |text: &str| {
            let found = select(all.clone(), text)?.unwrap_or_default();
            Ok(found.iter().map(|pod| pod.node_interface.clone()).collect())
        };
        let web = ["vw-0123456789abcdef-eth0", "vw-0123456789abcdef-net1"];
        let web: Result<Vec<_>, String> = Ok(web.map(str::to_owned).into());
        for text in ["shop/web", "web", "0123456789abcd"] {
            assert_eq!(found(text), web, "{text}");
        }
        assert_eq!(found("10.32.0.2").unwrap(), ["vw-0123456789abcdef-net1"]);
        assert_eq!(found("test/db").unwrap(), ["vw-fedcba9876543210-eth0"]);
        for text in ["web/shop", "0123", "10.32.0.9", "we", ""] {
            assert_eq!(found(text), Ok(Vec::new()), "{text}");
        }
        for text in ["db", "0123456789ab"] {
            let error = found(text).unwrap_err();
            assert!(
                error.contains("shop/db in container 0123456789abffff"),
                "{error}"
            );
        }
    }

    #[test]
    fn error_escapes_names() {
        let all = vec![
            pod("a\x1b/db", "1\x1b", "eth0", [10, 32, 0, 1]),
            pod("b\x1b/db", "2\x1b", "eth0", [10, 32, 0, 2]),
        ];
        let error = select(all, "db").unwrap_err();
        assert_eq!(error.matches(r"\u{1b}").count(), 4, "{error:?}");
    }

    #[test]
    fn error_names_the_node_of_another_pod() {
        let web = PodView {
            name: "shop/web".to_owned(),
            workload: None,
            node: "node2".to_owned(),
            addresses: vec![[10, 32, 0, 1].into()],
        };
        let all = &[web];
        for text in ["shop/web", "web", "10.32.0.1"] {
            let error = elsewhere(all, text, "weft capture web --port 80");
            let expected = "shop/web is on node2. Run this there: weft capture web --port 80";
            assert_eq!(error, expected);
        }
        assert!(elsewhere(&[], "db", "").contains("no pod \"db\""));
    }
}
