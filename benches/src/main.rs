//! `weft-bench`: benchmarks that need the kernel. Each includes a reference in the same run.
//! Benchmarks without the kernel use criterion (`cargo bench -p weft-bench`).

mod all;
mod bar;
mod binaries;
mod cni;
mod compare;
mod cost;
mod cpu;
mod crowd;
mod docker_names;
mod egress;
mod events;
mod flows;
mod idle;
mod ipam;
mod latency;
mod lookups;
mod machine;
mod many;
mod mesh;
mod mtu;
mod names;
mod node;
mod nodes;
mod overhead;
mod packet;
mod pair;
mod plugin;
mod pods;
mod policy;
mod process;
mod record;
mod report;
mod rootless;
mod stats;
mod summary;
mod table;
mod tap;
mod testbed;
mod torture;
mod traffic;

use std::ffi::OsStr;
use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use lab::interrupt::{Interrupt, Interrupted};

/// Measure weft and its alternatives. All but docker-names run in temporary network namespaces. Measurements
/// other than cost need root
#[derive(Debug, Parser)]
#[command(name = "weft-bench", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run overhead, mtu, pair, cni and mesh, and write one record and one page
    All(all::Args),
    /// Measure what encapsulation costs and what the MTU does, in about three minutes
    Cost(cost::Args),
    /// Measure the overhead of each encapsulation in bytes and CPU time
    Overhead(overhead::Args),
    /// Measure the effect of the underlay's MTU, and of a wrong MTU of the pods
    Mtu(mtu::Args),
    /// Measure the time until routers have links to each other
    Mesh(mesh::Args),
    /// Measure the start, rest and restarts of up to 250 real routers with encryption
    Many(many::Args),
    /// Measure what a Kubernetes cluster of up to 10,000 stand-in nodes costs one real router
    Crowd(crowd::Args),
    /// Measure ADD and DEL of weft-cni, compared with the plugins bridge and host-local
    Cni(cni::Args),
    /// Measure TCP, small UDP packets and round trips between two nodes, compared with the kernel's
    /// VXLAN
    Pair(pair::Args),
    /// Compare weft with flannel and Calico, rebuilt from their rules, and with wireguard-go and nebula
    Packet(packet::Args),
    /// Create an HTML page with plots, tables and all results of records
    Report(report::Args),
    /// Show changes between two records that exceed the noise
    Compare(compare::Args),
    /// Measure address allocation with its disk writes, for single and concurrent requests
    Ipam(ipam::Args),
    /// Test that no address is used twice or lost while routers are killed, partitioned and
    /// removed; measures nothing
    Torture(torture::Args),
    /// Measure network policies: packets between two pods, and nftables updates
    Policy(policy::Args),
    /// Measure a router's CPU time for DNS answers, under a policy by name
    Lookups(lookups::Args),
    /// Measure what an egress gateway costs, and how soon the next one takes over
    Egress(egress::Args),
    /// Measure a router's CPU time and memory while a client polls the flows of many connections
    Flows(flows::Args),
    /// Measure a router's CPU time with 16,384 idle connections in the shortcut, in about 90 s
    Idle(idle::Args),
    /// Measure DNS for containers: memory, propagation time and query latency
    Names(names::Args),
    /// Compare lookups with Docker's own. Starts containers in this host's Docker and network weft
    DockerNames(docker_names::Args),
    /// Measure reads and writes of a TAP: single frames (tun-tap) and weft's GSO frames
    Tap(tap::Args),
}

/// Exit status for usage errors, as in sysexits.h and the router.
const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    // As `weft` it is the router, and as `weft-cni` the plugin; see `Binaries::own`.
    let called = std::env::args_os().next().unwrap_or_default();
    match Path::new(&called).file_name().and_then(OsStr::to_str) {
        Some("weft") => return router::cli::main(std::env::args_os()),
        Some("weft-cni") => return cni_shim::process_main(),
        _ => {}
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            let usage = error.use_stderr();
            // There is nowhere left to report a failure.
            let _ = error.print();
            return if usage {
                ExitCode::from(EXIT_USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    let entered = match cli.verb {
        Verb::Cost(_) => rootless::enter(),
        _ => Ok(()),
    };
    let result = entered
        .and_then(|()| Ok(Interrupt::install()?))
        .and_then(|interrupt| match cli.verb {
            Verb::All(args) => all::run(&args, &interrupt),
            Verb::Cost(args) => cost::run(&args, &interrupt),
            Verb::Overhead(args) => overhead::run(&args, &interrupt),
            Verb::Mtu(args) => mtu::run(&args, &interrupt),
            Verb::Mesh(args) => mesh::run(&args, &interrupt),
            Verb::Many(args) => many::run(&args, &interrupt),
            Verb::Crowd(args) => crowd::run(&args, &interrupt),
            Verb::Cni(args) => cni::run(&args, &interrupt),
            Verb::Packet(args) => packet::run(&args, &interrupt),
            Verb::Pair(args) => pair::run(&args, &interrupt),
            Verb::Report(args) => report::run(&args),
            Verb::Compare(args) => compare::run(&args),
            Verb::Ipam(args) => ipam::run(&args, &interrupt),
            Verb::Torture(args) => torture::run(&args, &interrupt),
            Verb::Policy(args) => policy::run(&args, &interrupt),
            Verb::Idle(args) => idle::run(&args, &interrupt),
            Verb::Lookups(args) => lookups::run(&args, &interrupt),
            Verb::Flows(args) => flows::run(&args, &interrupt),
            Verb::DockerNames(args) => docker_names::run(&args, &interrupt),
            Verb::Egress(args) => egress::run(&args, &interrupt),
            Verb::Names(args) => names::run(&args, &interrupt),
            Verb::Tap(args) => tap::run(&args, &interrupt),
        });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("weft-bench: {error:#}");
            let interrupted = error.is::<Interrupted>();
            ExitCode::from(if interrupted { Interrupt::EXIT } else { 1 })
        }
    }
}

/// Parses the duration of a measurement.
fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=60.0).contains(&seconds) => Ok(seconds),
        _ => Err("use 0.1 to 60 seconds".to_owned()),
    }
}
