//! The pod CIDR that the rest of Kubernetes assumes.

use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::api::{ApiFailure, Cluster, call};

/// kube-proxy's default `metricsBindAddress`.
const METRICS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 10_249);
const DEADLINE: Duration = Duration::from_secs(1);
/// Largest answer, in bytes.
const LARGEST: u64 = 1 << 20;

/// How kube-proxy tells pods from external clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Proxy {
    /// `clusterCIDR`.
    pub(crate) cidrs: Vec<IpNet>,
    /// `detectLocalMode`.
    pub(crate) mode: LocalMode,
}

/// The source of kube-proxy's knowledge of pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LocalMode {
    #[default]
    ClusterCidr,
    NodeCidr,
    Interface,
}

/// Why a kube-proxy that does not answer is expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expected {
    /// Its pod runs, or the Node has a `podCIDR`. It may never answer.
    Possible,
    /// Its pod on this node has yet to start.
    Starting,
}

impl Expected {
    /// `None` unless this is a live pod of kube-proxy.
    fn of(pod: &Pod) -> Option<Self> {
        let names_it = |key| {
            pod.labels()
                .get(key)
                .is_some_and(|name| name == "kube-proxy")
        };
        if pod.namespace()? != "kube-system" || !["k8s-app", "component"].into_iter().any(names_it)
        {
            return None;
        }
        let status = pod.status.clone().unwrap_or_default();
        let mut states = status
            .container_statuses
            .iter()
            .flatten()
            .filter_map(|one| one.state.as_ref());
        match status.phase.as_deref() {
            Some("Succeeded" | "Failed") => None,
            Some("Running") if states.all(|state| state.running.is_some()) => Some(Self::Possible),
            _ => Some(Self::Starting),
        }
    }
}

impl Proxy {
    /// Asks this node's kube-proxy. In k3s, MicroK8s and Talos, it has no ConfigMap.
    async fn running() -> Option<Self> {
        let mut stream = TcpStream::connect(METRICS).await.ok()?;
        // HTTP/1.0 has no chunks, and the connection ends with the body.
        stream
            .write_all(b"GET /configz HTTP/1.0\r\n\r\n")
            .await
            .ok()?;
        let mut answer = String::new();
        stream
            .take(LARGEST)
            .read_to_string(&mut answer)
            .await
            .ok()?;
        let all: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
        all.get("kubeproxy.config.k8s.io").map(Self::read)
    }

    /// Reads a `KubeProxyConfiguration`. `/configz` has the fields of Go's type, which vary.
    pub(crate) fn read(config: &Value) -> Self {
        let field = |paths: &[&str]| paths.iter().find_map(|path| config.pointer(path));
        let found = field(&["/clusterCIDR", "/ClusterCIDR", "/DetectLocal/ClusterCIDRs"]);
        let mode = match field(&["/detectLocalMode", "/DetectLocalMode"]).and_then(Value::as_str) {
            None | Some("" | "ClusterCIDR") => LocalMode::ClusterCidr,
            Some("NodeCIDR") => LocalMode::NodeCidr,
            Some(_) => LocalMode::Interface,
        };
        let cidrs = found.map(cidrs).unwrap_or_default();
        Self { cidrs, mode }
    }
}

impl Cluster {
    /// The configuration of kube-proxy, if it can be read.
    pub(crate) async fn proxy(&self) -> Result<Option<Proxy>, ApiFailure> {
        let answer = timeout(DEADLINE, Proxy::running()).await;
        if let Ok(Some(running)) = answer {
            return Ok(Some(running));
        }
        let config = self.configuration("kube-proxy", "config.conf").await?;
        if config.is_none() && answer.is_err() {
            let action = "read the configuration of kube-proxy".to_owned();
            let reason = format!("no answer on port {}: set WEFT_RANGE", METRICS.1);
            return Err(ApiFailure::Unavailable { action, reason });
        }
        Ok(config.as_ref().map(Proxy::read))
    }

