//! Gives each feature its handles, and lets it start its tasks.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::sleep;
use wire::Trouble;

use super::start::{Paths, Router, Started};
use crate::api::Api;
use crate::conditions::Conditions;
use crate::connectivity::task::{Broken, CutOff};
use crate::docker::state::DockerState;
use crate::driver::Opening;
use crate::driver::questions::{SurveyEvent, TestEvent, TraceEvent};
use crate::driver::underlay::peers::PeerMonitor;
use crate::flows::reader::FlowReader;
use crate::host::Dockerd;
use crate::host::Underlay;
use crate::install::keep::{Plugin, PodmanNetwork};
use crate::kernel_path::direct::{self, DirectRoutes};
use crate::kernel_path::{self, Report, vxlan};
use crate::kube::Services;
use crate::migration;
use crate::password::follow::Keys;
use crate::password::snapshots::Snapshots;
use crate::policies::enforcement::follow_denied;
use crate::reconcile::Tasks;
use crate::rules::{DockerShare, IpFamily, OtherGate, TableKind};
use crate::shared::Shared;
use crate::state::{StateDir, durable};
use crate::status::Reporter;
use crate::{
    connectivity, dns, docker, driver, egress, endpoints, host, kubernetes, password, policies,
    shortcuts, survey, trace,
};

/// Queue for failed checks of kernel paths. A check that still fails is reported again.
const FAILED_CHECKS: usize = 16;
/// How long a crash is shown.
const CRASH_SHOWN: Duration = Duration::from_secs(600);

/// Starts all tasks. Returns what the API needs, once it may answer.
pub(super) async fn start(
    tasks: &mut Tasks,
    router: &Router,
    started: Started,
    crash: Option<String>,
) -> anyhow::Result<Api> {
    let Router { base, node, .. } = router;
    let (settings, conditions) = (&base.settings, &base.conditions);
    tasks.follow_files();
    tasks.spawn(tasks.changes.clone().relay(base.inventory.changes()));
    tasks.spawn(shortcuts::keep::keep(
        base.shortcut.clone(),
        (Arc::clone(settings), TableKind::is_of_weft),
        base.tables.generation.subscribe(),
        Tasks::new(conditions.clone(), base.loops.clone()),
    ));
    let (reporter, kernel) = keep_paths(tasks, router, started.paths, &started.docker).await?;
    keep_policies(tasks, router);
    tasks.spawn(show_crash(conditions.clone(), crash));
    let (state, changes) = (base.state.clone(), tasks.changes.clone());
    tasks.spawn(state.keep(conditions.clone(), changes, base.loops.clone()));
    tasks.keep(started.opening.store_check());

    // From here on frames are forwarded, even while the address store is still opening.
    open_store(&base.state, started.opening).await?;
    let cluster = started.cluster;
    // A second network may not read pods and Services.
    let of_pods = cluster.clone().filter(|_| settings.is_pod_network());
    let handles = endpoints::follow::Handles {
        conditions: conditions.clone(),
        host: base.host.clone(),
        targets: Arc::clone(&router.targets),
        peers: router.peer_addresses.clone(),
        cluster: of_pods.clone(),
    };
    endpoints::follow::after_store(tasks, &router.endpoints, handles).await;
    tasks.keep(endpoints::range::displaced::Displacement {
        settings: Arc::clone(settings),
        inventory: base.inventory.clone(),
    });
    let keys = Keys::new(node.clone(), base.state.clone(), started.keys);
    let own = (settings, conditions);
    password::follow::follow(tasks, own, started.passwords, keys, cluster.clone());

    let (questions, services) = (started.questions, Services::new(of_pods));
    policies::resolvers::follow(tasks, settings, &router.enforcement, &services);
    keep_checks(tasks, router, kernel, questions.tests.1);
    keep_traces(tasks, router, &reporter, &services, questions.traces.1);
    keep_surveys(tasks, router, &reporter, &services, questions.surveys.1);
    if let Some(dirs) = settings.cni_dirs.clone() {
        tasks.keep(Plugin::new(settings, dirs, Arc::clone(&reporter)));
    }
    if let Some(cluster) = cluster {
        migration::follow(tasks, &reporter, &base.state, &cluster);
        let handles = kubernetes::Handles {
            state: base.state.clone(),
            settings: Arc::clone(settings),
            conditions: conditions.clone(),
            node: node.clone(),
            targets: Arc::clone(&router.targets),
            enforcement: router.enforcement.clone(),
            inventory: base.inventory.clone(),
            reporter: Arc::clone(&reporter),
        };
        kubernetes::follow(tasks, handles, cluster);
    } else {
        keep_containers(
            tasks,
            router,
            &reporter,
            started.docker,
            started.services,
            started.is_new,
        );
    }
    Ok(Api {
        settings: Arc::clone(settings),
        conditions: conditions.clone(),
        node: node.clone(),
        targets: Arc::clone(&router.targets),
        endpoints: Arc::clone(&router.endpoints),
        enforcement: router.enforcement.clone(),
        names: reporter.names.clone(),
        services,
        tests: questions.tests.0,
        surveys: questions.surveys.0,
        traces: questions.traces.0,
        reporter,
    })
}

