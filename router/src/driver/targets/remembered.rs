//! Stores what the mesh knows of other nodes, so that a restarted node finds the network even if no
//! target answers, and still misses the nodes that are down.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mesh::{Access, EncodedEntry, KnownNode, Target};
use wire::{PeerId, PeerName};

use crate::shared::clock::since_1970;
use crate::state::{StateDir, StateFile};

/// What a node was at the last write. Only changes of this are written.
type Summary = (PeerId, PeerName, [Option<SocketAddr>; 2], [bool; 2], Access);

/// The addresses and entries of other nodes, with their files.
#[derive(Debug)]
pub struct Remembered {
    state: StateDir,
    addresses: Vec<SocketAddr>,
    nodes: Vec<KnownNode>,
    written: Vec<Summary>,
    target_peers: BTreeMap<String, PeerId>,
}

impl Remembered {
    /// Reads the files. If one is unreadable, logs a warning and starts without its content.
    pub fn load(state: &StateDir) -> Self {
        let nodes = StateFile::Nodes.read(state.path()).unwrap_or_default();
        let nodes = decode(&nodes, since_1970());
        Self {
            state: state.clone(),
            addresses: StateFile::Peers.load(state.path()),
            written: summary(&nodes),
            target_peers: StateFile::TargetPeers.load(state.path()),
            nodes,
        }
    }

    /// The addresses.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The nodes of the last start.
    pub fn nodes(&self) -> Vec<KnownNode> {
        self.nodes.clone()
    }

    /// The node that has answered at each target.
    pub fn target_peers(&self) -> BTreeMap<Target, PeerId> {
        let parse = |(target, id): (&String, &PeerId)| Some((target.parse().ok()?, *id));
        self.target_peers.iter().filter_map(parse).collect()
    }

    /// Replaces them.
    pub fn keep_target_peers(&mut self, peers: &BTreeMap<Target, PeerId>) {
        let peers = peers.iter().map(|(target, id)| (target.to_string(), *id));
        let peers = BTreeMap::from_iter(peers);
        if peers != self.target_peers {
            let text = serde_json::to_vec(&peers).unwrap_or_default();
            self.state.store(StateFile::TargetPeers, text);
            self.target_peers = peers;
        }
    }

    /// Replaces what is stored. An empty list of addresses changes nothing.
    pub fn keep(&mut self, addresses: Vec<SocketAddr>, nodes: &[KnownNode]) {
        if !addresses.is_empty() && addresses != self.addresses {
            let text = serde_json::to_vec(&addresses).unwrap_or_default();
            self.state.store(StateFile::Peers, text);
            self.addresses = addresses;
        }
        let summary = summary(nodes);
        if summary != self.written {
            self.state
                .store(StateFile::Nodes, encode(nodes, since_1970()));
            self.written = summary;
        }
    }
}

/// A node that is away for less than this is probably restarting.
const AWAY: Duration = Duration::from_secs(60);

fn summary(nodes: &[KnownNode]) -> Vec<Summary> {
    let one = |KnownNode { entry, idle }: &KnownNode| {
        (
            entry.id,
            entry.name.clone(),
            [entry.all_addresses().next(), entry.sleeve_seen],
            [*idle >= AWAY, entry.roaming],
            entry.access.clone(),
        )
    };
    let mut all: Vec<_> = nodes.iter().map(one).collect();
    all.sort();
    all
}

/// For each node: the second since 1970 in which it was lost, or 0, in 8 bytes; the length of its
/// entry in 2 bytes; the entry as the node encoded it.
fn encode(nodes: &[KnownNode], now: Duration) -> Vec<u8> {
    let mut bytes = Vec::new();
    for KnownNode { entry, idle } in nodes {
        let Ok(len) = u16::try_from(entry.bytes().len()) else {
            continue;
        };
        let lost = if *idle < AWAY {
            0
        } else {
            now.saturating_sub(*idle).as_secs()
        };
        bytes.extend(lost.to_be_bytes());
        bytes.extend(len.to_be_bytes());
        bytes.extend(entry.bytes());
    }
    bytes
}

