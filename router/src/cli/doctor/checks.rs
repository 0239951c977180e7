//! The checks of `weft doctor`, with remedies.
//!
//! Pure: observations are the input, findings the output. `cli::doctor` does the I/O.

mod cni;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cni_shim::LOOPBACK;
use control::{Health, Network, NotReady, PathCause, PeerStatus, Status, first_few};
use hostnet::kernel::Feature;
use wire::Encapsulation;

use crate::rules::firewall::{Blocked, Effect};
use crate::settings::kernel_vxlan_port;
use crate::shared::kubernetes::in_pod_or;

/// Observations of the node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observations {
    /// The network that is examined.
    pub network: Network,
    /// Why its router cannot start with the settings.
    pub invalid_settings: Option<String>,
    /// Why `/dev/net/tun` cannot be opened.
    pub tun: Option<String>,
    /// Whether this process lacks `CAP_NET_ADMIN`, so that some checks would fail for that alone.
    pub is_unprivileged: bool,
    /// Whether the router is stopped, and enables forwarding when it starts.
    pub will_forward: bool,
    /// Why nftables cannot be used.
    pub nftables: Option<String>,
    /// Whether the kernel lacks each feature, or why that is unknown.
    pub features: Vec<(Feature, Result<bool, String>)>,
    /// The nftables rules that the kernel rejects.
    pub rejected: Vec<Rejected>,
    /// The setting that disables packet forwarding.
    pub forwarding: Option<String>,
    /// Firewalls that drop packets from pods and that the router cannot change.
    pub blocked: Vec<Blocked>,
    /// Why the range cannot be used here.
    pub overlap: Option<String>,
    /// Routes that contain the range.
    pub wider: Vec<String>,
    /// Ports that the router needs but another program uses.
    pub ports: Vec<String>,
    /// The port of the kernel's VXLAN device, if another program uses it.
    pub kernel_port: Option<u16>,
    /// Files in the runtime's configuration directory, sorted; `None` if there is no such
    /// directory.
    pub conflists: Option<Vec<String>>,
    /// Whether the plugin is in the runtime's directory.
    pub plugin: bool,
    /// The plugins of [`HELPERS`] and of weft's configuration that are not in that directory.
    pub missing: Vec<String>,
    /// Whether containerd is seen here. Only that runtime needs the plugin `loopback`.
    pub containerd: bool,
    /// Why weft's configuration is invalid.
    pub invalid: Option<String>,
    /// The newest CNI version that weft's configuration offers, if it is installed.
    pub offered: Option<String>,
    /// The chained plugins in that configuration, with the versions that they support; `None` for
    /// those that do not answer.
    pub chained: Vec<(String, Option<Vec<String>>)>,
    /// The node's clock, in seconds since 1970.
    pub clock: u64,
    /// The router's status, or why there is none; `None` if unknown.
    pub router: Option<Result<Status, String>>,
}

/// The nftables rules of a feature, which the kernel rejects.
#[derive(Debug, Clone)]
pub(crate) struct Rejected {
    /// The feature.
    pub feature: &'static str,
    /// Whether every node needs it.
    pub is_essential: bool,
    /// The reason, with its remedy.
    pub reason: String,
}

/// Plugins besides `weft-cni` that pods need, each with what happens without it, and the remedy.
pub(crate) const HELPERS: [(&str, &str, &str); 2] = [
    (
        LOOPBACK,
        "containerd starts no pod",
        "remove what has that name, if anything, and run weft install-cni; in Kubernetes, restart \
        the router's pod instead",
    ),
    (
        "bandwidth",
        "the annotations kubernetes.io/ingress-bandwidth and egress-bandwidth have no effect",
        REFERENCE_PLUGINS,
    ),
];
const REFERENCE_PLUGINS: &str = "if pods need that, copy it there from the CNI reference plugins \
    (package containernetworking-plugins); the router adds it to the configuration";

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// No fault.
    Good,
    /// Works with restrictions.
    Remark,
    /// Affects pods.
    Bad,
}

