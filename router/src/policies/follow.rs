//! Keeps the network policies: reads them, announces this node's pods, and brings the kernel's
//! rules up to date. Each has its own task, so that a slow disk delays no rule.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use datapath::Datapath;
use hostnet::errors::ResultExt as _;
use hostnet::sysctl;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use wire::Trouble;

use super::enforcement::{Enforcement, LookupUpkeep, Progress};
use super::files::PolicyFiles;
use crate::conditions::Conditions;
use crate::driver::NodeHandle;
use crate::driver::forwarder::Forwarder;
use crate::host::local::has_ipvs_services;
use crate::inventory::{Inventory, Snapshot};
use crate::reconcile::{Finding, Findings, RARELY, Reconciler, Source, Tasks, changed, found};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::Settings;

/// Interval of the work that no event announces.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long after a restart the kernel keeps its rules while other nodes are missing. New pods wait
/// meanwhile.
const RETURNED: Duration = Duration::from_millis(2900);
/// How long after a start other nodes and the API server are waited for.
const SOUGHT: Duration = Duration::from_millis(3900);
const SETTLED: Duration = Duration::from_millis(4900);
/// How long other nodes may take to announce their pods until a condition is raised.
const PATIENCE: Duration = Duration::from_secs(15);

/// Starts the tasks.
pub(crate) fn follow(
    tasks: &mut Tasks,
    (settings, conditions): (&Arc<Settings>, &Conditions),
    enforcement: &Enforcement,
    inventory: &Inventory,
    (node, forwarder): (&NodeHandle, &Forwarder),
    lost_tables: watch::Receiver<()>,
) {
    match settings.policies.clone() {
        Some(directory) => tasks.keep(Files {
            files: PolicyFiles::new(directory),
            enforcement: enforcement.clone(),
            conditions: conditions.clone(),
        }),
        None if settings.is_pod_network() => {}
        None => enforcement.advance(Progress::Meeting),
    }
    tasks.keep(Enforcer {
        enforcement: enforcement.clone(),
        inventory: inventory.clone(),
        node: node.clone(),
        changes: enforcement.changes(),
        progress: enforcement.follow_progress(),
        announced: None,
        left_out: 0,
    });
    tasks.keep(Meeting {
        enforcement: enforcement.clone(),
        inventory: inventory.clone(),
        node: node.clone(),
        forwarder: forwarder.clone(),
        progress: enforcement.follow_progress(),
        started: Instant::now(),
    });
    tasks.keep(LookupUpkeep::new(enforcement));
    tasks.keep(Upkeep {
        settings: Arc::clone(settings),
        enforcement: enforcement.clone(),
        lost_tables,
        has_lost: false,
        started: Instant::now(),
    });
}

/// Reads the directory of `--policies`.
struct Files {
    files: PolicyFiles,
    enforcement: Enforcement,
    conditions: Conditions,
}

impl Reconciler for Files {
    const NAME: &str = "the directory of policies";
    const ON_HANG: Option<Trouble> = Some(Trouble::PolicyFiles);
    const SOURCE: Source = Source::Files;

    fn may_rest(&self) -> bool {
        self.files.is_settled()
    }

    fn files(&self) -> Vec<PathBuf> {
        vec![self.files.directory.clone()]
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }

    async fn run(&mut self) -> Findings {
        self.files.update(&self.enforcement, &self.conditions).await;
        Ok(Vec::new())
    }
}

/// Passes each change on: to the other nodes, and to the kernel.
struct Enforcer {
    enforcement: Enforcement,
    inventory: Inventory,
    node: NodeHandle,
    changes: watch::Receiver<u64>,
    progress: watch::Receiver<Progress>,
    /// The inventory of the last run that could announce, and the number of pods that did not fit.
    announced: Option<Arc<Snapshot>>,
    left_out: usize,
}

impl Reconciler for Enforcer {
    const NAME: &str = "the enforcement of policies";
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        RARELY
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.changes) => {}
            () = changed(&mut self.progress) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let enforcement = &self.enforcement;
        self.changes.mark_unchanged();
        if self.announced.is_some() || enforcement.may_announce() {
            let inventory = self.inventory.snapshot();
            let last = self.announced.replace(Arc::clone(&inventory));
            if last.is_none_or(|last| inventory.has_other_announcements(&last)) {
                let records = inventory.announcements();
                self.left_out = node::left_out(&records);
                self.node.announce(records).await;
            }
        }
        let left_out = self.left_out;
        enforcement
            .enforce()
            .await
            .ignore("the condition says why it failed");
        let left_out = (left_out > 0).then(|| {
            format!(
                "network policies of other nodes do not know {left_out} pods of this one: a node can announce \
                4,096 pods, with 16 KB of labels each and 4 MB in all"
            )
        });
        let mut findings = found([(Trouble::PodsNotAnnounced, left_out)]);
        let problems = enforcement.read(|policies| policies.manifests().problems());
        findings.extend(problems.into_iter().map(|(name, why)| Finding {
            kind: Trouble::PolicyProblem,
            message: format!("{name}: {why}"),
            subject: name,
        }));
        Ok(findings)
    }
}

