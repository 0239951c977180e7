//! The events of a history, one line each. Each runs on its own thread and ends with its repair.

use std::fs;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context as _, Result};
use hostnet::netns::NetNs;
use hostnet::stamp::STAMP;
use lab::inside::shell;
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;

use super::machine::configuration;
use super::{History, lock, pods};
use crate::case::Case;
use crate::cluster::{CLIENTS, SERVERS, THIRD};
use crate::underlay::gateway_name;
use crate::values::Path;

#[rustfmt::skip]
pub(super) const KINDS: &[Kind] = &[
    Kind { name: "add_pod",      happen: add_pod,      weight: 4, nodes: ANY,     lasts: false, target: Target::Pods },
    Kind { name: "delete_pod",   happen: delete_pod,   weight: 4, nodes: ANY,     lasts: false, target: Target::Pods },
    Kind { name: "move_fixed",   happen: move_fixed,   weight: 5, nodes: ANY,     lasts: true,  target: Target::Pods },
    Kind { name: "crash",        happen: crash,        weight: 3, nodes: ANY,     lasts: false, target: Target::Router },
    Kind { name: "kill",         happen: kill,         weight: 3, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "reload",       happen: reload,       weight: 3, nodes: ANY,     lasts: false, target: Target::Router },
    Kind { name: "restart",      happen: restart,      weight: 2, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "change_path",  happen: change_path,  weight: 6, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "reboot",       happen: reboot,       weight: 3, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "late_address", happen: late_address, weight: 3, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "lose_state",   happen: lose_state,   weight: 3, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "reinstall",    happen: reinstall,    weight: 2, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "pause",        happen: pause,        weight: 3, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "renumber",     happen: renumber,     weight: 3, nodes: JOINERS, lasts: false, target: Target::Network },
    Kind { name: "partition",    happen: partition,    weight: 4, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "cut",          happen: cut,          weight: 2, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "loss",         happen: loss,         weight: 3, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "mtu_dip",      happen: mtu_dip,      weight: 3, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "flap",         happen: flap,         weight: 3, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "flush",        happen: flush,        weight: 3, nodes: ANY,     lasts: false, target: Target::Network },
    Kind { name: "flush_start",  happen: flush_start,  weight: 3, nodes: ANY,     lasts: true,  target: Target::Router },
    Kind { name: "marks",        happen: marks,        weight: 2, nodes: ANY,     lasts: true,  target: Target::Network },
    Kind { name: "break_file",   happen: break_file,   weight: 3, nodes: SERVING, lasts: true,  target: Target::Network },
    Kind { name: "nat_forgets",  happen: nat_forgets,  weight: 4, nodes: JOINERS, lasts: false, target: Target::Network },
    Kind { name: "nat_reboots",  happen: nat_reboots,  weight: 5, nodes: JOINERS, lasts: true,  target: Target::Network },
];

pub(super) const ANY: &[usize] = &[THIRD, CLIENTS, SERVERS];
/// The nodes that have the third one's address in `--peer`.
const JOINERS: &[usize] = &[CLIENTS, SERVERS];
/// The node that has the pod with a policy.
pub(super) const SERVING: &[usize] = &[SERVERS];
/// The pauses between the flushes of one start, in milliseconds.
const START_PAUSES: [u64; 6] = [0, 20, 40, 80, 160, 320];
/// What [`break_file`] appends.
const TYPO: &str = "\n\t[";
/// Time for the last router of a rollout to begin encrypting.
const ENCRYPTION_GRACE_PERIOD: Duration = Duration::from_secs(10);

pub(super) struct Kind {
    pub(super) name: &'static str,
    pub(super) happen: fn(&History, &Event) -> Result<()>,
    /// Its relative frequency.
    pub(super) weight: usize,
    pub(super) nodes: &'static [usize],
    /// Whether it uses [`Event::span`].
    pub(super) lasts: bool,
    pub(super) target: Target,
}

