//! Keeps the names of containers up to date: in the router's answers, and in the packet rules that
//! send it the questions.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ipnet::IpNet;
use tokio::sync::watch;
use wire::Trouble;

use super::Directory;
use super::keeper::NamesKeeper;
use super::rules::{HostAskers, NameRules};
use super::server::{Names, Server};
use crate::inventory::Inventory;
use crate::reconcile::{Findings, Reconciler, changed, found};
use crate::rules::packet_rules::{PacketRules, SLOW_COMMIT};
use crate::settings::Settings;
use crate::shared::Shared;

/// What the service needs.
#[derive(Debug)]
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) inventory: Inventory,
    pub(crate) names: Names,
    pub(crate) rules: PacketRules,
    pub(crate) gateways: watch::Receiver<Vec<IpNet>>,
    pub(crate) askers: watch::Receiver<HostAskers>,
    pub(crate) lost_tables: watch::Receiver<()>,
}

/// Serves names once any container has one, or this node's Docker has the network.
#[derive(Debug)]
pub(crate) struct NameService {
    handles: Handles,
    changes: watch::Receiver<u64>,
    /// The change of the inventory that the names are from.
    change: Option<u64>,
    keeper: Shared<NamesKeeper>,
    servers: BTreeMap<IpAddr, Server>,
    /// Whether a server or the rules are missing.
    is_incomplete: bool,
}

impl Reconciler for NameService {
    const NAME: &str = "the names of containers";
    const PAUSE: Duration = Duration::from_millis(50);
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        Duration::from_millis(if self.is_incomplete { 500 } else { 5000 })
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.changes) => {}
            () = changed(&mut self.handles.gateways) => {}
            () = changed(&mut self.handles.askers) => {}
            () = changed(&mut self.handles.lost_tables) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let handles = &mut self.handles;
        let change = Some(*self.changes.borrow_and_update());
        let has_changed = std::mem::replace(&mut self.change, change) != change;
        if has_changed {
            let domain = handles.settings.network.domain();
            handles
                .names
                .set(Directory::new(domain, &handles.inventory.snapshot()));
        }
        let directory = handles.names.directory();
        let is_used = directory.names().next().is_some();
        handles.rules.set_containers_used(is_used).await;
        let askers = *handles.askers.borrow_and_update();
        let is_served = is_used || askers != HostAskers::Nobody;
        let listening = listen(handles, &mut self.servers, is_served);
        let rules = (is_served && listening.is_ok()).then(|| rules(&handles.settings, askers));
        let keep = move |keeper: &mut NamesKeeper| keeper.keep(rules, &directory, has_changed);
        let kept = self.keeper.blocking(keep).await?;
        let kept = kept.context("the kernel refuses the nftables rules for DNS");
        let served = listening.and_then(|has_all| kept.map(|()| has_all));
        self.is_incomplete = is_served && !matches!(served, Ok(true));
        let error = served.err().filter(|_| is_served);
        Ok(found([(
            Trouble::Names,
            error.map(|error| format!("{error:#}")),
        )]))
    }
}

impl NameService {
    pub(crate) fn new(handles: Handles) -> Self {
        Self {
            changes: handles.inventory.changes(),
            change: None,
            keeper: Shared::new(NamesKeeper::new(&handles.settings.bridge)),
            servers: BTreeMap::new(),
            is_incomplete: false,
            handles,
        }
    }
}

fn rules(settings: &Settings, askers: HostAskers) -> NameRules {
    NameRules {
        bridge: settings.bridge.clone(),
        ranges: settings.ranges,
        domain: settings.network.domain(),
        port: settings.names_port(),
        askers,
    }
}

/// Listens where the rules send questions: on the bridge, and on loopback. Returns whether all these
/// addresses exist.
fn listen(
    handles: &Handles,
    servers: &mut BTreeMap<IpAddr, Server>,
    is_served: bool,
) -> anyhow::Result<bool> {
    let gateways = handles.gateways.borrow().clone();
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let wanted = gateways.iter().map(IpNet::addr).chain(loopback);
    let wanted: Vec<_> = wanted.filter(|_| is_served).collect();
    servers.retain(|address, server| wanted.contains(address) && !server.has_ended());
    for &address in &wanted {
        if servers.contains_key(&address) {
            continue;
        }
        let port = SocketAddr::new(address, handles.settings.names_port());
        match handles.names.serve(port) {
            Ok(server) => drop(servers.insert(address, server)),
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => anyhow::bail!(
                "UDP {port}, the port of the DNS server, is in use: stop the program that has it \
                (`ss -lunp`)"
            ),
            // Without the address, no question comes there.
            Err(_) => {}
        }
    }
    Ok(servers.len() == wanted.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::host::tests::shell;

    #[test]
    fn names_are_served_while_somebody_asks_and_the_port_is_free() {
        on_machine("names", &[], async |mut machine| {
            let settings = machine.settings;
            let askers = watch::Sender::new(HostAskers::Nobody);
            machine.bench.tasks.keep(NameService::new(Handles {
                inventory: Inventory::new(&settings, std::iter::empty()),
                settings: Arc::clone(&settings),
                names: Names::default(),
                rules: machine.rules,
                gateways: watch::channel(Vec::new()).1,
                askers: askers.subscribe(),
                lost_tables: machine.lost_tables,
            }));
            let after = async |milliseconds| {
                pass(milliseconds).await;
                let has_table = shell("nft list tables").contains("names");
                (has_table, machine.bench.kinds())
            };
            let other = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, settings.names_port()));
            assert_eq!(after(50).await, (false, vec![]));
            askers.send_replace(HostAskers::All);
            assert_eq!(after(50).await, (false, vec![Trouble::Names]));
            drop(other.unwrap());
            assert_eq!(after(800).await, (true, vec![]));
            shell("nft flush ruleset");
            assert_eq!(after(300).await, (true, vec![]));
            askers.send_replace(HostAskers::Nobody);
            assert_eq!(after(50).await, (false, vec![]));
        });
    }
}
