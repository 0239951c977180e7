//! Keeps the names of containers up to date: in the router's answers, and in the nftables rules that
//! send it the queries.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context as _;
use control::Network;
use hostnet::errors::ResultExt as _;
use hostnet::nft::Nft;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use wire::Trouble;

use super::conflicts::{SHOWN, twice};
use super::firewall::{Losses, Queries};
use super::keeper::NamesKeeper;
use super::local::LocalDocker;
use super::resolver::{Counted, Names, OtherAddresses};
use super::rules::{HOST_TCP, HostAskers, NameRules};
use super::sandboxes::{self, Sandboxes};
use super::search::Search;
use super::server::{Server, bind};
use super::service::Service;
use super::transport::{Leases, open};
use super::{Directory, KnownServices};
use crate::handover::{HeldSockets, Supervisor};
use crate::host::Host;
use crate::inventory::{Inventory, MOST_SERVICES, Snapshot};
use crate::policies::enforcement::Enforcement;
use crate::reconcile::{Finding, Findings, Reconciler, Source, Tasks, changed, found};
use crate::rules::HostAccess;
use crate::rules::firewall::Effect;
use crate::rules::keeper::firewalls;
use crate::rules::packet_rules::{PacketRules, SLOW_COMMIT};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::state::named_file;
use crate::state::{StateDir, StateFile};

/// A new container may get further networks during this time.
const STARTING: Duration = Duration::from_secs(2);
/// The labels of the sockets begin with this.
const LABEL: &str = "host";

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
    pub(crate) state: StateDir,
    pub(crate) supervisor: Option<Supervisor>,
    pub(crate) sockets: HeldSockets,
}

/// Starts the tasks.
pub(crate) fn follow(tasks: &mut Tasks, handles: Handles, services: KnownServices) {
    let mut names = NameService::new(handles, services);
    // Queries of the last router's clients are waiting.
    names.publish(Surroundings::read(&names.handles.settings));
    tasks.keep(Sandboxes::new(sandboxes::Handles {
        settings: Arc::clone(&names.handles.settings),
        service: Arc::clone(&names.service),
        supervisor: names.handles.supervisor.clone(),
        sockets: names.handles.sockets.clone(),
    }));
    tasks.keep(names);
}

/// The host's search list and its other networks.
struct Surroundings {
    search: Search,
    siblings: Vec<Network>,
}

impl Surroundings {
    fn read(settings: &Settings) -> Self {
        let text = named_file::read_optional("/etc/resolv.conf".as_ref());
        // Routers find each other by their networks' names.
        let is_found = settings.socket == settings.network.socket();
        let siblings = Network::on_this_host().filter(|one| is_found && *one != settings.network);
        Self {
            search: Search::parse(&String::from_utf8_lossy(&text)),
            siblings: siblings.collect(),
        }
    }
}

/// Serves names once any container has one, or this node's Docker has the network.
#[derive(Debug)]
struct NameService {
    handles: Handles,
    changes: watch::Receiver<u64>,
    docker: watch::Receiver<Arc<LocalDocker>>,
    services: Arc<KnownServices>,
    /// The latest inventory that has the names of the directory.
    seen: Option<Arc<Snapshot>>,
    /// The host's end of each named container's interface, with the container's addresses.
    ports: BTreeMap<String, Vec<IpAddr>>,
    /// The host's search list when each of them was new.
    searches: BTreeMap<String, Search>,
    /// Until when one of them is new.
    settled: Instant,
    keeper: Shared<NamesKeeper>,
    service: Arc<Service>,
    /// By address, and whether they are for TCP.
    servers: BTreeMap<(IpAddr, bool), Server>,
    /// Those of UDP and TCP.
    losses: [Losses; 2],
    /// Whether a server or the rules are missing.
    is_incomplete: bool,
    /// Whether it has clients. Nothing announces their other addresses or a firewall's drops.
    is_served: bool,
}

