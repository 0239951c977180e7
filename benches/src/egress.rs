//! `weft-bench egress`: what an egress gateway costs, and how soon the next one takes over.

use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use control::Client;
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::interrupt::Interrupt;
use lab::probe::ping::{PAYLOAD, Pinger};
use lab::progress::Progress;
use lab::world::World;
use tempfile::TempDir;

use crate::binaries::Binaries;
use crate::packet::{COLUMNS, alternate, cell};
use crate::summary::table;
use crate::traffic::{Bursts, Ends};

/// The switch between the nodes is the outside.
const OUTSIDE: [u8; 4] = [10, 99, 0, 99];
/// The second node is the gateway, and the third one its standby.
const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: lab, annotations: {
    weft/egress: '10.99.0.2,10.99.0.3', weft/egress-to: 10.99.0.99}}}";
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// Flags of `weft-bench egress`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the measurement of each column in seconds
    #[arg(long, default_value_t = 5.0, value_parser = crate::seconds)]
    seconds: f64,
}

/// Three nodes with a pod each.
struct Cluster {
    world: World,
    outside: NetNs,
    policies: TempDir,
}

/// Runs the benchmark and prints its results.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    let plain = Cluster::build("plain", "", interrupt)?;
    let bound = Cluster::build("bound", "10.99.0.2,10.99.0.3", interrupt)?;
    fs::write(bound.policies.path().join("lab.yaml"), NAMESPACE)?;
    bound.await_gateway(interrupt)?;
    // Each row with the one that it is compared with.
    let rows = [
        ("to the outside, no annotation", plain.leaving(0), 0),
        ("to the outside, pod on the gateway", bound.leaving(1), 0),
        ("to the outside, pod on another node", bound.leaving(0), 0),
        ("between pods, no annotation", plain.inside(), 3),
        ("between pods, with a gateway", bound.inside(), 3),
    ];
    let bursts = rows.iter().map(|(_, ends, _)| Bursts::open(*ends));
    let mut bursts = bursts.collect::<anyhow::Result<Vec<_>>>()?;
    let mut lines = Vec::from_iter(rows.iter().map(|(name, ..)| vec![(*name).to_owned()]));
    for (name, burst) in COLUMNS {
        let times = alternate(&mut bursts, args.seconds, interrupt, burst).context(name)?;
        for ((line, own), (.., base)) in lines.iter_mut().zip(&times).zip(&rows) {
            line.extend(cell(own, &times[*base]));
        }
    }
    let head = ["traffic"].into_iter().chain(COLUMNS.map(|(name, _)| name));
    let title = "µs (time against no annotation)";
    print!("{}", table(title, head.map(str::to_owned).collect(), lines));
    let secs = bound.failover(interrupt)?.as_secs_f64();
    println!("failover after the gateway is unplugged: {secs:.1} s");
    Ok(())
}

impl Cluster {
    fn build(name: &str, addresses: &str, interrupt: &Interrupt) -> anyhow::Result<Self> {
        let (mut options, policies) = (Binaries::own()?.world(name, 3, 1), TempDir::new()?);
        let flags = [
            format!("--policies={}", policies.path().display()),
            format!("--egress-addresses={addresses}"),
        ];
        options.router_args.extend(flags.map(Into::into));
        let world = World::build(&options, interrupt, &mut Progress::silent())?;
        let outside = NetNs::open(&NetNs::path(&world.layout().underlay_netns()))?;
        let address = IpAddr::from(OUTSIDE);
        shell(
            &outside,
            &format!("ip address add {address}/24 dev underlay"),
        )?;
        Ok(Self {
            world,
            outside,
            policies,
        })
    }

    fn leaving(&self, pod: usize) -> Ends<'_> {
        Ends {
            from: &self.world.pods[pod].netns,
            to: &self.outside,
            address: OUTSIDE.into(),
        }
    }

    fn inside(&self) -> Ends<'_> {
        Ends {
            to: &self.world.pods[1].netns,
            address: self.world.pods[1].address.addr(),
            ..self.leaving(0)
        }
    }

    fn await_gateway(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let end = Instant::now() + TIMEOUT;
        for node in &self.world.nodes {
            let router = Client::new(&node.layout.socket, TIMEOUT);
            let is_ready = |route: &control::EgressRoute| route.standby == ["node3"];
            while !router.egress()?.namespaces.iter().any(is_ready) {
                interrupt.check()?;
                ensure!(Instant::now() < end, "node2 does not become the gateway");
                std::thread::sleep(POLL);
            }
        }
        Ok(())
    }

    /// The time until a pod's ping is answered again.
    fn failover(&self, interrupt: &Interrupt) -> anyhow::Result<Duration> {
        let mut pinger = Pinger::open(&self.world.pods[0].netns, 1)?;
        shell(&self.outside, "ip link set node2 down")?;
        let cut = Instant::now();
        while pinger.ping(OUTSIDE, PAYLOAD, POLL)?.is_none() {
            interrupt.check()?;
            ensure!(cut.elapsed() < TIMEOUT, "node3 does not take over");
        }
        Ok(cut.elapsed())
    }
}
