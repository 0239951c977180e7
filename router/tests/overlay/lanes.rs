//! Encrypted streams take lanes and source ports of their own, and small flows take neither.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use etherparse::{SlicedPacket, TransportSlice};
use lab::layout::IFNAME;
use lab::world::{Node, World};
use wire::sleeve::{self, Lane};

use crate::cluster::{
    assert_all_reach, cluster, counter, eventually, nft, packets, pings_soon, v4,
};
use crate::encrypted::{Password, status};
use crate::hostile::StopOnDrop;

const STREAMS: usize = 4;

/// The firewall comes while the streams run, and passes large datagrams only from the sleeve port.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn lanes_leave_from_own_ports_where_these_pass() {
    let password = Password::new("a password for lanes");
    let [flag, file] = password.args();
    let world = cluster(2, 1, &["--queues", "2", flag, file]);
    wait_for(&world, &BTreeSet::from([(Lane::EXPRESS, false)]));
    let (client, server) = (&world.pods[0], &world.pods[1]);
    let listener = server.netns.run(|| TcpListener::bind((v4(server), 0)));
    let listener = listener.unwrap().unwrap();
    let address = listener.local_addr().unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stopping = StopOnDrop(&stop);
        // A stream that begins beside a busy one gets its queue by its random port.
        let streams = [(); STREAMS].map(|()| {
            let near = client.netns.run(|| TcpStream::connect(address));
            (near.unwrap().unwrap(), listener.accept().unwrap().0)
        });
        for (mut near, mut far) in streams {
            let (stop, mut block) = (&stop, vec![0; 1 << 20]);
            near.set_write_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            far.set_read_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            let sent = block.clone();
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    _ = near.write(&sent);
                }
            });
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    _ = far.read(&mut block);
                }
            });
        }
        let bulk = |own| BTreeSet::from([0, 1].map(|index| (Lane::bulk(index), own)));
        wait_for(&world, &bulk(true));
        nft(
            &world.nodes[1].netns,
            "table inet host { chain input {
                type filter hook input priority 0; udp dport 6783 udp sport != 6783 meta length > 1400 drop
            }; }",
        );
        wait_for(&world, &bulk(false));
        // With one source port, only the lane can tell the workers apart.
        let mut before = work(&world.nodes[1]);
        eventually("both workers decrypt", || {
            let after = work(&world.nodes[1]);
            let [one, two] = [0, 1].map(|worker| after[worker] - before[worker]);
            // Each sample has 100 ms of CPU time, however long that takes.
            if one + two < 100_000_000 {
                return false;
            }
            before = after;
            one.min(two) * 2 > one.max(two)
        });
        assert_all_reach(&world);
    });
    for reason in ["drop_seal_too_old", "drop_seal_replayed", "drop_peer_runt"] {
        assert_eq!(counter(&status(&world, 1), reason), 0, "{reason}");
    }
}

/// Nanoseconds of CPU time of the workers for streams.
fn work(node: &Node) -> [u64; 2] {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.router_pid().unwrap()));
    let threads = Vec::from_iter(threads.unwrap().flatten().map(|thread| thread.path()));
    let read = |thread: &PathBuf, file| std::fs::read_to_string(thread.join(file)).ok();
    ["worker-1\n", "worker-2\n"].map(|name| {
        let is_it = |thread: &&PathBuf| read(thread, "comm").as_deref() == Some(name);
        let times = read(threads.iter().find(is_it).unwrap(), "schedstat").unwrap();
        times.split(' ').next().unwrap().parse().unwrap()
    })
}

/// Pings until the first node has sent large datagrams in these lanes, from own ports or not.
fn wait_for(world: &World, wanted: &BTreeSet<(Lane, bool)>) {
    let mut seen = BTreeSet::new();
    let mut socket = packets(&world.nodes[0].netns, IFNAME);
    eventually("the lanes are seen", || {
        pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 1100);
        for _ in 0..1000 {
            let Some(packet) = socket.recv(Duration::from_millis(10)).unwrap() else {
                break;
            };
            let sent = SlicedPacket::from_ethernet(packet.bytes)
                .ok()
                .filter(|_| packet.outgoing);
            if let Some(TransportSlice::Udp(udp)) = sent.and_then(|packet| packet.transport)
                && udp.payload().len() > 1000
            {
                let (lane, own) = (
                    Lane::of(udp.payload()),
                    udp.source_port() != sleeve::DEFAULT_PORT,
                );
                assert!(lane >= Lane::BULK || !own, "{lane:?} has its own port");
                seen.insert((lane, own));
            }
        }
        seen.is_superset(wanted)
    });
}
