//! Sealed links: sending, receiving, and frames that wait for a key.

use std::net::SocketAddr;
use std::sync::Arc;

use fastpath::{
    Arrival, BatchOutputs, Cipher, ControlSink, Datagram, DropReason, KeyEvent, LinkEntry, OpenKey,
    Port, SealKey, Sealer, Train, TrainSink, VnetHdr,
};
use proptest::prelude::*;
use wire::sleeve::{Header, Kind, SEAL_LEN};
use wire::{Encapsulation, Link, PeerId, Protection};

use crate::frames::{
    Came, Node, POD_A, POD_B, Sent, Tcp, Underlay, endpoint, peer, read, sealed_snapshot, sleeve,
};

/// Key events and handshake messages from the engine.
#[derive(Debug, Default)]
pub(crate) struct Told {
    pub(crate) probes: Vec<Vec<u8>>,
    handshakes: Vec<(PeerId, SocketAddr, Vec<u8>)>,
    news: Vec<(PeerId, KeyEvent)>,
    /// The keys for a peer without a link.
    unlinked: Option<(PeerId, Arc<Sealer>)>,
}

impl ControlSink for Told {
    fn probe(&mut self, probe: Arrival<'_>) {
        self.probes.push(probe.frame.to_vec());
    }

    fn handshake(&mut self, from: PeerId, origin: wire::PathEnds, message: &[u8]) {
        let origin = origin.remote;
        self.handshakes.push((from, origin, message.to_vec()));
    }

    fn keys(&mut self, peer: PeerId, news: KeyEvent) {
        self.news.push((peer, news));
    }

    fn sealer(&self, peer: PeerId) -> Option<Arc<Sealer>> {
        let (of, sealer) = self.unlinked.as_ref()?;
        (*of == peer).then(|| Arc::clone(sealer))
    }
}

/// A sleeve link to the peer `to` through `via`, with its sealer.
pub(crate) fn link(to: u8, via: u8) -> (LinkEntry, Arc<Sealer>) {
    let sealer = Arc::new(Sealer::new());
    let link = Link {
        encapsulation: Encapsulation::Sleeve,
        ..Link::vxlan(Some(peer(to)), sleeve(via), 1414)
    };
    (with(link, &sealer), sealer)
}

fn with(link: Link, sealer: &Arc<Sealer>) -> LinkEntry {
    LinkEntry::new(link, Some(Arc::clone(sealer)), Arc::default())
}

pub(crate) fn node(me: u8, links: impl IntoIterator<Item = LinkEntry>) -> Node {
    Node::new(sealed_snapshot(peer(me), links))
}

/// Nodes 1 and 2 without keys, and their sealers.
pub(crate) fn pair() -> (Node, Node, Arc<Sealer>, Arc<Sealer>) {
    let ((to_b, a), (to_a, b)) = (link(2, 2), link(1, 1));
    (node(1, [to_b]), node(2, [to_a]), a, b)
}

/// Sets up a session between two sealers.
fn agree(a: &Sealer, b: &Sealer, epoch: u16) {
    let seal = |n| Some(Arc::new(SealKey::new(Cipher::Aes256Gcm, &[n; 32], epoch)));
    let open = |n| Some(Arc::new(OpenKey::new(Cipher::Aes256Gcm, &[n; 32], epoch)));
    a.set(seal(1), [open(2), None, None]);
    b.set(seal(2), [open(1), None, None]);
}

pub(crate) fn receive(node: &mut Node, from: u8, sent: &[Sent]) -> (Came, Told) {
    let mut told = Told::default();
    let came = receive_with(node, from, sent, &mut told);
    (came, told)
}

fn receive_with(node: &mut Node, from: u8, sent: &[Sent], told: &mut Told) -> Came {
    let mut came = Came::default();
    let mut runs: Vec<_> = sent
        .iter()
        .map(|sent| (sent.datagrams[0].len(), sent.datagrams.concat()))
        .collect();
    let received = runs.iter_mut().map(|(segment_len, bytes)| Datagram {
        local: wire::LocalEnd::default(),
        bytes,
        segment_len: *segment_len,
        source: sleeve(from),
        encapsulation: Encapsulation::Sleeve,
    });
    node.take(
        received,
        &mut BatchOutputs {
            tap: &mut came.tap,
            underlay: &mut came.relayed,
            control: told,
        },
    );
    came
}