/// One finding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    /// Its severity.
    pub level: Level,
    /// What was found.
    pub what: String,
    /// What to do; empty if nothing.
    pub remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = match self.level {
            Level::Good => "ok  ",
            Level::Remark => "note",
            Level::Bad => "BAD ",
        };
        write!(f, "{mark} {}", self.what)?;
        if self.remedy.is_empty() {
            Ok(())
        } else {
            write!(f, "\n     {}", self.remedy)
        }
    }
}

/// 2026-01-01. Certificates of a cluster with weft are not valid before.
const MIN_CLOCK: u64 = 1_767_225_600;

/// All findings: first those about the machine, then those from the router.
pub(crate) fn examine(seen: &Observations) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut machine = |good: bool, level, what: &str, bad: String, remedy: &str| {
        found.push(if good {
            finding(Level::Good, what, "")
        } else {
            finding(level, bad, remedy)
        });
    };
    if seen.is_unprivileged {
        let what = "/dev/net/tun, nftables, kernel features and ports were not checked";
        machine(
            false,
            Level::Bad,
            "",
            what.to_owned(),
            "run weft doctor as root",
        );
    } else {
        machine(
            seen.tun.is_none(),
            Level::Bad,
            "/dev/net/tun can be opened",
            format!("/dev/net/tun cannot be opened: {}", text(&seen.tun)),
            "modprobe tun; in a container the device must be mounted and allowed",
        );
    }
    let is_complete = seen
        .features
        .iter()
        .all(|(one, lacks)| *lacks != Ok(true) || !one.is_essential());
    if !seen.is_unprivileged && (seen.nftables.is_some() || seen.rejected.is_empty() && is_complete)
    {
        machine(
            seen.nftables.is_none(),
            Level::Bad,
            "the kernel accepts weft's nftables rules",
            "nftables cannot be used: nothing is masqueraded, and pods can use any source address"
                .to_owned(),
            text(&seen.nftables),
        );
    }
    for rules in seen.rejected.iter().filter(|_| seen.nftables.is_none()) {
        let level = match rules.is_essential {
            true => Level::Bad,
            false => Level::Remark,
        };
        let what = format!(
            "the kernel rejects the nftables rules for {}",
            rules.feature
        );
        machine(false, level, "", what, &rules.reason);
    }
    if !seen.will_forward {
        machine(
            seen.forwarding.is_none(),
            Level::Bad,
            "the node forwards packets",
            format!(
                "the node does not forward packets, and {} is 0: pods cannot leave the overlay",
                text(&seen.forwarding)
            ),
            "set it to 1 with sysctl -w, and in /etc/sysctl.d",
        );
    }
    for firewall in &seen.blocked {
        let (level, drops) = match firewall.effect {
            Effect::Drops => (Level::Bad, "drops packets from pods"),
            Effect::DropsToMachine => (Level::Remark, "drops packets from pods to their own node"),
            Effect::MayDrop => (Level::Remark, "may drop packets from pods"),
        };
        let what = format!("the firewall {} {drops}", firewall.by);
        machine(false, level, "", what, &firewall.command);
    }
    machine(
        seen.overlap.is_none(),
        Level::Bad,
        "no other network of the node has addresses of the range",
        text(&seen.overlap).to_owned(),
        "",
    );
    machine(
        seen.wider.is_empty(),
        Level::Remark,
        "the range is not part of another network",
        format!("the range is part of {}", seen.wider.join(", ")),
        "nothing to do, unless machines there have addresses of the range: they are unreachable",
    );
    let free_port = "ss -lntup shows the program; the ports can be changed on all nodes";
    if !seen.is_unprivileged {
        machine(
            seen.ports.is_empty(),
            Level::Bad,
            "the router's ports are available",
            format!("another program uses {}", seen.ports.join(", ")),
            free_port,
        );
    }
    if let Some(port) = seen.kernel_port.filter(|_| !seen.is_unprivileged) {
        let what = format!("another program uses UDP {port}, so pods' packets take a slower path");
        machine(false, Level::Remark, "", what, free_port);
    }
    if let Some(why) = &seen.invalid_settings {
        let remedy = "correct the settings; these checks have used the network's defaults";
        machine(false, Level::Bad, "", why.clone(), remedy);
    }
    machine(
        seen.clock >= MIN_CLOCK,
        Level::Bad,
        "the clock is plausible",
        "the clock is years behind".to_owned(),
        "set the clock: certificates of the API server seem not to be valid yet",
    );
    found.extend(features(seen));
    found.extend(cni::examine(seen));
    match &seen.router {
        None => {}
        Some(Err(why)) => found.push(finding(
            Level::Bad,
            format!("the router does not answer: {why}"),
            in_pod_or(
                "see its log: kubectl logs, with this pod's name and namespace",
                &format!("see its log: journalctl -u {}", seen.network.unit()),
            ),
        )),
        Some(Ok(status)) => {
            found.extend(router(status, &seen.network, seen.clock));
        }
    }
    found
}

