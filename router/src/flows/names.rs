//! Who has which address, and which node reports a connection.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use control::{EndKind, FailedEnd, FlowEnd, FlowsBy, PolicyEnd};
use policy::{Cluster, DomainName, Pod};

use super::Key;
use super::window::{Secs, secs};
use crate::inventory::{Snapshot, is_named, workload};

/// How long the name of an ended pod is remembered. Its connections stay listed as long.
const REMEMBERED: Duration = Duration::from_secs(120);

/// The owners of all known addresses.
#[derive(Debug, Clone)]
pub(super) struct Names {
    /// This node.
    pub(super) here: Arc<str>,
    owners: HashMap<IpAddr, Owner>,
    /// The names of nodes. They rarely change, so readings share them.
    nodes: Arc<HashMap<IpAddr, Arc<str>>>,
    /// Has the pods of other nodes, which `owners` need not repeat.
    inventory: Option<Arc<Snapshot>>,
    /// When addresses were lately seen to pass from one pod to another.
    reused: HashMap<IpAddr, Duration>,
}

#[derive(Debug, Clone)]
enum Owner {
    Pod {
        pod: Arc<Pod>,
        ended: Option<Duration>,
    },
    Node(Arc<str>),
}

/// An end of a connection. It keeps its names when the address gets another owner.
#[derive(Debug, Clone)]
pub(super) struct End {
    pub(super) address: IpAddr,
    owner: Option<Owner>,
    /// The DNS name of a server.
    pub(super) domain: Option<String>,
}

/// Of two nodes with an address, the first has it.
fn by_address(nodes: &[policy::Node]) -> Arc<HashMap<IpAddr, Arc<str>>> {
    let named = nodes.iter().rev().flat_map(|node| {
        let name: Arc<str> = node.name.as_str().into();
        let addresses = node.addresses.iter().chain(&node.overlay_addresses);
        addresses.map(move |address| (*address, Arc::clone(&name)))
    });
    Arc::new(named.collect())
}

impl Names {
    pub(super) fn new(here: &str) -> Self {
        Self {
            here: here.into(),
            owners: HashMap::new(),
            nodes: Arc::default(),
            inventory: None,
            reused: HashMap::new(),
        }
    }

    /// The pods and nodes of the cluster, and the pods that have ended lately or that clients
    /// still miss.
    pub(super) fn next(
        &self,
        cluster: &Cluster,
        inventory: Option<&Arc<Snapshot>>,
        missed: &BTreeSet<IpAddr>,
        now: Duration,
    ) -> Self {
        let mut owners = HashMap::with_capacity(self.owners.len());
        for pod in &cluster.pods {
            for address in &pod.addresses {
                let pod = || Owner::Pod {
                    pod: Arc::clone(pod),
                    ended: None,
                };
                owners.entry(*address).or_insert_with(pod);
            }
        }
        let nodes = match (inventory, &self.inventory) {
            (Some(new), Some(old)) => self
                .with_new_nodes(&new.node_changes(old))
                .unwrap_or_else(|| by_address(&new.nodes())),
            (Some(new), None) => by_address(&new.nodes()),
            (None, _) => by_address(&cluster.nodes),
        };
        let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        owners.extend(loopback.map(|address| (address, Owner::Node(Arc::clone(&self.here)))));
        let mut reused = self.reused.clone();
        reused.retain(|_, since| now.saturating_sub(*since) < REMEMBERED);
        let here = Arc::clone(&self.here);
        let mut next = Self {
            here,
            owners,
            nodes,
            inventory: inventory.cloned(),
            reused,
        };

        let kept = self
            .owners
            .iter()
            .filter_map(|(address, owner)| match owner {
                Owner::Pod { pod, ended } => Some((*address, pod, ended.unwrap_or(now))),
                Owner::Node(_) => None,
            });
        let changed = inventory
            .iter()
            .zip(&self.inventory)
            .flat_map(|(new, old)| new.changed_peers(old));
        let changed = changed
            .filter_map(|(_, [old, _])| old)
            .flat_map(|peer| &peer.pods);
        // A pod may have begun and ended since the last reading.
        let earlier = self.inventory.as_deref();
        let removed = inventory.iter().flat_map(|new| new.removed_since(earlier));
        let changed = changed.chain(removed).flat_map(|pod| {
            pod.addresses
                .iter()
                .map(move |address| (*address, pod, now))
        });
        for (address, pod, ended) in kept.chain(changed) {
            match next.owner(address) {
                Some(Owner::Pod { pod: new, .. }) if differ(pod, &new) => {
                    next.reused.insert(address, now);
                }
                None if now.saturating_sub(ended) < REMEMBERED || missed.contains(&address) => {
                    next.owners.insert(
                        address,
                        Owner::Pod {
                            pod: Arc::clone(pod),
                            ended: Some(ended),
                        },
                    );
                }
                _ => {}
            }
        }
        next
    }

