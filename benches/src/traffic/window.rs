//! Sends UDP packets without loss, because the sender waits for the receiver. So the result is the
//! number of packets that pass, not of those that are dropped. Both are threads of this process,
//! and the receiver's counter serves as acknowledgement.

use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use hostnet::poll::{PollFd, PollFlags, poll};
use hostnet::udp::{self, Datagram, RecvBatch, UdpOptions};

use super::{Arrived, BATCH, Ends, PATIENCE};

/// When to stop.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Until {
    /// After this number of packets.
    Packets(u64),
    /// At this time.
    Elapsed(Duration),
}

/// Maximum number of packets in transit. It is twice the size of a batch, so that both sides are
/// busy, and fits all socket buffers.
pub(crate) const WINDOW: usize = 2 * BATCH;
/// Maximum payload in transit. Without root, `net.core.rmem_max` limits a socket's buffer, often to
/// 208 KB.
const WINDOW_BYTES: usize = 128 * 1024;
/// In a timed run whose first packet has arrived, a packet counts as lost after this time.
const LOST: Duration = Duration::from_millis(100);

/// Sends packets with `payload` bytes on one flow, with at most `window` (2 to [`WINDOW`]) in
/// transit.
pub(crate) fn windowed(
    ends: Ends<'_>,
    payload: usize,
    window: usize,
    until: Until,
) -> anyhow::Result<Arrived> {
    let window = window.min(WINDOW_BYTES / payload.max(1));
    let options = UdpOptions {
        gro: false,
        recv_buffer: 4 << 20,
        ..UdpOptions::new(SocketAddr::new(ends.address, 0))
    };
    let receiver = ends.to.run(|| udp::UdpSocket::bind(&options))??;
    let from = UdpOptions {
        gro: false,
        ..UdpOptions::new(SocketAddr::from(([0, 0, 0, 0], 0)))
    };
    let sender = ends.from.run(|| udp::UdpSocket::bind(&from))??;
    let (stop, received) = (AtomicBool::new(false), AtomicU64::new(0));
    let this = thread::current();
    let (sent, elapsed) = thread::scope(|scope| {
        scope.spawn(|| receive(&receiver, &received, &stop, &this));
        let done = send(
            &sender,
            receiver.local_addr(),
            payload,
            window,
            until,
            &received,
        );
        stop.store(true, Relaxed);
        done
    });
    let packets = received.into_inner();
    Ok(Arrived {
        bytes: packets * payload as u64,
        packets,
        sent,
        elapsed,
    })
}

/// Returns the number of packets sent, and the time until the last one arrived or was lost.
fn send(
    sender: &udp::UdpSocket,
    dest: SocketAddr,
    payload: usize,
    window: usize,
    until: Until,
    received: &AtomicU64,
) -> (u64, Duration) {
    let bytes = vec![0x33; payload];
    let datagram = Datagram {
        dest,
        bytes: &bytes,
        segment: 0,
    };
    // Sends half a window at a time. With single packets, the cost of system calls would dominate.
    let batch = vec![datagram; (window / 2).clamp(1, BATCH)];
    let (half, window) = (batch.len(), window as u64);
    let started = Instant::now();
    let (mut sent, mut lost) = (0, 0);
    let (mut heard, mut at) = (0, started);
    loop {
        let now = Instant::now();
        let arrived = received.load(Relaxed);
        let patience = match until {
            Until::Elapsed(_) if arrived > 0 => LOST,
            _ => PATIENCE,
        };
        if arrived > heard {
            (heard, at) = (arrived, now);
        } else if now - at > patience {
            lost = sent - arrived;
            at = now;
        }
        let under_way = sent.saturating_sub(arrived + lost);
        let left = match until {
            Until::Packets(count) => count - sent,
            // On a busy machine, the time can be over before the first packet.
            Until::Elapsed(_) if sent == 0 && now < started + PATIENCE => u64::MAX,
            Until::Elapsed(duration) if now < started + duration => u64::MAX,
            Until::Elapsed(_) => 0,
        };
        if left == 0 && under_way == 0 {
            return (sent, now - started);
        }
        let room = usize::try_from(left.min(window.saturating_sub(under_way))).unwrap_or(half);
        if room >= half || (room > 0 && left < half as u64) {
            // With a full buffer, nothing is sent, and the next turn tries again.
            let went = sender.send_batch(&batch[..room.min(half)]).unwrap_or(0);
            sent += went as u64;
            if went > 0 {
                continue;
            }
        }
        thread::park_timeout(Duration::from_millis(1));
    }
}

fn receive(receiver: &udp::UdpSocket, received: &AtomicU64, stop: &AtomicBool, sender: &Thread) {
    let mut batch = RecvBatch::new(BATCH);
    while !stop.load(Relaxed) {
        match receiver.recv_batch(&mut batch) {
            Ok(packets) => {
                received.fetch_add(packets as u64, Relaxed);
                sender.unpark();
            }
            Err(_) => {
                let mut ready = [PollFd::new(receiver.as_fd(), PollFlags::POLLIN)];
                let _ = poll(&mut ready, Some(Duration::from_millis(10)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hostnet::netns::NetNs;

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn over_loopback_every_packet_arrives() {
        let here = NetNs::current().unwrap();
        let ends = Ends {
            from: &here,
            to: &here,
            address: [127, 0, 0, 1].into(),
        };
        let arrived = windowed(ends, 100, WINDOW, Until::Packets(1001)).unwrap();
        assert_eq!((arrived.sent, arrived.packets), (1001, 1001));
        assert_eq!(arrived.bytes, 100_100);
        let few = windowed(ends, 100, 4, Until::Packets(7)).unwrap();
        assert_eq!((few.sent, few.packets), (7, 7));
        let timed = windowed(ends, 100, WINDOW, Until::Elapsed(Duration::from_millis(20))).unwrap();
        assert!(timed.packets > 0);
        assert_eq!(timed.sent, timed.packets);
    }
}