#[derive(PartialEq, Eq)]
pub(super) enum Target {
    /// The node's other pods must not notice.
    Pods,
    /// On one node, these events run one after another.
    Router,
    Network,
}

pub(super) struct Event {
    pub(super) index: usize,
    pub(super) kind: &'static Kind,
    pub(super) start: Duration,
    /// The time until the repair.
    pub(super) span: Duration,
    pub(super) node: usize,
    /// The new path of [`change_path`].
    pub(super) path: &'static Path,
    /// Selects the second form of a kind that has two.
    pub(super) variant: bool,
}

impl History {
    /// Returns after the last repair.
    pub(super) fn play(&self, events: &[Event]) -> Result<()> {
        thread::scope(|scope| {
            let start = |event| scope.spawn(move || self.happen(event));
            let threads: Vec<_> = events.iter().map(start).collect();
            threads.into_iter().try_for_each(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })
    }

    fn happen(&self, event: &Event) -> Result<()> {
        let (kind, machine) = (event.kind, &self.machines[event.node]);
        sleep(event.start);
        let _operator = (kind.target == Target::Router).then(|| lock(&machine.operator));
        machine
            .is_disturbed
            .fetch_or(kind.target != Target::Pods, Relaxed);
        let name = format!("#{} {} {}", event.index, kind.name, machine.layout.name);
        self.story.note(&format!(
            "{name} began span={:?} variant={}",
            event.span, event.variant
        ));
        let result = (kind.happen)(self, event);
        self.story.note(&format!("{name} ended"));
        result.context(name)
    }
}

fn add_pod(history: &History, event: &Event) -> Result<()> {
    history.want_new_pod(event.node);
    Ok(())
}

/// Deletes the node's newest pod, or in the variant its first. A permanent pod is recreated.
fn delete_pod(history: &History, event: &Event) -> Result<()> {
    let wanted = history.wanted_pods(event.node);
    let number = if event.variant {
        wanted.first()
    } else {
        wanted.last()
    };
    let number = *number.context("the node has no pods")?;
    history.delete_pod(event.node, number, pods::PERMANENT.contains(&number));
    Ok(())
}

/// A pod with a fixed address starts on the node, and then moves to the next one.
pub(super) fn move_fixed(history: &History, event: &Event) -> Result<()> {
    history.move_fixed_pod(event.node);
    sleep(event.span);
    history.move_fixed_pod((event.node + 1) % ANY.len());
    Ok(())
}

fn crash(history: &History, event: &Event) -> Result<()> {
    history.machines[event.node].crashes.fetch_add(1, Relaxed);
    let router = Pid::from_raw(history.wait_for_router(event.node)?.try_into()?);
    // A reload may have just ended it.
    let _ = signal::kill(router, Signal::SIGKILL);
    Ok(())
}

fn kill(history: &History, event: &Event) -> Result<()> {
    history.stop(event.node, Signal::SIGKILL)?;
    sleep(event.span);
    history.start(event.node)
}

fn reload(history: &History, event: &Event) -> Result<()> {
    lock(&history.cluster)
        .world
        .signal_router(event.node, Signal::SIGUSR2)
}

pub(super) fn restart(history: &History, event: &Event) -> Result<()> {
    history.stop(event.node, Signal::SIGTERM)?;
    sleep(event.span);
    history.start(event.node)
}

/// Rolls out another path's datapath, shortcut and encryption. The variant reloads the routers.
fn change_path(history: &History, event: &Event) -> Result<()> {
    let mut path = lock(&history.path);
    history.story.note(&format!(
        "path changing from={} to={}",
        path.name, event.path.name
    ));
    *path = event.path;
    let case = Case {
        path: event.path,
        ..history.case
    };
    if !case.begins_encrypted() {
        history.monitor.expect_encryption(None);
    }
    // A router may read the file at any time.
    let draft = history.config.path().with_extension("new");
    fs::write(&draft, configuration(case))?;
    fs::rename(draft, &history.config)?;
    for step in 0..ANY.len() {
        if step > 0 {
            sleep(event.span / 2);
        }
        let node = (event.node + step) % ANY.len();
        let _operator = lock(&history.machines[node].operator);
        history.machines[node].is_disturbed.store(true, Relaxed);
        let apply = if event.variant { reload } else { restart };
        apply(
            history,
            &Event {
                node,
                span: Duration::ZERO,
                ..*event
            },
        )?;
    }
    if case.begins_encrypted() {
        history
            .monitor
            .expect_encryption(Some(ENCRYPTION_GRACE_PERIOD));
    }
    Ok(())
}

pub(super) fn reboot(history: &History, event: &Event) -> Result<()> {
    history.power_cycle(event.node, event.span, || Ok(()))
}

/// After a reboot, the router starts before DHCP answers.
fn late_address(history: &History, event: &Event) -> Result<()> {
    let machine = &history.machines[event.node];
    history.power_cycle(event.node, Duration::ZERO, || {
        machine.configure(|card| card.has_ipv4 = false)
    })?;
    sleep(event.span);
    machine.configure(|card| card.has_ipv4 = true)
}

/// Policies isolate pods whose records are lost, so the operator recreates them.
fn lose_state(history: &History, event: &Event) -> Result<()> {
    history.stop(event.node, Signal::SIGTERM)?;
    history.machines[event.node].erase_state()?;
    history.start(event.node)?;
    if history.case.settings.guarded {
        sleep(event.span);
        for number in history.wanted_pods(event.node) {
            history.delete_pod(event.node, number, true);
        }
    }
    Ok(())
}

pub(super) fn reinstall(history: &History, event: &Event) -> Result<()> {
    history.power_cycle(event.node, event.span, || {
        history.machines[event.node].erase_state()
    })
}

pub(super) fn pause(history: &History, event: &Event) -> Result<()> {
    lock(&history.cluster).signal(event.node, Signal::SIGSTOP)?;
    sleep(event.span);
    lock(&history.cluster).signal(event.node, Signal::SIGCONT)
}

fn renumber(history: &History, event: &Event) -> Result<()> {
    history.machines[event.node].renumber()
}

fn partition(history: &History, event: &Event) -> Result<()> {
    let port = &history.machines[event.node].layout.name;
    filter(
        history,
        event,
        &format!("iifname {port} drop; oifname {port} drop"),
    )
}

/// Separates the node from the next one only.
fn cut(history: &History, event: &Event) -> Result<()> {
    let next = &history.machines[(event.node + 1) % ANY.len()];
    next.is_disturbed.store(true, Relaxed);
    let ports = format!(
        "{{ {}, {} }}",
        history.machines[event.node].layout.name, next.layout.name
    );
    filter(
        history,
        event,
        &format!("iifname {ports} oifname {ports} drop"),
    )
}

/// Loses frames to the node, or in the variant from it.
fn loss(history: &History, event: &Event) -> Result<()> {
    let port = &history.machines[event.node].layout.name;
    let side = if event.variant { "iifname" } else { "oifname" };
    let highest = [2, 5, 9][event.index % 3];
    filter(
        history,
        event,
        &format!("{side} {port} numgen random mod 10 <= {highest} drop"),
    )
}

/// Applies rules on the switch for the event's span.
fn filter(history: &History, event: &Event, rules: &str) -> Result<()> {
    let table = format!("table bridge event{}", event.index);
    let chain = format!("chain forward {{ type filter hook forward priority 0; {rules}; }}");
    shell(&history.switch, &format!("nft '{table} {{ {chain}; }}'"))?;
    sleep(event.span);
    shell(&history.switch, &format!("nft delete {table}")).map(drop)
}

fn mtu_dip(history: &History, event: &Event) -> Result<()> {
    set_link(history, event, "mtu 1400")?;
    sleep(event.span);
    set_link(history, event, "mtu 1500")
}

fn flap(history: &History, event: &Event) -> Result<()> {
    set_link(history, event, "down")?;
    sleep(event.span);
    set_link(history, event, "up")?;
    history.machines[event.node].configure(|_| ())
}

/// Changes the node's card, or in the variant its port on the switch.
fn set_link(history: &History, event: &Event, change: &str) -> Result<()> {
    let machine = &history.machines[event.node];
    match event.variant {
        false => machine.shell(&format!("ip link set eth0 {change}"))?,
        true => shell(
            &history.switch,
            &format!("ip link set {} {change}", machine.layout.name),
        )?,
    };
    Ok(())
}

pub(super) fn flush(history: &History, event: &Event) -> Result<()> {
    let machine = &history.machines[event.node];
    machine.shell("nft flush ruleset").map(drop)
}

/// Flushes the rules of a stopped router, and several times while it starts.
pub(super) fn flush_start(history: &History, event: &Event) -> Result<()> {
    let signal = [Signal::SIGTERM, Signal::SIGKILL][usize::from(event.variant)];
    history.stop(event.node, signal)?;
    flush(history, event)?;
    sleep(event.span);
    history.start(event.node)?;
    START_PAUSES.into_iter().try_for_each(|pause| {
        sleep(Duration::from_millis(pause));
        flush(history, event)
    })
}

/// Another program overwrites the mark of each packet, in the variant with weft's stamp.
fn marks(history: &History, event: &Event) -> Result<()> {
    let mark = if event.variant { STAMP } else { 0 };
    let chains = ["prerouting", "forward", "output", "postrouting"].map(|hook| {
        format!("chain {hook} {{ type filter hook {hook} priority 50; meta mark set {mark}; }};")
    });
    let (machine, table) = (
        &history.machines[event.node],
        format!("inet event{}", event.index),
    );
    // The stamp of another program would open a node whose rules are missing. So the transaction
    // names a chain of weft, and fails without its table.
    let (of_weft, unless_missing) = match event.variant {
        true => ("add chain inet weft_policy stamp_removed;", "|| true"),
        false => ("", ""),
    };
    let chains = chains.concat();
    machine.shell(&format!(
        "nft '{of_weft} table {table} {{ {chains} }}' {unless_missing}"
    ))?;
    sleep(event.span);
    // A flush or a reboot may have deleted it.
    machine
        .shell(&format!("nft 'add table {table}; delete table {table}'"))
        .map(drop)
}

/// The policies' files, which all nodes share, are no YAML for a while.
fn break_file(history: &History, event: &Event) -> Result<()> {
    let edit = |change: fn(String) -> String| -> Result<()> {
        let cluster = lock(&history.cluster);
        let directory = cluster.world.layout().policies();
        for file in fs::read_dir(&directory).into_iter().flatten() {
            let (path, draft) = (file?.path(), directory.join(".draft"));
            if path != draft {
                fs::write(&draft, change(fs::read_to_string(&path)?))?;
                fs::rename(draft, path)?;
            }
        }
        Ok(())
    };
    edit(|text| text + TYPO)?;
    sleep(event.span);
    edit(|text| text.replacen(TYPO, "", 1))
}

fn nat_forgets(history: &History, event: &Event) -> Result<()> {
    on_gateway(history, event, "conntrack -F")
}

/// The NAT forwards before it translates again. The rule with `ct` keeps conntrack on meanwhile.
fn nat_reboots(history: &History, event: &Event) -> Result<()> {
    let only =
        |rule| format!("nft 'flush chain inet home source; add rule inet home source {rule}'");
    on_gateway(history, event, &only("ct state new accept"))?;
    nat_forgets(history, event)?;
    sleep(event.span);
    on_gateway(history, event, &only("oifname eth0 masquerade"))
}

fn on_gateway(history: &History, event: &Event, script: &str) -> Result<()> {
    let name = gateway_name(&lock(&history.cluster).world, event.node);
    shell(&NetNs::open(&NetNs::path(&name))?, script).map(drop)
}