/// Finds out who else is there: the other nodes after a start, and machines without weft.
struct Meeting {
    enforcement: Enforcement,
    inventory: Inventory,
    node: NodeHandle,
    forwarder: Forwarder,
    progress: watch::Receiver<Progress>,
    started: Instant,
}

impl Reconciler for Meeting {
    const NAME: &str = "the search for the peers of policies";

    fn interval(&self) -> Duration {
        INTERVAL
    }

    async fn woken(&mut self) {
        changed(&mut self.progress).await;
    }

    async fn run(&mut self) -> Findings {
        let enforcement = &self.enforcement;
        if enforcement.may_have_strangers() {
            let macs = self.forwarder.with(Datapath::macs);
            enforcement.find_strangers(&macs.unwrap_or_default());
        }
        if self.started.elapsed() >= SETTLED {
            // The pods are checked when the address pool is open, but its disk may hang.
            enforcement.pods_checked();
            // The API server knows more than the disk, but may be away. Until then, the kernel
            // keeps the rules of the last run.
            if enforcement.is_restored() {
                enforcement.advance(Progress::Meeting);
            }
        }
        let waiting = match enforcement.progress() {
            Progress::Meeting => self.meet().await,
            Progress::Reading | Progress::Enforcing => None,
        };
        Ok(found([(Trouble::PoliciesWaiting, waiting)]))
    }
}

impl Meeting {
    /// Begins to enforce the policies once all other nodes have announced their pods. Without
    /// these, policies would forbid too much. Saved pods replace an answer, but may lack the latest
    /// ones. Returns the message if it takes too long.
    async fn meet(&self) -> Option<String> {
        let (enforcement, time) = (&self.enforcement, self.started.elapsed());
        let (is_seeking, mut unannounced, roaming) = self
            .node
            .read(|node, now| {
                let mesh = node.mesh();
                (
                    mesh.size() == 1 && !mesh.targets(now).is_empty(),
                    node.unannounced(),
                    mesh.roaming(),
                )
            })
            .await?;
        let has_policies = enforcement.read(|policies| policies.manifests().policies() > 0);
        if enforcement.is_restored() {
            let is_away = self.inventory.snapshot().has_away_peers(&roaming);
            let lacks_peers = is_seeking || !unannounced.is_empty() || is_away;
            if has_policies && lacks_peers && time < RETURNED {
                return None;
            }
            unannounced.clear();
        } else if is_seeking && time < SOUGHT {
            return None;
        }
        if unannounced.is_empty() {
            enforcement.advance(Progress::Enforcing);
            return None;
        }
        let names: Vec<_> = unannounced
            .iter()
            .take(3)
            .map(|name| name.as_str())
            .collect();
        (has_policies && enforcement.is_on() && time >= PATIENCE).then(|| {
            format!(
                "network policies are not enforced yet, because {} other nodes have not announced their pods: {}. \
                Run weft status there",
                unannounced.len(),
                names.join(", ")
            )
        })
    }
}

/// Restores the kernel's rules, and finds what keeps them from working.
struct Upkeep {
    settings: Arc<Settings>,
    enforcement: Enforcement,
    lost_tables: watch::Receiver<()>,
    has_lost: bool,
    started: Instant,
}

impl Reconciler for Upkeep {
    const NAME: &str = "the upkeep of policies";
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        !self.enforcement.has_failed()
    }

    async fn woken(&mut self) {
        changed(&mut self.lost_tables).await;
        self.has_lost = true;
    }

    async fn run(&mut self) -> Findings {
        let enforcement = &self.enforcement;
        // Until they are read, the policies are those of the last run.
        let is_saved = enforcement.is_restored() && enforcement.progress() < Progress::Enforcing;
        match std::mem::take(&mut self.has_lost) && is_saved {
            true => enforcement.enforce_saved().await,
            false => enforcement.restore().await,
        }
        let has_policies = enforcement.policies().is_some_and(|count| count > 0);
        // Policies know pods by their addresses.
        let unguarded = (has_policies && !self.settings.spoof_guard).then(|| {
            "pods can evade network policies, because they may send from any address: set --spoof-guard on"
                .to_owned()
        });
        Ok(found([
            (Trouble::PoliciesUnguarded, unguarded),
            (Trouble::PoliciesIgnored, self.bypassed().await?),
            (Trouble::PoliciesWithoutLabels, self.unknown()),
            (Trouble::BridgeNetfilter, self.unfiltered(has_policies)),
        ]))
    }
}

