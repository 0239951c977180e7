//! Who has which address, and which node reports a connection.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use control::{EndKind, FlowEnd, FlowsBy};
use hostnet::nft::TrackedConnection;
use ipnet::IpNet;
use policy::{Cluster, Pod};

use super::workload;

/// How long the name of an ended pod is remembered. Its connections stay listed as long.
const REMEMBERED: Duration = Duration::from_secs(120);

/// The owners of all known addresses.
#[derive(Debug, Clone)]
pub(super) struct Names {
    /// This node.
    pub(super) here: Arc<str>,
    owners: HashMap<IpAddr, Owner>,
}

#[derive(Debug, Clone)]
enum Owner {
    Pod {
        pod: Arc<Pod>,
        ended: Option<Duration>,
    },
    Node(Arc<str>),
}

/// An end of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct End<'a> {
    address: IpAddr,
    owner: Option<&'a Owner>,
}

impl Names {
    pub(super) fn new(here: &str) -> Self {
        Self {
            here: here.into(),
            owners: HashMap::new(),
        }
    }

    /// Takes over the pods and nodes of the cluster.
    pub(super) fn update(&mut self, cluster: &Cluster, now: Duration) {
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
        for node in &cluster.nodes {
            let name: Arc<str> = node.name.as_str().into();
            for address in node.addresses.iter().chain(&node.overlay_addresses) {
                let node = || Owner::Node(Arc::clone(&name));
                owners.entry(*address).or_insert_with(node);
            }
        }
        let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        owners.extend(loopback.map(|address| (address, Owner::Node(Arc::clone(&self.here)))));
        for (address, owner) in self.owners.drain() {
            let Owner::Pod { pod, ended } = owner else {
                continue;
            };
            let ended = ended.unwrap_or(now);
            if now.saturating_sub(ended) < REMEMBERED {
                owners.entry(address).or_insert(Owner::Pod {
                    pod,
                    ended: Some(ended),
                });
            }
        }
        self.owners = owners;
    }

    pub(super) fn end(&self, address: IpAddr) -> End<'_> {
        End {
            address,
            owner: self.owners.get(&address),
        }
    }

    /// Whether this node reports a connection. The nodes of both ends track it, and so does a node
    /// that forwards it to a pod elsewhere. The pod sees that node's address then.
    pub(super) fn reports(&self, connection: &TrackedConnection) -> bool {
        let [client, server] =
            [connection.client, connection.server].map(|address| self.owners.get(&address));
        match (client, server) {
            (Some(Owner::Pod { pod, .. }), _) => *pod.node == *self.here,
            (Some(Owner::Node(node)), Some(Owner::Pod { .. })) => *node == self.here,
            (None, Some(Owner::Pod { pod, .. })) => {
                connection.asked != connection.server || *pod.node == *self.here
            }
            (_, Some(Owner::Node(_)) | None) => false,
        }
    }
}

impl End<'_> {
    /// The node of a pod, or the node itself.
    pub(super) fn node(&self) -> Option<&str> {
        match self.owner? {
            Owner::Pod { pod, .. } => Some(&pod.node),
            Owner::Node(node) => Some(node),
        }
    }

    /// Whether this is the end's pod, with or without its namespace, its workload, its namespace,
    /// its node, its address or a network around it.
    pub(super) fn is(&self, text: &str) -> bool {
        let is_within = text
            .parse()
            .is_ok_and(|net: IpNet| net.contains(&self.address));
        if text.parse() == Ok(self.address) || is_within || self.node() == Some(text) {
            return true;
        }
        let Some(Owner::Pod { pod, .. }) = self.owner else {
            return false;
        };
        let (namespace, name) = match text.split_once('/') {
            Some((namespace, name)) => (namespace, name),
            None => (&*pod.namespace, text),
        };
        let is_named = pod.name == name || workload(pod) == Some(name);
        pod.namespace == text || pod.namespace == namespace && is_named
    }

    /// Whether the end's name contains this text.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.shown(FlowsBy::Pod).name.contains(text)
            || self.shown(FlowsBy::Workload).name.contains(text)
    }

    /// The end as a part of what is added up.
    pub(super) fn shown(&self, by: FlowsBy) -> FlowEnd {
        let (name, kind) = match self.owner {
            Some(Owner::Pod { pod, .. }) => {
                let name = match by {
                    FlowsBy::Namespace if !pod.namespace.is_empty() => pod.namespace.clone(),
                    FlowsBy::Workload => pod.qualified(workload(pod).unwrap_or(&pod.name)),
                    FlowsBy::Namespace | FlowsBy::Pod => pod.to_string(),
                };
                (name, EndKind::Pod)
            }
            Some(Owner::Node(node)) => (node.to_string(), EndKind::Node),
            None => (self.address.to_string(), EndKind::Outside),
        };
        FlowEnd {
            name,
            kind,
            node: self.node().map(str::to_owned),
        }
    }
}
