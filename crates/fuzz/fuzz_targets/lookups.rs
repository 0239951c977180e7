//! The packets of resolvers, as policies by DNS name read them.

#![no_main]

#[path = "../../../router/src/policies/lookups/answer.rs"]
mod answer;
#[path = "../../../router/src/policies/lookups/packets.rs"]
mod packets;

use answer::{Answer, MAX_ALIASES};
use etherparse::PacketBuilder;
use packets::Packets;

fn check(message: &[u8]) {
    let Some(answer) = Answer::parse(message) else {
        return;
    };
    assert!(!answer.addresses.is_empty() && answer.addresses.len() <= message.len() / 15);
    assert!((1..=MAX_ALIASES + 1).contains(&answer.names.len()));
    // Names are printed, and matched by their suffixes.
    for label in answer.names.iter().flat_map(|name| name.split('.')) {
        let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        assert!(!label.is_empty() && label.bytes().all(is_plain));
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    check(bytes);
    let mut packets = Packets::default();
    drop(packets.read(bytes));
    // Segments, each after four bytes: flags and port, the sequence number, and the length.
    let mut rest = bytes;
    while let Some((&[flags, high, low, len], tail)) = rest.split_first_chunk() {
        let payload;
        (payload, rest) = tail.split_at(tail.len().min(len.into()));
        let sequence = i32::from(i16::from_be_bytes([high, low])).cast_unsigned();
        let ip = PacketBuilder::ipv4([192, 0, 2, 53], [10, 32, 0, 2], 9);
        let tcp = ip.tcp(53, (flags >> 2).into(), sequence, 1);
        let tcp = match flags & 3 {
            0 => tcp,
            1 => tcp.syn(),
            2 => tcp.fin(),
            _ => tcp.rst(),
        };
        let mut packet = Vec::new();
        tcp.write(&mut packet, payload).expect("it is short");
        let messages = packets.read(&packet).into_iter().flat_map(|(_, all)| all);
        messages.for_each(|message| check(&message));
    }
    assert_eq!(packets.evicted, 0);
    assert_eq!(
        Packets::resume(packets.positions()).positions(),
        packets.positions()
    );
});
