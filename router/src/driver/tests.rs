//! Tests real nodes over TCP on loopback, within this process. They have no data path.

pub(crate) mod addresses;
mod upkeep;

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use mesh::noise::{Fingerprint, Psk};
use mesh::{Hello, Input, MAX_GOSSIP, Mesh, Output, Signer, Target};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::time::Instant;
use wire::{PeerId, PeerName, Trouble, Vni};

use super::questions::TestEvent;
use super::*;
use crate::conditions::Conditions;

/// More time than anything here takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

fn signer(number: u8) -> Signer {
    Signer::new([number; 32], [number; 32])
}

fn id(number: u8) -> PeerId {
    Fingerprint::of(&signer(number).public_key()).id()
}

fn hello(number: u8) -> Hello {
    Hello {
        id: id(number),
        name: format!("n{number}").parse().unwrap(),
        public_key: signer(number).public_key(),
        run: u64::from(number),
        control_port: 6783,
        vxlan_port: 6784,
        vni: Vni::DEFAULT,
        mtu: 1450,
        version: "test".into(),
        sleeve_port: 0,
        seen: None,
        is_target: false,
    }
}

fn config(number: u8, targets: &[SocketAddr]) -> mesh::Config {
    let mut config = mesh::Config::new(hello(number), signer(number), u64::from(number));
    // No test waits until a lost peer is reported as unreachable, or is forgotten.
    config.timing.grace = 3 * TIMEOUT;
    config.timing.settle = 2 * TIMEOUT;
    config.targets = targets
        .iter()
        .map(|address| Target::from(*address))
        .collect();
    config
}

/// A node without peers and without an address pool.
pub(crate) fn lone_node() -> NodeHandle {
    Running::start(1, &[]).handle
}

/// A node that never answers.
pub(crate) fn stuck_node() -> NodeHandle {
    let (requests, unread) = mpsc::channel(1);
    tokio::spawn(async move {
        let _unread = unread;
        std::future::pending::<()>().await;
    });
    NodeHandle {
        requests,
        address: ANY_PORT,
        started: std::time::Instant::now(),
        owners: watch::channel(Vec::new()).1,
        blocks: watch::channel(Vec::new()).1,
        revision: watch::channel(0).1,
        link_use: Default::default(),
        manual_removal: Default::default(),
    }
}

struct Running {
    handle: NodeHandle,
    conditions: Conditions,
    gossip: mpsc::Receiver<TestEvent>,
}

impl Running {
    fn start(number: u8, targets: &[SocketAddr]) -> Self {
        Self::on(ANY_PORT, number, targets)
    }

    fn on(listen: SocketAddr, number: u8, targets: &[SocketAddr]) -> Self {
        Self::with(config(number, targets), listen, None)
    }

    fn with(config: mesh::Config, listen: SocketAddr, keys: Option<ControlKeys>) -> Self {
        let bare = start_bare(config.into(), listen, Path::new("/nowhere"), keys).unwrap();
        Self {
            handle: bare.handle,
            conditions: bare.conditions,
            gossip: bare.gossip,
        }
    }

    fn address(&self) -> SocketAddr {
        self.handle.address()
    }

