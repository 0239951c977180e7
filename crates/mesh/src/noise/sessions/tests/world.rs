//! A simulated network between nodes that run the handshake.

use super::*;

/// What the network does to a message.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fate {
    Arrives(Duration),
    Lost,
    Twice(Duration, Duration),
}

#[derive(Debug, Clone)]
pub(super) enum Packet {
    Handshake(Vec<u8>),
    /// A datagram encrypted with this key, or an empty frame that confirms the key.
    Sealed(Arc<DirectionKey>),
}

pub(super) struct Node {
    pub(super) sessions: Sessions,
    pub(super) keys: BTreeMap<PeerId, SessionKeys>,
    used: HashSet<(PeerId, u16, [u8; 32])>,
}

impl Node {
    pub(super) fn new(config: SessionConfig, now: Duration) -> Self {
        Self {
            sessions: Sessions::new(config, now),
            keys: BTreeMap::new(),
            used: HashSet::new(),
        }
    }
}

/// Nodes on a network with a given sequence of faults.
pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    pub(super) now: Duration,
    wire: BTreeMap<(Duration, u64), (usize, usize, Packet)>,
    sent: u64,
    pub(super) fates: Vec<Fate>,
    /// The delay and the loss in percent of all packets, instead of `fates`.
    pub(super) line: Option<(Duration, u64)>,
    pub(super) rng: SplitMix64,
    /// A node that measures no round trips.
    pub(super) old: Option<usize>,
    pub(super) handshakes: Vec<Vec<u8>>,
    /// Number of encrypted datagrams that could not be decrypted, and that could.
    pub(super) lost: u64,
    pub(super) opened: u64,
}

impl World {
    pub(super) fn new(configs: impl IntoIterator<Item = SessionConfig>, fates: &[Fate]) -> Self {
        let mut world = Self {
            nodes: configs
                .into_iter()
                .map(|config| Node::new(config, Duration::ZERO))
                .collect(),
            now: Duration::ZERO,
            wire: BTreeMap::new(),
            sent: 0,
            fates: fates.to_vec(),
            line: None,
            old: None,
            rng: SplitMix64::new(0),
            handshakes: Vec::new(),
            lost: 0,
            opened: 0,
        };
        world.acquaint();
        world
    }

