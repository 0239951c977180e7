//! Traffic that runs through an event: numbered datagrams each way, an open TCP connection, and a
//! denied client that keeps trying.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::world::WARM_UP_PACKETS;

use crate::cluster::{Cluster, PATIENCE, shell, wait};
use crate::probe::Ends;
use crate::values::Keeps;

const PACE: Duration = Duration::from_millis(20);
/// Keeps TCP from waiting much longer than an outage lasts. Kernels before 6.15 lack the limit.
const NO_BACKOFF: &str = "sysctl -qe net.ipv4.tcp_rto_max_ms=1000 net.ipv4.tcp_retries2=200";

/// Lets the case's event happen, and checks what the event has to keep.
pub(crate) fn through_event(cluster: &mut Cluster) -> Result<()> {
    let event = cluster.case.event;
    let most_lost = match event.keeps {
        keeps if keeps >= Keeps::Packets && cluster.carrier().is_kernel() => 0,
        Keeps::Forwarded(most) => most,
        Keeps::Connections | Keeps::Policies | Keeps::Packets => usize::MAX,
    };
    let is_denied = event.keeps >= Keeps::Policies && cluster.case.settings.guarded;
    shell(&cluster.client().netns, NO_BACKOFF)?;
    let flows = cluster.families().map(|family| Flow::open(cluster, family));
    let mut flows = flows.collect::<Result<Vec<_>>>()?;
    for _ in (0..WARM_UP_PACKETS).filter(|_| cluster.case.path.shortcut) {
        flows.iter_mut().try_for_each(Flow::step)?;
        thread::sleep(PACE);
    }
    thread::scope(|scope| {
        let happening = scope.spawn(|| (event.happen)(cluster));
        while !happening.is_finished() {
            flows.iter_mut().try_for_each(Flow::step)?;
            thread::sleep(PACE);
        }
        happening.join().expect("the event does not panic")
    })
    .and_then(|()| cluster.settle())
    .context("during the event")?;
    for flow in &mut flows {
        wait(|| flow.check_arrived(most_lost))?;
        let passed = flow.denied.received.len();
        ensure!(
            !is_denied || passed == 0,
            "{passed} datagrams of the denied client have arrived"
        );
    }
    Ok(())
}

/// The traffic of one family. All sockets are non-blocking.
struct Flow {
    there: Datagrams,
    back: Datagrams,
    denied: Datagrams,
    connection: [TcpStream; 2],
    /// Bytes that the connection has accepted and not delivered yet.
    pending: usize,
}

struct Datagrams {
    from: UdpSocket,
    to: UdpSocket,
    target: SocketAddr,
    sent: u32,
    received: BTreeSet<u32>,
    doubled: usize,
}

impl Flow {
    fn open(cluster: &Cluster, family: usize) -> Result<Self> {
        let allowed = Ends::of(cluster.client(), cluster.server(), family);
        // This also waits until the server's node knows the client's labels.
        let connection = allowed.tcp(PATIENCE)?.context("TCP does not connect")?;
        for end in &connection {
            end.set_nonblocking(true)?;
        }
        let (near, far, target) = allowed.udp()?;
        let back = (far.try_clone()?, near.try_clone()?, near.local_addr()?);
        let denied = Ends::of(cluster.stranger(), cluster.server(), family);
        Ok(Self {
            there: Datagrams::new((near, far, target))?,
            back: Datagrams::new(back)?,
            denied: Datagrams::new(denied.udp()?)?,
            connection,
            pending: 0,
        })
    }

    fn step(&mut self) -> Result<()> {
        self.there.send();
        // The server only answers, or a policy would take it for the client.
        if !self.there.received.is_empty() {
            self.back.send();
        }
        self.denied.send();
        self.pending += transferred(self.connection[0].write(&[0; 100]))?;
        self.receive()
    }

    fn receive(&mut self) -> Result<()> {
        for datagrams in [&mut self.there, &mut self.back, &mut self.denied] {
            datagrams.receive();
        }
        self.pending -= transferred(self.connection[1].read(&mut vec![0; self.pending + 1]))?;
        Ok(())
    }

    fn check_arrived(&mut self, most_lost: usize) -> Result<()> {
        self.receive()?;
        for Datagrams {
            sent,
            received,
            target,
            doubled,
            ..
        } in [&self.there, &self.back]
        {
            ensure!(*doubled == 0, "{doubled} datagrams reached {target} twice");
            let lost: Vec<_> = (0..*sent).filter(|n| !received.contains(n)).collect();
            ensure!(
                lost.len() <= most_lost,
                "{} of {sent} datagrams to {target} are lost, from number {} to {}, one every {PACE:?}",
                lost.len(),
                lost[0],
                lost[lost.len() - 1]
            );
        }
        ensure!(self.pending == 0, "the open connection stalls");
        Ok(())
    }
}

impl Datagrams {
    fn new((from, to, target): (UdpSocket, UdpSocket, SocketAddr)) -> Result<Self> {
        from.set_nonblocking(true)?;
        to.set_nonblocking(true)?;
        Ok(Self {
            from,
            to,
            target,
            sent: 0,
            received: BTreeSet::new(),
            doubled: 0,
        })
    }

    fn send(&mut self) {
        // A datagram that cannot be sent shows as lost.
        let _ = self.from.send_to(&self.sent.to_be_bytes(), self.target);
        self.sent += 1;
    }

    fn receive(&mut self) {
        let mut number = [0; 4];
        while self.to.recv(&mut number).is_ok() {
            self.doubled += usize::from(!self.received.insert(u32::from_be_bytes(number)));
        }
    }
}

/// The bytes that a non-blocking call has moved.
fn transferred(result: std::io::Result<usize>) -> Result<usize> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        result => result.context("the open connection breaks"),
    }
}
