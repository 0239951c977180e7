//! A byte stream arrives unchanged over underlays with different MTUs that lose packets.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};

use hostnet::netns::NetNs;
use mesh::SplitMix64;
use ring::digest::{Context, SHA256};

use crate::cluster::{PATIENCE, cluster_on, counter, nft};

pub(crate) const MB: usize = 1 << 20;

/// Transfers 1 GB in total, with a loss of one in a thousand datagrams in each direction.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn stream_survives_packet_loss_on_every_mtu() {
    for (mtu, len) in [
        (576, 64 * MB),
        (1280, 128 * MB),
        (1500, 576 * MB),
        (9000, 256 * MB),
    ] {
        let world = cluster_on(2, 1, mtu, &["--datapath", "userspace"]);
        for node in &world.nodes {
            lose(&node.netns);
        }
        println!("underlay MTU {mtu}");
        let (from, to) = (&world.pods[0], &world.pods[1]);
        assert_streams(&from.netns, &to.netns, to.address.addr(), len);
        let status = world.nodes[1].status().unwrap();
        assert_eq!(counter(&status, "bad_checksums"), 0, "underlay MTU {mtu}");
        let state = &status.peers[0].state;
        assert_eq!(*state, control::PeerState::Up, "underlay MTU {mtu}");
    }
}

/// Asserts that a TCP connection carries `len` bytes unchanged. `len` is a multiple of [`MB`].
pub(crate) fn assert_streams(from: &NetNs, to: &NetNs, address: IpAddr, len: usize) {
    let listener = to.run(|| TcpListener::bind((address, 0))).unwrap().unwrap();
    let target = listener.local_addr().unwrap();
    let stream = from.run(|| TcpStream::connect_timeout(&target, PATIENCE));
    let mut sender = stream.unwrap().unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(PATIENCE)).unwrap();
    sender.set_write_timeout(Some(PATIENCE)).unwrap();
    std::thread::scope(|scope| {
        let receiving = scope.spawn(move || {
            let (mut digest, mut buffer) = (Context::new(&SHA256), vec![0; MB]);
            loop {
                match receiver.read(&mut buffer) {
                    Ok(0) => return digest.finish(),
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    read => digest.update(&buffer[..read.unwrap()]),
                }
            }
        });
        let (mut digest, mut random) = (Context::new(&SHA256), SplitMix64::new(7));
        let mut block = vec![0; MB];
        for _ in 0..len / MB {
            for word in block.as_chunks_mut::<8>().0 {
                *word = random.next_u64().to_le_bytes();
            }
            digest.update(&block);
            sender.write_all(&block).unwrap();
        }
        drop(sender);
        assert_eq!(digest.finish().as_ref(), receiving.join().unwrap().as_ref());
    });
}

/// Drops one in a thousand of the overlay's datagrams that a node receives.
fn lose(node: &NetNs) {
    nft(
        node,
        "add table inet loss
         add chain inet loss in { type filter hook prerouting priority -300; }
         add rule inet loss in udp dport 6784 numgen random mod 1000 0 drop",
    );
}
