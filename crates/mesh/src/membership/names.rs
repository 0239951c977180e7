//! Resolves duplicate names.

use std::net::SocketAddr;
use std::time::Duration;

use wire::{PeerId, PeerName, Trouble};

use super::core::{Core, Timer};
use super::mesh::Output;
use super::own_entry::OwnEntry;
use super::peer::Peer;
use super::reports;

/// Checks which nodes have a name. Of several, one keeps its gossip and its address blocks. All of
/// them keep their connections and data links, and a condition is raised (I5).
pub(crate) fn resolve(core: &mut Core, own: &OwnEntry, name: &PeerName, now: Duration) {
    let me = core.me();
    let mine = *name == core.config.me.name && !core.has_left();
    let mut holders = core.roster.namesakes(name);
    holders.extend(mine.then_some(me));
    if holders.len() > 1 {
        reports::blocks(core, name);
        // Perhaps the same machine with the key that it had before.
        let (running, lost): (Vec<_>, Vec<_>) =
            holders.iter().partition(|id| core.is_heard_of(**id));
        if !running.is_empty() && !lost.is_empty() {
            let name = name.clone();
            core.outputs
                .push_back(Output::NameTakenOver { name, running });
        }
        for id in lost {
            let settle = core.config.timing.settle;
            core.timers.bring_forward(Timer::Peer(id), now + settle);
        }
    }
    holders.retain(|id| is_alive(core, *id, now));
    let first = first_of_name(core, own, &holders);
    for id in holders.iter().copied().filter(|id| *id != me) {
        let shadowed = Some(id) != first;
        if let Some(peer) = core.roster.get_mut(id) {
            peer.shadowed = shadowed;
        }
        if shadowed {
            reports::unreachable(core, id);
        } else {
            reports::reachable(core, id);
        }
    }
    if *name == core.config.me.name {
        // A node that has left is not among the holders.
        mute(core, first.is_some_and(|first| first != me));
    }
    // Ignore a node that was lost a moment ago: it may be the machine's previous key.
    holders.retain(|id| core.is_heard_of(*id));
    update_conditions(core, name, &holders, first, now);
}

/// Another reachable node with this name, or this node.
pub(crate) fn holder(core: &Core, name: &PeerName, other_than: PeerId) -> Option<PeerId> {
    let me = &core.config.me;
    if *name == me.name && me.id != other_than {
        return Some(me.id);
    }
    let namesakes = core.roster.namesakes(name).into_iter();
    namesakes
        .filter(|id| *id != other_than)
        .find(|id| core.is_reachable(*id))
}

/// Selects which of the nodes with one name takes part in address management. A node with an
/// address block comes first, so a new node never displaces a running one.
fn first_of_name(core: &Core, own: &OwnEntry, holders: &[PeerId]) -> Option<PeerId> {
    let has_block = |id: PeerId| {
        let blocks = match id == core.me() {
            true => own.draft().blocks.as_ref(),
            false => core
                .roster
                .entry(id)
                .and_then(|entry| entry.blocks.as_ref()),
        };
        blocks.is_some_and(|blocks| !blocks.is_empty())
    };
    let rank = |id: &PeerId| (!has_block(*id), *id);
    holders.iter().copied().min_by_key(rank)
}

/// Whether a node may still be running: it is reachable, answers probes, or did so a moment
/// ago.
fn is_alive(core: &Core, id: PeerId, now: Duration) -> bool {
    let settle = core.config.timing.settle;
    let lately = |peer: &Peer| peer.idle(now) < settle;
    core.is_heard_of(id) || core.roster.get(id).is_some_and(lately)
}

/// Raises or ends the conditions about a duplicate name.
fn update_conditions(
    core: &mut Core,
    name: &PeerName,
    holders: &[PeerId],
    first: Option<PeerId>,
    now: Duration,
) {
    let mine = *name == core.config.me.name;
    let other = first.filter(|first| mine && *first != core.me() && holders.contains(first));
    let taken = other.map(|other| {
        let place = match place_of(core, other) {
            Some(address) => format!("{} (identity {other})", address.ip()),
            None => format!("the node with the identity {other}"),
        };
        format!("name {name} is in use by {place}: give one of the two another --name, or stop the other")
    });
    let several = (taken.is_none() && holders.len() > 1).then(|| {
        let list: Vec<String> = holders.iter().map(|id| describe(core, *id)).collect();
        format!(
            "{} nodes are named {name}: {}; give all but one of them another --name",
            holders.len(),
            list.join(", and ")
        )
    });
    for (kind, text) in [
        (Trouble::NameInUse, taken),
        (Trouble::DuplicateName, several),
    ] {
        match text {
            Some(text) => core.raise(kind, name.to_string(), text, now),
            None => core.end_condition(kind, name.as_str(), now),
        }
    }
}

/// Stops or resumes gossip of this node, depending on whether another node took precedence for
/// its name.
fn mute(core: &mut Core, muted: bool) {
    if std::mem::replace(&mut core.muted, muted) == muted {
        return;
    }
    let all: Vec<PeerId> = core.roster.iter().map(|(id, _)| id).collect();
    for id in all {
        if muted {
            reports::unreachable(core, id);
        } else {
            reports::reachable(core, id);
        }
    }
}

/// Identity and address of a node, for messages.
fn describe(core: &Core, id: PeerId) -> String {
    if id == core.me() {
        return format!("{id} (this node)");
    }
    match place_of(core, id) {
        Some(address) => format!("{id} at {address}"),
        None => id.to_string(),
    }
}

/// The remote address of a peer's connection, or the first address in its entry.
fn place_of(core: &Core, id: PeerId) -> Option<SocketAddr> {
    let remote = core.neighbours.address_of(id);
    remote.or_else(|| core.roster.get(id)?.entry.all_addresses().next())
}
