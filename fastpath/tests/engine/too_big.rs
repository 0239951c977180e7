//! Packets that exceed the link's MTU arrive in shorter segments, or in fragments.

use fastpath::VnetHdr;
use pnet_packet::Packet as _;
use pnet_packet::ipv4::Ipv4Packet;
use proptest::prelude::*;

use crate::frames::{Node, POD_A, POD_B, Tcp, complete, endpoint, forwarding, read, udp_partial};

/// A node that knows [`POD_B`] behind a link of this inner MTU.
fn node(mtu: u16) -> Node {
    let mut node = Node::new(forwarding(mtu, &[1]));
    let hello = [
        &wire::vxlan::header(wire::Vni::DEFAULT)[..],
        &POD_A.0,
        &POD_B.0,
        &[8, 6],
    ]
    .concat();
    node.receive(endpoint(1), &[vec![hello]]);
    node
}

/// The frames that a node sends for one read.
fn frames(node: &mut Node, header: VnetHdr, frame: &[u8]) -> Vec<Vec<u8>> {
    let sent = node.read_tap([read(header, frame)]);
    let datagrams = sent.iter().flat_map(|train| &train.datagrams);
    datagrams.map(|datagram| datagram[8..].to_vec()).collect()
}

#[test]
fn tcp_that_new_headers_would_change_is_fragmented() {
    let tcp = Tcp::new(1_398);
    let (mut signed, mut damaged) = (tcp.partial(), tcp.frame());
    signed[56..58].copy_from_slice(&[29, 10]);
    damaged[100] ^= 1;
    let urgent = Tcp { flags: 0x30, ..tcp };
    for frame in [complete(signed, false, 16), damaged, urgent.frame()] {
        let sent = frames(&mut node(1_200), VnetHdr::PLAIN, &frame);
        assert_eq!([&sent[0][34..], &sent[1][34..]].concat(), frame[34..]);
    }
}

#[test]
fn each_packet_with_df_gets_its_own_identification() {
    let frame = complete(udp_partial(false, 0, (5_000, 53), &[7; 1_422]), false, 6);
    let mut node = node(1_200);
    let [first, second] = [(); 2].map(|()| frames(&mut node, VnetHdr::PLAIN, &frame));
    assert_eq!(first[0][18..20], first[1][18..20]);
    assert_ne!(first[0][18..20], second[0][18..20]);
}

#[test]
fn a_vlan_tag_counts() {
    let frame = Tcp::new(1_398).frame();
    let tagged = [&frame[..12], &[0x81, 0, 0, 42], &frame[12..]].concat();
    let sent = frames(&mut node(1_450), VnetHdr::PLAIN, &tagged);
    assert_eq!(Vec::from_iter(sent.iter().map(Vec::len)), [1_464, 74]);
}

proptest! {
    #[test]
    fn tcp_arrives_as_if_its_sender_knew_the_mtu(
        len in 1_398usize..9_000,
        mtu in 576u16..1_450,
        v6: bool,
        is_gso: bool,
    ) {
        let tcp = Tcp { v6, flags: 0x19, ..Tcp::new(len) };
        let sent = match is_gso {
            true => frames(&mut node(mtu), tcp.header(1_398), &tcp.partial()),
            false => frames(&mut node(mtu), VnetHdr::PLAIN, &tcp.frame()),
        };
        let fitting = tcp.header(mtu - if v6 { 72 } else { 52 });
        prop_assert_eq!(sent[0].len(), usize::from(mtu) + 14);
        prop_assert_eq!(sent, frames(&mut node(9_000), fitting, &tcp.partial()));
    }

    /// Fragments fit the link and can be reassembled.
    #[test]
    fn fragments_make_up_the_packet(len in 1_200usize..8_000, mtu in 576u16..1_190, df: bool) {
        let payload: Vec<u8> = (0..len).map(|i| (i % 249) as u8).collect();
        let mut frame = complete(udp_partial(false, 7, (5_000, 53), &payload), false, 6);
        frame[20] = u8::from(df) << 6;
        let mut node = node(mtu);
        let sent = node.read_tap([read(VnetHdr::PLAIN, &frame)]);
        let mut whole = vec![0; frame.len() - 34];
        let mut last = 0;
        for datagram in sent.iter().flat_map(|train| &train.datagrams) {
            let ip = Ipv4Packet::new(&datagram[8 + 14..]).unwrap();
            prop_assert!(datagram.len() - 8 - 14 <= usize::from(mtu));
            prop_assert_eq!(usize::from(ip.get_total_length()), datagram.len() - 8 - 14);
            prop_assert_eq!(ip.get_checksum(), pnet_packet::ipv4::checksum(&ip));
            prop_assert!(df || ip.get_identification() == 7);
            let offset = usize::from(ip.get_fragment_offset()) * 8;
            whole[offset..offset + ip.payload().len()].copy_from_slice(ip.payload());
            last += usize::from(ip.get_flags() & 1 == 0);
        }
        prop_assert_eq!(&whole[..], &frame[34..]);
        prop_assert_eq!(last, 1);
    }
}
