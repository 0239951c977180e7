//! With a password, nothing on the underlay reveals pods' data, and only frames encrypted by
//! members are accepted.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use control::{Encapsulation, PeerState, Status};
use lab::layout::IFNAME;
use lab::world::World;
use nix::sys::signal::Signal;
use wire::Mac;
use wire::ethernet::header;
use wire::sleeve::{self, Kind};

use crate::cluster::{
    PATIENCE, Stranger, assert_all_reach, cluster, counter, eventually, packets, pings, pings_soon,
    receive, v4,
};
use crate::flow::Flow;
use crate::forbidden::Forbidden;
use crate::relay::{move_behind_nat, part, relayed_by, way};

/// A unique pattern that no other traffic contains.
pub(crate) const MARK: &[u8] = b"weft-test-pods-secret-bytes";
/// The local experimental ethertypes.
const MARKED: u16 = 0x88b5;
const NUMBERED: u16 = 0x88b6;
const DIRECT: Option<(Encapsulation, Option<String>)> = Some((Encapsulation::Sleeve, None));

/// A password file that is deleted when dropped.
pub(crate) struct Password {
    _dir: tempfile::TempDir,
    path: PathBuf,
}

impl Password {
    pub(crate) fn new(text: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        let password = Self { _dir: dir, path };
        password.write(text);
        password
    }

    pub(crate) fn write(&self, text: &str) {
        let new = self.path.with_extension("new");
        fs::File::create(&new)
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .unwrap();
        fs::set_permissions(&new, fs::Permissions::from_mode(0o600)).unwrap();
        fs::rename(new, &self.path).unwrap();
    }

    pub(crate) fn args(&self) -> [&str; 2] {
        ["--password-file", self.path.to_str().unwrap()]
    }
}

/// Sends marked frames from the first pod to the last one and as broadcast.
pub(crate) fn send_marks(world: &World) {
    let (from, to) = (&world.pods[0], world.pods.last().unwrap());
    let socket = packets(&from.netns, IFNAME);
    for dst in [to.mac, Mac::BROADCAST] {
        let mut frame = header(dst, from.mac, MARKED).to_vec();
        for _ in 0..4 {
            frame.extend(MARK);
        }
        socket.send(&frame).unwrap();
    }
}

/// Sends marks in at least this many datagrams. The frames of a burst share datagrams, so a ping
/// has to return between the rounds.
pub(crate) fn send_many_marks(world: &World, rounds: usize) {
    let (from, to) = (&world.pods[0], world.pods.last().unwrap());
    for _ in 0..rounds {
        send_marks(world);
        assert!(pings(&from.netns, v4(to), 56));
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Frames on a node's underlay interface while `during` runs.
pub(crate) fn capture(
    world: &mut World,
    node: usize,
    during: impl FnOnce(&mut World),
) -> Vec<Vec<u8>> {
    let mut socket = packets(&world.nodes[node].netns, IFNAME);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let capturing = scope.spawn(|| {
            let mut frames = Vec::new();
            while !stop.load(Relaxed) {
                if let Some(packet) = socket.recv(Duration::from_millis(100)).unwrap() {
                    frames.push(packet.bytes.to_vec());
                }
            }
            while let Some(packet) = socket.recv(Duration::ZERO).unwrap() {
                frames.push(packet.bytes.to_vec());
            }
            frames
        });
        let stopping = crate::hostile::StopOnDrop(&stop);
        during(world);
        std::thread::sleep(Duration::from_millis(300));
        drop(stopping);
        capturing.join().unwrap()
    })
}

pub(crate) fn holding(frames: &[Vec<u8>], text: &[u8]) -> usize {
    let has = |frame: &&Vec<u8>| frame.windows(text.len()).any(|bytes| bytes == text);
    frames.iter().filter(has).count()
}

pub(crate) fn status(world: &World, node: usize) -> Status {
    world.nodes[node].status().unwrap()
}

/// Whether the link from one node to another is open.
pub(crate) fn is_up(world: &World, from: usize, to: usize) -> bool {
    let name = &world.nodes[to].layout.name;
    world.nodes[from].status().is_ok_and(|status| {
        let mut peers = status.peers.iter();
        peers.any(|peer| peer.name == *name && peer.state == PeerState::Up)
    })
}

