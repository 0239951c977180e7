//! Keeps the names of containers up to date: in the router's answers, and in the nftables rules that
//! send it the queries.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context as _;
use hostnet::nft::Nft;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use wire::Trouble;

use super::Directory;
use super::activity::Sampler;
use super::askers::DockerAskers;
use super::conflicts::Conflicts;
use super::firewall::{Losses, Queries};
use super::keeper::NamesKeeper;
use super::resolver::{Names, OtherAddresses};
use super::rules::{HOST_TCP, HostAskers, NameRules};
use super::server::{Server, Service};
use crate::host::Host;
use crate::inventory::{Inventory, Snapshot};
use crate::policies::enforcement::Enforcement;
use crate::reconcile::{Finding, Findings, Reconciler, Tasks, changed, found};
use crate::rules::firewall::Effect;
use crate::rules::keeper::firewalls;
use crate::rules::packet_rules::{PacketRules, SLOW_COMMIT};
use crate::settings::{DockerChoice, Settings};
use crate::shared::Shared;

/// A new container may get further networks during this time.
const STARTING: Duration = Duration::from_secs(2);

/// What the service needs.
#[derive(Debug)]
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) inventory: Inventory,
    pub(crate) names: Names,
    pub(crate) rules: PacketRules,
    pub(crate) host: Shared<Host>,
    pub(crate) enforcement: Enforcement,
    pub(crate) gateways: watch::Receiver<Vec<IpNet>>,
    pub(crate) lost_tables: watch::Receiver<()>,
}

/// Starts the tasks.
pub(crate) fn follow(tasks: &mut Tasks, handles: Handles) {
    if handles.settings.docker != DockerChoice::Off {
        tasks.keep(Sampler::new(handles.names.clone()));
    }
    tasks.keep(NameService::new(handles));
}

/// Serves names once any container has one, or this node's Docker has the network.
#[derive(Debug)]
struct NameService {
    handles: Handles,
    changes: watch::Receiver<u64>,
    docker: watch::Receiver<Arc<DockerAskers>>,
    /// The latest inventory that has the names of the directory.
    seen: Option<Arc<Snapshot>>,
    /// The host's end of each named container's interface, with the container's addresses.
    ports: BTreeMap<String, Vec<IpAddr>>,
    /// Until when one of them is new.
    settled: Instant,
    keeper: Shared<NamesKeeper>,
    service: Arc<Service>,
    /// By address, and whether they are for TCP.
    servers: BTreeMap<(IpAddr, bool), Server>,
    conflicts: Conflicts,
    /// Those of UDP and TCP.
    losses: [Losses; 2],
    /// Whether a server or the rules are missing.
    is_incomplete: bool,
}

impl Reconciler for NameService {
    const NAME: &str = "the names of containers";
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        match Instant::now() < self.settled {
            true => Duration::from_millis(50),
            false => Duration::from_millis(if self.is_incomplete { 500 } else { 5000 }),
        }
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = names_changed(&mut self.changes, &self.handles.inventory, &mut self.seen) => {}
            () = changed(&mut self.docker) => {}
            () = changed(&mut self.handles.gateways) => {}
            () = changed(&mut self.handles.lost_tables) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let has_changed = self.read_inventory();
        let directory = self.handles.names.directory();
        let is_used = !directory.is_empty();
        self.handles.rules.set_containers_used(is_used).await;
        let docker = Arc::clone(&self.docker.borrow_and_update());
        let is_served = is_used || docker.host != HostAskers::Nobody;
        let members = self.read_members(&docker).await?;
        let listening = self.listen(is_served);
        let rules = (is_served && listening.is_ok()).then(|| self.rules(docker.host, members));
        let names = Arc::clone(&directory);
        let keep = move |keeper: &mut NamesKeeper| {
            (keeper.keep(rules, &names, has_changed), keeper.queries())
        };
        let (kept, queries) = self.keeper.blocking(keep).await?;
        let kept = kept.context("the kernel refuses the nftables rules for DNS");
        let served = listening.and_then(|has_all| kept.map(|()| has_all));
        self.is_incomplete = is_served && !matches!(served, Ok(true));
        let error = served.err().filter(|_| is_served);
        let mut findings = found([(Trouble::Names, error.map(|error| format!("{error:#}")))]);