    /// The names of nodes after a change. `None` if a node has lost an address, which another may have
    /// too.
    fn with_new_nodes(
        &self,
        [old, new]: &[Vec<policy::Node>; 2],
    ) -> Option<Arc<HashMap<IpAddr, Arc<str>>>> {
        let (old, new) = (by_address(old), by_address(new));
        if old
            .iter()
            .any(|(address, name)| new.get(address) != Some(name))
        {
            return None;
        }
        let mut all = Arc::clone(&self.nodes);
        for (address, name) in &*new {
            if all.get(address).is_none_or(|first| name < first) {
                Arc::make_mut(&mut all).insert(*address, Arc::clone(name));
            }
        }
        Some(all)
    }

    fn owner(&self, address: IpAddr) -> Option<Owner> {
        let node = || self.nodes.get(&address).cloned().map(Owner::Node);
        self.owners
            .get(&address)
            .cloned()
            .or_else(node)
            .or_else(|| {
                let pod = Arc::clone(self.inventory.as_ref()?.holder(address)?);
                Some(Owner::Pod { pod, ended: None })
            })
    }

    pub(super) fn end(&self, address: IpAddr) -> End {
        let owner = self.owner(address);
        End {
            address,
            owner,
            domain: None,
        }
    }

    /// The end of a denied connection, whose pod may have ended since.
    pub(super) fn end_then(&self, then: &PolicyEnd) -> End {
        let (mut end, (name, kind)) = (self.end(then.address), then.name_and_kind());
        end.domain.clone_from(&then.domain);
        if kind == EndKind::Pod && end.shown(FlowsBy::Pod).name != name {
            let (namespace, name) = name.split_once('/').unwrap_or(("", &name));
            let pod = Arc::new(Pod {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                node: Arc::default(),
                addresses: Vec::new(),
                labels: Arc::default(),
                ports: Vec::new(),
            });
            let ended = Some(Duration::ZERO);
            end.owner = Some(Owner::Pod { pod, ended });
        }
        end
    }

    /// Whether a pod runs with this address, and if so whether on this node.
    pub(super) fn runs_here(&self, address: IpAddr) -> Option<bool> {
        match self.owner(address)? {
            Owner::Pod { pod, ended: None } => Some(*pod.node == *self.here),
            Owner::Pod { .. } | Owner::Node(_) => None,
        }
    }

    /// When the pod with this address was found to have ended, if it has no other owner since.
    pub(super) fn ended(&self, address: IpAddr) -> Option<Duration> {
        match self.owners.get(&address)? {
            Owner::Pod { ended, .. } => *ended,
            Owner::Node(_) => None,
        }
    }

    /// Whether this address is in the pods' range, and nobody is known to have it.
    pub(super) fn is_vacant(&self, address: IpAddr) -> bool {
        let is_in_range = |all: &Arc<Snapshot>| all.ranges().contains(address);
        self.inventory.as_ref().is_some_and(is_in_range) && self.owner(address).is_none()
    }

    /// Whether kubelet probes the pods.
    pub(super) fn has_kubelet(&self) -> bool {
        self.inventory.as_ref().is_some_and(|all| all.has_kubelet())
    }

    /// Whether a packet of this time between two addresses may be of a pod that had one of them
    /// before.
    pub(super) fn is_of_earlier_pod(&self, ends: [IpAddr; 2], at: Secs) -> bool {
        let reused = ends.iter().filter_map(|end| self.reused.get(end));
        reused.copied().any(|since| secs(since) > at)
    }

    /// Whether the end's pod, if it is one, still runs.
    pub(super) fn is_still_there(&self, end: &End) -> bool {
        self.ended(end.address).is_none() && !self.has_replaced(end)
    }

    /// Whether another pod has the end's address by now.
    pub(super) fn has_replaced(&self, end: &End) -> bool {
        match (&self.owner(end.address), &end.owner) {
            (Some(Owner::Pod { pod, .. }), Some(Owner::Pod { pod: then, .. })) => differ(pod, then),
            (Some(Owner::Pod { .. }), _) => true,
            _ => false,
        }
    }

