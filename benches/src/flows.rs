//! Measures what it costs a router when a client polls the flows of many connections.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use control::{Client, FlowQuery, SurveyRequest};
use hostnet::sysctl;
use lab::interrupt::Interrupt;
use lab::probe::port;
use lab::progress::Progress;
use lab::world::{Pod, World};
use wire::NextHop;

use crate::binaries::Binaries;
use crate::process;
use crate::stats::{Short, Spread};

/// Connections differ in the client's port, and in this many ports of the server.
const SERVER_PORTS: u32 = 200;
/// Interval of the page's requests.
const REFRESH: Duration = Duration::from_secs(2);
/// A router frees its memory this long after the last request.
const COLD: Duration = router::flows::reader::COLD;
/// Payload of a UDP datagram in an Ethernet frame of 64 bytes.
const PAYLOAD: [u8; 22] = [0; 22];
/// Datagrams after each request.
const BURST: u32 = 5_000;
/// TCP connections after each request: 1,000 a second.
const OPENED: u32 = 2_000;

/// Flags of `weft-bench flows`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of conntrack entries
    #[arg(long, default_value_t = 160_000, value_parser = clap::value_parser!(u32).range(200..=1_000_000))]
    connections: u32,
    /// Number of rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of each half of a round
    #[arg(long, default_value_t = 60.0, value_parser = crate::seconds)]
    seconds: f64,
}

/// What was measured with or without polling.
#[derive(Default)]
struct Costs {
    percent: Vec<f64>,
    megabytes: Vec<f64>,
    packet_ns: Vec<f64>,
    connection_us: Vec<f64>,
}

/// Runs the benchmark.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    let options = Binaries::own()?.world("flows", 2, 1);
    let progress = &mut Progress::silent();
    let world = World::build(&options, interrupt, progress)?;
    let world = world.settle(NextHop::Direct, interrupt, progress)?;
    let (node, [client, server]) = (&world.nodes[0], [&world.pods[0], &world.pods[1]]);
    let keep = || sysctl::write("net/netfilter/nf_conntrack_udp_timeout", "36000");
    node.netns.run(keep)??;
    let to = |port| SocketAddr::new(server.address.addr(), port);
    for client_port in (10_000..).take(args.connections.div_ceil(SERVER_PORTS) as usize) {
        let socket = bind(client, client_port)?;
        for port in (1..).take(SERVER_PORTS as usize) {
            socket.send_to(&PAYLOAD, to(port))?;
        }
    }
    let (sender, _receiver) = (bind(client, 0)?, bind(server, 9000)?);
    let listener = port::tcp(&server.netns, to(9000))?;
    let open = || -> std::io::Result<()> {
        for _ in 0..OPENED {
            let stream = TcpStream::connect(to(9000))?;
            let _accepted = listener.accept()?;
            // After a reset, the entry expires in 10 s.
            socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
            drop(stream);
        }
        Ok(())
    };
    let router = node.router_pid().context("the router has ended")?;
    let api = Client::new(&node.layout.socket, Duration::from_secs(30));
    let request = SurveyRequest {
        flows: Some(FlowQuery::default()),
        ..SurveyRequest::default()
    };
    let busy = || process::busy(router).context("the router has ended");
    let mut costs: [Costs; 2] = Default::default();
    for _ in 0..args.rounds {
        for (costs, looks) in costs.iter_mut().zip([false, true]) {
            let turn = || -> anyhow::Result<[f64; 2]> {
                if looks {
                    api.survey(&request)?;
                }
                let begun = Instant::now();
                for _ in 0..BURST {
                    sender.send_to(&PAYLOAD, to(9000))?;
                }
                let packet_ns = begun.elapsed().as_secs_f64() * 1e9 / f64::from(BURST);
                let opening = Instant::now();
                client.netns.run(open)??;
                let connection_us = opening.elapsed().as_secs_f64() * 1e6 / f64::from(OPENED);
                interrupt.sleep(REFRESH.saturating_sub(begun.elapsed()))?;
                Ok([packet_ns, connection_us])
            };
            // The first rates need two readings without a pause.
            while looks && api.survey(&request)?.flows.measured_secs.is_none() {
                interrupt.sleep(REFRESH)?;
            }
            interrupt.sleep(if looks { Duration::ZERO } else { COLD })?;
            let (begun, before) = (Instant::now(), busy()?);
            while begun.elapsed().as_secs_f64() < args.seconds {
                let [packet_ns, connection_us] = turn()?;
                costs.packet_ns.push(packet_ns);
                costs.connection_us.push(connection_us);
            }
            let part = (busy()? - before).div_duration_f64(begun.elapsed());
            costs.percent.push(100.0 * part);
            let resident = process::resident(router).context("the router has ended")?;
            costs.megabytes.push(resident as f64 / 1e6);
        }
    }
    let tracked = node.status()?.tracked.map_or(0, |table| table.used);
    println!(
        "{tracked} conntrack entries; medians of {} rounds\n",
        args.rounds
    );
    let spread = |runs: &[f64]| Spread::of(runs).context("no rounds");
    let [idle, looking] = &costs;
    for (what, idle, looking) in [
        ("router, % of a core", &idle.percent, &looking.percent),
        ("router, MB", &idle.megabytes, &looking.megabytes),
        ("ns per 64-byte packet", &idle.packet_ns, &looking.packet_ns),
        (
            "µs per new connection",
            &idle.connection_us,
            &looking.connection_us,
        ),
    ] {
        let (idle, looking) = (spread(idle)?, spread(looking)?);
        let ratio = Short(looking.median / idle.median);
        println!("{what:23}idle {idle}, polled {looking}, ratio {ratio}");
    }
    world.destroy()
}

fn bind(pod: &Pod, port: u16) -> anyhow::Result<UdpSocket> {
    let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port));
    Ok(pod.netns.run(bind)??)
}