/// Pods send traffic while routers start, restart and stop.
fn talk_during_restarts(world: &mut World) {
    let marks = |world: &World, times: u32| {
        for _ in 0..times {
            send_marks(world);
            std::thread::sleep(Duration::from_millis(25));
        }
    };
    // From before the first router starts until after the last one stops.
    for node in [0, 1] {
        world.end_router(node, Signal::SIGTERM).unwrap();
    }
    marks(world, 4);
    for node in [0, 1] {
        world.start_router_again(node, &[]).unwrap();
        marks(world, 10);
    }
    eventually("the routers find each other", || {
        send_marks(world);
        is_up(world, 0, 1) && is_up(world, 1, 0)
    });
    assert_all_reach(world);
    send_many_marks(world, 50);
    marks(world, 40);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        world.end_router(1, signal).unwrap();
        marks(world, 10);
        world.start_router_again(1, &[]).unwrap();
        marks(world, 20);
        eventually("the routers find each other again", || {
            send_marks(world);
            is_up(world, 0, 1) && is_up(world, 1, 0)
        });
        assert_all_reach(world);
    }
    marks(world, 10);
    for node in [0, 1] {
        world.end_router(node, Signal::SIGTERM).unwrap();
        marks(world, 4);
    }
    for node in [0, 1] {
        world.start_router_again(node, &[]).unwrap();
    }
    eventually("all is well in the end", || {
        is_up(world, 0, 1) && is_up(world, 1, 0)
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_nothing_of_a_pod_is_readable_on_the_underlay() {
    let password = Password::new("a long password for tests\n");
    let [flag, path] = password.args();
    let mut world = cluster(2, 1, &[flag, path, "--rekey-interval", "1s"]);
    let frames = capture(&mut world, 0, talk_during_restarts);
    assert!(frames.len() > 100, "{} frames crossed", frames.len());
    assert_eq!(holding(&frames, MARK), 0);
    // MAC addresses and names of pods are not readable either, because control messages are
    // encrypted too.
    for pod in &world.pods {
        assert_eq!(holding(&frames, &pod.mac.0), 0);
    }
    let name = world.nodes[1].layout.name.clone();
    assert_eq!(holding(&frames, name.as_bytes()), 0);

    let status = status(&world, 0);
    assert!(status.overlay.encrypted);
    assert_eq!((status.overlay.mtu, status.sessions.len()), (1414, 1));
    assert_eq!(status.node.fingerprint[..16], status.node.id.to_string());
    assert_eq!(counter(&status, "drop_plain_refused"), 0);
    let identity = Path::new(&status.node.state_dir).join("identity.key");
    let mode = fs::metadata(identity).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// Such links use VXLAN, whose port takes no handshake. Their agreement needs the session.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn sessions_of_unencrypted_links_are_renewed_before_they_expire() {
    let password = Password::new("a long password for tests\n");
    let [flag, path] = password.args();
    let world = cluster(
        2,
        1,
        &[flag, path, "--encryption", "off", "--rekey-interval", "1s"],
    );
    // For the first 15 s, handshakes also go to the addresses of the first probes.
    let both = |name| counter(&status(&world, 0), name) + counter(&status(&world, 1), name);
    eventually("sessions are renewed", || both("handshake_completed") >= 22);
    assert!(both("handshake_initiations_sent") < 2 * both("handshake_completed"));
}

/// Without a password, the same search finds them.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn without_a_password_frames_are_readable() {
    let mut world = cluster(2, 1, &[]);
    let frames = capture(&mut world, 0, talk_during_restarts);
    assert!(holding(&frames, MARK) > 0);
    assert!(holding(&frames, &world.pods[1].mac.0) > 0);
    let name = world.nodes[1].layout.name.clone();
    assert!(holding(&frames, name.as_bytes()) > 0);
    assert!(!status(&world, 0).overlay.encrypted);
}

/// Keys change twenty times under constant traffic. Every frame arrives exactly once.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn no_frame_is_lost_when_keys_are_replaced() {
    let password = Password::new("a long password for tests\n");
    let [flag, path] = password.args();
    let world = cluster(2, 1, &[flag, path, "--rekey-interval", "1s"]);
    let (from, to) = (&world.pods[0], &world.pods[1]);
    assert!(pings(&from.netns, v4(to), 56));
    let sending = packets(&from.netns, IFNAME);
    let mut receiving = packets(&to.netns, IFNAME);
    let before = counter(&status(&world, 0), "handshake_completed")
        + counter(&status(&world, 1), "handshake_completed");
    let rotations = || {
        let completed = |node| counter(&status(&world, node), "handshake_completed");
        completed(0) + completed(1) - before
    };
    let ours = |frame: &[u8]| frame[12..14] == NUMBERED.to_be_bytes() && frame[6..12] == from.mac.0;
    let (mut sent, end) = (0_u32, Instant::now() + PATIENCE);
    while rotations() < 5 {
        assert!(Instant::now() < end, "{} rotations", rotations());
        for _ in 0..200 {
            let mut frame = header(to.mac, from.mac, NUMBERED).to_vec();
            frame.extend(sent.to_be_bytes());
            frame.extend([0; 100]);
            sending.send(&frame).unwrap();
            let arrived = receive(&mut receiving, PATIENCE, ours);
            assert_eq!(arrived, Some(frame), "number {sent}");
            sent += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    for node in [0, 1] {
        for (name, value) in status(&world, node).counters {
            let failed = name.starts_with("drop_seal") && name != "drop_seal_no_session";
            assert!(!failed || value == 0, "{name} {value}");
        }
    }
}

/// Frames of a burst share datagrams. All arrive exactly once and in order.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn frames_of_a_burst_share_datagrams_and_arrive_in_order() {
    let password = Password::new("a long password for tests\n");
    // A change of the worker could reorder a burst.
    let world = cluster(2, 1, &[&password.args()[..], &["--queues", "1"]].concat());
    let (from, to) = (&world.pods[0], &world.pods[1]);
    assert!(pings(&from.netns, v4(to), 56));
    let sending = packets(&from.netns, IFNAME);
    let mut receiving = packets(&to.netns, IFNAME);
    let source = from.mac.0;
    let mut next = 0_u32;
    for _ in 0..100 {
        for number in next..next + 100 {
            let mut frame = header(to.mac, from.mac, NUMBERED).to_vec();
            frame.extend(number.to_be_bytes());
            frame.extend([0; 50]);
            sending.send(&frame).unwrap();
        }
        for number in next..next + 100 {
            let ours =
                |frame: &[u8]| frame[12..14] == NUMBERED.to_be_bytes() && frame[6..12] == source;
            let frame = receive(&mut receiving, PATIENCE, ours);
            let frame = frame.unwrap_or_else(|| panic!("{number} did not arrive"));
            assert_eq!(frame[14..18], number.to_be_bytes());
        }
        next += 100;
    }
    let shared = counter(&status(&world, 1), "rx_aggregates");
    assert!((1..5_000).contains(&shared), "{shared}");
}

/// Relays cannot read the frames, and pods notice no difference.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i4_relays_cannot_read_frames() {
    let password = Password::new("a long password for tests\n");
    let mut world = cluster(3, 1, &password.args());
    let flow = Flow::start(&world.pods[0], &world.pods[2]);
    flow.assert_continues("directly");
    part(&world, 0, 2, "");
    eventually("both relay through the second", || {
        let through = relayed_by(&world, 1);
        way(&world, 0, 2) == through && way(&world, 2, 0) == through
    });
    flow.assert_continues("through the relay");
    // The restarted node gets a session with the far one only through the relay.
    let frames = capture(&mut world, 1, |world| {
        world.end_router(0, Signal::SIGKILL).unwrap();
        send_marks(world);
        world.start_router_again(0, &[]).unwrap();
        eventually("the relay is found again", || {
            send_marks(world);
            let through = relayed_by(world, 1);
            way(world, 0, 2) == through && way(world, 2, 0) == through
        });
        assert_all_reach(world);
        send_marks(world);
    });
    flow.assert_continues("through the relay again");
    flow.end();
    assert!(counter(&status(&world, 1), "relayed_datagrams") > 0);
    assert_eq!(holding(&frames, MARK), 0);
    assert_eq!(holding(&frames, &world.pods[2].mac.0), 0);
}

