use std::assert_matches;

use super::*;
use crate::membership::message::{Broadcast, Doubt, Parcel};
use crate::membership::signature;

/// Node 5 with the neighbours 7 and 9, and node 20 behind node 9.
fn three() -> (Bench, ConnId, ConnId) {
    let mut bench = Bench::new(&[]);
    let a = bench.peer(&node(7, 1));
    let b = bench.peer(&node(9, 1));
    bench.tell(b, [entry(9, 2, &[5, 20]), entry(20, 1, &[9])]);
    bench.wait(Duration::from_millis(100));
    for conn in [a, b] {
        bench.messages(conn);
    }
    bench.take();
    (bench, a, b)
}

fn parcel(from: u8, to: u8, hops: u8) -> Parcel {
    Parcel {
        from: id(from),
        to: id(to),
        hops,
        channel: 3,
        payload: b"ring".to_vec(),
    }
}

fn broadcast(origin: u8, sequence: u64, hops: u8) -> Broadcast {
    Broadcast {
        origin: id(origin),
        sequence,
        hops,
        channel: 3,
        payload: b"ring".to_vec(),
    }
}

fn gossip_of(outputs: &[Output]) -> Vec<String> {
    let reported = outputs.iter().filter_map(|output| match output {
        Output::Gossip { name, channel, .. } => Some(format!("{name} {channel}")),
        _ => None,
    });
    reported.collect()
}

/// The gossip sent on a connection, with valid signatures removed.
fn cargo(bench: &mut Bench, conn: ConnId) -> Vec<Message> {
    let mut messages = bench.messages(conn);
    messages.retain(Message::is_cargo);
    for message in &mut messages {
        let (from, context, payload) = match message {
            Message::Parcel(Parcel {
                from,
                to,
                channel,
                payload,
                ..
            }) => (*from, context(*from, Some(*to), 0, *channel), payload),
            Message::Broadcast(Broadcast {
                origin,
                sequence,
                channel,
                payload,
                ..
            }) => (
                *origin,
                context(*origin, None, *sequence, *channel),
                payload,
            ),
            _ => continue,
        };
        let text = signature::verify(&public_key(from.0[0]), &context, payload);
        *payload = text.expect("its sender signed it").to_vec();
    }
    messages
}

#[test]
fn messages_for_one_node_are_forwarded_and_delivered() {
    let (mut bench, a, b) = three();
    bench.say(a, &Message::Parcel(parcel(7, 5, 9)));
    assert_eq!(gossip_of(&bench.take()), ["n7 3"]);
    bench.say(a, &Message::Parcel(parcel(7, 20, 9)));
    assert_eq!(cargo(&mut bench, b), [Message::Parcel(parcel(7, 20, 8))]);
    let send = |to: u8| Input::SendGossip {
        to: Some(id(to)),
        channel: 3,
        payload: b"ring".to_vec(),
    };
    bench.input(send(20));
    assert_eq!(cargo(&mut bench, b), [Message::Parcel(parcel(5, 20, 32))]);
    bench.input(send(7));
    assert_eq!(cargo(&mut bench, a), [Message::Parcel(parcel(5, 7, 32))]);
    bench.input(send(99));
    assert_eq!(bench.mesh.counters().gossip_undeliverable, 1);
    // Messages from unknown nodes are dropped.
    bench.say(a, &Message::Parcel(parcel(99, 5, 9)));
    assert_eq!(gossip_of(&bench.take()), [""; 0]);
    assert_eq!(bench.mesh.counters().gossip_unknown, 1);
}

/// Messages routed through a dead neighbour are lost, so it has to be detected within seconds and
/// not after the normal timeout.
#[test]
fn forwarding_to_a_silent_neighbour_pings_it() {
    let (mut bench, a, b) = three();
    bench.wait(S(3));
    bench.messages(b);
    let send = Input::SendGossip {
        to: Some(id(20)),
        channel: 3,
        payload: b"ring".to_vec(),
    };
    bench.input(send.clone());
    let messages = bench.messages(b);
    let pings = |messages: &[Message]| {
        let ping = |message: &&Message| matches!(message, Message::Ping(_));
        messages.iter().filter(ping).count()
    };
    assert_eq!(pings(&messages), 1, "{messages:?}");
    // More messages cause no more pings.
    for _ in 0..10 {
        bench.input(send.clone());
    }
    assert_eq!(pings(&bench.messages(b)), 0);
    bench.say(a, &Message::Ping(1));
    bench.wait(S(5));
    assert_eq!(refusal(&bench.messages(b)), Some(RefusalCode::Silent));
    assert!(bench.mesh.neighbours().eq([id(7)]));
}

