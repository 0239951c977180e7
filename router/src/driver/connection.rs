//! A control connection: a reader task, a writer task and a queue.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use mesh::Slowdown;
use mesh::noise::{RecordOpener, RecordSealer, Secured};
use mesh::{ConnId, Input, MAX_MESSAGE, PREAMBLE_LEN};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Report;
use crate::reconcile::liveness::Loops;

/// Bytes read at a time.
pub(super) const READ_LEN: usize = 16 << 10;
/// Bytes queued for a peer: a few of the largest messages.
const QUEUE_BYTES: usize = 4 * MAX_MESSAGE;
/// Overhead of a queued message in bytes. Many messages are smaller than this.
const MESSAGE_COST: usize = 64;
/// Bytes that a peer may send at once before [`RATE`] applies. Twice the tables of a network of
/// 5,000 nodes.
const BURST: f64 = 8e6;
/// Bytes read per second from a peer that sends continuously. The rest waits on its side, so that
/// other peers get their turn.
const RATE: f64 = 2e6;
/// A starved router writes to all connections together at this interval, times its slowdown.
const GATHERING_INTERVAL: Duration = Duration::from_millis(100);
/// Half of the shortest time that peers wait for an answer.
const MAX_GATHERING_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the kernel to accept a write. After that, the peer counts as stuck.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);

/// A TCP connection and its encryption.
#[derive(Debug)]
pub(super) struct Transport {
    pub(super) stream: TcpStream,
    pub(super) encryption: Encryption,
}

/// The encryption of a connection.
#[derive(Debug)]
pub(super) enum Encryption {
    /// Not encrypted.
    Plain,
    /// Not encrypted, although this side began a handshake. Contains the data received so far. The
    /// other side already has this side's preamble.
    Resumed(Vec<u8>),
    /// Encrypted. Both sides have the password.
    Sealed(Box<Secured>),
}

/// The outgoing queue of a connection. When dropped, the rest is sent and the connection closed.
#[derive(Debug)]
pub(super) struct Outgoing {
    queue: mpsc::UnboundedSender<Vec<u8>>,
    /// Bytes in the queue. Message sizes differ too much to limit their number instead.
    waiting: Arc<AtomicUsize>,
    writer: JoinHandle<()>,
}

/// The peer does not read what is sent to it.
#[derive(Debug)]
pub(super) struct QueueFull;

impl fmt::Display for QueueFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the peer does not read: more than {} MiB are queued",
            QUEUE_BYTES >> 20
        )
    }
}

impl Outgoing {
    /// Queues bytes, unless the queue is full.
    pub(super) fn push(&self, bytes: Vec<u8>) -> Result<(), QueueFull> {
        let len = bytes.len() + MESSAGE_COST;
        if self.waiting.load(Relaxed) + len > QUEUE_BYTES {
            return Err(QueueFull);
        }
        self.waiting.fetch_add(len, Relaxed);
        self.queue
            .send(bytes)
            .ignore("the reader reports a broken connection");
        Ok(())
    }

    /// Whether the queue is so long that optional messages should be skipped.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.waiting.load(Relaxed) > QUEUE_BYTES / 2
    }

    /// Closes the connection at once and drops the queue.
    pub(super) fn cut(self) {
        self.writer.abort();
    }

    /// Closes the queue. The task ends when everything in it is sent.
    pub(super) fn finish(self) -> JoinHandle<()> {
        self.writer
    }
}

/// Splits a connection into its outgoing queue and a reader that reports to `reports`.
pub(super) fn split(
    conn: ConnId,
    Transport { stream, encryption }: Transport,
    reports: mpsc::Sender<Report>,
    loops: Loops,
) -> (Outgoing, JoinHandle<()>) {
    // Messages are small, and the peer waits for them.
    stream.set_nodelay(true).or_warn("cannot set TCP_NODELAY");
    let (reading, writing) = stream.into_split();
    let (sealer, opener, heard) = match encryption {
        Encryption::Plain => (None, None, None),
        Encryption::Resumed(heard) => (None, None, Some(heard)),
        Encryption::Sealed(secured) => (Some(secured.sender), Some(secured.receiver), None),
    };
    let said = heard.as_ref().map_or(0, |_| PREAMBLE_LEN);
    let (queue, queued) = mpsc::unbounded_channel();
    let waiting = Arc::new(AtomicUsize::new(0));
    let writer = tokio::spawn(write(
        conn,
        writing,
        (sealer, said),
        queued,
        Arc::clone(&waiting),
        reports.clone(),
        loops,
    ));
    let reader = tokio::spawn(read(conn, reading, (opener, heard), reports));
    (
        Outgoing {
            queue,
            waiting,
            writer,
        },
        reader,
    )
}

