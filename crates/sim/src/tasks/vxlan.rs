//! The counterpart of `router::kernel_path::vxlan`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use node::kernel_path::vxlan::{
    Action, Event, HostState, Members, Transmit, VxlanController, VxlanPaths,
};
use wire::NextHop;
use wire::kernel_probe::KernelProbe;

use super::Timer;
use crate::machine::POD_MTU;
use crate::underlay::KERNEL_PORT;
use crate::{Cluster, Machine};

#[derive(Debug)]
pub(super) struct Task {
    controller: VxlanController,
    /// Zero of the controller's clock.
    started: Duration,
    probes: Vec<(IpAddr, KernelProbe)>,
    installing: Option<Arc<Members>>,
}

impl Task {
    /// Keeps the paths in use, and ends the admission of other peers.
    pub(super) fn adopt(node: &mut Machine, started: Duration) -> Self {
        let used = node.kernel.members.in_use();
        let used = used.map(|(id, vtep)| (id, vtep.clone())).collect();
        let paths = VxlanPaths::new(node.hello.id, KERNEL_PORT, used);
        Self {
            installing: Some(Arc::new(paths.members())),
            controller: VxlanController::new(paths, Duration::ZERO, Duration::ZERO),
            started,
            probes: Vec::new(),
        }
    }

    fn handle(&mut self, event: Event, now: Duration) {
        self.controller.handle(event, now - self.started);
    }

    fn read_probes(&mut self, node: &Machine, now: Duration) {
        for (source, probe) in std::mem::take(&mut self.probes) {
            let peer = node.kernel.by_source.get(&source).copied();
            self.handle(
                Event::Probe {
                    peer,
                    source,
                    probe,
                },
                now,
            );
        }
    }
}

impl Cluster {
    pub(crate) fn kernel_probe_arrived(&mut self, at: usize, source: IpAddr, probe: KernelProbe) {
        if let Some(task) = &mut self.nodes[at].tasks.vxlan {
            task.probes.push((source, probe));
            self.wake_task(at, NextHop::Vxlan);
        }
    }

    pub(super) fn run_vxlan(&mut self, number: usize) -> Timer {
        let task = self.nodes[number].tasks.vxlan.take();
        let mut task = task.expect("its timer ends with it");
        match task.installing.take() {
            Some(members) => self.install_members(number, members),
            None => task.read_probes(&self.nodes[number], self.now),
        }
        let timer = loop {
            let Some(action) = task.controller.poll_action(self.now - task.started) else {
                let due = task.started + task.controller.poll_timeout();
                break self.sleep_until(due, !task.probes.is_empty());
            };
            self.perform_vxlan(number, &mut task, action);
            if task.installing.is_some() {
                break self.wait_for_kernel();
            }
        };
        self.nodes[number].tasks.vxlan = Some(task);
        timer
    }

    fn perform_vxlan(&mut self, number: usize, task: &mut Task, action: Action) {
        let (now, machine) = (self.now, &self.nodes[number]);
        let node = machine.router.as_ref().expect("tasks end with the router");
        match action {
            Action::ReadHost { .. } => {
                let host = HostState {
                    datapath: self.datapath,
                    has_devices: machine.keys.is_none() || self.is_encryption_off,
                    port: KERNEL_PORT,
                    mtu: POD_MTU,
                    has_rules: true,
                    faults: BTreeMap::new(),
                };
                task.handle(Event::Host(host), now);
            }
            Action::ReadChanges(revision) => {
                task.handle(Event::Changes(node.changed_peers(revision)), now)
            }
            Action::ReadPeers { scope, unlinked } => {
                let named = unlinked
                    .into_iter()
                    .filter_map(|(id, name)| Some((id, name?)));
                let unlinked = node.memberships(named.collect());
                task.handle(Event::Peers(node.linked_peers(&scope, now), unlinked), now);
            }
            Action::ReadCounters => {
                let mut counters = self.read_counters(number, NextHop::Vxlan);
                counters.retain(|_, counted| counted.sent > 0);
                let busy = counters.keys().map(|peer| self.nodes[*peer].hello.id);
                task.handle(Event::Traffic(busy.collect()), now);
            }
            Action::ReadProbes => task.read_probes(machine, now),
            Action::Install(members) => task.installing = Some(members),
            Action::Publish => {
                let views = task.controller.paths().views(now - task.started);
                self.publish(number, NextHop::Vxlan, views.collect());
            }
            Action::Send(transmit) => self.send_round(number, &transmit),
            // MAC addresses and other programs are not simulated.
            Action::RepairDevices { .. } | Action::SyncMacs { .. } | Action::RepairFdb => {}
        }
    }

    fn send_round(&mut self, from: usize, transmit: &Transmit) {
        if !self.nodes[from].allows_vxlan(transmit.to, transmit.router.ip()) {
            return;
        }
        let offer = KernelProbe::Offer(transmit.offer);
        self.send_kernel_probe(from, transmit.to, transmit.router, offer);
        if let Some(device) = transmit.device {
            self.send_by_kernel(from, NextHop::Vxlan, device, None);
        }
    }
}
