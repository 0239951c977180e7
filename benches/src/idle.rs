//! `weft-bench idle`: what idle connections cost a router, with and without the shortcut.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use hostnet::sysctl;
use lab::interrupt::Interrupt;

use crate::binaries::Binaries;
use crate::pods;
use crate::stats::Short;
use crate::testbed::{Overlay, Setup, Testbed, Underlay};

/// The ports of each pod. All pairs of them fill the shortcut.
const PORTS: usize = 128;
/// More than the 32 packets after which `--shortcut on` admits a flow.
const WARM_UP_PACKETS: usize = 40;
/// Until the router has found the connections idle.
const CALM: Duration = Duration::from_secs(8);

/// Flags of `weft-bench idle`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 30.0, value_parser = crate::seconds)]
    seconds: f64,
}

/// Measures three routers at the same time, and prints the table.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    pods::remove_leftovers()?;
    let binaries = Binaries::own()?;
    let cases = [
        (Overlay::Shortcut, 0),
        (Overlay::NoShortcut, PORTS),
        (Overlay::Shortcut, PORTS),
    ];
    let mut testbeds = Vec::new();
    for (overlay, ports) in cases {
        let testbed = Testbed::build(Setup::new(overlay, Underlay::Veth), &binaries, interrupt)?;
        testbed.settle(interrupt)?;
        connect(&testbed, ports, interrupt).context("open the connections")?;
        testbeds.push(testbed);
    }
    interrupt.sleep(CALM)?;
    let shortcut = testbeds[2].status(0)?.overlay.shortcut;
    let admitted = shortcut.map_or(0, |shortcut| shortcut.connections);
    let (began, before) = (
        Instant::now(),
        Vec::from_iter(testbeds.iter().map(Testbed::busy)),
    );
    interrupt.sleep(Duration::from_secs_f64(args.seconds))?;
    let used = testbeds
        .iter()
        .zip(before)
        .map(|(testbed, before)| testbed.busy().saturating_sub(before));
    let used: Vec<_> = used.collect();
    ensure!(
        !used[0].is_zero(),
        "too little CPU time to compare: raise --seconds"
    );
    for ((overlay, ports), time) in cases.iter().zip(&used) {
        let percent = Short(100.0 * time.div_duration_f64(2 * began.elapsed()));
        let ratio = Short(time.div_duration_f64(used[0]));
        println!(
            "{:18}{:>6} idle UDP flows: {percent} % of a core ({ratio})",
            overlay.label(),
            ports * ports
        );
    }
    println!("the shortcut had {admitted} of them");
    Ok(())
}

/// Sends enough packets for the shortcut between all pairs of ports, and one answer.
fn connect(testbed: &Testbed, ports: usize, interrupt: &Interrupt) -> anyhow::Result<()> {
    for node in &testbed.namespaces()[..2] {
        for timeout in ["udp_timeout", "udp_timeout_stream"] {
            node.run(|| sysctl::write(&format!("net/netfilter/nf_conntrack_{timeout}"), "3600"))??;
        }
    }
    let ends = testbed.ends();
    let bind = |address| -> std::io::Result<Vec<_>> {
        (0..ports).map(|_| UdpSocket::bind((address, 0))).collect()
    };
    let clients = ends.from.run(|| bind(Ipv4Addr::UNSPECIFIED.into()))??;
    for server in ends.to.run(|| bind(ends.address))?? {
        interrupt.check()?;
        server.set_read_timeout(Some(CALM))?;
        let target = server.local_addr()?;
        for client in &clients {
            for sent in 0..WARM_UP_PACKETS {
                client.send_to(&[0], target)?;
                let (_, source) = server.recv_from(&mut [0])?;
                if sent == 0 {
                    server.send_to(&[0], source)?;
                }
            }
        }
    }
    Ok(())
}
