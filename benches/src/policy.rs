//! Measures network policies: packets between two pods of a node, and changes of the kernel's
//! tables.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use control::AttachmentRef;
use hostnet::link::BridgeOptions;
use hostnet::netns::NetNs;
use hostnet::nft::{Element, Elements, Family, Nft, Step, TableRef};
use hostnet::{Netlink, VethRequest};
use ipnet::{IpNet, Ipv4Net};
use lab::interrupt::Interrupt;
use policy::{Cluster, Labels, NetworkPolicy, Peer, Pod, PodSelector, Rule, Selector};
use router::policies::keeper::PolicyKeeper;
use router::policies::rules::{Enforced, PolicyRules};
use router::rules::keeper::RulesKeeper;
use router::rules::{PodInterface, RuleSettings, TableKind};
use wire::Mac;

use crate::pods::{self, Pods};
use crate::stats::{Short, Spread};

const BRIDGE: &str = "weft";
/// Payload of a UDP datagram in an Ethernet frame of 64 bytes.
const PAYLOAD: [u8; 22] = [0; 22];
/// Datagrams in a round.
const BURST: u32 = 20_000;
/// The pods of this node. Two of them exist.
const LOCAL: u32 = 100;

/// Flags of `weft-bench policy`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// Number of pods in the cluster
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(200..=1_000_000))]
    pods: u32,
}

/// Runs the benchmark.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let (tracked, mut judged) = (Node::new("tracked")?, Node::new("judged")?);
    let mut cluster = cluster(args.pods);
    judged.enforce(&cluster)?;

    let (mut without, mut with) = (Vec::new(), Vec::new());
    let mut changes: [Vec<f64>; 3] = Default::default();
    for round in 0..=args.rounds {
        interrupt.check()?;
        let packets = [tracked.packet()?, judged.packet()?];
        let last = cluster.pods.pop().context("a cluster has pods")?;
        let gone = judged.enforce(&cluster)?;
        cluster.pods.push(last);
        let back = judged.enforce(&cluster)?;
        let element = judged.change_element()?;
        // The first round warms up.
        if round > 0 {
            without.push(packets[0]);
            with.push(packets[1]);
            changes[0].push(gone);
            changes[1].push(back);
            changes[2].push(element);
        }
    }
    let spread = |runs: &[f64]| Spread::of(runs).context("no rounds");
    let (without, with) = (spread(&without)?, spread(&with)?);
    println!(
        "{} pods, {LOCAL} of them here; medians of {} rounds\n",
        args.pods, args.rounds
    );
    println!("ns per 64-byte packet, conntrack only               {without}");
    println!("ns per 64-byte packet, allowed by a policy          {with}");
    println!(
        "ratio                                               {}\n",
        Short(with.median / without.median)
    );
    for (what, runs) in [
        (
            "us to remove a remote pod, with computing the rules ",
            &changes[0],
        ),
        (
            "us to add it again, with computing the rules        ",
            &changes[1],
        ),
        (
            "us to add its nftables element                      ",
            &changes[2],
        ),
    ] {
        println!("{what}{}", spread(runs)?);
    }
    Ok(())
}

/// A node with two pods that exchange datagrams.
struct Node {
    netns: NetNs,
    _pods: Pods,
    sender: UdpSocket,
    _receiver: UdpSocket,
    keeper: PolicyKeeper,
    _rules: RulesKeeper,
}

