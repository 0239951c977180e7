//! The cluster's objects as `kubectl get -o json` prints them, and what they say of its network.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::IpAddr;

use control::Ranges;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::kube::proxy::{Proxy, cidrs};
use crate::migration::pods::PodFacts;
use crate::old_networks::{K3S_ARGUMENTS, OldNetwork, k3s_arguments, k3s_runs_flannel};

/// The input of a plan.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    /// By kind. That of a custom resource has its group: `IPPool.crd.projectcalico.org`.
    pub(super) by_kind: BTreeMap<String, Vec<Value>>,
    /// The unfinished pods with an address of their own.
    pub(super) pods: Vec<PodFacts>,
    /// The names of those with an `emptyDir`, and of those that choose their address from Calico.
    pub(super) with_empty_dir: Vec<String>,
    pub(super) with_fixed_address: Vec<String>,
}

#[derive(Deserialize)]
struct List {
    items: Vec<Box<RawValue>>,
}

impl Objects {
    /// Reads any number of lists.
    pub(crate) fn read(input: impl Read) -> serde_json::Result<Self> {
        let mut objects = Self::default();
        for list in serde_json::Deserializer::from_reader(input).into_iter::<List>() {
            for item in list?.items {
                let object: Value = serde_json::from_str(item.get())?;
                let kind = text(&object["kind"]);
                let kind = match text(&object["apiVersion"]).split_once('/') {
                    Some((group, _)) if group.contains('.') && group != "networking.k8s.io" => {
                        format!("{kind}.{group}")
                    }
                    _ => kind.to_owned(),
                };
                match kind.as_str() {
                    "Pod" => objects.add_pod(&serde_json::from_str(item.get())?),
                    _ => objects.by_kind.entry(kind).or_default().push(object),
                }
            }
        }
        Ok(objects)
    }

    fn add_pod(&mut self, pod: &Pod) {
        let Some(facts) = PodFacts::of(pod).filter(|pod| pod.address.is_some()) else {
            return;
        };
        if pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .any(|one| one.empty_dir.is_some())
        {
            self.with_empty_dir.push(facts.to_string());
        }
        if pod
            .metadata
            .annotations
            .iter()
            .flatten()
            .any(|(key, _)| key.starts_with("cni.projectcalico.org/ip"))
        {
            self.with_fixed_address.push(facts.to_string());
        }
        self.pods.push(facts);
    }

    pub(super) fn all(&self, kind: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.by_kind.get(kind).into_iter().flatten()
    }

    pub(super) fn of_calico(&self, kind: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.all(&format!("{kind}.crd.projectcalico.org"))
    }

    /// The old network's DaemonSets.
    pub(super) fn daemons(&self) -> impl Iterator<Item = (OldNetwork, &Value)> {
        let on_host = self
            .all("DaemonSet")
            .filter(|set| set["spec"]["template"]["spec"]["hostNetwork"] == true);
        on_host
            .filter_map(|set| Some((OldNetwork::of_daemon(text(&set["metadata"]["name"]))?, set)))
    }

    pub(super) fn network(&self) -> Option<OldNetwork> {
        let found: Vec<_> = self.daemons().map(|(network, _)| network).collect();
        let mut annotations = self
            .all("Node")
            .flat_map(|node| Deserialize::deserialize(&node["metadata"]["annotations"]));
        if annotations.any(|annotations| k3s_runs_flannel(&annotations)) {
            Some(OldNetwork::K3s)
        } else if found.contains(&OldNetwork::Flannel) && found.contains(&OldNetwork::Calico) {
            Some(OldNetwork::Canal)
        } else if found.is_empty() && self.have_all_moved() {
            Some(OldNetwork::Removed)
        } else {
            // A daemon may also be a service of the node.
            let mut conditions = self
                .all("Node")
                .flat_map(|node| items(&node["status"]["conditions"]));
            let of_nodes = conditions.find_map(|one| OldNetwork::of_reason(text(&one["reason"])));
            found.first().copied().or(of_nodes)
        }
    }

    pub(super) fn is_installed(&self) -> bool {
        self.all("ConfigMap")
            .any(|map| map["metadata"]["name"] == "weft-settings")
    }

    /// weft's range, if a migration has begun.
    pub(super) fn installed_ranges(&self) -> Option<Ranges> {
        self.entry("WEFT_MIGRATE_FROM")
            .and(self.entry("WEFT_RANGE"))?
            .parse()
            .ok()
    }

    fn have_all_moved(&self) -> bool {
        let mut addresses = self.pods.iter().filter_map(|pod| pod.address);
        self.installed_ranges()
            .is_some_and(|ranges| addresses.all(|address| ranges.contains(address)))
    }

