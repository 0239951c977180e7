//! Keeps the network policies: announces this node's pods, and brings the kernel's rules up to
//! date. Other tasks read the policies, so that a slow disk delays no rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use datapath::Datapath;
use hostnet::errors::ResultExt as _;
use hostnet::{LinkEvents, sysctl};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::{PeerId, Trouble};

use super::enforcement::{Enforcement, LookupUpkeep, Progress};
use super::records::Records;
use crate::driver::NodeHandle;
use crate::driver::forwarder::Forwarder;
use crate::driver::questions::ACKS;
use crate::inventory::{Inventory, Snapshot};
use crate::reconcile::{Finding, Findings, RARELY, Reconciler, Source, Tasks, changed, found};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::Settings;
use crate::shared::readable::Readable;

/// Interval of the work that no event announces.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same while pods are closed until all rules are back.
const CLOSED_INTERVAL: Duration = Duration::from_millis(25);
/// How long after a start the API server is waited for: until a condition names pods without labels,
/// and until the saved policies apply.
const SOUGHT: Duration = Duration::from_millis(3900);
const SETTLED: Duration = Duration::from_millis(4900);

/// Starts the tasks.
pub(crate) fn follow(
    tasks: &mut Tasks,
    settings: &Arc<Settings>,
    enforcement: &Enforcement,
    inventory: &Inventory,
    (node, forwarder): (&NodeHandle, &Forwarder),
    lost_tables: watch::Receiver<()>,
) {
    tasks.keep(Enforcer {
        enforcement: enforcement.clone(),
        inventory: inventory.clone(),
        node: node.clone(),
        changes: enforcement.changes(),
        progress: enforcement.follow_progress(),
        announced: None,
        left_out: 0,
        acked: BTreeMap::new(),
        reinstalled: BTreeSet::new(),
    });
    tasks.keep(Meeting {
        enforcement: enforcement.clone(),
        node: node.clone(),
        forwarder: forwarder.clone(),
        progress: enforcement.follow_progress(),
        started: Instant::now(),
    });
    let events = LinkEvents::open().and_then(LinkEvents::with_qdiscs);
    if let Some(events) = events
        .and_then(Readable::new)
        .or_warn("cannot follow the bridge's ports")
    {
        tasks.keep(Ports {
            enforcement: enforcement.clone(),
            events,
            is_pending: false,
        });
    }
    tasks.keep(LookupUpkeep::new(enforcement));
    tasks.keep(Records::new(enforcement, &settings.bridge));
    tasks.keep(Upkeep {
        settings: Arc::clone(settings),
        enforcement: enforcement.clone(),
        node: node.clone(),
        lost_tables,
        is_closed: false,
        started: Instant::now(),
    });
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
    /// The numbers that other nodes announce, and when each was last acknowledged.
    acked: BTreeMap<PeerId, (u64, Instant)>,
    /// The reinstalled peers whose links wait for the kernel's rules.
    reinstalled: BTreeSet<PeerId>,
}

impl Enforcer {
    /// Tells the nodes that wait for it that the kernel has this inventory. The message may be lost, so
    /// it is repeated until the number is withdrawn.
    async fn acknowledge(&mut self, enforced: &Snapshot) {
        let before = std::mem::take(&mut self.acked);
        let present = enforced.peers().filter(|(_, peer)| !peer.is_away);
        let waiting = present.filter_map(|(id, peer)| Some((id, peer.policies.sequence?)));
        for (id, number) in Vec::from_iter(waiting) {
            let last = before.get(&id).copied();
            let last = last.filter(|(last, at)| *last == number && at.elapsed() < INTERVAL);
            if last.is_none() {
                let sent = self
                    .node
                    .gossip(Some(id), ACKS, number.to_be_bytes().into());
                sent.await.ignore("eight bytes fit");
            }
            self.acked
                .insert(id, last.unwrap_or((number, Instant::now())));
        }
    }
}

impl Reconciler for Enforcer {
    const NAME: &str = "the enforcement of policies";
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        match self.acked.is_empty() && self.reinstalled.is_empty() {
            true => RARELY,
            false => INTERVAL,
        }
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.changes) => {}
            () = changed(&mut self.progress) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let enforcement = self.enforcement.clone();
        let has_policies = enforcement.policies().is_some_and(|count| count > 0);
        self.inventory
            .update(|all| all.set_policies(|own| own.exist = has_policies));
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
        let inventory = self.inventory.snapshot();
        let is_judging = has_policies && enforcement.progress() > Progress::Reading;
        // While the policies are read, the kernel keeps the rules of the last run.
        let follows = !enforcement.is_on() || enforcement.progress() > Progress::Reading;
        let reinstalled = follows.then(|| self.inventory.take_reinstalled());
        self.reinstalled.extend(reinstalled.into_iter().flatten());
        // The condition says why it fails.
        let is_stuck = enforcement.enforce().await.is_err() && is_judging;
        self.inventory
            .update(|all| all.set_policies(|own| own.is_stuck = is_stuck));
        if is_judging && !is_stuck {
            self.acknowledge(&inventory).await;
        }
        // Rules that the kernel has kept may allow their former pods.
        if !is_stuck || enforcement.has_current_rules() {
            for id in std::mem::take(&mut self.reinstalled) {
                self.node.may_link(id).await;
            }
        }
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

