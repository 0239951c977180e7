//! The sections of the page. Empty ones are omitted.

use wire::{NextHop, sleeve, vxlan};

use crate::cleanup::counted;
use crate::layout::IFNAME;
use crate::report::{FrameReport, PeerReport, PingReport, PodReport, Report};
use crate::table::{Align, Table, WIDTH, wrap};

/// Indentation of a section.
const INDENT: usize = 3;
/// With more pods than this, the matrix shows nodes, because its columns would not fit.
const MATRIX_PODS: usize = 9;
/// Most lines shown of a neighbour table.
const NEIGHBOURS: usize = 6;
/// Most links shown.
const LINKS: usize = 10;
/// The fields of a frame that are shown. `--json` has all.
const SHOWN_FIELDS: [&str; 6] = [
    "destination",
    "source",
    "type",
    "source port",
    "destination port",
    "VNI",
];
/// Width of the left half of the picture of a packet's path.
const HALF: usize = 24;
/// Lines of that picture.
const LINES: usize = 6;
/// Width of the arrow between the halves.
const ARROW: usize = 30;

pub(super) fn heading(report: &Report) -> String {
    format!(
        "weft {}: {} on {}, connected as one Ethernet\n\n\
         Every node and every pod here is a network namespace of this machine. On each\n\
         node runs a router, `weft run`. The nodes reach each other only over the\n\
         underlay; the pods were attached by the CNI plugin, weft-cni, as kubelet does.\n",
        report.version,
        counted(report.pods.len(), "pod"),
        counted(report.nodes.len(), "node"),
    )
}

pub(super) fn network(report: &Report) -> String {
    let underlay = &report.underlay;
    let mut text = format!("   underlay {}, MTU {}\n", underlay.range, underlay.mtu);
    for (node, last) in with_last(&report.nodes) {
        let trunk = if last { "  " } else { "│ " };
        let bridge = match &node.router {
            Some(router) => format!(
                "bridge {} {}",
                router.bridge,
                join(&router.bridge_addresses)
            ),
            None => "its router does not answer".to_owned(),
        };
        text.push_str(&format!(
            "   {} {}, {}\n",
            branch(last),
            node.name,
            node.address
        ));
        text.push_str(&format!("   {trunk}   {bridge}\n"));
        let pods: Vec<_> = report
            .pods
            .iter()
            .filter(|pod| pod.node == node.name)
            .collect();
        for (pod, last) in with_last(&pods) {
            let branch = branch(last);
            text.push_str(&format!(
                "   {trunk}   {branch} {}, {}\n",
                pod.name, pod.address
            ));
        }
    }
    if let Some((from, to)) = report.first_pair() {
        text.push_str(&frame_path(report, from, to));
    }
    text
}

/// Each item with whether it is the last.
fn with_last<T>(items: &[T]) -> impl Iterator<Item = (&T, bool)> {
    items
        .iter()
        .enumerate()
        .map(|(index, item)| (item, index + 1 == items.len()))
}

const fn branch(last: bool) -> &'static str {
    if last { "└─" } else { "├─" }
}

