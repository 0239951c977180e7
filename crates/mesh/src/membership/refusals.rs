//! Conditions about nodes that refuse each other before both have authenticated themselves:
//! password, allow list, version.

use std::net::SocketAddr;
use std::time::Duration;

use wire::{PeerId, Trouble};

use super::connection::ConnId;
use super::core::Core;
use crate::stream::RefusalCode;

/// Conditions that end when a connection with the node is established.
const ENDED_BY_CONNECTION: [Trouble; 3] = [
    Trouble::OtherPassword,
    Trouble::NotAllowed,
    Trouble::OtherVersion,
];

/// Raises a condition when this node refuses another one or is refused. The other node has not
/// authenticated itself, so the message names the peer last known at its address. Programs that
/// send no handshake raise nothing.
pub(crate) fn raise(
    core: &mut Core,
    remote: SocketAddr,
    code: RefusalCode,
    reason: &str,
    now: Duration,
) {
    let Some(kind) = code.condition() else {
        return;
    };
    let ip = remote.ip().to_canonical();
    let here = |address: &SocketAddr| address.ip().to_canonical() == ip;
    let mut known = core.roster.iter();
    let named = known.find(|(_, peer)| peer.entry.addresses.iter().any(here));
    let who = match named {
        Some((_, peer)) => format!("{} ({ip})", peer.entry.name),
        None => ip.to_string(),
    };
    drop(known);
    core.raise_refusal(kind, ip, &who, reason, now);
}

/// The other side accepted this node: ends the conditions about each of its addresses.
pub(crate) fn end(core: &mut Core, conn: ConnId, id: PeerId, now: Duration) {
    let remote = core.neighbours.get(conn).and_then(|c| c.remote);
    let known = core.roster.entry(id).cloned();
    let known = known.iter().flat_map(|entry| entry.all_addresses());
    for address in known.chain(remote) {
        let subject = address.ip().to_canonical().to_string();
        for kind in ENDED_BY_CONNECTION {
            core.end_condition(kind, &subject, now);
        }
    }
}
