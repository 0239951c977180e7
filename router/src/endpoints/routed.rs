//! What the kernel has to know so that other networks reach pods by their addresses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ipam::NodeBlock;
use ipnet::IpNet;
use tokio::sync::watch;
use wire::Trouble;

use crate::driver::NodeHandle;
use crate::driver::targets::Targets;
use crate::host::Host;
use crate::inventory::{Inventory, Snapshot};
use crate::reconcile::{Findings, RARELY, Reconciler, Source, changed, found};
use crate::rules::packet_rules::{PacketRules, SLOW_COMMIT};
use crate::settings::Settings;
use crate::shared::Shared;

/// Keeps this node's blocks in the table of `--route-table`, and its pods' other addresses. No rule
/// selects the table: only a routing daemon reads it.
#[derive(Debug)]
pub(super) struct ExportedRoutes {
    pub(super) settings: Arc<Settings>,
    pub(super) host: Shared<Host>,
    pub(super) node: NodeHandle,
    pub(super) targets: Arc<Targets>,
    pub(super) blocks: watch::Receiver<Vec<NodeBlock>>,
    pub(super) changes: watch::Receiver<u64>,
    pub(super) inventory: Inventory,
}

impl Reconciler for ExportedRoutes {
    const NAME: &str = "the routes of --route-table";
    const SOURCE: Source = Source::Network;

    fn interval(&self) -> Duration {
        let table = self.settings.route_table;
        table.map_or(RARELY, |_| Duration::from_secs(5))
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.blocks) => {}
            () = changed(&mut self.changes), if self.settings.route_table.is_some() => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let mut wanted = BTreeSet::new();
        if let Some(table) = self.settings.route_table
            && !self.targets.has_left().await
        {
            // The routes of the last run stay until it is known whether the node has blocks.
            if self.blocks.borrow().is_empty() {
                let view = self.node.pool_view().await?;
                if view.owned.is_empty() || !view.blocks.is_empty() {
                    return Ok(Vec::new());
                }
            }
            wanted.extend(self.networks().into_iter().map(|network| (table, network)));
        }
        let export = move |host: &mut Host| host.export_routes(&wanted);
        let message = self.host.blocking(export).await?.err().map(|error| {
            let error = anyhow::Error::from(error);
            format!("{error:#}. The router tries again every 5 s")
        });
        Ok(found([(Trouble::RouteTable, message)]))
    }
}

impl ExportedRoutes {
    fn networks(&self) -> Vec<IpNet> {
        let ranges = self.settings.ranges;
        let family = ipam::Family::of(ranges.ring().addr());
        let blocks = self.blocks.borrow().clone().into_iter();
        let blocks = blocks.flat_map(|block| ranges.counterparts(block.range.net(family)));
        let blocks: Vec<_> = blocks.collect();
        let inventory = self.inventory.snapshot();
        let addresses = inventory.interfaces().flat_map(|pod| &pod.addresses);
        let single = addresses.filter(|address| {
            ranges.contains(**address) && !blocks.iter().any(|block| block.contains(*address))
        });
        let single = single.map(|address| IpNet::from(*address));
        single.chain(blocks.iter().copied()).collect()
    }
}

/// Tells the rules which addresses in the networks of `--masquerade-except` are those of nodes.
#[derive(Debug)]
pub(super) struct RoutedNodes {
    networks: Vec<IpNet>,
    inventory: Inventory,
    changes: watch::Receiver<u64>,
    rules: PacketRules,
    /// The inventory that the rules have.
    applied: Option<Arc<Snapshot>>,
}

impl RoutedNodes {
    pub(super) fn new(settings: &Settings, inventory: &Inventory, rules: &PacketRules) -> Self {
        Self {
            networks: settings.masquerade_except.clone(),
            inventory: inventory.clone(),
            changes: inventory.changes(),
            rules: rules.clone(),
            applied: None,
        }
    }
}

impl Reconciler for RoutedNodes {
    const NAME: &str = "the nodes in --masquerade-except";
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.applied.is_some()
    }

    async fn woken(&mut self) {
        changed(&mut self.changes).await;
    }

    async fn run(&mut self) -> Findings {
        let inventory = self.inventory.snapshot();
        let last = self.applied.replace(Arc::clone(&inventory));
        if last.is_some_and(|last| inventory.node_changes(&last).iter().all(Vec::is_empty)) {
            return Ok(Vec::new());
        }
        let nodes = inventory.nodes().into_iter();
        let mut addresses: BTreeSet<_> = nodes.flat_map(|node| node.addresses).collect();
        addresses.retain(|address| self.networks.iter().any(|net| net.contains(address)));
        if !self.rules.set_nodes(addresses).await {
            self.applied = None;
        }
        Ok(Vec::new())
    }
}
