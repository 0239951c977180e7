//! Tests of one mesh with scripted peers. The crate `sim` simulates whole clusters.

mod census;
mod dialling;
mod entries;
mod handshake;
mod names;
mod neighbours;
mod presence;
mod sequences;
mod signatures;
mod transport;

use std::collections::BTreeMap;

use super::*;
use crate::membership::connection::Phase;
use crate::membership::dial::{Candidate, TargetState};
use crate::membership::entry::Entry;
use crate::membership::entry::tests::{id, node, public_key, signer, unsigned};
use crate::membership::frame::{Deframer, Stage, emit};
use crate::membership::hello::Hello;
use crate::membership::message::{EntryUpdate, Message};
use crate::membership::peer::PeerState;
use crate::membership::transport::context;
use crate::rng::SplitMix64;
use crate::stream::{Refusal, RefusalCode, preamble};
use wire::{Encapsulation, Link, Protection};

const S: fn(u64) -> Duration = Duration::from_secs;

/// The entry of a node with run ID `run` and these neighbours.
fn entry(number: u8, run: u64, neighbours: &[u8]) -> Entry {
    let mut entry = crate::membership::entry::tests::entry(number);
    (entry.run, entry.version) = (run, run * 100);
    entry.neighbours = neighbours.iter().copied().map(id).collect();
    entry.neighbours.sort_unstable();
    entry
}

/// An entry signed by its owner.
fn signed_entry(entry: Entry) -> EntryUpdate {
    let owner = entry.id.0[0];
    signed_entry_by(owner, entry)
}

/// An entry signed by another node.
fn signed_entry_by(number: u8, entry: Entry) -> EntryUpdate {
    let encoded = EncodedEntry::sign(entry, &mut signer(number));
    let bytes = encoded.bytes().to_vec();
    EntryUpdate { idle: 0, bytes }
}

fn unsigned_entry(entry: Entry) -> EntryUpdate {
    let bytes = unsigned(entry);
    EntryUpdate { idle: 0, bytes }
}

/// A gossip message signed by the given node.
fn signed_by(number: u8, mut message: Message) -> Message {
    let (context, payload) = match &mut message {
        Message::Parcel(parcel) => {
            let context = context(parcel.from, Some(parcel.to), 0, parcel.channel);
            (context, &mut parcel.payload)
        }
        Message::Broadcast(all) => {
            let context = context(all.origin, None, all.sequence, all.channel);
            (context, &mut all.payload)
        }
        _ => return message,
    };
    signer(number).sign(&context, payload);
    message
}

/// A gossip message signed by its sender.
fn signed(message: Message) -> Message {
    let sender = match &message {
        Message::Parcel(parcel) => parcel.from,
        Message::Broadcast(broadcast) => broadcast.origin,
        _ => return message,
    };
    signed_by(sender.0[0], message)
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 6783))
}

/// The mesh of node 5, and its outputs by connection.
struct Bench {
    mesh: Mesh,
    now: Duration,
    accepted: u64,
    heard: BTreeMap<ConnId, (Deframer, Vec<Message>)>,
    outputs: Vec<Output>,
}

impl Bench {
    fn new(targets: &[&str]) -> Self {
        let mut config = Config::new(node(5, 1), signer(5), 42);
        config.targets = targets
            .iter()
            .map(|target| target.parse().unwrap())
            .collect();
        Self::with(config)
    }

    fn with(config: Config) -> Self {
        let mesh = Mesh::new(config, Duration::ZERO);
        Self {
            mesh,
            now: Duration::ZERO,
            accepted: 0,
            heard: BTreeMap::new(),
            outputs: Vec::new(),
        }
    }

    fn input(&mut self, input: Input) {
        self.mesh.handle(input, self.now);
        while let Some(output) = self.mesh.poll_output() {
            if let Output::Send { conn, bytes, .. } = &output {
                let (deframer, messages) = self.heard.entry(*conn).or_default();
                deframer.push(bytes);
                while let Some(message) = deframer.next_message(Stage::Established).unwrap() {
                    messages.push(message);
                }
            } else {
                self.outputs.push(output);
            }
        }
    }

    /// Lets time pass and runs due timers. No peer answers.
    fn wait(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(at) = self.mesh.poll_timeout().filter(|at| *at <= end) {
            assert!(at >= self.now || self.now == end, "a timer is in the past");
            self.now = self.now.max(at);
            self.input(Input::Timeout);
        }
        self.now = end;
        self.input(Input::Timeout);
    }

