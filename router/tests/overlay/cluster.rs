//! Clusters for tests. They use the world of `weft lab` with unique names.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use control::Status;
use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;
use lab::interrupt::Interrupt;
use lab::layout::{Families, IFNAME, Layout};
use lab::probe::ping::{PAYLOAD, Pinger};
use lab::probe::port;
pub(crate) use lab::probe::{PATIENCE, eventually};
use lab::progress::Progress;
use lab::world::{Pod, World, WorldOptions};

use crate::forbidden::Forbidden;

/// The router under test, which also serves as the plugin.
pub(crate) const WEFT: &str = env!("CARGO_BIN_EXE_weft");

/// A cluster with this number of nodes and pods per node. Removed when dropped.
pub(crate) fn cluster(nodes: u16, pods: u16, router_args: &[&str]) -> World {
    cluster_on(nodes, pods, 1500, router_args)
}

/// Like [`cluster`], but the routers carry all packets between nodes, and never the kernel.
pub(crate) fn switched(nodes: u16, pods: u16, router_args: &[&str]) -> World {
    let args = [router_args, &["--datapath", "userspace"]].concat();
    cluster(nodes, pods, &args)
}

/// Like [`cluster`], with this MTU of the underlay.
pub(crate) fn cluster_on(nodes: u16, pods: u16, underlay_mtu: u16, args: &[&str]) -> World {
    cluster_over(Families::Ipv4, (nodes, pods), underlay_mtu, args)
}

/// Like [`cluster_on`], on an underlay with these families.
pub(crate) fn cluster_over(
    underlay: Families,
    (nodes, pods): (u16, u16),
    underlay_mtu: u16,
    args: &[&str],
) -> World {
    build(&options(underlay, (nodes, pods), underlay_mtu, args))
}

/// Like [`cluster`] with one pod per node, and each router has a supervisor.
pub(crate) fn supervised(nodes: u16, args: &[&str]) -> World {
    build(&WorldOptions {
        supervised: true,
        ..options(Families::Ipv4, (nodes, 1), 1500, args)
    })
}

pub(crate) fn options(
    underlay: Families,
    (nodes, pods): (u16, u16),
    underlay_mtu: u16,
    args: &[&str],
) -> WorldOptions {
    let name = unique("wt");
    let layout = Layout {
        name,
        nodes,
        pods,
        underlay_mtu,
        underlay,
    };
    WorldOptions {
        layout,
        weft: PathBuf::from(WEFT),
        cni: None,
        detached: false,
        supervised: false,
        policies: None,
        encrypted: false,
        router_args: args.iter().map(OsString::from).collect(),
    }
}

pub(crate) fn build(options: &WorldOptions) -> World {
    World::build(options, &Interrupt::default(), &mut Progress::silent())
        .unwrap_or_else(|error| panic!("the cluster cannot be built (are you root?): {error:#}"))
}

/// A name that no other test and no other process uses.
pub(crate) fn unique(prefix: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!(
        "{prefix}{}x{}",
        std::process::id(),
        NEXT.fetch_add(1, Relaxed)
    )
}

/// Another machine on the cluster's underlay: a namespace with `eth0` at 10.99.0.`host`, or at
/// the IPv6 address with this number.
pub(crate) struct Stranger {
    pub(crate) name: String,
    pub(crate) netns: NetNs,
    pub(crate) address: Ipv4Addr,
}

impl Stranger {
    pub(crate) fn join(world: &World, host: u8) -> Self {
        let name = unique("ws");
        let netns = NetNs::create(&name).unwrap();
        let address = Ipv4Addr::new(10, 99, 0, host);
        let underlay = NetNs::open(&NetNs::path(&world.layout().underlay_netns())).unwrap();
        let mut outside = Netlink::open_in(&underlay).unwrap();
        let bridge = outside.link("underlay").unwrap().unwrap().index;
        outside
            .add_veth(&VethRequest {
                master: Some(bridge),
                host_up: true,
                peer_ns: Some(&netns),
                ..VethRequest::new(&format!("s{host}"), IFNAME, world.layout().underlay_mtu)
            })
            .unwrap();
        let mut inside = Netlink::open_in(&netns).unwrap();
        let link = inside.link(IFNAME).unwrap().unwrap();
        for address in world.layout().underlay_addresses(host.into()) {
            inside.add_address(link.index, address).unwrap();
        }
        inside.set_up(link.index).unwrap();
        eventually("the underlay's port forwards", || {
            outside.link(&format!("s{host}")).unwrap().unwrap().running
        });
        Self {
            name,
            netns,
            address,
        }
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        NetNs::remove(&self.name).unwrap();
    }
}

/// A pod's IPv4 address.
pub(crate) fn v4(pod: &Pod) -> Ipv4Addr {
    match pod.address.addr() {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => panic!("{address} is not IPv4"),
    }
}

