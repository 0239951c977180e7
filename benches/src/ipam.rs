//! Measures the address pool as the router runs it, with thread, disk and sync: the latency of one
//! request, and the throughput of many.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use ::mesh::noise::Fingerprint;
use ::mesh::{Hello, Signer};
use ::node::{AddressConfig, RangeStart};
use anyhow::Context as _;
use ipam::AllocationKey;
use lab::interrupt::Interrupt;
use router::driver::{NodeHandle, start_bare};
use tempfile::TempDir;

use crate::latency::{Latency, Micros};

/// Longer than any disk needs.
const DEADLINE: Duration = Duration::from_secs(30);

/// Flags of `weft-bench ipam`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of addresses, requested one by one and then all at once
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    addresses: u32,

    /// Directory of the store during the measurement [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Runs the benchmark.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("start a runtime")?;
    let dir = match &args.dir {
        Some(dir) => TempDir::new_in(dir),
        None => TempDir::new(),
    };
    let dir = dir.context("cannot make a directory")?;
    println!(
        "{} addresses, each durable before it is answered\n",
        args.addresses
    );
    println!(
        "{:20}{:>10}{:>12}{:>12}",
        "at a time", "p50", "p99", "a second"
    );
    runtime.block_on(async {
        let bare = start_bare(config()?, "127.0.0.1:0".parse()?, dir.path(), None)?;
        let pool = bare.handle;
        bare.opening.finish().await?;
        for at_a_time in [1, 16, 256, args.addresses] {
            interrupt.check()?;
            let (latency, rate) = measure(&pool, at_a_time, args.addresses).await?;
            println!(
                "{at_a_time:<20}{:>10}{:>12}{rate:>12.0}",
                Micros(latency.p50_ns),
                Micros(latency.p99_ns)
            );
        }
        pool.close_pool().await?;
        Ok(())
    })
}

/// A node that is alone and has the whole range.
fn config() -> anyhow::Result<::node::Config> {
    let name: wire::PeerName = "bench".parse()?;
    let signer = Signer::new([1; 32], [1; 32]);
    let public_key = signer.public_key();
    let me = Hello {
        id: Fingerprint::of(&public_key).id(),
        name: name.clone(),
        public_key,
        run: 1,
        control_port: 0,
        vxlan_port: 6784,
        vni: wire::Vni::DEFAULT,
        mtu: 1450,
        version: "bench".to_owned(),
        sleeve_port: 0,
        seen: None,
        is_target: false,
    };
    let addresses = AddressConfig {
        start: RangeStart::IfNone { named: true },
        ..AddressConfig::new(name, "10.32.0.0/12".parse()?)
    };
    Ok(::node::Config {
        addresses: Some(addresses),
        ..::mesh::Config::new(me, signer, 1).into()
    })
}

/// Allocates this many addresses, `parallel` at a time, and releases them.
async fn measure(
    pool: &NodeHandle,
    at_a_time: u32,
    addresses: u32,
) -> anyhow::Result<(Latency, f64)> {
    let key = move |i: u32| AllocationKey::new(format!("bench-{at_a_time}-{i}"), "eth0");
    let began = Instant::now();
    let tasks: Vec<_> = (0..at_a_time)
        .map(|first| {
            let pool = pool.clone();
            tokio::spawn(async move {
                let mut took = Vec::new();
                for i in (first..addresses).step_by(at_a_time as usize) {
                    let asked = Instant::now();
                    pool.allocate(key(i)?, None, None, DEADLINE).await?;
                    took.push(asked.elapsed());
                }
                anyhow::Ok(took)
            })
        })
        .collect();
    let mut took = Vec::new();
    for task in tasks {
        took.extend(task.await??);
    }
    let span = began.elapsed();
    let mut releases = Vec::new();
    for i in 0..addresses {
        let (pool, key) = (pool.clone(), key(i)?);
        releases.push(tokio::spawn(async move { pool.release(key).await }));
    }
    for release in releases {
        release.await??;
    }
    let latency = Latency::of(took).context("nothing was measured")?;
    Ok((latency, f64::from(addresses) / span.as_secs_f64()))
}
