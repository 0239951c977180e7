//! Torture test for the address pool. Real routers allocate and release addresses continuously
//! while they are killed, partitioned, removed and brought back.
//!
//! For each node, a simulated container runtime uses the router's API. All runtimes record their
//! addresses in one *ledger*, which immediately detects an address that is allocated twice. At the
//! end, it is compared with the nodes' own state: no address is used twice (I1) and none is lost
//! (I2, I7).

mod ledger;
mod runtime;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use control::{Client, IpamPeer, IpamStatus, RemoveRequest};
use fastrand::Rng;
use nix::sys::signal::Signal;

use self::ledger::Ledger;
pub use self::ledger::Tally;
use self::runtime::Runtime;
use super::interrupt::Interrupt;
use super::world::World;
use control::BRIDGE_HOLDER;

/// Arguments for the routers. The range is small, so that nodes continuously exchange addresses,
/// and the hold-down short, so that addresses are quickly reused.
pub const ROUTER_ARGS: [&str; 4] = ["--range", "10.32.0.0/23", "--ipam-hold-down", "1s"];

/// Time limit for a request.
const REQUEST: Duration = Duration::from_secs(2);
/// Time limit for the cluster to recover at the end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between removals of a node.
const REMOVE_EVERY: Duration = Duration::from_secs(30);

/// Statistics of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Report {
    /// Counters of the simulated runtimes.
    pub tally: Tally,
    /// Routers killed.
    pub kills: u32,
    /// Number of partitions.
    pub partitions: u32,
    /// Number of nodes removed and brought back.
    pub removals: u32,
}

/// Runs the test on a world of at least three nodes without pods, started with [`ROUTER_ARGS`]. The
/// same seed leads to the same choices, but not to the same timing.
///
/// # Errors
/// An invariant is violated, or the cluster does not recover. The error contains the seed.
pub fn torture(
    world: &mut World,
    span: Duration,
    seed: u64,
    interrupt: &Interrupt,
) -> anyhow::Result<Report> {
    let ledger = Arc::new(Ledger::default());
    let mut torturer = Torturer {
        runtimes: (0..world.nodes.len())
            .map(|node| RunningRuntime::start(world, node, &ledger, seed))
            .collect(),
        ledger,
        random: Rng::with_seed(seed),
        report: Report::default(),
        world,
    };
    let tortured = torturer.run(span, interrupt);
    tortured.with_context(|| format!("seed {seed}, {:?}", torturer.report))?;
    torturer.report.tally = torturer.ledger.tally();
    Ok(torturer.report)
}

/// A running simulated runtime.
struct RunningRuntime {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Runtime>>,
}

impl RunningRuntime {
    fn start(world: &World, node: usize, ledger: &Arc<Ledger>, seed: u64) -> Self {
        let client = Client::new(&world.nodes[node].layout.socket, REQUEST);
        Self::resume(Runtime::new(node, client, Arc::clone(ledger), seed))
    }

    fn resume(mut runtime: Runtime) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !told.load(Relaxed) {
                runtime.step();
            }
            runtime
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }

    fn stop(&mut self) -> anyhow::Result<Runtime> {
        self.stop.store(true, Relaxed);
        let thread = self.thread.take().context("the runtime is not running")?;
        thread
            .join()
            .map_err(|_| anyhow::anyhow!("a runtime panicked"))
    }
}

impl Drop for RunningRuntime {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}

struct Torturer<'a> {
    world: &'a mut World,
    runtimes: Vec<RunningRuntime>,
    ledger: Arc<Ledger>,
    random: Rng,
    report: Report,
}