/// Skips entries that are damaged, or not signed.
fn decode(mut bytes: &[u8], now: Duration) -> Vec<KnownNode> {
    let mut nodes = Vec::new();
    while let Some((lost, rest)) = bytes.split_first_chunk()
        && let Some((len, rest)) = rest.split_first_chunk()
        && let Some((entry, rest)) = rest.split_at_checked(u16::from_be_bytes(*len).into())
    {
        bytes = rest;
        let Ok(entry) = EncodedEntry::read(entry) else {
            continue;
        };
        let idle = match u64::from_be_bytes(*lost) {
            0 => Duration::ZERO,
            lost => now.saturating_sub(Duration::from_secs(lost)),
        };
        nodes.push(KnownNode { entry, idle });
    }
    nodes
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh::{Config, Hello, Mesh, Signer};

    use super::*;

    /// A node's first entry.
    fn entry(seed: u8) -> Arc<EncodedEntry> {
        let signer = Signer::new([seed; 32], [0; 32]);
        let public_key = signer.public_key();
        let me = Hello {
            id: mesh::noise::Fingerprint::of(&public_key).id(),
            name: format!("node{seed}").parse().unwrap(),
            public_key,
            run: 1,
            control_port: 6783,
            vxlan_port: 6784,
            vni: wire::Vni::DEFAULT,
            mtu: 1450,
            version: "test".to_owned(),
            sleeve_port: 6783,
            seen: None,
            is_target: false,
        };
        let mesh = Mesh::new(Config::new(me, signer, 1), Duration::ZERO);
        Arc::clone(mesh.entries().next().unwrap())
    }

    /// The first entry of a node has no address yet.
    #[test]
    fn a_new_address_or_setting_of_a_node_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path());
        let mut remembered = Remembered::load(&state);
        for (host, roaming) in [
            (None, false),
            (Some(1), false),
            (Some(2), false),
            (Some(2), true),
        ] {
            let mut changed = mesh::Entry::clone(&entry(1));
            changed.roaming = roaming;
            changed.addresses = Vec::from_iter(host.map(|host| ([10, 0, 0, host], 6783).into()));
            let entry = EncodedEntry::sign(changed, &mut Signer::new([1; 32], [0; 32]));
            let idle = Duration::ZERO;
            let nodes = [KnownNode { entry, idle }];
            remembered.keep(Vec::new(), &nodes);
            state.settle();
            assert_eq!(Remembered::load(&state).nodes(), nodes);
        }
    }

    #[test]
    fn addresses_and_nodes_are_kept_until_they_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path());
        let mut remembered = Remembered::load(&state);
        assert!(remembered.addresses().is_empty() && remembered.nodes().is_empty());
        let known: Vec<SocketAddr> = vec![([10, 0, 0, 1], 6783).into()];
        let hours = Duration::from_secs(7200);
        let nodes = [(1, Duration::ZERO), (2, hours)].map(|(seed, idle)| KnownNode {
            entry: entry(seed),
            idle,
        });
        remembered.keep(known.clone(), &nodes);
        remembered.keep(Vec::new(), &nodes);
        state.settle();
        let again = Remembered::load(&state);
        assert_eq!(again.addresses(), known);
        let [first, second] = &again.nodes()[..] else {
            panic!("{:?}", again.nodes());
        };
        assert_eq!(first, &nodes[0]);
        assert_eq!(second.entry, nodes[1].entry);
        assert!(second.idle >= hours && second.idle < hours + Duration::from_secs(60));

        // Damaged files: what can be read counts.
        std::fs::write(StateFile::Peers.path(dir.path()), "[").unwrap();
        let mut bytes = std::fs::read(StateFile::Nodes.path(dir.path())).unwrap();
        bytes.pop();
        std::fs::write(StateFile::Nodes.path(dir.path()), bytes).unwrap();
        let damaged = Remembered::load(&state);
        assert!(damaged.addresses().is_empty());
        assert_eq!(damaged.nodes(), nodes[..1]);
    }
}