pub(crate) fn one(datagram: Vec<u8>) -> Vec<Sent> {
    vec![Sent {
        endpoint: sleeve(2),
        encapsulation: Encapsulation::Sleeve,
        socket: 0,
        datagrams: vec![datagram],
    }]
}

fn small() -> Vec<u8> {
    read(VnetHdr::PLAIN, &Tcp::new(64).frame())
}

#[test]
fn i4_a_super_frame_is_sealed_and_coalesced() {
    let (mut a, mut b, seals, opens) = pair();
    agree(&seals, &opens, 7);
    let tcp = Tcp::new(40 * 1_362);
    let sent = a.read_tap([read(tcp.header(1_362), &tcp.partial())]);
    let [train] = &sent[..] else {
        panic!("{} trains", sent.len());
    };
    assert_eq!(train.datagrams.len(), 40);
    // 1,362 bytes of payload, 32 of TCP, 20 of IP and 14 of Ethernet, plus header and seal: 1,472
    // bytes of UDP in an MTU of 1,500.
    assert_eq!(train.datagrams[0].len(), 1_472);
    assert_eq!(train.datagrams[0].len(), 1_428 + 20 + SEAL_LEN);
    assert_eq!(train.datagrams[0][..4], [2, 16, 0, 7]);
    let text = &tcp.payload[..64];
    for datagram in &train.datagrams {
        assert!(!datagram.windows(64).any(|bytes| bytes == text));
    }
    let (came, told) = receive(&mut b, 1, &sent);
    let [frame] = &came.tap.0[..] else {
        panic!("{} frames", came.tap.0.len());
    };
    assert!(frame.ends_with(&tcp.payload));
    assert_eq!(told.news, [(peer(1), KeyEvent::Used(7))]);
    let totals = a.forwarding.link(0).unwrap().counters.totals();
    assert_eq!((totals.tx_frames, totals.tx_bytes), (40, 40 * 1_428));
    // Replayed datagrams are not delivered.
    let (came, told) = receive(&mut b, 1, &sent);
    assert_eq!((came.tap.0.len(), told.news.len()), (0, 0));
    assert_eq!(b.counters.dropped(DropReason::SealReplayed), 40);
}

/// Counts requests for keys, and keeps trains.
#[derive(Default)]
struct Wanting(Underlay, Vec<PeerId>);

impl TrainSink for Wanting {
    fn send(&mut self, train: Train<'_>) {
        self.0.send(train);
    }

    fn want(&mut self, peer: PeerId) {
        self.1.push(peer);
    }
}

fn egress(node: &mut Node, mut reads: Vec<Vec<u8>>) -> Wanting {
    let mut sink = Wanting::default();
    let reads = reads.iter_mut().map(Vec::as_mut_slice);
    node.send(reads, &mut sink);
    sink
}

fn resume(node: &mut Node) -> Vec<Sent> {
    let mut sink = Wanting::default();
    let links = node
        .forwarding
        .flood()
        .iter()
        .filter_map(|slot| node.forwarding.link(*slot)?.link.peer);
    let peers: Vec<_> = links.collect();
    let mut batch = node.egress(&mut sink);
    for peer in peers {
        batch.resume(peer);
    }
    batch.finish();
    sink.0.0
}

