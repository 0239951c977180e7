//! Gives each task its handles, and starts it.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{broadcast, watch};
use tokio::time::sleep;
use wire::Trouble;

use super::start::{Router, Started};
use crate::api::Api;
use crate::conditions::Conditions;
use crate::dns::follow::NameService;
use crate::driver::forwarder::Expiry;
use crate::driver::names::VtepNames;
use crate::driver::refusal::Refusal;
use crate::driver::traffic::TrafficMonitor;
use crate::driver::underlay::UnderlayMonitor;
use crate::driver::{Opening, groups};
use crate::endpoints::addresses::{BlockNames, OwnAddresses, release_ended};
use crate::endpoints::annotations::AnnotationCheck;
use crate::endpoints::cleanup::Cleanup;
use crate::endpoints::ipv6::Ipv6Check;
use crate::endpoints::range::RangeCheck;
use crate::endpoints::routed::{ExportedRoutes, RoutedNodes};
use crate::endpoints::upkeep::Upkeep;
use crate::endpoints::{GatewayUpkeep, identify_pods};
use crate::flows::reader::FlowReader;
use crate::host::forwarding::keep::Forwarding;
use crate::host::{Monitor, Underlay, conntrack};
use crate::install::Installer;
use crate::install::keep::{Plugin, PodmanNetwork};
use crate::kernel_path::{self, Report, direct, vxlan};
use crate::kube::Services;
use crate::password::follow::Keys;
use crate::password::snapshots::Snapshots;
use crate::policies::enforcement::follow_denied;
use crate::reconcile::Tasks;
use crate::rules::DockerShare;
use crate::rules::table_watch::{LostTables, TableEvents};
use crate::settings::DockerChoice;
use crate::shared::Shared;
use crate::state::durable;
use crate::status::Reporter;
use crate::{connectivity, dns, docker, kubernetes, password, policies, shortcuts, survey};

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
    let Router {
        settings,
        facts,
        conditions,
        node,
        rules,
        enforcement,
        endpoints,
        ..
    } = router;
    let (underlay, paths) = (
        watch::Sender::new(started.underlay),
        watch::Sender::default(),
    );
    let reporter = Arc::new(reporter(router, underlay.subscribe(), paths.subscribe()));
    let kernel = kernel_path::Handles {
        settings: Arc::clone(settings),
        conditions: conditions.clone(),
        node: node.clone(),
        rules: rules.clone(),
        inventory: router.inventory.clone(),
    };
    let tables = TableEvents::default();
    let of_shortcut = Tasks::new(conditions.clone(), router.loops.clone());
    tasks.spawn(shortcuts::keep::keep(
        router.shortcut.clone(),
        Arc::clone(settings),
        tables.generation.subscribe(),
        of_shortcut,
    ));
    // The first rules already have what the last run has left.
    let me = (facts.id, facts.has_password);
    let routes = direct::adopt(&kernel, me, &started.left, paths.clone()).await?;
    rules.set_switched(started.switch.for_rules()).await;
    rules
        .set_docker(DockerShare::of(started.docker.addresses))
        .await;
    if !settings.masquerade_except.is_empty() {
        tasks
            .keep_now(RoutedNodes::new(settings, &router.inventory, rules))
            .await;
    }
    let lost_tables = keep_host(tasks, router, underlay, tables).await?;
    keep_node(tasks, router, paths.subscribe());
    tasks.spawn(groups::pass_on(node.clone(), started.group_messages));
    let (failed_checks, failed) = broadcast::channel(FAILED_CHECKS);
    let channels = vxlan::Channels {
        probes: started.kernel_probes,
        failed,
        report: paths,
        forwarder: router.forwarder.clone(),
        host: router.host.clone(),
        loops: router.loops.clone(),
    };
    tasks.spawn(vxlan::keep(kernel.clone(), started.switch, channels));
    keep_policies(tasks, router, lost_tables.clone());
    tasks.spawn(show_crash(conditions.clone(), crash));
    tasks.spawn(router.state.clone().keep(conditions.clone()));

    // From here on frames are forwarded, even while the address store is still opening.
    open_pool(tasks, router, started.opening).await?;
    let cluster = started.cluster;
    // A second network may not read pods and Services.
    let of_pods = cluster.clone().filter(|_| settings.is_pod_network());
    tasks.spawn(identify_pods(
        Arc::clone(endpoints),
        of_pods.clone(),
        conditions.clone(),
    ));
    let keys = Keys::new(node.clone(), router.state.clone(), started.keys);
    let passwords = started.passwords;
    password::follow::follow(
        tasks,
        (settings, conditions),
        passwords,
        keys,
        cluster.clone(),
    );

    let handles = connectivity::task::Handles {
        settings: Arc::clone(settings),
        id: facts.id,
        conditions: conditions.clone(),
        node: node.clone(),
        rules: rules.clone(),
        endpoints: Arc::clone(endpoints),
        failed: failed_checks,
    };
    let (channels, endpoint) = connectivity::task::take_part(handles, started.tests.1);
    let bridge = facts.bridge_mac;
    tasks.spawn(async move {
        let routes = direct::keep(&kernel, routes, bridge, channels);
        tokio::join!(endpoint, routes).0
    });
    let (flows, services) = (reporter.flows.clone(), Services::new(of_pods));
    let pods = Arc::clone(endpoints);
    let netns = move |address| pods.netns(address);
    let tables = (&settings.bridge[..], lost_tables.clone());
    flows.read(
        tasks,
        tables,
        (router.inventory.clone(), router.shortcut.clone()),
        netns,
    );
    let handles = survey::task::Handles {
        id: facts.id,
        name: settings.name.clone(),
        node: node.clone(),
        reporter: Arc::clone(&reporter),
        enforcement: enforcement.clone(),
        flows,
        services: services.clone(),
    };
    tasks.spawn(survey::task::take_part(handles, started.surveys.1));
    if let Some(dirs) = settings.cni_dirs.clone() {
        tasks.keep(Plugin {
            installer: Shared::new(Installer::new(dirs, &settings.socket)),
            is_only_network: settings.kubernetes,
            awaited: Some(Arc::clone(&reporter)),
        });
    }
    if let Some(cluster) = cluster {
        let handles = kubernetes::Handles {
            settings: Arc::clone(settings),
            conditions: conditions.clone(),
            node: node.clone(),
            targets: Arc::clone(&router.targets),
            enforcement: enforcement.clone(),
            reporter: Arc::clone(&reporter),
        };
        tasks.spawn(kubernetes::follow(handles, cluster));
    } else {
        let docker = (started.docker, started.is_new);
        keep_containers(tasks, router, &reporter, docker, lost_tables);
    }
    Ok(Api {
        settings: Arc::clone(settings),
        conditions: conditions.clone(),
        node: node.clone(),
        targets: Arc::clone(&router.targets),
        endpoints: Arc::clone(endpoints),
        enforcement: enforcement.clone(),
        names: reporter.names.clone(),
        services,
        tests: started.tests.0,
        surveys: started.surveys.0,
        reporter,
    })
}