        let is_blocked = self.is_blocked(queries);
        let wants_tcp = !is_blocked && !self.ports.is_empty();
        self.service.wants_tcp.store(wants_tcp, Relaxed);
        if is_blocked {
            let settings = Arc::clone(&self.handles.settings);
            findings.push(spawn_blocking(move || blocked(&settings)).await?);
        }
        let clients = docker.containers.iter().flatten();
        let of_docker = clients.filter_map(|one| Some(one.member.as_ref()?.0));
        findings.extend(self.conflicts.find(&directory, &of_docker.collect()));
        findings.extend(self.handles.names.failures());
        Ok(findings)
    }
}

/// Passes over changes of pods without names, such as those of Kubernetes.
async fn names_changed(
    changes: &mut watch::Receiver<u64>,
    inventory: &Inventory,
    seen: &mut Option<Arc<Snapshot>>,
) {
    loop {
        changed(changes).await;
        let current = inventory.snapshot();
        if seen
            .as_ref()
            .is_none_or(|seen| current.has_other_names(seen))
        {
            return;
        }
        *seen = Some(current);
        tokio::time::sleep(NameService::PAUSE).await;
    }
}

impl NameService {
    fn new(handles: Handles) -> Self {
        let settings = &handles.settings;
        let service = Service {
            names: handles.names.clone(),
            enforcement: handles.enforcement.clone(),
            port: settings.names_port(),
            has_siblings: settings.socket == settings.network.socket(),
            silent: Shared::default(),
            wants_tcp: false.into(),
        };
        Self {
            changes: handles.inventory.changes(),
            docker: handles.names.docker.subscribe(),
            seen: None,
            ports: BTreeMap::new(),
            settled: Instant::now(),
            keeper: Shared::new(NamesKeeper::new(&settings.bridge)),
            service: Arc::new(service),
            servers: BTreeMap::new(),
            conflicts: Conflicts::default(),
            losses: <_>::default(),
            is_incomplete: false,
            handles,
        }
    }

    /// Returns whether the names may have changed.
    fn read_inventory(&mut self) -> bool {
        self.changes.mark_unchanged();
        let (handles, inventory) = (&self.handles, self.handles.inventory.snapshot());
        let seen = self.seen.replace(Arc::clone(&inventory));
        if seen.is_some_and(|seen| !inventory.has_other_names(&seen)) {
            return false;
        }
        let network = handles.settings.network.clone();
        handles.names.set(Directory::new(network, &inventory));
        let ports = inventory.named_interfaces();
        let ports = ports.map(|port| (port.veth.clone(), port.addresses.clone()));
        let before = std::mem::replace(&mut self.ports, ports.collect());
        if self.ports.keys().any(|port| !before.contains_key(port)) {
            self.settled = Instant::now() + STARTING;
        }
        true
    }

    /// Whether a firewall drops queries.
    fn is_blocked(&mut self, queries: Option<[Queries; 2]>) -> bool {
        let (Some(queries), [udp, tcp]) = (queries, &mut self.losses) else {
            return false;
        };
        let now = Instant::now().into_std();
        let was_dropping = udp.is_dropping(now);
        udp.record(queries[0], now);
        tcp.record(queries[1], now);
        // No connection comes while queries are dropped, so none can show that they pass again.
        if was_dropping && !udp.is_dropping(now) {
            tcp.forget();
        }
        udp.is_dropping(now) || tcp.is_dropping(now)
    }

    /// All addresses of this host's containers. Their queries leave by the default route, which
    /// another network may have.
    async fn read_members(&self, docker: &DockerAskers) -> anyhow::Result<BTreeSet<IpAddr>> {
        let mut others = OtherAddresses::new();
        for client in docker.containers.iter().flatten() {
            for (subnet, (own, _)) in client.further.iter().zip(client.member.iter().cycle()) {
                others.insert(subnet.addr(), (*subnet, *own));
            }
        }
        if !self.ports.is_empty() {
            let ports = self.ports.keys().cloned().collect();
            let read = move |host: &mut Host| host.addresses_behind(&ports);
            for (port, subnet) in self.handles.host.blocking(read).await?? {
                let own = self.ports.get(&port).and_then(|own| own.first());
                if !self.handles.settings.ranges.contains(subnet.addr()) {
                    others.extend(own.map(|own| (subnet.addr(), (subnet, *own))));
                }
            }
        }
        let members = self.ports.values().flatten().chain(others.keys());
        let members = members.copied().collect();
        *self.handles.names.others.lock() = others;
        Ok(members)
    }

