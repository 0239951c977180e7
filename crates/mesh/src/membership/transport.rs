//! Forwards gossip for other components: to one node along the shortest known path, or to all nodes
//! by flooding. Large broadcasts are [offered](super::offers) instead.
//!
//! Nothing is retransmitted: the components repair losses.
//!
//! Senders sign their messages. A broadcast is verified by each node before forwarding, and a
//! message to one node by its receiver.

use std::time::Duration;

use wire::PeerId;

use super::config::Config;
use super::connection::ConnId;
use super::core::Core;
use super::dedup::DedupWindows;
use super::mesh::Output;
use super::message::{Broadcast, BroadcastId, Doubt, MAX_GOSSIP, Message, Parcel};
use super::offers::{MAX_PUSHED_LEN, Offers};
use super::signature;

/// Connections that a message may cross: several times the diameter of a network of 5,000 nodes.
const MAX_HOPS: u8 = 32;
/// Shortest interval between two searches for the shortest paths, for each 100 nodes.
const ROUTING_INTERVAL: Duration = Duration::from_millis(250);

/// Which broadcasts this node has sent and seen.
#[derive(Debug)]
pub(crate) struct Transport {
    dedup: DedupWindows,
    pub(crate) offers: Offers,
    /// Sequence number of the next broadcast.
    sequence: u64,
    /// The last peer whose neighbours were asked to check it, and when.
    doubted: Option<(PeerId, Duration)>,
    /// The earliest time for the next search for the shortest paths.
    next_routing: Duration,
}

