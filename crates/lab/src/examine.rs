//! Runs all tests of the lab and collects the report.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::Duration;

use anyhow::bail;
use hostnet::kernel::{self, Feature};
use ipnet::{IpNet, Ipv4Net};

use super::decode::Layer;
use super::interrupt::Interrupt;
use super::layout::{IFNAME, UNDERLAY_PREFIX};
use super::probe::ping::{self, Pinger};
use super::probe::{capture, neighbours, throughput};
use super::progress::Progress;
use super::report::{
    FrameReport, FullSizeReport, LayerReport, MtuReport, NeighbourReport, NodeReport, PeerReport,
    PingPair, PingReport, PodReport, Report, RouterReport, ThroughputReport, UnderlayReport,
    median,
};
use super::world::{Node, Pod, World};

/// Number and duration of attempts to reach a pod. The first frame may be lost during address
/// resolution.
const REACH_ATTEMPTS: u32 = 3;
const REACH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for a timed round trip.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Timed round trips per pair. Above this number of pairs, there is only one for each.
const SAMPLES: usize = 5;
const MANY_PAIRS: usize = 1000;
/// Duration of the TCP measurement of a link, and the most links that are measured.
const THROUGHPUT_TIME: Duration = Duration::from_millis(700);
const MEASURED: usize = 10;

const OVER_IPV6: &str = " over IPv6";

/// Selects tests to skip.
#[derive(Debug, Clone, Copy, Default)]
pub struct Examination {
    /// Do not measure TCP throughput.
    pub skip_throughput: bool,
}

