//! Answers a query: from this network's names, by the host's other routers, or by the resolver that
//! the client has asked.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use control::{Asker, ClientError, Lookup, LookupRequest, Network};
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::nft::Nft;
use socket2::Socket;

use super::directory::{full_name, is_within};
use super::message::{self, Query, Reply};
use super::resolver::{Client, Counted, Names};
use super::rules::{EMBEDDED, HostAskers};
use super::sandbox::Sandbox;
use super::transport::{DEADLINE, connect, exchange, open};
use crate::policies::enforcement::Enforcement;
use crate::rules::{TCP, UDP};
use crate::shared::{Shared, random};

/// A router that has not answered is left out for this time.
const SILENT: Duration = Duration::from_secs(10);
/// Time limit for Docker's resolver, which asks its second server after 4 s.
const DOCKER_DEADLINE: Duration = Duration::from_secs(8);

/// What the servers share.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) names: Names,
    pub(super) enforcement: Enforcement,
    /// The other networks of this host.
    pub(super) siblings: Shared<Vec<Network>>,
    /// The routers that have not answered, and until when they are not asked.
    pub(super) silent: Shared<BTreeMap<String, Instant>>,
    /// Whether the host's rules should send TCP connections here.
    pub(super) wants_tcp: AtomicBool,
}

/// The ends of a query, after the rules have redirected it.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) client: SocketAddr,
    pub(super) server: SocketAddr,
    pub(super) is_tcp: bool,
    /// Where it has arrived; `None` on the host.
    pub(super) sandbox: Option<Arc<Sandbox>>,
}

impl Service {
    /// The reply, if no other server or router has to be asked.
    pub(super) fn answer_at_once(&self, query: &Query<'_>, flow: &Flow) -> Option<Vec<u8>> {
        let client = self.client(flow, query);
        let lookup = self.names.attempt(&query.name, client).ok()?;
        let is_final = matches!(lookup, Lookup::Addresses(_) | Lookup::Name(_))
            && !self.names.others.lock().contains_key(&flow.client.ip())
            && self.service_elsewhere(&query.name, client).is_none();
        is_final.then(|| self.encode(query, lookup, flow))?
    }

    /// The reply; `None` if the query is the resolver's.
    pub(super) fn answer(&self, query: &Query<'_>, message: &[u8], flow: &Flow) -> Option<Vec<u8>> {
        // The container may have just got an address.
        if let Some(Err(_)) = flow.sandbox.as_ref().map(|one| one.read_addresses()) {
            return self.failure(query, flow);
        }
        let (client, name) = (self.client(flow, query), &query.name);
        // Every network's domain is below that of the default one.
        let is_in_domain = is_within(name, &Network::default().domain());
        if client == Asker::Host.into() && !is_in_domain {
            return None;
        }
        let askers: Vec<_> = match client {
            Client::OnHost(asker) => vec![asker],
            Client::Inside { .. } => {
                let addresses = flow.sandbox.iter().flat_map(|one| one.other_addresses());
                addresses.map(Asker::Container).collect()
            }
        };
        let lookup = match self.names.look_up(name, client) {
            Lookup::Unknown => self.ask_siblings(|_| name.clone(), &askers),
            lookup => {
                let own = self
                    .service_elsewhere(name, client)
                    .and_then(|(name, project)| {
                        let name = |other: &Network| full_name(&name, &project, &other.domain());
                        self.ask_siblings(name, &askers)
                    });
                own.filter(|own| *own != Lookup::Unknown).or(Some(lookup))
            }
        };
        match lookup {
            Some(Lookup::Unknown) if !is_in_domain => self.without_strangers(query, message, flow),
            Some(lookup) => self
                .of_private_network(message, flow)
                .or_else(|| self.encode(query, lookup, flow)),
            None => self.failure(query, flow),
        }
    }

    fn client(&self, flow: &Flow, query: &Query<'_>) -> Client {
        match &flow.sandbox {
            Some(sandbox) => sandbox.client(),
            None => self.asker(flow, query).into(),
        }
    }

