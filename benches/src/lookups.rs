//! `weft-bench lookups`: what DNS answers cost a router with a policy by name.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, ensure};
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::interrupt::Interrupt;
use lab::probe::port;
use lab::progress::Progress;
use lab::world::World;
use tempfile::TempDir;

use crate::binaries::Binaries;
use crate::process::busy;
use crate::stats::{Short, Spread};
use crate::summary::table;

/// The switch between the nodes is the resolver.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 99);
/// The port of a flow between two other pods.
const BYSTANDER: u16 = 7000;
const TIMEOUT: Duration = Duration::from_secs(30);
/// A query for `a.shop.test`.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x01a\x04shop\x04test\0\0\x01\0\x01";
/// An answer with a TTL of 30 s, without its address.
const RECORD: &[u8] = b"\xc0\x0c\0\x01\0\x01\0\0\0\x1e\0\x04";

/// Each row: its name, the peer of the policy's rule, and the number of addresses in the answers.
const ROWS: [(&str, &str, u32); 3] = [
    ("no rule by name", "networks: [198.18.0.0/15]", 100),
    ("100 addresses", "domainNames: ['*.shop.test']", 100),
    (
        "each address is new",
        "domainNames: ['*.shop.test']",
        1 << 17,
    ),
];

/// Flags of `weft-bench lookups`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Lookups per second
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=5000))]
    rate: u32,
    /// Number of rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of each row in a round, in seconds
    #[arg(long, default_value_t = 5.0, value_parser = crate::seconds)]
    seconds: f64,
}

/// A node whose first pod has the policy.
struct Node {
    world: World,
    _policies: TempDir,
    client: UdpSocket,
    resolver: UdpSocket,
    bystanders: [UdpSocket; 2],
    addresses: u32,
    answers: u32,
}

/// Runs the benchmark and prints its results.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    let nodes = (0..)
        .zip(ROWS)
        .map(|(number, (_, peer, addresses))| Node::build(number, peer, addresses, interrupt));
    let mut nodes = nodes.collect::<anyhow::Result<Vec<_>>>()?;
    let mut results = vec![[Vec::new(), Vec::new()]; nodes.len()];
    // The first round warms up.
    for round in 0..=args.rounds {
        for (node, results) in nodes.iter_mut().zip(&mut results) {
            let measured = node.measure(args, interrupt)?;
            for (all, value) in results.iter_mut().zip(measured).filter(|_| round > 0) {
                all.push(value);
            }
        }
    }
    let median = |runs: &[f64]| Spread::of(runs).map_or(f64::NAN, |spread| spread.median);
    let rows = ROWS
        .iter()
        .zip(&results)
        .map(|((name, ..), [cpu, bypassed])| {
            let numbers = [
                median(cpu),
                median(cpu) / median(&results[0][0]),
                median(bypassed),
            ];
            [(*name).to_owned()]
                .into_iter()
                .chain(numbers.map(|one| Short(one).to_string()))
                .collect()
        });
    let head = [
        "answers",
        "router, % of a core",
        "ratio",
        "other flow on the shortcut, %",
    ];
    let title = format!(
        "{} lookups a second, each followed by a datagram; medians",
        args.rate
    );
    print!(
        "{}",
        table(&title, head.map(str::to_owned).into(), rows.collect())
    );
    Ok(())
}

