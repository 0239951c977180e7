//! The pod networks that weft can replace, and the names of their parts.

use std::fmt;

/// The annotation in which k3s lists its flags as JSON, with those of its configuration file.
pub(crate) const K3S_ARGUMENTS: &str = "k3s.io/node-args";

/// Prefixes of their devices, without the veths of pods.
pub(super) const DEVICES: &[&str] = &[
    "cni0",
    "flannel.",
    "flannel-v6.",
    "flannel-wg",
    "vxlan.calico",
    "vxlan-v6.calico",
    "vethwe-",
    "vethwedu",
    "vxlan-6784",
    "weave",
    "datapath",
];
/// Prefixes of their chains in iptables. k3s enforces policies with those of kube-router.
pub(super) const CHAINS: &[&str] = &[
    "FLANNEL-",
    "cali-",
    "WEAVE",
    "KUBE-ROUTER-",
    "KUBE-POD-FW-",
    "KUBE-NWPLCY-",
];
/// Prefixes of the comments of their rules in built-in chains.
pub(super) const COMMENTS: &[&str] = &[
    "flanneld ",
    "cali:",
    "Block non-local access to Weave Net",
    "KUBE-ROUTER rule",
    "rule to explicitly ACCEPT traffic that comply",
];
/// Their tables in nftables.
pub(super) const TABLES: &[&str] = &["flannel-ipv4", "flannel-ipv6", "calico"];
/// Prefixes of their IP sets.
pub(super) const IP_SETS: &[&str] = &[
    "cali4",
    "cali6",
    "weave-",
    "weaver-",
    "KUBE-SRC-",
    "KUBE-DST-",
    "inet6:KUBE-SRC-",
    "inet6:KUBE-DST-",
];
/// Prefixes of their CNI plugins, and of their CNI files after the leading number.
const FILES: &[&str] = &["flannel", "canal", "calico", "weave"];

/// A network that weft can replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OldNetwork {
    Flannel,
    /// flannel inside k3s.
    K3s,
    Canal,
    Calico,
    Weave,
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

    /// Whether it gives each node the addresses of its `podCIDR`.
    pub(super) const fn uses_pod_cidrs(self) -> bool {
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
        })
    }
}

pub(super) fn has_prefix(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a file in a CNI directory belongs to one of these networks.
pub(super) fn is_old_file(name: &str) -> bool {
    has_prefix(
        name.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-'),
        FILES,
    )
}

/// The state directories of the network with this CNI file. The router's pod does not mount them.
pub(super) fn state_dirs(file: &str) -> &'static [&'static str] {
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
pub(super) fn k3s_arguments(annotation: &str) -> Vec<String> {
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
