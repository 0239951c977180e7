//! Sends a datagram from one pod to another and back every 10 ms. A run of lost datagrams is an
//! interruption. Tests that use it belong in a filter of `.config/nextest.toml`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lab::world::Pod;

/// Interval of datagrams.
const PACE: Duration = Duration::from_millis(10);
/// The most that counts of the time between two datagrams. The rest is a pause of the sender.
const LONGEST_STEP: Duration = Duration::from_millis(30);
/// Time limit for the last answer.
const LAST: Duration = Duration::from_millis(500);

/// The running measurement, until [`Beat::end`].
pub(crate) struct Beat {
    stop: Arc<AtomicBool>,
    asking: JoinHandle<(Vec<Instant>, UdpSocket)>,
    hearing: JoinHandle<BTreeSet<u32>>,
    echoing: JoinHandle<()>,
}

impl Beat {
    pub(crate) fn start(from: &Pod, to: &Pod) -> Self {
        let bind = |pod: &Pod| {
            let address = SocketAddr::new(pod.address.addr(), 0);
            let socket = pod.netns.run(|| UdpSocket::bind(address)).unwrap().unwrap();
            socket
                .set_read_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            socket
        };
        let (asker, echo) = (bind(from), bind(to));
        asker.connect(echo.local_addr().unwrap()).unwrap();
        let stop = Arc::<AtomicBool>::default();
        let stopped = || {
            let stop = Arc::clone(&stop);
            move || stop.load(Relaxed)
        };
        let over = stopped();
        let echoing = std::thread::spawn(move || {
            let mut buffer = [0; 4];
            while !over() {
                if let Ok((_, from)) = echo.recv_from(&mut buffer) {
                    // Errors are expected during an interruption.
                    let _ = echo.send_to(&buffer, from);
                }
            }
        });
        let (over, ear) = (stopped(), asker.try_clone().unwrap());
        let hearing = std::thread::spawn(move || {
            let (mut heard, mut buffer) = (BTreeSet::new(), [0; 4]);
            while !over() {
                match ear.recv(&mut buffer) {
                    Ok(_) => {
                        heard.insert(u32::from_be_bytes(buffer));
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    // An ICMP error from another node.
                    Err(_) => {}
                }
            }
            heard
        });
        let over = stopped();
        let asking = std::thread::spawn(move || {
            let mut sent = Vec::new();
            while !over() {
                let number = u32::try_from(sent.len()).unwrap();
                sent.push(Instant::now());
                let _ = asker.send(&number.to_be_bytes());
                std::thread::sleep(PACE);
            }
            (sent, asker)
        });
        Self {
            stop,
            asking,
            hearing,
            echoing,
        }
    }

    /// Ends the measurement. Returns the longest interruption.
    pub(crate) fn end(self) -> Duration {
        let ended = Instant::now();
        std::thread::sleep(LAST);
        self.stop.store(true, Relaxed);
        let (sent, _) = self.asking.join().unwrap();
        let heard = self.hearing.join().unwrap();
        self.echoing.join().unwrap();
        // The answers to the very last ones may still be on their way.
        let counts = |(number, at): &(u32, Instant)| *at <= ended || Some(number) <= heard.last();
        let sent = (0..).zip(sent).take_while(counts);
        longest_loss(sent.map(|(number, at)| (at, heard.contains(&number))))
    }
}

/// The longest run of lost datagrams, measured between the answered ones around it.
fn longest_loss(datagrams: impl IntoIterator<Item = (Instant, bool)>) -> Duration {
    let datagrams = Vec::from_iter(datagrams);
    let (mut run, mut longest) = (Duration::ZERO, Duration::ZERO);
    for (&(before, was_answered), &(at, is_answered)) in datagrams.iter().zip(&datagrams[1..]) {
        if was_answered {
            run = Duration::ZERO;
        }
        if !was_answered || !is_answered {
            run += (at - before).min(LONGEST_STEP);
            longest = longest.max(run);
        }
    }
    longest
}

#[test]
fn only_lost_datagrams_are_an_interruption() {
    let start = Instant::now();
    let longest = |datagrams: &[(u32, bool)]| {
        let datagrams = datagrams.iter();
        longest_loss(datagrams.map(|(at, is_answered)| (start + PACE * *at, *is_answered)))
    };
    assert_eq!(longest(&[(0, true), (90, true)]), Duration::ZERO);
    assert_eq!(longest(&[(0, true), (1, false), (2, true)]), PACE * 2);
    assert_eq!(longest(&[(0, false), (1, false), (2, true)]), PACE * 2);
    assert_eq!(longest(&[(0, true), (1, false), (2, false)]), PACE * 2);
    let paused = [(0, true), (90, false), (91, true), (92, false), (93, true)];
    assert_eq!(longest(&paused), LONGEST_STEP + PACE);
}