fn features(seen: &Observations) -> Vec<Finding> {
    let (mut found, mut unknown) = (Vec::new(), Vec::new());
    for (feature, lacks) in &seen.features {
        let level = match feature.is_essential() {
            true => Level::Bad,
            false => Level::Remark,
        };
        match lacks {
            Ok(true) => found.push(finding(level, feature.loss(), &feature.remedy())),
            Ok(false) => {}
            Err(why) => unknown.push(format!("{} ({why})", feature.names())),
        }
    }
    if found.is_empty() && seen.nftables.is_none() {
        let mut what = "the kernel has the features in docs/kernel.md".to_owned();
        // A pod may not make the namespace for the probe of BPF. That is no fault.
        if !unknown.is_empty() {
            what += &format!("; not probed: {}", unknown.join(", "));
        }
        found.push(finding(Level::Good, what, ""));
    }
    found
}

/// Conditions that `weft doctor` checks itself.
const OWN_CHECKS: [&str; 5] = [
    "forwarding_blocked",
    "forwarding_off",
    "forwarding_unclear",
    "kernel_feature",
    "range_in_use",
];

/// Findings from the router's status, as in `weft status`. `now` is in seconds since 1970-01-01
/// UTC.
fn router(status: &Status, network: &Network, now: u64) -> Vec<Finding> {
    let mut found = vec![finding(
        Level::Good,
        format!("the router {} answers", status.node.name),
        "",
    )];
    let ipam = &status.ipam;
    // The message of a condition says what helps.
    let mut causes = status.unready().map(|(cause, _)| cause);
    let is_condition =
        causes.any(|cause| matches!(cause, NotReady::NoAddress { condition: Some(_) }));
    found.push(match (ipam.ready, &ipam.reason) {
        (true, _) => finding(
            Level::Good,
            format!("addresses of {} can be allocated", ipam.networks_text()),
            "",
        ),
        (false, why) => finding(
            Level::Bad,
            format!(
                "no address of {} can be allocated: {}",
                ipam.networks_text(),
                text(why)
            ),
            &match is_condition {
                true => String::new(),
                false => format!(
                    "run weft status ipam{} for the owners of addresses; docs/troubleshooting.md \
                    explains each reason",
                    network.flag()
                ),
            },
        ),
    });
    let links = status.peers.len();
    if status.peers.iter().all(|peer| peer.state.is_open()) {
        found.push(finding(
            Level::Good,
            match links {
                0 => "no other node is known".to_owned(),
                links => format!("{links} of {links} links are up"),
            },
            "",
        ));
    }
    found.extend(slow_links(status));
    let unlinked = status.peers.iter().filter(|peer| !peer.state.is_open());
    let unlinked: BTreeMap<_, _> = unlinked.map(|peer| (&peer.name, peer)).collect();
    for fault in status.faults(now) {
        // A fault without a subject follows from findings listed above.
        let Some(subject) = fault.subject else {
            continue;
        };
        if OWN_CHECKS.contains(&subject.as_str()) {
            continue;
        }
        let level = match fault.health {
            Health::Bad => Level::Bad,
            _ => Level::Remark,
        };
        let remedy = unlinked
            .get(&subject)
            .and_then(|peer| closed_ports(status, peer));
        let what = format!("{subject}: {}", fault.detail);
        found.push(finding(level, what, &remedy.unwrap_or_default()));
    }
    found
}

