//! A cluster of thousands at linear cost.
//!
//! *Hubs* know all nodes, and *leaves* know only the hubs. All run the real node and kernel paths.
//! Only gossip is imitated, because it would tell each node of all others. Each router has one
//! control connection, on which this module speaks for a neighbour. That connection never fails.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use mesh::links::{LinkTiming, Reach};
use mesh::{ConnId, Deframer, EncodedEntry, Entry, EntryUpdate, Input, Message, Stage, stand_in};

use crate::Cluster;
use crate::cluster::Event;
use crate::keys::signer;

const CONNECTION: ConnId = ConnId::Accepted(0);
/// Children of each leaf in the tree of connections that hubs are told of.
const FAN_OUT: usize = 64;
const ENTRIES_PER_MESSAGE: usize = 128;

#[derive(Debug)]
pub(crate) struct Star {
    hubs: usize,
    /// The entry with which each machine's router has last started.
    entries: BTreeMap<usize, Entry>,
    /// The open connections.
    deframers: BTreeMap<usize, Deframer>,
}

#[derive(Debug)]
pub(crate) enum Delivery {
    /// The neighbour connects, and sends all entries.
    Connection,
    /// The new entry of this machine.
    Entry(usize),
    Message(Box<Message>),
}

/// Nodes dial nobody. Leaves probe idle links as rarely as hubs.
pub(crate) fn configure(config: &mut node::Config, nodes: usize) {
    config.mesh.discovery = false;
    config.mesh.remembered.clear();
    if let Some(links) = &mut config.peer_links {
        links.timing.idle = links.timing.idle_interval(nodes - 1);
    }
}

impl Cluster {
    /// Makes the first machines hubs, and all others leaves. Call it before any router starts. The
    /// first hub and the first leaf are the neighbours, so they must not restart.
    pub fn make_star(&mut self, hubs: usize) {
        (self.thorough, self.entry_cache) = (false, None);
        self.star = Some(Star {
            hubs,
            entries: BTreeMap::new(),
            deframers: BTreeMap::new(),
        });
    }

    /// The machines that know all nodes. Outside a star, all do.
    pub fn hubs(&self) -> Range<usize> {
        0..self
            .star
            .as_ref()
            .map_or(self.nodes.len(), |star| star.hubs)
    }

    /// The machines that one should have links to.
    pub fn peers_of(&self, number: usize) -> impl Iterator<Item = usize> + use<> {
        let known = match self.hubs().contains(&number) {
            true => 0..self.nodes.len(),
            false => self.hubs(),
        };
        known.filter(move |peer| *peer != number)
    }

    /// Connects a router that has started, and tells its peers.
    pub(crate) fn join_star(&mut self, number: usize) {
        let (Some(star), Some(mesh)) = (&mut self.star, self.nodes[number].mesh()) else {
            return;
        };
        let entry = Entry {
            addresses: vec![self.nodes[number].control()],
            // Leaves cannot relay.
            reach: Reach::Only(Vec::new()),
            ..Entry::clone(mesh.entries().next().expect("its own entry"))
        };
        star.entries.insert(number, entry);
        star.deframers.remove(&number);
        let neighbour = self.neighbour(number);
        let handshake = (self.latency(number, neighbour) + self.latency(neighbour, number)) * 2;
        self.deliver_after(handshake, number, Delivery::Connection);
        for peer in self.peers_of(number) {
            // A leaf has too few links to delay its first probe as the nodes of a large cluster do.
            let spread = match self.hubs().contains(&peer) {
                true => Duration::ZERO,
                false => LinkTiming::greeting_spread(self.nodes.len()),
            };
            let delay = handshake + self.latency(number, peer) + self.rng.up_to(spread);
            self.deliver_after(delay, peer, Delivery::Entry(number));
        }
    }

