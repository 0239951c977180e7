//! Neighbours and entries, at the rates of docs/internals/mesh.md.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use mesh::noise::{Channel, Side};
use mesh::{EncodedEntry, EntryUpdate, Hello, Message, stand_in};
use wire::PeerId;

use super::connection::{self, Connection, ConnectionId};
use super::gossip::ADDRESSES;
use super::{Peers, Timer, seed};
use crate::cluster::peer_index;

/// The time in which a new entry reaches all nodes.
const SPREAD: Duration = Duration::from_millis(500);
/// The shortest interval between two entries of a node: `mesh::Timing::publish`.
pub(super) const PUBLISH: Duration = Duration::from_secs(1);
const REDIAL: Duration = Duration::from_secs(2);
const PING: Duration = Duration::from_secs(10);
const DIGEST: Duration = Duration::from_secs(30);
/// Entries and versions that fit into one message.
const ENTRIES: usize = 128;
const VERSIONS: usize = 4096;

impl Peers {
    /// Connects a peer to the two before it, and to some random ones.
    pub(super) fn choose_neighbours(&mut self, index: usize) {
        let mut chosen = self.random_neighbours();
        chosen.extend(index.saturating_sub(2)..index);
        for other in chosen.into_iter().filter(|other| *other != index) {
            self.all[index].neighbours.insert(other);
            self.all[other].neighbours.insert(index);
        }
    }

    fn random_neighbours(&mut self) -> Vec<usize> {
        let nodes = self.all.len();
        (0..nodes.ilog2() / 2)
            .map(|_| self.random.usize(..nodes))
            .collect()
    }

    pub(super) fn publish(&mut self, index: usize) {
        if self.all[index].is_up {
            self.renew_entry(index);
        }
    }

    /// Renews a peer's entry, and advertises it.
    pub(super) fn renew_entry(&mut self, index: usize) {
        self.all[index].published = self.now();
        let peer = &self.all[index];
        let others = peer.neighbours.iter().map(|other| &self.all[*other]);
        let mut ids: BTreeSet<_> = others.filter(|it| it.is_up).map(|it| it.id).collect();
        let router = self.connection_of(index).and(self.router.as_ref());
        ids.extend(router.map(|router| router.id));
        let (id, mtu) = (peer.id, self.mtu());
        let version = self.all[index].renew_entry(mtu, ids.into_iter().collect());
        let known = vec![(id, version)];
        self.flood(index, Message::Versions { buckets: 0, known });
    }

    pub(super) fn publish_neighbours(&mut self, index: usize) {
        for other in self.all[index].neighbours.clone() {
            self.within(PUBLISH, Timer::Publish(other));
        }
    }

    /// Lets a peer learn of the router.
    pub(super) fn introduce(&mut self, index: usize) {
        self.within(SPREAD, Timer::Meet(index));
    }

    pub(super) fn connection_of(&self, index: usize) -> Option<ConnectionId> {
        let mut all = self.connections.iter();
        all.find_map(|(id, it)| (it.is_open && it.peer == index).then_some(*id))
    }

    pub(super) fn accept(&mut self) -> Option<()> {
        let (stream, _) = self.listener.accept().ok()?;
        let SocketAddr::V4(local) = stream.local_addr().ok()? else {
            return None;
        };
        let index = peer_index(*local.ip())?;
        match self.all.get(index)?.is_up {
            true => self.add_connection(index, stream, Side::Accepted),
            false => self.counts.to_dead += 1,
        }
        Some(())
    }

    pub(super) fn dial(&mut self, index: usize) {
        self.after(REDIAL, Timer::Dial(index));
        if self.all[index].is_up
            && self.connections.values().all(|it| it.peer != index)
            && let Ok(stream) = connection::dial(self.all[index].address)
        {
            self.add_connection(index, stream, Side::Dialled);
        }
    }

    fn add_connection(&mut self, index: usize, stream: TcpStream, side: Side) {
        let peer = &self.all[index];
        let channel = Channel::new(side, &peer.secrets, None, seed(&mut self.random));
        let hello = peer.hello(self.mtu(), stream.peer_addr().ok());
        if let Ok(connection) = Connection::new(index, stream, channel, hello) {
            self.counts.connections += 1;
            self.last_connection += 1;
            self.connections.insert(self.last_connection, connection);
        }
    }

    pub(super) fn close(&mut self, id: ConnectionId) {
        if let Some(closed) = self.connections.remove(&id).filter(|it| it.is_open) {
            self.within(PUBLISH, Timer::Publish(closed.peer));
        }
    }

    pub(super) fn ping(&mut self, id: ConnectionId) {
        if self.connections.contains_key(&id) {
            self.send(id, Message::Ping(id));
            self.after(PING, Timer::Ping(id));
        }
    }

    /// Each node compares with one other, so one node compares with the router.
    pub(super) fn compare_digests(&mut self) {
        self.after(DIGEST, Timer::CompareDigests);
        let index = self.random.usize(..self.all.len());
        if let Some(id) = self.route(index) {
            self.send(id, Message::Digest(self.digest()));
            self.unicast(index, ADDRESSES, self.addresses.ring.sync());
        }
    }

