//! Connections end as without the shortcut, although conntrack has missed their sequence numbers.

use std::io::{ErrorKind, Read as _};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::num::NonZeroUsize;
use std::thread;
use std::time::Duration;

use hostnet::nft::{ConnectionEntry, Direction, Nft, Phase, Timeouts};
use lab::interrupt::Interrupt;
use lab::world::{Node, World};
use nix::sys::signal::Signal;
use socket2::{Socket, Type};

use super::lifecycle::{programs, start};
use super::{Talk, Via, address, fast_cluster};
use crate::cluster::{WEFT, eventually, nft, sh};
use crate::kernel_path::settle;

const MB: usize = 1 << 20;

/// Sends megabytes without copying them.
fn transfer(from: &Socket, to: &Socket, megabytes: usize) {
    let file = tempfile::tempfile().unwrap();
    file.set_len(MB as u64).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut left = megabytes * MB;
            while left > 0 {
                let most = NonZeroUsize::new(left.min(MB));
                left -= from.sendfile(&file, 0, most).unwrap();
            }
        });
        let (mut left, mut buffer) = (megabytes * MB, vec![MaybeUninit::uninit(); MB]);
        while left > 0 {
            left -= to
                .recv_with_flags(&mut buffer, nix::libc::MSG_TRUNC)
                .unwrap();
        }
    });
}

/// The conntrack entry of a connection that has taken the shortcut.
fn entry(node: &Node, port: u16) -> Option<ConnectionEntry> {
    let read = || Nft::open()?.liberal_connections(&Timeouts::read());
    let mut entries = node.netns.run(read).unwrap().unwrap().into_iter();
    entries.find(|entry| entry.connection.port == port)
}

fn through_a_service(world: &World, family: usize) -> Talk {
    let server = world.pods.last().unwrap();
    let to = (&server.netns, address(server, family));
    let via = Via::Service(&world.nodes[0]);
    let talk = Talk::open(Type::STREAM, &world.pods[0].netns, to, via);
    talk.speed_up(&world.nodes);
    talk
}

/// Resets one end, and expects that the other notices.
fn reset(end: Socket, mut other: &Socket, case: &str) {
    end.set_linger(Some(Duration::ZERO)).unwrap();
    drop(end);
    let read = other.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(read, Err(ErrorKind::ConnectionReset), "{case}");
}

fn assert_closed(world: &World, port: u16, case: &str) {
    for node in &world.nodes {
        eventually(&format!("{case}: conntrack has seen the end"), || {
            entry(node, port).is_some_and(|entry| entry.connection.phase == Phase::Closed)
        });
    }
}

/// Conntrack compares sequence numbers modulo 4 GB, so the sizes cover each quarter.
#[test]
#[ignore = "needs root: .ci/full"]
fn reset_passes_a_service_after_gigabytes() {
    let world = fast_cluster(2, "direct", &[]);
    for (index, megabytes) in [0, 1500, 3000, 3900, 5000].into_iter().enumerate() {
        for client_resets in [true, false] {
            let Talk {
                client,
                server,
                port,
            } = through_a_service(&world, index % 2);
            let case = format!("{megabytes} MB, the client resets: {client_resets}");
            let (end, other) = match client_resets {
                true => (client, server),
                false => (server, client),
            };
            transfer(&end, &other, megabytes);
            reset(end, &other, &case);
            assert_closed(&world, port, &case);
        }
    }
    let liberal = "sysctl -n net.netfilter.nf_conntrack_tcp_be_liberal";
    assert_eq!(sh(&world.nodes[0].netns, liberal), "0\n");
}

/// The client closes first, so the answer and the reset come after the shortcut has ended.
#[test]
#[ignore = "needs root: .ci/full"]
fn half_closed_connection_ends_after_gigabytes() {
    let world = fast_cluster(1, "vxlan", &[]);
    for resets in [false, true] {
        let Talk {
            client,
            server,
            port,
        } = through_a_service(&world, 0);
        transfer(&server, &client, 3000);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!((&server).read(&mut [0]).unwrap(), 0);
        transfer(&server, &client, 10);
        if resets {
            reset(server, &client, "half closed");
        } else {
            drop(server);
            assert_eq!((&client).read(&mut [0]).unwrap(), 0);
        }
        assert_closed(&world, port, "half closed");
    }
}

/// Conntrack has missed the last acknowledgement, and would forget the entry after five minutes.
/// After a change of the path, that acknowledgement arrives by another port.
#[test]
#[ignore = "needs root: .ci/full"]
fn idle_connection_keeps_its_entry() {
    let world = fast_cluster(2, "vxlan", &[]);
    let [before, after] = [0, 1].map(|family| through_a_service(&world, family));
    thread::sleep(Duration::from_secs(1));
    // The kernel sees the data of each direction, and no later packet.
    before.round_trip(b"last");
    let chain = "chain closed { type filter hook input priority -1; udp dport 6786 drop; }";
    nft(
        &world.nodes[0].netns,
        &format!("table inet other {{ {chain}; }}"),
    );
    settle(&world, None);
    after.round_trip(b"last");
    // Until the router has compared both with their entries.
    thread::sleep(Duration::from_secs(8));
    for (talk, node) in [&before, &after]
        .into_iter()
        .flat_map(|talk| [(talk, 0), (talk, 1)])
    {
        eventually("the entry has the timeout of an open connection", || {
            entry(&world.nodes[node], talk.port).unwrap().left > 3600
        });
    }
}

/// Conntrack gives a UDP flow 120 s instead of 30 only if it sees a packet after the first two seconds.
#[test]
#[ignore = "needs root: .ci/run"]
fn short_udp_stream_keeps_its_entry() {
    let world = fast_cluster(1, "vxlan", &[]);
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[1]);
    talk.speed_up(&world.nodes);
    let [source, destination] =
        [&talk.client, &talk.server].map(|end| end.local_addr().unwrap().as_socket().unwrap());
    let direction = Direction {
        protocol: 17,
        source,
        destination,
    };
    let read = || Nft::open()?.connection(&direction, &Timeouts::read());
    eventually("the entry has the timeout of a stream", || {
        world.nodes[0]
            .netns
            .run(read)
            .unwrap()
            .unwrap()
            .unwrap()
            .left
            > 60
    });
}

/// The next router may have the shortcut or not.
#[test]
#[ignore = "needs root: .ci/full"]
fn reset_passes_during_and_after_a_restart() {
    let mut world = fast_cluster(1, "direct", &[]);
    for shortcut in ["on", "off"] {
        let [during, after] = [0, 1].map(|family| through_a_service(&world, family));
        for talk in [&during, &after] {
            transfer(&talk.server, &talk.client, 3000);
        }
        world.end_router(0, Signal::SIGKILL).unwrap();
        reset(during.server, &during.client, "without a router");
        start(&mut world, WEFT, shortcut);
        world.start_shortcut(&Interrupt::default()).unwrap();
        eventually("the old program is gone", || {
            shortcut == "on" || programs(&world.nodes[0]) == 0
        });
        reset(after.server, &after.client, shortcut);
    }
}
