//! Measures lookups in real containers of Docker, on a host that runs weft.
//!
//! Each project has a `db`, so weft answers that name. Docker answers the container's own name.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use control::{COMPOSE_PROJECT, COMPOSE_SERVICE};
use hostnet::NetNs;
use lab::interrupt::Interrupt;

use crate::names::{QUERIES, ask, bind};
use crate::stats::{Short, Spread};

/// Interval between the queries of a project.
const PAUSE: Duration = Duration::from_millis(2);

/// Flags of `weft-bench docker-names`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// An image with sleep and nslookup
    #[arg(long, default_value = "busybox")]
    image: String,
    /// Number of projects that ask at once
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(2..=100))]
    projects: u8,
    /// Number of rounds
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Number of containers whose program begins with a lookup
    #[arg(long, default_value_t = 100)]
    starts: usize,
}

/// The `db` of a project. It is removed at the end.
struct Database {
    /// Also that of the project.
    name: String,
    id: String,
}

impl Database {
    fn start(number: u8, image: &str) -> anyhow::Result<Self> {
        let name = format!("weft-bench{number}");
        let id = docker(&format!(
            "run -d --network weft --network-alias db --name {name} -l {COMPOSE_PROJECT}={name} \
            -l {COMPOSE_SERVICE}=db {image} sleep 3600"
        ))?;
        Ok(Self { name, id })
    }

    fn inspect(&self, field: &str) -> anyhow::Result<String> {
        docker(&format!("inspect -f {{{{{field}}}}} {}", self.id))
    }

    fn socket(&self) -> anyhow::Result<UdpSocket> {
        let netns = NetNs::open(self.inspect(".NetworkSettings.SandboxKey")?.as_ref())?;
        bind(&netns, (Ipv4Addr::UNSPECIFIED, 0).into())
    }

    /// The microseconds of weft's answers and of Docker's, which alternate.
    fn times(&self, socket: &UdpSocket) -> anyhow::Result<[Vec<f64>; 2]> {
        let (mut times, resolver) = (
            [Vec::new(), Vec::new()],
            SocketAddr::from(([127, 0, 0, 11], 53)),
        );
        for _ in 0..QUERIES {
            for (times, name) in times.iter_mut().zip(["db", &self.name]) {
                thread::sleep(PAUSE);
                let begun = Instant::now();
                ensure!(ask(socket, resolver, name)?, "{name} is not found");
                times.push(begun.elapsed().as_secs_f64() * 1e6);
            }
        }
        Ok(times)
    }

    /// Whether a new container of the project gets this database, and no other.
    fn is_found_at_once(&self, image: &str) -> anyhow::Result<bool> {
        let own = self.inspect(".NetworkSettings.Networks.weft.IPAddress")?;
        let label = format!("{COMPOSE_PROJECT}={}", self.name);
        let output = docker(&format!(
            "run --rm --network weft -l {label} {image} nslookup -type=a db."
        ));
        Ok(output.is_ok_and(|output| {
            output
                .lines()
                .filter_map(|line| line.strip_prefix("Address: "))
                .eq([own])
        }))
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        drop(docker(&format!("rm -f {}", self.id)));
    }
}

/// Runs the benchmark.
pub(crate) fn run(args: &Args, interrupt: &Interrupt) -> anyhow::Result<()> {
    let all = (0..args.projects).map(|number| Database::start(number, &args.image));
    let all = all.collect::<anyhow::Result<Vec<_>>>()?;
    let sockets = all
        .iter()
        .map(Database::socket)
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut tails = [Vec::new(), Vec::new()];
    for _ in 0..args.rounds {
        interrupt.check()?;
        let round = thread::scope(|scope| {
            let askers = all
                .iter()
                .zip(&sockets)
                .map(|(one, socket)| scope.spawn(|| one.times(socket)));
            let ended = Vec::from_iter(askers)
                .into_iter()
                .map(|asker| asker.join().ok());
            ended
                .map(|times| times.context("a thread has panicked")?)
                .collect::<anyhow::Result<Vec<_>>>()
        })?;
        for (server, tails) in tails.iter_mut().enumerate() {
            let mut times: Vec<_> = round
                .iter()
                .flat_map(|both| &both[server])
                .copied()
                .collect();
            times.sort_by(f64::total_cmp);
            tails.push(times[times.len() * 99 / 100]);
        }
    }
    let [weft, docker] = tails.map(|tails| Spread::of(&tails).context("no rounds"));
    let (weft, docker) = (weft?, docker?);
    println!(
        "{} projects; medians of {} rounds\n",
        args.projects, args.rounds
    );
    println!("us for weft's answer, p99     {weft}");
    println!("us for Docker's answer, p99   {docker}");
    println!(
        "ratio                         {}",
        Short(weft.median / docker.median)
    );
    let mut right = 0;
    for one in all.iter().cycle().take(args.starts) {
        interrupt.check()?;
        right += usize::from(one.is_found_at_once(&args.image)?);
    }
    println!("first lookups that are right  {right} of {}", args.starts);
    Ok(())
}

fn docker(arguments: &str) -> anyhow::Result<String> {
    let output = Command::new("docker")
        .args(arguments.split(' '))
        .output()
        .context("run docker")?;
    let [text, error] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "docker {arguments}: {error}");
    Ok(text.trim().to_owned())
}
