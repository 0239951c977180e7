use std::time::Duration;

use hostnet::PacketSocket;

use crate::world::{PATIENCE, pair};

/// An ethertype for experiments (IEEE 802 local experimental 1).
const EXPERIMENT: [u8; 2] = [0x88, 0xb5];

fn frame(tag: &[u8]) -> Vec<u8> {
    let mut frame = vec![0xff; 6];
    frame.extend([2, 0, 0, 0, 0, 1]);
    frame.extend(tag);
    frame.extend(EXPERIMENT);
    frame.extend([0x5a; 50]);
    frame
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn frames_are_unchanged_and_have_a_direction() {
    let (a, b, made) = pair(&[], &[]);
    let from = a.run(|| PacketSocket::bind(made.host).unwrap());
    // A socket does not receive its own frames.
    let mut beside = a.run(|| PacketSocket::bind(made.host).unwrap());
    let mut to = b.run(|| PacketSocket::bind(made.peer).unwrap());
    // Without tag, with a VLAN tag, and with an additional service tag.
    let tags = [
        &[][..],
        &[0x81, 0, 0x20, 7],
        &[0x88, 0xa8, 0, 9, 0x81, 0, 0x20, 7],
    ];
    for sent in tags.map(frame) {
        from.send(&sent).unwrap();
        for (socket, outgoing) in [(&mut to, false), (&mut beside, true)] {
            loop {
                let packet = socket.recv(PATIENCE).unwrap().expect("the frame comes");
                // Ignore the kernel's own multicast.
                if packet.bytes.get(6..12) == sent.get(6..12) {
                    assert_eq!(packet.bytes, sent);
                    assert_eq!((packet.outgoing, packet.truncated), (outgoing, false));
                    break;
                }
            }
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn receiving_ends_with_the_timeout() {
    let (a, _b, _) = pair(&[], &[]);
    let mut socket = a.run(|| PacketSocket::bind(1).unwrap());
    assert!(socket.recv(Duration::from_millis(20)).unwrap().is_none());
    assert!(a.run(|| PacketSocket::bind(4711)).is_err());
}
