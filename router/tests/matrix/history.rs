//! Runs overlapping events on a cluster. Afterwards, it has to work like a new one.

mod checks;
mod events;
mod kernel;
mod machine;
mod monitor;
mod plan;
mod pods;
mod seam_events;
mod seams;
mod story;

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, mem, thread};

use anyhow::{Context as _, Result, ensure};
use hostnet::netns::NetNs;
use lab::inside::shell;
use tempfile::NamedTempFile;

use crate::case::{Case, compare_with_oracle};
use crate::cluster::{CLIENTS, Cluster, SERVERS, wait, wait_at_most};
use crate::underlay::{Shape, switch};
use crate::values::Path;
pub(crate) use kernel::ipv6_device_needs_a_source;
use machine::Machine;
use monitor::{Endpoint, Monitor};
use plan::Plan;
pub(crate) use plan::numbers;
pub(crate) use seams::run as run_for_leaks;
use story::{Finding, Story};

/// A machine on the nodes' network that does not run weft.
const OUTSIDE: &str = "10.99.0.100";
/// A link between two NATs stays relayed until both ports have rested, once in 240 s.
const NAT_SETTLE_TIMEOUT: Duration = Duration::from_secs(500);
const RUNTIME_INTERVAL: Duration = Duration::from_millis(300);

/// A cluster that several threads change at once.
struct History {
    /// The case at the start.
    case: Case,
    /// The current path. A rollout holds the lock.
    path: Mutex<&'static Path>,
    /// The configuration file of all routers.
    config: NamedTempFile,
    machines: Vec<Machine>,
    /// The running pods.
    pods: Mutex<Vec<Arc<Endpoint>>>,
    /// The node that was last given the fixed address.
    fixed_at: Mutex<Option<usize>>,
    switch: NetNs,
    monitor: Monitor,
    /// Only in a history that looks for leaks.
    seams: Option<seams::Seams>,
    story: Story,
    cluster: Mutex<Cluster>,
}

/// Runs the history with this number.
pub(crate) fn run(number: u64) -> Result<()> {
    let plan = Plan::draw(number);
    let history = History::build(plan.case)?;
    let outcome = history.with_traffic(|| {
        history.play(&plan.events)?;
        history.check_recovery()
    });
    history.conclude(&plan, outcome.and_then(|()| history.check_headers()))
}

impl History {
    /// Fails if there are findings.
    fn conclude(&self, plan: &Plan, outcome: Result<()>) -> Result<()> {
        if let Err(error) = outcome {
            self.story.report(Finding::Error, &format!("{error:#}"));
        }
        self.check_routers();
        let (findings, story) = (self.story.findings(), self.story.text());
        ensure!(
            findings.is_empty(),
            "{findings:?} in {plan}\n{story}{}",
            self.evidence()
        );
        Ok(())
    }

    fn build(case: Case) -> Result<Self> {
        let config = NamedTempFile::new()?;
        fs::write(&config, machine::configuration(case))?;
        let mut cluster = Cluster::build_with(case, vec!["--config".into(), config.path().into()])?;
        cluster
            .settle()
            .with_context(|| cluster.world.log_tails())?;
        let switch = switch(&cluster.world)?;
        shell(
            &switch,
            &format!("ip address add {OUTSIDE}/24 dev underlay"),
        )?;
        if case.underlay.shape == Shape::Gateway {
            let gateway = cluster.world.nodes[SERVERS].layout.address;
            shell(&switch, &format!("ip route add default via {gateway}"))?;
        }
        let machines = (0..cluster.world.nodes.len()).map(|node| Machine::new(&cluster, node));
        let machines = machines.collect::<Result<_>>()?;
        let pods = mem::take(&mut cluster.world.pods).into_iter();
        Ok(Self {
            case,
            path: Mutex::new(case.path),
            config,
            machines,
            pods: Mutex::new(pods.map(Endpoint::open).collect::<Result<_>>()?),
            fixed_at: Mutex::default(),
            monitor: Monitor::new(&cluster, &switch)?,
            seams: None,
            switch,
            story: Story::new(),
            cluster: Mutex::new(cluster),
        })
    }

