//! A bulk lane leaves from its own port only while the peer confirms that port.

use std::sync::Arc;

use fastpath::{Cipher, OpenKey, SealKey, Sealer, SourcePort, Train, VnetHdr};
use proptest::prelude::*;
use wire::Encapsulation;
use wire::sleeve::Lane;

use crate::frames::{Node, Tcp, peer, read, sleeve};
use crate::sealed::{link, node, one, pair, receive};

fn agree(a: &Sealer, b: &Sealer, lanes: bool) {
    let seal = |n| SealKey::new(Cipher::Aes256Gcm, &[n; 32], 1).with_lanes(lanes);
    let open = |n| Some(Arc::new(OpenKey::new(Cipher::Aes256Gcm, &[n; 32], 1)));
    a.set(Some(Arc::new(seal(1))), [open(2), None, None]);
    b.set(Some(Arc::new(seal(2))), [open(1), None, None]);
}

fn datagram(node: &mut Node) -> Vec<u8> {
    let sent = node.read_tap([read(VnetHdr::PLAIN, &Tcp::new(64).frame())]);
    sent[0].datagrams.concat()
}

fn port(node: &Node, bytes: &[u8]) -> SourcePort {
    port_to(2, node, bytes)
}

fn port_to(address: u8, node: &Node, bytes: &[u8]) -> SourcePort {
    let train = Train {
        slot: 0,
        endpoint: sleeve(address),
        encapsulation: Encapsulation::Sleeve,
        socket: 0,
        segment_len: bytes.len(),
        count: 1,
        bytes,
    };
    SourcePort::of(&train, &node.forwarding, node.now)
}

#[test]
fn old_peers_and_relays_get_only_the_sleeve_port() {
    let (mut a, _, seals, opens) = pair();
    agree(&seals, &opens, false);
    let old = datagram(&mut a);
    assert_eq!(port(&a, &old), SourcePort::default());

    let (mut relayed, seals) = link(2, 3);
    relayed.link.relay = Some(peer(3));
    agree(&seals, &opens, true);
    let mut a = node(1, [relayed]);
    let bytes = datagram(&mut a);
    assert_eq!(port(&a, &bytes), SourcePort::default());

    let (onward, seals) = link(2, 2);
    agree(&seals, &opens, true);
    assert_eq!(port(&node(3, [onward]), &bytes), SourcePort::default());
}

proptest! {
    #[test]
    fn own_port_is_used_for_three_seconds_after_a_confirmation(
        passes in prop::collection::vec(any::<bool>(), 1..30),
    ) {
        let (mut a, mut b, seals, opens) = pair();
        agree(&seals, &opens, true);
        for second in 0..passes.len() {
            a.now += 1;
            let bytes = datagram(&mut a);
            let check = port(&a, &bytes).check.unwrap();
            prop_assert_eq!((check.len(), Lane::of(&check)), (1472, Lane::BULK));
            if passes[second] {
                // A NAT may show any source.
                let (came, _) = receive(&mut b, 9, &one(check));
                prop_assert!(came.tap.0.is_empty());
                prop_assert_eq!(came.relayed.0[0].endpoint, sleeve(1));
                let (came, _) = receive(&mut a, 2, &came.relayed.0);
                prop_assert!(came.tap.0.is_empty() && came.relayed.0.is_empty());
            }
            let own = passes[second.saturating_sub(2)..=second].contains(&true);
            prop_assert_eq!(port(&a, &bytes), SourcePort { own, check: None });
        }
        let bytes = datagram(&mut a);
        let elsewhere = port_to(7, &a, &bytes);
        prop_assert!(!elsewhere.own && elsewhere.check.is_some());
    }
}
