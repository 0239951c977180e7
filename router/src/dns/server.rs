//! Serves DNS over UDP and TCP. Each socket has a thread, so no answer waits for another task. A
//! query that has to wait gets a thread too.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use control::{Asker, Client, ClientError, Lookup, LookupRequest, Network};
use hostnet::Netlink;
use hostnet::nft::Nft;
use nix::libc;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::sync::Semaphore;

use super::directory::is_within;
use super::message::{self, LONGEST, Query, Reply};
use super::resolver::{Counted, Names};
use super::rules::{HostAskers, Lease, OWN_MARK};
use crate::policies::enforcement::Enforcement;
use crate::rules::{TCP, UDP};
use crate::shared::{Shared, random};

/// Most queries that wait, and most TCP connections, for each socket.
const MOST_WAITING: usize = 128;
/// Bytes for a burst of queries. Docker forwards up to 1,024 at once for each container.
const BUFFER: usize = 1 << 20;
/// Time limit for another server or router.
const DEADLINE: Duration = Duration::from_secs(2);
/// A TCP connection is closed after this time without a message (RFC 7766 §6.2.3).
const IDLE: Duration = Duration::from_secs(10);

/// A router that has not answered is left out for this time.
const SILENT: Duration = Duration::from_secs(10);

/// What the servers share.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) names: Names,
    pub(super) enforcement: Enforcement,
    pub(super) port: u16,
    /// Whether other routers of this host are found by their networks' names.
    pub(super) has_siblings: bool,
    /// The routers that have not answered, and until when they are not asked.
    pub(super) silent: Shared<BTreeMap<String, Instant>>,
    /// Whether the rules should send TCP connections here.
    pub(super) wants_tcp: AtomicBool,
}

/// The ends of a query, after the rules have redirected it.
#[derive(Debug, Clone, Copy)]
struct Flow {
    client: SocketAddr,
    server: SocketAddr,
    is_tcp: bool,
    /// The query has not arrived before.
    asked: Instant,
}

/// A socket with its thread.
#[derive(Debug)]
pub(super) struct Server {
    socket: Socket,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Answers on this address until it is dropped.
    pub(super) fn start(service: &Arc<Service>, address: IpAddr, is_tcp: bool) -> io::Result<Self> {
        let address = SocketAddr::new(address, service.port);
        let socket = open(address, is_tcp)?;
        socket.set_reuse_address(is_tcp)?;
        socket.bind(&address.into())?;
        hostnet::buffers::set_receive(&socket, BUFFER)?;
        if is_tcp {
            socket.listen(MOST_WAITING.try_into().unwrap_or(i32::MAX))?;
            socket.set_read_timeout((!address.ip().is_loopback()).then_some(Lease::RENEWAL))?;
        }
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (service, served) = (Arc::clone(service), socket.try_clone()?);
        let stopped = Arc::clone(&is_stopped);
        let thread = thread::Builder::new().name("names".to_owned());
        let thread = thread.spawn(move || match is_tcp {
            true => service.accept_all(&served, address, &stopped),
            false => service.answer_all(&Arc::new(served.into()), address, &stopped),
        })?;
        Ok(Self {
            socket,
            is_stopped,
            thread: Some(thread),
        })
    }

    /// Whether its thread has panicked.
    pub(super) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
        // This wakes the thread, although it fails for a socket that is not connected
        // (`inet_shutdown`, net/ipv4/af_inet.c).
        let _ = self.socket.shutdown(Shutdown::Read);
        // A panic is in the log already.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Service {
    fn answer_all(self: &Arc<Self>, socket: &Arc<UdpSocket>, server: SocketAddr, end: &AtomicBool) {
        let permits = Arc::new(Semaphore::new(MOST_WAITING));
        let mut buffer = [0; LONGEST as usize];
        let mut asked = Instant::now();
        while !end.load(Relaxed) {
            let peek = libc::MSG_PEEK | libc::MSG_DONTWAIT;
            let is_empty = SockRef::from(&**socket)
                .recv_with_flags(&mut [], peek)
                .is_err();
            let Ok((len, client)) = socket.recv_from(&mut buffer) else {
                continue;
            };
            if is_empty {
                asked = Instant::now();
            }
            let Some(query) = Query::parse(&buffer[..len]) else {
                self.names.count(Counted::Invalid);
                continue;
            };
            let flow = Flow {
                client,
                server,
                is_tcp: false,
                asked,
            };
            let found = self
                .names
                .attempt(&query.name, self.asker(flow, &query), asked);
            if let Ok(lookup @ (Lookup::Addresses(_) | Lookup::Name(_))) = found
                && !self.names.others.lock().contains_key(&client.ip())
            {
                self.send(socket, flow, self.encode(&query, lookup, flow));
                continue;
            }
            let (socket, datagram) = (Arc::clone(socket), buffer[..len].to_vec());
            self.spawn_bounded(&permits, move |service| {
                let reply = Query::parse(&datagram).and_then(|query| {
                    let reply = service.answer(&query, &datagram, flow);
                    reply.or_else(|| service.pass_on(&query, &datagram, flow))
                });
                service.send(&socket, flow, reply);
            });
        }
    }