    /// The rules send Docker's queries to the bridge's address if they can, and the host's to
    /// loopback.
    fn asker(&self, flow: &Flow, query: &Query<'_>) -> Asker {
        let (client, names) = (flow.client.ip(), self.names.directory());
        if flow.server.ip().is_loopback() {
            let may_be_docker = match names.docker.host {
                HostAskers::Nobody => false,
                HostAskers::ControlGroup(_) => flow.server.is_ipv6(),
                HostAskers::All => true,
            };
            if !may_be_docker || names.is_in_domain(&query.name) {
                return Asker::Host;
            }
        } else if self.is_pod(flow) || self.names.others.lock().contains_key(&client) {
            return Asker::Container(client);
        }
        Asker::Docker { tcp: flow.is_tcp }
    }

    /// A service and the client's project, if the project may have that service in another network
    /// of this host. It then comes before a stranger's in this network.
    fn service_elsewhere(&self, name: &str, client: Client) -> Option<(String, String)> {
        let is_only_here = matches!(
            client,
            Client::Inside {
                has_others: false,
                ..
            }
        );
        if is_only_here || self.siblings.lock().is_empty() {
            return None;
        }
        let names = self.names.directory();
        let project = names
            .views
            .get(&self.names.address(client)?)?
            .project
            .as_ref()?;
        let name = names
            .search
            .meant(name)
            .find(|name| names.find(name).next().is_some())?;
        (!names.belongs_to(name, project)).then(|| (name.to_owned(), project.clone()))
    }

    /// Asks the routers of this host's other networks. `None` if the name is in the domain of one
    /// that does not answer.
    fn ask_siblings(&self, name: impl Fn(&Network) -> String, askers: &[Asker]) -> Option<Lookup> {
        let mut result = Some(Lookup::Unknown);
        self.silent.lock().retain(|_, end| Instant::now() < *end);
        let siblings = self.siblings.lock().clone();
        for (other, &asker) in siblings
            .iter()
            .flat_map(|one| std::iter::repeat(one).zip(askers))
        {
            let request = LookupRequest {
                name: name(other),
                asker,
            };
            let is_asked = !self.silent.lock().contains_key(other.as_str());
            match is_asked.then(|| control::Client::new(other.socket(), DEADLINE).look_up(&request))
            {
                Some(Ok(Lookup::Unknown)) => continue,
                Some(Ok(lookup)) => return Some(lookup),
                Some(Err(ClientError::Deadline { .. })) => {
                    let end = Instant::now() + SILENT;
                    self.silent.lock().insert(other.to_string(), end);
                }
                _ => {}
            }
            if !other.is_default() && is_within(&request.name, &other.domain()) {
                result = None;
            }
        }
        result
    }

    fn failure(&self, query: &Query<'_>, flow: &Flow) -> Option<Vec<u8>> {
        query.reply(Reply::Failed, &self.names.directory().domain, flow.is_tcp)
    }

    /// Docker's reply for a name that several projects have, unless it is a container in a network
    /// of weft. Such a container is a stranger's, or a router would have answered.
    fn without_strangers(&self, query: &Query<'_>, message: &[u8], flow: &Flow) -> Option<Vec<u8>> {
        let names = self.names.directory();
        if flow.sandbox.is_none() || !names.is_contested(&query.name) {
            return None;
        }
        let reply = self.pass_on(query, message, flow)?;
        let is_stranger = |one| names.is_in_range(one) || names.docker.member(one).is_some();
        match message::addresses(&reply).into_iter().any(is_stranger) {
            true => query.reply(Reply::Missing, &names.domain, flow.is_tcp),
            false => Some(reply),
        }
    }

    /// Podman has a resolver in each of its own networks, whose names come first.
    fn of_private_network(&self, message: &[u8], flow: &Flow) -> Option<Vec<u8>> {
        let (subnet, _) = *self.names.others.lock().get(&flow.client.ip())?;
        self.resolver(flow).filter(|to| subnet.contains(&to.ip()))?;
        let reply = exchange(self.connect_resolver(flow, false)?, message, DEADLINE / 4).ok()?;
        let is_private = message::addresses(&reply)
            .iter()
            .any(|one| subnet.contains(one));
        is_private.then_some(reply)
    }