/// The AEAD tag protects the frames, so neither the engine nor the pod's kernel computes full
/// checksums.
#[test]
fn sealed_segments_with_partial_checksums_coalesce_with_complete_ones() {
    let (mut a, mut b, seals, opens) = pair();
    agree(&seals, &opens, 7);
    let cut = Tcp::new(3 * 1_362);
    // A short segment of the same flow follows, with a complete checksum.
    let follows = Tcp {
        sequence: cut.sequence.wrapping_add(3 * 1_362),
        id: cut.id + 3,
        ..Tcp::new(500)
    };
    let whole = read(VnetHdr::PLAIN, &follows.frame());
    let sent = a.read_tap([read(cut.header(1_362), &cut.partial()), whole]);
    let mut datagrams = sent.iter().flat_map(|sent| sent.datagrams.clone());
    let mut first = datagrams.next().unwrap();
    let open = OpenKey::new(Cipher::Aes256Gcm, &[1; 32], 7);
    let segment = Tcp {
        payload: cut.payload[..1_362].to_vec(),
        ..cut.clone()
    };
    assert_eq!(open.open(&mut first).unwrap().frame, segment.partial());

    let (came, _) = receive(&mut b, 1, &sent);
    let joined = Tcp {
        payload: [&cut.payload[..], &follows.payload].concat(),
        ..cut
    };
    assert_eq!(came.tap.0, [read(joined.header(1_362), &joined.partial())]);
    // If the TAP does not accept partial checksums, they are completed.
    b.ingress = fastpath::Ingress::default();
    let sent = a.read_tap([read(joined.header(1_362), &joined.partial())]);
    let (came, _) = receive(&mut b, 1, &sent);
    assert_eq!(came.tap.0.len(), 4);
    assert_eq!(
        came.tap.0[0],
        read(
            VnetHdr::PLAIN,
            &Tcp {
                payload: joined.payload[..1_362].to_vec(),
                ..joined
            }
            .frame()
        )
    );
}

#[test]
fn i4_frames_wait_for_a_key() {
    let (mut a, mut b, seals, opens) = pair();
    let tcp = Tcp::new(3 * 1_362);
    let partial = read(Tcp::new(64).header(1_362), &Tcp::new(64).partial());
    let reads = vec![small(), partial, read(tcp.header(1_362), &tcp.partial())];
    let sink = egress(&mut a, reads);
    assert_eq!(sink.0.0, [], "nothing is sent in the clear");
    assert_eq!(sink.1, [peer(2)], "once a second");
    assert_eq!(resume(&mut a), [], "nothing is sent without a key");
    agree(&seals, &opens, 7);
    let sent = resume(&mut a);
    let count: usize = sent.iter().map(|sent| sent.datagrams.len()).sum();
    assert_eq!(count, 5);
    let (came, _) = receive(&mut b, 1, &sent);
    assert!(came.tap.0.last().unwrap().ends_with(&tcp.payload));
    assert_eq!(resume(&mut a), [], "once");
    assert_eq!(a.counters.dropped(DropReason::SealNoKey), 0);
}

#[test]
fn i3_a_flooded_frame_waits_only_on_links_without_a_key() {
    let ((to_b, seals_b), (to_c, seals_c)) = (link(2, 2), link(3, 3));
    let mut a = node(1, [to_b, to_c]);
    agree(&seals_b, &Sealer::new(), 1);
    let sink = egress(&mut a, vec![small()]);
    assert_eq!((sink.0.0.len(), &sink.1[..]), (1, &[peer(3)][..]));
    agree(&seals_c, &Sealer::new(), 1);
    let sent = resume(&mut a);
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].endpoint, sleeve(3));
}

#[test]
fn i6_waiting_frames_are_bounded_and_counted() {
    let (mut a, _, seals, opens) = pair();
    egress(&mut a, (0..100).map(|_| small()).collect());
    assert_eq!(a.counters.dropped(DropReason::SealNoKey), 68);
    agree(&seals, &opens, 7);
    a.now += 9;
    assert_eq!(resume(&mut a), [], "what waited too long is not sent");
    assert_eq!(a.counters.dropped(DropReason::SealNoKey), 100);
}

