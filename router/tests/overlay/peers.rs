//! How routers connect to each other, and which connections they refuse.

use control::PeerState;

use crate::cluster::{assert_all_reach, cluster, eventually};

/// A node learns the other addresses from its first peer.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn one_address_is_enough_to_join() {
    let world = cluster(5, 1, &[]);
    for node in &world.nodes {
        let status = node.status().unwrap();
        let mut names: Vec<_> = status.peers.iter().map(|peer| peer.name.as_str()).collect();
        names.sort_unstable();
        let mut others: Vec<_> = world.nodes.iter().map(|n| n.layout.name.as_str()).collect();
        others.retain(|name| *name != node.layout.name);
        assert_eq!(names, others);
        // A link starts on sleeve if that is answered first.
        eventually("all links are up with the MTU of VXLAN", || {
            let peers = node.status().unwrap().peers;
            peers
                .iter()
                .all(|peer| peer.state == PeerState::Up && peer.mtu == 1450)
        });
        assert!(!status.overlay.encrypted);
    }
    assert_all_reach(&world);
}

/// Oversized messages, garbage and silence only end their own connection (I5, I6).
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn invalid_control_connections_are_closed() {
    use std::io::{Read as _, Write as _};
    let world = cluster(2, 1, &[]);
    let stranger = crate::cluster::Stranger::join(&world, 66);
    let target = (world.nodes[0].layout.address, 6783);
    let speak = |bytes: &[u8]| {
        let stream = stranger.netns.run(|| std::net::TcpStream::connect(target));
        let mut stream = stream.unwrap().unwrap();
        let _ = stream.write_all(bytes);
        stream
            .set_read_timeout(Some(crate::cluster::PATIENCE))
            .unwrap();
        // The router closes the connection, with or without a message.
        let mut rest = Vec::new();
        let ended = stream.read_to_end(&mut rest);
        assert!(
            ended.is_ok() || ended.is_err_and(|e| e.kind() == std::io::ErrorKind::ConnectionReset)
        );
    };
    speak(&[0xff; 4]);
    speak(b"GET / HTTP/1.1\r\nHost: weft\r\n\r\n");
    speak(&[0, 0, 0, 4, 0xff, 0xff, 0xff, 0xff]);
    speak(&[]);
    eventually("both still see each other", || {
        world.nodes.iter().all(|node| {
            node.status()
                .is_ok_and(|s| s.peers.iter().any(|peer| peer.state == PeerState::Up))
        })
    });
    assert_all_reach(&world);
}