/// Runs all tests. Failed tests are part of the report. An error means that the tests could not run
/// or were interrupted.
pub fn examine(
    world: &World,
    what: Examination,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<Report> {
    progress.step("reading the routers' status");
    let mut failures = Vec::new();
    let nodes = world
        .nodes
        .iter()
        .map(|node| node_report(node, &mut failures))
        .collect();
    let pods = world
        .pods
        .iter()
        .map(|pod| pod_report(world, pod))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut report = Report {
        version: env!("CARGO_PKG_VERSION"),
        development_build: cfg!(debug_assertions),
        ok: false,
        failures,
        off: functions_off(world)?,
        underlay: UnderlayReport {
            netns: world.layout().underlay_netns(),
            range: Ipv4Net::new(world.layout().node(1).address, UNDERLAY_PREFIX)?
                .trunc()
                .into(),
            mtu: world.layout().underlay_mtu,
        },
        mtu: MtuReport {
            pod: pods.iter().map(|pod| pod.mtu).min().unwrap_or(0),
            underlay: world.layout().underlay_mtu,
            full_size: None,
        },
        nodes,
        pods,
        pings: PingReport {
            payload: ping::PAYLOAD,
            samples: SAMPLES,
            pairs: Vec::new(),
        },
        pings_ipv6: None,
        neighbours: Vec::new(),
        throughput: None,
        frame: None,
        broadcast: None,
    };

    progress.step("pinging from every pod to every other");
    let mut pingers = world
        .pods
        .iter()
        .zip(1..)
        .map(|(pod, identifier)| Pinger::open(&pod.netns, identifier))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let first: Vec<_> = world.pods.iter().map(|pod| pod.address.addr()).collect();
    report.pings = ping_all(world, &first, &mut pingers, interrupt, progress)?;
    let second = world.pods.iter().map(|pod| pod.addresses().nth(1));
    if let Some(second) = second.collect::<Option<Vec<_>>>() {
        let pings = ping_all(world, &second, &mut pingers, interrupt, progress)?;
        report.pings_ipv6 = Some(pings);
    }
    let families = [
        (Some(&report.pings), ""),
        (report.pings_ipv6.as_ref(), OVER_IPV6),
    ];
    for (pings, over) in families {
        let pairs = pings.into_iter().flat_map(|pings| &pings.pairs);
        let lost = pairs.filter(|pair| !pair.reached);
        let lost = lost.map(|pair| format!("{} did not reach {}{over}", pair.from, pair.to));
        report.failures.extend(lost);
    }

    progress.step("reading the pods' neighbour tables");
    for pod in &world.pods {
        interrupt.check()?;
        report.neighbours.extend(neighbours::of(pod, world)?);
    }
    let is_wrong = |entry: &&NeighbourReport| !entry.is_own && !entry.is_routed;
    for entry in report.neighbours.iter().filter(is_wrong) {
        report.failures.push(format!(
            "the neighbour table of {} has {} for {}, which is not the MAC address of {}",
            entry.pod, entry.mac, entry.address, entry.neighbour
        ));
    }

    if let Some((from, to)) = across(world) {
        across_nodes(world, from, to, &mut pingers[0], &mut report, progress)?;
        interrupt.check()?;
    }
    if !what.skip_throughput {
        measure(world, &mut report, interrupt, progress)?;
    }
    interrupt.check()?;
    progress.finish();
    report.ok = report.failures.is_empty();
    Ok(report)
}

/// What is off because the kernel lacks a feature.
pub(crate) fn functions_off(world: &World) -> anyhow::Result<Vec<String>> {
    let Some(node) = world.nodes.first() else {
        return Ok(Vec::new());
    };
    let all = Feature::ALL.iter().copied().collect();
    Ok(match node.netns.run(|| kernel::missing(all))? {
        Ok(missing) => missing.into_iter().map(Feature::loss).collect(),
        Err(error) => vec![format!("cannot probe the kernel's features: {error}")],
    })
}

/// The first pod, and the first pod on another node.
fn across(world: &World) -> Option<(&Pod, &Pod)> {
    let from = world.pods.first()?;
    Some((
        from,
        world
            .pods
            .iter()
            .find(|pod| pod.layout.node != from.layout.node)?,
    ))
}

/// Tests between two pods on different nodes: a packet of the full size, and a captured frame.
fn across_nodes(
    world: &World,
    from: &Pod,
    to: &Pod,
    pinger: &mut Pinger,
    report: &mut Report,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let names = || (from.layout.name.clone(), to.layout.name.clone());
    let target = ipv4(to)?;

    progress.step("sending a packet as large as the MTU");
    let headers = ping::IPV4_HEADER + ping::ICMP_HEADER;
    let payload = usize::from(report.mtu.pod).saturating_sub(headers);
    report.mtu.full_size = pinger
        .ping(target, payload, PING_TIMEOUT)
        .ok()
        .flatten()
        .map(|rtt| {
            let (from, to) = names();
            FullSizeReport {
                from,
                to,
                bytes: report.mtu.pod,
                rtt_us: microseconds(rtt),
            }
        });
    let is_ipv6_lost = to.addresses().nth(1).is_some_and(|target| {
        let payload = payload.saturating_sub(ping::IPV6_HEADER - ping::IPV4_HEADER);
        !matches!(pinger.ping(target, payload, PING_TIMEOUT), Ok(Some(_)))
    });
    let lost = [
        (report.mtu.full_size.is_none(), ""),
        (is_ipv6_lost, OVER_IPV6),
    ];
    for (_, over) in lost.into_iter().filter(|(is_lost, _)| *is_lost) {
        report.failures.push(format!(
            "a packet of {} bytes, the pods' MTU, from {} was not answered by {}{over}",
            report.mtu.pod, from.layout.name, to.layout.name
        ));
    }

    progress.step("capturing frames between two nodes");
    report.frame = capture(world, from, target, &to.layout.name, pinger)?;
    let Some(frame) = &report.frame else {
        report.failures.push(format!(
            "no ping from {} to {} was seen on {IFNAME} of {}",
            from.layout.name,
            to.layout.name,
            world.node_of(from).layout.name
        ));
        return Ok(());
    };
    let has_router = frame
        .layers
        .iter()
        .any(|layer| layer.name == "sleeve" || layer.name == "VXLAN");
    if let (false, IpNet::V4(network)) = (has_router, from.address) {
        report.broadcast = capture(world, from, network.broadcast(), "all pods", pinger)?;
    }
    Ok(())
}

/// Pings `target` from a pod, and captures the request on the underlay.
fn capture(
    world: &World,
    from: &Pod,
    target: Ipv4Addr,
    name: &str,
    pinger: &mut Pinger,
) -> anyhow::Result<Option<FrameReport>> {
    let node = world.node_of(from);
    let captured = capture::echo_request(&node.netns, pinger, target)?;
    let layer = |layer: Layer| LayerReport {
        name: layer.name.to_owned(),
        offset: layer.offset,
        len: layer.len,
        fields: layer
            .fields
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect(),
    };
    Ok(captured.map(|captured| FrameReport {
        from: from.layout.name.clone(),
        to: name.to_owned(),
        node: node.layout.name.clone(),
        interface: IFNAME.to_owned(),
        len: captured.frame.len(),
        hex: captured
            .frame
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect(),
        layers: captured.layers.into_iter().map(layer).collect(),
    }))
}

/// Measures TCP on the links between nodes, one after the other.
fn measure(
    world: &World,
    report: &mut Report,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    progress.step("measuring TCP between the nodes");
    let pod_of = |node: &Node| {
        let of_node = |pod: &&Pod| pod.layout.node == node.layout.number;
        world.pods.iter().find(of_node)
    };
    let pods: Vec<_> = world.nodes.iter().filter_map(pod_of).collect();
    let pairs = (0..pods.len()).flat_map(|from| (from + 1..pods.len()).map(move |to| (from, to)));
    for (from, to) in pairs.take(MEASURED) {
        interrupt.check()?;
        let (from, to) = (pods[from], pods[to]);
        let (sender, receiver) = (&from.layout.name, &to.layout.name);
        progress.detail(&format!("{sender} to {receiver}"));
        let transfer = match throughput::tcp(
            &from.netns,
            &to.netns,
            to.address.addr(),
            THROUGHPUT_TIME,
            interrupt,
        ) {
            Ok(transfer) => transfer,
            Err(error) => {
                let failure = format!("TCP from {sender} to {receiver}: {error:#}");
                report.failures.push(failure);
                continue;
            }
        };
        let (node, peer) = (&world.node_of(from).layout, &world.node_of(to).layout);
        if let Some(link) = report.link_mut(&node.name, &peer.name) {
            link.gbit_per_s = Some(transfer.gbit_per_s());
        }
        report.throughput.get_or_insert_with(|| ThroughputReport {
            from: sender.clone(),
            to: receiver.clone(),
            bytes: transfer.bytes,
            seconds: transfer.elapsed.as_secs_f64(),
            gbit_per_s: transfer.gbit_per_s(),
        });
    }
    Ok(())
}

/// First pings all pods at once to see whether they answer, then measures round trips one by one.
fn ping_all(
    world: &World,
    targets: &[IpAddr],
    pingers: &mut [Pinger],
    interrupt: &Interrupt,
    progress: &Progress,
) -> anyhow::Result<PingReport> {
    let reached: Vec<Vec<bool>> = thread::scope(|scope| {
        let threads: Vec<_> = pingers
            .iter_mut()
            .map(|pinger| scope.spawn(|| pinger.reach(targets, REACH_ATTEMPTS, REACH_TIMEOUT)))
            .collect();
        threads
            .into_iter()
            .map(|thread| match thread.join() {
                Ok(result) => Ok(result?),
                Err(_) => bail!("a pinging thread panicked"),
            })
            .collect::<anyhow::Result<_>>()
    })?;

    let count = targets.len() * targets.len().saturating_sub(1);
    let samples = if count > MANY_PAIRS { 1 } else { SAMPLES };
    let mut pairs = Vec::with_capacity(count);
    for ((from, pinger), reached) in world.pods.iter().zip(pingers).zip(reached) {
        progress.detail(&from.layout.name);
        for ((to, target), reached) in world.pods.iter().zip(targets).zip(reached) {
            if from.layout == to.layout {
                continue;
            }
            interrupt.check()?;
            let times = if reached {
                round_trips(pinger, *target, samples)?
            } else {
                Vec::new()
            };
            pairs.push(PingPair {
                from: from.layout.name.clone(),
                to: to.layout.name.clone(),
                same_node: from.layout.node == to.layout.node,
                reached,
                best_us: times.iter().copied().min_by(f64::total_cmp),
                median_us: median(times),
            });
        }
    }
    Ok(PingReport {
        payload: ping::PAYLOAD,
        samples,
        pairs,
    })
}

fn round_trips(pinger: &mut Pinger, target: IpAddr, samples: usize) -> anyhow::Result<Vec<f64>> {
    let mut times = Vec::with_capacity(samples);
    for _ in 0..samples {
        if let Some(rtt) = pinger.ping(target, ping::PAYLOAD, PING_TIMEOUT)? {
            times.push(microseconds(rtt));
        }
    }
    Ok(times)
}

fn node_report(node: &Node, failures: &mut Vec<String>) -> NodeReport {
    let router = match node.client().status() {
        Ok(status) => Some(router_report(status)),
        Err(error) => {
            failures.push(format!(
                "the router of {} does not answer: {error}",
                node.layout.name
            ));
            None
        }
    };
    NodeReport {
        name: node.layout.name.clone(),
        netns: node.layout.netns.clone(),
        address: node.layout.address,
        router,
    }
}

fn router_report(status: control::Status) -> RouterReport {
    let peers = status.peers.iter();
    let peers = peers.map(|peer| PeerReport::new(&status, peer)).collect();
    RouterReport {
        id: status.node.id.to_string(),
        bridge: status.overlay.bridge,
        bridge_addresses: status.overlay.bridge_addresses,
        tap: status.overlay.tap,
        vxlan_port: status.overlay.vxlan_port,
        vni: status.overlay.vni,
        block: status.ipam.block,
        peers,
    }
}

fn pod_report(world: &World, pod: &Pod) -> anyhow::Result<PodReport> {
    Ok(PodReport {
        name: pod.layout.name.clone(),
        node: world.node_of(pod).layout.name.clone(),
        netns: pod.layout.netns.clone(),
        address: pod.address,
        second_address: pod.second_address,
        gateway: pod.gateway,
        mac: pod.mac,
        mtu: neighbours::mtu(pod)?,
    })
}

/// The pod's IPv4 address. Only such packets are captured.
fn ipv4(pod: &Pod) -> anyhow::Result<Ipv4Addr> {
    match pod.address.addr() {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(address) => bail!(
            "{} has {address}, but the lab only supports IPv4",
            pod.layout.name
        ),
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "round trips are shorter than 2^53 nanoseconds"
)]
fn microseconds(time: Duration) -> f64 {
    time.as_nanos() as f64 / 1000.0
}