#[test]
fn i4_plain_frames_are_neither_accepted_nor_relayed() {
    let (mut a, mut b, seals, opens) = pair();
    agree(&seals, &opens, 7);
    let frame = Tcp::new(64).frame();
    let plain = |to| [&Header::plain(peer(1), to).bytes()[..], &frame].concat();
    let (came, _) = receive(&mut b, 1, &one(plain(peer(2))));
    let (relayed, _) = receive(&mut b, 1, &one(plain(peer(1))));
    let vxlan = [&wire::vxlan::header(wire::Vni::DEFAULT)[..], &frame].concat();
    let by_vxlan = b.receive_in(Encapsulation::Vxlan, endpoint(1), &[vec![vxlan]]);
    for came in [came, relayed, by_vxlan] {
        assert_eq!((came.tap.0.len(), came.relayed.0.len()), (0, 0));
    }
    assert_eq!(b.counters.dropped(DropReason::PlainRefused), 3);
    // A link without a sealer sends nothing.
    let vxlan = || Link::vxlan(Some(peer(2)), endpoint(2), 1450);
    a.forwarding = sealed_snapshot(peer(1), [vxlan()]);
    assert_eq!(a.read_tap([small()]), []);
    assert_eq!(a.counters.dropped(DropReason::PlainRefused), 1);
    // Neither does a VXLAN link, although it has a sealer.
    a.forwarding = sealed_snapshot(peer(1), [with(vxlan(), &seals)]);
    assert_eq!(a.read_tap([small()]), []);
    assert_eq!(a.counters.dropped(DropReason::PlainRefused), 2);
}

/// With a clear-text agreement, VXLAN frames are sent to and accepted from that address only.
/// Sealed frames are still accepted.
#[test]
fn i4_frames_are_plain_only_with_a_clear_text_agreement() {
    let plain = |to: u8, at: u8, plain: u8| {
        let sealer = Arc::default();
        let link = Link {
            protection: Protection::Trusted(endpoint(plain).ip()),
            ..Link::vxlan(Some(peer(to)), endpoint(at), 1414)
        };
        (with(link, &sealer), sealer)
    };
    let ((to_b, seals), (to_a, opens)) = (plain(2, 2, 2), plain(1, 1, 1));
    let (mut a, mut b) = (node(1, [to_b]), node(2, [to_a]));
    assert!(a.forwarding.allows_vxlan(peer(2), endpoint(2).ip()));
    assert!(!a.forwarding.allows_vxlan(peer(2), endpoint(3).ip()));
    assert!(!a.forwarding.allows_vxlan(peer(3), endpoint(2).ip()));
    // No key is needed.
    let sent = a.read_tap([small()]);
    assert_eq!(sent[0].encapsulation, Encapsulation::Vxlan);
    let datagrams = [sent[0].datagrams.clone()];
    let came = b.receive_in(Encapsulation::Vxlan, endpoint(1), &datagrams);
    assert_eq!(came.tap.0.len(), 1);
    let came = b.receive_in(Encapsulation::Vxlan, endpoint(3), &datagrams);
    assert_eq!(came.tap.0.len(), 0);
    assert_eq!(b.counters.dropped(DropReason::PlainRefused), 1);
    // Plain sleeve datagrams from that address are still refused.
    let frame = Tcp::new(64).frame();
    let sleeve = [&Header::plain(peer(1), peer(2)).bytes()[..], &frame].concat();
    let (came, _) = receive(&mut b, 1, &one(sleeve));
    assert_eq!(came.tap.0.len(), 0);
    assert_eq!(b.counters.dropped(DropReason::PlainRefused), 2);
    // The peer may not have applied the agreement yet, so its sealed frames are accepted.
    agree(&seals, &opens, 9);
    let (sealed, _) = link(2, 2);
    a.forwarding = sealed_snapshot(peer(1), [with(sealed.link, &seals)]);
    let sent = a.read_tap([small()]);
    assert_eq!(sent[0].encapsulation, Encapsulation::Sleeve);
    let (came, _) = receive(&mut b, 1, &sent);
    assert_eq!(came.tap.0.len(), 1);
    // A link to another address than the agreed one sends nothing.
    a.forwarding = sealed_snapshot(peer(1), [plain(2, 3, 2).0]);
    assert_eq!(a.read_tap([small()]), []);
    assert_eq!(a.counters.dropped(DropReason::PlainRefused), 1);
}

