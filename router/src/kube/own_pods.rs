//! The pods of one node by their addresses, for pods whose record the node has lost.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::PodRef;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::ListParams;

use super::api::{ApiFailure, Cluster, call};

impl Cluster {
    /// The pods on a node by their addresses, without those that have finished: their addresses may
    /// have new owners.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub async fn pods_on(&self, node: &str) -> Result<BTreeMap<IpAddr, PodRef>, ApiFailure> {
        let pods: Api<Pod> = Api::all(self.client());
        let params = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let pods = call(format!("list the pods of node {node}"), pods.list(&params)).await?;
        Ok(by_address(pods.items))
    }
}

fn by_address(pods: Vec<Pod>) -> BTreeMap<IpAddr, PodRef> {
    let mut named = BTreeMap::new();
    for pod in pods {
        let status = pod.status.unwrap_or_default();
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            continue;
        }
        let addresses = status.pod_ips.into_iter().flatten().map(|one| one.ip);
        let addresses = addresses.chain(status.pod_ip);
        for address in addresses.filter_map(|address| address.parse().ok()) {
            let pod = PodRef {
                namespace: pod.metadata.namespace.clone().unwrap_or_default(),
                name: pod.metadata.name.clone().unwrap_or_default(),
                // That of a static pod differs from the one that its kubelet knows.
                uid: None,
            };
            named.insert(address, pod);
        }
    }
    named
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finished_pods_do_not_count() {
        let pod = |name: &str, phase: &str, ips: &[&str]| {
            let ips: Vec<_> = ips.iter().map(|ip| json!({"ip": ip})).collect();
            serde_json::from_value(json!({
                "metadata": {"name": name, "namespace": "shop"},
                "status": {"phase": phase, "podIP": ips[0]["ip"], "podIPs": ips},
            }))
            .unwrap()
        };
        let named = by_address(vec![
            pod("web", "Running", &["10.32.0.5", "fd00::5"]),
            pod("job", "Succeeded", &["10.32.0.5"]),
            pod("new", "Pending", &["none yet"]),
        ]);
        let names: Vec<_> = named.values().map(|pod| pod.name.as_str()).collect();
        assert_eq!(names, ["web", "web"]);
    }
}
