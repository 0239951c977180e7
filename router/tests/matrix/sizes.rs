//! Sends every size around the MTU between nodes, pods and Services. All of it has to arrive.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::inside::shell;
use lab::probe::neighbours::mtu;
use nix::sys::socket::{setsockopt, sockopt};

use crate::cluster::{CLIENTS, Cluster, PATIENCE, SERVERS, THIRD, address, wait};
use crate::probe::{Ends, carries};
use crate::underlay::Shape;
use crate::values::Carrier;

/// The sizes begin this far below the pods' MTU. No encapsulation takes more.
const BELOW: usize = 100;
/// Bytes that need several fragments or segments.
const LARGE: usize = 4000;
/// The silence after which missing sizes are sent again.
const ROUND: Duration = Duration::from_millis(500);
/// Room for all sizes in a socket.
const BUFFER: usize = 4 << 20;

/// Ends with their description.
type Pair<'a> = (&'static str, Ends<'a>);

/// Nodes come first, because the path MTUs that they learn must not harm pods.
pub(crate) fn check(cluster: &Cluster) -> Result<()> {
    for of in [with_nodes, between_pods] {
        // A sweep can fill a slow line until direct routes fail. When they return, Linux ends the
        // connections that a NodePort has masqueraded meanwhile.
        wait(|| cluster.check_status())?;
        let pairs = cluster.families().map(|family| of(cluster, family));
        let pairs = pairs.collect::<Result<Vec<_>>>()?.concat();
        let errors: Vec<_> = thread::scope(|scope| {
            let start = |(name, ends)| {
                scope.spawn(move || {
                    let error = exchange(cluster, ends).err()?;
                    Some(format!("{name} ({}): {error:#}", ends.destination))
                })
            };
            let threads: Vec<_> = pairs.into_iter().map(start).collect();
            let threads = threads.into_iter();
            threads
                .filter_map(|thread| thread.join().expect("no sender panics"))
                .collect()
        });
        ensure!(errors.is_empty(), "{}", errors.join("\n  "));
    }
    for pod in &cluster.world.pods {
        let learned = shell(&pod.netns, "ip -4 route show cache; ip -6 route show cache")?;
        let name = &pod.layout.name;
        ensure!(
            !learned.contains("mtu"),
            "{name} has learned a smaller path MTU: {learned}"
        );
    }
    Ok(())
}

/// The third node has no `--peer`, so it may take its MTU from the wrong card. If that costs the
/// kernel path, it has to say so.
pub(crate) fn check_mismatch(cluster: &Cluster) -> Result<()> {
    let (third, others) = (mtu(cluster.standby())?, mtu(cluster.client())?);
    if third == others || !cluster.carrier().is_kernel() {
        return Ok(());
    }
    wait(|| {
        let conditions = cluster.linked(THIRD)?.conditions;
        ensure!(
            conditions.iter().any(|one| one.name.contains("mtu")),
            "pods have MTUs of {third} and {others}, but the conditions are {conditions:?}"
        );
        Ok(())
    })
}

/// Whether pods send to the cards of other nodes.
fn sends_to_cards(cluster: &Cluster) -> bool {
    let case = cluster.case;
    let has_route = case.underlay.shape != Shape::Nat && case.path.carrier != Carrier::Relay;
    case.host.open && has_route
}

fn with_nodes(cluster: &Cluster, family: usize) -> Result<Vec<Pair<'_>>> {
    let (case, world) = (cluster.case, &cluster.world);
    let mut pairs = Vec::new();
    for (node, pod) in [(CLIENTS, cluster.open()), (SERVERS, cluster.client())] {
        let (netns, ends) = (&world.nodes[node].netns, Ends::of(pod, pod, family));
        let from_node = Ends {
            from: netns,
            source: any(family),
            ..ends
        };
        pairs.push(("node to pod", from_node));
        if sends_to_cards(cluster) {
            let card = case.underlay.address(world, node, family);
            pairs.push(("pod to node", ends.with_receiver(netns, card)));
        }
    }
    Ok(pairs)
}