fn reporter(
    router: &Router,
    underlay: watch::Receiver<Underlay>,
    kernel_paths: watch::Receiver<Arc<Report>>,
) -> Reporter {
    Reporter {
        settings: Arc::clone(&router.settings),
        facts: router.facts.clone(),
        conditions: router.conditions.clone(),
        loops: router.loops.clone(),
        node: router.node.clone(),
        forwarder: router.forwarder.clone(),
        underlay,
        kernel_paths,
        rules: router.rules.clone(),
        shortcut: router.shortcut.clone(),
        enforcement: router.enforcement.clone(),
        names: dns::resolver::Names::default(),
        endpoints: Arc::clone(&router.endpoints),
        awaits_docker: Arc::default(),
        http_dropped: Arc::default(),
        surveys_refused: 0.into(),
        flows: FlowReader::new(router.settings.name.as_str()),
    }
}

/// The machine's interfaces, rules and settings. Returns the signal of lost nftables tables.
async fn keep_host(
    tasks: &mut Tasks,
    router: &Router,
    underlay: watch::Sender<Underlay>,
    tables: TableEvents,
) -> anyhow::Result<watch::Receiver<()>> {
    let (settings, host) = (&router.settings, &router.host);
    let monitor = Monitor::open(host.clone())?;
    let interfaces = monitor.changes();
    let lost_tables = tables.lost.subscribe();
    let forwarding = Forwarding {
        settings: Arc::clone(settings),
        host: host.clone(),
        rules: router.rules.clone(),
        interfaces: interfaces.clone(),
        lost_tables: lost_tables.clone(),
    };
    tasks.keep_now(forwarding).await;
    // Without nftables, the rules have raised a condition.
    if let Ok(tables) = LostTables::open(&settings.bridge, tables) {
        tasks.keep(tables);
    }
    let addresses = OwnAddresses {
        settings: Arc::clone(settings),
        underlay: underlay.subscribe(),
        gateways: router.endpoints.follow_gateways(),
        inventory: router.inventory.clone(),
    };
    tasks.keep_now(addresses).await;
    let underlay = UnderlayMonitor {
        settings: Arc::clone(settings),
        host: host.clone(),
        node: router.node.clone(),
        interfaces,
        peers: router.peer_addresses.clone(),
        mtu: router.facts.mtu,
        underlay,
    };
    tasks.keep_now(underlay).await;
    tasks.keep(monitor);
    tasks.keep(conntrack::Watch::default());
    tasks.keep(Upkeep {
        host: host.clone(),
        endpoints: Arc::clone(&router.endpoints),
        last: Shared::default(),
    });
    Ok(lost_tables)
}

