//! Decides which pods of a node to evict next.
//!
//! A workload loses one pod at a time, and only while all its other pods exist and are ready.
//! So a workload that does not work on the new network stops the migration with its first pod.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use control::Ranges;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use crate::old_networks::OldNetwork;
use crate::policies::watch::description;

/// A pod's controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Owner {
    fn is_daemon_set(&self) -> bool {
        self.kind == "DaemonSet"
    }
}

/// What a migration needs to know of an unfinished pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PodFacts {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) node: String,
    /// `None` before it has started, and on the host's network.
    pub(crate) address: Option<IpAddr>,
    /// Its address of the other family.
    pub(crate) second_address: Option<IpAddr>,
    pub(crate) owner: Option<Owner>,
    /// Whether it ends by itself, as the pods of Jobs and pipelines do.
    pub(crate) runs_once: bool,
    pub(crate) is_on_host: bool,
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
            second_address: described.addresses.get(1).copied(),
            owner: owner.map(|owner| Owner {
                kind: owner.kind.clone(),
                namespace: pod.namespace().unwrap_or_default(),
                name: owner.name.clone(),
            }),
            runs_once: pod
                .spec
                .iter()
                .flat_map(|spec| &spec.restart_policy)
                .any(|policy| policy != "Always"),
            is_on_host: described.is_on_host,
            is_ready: conditions.any(|one| one.type_ == "Ready" && one.status == "True"),
            is_terminating: described.is_terminating,
            daemon: OldNetwork::of_daemon(&name).filter(|_| described.is_on_host),
            name,
        })
    }

    /// Why an eviction would not move it without a loss.
    pub(crate) fn why_it_stays(&self) -> Option<&'static str> {
        match self.owner.as_ref().map(|owner| owner.kind.as_str()) {
            None => Some("it has no controller. Recreate it"),
            Some("Node") => Some("it is a static pod. Recreate it on its node"),
            Some(_) if self.runs_once => {
                Some("it would lose its work. Let it finish, or delete it")
            }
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
#[derive(Debug, Default)]
pub(crate) struct NodeMove {
    pub(crate) node: String,
    pub(crate) ranges: Ranges,
    /// Whether pods return to the old network.
    pub(crate) is_back: bool,
    /// The controllers that have had a ready pod to move, each with the number of pods that it wants.
    pub(crate) replicas: BTreeMap<Owner, usize>,
    /// The UIDs of the pods that need not become ready.
    pub(crate) excused: BTreeSet<String>,
    /// The nodes that were Ready at the start.
    pub(crate) ready_nodes: BTreeSet<String>,
}

/// The next step.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) evictions: Vec<PodFacts>,
    /// What has to happen before further evictions.
    pub(crate) awaited: Vec<String>,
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
        let live = |owner: &Owner| {
            let mut live = Vec::from_iter(
                pods.iter()
                    .filter(|pod| pod.owner.as_ref() == Some(owner) && !pod.is_terminating),
            );
            // Its pods come and go with their nodes. Elsewhere, only a failure on a working node counts.
            if owner.is_daemon_set() {
                live.retain(|pod| {
                    pod.node == self.node
                        || !pod.is_ready
                            && self.ready_nodes.contains(&pod.node)
                            && !self.excused.contains(&pod.uid)
                });
            }
            live
        };
        for owner in local
            .iter()
            .filter(|pod| pod.is_ready)
            .flat_map(|pod| &pod.owner)
        {
            self.replicas.entry(owner.clone()).or_insert_with(|| {
                if owner.is_daemon_set() {
                    1
                } else {
                    live(owner).len()
                }
            });
        }
        let ending = local.iter().filter(|pod| pod.is_terminating);
        let mut awaited: BTreeMap<_, _> = ending
            .map(|pod| (pod.owner.as_ref(), format!("{pod} has to end")))
            .collect();
        for (owner, &wanted) in &self.replicas {
            let (
                siblings,
                Owner {
                    kind,
                    namespace,
                    name,
                },
            ) = (live(owner), owner);
            let reason = match siblings
                .iter()
                .find(|pod| !pod.is_ready && !self.excused.contains(&pod.uid))
            {
                Some(pod) => format!("{pod} has to become ready"),
                None if siblings.len() < wanted => {
                    format!("the {kind} {namespace}/{name} has to create a pod")
                }
                None => continue,
            };
            awaited.entry(Some(owner)).or_insert(reason);
        }
        let (mut busy, awaited): (BTreeSet<_>, _) = awaited.into_iter().unzip();
        // Evicting a pod that is not ready costs nothing, so it goes first.
        local.sort_by_key(|pod| pod.is_ready);
        local.retain(|pod| {
            !pod.is_terminating && (busy.insert(pod.owner.as_ref()) || !pod.is_ready)
        });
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

    fn kind(pod: &PodFacts) -> &str {
        pod.owner.as_ref().map_or("", |owner| &owner.kind)
    }

    #[test]
    fn daemon_set_waits_for_failed_pods_but_not_for_lost_nodes() {
        let pod = |node: &str, is_ready, network| PodFacts {
            node: node.to_owned(),
            address: Some([10, network, 0, 2].into()),
            owner: Some(Owner {
                kind: "DaemonSet".to_owned(),
                ..Owner::default()
            }),
            is_ready,
            ..PodFacts::default()
        };
        for (node, is_ready, evictions) in [("n2", true, 1), ("n2", false, 0), ("down", false, 1)] {
            let mut moving = NodeMove {
                node: "n1".to_owned(),
                ready_nodes: ["n1", "n2"].map(str::to_owned).into(),
                ..NodeMove::default()
            };
            let other = pod(node, is_ready, 32);
            let first = moving.next(&[pod("n1", true, 244), other.clone()]);
            assert_eq!(first.evictions.len(), evictions, "{other:?}");
            assert!(!moving.next(&[other]).is_done());
            // The other node is deleted.
            assert!(!moving.next(&[pod("n1", false, 32)]).is_done());
            assert!(moving.next(&[pod("n1", true, 32)]).is_done());
        }
    }

    /// Controllers replace pods at random speed, on the switched node n1 or on n2. The pods of "broken"
    /// never become ready, and those of "refused" are never created.
    #[test]
    fn each_workload_lacks_at_most_one_pod_and_all_others_move() {
        const KINDS: [&str; 7] = [
            "ReplicaSet",
            "StatefulSet",
            "broken",
            "refused",
            "Job",
            "Node",
            "",
        ];
        for seed in 0..50 {
            let (mut rng, is_back) = (SplitMix64::new(seed), seed % 2 == 1);
            let mut addresses =
                [[10, 244, 0, 2], [10, 32, 0, 2]].map(|octets| Some(IpAddr::from(octets)));
            addresses.rotate_left(is_back.into());
            let [from, to] = addresses;
            let pod = |(number, kind): (usize, &str)| PodFacts {
                uid: number.to_string(),
                node: "n1".to_owned(),
                address: from,
                owner: (!kind.is_empty()).then(|| Owner {
                    kind: kind.to_owned(),
                    ..Owner::default()
                }),
                runs_once: kind == "Job",
                is_ready: true,
                ..PodFacts::default()
            };
            let mut pods = Vec::from_iter(KINDS.repeat(4).into_iter().enumerate().map(pod));
            let mut moving = NodeMove {
                node: "n1".to_owned(),
                is_back,
                ..NodeMove::default()
            };
            for _ in 0..100 {
                let evictions = moving.next(&pods).evictions;
                pods.retain(|pod| !pod.is_terminating || kind(pod) != "refused");
                for pod in &mut pods {
                    match rng.below(4) {
                        _ if evictions.contains(pod) => pod.is_terminating = true,
                        0 | 1 if pod.is_terminating => {
                            (pod.is_terminating, pod.is_ready, pod.address) = (false, false, None)
                        }
                        0 if pod.address.is_none() => {
                            (pod.address, pod.node) = (from, "n2".to_owned())
                        }
                        1 if pod.address.is_none() => pod.address = to,
                        0 | 1 => pod.is_ready |= kind(pod) != "broken",
                        _ => {}
                    }
                }
                for one in KINDS {
                    let serving = pods
                        .iter()
                        .filter(|pod| kind(pod) == one && pod.is_ready && !pod.is_terminating);
                    assert!(serving.count() >= 3, "seed {seed}: {pods:#?}");
                }
            }
            let left = KINDS.map(|one| {
                pods.iter()
                    .filter(|pod| kind(pod) == one && pod.node == "n1" && pod.address == from)
                    .count()
            });
            assert_eq!(left, [0, 0, 3, 3, 4, 4, 4], "seed {seed}");
        }
    }
}
