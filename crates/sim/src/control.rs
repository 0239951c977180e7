//! Control connections, as the router's driver and its machine handle them.

use std::net::SocketAddr;
use std::time::Duration;

use mesh::{ConnId, DialError, Input, MAX_MESSAGE, Target};

use crate::Cluster;
use crate::cluster::Event;
use crate::network::{Arrival, End, Pipe, Side, latency};

/// How long a dial waits after each SYN. The kernel doubles that, and the driver gives up after 8 s.
const SYN_TIMEOUTS_SECS: [u64; 4] = [1, 2, 4, 1];
/// Limit for unsent data on a connection, as in the driver. Beyond it the connection is closed.
/// Gossip is already dropped at half of it.
const QUEUE: usize = 4 * MAX_MESSAGE;

impl Cluster {
    pub(crate) fn dial(
        &mut self,
        number: usize,
        conn: ConnId,
        target: &Target,
        avoid: &[SocketAddr],
    ) {
        let now = self.now();
        self.trace
            .note(now, || format!("{number}: {conn} to {target}"));
        self.peak.dial(now.as_secs());
        let address = target.literal();
        if address.is_some_and(|address| avoid.contains(&address)) {
            let error = DialError::OnlyMyself;
            return self.input(number, Input::DialFailed { conn, error });
        }
        let run = self.nodes()[number].hello.run;
        // An address without a machine does not answer.
        let to = address.and_then(|address| self.underlay.dial(number, address));
        let to = to.unwrap_or(usize::MAX);
        let at = now + self.latency(number, to);
        let node = number;
        self.schedule(
            at,
            Event::Knock {
                node,
                run,
                conn,
                to,
                lost: 0,
            },
        );
    }

    pub(crate) fn knock(&mut self, number: usize, run: u64, conn: ConnId, to: usize, lost: usize) {
        let now = self.now();
        let answer = |outcome| Event::Dialled {
            node: number,
            run,
            conn,
            outcome,
        };
        let dialler = &self.nodes()[number];
        if lost > 0 && (dialler.router.is_none() || dialler.hello.run != run) {
            return;
        }
        let alive = self.nodes().get(to).is_some_and(|node| node.powered);
        if !alive || !self.underlay.carries_tcp(number, to) {
            let next = if lost + 1 < SYN_TIMEOUTS_SECS.len() {
                Event::Knock {
                    node: number,
                    run,
                    conn,
                    to,
                    lost: lost + 1,
                }
            } else {
                answer(Err("no answer in time".to_owned()))
            };
            return self.schedule(now + Duration::from_secs(SYN_TIMEOUTS_SECS[lost]), next);
        }
        let back = now + self.latency(to, number);
        if self.nodes()[to].router.is_none() {
            let outcome = Err("connection refused".to_owned());
            return self.schedule(back, answer(outcome));
        }
        // The machine of a stopped process still completes connections.
        let remote = self.underlay.appears(number, to);
        let node = self.node(to);
        let accepted = ConnId::Accepted(node.accepted);
        node.accepted += 1;
        let acceptor = End::new(to, node.hello.run, accepted, now);
        let dialler = End::new(number, run, conn, back);
        let pipe = self.network.open(dialler, acceptor);
        self.node(to).conns.insert(accepted, (pipe, Side::Acceptor));
        self.schedule(back, answer(Ok(pipe)));
        let port = 40_000 + u16::try_from(pipe % 20_000).unwrap_or(0);
        let remote = SocketAddr::from((remote, port));
        self.input(
            to,
            Input::Accepted {
                conn: accepted,
                remote,
            },
        );
        self.prove(to, accepted, number);
    }

    /// With a password, the driver's handshake authenticates the other side's key.
    fn prove(&mut self, number: usize, conn: ConnId, other: usize) {
        if self.password.is_some() {
            let public = self.nodes()[other].hello.public_key;
            self.input(number, Input::Proven { conn, public });
        }
    }

    pub(crate) fn dialled(&mut self, number: usize, conn: ConnId, outcome: Result<u64, String>) {
        let failed = match outcome {
            Ok(pipe) => match self.network.pipes.get(&pipe).map(|pipe| pipe.acceptor.node) {
                Some(to) => {
                    self.node(number).conns.insert(conn, (pipe, Side::Dialler));
                    let remote = self.nodes()[to].control();
                    self.input(number, Input::Dialled { conn, remote });
                    return self.prove(number, conn, to);
                }
                None => "reset by peer".to_owned(),
            },
            Err(error) => error,
        };
        let error = DialError::Failed(failed);
        self.input(number, Input::DialFailed { conn, error });
    }

