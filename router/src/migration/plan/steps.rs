//! The commands of a plan. Their lines begin with `$`.

use ipnet::IpNet;
use serde_json::{Value, json};

use super::objects::{items, text};
use super::{Plan, joined};
use crate::old_networks::OldNetwork;

/// Weave Net has weft's default ports.
const PORTS_BESIDE_WEAVE: [&str; 3] = [
    "settings.WEFT_CONTROL_PORT=7783",
    "settings.WEFT_VXLAN_PORT=7784",
    "settings.WEFT_METRICS_ADDRESS=0.0.0.0:7782",
];

/// Without a surge, encrypted traffic would pause when the last steps restart the routers.
const ENCRYPTION: [&str; 2] = [
    "settings.WEFT_ENCRYPTION=on",
    "updateStrategy.rollingUpdate.maxSurge=1",
];

/// For each family, calico-node's variable with its address, and the operator's field.
const CALICO_ADDRESSES: [(&str, &str); 2] = [
    ("IP", "nodeAddressAutodetectionV4"),
    ("IP6", "nodeAddressAutodetectionV6"),
];

/// Quotes a word for the shell, if it needs that.
fn quoted(word: &str) -> String {
    match word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "./:=_-@".contains(c))
    {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''").replace('\n', " ")),
    }
}

/// A list in the syntax of `helm --set`.
fn helm_list(networks: impl IntoIterator<Item = IpNet>) -> String {
    joined(networks).replace(',', r"\,")
}

fn kubectl(verb: &str, set: &Value) -> String {
    let [namespace, name] = ["namespace", "name"].map(|key| quoted(text(&set["metadata"][key])));
    format!("$ kubectl -n {namespace} {verb} daemonset/{name}")
}