/// Ends the waits of a start, and finds machines without weft.
struct Meeting {
    enforcement: Enforcement,
    node: NodeHandle,
    forwarder: Forwarder,
    progress: watch::Receiver<Progress>,
    started: Instant,
}

impl Reconciler for Meeting {
    const NAME: &str = "the waits of policies";

    fn interval(&self) -> Duration {
        INTERVAL
    }

    async fn woken(&mut self) {
        changed(&mut self.progress).await;
    }

    async fn run(&mut self) -> Findings {
        let enforcement = &self.enforcement;
        enforcement.end_absences();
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
                enforcement.advance(Progress::Saved);
            }
        }
        let waiting = enforcement.holds_up_pods().then(|| {
            "new pods cannot start, because the network policies have not been read since the router \
             started: check the API server, or the directory of --policies"
                .to_owned()
        });
        let mut separated = enforcement.separated();
        if let Some((_, name)) = separated.clone() {
            // The absence of a roaming host is no fault.
            let roams = self
                .node
                .read(move |node, _| node.mesh().roaming().contains(&name));
            let roams = roams.await == Some(true);
            separated.take_if(|_| roams);
        }
        let separated = separated.map(|(address, node)| {
            format!(
                "the pod at {address} cannot talk to {node} and its pods, because that node may take it \
                 for an earlier pod: start its router, see its status, or remove the node"
            )
        });
        Ok(found([(Trouble::PoliciesWaiting, waiting.or(separated))]))
    }
}

/// Keeps the filters of the stamp on all ports of the bridge.
struct Ports {
    enforcement: Enforcement,
    events: Readable<LinkEvents>,
    is_pending: bool,
}

impl Reconciler for Ports {
    const NAME: &str = "the filters of the bridge's ports";
    /// A pod's start changes its link several times, and each run reads all ports.
    const PAUSE: Duration = Duration::from_millis(250);
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        if self.is_pending { INTERVAL } else { RARELY }
    }

    async fn woken(&mut self) {
        self.events.wait().await;
    }

    async fn run(&mut self) -> Findings {
        self.events.get_mut().take();
        self.is_pending = self.enforcement.keep_filters().await;
        Ok(Vec::new())
    }
}

/// Restores the kernel's rules, and finds what keeps them from working.
struct Upkeep {
    settings: Arc<Settings>,
    enforcement: Enforcement,
    node: NodeHandle,
    lost_tables: watch::Receiver<()>,
    /// Whether the stamp waits for the node's other rules.
    is_closed: bool,
    started: Instant,
}

impl Reconciler for Upkeep {
    const NAME: &str = "the upkeep of policies";
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        !self.enforcement.has_failed() && !self.is_closed
    }

    fn interval(&self) -> Duration {
        match self.is_closed {
            true => CLOSED_INTERVAL,
            false => Duration::from_secs(5),
        }
    }

    async fn woken(&mut self) {
        changed(&mut self.lost_tables).await;
    }

    async fn run(&mut self) -> Findings {
        let enforcement = &self.enforcement;
        self.is_closed = enforcement.restore().await;
        if enforcement.take_reopened().await {
            self.node.pods_reopened().await;
        }
        let has_policies = enforcement.policies().is_some_and(|count| count > 0);
        // Policies know pods by their addresses.
        let unguarded = (has_policies && !self.settings.spoof_guard).then(|| {
            "pods can evade network policies, because they may send from any address: set --spoof-guard on"
                .to_owned()
        });
        Ok(found([
            (Trouble::PoliciesUnguarded, unguarded),
            (Trouble::PoliciesWithoutLabels, self.unknown()),
            (Trouble::BridgeNetfilter, self.unfiltered(has_policies)),
        ]))
    }
}

impl Upkeep {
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
    use crate::policies::sources;
    use crate::rules::PodInterface;
    use crate::state::StateDir;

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
                enforcement.advance(Progress::Current);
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
            let state = (&StateDir::new(&settings.state_dir), false);
            sources::follow(&mut bench.tasks, own, &enforcement, node.0, state);
            follow(
                &mut bench.tasks,
                settings,
                &enforcement,
                &inventory,
                node,
                machine.lost_tables,
            );
            pass(50).await;
            assert_eq!(enforcement.progress(), Progress::Current);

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
        });
    }
}
