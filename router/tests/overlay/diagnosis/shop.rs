//! A small application on three nodes. `web` calls two `api` pods through a Service. The first of
//! them calls a database, a cache and DNS.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use hostnet::netns::NetNs;
use lab::world::{Pod, World};
use socket2::{Domain, Socket, Type};

use crate::cluster::{cluster, nft, v4};
use crate::network_policy::Policies;

/// Indexes of pods: three on each node.
pub(super) const WEB: usize = 0;
pub(super) const CACHE: usize = 1;
pub(super) const SPARE: usize = 2;
pub(super) const API: [usize; 2] = [3, 6];
pub(super) const BULK: usize = 4;
pub(super) const DB: usize = 7;
pub(super) const DNS: usize = 8;
pub(super) const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 20);

/// Pause between two calls of a client, and its patience.
const PACE: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(1);
const TURN: Duration = Duration::from_millis(50);

/// What a server does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Answers,
    /// Its answers come after the client's patience.
    Slow,
    /// It accepts connections and datagrams, and does nothing with them.
    Mute,
    AcceptsNothing,
    Closed,
}

/// A thread in a pod that repeats something until this is dropped.
pub(super) struct Program(Arc<AtomicBool>, Option<JoinHandle<()>>);

impl Program {
    pub(super) fn start(
        pod: &Pod,
        pause: Duration,
        mut turn: impl FnMut() + Send + 'static,
    ) -> Self {
        let netns = NetNs::open(&NetNs::path(&pod.layout.netns)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let run = move || {
            while !is_stopped.load(Relaxed) {
                turn();
                sleep(pause);
            }
        };
        Self(stop, Some(thread::spawn(move || netns.run(run).unwrap())))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
        // Its panic has been printed.
        let _ = self.1.take().map(JoinHandle::join);
    }
}

pub(super) struct Shop {
    _programs: Vec<Program>,
    pub(super) db: Arc<Mutex<Mode>>,
    pub(super) dns: Arc<Mutex<Mode>>,
    pub(super) cache: Arc<Mutex<Mode>>,
    pub(super) world: World,
    pub(super) policies: Policies,
}

impl Shop {
    pub(super) fn open() -> Self {
        let policies = Policies::new();
        let world = cluster(3, 3, &policies.args());
        let pods = &world.pods;
        let [one, two] = API.map(|api| v4(&pods[api]));
        let backends = format!("numgen inc mod 2 map {{ 0: {one}, 1: {two} }}");
        let rules = format!(
            "table ip proxy {{ chain services {{
                type nat hook prerouting priority -100
                ip daddr {SERVICE} dnat to {backends}
            }}; }}"
        );
        nft(&world.nodes[0].netns, &rules);
        // The Service's address needs a route before it can be rejected.
        crate::cluster::sh(
            &world.nodes[0].netns,
            "ip route add default via 10.99.0.254",
        );
        let [api, db, dns, cache] = [(); 4].map(|()| Arc::new(Mutex::new(Mode::Answers)));
        let at = |pod: usize, port| SocketAddr::from((v4(&pods[pod]), port));
        let programs = vec![
            server(&pods[API[0]], 8080, &api),
            server(&pods[API[1]], 8080, &api),
            server(&pods[DB], 5432, &db),
            server(&pods[CACHE], 6379, &cache),
            name_server(&pods[DNS], &dns),
            caller(&pods[WEB], (SERVICE, 8080).into()),
            caller(&pods[API[0]], at(DB, 5432)),
            pool(&pods[API[0]], at(CACHE, 6379)),
            resolver(&pods[API[0]], at(DNS, 53)),
        ];
        Self {
            _programs: programs,
            db,
            dns,
            cache,
            world,
            policies,
        }
    }
}

fn listen(port: u16) -> TcpListener {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).unwrap();
    socket.set_reuse_address(true).unwrap();
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    socket.bind(&address.into()).unwrap();
    socket.listen(2).unwrap();
    socket.into()
}