    /// Whether a kube-proxy may still come to this node.
    pub(crate) async fn expected_proxy(&self, node: &str) -> Result<Option<Expected>, ApiFailure> {
        let api: Api<Pod> = Api::all(self.client());
        // The server's cache has an index by node.
        let own = ListParams::default()
            .fields(&format!("spec.nodeName={node}"))
            .match_any();
        let pods = call(format!("list the pods of node {node}"), api.list(&own)).await?;
        let cidr = self.node(node).await?.and_then(|node| node.spec?.pod_cidr);
        let of_pods = pods.iter().filter_map(Expected::of).max();
        Ok(of_pods.or(cidr.map(|_| Expected::Possible)))
    }

    /// kubeadm's `podSubnet`.
    pub(crate) async fn pod_subnets(&self) -> Result<Vec<IpNet>, ApiFailure> {
        let config = self
            .configuration("kubeadm-config", "ClusterConfiguration")
            .await?;
        Ok(cidrs(
            &config.unwrap_or_default()["networking"]["podSubnet"],
        ))
    }

    /// A YAML file in a ConfigMap of `kube-system`.
    async fn configuration(&self, name: &str, key: &str) -> Result<Option<Value>, ApiFailure> {
        let api: Api<ConfigMap> = Api::namespaced(self.client(), "kube-system");
        match call(format!("read ConfigMap {name}"), api.get(name)).await {
            Ok(found) => Ok(found
                .data
                .and_then(|data| serde_saphyr::from_str(data.get(key)?).ok())),
            // A manifest that was moved to another namespace does not allow it.
            Err(ApiFailure::NotFound { .. } | ApiFailure::Forbidden { status: 403, .. }) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// The networks in a list, or in a text with commas. Kubernetes ignores host bits.
pub(crate) fn cidrs(value: &Value) -> Vec<IpNet> {
    if let Some(list) = value.as_array() {
        return list.iter().flat_map(cidrs).collect();
    }
    let items = value.as_str().unwrap_or_default().split(',');
    items
        .filter_map(|item| Some(control::padded_network(item.trim())?.trunc()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pod_that_has_yet_to_start_is_certain() {
        for (namespace, label, phase, state, expected) in [
            (
                "kube-system",
                "k8s-app",
                "Pending",
                "waiting",
                Some(Expected::Starting),
            ),
            (
                "kube-system",
                "component",
                "Running",
                "waiting",
                Some(Expected::Starting),
            ),
            (
                "kube-system",
                "k8s-app",
                "Running",
                "running",
                Some(Expected::Possible),
            ),
            ("kube-system", "k8s-app", "Failed", "terminated", None),
            ("kube-system", "monitors", "Pending", "waiting", None),
            ("shop", "k8s-app", "Pending", "waiting", None),
        ] {
            let pod = serde_json::from_value(serde_json::json!({
                "metadata": {"namespace": namespace, "labels": {label: "kube-proxy"}},
                "status": {"phase": phase, "containerStatuses": [{"state": {state: {}}}]},
            }));
            assert_eq!(
                Expected::of(&pod.unwrap()),
                expected,
                "{label} {phase} {state}"
            );
        }
    }

    #[test]
    fn each_form_of_the_configuration_is_read() {
        let read = |text| Proxy::read(&serde_saphyr::from_str(text).unwrap());
        let both = ["10.244.0.0/16", "fd00::/56"].map(|net| net.parse::<IpNet>().unwrap());
        for text in [
            "clusterCIDR: 10.244.0.0/16,fd00::/56\ndetectLocalMode: \"\"",
            "# clusterCIDR: 10.0.0.0/8\r\nclusterCIDR: '10.244.0.1/16, FD00::/56' # pods\r\n",
            r#"{"ClusterCIDR": "10.244.0.0/16,fd00::/56", "DetectLocalMode": "ClusterCIDR"}"#,
            "clusterCIDR: 010.244.000.000/16,fd00::/56",
            r#"{"DetectLocal": {"ClusterCIDRs": ["10.244.0.0/16", "fd00::/56"]}}"#,
        ] {
            let Proxy { cidrs, mode } = read(text);
            assert_eq!(
                (&cidrs[..], mode),
                (&both[..], LocalMode::ClusterCidr),
                "{text}"
            );
        }
        for text in [
            "clusterCIDR: ''",
            "clusterCIDR: null",
            "mode: nftables",
            "[]",
        ] {
            assert_eq!(read(text), Proxy::default());
        }
        assert_eq!(read("detectLocalMode: NodeCIDR").mode, LocalMode::NodeCidr);
    }
}
