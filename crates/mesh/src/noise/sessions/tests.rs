mod world;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use proptest::prelude::*;

use self::world::{Fate, Node, Packet, World};
use super::handshake::builder;
use super::*;
use crate::SplitMix64;
use crate::noise::datagram::{INITIATION, INITIATION_LEN, RESPONSE};
use crate::noise::keys::{DirectionKey, SessionKeys};
use crate::noise::secret::Secrets;

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

fn key_pair(n: u8) -> ([u8; 32], [u8; 32]) {
    let mut entropy = Entropy::new([n; 32]);
    let pair = builder(&mut entropy).generate_keypair().unwrap();
    (
        pair.private.try_into().unwrap(),
        pair.public.try_into().unwrap(),
    )
}

fn psk(n: u8) -> Psk {
    Psk::new([n; 32])
}

fn config(n: u8, start: u64, passwords: &[u8]) -> SessionConfig {
    let (private, public) = key_pair(n);
    SessionConfig {
        id: identity(&public),
        secrets: Secrets {
            private,
            public,
            passwords: passwords.iter().map(|n| psk(*n)).collect(),
        },
        start,
        ciphers: vec![CipherChoice::Aes256Gcm],
        features: true,
        allowed: None,
        seed: [n ^ u8::try_from(start % 256).unwrap(); 32],
        timing: SessionTiming::default(),
        peers: 8,
    }
}

fn two() -> World {
    World::new([config(1, 1, &[1]), config(2, 1, &[1])], &[])
}

#[test]
fn a_frame_establishes_a_session_in_one_round_trip() {
    let mut world = two();
    assert!(!world.frame(0, 1));
    world.run(MS(10));
    assert!(world.frame(0, 1), "the answer came after 10 ms");
    world.run(MS(16));
    assert!(world.frame(1, 0), "the confirmation came 5 ms later");
    world.run(MS(30));
    assert_eq!((world.opened, world.lost), (3, 0));
    let (a, b) = (world.counters(0), world.counters(1));
    assert_eq!((a.initiations_sent, a.completed, b.answered), (1, 1, 1));
    let view = world.nodes[0].sessions.view(world.id(1), S(2)).unwrap();
    assert_eq!(view.cipher, CipherChoice::Aes256Gcm);
    assert!(world.works());
}

/// Each side gets aggregates and lanes if it announced support, whoever starts the handshake. Older
/// releases announce nothing.
#[test]
fn aggregates_and_lanes_are_sent_only_to_peers_that_accept_them() {
    for takes in [[true, true], [true, false], [false, true], [false, false]] {
        let mut configs = [config(1, 1, &[1]), config(2, 1, &[1])];
        for (config, takes) in configs.iter_mut().zip(takes) {
            config.features = takes;
        }
        let mut world = World::new(configs, &[]);
        world.frame(0, 1);
        world.run(S(1));
        assert!(world.works());
        for (node, peer) in [(0, 1), (1, 0)] {
            let keys = &world.nodes[node].keys[&world.id(peer)];
            let key = keys.sealing.as_ref().unwrap();
            assert_eq!([key.aggregates, key.lanes], [takes[peer]; 2]);
        }
    }
}

#[test]
fn the_responder_waits_for_a_datagram_before_using_a_new_key() {
    let mut world = two();
    world.frame(0, 1);
    world.run(MS(6));
    let keys = &world.nodes[1].keys[&world.id(0)];
    assert!(keys.sealing.is_none() && keys.opening.len() == 1);
}

#[test]
fn a_common_cipher_is_chosen() {
    let mut slow = config(2, 1, &[1]);
    slow.ciphers.clear();
    for configs in [[config(1, 1, &[1]), slow], {
        let mut slow = config(1, 1, &[1]);
        slow.ciphers.clear();
        [slow, config(2, 1, &[1])]
    }] {
        let mut world = World::new(configs, &[]);
        world.frame(0, 1);
        world.run(S(1));
        let view = world.nodes[0].sessions.view(world.id(1), S(1)).unwrap();
        assert_eq!(view.cipher, CipherChoice::ChaCha20Poly1305);
        assert!(world.works());
    }
}

