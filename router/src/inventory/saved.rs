//! The state that survives a restart: a JSON file, and a journal with a line for each later change.
//!
//! The lines name their file, so a journal counts for no other file.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use wire::{PeerId, PeerName};

use super::announcement::Announcement;
use super::{NodeFacts, Nodes, Peer, PodDescription, Snapshot};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State<P> {
    /// A random number for the journal.
    id: Option<u32>,
    manifests: Vec<Value>,
    nodes: Arc<Nodes>,
    own: Own,
    /// A list of [`SavedPeer`], the latest announcement last.
    peers: P,
}

/// The pods on this node with their UIDs, as they are announced.
type Own = Vec<(Option<String>, Announcement)>;

type SavedPeer<R> = (PeerId, PeerName, Vec<R>);

/// A line of the journal.
#[derive(Serialize, Deserialize)]
struct Line {
    /// That of the file.
    id: u32,
    manifests: Option<Vec<Value>>,
    nodes: BTreeMap<String, Option<Arc<NodeFacts>>>,
    own: Option<Own>,
    /// The latest announcement last.
    peers: Vec<PeerChange>,
}

#[derive(Serialize, Deserialize)]
struct PeerChange {
    id: PeerId,
    /// `None` if the peer is gone.
    name: Option<PeerName>,
    /// Otherwise it has only lost addresses to others.
    has_announced: bool,
    removed: Vec<Box<RawValue>>,
    added: Vec<Box<RawValue>>,
}

