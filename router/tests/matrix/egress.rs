//! An egress gateway through each kind of event. It is the third node, and the outside is the switch.

use std::net::{IpAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::probe::port;
use lab::world::Pod;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::case::Case;
use crate::cluster::{Cluster, SERVERS, THIRD, address, wait};
use crate::traffic::forbidden::Forbidden;
use crate::underlay::{assign, switch};

/// The switch's number on the underlay.
const OUTSIDE: u16 = 99;
const LIMIT: Duration = Duration::from_secs(2);

/// The cases, all dual-stack. The short form has the first.
pub(crate) fn cases(is_short: bool) -> Vec<Case> {
    let all = [
        ("userspace", "ufw::flat::restart"),
        ("encrypted", "docker::nat::reload"),
        ("relayed", "firewalld::flat::kill"),
        ("direct", "rp_filter::flat::conntrack"),
        ("shortcut", "masquerade::flat::pause"),
        ("shortcut_encrypted", "only_ports::gateway::crash"),
        ("shortcut_direct", "clean::flat::outage"),
        ("kernel", "docker::flat::old_peer"),
    ];
    let names = all.map(|(path, rest)| format!("{path}::dual_manifest::{rest}"));
    let named = |name: &String| Case::named(name).expect("the values exist");
    let count = if is_short { 1 } else { names.len() };
    names.iter().take(count).map(named).collect()
}

pub(crate) fn run(case: Case) -> Result<()> {
    let mut cluster = Cluster::build(case)?;
    let checked = check(&mut cluster);
    checked.with_context(|| cluster.world.log_tails())
}

fn check(cluster: &mut Cluster) -> Result<()> {
    let outside = switch(&cluster.world)?;
    let of_host = |number| cluster.world.layout().underlay_addresses(number);
    let [servers, sources] = [OUTSIDE, 1].map(|host| [0, 1].map(|at| of_host(host)[at].addr()));
    for server in servers {
        shell(&outside, &assign(server, "underlay"))?;
    }
    bind(cluster, sources, servers)?;
    let leave = |cluster: &Cluster| {
        let pods = [cluster.client(), cluster.standby(), cluster.open()];
        for (pod, family) in pods.iter().flat_map(|pod| [(pod, 0), (pod, 1)]) {
            await_source(pod, &outside, servers[family], sources[family])?;
        }
        anyhow::Ok(())
    };
    leave(cluster).context("before the event")?;

    let others = ["ip", "ip6"].into_iter().zip(sources);
    let others = others.map(|(ip, source)| format!("udp dport 9 {ip} saddr != {source}"));
    let forbidden = Forbidden::matching(&outside, others);
    let socket = |family| {
        port::udp(
            &cluster.client().netns,
            (address(cluster.client(), family), 0),
        )
    };
    let sockets = [socket(0)?, socket(1)?];
    sending(&sockets, servers, || (cluster.case.event.happen)(cluster))?;
    leave(cluster).context("after the event")?;
    forbidden.assert_none();

    if cluster.case.host.open {
        for family in cluster.families() {
            let node = cluster
                .case
                .underlay
                .address(&cluster.world, SERVERS, family);
            let (pod, to) = (cluster.standby(), &cluster.world.nodes[SERVERS].netns);
            await_source(pod, to, node, address(pod, family)).context("from a pod to a node")?;
        }
    }
    wait(|| cluster.check_health())
}

/// Makes the third node the gateway to these servers. Its pods take the overlay to all nodes.
fn bind(cluster: &mut Cluster, sources: [IpAddr; 2], servers: [IpAddr; 2]) -> Result<()> {
    let [sources, servers] = [sources, servers].map(|[four, six]| format!("{four},{six}"));
    cluster.settle()?;
    let flags = ["--egress-addresses", &sources, "--pods-to-nodes", "overlay"];
    cluster.further[THIRD] = flags.map(Into::into).into();
    cluster.restart(THIRD, Signal::SIGTERM, Duration::ZERO)?;
    let annotations = json!({"weft/egress": sources, "weft/egress-to": servers});
    let metadata = json!({"name": "lab", "annotations": annotations});
    let manifest = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    let file = cluster.world.layout().dir().join("policies/egress.yaml");
    Ok(fs::write(file, manifest.to_string())?)
}

/// Waits until a server sees a pod's connection come from this source.
fn await_source(pod: &Pod, to: &NetNs, server: IpAddr, source: IpAddr) -> Result<()> {
    wait(|| {
        let listener = port::tcp(to, (server, 0))?;
        socket2::SockRef::from(&listener).set_read_timeout(Some(LIMIT))?;
        let server = listener.local_addr()?;
        let _open = pod
            .netns
            .run(|| TcpStream::connect_timeout(&server, LIMIT))??;
        let seen = listener.accept()?.1.ip();
        ensure!(seen == source, "it is seen as {seen}");
        Ok(())
    })
    .with_context(|| format!("{} to {server}", pod.layout.name))
}

/// Sends datagrams to the servers during an event.
fn sending(
    sockets: &[UdpSocket; 2],
    servers: [IpAddr; 2],
    event: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let sender = scope.spawn(|| {
            while !is_over.load(Relaxed) {
                for (socket, server) in sockets.iter().zip(servers) {
                    socket.send_to(b"egress", (server, 9))?;
                }
                thread::sleep(Duration::from_millis(2));
            }
            anyhow::Ok(())
        });
        let happened = event();
        is_over.store(true, Relaxed);
        happened.and(sender.join().expect("sending does not panic"))
    })
}
