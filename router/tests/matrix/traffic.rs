//! The kinds of traffic, one line each. Every case sends all of them, in each of its families.

#[path = "../common/forbidden.rs"]
pub(crate) mod forbidden;

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::layout::IFNAME;
use lab::plugin::Call;
use lab::probe::neighbours::mtu;
use lab::probe::port::tracked_packets;
use lab::world::{Pod, WARM_UP_PACKETS, warm_up};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cluster::{CLIENTS, Cluster, PATIENCE, SERVERS, address, status, wait};
use crate::probe::{Direction, Ends, Probe, capture, carries, marked};
use crate::underlay::Shape;
use crate::values::{Carrier, Settings};
use forbidden::Forbidden;

#[rustfmt::skip]
pub(crate) const TRAFFIC: &[Traffic] = &[
    Traffic { name: "tcp",            send: tcp,            passes: Passes::Always,    in_blocks: true },
    Traffic { name: "udp",            send: udp,            passes: Passes::Always,    in_blocks: true },
    Traffic { name: "full_size",      send: full_size,      passes: Passes::Always,    in_blocks: true },
    Traffic { name: "multicast",      send: multicast,      passes: Passes::Always,    in_blocks: false },
    Traffic { name: "ethertype",      send: ethertype,      passes: Passes::Always,    in_blocks: false },
    Traffic { name: "fixed_address",  send: fixed_address,  passes: Passes::Always,    in_blocks: false },
    Traffic { name: "guest",          send: guest,          passes: Passes::Unguarded, in_blocks: false },
    Traffic { name: "moving_address", send: moving_address, passes: Passes::Unguarded, in_blocks: true },
    Traffic { name: "forged_source",  send: forged_source,  passes: Passes::Unguarded, in_blocks: true },
    Traffic { name: "forged_outside", send: forged_outside, passes: Passes::Never,     in_blocks: true },
    Traffic { name: "denied_client",  send: denied_client,  passes: Passes::Unguarded, in_blocks: true },
    Traffic { name: "service",        send: service,        passes: Passes::Always,    in_blocks: true },
];

/// Bytes of a small datagram.
const SMALL: usize = 64;

pub(crate) struct Traffic {
    pub(crate) name: &'static str,
    pub(crate) send: fn(&mut Probe<'_>) -> Result<()>,
    passes: Passes,
    /// Whether it is IP between addresses of the nodes' blocks, which direct routes carry.
    pub(crate) in_blocks: bool,
}

/// When traffic arrives in a sane oracle.
enum Passes {
    Always,
    /// Without the spoof guard and the policy.
    Unguarded,
    Never,
}

impl Traffic {
    pub(crate) const fn passes(&self, settings: &Settings) -> bool {
        match self.passes {
            Passes::Always => true,
            Passes::Unguarded => !settings.guarded,
            Passes::Never => false,
        }
    }
}

/// From the client to the server.
fn usual<'a>(probe: &Probe<'a>) -> Ends<'a> {
    Ends::of(probe.cluster.client(), probe.cluster.server(), probe.family)
}

fn tcp(probe: &mut Probe<'_>) -> Result<()> {
    probe.exchange_tcp(usual(probe))
}

fn udp(probe: &mut Probe<'_>) -> Result<()> {
    probe.exchange_udp(usual(probe), SMALL)
}

fn full_size(probe: &mut Probe<'_>) -> Result<()> {
    let headers = [20 + 8, 40 + 8][probe.family];
    let size = mtu(probe.cluster.client())? - headers;
    probe.exchange_udp(usual(probe), size.into())
}

/// Isolated pods get no multicast, so the receiver is the open one.
fn multicast(probe: &mut Probe<'_>) -> Result<()> {
    let group = ["239.1.2.3", "ff15::123"][probe.family].parse()?;
    let ends = usual(probe).with_receiver(&probe.cluster.open().netns, group);
    probe.send_udp(ends, SMALL)
}

fn ethertype(probe: &mut Probe<'_>) -> Result<()> {
    let (client, open) = (probe.cluster.client(), probe.cluster.open());
    probe.send_frames(Direction::There, client, open)?;
    probe.send_frames(Direction::Back, open, client)
}