    /// Tells all nodes about each other.
    pub(super) fn acquaint(&mut self) {
        for node in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                let config = &self.nodes[other].sessions.config;
                let (id, public) = (config.id, config.secrets.public);
                self.tell(node, SessionInput::Peer { id, public });
            }
        }
    }

    pub(super) fn id(&self, node: usize) -> PeerId {
        self.nodes[node].sessions.config.id
    }

    pub(super) fn tell(&mut self, node: usize, input: SessionInput<'_>) {
        self.nodes[node].sessions.handle(input, self.now);
        if self.old == Some(node) {
            let peers = self.nodes[node].sessions.peers.values_mut();
            peers.for_each(|peer| peer.attempts = Attempts::default());
        }
        while let Some(output) = self.nodes[node].sessions.poll_output() {
            match output {
                SessionOutput::Send { to, message, .. } => {
                    self.handshakes.push(message.clone());
                    self.send(node, to, &Packet::Handshake(message));
                }
                SessionOutput::Keys { id, keys } => {
                    self.nodes[node].keys.insert(id, keys);
                }
                SessionOutput::Confirm(id) => self.seal(node, id),
            }
        }
    }

    /// Applies the given faults to handshakes, and delivers encrypted datagrams.
    fn send(&mut self, from: usize, to: PeerId, packet: &Packet) {
        let Some(to) = (0..self.nodes.len()).find(|node| self.id(*node) == to) else {
            return;
        };
        let turn = usize::try_from(self.sent).unwrap();
        let fate = match packet {
            _ if let Some((delay, loss)) = self.line => match self.rng.below(100) < loss {
                true => Fate::Lost,
                false => Fate::Arrives(delay + self.rng.up_to(delay / 10)),
            },
            Packet::Sealed(_) => Fate::Arrives(MS(5)),
            Packet::Handshake(_) if self.fates.is_empty() => Fate::Arrives(MS(5)),
            Packet::Handshake(_) => self.fates[turn % self.fates.len()],
        };
        let arrivals = match fate {
            Fate::Arrives(after) => vec![after],
            Fate::Lost => vec![],
            Fate::Twice(first, second) => vec![first, second],
        };
        self.sent += 1;
        for (copy, after) in (0..).zip(arrivals) {
            let at = (self.now + after, self.sent * 2 + copy);
            self.wire.insert(at, (from, to, packet.clone()));
        }
    }

    /// Sends a frame, or requests a session for it. Returns whether it was sent.
    pub(super) fn frame(&mut self, from: usize, to: usize) -> bool {
        let id = self.id(to);
        let sealing = self.nodes[from]
            .keys
            .get(&id)
            .and_then(|k| k.sealing.clone());
        if sealing.is_some() {
            self.seal(from, id);
            self.tell(
                from,
                SessionInput::Active {
                    id,
                    sealed: 1,
                    opened: false,
                },
            );
            true
        } else {
            self.tell(from, SessionInput::Want(id));
            false
        }
    }

    fn seal(&mut self, from: usize, to: PeerId) {
        let keys = self.nodes[from].keys.get(&to);
        if let Some(key) = keys.and_then(|keys| keys.sealing.clone()) {
            self.send(from, to, &Packet::Sealed(key));
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, packet: Packet) {
        let source = self.id(from);
        match packet {
            Packet::Handshake(message) => {
                let origin = SocketAddr::from(([192, 0, 2, u8::try_from(from).unwrap()], 6783));
                let message = &message;
                self.tell(
                    to,
                    SessionInput::Received {
                        from: source,
                        origin,
                        message,
                    },
                );
            }
            Packet::Sealed(key) => {
                let keys = self.nodes[to].keys.get(&source);
                let opens = keys.is_some_and(|keys| keys.opening.iter().any(|open| **open == *key));
                if !opens {
                    self.lost += 1;
                    return self.tell(to, SessionInput::Lost(source));
                }
                self.opened += 1;
                self.tell(
                    to,
                    SessionInput::Active {
                        id: source,
                        sealed: 0,
                        opened: true,
                    },
                );
                if self.nodes[to].used.insert((source, key.epoch, key.key)) {
                    self.tell(
                        to,
                        SessionInput::Used {
                            id: source,
                            epoch: key.epoch,
                        },
                    );
                }
            }
        }
    }

    pub(super) fn run(&mut self, until: Duration) {
        loop {
            let arrival = self.wire.first_key_value().map(|((at, _), _)| *at);
            let due = (0..self.nodes.len())
                .filter_map(|n| Some((self.nodes[n].sessions.poll_timeout()?, n)))
                .min();
            let next = arrival.into_iter().chain(due.map(|(at, _)| at)).min();
            let Some(next) = next.filter(|at| *at <= until) else {
                break;
            };
            self.now = self.now.max(next);
            if arrival == Some(next) {
                let (_, (from, to, packet)) = self.wire.pop_first().unwrap();
                self.deliver(from, to, packet);
            } else if let Some((_, node)) = due {
                self.tell(node, SessionInput::Timeout);
            }
        }
        self.now = until;
    }

    /// Sends frames in both directions every `gap`.
    pub(super) fn traffic(&mut self, until: Duration, gap: Duration) {
        while self.now < until {
            self.frame(0, 1);
            self.frame(1, 0);
            self.run(self.now + gap);
        }
    }

    pub(super) fn works(&mut self) -> bool {
        let opened = self.opened;
        let left = self.frame(0, 1) && self.frame(1, 0);
        self.run(self.now + S(1));
        left && self.opened >= opened + 2
    }

    pub(super) fn counters(&self, node: usize) -> SessionCounters {
        self.nodes[node].sessions.counters()
    }
}
