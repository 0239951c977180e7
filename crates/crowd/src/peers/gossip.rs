//! Unicast and broadcast gossip, and the announcements of pods.

use std::net::Ipv4Addr;
use std::time::Duration;

use mesh::{Broadcast, Message, Parcel, stand_in};

use super::connection::ConnectionId;
use super::pods::Pods;
use super::{Peers, Timer, packet};

/// The channels of docs/internals/wire-format.md.
pub(super) const ADDRESSES: u8 = 1;
pub(super) const HEALTH: u8 = 2;
const PODS: u8 = 3;
pub(super) const SURVEYS: u8 = 4;

/// The hop limit that remains after three hops.
const HOPS: u8 = 29;
/// Most neighbours that deliver the same broadcast.
const COPIES: usize = 8;
/// The intervals of `node::announcements`: a fixed part, and one for each node.
const FIRST_REQUEST: [Duration; 2] = [Duration::from_millis(750), Duration::from_micros(2500)];
const REPEAT: [Duration; 2] = [Duration::from_secs(30), Duration::from_millis(50)];

impl Peers {
    /// Starts a pod of an application on a peer.
    pub(crate) fn start_pod(&mut self, index: usize, app: usize) -> Ipv4Addr {
        let address = self.all[index].pods.start(app);
        self.announce(index, 1);
        self.send_frame(
            index,
            &wire::arp::announcement(packet::mac(address), address),
        );
        address
    }

    pub(crate) fn end_pod(&mut self, index: usize) {
        self.all[index].pods.end_oldest();
        self.announce(index, 1);
    }

    pub(super) fn schedule_announcements(&mut self, index: usize) {
        self.within(self.scaled(FIRST_REQUEST), Timer::AskForPods(index));
        self.within(self.scaled(REPEAT), Timer::RepeatPods(index));
    }

    pub(super) fn ask_for_pods(&mut self, index: usize) {
        self.unicast(index, PODS, Pods::request());
    }

    pub(super) fn repeat_pods(&mut self, index: usize) {
        if self.all[index].is_up {
            self.all[index].quiet += 1;
            if node::repeats_announcement(self.all[index].quiet, self.all.len()) {
                self.announce(index, 0);
            }
            self.after(self.scaled(REPEAT), Timer::RepeatPods(index));
        }
    }

    pub(super) fn announce_all(&mut self, index: usize) {
        if self.all[index].is_up {
            self.all[index].quiet = 0;
            self.broadcast(index, PODS, self.all[index].pods.announce_all());
        }
    }

    fn announce(&mut self, index: usize, changes: u64) {
        if changes > 0 {
            self.all[index].quiet = 0;
        }
        self.broadcast(index, PODS, self.all[index].pods.announce(changes));
    }

    fn scaled(&self, [fixed, each]: [Duration; 2]) -> Duration {
        fixed + each.mul_f64(self.all.len() as f64)
    }

    pub(super) fn handle_parcel(&mut self, parcel: &Parcel) {
        if let Some(&index) = self.by_id.get(&parcel.to)
            && self.all[index].is_up
        {
            self.handle_gossip(index, parcel.channel, &parcel.payload);
        }
    }

    /// The peers share their state, so the first handles a broadcast for all.
    pub(super) fn handle_broadcast(&mut self, broadcast: &Broadcast) {
        if self.by_id.contains_key(&broadcast.origin) {
            self.counts.forwarded += 1;
        } else if broadcast.sequence > self.router_sequence {
            self.router_sequence = broadcast.sequence;
            self.handle_gossip(0, broadcast.channel, &broadcast.payload);
        }
    }

    fn handle_gossip(&mut self, index: usize, channel: u8, signed: &[u8]) {
        let (peer, payload) = (&self.all[index], stand_in::unverified(signed));
        let answers = match channel {
            ADDRESSES => self.addresses.ring.receive(&peer.name, payload),
            PODS => Vec::from_iter(peer.pods.answer(payload)),
            HEALTH => return self.handle_health(index, payload),
            SURVEYS => return self.handle_survey(payload),
            _ => return,
        };
        for answer in answers {
            self.unicast(index, channel, answer);
        }
    }

    /// Sends gossip from a peer to the router.
    pub(super) fn unicast(&mut self, index: usize, channel: u8, payload: Vec<u8>) {
        if let (Some(id), Some(router)) = (self.route(index), &self.router)
            && let Some(connection) = self.connections.get_mut(&id)
            && self.all[index].is_up
        {
            let peer = &mut self.all[index];
            let parcel = Message::Parcel(Parcel {
                from: peer.id,
                to: router.id,
                hops: HOPS,
                channel,
                payload,
            });
            connection.queue(&stand_in::encode(parcel, Some(&mut peer.signer)));
        }
    }

    pub(super) fn broadcast(&mut self, index: usize, channel: u8, payload: Vec<u8>) {
        let peer = &mut self.all[index];
        peer.sequence += 1;
        let broadcast = Broadcast {
            origin: peer.id,
            sequence: peer.sequence,
            hops: HOPS,
            channel,
            payload,
        };
        self.flood(index, Message::Broadcast(broadcast));
    }

    /// Half of the router's neighbours have a message before it does. It forwards to the others.
    pub(super) fn flood(&mut self, index: usize, message: Message) {
        let bytes = stand_in::encode(message, Some(&mut self.all[index].signer));
        let open = self.connections.values_mut().filter(|it| it.is_open);
        for connection in open.step_by(2).take(COPIES) {
            connection.queue(&bytes);
        }
    }

    /// The last hop of a peer's messages.
    pub(super) fn route(&self, index: usize) -> Option<ConnectionId> {
        self.connection_of(index).or_else(|| {
            let mut open = self.connections.iter().filter(|(_, it)| it.is_open);
            let chosen = index.checked_rem(open.clone().count())?;
            open.nth(chosen).map(|(id, _)| *id)
        })
    }
}