#[test]
fn i3_no_message_circulates() {
    let (mut bench, a, b) = three();
    // Never back to the sender, and not beyond the hop limit.
    bench.say(b, &Message::Parcel(parcel(7, 20, 9)));
    bench.say(a, &Message::Parcel(parcel(7, 20, 1)));
    bench.say(a, &Message::Parcel(parcel(7, 20, 0)));
    assert_eq!(
        (cargo(&mut bench, a), cargo(&mut bench, b)),
        (vec![], vec![])
    );
    assert_eq!(bench.mesh.counters().gossip_undeliverable, 3);
    // A peer cannot raise the hop limit.
    bench.say(a, &Message::Parcel(parcel(7, 20, 255)));
    assert_eq!(cargo(&mut bench, b), [Message::Parcel(parcel(7, 20, 31))]);
    bench.say(a, &Message::Broadcast(broadcast(20, 1, 1)));
    assert_eq!(gossip_of(&bench.take()), ["n20 3"]);
    assert_eq!(cargo(&mut bench, b), []);
}

#[test]
fn i3_broadcasts_reach_all_neighbours_once() {
    let (mut bench, a, b) = three();
    bench.say(a, &Message::Broadcast(broadcast(20, 1, 9)));
    bench.say(b, &Message::Broadcast(broadcast(20, 1, 9)));
    bench.say(b, &Message::Broadcast(broadcast(20, 2, 9)));
    assert_eq!(gossip_of(&bench.take()), ["n20 3", "n20 3"]);
    assert_eq!(
        cargo(&mut bench, a),
        [Message::Broadcast(broadcast(20, 2, 8))]
    );
    assert_eq!(
        cargo(&mut bench, b),
        [Message::Broadcast(broadcast(20, 1, 8))]
    );
    assert_eq!(bench.mesh.counters().gossip_repeated, 1);
    // This node's own broadcast returns through others and is ignored.
    let all = Input::SendGossip {
        to: None,
        channel: 3,
        payload: b"ring".to_vec(),
    };
    bench.input(all);
    let mine = Message::Broadcast(broadcast(5, 1 << 16, 32));
    let sent = vec![mine.clone()];
    assert_eq!(
        (cargo(&mut bench, a), cargo(&mut bench, b)),
        (sent.clone(), sent)
    );
    bench.say(a, &mine);
    assert_eq!(gossip_of(&bench.take()), [""; 0]);
    assert_eq!(cargo(&mut bench, b), []);
    // So is one from an unknown node.
    bench.say(a, &Message::Broadcast(broadcast(99, 1, 9)));
    assert_eq!(
        (gossip_of(&bench.take()).len(), cargo(&mut bench, b).len()),
        (0, 0)
    );
}

#[test]
fn the_largest_payload_fits_exactly() {
    let (mut bench, a, _) = three();
    let send = |len| Input::SendGossip {
        to: Some(id(7)),
        channel: 3,
        payload: vec![0; len],
    };
    bench.input(send(crate::MAX_GOSSIP));
    bench.input(send(crate::MAX_GOSSIP + 1));
    assert_eq!(cargo(&mut bench, a).len(), 1);
    assert_eq!(bench.mesh.counters().gossip_too_large, 1);
}

#[test]
fn gossip_is_marked_as_droppable() {
    let mut bench = Bench::new(&[]);
    bench.peer(&node(9, 1));
    let gossip = Input::SendGossip {
        to: None,
        channel: 1,
        payload: vec![],
    };
    bench.mesh.handle(gossip, bench.now);
    let marks: Vec<bool> = std::iter::from_fn(|| bench.mesh.poll_output())
        .filter_map(|output| match output {
            Output::Send { cargo, .. } => Some(cargo),
            _ => None,
        })
        .collect();
    assert_eq!(marks, [true]);
}

