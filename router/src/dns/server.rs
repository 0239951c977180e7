//! Serves DNS over UDP and TCP. Each socket has a thread, so no answer waits for another task. A
//! query that has to wait gets a thread too.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use hostnet::poll::{PollFd, PollFlags, Waker, poll};
use socket2::Socket;

use super::message::{self, LONGEST, Query};
use super::resolver::Counted;
use super::rules::Lease;
use super::sandbox::Sandbox;
use super::service::{Flow, Service};
use super::threads::Holder;
use super::transport::{Leases, read_framed, write_framed};

/// Bytes for a burst of queries. Docker forwards up to 1,024 at once for each container.
const BUFFER: usize = 1 << 20;
/// Connections that wait in the kernel, as they do during a handover.
const BACKLOG: i32 = 1024;
/// A TCP connection is closed after this time without a message (RFC 7766 §6.2.3).
const IDLE: Duration = Duration::from_secs(10);

/// Prepares a new socket for a [`Server`].
pub(super) fn bind(socket: Socket, address: SocketAddr, is_tcp: bool) -> io::Result<Arc<Socket>> {
    socket.set_reuse_address(is_tcp)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    hostnet::buffers::set_receive(&socket, BUFFER)?;
    if is_tcp {
        socket.listen(BACKLOG)?;
    }
    Ok(Arc::new(socket))
}

/// The address of a bound socket.
pub(super) fn address_of(socket: &Socket) -> io::Result<SocketAddr> {
    Ok(socket
        .local_addr()?
        .as_socket()
        .ok_or(io::ErrorKind::InvalidInput)?)
}

/// A socket with its thread.
#[derive(Debug)]
pub(super) struct Server {
    listener: Arc<Listener>,
    thread: Option<JoinHandle<()>>,
}

/// What the threads of a socket share.
#[derive(Debug)]
struct Listener {
    service: Arc<Service>,
    socket: Arc<Socket>,
    address: SocketAddr,
    /// `None` on the host.
    sandbox: Option<Arc<Sandbox>>,
    leases: Arc<Leases>,
    stopped: Waker,
}

impl Server {
    /// Answers on a socket from [`bind`] until it is dropped. Further queries wait in the socket.
    pub(super) fn start(
        service: &Arc<Service>,
        socket: Arc<Socket>,
        leases: &Arc<Leases>,
        sandbox: Option<Arc<Sandbox>>,
    ) -> io::Result<Self> {
        let udp = (!socket.is_listener()?)
            .then(|| socket.try_clone())
            .transpose()?;
        let listener = Arc::new(Listener {
            service: Arc::clone(service),
            address: address_of(&socket)?,
            socket,
            sandbox,
            leases: Arc::clone(leases),
            stopped: Waker::new()?,
        });
        let served = Arc::clone(&listener);
        let thread = thread::Builder::new().name("names".to_owned());
        let thread = thread.spawn(move || match udp {
            Some(udp) => served.answer_all(&udp.into()),
            None => served.accept_all(),
        })?;
        Ok(Self {
            listener,
            thread: Some(thread),
        })
    }

    pub(super) fn socket(&self) -> Arc<Socket> {
        Arc::clone(&self.listener.socket)
    }