impl Transport {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            dedup: DedupWindows::default(),
            offers: Offers::new(config),
            sequence: first_broadcast(config.first_version),
            doubted: None,
            next_routing: Duration::ZERO,
        }
    }

    /// Drops the state of unknown nodes, and expired offers.
    pub(crate) fn sweep(&mut self, core: &Core, now: Duration) {
        self.offers.sweep(now);
        self.dedup.retain(|id| core.roster.get(id).is_some());
    }

    /// This node's entry continues from a later version, which an earlier start had reached. Its
    /// broadcasts continue after those of that start.
    pub(crate) fn continue_from(&mut self, version: u64) {
        self.sequence = self.sequence.max(first_broadcast(version));
    }

    pub(crate) fn send(
        &mut self,
        core: &mut Core,
        to: Option<PeerId>,
        channel: u8,
        payload: Vec<u8>,
        now: Duration,
    ) {
        if payload.len() > MAX_GOSSIP {
            core.counters.gossip_too_large += 1;
            return;
        }
        let me = core.me();
        let Some(to) = to else {
            let sequence = self.next_sequence();
            let payload = signed(core, None, sequence, channel, payload);
            let broadcast = Broadcast {
                origin: me,
                sequence,
                hops: MAX_HOPS,
                channel,
                payload,
            };
            core.counters.gossip_sent += 1;
            return self.flood(core, broadcast, None, now);
        };
        match self.route(core, to, now) {
            Some(conn) if !core.muted => {
                core.counters.gossip_sent += 1;
                let payload = signed(core, Some(to), 0, channel, payload);
                let parcel = Parcel {
                    from: me,
                    to,
                    hops: MAX_HOPS,
                    channel,
                    payload,
                };
                forward(core, conn, parcel, now);
            }
            _ => core.counters.gossip_undeliverable += 1,
        }
    }

    /// Handles a message for one node.
    pub(crate) fn parcel(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        mut parcel: Parcel,
        now: Duration,
    ) {
        if parcel.to == core.me() {
            let Parcel {
                from, to, channel, ..
            } = parcel;
            if let Some(len) = checked(core, from, Some(to), 0, channel, &parcel.payload) {
                parcel.payload.truncate(len);
                deliver(core, from, channel, parcel.payload);
            }
            return;
        }
        parcel.hops = parcel.hops.min(MAX_HOPS).saturating_sub(1);
        // Never send it back: the two ends may briefly disagree about the route.
        match self
            .route(core, parcel.to, now)
            .filter(|next| *next != conn)
        {
            Some(next) if parcel.hops > 0 => {
                core.counters.gossip_carried += 1;
                forward(core, next, parcel, now);
            }
            _ => core.counters.gossip_undeliverable += 1,
        }
    }

    /// The connection that leads to a node.
    fn route(&mut self, core: &mut Core, to: PeerId, now: Duration) -> Option<ConnId> {
        if now >= self.next_routing && !core.neighbours.contains(to) && core.roster.shorten_paths()
        {
            self.next_routing = now + core.shared(ROUTING_INTERVAL);
        }
        core.next_conn(to)
    }

    /// Handles a broadcast.
    pub(crate) fn broadcast(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        mut broadcast: Broadcast,
        now: Duration,
    ) {
        let Broadcast {
            origin,
            sequence,
            channel,
            ..
        } = broadcast;
        if origin == core.me() {
            return;
        }
        if self.dedup.has(origin, sequence) {
            core.counters.gossip_repeated += 1;
            return;
        }
        let Some(len) = checked(core, origin, None, sequence, channel, &broadcast.payload) else {
            return;
        };
        self.dedup.note(origin, sequence);
        self.offers.arrived(core, broadcast.id());
        broadcast.hops = broadcast.hops.min(MAX_HOPS).saturating_sub(1);
        if broadcast.hops > 0 {
            self.flood(core, broadcast.clone(), Some(conn), now);
        }
        broadcast.payload.truncate(len);
        deliver(core, origin, channel, broadcast.payload);
    }

    /// Handles a neighbour's offer.
    pub(crate) fn offered(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        ids: Vec<BroadcastId>,
        now: Duration,
    ) {
        for (origin, sequence) in ids {
            if !core.is_known(origin) {
                core.counters.gossip_unknown += 1;
            } else if !self.dedup.has(origin, sequence) {
                self.offers.fetch(core, conn, (origin, sequence), now);
            }
        }
    }

    /// Sends or offers a broadcast to all neighbours except the one it came from. The origin offers
    /// nothing, because no neighbour can have it.
    fn flood(
        &mut self,
        core: &mut Core,
        broadcast: Broadcast,
        from: Option<ConnId>,
        now: Duration,
    ) {
        if from.is_none() && core.muted {
            return;
        }
        let to = core.neighbours.iter();
        let to = to.filter(|(id, conn)| *id != broadcast.origin && Some(*conn) != from);
        let to: Vec<_> = to.map(|(_, conn)| conn).collect();
        if from.is_some() && broadcast.payload.len() > MAX_PUSHED_LEN && !to.is_empty() {
            return self.offers.offer(core, &broadcast, to, now);
        }
        let message = Message::Broadcast(broadcast);
        for conn in to {
            core.counters.gossip_carried += u64::from(from.is_some());
            core.send(conn, &message);
        }
    }

    /// Asks a node's neighbours whether it is still running, because another node claims its name.
    pub(crate) fn spread_doubt(&mut self, core: &mut Core, about: PeerId, now: Duration) {
        let again = core.config.timing.probe;
        if !self.may_doubt(about, again, now) {
            return;
        }
        if let Some(conn) = core.neighbours.of(about) {
            return core.probe(conn, now);
        }
        let Some(entry) = core.roster.entry(about) else {
            return;
        };
        for to in entry.neighbours.clone() {
            let doubt = Doubt {
                to,
                hops: MAX_HOPS,
                about,
            };
            if let Some(conn) = core.next_conn(to) {
                core.send(conn, &Message::Doubt(doubt));
            }
        }
    }

    /// Handles a request to check whether a neighbour is still running, or forwards it.
    pub(crate) fn doubt(core: &mut Core, conn: ConnId, mut doubt: Doubt, now: Duration) {
        if doubt.to == core.me() {
            if let Some(conn) = core.neighbours.of(doubt.about) {
                core.probe(conn, now);
            }
            return;
        }
        doubt.hops = doubt.hops.min(MAX_HOPS).saturating_sub(1);
        if let Some(next) = core
            .next_conn(doubt.to)
            .filter(|next| *next != conn && doubt.hops > 0)
        {
            core.send(next, &Message::Doubt(doubt));
        }
    }

    /// The sequence number for a broadcast of this node.
    const fn next_sequence(&mut self) -> u64 {
        let sequence = self.sequence;
        self.sequence += 1;
        sequence
    }

    /// Whether to ask a peer's neighbours if it still runs. False if that was done less than
    /// `again` ago.
    fn may_doubt(&mut self, about: PeerId, again: Duration, now: Duration) -> bool {
        let doubted = |(id, at): (PeerId, Duration)| id == about && now < at + again;
        if self.doubted.is_some_and(doubted) {
            return false;
        }
        self.doubted = Some((about, now));
        true
    }
}

