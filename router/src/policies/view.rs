//! The cluster as `weft ui` lists it.

use control::{ClusterView, PodView, PolicyView};
use policy::Cluster;

use super::ISOLATES_UNKNOWN;
use crate::inventory::workload;

/// The nodes, pods and policies, by name.
pub fn view(cluster: &Cluster) -> ClusterView {
    let pods = cluster.pods.iter().map(|pod| pod_view(pod));
    let mut pods: Vec<_> = pods.collect();
    pods.sort_by(|a, b| a.name.cmp(&b.name));
    // A pod is listed once for each of its interfaces.
    pods.dedup_by(|next, pod| {
        let is_same = next.name == pod.name;
        if is_same {
            pod.addresses.append(&mut next.addresses);
        }
        is_same
    });
    let count = |selects: &dyn Fn(&policy::Pod) -> bool| -> u64 {
        cluster.pods.iter().filter(|pod| selects(pod)).count() as u64
    };
    // The router's own policy exists only while it does not know a pod.
    let written = cluster.network_policies.iter();
    let written = written.filter(|policy| policy.name != ISOLATES_UNKNOWN);
    let of_namespaces = written.map(|policy| PolicyView {
        name: format!("NetworkPolicy {}/{}", policy.namespace, policy.name),
        pods: count(&|pod| pod.namespace == policy.namespace && policy.pods.matches(&pod.labels)),
        ingress: policy.ingress.is_some(),
        egress: policy.egress.is_some(),
    });
    let of_cluster = cluster.cluster_policies.iter().map(|policy| PolicyView {
        name: format!("{} {}", policy.kind, policy.name),
        pods: count(&|pod| cluster.selects(&policy.subject, pod)),
        ingress: !policy.ingress.is_empty(),
        egress: !policy.egress.is_empty(),
    });
    ClusterView {
        nodes: cluster.nodes.iter().map(|node| node.name.clone()).collect(),
        pods,
        policies: of_cluster.chain(of_namespaces).collect(),
    }
}

/// One interface of a pod.
pub fn pod_view(pod: &policy::Pod) -> PodView {
    PodView {
        name: pod.to_string(),
        workload: workload(pod).map(|name| pod.qualified(name)),
        node: pod.node.to_string(),
        addresses: pod.addresses.clone(),
    }
}
