//! Writes packets as pcap (draft-ietf-opsawg-pcap), in a thread of its own. So a slow reader does
//! not falsify the packets' times.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use hostnet::errors::ResultExt as _;

/// Maximum bytes that wait for the reader. More packets are lost.
const BACKLOG: usize = 8 << 20;
/// How long the reader may take for them at the end.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);
/// Longest packet that the kernel logs.
const SNAPLEN: u32 = 65535;
/// `LINKTYPE_RAW`: packets begin with their IP header.
const RAW: u32 = 101;

/// A capture file, or a pipe to another program.
#[derive(Debug)]
pub(super) struct Output {
    queue: Sender<Vec<u8>>,
    /// Number of bytes in the queue.
    queued: Arc<AtomicUsize>,
    writer: JoinHandle<io::Result<()>>,
    /// Number of packets that are still wanted.
    wanted: u64,
    captured: u64,
    /// Number of packets that arrived after the end.
    late: u64,
}

impl Output {
    /// Writes the header, and then at most `count` packets.
    pub(super) fn start(file: File, count: Option<u64>) -> io::Result<Self> {
        let (queue, packets) = channel();
        let queued = Arc::new(AtomicUsize::new(0));
        let left = Arc::clone(&queued);
        let writer = thread::Builder::new()
            .name("output".to_owned())
            .spawn(move || write(file, &packets, &left))?;
        Ok(Self {
            queue,
            queued,
            writer,
            wanted: count.unwrap_or(u64::MAX),
            captured: 0,
            late: 0,
        })
    }

    /// Whether more packets are wanted.
    pub(super) fn is_open(&self) -> bool {
        self.wanted > 0 && !self.writer.is_finished()
    }

    /// Adds a packet. `time` is since 1970.
    pub(super) fn add(&mut self, packet: &[u8], time: Duration) {
        if !self.is_open() {
            self.late += 1;
            return;
        }
        let record = record(packet, time);
        if self.queued.load(Relaxed) + record.len() > BACKLOG {
            return;
        }
        self.queued.fetch_add(record.len(), Relaxed);
        self.queue
            .send(record)
            .ignore("if the writer has just ended, end says why");
        self.captured += 1;
        self.wanted -= 1;
    }

    /// Waits until all is written. Returns how many packets were captured, and how many of those
    /// that the kernel has logged were lost.
    pub(super) fn end(self, logged: u64) -> anyhow::Result<(u64, u64)> {
        drop(self.queue);
        let end = Instant::now() + PATIENCE;
        while !self.writer.is_finished() {
            if Instant::now() > end {
                bail!(
                    "the last packets are missing: the program after the pipe does not read them"
                );
            }
            thread::sleep(POLL);
        }
        match self.writer.join() {
            // The reader has seen enough.
            Ok(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
            Ok(written) => written.context("cannot write the packets")?,
            Err(_) => bail!("the thread that writes the packets has panicked"),
        }
        let lost = logged.saturating_sub(self.captured + self.late);
        Ok((self.captured, lost))
    }
}

fn write(mut file: File, packets: &Receiver<Vec<u8>>, queued: &AtomicUsize) -> io::Result<()> {
    file.write_all(&header())?;
    for packet in packets {
        file.write_all(&packet)?;
        queued.fetch_sub(packet.len(), Relaxed);
    }
    Ok(())
}

fn header() -> Vec<u8> {
    const MICROSECONDS: u32 = 0xa1b2_c3d4;
    const VERSION: [u16; 2] = [2, 4];
    let version = VERSION.map(u16::to_le_bytes).concat();
    let rest = [0, 0, SNAPLEN, RAW].map(u32::to_le_bytes).concat();
    [&MICROSECONDS.to_le_bytes()[..], &version, &rest].concat()
}

fn record(packet: &[u8], time: Duration) -> Vec<u8> {
    // Unsigned 32 bits last until 2106.
    let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let len = u32::try_from(packet.len()).unwrap_or(u32::MAX);
    let numbers = [seconds, time.subsec_micros(), len, len].map(u32::to_le_bytes);
    [&numbers.concat(), packet].concat()
}
