//! Bursts of about a millisecond, in which one thread sends and receives. They show the kernel's
//! time on both nodes, so they only suit paths inside the kernel.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::ensure;
use hostnet::poll::{PollFd, PollFlags, poll};
use hostnet::sysctl;
use hostnet::udp::{Datagram, RecvBatch, UdpOptions, UdpSocket};

use super::{BATCH, Ends, PATIENCE};

/// Connections in a burst.
const CONNECTIONS: u32 = 2;
/// Requests in a burst.
const REQUESTS: u32 = 8;
/// Bytes of a request and of its answer.
const REQUEST_SIZES: [usize; 2] = [200, 1000];
/// Pieces of 64 KB in a burst of a stream.
const PIECES: u32 = 8;
const BURST_SIZE: usize = PIECES as usize * (64 << 10);
/// Minimum, default and maximum of TCP's buffers. A burst has to fit, because nobody reads meanwhile.
const TCP_BUFFERS: &str = "4096 4194304 4194304";

/// All testbeds share it, because the place of its pages in the CPU's cache affects a stream's time.
static BUFFER: Mutex<[u8; BURST_SIZE]> = Mutex::new([0; _]);

/// The sockets for the bursts of one testbed.
pub(crate) struct Bursts<'a> {
    ends: Ends<'a>,
    client: UdpSocket,
    server: UdpSocket,
    listener: TcpListener,
    received: RecvBatch,
    /// The client's and the server's end of an open connection.
    open: [TcpStream; 2],
}

impl<'a> Bursts<'a> {
    /// The flows that stay open: one of UDP and one of TCP.
    pub(crate) const FLOWS: u64 = 2;

    pub(crate) fn open(ends: Ends<'a>) -> anyhow::Result<Self> {
        for (pod, name, value) in [
            (ends.from, "tcp_wmem", TCP_BUFFERS),
            (ends.to, "tcp_rmem", TCP_BUFFERS),
            // BBR would pace a burst with timers. Reno is allowed in every namespace.
            (ends.from, "tcp_congestion_control", "reno"),
            (ends.to, "tcp_congestion_control", "reno"),
        ] {
            pod.run(|| sysctl::write(&format!("net/ipv4/{name}"), value))??;
        }
        let bind = |address| {
            let options = UdpOptions::new(SocketAddr::new(address, 0));
            UdpSocket::bind(&UdpOptions {
                gro: false,
                ..options
            })
        };
        let client = ends.from.run(|| bind(Ipv4Addr::UNSPECIFIED.into()))??;
        let server = ends.to.run(|| bind(ends.address))??;
        let listener = ends.to.run(|| TcpListener::bind((ends.address, 0)))??;
        let target = listener.local_addr()?;
        let connected = ends
            .from
            .run(|| TcpStream::connect_timeout(&target, PATIENCE))??;
        let open = [connected, listener.accept()?.0];
        for end in &open {
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(PATIENCE))?;
            end.set_write_timeout(Some(PATIENCE))?;
        }
        let mut received = RecvBatch::new(BATCH);
        // An answer makes the flow an established one.
        client.send_train(server.local_addr(), &[0], 0)?;
        receive(&server, &mut received, 1)?;
        for greeting in received.iter() {
            server.send_train(greeting.source, &[0], 0)?;
        }
        receive(&client, &mut received, 1)?;
        Ok(Self {
            ends,
            client,
            server,
            listener,
            received,
            open,
        })
    }

    /// The time for a UDP packet with 64 bytes of payload.
    pub(crate) fn packet(&mut self) -> anyhow::Result<Duration> {
        let datagram = Datagram {
            dest: self.server.local_addr(),
            bytes: &[0; 64],
            segment: 0,
        };
        warm(|| {
            let sent = self.client.send_batch(&[datagram; BATCH])?;
            receive(&self.server, &mut self.received, sent)?;
            Ok(sent.try_into()?)
        })
    }

    /// The time for a request and its answer on the open connection.
    pub(crate) fn request(&self) -> anyhow::Result<Duration> {
        warm(|| {
            for _ in 0..REQUESTS {
                exchange(&self.open)?;
            }
            Ok(REQUESTS)
        })
    }

    /// The time for 64 KB on the open connection.
    pub(crate) fn stream(&self) -> anyhow::Result<Duration> {
        let [client, server] = &self.open;
        warm(|| pass(client, server, BURST_SIZE).map(|()| PIECES))
    }

    /// The time to connect, to exchange a request and its answer, and to close.
    pub(crate) fn connection(&self) -> anyhow::Result<Duration> {
        let target = self.listener.local_addr()?;
        let burst = || {
            for _ in 0..CONNECTIONS {
                let ends = [TcpStream::connect(target)?, self.listener.accept()?.0];
                exchange(&ends)?;
                // The server closes first, so that TIME_WAIT does not use up the client's ports.
                ends.into_iter().rev().for_each(drop);
            }
            Ok(CONNECTIONS)
        };
        self.ends.from.run(|| warm(burst))?
    }
}

fn exchange([client, server]: &[TcpStream; 2]) -> anyhow::Result<()> {
    pass(client, server, REQUEST_SIZES[0])?;
    pass(server, client, REQUEST_SIZES[1])
}

fn pass(mut from: &TcpStream, mut to: &TcpStream, len: usize) -> anyhow::Result<()> {
    let mut buffer = BUFFER.lock().unwrap_or_else(PoisonError::into_inner);
    from.write_all(&buffer[..len])?;
    Ok(to.read_exact(&mut buffer[..len])?)
}

/// Runs a burst, which returns its size, to fill the caches. Then times another, per item, without
/// the time in which other programs had the core.
fn warm(mut burst: impl FnMut() -> anyhow::Result<u32>) -> anyhow::Result<Duration> {
    burst()?;
    loop {
        let (before, began) = (waited(), Instant::now());
        let items = burst()?;
        let elapsed = began.elapsed();
        // A wait just outside the burst can be longer than the burst.
        if let Some(running) = elapsed.checked_sub(waited().saturating_sub(before)) {
            return Ok(running / items.max(1));
        }
    }
}

/// How long this thread has waited for a core (Linux's Documentation/scheduler/sched-stats.rst).
fn waited() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = text.split(' ').nth(1).and_then(|field| field.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

fn receive(socket: &UdpSocket, batch: &mut RecvBatch, mut left: usize) -> anyhow::Result<()> {
    let end = Instant::now() + PATIENCE;
    while left > 0 {
        if let Ok(received) = socket.recv_batch(batch) {
            left = left.saturating_sub(received);
        } else {
            ensure!(Instant::now() < end, "{left} packets were lost");
            let mut ready = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
            poll(&mut ready, Some(PATIENCE))?;
        }
    }
    Ok(())
}