impl Upkeep {
    /// IPVS takes a Service's packets at the input hook, so they miss the rules for forwarding.
    async fn bypassed(&self) -> anyhow::Result<Option<String>> {
        let enforcement = &self.enforcement;
        let has_egress = enforcement.read(|policies| policies.manifests().has_egress());
        let is_bypassed =
            enforcement.is_on() && has_egress && spawn_blocking(has_ipvs_services).await??;
        Ok(is_bypassed.then(|| {
            "egress rules do not apply to connections to Services, because kube-proxy runs in IPVS \
             mode: set its mode to iptables or nftables, and reboot the node"
                .to_owned()
        }))
    }

    fn unknown(&self) -> Option<String> {
        if !self.enforcement.is_on() || self.started.elapsed() < SOUGHT {
            return None;
        }
        let unknown = self.enforcement.unknown_pods();
        Some(format!(
            "{} pods, such as {}, reach only their own node, because the API server has not \
            delivered their labels",
            unknown.len(),
            unknown.first()?
        ))
    }

    /// Without the module `br_netfilter`, the answer to a pod comes from the wrong address, and
    /// policies cut off the pods whose packets they cannot see.
    fn unfiltered(&self, has_policies: bool) -> Option<String> {
        let is_needed = self.settings.is_pod_network() || has_policies;
        if !is_needed || sysctl::read("net/bridge/bridge-nf-call-iptables").is_ok() {
            return None;
        }
        let harm = match has_policies {
            true => "pods cannot use Services, and those that network policies select are cut off",
            false => "pods cannot reach other pods through Services",
        };
        Some(format!(
            "{harm}, run: modprobe br_netfilter && echo br_netfilter >/etc/modules-load.d/weft.conf"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::tests::lone_node;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::host::tests::{shell, shortcuts};
    use crate::inventory::OwnPod;
    use crate::rules::PodInterface;

    #[test]
    #[ignore = "needs root: .ci/run"]
    fn enforcing_voids_the_recordings_of_the_shortcut() {
        on_machine(
            "voided",
            &["--policies=DIR", "--shortcut=on"],
            async |mut machine| {
                let shortcut = shortcuts::started(&mut machine).await;
                pass(1000).await;
                let (settings, conditions) = (&machine.settings, machine.bench.conditions.clone());
                let inventory = Inventory::new(settings, std::iter::empty());
                let enforcement =
                    Enforcement::new(settings, inventory, conditions, shortcut.clone());
                enforcement.advance(Progress::Enforcing);
                let before = shortcut.generation();
                enforcement.enforce().await.unwrap();
                assert!(shortcut.generation() > before);
            },
        );
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn policies_are_enforced_and_restored_without_delay() {
        let flags = ["--policies=DIR", "--spoof-guard=off"];
        on_machine("policies", &flags, async |mut machine| {
            let (settings, bench) = (&machine.settings, &mut machine.bench);
            let attachment = control::AttachmentRef::new("one", "eth0");
            let address = ["10.32.0.2/12".parse().unwrap()];
            let pod = OwnPod {
                pod: serde_json::from_str(r#"{"namespace": "x", "name": "one"}"#).unwrap(),
                interface: PodInterface::new(&attachment, attachment.mac(), &address),
                labels: Default::default(),
                names: Vec::new(),
            };
            let inventory = Inventory::new(settings, [(attachment, pod)].into_iter());
            let enforcement = Enforcement::new(
                settings,
                inventory.clone(),
                bench.conditions.clone(),
                <_>::default(),
            );
            let (own, node) = (
                (settings, &bench.conditions),
                (&lone_node(), &Forwarder::default()),
            );
            follow(
                &mut bench.tasks,
                own,
                &enforcement,
                &inventory,
                node,
                machine.lost_tables,
            );
            pass(50).await;
            assert_eq!(enforcement.progress(), Progress::Enforcing);

            let is_enforced = || shell("nft list tables").contains("policy");
            assert!(!is_enforced());
            let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
                metadata: {name: closed, namespace: x}, spec: {podSelector: {}}}";
            let file = settings.state_dir.join("closed.yaml");
            std::fs::write(&file, policy).unwrap();
            shell(&format!("touch -d '1 minute ago' {}", file.display()));
            pass(2300).await;
            assert!(is_enforced());
            shell("nft flush ruleset");
            pass(300).await;
            assert!(is_enforced());
            assert!(bench.kinds().contains(&Trouble::PoliciesUnguarded));

            shell("ip link add kube-ipvs0 type bridge");
            shell("ip address add 10.96.0.1/32 dev kube-ipvs0");
            pass(6000).await;
            assert!(!bench.kinds().contains(&Trouble::PoliciesIgnored));
            let egress = policy.replace("spec: {", "spec: {policyTypes: [Egress], ");
            std::fs::write(&file, egress).unwrap();
            pass(10_000).await;
            assert!(bench.kinds().contains(&Trouble::PoliciesIgnored));
            shell("ip link delete kube-ipvs0");
            pass(6000).await;
            assert!(!bench.kinds().contains(&Trouble::PoliciesIgnored));
        });
    }
}