/// Returns what it receives.
pub(super) fn server(pod: &Pod, port: u16, mode: &Arc<Mutex<Mode>>) -> Program {
    let (mode, mut listener, mut streams) = (Arc::clone(mode), None, Vec::<TcpStream>::new());
    Program::start(pod, TURN, move || {
        let mode = *mode.lock().unwrap();
        match mode {
            Mode::Closed => return listener = None,
            Mode::AcceptsNothing => return,
            Mode::Answers | Mode::Slow | Mode::Mute => {}
        }
        let listener = listener.get_or_insert_with(|| listen(port));
        streams.extend(listener.incoming().map_while(Result::ok));
        if mode == Mode::Slow {
            sleep(TIMEOUT + PACE);
        }
        streams.retain_mut(|stream| {
            stream.set_nonblocking(true).unwrap();
            let mut request = [0; 1000];
            match (mode != Mode::Mute).then(|| stream.read(&mut request)) {
                None => true,
                Some(Ok(len)) => len > 0 && stream.write_all(&request[..len]).is_ok(),
                Some(Err(error)) => error.kind() == ErrorKind::WouldBlock,
            }
        });
    })
}

fn name_server(pod: &Pod, mode: &Arc<Mutex<Mode>>) -> Program {
    let (mode, mut socket) = (Arc::clone(mode), None);
    Program::start(pod, TURN, move || {
        let mode = *mode.lock().unwrap();
        if mode == Mode::Closed {
            return socket = None;
        }
        let socket = socket.get_or_insert_with(|| UdpSocket::bind("0.0.0.0:53").unwrap());
        socket.set_nonblocking(true).unwrap();
        let queries = std::iter::from_fn(|| socket.recv_from(&mut [0; 100]).ok());
        let clients: Vec<_> = queries.map(|(_, client)| client).collect();
        if mode == Mode::Slow {
            sleep(TIMEOUT + PACE);
        }
        for client in clients {
            // weft does not read answers, so this also stands for SERVFAIL.
            let _ = (mode != Mode::Mute).then(|| socket.send_to(b"!", client));
        }
    })
}

fn call(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_all(&[7; 200])?;
    stream.read_exact(&mut [0; 200])
}

/// Opens a connection for each call.
pub(super) fn caller(pod: &Pod, to: SocketAddr) -> Program {
    Program::start(pod, PACE, move || {
        if let Ok(mut stream) = TcpStream::connect_timeout(&to, TIMEOUT) {
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            let _ = call(&mut stream);
        }
    })
}

/// Keeps one connection open, and waits for each answer for as long as it takes.
fn pool(pod: &Pod, to: SocketAddr) -> Program {
    let (mut stream, mut is_waiting) = (None, false);
    Program::start(pod, PACE, move || {
        let connect = || TcpStream::connect_timeout(&to, TIMEOUT).ok();
        stream = stream.take().or_else(connect);
        let Some(stream) = &mut stream else { return };
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        is_waiting = match is_waiting {
            true => stream.read_exact(&mut [0; 200]).is_err(),
            false => call(stream).is_err(),
        };
    })
}

fn resolver(pod: &Pod, to: SocketAddr) -> Program {
    Program::start(pod, PACE, move || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let _ = socket.connect(to).and_then(|()| socket.send(b"?"));
        let _ = socket.recv(&mut [0; 100]);
    })
}

/// Tries one port after the other.
pub(super) fn scanner(pod: &Pod, to: Ipv4Addr) -> Program {
    let mut ports = (1..=300).cycle();
    Program::start(pod, TURN, move || {
        let to = SocketAddr::from((to, ports.next().unwrap()));
        let _ = TcpStream::connect_timeout(&to, TURN);
    })
}

/// Sends about 13 Mb/s, and expects no answer.
pub(super) fn sender(pod: &Pod, to: Ipv4Addr) -> Program {
    let mut socket = None;
    Program::start(pod, TURN / 5, move || {
        let socket = socket.get_or_insert_with(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.set_nonblocking(true).unwrap();
        (0..13).for_each(|_| drop(socket.send_to(&[0; 1250], (to, 9000))));
    })
}
