//! The pod networks that weft can replace, and the names of their parts.

use std::fmt;

/// The annotation in which k3s lists its flags as JSON, with those of its configuration file.
pub(crate) const K3S_ARGUMENTS: &str = "k3s.io/node-args";

/// Their devices, without the veths of pods.
pub(crate) const DEVICES: Names = Names(
    "cni0|flannel.*|flannel-v6.*|flannel0|flannel-wg|flannel-wg-v6|vxlan.calico|vxlan-v6.calico|\
     weave|datapath|vethwe-*|vethwedu|vxlan-6784",
);
/// Calico's IPIP device. The kernel keeps it, and other programs may use it too.
pub(crate) const IPIP_DEVICE: &str = "tunl0";
/// The devices of Cilium and kube-router, which weft cannot replace while they run.
const OTHER_DEVICES: Names = Names("cilium_host|kube-bridge");
/// The old networks' iptables chains, IP sets, and comments on rules in built-in chains.
pub(crate) const RULES: Names = Names(
    "FLANNEL-*|flanneld *|cali-*|cali:*|cali4*|cali6*|WEAVE|WEAVE-*|weave-*|weaver-no-masq-local|\
     Block non-local access to Weave Net*",
);
/// The same for kube-router, with which k3s enforces policies.
pub(crate) const KUBE_ROUTER_RULES: Names = Names(
    "KUBE-ROUTER*|KUBE-POD-FW-*|KUBE-NWPLCY-*|KUBE-SRC-*|KUBE-DST-*|kube-router-local-pods|\
     rule to explicitly ACCEPT traffic that comply*",
);
/// Their tables in nftables.
pub(crate) const TABLES: Names = Names("flannel-ipv4|flannel-ipv6|calico|calico-arp");
/// Their plugins and credentials in the CNI directories.
pub(crate) const FILES: Names = Names(
    "flannel|calico|calico-ipam|calico-kubeconfig|calico-tls|weave-net|weave-ipam|weave-plugin-*",
);

/// Names with `|` between them. A final `*` stands for any text.
pub(crate) struct Names(&'static str);

impl Names {
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.split('|').any(|one| {
            one.strip_suffix('*')
                .map_or(one == name, |prefix| name.starts_with(prefix))
        })
    }
}

/// A network that weft can replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OldNetwork {
    Flannel,
    /// flannel inside k3s.
    K3s,
    Canal,
    Calico,
    Weave,
    /// Any of them, after its pods and its daemons have gone.
    Removed,
}

impl OldNetwork {
    /// The network whose DaemonSet or pod has this name, if that uses the host's network.
    pub(crate) fn of_daemon(name: &str) -> Option<Self> {
        let daemons = [
            ("kube-flannel", Self::Flannel),
            ("flannel", Self::Flannel),
            ("canal", Self::Canal),
            ("rke2-canal", Self::Canal),
            ("calico-node", Self::Calico),
            ("weave-net", Self::Weave),
        ];
        let mut found = daemons.into_iter().filter(|(prefix, _)| {
            name.strip_prefix(prefix)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        });
        Some(found.next()?.1)
    }

    /// The network that sets this reason in a Node's condition `NetworkUnavailable`.
    pub(crate) fn of_reason(reason: &str) -> Option<Self> {
        match reason {
            "FlannelIsUp" => Some(Self::Flannel),
            "CalicoIsUp" => Some(Self::Calico),
            "WeaveIsUp" => Some(Self::Weave),
            _ => None,
        }
    }

    /// Whether it gives each node the addresses of its `podCIDR`.
    pub(crate) const fn uses_pod_cidrs(self) -> bool {
        matches!(self, Self::Flannel | Self::K3s | Self::Canal)
    }
}

impl fmt::Display for OldNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flannel => "flannel",
            Self::K3s => "flannel in k3s",
            Self::Canal => "Canal",
            Self::Calico => "Calico",
            Self::Weave => "Weave Net",
            Self::Removed => "removed",
        })
    }
}

/// Whether any known pod network leaves this interface on a node.
pub(crate) fn is_left_by_cni(interface: &str) -> bool {
    DEVICES.contains(interface) || OTHER_DEVICES.contains(interface) || interface == IPIP_DEVICE
}

/// Whether this is the CNI configuration of one of these networks.
pub(crate) fn is_old_conflist(file: &str) -> bool {
    let name = file.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-');
    matches!(
        name.split_once('.'),
        Some((
            "flannel" | "canal" | "calico" | "weave",
            "conflist" | "conf"
        ))
    )
}

/// The state directories of the network with this CNI file. The router's pod does not mount them.
pub(crate) fn state_dirs(file: &str) -> &'static [&'static str] {
    let dirs: [(_, &[_]); 4] = [
        (
            "flannel",
            &[
                "/run/flannel",
                "/var/lib/cni/flannel",
                "/var/lib/cni/networks/cbr0",
            ],
        ),
        (
            "canal",
            &["/run/flannel", "/var/lib/cni/networks/k8s-pod-network"],
        ),
        (
            "calico",
            &["/run/calico", "/var/lib/calico", "/var/log/calico"],
        ),
        ("weave", &["/var/lib/weave"]),
    ];
    dirs.into_iter()
        .find(|(name, _)| file.contains(name))
        .map_or(&[], |(_, dirs)| dirs)
}

/// The words of [`K3S_ARGUMENTS`].
pub(crate) fn k3s_arguments(annotation: &str) -> Vec<String> {
    serde_json::from_str(annotation).unwrap_or_default()
}

/// Whether a Node with these annotations is a k3s server that runs flannel.
pub(crate) fn k3s_runs_flannel(annotations: &policy::Labels) -> bool {
    let words = annotations
        .get(K3S_ARGUMENTS)
        .map(|text| k3s_arguments(text))
        .unwrap_or_default();
    words.first().is_some_and(|role| role == "server")
        && !words.join("=").contains("--flannel-backend=none")
}
