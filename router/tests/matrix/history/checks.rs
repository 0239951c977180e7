//! Judges a cluster after the last repair.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use control::{Fault, Health};
use lab::process::ProcessId;
use wire::Trouble;

use super::kernel::differences;
use super::machine::Machine;
use super::pods::FIXED_ADDRESS;
use super::story::Finding;
use super::{History, lock};
use crate::cluster::wait;

const MAX_OUTAGE: Duration = Duration::from_secs(15);
/// An outage is watched for this long, so that the story shows whether it ends.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the status and the kernel's state to become normal once all traffic passes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pods reach a node over the overlay only when its relay has lasted this long.
const RELAY_HOLD_DOWN: Duration = Duration::from_secs(60);
/// Shortest watch for a relapse.
const MIN_WATCH_TIME: Duration = Duration::from_secs(10);
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl History {
    pub(super) fn check_recovery(&self) -> Result<()> {
        self.story.note("all repaired");
        if !self.heal(Finding::Outage, OUTAGE_TIMEOUT)? {
            return Ok(());
        }
        (0..self.machines.len()).for_each(|node| self.want_new_pod(node));
        if !self.heal(Finding::NewPod, OUTAGE_TIMEOUT)? {
            return Ok(());
        }
        self.watch()
    }

    /// Returns whether all pods run and all traffic passes within the timeout.
    pub(super) fn heal(&self, finding: Finding, timeout: Duration) -> Result<bool> {
        let (began, mut before) = (Instant::now(), BTreeSet::new());
        loop {
            let (waited, missing) = (began.elapsed(), self.missing()?);
            if missing.is_empty() {
                self.story
                    .note(&format!("all traffic passing after={waited:.1?}"));
                return Ok(true);
            }
            let examples: Vec<_> = missing.iter().take(8).collect();
            let summary = format!("{} missing: {examples:?}", missing.len());
            if waited >= MAX_OUTAGE.min(timeout) && !self.story.findings().contains(&finding) {
                self.story.report(finding, &summary);
                let faults: Vec<_> = self.machines.iter().map(faults).collect();
                self.story.note(&format!("weft status says {faults:?}"));
                let is_good = faults
                    .iter()
                    .all(|one| one.as_ref().is_ok_and(Vec::is_empty));
                if is_good && !self.missing()?.is_disjoint(&missing) {
                    self.story.report(Finding::Silent, &summary);
                }
            } else if missing != before {
                self.story.note(&summary);
            }
            if waited >= timeout {
                self.story.note(&format!("giving up after={waited:.1?}"));
                return Ok(false);
            }
            before = missing;
            sleep(RETRY_INTERVAL);
        }
    }

    /// The pods that do not run, or else the probes that fail.
    pub(super) fn missing(&self) -> Result<BTreeSet<String>> {
        let mut pods = BTreeSet::new();
        for (node, machine) in self.machines.iter().enumerate() {
            let name = |number| format!("{}-pod{number}", machine.layout.name);
            pods.extend(self.missing_pods(node).into_iter().map(name));
        }
        Ok(if pods.is_empty() {
            self.round()?.lost
        } else {
            pods
        })
    }

    /// Checks that traffic keeps passing, and that no trace of the events remains.
    fn watch(&self) -> Result<()> {
        let began = Instant::now();
        self.check_traffic()?;
        let twin = (!self.has_mixed_mtus()).then(|| self.twin()).transpose()?;
        // On a busy machine, the twin's start can take most of the time.
        let end = (began + SETTLE_TIMEOUT).max(Instant::now() + MIN_WATCH_TIME);
        loop {
            sleep(WATCH_INTERVAL);
            let now = Instant::now();
            self.check_traffic()?;
            if began.elapsed() < MIN_WATCH_TIME {
                continue;
            }
            let alarms = self.alarms()?;
            let leftovers = match &twin {
                Some(twin) => differences(&self.kernel_state()?, &twin.kernel_state()?),
                None => BTreeSet::new(),
            };
            let is_held_down = leftovers.iter().any(|line| line.contains("overlay_nodes"));
            let is_late = now > end + RELAY_HOLD_DOWN * u32::from(is_held_down);
            if is_late || alarms.is_empty() && leftovers.is_empty() {
                self.story.report_all(Finding::Alarm, &alarms);
                self.story.report_all(Finding::Leftover, &leftovers);
                return Ok(());
            }
        }
    }

    /// A path change may lose or double one packet, so only repeated failures count.
    fn check_traffic(&self) -> Result<()> {
        let first = self.round()?;
        if !first.lost.is_empty() {
            let again = &self.round()?.lost & &self.round()?.lost;
            self.story
                .report_all(Finding::Relapse, &(&first.lost & &again));
        }
        if !first.doubled.is_empty() {
            sleep(WATCH_INTERVAL);
            self.story
                .report_all(Finding::Twice, &(&first.doubled & &self.round()?.doubled));
        }
        Ok(())
    }

    /// A new cluster with the current settings and pods.
    fn twin(&self) -> Result<Self> {
        let twin = Self::build(self.current_case())?;
        for (node, machine) in twin.machines.iter().enumerate() {
            *lock(&machine.runtime.wanted) = self.wanted_pods(node);
            wait(|| twin.sync_pods(node))?;
        }
        // Only a port with traffic gets the shortcut.
        for end in self.running_pods().into_iter().chain(twin.running_pods()) {
            lab::world::warm_up(&end.pod.netns, end.pod.gateway)?;
        }
        Ok(twin)
    }

    /// Pods keep their MTU. Nodes with different MTUs have no kernel path, unlike a new cluster.
    pub(super) fn has_mixed_mtus(&self) -> bool {
        self.running_pods()
            .windows(2)
            .any(|two| two[0].mtu != two[1].mtu)
    }

    /// The faults in `weft status` that the events do not justify.
    fn alarms(&self) -> Result<BTreeSet<String>> {
        let mut alarms = BTreeSet::new();
        // A seed without its state starts a second range, where a fixed address has another owner.
        let has_merged = self.machines[0]
            .log()
            .matches("address range started")
            .count()
            > 1;
        for machine in &self.machines {
            let has_crashed = machine.crashes.load(Relaxed) > 0;
            for fault in faults(machine)? {
                let is = |trouble: Trouble| fault.subject.as_deref() == Some(trouble.name());
                let is_true = has_crashed && is(Trouble::RouterCrashed)
                    || has_merged && is(Trouble::IpamEstranged) && fault.detail.contains(FIXED_ADDRESS)
                    || self.has_mixed_mtus() && fault.detail.contains("MTU")
                    // Failed connections count for a minute.
                    || fault.detail.contains("get no answer");
                if !is_true || fault.health == Health::Bad {
                    alarms.insert(format!("{}: {fault:?}", machine.layout.name));
                }
            }
        }
        Ok(alarms)
    }

    pub(super) fn check_running(&self, node: usize) {
        let pid = lock(&self.cluster).world.nodes[node].router_pid();
        let process = pid.and_then(|pid| ProcessId::of(pid.try_into().ok()?).ok());
        if !process.is_some_and(|process| process.is_alive()) {
            self.story
                .report(Finding::Exit, &self.machines[node].layout.name);
        }
    }

    /// Checks that no router has ended or crashed by itself.
    pub(super) fn check_routers(&self) {
        for (node, machine) in self.machines.iter().enumerate() {
            self.check_running(node);
            let log = machine.log();
            if log.contains("panicked")
                || log.matches("router crashed:").count() > machine.crashes.load(Relaxed)
            {
                self.story
                    .report(Finding::Exit, &format!("{} crashed", machine.layout.name));
            }
        }
    }

    /// Each node's addresses, routes and logs.
    pub(super) fn evidence(&self) -> String {
        let describe = |machine: &Machine| {
            let state = machine
                .shell("ip -br address; ip route; ip neighbour")
                .unwrap_or_default();
            format!("--- {}\n{state}{}", machine.layout.name, machine.log())
        };
        self.machines.iter().map(describe).collect()
    }
}

fn faults(machine: &Machine) -> Result<Vec<Fault>> {
    let status = lab::router::client(&machine.layout.dir).status()?;
    Ok(status.faults(SystemTime::UNIX_EPOCH.elapsed()?.as_secs()))
}