#[test]
fn simultaneous_handshakes_result_in_one_session() {
    let mut world = two();
    world.frame(0, 1);
    world.frame(1, 0);
    world.run(S(1));
    assert!(world.works());
    let completed = world.counters(0).completed + world.counters(1).completed;
    assert_eq!(completed, 1);
    assert_eq!(world.counters(0).crossed + world.counters(1).crossed, 1);
}

#[test]
fn i5_sessions_are_renewed_without_loss() {
    let mut world = two();
    world.traffic(S(1300), MS(100));
    let completed = world.counters(0).completed + world.counters(1).completed;
    assert!((10..=13).contains(&completed), "{completed}");
    assert_eq!(world.lost, 0);
    for node in [0, 1] {
        let other = world.id(1 - node);
        let age = world.nodes[node]
            .sessions
            .view(other, world.now)
            .unwrap()
            .age;
        assert!(age < S(125), "{age:?}");
    }
}

/// Attempts to renew a session become rare while none succeeds. If the network recovers just before
/// the session expires, the next attempt must still come in time.
#[test]
#[ignore = "slow: .ci/full"]
fn a_delayed_renewal_succeeds_before_the_session_expires() {
    for early in 0..16 {
        let mut world = two();
        world.traffic(S(90), MS(50));
        world.fates = vec![Fate::Lost];
        world.traffic(S(169) - MS(250) * early, MS(50));
        world.fates.clear();
        let mut refused = 0;
        while world.now < S(180) {
            refused += u32::from(!world.frame(0, 1)) + u32::from(!world.frame(1, 0));
            world.run(world.now + MS(50));
        }
        assert_eq!((refused, world.lost), (0, 0), "{early}");
    }
}

#[test]
fn many_datagrams_renew_a_session_early() {
    let mut world = two();
    world.frame(0, 1);
    world.run(S(1));
    let id = world.id(1);
    world.tell(
        0,
        SessionInput::Active {
            id,
            sealed: 1 << 35,
            opened: false,
        },
    );
    world.run(S(2));
    assert_eq!(world.counters(0).completed, 2);
    assert!(world.works());
}

/// The peer remembers the earlier handshakes, and the new ones have a higher incarnation.
#[test]
fn a_restored_machine_never_reuses_its_keys() {
    let mut world = two();
    world.frame(0, 1);
    world.run(S(1));
    assert!(world.works());
    let id = world.id(1);
    let sealing = |world: &World| world.nodes[0].keys[&id].sealing.clone();
    let before = sealing(&world).unwrap();
    let seed = [9; 32];
    world.tell(0, SessionInput::Restored { start: 0, seed });
    assert!(sealing(&world).is_none());
    assert!(world.nodes[0].keys[&id].opening.is_empty());
    world.frame(0, 1);
    world.run(S(3));
    assert_ne!(sealing(&world).unwrap().key, before.key);
    assert!(world.works());
}

#[test]
fn an_idle_session_expires_and_is_established_again_on_demand() {
    let mut world = two();
    world.frame(0, 1);
    world.run(S(200));
    let keys = &world.nodes[0].keys[&world.id(1)];
    assert!(keys.sealing.is_none() && keys.opening.is_empty());
    assert_eq!(world.counters(0).completed, 1);
    assert!(
        world.nodes[0].sessions.poll_timeout().is_none(),
        "nothing is left to do"
    );
    world.frame(1, 0);
    world.run(S(201));
    assert!(world.works());
}

#[test]
fn handshakes_are_abandoned_without_an_answer_and_repeated_on_demand() {
    let mut world = World::new([config(1, 1, &[1]), config(2, 1, &[1])], &[Fate::Lost]);
    world.frame(0, 1);
    world.run(S(300));
    let sent = world.counters(0).initiations_sent;
    assert!((40..=50).contains(&sent), "{sent}");
    assert_eq!(world.counters(0).given_up, 1);
    world.fates.clear();
    world.frame(0, 1);
    world.run(S(301));
    assert!(world.works());
}