/// What the node and the data path need from time to time.
fn keep_node(tasks: &mut Tasks, router: &Router, paths: watch::Receiver<Arc<Report>>) {
    let (settings, node) = (&router.settings, &router.node);
    tasks.keep(TrafficMonitor {
        forwarder: router.forwarder.clone(),
        node: node.clone(),
        by_kernel: move |id| paths.borrow().carried(id),
        traffic: Default::default(),
    });
    tasks.keep(Expiry {
        forwarder: router.forwarder.clone(),
        mac_age: settings.mac_age,
        heaps: Default::default(),
    });
    tasks.keep(Refusal {
        node: node.clone(),
        conditions: router.conditions.clone(),
        since: None,
    });
    tasks.keep(VtepNames {
        vteps: settings.vteps.clone(),
        node: node.clone(),
    });
    tasks.keep(Arc::clone(&router.targets));
    tasks.keep(GatewayUpkeep {
        endpoints: Arc::clone(&router.endpoints),
        failure: None,
    });
    tasks.keep(BlockNames {
        blocks: node.blocks(),
        range: settings.ranges.ring(),
        host: router.host.clone(),
    });
    if router.facts.has_password {
        tasks.keep(Snapshots::new(
            node.clone(),
            router.state.clone(),
            router.vault.clone(),
        ));
    }
    if let Some(notes) = &router.notes {
        tasks.keep(notes.clone());
    }
}

fn keep_policies(tasks: &mut Tasks, router: &Router, lost_tables: watch::Receiver<()>) {
    let (enforcement, state) = (router.enforcement.clone(), router.state.clone());
    let own = (&router.settings, &router.conditions);
    let node = (&router.node, &router.forwarder);
    policies::follow::follow(tasks, own, &enforcement, node, lost_tables);
    tasks.spawn(follow_denied(enforcement.clone()));
    tasks.spawn(async move {
        enforcement.keep_saved(&state).await;
        "the saving of policies"
    });
}

/// Waits for the address store, and releases what the next request may ask for.
async fn open_pool(tasks: &mut Tasks, router: &Router, opening: Opening) -> anyhow::Result<()> {
    if let Err(error) = opening.finish().await {
        let disk = durable::unless_hanging(router.state.path(), |dir| durable::probe(dir, true));
        if !disk.is_err_and(|error| durable::is_of_disk(&error)) {
            return Err(error);
        }
        // The node tries to open it again until it can.
        tracing::error!(
            error = format!("{error:#}"),
            "no addresses for new pods until the disk works again"
        );
    }
    let (endpoints, host) = (&router.endpoints, &router.host);
    let cleanup = Cleanup {
        endpoints: Arc::clone(endpoints),
        host: host.clone(),
    };
    tasks.keep_now(cleanup).await;
    release_ended(endpoints, &router.state, host).await;
    router.enforcement.pods_checked();
    let range = RangeCheck {
        ranges: router.settings.ranges,
        peers: router.peer_addresses.clone(),
        node: router.node.clone(),
        host: host.clone(),
    };
    tasks.keep_now(range).await;
    let ipv6 = Ipv6Check {
        endpoints: Arc::clone(endpoints),
        inventory: router.inventory.clone(),
    };
    tasks.keep_now(ipv6).await;
    tasks.keep(ExportedRoutes {
        settings: Arc::clone(&router.settings),
        host: host.clone(),
        node: router.node.clone(),
        targets: Arc::clone(&router.targets),
        blocks: router.node.blocks(),
        changes: router.inventory.changes(),
        inventory: router.inventory.clone(),
    });
    if router.settings.is_pod_network() {
        tasks.keep(AnnotationCheck(Arc::clone(endpoints)));
    }
    Ok(())
}

/// Docker, Podman and the names of their containers.
fn keep_containers(
    tasks: &mut Tasks,
    router: &Router,
    reporter: &Reporter,
    (state, is_new): (docker::state::DockerState, bool),
    lost_tables: watch::Receiver<()>,
) {
    let settings = &router.settings;
    let handles = docker::follow::Handles {
        settings: Arc::clone(settings),
        state: router.state.clone(),
        conditions: router.conditions.clone(),
        node: router.node.clone(),
        host: router.host.clone(),
        rules: router.rules.clone(),
        endpoints: Arc::clone(&router.endpoints),
        loops: router.loops.clone(),
        awaits_docker: Arc::clone(&reporter.awaits_docker),
        askers: reporter.names.docker.clone(),
        mtu: router.facts.mtu,
        is_new,
    };
    tasks.spawn(docker::follow::follow(handles, state));
    tasks.keep(NameService::new(dns::follow::Handles {
        settings: Arc::clone(settings),
        inventory: router.inventory.clone(),
        names: reporter.names.clone(),
        rules: router.rules.clone(),
        gateways: router.endpoints.follow_gateways(),
        host: router.host.clone(),
        enforcement: router.enforcement.clone(),
        lost_tables,
    }));
    if settings.docker != DockerChoice::Off {
        tasks.keep(dns::activity::Sampler::new(reporter.names.clone()));
    }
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
