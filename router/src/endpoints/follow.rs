//! Starts the tasks of the endpoints, in three stages. The nftables rules depend on the first. The
//! last needs the address store, whose disk may hang.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use super::addresses::{BlockNames, OwnAddresses, release_ended};
use super::annotations::{AnnotationCheck, SubnetSpread};
use super::announce::Announcer;
use super::cleanup::Cleanup;
use super::gateway::GatewayUpkeep;
use super::ipv6::Ipv6Check;
use super::mtu::MtuCheck;
use super::node_routes::NodeRoutes;
use super::ports::{HiddenServers, MissedPorts, PortForwarding};
use super::range::RangeCheck;
use super::routed::{ExportedRoutes, RoutedNodes};
use super::upkeep::Upkeep;
use super::{Endpoints, unknown};
use crate::conditions::Conditions;
use crate::driver::targets::Targets;
use crate::host::{Host, Underlay};
use crate::kube::Cluster;
use crate::reconcile::Tasks;
use crate::shared::Shared;

/// Starts the tasks whose results belong in the first nftables rules.
pub(crate) async fn before_rules(tasks: &mut Tasks, endpoints: &Endpoints) {
    let settings = &endpoints.settings;
    if !settings.masquerade_except.is_empty() {
        let nodes = RoutedNodes::new(settings, &endpoints.inventory, &endpoints.rules);
        tasks.keep_now(nodes).await;
    }
}

/// Starts the tasks that keep the bridge and its addresses.
pub(crate) async fn after_rules(
    tasks: &mut Tasks,
    endpoints: &Arc<Endpoints>,
    host: &Shared<Host>,
    underlay: watch::Receiver<Underlay>,
) {
    let addresses = OwnAddresses {
        settings: Arc::clone(&endpoints.settings),
        underlay,
        gateways: endpoints.follow_gateways(),
        inventory: endpoints.inventory.clone(),
    };
    tasks.keep_now(addresses).await;
    tasks.keep(Upkeep {
        host: host.clone(),
        endpoints: Arc::clone(endpoints),
        last: Shared::default(),
    });
    if endpoints.gateway.is_needed {
        tasks.keep(GatewayUpkeep {
            endpoints: Arc::clone(endpoints),
            failure: None,
        });
    }
    tasks.keep(Announcer::new(Arc::clone(endpoints)));
    tasks.keep(NodeRoutes::new(&endpoints.settings, &endpoints.inventory));
    tasks.keep(BlockNames {
        blocks: endpoints.node.blocks(),
        range: endpoints.settings.ranges.ring(),
        host: host.clone(),
    });
}

/// What the last stage needs.
pub(crate) struct Handles {
    pub(crate) conditions: Conditions,
    pub(crate) host: Shared<Host>,
    pub(crate) targets: Arc<Targets>,
    /// The addresses of the nodes and VTEPs in the settings.
    pub(crate) peers: Vec<IpAddr>,
    /// The cluster, if this network may read its pods.
    pub(crate) cluster: Option<Cluster>,
}

/// Releases the addresses of pods that have ended, and starts the remaining tasks.
pub(crate) async fn after_store(tasks: &mut Tasks, endpoints: &Arc<Endpoints>, handles: Handles) {
    let (settings, node) = (&endpoints.settings, &endpoints.node);
    let (inventory, host) = (&endpoints.inventory, handles.host);
    let cleanup = Cleanup {
        endpoints: Arc::clone(endpoints),
        host: host.clone(),
    };
    tasks.keep_now(cleanup).await;
    release_ended(endpoints, &endpoints.state, &host).await;
    endpoints.enforcement.pods_checked();
    let range = RangeCheck {
        ranges: settings.ranges,
        is_roaming: settings.roaming,
        peers: handles.peers,
        node: node.clone(),
        host: host.clone(),
    };
    tasks.keep_now(range).await;
    let ipv6 = Ipv6Check {
        endpoints: Arc::clone(endpoints),
        inventory: inventory.clone(),
    };
    tasks.keep_now(ipv6).await;
    tasks.keep(MtuCheck {
        is_uniform: false,
        endpoints: Arc::clone(endpoints),
        host: host.clone(),
    });
    tasks.keep(ExportedRoutes {
        settings: Arc::clone(settings),
        host,
        node: node.clone(),
        targets: handles.targets,
        blocks: node.blocks(),
        changes: inventory.changes(),
        inventory: inventory.clone(),
    });
    if !settings.masquerade {
        tasks.keep(PortForwarding(Arc::clone(endpoints)));
    }
    if settings.is_pod_network() {
        tasks.keep(AnnotationCheck(Arc::clone(endpoints)));
        tasks.keep(HiddenServers(Arc::clone(endpoints)));
        tasks.keep(MissedPorts(Arc::clone(endpoints)));
        tasks.keep(SubnetSpread(Arc::clone(endpoints)));
    }
    let identify = unknown::identify(Arc::clone(endpoints), handles.cluster, handles.conditions);
    tasks.spawn(identify);
}