    fn rules(&self, askers: HostAskers, members: BTreeSet<IpAddr>) -> NameRules {
        let settings = &self.handles.settings;
        NameRules {
            bridge: settings.bridge.clone(),
            ranges: settings.ranges,
            domain: settings.network.domain(),
            port: settings.names_port(),
            askers,
            servers: self.servers.keys().copied().collect(),
            members,
        }
    }

    /// Listens where the rules send queries: on the bridge, and on loopback. Returns whether all
    /// these addresses exist.
    fn listen(&mut self, is_served: bool) -> anyhow::Result<bool> {
        let gateways = self.handles.gateways.borrow().clone();
        let gateways = gateways.iter().map(IpNet::addr);
        let loopback = [
            (Ipv4Addr::LOCALHOST.into(), false),
            (Ipv6Addr::LOCALHOST.into(), false),
            (HOST_TCP.into(), true),
        ];
        let wanted = gateways.flat_map(|one| [(one, false), (one, true)]);
        let wanted: Vec<_> = wanted.chain(loopback).filter(|_| is_served).collect();
        let (servers, mut has_all) = (&mut self.servers, true);
        servers.retain(|place, server| wanted.contains(place) && !server.has_ended());
        for &(address, is_tcp) in &wanted {
            if servers.contains_key(&(address, is_tcp)) {
                continue;
            }
            match Server::start(&self.service, address, is_tcp) {
                Ok(server) => drop(servers.insert((address, is_tcp), server)),
                Err(error) if error.kind() == ErrorKind::AddrInUse && !is_tcp => anyhow::bail!(
                    "UDP port {} of {address}, that of the DNS server, is in use: stop the program \
                    that has it (`ss -lunp`)",
                    self.service.port
                ),
                // `--health-address` may have the TCP port on all addresses.
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                // Without the address, no query comes there.
                Err(_) => has_all = false,
            }
        }
        Ok(has_all)
    }
}

/// Names the firewall that drops queries, if its rules can be read.
fn blocked(settings: &Settings) -> Finding {
    let (bridge, ranges) = (&settings.bridge, settings.ranges.networks());
    let found = Nft::open().and_then(|mut nft| firewalls(&mut nft, bridge, &settings.tap, ranges));
    let mut found = found.into_iter().flat_map(|(_, blocked)| blocked);
    let remedy = match found.find(|one| one.effect == Effect::DropsToMachine) {
        Some(found) => format!("run: {}", found.command),
        None => format!(
            "admit UDP and TCP to port {} of this host from all bridges of containers",
            settings.names_port()
        ),
    };
    Finding {
        kind: Trouble::InputBlocked,
        subject: "DNS".to_owned(),
        message: format!(
            "a firewall of this machine drops DNS queries of containers, so they do not find each \
            other by name: {remedy}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::host::tests::shell;

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn names_are_served_while_somebody_asks_and_the_port_is_free() {
        on_machine("names", &[], async |mut machine| {
            let settings = machine.settings;
            let names = Names::default();
            let ask = |host| {
                let containers = None;
                names
                    .docker
                    .send_replace(Arc::new(DockerAskers { host, containers }));
            };
            let inventory = Inventory::new(&settings, std::iter::empty());
            machine.bench.tasks.keep(NameService::new(Handles {
                enforcement: Enforcement::new(
                    &settings,
                    inventory.clone(),
                    <_>::default(),
                    <_>::default(),
                ),
                inventory,
                host: machine.host,
                settings: Arc::clone(&settings),
                names: names.clone(),
                rules: machine.rules,
                gateways: watch::channel(Vec::new()).1,
                lost_tables: machine.lost_tables,
            }));
            let after = async |milliseconds| {
                pass(milliseconds).await;
                let has_table = shell("nft list tables").contains("names");
                (has_table, machine.bench.kinds())
            };
            let other = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, settings.names_port()));
            assert_eq!(after(50).await, (false, vec![]));
            ask(HostAskers::All);
            assert_eq!(after(50).await, (false, vec![Trouble::Names]));
            drop(other.unwrap());
            let port = format!("0100007F:{:04X} ", settings.names_port());
            lab::probe::eventually("the port is free", || {
                !shell("cat /proc/net/udp").contains(&port)
            });
            assert_eq!(after(800).await, (true, vec![]));
            shell("nft flush ruleset");
            assert_eq!(after(300).await, (true, vec![]));
            ask(HostAskers::Nobody);
            assert_eq!(after(50).await, (false, vec![]));
        });
    }
}