    fn take(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    fn messages(&mut self, conn: ConnId) -> Vec<Message> {
        std::mem::take(&mut self.heard.get_mut(&conn).unwrap().1)
    }

    /// Delivers a message from a peer. Gossip is signed by its sender.
    fn say(&mut self, conn: ConnId, message: &Message) {
        self.say_forged(conn, &signed(message.clone()));
    }

    fn say_forged(&mut self, conn: ConnId, message: &Message) {
        let mut bytes = Vec::new();
        emit(message, &mut bytes);
        self.input(Input::Received { conn, bytes });
    }

    /// The peer starts to answer probes.
    fn link_up(&mut self, number: u8) {
        let endpoint = address(number);
        let link = Link {
            peer: Some(id(number)),
            endpoint,
            relay: None,
            encapsulation: Encapsulation::Vxlan,
            protection: Protection::Clear,
            mtu: 1450,
            sleeve: None,
            sources: vec![endpoint.ip()],
            local: wire::LocalEnd::default(),
        };
        self.input(Input::Link(LinkChange::Up {
            id: id(number),
            name: format!("n{number}").parse().unwrap(),
            link,
            hops: 1,
            reason: None,
        }));
    }

    /// The peer no longer answers probes.
    fn link_down(&mut self, number: u8) {
        self.input(Input::Link(LinkChange::Down {
            id: id(number),
            name: format!("n{number}").parse().unwrap(),
            reason: "no reply on UDP 6784".to_owned(),
        }));
    }

    fn greet(&mut self, conn: ConnId, hello: &Hello) {
        self.input(Input::Received {
            conn,
            bytes: preamble().to_vec(),
        });
        self.say(conn, &Message::Hello(Box::new(hello.clone())));
    }

    fn accept(&mut self, number: u8) -> ConnId {
        let conn = ConnId::Accepted(self.accepted);
        self.accepted += 1;
        let remote = SocketAddr::from(([10, 0, 0, number], 40_000));
        self.input(Input::Accepted { conn, remote });
        conn
    }

    /// Completes the handshake on an open connection.
    fn shake_hands(&mut self, conn: ConnId, hello: &Hello) {
        self.greet(conn, hello);
        let last = if hello.id < id(5) {
            Message::Welcome
        } else {
            Message::Ready
        };
        self.say(conn, &last);
    }

    /// Connects a peer without other neighbours.
    fn peer(&mut self, hello: &Hello) -> ConnId {
        let conn = self.accept(hello.id.0[0]);
        self.join(conn, hello);
        conn
    }

    /// Completes the handshake and sends the peer's entry.
    fn join(&mut self, conn: ConnId, hello: &Hello) {
        self.shake_hands(conn, hello);
        let mut entry = entry(hello.id.0[0], hello.run, &[5]);
        entry.name = hello.name.clone();
        self.tell(conn, [entry]);
    }

    fn tell(&mut self, conn: ConnId, entries: impl IntoIterator<Item = Entry>) {
        let updates = entries.into_iter().map(signed_entry).collect();
        self.say(conn, &Message::Entries(updates));
    }

    /// The entries sent on a connection within a time.
    fn entries(&mut self, conn: ConnId, within: Duration) -> Vec<Entry> {
        self.wait(within);
        let messages = self.messages(conn).into_iter();
        let updates = messages.filter_map(|message| match message {
            Message::Entries(updates) => Some(updates),
            _ => None,
        });
        let read =
            |updates: EntryUpdate| Entry::clone(&EncodedEntry::read(&updates.bytes).unwrap());
        updates.flatten().map(read).collect()
    }

    /// The versions announced on a connection within a time.
    fn announced(&mut self, conn: ConnId, within: Duration) -> Vec<(PeerId, u64)> {
        self.wait(within);
        let messages = self.messages(conn).into_iter();
        let known = messages.filter_map(|message| match message {
            Message::Versions { buckets: 0, known } => Some(known),
            _ => None,
        });
        known.flatten().collect()
    }

    /// Lets a neighbour announce an entry.
    fn announce(&mut self, conn: ConnId, entry: &Entry) {
        let (buckets, known) = (0, vec![(entry.id, entry.version)]);
        self.say(conn, &Message::Versions { buckets, known });
    }

    /// The next dial within a time.
    fn next_dial(&mut self, within: Duration) -> Option<(ConnId, Target)> {
        let end = self.now + within;
        loop {
            let at = self
                .outputs
                .iter()
                .position(|o| matches!(o, Output::Dial { .. }));
            if let Some(at) = at
                && let Output::Dial { conn, target, .. } = self.outputs.remove(at)
            {
                return Some((conn, target));
            }
            let at = self.mesh.poll_timeout().filter(|at| *at <= end)?;
            self.now = self.now.max(at);
            self.input(Input::Timeout);
        }
    }

    fn view(&self, number: u8) -> Option<PeerView> {
        let peers = self.mesh.peers(self.now);
        peers.into_iter().find(|view| view.id == id(number))
    }

    /// Peers that were reported as reachable or unreachable.
    fn reachability(&mut self) -> Vec<String> {
        let reported = |output| match output {
            Output::Reachable { name, .. } => Some(format!("{name} reachable")),
            Output::Unreachable { name, .. } => Some(format!("{name} unreachable")),
            _ => None,
        };
        self.take().into_iter().filter_map(reported).collect()
    }

    /// Whether a peer was reported as gone, which ends its link.
    fn is_gone(&mut self, number: u8) -> bool {
        let ended = |output: &Output| match output {
            Output::Peer(PeerUpdate::Gone { id: gone, .. }) => *gone == id(number),
            _ => false,
        };
        self.take().iter().any(ended)
    }
}

fn refusal(messages: &[Message]) -> Option<RefusalCode> {
    messages.iter().find_map(|message| match message {
        Message::Refuse(refusal) => Some(refusal.code),
        _ => None,
    })
}