    /// Whether a DaemonSet or one of its containers has this text in its name.
    pub(super) fn runs(&self, word: &str) -> bool {
        self.all("DaemonSet").any(|set| {
            let mut parts =
                items(&set["spec"]["template"]["spec"]["containers"]).chain([&set["metadata"]]);
            parts.any(|part| text(&part["name"]).contains(word))
        })
    }

    pub(super) fn flannel_backend(&self) -> Option<&str> {
        self.annotations("flannel.alpha.coreos.com/backend-type")
            .next()
    }

    pub(super) fn annotations(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.all("Node")
            .filter_map(move |node| node["metadata"]["annotations"][key].as_str())
    }

    /// The words after a flag of k3s, with commas between them.
    pub(super) fn k3s_flag(&self, flag: &str) -> Option<String> {
        self.annotations(K3S_ARGUMENTS)
            .map(k3s_arguments)
            .find_map(|words| {
                let values = words
                    .windows(2)
                    .filter(|pair| pair[0] == flag)
                    .map(|pair| pair[1].as_str());
                words
                    .iter()
                    .any(|word| word == flag)
                    .then(|| Vec::from_iter(values).join(","))
            })
    }

    /// A variable of the old network's containers. Its value is null if it comes from elsewhere.
    pub(super) fn variable(&self, name: &str) -> Option<&Value> {
        let containers = self
            .daemons()
            .flat_map(|(_, set)| items(&set["spec"]["template"]["spec"]["containers"]));
        Some(
            &containers
                .flat_map(|container| items(&container["env"]))
                .find(|one| one["name"] == name)?["value"],
        )
    }

    /// An entry of any ConfigMap.
    pub(super) fn entry(&self, key: &str) -> Option<&str> {
        self.all("ConfigMap")
            .find_map(|map| map["data"][key].as_str().filter(|text| !text.is_empty()))
    }

    /// The same, parsed as YAML or JSON.
    pub(super) fn file(&self, key: &str) -> Value {
        self.entry(key)
            .and_then(|text| serde_saphyr::from_str(text).ok())
            .unwrap_or_default()
    }

    /// kube-proxy's configuration, if it has a ConfigMap.
    pub(super) fn proxy(&self) -> Option<Proxy> {
        self.entry("config.conf")
            .map(|_| Proxy::read(&self.file("config.conf")))
    }

    /// The ranges from which the old network takes addresses.
    pub(super) fn old_ranges(&self, network: OldNetwork) -> Vec<IpNet> {
        let flannel = self.file("net-conf.json");
        let found = match network {
            OldNetwork::Flannel | OldNetwork::Canal => {
                [cidrs(&flannel["Network"]), cidrs(&flannel["IPv6Network"])].concat()
            }
            OldNetwork::K3s => cidrs(
                &self
                    .k3s_flag("--cluster-cidr")
                    .as_deref()
                    .unwrap_or("10.42.0.0/16")
                    .into(),
            ),
            OldNetwork::Calico => self
                .of_calico("IPPool")
                .flat_map(|pool| cidrs(&pool["spec"]["cidr"]))
                .collect(),
            OldNetwork::Removed => cidrs(&self.entry("WEFT_MIGRATE_FROM").into()),
            OldNetwork::Weave => cidrs(
                self.variable("IPALLOC_RANGE")
                    .unwrap_or(&"10.32.0.0/12".into()),
            ),
        };
        IpNet::aggregate(&match found.is_empty() {
            true => self.proxy().unwrap_or_default().cidrs,
            false => found,
        })
    }

    pub(super) fn pod_cidrs(&self) -> Vec<IpNet> {
        self.all("Node")
            .flat_map(|node| cidrs(&node["spec"]["podCIDRs"]))
            .collect()
    }

    pub(super) fn node_addresses(&self) -> Vec<IpNet> {
        let addresses = self
            .all("Node")
            .flat_map(|node| items(&node["status"]["addresses"]));
        addresses.filter_map(|has| host(&has["address"])).collect()
    }

    /// The Service ranges, and the Services' addresses for clusters that do not tell those.
    pub(super) fn service_ranges(&self) -> Vec<IpNet> {
        let mut ranges = cidrs(&self.file("ClusterConfiguration")["networking"]["serviceSubnet"]);
        ranges.extend(
            self.all("ServiceCIDR")
                .flat_map(|one| cidrs(&one["spec"]["cidrs"])),
        );
        ranges.extend(
            self.all("Service")
                .flat_map(|one| items(&one["spec"]["clusterIPs"]))
                .filter_map(host),
        );
        ranges
    }
}

fn host(address: &Value) -> Option<IpNet> {
    text(address).parse::<IpAddr>().ok().map(IpNet::from)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// An object's name, after its namespace if it has one.
pub(super) fn name(object: &Value) -> String {
    let parts = ["namespace", "name"].map(|key| object["metadata"][key].as_str());
    Vec::from_iter(parts.into_iter().flatten()).join("/")
}