impl Reconciler for NameService {
    const NAME: &str = "the names of containers";
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        !self.is_served
    }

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
        let settings = Arc::clone(&self.handles.settings);
        let has_changed =
            self.publish(spawn_blocking(move || Surroundings::read(&settings)).await?);
        let directory = self.handles.names.directory();
        let is_used = !directory.is_empty();
        self.handles.rules.set_containers_used(is_used).await;
        let docker = &directory.docker;
        let is_served = is_used || docker.host != HostAskers::Nobody;
        self.is_served = is_served;
        let members = self.read_members().await?;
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
        findings.extend(twice(&directory).take(SHOWN));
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
    fn new(handles: Handles, services: KnownServices) -> Self {
        let settings = &handles.settings;
        let service = Service {
            names: handles.names.clone(),
            enforcement: handles.enforcement.clone(),
            siblings: Shared::default(),
            silent: Shared::default(),
            wants_tcp: false.into(),
        };
        Self {
            changes: handles.inventory.changes(),
            docker: handles.names.docker.subscribe(),
            seen: None,
            ports: BTreeMap::new(),
            searches: BTreeMap::new(),
            settled: Instant::now(),
            keeper: Shared::new(NamesKeeper::new(&settings.bridge)),
            service: Arc::new(service),
            servers: BTreeMap::new(),
            services: Arc::new(services),
            losses: <_>::default(),
            is_incomplete: false,
            is_served: false,
            handles,
        }
    }

    /// Updates the directory. Returns whether the names may have changed.
    fn publish(&mut self, Surroundings { search, siblings }: Surroundings) -> bool {
        *self.service.siblings.lock() = siblings;
        let last = self.handles.names.directory();
        let docker = Arc::clone(&self.docker.borrow_and_update());
        let is_same_docker = Arc::ptr_eq(&docker, &last.docker);
        if !is_same_docker {
            let services = docker.services();
            let unannounced = services.len().saturating_sub(MOST_SERVICES);
            if self
                .handles
                .inventory
                .update(|all| all.set_services(services))
            {
                (0..unannounced).for_each(|_| self.handles.names.count(Counted::Forgotten));
            }
        }
        self.changes.mark_unchanged();
        let inventory = self.handles.inventory.snapshot();
        let seen = self.seen.replace(Arc::clone(&inventory));
        let has_same_names = seen.is_some_and(|seen| !inventory.has_other_names(&seen));
        let searches = inventory.named_interfaces().map(|port| {
            (
                port.veth.clone(),
                self.searches.get(&port.veth).unwrap_or(&search).clone(),
            )
        });
        self.searches = searches.collect();
        let search = self.searches.values().fold(search, Search::and);
        if has_same_names && is_same_docker && search == last.search {
            return false;
        }
        let directory = Directory::new(self.handles.settings.network.clone(), &inventory);
        self.remember(&directory, &inventory);
        let services = Arc::clone(&self.services);
        let directory = Directory {
            services,
            docker,
            search,
            ..directory
        };
        self.handles
            .names
            .directory
            .send_replace(Arc::new(directory));
        let ports = inventory.named_interfaces();
        let ports = ports.map(|port| (port.veth.clone(), port.addresses.clone()));
        let before = std::mem::replace(&mut self.ports, ports.collect());
        if self.ports.keys().any(|port| !before.contains_key(port)) {
            self.settled = Instant::now() + STARTING;
        }
        true
    }

    /// Stores the names that projects have now.
    fn remember(&mut self, names: &Directory, inventory: &Snapshot) {
        let running = names.owners().into_iter();
        let declared = inventory.services().map(|one| (&*one.name, &*one.project));
        if let Some((services, forgotten)) = self.services.with(running.chain(declared)) {
            (0..forgotten).for_each(|_| self.handles.names.count(Counted::Forgotten));
            // Strings can always be written as JSON.
            let content = serde_json::to_vec(&services).unwrap_or_default();
            self.handles.state.store(StateFile::Services, content);
            self.services = Arc::new(services);
        }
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
    async fn read_members(&self) -> anyhow::Result<BTreeSet<IpAddr>> {
        let mut others = OtherAddresses::new();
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
        let mut has_all = true;
        self.servers
            .retain(|place, server| wanted.contains(place) && !server.has_ended());
        for &(address, is_tcp) in &wanted {
            if self.servers.contains_key(&(address, is_tcp)) {
                continue;
            }
            match self.start(address, is_tcp) {
                Ok(server) => drop(self.servers.insert((address, is_tcp), server)),
                Err(error) if error.kind() == ErrorKind::AddrInUse && !is_tcp => anyhow::bail!(
                    "UDP port {} of {address}, that of the DNS server, is in use: stop the program \
                    that has it (`ss -lunp`)",
                    self.handles.settings.names_port()
                ),
                // `--health-address` may have the TCP port on all addresses.
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                // Without the address, no query comes there.
                Err(error) if error.kind() == ErrorKind::AddrNotAvailable => has_all = false,
                failed @ Err(_) => {
                    failed.or_warn("cannot start a DNS server");
                    has_all = false;
                }
            }
        }
        let sockets = self.servers.iter();
        let sockets =
            sockets.map(|(&(address, is_tcp), one)| (self.label(address, is_tcp), one.socket()));
        self.handles.sockets.replace(LABEL, sockets.collect());
        Ok(has_all)
    }

    /// Serves the last router's socket, or a new one.
    fn start(&self, address: IpAddr, is_tcp: bool) -> io::Result<Server> {
        let held = self.handles.sockets.get(&self.label(address, is_tcp));
        let address = SocketAddr::new(address, self.handles.settings.names_port());
        let socket = held.map_or_else(|| bind(open(address, is_tcp)?, address, is_tcp), Ok)?;
        let leases = Leases::new(
            open((Ipv4Addr::LOCALHOST, 0).into(), false)?,
            address.port(),
        )?;
        Server::start(&self.service, socket, &Arc::new(leases), None)
    }

    fn label(&self, address: IpAddr, is_tcp: bool) -> String {
        let protocol = if is_tcp { "tcp" } else { "udp" };
        format!(
            "{LABEL} {address} {} {protocol}",
            self.handles.settings.names_port()
        )
    }
}

/// Names the firewall that drops queries, if its rules can be read.
fn blocked(settings: &Settings) -> Finding {
    let (bridge, ranges) = (&settings.bridge, settings.ranges.networks());
    let found = Nft::open().and_then(|mut nft| firewalls(&mut nft, bridge, &settings.tap, ranges));
    let mut found = found.into_iter().flat_map(|(_, blocked)| blocked);
    let remedy = match found.find(|one| one.effect == Effect::DropsToMachine) {
        Some(found) => format!("run: {}", HostAccess::new(settings).limit(found).command),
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
                names.docker.send_replace(Arc::new(LocalDocker {
                    host,
                    ..LocalDocker::default()
                }));
            };
            let inventory = Inventory::new(&settings, std::iter::empty());
            machine.bench.tasks.keep(NameService::new(
                Handles {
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
                    state: StateDir::new(&settings.state_dir),
                    supervisor: None,
                    sockets: HeldSockets::default(),
                },
                KnownServices::default(),
            ));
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