async fn read(
    conn: ConnId,
    mut stream: OwnedReadHalf,
    (mut opener, heard): (Option<RecordOpener>, Option<Vec<u8>>),
    reports: mpsc::Sender<Report>,
) {
    let mut buffer = vec![0; READ_LEN];
    let mut pace = RateLimit::default();
    if let Some(bytes) = heard {
        let heard = Report::Input(Input::Received { conn, bytes });
        if reports.send(heard).await.is_err() {
            return;
        }
    }
    // First the data that arrived with the handshake.
    let mut early = opener.is_some();
    let reason = loop {
        let read = if early {
            Ok(1)
        } else {
            stream.read(&mut buffer).await
        };
        match read {
            Ok(0) => break "closed by the peer".to_owned(),
            Ok(len) => {
                let received = if early { &[] } else { &buffer[..len] };
                early = false;
                let pause = pace.take(received.len(), Instant::now());
                // Even an empty sleep waits for the timer's next millisecond.
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                let bytes = match &mut opener {
                    None => received.to_vec(),
                    Some(opener) => match opener.open(received) {
                        Ok(bytes) => bytes,
                        Err(error) => break error.to_string(),
                    },
                };
                if reports
                    .send(Report::Input(Input::Received { conn, bytes }))
                    .await
                    .is_err()
                {
                    return;
                }
            }
            Err(error) => break error.to_string(),
        }
    };
    reports
        .send(Report::Input(Input::Closed { conn, reason }))
        .await
        .ignore("fails only when the router stops");
}

async fn write(
    conn: ConnId,
    mut stream: OwnedWriteHalf,
    (mut sealer, mut said): (Option<RecordSealer>, usize),
    mut queue: mpsc::UnboundedReceiver<Vec<u8>>,
    waiting: Arc<AtomicUsize>,
    reports: mpsc::Sender<Report>,
    loops: Loops,
) {
    while let Some(mut bytes) = queue.recv().await {
        let slowdown = loops.slowdown();
        if slowdown > Slowdown::NONE && waiting.load(Relaxed) < READ_LEN && !queue.is_closed() {
            let interval = slowdown.scale(GATHERING_INTERVAL);
            sleep_until(loops.next(interval.min(MAX_GATHERING_INTERVAL))).await;
        }
        let mut cost = bytes.len() + MESSAGE_COST;
        // The messages that have gathered share a packet, and the peer's wake-up.
        while bytes.len() < READ_LEN
            && let Ok(next) = queue.try_recv()
        {
            cost += next.len() + MESSAGE_COST;
            bytes.extend(next);
        }
        let bytes = match &mut sealer {
            None => {
                // Every connection begins with the preamble, which the other side may already have.
                bytes.drain(..std::mem::take(&mut said));
                bytes
            }
            Some(sealer) => sealer.seal(&bytes),
        };
        let report = match timeout(WRITE_DEADLINE, stream.write_all(&bytes)).await {
            Ok(Ok(())) => {
                waiting.fetch_sub(cost, Relaxed);
                continue;
            }
            Ok(Err(error)) => {
                let reason = error.to_string();
                Report::Input(Input::Closed { conn, reason })
            }
            Err(_) => {
                let reason = format!("the peer did not read for {WRITE_DEADLINE:?}");
                Report::Stuck(conn, reason)
            }
        };
        reports
            .send(report)
            .await
            .ignore("fails only when the router stops");
        return;
    }
    // Everything is sent: close the connection. The kernel would retransmit to a dead node for
    // minutes.
    socket2::SockRef::from(stream.as_ref())
        .set_tcp_user_timeout(Some(WRITE_DEADLINE))
        .or_warn("cannot set TCP_USER_TIMEOUT");
    timeout(WRITE_DEADLINE, stream.shutdown())
        .await
        .ignore("the peer may have gone");
}

/// Limits how fast a peer is read.
#[derive(Debug)]
struct RateLimit {
    allowance: f64,
    at: Option<Instant>,
}

impl Default for RateLimit {
    fn default() -> Self {
        Self {
            allowance: BURST,
            at: None,
        }
    }
}

impl RateLimit {
    /// Counts received bytes. Returns how long to wait before processing them.
    fn take(&mut self, len: usize, now: Instant) -> Duration {
        let since = self.at.map_or(Duration::ZERO, |at| now - at);
        self.at = Some(now);
        let gained = self.allowance + since.as_secs_f64() * RATE;
        self.allowance = gained.min(BURST) - len as f64;
        Duration::from_secs_f64((-self.allowance).max(0.0) / RATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flood_is_slowed_down() {
        let mut pace = RateLimit::default();
        let start = Instant::now();
        for _ in 0..400 {
            assert_eq!(pace.take(READ_LEN, start), Duration::ZERO);
        }
        let mut now = start;
        let mut read = 0;
        while now < start + Duration::from_secs(20) {
            now += pace.take(READ_LEN, now) + Duration::from_micros(1);
            read += READ_LEN;
        }
        let rate = read as f64 / 20.0;
        assert!((1.5e6..2.5e6).contains(&rate), "{rate} bytes per second");
        // After a pause, it may send again.
        assert_eq!(
            pace.take(READ_LEN, now + Duration::from_secs(5)),
            Duration::ZERO
        );
    }
}