    /// Runs `action` while the pods exchange datagrams and each node has a container runtime.
    fn with_traffic(&self, action: impl FnOnce() -> Result<()>) -> Result<()> {
        thread::scope(|scope| {
            let mut running = vec![
                repeat(scope, monitor::SEND_INTERVAL, || self.send_heartbeats()),
                repeat(scope, monitor::RECEIVE_INTERVAL, || self.receive()),
                repeat(scope, monitor::SEND_INTERVAL, || self.check_captures()),
            ];
            for node in 0..self.machines.len() {
                running.push(repeat(scope, RUNTIME_INTERVAL, move || {
                    if let Err(error) = self.sync_pods(node) {
                        self.story.note(&format!("{error:#}"));
                    }
                }));
            }
            wait(|| {
                let lost = self.round()?.lost;
                ensure!(lost.is_empty(), "lost before any event: {lost:?}");
                Ok(())
            })?;
            action()
        })
    }

    fn current_case(&self) -> Case {
        Case {
            path: *lock(&self.path),
            ..self.case
        }
    }

    /// Returns the pods to the cluster, and compares all traffic with the oracle's.
    fn check_headers(&self) -> Result<()> {
        if !self.story.findings().is_empty() || self.has_mixed_mtus() {
            return Ok(());
        }
        let (case, mut cluster) = (self.current_case(), lock(&self.cluster));
        (cluster.case, cluster.encrypts) = (case, case.begins_encrypted());
        let ends = mem::take(&mut *lock(&self.pods)).into_iter();
        let pods = &mut cluster.world.pods;
        pods.extend(ends.filter_map(Arc::into_inner).map(|end| end.pod));
        pods.sort_by_key(|pod| {
            (
                !pods::PERMANENT.contains(&pod.layout.number),
                pod.layout.name.clone(),
            )
        });
        if case.underlay.shape == Shape::Nat {
            wait_at_most(NAT_SETTLE_TIMEOUT, || cluster.check_status())?;
        }
        cluster.settle()?;
        compare_with_oracle(&cluster)
    }
}

/// Repeats `step` until the result is dropped.
fn repeat<'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    interval: Duration,
    step: impl Fn() + Send + 'scope,
) -> mpsc::Sender<()> {
    let (running, stopped) = mpsc::channel();
    scope.spawn(move || {
        while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            step();
        }
    });
    running
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Damages a cluster in ways that no event announces. Each has to become a finding.
pub(crate) fn sabotage_is_noticed() -> Result<()> {
    use Finding::{Bystander, Denied, Exit, Leftover, Outage, Plaintext};
    let case = Case::named("kernel::manifest::clean::flat::reload").context("no such case")?;
    let history = History::build(case)?;
    history.with_traffic(|| {
        let before = history.kernel_state()?;
        history.machines[CLIENTS].shell("ip route add 10.44.1.0/24 dev weft table 99")?;
        history.story.report_all(
            Leftover,
            &kernel::differences(&history.kernel_state()?, &before),
        );
        history.monitor.expect_encryption(Some(Duration::ZERO));
        fs::remove_file(
            lock(&history.cluster)
                .world
                .layout()
                .dir()
                .join("policies/server.yaml"),
        )?;
        shell(&history.switch, "ip link set node1 down")?;
        history.heal(Outage, Duration::ZERO)?;
        lock(&history.cluster).signal(CLIENTS, nix::sys::signal::Signal::SIGKILL)?;
        let expected = BTreeSet::from([Outage, Bystander, Denied, Plaintext, Exit, Leftover]);
        wait(|| {
            history.check_routers();
            let found = history.story.findings();
            ensure!(
                found.is_superset(&expected),
                "only {found:?} of {expected:?}"
            );
            Ok(())
        })
    })
}