#[test]
fn a_relay_forwards_sealed_datagrams() {
    let ((to_c, seals), (to_a, opens)) = (link(3, 2), link(1, 2));
    let (mut a, mut c) = (node(1, [to_c]), node(3, [to_a]));
    let mut relay = node(2, [link(1, 1).0, link(3, 3).0]);
    agree(&seals, &opens, 9);
    let sent = a.read_tap([small()]);
    let (came, _) = receive(&mut relay, 1, &sent);
    assert_eq!(came.tap.0.len(), 0);
    assert_eq!(came.relayed.0[0].endpoint, sleeve(3));
    let (came, _) = receive(&mut c, 2, &came.relayed.0);
    assert_eq!(came.tap.0.len(), 1);
    // Handshakes are relayed too.
    let handshake = Header {
        kind: Kind::HANDSHAKE,
        ..Header::plain(peer(1), peer(3))
    };
    let sent = one([&handshake.bytes()[..], b"message"].concat());
    let (came, _) = receive(&mut relay, 1, &sent);
    let (_, told) = receive(&mut c, 2, &came.relayed.0);
    assert_eq!(told.handshakes, [(peer(1), sleeve(2), b"message".to_vec())]);
}

#[test]
fn a_sealed_datagram_is_accepted_from_any_address() {
    let (mut a, mut b, seals, opens) = pair();
    agree(&seals, &opens, 7);
    let (came, _) = receive(&mut b, 77, &a.read_tap([small()]));
    assert_eq!(came.tap.0.len(), 1);
    assert_eq!(b.macs.lookup(POD_A), Some(Port::Link(0)));
}

#[test]
fn invalid_sealed_datagrams_are_reported_and_dropped() {
    let (mut a, mut b, seals, opens) = pair();
    agree(&seals, &Sealer::new(), 7);
    let sent = a.read_tap([small()]);
    let (_, told) = receive(&mut b, 1, &sent);
    assert_eq!(told.news, [(peer(1), KeyEvent::Lost)]);
    agree(&Sealer::new(), &opens, 8);
    b.now += 1;
    let (_, told) = receive(&mut b, 1, &sent);
    assert_eq!(told.news, [(peer(1), KeyEvent::Lost)]);
    let again: Vec<_> = (0..50).flat_map(|_| sent.clone()).collect();
    let (_, told) = receive(&mut b, 1, &again);
    assert_eq!(told.news, [], "at most once a second");
    agree(&Sealer::new(), &opens, 7);
    let mut forged = sent.clone();
    forged[0].datagrams[0][40] ^= 1;
    let (_, told) = receive(&mut b, 1, &forged);
    assert_eq!(told.news, []);
    let short = one(sent[0].datagrams[0][..43].to_vec());
    receive(&mut b, 1, &short);
    for reason in [
        DropReason::SealNoSession,
        DropReason::SealBadTag,
        DropReason::SealTruncated,
    ] {
        assert_eq!(b.counters.dropped(reason), 1, "{reason:?}");
    }
    assert_eq!(b.counters.dropped(DropReason::SealUnknownEpoch), 51);
    assert_eq!(b.macs.lookup(POD_A), None);
}

#[test]
fn an_empty_datagram_only_proves_the_key() {
    let (_, mut b, seals, opens) = pair();
    agree(&seals, &opens, 7);
    let datagram = seals.datagram(peer(1), peer(2), &[]).unwrap();
    let (came, told) = receive(&mut b, 1, &one(datagram));
    assert_eq!(told.news, [(peer(1), KeyEvent::Used(7))]);
    assert_eq!(
        (came.tap.0.len(), b.counters.dropped(DropReason::PeerRunt)),
        (0, 0)
    );
}

/// A peer cannot send a probe in the name of another.
#[test]
fn a_sealed_probe_must_name_its_sender() {
    let (_, mut b, seals, opens) = pair();
    agree(&seals, &opens, 7);
    for (source, heard) in [(peer(1), true), (peer(3), false)] {
        let probe = wire::probe::Probe {
            kind: wire::probe::ProbeKind::Request,
            size: 1_428,
            source,
            destination: peer(2),
            run: 7,
            nonce: 9,
        };
        let datagram = seals.datagram(peer(1), peer(2), &probe.frame()).unwrap();
        let (_, told) = receive(&mut b, 1, &one(datagram));
        let frames = if heard { vec![probe.frame()] } else { vec![] };
        assert_eq!(told.probes, frames);
    }
    assert_eq!(b.counters.dropped(DropReason::PeerBadSource), 1);
}