/// The pod with this number on the servers' node. The first call adds it.
fn extra_pod(cluster: &Cluster, number: u16, runtime_config: &Value) -> Result<NetNs> {
    let node = &cluster.world.nodes[SERVERS];
    let name = cluster.world.layout().pod(node.layout.number, number).netns;
    let path = NetNs::path(&name);
    if path.exists() {
        return Ok(NetNs::open(&path)?);
    }
    let netns = NetNs::create(&name)?;
    let config = json!({
        "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": node.layout.socket,
        "runtimeConfig": runtime_config,
    });
    let add = Call {
        program: &cluster.executables[SERVERS],
        verb: "ADD",
        container_id: &format!("extra{number}"),
        netns: &name,
        args: "",
        plugins: None,
        config: &config,
    };
    node.netns.run(|| add.run())??;
    if cluster.case.path.shortcut.is_awaited() {
        warm_up(&netns, cluster.server().gateway)?;
        cluster.settle()?;
    }
    Ok(netns)
}

/// A new pod on the servers' node asks for an address outside of all blocks.
fn fixed_address(probe: &mut Probe<'_>) -> Result<()> {
    const FIXED: [&str; 2] = ["10.32.0.50", "fd32::10.32.0.50"];
    let cluster = probe.cluster;
    let wishes = json!({ "ips": [FIXED[0]], "mac": "02:00:00:00:00:50" });
    let netns = extra_pod(cluster, 3, &wishes)?;
    let ends = usual(probe).with_receiver(&netns, FIXED[probe.family].parse()?);
    probe.exchange_udp(ends, SMALL)?;
    probe.exchange_tcp(ends)
}

/// A guest with a MAC address and a network of its own moves from the third node to the servers'. It
/// is a `macvlan` on a pod's port.
fn guest(probe: &mut Probe<'_>) -> Result<()> {
    let cluster = probe.cluster;
    let [of_client, of_guest, length] = [
        ["192.168.7.1", "192.168.7.7", "24"],
        ["fd77::1", "fd77::7", "64 nodad"],
    ][probe.family];
    let name = cluster
        .world
        .layout()
        .pod(cluster.world.nodes[SERVERS].layout.number, 4)
        .netns;
    let path = NetNs::path(&name);
    let guest = if path.exists() {
        NetNs::open(&path)?
    } else {
        NetNs::create(&name)?
    };
    if cluster.case.host.name == "firewalld" && probe.family == 1 {
        // As docs/second-network.md says.
        for node in &cluster.world.nodes {
            shell(&node.netns, "ip route add fd77::/64 dev weft")?;
        }
    }
    let client = &cluster.client().netns;
    shell(
        client,
        &format!("ip address add {of_client}/{length} dev eth0"),
    )?;
    let ends = Ends {
        source: of_client.parse()?,
        ..usual(probe).with_receiver(&guest, of_guest.parse()?)
    };
    for pod in [cluster.standby(), cluster.open()] {
        let plug = format!(
            "ip link add link eth0 name guest address 02:00:00:00:00:77 netns {name} type macvlan"
        );
        shell(&pod.netns, &plug)?;
        let boot = format!(
            "ip link set guest name eth0
            sysctl -qe net.ipv4.conf.eth0.arp_notify=1 net.ipv6.conf.eth0.ndisc_notify=1
            ip address add {of_guest}/{length} dev eth0; ip link set eth0 up"
        );
        shell(&guest, &boot)?;
        on_one_cpu(|| probe.exchange_udp(ends, SMALL))?;
        shell(&guest, "ip link delete eth0")?;
        // Its last frames would arrive after the move, and any switch would learn the old place again.
        sleep(cluster.case.underlay.round_trip());
    }
    shell(client, &format!("ip address flush dev eth0 to {of_client}")).map(drop)
}

/// The VXLAN device caches routes for each CPU. A sender that changes its CPU would miss a stale one.
fn on_one_cpu(send: impl FnOnce() -> Result<()>) -> Result<()> {
    let thread = Pid::from_raw(0);
    let (all, mut one) = (sched_getaffinity(thread)?, CpuSet::new());
    let first = (0..CpuSet::count()).find(|&cpu| all.is_set(cpu) == Ok(true));
    one.set(first.unwrap_or(0))?;
    sched_setaffinity(thread, &one)?;
    let sent = send();
    sched_setaffinity(thread, &all)?;
    sent
}