    /// Whether its thread has panicked.
    pub(super) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.listener.stopped.wake();
        // A panic is in the log already.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Listener {
    /// Waits for a query or a connection. Returns false if the server is stopped.
    fn wait(&self, limit: Option<Duration>) -> bool {
        let both = [self.stopped.as_fd(), self.socket.as_fd()];
        let mut both = both.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut both, limit).is_ok() && both[0].any() != Some(true)
    }

    fn flow(&self, client: SocketAddr, is_tcp: bool) -> Flow {
        Flow {
            client,
            server: self.address,
            is_tcp,
            sandbox: self.sandbox.clone(),
        }
    }

    fn answer_all(self: &Arc<Self>, socket: &UdpSocket) {
        let mut buffer = [0; LONGEST as usize];
        while self.wait(None) {
            let Ok((len, client)) = socket.recv_from(&mut buffer) else {
                continue;
            };
            let Some(query) = Query::parse(&buffer[..len]) else {
                self.service.names.count(Counted::Invalid);
                continue;
            };
            let flow = self.flow(client, false);
            if let Some(reply) = self.service.answer_at_once(&query, &flow) {
                self.send(&reply, client);
                continue;
            }
            let datagram = buffer[..len].to_vec();
            self.spawn_bounded(Some(client), None, move |own| {
                let reply = Query::parse(&datagram).and_then(|query| {
                    let reply = own.service.answer(&query, &datagram, &flow);
                    reply.or_else(|| own.service.pass_on(&query, &datagram, &flow))
                });
                reply.inspect(|reply| own.send(reply, client));
            });
        }
    }

    fn send(&self, reply: &[u8], client: SocketAddr) {
        if self.sandbox.is_none() && message::is_truncated(reply) {
            self.leases.renew(Lease::Truncated);
        }
        self.socket
            .send_to(reply, &client.into())
            .or_warn("cannot send a DNS reply");
    }

    fn accept_all(self: &Arc<Self>) {
        let is_for_containers = self.sandbox.is_some() || !self.address.ip().is_loopback();
        let renew = |lease| {
            let is_wanted = self.sandbox.is_some() || self.service.wants_tcp.load(Relaxed);
            // Without a thread for them, connections go to the resolver.
            let has_room = self.service.names.threads.has_room(self.holder(None));
            if is_for_containers && is_wanted && has_room {
                self.leases.renew(lease);
            }
        };
        let limit = is_for_containers.then_some(Lease::RENEWAL);
        while self.wait(limit) {
            renew(Lease::Containers);
            match self.socket.accept() {
                Ok((stream, client)) => {
                    let stream = Arc::new(TcpStream::from(stream));
                    self.spawn_bounded(client.as_socket(), Some(Arc::clone(&stream)), move |own| {
                        own.serve_connection(&stream)
                            .ignore("the client sees its connection close");
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Such as a lack of descriptors.
                failed @ Err(_) => {
                    failed.or_warn("cannot accept a DNS connection");
                    thread::sleep(Duration::from_millis(10));
                }
            }
        }
        if self.service.names.is_handed_over.load(Relaxed) {
            renew(Lease::Handover);
        }
    }

    /// Answers the queries of a connection, and relays those that are not for weft.
    fn serve_connection(&self, client: &TcpStream) -> io::Result<()> {
        let flow = &self.flow(client.peer_addr()?, true);
        client.set_read_timeout(Some(IDLE))?;
        client.set_write_timeout(Some(IDLE))?;
        client.set_nodelay(true)?;
        let writer = Mutex::new(client);
        let write = |message: &[u8]| write_framed(*writer.lock().ok()?, message);
        thread::scope(|scope| {
            let relay = || {
                let resolver = self.service.connect_resolver(flow, true)?;
                resolver.set_read_timeout(Some(IDLE)).ok()?;
                let replies = TcpStream::from(resolver.try_clone().ok()?);
                let copy = move || {
                    while read_framed(&replies)
                        .and_then(|reply| write(&reply))
                        .is_some()
                    {}
                    client
                        .shutdown(Shutdown::Read)
                        .ignore("the client may have gone");
                };
                thread::Builder::new().spawn_scoped(scope, copy).ok()?;
                Some(TcpStream::from(resolver))
            };
            let mut resolver = None;
            while let Some(message) = read_framed(client) {
                let query = Query::parse(&message);
                let sent = match query.and_then(|query| self.service.answer(&query, &message, flow))
                {
                    Some(reply) => write(&reply),
                    None => {
                        self.service.names.count(Counted::PassedOn);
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

    /// A client gains no threads by using several of its own addresses.
    fn holder(&self, client: Option<SocketAddr>) -> Holder {
        let is_shared = self.sandbox.is_none() && !self.address.ip().is_loopback();
        Holder {
            socket: self.socket.as_raw_fd(),
            address: client.filter(|_| is_shared).map(|client| client.ip()),
        }
    }

    /// Runs a job that waits in a thread, unless the client has its share of them already.
    fn spawn_bounded(
        self: &Arc<Self>,
        client: Option<SocketAddr>,
        connection: Option<Arc<TcpStream>>,
        job: impl FnOnce(&Self) + Send + 'static,
    ) {
        let (own, names) = (Arc::clone(self), &self.service.names);
        let Some(permit) = names.threads.admit(self.holder(client), connection) else {
            return names.count(Counted::Overflow);
        };
        let has_evicted = permit.has_evicted;
        let thread = thread::Builder::new().spawn(move || {
            job(&own);
            drop(permit);
        });
        if thread.or_warn("cannot start a thread for DNS").is_none() || has_evicted {
            names.count(Counted::Overflow);
        }
    }
}