/// The clients' node translates a Service and its NodePort, as kube-proxy does. The servers' node
/// translates a NodePort for its own pod.
fn between_pods(cluster: &Cluster, family: usize) -> Result<Vec<Pair<'_>>> {
    let (client, node) = (cluster.client(), &cluster.world.nodes[CLIENTS].netns);
    let (ip, service) = [("ip", "10.96.0.11"), ("ip6", "fd96::11")][family];
    let card = cluster
        .case
        .underlay
        .address(&cluster.world, CLIENTS, family);
    let (source, backend) = (address(client, family), address(cluster.open(), family));
    let proxy = format!(
        "nft 'table {ip} sizes {{
            chain services {{
                type nat hook prerouting priority -100
                {ip} saddr {source} {ip} daddr {card} meta mark set 0x4000
                {ip} saddr {source} {ip} daddr {{ {service}, {card} }} dnat to {backend}
            }}
            chain node_ports {{
                type nat hook postrouting priority 100
                ct status dnat ct original {ip} daddr {card} meta mark set 0 masquerade
            }}
        }}'"
    );
    shell(node, &proxy)?;
    let through = |destination| Ends {
        destination,
        ..Ends::of(client, cluster.open(), family)
    };
    let mut pairs = vec![
        ("pod to pod", Ends::of(client, cluster.server(), family)),
        (
            "pod to local pod",
            Ends::of(client, cluster.stranger(), family),
        ),
        ("pod to Service", through(service.parse()?)),
        ("pod to NodePort", through(card)),
    ];
    if sends_to_cards(cluster) {
        let card = cluster
            .case
            .underlay
            .address(&cluster.world, SERVERS, family);
        let proxy = format!(
            "nft 'table {ip} sizes {{
                chain services {{
                    type nat hook prerouting priority -100
                    {ip} daddr {card} meta l4proto {{ tcp, udp }} th dport >= 32768 dnat to {backend}
                }}
            }}'"
        );
        shell(&cluster.world.nodes[SERVERS].netns, &proxy)?;
        pairs.push(("pod to remote NodePort", through(card)));
    }
    Ok(pairs)
}

fn any(family: usize) -> IpAddr {
    [[0_u8; 4].into(), [0_u8; 16].into()][family]
}

fn exchange(cluster: &Cluster, ends: Ends<'_>) -> Result<()> {
    let [near, far] = ends.tcp(PATIENCE)?.context("TCP does not connect")?;
    for (direction, from, to) in [("there", &near, &far), ("back", &far, &near)] {
        to.set_read_timeout(Some(PATIENCE))?;
        ensure!(
            carries(from, to, &payload(LARGE)),
            "{direction}: TCP stalls"
        );
    }
    let (near, far, target) = ends.udp()?;
    let sender = sweep(cluster, &near, target, &far).context("there")?;
    sweep(cluster, &far, sender, &near).context("back")?;
    Ok(())
}

/// Repeats each size until it arrives. Returns the address from which the datagrams arrive.
fn sweep(
    cluster: &Cluster,
    from: &UdpSocket,
    target: SocketAddr,
    to: &UdpSocket,
) -> Result<SocketAddr> {
    setsockopt(to, sockopt::RcvBufForce, &BUFFER)?;
    let headers = if target.is_ipv4() { 20 + 8 } else { 40 + 8 };
    let (underlay, mtu) = (cluster.case.underlay, usize::from(mtu(cluster.client())?));
    let sizes = mtu - BELOW..=usize::from(underlay.mtu()) + 8;
    let mut missing: BTreeSet<_> = sizes.chain([LARGE]).collect();
    let (payload, mut buffer) = (payload(LARGE), [0; LARGE]);
    let end = Instant::now() + PATIENCE;
    to.set_read_timeout(Some(ROUND + underlay.round_trip()))?;
    while Instant::now() < end {
        for size in &missing {
            // A datagram that cannot be sent shows as lost.
            let _ = from.send_to(&payload[..size - headers], target);
        }
        while let Ok((len, sender)) = to.recv_from(&mut buffer) {
            ensure!(buffer[..len] == payload[..len], "a datagram has changed");
            missing.remove(&(len + headers));
            if missing.is_empty() {
                return Ok(sender);
            }
        }
    }
    let missing = Vec::from_iter(missing);
    let runs = missing.chunk_by(|a, b| a + 1 == *b);
    let runs: Vec<_> = runs.map(|run| run[0]..=run[run.len() - 1]).collect();
    anyhow::bail!("UDP packets of {runs:?} bytes are lost, with a pod MTU of {mtu}")
}

fn payload(len: usize) -> Vec<u8> {
    (0..=250).cycle().take(len).collect()
}