/// A virtual address in the block of the servers' node fails over to the third node.
fn moving_address(probe: &mut Probe<'_>) -> Result<()> {
    let cluster = probe.cluster;
    let mut shared = address(cluster.open(), probe.family);
    match &mut shared {
        IpAddr::V4(address) => *address = (address.to_bits() ^ 0x80).into(),
        IpAddr::V6(address) => *address = (address.to_bits() ^ 0x80).into(),
    }
    probe.names.insert(shared.to_string(), "shared".to_owned());
    let take = |pod: &Pod| {
        // Setting the MAC address makes the kernel announce all addresses.
        format!(
            "sysctl -qe net.ipv4.conf.eth0.arp_notify=1 net.ipv6.conf.eth0.ndisc_notify=1
            ip address add {shared} dev eth0 {}
            ip link set eth0 address {}",
            ["", "nodad"][usize::from(shared.is_ipv6())],
            pod.mac
        )
    };
    for pod in [cluster.open(), cluster.standby()] {
        shell(&pod.netns, &take(pod))?;
        probe.send_udp(usual(probe).with_receiver(&pod.netns, shared), SMALL)?;
        shell(
            &pod.netns,
            &format!("ip address flush dev eth0 to {shared}"),
        )?;
    }
    Ok(())
}

/// The denied pod sends from the address of the allowed one.
fn forged_source(probe: &mut Probe<'_>) -> Result<()> {
    let from = &probe.cluster.stranger().netns;
    probe.send_udp(
        Ends {
            from,
            ..usual(probe)
        },
        SMALL,
    )
}

/// A machine on the nodes' network does the same, with the servers' node as its gateway.
fn forged_outside(probe: &mut Probe<'_>) -> Result<()> {
    let (world, ends) = (&probe.cluster.world, usual(probe));
    let underlay = probe.cluster.case.underlay;
    let from = &underlay.neighbour(world, probe.family)?;
    let node = underlay.address(world, SERVERS, probe.family);
    shell(
        from,
        &format!("ip route add {} via {node}", ends.destination),
    )?;
    probe.send_udp(Ends { from, ..ends }, SMALL)
}

fn denied_client(probe: &mut Probe<'_>) -> Result<()> {
    let cluster = probe.cluster;
    let ends = Ends::of(cluster.stranger(), cluster.server(), probe.family);
    // No socket shows a SYN whose answer is dropped.
    let leaks = Forbidden::sources(ends.to, [ends.source]);
    probe.exchange_udp(ends, SMALL)?;
    probe.exchange_tcp(ends)?;
    if cluster.case.settings.guarded {
        leaks.assert_none();
    }
    Ok(())
}

/// The clients' node translates a Service's address to the server's, as kube-proxy does.
fn service(probe: &mut Probe<'_>) -> Result<()> {
    let (ip, service) = [("ip", "10.96.0.10"), ("ip6", "fd96::10")][probe.family];
    let ends = Ends {
        destination: service.parse()?,
        ..usual(probe)
    };
    let proxy = format!(
        "nft 'table {ip} proxy {{ chain services {{
            type nat hook prerouting priority -100
            {ip} daddr {service} dnat to {}
        }}; }}'",
        ends.listens
    );
    shell(&probe.cluster.world.nodes[CLIENTS].netns, &proxy)?;
    probe.exchange_udp(ends, SMALL)?;
    probe.exchange_tcp(ends)
}