impl Plan<'_> {
    pub(super) fn installation(&self) -> Vec<String> {
        let mut steps = vec![
            match self.network {
                OldNetwork::Weave => {
                    "Open TCP 7783, and UDP 7783, 7784 and 7786 between all nodes."
                }
                _ => "Open TCP 6783, and UDP 6783, 6784 and 6786 between all nodes.",
            }
            .to_owned(),
        ];
        let cidr = self.cluster_cidr();
        if cidr != self.space.cluster {
            steps.push(
                "kube-proxy has to keep the source addresses of both networks' pods.".to_owned(),
            );
            if cidr.is_empty() {
                steps.push(
                    "No CIDR covers both. Without one, pods reach a LoadBalancer with\n\
                     externalTrafficPolicy Local only if it has a pod on their node."
                        .to_owned(),
                );
            }
            steps.extend(self.proxy_steps(&joined(cidr)));
        }
        steps.extend(self.calico_steps());
        let namespace = quoted(&self.options.namespace);
        if namespace != "kube-system" {
            let level = "pod-security.kubernetes.io/enforce=privileged";
            steps.extend([
                format!("$ kubectl get ns {namespace} || kubectl create ns {namespace}"),
                format!("$ kubectl label ns {namespace} --overwrite {level}"),
            ]);
        }
        steps.extend(self.helm(self.objects.is_installed(), &self.values()));
        steps
    }

    fn cluster_cidr(&self) -> Vec<IpNet> {
        self.space
            .cluster_cidr(&Vec::from_iter(self.ranges.networks()))
    }

    fn proxy_steps(&self, cidr: &str) -> Vec<String> {
        if self.objects.proxy().is_none() {
            return vec![format!(
                "Restart each kube-proxy with --cluster-cidr=\"{cidr}\" (k3s and RKE2: kube-proxy-arg)."
            )];
        }
        let kubectl = "$ kubectl -n kube-system";
        // In JSON, the configuration is one line, whichever style its YAML has.
        let edit = quoted(&format!(
            r#"s@clusterCIDR: (\\"|')?[0-9a-fA-F.:/,]*(\\"|')?@clusterCIDR: {cidr}@g"#
        ));
        vec![
            format!(
                "{kubectl} get configmap kube-proxy -o json | sed -E {edit} | kubectl \
                 replace -f -"
            ),
            format!("{kubectl} rollout restart daemonset/kube-proxy"),
            format!("{kubectl} rollout status daemonset/kube-proxy"),
        ]
    }

    /// By default, Calico takes the address of the newest interface for that of its node.
    fn calico_steps(&self) -> Vec<String> {
        let guesses = |(variable, _): &(&str, &str)| {
            let method = self
                .objects
                .variable(&format!("{variable}_AUTODETECTION_METHOD"));
            self.network == OldNetwork::Calico
                && self
                    .objects
                    .variable(variable)
                    .is_some_and(|value| value == "autodetect")
                && method.is_none_or(|value| value == "first-found")
        };
        let guessed = Vec::from_iter(CALICO_ADDRESSES.into_iter().filter(guesses));
        let Some((_, set)) = self
            .objects
            .daemons()
            .next()
            .filter(|_| !guessed.is_empty())
        else {
            return Vec::new();
        };
        let (mut patch, mut set_env) = (Value::Null, vec![kubectl("set env", set)]);
        for (variable, field) in guessed {
            patch["spec"]["calicoNetwork"][field] =
                json!({"firstFound": null, "kubernetes": "NodeInternalIP"});
            set_env.push(format!(
                "{variable}_AUTODETECTION_METHOD=kubernetes-internal-ip"
            ));
        }
        vec![
            "Calico must not take the address of weft's bridge for that of its node.".to_owned(),
            match has_operator(set) {
                true => format!("$ kubectl patch installation default --type merge -p '{patch}'"),
                false => set_env.join(" "),
            },
            kubectl("rollout status", set),
        ]
    }

    fn values(&self) -> Vec<String> {
        let mut values = vec![
            format!(
                "settings.WEFT_RANGE={}",
                self.ranges.to_string().replace(',', r"\,")
            ),
            format!(
                "settings.WEFT_MIGRATE_FROM={}",
                helm_list(self.space.old.clone())
            ),
        ];
        if self.network == OldNetwork::Weave {
            values.extend(PORTS_BESIDE_WEAVE.map(str::to_owned));
        }
        if self.options.encrypt || self.objects.variable("WEAVE_PASSWORD").is_some() {
            values.extend(ENCRYPTION.map(str::to_owned));
        }
        values.extend(self.cni_dirs());
        if let Some(image) = &self.options.image {
            let (image, digest) = image.split_once('@').unwrap_or((image, ""));
            let (repository, tag) = image
                .rsplit_once(':')
                .filter(|(_, tag)| !tag.contains('/'))
                .unwrap_or((image, "latest"));
            let parts = [("repository", repository), ("tag", tag), ("digest", digest)].into_iter();
            values.extend(
                parts
                    .filter(|(_, part)| !part.is_empty())
                    .map(|(key, part)| format!("image.{key}={part}")),
            );
        }
        values
    }

    /// The runtime's directories, where they are not the usual ones.
    fn cni_dirs(&self) -> Vec<String> {
        if self.network == OldNetwork::K3s {
            let data = self
                .objects
                .k3s_flag("--data-dir")
                .or_else(|| self.objects.k3s_flag("-d"))
                .unwrap_or_else(|| "/var/lib/rancher/k3s".to_owned());
            return vec![
                format!("cni.binDir={data}/data/cni"),
                format!("cni.confDir={data}/agent/etc/cni/net.d"),
            ];
        }
        let volumes = self
            .objects
            .daemons()
            .take(1)
            .flat_map(|(_, set)| items(&set["spec"]["template"]["spec"]["volumes"]));
        let dirs = volumes.filter_map(|volume| {
            match (text(&volume["name"]), volume["hostPath"]["path"].as_str()?) {
                (_, "/opt/cni/bin" | "/etc/cni/net.d") => None,
                ("cni-bin-dir" | "cni-plugin", path) => Some(format!("cni.binDir={path}")),
                ("cni-net-dir" | "cni", path) => Some(format!("cni.confDir={path}")),
                _ => None,
            }
        });
        dirs.collect()
    }

    fn helm(&self, is_installed: bool, values: &[impl AsRef<str>]) -> [String; 2] {
        let (chart, namespace) = (quoted(&self.options.chart), quoted(&self.options.namespace));
        let mut command = match is_installed {
            true => format!("$ helm upgrade weft {chart} --reuse-values"),
            false if namespace == "kube-system" => format!("$ helm install weft {chart}"),
            false => format!("$ helm install weft {chart} --set namespace={namespace}"),
        };
        command.extend(
            values
                .iter()
                .map(|value| format!(" --set {}", quoted(value.as_ref()))),
        );
        [
            command,
            format!("$ kubectl -n {namespace} rollout status daemonset/weft"),
        ]
    }

    pub(super) fn removal(&self) -> Vec<String> {
        let mut steps =
            vec!["Only after all pods have moved. From here on, there is no way back.".to_owned()];
        if self.network == OldNetwork::K3s {
            steps.push(
                "Without flannel, k3s uses the usual CNI directories. The files in its own stay."
                    .to_owned(),
            );
            steps.extend(self.helm(true, &["cni.binDir=", "cni.confDir="]));
            steps.push("Add `flannel-backend: none` and `disable-network-policy: true` to\n\
                /etc/rancher/k3s/config.yaml on each server. Restart k3s there, then on each agent.\n\
                Finish at once: until then, k3s's last policy rules may deny new pods.".to_owned());
            return steps;
        }
        steps.push(
            "If Helm, GitOps or your distribution manages it, remove it there instead \
             (RKE2: `cni: none`)."
                .to_owned(),
        );
        if self.objects.daemons().any(|(_, set)| has_operator(set)) {
            // These hold finalizers on the Installation.
            let parts = self
                .objects
                .by_kind
                .keys()
                .filter(|kind| kind.ends_with(".operator.tigera.io"));
            steps.extend(parts.map(|kind| {
                format!(
                    "$ kubectl delete {} --all --wait=false",
                    quoted(&kind.to_lowercase())
                )
            }));
            steps.push("$ kubectl delete installation default".to_owned());
        } else {
            steps.extend(
                self.objects
                    .daemons()
                    .map(|(_, set)| kubectl("delete --cascade=foreground", set)),
            );
        }
        steps
    }

    pub(super) fn finish(&self) -> Vec<String> {
        let mut steps = vec!["$ kubectl weft migrate finish".to_owned()];
        steps.extend(self.helm(true, &["settings.WEFT_MIGRATE_FROM="]));
        let ring = self.ranges.ring();
        // A CIDR of twice weft's size has no other addresses than those of the old network.
        let is_tight = |cidr| cidr == ring || Some(cidr) == ring.supernet();
        if !self.cluster_cidr().into_iter().any(is_tight) {
            steps.extend(self.proxy_steps(&self.ranges.to_string()));
        }
        steps
    }
}

fn has_operator(set: &Value) -> bool {
    items(&set["metadata"]["ownerReferences"]).any(|owner| owner["kind"] == "Installation")
}