#[test]
fn i7_sessions_recover_at_once_after_a_restart() {
    for restarted in [0, 1] {
        let mut world = two();
        world.traffic(S(2), MS(50));
        let n = u8::try_from(restarted).unwrap() + 1;
        world.nodes[restarted] = Node::new(config(n, 2, &[1]), world.now);
        world.acquaint();
        // The other side still uses the old keys, and only that side sends frames.
        let end = world.now + S(1);
        while world.now < end {
            world.frame(1 - restarted, restarted);
            world.run(world.now + MS(20));
        }
        assert!(world.lost <= 3, "{}", world.lost);
        assert!(world.works());
    }
}

/// Forged datagrams also suggest a lost session. They have no effect while the peer is heard.
#[test]
fn forged_datagrams_cause_no_handshake_while_the_peer_is_heard() {
    let mut world = two();
    world.traffic(S(3), MS(50));
    let sent =
        |world: &World| world.counters(0).initiations_sent + world.counters(1).initiations_sent;
    let before = sent(&world);
    let peer = world.id(1);
    for _ in 0..100 {
        world.tell(0, SessionInput::Lost(peer));
        world.traffic(world.now + MS(50), MS(50));
    }
    assert_eq!(sent(&world), before);
    // A silent peer causes few handshakes.
    world.run(world.now + S(6));
    for _ in 0..10 {
        world.tell(0, SessionInput::Lost(peer));
        world.run(world.now + MS(50));
    }
    assert_eq!(sent(&world), before + 1);
    assert!(world.works());
}

#[test]
fn replayed_initiations_are_dropped_across_restarts() {
    let mut world = two();
    world.frame(0, 1);
    world.run(S(1));
    world.nodes[0] = Node::new(config(1, 2, &[1]), world.now);
    world.acquaint();
    world.frame(0, 1);
    world.run(S(2));
    assert_eq!(world.counters(1).answered, 2);
    for message in world.handshakes.clone() {
        world.deliver(0, 1, Packet::Handshake(message.clone()));
        world.deliver(1, 0, Packet::Handshake(message));
    }
    world.run(S(3));
    assert_eq!(world.counters(1).answered, 2);
    assert_eq!(world.counters(1).replayed, 2);
    assert_eq!(world.counters(0).answered, 0);
    assert!(world.works());
}

#[test]
fn another_password_gets_no_answer() {
    let mut world = World::new([config(1, 1, &[1]), config(2, 1, &[2])], &[]);
    world.frame(0, 1);
    world.run(S(5));
    assert!(world.counters(1).other_password >= 2);
    assert_eq!(world.counters(1).answered, 0);
    // No message was returned.
    assert!(
        world
            .handshakes
            .iter()
            .all(|message| message[0] == INITIATION)
    );
    assert!(!world.works());
}

#[test]
fn a_password_change_loses_no_frame() {
    let mut world = World::new([config(1, 1, &[1]), config(2, 1, &[1])], &[]);
    world.traffic(S(10), MS(100));
    // Each step on one node after the other, like an operator.
    for step in [&[1, 2][..], &[2, 1], &[2]] {
        for node in [0, 1] {
            let passwords = step.iter().map(|n| psk(*n)).collect();
            world.tell(node, SessionInput::Passwords(passwords));
            world.traffic(world.now + S(150), MS(100));
        }
    }
    assert_eq!(world.lost, 0);
    assert!(world.works());
}

#[test]
fn sessions_end_when_their_password_is_removed() {
    let mut world = two();
    world.frame(0, 1);
    world.run(S(1));
    assert!(world.works());
    world.tell(0, SessionInput::Passwords(vec![psk(9)]));
    let keys = &world.nodes[0].keys[&world.id(1)];
    assert!(keys.sealing.is_none() && keys.opening.is_empty());
    assert!(!world.works());
}

#[test]
fn a_password_is_not_enough_with_an_allow_list() {
    let mut strict = config(2, 1, &[1]);
    strict.allowed = Some(BTreeSet::from([Fingerprint::of(&key_pair(3).1)]));
    let mut world = World::new([config(1, 1, &[1]), strict, config(3, 1, &[1])], &[]);
    world.frame(0, 1);
    world.run(S(2));
    assert!(world.counters(1).not_allowed >= 1);
    assert_eq!(world.counters(1).answered, 0);
    world.frame(2, 1);
    world.run(S(3));
    assert_eq!(world.counters(1).answered, 1);
}