    /// Whether this node reports a connection. The nodes of both ends track it, and so does a node
    /// that forwards it to a pod elsewhere. The pod sees that node's address then.
    pub(super) fn reports(&self, key: Key, asked: IpAddr) -> bool {
        let [client, server] = [key.client, key.server].map(|address| self.owner(address));
        match (client, server) {
            (Some(Owner::Pod { pod, .. }), _) => *pod.node == *self.here,
            (Some(Owner::Node(node)), Some(Owner::Pod { .. })) => node == self.here,
            (None, Some(Owner::Pod { pod, .. })) => asked != key.server || *pod.node == *self.here,
            (_, Some(Owner::Node(_)) | None) => false,
        }
    }
}

fn differ(one: &Pod, other: &Pod) -> bool {
    (&one.namespace, &one.name) != (&other.namespace, &other.name)
}

impl End {
    /// Whether the address is of no known pod or node.
    pub(super) const fn is_unknown(&self) -> bool {
        self.owner.is_none()
    }

    /// The node of a pod, or the node itself.
    pub(super) fn node(&self) -> Option<&str> {
        match self.owner.as_ref()? {
            Owner::Pod { pod, .. } => Some(&pod.node[..]).filter(|node| !node.is_empty()),
            Owner::Node(node) => Some(node),
        }
    }

    /// Whether this is the end's pod, its workload, one of its labels, its namespace, its node, its
    /// DNS name, its address or a network around it.
    pub(super) fn is(&self, text: &str) -> bool {
        let is_within =
            control::padded_network(text).is_some_and(|net| net.contains(&self.address));
        if text.parse() == Ok(self.address) || is_within || self.node() == Some(text) {
            return true;
        }
        if self
            .domain
            .as_ref()
            .zip(text.parse::<DomainName>().ok())
            .is_some_and(|(name, domain)| domain.matches(name))
        {
            return true;
        }
        let is_of_pod = |pod: &Pod| pod.namespace == text || is_named(pod, text);
        matches!(&self.owner, Some(Owner::Pod { pod, .. }) if is_of_pod(pod))
    }

    /// The end as a report has it.
    pub(super) fn failed(&self) -> FailedEnd {
        let FlowEnd { name, kind, node } = self.shown(FlowsBy::Pod);
        FailedEnd {
            workload: Some(self.shown(FlowsBy::Workload).name).filter(|one| *one != name),
            name,
            kind,
            address: self.address,
            node,
            service: None,
        }
    }

    /// Whether the end's name contains this text.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.shown(FlowsBy::Pod).name.contains(text)
            || self.shown(FlowsBy::Workload).name.contains(text)
    }

    /// The end as a part of what is added up.
    pub(super) fn shown(&self, by: FlowsBy) -> FlowEnd {
        let (name, kind) = match &self.owner {
            Some(Owner::Pod { pod, .. }) => {
                let name = match by {
                    FlowsBy::Namespace if !pod.namespace.is_empty() => pod.namespace.clone(),
                    FlowsBy::Workload => pod.qualified(workload(pod).unwrap_or(&pod.name)),
                    FlowsBy::Namespace | FlowsBy::Pod => pod.to_string(),
                };
                (name, EndKind::Pod)
            }
            Some(Owner::Node(node)) => (node.to_string(), EndKind::Node),
            None => (
                self.domain
                    .clone()
                    .unwrap_or_else(|| self.address.to_string()),
                EndKind::Outside,
            ),
        };
        FlowEnd {
            name,
            kind,
            node: self.node().map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh::SplitMix64;
    use serde_json::json;

    use super::*;
    use crate::inventory::tests::{announced, two_nodes};

    #[test]
    fn names_of_nodes_equal_a_rebuild_after_each_change() {
        let (mut random, mut inventory, mut names) =
            (SplitMix64::new(1), Arc::new(two_nodes()), Names::new("n1"));
        for step in 0..500 {
            let mut below = |bound| u8::try_from(random.below(bound)).unwrap();
            let addresses =
                Vec::from_iter((0..below(3)).map(|_| IpAddr::from([192, 0, 2, below(4)])));
            let record = json!({"node": {"addresses": addresses}}).to_string();
            Arc::make_mut(&mut inventory)
                .update_peers([announced(2 + below(4), [record.into_bytes()].into())]);
            names = names.next(
                &inventory.local(),
                Some(&inventory),
                &BTreeSet::new(),
                Duration::ZERO,
            );
            assert_eq!(names.nodes, by_address(&inventory.nodes()), "step {step}");
        }
    }
}
