//! The cluster as `weft migrate` sees it from a router's pod.
//!
//! It reads with the router's token. Only the user may label Nodes and evict pods, so it writes
//! these requests to standard output. `kubectl-weft` answers each with a line: the error, if any.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use anyhow::{Context as _, bail, ensure};
use control::{Client, MigrationStage, NodeReport, Ranges, SurveyRequest, first_few};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};
use wire::Trouble;

use crate::cli::router::RouterArgs;
use crate::cli::shown;
use crate::kube::api::{Cluster, call, facts};
use crate::migration::MAX_NAMED;
use crate::migration::pods::{Owner, PodFacts};

/// Time between two looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for routers to follow their labels.
const STAGE_TIMEOUT: Duration = Duration::from_secs(90);
/// A busy router can miss a survey. One that misses this many counts as absent.
const MAX_SURVEYS: usize = 10;
/// Objects in a page of a list. This process shares the router's memory limit.
const PAGE_SIZE: u32 = 100;

pub(super) struct Session {
    runtime: Runtime,
    cluster: Cluster,
    router: Client,
    /// weft's addresses.
    pub(super) ranges: Ranges,
}

impl Session {
    pub(super) fn open(router: &RouterArgs) -> anyhow::Result<Self> {
        let status = router.client().status()?;
        ensure!(
            status.migration.is_some(),
            "weft runs without WEFT_MIGRATE_FROM: see kubectl weft migrate plan"
        );
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self {
            cluster: runtime.block_on(Cluster::infer(&router.network))?,
            runtime,
            router: router.client(),
            ranges: status.ipam.ranges(),
        })
    }

    /// The Linux nodes, each reduced by `reduce`.
    pub(super) fn nodes<T>(&self, reduce: impl Fn(&Node) -> T) -> anyhow::Result<Vec<T>> {
        let api = Api::all(self.cluster.client());
        self.list(&api, "", |node| facts(node).map(|_| reduce(node)))
    }

    /// The unfinished pods that match a field selector.
    pub(super) fn pods(&self, fields: &str) -> anyhow::Result<Vec<PodFacts>> {
        self.list(
            &Api::<Pod>::all(self.cluster.client()),
            fields,
            PodFacts::of,
        )
    }

    pub(super) fn pods_in(&self, namespace: &str) -> anyhow::Result<Vec<PodFacts>> {
        self.list(
            &Api::namespaced(self.cluster.client(), namespace),
            "",
            PodFacts::of,
        )
    }

    /// The pods that a controller wants, if the router may read it.
    pub(super) fn replicas(&self, owner: &Owner) -> anyhow::Result<Option<usize>> {
        let Owner {
            kind,
            namespace,
            name,
        } = owner;
        if !["ReplicaSet", "StatefulSet"].contains(&kind.as_str()) {
            return Ok(None);
        }
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", kind));
        let api =
            Api::<DynamicObject>::namespaced_with(self.cluster.client(), namespace, &resource);
        let found = self.runtime.block_on(call(
            format!("read {kind} {namespace}/{name}"),
            api.get_opt(name),
        ))?;
        Ok(found.and_then(|found| found.data["spec"]["replicas"].as_u64()?.try_into().ok()))
    }

    /// Names the pods among these that are on the old network, if there are any. Each gets a new
    /// line with its remedy.
    pub(super) fn old_pods(&self, pods: &[PodFacts]) -> Option<String> {
        let old = pods.iter().filter(|pod| {
            pod.address
                .is_some_and(|address| !self.ranges.contains(address))
        });
        let old: Vec<_> = old
            .map(|pod| match pod.why_it_stays() {
                Some(reason) => format!("\n  {pod}: {reason}"),
                None => format!("\n  {pod}: run kubectl weft migrate node {}", pod.node),
            })
            .collect();
        (!old.is_empty()).then(|| first_few(old, MAX_NAMED))
    }

    fn list<K: Clone + fmt::Debug + DeserializeOwned, T>(
        &self,
        api: &Api<K>,
        fields: &str,
        reduce: impl Fn(&K) -> Option<T>,
    ) -> anyhow::Result<Vec<T>> {
        let (mut all, mut params) = (
            Vec::new(),
            ListParams::default().fields(fields).limit(PAGE_SIZE),
        );
        loop {
            let page = self
                .runtime
                .block_on(call("list Nodes and pods".to_owned(), api.list(&params)))?;
            all.extend(page.items.iter().filter_map(&reduce));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// The reports of the routers that answer now.
    fn reports(&self) -> anyhow::Result<Vec<NodeReport>> {
        let mut reports = self.router.survey(&SurveyRequest::default())?.reports;
        reports.retain(|report| report.age_secs.is_none());
        Ok(reports)
    }

    /// The reports of these nodes' routers, without those that stay silent.
    pub(super) fn reports_of(
        &self,
        nodes: &[String],
    ) -> anyhow::Result<BTreeMap<String, NodeReport>> {
        gather(nodes, || self.reports(), pause)
    }

    /// Waits until the router of each node has reported one of these stages. Returns those reports.
    pub(super) fn await_stage(
        &self,
        nodes: &[String],
        stages: &[MigrationStage],
    ) -> anyhow::Result<Vec<NodeReport>> {
        let (started, mut waiting, mut done) =
            (Instant::now(), BTreeSet::from_iter(nodes), Vec::new());
        while !waiting.is_empty() {
            pause()?;
            let mut reason = "see kubectl weft status --all".to_owned();
            for report in self.reports()? {
                let mut faults = report
                    .faults
                    .iter()
                    .filter(|_| waiting.contains(&report.node));
                if let Some(fault) =
                    faults.find(|fault| fault.subject.as_deref() == Some(Trouble::Migration.name()))
                {
                    reason.clone_from(&fault.detail);
                }
                if report
                    .migration
                    .as_ref()
                    .is_some_and(|one| stages.contains(&one.stage))
                    && waiting.remove(&report.node)
                {
                    done.push(report);
                }
            }
            if !waiting.is_empty() && started.elapsed() > STAGE_TIMEOUT {
                bail!(
                    "the label has no effect on {}: {reason}",
                    first_few(waiting, MAX_NAMED)
                );
            }
        }
        Ok(done)
    }

    /// Tells the user how many pods have moved.
    pub(super) fn say_progress(&self, prefix: &str) -> anyhow::Result<()> {
        let status = self.router.status()?.migration.unwrap_or_default();
        say(&format!("{prefix}: {status}"))
    }
}

fn gather(
    nodes: &[String],
    mut survey: impl FnMut() -> anyhow::Result<Vec<NodeReport>>,
    pause: impl Fn() -> anyhow::Result<()>,
) -> anyhow::Result<BTreeMap<String, NodeReport>> {
    let mut reports = BTreeMap::new();
    for _ in 0..MAX_SURVEYS {
        reports.extend(
            survey()?
                .into_iter()
                .map(|report| (report.node.clone(), report)),
        );
        if nodes.iter().all(|node| reports.contains_key(node)) {
            break;
        }
        pause()?;
    }
    Ok(reports)
}

/// Returns kubectl's error, if there is one.
fn request(line: &str) -> anyhow::Result<Option<String>> {
    println!("{}", shown(line));
    let answer = io::stdin()
        .lines()
        .next()
        .context("interrupted: repeat the command to go on")??;
    Ok((!answer.trim().is_empty()).then(|| answer.trim().to_owned()))
}

pub(super) fn say(text: &str) -> anyhow::Result<()> {
    request(&format!("say {text}")).map(drop)
}

/// Sets or removes the label of Nodes.
pub(super) fn label(nodes: &[String], value: Option<&str>) -> anyhow::Result<()> {
    for node in nodes {
        if let Some(error) = request(&format!("label {node} {}", value.unwrap_or_default()))? {
            bail!("cannot label the Node {node}: {error}");
        }
    }
    Ok(())
}

/// Returns why the API server refuses, if it does.
pub(super) fn evict(pod: &PodFacts) -> anyhow::Result<Option<String>> {
    request(&format!("evict {} {} {}", pod.namespace, pod.name, pod.uid))
}

/// Waits for the next look. Fails if the user has ended the command.
pub(super) fn pause() -> anyhow::Result<()> {
    thread::sleep(POLL_INTERVAL);
    request("ping").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routers_need_not_answer_the_same_survey() {
        for count in 1..=MAX_SURVEYS + 1 {
            let nodes = Vec::from_iter((0..count).map(|number| format!("n{number}")));
            let mut answers = nodes.iter().cloned().map(|node| {
                vec![NodeReport {
                    node,
                    ..NodeReport::default()
                }]
            });
            let reports = gather(
                &nodes,
                || answers.next().context("needless survey"),
                || Ok(()),
            );
            assert_eq!(reports.unwrap().len(), count.min(MAX_SURVEYS));
        }
    }
}