#[test]
fn a_key_that_does_not_match_its_identity_is_rejected() {
    let mut world = two();
    let (id, _) = (world.id(1), ());
    let mut liar = config(3, 1, &[1]);
    liar.id = id;
    let target = world.id(0);
    let mut liar = Sessions::new(liar, Duration::ZERO);
    let public = key_pair(1).1;
    liar.handle(SessionInput::Peer { id: target, public }, Duration::ZERO);
    liar.handle(SessionInput::Want(target), Duration::ZERO);
    let Some(SessionOutput::Send { message, .. }) = liar.poll_output() else {
        panic!("nothing is sent");
    };
    world.deliver(1, 0, Packet::Handshake(message));
    assert_eq!(world.counters(0).unsigned, 1);
    assert_eq!(world.counters(0).answered, 0);
}

#[test]
fn i6_under_load_only_initiations_with_a_cookie_are_handled() {
    let mut busy = config(2, 1, &[1]);
    busy.timing.initiations = 0;
    let mut world = World::new([config(1, 1, &[1]), busy], &[]);
    world.frame(0, 1);
    world.run(S(2));
    assert_eq!(world.counters(1).cookies_sent, 1);
    assert_eq!(world.counters(1).answered, 1);
    assert!(world.works());
}

#[test]
fn i6_the_peer_table_is_bounded() {
    let mut small = config(1, 1, &[1]);
    small.peers = 2;
    let mut world = World::new((1..=4).map(|n| config(n, 1, &[1])), &[]);
    let full = Node::new(small, Duration::ZERO);
    world.nodes[0] = full;
    for n in 1..4 {
        world.frame(n, 0);
    }
    world.run(S(1));
    assert_eq!(world.counters(0).answered, 2);
    assert!(world.counters(0).table_full >= 1);
    let gone = world.id(1);
    world.tell(0, SessionInput::Gone(gone));
    assert!(world.nodes[0].keys[&gone].opening.is_empty());
}

#[test]
fn a_corrupted_answer_does_not_block_the_real_one() {
    let mut world = World::new([config(1, 1, &[1]), config(2, 1, &[1])], &[]);
    world.frame(0, 1);
    world.run(MS(6));
    let answer = world.handshakes[1].clone();
    assert_eq!(answer[0], RESPONSE);
    for at in 4..answer.len() - 16 {
        let mut damaged = answer.clone();
        damaged[at] ^= 1;
        world.deliver(1, 0, Packet::Handshake(damaged));
    }
    assert_eq!(world.counters(0).completed, 0);
    world.run(S(1));
    assert_eq!(world.counters(0).completed, 1);
    assert!(world.works());
}

/// Two nodes with a round trip of up to 4 s, and that round trip.
fn far_apart(seed: u64, loss: u64) -> (World, Duration) {
    let mut world = two();
    world.rng = SplitMix64::new(seed);
    let rtt = MS(100) + world.rng.up_to(MS(3900));
    world.line = Some((rtt / 2, loss));
    world.frame(usize::from(seed % 2 == 1), usize::from(seed % 2 != 1));
    let offset = world.rng.up_to(rtt * 2);
    world.run(offset);
    (world, rtt)
}

#[test]
fn sessions_begin_and_are_renewed_on_slow_lines() {
    for (seed, loss) in (0..60).zip([0, 0, 10].into_iter().cycle()) {
        let (mut world, rtt) = far_apart(seed, loss);
        world.traffic((rtt * 4 + S(1)) * if loss == 0 { 1 } else { 3 }, MS(200));
        let lost = world.lost;
        while world.now < S(330) {
            let sent = world.frame(0, 1) && world.frame(1, 0);
            assert!(sent, "seed {seed}, {rtt:?}: no session at {:?}", world.now);
            world.run(world.now + S(1));
        }
        assert_eq!(world.lost, lost, "seed {seed}, {rtt:?}");
    }
}

