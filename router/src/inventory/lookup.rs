//! The names that commands accept for pods.

use std::fmt;
use std::net::IpAddr;

use policy::{Cluster, Labels, Pod};

use super::workload;

/// A Service of Kubernetes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its cluster IPs.
    pub addresses: Vec<IpAddr>,
    /// The labels of its pods. Without any, it selects none.
    pub selector: Labels,
    /// Its ports, each with the number or name of the pods' port.
    pub ports: Vec<(u16, String)>,
}

impl Service {
    /// Whether this is its address, its name in DNS, or `namespace/name`.
    pub fn is(&self, text: &str) -> bool {
        let mut labels = text.split('.');
        let in_dns = labels.next() == Some(&self.name)
            && labels.next() == Some(&self.namespace)
            && labels.next().is_none_or(|label| label == "svc");
        let has = |address| self.addresses.contains(&address);
        in_dns
            || text.split_once('/') == Some((&self.namespace, &self.name))
            || text.parse().is_ok_and(has)
    }

    /// Whether the pod is one of its own.
    pub fn selects(&self, pod: &Pod) -> bool {
        let has = |(key, value)| pod.labels.get(key) == Some(value);
        let mut selector = self.selector.iter();
        pod.namespace == self.namespace && selector.len() > 0 && selector.all(has)
    }
}

/// Its name in DNS, which no pod or workload has.
impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.svc", self.name, self.namespace)
    }
}

/// Whether this is the pod or its workload, with or without the namespace, or a label as
/// `KEY=VALUE`.
pub fn is_named(pod: &Pod, text: &str) -> bool {
    match text.split_once('=') {
        Some((key, value)) => pod.labels.get(key).is_some_and(|own| own == value),
        None => is(pod, &pod.name, text) || workload(pod).is_some_and(|name| is(pod, name, text)),
    }
}

fn is(pod: &Pod, name: &str, text: &str) -> bool {
    text == name || text.split_once('/') == Some((&pod.namespace, name))
}

/// The pods that a name stands for, by name: that pod, or else those of the workload, the label or
/// the Service.
pub fn pods_named<'a>(cluster: &'a Cluster, service: Option<&Service>, text: &str) -> Vec<&'a Pod> {
    let address = text.parse().ok();
    let is_itself = |pod: &Pod| {
        is(pod, &pod.name, text) || address.is_some_and(|one| pod.addresses.contains(&one))
    };
    let of_service = |pod: &Pod| service.is_some_and(|service| service.selects(pod));
    let meanings: [&dyn Fn(&Pod) -> bool; 3] =
        [&is_itself, &|pod| is_named(pod, text), &of_service];
    let mut found = meanings.into_iter().map(|is_meant| {
        let pods = cluster.pods.iter().map(|pod| &**pod);
        pods.filter(|pod| is_meant(pod)).collect::<Vec<_>>()
    });
    let mut pods = found.find(|pods| !pods.is_empty()).unwrap_or_default();
    pods.sort_by_key(|pod| (&pod.namespace, &pod.name));
    pods
}

/// Whether only the API server can tell what a name stands for.
pub fn may_be_service(cluster: &Cluster, text: &str) -> bool {
    let is_node = cluster.nodes.iter().any(|node| node.name == text);
    text.contains(['.', '/', ':']) && !is_node && pods_named(cluster, None, text).is_empty()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn each_kind_of_name_finds_its_pods() {
        let pod = |(number, (namespace, name, app)): (u8, (&str, &str, &str))| {
            let labels = [("app", app), ("pod-template-hash", "5c6")];
            Arc::new(Pod {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                node: "node-1".into(),
                addresses: vec![[10, 32, 0, number].into()],
                labels: Arc::new(labels.map(|(key, value)| (key.into(), value.into())).into()),
                ports: Vec::new(),
            })
        };
        let pods = [
            ("shop", "api-5c6-b", "api"),
            ("shop", "api-5c6-a", "api"),
            ("test", "api", "api"),
        ];
        let cluster = Cluster {
            pods: (1..).zip(pods).map(pod).collect(),
            ..Cluster::default()
        };
        let service = Service {
            namespace: "shop".to_owned(),
            name: "front".to_owned(),
            addresses: vec![[10, 96, 0, 20].into()],
            selector: [("app".to_owned(), "api".to_owned())].into(),
            ports: Vec::new(),
        };
        let both = "shop/api-5c6-a shop/api-5c6-b";
        for (text, expected) in [
            ("api", "test/api"),
            ("10.32.0.1", "shop/api-5c6-b"),
            ("shop/api", both),
            ("app=api", "shop/api-5c6-a shop/api-5c6-b test/api"),
            ("shop/front", both),
            ("front.shop.svc.cluster.local", both),
            (&service.to_string(), both),
            ("10.96.0.20", both),
            ("front.shop.example", ""),
            ("app=", ""),
        ] {
            let service = Some(&service).filter(|service| service.is(text));
            assert!(
                service.is_none() || may_be_service(&cluster, text),
                "{text}"
            );
            let found = pods_named(&cluster, service, text).into_iter();
            let found: Vec<_> = found.map(ToString::to_string).collect();
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
