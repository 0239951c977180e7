//! A hostile member with the password uses the name of the second node and spreads false data about
//! it. `docs/security.md` describes its effect on the address pool.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use lab::world::World;
use mesh::noise::{Channel, Fingerprint, RecordOpener, RecordSealer, Secrets, Side};
use mesh::{Config, ConnId, EncodedEntry, Entry, Hello, Input, Mesh, Output, Signer};
use nix::sys::signal::Signal;
use router::password;
use wire::{PeerId, Vni};

use crate::cluster::{Stranger, assert_all_reach, cluster, counter, eventually};
use crate::encrypted::{Password, is_up, status};
use crate::flow::Flow;
use crate::hostile::StopOnDrop;

/// Message types, as in `docs/internals/wire-format.md`.
const ENTRIES: u8 = 10;
const PARCEL: u8 = 16;
const BROADCAST: u8 = 17;
/// The channel of the address pool.
const ADDRESSES: u8 = 1;
/// Interval of false messages.
const PAUSE: Duration = Duration::from_millis(50);

/// A control connection of the hostile member.
struct Line {
    to: SocketAddr,
    conn: ConnId,
    stream: TcpStream,
    sealer: RecordSealer,
    opener: RecordOpener,
}

struct Member {
    secrets: Secrets,
    nodes: Vec<SocketAddr>,
    /// The node that it pretends to be.
    victim: PeerId,
    mesh: Mesh,
    started: Instant,
    lines: Vec<Line>,
    opened: u64,
}

impl Member {
    /// A member with the name of the second node.
    fn new(world: &World) -> Self {
        let layout = &world.nodes[1].layout;
        let victim = status(world, 1).node.id;
        // Of two nodes with the same name and a block each, the one with the lower ID takes part in
        // the address pool.
        let keys = (0..u32::MAX).map(|n| std::array::from_fn(|at| n.to_le_bytes()[at % 4]));
        let mut keys = keys.map(|private| (private, Signer::new(private, [0; 32]).public_key()));
        let smaller = keys.find(|(_, public)| Fingerprint::of(public).id() < victim);
        let (private, public) = smaller.unwrap();
        let me = Hello {
            id: Fingerprint::of(&public).id(),
            name: layout.name.parse().unwrap(),
            public_key: public,
            run: 1,
            control_port: 6783,
            vxlan_port: 6784,
            vni: Vni::DEFAULT,
            mtu: 1414,
            version: "hostile".to_owned(),
            sleeve_port: 6783,
            seen: None,
            is_target: false,
        };
        let mut config = Config::new(me, Signer::new(private, [1; 32]), 1);
        config.discovery = false;
        let nodes = world.nodes.iter();
        let mut member = Self {
            secrets: Secrets {
                private,
                public,
                passwords: password::stored_keys(&layout.state_dir).unwrap().unwrap(),
            },
            nodes: nodes
                .map(|node| (node.layout.address, 6783).into())
                .collect(),
            victim,
            mesh: Mesh::new(config, Duration::ZERO),
            started: Instant::now(),
            lines: Vec::new(),
            opened: 0,
        };
        // 10.40.0.0/24, in the bytes of `docs/internals/wire-format.md`.
        let block = [0x0a, 11, 0x0a, 4, 10, 40, 0, 0, 0x12, 1, 0xff, 0x18, 1];
        member.handle(Input::Blocks(block.to_vec()));
        member
    }

    /// Sends false data to all nodes until it is stopped.
    fn run(mut self, stop: &AtomicBool) {
        while !stop.load(Relaxed) {
            for to in self.nodes.clone() {
                if self.lines.iter().all(|line| line.to != to) {
                    // A restarting node refuses connections for a moment.
                    let _ = self.connect(to);
                }
            }
            self.listen();
            self.lie();
            std::thread::sleep(PAUSE);
        }
    }