impl Node {
    fn build(
        number: u8,
        peer: &str,
        addresses: u32,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Self> {
        let (mut options, policies) = (
            Binaries::own()?.world(&format!("dns{number}"), 1, 3),
            TempDir::new()?,
        );
        let policy = format!(
            "{{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
              metadata: {{name: names}}, spec: {{tier: Admin, priority: 1,
              subject: {{pods: {{namespaceSelector: {{}}, podSelector: {{matchLabels: {{name: node1-pod1}}}}}}}},
              egress: [{{action: Accept, to: [{{networks: [{RESOLVER}/32]}}, {{{peer}}}]}},
                {{action: Deny, to: [{{networks: [0.0.0.0/0]}}]}}]}}}}"
        );
        fs::write(policies.path().join("names.yaml"), policy)?;
        let flags = [
            format!("--policies={}", policies.path().display()),
            format!("--policy-resolvers={RESOLVER}"),
            "--shortcut=on".to_owned(),
        ];
        options.router_args.extend(flags.map(Into::into));
        let world = World::build(&options, interrupt, &mut Progress::silent())?;
        world.start_shortcut(interrupt)?;
        let outside = NetNs::open(&NetNs::path(&world.layout().underlay_netns()))?;
        shell(
            &outside,
            &format!(
                "ip address add {RESOLVER}/24 dev underlay; ip route add blackhole 198.18.0.0/15"
            ),
        )?;
        let node = &world.nodes[0].netns;
        shell(
            node,
            &format!(
                "ip route add 198.18.0.0/15 via {RESOLVER}; sysctl -q net.netfilter.nf_conntrack_acct=1"
            ),
        )?;
        let bind = |pod: usize| {
            let pod = &world.pods[pod];
            port::udp(&pod.netns, (pod.address.addr(), BYSTANDER))
        };
        let (client, resolver, bystanders) = (
            bind(0)?,
            port::udp(&outside, (RESOLVER, 53))?,
            [bind(1)?, bind(2)?],
        );
        for socket in bystanders.iter().chain([&client, &resolver]) {
            socket.set_read_timeout(Some(TIMEOUT))?;
        }
        Ok(Self {
            world,
            _policies: policies,
            client,
            resolver,
            bystanders,
            addresses,
            answers: 0,
        })
    }

    /// The router's CPU time, and the other flow's packets that conntrack has not seen, in percent.
    fn measure(&mut self, args: &Args, interrupt: &Interrupt) -> anyhow::Result<[f64; 2]> {
        let counts = |node: &lab::world::Node| {
            let used = node
                .router_pid()
                .and_then(busy)
                .context("the router has ended")?;
            anyhow::Ok((used, port::tracked_packets(&node.netns, BYSTANDER)?))
        };
        let (before, began, mut lookups) = (counts(&self.world.nodes[0])?, Instant::now(), 0_u32);
        while began.elapsed().as_secs_f64() < args.seconds {
            interrupt.check()?;
            self.look_up()?;
            let [one, other] = &self.bystanders;
            for (from, to) in [(one, other), (other, one)] {
                from.send_to(&[0], to.local_addr()?)?;
                to.recv(&mut [0])?;
            }
            lookups += 1;
            thread::sleep(
                (Duration::from_secs(lookups.into()) / args.rate).saturating_sub(began.elapsed()),
            );
        }
        let (after, time) = (counts(&self.world.nodes[0])?, began.elapsed());
        ensure!(
            f64::from(lookups) > 0.9 * f64::from(args.rate) * args.seconds,
            "this machine makes only {lookups} lookups: lower --rate"
        );
        let tracked = after.1.saturating_sub(before.1) as f64 / f64::from(2 * lookups);
        Ok([
            after.0.saturating_sub(before.0).div_duration_f64(time),
            1.0 - tracked,
        ]
        .map(|share| 100.0 * share))
    }

    fn look_up(&mut self) -> anyhow::Result<()> {
        self.answers += 1;
        let address = Ipv4Addr::from_bits(0xc612_0000 + self.answers % self.addresses);
        let mut reply = [QUERY, RECORD, &address.octets()].concat();
        // The flag for a reply, and one answer.
        (reply[2], reply[7]) = (0x81, 1);
        self.client.send_to(QUERY, (RESOLVER, 53))?;
        self.resolver
            .send_to(&reply, self.resolver.recv_from(&mut [0])?.1)?;
        self.client.recv(&mut [0])?;
        self.client.send_to(&[0], (address, 9))?;
        Ok(())
    }
}