    pub(super) fn handle_message(&mut self, id: ConnectionId, message: Message) {
        match message {
            Message::Hello(hello) => self.greeted(id, *hello),
            Message::Ready => {
                self.send(id, Message::Welcome);
                self.open(id);
                self.send(id, Message::Digest(self.digest()));
            }
            Message::Welcome => self.open(id),
            Message::Refuse(_) => self.close(id),
            Message::Ping(nonce) => self.send(id, Message::Pong(nonce)),
            Message::Digest(digest) if digest != self.digest() => {
                self.send(id, Message::Buckets(self.bucket_sums().into()));
            }
            Message::Buckets(theirs) => {
                let ours = self.bucket_sums();
                let differing = (0..ours.len()).filter(|at| ours[*at] != theirs[*at]);
                self.send_versions(id, differing.map(|at| 1 << at).sum());
            }
            Message::Versions { buckets, .. } if buckets != 0 => self.send_versions(id, buckets),
            Message::Ask(ids) => self.send_entries(id, &ids),
            Message::Entries(updates) => {
                let mut entries = updates.iter().flat_map(|it| EncodedEntry::read(&it.bytes));
                if let Some(entry) = entries.find(|it| !self.by_id.contains_key(&it.id)) {
                    self.router_entry = Some(entry);
                }
            }
            Message::Parcel(parcel) => self.handle_parcel(&parcel),
            Message::Broadcast(broadcast) => self.handle_broadcast(&broadcast),
            _ => {}
        }
    }

    fn greeted(&mut self, id: ConnectionId, hello: Hello) {
        let router = hello.id;
        let peer = self.connections.get(&id).map(|it| &self.all[it.peer]);
        if peer.is_some_and(|peer| peer.id > router) {
            self.send(id, Message::Ready);
        }
        let run = hello.run;
        match self.router.replace(hello) {
            None => self.discover(router),
            Some(last) if last.run != run => {
                self.has_router_stopped = false;
                (0..self.all.len()).for_each(|it| self.introduce(it));
            }
            Some(_) => {}
        }
    }

    /// Tells all peers of the router. Those next to its identity and some random ones dial it.
    fn discover(&mut self, router: PeerId) {
        let mut circle: Vec<_> = (0..self.all.len()).collect();
        circle.sort_by_key(|index| (self.all[*index].id < router, self.all[*index].id));
        circle.drain(2..circle.len() - 2);
        for index in circle.into_iter().chain(self.random_neighbours()) {
            self.all[index].dials = true;
            self.within(SPREAD, Timer::Dial(index));
        }
        (0..self.all.len()).for_each(|index| self.introduce(index));
        self.after(DIGEST, Timer::CompareDigests);
        self.after(SPREAD, Timer::HealthCheck(0));
    }

    fn open(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.is_open = true;
        let index = connection.peer;
        let is_replaced = |other, it: &Connection| other != id && it.peer == index && it.is_open;
        self.connections
            .retain(|other, it| !is_replaced(*other, it));
        // The entry must be of the incarnation in the Hello.
        if self.all[index].entry.as_ref().is_some_and(|it| it.left) {
            self.renew_entry(index);
        }
        self.send_entries(id, &[self.all[index].id]);
        self.send(id, Message::Need(self.all[index].dials));
        self.within(PUBLISH, Timer::Publish(index));
        self.after(PING, Timer::Ping(id));
    }

    fn entries(&self) -> impl Iterator<Item = &EncodedEntry> {
        self.all.iter().filter_map(|peer| peer.entry.as_deref())
    }

    fn bucket_sums(&self) -> [u64; 64] {
        let entries = self.entries().chain(self.router_entry.as_deref());
        stand_in::bucket_sums(entries.filter(|it| !it.left).map(EncodedEntry::stamp))
    }

    fn digest(&self) -> u64 {
        self.bucket_sums().into_iter().fold(0, u64::wrapping_add)
    }

    fn send_versions(&mut self, id: ConnectionId, buckets: u64) {
        let wanted = self
            .entries()
            .filter(|it| stand_in::is_in_buckets(it.id, buckets));
        let versions: Vec<_> = wanted.map(|entry| (entry.id, entry.version)).collect();
        for known in versions.chunks(VERSIONS).map(<[_]>::to_vec) {
            self.send(id, Message::Versions { buckets: 0, known });
        }
    }

    pub(super) fn send_entries(&mut self, id: ConnectionId, wanted: &[PeerId]) {
        for part in wanted.chunks(ENTRIES) {
            let update = |peer| {
                let bytes = self.all[*self.by_id.get(peer)?]
                    .entry
                    .as_ref()?
                    .bytes()
                    .to_vec();
                Some(EntryUpdate { idle: 0, bytes })
            };
            let updates = part.iter().filter_map(update).collect();
            self.send(id, Message::Entries(updates));
        }
    }

    pub(super) fn send(&mut self, id: ConnectionId, message: Message) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.queue(&stand_in::encode(message, None));
        }
    }
}