fn reporter(
    tasks: &Tasks,
    router: &Router,
    underlay: watch::Receiver<Underlay>,
    kernel_paths: watch::Receiver<Arc<Report>>,
) -> Reporter {
    Reporter {
        settings: Arc::clone(&router.base.settings),
        facts: router.facts.clone(),
        conditions: router.base.conditions.clone(),
        loops: router.base.loops.clone(),
        changes: tasks.changes.clone(),
        node: router.node.clone(),
        forwarder: router.base.forwarder.clone(),
        underlay,
        kernel_paths,
        rules: router.rules.clone(),
        shortcut: router.base.shortcut.clone(),
        enforcement: router.enforcement.clone(),
        names: dns::resolver::Names::default(),
        endpoints: Arc::clone(&router.endpoints),
        awaits_docker: Arc::default(),
        was_probed: false.into(),
        is_on_trial: false.into(),
        http_dropped: Arc::default(),
        surveys_refused: 0.into(),
        inventory: router.base.inventory.clone(),
        migration: Shared::new(
            (!router.base.settings.migrate_from.is_empty()).then(Default::default),
        ),
        traces: trace::KeptTraces::default(),
        flows: FlowReader::new(router.base.settings.name.as_str()),
    }
}

/// The parts of the kernel paths that need the test endpoint.
struct KernelPaths {
    handles: kernel_path::Handles,
    routes: DirectRoutes,
    failed: broadcast::Sender<CutOff>,
    broken: Option<Broken>,
}

/// The nftables rules, the bridge, the data path and the VXLAN devices.
async fn keep_paths(
    tasks: &mut Tasks,
    router: &Router,
    paths: Paths,
    docker: &DockerState,
) -> anyhow::Result<(Arc<Reporter>, KernelPaths)> {
    let Router { base, node, .. } = router;
    let (settings, host, rules) = (&base.settings, &base.host, &router.rules);
    let (underlay, report) = (watch::Sender::new(paths.underlay), watch::Sender::default());
    let reporter = reporter(tasks, router, underlay.subscribe(), report.subscribe());
    let reporter = Arc::new(reporter);
    let handles = kernel_path::Handles {
        settings: Arc::clone(settings),
        conditions: base.conditions.clone(),
        loops: base.loops.clone(),
        changes: tasks.changes.clone(),
        node: node.clone(),
        rules: rules.clone(),
        inventory: base.inventory.clone(),
    };
    // The first rules already have what the last run has left.
    let me = (router.facts.id, router.facts.has_password);
    let kernel = KernelPaths {
        routes: direct::adopt(&handles, me, &paths.left, report.clone()).await?,
        handles,
        failed: broadcast::Sender::new(FAILED_CHECKS),
        broken: Broken::recall(settings, &base.conditions),
    };
    rules.set_switched(paths.switch.for_rules()).await;
    rules.set_old_ranges(settings.migrate_from.clone()).await;
    rules.set_docker(DockerShare::of(docker.addresses)).await;
    // Docker keeps its network if the state is lost.
    let has_docker = docker.addresses.is_some() || Dockerd::find().is_some();
    rules
        .set_gated(has_docker && docker.is_gated(settings))
        .await;
    let others = OtherGate::inherited(&settings.bridge, docker.gated_subnets(settings));
    let others = others.or_warn("cannot read the gate of Docker's other networks");
    rules.set_other_gate(others.unwrap_or_default()).await;
    endpoints::follow::before_rules(tasks, &router.endpoints).await;
    keep_egress(tasks, router, report.subscribe()).await;
    let inventory = base.inventory.clone();
    let pods = move || inventory.snapshot().pod_counts();
    let interfaces = host::follow::follow(tasks, settings, host, rules, &base.tables, pods).await?;
    endpoints::follow::after_rules(tasks, &router.endpoints, host, underlay.subscribe()).await;

    let handles = driver::follow::Handles {
        settings: Arc::clone(settings),
        conditions: base.conditions.clone(),
        host: host.clone(),
        node: node.clone(),
        forwarder: base.forwarder.clone(),
        targets: Arc::clone(&router.targets),
        notes: router.notes.clone(),
        peers: router.peer_addresses.clone(),
        mtu: router.facts.mtu,
        interfaces,
        underlay,
        group_messages: paths.group_messages,
    };
    let latest = report.subscribe();
    driver::follow::follow(tasks, handles, move |id| latest.borrow().carried(id)).await;
    tasks.keep(PeerMonitor {
        changes: Default::default(),
        settings: Arc::clone(settings),
        conditions: base.conditions.clone(),
        state: base.state.clone(),
        host: host.clone(),
        node: node.clone(),
        peers: router.peer_addresses.clone(),
        linked: paths.linked,
        choice: router.endpoints.mtu_choice.clone(),
        mtu: router.facts.mtu,
        has_password: router.facts.has_password,
        can_hand_over: router.notes.is_some(),
        suspected: Default::default(),
        pending: Default::default(),
    });
    if router.facts.has_password {
        let vault = router.vault.clone();
        tasks.keep(Snapshots::new(node.clone(), base.state.clone(), vault));
    }
    let channels = vxlan::Channels {
        probes: paths.kernel_probes,
        failed: kernel.failed.subscribe(),
        report,
        forwarder: base.forwarder.clone(),
        host: host.clone(),
    };
    tasks.spawn(vxlan::keep(kernel.handles.clone(), paths.switch, channels));
    Ok((reporter, kernel))
}

