//! Packets of a flow stay in order, except when the flow changes its worker. Many flows with
//! numbered packets run in both directions over several queues, workers and sockets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use hostnet::affinity;
use hostnet::netlink::Netlink;
use lab::probe::port;
use lab::world::{Pod, World};

use crate::cluster::{counter, eventually, switched};
use crate::encrypted::Password;
use crate::hostile::StopOnDrop;

/// Flows per pod and family.
const FLOWS: usize = 12;
const LOAD: Duration = Duration::from_secs(2);
/// A flow can join the express worker and leave it. A worker that writes one of its frames just then
/// can undo either for a moment.
const MOST_MOVES: usize = 6;
/// The load lasts until each flow has brought this many packets.
const FEWEST: usize = 100;

/// Workers and senders are pinned to CPUs. A veth queues packets by the sender's CPU, so a thread
/// that moves reorders its packets even without an overlay.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn packets_of_a_flow_stay_in_order() {
    let password = Password::new("a password for lanes");
    let [flag, file] = password.args();
    for args in [
        &["--queues", "4", "--pin-workers", "on"][..],
        &["--queues", "4", "--pin-workers", "on", "--offloads", "off"],
        &["--queues", "4", "--pin-workers", "on", flag, file],
    ] {
        let world = switched(2, 1, args);
        let families = [addresses(&world, v4), addresses(&world, v6)];
        let (stop, complete) = (AtomicBool::new(false), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            let mut receiving = Vec::new();
            let stopping = StopOnDrop(&stop);
            for [a, b] in families {
                // Both directions use the same ports, so they are one flow. The kernel may then
                // move it to another queue.
                let bind = |pod: usize, address| -> Vec<_> {
                    let flows = 0..FLOWS;
                    flows
                        .map(|flow| bind(&world.pods[pod], address, flow))
                        .collect()
                };
                let (of_a, of_b) = (bind(0, a), bind(1, b));
                greet(&of_a, &of_b, [a, b]);
                for (sockets, to) in [(of_a, b), (of_b, a)] {
                    let receivers: Vec<_> =
                        sockets.iter().map(|s| s.try_clone().unwrap()).collect();
                    let (stop, complete) = (&stop, &complete);
                    receiving.push(scope.spawn(move || receive(&receivers, stop, complete)));
                    scope.spawn(move || send(&sockets, to, stop));
                }
            }
            std::thread::sleep(LOAD);
            eventually("all flows bring packets", || {
                complete.load(Relaxed) == receiving.len() * FLOWS
            });
            drop(stopping);
            for receiver in receiving {
                for (flow, seen) in receiver.join().unwrap() {
                    let moves = moves(&seen);
                    assert!(
                        moves <= MOST_MOVES,
                        "{args:?}: flow {flow} moved {moves} times"
                    );
                }
            }
        });
        let status = world.nodes[0].status().unwrap();
        assert!(counter(&status, "tx_datagrams") > 1000);
        assert_eq!(status.overlay.queues, 4);
    }
}

/// How often a packet came before its predecessor. A move does that once: the last packet of the
/// old worker may come after the first of the new one.
fn moves(numbers: &[u64]) -> usize {
    let mut places: Vec<_> = numbers.iter().zip(0..).collect();
    places.sort_unstable();
    places.windows(2).filter(|two| two[0].1 > two[1].1).count()
}

/// One side starts each conversation, and the other answers.
fn greet(first: &[UdpSocket], second: &[UdpSocket], [a, b]: [IpAddr; 2]) {
    for (flow, (first, second)) in first.iter().zip(second).enumerate() {
        for (from, to, address) in [(first, second, b), (second, first, a)] {
            let mut buffer = [0; 8];
            eventually("a greeting arrives", || {
                let sent = from.send_to(&[0; 8], SocketAddr::new(address, port(flow)));
                std::thread::sleep(Duration::from_millis(2));
                sent.is_ok() && to.recv(&mut buffer).is_ok()
            });
        }
    }
}

/// Sends numbered packets on all sockets in turn.
fn send(sockets: &[UdpSocket], to: IpAddr, stop: &AtomicBool) {
    // All senders share one CPU with a worker.
    affinity::pin(affinity::allowed().unwrap()[0]).unwrap();
    let mut payload = [0u8; 200];
    for number in 1u64.. {
        for (flow, socket) in sockets.iter().enumerate() {
            payload[..8].copy_from_slice(&number.to_be_bytes());
            // A full buffer loses a number, which does not affect the order.
            let _ = socket.send_to(&payload, SocketAddr::new(to, port(flow)));
        }
        if stop.load(Relaxed) {
            break;
        }
        // In bursts, so that other threads get to run.
        if number.is_multiple_of(16) {
            std::thread::sleep(Duration::from_micros(500));
        }
    }
}

/// The numbers of each flow in the order of their arrival. `complete` counts the flows with
/// [`FEWEST`] packets.
fn receive(
    sockets: &[UdpSocket],
    stop: &AtomicBool,
    complete: &AtomicUsize,
) -> BTreeMap<usize, Vec<u64>> {
    let mut flows: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    let mut buffer = [0; 256];
    while !stop.load(Relaxed) {
        let mut nothing = true;
        for (flow, socket) in sockets.iter().enumerate() {
            while let Ok(len) = socket.recv(&mut buffer) {
                nothing = false;
                let number = buffer[..len].first_chunk().copied();
                let number = u64::from_be_bytes(number.expect("packets are numbered"));
                let seen = flows.entry(flow).or_default();
                // Late greetings have no number.
                if number > 0 {
                    seen.push(number);
                    complete.fetch_add(usize::from(seen.len() == FEWEST), Relaxed);
                }
            }
        }
        if nothing {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    flows
}

/// A non-blocking socket for a flow.
fn bind(pod: &Pod, address: IpAddr, flow: usize) -> UdpSocket {
    let socket = port::udp(&pod.netns, (address, port(flow))).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

fn port(flow: usize) -> u16 {
    20_000 + u16::try_from(flow).unwrap()
}

fn addresses(world: &World, of: fn(&Pod) -> IpAddr) -> [IpAddr; 2] {
    [of(&world.pods[0]), of(&world.pods[1])]
}

fn v4(pod: &Pod) -> IpAddr {
    pod.address.addr()
}

/// Adds an IPv6 address to the pod and waits until it can be used.
fn v6(pod: &Pod) -> IpAddr {
    let address = IpAddr::from([0xfd77, 0, 0, 0, 0, 0, 0, pod.layout.node]);
    let mut netlink = Netlink::open_in(&pod.netns).unwrap();
    let eth0 = netlink.link("eth0").unwrap().unwrap().index;
    netlink
        .add_address(eth0, format!("{address}/64").parse().unwrap())
        .unwrap();
    eventually("the IPv6 address is not tentative any more", || {
        let bound = pod.netns.run(|| UdpSocket::bind((address, 9)));
        bound.unwrap().is_ok()
    });
    address
}