fn join(items: &[impl ToString]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Draws the path of a packet between two nodes whose routers answer.
fn frame_path(report: &Report, from: &PodReport, to: &PodReport) -> String {
    let mut links = report.links();
    let link = links.find(|(node, peer)| (&node.name, &peer.name) == (&from.node, &to.node));
    let Some((_, link)) = link else {
        return String::new();
    };
    let side = |pod: &PodReport| {
        let node = report.nodes.iter().find(|node| node.name == pod.node)?;
        let router = node.router.as_ref()?;
        let (port, forwarder) = match link.next_hop {
            Some(NextHop::Direct) => ("route", "kernel"),
            Some(NextHop::Vxlan) => ("VXLAN device", "kernel"),
            None => (router.tap.as_str(), "router"),
        };
        let lines: [String; LINES] = [
            pod.name.clone(),
            format!("   │ {IFNAME}"),
            format!("bridge {}", router.bridge),
            format!("   │ {port}"),
            format!("{forwarder} of {}", node.name),
            format!("{}:{IFNAME}", node.address),
        ];
        Some((lines, label(link, router.vxlan_port, router.vni)))
    };
    let (Some((left, label)), Some((right, _))) = (side(from), side(to)) else {
        return String::new();
    };
    let dashes = ARROW.saturating_sub(label.chars().count() + 3);
    let (before, after) = ("─".repeat(dashes / 2), "─".repeat(dashes - dashes / 2));
    let arrow = format!("{before}{label}{after}▶");
    let mut text = format!(
        "\n   The path of a packet from {} to {}, and back:\n\n",
        from.name, to.name
    );
    for (number, (left, right)) in left.iter().zip(&right).enumerate() {
        let is_forwarder = number + 2 == LINES;
        let middle = if is_forwarder { arrow.as_str() } else { "" };
        let line = format!("   {left:<HALF$}{middle:<ARROW$}{right}");
        text.push_str(line.trim_end());
        text.push('\n');
    }
    if link.next_hop.is_some() {
        text.push_str("\n   The routers carry broadcast and multicast, in VXLAN.\n");
    }
    text
}

/// What is around a packet on this link.
fn label(link: &PeerReport, vxlan_port: u16, vni: u32) -> String {
    match link.next_hop {
        Some(NextHop::Direct) => " no encapsulation ".to_owned(),
        Some(NextHop::Vxlan) => format!(" kernel's VXLAN {vni} "),
        None if link.encrypted => format!(" UDP {}, encrypted ", sleeve::DEFAULT_PORT),
        None => format!(" UDP {vxlan_port}, VXLAN {vni} "),
    }
}

pub(super) fn addresses(report: &Report) -> String {
    let mut table = Table::new(&[Align::Left; 5]);
    table.row(["pod", "address", "MAC", "gateway", "MTU"]);
    for pod in &report.pods {
        table.row([
            pod.name.clone(),
            pod.address.to_string(),
            pod.mac.to_string(),
            pod.gateway
                .map(|gateway| gateway.to_string())
                .unwrap_or_default(),
            pod.mtu.to_string(),
        ]);
        if let Some(second) = pod.second_address {
            table.row([String::new(), second.to_string()]);
        }
    }
    let mut text = table.render(INDENT);
    let blocks: Vec<_> = report
        .nodes
        .iter()
        .filter_map(|node| {
            let block = node.router.as_ref()?.block.as_ref()?;
            Some(format!("{} {block}", node.name))
        })
        .collect();
    if let (Some(pod), false) = (report.pods.first(), blocks.is_empty()) {
        text.push_str(&format!(
            "\n   All pods have addresses of {}. Each node has its own block,\n   \
             so that new pods need no other node:\n",
            pod.address.trunc()
        ));
        text.push_str(&wrap("   ", blocks, ", "));
    }
    text
}

pub(super) fn pings(report: &Report, pings: &PingReport) -> String {
    let mut text = if report.pods.len() <= MATRIX_PODS {
        pods_matrix(report, pings)
    } else {
        nodes_matrix(report, pings)
    };
    let reached = pings.pairs.iter().filter(|pair| pair.reached).count();
    text.push_str(&format!(
        "\n   {reached} of {} pairs reached each other with ping ({} bytes of data)",
        pings.pairs.len(),
        pings.payload
    ));
    let medians: Vec<_> = [("on one node", true), ("between nodes", false)]
        .into_iter()
        .filter_map(|(place, same)| {
            let median = pings.median_us(|pair| pair.same_node == same)?;
            Some(format!("{place} {} ms", milliseconds(median)))
        })
        .collect();
    if medians.is_empty() {
        text.push_str(".\n");
    } else {
        text.push_str(&format!(
            ".\n   Typical round trip: {}.\n",
            medians.join(", ")
        ));
    }
    text
}

fn pods_matrix(report: &Report, pings: &PingReport) -> String {
    let columns = report.pods.len() + 2;
    let mut align = vec![Align::Right; columns];
    align[1] = Align::Left;
    let mut table = Table::new(&align);
    let numbers = (1..=report.pods.len()).map(|number| number.to_string());
    table.row(
        [String::new(), "from \\ to".to_owned()]
            .into_iter()
            .chain(numbers),
    );
    for (number, from) in (1..).zip(&report.pods) {
        let cells = report.pods.iter().map(|to| {
            if from.name == to.name {
                return "·".to_owned();
            }
            match pings.pair(&from.name, &to.name) {
                Some(pair) if pair.reached => pair
                    .median_us
                    .map_or_else(|| "lost".to_owned(), milliseconds),
                _ => "FAIL".to_owned(),
            }
        });
        table.row(
            [format!("{number}"), from.name.clone()]
                .into_iter()
                .chain(cells),
        );
    }
    format!(
        "{}   Milliseconds, the median of {}.\n",
        table.render(INDENT),
        pings.samples
    )
}

fn nodes_matrix(report: &Report, pings: &PingReport) -> String {
    let node_of = |name: &str| {
        report
            .pods
            .iter()
            .find(|pod| pod.name == name)
            .map_or("", |pod| pod.node.as_str())
    };
    let mut align = vec![Align::Right; report.nodes.len() + 2];
    align[1] = Align::Left;
    let mut table = Table::new(&align);
    let numbers = (1..=report.nodes.len()).map(|number| number.to_string());
    table.row(
        [String::new(), "from \\ to".to_owned()]
            .into_iter()
            .chain(numbers),
    );
    for (number, from) in (1..).zip(&report.nodes) {
        let cells = report.nodes.iter().map(|to| {
            let between = |pair: &crate::report::PingPair| {
                node_of(&pair.from) == from.name && node_of(&pair.to) == to.name
            };
            if pings
                .pairs
                .iter()
                .any(|pair| between(pair) && !pair.reached)
            {
                return "FAIL".to_owned();
            }
            pings
                .median_us(between)
                .map_or_else(|| "·".to_owned(), milliseconds)
        });
        table.row(
            [format!("{number}"), from.name.clone()]
                .into_iter()
                .chain(cells),
        );
    }
    format!(
        "{}   Milliseconds, the median over the nodes' pods.\n",
        table.render(INDENT)
    )
}

pub(super) fn neighbours(report: &Report) -> String {
    let Some(first) = report.neighbours.first() else {
        return String::new();
    };
    let mut table = Table::new(&[Align::Left; 3]);
    let of_first: Vec<_> = report
        .neighbours
        .iter()
        .filter(|entry| entry.pod == first.pod)
        .collect();
    for entry in of_first.iter().take(NEIGHBOURS) {
        let whose = if entry.is_own {
            format!("eth0 of {}", entry.neighbour)
        } else if entry.is_routed {
            format!("the bridge, with a route to {}", entry.neighbour)
        } else {
            format!("NOT the MAC of {}", entry.neighbour)
        };
        table.row([entry.address.to_string(), entry.mac.to_string(), whose]);
    }
    let more = of_first.len().saturating_sub(NEIGHBOURS);
    let own = report
        .neighbours
        .iter()
        .filter(|entry| entry.is_own)
        .count();
    format!(
        "   To {} all pods are neighbours on one Ethernet. Its kernel asked by\n   \
         ARP who has their addresses. The pods answer themselves:\n\n{}{}\n   \
         In all pods, {own} of {} entries have the MAC address of the pod itself.\n",
        first.pod,
        table.render(INDENT),
        if more == 0 {
            String::new()
        } else {
            format!("   and {more} more\n")
        },
        report.neighbours.len(),
    )
}

/// The path and the throughput of each link.
pub(super) fn links(report: &Report) -> String {
    let links: Vec<_> = report.links().collect();
    let is_measured = links.iter().any(|(_, link)| link.gbit_per_s.is_some());
    let mut table = Table::new(&[Align::Left, Align::Left, Align::Right]);
    table.row(
        ["link", "path of pods' packets"]
            .into_iter()
            .chain(is_measured.then_some("Gbit/s")),
    );
    let mut reasons = Vec::new();
    for (node, link) in links.iter().take(LINKS) {
        let speed = link.gbit_per_s.map(|speed| format!("{speed:.2}"));
        let row = [format!("{} - {}", node.name, link.name), link.path()];
        table.row(row.into_iter().chain(speed));
        reasons.extend(
            link.reason
                .as_deref()
                .filter(|reason| !reasons.contains(reason)),
        );
    }
    if links.is_empty() {
        return String::new();
    }
    let mut text = table.render(INDENT);
    if links.len() > LINKS {
        text.push_str(&format!("   and {} more\n", links.len() - LINKS));
    }
    for reason in reasons {
        text.push_str(&wrap("   No faster path: ", [reason], ""));
    }
    if is_measured {
        text.push_str(
            "\n   One TCP connection at a time, with all nodes and pods on the CPUs of this one\n   \
             machine.\n",
        );
    }
    text
}

pub(super) fn mtu(report: &Report) -> String {
    let mtu = &report.mtu;
    let overhead = mtu.underlay.saturating_sub(mtu.pod);
    let mut text = format!(
        "   The pods have an MTU of {}: the underlay's {} less {overhead} for the\n   \
         encapsulation",
        mtu.pod, mtu.underlay
    );
    text.push_str(if overhead == vxlan::OVERHEAD_IPV4 {
        ": IP 20, UDP 8, VXLAN 8, and the pod's own Ethernet header 14.\n"
    } else {
        ".\n"
    });
    if let Some(full) = &mtu.full_size {
        text.push_str(&format!(
            "   A ping of {} bytes, the most that fits, went from {} to\n   {} and back in {} ms.\n",
            full.bytes,
            full.from,
            full.to,
            milliseconds(full.rtt_us)
        ));
    }
    text
}

pub(super) fn frames(report: &Report) -> String {
    let frames = report.frame.iter().chain(&report.broadcast);
    let frames: Vec<_> = frames.map(frame).collect();
    frames.join("\n")
}

fn frame(frame: &FrameReport) -> String {
    let mut text = format!(
        "   A ping from {} to {}, as it left {} on {}:\n\n   \
         offset  bytes  layer\n",
        frame.from, frame.to, frame.node, frame.interface
    );
    let layers = &frame.layers;
    let (inner, name) = match layers.iter().rposition(|layer| layer.name == "Ethernet") {
        Some(inner) if inner > 0 => (inner, "the pod's frame"),
        // What follows sleeve is encrypted.
        _ => match layers.iter().position(|layer| layer.name == "sleeve") {
            Some(sleeve) => (sleeve + 1, "the pod's frame, encrypted"),
            None => (1, "the pod's packet"),
        },
    };
    let outer_len = layers.get(inner).map_or(0, |layer| layer.offset);
    for (index, layer) in layers.iter().enumerate() {
        if index == 0 && inner > 1 {
            text.push_str(&rule(&format!("encapsulation, {outer_len} bytes")));
        }
        if index == inner {
            text.push_str(&rule(&format!("{name}, {} bytes", frame.len - outer_len)));
        }
        let head = format!(
            "   {:>6}  {:>5}  {:<8}  ",
            layer.offset, layer.len, layer.name
        );
        let fields = layer.fields.iter();
        let shown = fields.filter(|(name, _)| SHOWN_FIELDS.contains(&name.as_str()));
        let shown = shown.map(|(name, value)| format!("{name} {value}"));
        text.push_str(&wrap(&head, shown, ", "));
    }
    let lengths: Vec<_> = frame
        .layers
        .iter()
        .map(|layer| layer.len.to_string())
        .collect();
    text.push_str(&format!(
        "\n   {} = {} bytes on the wire.\n",
        lengths.join(" + "),
        frame.len
    ));
    text
}

/// A line across the page with a label.
fn rule(label: &str) -> String {
    let start = format!("   ── {label} ");
    let dashes = WIDTH.saturating_sub(start.chars().count());
    format!("{start}{}\n", "─".repeat(dashes))
}

/// Formats microseconds as milliseconds with the significant digits.
fn milliseconds(us: f64) -> String {
    let ms = us / 1000.0;
    match ms {
        ..1.0 => format!("{ms:.3}"),
        ..10.0 => format!("{ms:.2}"),
        _ => format!("{ms:.0}"),
    }
}

impl Report {
    /// The first pod, and the first one on another node.
    pub fn first_pair(&self) -> Option<(&PodReport, &PodReport)> {
        let from = self.pods.first()?;
        Some((from, self.pods.iter().find(|pod| pod.node != from.node)?))
    }
}
