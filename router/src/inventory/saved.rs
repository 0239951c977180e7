//! The state that survives a restart, as JSON.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use wire::{PeerId, PeerName};

use super::announcement::Announcement;
use super::{Nodes, PodDescription, Snapshot};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State<P> {
    manifests: Vec<Value>,
    nodes: Nodes,
    /// The pods on this node with their UIDs, as they are announced.
    own: Vec<(Option<String>, Announcement)>,
    /// A list of [`SavedPeer`], the latest announcement last.
    peers: P,
}

type SavedPeer = (PeerId, PeerName, Vec<Announcement>);

/// A list whose items are made while it is written, so that only one is in memory.
struct Streamed<I>(I);

impl<I: Iterator<Item = SavedPeer> + Clone> Serialize for Streamed<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

impl Snapshot {
    /// The inventory and the manifests that share its file, for [`restore`](Self::restore).
    pub fn save(&self, manifests: Vec<Value>) -> Vec<u8> {
        let own = self
            .pods
            .values()
            .filter(|pod| self.described(&pod.pod).is_some());
        let own = own.map(|pod| {
            (
                pod.pod.uid.clone(),
                Announcement::pod(&self.pod(pod), Vec::new()),
            )
        });
        let peers = self.peers_by_age().into_iter().map(|(id, peer)| {
            let [addresses, overlay_addresses] = peer.addresses.clone();
            let node = Announcement::node(addresses, overlay_addresses);
            let mut names: HashMap<_, Vec<_>> = HashMap::new();
            for (name, pod) in peer.names.iter() {
                let key = (&pod.namespace, &pod.name);
                names.entry(key).or_default().push(name.to_owned());
            }
            let pods = peer.pods.iter().map(|pod| {
                let names = names.get(&(&pod.namespace, &pod.name));
                Announcement::pod(pod, names.cloned().unwrap_or_default())
            });
            (id, peer.name.clone(), pods.chain([node]).collect())
        });
        let state = State {
            manifests,
            nodes: Nodes::clone(&self.nodes),
            own: own.collect(),
            peers: Streamed(peers),
        };
        // Strings and numbers can always be written as JSON.
        serde_json::to_vec(&state).unwrap_or_default()
    }

    /// Continues with a saved state. Returns its manifests; `None` if it cannot be read.
    pub fn restore(&mut self, saved: &[u8]) -> Option<Vec<Value>> {
        let state: State<Vec<SavedPeer>> = serde_json::from_slice(saved).ok()?;
        self.nodes = Arc::new(state.nodes);
        for (uid, record) in state.own {
            if let Announcement::Pod(pod) = record {
                let pod = pod.on(&self.node);
                let description = PodDescription {
                    uid,
                    labels: pod.labels,
                    ports: pod.ports,
                    ..PodDescription::default()
                };
                self.describe(&pod.namespace, &pod.name, Some(description));
            }
        }
        for (id, name, records) in state.peers {
            self.set_announced(id, name, records, true);
        }
        self.drop_stale(0);
        Some(state.manifests)
    }
}