#[test]
fn sessions_with_release_0_2_begin_on_slow_lines() {
    for (rtt, old) in (100..3600)
        .step_by(100)
        .flat_map(|rtt| [(MS(rtt), 0), (MS(rtt), 1)])
    {
        let mut world = two();
        (world.line, world.old) = (Some((rtt / 2, 0)), Some(old));
        world.nodes[old].sessions.config.timing.retry_max = S(5);
        world.traffic(S(25), MS(200));
        assert!(
            world.frame(0, 1) && world.frame(1, 0),
            "{rtt:?}, old node {old}"
        );
    }
}

#[test]
fn sessions_return_within_5_s_of_a_repair() {
    for seed in 0..20 {
        let (mut world, rtt) = far_apart(seed, 10);
        world.traffic(S(20), MS(500));
        world.line = Some((rtt / 2, 100));
        let repair = S(200) + world.rng.up_to(S(20));
        world.traffic(repair, MS(500));
        world.line = Some((world.rng.up_to(MS(300)), 0));
        world.traffic(world.now + S(5), MS(200));
        assert!(world.works(), "seed {seed}");
    }
}

fn fate() -> impl Strategy<Value = Fate> {
    let delay = || (1..2000_u64).prop_map(MS);
    prop_oneof![
        3 => (1..50_u64).prop_map(|ms| Fate::Arrives(MS(ms))),
        1 => delay().prop_map(Fate::Arrives),
        2 => Just(Fate::Lost),
        1 => (delay(), delay()).prop_map(|(a, b)| Fate::Twice(a, b)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// With lost, delayed, duplicated and reordered handshakes, every encrypted datagram can be
    /// decrypted during renewals, and a session exists in the end.
    #[test]
    #[ignore = "slow: .ci/run"]
    fn i5_handshake_faults_lose_no_encrypted_datagram(
        fates in prop::collection::vec(fate(), 1..40),
        gap in 20..700_u64,
        offset in 0..400_u64,
    ) {
        let mut world = World::new([config(1, 1, &[1]), config(2, 1, &[1])], &fates);
        world.frame(0, 1);
        world.run(MS(offset));
        world.traffic(S(420), MS(gap));
        world.fates.clear();
        world.traffic(world.now + S(30), MS(gap));
        prop_assert!(world.works());
        prop_assert_eq!(world.lost, 0);
    }

    /// Restarts at random times.
    #[test]
    fn i7_sessions_recover_from_restarts(
        fates in prop::collection::vec(fate(), 1..20),
        restarts in prop::collection::vec((0..2_usize, 1..4000_u64), 1..6),
    ) {
        let mut world = World::new([config(1, 1, &[1]), config(2, 1, &[1])], &fates);
        for (start, (node, after)) in (2..).zip(restarts) {
            world.traffic(world.now + MS(after), MS(50));
            let n = u8::try_from(node).unwrap() + 1;
            world.nodes[node] = Node::new(config(n, start, &[1]), world.now);
            world.acquaint();
        }
        world.fates.clear();
        world.traffic(world.now + S(15), MS(50));
        prop_assert!(world.works());
        let lost = world.lost;
        world.traffic(world.now + S(200), MS(500));
        prop_assert_eq!(world.lost, lost, "something is still lost");
    }

    #[test]
    fn i6_arbitrary_messages_never_panic(message in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut world = two();
        world.deliver(0, 1, Packet::Handshake(message));
        prop_assert_eq!(world.counters(1).answered, 0);
    }

    /// An initiation with any bit flipped gets no answer, and the real one is still accepted.
    #[test]
    fn i6_a_corrupted_initiation_has_no_effect(at in 0..INITIATION_LEN - 16, bit in 0..8_u8) {
        let mut world = two();
        world.frame(0, 1);
        let mut message = world.handshakes[0].clone();
        message[at] ^= 1 << bit;
        world.deliver(0, 1, Packet::Handshake(message));
        prop_assert_eq!(world.counters(1).answered, 0);
        world.run(S(1));
        prop_assert_eq!(world.counters(1).answered, 1);
    }
}