/// Its first result belongs in the first nftables rules.
async fn keep_egress(tasks: &mut Tasks, router: &Router, paths: watch::Receiver<Arc<Report>>) {
    let has_kernel_path = move |id| {
        let view = |family| paths.borrow().view(id, family);
        let mut views = IpFamily::ALL.into_iter().filter_map(view);
        views.any(|view| view.hop.is_some())
    };
    let (egress, conditions) = (&router.endpoints.egress, &router.base.conditions);
    egress::follow::follow(tasks, egress, conditions, &router.node, has_kernel_path).await;
}

fn keep_policies(tasks: &mut Tasks, router: &Router) {
    let base = &router.base;
    let (enforcement, state) = (router.enforcement.clone(), base.state.clone());
    let own = (&base.settings, &base.conditions);
    let node = (&router.node, &base.forwarder);
    let lost_tables = base.tables.lost.subscribe();
    let can_hand_over = router.notes.is_some();
    policies::sources::follow(
        tasks,
        own,
        &enforcement,
        &router.node,
        (&state, can_hand_over),
    );
    policies::follow::follow(
        tasks,
        &base.settings,
        &enforcement,
        &base.inventory,
        node,
        lost_tables,
    );
    tasks.spawn(follow_denied(enforcement.clone()));
    tasks.spawn(async move {
        tokio::join!(
            enforcement.keep_saved(&state),
            enforcement.keep_lookups_saved(&state)
        );
        "the saving of policies"
    });
}

/// Waits for the address store. A failing disk does not stop the router.
async fn open_store(state: &StateDir, opening: Opening) -> anyhow::Result<()> {
    if let Err(error) = opening.finish().await {
        let disk = durable::unless_hanging(state.path(), |dir| durable::probe(dir, true));
        if !disk.is_err_and(|error| durable::is_of_disk(&error)) {
            return Err(error);
        }
        // The node tries to open it again until it can.
        tracing::error!(
            error = format!("{error:#}"),
            "no addresses for new pods until the disk works again"
        );
    }
    Ok(())
}

/// The test endpoint, and the direct routes that it probes.
fn keep_checks(
    tasks: &mut Tasks,
    router: &Router,
    kernel: KernelPaths,
    requests: mpsc::Receiver<TestEvent>,
) {
    let handles = connectivity::task::Handles {
        settings: Arc::clone(&router.base.settings),
        id: router.facts.id,
        conditions: router.base.conditions.clone(),
        loops: router.base.loops.clone(),
        node: router.node.clone(),
        forwarder: router.base.forwarder.clone(),
        rules: router.rules.clone(),
        endpoints: Arc::clone(&router.endpoints),
        inventory: router.base.inventory.clone(),
        failed: kernel.failed,
        state: router.base.state.clone(),
        broken: kernel.broken,
        changes: tasks.changes.clone(),
        shortcut: router.base.shortcut.clone(),
    };
    let (channels, endpoint) = connectivity::task::take_part(handles, requests);
    let bridge = router.facts.bridge_mac;
    tasks.spawn(async move {
        let routes = direct::keep(&kernel.handles, kernel.routes, bridge, channels);
        tokio::join!(endpoint, routes).0
    });
}