/// Whether a ping with this many bytes of data is answered within [`PATIENCE`].
pub(crate) fn pings(from: &NetNs, to: impl Into<IpAddr>, payload: usize) -> bool {
    let (to, end) = (to.into(), Instant::now() + PATIENCE);
    while Instant::now() < end {
        if pings_soon(from, to, payload) {
            return true;
        }
        // Without a route, a ping fails at once.
        std::thread::sleep(Duration::from_millis(20));
    }
    false
}

/// Like [`pings`], but gives up after five seconds. For checks that need no answer.
pub(crate) fn pings_soon(from: &NetNs, to: impl Into<IpAddr>, payload: usize) -> bool {
    let to = to.into();
    let mut pinger = Pinger::open(from, 77).unwrap();
    (0..5).any(|_| {
        pinger
            .ping(to, payload, Duration::from_secs(1))
            .ok()
            .flatten()
            .is_some()
    })
}

/// Sends one echo request, and panics if it reaches the pod.
#[track_caller]
pub(crate) fn assert_blocked(from: &NetNs, to: &Pod) {
    let requests = Forbidden::matching(&to.netns, ["icmp type echo-request"]);
    let mut pinger = Pinger::open(from, 78).unwrap();
    pinger
        .ping(v4(to), PAYLOAD, Duration::from_millis(300))
        .unwrap();
    requests.assert_none();
}

/// Panics with the routers' logs unless every pod reaches every other.
pub(crate) fn assert_all_reach(world: &World) {
    for a in &world.pods {
        for b in &world.pods {
            for address in b.addresses() {
                assert!(
                    pings(&a.netns, address, PAYLOAD),
                    "{} does not reach {address} of {}\n{}",
                    a.layout.name,
                    b.layout.name,
                    world.log_tails()
                );
            }
        }
    }
}

/// A UDP socket in a namespace, on which a datagram is expected.
pub(crate) fn udp(netns: &NetNs, address: impl Into<SocketAddr>) -> UdpSocket {
    let socket = port::udp(netns, address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

/// A packet socket on an interface of a namespace.
pub(crate) fn packets(netns: &NetNs, interface: &str) -> PacketSocket {
    let index = Netlink::open_in(netns)
        .unwrap()
        .link(interface)
        .unwrap()
        .unwrap()
        .index;
    let socket = netns.run(|| PacketSocket::bind(index)).unwrap().unwrap();
    // A full buffer would hide a forbidden frame.
    hostnet::buffers::set_receive(&socket, 16 << 20).unwrap();
    socket
}

/// Waits for a frame for which `wanted` is true; `None` if there is none in time.
pub(crate) fn receive(
    socket: &mut PacketSocket,
    patience: Duration,
    wanted: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let end = Instant::now() + patience;
    loop {
        let left = end.saturating_duration_since(Instant::now());
        // Queued frames count even after the deadline.
        let packet = socket.recv(left).unwrap()?;
        assert!(end.elapsed() < PATIENCE, "other frames keep the queue full");
        if wanted(packet.bytes) && !packet.outgoing {
            return Some(packet.bytes.to_vec());
        }
    }
}

/// Applies nftables rules in a namespace.
pub(crate) fn nft(netns: &NetNs, rules: &str) {
    let run = netns.run(|| Command::new("nft").arg(rules).output());
    let output = run.unwrap().expect("nft is installed");
    assert!(
        output.status.success(),
        "{rules}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Runs a script in a namespace, and returns its output.
pub(crate) fn sh(netns: &NetNs, script: &str) -> String {
    lab::inside::shell(netns, script).unwrap()
}

/// The source that a server sees of a TCP connection that carries data both ways.
pub(crate) fn seen_as(from: &NetNs, to: &NetNs, address: IpAddr) -> Option<IpAddr> {
    use std::io::{Read as _, Write as _};
    const LIMIT: Duration = Duration::from_secs(2);
    let listener = port::tcp(to, (address, 0)).unwrap();
    // A connection inherits this at its handshake, so it is set before.
    socket2::SockRef::from(&listener)
        .set_read_timeout(Some(LIMIT))
        .unwrap();
    let server = listener.local_addr().unwrap();
    let connect = || std::net::TcpStream::connect_timeout(&server, LIMIT);
    let mut client = from.run(connect).unwrap().ok()?;
    client.write_all(b"?").ok()?;
    let (mut accepted, source) = listener.accept().ok()?;
    accepted.read_exact(&mut [0]).ok()?;
    accepted.write_all(b"!").ok()?;
    client.set_read_timeout(Some(LIMIT)).unwrap();
    client.read_exact(&mut [0]).ok().map(|()| source.ip())
}

/// A counter of a node's router.
pub(crate) fn counter(status: &Status, name: &str) -> u64 {
    status
        .counters
        .get(name)
        .copied()
        .unwrap_or_else(|| panic!("no counter {name}"))
}
