//! Forged entries and gossip of a hostile member.

use super::*;
use crate::membership::message::{Broadcast, Parcel};

/// Node 5 with the hostile neighbour 7 and the neighbour 9, which both answer probes.
fn three() -> (Bench, [ConnId; 2]) {
    let mut bench = Bench::new(&[]);
    let conns = [7, 9].map(|number| bench.peer(&node(number, 1)));
    bench.link_up(7);
    bench.link_up(9);
    bench.wait(S(2));
    for conn in conns {
        bench.messages(conn);
    }
    assert_eq!(bench.view(9).unwrap().state, PeerState::Up);
    bench.take();
    (bench, conns)
}

fn left(number: u8, version: u64) -> Entry {
    let mut entry = entry(number, 1, &[]);
    (entry.left, entry.version) = (true, version);
    entry
}

#[test]
fn i5_forged_entries_are_rejected() {
    let (mut bench, [hostile, _]) = three();
    let newest = (1 << 48) - 1;
    let before = (bench.view(9), Arc::clone(bench.mesh.core.roster.own()));
    let mut other_key = entry(9, 9, &[5]);
    other_key.public_key = public_key(7);
    let mut of_mine = entry(5, 9, &[]);
    of_mine.version = newest;
    let forged = vec![
        signed_entry_by(7, left(9, newest)),
        unsigned_entry(left(9, newest)),
        signed_entry_by(7, other_key.clone()),
        unsigned_entry(other_key),
        // With the highest version, this node could not publish anything any more.
        signed_entry_by(7, of_mine.clone()),
        unsigned_entry(of_mine),
    ];
    bench.say(hostile, &Message::Entries(forged));
    assert_eq!(
        (bench.view(9), Arc::clone(bench.mesh.core.roster.own())),
        before
    );
    assert_eq!(bench.mesh.counters().entries_refused, 6);
    bench.wait(S(1));
    assert!(!bench.is_gone(9));
    // A node whose clock is years ahead harms only itself.
    bench.tell(hostile, [left(9, newest)]);
    assert!(bench.is_gone(9));
}

#[test]
fn i5_a_working_link_survives_false_reports() {
    let (mut bench, [hostile, conn]) = three();
    let reason = "reset".to_owned();
    bench.input(Input::Closed { conn, reason });
    // Another identity takes the name of a node that is unreachable over control connections.
    let mut twin = entry(20, 1, &[7]);
    twin.name = "n9".parse().unwrap();
    bench.tell(hostile, [entry(7, 2, &[5, 20]), twin]);
    bench.wait(S(8));
    assert!(!bench.is_gone(9) && bench.view(9).is_some());
    bench.say(
        hostile,
        &Message::Entries(vec![unsigned_entry(left(9, 1000))]),
    );
    bench.wait(S(8));
    assert!(!bench.is_gone(9) && bench.view(9).is_some());
}

#[test]
fn unsigned_entry_of_a_new_node_is_refused() {
    let (mut bench, [hostile, _]) = three();
    let forged = unsigned_entry(entry(20, 1, &[7]));
    bench.say(hostile, &Message::Entries(vec![forged]));
    assert_eq!(bench.view(20), None);
    assert_eq!(bench.mesh.counters().entries_refused, 1);
}

#[test]
fn forged_gossip_is_rejected() {
    let (mut bench, [hostile, conn]) = three();
    bench.take();
    let broadcast = |hops| {
        Message::Broadcast(Broadcast {
            origin: id(9),
            sequence: 1,
            hops,
            channel: 3,
            payload: b"ring".to_vec(),
        })
    };
    let parcel = |to| {
        Message::Parcel(Parcel {
            from: id(9),
            to: id(to),
            hops: 9,
            channel: 3,
            payload: b"ring".to_vec(),
        })
    };
    let gossip = |bench: &mut Bench| {
        let outputs = bench.take().into_iter();
        let gossip = outputs.filter_map(|output| match output {
            Output::Gossip { payload, .. } => Some(payload),
            _ => None,
        });
        gossip.collect::<Vec<_>>()
    };
    for forged in [broadcast(9), parcel(5)] {
        bench.say_forged(hostile, &forged);
        bench.say_forged(hostile, &signed_by(7, forged));
    }
    // A message signed for another node is rejected.
    let Message::Parcel(mut replayed) = signed(parcel(7)) else {
        panic!("it is one")
    };
    replayed.to = id(5);
    bench.say_forged(hostile, &Message::Parcel(replayed));
    assert_eq!(gossip(&mut bench), [b""; 0]);
    assert_eq!(bench.mesh.counters().gossip_refused, 5);
    assert!(!bench.messages(conn).iter().any(Message::is_cargo));
    // The forged message does not suppress the real one.
    bench.say(conn, &broadcast(9));
    bench.say(conn, &parcel(5));
    assert_eq!(gossip(&mut bench), [b"ring", b"ring"]);
    assert!(bench.messages(hostile).contains(&signed(broadcast(8))));
}

/// Any node can claim that nonexistent nodes are reachable.
#[test]
fn i6_peers_that_never_answered_are_evicted() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.limits.peers = 4;
    let mut bench = Bench::with(config);
    let hostile = bench.peer(&node(7, 1));
    bench.peer(&node(9, 1));
    bench.link_up(7);
    bench.link_up(9);
    let invented = [30, 31].map(|number| entry(number, 1, &[7]));
    bench.tell(hostile, [entry(7, 2, &[5, 30, 31])]);
    bench.tell(hostile, invented);
    for _ in 0..5 {
        bench.wait(S(20));
        for conn in [0, 1].map(ConnId::Accepted) {
            bench.say(conn, &Message::Pong(0));
        }
    }
    assert!(bench.view(30).unwrap().hops.is_some());
    bench.peer(&node(8, 1));
    assert!(bench.view(8).unwrap().connected && bench.view(9).unwrap().connected);
    assert_eq!(bench.mesh.counters().peers_evicted, 1);
}