/// The traces for callers, for other nodes and for failing flows.
fn keep_traces(
    tasks: &mut Tasks,
    router: &Router,
    reporter: &Reporter,
    services: &Services,
    events: mpsc::Receiver<TraceEvent>,
) {
    let handles = trace::task::Handles {
        id: router.facts.id,
        node: router.node.clone(),
        services: services.clone(),
        flows: reporter.flows.clone(),
        kept: reporter.traces.clone(),
        watcher: trace::task::Watcher {
            settings: Arc::clone(&router.base.settings),
            inventory: router.base.inventory.clone(),
            shortcut: router.base.shortcut.clone(),
            enforcement: router.enforcement.clone(),
        },
    };
    tasks.spawn(trace::task::take_part(handles, events));
}

/// The flows, and the surveys that report them.
fn keep_surveys(
    tasks: &mut Tasks,
    router: &Router,
    reporter: &Arc<Reporter>,
    services: &Services,
    events: mpsc::Receiver<SurveyEvent>,
) {
    let (base, flows) = (&router.base, reporter.flows.clone());
    let tables = (&base.settings.bridge[..], base.tables.lost.subscribe());
    let sources = (base.inventory.clone(), base.shortcut.clone());
    let policies = router.enforcement.clone();
    flows.set_lookups(policies.lookups());
    flows.read(tasks, tables, sources, move |all| {
        policies.keep_allowed(all)
    });
    let handles = survey::task::Handles {
        id: router.facts.id,
        mute: base.settings.mute.clone(),
        name: base.settings.name.clone(),
        loops: base.loops.clone(),
        node: router.node.clone(),
        reporter: Arc::clone(reporter),
        enforcement: router.enforcement.clone(),
        inventory: base.inventory.clone(),
        flows,
        services: services.clone(),
    };
    tasks.spawn(survey::task::take_part(handles, events));
}

/// Docker, Podman and the names of their containers.
fn keep_containers(
    tasks: &mut Tasks,
    router: &Router,
    reporter: &Reporter,
    state: DockerState,
    services: dns::KnownServices,
    is_new: bool,
) {
    let settings = &router.base.settings;
    let handles = docker::follow::Handles {
        settings: Arc::clone(settings),
        state: router.base.state.clone(),
        conditions: router.base.conditions.clone(),
        node: router.node.clone(),
        host: router.base.host.clone(),
        rules: router.rules.clone(),
        endpoints: Arc::clone(&router.endpoints),
        loops: router.base.loops.clone(),
        awaits_docker: Arc::clone(&reporter.awaits_docker),
        dns: reporter.names.docker.clone(),
        mtu: router.facts.mtu,
        is_new,
    };
    docker::follow::follow(tasks, handles, state);
    let handles = dns::follow::Handles {
        settings: Arc::clone(settings),
        inventory: router.base.inventory.clone(),
        names: reporter.names.clone(),
        rules: router.rules.clone(),
        gateways: router.endpoints.follow_gateways(),
        host: router.base.host.clone(),
        enforcement: router.enforcement.clone(),
        lost_tables: router.base.tables.lost.subscribe(),
        state: router.base.state.clone(),
        supervisor: router.supervisor.clone(),
        sockets: router.sockets.clone(),
    };
    dns::follow::follow(tasks, handles, services);
    // The plugin finds the router by the network's name, so it serves no router with another
    // socket, such as those of the lab.
    if settings.socket == settings.network.socket() {
        tasks.keep(PodmanNetwork(settings.network.clone()));
    }
}

/// Shows for a while that the router before this one crashed.
async fn show_crash(conditions: Conditions, crash: Option<String>) -> &'static str {
    if let Some(message) = crash {
        conditions.raise(Trouble::RouterCrashed, message);
        sleep(CRASH_SHOWN).await;
        conditions.clear(Trouble::RouterCrashed);
    }
    pending().await
}
