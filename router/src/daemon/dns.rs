//! Keeps the names of containers up to date: in the router's answers, and in the packet rules that
//! send it the questions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use wire::{PeerName, Trouble};

use crate::api::parts::Parts;
use crate::dns::Directory;
use crate::io::dns::Server;
use crate::io::names_keeper::NamesKeeper;
use crate::rules::{HostAskers, NameRules};
use crate::shared::Shared;

/// Interval at which rules are restored, and nodes that are away noticed.
const INTERVAL: Duration = Duration::from_millis(500);
/// Shortest interval between two changes.
const GATHER: Duration = Duration::from_millis(50);

/// Runs for as long as the router does. A node serves names once any container has one, or its own
/// Docker has the network.
pub(super) async fn follow(parts: Parts, mut askers: watch::Receiver<HostAskers>) -> &'static str {
    let mut changes = parts.enforcement.changes();
    let mut turns = interval(INTERVAL);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let keeper = Shared::new(NamesKeeper::new(&parts.settings.bridge));
    let mut servers = BTreeMap::new();
    let (mut away, mut removed, mut has_changed) = (BTreeSet::new(), BTreeSet::new(), true);
    loop {
        let (own, others) = parts.enforcement.read(|policies| policies.names(&removed));
        parts.names.set(Directory {
            domain: parts.settings.network.domain(),
            own,
            others,
            away: away.clone(),
        });
        let directory = parts.names.directory();
        let is_used = directory.names().next().is_some();
        parts.rules.set_containers_used(is_used).await;
        let askers_now = *askers.borrow_and_update();
        let is_served = is_used || askers_now != HostAskers::Nobody;
        let served = async {
            let listening = listen(&parts, &mut servers, is_served);
            let rules = (is_served && listening.is_ok()).then(|| rules(&parts, askers_now));
            let directory = Arc::clone(&directory);
            let kept = keeper
                .blocking(move |keeper| keeper.keep(rules, &directory, has_changed))
                .await?;
            listening.and(kept.context("the kernel does not take the rules for names"))
        };
        match served.await {
            Err(error) if is_served => parts.conditions.raise(Trouble::Names, format!("{error:#}")),
            _ => parts.conditions.clear(Trouble::Names),
        }
        sleep(GATHER).await;
        has_changed = tokio::select! {
            Ok(()) = changes.changed() => true,
            Ok(()) = askers.changed() => false,
            _ = turns.tick() => {
                let before = removed.clone();
                if is_used || !removed.is_empty() {
                    (away, removed) = absent(&parts).await;
                }
                removed != before
            }
        };
    }
}

/// The nodes that are away, and those of them that were removed. Their addresses may have new owners.
async fn absent(parts: &Parts) -> (BTreeSet<String>, BTreeSet<PeerName>) {
    let mut peers = parts.node.peers().await;
    peers.retain(|peer| peer.hops.is_none());
    let away: BTreeSet<_> = peers.iter().map(|peer| peer.name.to_string()).collect();
    let mut removed = BTreeSet::new();
    if !away.is_empty()
        && let Ok(view) = parts.node.pool_view().await
    {
        let gone = view
            .agent
            .peers
            .into_iter()
            .filter(|peer| peer.gone && !peer.connected);
        removed.extend(gone.map(|peer| peer.name));
    }
    (away, removed)
}

fn rules(parts: &Parts, askers: HostAskers) -> NameRules {
    let settings = &parts.settings;
    NameRules {
        bridge: settings.bridge.clone(),
        ranges: settings.ranges,
        domain: settings.network.domain(),
        port: settings.names_port(),
        askers,
    }
}

/// Listens where the rules send questions: on the bridge, and on loopback.
fn listen(
    parts: &Parts,
    servers: &mut BTreeMap<IpAddr, Server>,
    is_served: bool,
) -> anyhow::Result<()> {
    let gateways = parts.endpoints.gateways();
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let wanted = gateways.iter().map(ipnet::IpNet::addr).chain(loopback);
    let wanted: Vec<_> = wanted.filter(|_| is_served).collect();
    servers.retain(|address, server| wanted.contains(address) && !server.has_ended());
    for address in wanted {
        if servers.contains_key(&address) {
            continue;
        }
        let port = SocketAddr::new(address, parts.settings.names_port());
        match parts.names.serve(port) {
            Ok(server) => drop(servers.insert(address, server)),
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => anyhow::bail!(
                "UDP {port}, for the names of containers, is in use: stop the program that has it \
                (`ss -lunp`)"
            ),
            // Without the address, no question comes there.
            Err(_) => {}
        }
    }
    Ok(())
}
