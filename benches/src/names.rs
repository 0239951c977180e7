//! Measures the names of containers in a cluster of real routers: their memory, the time until all
//! nodes know a change, and DNS queries beside a plain echo server.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use control::{AttachRequest, AttachmentRef, Client, PodRef};
use hostnet::netns::NetNs;
use lab::interrupt::Interrupt;
use lab::progress::Progress;
use lab::world::{Node, World};

use crate::binaries::Binaries;
use crate::process;
use crate::stats::{Short, Spread};

/// Names of a container: its own, its ID, its service and an alias.
const NAMES: u32 = 4;
/// Interval between queries.
const PAUSE: Duration = Duration::from_millis(1);
/// Queries of each kind in a round.
pub(crate) const QUERIES: usize = 1000;
/// A router has saved what it knows after this time.
const SETTLED: Duration = Duration::from_secs(12);
const DEADLINE: Duration = Duration::from_secs(60);

/// Flags of `weft-bench names`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of routers; more than 30 need a larger net.ipv4.neigh.default.gc_thresh3
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u16).range(2..=100))]
    nodes: u16,
    /// Number of names on each
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(4..=1000))]
    names: u32,
    /// Number of rounds
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=15))]
    rounds: u32,
}

/// Runs the benchmark.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    let options = Binaries::own()?.world("names", args.nodes, 1);
    let world = World::build(&options, interrupt, &mut Progress::silent())?;
    let (first, last) = (&world.nodes[0], &world.nodes[world.nodes.len() - 1]);
    let resident = || {
        interrupt.sleep(SETTLED)?;
        let nodes = world.nodes.iter().filter_map(Node::router_pid);
        anyhow::Ok(Vec::from_iter(
            nodes
                .filter_map(process::resident)
                .map(|bytes| bytes as f64 / 1e6),
        ))
    };
    let before = resident()?;
    for node in &world.nodes {
        for number in 0..args.names / NAMES {
            interrupt.check()?;
            attach(node, &format!("{}-{number}", node.layout.name))?;
        }
    }
    let memory: Vec<_> = resident()?
        .iter()
        .zip(before)
        .map(|(now, before)| now - before)
        .collect();

    // The resolver is a node, and says that it has no name.
    let resolver = SocketAddr::from((first.layout.address, 53));
    let echo = bind(&first.netns, resolver)?;
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((len, from)) = echo.recv_from(&mut buffer) {
            drop(echo.send_to(&buffer[..len], from));
        }
    });
    let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let pods = world.pods.iter().map(|pod| bind(&pod.netns, any));
    let pods = pods.collect::<anyhow::Result<Vec<_>>>()?;
    let everywhere = |name: &str, is_known: bool, begun: Instant| {
        for pod in &pods {
            while ask(pod, resolver, name)? != is_known {
                ensure!(
                    begun.elapsed() < DEADLINE,
                    "a node misses the change of {name}"
                );
                interrupt.sleep(PAUSE)?;
            }
        }
        Ok(begun.elapsed().as_secs_f64() * 1e3)
    };
    let [mut known, mut gone, mut by_router, mut by_echo] = [const { Vec::new() }; 4];
    for round in 0..args.rounds {
        let (name, begun) = (format!("new{round}"), Instant::now());
        attach(last, &name)?;
        known.push(everywhere(&name, true, begun)?);
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..QUERIES {
            for (times, name) in times.iter_mut().zip([&*name, "none"]) {
                thread::sleep(PAUSE);
                let begun = Instant::now();
                ask(&pods[0], resolver, name)?;
                times.push(begun.elapsed().as_secs_f64() * 1e6);
            }
        }
        for (all, mut times) in [&mut by_router, &mut by_echo].into_iter().zip(times) {
            times.sort_by(f64::total_cmp);
            all.push(times[QUERIES * 99 / 100]);
        }
        let begun = Instant::now();
        Client::new(&last.layout.socket, DEADLINE)
            .detach(&AttachmentRef::new(&name, "eth0").into())?;
        gone.push(everywhere(&name, false, begun)?);
    }
    println!(
        "{} nodes with {} names each; medians of {} rounds\n",
        args.nodes, args.names, args.rounds
    );
    let spread = |runs: &[f64]| Spread::of(runs).context("no rounds");
    for (what, runs) in [
        ("MB that a router needs for them", &memory),
        ("ms until all nodes know a name", &known),
        ("ms until it is gone on all", &gone),
        ("us for a DNS query, p99", &by_router),
        ("us for an echo, p99", &by_echo),
    ] {
        println!("{what:34}{}", spread(runs)?);
    }
    println!(
        "{:34}{}",
        "ratio",
        Short(spread(&by_router)?.median / spread(&by_echo)?.median)
    );
    world.destroy()
}

/// Gives a node a container with the labels of Compose, but without an interface.
fn attach(node: &Node, name: &str) -> anyhow::Result<()> {
    let attachment = AttachmentRef::new(name, "eth0");
    let labels = [
        ("project", "shop"),
        ("service", name),
        ("container-number", "1"),
    ];
    let labels = labels.map(|(key, value)| (format!("com.docker.compose.{key}"), value.to_owned()));
    let further = (1..NAMES).map(|number| format!("{number}-of-{name}"));
    let request = AttachRequest {
        mac: Some(attachment.mac()),
        container_id: attachment.container_id,
        ifname: attachment.ifname,
        pod: Some(PodRef {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            uid: None,
        }),
        labels: labels.into(),
        names: [name.to_owned()].into_iter().chain(further).collect(),
        ..AttachRequest::default()
    };
    Client::new(&node.layout.socket, DEADLINE).attach(&request)?;
    Ok(())
}

pub(crate) fn bind(netns: &NetNs, address: SocketAddr) -> anyhow::Result<UdpSocket> {
    let socket = netns.run(|| UdpSocket::bind(address))??;
    socket.set_read_timeout(Some(DEADLINE))?;
    Ok(socket)
}

/// Asks for the IPv4 address of a name with one label (RFC 1035 §4.1). Returns whether there is one.
pub(crate) fn ask(socket: &UdpSocket, resolver: SocketAddr, name: &str) -> anyhow::Result<bool> {
    const HEADER: [u8; 12] = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let len = [u8::try_from(name.len())?];
    socket.send_to(
        &[&HEADER[..], &len, name.as_bytes(), &[0, 0, 1, 0, 1]].concat(),
        resolver,
    )?;
    let mut answer = [0; 512];
    socket.recv(&mut answer).context("no answer")?;
    Ok(answer[7] > 0)
}