    fn encode(&self, query: &Query<'_>, mut lookup: Lookup, flow: &Flow) -> Option<Vec<u8>> {
        let domain = &self.names.directory().domain;
        let (reply, counted) = match &mut lookup {
            // A stopped service has no addresses, and scripts wait until its name exists.
            Lookup::Addresses(addresses) if !addresses.is_empty() || query.name == *domain => {
                // Clients ask for both families, so a counter would always give them the same turn.
                if let count @ 2.. = addresses.len() {
                    let turn = usize::from(random::bytes().map_or(0, u16::from_ne_bytes));
                    addresses.rotate_left(turn % count);
                }
                (Reply::Addresses(addresses), Counted::Found)
            }
            Lookup::Name(name) => (Reply::Name(name), Counted::Found),
            Lookup::Addresses(_) | Lookup::Unknown => (Reply::Missing, Counted::Unknown),
            Lookup::Ambiguous(reason) => {
                self.names.fail(&query.name, reason);
                (Reply::Failed, Counted::Ambiguous)
            }
        };
        self.names.count(counted);
        query.reply(reply, domain, flow.is_tcp)
    }

    /// The reply of the client's resolver.
    pub(super) fn pass_on(
        &self,
        query: &Query<'_>,
        datagram: &[u8],
        flow: &Flow,
    ) -> Option<Vec<u8>> {
        self.names.count(Counted::PassedOn);
        let resolver = self.connect_resolver(flow, false);
        let limit = flow.sandbox.as_ref().map_or(DEADLINE, |_| DOCKER_DEADLINE);
        let reply = resolver.and_then(|resolver| exchange(resolver, datagram, limit).ok());
        // The client goes on to its next resolver.
        reply.or_else(|| self.failure(query, flow))
    }

    /// Connects to the server to which the client has sent its query.
    pub(super) fn connect_resolver(&self, flow: &Flow, is_tcp: bool) -> Option<Socket> {
        let (socket, to) = match &flow.sandbox {
            Some(sandbox) => (sandbox.socket(is_tcp), SocketAddr::new(EMBEDDED, 53)),
            None => self.resolver(flow).map(|to| (open(to, is_tcp), to))?,
        };
        connect(socket.or_warn("cannot open a socket for a DNS query")?, to)
            .or_warn("cannot connect to a DNS server")
    }

    /// The server to which the client has sent its query, if the client itself may reach that.
    fn resolver(&self, flow: &Flow) -> Option<SocketAddr> {
        let (protocol, client) = (if flow.is_tcp { TCP } else { UDP }, flow.client.ip());
        let asked = Nft::open().or_warn("cannot open a netlink socket")?.asked(
            protocol,
            flow.client,
            flow.server,
        );
        let asked = asked
            .or_warn("cannot look up a conntrack entry")?
            .filter(|asked| *asked != flow.server.ip())?;
        let subnet = self
            .names
            .others
            .lock()
            .get(&client)
            .map(|(subnet, _)| *subnet);
        let is_allowed = match subnet {
            Some(subnet) => subnet.contains(&asked) || !is_isolated(asked)?,
            None if self.is_pod(flow) => {
                !is_isolated(asked)? && self.enforcement.allows_dns(client, asked, flow.is_tcp)
            }
            None => true,
        };
        is_allowed.then(|| SocketAddr::new(asked, 53))
    }

    fn is_pod(&self, flow: &Flow) -> bool {
        let (client, server) = (flow.client.ip(), flow.server.ip());
        self.names.directory().is_in_range(client) && client != server && !server.is_loopback()
    }
}

/// Whether an address is closed to the containers of other networks.
fn is_isolated(address: IpAddr) -> Option<bool> {
    let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
    let route = netlink
        .route_to(address)
        .or_warn("cannot look up a route")?;
    let link = route.map_or(Ok(None), |route| netlink.link_by_index(route.oif));
    let link = link.or_warn("cannot look up an interface")?;
    Some(address.is_loopback() || link.is_some_and(|link| is_of_containers(&link.name)))
}

/// Whether an interface has the name of a bridge of weft, Docker or Podman.
fn is_of_containers(interface: &str) -> bool {
    let id = interface.strip_prefix("br-").filter(|id| id.len() == 12);
    id.is_some_and(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))
        || ["weft", "docker", "podman"]
            .iter()
            .any(|start| interface.starts_with(start))
}