#[test]
fn a_doubt_makes_a_neighbour_ping() {
    let (mut bench, a, b) = three();
    let doubt = |to, about| {
        Message::Doubt(Doubt {
            to: id(to),
            hops: 5,
            about: id(about),
        })
    };
    bench.say(a, &doubt(5, 9));
    assert_matches!(bench.messages(b)[..], [Message::Ping(_)]);
    bench.wait(S(5));
    assert!(!bench.view(9).unwrap().connected && bench.view(7).unwrap().connected);
    // Forwarded to the neighbour of another node.
    let (mut bench, a, b) = three();
    bench.say(a, &doubt(20, 9));
    let handed = Message::Doubt(Doubt {
        to: id(20),
        hops: 4,
        about: id(9),
    });
    assert_eq!(bench.messages(b), [handed]);
}

fn large(origin: u8, sequence: u64, hops: u8, len: usize) -> Message {
    Message::Broadcast(Broadcast {
        payload: vec![1; len],
        ..broadcast(origin, sequence, hops)
    })
}

/// The broadcasts that were fetched on a connection.
fn fetched(bench: &mut Bench, conn: ConnId) -> Vec<(PeerId, u64)> {
    let ids = |message| match message {
        Message::Fetch(ids) => ids,
        _ => Vec::new(),
    };
    bench.messages(conn).into_iter().flat_map(ids).collect()
}

#[test]
fn large_broadcasts_are_offered() {
    let (mut bench, a, b) = three();
    bench.say(b, &large(20, 1, 9, 2000));
    let ids = vec![(id(20), 1)];
    assert_eq!(cargo(&mut bench, a), [Message::Offer(ids.clone())]);
    // It is sent once, and only where it was offered.
    for conn in [a, a, b] {
        bench.say(conn, &Message::Fetch(ids.clone()));
    }
    assert_eq!(cargo(&mut bench, a), [large(20, 1, 8, 2000)]);
    assert_eq!(cargo(&mut bench, b), []);
    bench.say(b, &large(20, 2, 9, 500));
    assert_eq!(cargo(&mut bench, a), [large(20, 2, 8, 500)]);
    bench.input(Input::SendGossip {
        to: None,
        channel: 3,
        payload: vec![1; 2000],
    });
    assert_eq!(cargo(&mut bench, a), [large(5, 1 << 16, 32, 2000)]);
}

#[test]
fn an_offered_broadcast_is_fetched_from_the_next_neighbour_if_the_first_fails() {
    for failure in ["silent", "closed", "forged"] {
        let (mut bench, a, b) = three();
        let ids = vec![(id(20), 1)];
        for conn in [a, b] {
            bench.say(conn, &Message::Offer(ids.clone()));
        }
        assert_eq!(fetched(&mut bench, a), ids);
        assert_eq!(fetched(&mut bench, b), []);
        if failure == "forged" {
            bench.say_forged(a, &signed_by(7, large(20, 1, 9, 2000)));
        }
        if failure == "closed" {
            let (conn, reason) = (a, "reset".to_owned());
            bench.input(Input::Closed { conn, reason });
        } else {
            bench.wait(S(2));
        }
        assert_eq!(fetched(&mut bench, b), ids, "{failure}");
        assert_eq!(bench.mesh.counters().gossip_late, 1);
        bench.say(b, &large(20, 1, 9, 2000));
        assert_eq!(gossip_of(&bench.take()), ["n20 3"]);
        // Nothing is fetched twice, or of an unknown node.
        bench.say(b, &Message::Offer(vec![(id(20), 1), (id(99), 1)]));
        bench.wait(S(3));
        assert_eq!(fetched(&mut bench, b), []);
    }
}

#[test]
fn i6_offered_broadcasts_are_limited_in_size_and_time() {
    let (mut bench, a, b) = three();
    for sequence in 1..=10 {
        bench.say(b, &large(20, sequence, 9, crate::MAX_GOSSIP));
    }
    assert_eq!(bench.mesh.counters().gossip_evicted, 2);
    let is_served = |bench: &mut Bench, sequence| {
        bench.messages(a);
        bench.say(a, &Message::Fetch(vec![(id(20), sequence)]));
        !cargo(bench, a).is_empty()
    };
    assert!(!is_served(&mut bench, 2) && is_served(&mut bench, 3));
    for _ in 0..7 {
        bench.say(a, &Message::Ping(1));
        bench.wait(S(10));
    }
    assert!(bench.view(7).unwrap().connected && !is_served(&mut bench, 4));
}