/// A list whose items are made while it is written, so that only one is in memory.
struct Streamed<I>(I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for Streamed<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

impl Peer {
    /// Its records as they were announced, unless it has lost an address or something is not saved.
    pub fn encoded_records(&self) -> Vec<node::Record> {
        let records = self.records(&BTreeSet::new());
        records.iter().map(|it| it.encode().into()).collect()
    }

    /// Without the pods whose records have these hashes.
    fn records(&self, except: &BTreeSet<u64>) -> Vec<Announcement> {
        let node = Announcement::node(self.addresses.clone(), self.egress.clone(), self.policies);
        let mut names: HashMap<_, Vec<_>> = HashMap::new();
        for (name, pod) in self.names.iter() {
            let key = (&pod.namespace, &pod.name);
            names.entry(key).or_default().push(name.to_owned());
        }
        let pods = self.pods.iter().enumerate().filter(|(at, _)| {
            self.hashes
                .get(*at)
                .is_none_or(|hash| !except.contains(hash))
        });
        let pods = pods.map(|(_, pod)| {
            let names = names.get(&(&pod.namespace, &pod.name));
            Announcement::pod(pod, names.cloned().unwrap_or_default())
        });
        pods.chain([node]).collect()
    }
}

impl PeerChange {
    fn new(id: PeerId, [old, new]: [Option<&Peer>; 2]) -> Self {
        let hashes = [old, new]
            .map(|peer| BTreeSet::from_iter(peer.iter().flat_map(|peer| &peer.hashes).copied()));
        let unchanged = &hashes[0] & &hashes[1];
        let [before, after] = [old.filter(|_| new.is_some()), new].map(|peer| {
            let records = peer.into_iter().flat_map(|peer| peer.records(&unchanged));
            Vec::from_iter(records.filter_map(|record| to_raw_value(&record).ok()))
        });
        let without = |all: &[Box<RawValue>], others: &[Box<RawValue>]| {
            let others: BTreeSet<_> = others.iter().map(|record| record.get()).collect();
            all.iter()
                .filter(|record| !others.contains(record.get()))
                .cloned()
                .collect()
        };
        Self {
            id,
            name: new.map(|peer| peer.name.clone()),
            has_announced: old.map(|peer| peer.number) != new.map(|peer| peer.number),
            removed: without(&before, &after),
            added: without(&after, &before),
        }
    }
}

impl Snapshot {
    /// The inventory and the manifests that share its file, for [`restore`](Self::restore).
    pub fn save(&self, id: u32, manifests: Vec<Value>) -> Vec<u8> {
        let peers = self
            .peers_by_age()
            .into_iter()
            .map(|(id, peer)| (id, peer.name.clone(), peer.records(&BTreeSet::new())));
        let state = State {
            id: Some(id),
            manifests,
            nodes: Arc::clone(&self.nodes),
            own: self.saved_pods(),
            peers: Streamed(peers),
        };
        // Strings and numbers can always be written as JSON.
        serde_json::to_vec(&state).unwrap_or_default()
    }

    /// The line for the journal of the file `id` with the changes since an earlier snapshot.
    pub fn save_changes(&self, id: u32, earlier: &Self, manifests: Option<Vec<Value>>) -> Vec<u8> {
        let mut peers: Vec<_> = self.changed_peers(earlier).collect();
        peers.sort_by_key(|(_, [_, new])| new.map(|peer| peer.number));
        let line = Line {
            id,
            manifests,
            nodes: self
                .changed_nodes(earlier)
                .map(|(name, new)| (name.clone(), new.cloned()))
                .collect(),
            own: self.has_other_pods(earlier).then(|| self.saved_pods()),
            peers: peers
                .into_iter()
                .map(|(id, both)| PeerChange::new(id, both))
                .collect(),
        };
        let mut line = serde_json::to_vec(&line).unwrap_or_default();
        line.push(b'\n');
        line
    }

    fn saved_pods(&self) -> Own {
        let own = self
            .pods
            .values()
            .filter(|pod| self.described(&pod.pod).is_some());
        own.map(|pod| {
            (
                pod.pod.uid.clone(),
                Announcement::pod(&self.pod(pod), Vec::new()),
            )
        })
        .chain(
            self.old_pods()
                .map(|pod| (None, Announcement::pod(&pod, Vec::new()))),
        )
        .collect()
    }

    /// Continues with a saved file, and its journal up to the first damaged line. Returns the
    /// manifests; `None` if the file cannot be read.
    pub fn restore(&mut self, saved: &[u8], journal: &[u8]) -> Option<Vec<Value>> {
        let mut state: State<Vec<SavedPeer<&RawValue>>> = serde_json::from_slice(saved).ok()?;
        let lines = serde_json::Deserializer::from_slice(journal).into_iter::<Line>();
        let mut changes = Vec::new();
        for line in lines
            .map_while(Result::ok)
            .take_while(|line| Some(line.id) == state.id)
        {
            state.manifests = line.manifests.unwrap_or(state.manifests);
            state.own = line.own.unwrap_or(state.own);
            for (name, facts) in line.nodes {
                let nodes = Arc::make_mut(&mut state.nodes);
                match facts {
                    Some(facts) => nodes.insert(name, facts),
                    None => nodes.remove(&name),
                };
            }
            changes.extend(line.peers);
        }
        self.nodes = state.nodes;
        for (uid, record) in state.own {
            if let Announcement::Pod(pod) = record {
                let pod = pod.on(self.node.as_str().into());
                let description = PodDescription {
                    uid,
                    labels: Arc::unwrap_or_clone(pod.labels),
                    ports: pod.ports,
                    addresses: pod.addresses,
                    ..PodDescription::default()
                };
                self.describe(&pod.namespace, &pod.name, Some(description));
            }
        }
        for (id, name, records) in replay(state.peers, &changes) {
            let records = records.iter().map(|record| record.get().as_bytes());
            self.set_announced(id, name, records, true);
        }
        Some(state.manifests)
    }
}

/// The peers after these changes, the latest announcement last.
fn replay<'a>(
    saved: Vec<SavedPeer<&'a RawValue>>,
    changes: &'a [PeerChange],
) -> impl Iterator<Item = SavedPeer<&'a RawValue>> {
    let numbered = (saved.len()..).zip(changes);
    let saved = saved.into_iter().enumerate();
    let mut peers: HashMap<_, _> = saved
        .map(|(number, peer)| (peer.0, (number, peer)))
        .collect();
    for (next, change) in numbered {
        let old = peers
            .remove(&change.id)
            .map(|(number, (.., records))| (number, records));
        let (number, mut records) = old.unwrap_or_default();
        if let Some(name) = change.name.clone() {
            records.retain(|record| change.removed.iter().all(|gone| gone.get() != record.get()));
            records.extend(change.added.iter().map(Box::as_ref));
            let number = if change.has_announced { next } else { number };
            peers.insert(change.id, (number, (change.id, name, records)));
        }
    }
    BTreeMap::from_iter(peers.into_values()).into_values()
}
