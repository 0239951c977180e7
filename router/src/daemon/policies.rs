//! Keeps the network policies: reads them, announces this node's pods, and brings the kernel's
//! rules up to date.

use std::collections::BTreeSet;
use std::time::Duration;

use datapath::Datapath;
use ipnet::IpNet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use wire::Trouble;

use crate::api::parts::Parts;
use crate::io::table_watch::TableWatch;
use crate::policies::Policies;
use crate::policies::enforcement::{Enforcement, Progress, SavedPolicies};
use crate::policies::files::PolicyFiles;
use crate::rules::{containers_table_of, policy_table_of, table_of};
use crate::shared::Shared;

/// Shortest interval between two changes of the rules.
const GATHER: Duration = Duration::from_millis(20);
/// How soon rules are back that another program has deleted.
const WATCH: Duration = Duration::from_millis(250);
/// Interval of all other work.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the saved policies are written, in turns.
const SAVE_TURNS: u32 = 5;
/// How long after a start the API server and other nodes are waited for, in turns.
const SETTLED: u32 = 5;
/// How long other nodes may take to announce their pods until a condition is raised, in turns.
const PATIENCE: u32 = 15;
/// Interval at which saved nodes that the mesh does not know are forgotten, in turns.
const MISSING: u32 = 60;

/// Loads the policies that the last run has saved, and returns the task.
pub(super) fn follow(parts: Parts) -> impl Future<Output = &'static str> {
    let (saved, is_saved) = SavedPolicies::load(&parts.settings.state_dir, &parts.enforcement);
    keep(parts, Shared::new(saved), is_saved)
}

async fn keep(parts: Parts, saved: Shared<SavedPolicies>, is_saved: bool) -> &'static str {
    let enforcement = &parts.enforcement;
    let mut files = parts.settings.policies.clone().map(PolicyFiles::new);
    if !parts.settings.kubernetes && files.is_none() {
        enforcement.advance(Progress::Meeting);
    }
    let mut changes = enforcement.changes();
    let mut turns = interval(INTERVAL);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let bridge = &parts.settings.bridge;
    let tables = TableWatch::open(Vec::from(
        [table_of, policy_table_of, containers_table_of].map(|table| table(bridge)),
    ));
    let tables = tables.ok().map(Shared::new);
    let mut watched = interval(WATCH);
    watched.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut turn = 0u32;
    let mut problems = Vec::new();
    let mut saved_change = 0;
    loop {
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return "the network policies";
                }
                let records = enforcement.announcements();
                check_records(&parts, &records);
                parts.node.announce(records).await;
                // The condition says why it failed.
                let _ = enforcement.enforce().await;
                report(&parts, &mut problems);
                sleep(GATHER).await;
            }
            _ = watched.tick() => {
                let Some(tables) = &tables else {
                    continue;
                };
                if let Ok(Ok(true)) = tables.blocking(TableWatch::lost).await {
                    // Until they are read, the policies are those of the last run.
                    match is_saved && enforcement.progress() < Progress::Enforcing {
                        true => enforcement.enforce_saved().await,
                        false => enforcement.restore().await,
                    }
                    parts.rules.restore().await;
                }
            }
            _ = turns.tick() => {
                turn = turn.wrapping_add(1);
                update_addresses(&parts);
                if enforcement.may_have_strangers() {
                    let macs = parts.forwarder.with(Datapath::macs);
                    enforcement.find_strangers(&macs.unwrap_or_default());
                }
                if let Some(files) = &mut files {
                    files.update(enforcement, &parts.conditions).await;
                }
                // The API server knows more than the disk, but may be away. Until then, the kernel
                // keeps the rules of the last run.
                if is_saved && turn > SETTLED {
                    enforcement.advance(Progress::Meeting);
                }
                if enforcement.progress() == Progress::Meeting {
                    meet(&parts, is_saved, turn).await;
                }
                if turn.is_multiple_of(MISSING) {
                    forget_missing(&parts).await;
                }
                if turn.is_multiple_of(SAVE_TURNS) {
                    report_unknown(&parts);
                    check_guard(&parts);
                }
                let change = *changes.borrow();
                if turn.is_multiple_of(SAVE_TURNS)
                    && enforcement.progress() == Progress::Enforcing
                    && change != saved_change
                    && save(enforcement, &saved).await
                {
                    saved_change = change;
                }
            }
        }
    }
}

/// This node's addresses, which other nodes' policies may name.
fn update_addresses(parts: &Parts) {
    let underlay = parts.underlay.borrow().addresses.iter().copied().collect();
    let gateways = parts.endpoints.gateways();
    let overlay = gateways.iter().map(IpNet::addr).collect();
    parts
        .enforcement
        .update(|policies| policies.set_addresses([underlay, overlay]));
}