    /// Connects as a member does.
    fn connect(&mut self, to: SocketAddr) -> std::io::Result<()> {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_millis(200))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        self.opened += 1;
        let seed = [self.opened.to_le_bytes()[0]; 32];
        let mut channel = Channel::new(Side::Dialled, &self.secrets, None, seed);
        let mut buffer = [0; 4096];
        let secured = loop {
            stream.write_all(&channel.outgoing())?;
            let len = stream.read(&mut buffer)?;
            if len == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let received = channel.receive(&buffer[..len]);
            if let Some(secured) = received.map_err(std::io::Error::other)? {
                break secured;
            }
        };
        stream.write_all(&channel.outgoing())?;
        stream.set_read_timeout(Some(Duration::from_millis(1)))?;
        let conn = ConnId::Accepted(self.opened);
        self.lines.push(Line {
            to,
            conn,
            stream,
            sealer: secured.sender,
            opener: secured.receiver,
        });
        self.handle(Input::Accepted { conn, remote: to });
        Ok(())
    }

    /// Handles mesh messages like a normal node.
    fn listen(&mut self) {
        let mut buffer = [0; 16 << 10];
        let mut inputs = vec![Input::Timeout];
        for line in &mut self.lines {
            let conn = line.conn;
            let read = line.stream.read(&mut buffer);
            let ended = match read {
                Ok(0) => true,
                Ok(len) => {
                    let bytes = line.opener.open(&buffer[..len]).unwrap();
                    inputs.push(Input::Received { conn, bytes });
                    false
                }
                Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
            };
            if ended {
                let reason = "ended".to_owned();
                inputs.push(Input::Closed { conn, reason });
            }
        }
        for input in inputs {
            if let Input::Closed { conn, .. } = &input {
                self.lines.retain(|line| line.conn != *conn);
            }
            self.handle(input);
        }
    }

    fn handle(&mut self, input: Input) {
        self.mesh.handle(input, self.started.elapsed());
        while let Some(output) = self.mesh.poll_output() {
            match output {
                Output::Send { conn, bytes, .. } => self.send(&bytes, |line| line.conn == conn),
                Output::Close { conn, .. } => self.lines.retain(|line| line.conn != conn),
                _ => {}
            }
        }
    }

    fn send(&mut self, bytes: &[u8], to: impl Fn(&Line) -> bool) {
        for line in self.lines.iter_mut().filter(|line| to(line)) {
            // A failed write is noticed at the next read.
            let _ = line.stream.write_all(&line.sealer.seal(bytes));
        }
    }

    fn lie(&mut self) {
        let known = self.mesh.entries().find(|entry| entry.id == self.victim);
        let Some(entry) = known.map(|entry| Entry::clone(entry)) else {
            return;
        };
        let newest = (1 << 48) - 1;
        let left = Entry {
            left: true,
            version: entry.version + 1,
            ..entry.clone()
        };
        let key = Entry {
            public_key: self.secrets.public,
            version: entry.version + 1,
            ..entry.clone()
        };
        let elsewhere = Entry {
            addresses: vec![([192, 0, 2, 1], 6783).into()],
            version: newest,
            ..entry
        };
        let mut signer = Signer::new(self.secrets.private, [2; 32]);
        let mut said = Vec::new();
        for forged in [left, key, elsewhere] {
            let signed = EncodedEntry::sign(forged, &mut signer);
            for bytes in [signed.bytes(), mesh::stand_in::unverified(signed.bytes())] {
                let len = u16::try_from(bytes.len()).unwrap().to_be_bytes();
                said.extend([&[0; 4][..], &len, bytes].concat());
            }
        }
        let everybody = |_: &Line| true;
        self.send(&message(ENTRIES, &said), everybody);
        // With the greatest number, all entries of the real node seem outdated.
        let to_all = [&self.victim.0[..], &[0xff; 8], &[32, ADDRESSES], b"lie"].concat();
        self.send(&message(BROADCAST, &to_all), everybody);
        let others = self.mesh.entries().map(|entry| entry.id);
        for to in others.collect::<Vec<_>>() {
            let to_one = [&self.victim.0[..], &to.0, &[32, ADDRESSES], b"lie"].concat();
            self.send(&message(PARCEL, &to_one), everybody);
        }
    }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 1).unwrap().to_be_bytes();
    [&length[..], &[kind], body].concat()
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i5_hostile_member_cannot_replace_another_node() {
    let password = Password::new("a long password for tests\n");
    let mut world = cluster(2, 1, &password.args());
    let stranger = Stranger::join(&world, 100);
    let before = status(&world, 1);
    let member = Member::new(&world);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    let stop = AtomicBool::new(false);
    let holds_its_own = |world: &World| {
        let linked = is_up(world, 0, 1) && is_up(world, 1, 0);
        let now = world.nodes[1].status();
        linked && now.is_ok_and(|now| now.ipam.ready && now.ipam.owned == before.ipam.owned)
    };
    std::thread::scope(|scope| {
        scope.spawn(|| stranger.netns.run(|| member.run(&stop)).unwrap());
        let stop = StopOnDrop(&stop);
        eventually("both nodes hear the lies", || {
            let [first, second] = [0, 1].map(|node| status(&world, node));
            counter(&first, "mesh_gossip_refused") >= 100
                && counter(&first, "mesh_entries_refused") >= 100
                && counter(&second, "mesh_entries_refused") >= 100
        });
        flow.assert_continues("all the while");
        assert!(holds_its_own(&world), "{}", world.log_tails());

        // For longer than a node may be silent, only the hostile member uses the name.
        world.end_router(1, Signal::SIGTERM).unwrap();
        std::thread::sleep(Duration::from_secs(6));
        world.start_router_again(1, &[]).unwrap();
        eventually("the node has its links and addresses again", || {
            holds_its_own(&world)
        });
        flow.assert_continues("after a restart");
        drop(stop);
    });
    flow.end();
    assert_all_reach(&world);
}
