//! What keeps a cluster from moving, and what changes when it does.

use std::collections::BTreeMap;

use control::first_few;
use ipnet::IpNet;
use serde_json::Value;

use super::Plan;
use super::objects::{items, name};
use super::range::overlap;
use crate::kube::proxy::{LocalMode, cidrs};
use crate::migration::MAX_NAMED;
use crate::old_networks::OldNetwork;

/// A sentence with one name on each further line. `None` without names.
fn listed(sentence: &str, names: impl IntoIterator<Item = String>) -> Option<String> {
    let names: String = names
        .into_iter()
        .map(|name| format!("\n    {name}"))
        .collect();
    (!names.is_empty()).then(|| format!("{sentence}{names}"))
}

/// The same with only the first names.
fn sampled(sentence: &str, names: &[impl std::fmt::Display]) -> Option<String> {
    listed(
        sentence,
        (!names.is_empty()).then(|| first_few(names, MAX_NAMED)),
    )
}

fn that_apply<const N: usize>(notes: [(bool, &str); N]) -> impl Iterator<Item = String> {
    notes
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, note)| note.replace(". ", ".\n  "))
}

impl Plan<'_> {
    /// The reasons why old and moved pods would not reach each other.
    pub(super) fn obstacles(&self) -> Vec<String> {
        let objects = self.objects;
        let felix = |key: &str| {
            objects
                .of_calico("FelixConfiguration")
                .any(|one| one["spec"][key] == true)
                || objects
                    .variable(&format!("FELIX_{}", key.to_uppercase()))
                    .is_some_and(|value| value == "true")
        };
        let backend = objects
            .flannel_backend()
            .filter(|_| self.network.uses_pod_cidrs());
        let mut found: Vec<_> = that_apply([
            (
                backend
                    .is_some_and(|backend| !["vxlan", "host-gw", "ipip", "udp"].contains(&backend)),
                "flannel's backend carries only its own addresses. Change it to vxlan or \
                 host-gw first.",
            ),
            (
                felix("wireguardEnabled") || felix("wireguardEnabledV6"),
                "Calico's WireGuard carries only its own addresses. Turn it off first.",
            ),
            (
                felix("bpfEnabled"),
                "Calico's eBPF mode bypasses weft's rules. Return to iptables and kube-proxy \
                 first.",
            ),
            (
                objects.runs("multus"),
                "Multus chooses the network of new pods, so weft cannot switch it. Remove it \
                 meanwhile.",
            ),
            (
                self.network == OldNetwork::Calico
                    && objects.of_calico("IPPool").next().is_none()
                    && self.options.from.is_empty(),
                "Calico has no IPPool in the API server, so its settings and policies are \
                 unknown. Check them against docs/migrate.md, and name its ranges with \
                 --from.",
            ),
            (
                ["iptables", "nftables"]
                    .iter()
                    .any(|mode| objects.file("config.conf")[mode]["masqueradeAll"] == true),
                "kube-proxy hides all clients of Services from policies. Turn its \
                 masqueradeAll off.",
            ),
            (
                objects.runs("cilium"),
                "Cilium runs here, and weft cannot take over its pods.",
            ),
            (
                objects
                    .proxy()
                    .is_some_and(|proxy| proxy.mode != LocalMode::ClusterCidr),
                "kube-proxy would hide the addresses of weft's pods. Set its detectLocalMode \
                 to ClusterCIDR.",
            ),
            (
                objects
                    .all("Node")
                    .any(|node| node["metadata"]["labels"]["kubernetes.io/os"] == "windows"),
                "weft does not run on Windows, so pods there would not reach moved pods.",
            ),
        ])
        .collect();
        let conflict = self
            .ranges
            .networks()
            .find_map(|range| self.space.conflict(range));
        found.extend(conflict.map(|conflict| {
            format!("weft's range {conflict}. If a new Node has that podCIDR, delete it.")
        }));
        let is_known = |address| {
            self.ranges.contains(address) || self.space.old.iter().any(|old| old.contains(&address))
        };
        let outside = objects.pods.iter().filter(|pod| {
            !pod.address
                .into_iter()
                .chain(pod.second_address)
                .all(is_known)
        });
        found.extend(sampled(
            "These pods are outside of the old range. Name all ranges with --from:",
            &Vec::from_iter(outside),
        ));
        found
    }

    pub(super) fn differences(&self) -> Vec<String> {
        let objects = self.objects;
        let is_unencapsulated = match self.network {
            OldNetwork::Calico => objects.of_calico("IPPool").any(|pool| {
                pool["spec"]["ipipMode"] != "Always" && pool["spec"]["vxlanMode"] != "Always"
            }),
            _ => objects.flannel_backend() == Some("host-gw"),
        };
        let is_routed = self.network == OldNetwork::Calico
            && (objects.of_calico("BGPPeer").next().is_some()
                || objects
                    .of_calico("IPPool")
                    .any(|pool| pool["spec"]["natOutgoing"] != true));
        let mut found: Vec<_> = that_apply([
            (
                true,
                "Each pod is recreated with a new address. Firewalls that name pod addresses \
                 need weft's range.",
            ),
            (
                true,
                "If the networks' MTUs differ, large UDP datagrams between them rely on path \
                 MTU discovery.",
            ),
            (
                is_unencapsulated,
                "Packets to old pods cross the nodes' network with source addresses of weft's \
                 range.",
            ),
            (
                objects.annotations("rke2.io/node-args").next().is_some(),
                "Changing RKE2's `cni` or `kube-proxy-arg` needs a shell on its nodes, and a \
                 restart of RKE2.",
            ),
            (
                objects.variable("WEAVE_PASSWORD").is_some(),
                "Weave Net's IPsec state and its rule in OUTPUT stay until the next reboot.",
            ),
            (
                is_routed,
                "weft masquerades pods and announces no routes, unless you follow \
                 docs/routing.md.",
            ),
            (
                self.network == OldNetwork::K3s,
                "Turning flannel off needs a shell on each node, and a restart of k3s. Pods \
                 keep running.",
            ),
            (
                self.network == OldNetwork::K3s,
                "If k3s uses iptables-legacy, weft cannot delete its policy rules: reboot \
                 those nodes at the end.",
            ),
        ])
        .collect();
        let limits = self
            .ranges
            .networks()
            .filter_map(|range| self.space.free_pod_cidrs(range));
        if let Some(count) = limits.min() {
            found.push(format!(
                "Until the end, at most {count} nodes may join. Later ones would get a \
                 podCIDR in weft's range."
            ));
        }
        found.extend(
            self.policy_differences()
                .into_iter()
                .chain(self.pod_differences())
                .flatten(),
        );
        found
    }

    fn policy_differences(&self) -> [Option<String>; 4] {
        let objects = self.objects;
        let is_unenforced = match self.network {
            OldNetwork::Flannel => {
                !objects.runs("kube-network-policies") && !objects.runs("kube-router")
            }
            OldNetwork::K3s => objects
                .k3s_flag("--disable-network-policy")
                .is_some_and(|next| next != "false"),
            OldNetwork::Weave => objects
                .variable("EXPECT_NPC")
                .is_some_and(|value| value == "0"),
            OldNetwork::Canal | OldNetwork::Calico | OldNetwork::Removed => false,
        };
        let first_time = |kind: &str| {
            let enforced = objects
                .all(kind)
                .filter(|policy| policy["metadata"]["annotations"]["weft/audit"] != "true");
            let sentence = "These policies take effect for the first time, once either end of a \
                connection has moved:";
            Some(format!(
                "{}\n  To only list what they would deny (kubectl weft policy denied --all), run \
                 this first.\n  Repeat it with weft/audit- to enforce them.\n    \
                 kubectl annotate {} --all -A weft/audit=true",
                listed(sentence, enforced.map(name))?,
                kind.to_lowercase()
            ))
        };
        let blocks = objects.all("NetworkPolicy").flat_map(|policy| {
            let stale = blocks(policy).filter(|block| {
                let covers_weft = self.ranges.networks().any(|range| block.contains(&range));
                !covers_weft && self.space.old.iter().any(|old| overlap(old, block))
            });
            stale.map(move |block| format!("{}: {block}", name(policy)))
        });
        let foreign = objects.by_kind.iter().filter(|(kind, _)| {
            (kind.contains("Policy.") || kind.starts_with("HostEndpoint."))
                && !kind.ends_with(".policy.networking.k8s.io")
        });
        let foreign = foreign
            .flat_map(|(kind, all)| all.iter().map(move |one| format!("{kind} {}", name(one))));
        [
            first_time("NetworkPolicy").filter(|_| is_unenforced),
            first_time("ClusterNetworkPolicy.policy.networking.k8s.io"),
            listed(
                "These ipBlocks name old pod addresses. Add weft's range, or select by label:",
                blocks,
            ),
            listed(
                "weft does not enforce these. Translate them first (docs/calico-policies.md):",
                foreign,
            ),
        ]
    }

    fn pod_differences(&self) -> [Option<String>; 5] {
        let objects = self.objects;
        let is_old = |address| !self.ranges.contains(address);
        let old = objects
            .pods
            .iter()
            .filter(|pod| pod.address.is_some_and(is_old));
        let staying = old
            .clone()
            .filter_map(|pod| Some(format!("{pod}: {}", pod.why_it_stays()?)));
        let mut replicas = BTreeMap::<_, usize>::new();
        for pod in &objects.pods {
            *replicas.entry(&pod.owner).or_default() += 1;
        }
        let single = old.filter(|pod| pod.why_it_stays().is_none() && replicas[&pod.owner] == 1);
        let budgets = objects.all("PodDisruptionBudget");
        let budgets = budgets.filter(|one| {
            one["status"]["disruptionsAllowed"] == 0 && one["status"]["expectedPods"] != 0
        });
        [
            listed("These pods are not evicted:", staying),
            listed(
                "These disruption budgets allow no eviction now:",
                budgets.map(name),
            ),
            sampled(
                "These pods have no second replica, so their service pauses:",
                &Vec::from_iter(single),
            ),
            sampled(
                "These pods lose the content of an emptyDir:",
                &objects.with_empty_dir,
            ),
            sampled(
                "These pods choose addresses by Calico's annotations (docs/fixed-addresses.md):",
                &objects.with_fixed_address,
            ),
        ]
    }
}

/// The networks in a policy's `ipBlock`s, with their exceptions.
fn blocks(policy: &Value) -> impl Iterator<Item = IpNet> {
    let rules = items(&policy["spec"]["ingress"]).chain(items(&policy["spec"]["egress"]));
    let peers = rules.flat_map(|rule| items(&rule["from"]).chain(items(&rule["to"])));
    peers.flat_map(|peer| {
        [
            cidrs(&peer["ipBlock"]["cidr"]),
            cidrs(&peer["ipBlock"]["except"]),
        ]
        .concat()
    })
}