/// Sessions work through NAT like links do.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn node_behind_nat_has_sessions_with_all() {
    let password = Password::new("a long password for tests\n");
    let [flag, path] = password.args();
    let mut world = cluster(3, 1, &[flag, path, "--rekey-interval", "2s"]);
    world.end_router(2, Signal::SIGKILL).unwrap();
    let gateway = move_behind_nat(&world, 2, 77);
    world.start_router_again(2, &[]).unwrap();
    eventually("all reach the third and it reaches them", || {
        [(0, 2), (1, 2), (2, 0), (2, 1)]
            .iter()
            .all(|&(a, b)| way(&world, a, b) == DIRECT)
    });
    assert_all_reach(&world);
    let flow = Flow::start(&world.pods[0], &world.pods[2]);
    let replaced = counter(&status(&world, 2), "handshake_answered")
        + counter(&status(&world, 2), "handshake_completed");
    eventually("keys are replaced", || {
        let status = status(&world, 2);
        let now = counter(&status, "handshake_answered") + counter(&status, "handshake_completed");
        now > replaced + 4
    });
    flow.assert_continues("with new keys");
    flow.end();
    drop(gateway);
}

/// Nodes with another password or none are refused, and both sides report the reason.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn different_passwords_are_refused_by_both_sides() {
    let (one, other) = (
        Password::new("a long password for tests\n"),
        Password::new("quite another password\n"),
    );
    let mut world = cluster(2, 1, &[]);
    for (of_second, why) in [(None, "password"), (Some(&other), "the password differs")] {
        for (node, password) in [(0, Some(&one)), (1, of_second)] {
            world.end_router(node, Signal::SIGTERM).unwrap();
            // The two have met without a password, and would miss each other.
            let _ = fs::remove_file(world.nodes[node].layout.state_dir.join("nodes"));
            let args = password.map(Password::args);
            let args = args.as_ref().map_or(&[][..], |args| &args[..]);
            world.start_router_again(node, args).unwrap();
        }
        eventually("both say why", || {
            [0, 1].iter().all(|&node| {
                world.nodes[node].status().is_ok_and(|status| {
                    let mut conditions = status.conditions.iter();
                    conditions.any(|condition| condition.message.contains(why))
                })
            })
        });
        let mut pods = [0, 1].map(|pod| packets(&world.pods[pod].netns, IFNAME));
        let back = [&header(Mac::BROADCAST, world.pods[1].mac, MARKED), MARK].concat();
        pods[1].send(&back).unwrap();
        for _ in 0..10 {
            send_marks(&world);
        }
        assert!(!is_up(&world, 0, 1) && !is_up(&world, 1, 0));
        assert!(!pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56));
        for (socket, other) in pods.iter_mut().zip(world.pods.iter().rev()) {
            let of_other = |frame: &[u8]| frame[6..12] == other.mac.0;
            assert_eq!(receive(socket, Duration::ZERO, of_other), None);
        }
        for node in [0, 1] {
            let peers = status(&world, node).peers;
            let known = peers.iter().any(|peer| peer.id.is_some());
            assert!(!known, "a stranger's name or identity is known: {peers:?}");
        }
    }
}