/// Which ports to open, if probes to a peer get no answer. The peer's ports may differ from these.
fn closed_ports(status: &Status, peer: &PeerStatus) -> Option<String> {
    let paths = peer.ways.iter().filter(|path| path.via.is_none());
    let unanswered = paths.filter(|path| path.is_unanswered());
    let unanswered: Vec<_> = unanswered.map(|path| path.address).collect();
    if unanswered.is_empty() {
        return None;
    }
    let overlay = &status.overlay;
    let mut udp = BTreeSet::from([overlay.sleeve_port, overlay.vxlan_port]);
    udp.extend(unanswered.iter().flatten().map(|address| address.port()));
    // VXLAN does not carry encrypted frames.
    if !overlay.encrypted || !overlay.trusted_subnets.is_empty() {
        udp.insert(kernel_vxlan_port(overlay.vxlan_port, overlay.sleeve_port));
    }
    let (tcp, udp) = (status.node.control?.port(), first_few(udp, usize::MAX));
    Some(format!("allow TCP {tcp} and UDP {udp} in both directions"))
}

/// Links whose frames take a slower path, because a firewall stops the port of a faster one.
pub(crate) fn slow_links(status: &Status) -> Vec<Finding> {
    let overlay = &status.overlay;
    let lacks_vxlan = |peer: &&PeerStatus| {
        let mut direct = peer.ways.iter().filter(|way| way.via.is_none());
        let is_encrypted = overlay.encrypted && peer.plain.is_none();
        !is_encrypted
            && peer.encapsulation == Encapsulation::Sleeve
            && direct.any(|way| way.encapsulation == Encapsulation::Vxlan && way.is_unanswered())
    };
    let lacks_kernel = |peer: &&PeerStatus| {
        let mut paths = peer.kernel.iter().chain(&peer.kernel_ipv6);
        paths.any(|path| path.cause == Some(PathCause::NoReply))
    };
    let open = || status.peers.iter().filter(|peer| peer.state.is_open());
    let kernel_port = kernel_vxlan_port(overlay.vxlan_port, overlay.sleeve_port);
    // The kernel's probes are large, so a small MTU loses them too.
    let slow: [(_, Vec<_>, _); 2] = [
        (
            overlay.vxlan_port,
            open().filter(lacks_vxlan).collect(),
            "drops",
        ),
        (
            kernel_port,
            open().filter(lacks_kernel).collect(),
            "may drop",
        ),
    ];
    let slow = slow.into_iter().filter(|(_, peers, _)| !peers.is_empty());
    let found = slow.map(|(port, peers, drops)| {
        let peers = first_few(peers.iter().map(|peer| &peer.name), 1);
        let what = format!(
            "frames to {peers} take the slower path, because a firewall {drops} UDP {port}"
        );
        let remedy = format!(
            "accept UDP {port} between the nodes in both directions, without a condition for the \
            connection's state: the kernel does not track these packets"
        );
        finding(Level::Remark, what, &remedy)
    });
    found.collect()
}

fn finding(level: Level, what: impl Into<String>, remedy: &str) -> Finding {
    Finding {
        level,
        what: what.into(),
        remedy: remedy.to_owned(),
    }
}

fn text(why: &Option<String>) -> &str {
    why.as_deref().unwrap_or("unknown reason")
}

#[cfg(test)]
mod tests {
    use cni_shim::CONFLIST;
    use control::PeerState;

    use super::*;

    fn healthy() -> Observations {
        Observations {
            conflists: Some(vec![CONFLIST.to_owned(), "87-podman.conflist".to_owned()]),
            plugin: true,
            clock: MIN_CLOCK,
            ..Observations::default()
        }
    }