impl Node {
    fn new(name: &str) -> anyhow::Result<Self> {
        let pods = Pods::create(name, 3)?;
        let open = |index: usize| NetNs::open(&NetNs::path(&pods.names()[index]));
        let netns = open(0)?;
        let mut netlink = Netlink::open_in(&netns)?;
        let bridge_mac = Mac([2, 0, 0, 0, 0, 1]);
        let options = BridgeOptions {
            mac: Some(bridge_mac),
            mtu: 1500,
            alias: None,
        };
        let bridge = netlink.add_bridge(BRIDGE, &options)?;
        netlink.set_up(bridge)?;
        let mut sockets = Vec::new();
        for number in 1..3u8 {
            let pod = open(usize::from(number))?;
            let pair = netlink.add_veth(&VethRequest {
                master: Some(bridge),
                host_up: true,
                peer_ns: Some(&pod),
                ..VethRequest::new(&format!("vw{number}"), "eth0", 1500)
            })?;
            let mut inside = Netlink::open_in(&pod)?;
            let address = address(number.into());
            inside.add_address(pair.peer, Ipv4Net::new(address, 12)?.into())?;
            inside.set_up(pair.peer)?;
            let bind = || UdpSocket::bind((address, 9));
            sockets.push(pod.run(bind)?.context("cannot bind a socket")?);
        }
        let receiver = sockets.pop().context("two pods")?;
        let sender = sockets.pop().context("two pods")?;
        sender.connect(SocketAddr::from((address(2), 9)))?;
        let settings = RuleSettings {
            bridge: BRIDGE.to_owned(),
            bridge_mac,
            tap: "weft-tap".to_owned(),
            ranges: "10.32.0.0/12".parse()?,
            seals: false,
            trusts_subnets: false,
            control_port: 6783,
            vxlan_port: 6784,
            vni: wire::Vni::DEFAULT,
            sleeve_port: 6783,
            masquerade: true,
            spoof_guard: false,
            edge: Default::default(),
            fixed: None,
        };
        let policy = PolicyRules {
            crossing: Vec::new(),
            bridge: BRIDGE.to_owned(),
            marks: 0xffff_0000,
            log_group: 6784,
        };
        let (mut rules, keeper) = netns.run(|| {
            anyhow::Ok((
                RulesKeeper::open(settings, Default::default())?,
                PolicyKeeper::open(policy)?,
            ))
        })??;
        // Its translation of addresses makes the kernel track connections.
        rules.assert(None)?;
        Ok(Self {
            netns,
            _pods: pods,
            sender,
            _receiver: receiver,
            keeper,
            _rules: rules,
        })
    }

    /// Nanoseconds per datagram.
    fn packet(&self) -> anyhow::Result<f64> {
        let begun = Instant::now();
        for _ in 0..BURST {
            self.sender.send(&PAYLOAD)?;
        }
        Ok(begun.elapsed().as_secs_f64() * 1e9 / f64::from(BURST))
    }

    /// Microseconds until the kernel has the tables for this state.
    fn enforce(&mut self, cluster: &Cluster) -> anyhow::Result<f64> {
        let begun = Instant::now();
        let pods = (1..=LOCAL).map(|number| {
            let attachment = AttachmentRef::new(format!("c{number}"), "eth0");
            PodInterface::new(
                &attachment,
                attachment.mac(),
                &[IpNet::from(IpAddr::V4(address(number)))],
            )
        });
        self.keeper.enforce(Enforced {
            verdicts: cluster.compile("0"),
            pods: pods.collect(),
            ..Enforced::default()
        })?;
        Ok(begun.elapsed().as_secs_f64() * 1e6)
    }

    /// Microseconds for one element of the largest map.
    fn change_element(&self) -> anyhow::Result<f64> {
        let element = Element {
            value: vec![0; 4],
            ..Element::from(vec![10, 47, 255, 254])
        };
        let elements = Elements {
            table: TableRef {
                family: Family::Inet,
                name: TableKind::Policy.name(BRIDGE),
            },
            set: "peers".to_owned(),
            elements: [element].into(),
        };
        let mut nft = Nft::open_in(&self.netns)?;
        let add = [Step::AddElements(elements.clone())];
        let begun = Instant::now();
        nft.apply(&add)?;
        let took = begun.elapsed();
        nft.apply(&[Step::DelElements(elements)])?;
        Ok(took.as_secs_f64() * 1e6)
    }
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(0x0a20_0000 + number)
}

/// A policy allows the pods of each namespace to reach each other.
fn cluster(count: u32) -> Cluster {
    let namespaces = 50;
    let pod = |number: u32| Pod {
        namespace: (number % namespaces).to_string(),
        name: number.to_string(),
        node: (number / (LOCAL + 1)).to_string().into(),
        addresses: vec![address(number).into()],
        labels: Arc::new(Labels::from([("pod".to_owned(), number.to_string())])),
        ports: Vec::new(),
    };
    let policies = (0..namespaces).map(|number| {
        let namespace = number.to_string();
        let all = PodSelector {
            namespaces: policy::Namespaces::Named(namespace.clone()),
            pods: Selector::default(),
        };
        let rules = vec![Rule {
            peers: vec![Peer::Pods(all)],
            ports: Vec::new(),
        }];
        NetworkPolicy {
            namespace,
            name: "own".to_owned(),
            pods: Selector::default(),
            ingress: Some(rules.clone()),
            egress: Some(rules),
        }
    });
    Cluster {
        pods: (1..=count).map(pod).map(Arc::new).collect(),
        network_policies: policies.collect(),
        ..Cluster::default()
    }
}
