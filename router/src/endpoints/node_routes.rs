//! Keeps the routes that pods' IPv6 packets take to other nodes. `host::route_copies` says why.

use std::net::IpAddr;
use std::time::Duration;

use hostnet::Netlink;

use crate::host::route_copies::{RouteCopies, Traffic};
use crate::inventory::Inventory;
use crate::reconcile::{Findings, RARELY, Reconciler, Source};
use crate::settings::Settings;
use crate::shared::Shared;

/// See the module.
#[derive(Debug)]
pub(super) struct NodeRoutes {
    /// `None` if pods need no such routes. Those of an earlier run are then deleted.
    inventory: Option<Inventory>,
    copies: Shared<RouteCopies>,
}

impl NodeRoutes {
    pub(super) fn new(settings: &Settings, inventory: &Inventory) -> Self {
        let is_needed = settings.ranges.has_ipv6() && !settings.is_second_network();
        Self {
            inventory: is_needed.then(|| inventory.clone()),
            copies: Shared::new(RouteCopies::new(&settings.bridge, Traffic::Pods)),
        }
    }
}

impl Reconciler for NodeRoutes {
    const NAME: &str = "the pods' routes to other nodes";
    const SOURCE: Source = Source::Network;

    fn interval(&self) -> Duration {
        self.inventory
            .as_ref()
            .map_or(RARELY, |_| Duration::from_secs(5))
    }

    async fn run(&mut self) -> Findings {
        let nodes = self.inventory.iter().flat_map(|all| all.snapshot().nodes());
        let addresses = nodes.flat_map(|node| node.addresses);
        let addresses = addresses.filter(IpAddr::is_ipv6).collect();
        let keep = move |copies: &mut RouteCopies| {
            Netlink::open().map(|mut netlink| copies.keep(&mut netlink, &addresses))
        };
        self.copies.blocking(keep).await??;
        Ok(Vec::new())
    }
}