    #[test]
    fn plugin_without_the_offered_version_is_named() {
        let old = Some(vec!["0.4.0".to_owned(), "1.0.0".to_owned()]);
        let mut seen = Observations {
            offered: Some("1.1.0".to_owned()),
            chained: vec![("portmap".to_owned(), old), ("bandwidth".to_owned(), None)],
            ..healthy()
        };
        let found = bad(&seen);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("portmap supports only 0.4.0, 1.0.0"));
        seen.offered = Some("1.0.0".to_owned());
        assert!(examine(&seen).iter().all(|f| f.level == Level::Good));
    }

    #[test]
    fn missing_plugins_are_named_with_their_effect() {
        for (name, is_chained, level, effect) in [
            ("loopback", false, Level::Bad, "containerd starts no pod"),
            ("loopback", false, Level::Remark, "containerd starts no pod"),
            ("bandwidth", false, Level::Remark, "ingress-bandwidth"),
            ("portmap", true, Level::Bad, "no pod starts"),
            ("istio-cni", true, Level::Bad, "no pod starts"),
        ] {
            let mut seen = Observations {
                offered: Some("1.1.0".to_owned()),
                missing: vec![name.to_owned()],
                containerd: level == Level::Bad || name != "loopback",
                chained: Vec::from_iter(is_chained.then(|| (name.to_owned(), None))),
                ..healthy()
            };
            let mut found = examine(&seen);
            found.retain(|finding| finding.level != Level::Good);
            assert_eq!((found.len(), found[0].level), (1, level), "{found:?}");
            assert!(found[0].what.contains(name) && found[0].what.contains(effect));
            seen.conflists = Some(Vec::new());
            let found = examine(&seen);
            let is_named = found.iter().any(|finding| finding.what.contains(name));
            assert!(!is_named, "a host with only Docker needs no plugins");
        }
    }

    fn bad(seen: &Observations) -> Vec<String> {
        let found = examine(seen).into_iter();
        found
            .filter(|finding| finding.level == Level::Bad)
            .map(|finding| finding.to_string())
            .collect()
    }

    #[test]
    fn healthy_node_has_no_findings() {
        let found = examine(&healthy());
        assert!(
            found
                .iter()
                .all(|f| f.level == Level::Good && f.remedy.is_empty()),
            "{found:?}"
        );
    }

    #[test]
    fn each_fault_has_a_remedy() {
        type Harm = fn(&mut Observations);
        let harms: [(&str, Harm); 12] = [
            ("nft add rule", |s| {
                s.blocked = vec![Blocked {
                    by: "inet mine forward".into(),
                    command: "nft add rule".into(),
                    effect: Effect::Drops,
                }];
            }),
            ("10.40.0.0/16", |s| s.overlap = Some("10.40.0.0/16".into())),
            ("modprobe tun", |s| s.tun = Some("ENOENT".into())),
            ("nf_tables", |s| s.nftables = Some("no nf_tables".into())),
            ("nft_masq", |s| {
                s.rejected = Vec::from([true, false].map(|is_essential| Rejected {
                    feature: "masquerading",
                    is_essential,
                    reason: "no nft_masq".into(),
                }));
            }),
            ("ip_forward is 0", |s| {
                s.forwarding = Some("net.ipv4.ip_forward".into());
            }),
            ("TCP 6783", |s| s.ports = vec!["TCP 6783".into()]),
            ("years behind", |s| s.clock = 0),
            ("05-cilium.conflist", |s| {
                s.conflists = Some(vec!["05-cilium.conflist".into(), CONFLIST.into()]);
            }),
            ("weft install-cni", |s| s.plugin = false),
            ("line 3", |s| s.invalid = Some("EOF at line 3".into())),
            ("journalctl", |s| {
                s.router = Some(Err("connection refused".into()))
            }),
        ];
        for (text, harm) in harms {
            let mut seen = healthy();
            harm(&mut seen);
            let found = bad(&seen);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].contains(text), "{text} is not in {found:?}");
        }
    }

    #[test]
    fn faults_of_the_router_are_included() {
        let status = crate::status::sample::status();
        let seen = Observations {
            router: Some(Ok(status.clone())),
            ..healthy()
        };
        let found = bad(&seen).join("\n");
        for condition in &status.conditions {
            assert!(found.contains(&condition.message), "{found}");
        }
        assert!(found.contains("node-3: no reply on UDP 6784"), "{found}");
    }

    /// The firewall accepts only answers, or only the first packet of a connection.
    #[test]
    fn a_firewall_that_slows_a_link_is_named() {
        let mut status = crate::status::sample::status();
        let up = |peer: &&mut PeerStatus| peer.state == PeerState::Up;
        let peer = status.peers.iter_mut().find(up).unwrap();
        let way = |encapsulation, state| control::PathStatus {
            encapsulation,
            via: None,
            in_use: state == PeerState::Up,
            plain: None,
            address: None,
            state,
            reason: None,
            cause: (state == PeerState::Down).then_some(PathCause::NoReply),
            since_secs: 9,
            mtu: None,
            rtt_us: None,
            loss_percent: None,
        };
        peer.encapsulation = Encapsulation::Sleeve;
        peer.ways = vec![way(Encapsulation::Sleeve, PeerState::Up)];
        let name = peer.name.clone();
        peer.plain = None;
        peer.ways.push(way(Encapsulation::Vxlan, PeerState::Down));
        status.overlay.encrypted = true;
        assert_eq!(slow_links(&status), [], "VXLAN is not encrypted");
        status.overlay.encrypted = false;
        let found = slow_links(&status)[0].to_string();
        let port = format!("accept UDP {}", status.overlay.vxlan_port);
        assert!(found.contains(&name) && found.contains(&port), "{found}");
    }

    #[test]
    fn remedies_name_the_ports_and_the_unit_of_their_network() {
        for name in ["weft", "shop", "monitoring", "a", "b-2"] {
            let network: Network = name.parse().unwrap();
            let port = network.default_of("control_port");
            let port: u16 = port.map_or(6783, |port| port.parse().unwrap());
            let (vxlan, kernel) = (port + 1, port + 3);
            let mut status = crate::status::sample::status();
            status.node.control = Some(([0; 4], port).into());
            (status.overlay.sleeve_port, status.overlay.vxlan_port) = (port, vxlan);
            for (path, port) in status.peers[2].ways.iter_mut().zip([vxlan, port]) {
                path.address = Some(([192, 0, 2, 3], port).into());
            }
            status.peers[1].kernel = Some(control::KernelPathStatus {
                next_hop: None,
                address: None,
                reason: Some("any wording".to_owned()),
                cause: Some(PathCause::NoReply),
                since_secs: 9,
                rtt_us: None,
            });
            let remedies = |router| {
                let network = network.clone();
                let found = examine(&Observations {
                    network,
                    router: Some(router),
                    ..healthy()
                });
                found
                    .into_iter()
                    .map(|one| one.remedy + "\n")
                    .collect::<String>()
            };
            let said = remedies(Ok(status.clone()));
            let all = format!("allow TCP {port} and UDP {port}, {vxlan}, {kernel} in both");
            assert!(
                said.contains(&all) && said.contains(&format!("accept UDP {kernel} ")),
                "{said}"
            );

            // A probe that cannot be sent is no sign of a firewall.
            let paths = status.peers[2].ways.iter_mut();
            paths.for_each(|path| path.cause = Some(PathCause::Other));
            assert!(!remedies(Ok(status)).contains("allow TCP"));
            let unit = format!("journalctl -u {}", network.unit());
            assert!(remedies(Err("refused".to_owned())).contains(&unit));
        }
    }

    /// Such as a full disk.
    #[test]
    fn missing_addresses_have_the_remedy_of_their_cause() {
        let mut status = crate::status::sample::status();
        status.ipam.ready = false;
        status.not_ready = vec!["any wording".to_owned()];
        let remedy = |condition, status: &mut Status| {
            status.not_ready_causes = vec![NotReady::NoAddress { condition }];
            let found = router(status, &Network::default(), MIN_CLOCK).into_iter();
            let mut found = found.filter(|finding| finding.what.starts_with("no address"));
            found.next().unwrap().remedy
        };
        let told = status.conditions[0].name.clone();
        assert_eq!(remedy(Some(told), &mut status), "");
        assert!(remedy(None, &mut status).contains("weft status ipam"));
    }

    #[test]
    fn fault_of_the_machine_is_listed_once() {
        let mut status = crate::status::sample::status();
        status.peers.clear();
        status.conditions[0].name = "range_in_use".to_owned();
        let seen = Observations {
            overlap: Some("10.40.0.0/16".into()),
            router: Some(Ok(status)),
            ..healthy()
        };
        assert_eq!(bad(&seen).len(), 1);
    }
}
