//! `weft migrate node`: switches nodes, and moves their pods.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use control::{Fault, Health, MigrationStage, first_few};
use kube::ResourceExt as _;
use wire::Trouble;

use super::session::{Session, evict, label, pause, say};
use crate::kube::api::is_ready;
use crate::migration::pods::{NodeMove, PodFacts, Round};
use crate::migration::{MAX_NAMED, SWITCHED};

/// Flags of `weft migrate node`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The nodes
    #[arg(
        value_name = "NAME",
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    names: Vec<String>,
    /// Switch all nodes, then move their pods node by node
    #[arg(long)]
    all: bool,
    /// Return to the old network
    #[arg(long)]
    back: bool,
    /// Go on although weft reports problems, or pods were not ready before
    #[arg(long)]
    force: bool,
    /// Stop if no pod could be evicted for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u32,
}

pub(super) fn run(session: &Session, args: &Args) -> anyhow::Result<()> {
    let nodes = session.nodes(|node| (node.name_any(), is_ready(node)))?;
    let all: Vec<_> = nodes.iter().map(|(name, _)| name.clone()).collect();
    let ready: Vec<_> = nodes
        .into_iter()
        .filter(|(_, is_ready)| *is_ready)
        .map(|(name, _)| name)
        .collect();
    let named = args
        .names
        .iter()
        .map(|name| name.trim_start_matches("node/").to_owned());
    let chosen = if args.all {
        all.clone()
    } else {
        named.collect()
    };
    if let Some(unknown) = chosen.iter().find(|name| !all.contains(name)) {
        bail!("no Linux node is named {unknown:?}: see kubectl get nodes");
    }
    if !args.back && !args.force {
        check_routers(session, &ready)?;
    }
    let (value, stages, network): (_, &[_], _) = match args.back {
        true => (None, &[MigrationStage::Beside], "the old network"),
        false => (
            Some(SWITCHED),
            &[MigrationStage::Switched, MigrationStage::Alone],
            "weft",
        ),
    };
    // All first, or an evicted pod could start on a later node, and would move twice.
    label(&chosen, value)?;
    let (chosen, down): (Vec<_>, Vec<_>) =
        chosen.into_iter().partition(|name| ready.contains(name));
    session.await_stage(&chosen, stages)?;
    for (number, node) in (1..).zip(&chosen) {
        say(&format!(
            "{node} ({number} of {}): new pods get {network}",
            chosen.len()
        ))?;
        move_pods(session, node, args)?;
        session.say_progress(&format!("{node} is done"))?;
    }
    ensure!(
        down.is_empty(),
        "not Ready, so their pods have not moved: {}. Repeat this later",
        first_few(down, MAX_NAMED)
    );
    Ok(())
}

/// Old pods reach moved ones only through their own node's router.
fn check_routers(session: &Session, nodes: &[String]) -> anyhow::Result<()> {
    let reports = session.reports()?;
    let is_in_the_way = |fault: &&Fault| {
        matches!(fault.health, Health::Bad | Health::Starting)
            || fault.subject.as_deref() == Some(Trouble::ClusterCidr.name())
    };
    for node in nodes {
        let report = reports
            .iter()
            .find(|report| report.node == *node && report.migration.is_some());
        let Some(report) = report else {
            bail!(
                "no router with WEFT_MIGRATE_FROM answers on {node}: wait for weft's rollout, or add --force"
            );
        };
        if let Some(fault) = report.faults.iter().find(is_in_the_way) {
            bail!(
                "{node}: {}: {}\nNothing has changed. Fix this first, or add --force",
                fault.summary,
                fault.detail
            );
        }
    }
    Ok(())
}

fn move_pods(session: &Session, node: &str, args: &Args) -> anyhow::Result<()> {
    let before = session.pods(&format!("spec.nodeName={node}"))?;
    let namespaces: BTreeSet<_> = before.iter().map(|pod| &pod.namespace).collect();
    let look = || -> anyhow::Result<Vec<PodFacts>> {
        let lists = namespaces
            .iter()
            .map(|namespace| session.pods_in(namespace));
        Ok(lists.collect::<Result<Vec<_>, _>>()?.concat())
    };
    let excused = if args.force { look()? } else { Vec::new() };
    let mut moving = NodeMove {
        node: node.to_owned(),
        ranges: session.ranges,
        is_back: args.back,
        owners: BTreeSet::new(),
        excused: excused.into_iter().map(|pod| pod.uid).collect(),
    };
    let (mut last, mut said, mut progress) = (None::<Round>, BTreeSet::new(), Instant::now());
    loop {
        let round = moving.next(&look()?);
        // Two looks have to agree, because a controller takes a moment to replace a pod.
        if round.is_done() && last.as_ref().is_some_and(Round::is_done) {
            break;
        }
        let mut delays: Vec<_> = round
            .awaited
            .iter()
            .map(|pod| match pod.is_terminating {
                true => format!("{pod} has to end"),
                false => format!("{pod} has to become ready"),
            })
            .collect();
        for pod in round.evictions.iter().filter(|pod| {
            last.as_ref()
                .is_some_and(|last| last.evictions.contains(pod))
        }) {
            ensure!(
                before.iter().any(|earlier| earlier.uid == pod.uid),
                "the new pod {pod} got the wrong network: check that cni.confDir is the directory of the \
                 container runtime on {node}"
            );
            match evict(pod)? {
                None => {
                    progress = Instant::now();
                    say(&format!("  evicted {pod}"))?;
                }
                Some(error) if error.contains("(Forbidden)") => {
                    bail!("cannot evict {pod}: {error}")
                }
                Some(error) => delays.push(format!("{pod}: {error}")),
            }
        }
        for delay in delays.iter().filter(|delay| said.insert((*delay).clone())) {
            say(&format!("  waiting: {delay}"))?;
        }
        ensure!(
            delays.is_empty() || progress.elapsed() < Duration::from_secs(args.timeout.into()),
            "no progress on {node} for {} s: {}\nRepeat the command to go on, or undo it with --back",
            args.timeout,
            first_few(delays, MAX_NAMED)
        );
        last = Some(round);
        pause()?;
    }
    for pod in before.iter().filter(|pod| moving.is_unmoved(pod)) {
        if let Some(reason) = pod.why_it_stays() {
            say(&format!("  {pod} has not moved: {reason}"))?;
        }
    }
    Ok(())
}