    pub(crate) fn send(&mut self, number: usize, conn: ConnId, bytes: &[u8], cargo: bool) {
        let Some((pipe, side)) = self.nodes()[number].conns.get(&conn).copied() else {
            return;
        };
        let to = side.other();
        let open = self.network.pipes.get(&pipe);
        let (_, waiting) = open.map_or((0, 0), |pipe| pipe.end(to).coming());
        if cargo && waiting > QUEUE / 2 {
            return;
        }
        if waiting > QUEUE {
            self.node(number).conns.remove(&conn);
            self.post(pipe, to, Arrival::End("connection reset"));
            let reason = "does not read the sent data".to_owned();
            return self.input(number, Input::Closed { conn, reason });
        }
        let second = self.now().as_secs();
        self.peak.message(second);
        self.node(number).traffic.message(bytes.len(), cargo);
        // TCP does not preserve message boundaries.
        let cut = if self.thorough {
            self.rng.below(2 * bytes.len() as u64)
        } else {
            0
        };
        let cut = usize::try_from(cut).unwrap_or(0).min(bytes.len());
        let (first, second) = bytes.split_at(cut);
        for part in [first, second] {
            if !part.is_empty() {
                self.post(pipe, to, Arrival::Bytes(part.to_vec()));
            }
        }
    }

    pub(crate) fn close(&mut self, number: usize, conn: ConnId, reason: &str) {
        let now = self.now();
        self.trace
            .note(now, || format!("{number}: closes {conn}: {reason}"));
        if let Some((pipe, side)) = self.node(number).conns.remove(&conn) {
            self.post(pipe, side.other(), Arrival::End("end of stream"));
        }
    }

    /// Sends data to one end of a connection.
    pub(crate) fn post(&mut self, pipe: u64, to: Side, arrival: Arrival) {
        let (now, latency) = (self.now(), latency(&mut self.rng));
        let Some(open) = self.network.pipes.get(&pipe) else {
            return;
        };
        let (sender, receiver) = (open.end(to.other()).node, open.end(to).node);
        let latency = latency + self.underlay.delay(sender, receiver, now);
        let rate = self.nodes()[receiver].reads;
        let Some(open) = self.network.pipes.get_mut(&pipe) else {
            return;
        };
        let at = open.end_mut(to).push(arrival, now, latency, rate);
        self.schedule(at, arrive(pipe, to));
    }

    /// Delivers the waiting data of one end at this time.
    pub(crate) fn read_on(&mut self, pipe: u64, side: Side, at: Duration) {
        let open = self.network.pipes.get(&pipe);
        let (pieces, _) = open.map_or((0, 0), |pipe| pipe.end(side).coming());
        for _ in 0..pieces {
            self.schedule(at, arrive(pipe, side));
        }
    }

    pub(crate) fn arrive(&mut self, number: u64, side: Side) {
        let Some(pipe) = self.network.pipes.get(&number) else {
            return;
        };
        let (from, to) = (pipe.end(side.other()).node, pipe.end(side).node);
        let held = self.holds(pipe.end(side)).then_some(pipe.end(side).conn);
        if !self.underlay.carries_tcp(from, to) || (held.is_some() && self.nodes()[to].stopped) {
            // Keep it until the network heals or the process continues.
            return;
        }
        let Some(pipe) = self.network.pipes.get_mut(&number) else {
            return;
        };
        let Some(arrival) = pipe.end_mut(side).pop() else {
            return;
        };
        match (arrival, held) {
            (Arrival::Bytes(bytes), Some(conn)) => {
                self.input(to, Input::Received { conn, bytes });
            }
            // The process is gone, so its machine resets the connection.
            (Arrival::Bytes(_), None) => {
                if self.nodes()[to].powered {
                    self.post(number, side.other(), Arrival::End("reset by peer"));
                }
            }
            (Arrival::End(reason), _) => {
                self.network.pipes.remove(&number);
                self.lose(to, held, reason);
            }
            (Arrival::Lost, _) => {
                self.lose(to, held, "reset on the way");
                let other = self.network.pipes.get(&number);
                let other = other.map(|pipe| pipe.end(side.other()));
                if !other.is_some_and(|other| self.holds(other)) {
                    self.network.pipes.remove(&number);
                }
            }
        }
    }

    /// Whether both routers have the connection open.
    pub(crate) fn is_held(&self, pipe: &Pipe) -> bool {
        self.holds(&pipe.dialler) && self.holds(&pipe.acceptor)
    }

    /// Whether the router that opened this end still has it.
    fn holds(&self, end: &End) -> bool {
        let node = &self.nodes()[end.node];
        node.router.is_some() && node.hello.run == end.run && node.conns.contains_key(&end.conn)
    }

    /// Closes a connection for one router.
    fn lose(&mut self, number: usize, held: Option<ConnId>, reason: &str) {
        let Some(conn) = held else { return };
        let now = self.now();
        self.node(number).conns.remove(&conn);
        self.trace
            .note(now, || format!("{number}: {conn} ends: {reason}"));
        let reason = reason.to_owned();
        self.input(number, Input::Closed { conn, reason });
    }
}

const fn arrive(pipe: u64, side: Side) -> Event {
    let acceptor = matches!(side, Side::Acceptor);
    Event::Arrive { pipe, acceptor }
}
