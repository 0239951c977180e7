//! The further events of the histories that [look for leaks](super::seams).

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::inside::shell;

use super::events::{
    ANY, Event, Kind, SERVING, Target, flush, flush_start, move_fixed, pause, reboot, reinstall,
    restart,
};
use super::seams::{API_PORT, GUEST, JAILED, Seams, TRUSTED};
use super::{History, lock};
use crate::apiserver::Fault;
use crate::cluster::{CLIENTS, THIRD};

#[rustfmt::skip]
pub(super) const SEAMS: &[Kind] = &[
    Kind { name: "jail",        happen: jail,        weight: 16, nodes: ANY,      lasts: false, target: Target::Pods },
    Kind { name: "jail_reboot", happen: jail_reboot, weight: 10, nodes: ANY,      lasts: true,  target: Target::Router },
    Kind { name: "reuse",       happen: reuse,       weight: 14, nodes: SERVING,  lasts: true,  target: Target::Router },
    Kind { name: "move_fixed",  happen: move_fixed,  weight: 10, nodes: &[THIRD], lasts: true,  target: Target::Pods },
    Kind { name: "flush",       happen: flush,       weight: 10, nodes: ANY,      lasts: false, target: Target::Network },
    Kind { name: "flush_start", happen: flush_start, weight: 6,  nodes: ANY,      lasts: true,  target: Target::Router },
];

#[rustfmt::skip]
pub(super) const OF_API: &[Kind] = &[
    Kind { name: "slow_list",  happen: slow_list,  weight: 14, nodes: ANY, lasts: true, target: Target::Router },
    Kind { name: "api_outage", happen: api_outage, weight: 8,  nodes: ANY, lasts: true, target: Target::Network },
];

#[rustfmt::skip]
pub(super) const OF_GATEWAY: &[Kind] = &[
    Kind { name: "delete_table", happen: delete_table, weight: 6, nodes: ANY, lasts: false, target: Target::Network },
];

/// Time for a released address to be given out again, and for its pod to send.
const REUSE_TIME: Duration = Duration::from_secs(3);

fn seams(history: &History) -> Result<&Seams> {
    history.seams.as_ref().context("the history has no seams")
}

/// Another program deletes only the table with the gateways' rules.
fn delete_table(history: &History, event: &Event) -> Result<()> {
    let script = "nft 'add table inet weft; delete table inet weft'";
    history.machines[event.node].shell(script).map(drop)
}

fn jail(history: &History, event: &Event) -> Result<()> {
    lock(&history.machines[event.node].runtime.wanted).insert(JAILED);
    Ok(())
}

/// A jailed pod starts as soon as the node is back, in the variant as a new node.
fn jail_reboot(history: &History, event: &Event) -> Result<()> {
    jail(history, event)?;
    [reboot, reinstall][usize::from(event.variant)](history, event)
}

/// A stranger gets the client's address while the server's router is stopped, or in the variant hangs.
fn reuse(history: &History, event: &Event) -> Result<()> {
    let mut pods = history.running_pods().into_iter();
    let Some(client) = pods.find(|end| end.pod.layout.name == TRUSTED[0]) else {
        return Ok(());
    };
    let (number, address) = (client.pod.layout.number, client.pod.address.addr());
    drop((client, pods));
    *lock(&seams(history)?.taken) = address.to_string();
    let long = Event {
        span: event.span + REUSE_TIME,
        ..*event
    };
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            sleep(event.span.min(REUSE_TIME) / 4);
            history.delete_pod(CLIENTS, number, true);
            lock(&history.machines[CLIENTS].runtime.wanted).insert(GUEST);
        });
        [restart, pause][usize::from(event.variant)](history, &long)
    });
    // A router that returns has its old rules for a moment.
    sleep(Duration::from_secs(1));
    history.delete_pod(CLIENTS, GUEST, false);
    outcome
}

/// The API server fails to list one kind for the first seconds after a boot.
fn slow_list(history: &History, event: &Event) -> Result<()> {
    let api = seams(history)?.api.as_ref().context("no API server")?;
    let collection = ["networkpolicies", "pods", "namespaces"][event.index % 3];
    // After a second 404, a router believes that the cluster lacks the kind.
    let last = if event.index < 3 { 404 } else { 503 };
    for status in [500, 429, last] {
        api.fail(collection, Fault::Status(status));
    }
    jail_reboot(history, event)
}

fn api_outage(history: &History, event: &Event) -> Result<()> {
    let table = format!("table inet event{}", event.index);
    let chain = format!("type filter hook input priority 0; tcp dport {API_PORT} drop");
    let script = format!("nft '{table} {{ chain input {{ {chain}; }}; }}'");
    shell(&history.switch, &script)?;
    sleep(event.span);
    shell(&history.switch, &format!("nft delete {table}")).map(drop)
}
