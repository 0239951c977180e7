//! Operates a node: its card, its router and its power.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result};
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::layout::NodeLayout;
use nix::sys::signal::Signal;

use super::pods::Runtime;
use super::{History, lock};
use crate::case::Case;
use crate::cluster::{CLEAN, Cluster, wait};
use crate::underlay::assign;

pub(super) struct Machine {
    pub(super) layout: NodeLayout,
    /// Held by an event that stops or signals the router.
    pub(super) operator: Mutex<()>,
    pub(super) runtime: Runtime,
    /// Also held while a reboot replaces the namespace.
    pub(super) card: Mutex<Card>,
    /// Whether an event has hit it, so that its pods may lose packets.
    pub(super) is_disturbed: AtomicBool,
    /// Crashes that events have caused.
    pub(super) crashes: AtomicUsize,
    /// Each start truncates the log file.
    earlier_logs: Mutex<String>,
}

pub(super) struct Card {
    pub(super) addresses: Vec<IpAddr>,
    gateways: Vec<IpAddr>,
    pub(super) has_ipv4: bool,
    pub(super) has_power: bool,
}

/// The routers' configuration file. Unlike arguments, it can change in a reload.
pub(super) fn configuration(case: Case) -> String {
    let switch = |is_on| if is_on { "on" } else { "off" };
    let mut text = format!("docker = 'off'\ndatapath = '{}'\n", case.path.datapath);
    if let Some(setting) = case.path.shortcut.setting() {
        text += &format!("shortcut = '{setting}'\n");
    }
    if case.settings.dual {
        text += "range = 'dual'\n";
    }
    if case.has_password() {
        text += &format!("encryption = '{}'\n", switch(case.begins_encrypted()));
    }
    text
}

impl Machine {
    pub(super) fn new(cluster: &Cluster, index: usize) -> Result<Self> {
        let node = &cluster.world.nodes[index];
        let address = |family| cluster.case.underlay.address(&cluster.world, index, family);
        let routes = shell(
            &node.netns,
            "ip route show default; ip -6 route show default",
        )?;
        let card = Card {
            addresses: cluster.families().map(address).collect(),
            gateways: routes.split(' ').flat_map(str::parse).collect(),
            has_ipv4: true,
            has_power: true,
        };
        Ok(Self {
            layout: node.layout.clone(),
            operator: Mutex::default(),
            runtime: Runtime::new(),
            card: Mutex::new(card),
            is_disturbed: AtomicBool::default(),
            crashes: AtomicUsize::default(),
            earlier_logs: Mutex::default(),
        })
    }

    pub(super) fn netns(&self) -> Result<NetNs> {
        Ok(NetNs::open(&NetNs::path(&self.layout.netns))?)
    }

    pub(super) fn shell(&self, script: &str) -> Result<String> {
        let _card = lock(&self.card);
        shell(&self.netns()?, script)
    }

    /// Applies a change, and brings the card up with its addresses and routes.
    pub(super) fn configure(&self, change: impl FnOnce(&mut Card)) -> Result<()> {
        let mut card = lock(&self.card);
        change(&mut card);
        if !card.has_power {
            return Ok(());
        }
        let is_known = |address: &&IpAddr| card.has_ipv4 || address.is_ipv6();
        let mut script = vec!["ip link set eth0 up".to_owned()];
        script.extend(
            card.addresses
                .iter()
                .filter(is_known)
                .map(|own| assign(*own, "eth0")),
        );
        let gateways = card.gateways.iter().filter(is_known);
        script.extend(gateways.map(|via| format!("ip route replace default via {via}")));
        shell(&self.netns()?, &script.join("\n")).map(drop)
    }

    /// Replaces the addresses with unused ones of their subnets.
    pub(super) fn renumber(&self) -> Result<()> {
        for address in &mut lock(&self.card).addresses {
            shell(
                &self.netns()?,
                &format!("ip address flush dev eth0 to {address}"),
            )?;
            match address {
                IpAddr::V4(address) => *address = (address.to_bits() + 10).into(),
                IpAddr::V6(address) => *address = (address.to_bits() + 10).into(),
            }
        }
        self.configure(|_| ())
    }

    pub(super) fn erase_state(&self) -> Result<()> {
        if self.layout.state_dir.exists() {
            fs::remove_dir_all(&self.layout.state_dir)?;
        }
        Ok(())
    }

    /// The logs of all its routers.
    pub(super) fn log(&self) -> String {
        lock(&self.earlier_logs).clone() + &fs::read_to_string(&self.layout.log).unwrap_or_default()
    }
}

impl History {
    pub(super) fn stop(&self, node: usize, signal: Signal) -> Result<()> {
        self.check_running(node);
        let mut cluster = lock(&self.cluster);
        if signal == Signal::SIGKILL {
            cluster.signal(node, signal)?;
        }
        cluster.world.end_router(node, signal)
    }

    /// Returns once the supervisor handles signals.
    pub(super) fn start(&self, node: usize) -> Result<()> {
        let log = self.machines[node].log();
        *lock(&self.machines[node].earlier_logs) = log;
        let mut cluster = lock(&self.cluster);
        let weft = cluster.executables[node].clone();
        let mut arguments = vec!["--config".into(), self.config.path().into()];
        arguments.extend_from_slice(&cluster.further[node]);
        cluster.world.start_router_as(node, &weft, arguments)?;
        drop(cluster);
        self.wait_for_router(node).map(drop)
    }

    pub(super) fn wait_for_router(&self, node: usize) -> Result<u32> {
        wait(|| {
            lock(&self.cluster).world.nodes[node]
                .supervised_pid()
                .context("no router runs")
        })
    }

    /// Boots the node in a new namespace. Only its card and its state directory survive.
    pub(super) fn power_cycle(
        &self,
        node: usize,
        downtime: Duration,
        while_off: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let machine = &self.machines[node];
        let layout = &machine.layout;
        {
            let mut stopped = lock(&machine.runtime.stopped);
            let mut card = lock(&machine.card);
            card.has_power = false;
            let former = machine.netns()?;
            // A dead machine neither sees its card go nor resets its connections.
            lock(&self.cluster).signal(node, Signal::SIGSTOP)?;
            NetNs::remove(&layout.netns)?;
            let netns = NetNs::create(&layout.netns)?;
            shell(&former, &format!("ip link set eth0 netns {}", layout.netns))?;
            shell(&netns, CLEAN)?;
            self.stop(node, Signal::SIGKILL)?;
            lock(&self.cluster).world.nodes[node].netns = netns;
            for pod in self.stop_pods(node, |_| true) {
                NetNs::remove(&pod.netns)?;
                stopped.push(pod);
            }
        }
        for entry in fs::read_dir(&layout.dir)? {
            let path = entry?.path();
            if path != layout.state_dir && path != layout.log {
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))?;
            }
        }
        while_off()?;
        thread::sleep(downtime);
        machine.configure(|card| card.has_power = true)?;
        self.start(node)
    }
}