    fn send(&self, socket: &UdpSocket, flow: Flow, reply: Option<Vec<u8>>) {
        let Some(reply) = reply else { return };
        if message::is_truncated(&reply) {
            self.renew(Lease::Truncated);
        }
        // The client tries again.
        let _ = socket.send_to(&reply, flow.client);
    }

    fn accept_all(self: &Arc<Self>, listener: &Socket, server: SocketAddr, end: &AtomicBool) {
        let permits = Arc::new(Semaphore::new(MOST_WAITING));
        while !end.load(Relaxed) {
            // While all threads are busy, connections go to the resolver.
            let is_wanted = self.wants_tcp.load(Relaxed) && permits.available_permits() > 0;
            if is_wanted && !server.ip().is_loopback() {
                self.renew(Lease::Containers);
            }
            match listener.accept() {
                Ok((stream, _)) => self.spawn_bounded(&permits, move |service| {
                    let _ = service.serve_connection(&stream.into(), server);
                }),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Such as a lack of descriptors.
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
        }
    }

    /// Answers the queries of a connection, and relays those that are not for weft.
    fn serve_connection(&self, client: &TcpStream, server: SocketAddr) -> io::Result<()> {
        let flow = Flow {
            client: client.peer_addr()?,
            server,
            is_tcp: true,
            asked: Instant::now(),
        };
        client.set_read_timeout(Some(IDLE))?;
        client.set_write_timeout(Some(IDLE))?;
        let writer = Mutex::new(client);
        let write = |message: &[u8]| write_framed(*writer.lock().ok()?, message);
        thread::scope(|scope| {
            let relay = || {
                let resolver = connect(self.resolver(flow)?, true).ok()?;
                resolver.set_read_timeout(Some(IDLE)).ok()?;
                let replies = TcpStream::from(resolver.try_clone().ok()?);
                let copy = move || {
                    while read_framed(&replies)
                        .and_then(|reply| write(&reply))
                        .is_some()
                    {}
                    let _ = client.shutdown(Shutdown::Read);
                };
                thread::Builder::new().spawn_scoped(scope, copy).ok()?;
                Some(TcpStream::from(resolver))
            };
            let mut resolver = None;
            while let Some(message) = read_framed(client) {
                let query = Query::parse(&message);
                let sent = match query.and_then(|query| self.answer(&query, &message, flow)) {
                    Some(reply) => write(&reply),
                    None => {
                        self.names.count(Counted::PassedOn);
                        resolver = resolver.or_else(relay);
                        let resolver = resolver.as_ref();
                        resolver.and_then(|resolver| write_framed(resolver, &message))
                    }
                };
                if sent.is_none() {
                    break;
                }
            }
            resolver.map_or(Ok(()), |resolver| resolver.shutdown(Shutdown::Write))
        })
    }

    /// Runs a job that waits in a thread, unless too many wait already.
    fn spawn_bounded(
        self: &Arc<Self>,
        permits: &Arc<Semaphore>,
        job: impl FnOnce(&Self) + Send + 'static,
    ) {
        let service = Arc::clone(self);
        let started = Arc::clone(permits)
            .try_acquire_owned()
            .ok()
            .and_then(|permit| {
                let job = move || {
                    job(&service);
                    drop(permit);
                };
                thread::Builder::new().spawn(job).ok()
            });
        if started.is_none() {
            self.names.count(Counted::Overflow);
        }
    }

    /// The rules send Docker's queries to the bridge's address if they can, and the host's to
    /// loopback.
    fn asker(&self, flow: Flow, query: &Query<'_>) -> Asker {
        let (client, names) = (flow.client.ip(), self.names.directory());
        if flow.server.ip().is_loopback() {
            let may_be_docker = match self.names.docker.borrow().host {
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

    /// The reply; `None` if the query is the resolver's.
    fn answer(&self, query: &Query<'_>, message: &[u8], flow: Flow) -> Option<Vec<u8>> {
        let asker = self.asker(flow, query);
        // Every network's domain is below that of the default one.
        let is_in_domain = is_within(&query.name, &Network::default().domain());
        if flow.is_tcp {
            self.names.retried(&query.name);
        }
        let lookup = match asker {
            Asker::Host if !is_in_domain => return None,
            _ => {
                let is_nowhere_else = || is_in_domain || self.is_nowhere_else(query, message, flow);
                self.names
                    .look_up_unless(&query.name, asker, flow.asked, is_nowhere_else)
            }
        };
        let lookup = match lookup {
            Lookup::Unknown if self.has_siblings => {
                self.ask_siblings(&query.name, asker, flow.asked)
            }
            lookup => Some(lookup),
        };
        match lookup {
            Some(Lookup::Unknown) if !is_in_domain => None,
            Some(lookup) => self
                .of_private_network(message, flow)
                .or_else(|| self.encode(query, lookup, flow)),
            None => self.failure(query, flow),
        }
    }

    /// Whether neither another network nor the client's resolver has the name.
    fn is_nowhere_else(&self, query: &Query<'_>, message: &[u8], flow: Flow) -> bool {
        let of_siblings = || self.ask_siblings(&query.name, self.asker(flow, query), flow.asked);
        let reply = || exchange(self.resolver(flow)?, message, DEADLINE / 8).ok();
        (!self.has_siblings || of_siblings() == Some(Lookup::Unknown))
            && reply().is_some_and(|reply| message::is_error(&reply))
    }

    /// Asks the routers of this host's other networks. `None` if the name is in the domain of one
    /// that does not answer.
    fn ask_siblings(&self, name: &str, asker: Asker, asked: Instant) -> Option<Lookup> {
        let own = self.names.directory().network.clone();
        let request = || LookupRequest {
            name: name.to_owned(),
            asker,
            age_ms: asked.elapsed().as_millis().try_into().unwrap_or(u16::MAX),
        };
        let mut result = Some(Lookup::Unknown);
        self.silent.lock().retain(|_, end| Instant::now() < *end);
        for other in Network::on_this_host().filter(|network| *network != own) {
            let is_asked = !self.silent.lock().contains_key(other.as_str());
            match is_asked.then(|| Client::new(other.socket(), DEADLINE).look_up(&request())) {
                Some(Ok(Lookup::Unknown)) => continue,
                Some(Ok(lookup)) => return Some(lookup),
                Some(Err(ClientError::Deadline { .. })) => {
                    let end = Instant::now() + SILENT;
                    self.silent.lock().insert(other.to_string(), end);
                }
                _ => {}
            }
            if !other.is_default() && is_within(name, &other.domain()) {
                result = None;
            }
        }
        result
    }

    fn failure(&self, query: &Query<'_>, flow: Flow) -> Option<Vec<u8>> {
        query.reply(Reply::Failed, &self.names.directory().domain, flow.is_tcp)
    }

    /// Podman has a resolver in each of its own networks, whose names come first.
    fn of_private_network(&self, message: &[u8], flow: Flow) -> Option<Vec<u8>> {
        let (subnet, _) = *self.names.others.lock().get(&flow.client.ip())?;
        let resolver = self.resolver(flow).filter(|to| subnet.contains(&to.ip()))?;
        let reply = exchange(resolver, message, DEADLINE / 4).ok()?;
        let is_private = message::addresses(&reply)
            .iter()
            .any(|one| subnet.contains(one));
        is_private.then_some(reply)
    }

    fn encode(&self, query: &Query<'_>, mut lookup: Lookup, flow: Flow) -> Option<Vec<u8>> {
        let (reply, counted) = match &mut lookup {
            Lookup::Addresses(addresses) => {
                // Clients ask for both families, so a counter would always give them the same turn.
                if let count @ 2.. = addresses.len() {
                    let turn = usize::from(random::bytes().map_or(0, u16::from_ne_bytes));
                    addresses.rotate_left(turn % count);
                }
                (Reply::Addresses(addresses), Counted::Found)
            }
            Lookup::Name(name) => (Reply::Name(name), Counted::Found),
            Lookup::Unknown => (Reply::Missing, Counted::Unknown),
            Lookup::Ambiguous(reason) => {
                // Few containers have a TCP connection to Docker's server at the same time.
                let may_retry = self.asker(flow, query) == Asker::Docker { tcp: false };
                // No rule takes TCP to `::1`. After a failure, Docker asks its next resolver.
                let takes_tcp = flow.server.ip() != Ipv6Addr::LOCALHOST;
                self.names.fail(&query.name, reason, may_retry);
                let reply = if may_retry && takes_tcp {
                    Reply::UseTcp
                } else {
                    Reply::Failed
                };
                (reply, Counted::Ambiguous)
            }
        };
        self.names.count(counted);
        query.reply(reply, &self.names.directory().domain, flow.is_tcp)
    }

    fn pass_on(&self, query: &Query<'_>, datagram: &[u8], flow: Flow) -> Option<Vec<u8>> {
        self.names.count(Counted::PassedOn);
        let resolver = self.resolver(flow);
        let reply = resolver.and_then(|to| exchange(to, datagram, DEADLINE).ok());
        // The client goes on to its next resolver.
        reply.or_else(|| self.failure(query, flow))
    }

    /// The server to which the client has sent its query, if the client itself may reach that.
    fn resolver(&self, flow: Flow) -> Option<SocketAddr> {
        let (protocol, client) = (if flow.is_tcp { TCP } else { UDP }, flow.client.ip());
        let asked = Nft::open().ok()?.asked(protocol, flow.client, flow.server);
        let asked = asked.ok()?.filter(|asked| *asked != flow.server.ip())?;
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

    fn is_pod(&self, flow: Flow) -> bool {
        let (client, server) = (flow.client.ip(), flow.server.ip());
        self.names.directory().is_in_range(client) && client != server && !server.is_loopback()
    }

    fn renew(&self, lease: Lease) {
        let rules = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        // The rule drops the datagram, which is an error for the sender.
        let _ = connect(rules, false).map(|socket| socket.send(&[lease as u8]));
    }
}

/// Whether an address is closed to the containers of other networks.
fn is_isolated(address: IpAddr) -> Option<bool> {
    let mut netlink = Netlink::open().ok()?;
    let route = netlink.route_to(address).ok()?;
    let link = route.and_then(|route| netlink.link_by_index(route.oif).ok()?);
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

fn exchange(to: SocketAddr, query: &[u8], limit: Duration) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::from(connect(to, false)?);
    socket.set_read_timeout(Some(limit))?;
    socket.send(query)?;
    let mut reply = vec![0; u16::MAX.into()];
    let len = socket.recv(&mut reply)?;
    reply.truncate(len);
    Ok(reply)
}

/// A socket whose packets the rules leave alone.
fn connect(to: SocketAddr, is_tcp: bool) -> io::Result<Socket> {
    let socket = open(to, is_tcp)?;
    socket.set_mark(OWN_MARK)?;
    socket.set_write_timeout(Some(DEADLINE))?;
    socket.connect(&to.into())?;
    Ok(socket)
}

fn open(address: SocketAddr, is_tcp: bool) -> io::Result<Socket> {
    let kind = if is_tcp { Type::STREAM } else { Type::DGRAM };
    Socket::new(Domain::for_address(address), kind, None)
}

/// Over TCP, each message follows its length (RFC 1035 §4.2.2).
fn read_framed(mut stream: &TcpStream) -> Option<Vec<u8>> {
    let mut len = [0; 2];
    stream.read_exact(&mut len).ok()?;
    let mut message = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut message).ok()?;
    Some(message)
}

fn write_framed(mut stream: &TcpStream, message: &[u8]) -> Option<()> {
    let len = u16::try_from(message.len()).ok()?.to_be_bytes();
    stream.write_all(&[&len, message].concat()).ok()
}