impl Torturer<'_> {
    fn run(&mut self, span: Duration, interrupt: &Interrupt) -> anyhow::Result<()> {
        let end = Instant::now() + span;
        let mut removal = Instant::now() + span.min(REMOVE_EVERY) / 2;
        while Instant::now() < end {
            interrupt.check()?;
            if Instant::now() >= removal {
                self.remove_and_return()?;
                removal += REMOVE_EVERY;
            } else if self.random.u64(..3) == 0 {
                self.part(interrupt)?;
            } else {
                let node = self.any_node();
                self.kill(node)?;
            }
            self.pause(800, interrupt)?;
            self.ledger.check()?;
        }
        self.settle(interrupt)
    }

    fn any_node(&mut self) -> usize {
        let nodes = self.world.nodes.len() as u64;
        usize::try_from(self.random.u64(..nodes)).unwrap_or(0)
    }

    fn pause(&mut self, most_ms: u64, interrupt: &Interrupt) -> anyhow::Result<()> {
        interrupt.sleep(Duration::from_millis(self.random.u64(..most_ms)))?;
        Ok(())
    }

    /// Kills a router and starts it again.
    fn kill(&mut self, node: usize) -> anyhow::Result<()> {
        self.world.end_router(node, Signal::SIGKILL)?;
        self.report.kills += 1;
        self.start(node)
    }

    fn start(&mut self, node: usize) -> anyhow::Result<()> {
        // The first one has no `--peer`, because all others dial it.
        let other = self.world.nodes[1].layout.address.to_string();
        let further = ["--peer", other.as_str()];
        let further = if node == 0 { &further[..] } else { &[] };
        self.world.start_router_again(node, further)
    }

    /// Partitions the underlay for a while. Routers may also be killed in that time.
    fn part(&mut self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let apart = [self.any_node(), self.any_node()];
        self.world.part(&apart.into())?;
        self.report.partitions += 1;
        self.pause(2500, interrupt)?;
        if self.random.u64(..2) == 0 {
            let node = self.any_node();
            self.kill(node)?;
        }
        self.pause(2500, interrupt)?;
        self.world.heal()
    }

    /// Stops a node with its containers, removes it, and brings it back with its old state.
    fn remove_and_return(&mut self) -> anyhow::Result<()> {
        self.wait("all nodes are ready before a removal", |status| {
            status
                .iter()
                .all(|ipam| ipam.ready && ipam.waiting.is_empty())
        })?;
        let gone = self.any_node();
        let name = self.world.nodes[gone].layout.name.parse()?;
        let mut runtime = self.runtimes[gone].stop()?;
        self.world.end_router(gone, Signal::SIGKILL)?;
        runtime.containers_died();
        let successor = (gone + 1) % self.world.nodes.len();
        let client = Client::new(&self.world.nodes[successor].layout.socket, REQUEST);
        let request = RemoveRequest {
            name,
            forget: false,
            reset_pool: false,
        };
        let end = Instant::now() + RECOVERY_TIMEOUT;
        while let Err(error) = client.remove(&request) {
            if Instant::now() > end {
                bail!("{} cannot be removed: {error}", request.name);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        self.wait_but(gone, "all nodes have confirmed the removal", |status| {
            status.iter().all(|ipam| {
                let gone = ipam.peers.iter().find(|peer| peer.name == request.name);
                let taken = |peer: &IpamPeer| peer.gone && peer.owned == peer.reserved;
                gone.is_some_and(taken) && ipam.waiting.is_empty()
            })
        })?;
        self.report.removals += 1;
        self.start(gone)?;
        // Its runtime releases the addresses of the dead containers and requests new ones. Nearly
        // all addresses are in use, so nodes have to exchange them.
        self.runtimes[gone] = RunningRuntime::resume(runtime);
        self.wait("the node is back", |status| {
            status.iter().all(|ipam| ipam.ready)
        })
    }

    /// Repairs everything, stops all requests, and compares the ledger with the nodes.
    fn settle(&mut self, interrupt: &Interrupt) -> anyhow::Result<()> {
        self.world.heal()?;
        for runtime in &mut self.runtimes {
            runtime.stop.store(true, Relaxed);
        }
        let mut runtimes = Vec::new();
        for runtime in &mut self.runtimes {
            runtimes.push(runtime.stop()?);
        }
        self.wait("all nodes are ready at the end", |status| {
            status
                .iter()
                .all(|ipam| ipam.ready && ipam.waiting.is_empty())
        })?;
        for (runtime, node) in runtimes.iter_mut().zip(&self.world.nodes) {
            interrupt.check()?;
            // A late answer must not count as a lost address.
            runtime.client = crate::router::client(&node.layout.dir);
            runtime.confirm_all(RECOVERY_TIMEOUT)?;
        }
        self.ledger.check()?;
        let what = "all nodes agree on the owners, and every address is used or free";
        self.wait(what, |status| {
            // The bridge of a removed node keeps its address.
            let only_bridges = |ipam: &IpamStatus| {
                let mut held = ipam.owned_elsewhere.iter();
                held.all(|held| held.holder.contains(BRIDGE_HOLDER))
            };
            let mut pairs = status.windows(2);
            pairs.all(|two| owners(&two[0]) == owners(&two[1]))
                && status.iter().all(only_bridges)
                && ledger::whole(status) == ledger::HOSTS
        })?;
        let status = self.status(None)?;
        self.ledger.compare(&status)
    }

    fn status(&self, without: Option<usize>) -> anyhow::Result<Vec<IpamStatus>> {
        let nodes = self.world.nodes.iter().enumerate();
        let nodes = nodes.filter(|(number, _)| Some(*number) != without);
        nodes.map(|(_, node)| Ok(node.status()?.ipam)).collect()
    }

    fn wait(&self, what: &str, holds: impl Fn(&[IpamStatus]) -> bool) -> anyhow::Result<()> {
        self.wait_for(None, what, holds)
    }

    fn wait_but(
        &self,
        without: usize,
        what: &str,
        holds: impl Fn(&[IpamStatus]) -> bool,
    ) -> anyhow::Result<()> {
        self.wait_for(Some(without), what, holds)
    }

    fn wait_for(
        &self,
        without: Option<usize>,
        what: &str,
        holds: impl Fn(&[IpamStatus]) -> bool,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            self.ledger.check()?;
            let status = self.status(without);
            if status.as_ref().is_ok_and(|status| holds(status)) {
                return Ok(());
            }
            if Instant::now() > end {
                bail!(
                    "timed out after {RECOVERY_TIMEOUT:?}: {what}: {}\n{}",
                    brief(status),
                    self.world.log_tails()
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn owners(ipam: &IpamStatus) -> Vec<(&str, u64)> {
    let peers = ipam.peers.iter();
    peers.map(|peer| (peer.name.as_str(), peer.owned)).collect()
}

/// A summary of each node for error messages.
fn brief(status: anyhow::Result<Vec<IpamStatus>>) -> String {
    let nodes = match status {
        Ok(nodes) => nodes,
        Err(error) => return format!("{error:#}"),
    };
    let line = |ipam: &IpamStatus| {
        format!(
            "\n  ready {} ({:?}), used {}, free {}, waiting {:?}, owned elsewhere {:?}, blocked {:?}, \
             owners {:?}",
            ipam.ready,
            ipam.reason,
            ipam.used,
            ipam.free,
            ipam.waiting,
            ipam.owned_elsewhere,
            ipam.blocked,
            owners(ipam)
        )
    };
    nodes.iter().map(line).collect()
}