/// Appends this node's signature to a payload.
fn signed(
    core: &mut Core,
    to: Option<PeerId>,
    sequence: u64,
    channel: u8,
    mut payload: Vec<u8>,
) -> Vec<u8> {
    let context = context(core.me(), to, sequence, channel);
    core.config.signer.sign(&context, &mut payload);
    payload
}

/// Verifies the signature and returns the payload's length without it.
fn checked(
    core: &mut Core,
    from: PeerId,
    to: Option<PeerId>,
    sequence: u64,
    channel: u8,
    payload: &[u8],
) -> Option<usize> {
    // Only known peers get a deduplication window, which bounds their number.
    let Some(peer) = core.roster.get(from).filter(|peer| peer.gone.is_none()) else {
        core.counters.gossip_unknown += 1;
        return None;
    };
    let context = context(from, to, sequence, channel);
    let text = signature::verify(&peer.entry.public_key, &context, payload);
    let len = text.map(<[u8]>::len);
    core.counters.gossip_refused += u64::from(len.is_none());
    len
}

/// Forwards a message to a neighbour. If the neighbour has been silent, pings it, because
/// everything routed through a dead neighbour is lost.
fn forward(core: &mut Core, conn: ConnId, parcel: Parcel, now: Duration) {
    core.send(conn, &Message::Parcel(parcel));
    let quiet = core.config.timing.quiet;
    let connection = core.neighbours.get(conn);
    if connection.is_some_and(|connection| now >= connection.heard + quiet) {
        core.probe(conn, now);
    }
}

fn deliver(core: &mut Core, from: PeerId, channel: u8, payload: Vec<u8>) {
    let heard = core
        .roster
        .get(from)
        .filter(|peer| !peer.shadowed && peer.gone.is_none());
    match heard.map(|peer| peer.entry.name.clone()) {
        Some(name) if !core.muted => {
            core.counters.gossip_received += 1;
            core.outputs.push_back(Output::Gossip {
                from,
                name,
                channel,
                payload,
            });
        }
        _ => core.counters.gossip_unknown += 1,
    }
}

/// The data that a message's signature covers besides its payload.
pub(crate) fn context(from: PeerId, to: Option<PeerId>, sequence: u64, channel: u8) -> Vec<u8> {
    let to = to.unwrap_or(PeerId([0; 8]));
    let sequence = sequence.to_be_bytes();
    [b"weft gossip 1", &from.0[..], &to.0, &sequence, &[channel]].concat()
}

/// The first broadcast sequence number after a start, given the version of the node's first entry.
/// It exceeds all earlier ones, because a node sends fewer than 65,536 broadcasts per version or
/// millisecond.
const fn first_broadcast(version: u64) -> u64 {
    version.saturating_mul(1 << 16)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::entry::tests::{node, signer};

    fn transport(first_version: u64) -> Transport {
        let mut config = Config::new(node(5, 1), signer(5), 1);
        config.first_version = first_version;
        Transport::new(&config)
    }

    /// Otherwise, other nodes would drop them as repeated.
    #[test]
    fn broadcasts_continue_after_those_of_an_earlier_start() {
        let mut before = transport(1000);
        let last = [(); 100].map(|()| before.next_sequence())[99];
        let mut after = transport(7);
        assert!(after.next_sequence() < last);
        after.continue_from(1001);
        assert!(after.next_sequence() > last);
        let next = after.next_sequence();
        after.continue_from(8);
        assert_eq!(after.next_sequence(), next + 1);
    }
}
