//! Starts the tasks that follow the machine's interfaces, rules and settings.

use std::io;
use std::sync::Arc;

use tokio::sync::watch;

use super::features::KernelFeatures;
use super::forwarding::keep::Forwarding;
use super::limits::Limits;
use super::monitor::{Monitor, announce_changes};
use super::neighbours::{Neighbours, PodCounts};
use super::{Host, conntrack};
use crate::reconcile::Tasks;
use crate::rules::packet_rules::PacketRules;
use crate::rules::table_watch::{LostTables, TableEvents};
use crate::settings::Settings;
use crate::shared::Shared;

/// Installs the nftables rules and starts the tasks. Returns the signal of changed interfaces.
pub(crate) async fn follow(
    tasks: &mut Tasks,
    settings: &Arc<Settings>,
    host: &Shared<Host>,
    rules: &PacketRules,
    tables: &TableEvents,
    pods: impl Fn() -> PodCounts + Send + Sync + 'static,
) -> io::Result<watch::Receiver<()>> {
    let monitor = Monitor::open(host.clone())?;
    announce_changes(tasks, host)?;
    let interfaces = monitor.changes();
    let forwarding = Forwarding {
        settings: Arc::clone(settings),
        host: host.clone(),
        rules: rules.clone(),
        interfaces: interfaces.clone(),
        lost_tables: tables.lost.subscribe(),
    };
    tasks.keep_now(forwarding).await;
    tasks.keep(KernelFeatures::new(settings));
    // Without nftables, the rules have raised a condition.
    if let Ok(tables) = LostTables::open(&settings.bridge, tables.clone(), tasks.changes.clone()) {
        tasks.keep(tables);
    }
    tasks.keep(monitor);
    tasks.keep(Limits(host.clone()));
    tasks.keep(Neighbours {
        settings: Arc::clone(settings),
        host: host.clone(),
        pods,
        watches: Default::default(),
    });
    tasks.keep(conntrack::Watch::default());
    Ok(interfaces)
}
