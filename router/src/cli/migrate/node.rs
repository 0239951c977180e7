//! `weft migrate node`: switches nodes, and moves their pods.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use control::{Fault, Health, MigrationStage, first_few};
use kube::ResourceExt as _;
use wire::Trouble;

use super::session::{Session, evict, label, pause, say};
use crate::kube::api::{is_ready, network_reason};
use crate::migration::pods::{NodeMove, PodFacts, Round};
use crate::migration::{MAX_NAMED, SWITCHED};
use crate::old_networks::{OldNetwork, k3s_runs_flannel};

/// Flags of `weft migrate node`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Names of the nodes to switch
    #[arg(
        value_name = "NAME|--all",
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    names: Vec<String>,
    /// Switch all nodes, then move their pods node by node
    #[arg(long)]
    all: bool,
    /// Switch the nodes back to the old network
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
    match (args.force, args.back) {
        (true, _) => {}
        (false, true) => check_old_network(session, &chosen)?,
        (false, false) => check_routers(session, &ready)?,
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
        move_pods(session, node, &ready, args)?;
        session.say_progress(&format!("{node} is done"))?;
    }
    ensure!(
        down.is_empty(),
        "not Ready, so their pods have not moved: {}. Repeat this later",
        first_few(down, MAX_NAMED)
    );
    if args.all
        && !args.back
        && let Some(old) = session.old_pods(&session.pods("")?)
    {
        bail!("do not remove the old network yet, because pods still use it:{old}");
    }
    Ok(())
}

/// The old network's CNI file outlives its daemon.
fn check_old_network(session: &Session, nodes: &[String]) -> anyhow::Result<()> {
    // flannel may run without a pod, and attaches pods without its daemon.
    let has_flannel = session.nodes(|node| {
        let is_canal = node
            .annotations()
            .keys()
            .any(|key| key.starts_with("projectcalico.org/"));
        k3s_runs_flannel(node.annotations())
            || OldNetwork::of_reason(network_reason(node)) == Some(OldNetwork::Flannel) && !is_canal
    })?;
    for node in nodes.iter().filter(|_| !has_flannel.contains(&true)) {
        ensure!(
            session
                .pods(&format!("spec.nodeName={node}"))?
                .iter()
                .any(|pod| pod.daemon.is_some() && pod.is_ready),
            "the old network has no ready pod on {node}: install it again, or add --force"
        );
    }
    Ok(())
}

/// Old pods reach moved ones only through their own node's router.
fn check_routers(session: &Session, nodes: &[String]) -> anyhow::Result<()> {
    let reports = session.reports_of(nodes)?;
    let is_in_the_way = |fault: &&Fault| {
        matches!(fault.health, Health::Bad | Health::Starting)
            || matches!(
                fault.subject.as_deref().and_then(Trouble::named),
                Some(Trouble::ClusterCidr | Trouble::Migration)
            )
    };
    for node in nodes {
        let report = reports
            .get(node)
            .filter(|report| report.migration.is_some());
        let Some(report) = report else {
            bail!(
                "no router with WEFT_MIGRATE_FROM answers on {node}: wait for weft's rollout, \
                 or add --force"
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

fn move_pods(
    session: &Session,
    node: &str,
    ready_nodes: &[String],
    args: &Args,
) -> anyhow::Result<()> {
    let local = || session.pods(&format!("spec.nodeName={node}"));
    let before = local()?;
    let mut moving = NodeMove {
        node: node.to_owned(),
        ranges: session.ranges,
        is_back: args.back,
        ready_nodes: ready_nodes.iter().cloned().collect(),
        ..NodeMove::default()
    };
    // kubelet reports a pod's address only after it has pulled the images.
    let may_have_to_move = |moving: &NodeMove, pod: &PodFacts| {
        moving.is_unmoved(pod) || pod.address.is_none() && !pod.is_on_host
    };
    let before = Vec::from_iter(
        before
            .into_iter()
            .filter(|pod| may_have_to_move(&moving, pod)),
    );
    evict_all(session, &mut moving, &before, args)?;
    for pod in local()?
        .iter()
        .filter(|pod| may_have_to_move(&moving, pod) && is_among(pod, &before))
    {
        let reason = pod
            .why_it_stays()
            .unwrap_or("it is still starting. Repeat this later");
        say(&format!("  {pod} has not moved: {reason}"))?;
    }
    Ok(())
}

fn is_among(pod: &PodFacts, pods: &[PodFacts]) -> bool {
    pods.iter().any(|other| other.uid == pod.uid)
}

/// `before` has the pods that are older than the node's switch.
fn evict_all(
    session: &Session,
    moving: &mut NodeMove,
    before: &[PodFacts],
    args: &Args,
) -> anyhow::Result<()> {
    let (node, is_lenient) = (moving.node.clone(), args.force || args.back);
    let namespaces: BTreeSet<_> = before.iter().map(|pod| &pod.namespace).collect();
    let (mut last, mut said, mut progress) = (None::<Round>, BTreeSet::new(), Instant::now());
    loop {
        let lists = namespaces
            .iter()
            .map(|namespace| session.pods_in(namespace));
        let pods = lists.collect::<Result<Vec<_>, _>>()?.concat();
        if is_lenient && last.is_none() {
            moving.excused = pods.iter().map(|pod| pod.uid.clone()).collect();
        }
        for (owner, wanted) in moving.replicas.iter_mut().filter(|_| !is_lenient) {
            *wanted = session.replicas(owner)?.unwrap_or(*wanted);
        }
        let round = moving.next(&pods);
        // Two looks have to agree, because the first one only finds the controllers.
        if round.is_done() && last.as_ref().is_some_and(Round::is_done) {
            return Ok(());
        }
        let mut delays = round.awaited.clone();
        for pod in last
            .iter()
            .flat_map(|last| &last.evictions)
            .filter(|pod| is_among(pod, &round.evictions))
        {
            ensure!(
                is_among(pod, before),
                "the new pod {pod} got the wrong network: check that cni.confDir is the directory of \
                 the container runtime on {node}"
            );
            match evict(pod)? {
                None => {
                    progress = Instant::now();
                    say(&format!("  evicted {pod}"))?;
                }
                Some(error) if error.contains("(Forbidden)") => {
                    bail!("cannot evict {pod}: {error}")
                }
                Some(error) if error.contains("disruption budget") => delays.push(format!(
                    "a disruption budget protects {pod} (kubectl -n {} get pdb)",
                    pod.namespace
                )),
                Some(error) => delays.push(format!("{pod}: {error}")),
            }
        }
        for delay in delays.iter().filter(|delay| said.insert((*delay).clone())) {
            say(&format!("  waiting: {delay}"))?;
        }
        ensure!(
            delays.is_empty() || progress.elapsed() < Duration::from_secs(args.timeout.into()),
            "no progress on {node} for {} s: {}\nRepeat the command to go on. --force skips pods \
             that are not ready, and --back undoes the move",
            args.timeout,
            first_few(delays, MAX_NAMED)
        );
        last = Some(round);
        pause()?;
    }
}