#[test]
fn sealing_allocates_nothing() {
    let (mut a, _, seals, opens) = pair();
    agree(&seals, &opens, 7);
    a.macs.learn(POD_B, Port::Link(0), 1);
    let tcp = Tcp::new(40 * 1_362);
    let bulk = read(tcp.header(1_362), &tcp.partial());
    a.read_tap([bulk.clone()]);
    struct Nowhere;
    impl TrainSink for Nowhere {
        fn send(&mut self, _: Train<'_>) {}
    }
    let mut bulk = bulk;
    let allocated = allocation_counter::measure(|| {
        for _ in 0..100 {
            a.send([&mut bulk[..]], &mut Nowhere);
        }
    });
    assert_eq!(allocated.count_total, 0);
}

/// Probes are accepted, because they lead to a link. Frames are dropped.
#[test]
fn probes_but_not_frames_are_accepted_without_a_link() {
    let (mut a, _, seals, opens) = pair();
    agree(&seals, &opens, 7);
    let mut b = node(2, []);
    let mut told = Told {
        unlinked: Some((peer(1), opens)),
        ..Told::default()
    };
    let probe = wire::probe::Probe {
        kind: wire::probe::ProbeKind::Request,
        size: 100,
        source: peer(1),
        destination: peer(2),
        run: 7,
        nonce: 9,
    };
    let datagram = seals.datagram(peer(1), peer(2), &probe.frame()).unwrap();
    receive_with(&mut b, 1, &one(datagram), &mut told);
    assert_eq!(told.probes, [probe.frame()]);
    assert_eq!(told.news, [(peer(1), KeyEvent::Used(7))]);
    let came = receive_with(&mut b, 1, &a.read_tap([small()]), &mut told);
    assert_eq!(came.tap.0.len(), 0);
    assert_eq!(b.counters.dropped(DropReason::SleeveUnknownPeer), 1);
    assert_eq!(b.macs.lookup(POD_A), None);
}

/// If the key arrives while a frame is being queued, the frame is sent at once.
#[test]
fn a_frame_queued_while_the_key_arrives_is_sent() {
    let (mut a, _, seals, opens) = pair();
    egress(&mut a, vec![small()]);
    agree(&seals, &opens, 7);
    let sent = egress(&mut a, vec![small()]).0.0;
    let waited = resume(&mut a);
    let count = |sent: &[Sent]| sent.iter().map(|sent| sent.datagrams.len()).sum::<usize>();
    assert_eq!(count(&sent) + count(&waited), 2);
}

proptest! {
    /// Unauthenticated bytes are never delivered and change no state.
    #[test]
    fn i6_unsealed_bytes_are_never_delivered(
        kind in 0..5_u8,
        epoch in 6..9_u16,
        source in 1..4_u8,
        destination in 1..4_u8,
        rest in prop::collection::vec(any::<u8>(), 0..200),
        cut in 0..220_usize,
    ) {
        let (_, mut b, seals, opens) = pair();
        agree(&seals, &opens, 7);
        let mut datagram = Header::plain(peer(source), peer(destination)).bytes().to_vec();
        datagram[0] = kind;
        datagram[2..4].copy_from_slice(&epoch.to_be_bytes());
        datagram.extend(rest);
        datagram.truncate(cut.max(1));
        let (came, told) = receive(&mut b, 1, &one(datagram));
        prop_assert_eq!(came.tap.0.len(), 0);
        prop_assert_eq!(told.probes.len(), 0);
        prop_assert_eq!(b.macs.lookup(POD_A), None);
        let used = |(_, news): &(PeerId, KeyEvent)| matches!(news, KeyEvent::Used(_));
        prop_assert!(!told.news.iter().any(used));
    }
}
