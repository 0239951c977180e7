//! The routers and pods of one run.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use crowd::Router;
use hostnet::netlink::Netlink;
use ipnet::IpNet;
use lab::inside::shell;
use lab::interrupt::Interrupt;
use lab::layout::{Families, Layout};
use lab::plugin::{Call, configuration};
use lab::router::Launch;
use mesh::SplitMix64;
use serde_json::Value;
use tempfile::TempDir;

use super::Args;
use super::pairs::Pairs;
use crate::nodes::{Nodes, address};
use crate::pods::{self, Pods};

/// A tmpfs, because real nodes do not wait for each other's disk.
const STATE_PARENT: &str = "/dev/shm";
/// Calls of the plugin at a time.
const CONCURRENT_ADDS: usize = 8;
const ADD_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Gossip takes TCP. Its share shows an event even when the probes at rest are far more.
const COUNT_TCP: &str = "nft 'add table ip bench; add counter ip bench mesh; \
    add chain ip bench count { type filter hook forward priority 0; }; \
    add rule ip bench count meta l4proto tcp counter name mesh'";

/// The routers come first, so that they end before their surroundings do.
pub(super) struct Cluster {
    pub(super) routers: Vec<Router>,
    pods: Pods,
    nodes: Nodes,
    weft: PathBuf,
    directory: TempDir,
}

/// What all nodes have sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    pub(super) packets: f64,
    pub(super) kb: f64,
    /// Without Ethernet headers.
    pub(super) tcp_kb: f64,
}

impl Cluster {
    /// Creates the namespaces. Fails if the neighbour table, which they share, is too small.
    pub(super) fn create(weft: &Path, args: &Args) -> anyhow::Result<Self> {
        lab::preflight::check_size(&Layout {
            name: String::new(),
            nodes: args.nodes.into(),
            pods: 1,
            underlay_mtu: 1500,
            underlay: Families::Ipv4,
        })?;
        let parent = args.keep.as_deref().unwrap_or(Path::new(STATE_PARENT));
        fs::create_dir_all(parent)
            .with_context(|| format!("cannot create {}", parent.display()))?;
        let directory = tempfile::Builder::new()
            .prefix(&pods::name("many-"))
            .disable_cleanup(args.keep.is_some())
            .tempdir_in(parent)?;
        eprintln!(
            "many: {} runs in {}",
            weft.display(),
            directory.path().display()
        );
        // This program is a router only under that name.
        let link = directory.path().join("weft");
        symlink(std::path::absolute(weft)?, &link)?;
        let nodes = Nodes::create(args.nodes)?;
        shell(&nodes.network, COUNT_TCP)?;
        Ok(Self {
            routers: Vec::new(),
            pods: Pods::create("p", args.nodes.into())?,
            nodes,
            weft: link,
            directory,
        })
    }

    /// Starts all routers with supervisors. The others know only the first.
    pub(super) fn start(&mut self, args: &Args) -> anyhow::Result<()> {
        let password = self.directory.path().join("password");
        // Routers refuse a password file that other users can read.
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let mut file = options.open(&password)?;
        file.write_all(b"a password for benchmarks\n")?;
        for (number, node) in (1..=args.nodes).zip(&self.nodes.all) {
            let directory = self.directory.path().join(format!("n{number}"));
            let mut command = Launch::supervised(&self.weft, &directory, &args.router_args).command;
            command
                .args(["--docker=off", "--ipam-init=seed=n1"])
                .arg(format!("--name=n{number}"))
                .arg(format!("--password-file={}", password.display()))
                .args((number > 1).then(|| format!("--peer={}", address(1))));
            self.routers.push(Router::spawn(command, &directory, node)?);
        }
        Ok(())
    }

    /// Stops the routers from this index on, and starts them when all have stopped.
    pub(super) fn restart(&mut self, first: usize) -> anyhow::Result<()> {
        let routers = &mut self.routers[first..];
        routers.iter_mut().try_for_each(Router::terminate)?;
        routers.iter_mut().try_for_each(Router::wait)?;
        let mut each = routers.iter_mut().zip(&self.nodes.all[first..]);
        each.try_for_each(|(router, node)| router.start_again(node))
    }

    /// Gives each node its pod.
    pub(super) fn attach(
        &self,
        args: &Args,
        end: Instant,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Pairs> {
        let next = AtomicUsize::new(0);
        let work = || -> anyhow::Result<Vec<_>> {
            let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            let indices = indices.take_while(|index| *index < self.routers.len());
            let add = |index| Ok((index, self.add_pod(index, args.labels, end, interrupt)?));
            indices.map(add).collect()
        };
        let mut addresses = Vec::new();
        thread::scope(|scope| {
            for worker in [(); CONCURRENT_ADDS].map(|()| scope.spawn(work)) {
                addresses.extend(worker.join().map_err(|_| anyhow!("a thread panicked"))??);
            }
            anyhow::Ok(())
        })?;
        addresses.sort_unstable();
        let addresses = addresses.into_iter().map(|(_, address)| address);
        Pairs::open(self.pods.open()?.iter().zip(addresses))
    }

    /// Calls the plugin until it succeeds, as a runtime does.
    fn add_pod(
        &self,
        index: usize,
        labels: u8,
        end: Instant,
        interrupt: &Interrupt,
    ) -> anyhow::Result<IpAddr> {
        let mut random = SplitMix64::new(index as u64);
        let labels = (0..labels).map(|key| {
            let value = [(); 4].map(|()| format!("{:015x}", random.next_u64() >> 4));
            (format!("k{key}"), value.concat())
        });
        let name = &self.pods.names()[index];
        let call = Call {
            program: &self.weft,
            verb: "ADD",
            container_id: name,
            netns: name,
            args: &format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=p{index}"),
            plugins: None,
            config: &configuration(&self.routers[index].socket(), labels),
        };
        let output = loop {
            self.routers[index].await_process()?;
            match self.nodes.all[index].run(|| call.run())? {
                Ok(output) => break output,
                Err(error) if Instant::now() > end => return Err(error),
                Err(_) => interrupt.sleep(ADD_RETRY_INTERVAL)?,
            }
        };
        let result: Value = serde_json::from_slice(&output.stdout)?;
        let address: IpNet = serde_json::from_value(result["ips"][0]["address"].clone())?;
        Ok(address.addr())
    }

    /// The CPU time of all routers.
    pub(super) fn cpu_ms(&self) -> anyhow::Result<f64> {
        self.routers.iter().map(Router::cpu_ms).sum()
    }

    pub(super) fn sent(&self) -> anyhow::Result<Sent> {
        let network = &self.nodes.network;
        let counter = shell(network, "nft list counter ip bench mesh")?;
        let mut words = counter
            .split_whitespace()
            .skip_while(|word| *word != "bytes");
        let tcp: f64 = words.nth(1).context("nft shows no counter")?.parse()?;
        let links = Netlink::open_in(network)?.links()?;
        let stats = links.iter().map(|link| link.stats);
        Ok(Sent {
            packets: stats.clone().map(|it| it.rx_packets as f64).sum(),
            kb: stats.map(|it| it.rx_bytes as f64 / 1e3).sum(),
            tcp_kb: tcp / 1e3,
        })
    }
}

impl Sent {
    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            packets: self.packets - other.packets,
            kb: self.kb - other.kb,
            tcp_kb: self.tcp_kb - other.tcp_kb,
        }
    }

    pub(super) fn times(self, factor: f64) -> Self {
        Self {
            packets: self.packets * factor,
            kb: self.kb * factor,
            tcp_kb: self.tcp_kb * factor,
        }
    }
}