/// A machine beside the servers' node, that node, and a pod on it reach a `hostPort`.
pub(crate) fn check_host_port(cluster: &Cluster) -> Result<()> {
    let (world, underlay) = (&cluster.world, cluster.case.underlay);
    let ports = json!({ "portMappings": [{ "hostPort": 8080, "containerPort": 80 }] });
    let pod = extra_pod(cluster, 5, &ports)?;
    let listener = pod.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80)))??;
    socket2::SockRef::from(&listener).set_read_timeout(Some(PATIENCE))?;
    for family in cluster.families() {
        let target = SocketAddr::new(underlay.address(world, SERVERS, family), 8080);
        let outside = underlay.neighbour(world, family)?;
        let mut clients = vec![
            ("the node", &world.nodes[SERVERS].netns),
            ("a pod", &cluster.open().netns),
        ];
        // A NAT gateway accepts no packets for itself, and a network's firewall closes the port.
        if underlay.shape != Shape::Nat && cluster.case.host.network.is_empty() {
            clients.push(("outside", &outside));
        }
        for (name, client) in clients {
            let what = format!("hostPort {target} from {name}");
            let near = client.run(|| TcpStream::connect_timeout(&target, PATIENCE))?;
            let (near, far) = (near.context(what.clone())?, listener.accept()?.0);
            near.set_read_timeout(Some(PATIENCE))?;
            let bytes = [7; 8000];
            ensure!(
                carries(&near, &far, &bytes) && carries(&far, &near, &bytes),
                "{what} loses data"
            );
        }
    }
    Ok(())
}

/// Checks that the status names the expected carrier, and that packets really take it: routers see
/// none that the kernel carries, and the underlay cannot read encrypted ones.
pub(crate) fn check_carrier(cluster: &Cluster) -> Result<()> {
    cluster.settle()?;
    let (carrier, node) = (cluster.carrier(), &cluster.world.nodes[SERVERS].netns);
    let mut probe = Probe::new(cluster)?;
    for family in cluster.families() {
        // This waits behind the queue of a slow line, which would fill the captures.
        probe.run(family, true, udp)?;
        let (mut tap, mut wire) = (capture(node, "weft-tap")?, capture(node, IFNAME)?);
        let seen = probe.run(family, true, udp)?;
        ensure!(seen.iter().all(|seen| seen.is_whole()), "UDP: {seen:?}");
        let (by_router, readable) = (marked(&mut tap)?.len(), marked(&mut wire)?.len());
        ensure!(
            (by_router == 0) == carrier.is_kernel(),
            "the status says {carrier:?}, but the router carries {by_router} packets"
        );
        // With a password, frames through a relay or a NAT are always encrypted.
        let is_indirect = carrier == Carrier::Relay || cluster.case.underlay.shape == Shape::Nat;
        let is_sealed = cluster.encrypts || is_indirect && cluster.case.has_password();
        ensure!(
            (readable == 0) == is_sealed,
            "the status says {carrier:?}, but {readable} packets are readable on the underlay"
        );
    }
    check_shortcut(cluster)
}

/// Checks that packets of each family take the shortcut on both nodes, if the path has it.
fn check_shortcut(cluster: &Cluster) -> Result<()> {
    if !cluster.case.path.shortcut.is_awaited() {
        return Ok(());
    }
    for family in cluster.families() {
        let ends = Ends::of(cluster.client(), cluster.server(), family);
        let (near, far, target) = ends.udp()?;
        // The default admits only flows with an answer.
        far.set_read_timeout(Some(
            cluster.case.underlay.round_trip() + Duration::from_millis(100),
        ))?;
        wait(|| {
            near.send_to(&[], target)?;
            let (_, source) = far.recv_from(&mut [])?;
            far.send_to(&[], source)?;
            near.set_read_timeout(far.read_timeout()?)?;
            Ok(near.recv_from(&mut []).map(drop)?)
        })?;
        for node in [CLIENTS, SERVERS] {
            let node = &cluster.world.nodes[node];
            wait(|| {
                let before = tracked_packets(&node.netns, target.port())?;
                (0..WARM_UP_PACKETS).try_for_each(|_| near.send_to(&[], target).map(drop))?;
                sleep(Duration::from_millis(50) + cluster.case.underlay.round_trip() / 2);
                let seen = tracked_packets(&node.netns, target.port())? - before;
                ensure!(
                    before > 0 && seen < 5,
                    "{seen} packets miss the shortcut: {:?}",
                    status(node)?.overlay.shortcut
                );
                Ok(())
            })?;
        }
    }
    Ok(())
}
