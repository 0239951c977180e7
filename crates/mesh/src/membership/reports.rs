//! What the mesh tells its caller about peers.

use std::net::SocketAddr;
use std::sync::Arc;

use wire::membership::Groups;
use wire::{PeerId, PeerName};

use super::core::Core;
use super::entry::Entry;
use super::mesh::Output;
use super::peer::{Peer, Why};
use crate::links::{Gone, PeerFacts, PeerUpdate};

/// Reports a reachable peer's addresses and settings.
pub(crate) fn facts(core: &mut Core, id: PeerId) {
    let trusted = |peer: &&Peer| peer.is_reachable() && !peer.doubted;
    let Some(peer) = core.roster.get(id).filter(trusted) else {
        return;
    };
    let facts = Arc::new(facts_of(core, &peer.entry));
    update(core, PeerUpdate::Known { id, facts });
}

/// What links need to know of an entry.
pub(crate) fn facts_of(core: &Core, entry: &Entry) -> PeerFacts {
    let remote = core.neighbours.address_of(entry.id);
    let mut addresses = Vec::new();
    for ip in remote.into_iter().chain(entry.all_addresses()) {
        let ip = ip.ip();
        if !addresses.contains(&ip) && !core.observed.is_own(ip) {
            addresses.push(ip);
        }
    }
    PeerFacts {
        name: entry.name.clone(),
        public_key: entry.public_key,
        run: entry.run,
        addresses,
        interfaces: entry.interfaces.iter().map(SocketAddr::ip).collect(),
        vxlan_port: entry.vxlan_port,
        sleeve_port: entry.sleeve_port,
        sleeve_seen: entry.sleeve_seen,
        mtu: entry.mtu,
        reach: entry.reach.clone(),
        is_behind: remote.is_some() && !entry.lists(core.me()),
        is_metered: entry.roaming || core.config.roaming,
    }
}

/// Reports that a peer was removed.
pub(crate) fn gone(core: &mut Core, id: PeerId) {
    let Some(peer) = core.roster.get(id) else {
        return;
    };
    let why = match peer.gone.as_ref().map(|gone| gone.why) {
        Some(Why::Left) => Gone::Left,
        Some(Why::Expelled) => Gone::Removed("it was removed from the network".to_owned()),
        _ => Gone::Removed(format!(
            "another node has the name {}, or it was forgotten",
            peer.entry.name
        )),
    };
    update(core, PeerUpdate::Gone { id, why });
}

/// Reports a change for the peer's data link and encryption session.
pub(crate) fn update(core: &mut Core, update: PeerUpdate) {
    core.outputs.push_back(Output::Peer(update));
}

/// Reports that a peer is reachable.
pub(crate) fn reachable(core: &mut Core, id: PeerId) {
    let Some(peer) = core.roster.get(id) else {
        return;
    };
    let heard = peer.is_reachable() && !peer.doubted && !peer.shadowed;
    if !heard || peer.reported || core.muted {
        return;
    }
    let name = peer.entry.name.clone();
    // Another node with this name may have been lost a moment ago.
    for other in core.roster.namesakes(&name) {
        if other != id {
            unreachable(core, other);
        }
    }
    if let Some(peer) = core.roster.get_mut(id) {
        peer.reported = true;
    }
    // A peer that returns has its connection before it is reported.
    let connection = core.neighbours.connection_of(id);
    let connected = connection.filter(|connection| connection.introduced);
    let connected = connected.map(|_| Output::Connected {
        id,
        name: name.clone(),
    });
    core.outputs.push_back(Output::Reachable { id, name });
    core.outputs.extend(connected);
}

/// Reports the blocks of all running nodes with this name, so that no node loses a block to
/// another one that takes its name. Nodes that never ran are left out, because a member can
/// invent them.
pub(crate) fn blocks(core: &mut Core, name: &PeerName) {
    let namesakes = core.roster.namesakes(name);
    let alive = |id: &&PeerId| core.is_heard_of(**id);
    let holders: Vec<&PeerId> = namesakes.iter().filter(alive).collect();
    let entries = holders.iter().filter_map(|id| core.roster.entry(**id));
    let lists: Vec<&[u8]> = entries
        .filter_map(|entry| entry.blocks.as_deref())
        .collect();
    // Without holders, the node has another name now.
    if namesakes.is_empty() || !lists.is_empty() {
        // Lists of Protocol Buffers are joined by joining their bytes.
        let (name, blocks) = (name.clone(), lists.concat());
        core.outputs.push_back(Output::Blocks { name, blocks });
    }
}

/// Reports the multicast groups that a peer has joined.
pub(crate) fn groups(core: &mut Core, id: PeerId) {
    let Some(peer) = core.roster.get_mut(id) else {
        return;
    };
    let groups = match peer.is_reachable() && !peer.doubted && peer.gone.is_none() {
        true => peer.entry.groups.clone(),
        false => Groups::All,
    };
    let selective = groups != Groups::All;
    if std::mem::replace(&mut peer.selective, selective) || selective {
        core.outputs.push_back(Output::Groups { id, groups });
    }
}

/// Whether the peer was reported as reachable.
pub(crate) fn is_reported(core: &Core, id: PeerId) -> bool {
    core.roster.get(id).is_some_and(|peer| peer.reported)
}

/// Reports that a peer is unreachable.
pub(crate) fn unreachable(core: &mut Core, id: PeerId) {
    if let Some(name) = core.name_of(id) {
        unreachable_as(core, id, &name);
    }
}

/// Like [`unreachable()`], for a peer that was reported under this name.
pub(crate) fn unreachable_as(core: &mut Core, id: PeerId, name: &PeerName) {
    if let Some(peer) = core.roster.get_mut(id).filter(|peer| peer.reported) {
        peer.reported = false;
        let name = name.clone();
        core.outputs.push_back(Output::Unreachable { id, name });
    }
}
