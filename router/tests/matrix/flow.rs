//! Traffic that runs through an event: numbered datagrams each way, busy and idle TCP connections,
//! and a denied client that keeps trying.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::inside::shell;
use lab::world::WARM_UP_PACKETS;

use crate::cluster::{Cluster, PATIENCE, SERVERS, wait};
use crate::datagrams::Datagrams;
use crate::line::Line;
use crate::probe::{Ends, MARK, capture, carries, marked};
use crate::underlay::{PUBLIC, Shape};
use crate::values::Keeps;

const PACE: Duration = Duration::from_millis(20);
/// The ports on a flow's way that weft 0.4 has left without a `clsact`. Adding it to one drops the
/// packets of about a millisecond.
const NEW_QDISCS: usize = 2;
/// Keeps TCP from waiting much longer than an outage lasts. Kernels before 6.15 lack the limit.
const NO_BACKOFF: &str = "sysctl -qe net.ipv4.tcp_rto_max_ms=1000 net.ipv4.tcp_retries2=200";

/// Lets the case's event happen, and checks what the event has to keep.
pub(crate) fn through_event(cluster: &mut Cluster) -> Result<()> {
    let event = cluster.case.event;
    let most_lost = match event.keeps {
        keeps if keeps >= Keeps::Packets && cluster.carrier().is_kernel() => {
            let is_update = ["update", "last_release"].contains(&event.name);
            NEW_QDISCS * usize::from(is_update && cluster.case.settings.guarded)
        }
        Keeps::Forwarded(most) => most,
        Keeps::Denials | Keeps::Packets => usize::MAX,
    };
    let is_denied = cluster.case.settings.guarded;
    shell(&cluster.client().netns, NO_BACKOFF)?;
    let flows = cluster.families().map(|family| Flow::open(cluster, family));
    let mut flows = flows.collect::<Result<Vec<_>>>()?;
    // Until the shortcut admits the connections.
    for _ in (0..WARM_UP_PACKETS).filter(|_| cluster.case.path.shortcut.is_awaited()) {
        flows.iter_mut().try_for_each(Flow::step)?;
        thread::sleep(PACE);
    }
    let has_vpn = cluster.case.underlay.shape == Shape::Vpn;
    let public = has_vpn.then(|| capture(&cluster.world.nodes[SERVERS].netns, PUBLIC));
    let (mut public, mut leaked) = (public.transpose()?, 0);
    let happened = thread::scope(|scope| {
        let happening = scope.spawn(|| {
            cluster.disturb().context("on the bad line")?;
            (event.happen)(cluster).context("during the event")
        });
        while !happening.is_finished() {
            flows.iter_mut().try_for_each(Flow::step)?;
            if let Some(public) = &mut public {
                leaked += marked(public)?.len();
            }
            thread::sleep(PACE);
        }
        happening.join().expect("the event does not panic")
    });
    let most_lost = most_lost.saturating_add(cluster.line.as_ref().map_or(0, Line::repair));
    happened?;
    cluster.settle().context("after the event")?;
    if let Some(public) = &mut public {
        leaked += marked(public)?.len();
    }
    ensure!(
        leaked == 0,
        "{leaked} packets are readable on the public network"
    );
    for mut flow in flows {
        wait(|| {
            flow.receive()?;
            ensure!(flow.pending == 0, "the open connection stalls");
            Ok(())
        })?;
        flow.datagrams.end(most_lost)?;
        for (speaker, ends) in flow.idle.iter().enumerate() {
            let (first, second) = (&ends[speaker], &ends[1 - speaker]);
            ensure!(
                carries(first, second, MARK) && carries(second, first, MARK),
                "an idle connection fails when the {} speaks first",
                ["client", "server"][speaker]
            );
        }
        let (_, server, _) = flow.denied;
        ensure!(
            !is_denied || server.recv(&mut [0]).is_err(),
            "a datagram of the denied client has arrived"
        );
    }
    Ok(())
}

/// The traffic of one family. The connection is non-blocking.
struct Flow {
    datagrams: Datagrams,
    /// The sockets of the denied client and its server, and the address to send to.
    denied: (UdpSocket, UdpSocket, SocketAddr),
    connection: [TcpStream; 2],
    /// Bytes that the connection has accepted and not delivered yet.
    pending: usize,
    /// Connections that are silent during the event.
    idle: [[TcpStream; 2]; 2],
}

impl Flow {
    fn open(cluster: &Cluster, family: usize) -> Result<Self> {
        let allowed = Ends::of(cluster.client(), cluster.server(), family);
        // This also waits until the server's node knows the client's labels.
        let connect = || allowed.tcp(PATIENCE)?.context("TCP does not connect");
        let (connection, idle) = (connect()?, [connect()?, connect()?]);
        for end in idle.as_flattened() {
            end.set_read_timeout(Some(PATIENCE))?;
        }
        for end in &connection {
            end.set_nonblocking(true)?;
        }
        let denied = Ends::of(cluster.stranger(), cluster.server(), family);
        Ok(Self {
            datagrams: Datagrams::start(cluster.client(), cluster.server(), family)?,
            denied: denied.udp()?,
            connection,
            pending: 0,
            idle,
        })
    }

    fn step(&mut self) -> Result<()> {
        let (client, _, target) = &self.denied;
        // An error is as good as a denial.
        let _ = client.send_to(&[0], target);
        self.pending += transferred(self.connection[0].write(MARK))?;
        self.receive()
    }

    fn receive(&mut self) -> Result<()> {
        self.pending -= transferred(self.connection[1].read(&mut vec![0; self.pending + 1]))?;
        Ok(())
    }
}

/// The bytes that a non-blocking call has moved.
fn transferred(result: std::io::Result<usize>) -> Result<usize> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        result => result.context("the open connection breaks"),
    }
}