/// With `--allow-identity`, the password alone is not enough.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_not_in_allow_identity_is_refused() {
    let password = Password::new("a long password for tests\n");
    let mut world = cluster(2, 1, &password.args());
    let [first, second] = [0, 1].map(|node| status(&world, node).node.fingerprint);
    world.end_router(0, Signal::SIGTERM).unwrap();
    let allowed = ["--allow-identity", second.as_str()];
    world.start_router_again(0, &allowed).unwrap();
    eventually("those who are named meet", || {
        is_up(&world, 0, 1) && is_up(&world, 1, 0)
    });
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.end_router(1, Signal::SIGTERM).unwrap();
    world
        .start_router_again(0, &["--allow-identity", first.as_str()])
        .unwrap();
    world.start_router_again(1, &[]).unwrap();
    eventually("both say why", || {
        [0, 1].iter().all(|&node| {
            world.nodes[node].status().is_ok_and(|status| {
                let mut conditions = status.conditions.iter();
                conditions.any(|condition| condition.message.contains("--allow-identity"))
            })
        })
    });
    assert!(!is_up(&world, 0, 1) && !is_up(&world, 1, 0));
}

/// Changes the password under traffic.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn password_changes_without_an_outage() {
    let files = [
        Password::new("the old password of tests\n"),
        Password::new("the old password of tests\n"),
    ];
    let mut world = cluster(2, 1, &[]);
    for (node, file) in files.iter().enumerate() {
        world.end_router(node, Signal::SIGTERM).unwrap();
        let [flag, path] = file.args();
        let args = [flag, path, "--rekey-interval", "1s"];
        world.start_router_again(node, &args).unwrap();
    }
    eventually("they meet", || is_up(&world, 0, 1) && is_up(&world, 1, 0));
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    let began = Instant::now();
    let sessions = || {
        counter(&status(&world, 0), "handshake_completed")
            + counter(&status(&world, 1), "handshake_completed")
    };
    for (step, text) in [
        "the old password of tests\nthe new password of tests\n",
        "the new password of tests\nthe old password of tests\n",
        "the new password of tests\n",
    ]
    .into_iter()
    .enumerate()
    {
        for (file, node) in files.iter().zip(&world.nodes) {
            file.write(text);
            eventually("the router takes over the passwords", || {
                let log = fs::read_to_string(&node.layout.log).unwrap();
                log.matches("passwords reloaded").count() > step
            });
            // The first session may have started before.
            let before = sessions();
            eventually("sessions are made with them", || sessions() >= before + 2);
            flow.assert_continues("between two steps");
        }
    }
    let elapsed = began.elapsed().as_secs();
    for node in [0, 1] {
        let since = status(&world, node).peers[0].since_secs;
        assert!(
            since >= elapsed,
            "the link is up for {since} s of {elapsed}"
        );
    }
    assert!(is_up(&world, 0, 1) && is_up(&world, 1, 0));
    flow.end();
}