    /// Waits until a condition is raised, and returns its message.
    async fn condition(&self, kind: Trouble) -> String {
        let start = Instant::now();
        loop {
            if let Some(message) = self.conditions.message(kind) {
                return message;
            }
            assert!(start.elapsed() < TIMEOUT, "{:?}", self.conditions.all());
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn next_gossip(&mut self) -> (PeerName, u8, Vec<u8>) {
        match timeout(TIMEOUT, self.gossip.recv()).await {
            Ok(Some(TestEvent::Gossip {
                name,
                channel,
                payload,
                ..
            })) => (name, channel, payload),
            other => panic!("{other:?}"),
        }
    }

    /// Names of the connected peers, in order.
    async fn connected(&self) -> Vec<String> {
        let peers = self.handle.peers().await;
        let connected = peers.into_iter().filter(|peer| peer.hops == Some(1));
        let mut names: Vec<_> = connected.map(|peer| peer.name.to_string()).collect();
        names.sort_unstable();
        names
    }

    async fn until_connected(&self, names: &[&str]) {
        let start = Instant::now();
        while self.connected().await != names {
            assert!(
                start.elapsed() < TIMEOUT,
                "{:?} instead of {names:?}",
                self.connected().await
            );
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Connects as a peer. After the handshake, the test controls the connection.
async fn scripted_peer(number: u8, to: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(to).await.unwrap();
    let conn = ConnId::Accepted(0);
    let mut mesh = Mesh::new(config(number, &[]), Duration::ZERO);
    mesh.handle(Input::Accepted { conn, remote: to }, Duration::ZERO);
    let mut buffer = vec![0; 4096];
    loop {
        while let Some(output) = mesh.poll_output() {
            match output {
                Output::Send { bytes, .. } => stream.write_all(&bytes).await.unwrap(),
                Output::Close { reason, .. } => panic!("{reason}"),
                _ => {}
            }
        }
        if mesh.peers(Duration::ZERO).iter().any(|peer| peer.connected) {
            return stream;
        }
        let len = stream.read(&mut buffer).await.unwrap();
        let bytes = buffer[..len].to_vec();
        mesh.handle(Input::Received { conn, bytes }, Duration::ZERO);
    }
}

/// Reads until the other side closes the connection.
async fn until_closed(mut stream: TcpStream) {
    let mut rest = Vec::new();
    let end = timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
    // A reset counts too.
    let _ = end.expect("the connection is closed");
}

#[tokio::test]
async fn one_address_is_enough() {
    let a = Running::start(1, &[]);
    let b = Running::start(2, &[a.address()]);
    let c = Running::start(3, &[b.address()]);
    a.until_connected(&["n2", "n3"]).await;
    b.until_connected(&["n1", "n3"]).await;
    c.until_connected(&["n1", "n2"]).await;
}

#[tokio::test]
async fn gossip_of_any_size_passes_both_ways() {
    let mut a = Running::start(1, &[]);
    let mut b = Running::start(2, &[a.address()]);
    a.until_connected(&["n2"]).await;
    b.until_connected(&["n1"]).await;
    let large: Vec<u8> = (0..MAX_GOSSIP).map(|i| i.to_le_bytes()[0]).collect();
    a.handle.gossip(None, 1, large.clone()).await.unwrap();
    b.handle
        .gossip(Some(id(1)), 2, b"small".to_vec())
        .await
        .unwrap();
    assert_eq!(
        a.next_gossip().await,
        ("n2".parse().unwrap(), 2, b"small".to_vec())
    );
    assert_eq!(b.next_gossip().await, ("n1".parse().unwrap(), 1, large));
}

#[tokio::test]
async fn leaving_node_is_noticed_at_once() {
    let a = Running::start(1, &[]);
    let b = Running::start(2, &[a.address()]);
    b.until_connected(&["n1"]).await;
    timeout(TIMEOUT, a.handle.leave()).await.unwrap();
    let start = Instant::now();
    while !b.handle.peers().await.is_empty() {
        assert!(start.elapsed() < TIMEOUT);
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(a.handle.peers().await, []);
}

#[tokio::test]
async fn i7_restarted_router_reconnects() {
    let a = Running::start(1, &[]);
    let address = a.address();
    let b = Running::start(2, &[address]);
    b.until_connected(&["n1"]).await;
    // Dropping all handles stops the driver without notifying the peers.
    drop(a);
    let start = Instant::now();
    // The port may stay open for a moment longer than the connection.
    while !b.connected().await.is_empty() || TcpStream::connect(address).await.is_ok() {
        assert!(start.elapsed() < TIMEOUT);
        sleep(Duration::from_millis(10)).await;
    }
    let _again = Running::on(address, 1, &[]);
    b.until_connected(&["n1"]).await;
}

#[tokio::test]
async fn port_in_use_is_named_with_the_remedy() {
    let a = Running::start(1, &[]);
    let nowhere = Path::new("/nowhere");
    let error = start_bare(config(2, &[]).into(), a.address(), nowhere, None).unwrap_err();
    let text = format!("{error:#}");
    for part in [&a.address().port().to_string(), "--control-port", "in use"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[tokio::test]
#[ignore = "slow: .ci/run"]
async fn i5_peer_that_does_not_read_is_disconnected() {
    let a = Running::start(1, &[]);
    let mut b = Running::start(2, &[a.address()]);
    let deaf = scripted_peer(9, a.address()).await;
    a.until_connected(&["n2", "n9"]).await;
    b.until_connected(&["n1"]).await;
    let start = Instant::now();
    for round in 0u32.. {
        assert!(
            start.elapsed() < TIMEOUT,
            "the peer that does not read is still connected"
        );
        let mut payload = round.to_be_bytes().to_vec();
        payload.resize(MAX_GOSSIP, 0);
        a.handle.gossip(None, 0, payload).await.unwrap();
        let (_, _, payload) = b.next_gossip().await;
        assert_eq!(payload[..4], round.to_be_bytes());
        if a.connected().await == ["n2"] {
            break;
        }
    }
    let view = a.handle.view().await.unwrap();
    assert_eq!(view.connections.cut_off, 1);
    assert!(
        view.connections.cargo_dropped > 0,
        "relayed messages are dropped"
    );
    let peer = view
        .peers
        .iter()
        .find(|peer| peer.name.as_str() == "n9")
        .unwrap();
    assert!(
        peer.reason.as_ref().unwrap().contains("did not read"),
        "{:?}",
        peer.reason
    );
    until_closed(deaf).await;
}

#[tokio::test]
async fn i6_invalid_data_closes_only_its_own_connection() {
    let a = Running::start(1, &[]);
    let b = Running::start(2, &[a.address()]);
    b.until_connected(&["n1"]).await;
    let mut four_gigabytes = mesh::preamble().to_vec();
    four_gigabytes.extend([0xff, 0xff, 0xff, 0xff, 9, 0, 0]);
    for bytes in [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        vec![0; 8],
        four_gigabytes,
    ] {
        let mut stream = TcpStream::connect(a.address()).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        until_closed(stream).await;
    }
    // The same from an accepted peer.
    let mut peer = scripted_peer(9, a.address()).await;
    peer.write_all(&[0xff, 0xff, 0xff, 0xff, 9, 0, 0])
        .await
        .unwrap();
    until_closed(peer).await;
    assert_eq!(a.connected().await, ["n2"]);
    assert_eq!(a.handle.view().await.unwrap().counters.malformed, 4);
}

/// The task that takes gossip may be stuck. Then messages are dropped and counted.
#[tokio::test]
async fn i5_unread_gossip_does_not_stop_the_node() {
    let a = Running::start(1, &[]);
    let b = Running::start(2, &[a.address()]);
    b.until_connected(&["n1"]).await;
    let start = Instant::now();
    while a.handle.view().await.unwrap().gossip_dropped == 0 {
        assert!(start.elapsed() < TIMEOUT);
        b.handle.gossip(None, 0, vec![1; 100]).await.unwrap();
    }
    let c = Running::start(3, &[a.address()]);
    c.until_connected(&["n1", "n2"]).await;
}

#[tokio::test]
async fn leaving_does_not_wait_for_a_stuck_peer() {
    let a = Running::start(1, &[]);
    let _deaf = scripted_peer(9, a.address()).await;
    a.until_connected(&["n9"]).await;
    for _ in 0..3 {
        a.handle.gossip(None, 0, vec![0; MAX_GOSSIP]).await.unwrap();
    }
    tokio::time::pause();
    let start = Instant::now();
    a.handle.leave().await;
    assert!(
        start.elapsed() < LEAVE_TIMEOUT + Duration::from_secs(2),
        "{:?}",
        start.elapsed()
    );
}

#[tokio::test]
async fn unreachable_targets_have_a_reason() {
    // Does not listen, and keeps other tests from taking the port.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(ANY_PORT).unwrap();
    let unused = closed.local_addr().unwrap();
    let a = Running::start(1, &[unused]);
    a.handle
        .connect_target("does-not-exist.invalid".parse().unwrap())
        .await;
    let start = Instant::now();
    let reasons = loop {
        let view = a.handle.view().await.unwrap();
        let reasons: Vec<_> = view
            .targets
            .into_iter()
            .filter_map(|view| view.reason)
            .collect();
        if reasons.len() == 2 {
            break reasons.join("; ");
        }
        assert!(start.elapsed() < TIMEOUT, "{reasons:?}");
        sleep(Duration::from_millis(10)).await;
    };
    for part in [
        &unused.to_string(),
        "refused",
        "does-not-exist.invalid",
        "resolved",
    ] {
        assert!(reasons.contains(part), "{part}: {reasons}");
    }
}

#[tokio::test]
async fn node_does_not_connect_to_itself() {
    let a = Running::start(1, &[]);
    a.handle.connect_target(a.address().into()).await;
    let start = Instant::now();
    while a.handle.view().await.unwrap().counters.dialled_myself == 0 {
        assert!(start.elapsed() < TIMEOUT);
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(a.handle.peers().await, []);
}

/// The keys and settings of node `number` with these passwords.
fn keys(number: u8, passwords: &[u8]) -> (ControlKeys, mesh::Config) {
    let secrets = mesh::noise::Secrets {
        private: [number; 32],
        public: signer(number).public_key(),
        passwords: passwords.iter().map(|n| Psk::new([*n; 32])).collect(),
    };
    let allowed = None;
    let keys = ControlKeys {
        secrets,
        allowed,
        plain_too: false,
    };
    (keys, config(number, &[]))
}

fn running(
    keys: Option<ControlKeys>,
    mut config: mesh::Config,
    target: Option<SocketAddr>,
) -> Running {
    config.targets.extend(target.map(Target::from));
    Running::with(config, ANY_PORT, keys)
}

#[tokio::test]
async fn members_with_the_same_password_connect() {
    let (of_a, config_a) = keys(1, &[1, 2]);
    let (of_b, config_b) = keys(2, &[2]);
    let a = running(Some(of_a), config_a, None);
    let b = running(Some(of_b), config_b, Some(a.address()));
    a.until_connected(&["n2"]).await;
    b.until_connected(&["n1"]).await;
    // Connections with a removed password are closed.
    a.handle.set_passwords(vec![Psk::new([9; 32])]).await;
    let start = Instant::now();
    while !a.connected().await.is_empty() {
        assert!(start.elapsed() < TIMEOUT);
        sleep(Duration::from_millis(10)).await;
    }
}

/// A restored machine would reuse the counters of its encrypted connections.
#[tokio::test]
async fn restored_machine_opens_new_connections() {
    let (of_a, config_a) = keys(1, &[1]);
    let (of_b, config_b) = keys(2, &[1]);
    let a = running(Some(of_a), config_a, None);
    let b = running(Some(of_b), config_b, Some(a.address()));
    a.until_connected(&["n2"]).await;
    b.until_connected(&["n1"]).await;
    a.handle
        .restored(1, [1; 32], crate::handover::Signs::now(None))
        .await;
    assert!(a.connected().await.is_empty());
    a.until_connected(&["n2"]).await;
}

#[tokio::test]
async fn different_or_missing_password_is_reported_by_both_sides() {
    for of_b in [Some(2), None] {
        let (of_a, config_a) = keys(1, &[1]);
        let (keys_b, config_b) = keys(2, &[of_b.unwrap_or(0)]);
        let a = running(Some(of_a), config_a, None);
        let keys_b = of_b.map(|_| keys_b);
        let b = running(keys_b, config_b, Some(a.address()));
        for side in [&a, &b] {
            let message = side.condition(Trouble::OtherPassword).await;
            assert!(message.contains("password"), "{message}");
        }
        assert!(a.connected().await.is_empty() && b.connected().await.is_empty());
    }
}

#[tokio::test]
async fn node_not_in_allow_identity_is_told_so() {
    let (mut of_a, config_a) = keys(1, &[1]);
    let (of_b, config_b) = keys(2, &[1]);
    of_a.allowed = Some(BTreeSet::new());
    let a = running(Some(of_a), config_a, None);
    // Other programs send no handshake, which is not reported.
    let mut stream = TcpStream::connect(a.address()).await.unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    until_closed(stream).await;
    let b = running(Some(of_b), config_b, Some(a.address()));
    for side in [&a, &b] {
        let message = side.condition(Trouble::NotAllowed).await;
        assert!(message.contains("--allow-identity"), "{message}");
        let view = side.handle.view().await.unwrap();
        assert_eq!(view.password_refusal, None);
    }
}

/// Opens idle connections one after the other, as fast as the other side accepts them, and counts
/// them.
async fn flood(to: SocketAddr, from: IpAddr, open: &AtomicU64) {
    let mut held = VecDeque::new();
    loop {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::new(from, 0)).unwrap();
        if let Ok(stream) = socket.connect(to).await {
            held.push_back(stream);
            open.fetch_add(1, Relaxed);
        }
        // This process has a limit on open files.
        if held.len() > 200 {
            held.pop_front();
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// A node joins even while others flood the mesh port.
#[tokio::test(flavor = "multi_thread")]
async fn i6_nodes_can_join_during_a_flood_of_connections() {
    for password in [false, true] {
        let (of_a, config_a) = keys(1, &[1]);
        let a = running(password.then_some(of_a), config_a, None);
        let open = Arc::new(AtomicU64::new(0));
        let (to, counted) = (a.address(), Arc::clone(&open));
        let flood = tokio::spawn(async move {
            flood(to, Ipv4Addr::new(127, 0, 0, 2).into(), &counted).await;
        });
        // More than the number or the rate that is served.
        while open.load(Relaxed) < 400 {
            sleep(Duration::from_millis(10)).await;
        }
        let (of_b, config_b) = keys(2, &[1]);
        let b = running(password.then_some(of_b), config_b, Some(a.address()));
        b.until_connected(&["n1"]).await;
        assert!(a.handle.view().await.unwrap().connections.unproven_dropped > 0);
        flood.abort();
    }
}