    /// Handles the bytes that a router sends to its neighbour.
    pub(crate) fn star_receives(&mut self, from: usize, bytes: &[u8]) {
        let deframer = self.star().deframers.get_mut(&from).expect("a connection");
        deframer.push(bytes);
        let next = || deframer.next_message(Stage::Established).expect("a frame");
        for message in Vec::from_iter(std::iter::from_fn(next)) {
            let (to, message) = match &message {
                Message::Ping(nonce) => (from, Message::Pong(*nonce)),
                Message::Parcel(parcel) => (self.identities[&parcel.to], message),
                _ => continue,
            };
            let delay = self.latency(from, to);
            self.deliver_after(delay, to, Delivery::Message(message.into()));
        }
    }

    pub(crate) fn star_delivers(&mut self, to: usize, run: u64, delivery: Delivery) {
        match delivery {
            _ if self.nodes[to].hello.run != run => {}
            Delivery::Connection => self.connect_neighbour(to),
            _ if !self.star().deframers.contains_key(&to) => {}
            Delivery::Entry(of) => self.send_entries(to, &[of]),
            Delivery::Message(message) => self.send_message(to, *message),
        }
    }

    const fn star(&mut self) -> &mut Star {
        self.star.as_mut().expect("the cluster is a star")
    }

    fn deliver_after(&mut self, delay: Duration, node: usize, delivery: Delivery) {
        let run = self.nodes[node].hello.run;
        self.schedule(
            self.now + delay,
            Event::Star {
                node,
                run,
                delivery,
            },
        );
    }

    fn neighbour(&self, number: usize) -> usize {
        let hubs = self.hubs();
        if hubs.contains(&number) { hubs.end } else { 0 }
    }

    fn connect_neighbour(&mut self, to: usize) {
        self.star().deframers.insert(to, Deframer::new());
        let neighbour = &self.nodes[self.neighbour(to)];
        let (hello, remote) = (neighbour.hello.clone(), neighbour.control());
        let acceptance = match hello.id > self.nodes[to].hello.id {
            true => Message::Ready,
            false => Message::Welcome,
        };
        let (conn, bytes) = (CONNECTION, mesh::preamble().to_vec());
        self.input(to, Input::Accepted { conn, remote });
        self.input(to, Input::Received { conn, bytes });
        self.send_message(to, Message::Hello(hello.into()));
        self.send_message(to, acceptance);
        self.send_message(to, Message::Need(true));
        for part in Vec::from_iter(self.peers_of(to)).chunks(ENTRIES_PER_MESSAGE) {
            self.send_entries(to, part);
        }
    }

    fn send_entries(&mut self, to: usize, machines: &[usize]) {
        let update = |of: &usize| {
            let mut entry = self.star.as_ref()?.entries.get(of)?.clone();
            let connected = self.connections_of(*of, to).into_iter();
            entry.neighbours = connected.map(|other| self.nodes[other].hello.id).collect();
            entry.neighbours.sort_unstable();
            let signed = EncodedEntry::sign(entry, &mut signer(self.nodes[*of].key, 0));
            let bytes = signed.bytes().to_vec();
            Some(EntryUpdate { idle: 0, bytes })
        };
        let updates = machines.iter().filter_map(update).collect();
        self.send_message(to, Message::Entries(updates));
    }

    /// The connections of a machine as `viewer` is told: a tree whose root is its neighbour.
    fn connections_of(&self, machine: usize, viewer: usize) -> Vec<usize> {
        let (hubs, root) = (self.hubs(), self.neighbour(viewer));
        if hubs.contains(&machine) {
            return match machine == root {
                true => hubs.skip(1).chain([viewer]).collect(),
                false => vec![root],
            };
        }
        let leaf = machine - root;
        let children = (root + leaf * FAN_OUT + 1..self.nodes.len()).take(FAN_OUT);
        match leaf {
            0 => children.chain(hubs).collect(),
            _ => children.chain([root + (leaf - 1) / FAN_OUT]).collect(),
        }
    }

    fn send_message(&mut self, to: usize, message: Message) {
        let (conn, bytes) = (CONNECTION, stand_in::encode(message, None));
        self.input(to, Input::Received { conn, bytes });
    }
}