/// Invalid datagrams only change counters.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn invalid_datagrams_change_nothing() {
    let password = Password::new("a long password for tests\n");
    let mut world = cluster(2, 1, &password.args());
    let frames = capture(&mut world, 1, |world| {
        send_many_marks(world, 20);
        assert_all_reach(world);
    });
    // After the headers of Ethernet, IPv4 and UDP.
    let to = world.nodes[1].layout.address;
    let sealed: Vec<&[u8]> = frames
        .iter()
        .filter(|frame| frame.len() > 42 && frame[30..34] == to.octets())
        // UDP only: the random numbers of a TCP segment may look like sleeve.
        .filter(|frame| frame[23] == 17)
        .map(|frame| &frame[42..])
        .filter(|datagram| {
            sleeve::parse(datagram)
                .is_ok_and(|(header, _)| [Kind::SEALED, Kind::AGGREGATE].contains(&header.kind))
        })
        .collect();
    assert!(sealed.len() > 10, "{} datagrams", sealed.len());

    let stranger = Stranger::join(&world, 200);
    let socket = stranger
        .netns
        .run(|| UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    let target = SocketAddr::from((to, 6783));
    let send = |bytes: &[u8]| {
        // A full receive buffer may lose some, which the counters show.
        socket.send_to(bytes, target).unwrap();
    };
    let has_grown = |before: &Status, name: &str| {
        eventually(name, || {
            let now = counter(&status(&world, 1), name);
            now >= before.counters[name] + sealed.len() as u64 / 2
        });
    };
    let mut pod = packets(&world.pods[1].netns, IFNAME);
    let requests = Forbidden::matching(&world.pods[1].netns, ["icmp type echo-request"]);
    // Before the flow moves the replay window on.
    let before = status(&world, 1);
    sealed.iter().for_each(|datagram| send(datagram));
    has_grown(&before, "drop_seal_replayed");

    let peer = |world: &World| status(world, 1).peers[0].address;
    // If a peer is silent, an undecryptable datagram causes a new handshake.
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    std::thread::sleep(Duration::from_secs(2));
    flow.assert_continues("at first");
    let (before, address) = (status(&world, 1), peer(&world));
    for datagram in &sealed {
        send(datagram);
        let mut flipped = datagram.to_vec();
        *flipped.last_mut().unwrap() ^= 1;
        // With an unused counter; otherwise it would count as a replay.
        flipped[20..28].copy_from_slice(&(1_u64 << 30).to_be_bytes());
        send(&flipped);
        let mut renamed = datagram.to_vec();
        renamed[2] ^= 0x55;
        send(&renamed);
        let mut plain = datagram.to_vec();
        plain[0] = Kind::PLAIN.0;
        plain[2..4].fill(0);
        send(&plain);
        send(&datagram[..40]);
        send(&datagram[..19]);
        let mut handshake = datagram.to_vec();
        handshake[0] = Kind::HANDSHAKE.0;
        send(&handshake);
        let mut unknown = datagram.to_vec();
        unknown[4] ^= 0xff;
        send(&unknown);
    }
    for name in [
        "drop_seal_bad_tag",
        "drop_seal_unknown_epoch",
        "drop_plain_refused",
        "drop_seal_truncated",
        "drop_sleeve_truncated",
        "drop_seal_no_session",
        "drop_handshake_forged",
    ] {
        has_grown(&before, name);
    }
    flow.assert_continues("all the same");
    flow.end();
    let is_replayed = |frame: &[u8]| frame.ends_with(MARK);
    assert_eq!(receive(&mut pod, Duration::ZERO, is_replayed), None);
    requests.assert_none();
    assert_eq!(peer(&world), address, "the peer has moved");
    let after = status(&world, 1);
    assert_eq!(
        counter(&after, "handshake_completed") + counter(&after, "handshake_answered"),
        counter(&before, "handshake_completed") + counter(&before, "handshake_answered"),
        "a session was made anew"
    );
    assert!(is_up(&world, 0, 1) && is_up(&world, 1, 0));
}