/// Raises a condition if other nodes cannot know all pods of this one.
fn check_records(parts: &Parts, records: &BTreeSet<Vec<u8>>) {
    let left_out = node::left_out(records);
    if left_out == 0 {
        return parts.conditions.clear(Trouble::PodsNotAnnounced);
    }
    let message = format!(
        "network policies of other nodes do not know {left_out} pods of this one: a node can announce \
        4,096 pods, with 16 KB of labels each and 4 MB in all"
    );
    parts.conditions.raise(Trouble::PodsNotAnnounced, message);
}

/// Forgets nodes that were removed while this router was down. Their addresses may have new owners.
async fn forget_missing(parts: &Parts) {
    if let Some(view) = parts.node.view().await {
        let known = view.peers.iter().map(|peer| peer.id).collect();
        parts
            .enforcement
            .update(|policies| policies.keep_peers(&known));
    }
}

/// Begins to enforce the policies once all other nodes have announced their pods. Nodes of an older
/// release do not, and without their pods, policies would forbid too much.
async fn meet(parts: &Parts, is_saved: bool, turn: u32) {
    let enforcement = &parts.enforcement;
    let mut unannounced = Vec::new();
    if !is_saved {
        let Some(view) = parts.node.view().await else {
            return;
        };
        let is_alone = view.targets.is_empty();
        let is_connected = view.peers.iter().any(|peer| peer.hops.is_some());
        if !is_alone && !is_connected && turn < SETTLED {
            return;
        }
        unannounced = view.unannounced;
    }
    let has_policies = enforcement.read(|policies| policies.manifests().policies() > 0);
    if unannounced.is_empty() {
        enforcement.advance(Progress::Enforcing);
        parts.conditions.clear(Trouble::PoliciesWaiting);
        // The condition says why it failed.
        let _ = enforcement.enforce().await;
    } else if has_policies && enforcement.is_on() && turn > PATIENCE {
        let names: Vec<_> = unannounced
            .iter()
            .take(3)
            .map(|name| name.as_str())
            .collect();
        let message = format!(
            "network policies are not enforced yet, because {} other nodes have not named their pods: {}. \
            Update those that run an older release",
            unannounced.len(),
            names.join(", ")
        );
        parts.conditions.raise(Trouble::PoliciesWaiting, message);
    }
}

/// Raises a condition for each policy that does not apply as it is.
fn report(parts: &Parts, last: &mut Vec<(String, String)>) {
    let problems = parts
        .enforcement
        .read(|policies| policies.manifests().problems());
    if problems == *last {
        return;
    }
    for (name, _) in last
        .iter()
        .filter(|(name, _)| problems.iter().all(|(other, _)| other != name))
    {
        parts.conditions.clear_for(Trouble::PolicyProblem, name);
    }
    for (name, why) in &problems {
        if !last.contains(&(name.clone(), why.clone())) {
            parts
                .conditions
                .raise_for(Trouble::PolicyProblem, name, format!("{name}: {why}"));
        }
    }
    *last = problems;
}

fn report_unknown(parts: &Parts) {
    let unknown = parts.enforcement.read(|policies| {
        let unknown = policies.unknown_pods().into_iter();
        let names = unknown.map(ToString::to_string);
        names.collect::<Vec<_>>()
    });
    match unknown.first() {
        Some(first) if parts.enforcement.is_on() => {
            let message = format!(
                "{} pods, such as {first}, reach only their own node, because the API server has not said \
                which labels they have",
                unknown.len()
            );
            parts
                .conditions
                .raise(Trouble::PoliciesWithoutLabels, message);
        }
        _ => parts.conditions.clear(Trouble::PoliciesWithoutLabels),
    }
}

/// Policies know pods by their addresses.
fn check_guard(parts: &Parts) {
    let has_policies = parts.enforcement.policies().is_some_and(|count| count > 0);
    match has_policies && !parts.settings.spoof_guard {
        true => parts.conditions.raise(
            Trouble::PoliciesUnguarded,
            "pods can evade network policies, because they may send from any address: set --spoof-guard on"
                .to_owned(),
        ),
        false => parts.conditions.clear(Trouble::PoliciesUnguarded),
    }
}

/// Returns whether the policies are saved.
async fn save(enforcement: &Enforcement, saved: &Shared<SavedPolicies>) -> bool {
    let enforcement = enforcement.clone();
    let write = move |saved: &mut SavedPolicies| saved.update(&enforcement.read(Policies::save));
    match saved.blocking(write).await {
        Ok(Err(error)) => tracing::warn!(%error, "cannot save the policies"),
        Err(error) => tracing::error!(%error, "saving the policies failed"),
        Ok(Ok(())) => return true,
    }
    false
}
