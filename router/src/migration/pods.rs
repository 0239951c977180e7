//! Decides which pods of a node to evict next.
//!
//! A workload loses one pod at a time, and only while its other pods on the new network are ready.
//! So a workload that does not work there stops the migration with its first pod.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use control::Ranges;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use super::OldNetwork;
use crate::policies::watch::description;

/// What a migration needs to know of an unfinished pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PodFacts {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) node: String,
    /// `None` before it has started, and on the host's network.
    pub(crate) address: Option<IpAddr>,
    /// The kind and UID of its controller.
    pub(crate) owner: Option<(String, String)>,
    pub(crate) is_ready: bool,
    pub(crate) is_terminating: bool,
    /// The network that this pod runs.
    pub(crate) daemon: Option<OldNetwork>,
}

impl PodFacts {
    /// `None` if the pod has finished.
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let (described, name) = (description(pod), pod.name_any());
        let owner = pod
            .owner_references()
            .iter()
            .find(|owner| owner.controller == Some(true));
        let mut conditions = pod
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        (!described.has_finished).then(|| Self {
            namespace: pod.namespace().unwrap_or_default(),
            uid: pod.uid().unwrap_or_default(),
            node: pod
                .spec
                .as_ref()
                .and_then(|spec| spec.node_name.clone())
                .unwrap_or_default(),
            address: described.addresses.first().copied(),
            owner: owner.map(|owner| (owner.kind.clone(), owner.uid.clone())),
            is_ready: conditions.any(|one| one.type_ == "Ready" && one.status == "True"),
            is_terminating: described.is_terminating,
            daemon: OldNetwork::of_daemon(&name).filter(|_| described.is_on_host),
            name,
        })
    }

    /// Why an eviction would not move it without a loss.
    pub(crate) fn why_it_stays(&self) -> Option<&'static str> {
        match self.owner.as_ref().map(|(kind, _)| kind.as_str()) {
            None => Some("it has no controller. Recreate it"),
            Some("Node") => Some("it is a static pod. Recreate it on its node"),
            Some("Job") => Some("it belongs to a Job. Let it finish, or delete it"),
            Some(_) => None,
        }
    }
}

impl fmt::Display for PodFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The move of one node's pods.
#[derive(Debug)]
pub(crate) struct NodeMove {
    pub(crate) node: String,
    pub(crate) ranges: Ranges,
    /// Whether pods return to the old network.
    pub(crate) is_back: bool,
    /// The controllers that have had a ready pod to move.
    pub(crate) owners: BTreeSet<(String, String)>,
    /// The UIDs of the pods that need not become ready.
    pub(crate) excused: BTreeSet<String>,
}

/// The next step.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) evictions: Vec<PodFacts>,
    /// The pods that have to end, or to become ready.
    pub(crate) awaited: Vec<PodFacts>,
}

impl Round {
    pub(crate) const fn is_done(&self) -> bool {
        self.evictions.is_empty() && self.awaited.is_empty()
    }
}

impl NodeMove {
    /// Whether a pod is on the network that this node leaves.
    pub(crate) fn is_unmoved(&self, pod: &PodFacts) -> bool {
        pod.address
            .is_some_and(|address| self.ranges.contains(address) == self.is_back)
    }

    /// `pods` include all of the workloads that have a pod on this node.
    pub(crate) fn next(&mut self, pods: &[PodFacts]) -> Round {
        let mut local: Vec<_> = pods
            .iter()
            .filter(|pod| pod.node == self.node && self.is_unmoved(pod))
            .collect();
        local.retain(|pod| pod.why_it_stays().is_none());
        self.owners.extend(
            local
                .iter()
                .filter(|pod| pod.is_ready)
                .filter_map(|pod| pod.owner.clone()),
        );
        let starting = pods.iter().filter(|pod| {
            let is_sibling = pod
                .owner
                .as_ref()
                .is_some_and(|owner| self.owners.contains(owner));
            let is_starting = !pod.is_ready && !pod.is_terminating && !self.is_unmoved(pod);
            is_sibling && is_starting && !self.excused.contains(&pod.uid)
        });
        let ending = local.iter().copied().filter(|pod| pod.is_terminating);
        let awaited: Vec<_> = ending.chain(starting).cloned().collect();
        let mut busy: BTreeSet<_> = awaited.iter().map(|pod| &pod.owner).collect();
        // Evicting a pod that is not ready costs nothing, so it goes first.
        local.sort_by_key(|pod| pod.is_ready);
        local.retain(|pod| !pod.is_terminating && (busy.insert(&pod.owner) || !pod.is_ready));
        Round {
            evictions: local.into_iter().cloned().collect(),
            awaited,
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh::SplitMix64;

    use super::*;

    /// Controllers replace pods at random speed, and the command is interrupted at random. The
    /// workload "broken" never becomes ready on the new network.
    #[test]
    fn each_workload_lacks_at_most_one_pod_and_all_others_move() {
        for seed in 0..200 {
            let (mut rng, is_back) = (SplitMix64::new(seed), seed % 2 == 1);
            let mut one_in = |count| rng.next_u64().is_multiple_of(count);
            let mut addresses =
                [[10, 244, 0, 2], [10, 32, 0, 2]].map(|octets| Some(IpAddr::from(octets)));
            addresses.rotate_left(is_back.into());
            let [from, to] = addresses;
            let kinds = ["ReplicaSet", "StatefulSet", "broken", "Job", "Node", ""];
            let mut pods = Vec::from_iter(kinds.iter().cycle().take(24).enumerate().map(
                |(number, kind)| PodFacts {
                    uid: number.to_string(),
                    node: if one_in(3) { "n2" } else { "n1" }.to_owned(),
                    address: from,
                    owner: (!kind.is_empty()).then(|| ((*kind).to_owned(), String::new())),
                    is_ready: true,
                    ..PodFacts::default()
                },
            ));
            let is = |pod: &PodFacts, kind| pod.owner.as_ref().is_some_and(|owner| owner.0 == kind);
            let mut moving = NodeMove {
                node: "n1".to_owned(),
                ranges: Ranges::default(),
                is_back,
                owners: BTreeSet::new(),
                excused: BTreeSet::new(),
            };
            for _ in 0..100 {
                if one_in(10) {
                    moving.owners.clear();
                }
                let evictions = moving.next(&pods).evictions;
                for pod in &mut pods {
                    if evictions.contains(pod) {
                        pod.is_terminating = true;
                    } else if one_in(2) && pod.is_terminating {
                        (pod.is_terminating, pod.is_ready, pod.address) = (false, false, None);
                    } else if one_in(2) && !pod.is_ready {
                        (pod.address, pod.is_ready) = (to, !is(pod, "broken"));
                    }
                }
                for kind in kinds {
                    let down = pods
                        .iter()
                        .filter(|pod| is(pod, kind) && (pod.is_terminating || !pod.is_ready));
                    assert!(down.count() <= 1, "seed {seed}: {pods:#?}");
                }
            }
            for pod in pods.iter().filter(|pod| !is(pod, "broken")) {
                let moves = pod.node == "n1" && (is(pod, "ReplicaSet") || is(pod, "StatefulSet"));
                assert_eq!(pod.address == to, moves, "seed {seed}: {pod:?}");
            }
        }
    }
}
