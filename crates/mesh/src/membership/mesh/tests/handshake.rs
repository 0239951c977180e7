use std::assert_matches;

use super::*;

#[test]
fn the_smaller_identity_waits_for_ready_and_sends_welcome() {
    let mut bench = Bench::new(&[]);
    let conn = bench.accept(9);
    bench.greet(conn, &node(9, 1));
    assert_matches!(bench.messages(conn)[..], [Message::Hello(_)]);
    assert_eq!(bench.reachability(), [""; 0]);
    bench.say(conn, &Message::Ready);
    let messages = bench.messages(conn);
    assert_matches!(
        messages[..],
        [
            Message::Welcome,
            Message::Offer(_),
            Message::Entries(_),
            Message::Digest(_)
        ],
        "{messages:?}"
    );
    bench.tell(conn, [entry(9, 1, &[])]);
    assert_eq!(bench.reachability(), ["n9 reachable"]);
}

#[test]
fn the_larger_identity_sends_ready_and_waits_for_welcome() {
    let mut bench = Bench::new(&[]);
    let conn = bench.accept(1);
    bench.greet(conn, &node(1, 1));
    assert_matches!(
        bench.messages(conn)[..],
        [Message::Hello(_), Message::Ready]
    );
    assert_eq!(bench.reachability(), [""; 0]);
    bench.say(conn, &Message::Welcome);
    assert_matches!(
        bench.messages(conn)[..],
        [Message::Offer(_), Message::Entries(_)]
    );
    bench.tell(conn, [entry(1, 1, &[])]);
    assert_eq!(bench.reachability(), ["n1 reachable"]);
    let view = bench.view(1).unwrap();
    assert!(view.connected && view.mtu == Some(1450));
}

#[test]
fn unexpected_messages_close_the_connection() {
    let early = [
        Message::Ready,
        Message::Welcome,
        Message::Ping(1),
        Message::Digest(1),
        Message::Entries(vec![]),
        Message::Ask(vec![]),
        Message::Need(true),
    ];
    for message in &early {
        let mut bench = Bench::new(&[]);
        let conn = bench.accept(9);
        bench.input(Input::Received {
            conn,
            bytes: preamble().to_vec(),
        });
        bench.say(conn, message);
        assert_eq!(
            refusal(&bench.messages(conn)),
            Some(RefusalCode::Malformed),
            "{message:?}"
        );
    }
    for message in [
        Message::Welcome,
        Message::Hello(Box::new(node(9, 1))),
        Message::Ping(0),
    ] {
        let mut bench = Bench::new(&[]);
        let conn = bench.accept(9);
        bench.greet(conn, &node(9, 1));
        bench.say(conn, &message);
        assert_eq!(
            refusal(&bench.messages(conn)),
            Some(RefusalCode::Malformed),
            "{message:?}"
        );
    }
}

/// This node and a peer dial each other at once. Returns this node's connection and the peer's.
fn dial_each_other(number: u8) -> (Bench, ConnId, ConnId) {
    let mut bench = Bench::new(&[&address(number).to_string()]);
    let (mine, _) = bench.next_dial(S(1)).unwrap();
    let theirs = bench.accept(number);
    bench.input(Input::Dialled {
        conn: mine,
        remote: address(number),
    });
    bench.greet(mine, &node(number, 1));
    bench.greet(theirs, &node(number, 1));
    (bench, mine, theirs)
}

#[test]
fn simultaneous_dials_result_in_one_connection() {
    // With the smaller identity, this node selects the last connection that becomes ready.
    let (mut bench, mine, theirs) = dial_each_other(9);
    bench.say(theirs, &Message::Ready);
    bench.say(mine, &Message::Ready);
    assert_eq!(refusal(&bench.messages(theirs)), Some(RefusalCode::Spare));
    assert!(bench.messages(mine).contains(&Message::Welcome));
    bench.tell(mine, [entry(9, 1, &[5])]);
    assert_eq!(bench.reachability(), ["n9 reachable"]);
    assert_eq!(bench.next_dial(S(20)), None, "no more dials");

    // With the larger identity, it follows the peer's choice in any order of messages.
    let (mut bench, mine, theirs) = dial_each_other(1);
    bench.say(mine, &Message::Welcome);
    bench.input(Input::Closed {
        conn: mine,
        reason: "replaced".into(),
    });
    bench.say(theirs, &Message::Welcome);
    bench.tell(theirs, [entry(1, 1, &[5])]);
    assert_eq!(bench.reachability(), ["n1 reachable"]);
    assert_eq!(bench.next_dial(S(20)), None);
}

#[test]
fn a_second_address_of_a_connected_node_is_refused() {
    let mut bench = Bench::new(&["10.0.0.9", "nine.example"]);
    let (first, _) = bench.next_dial(S(1)).unwrap();
    let (second, named) = bench.next_dial(S(1)).unwrap();
    bench.input(Input::Dialled {
        conn: first,
        remote: address(9),
    });
    bench.join(first, &node(9, 1));
    bench.input(Input::Dialled {
        conn: second,
        remote: address(9),
    });
    bench.greet(second, &node(9, 1));
    assert_eq!(
        refusal(&bench.messages(second)),
        Some(RefusalCode::Replaced)
    );
    assert_eq!(bench.next_dial(S(20)), None);
    let view = bench
        .mesh
        .targets(bench.now)
        .into_iter()
        .find(|view| view.target == named);
    assert_eq!(view.unwrap().state, TargetState::Peer(id(9)));
    assert_eq!(bench.reachability(), ["n9 reachable"]);
}

#[test]
fn a_second_connection_of_the_same_router_is_no_sign_of_a_copy() {
    let mut bench = Bench::new(&[]);
    let old = bench.peer(&node(9, 1));
    bench.take();
    bench.peer(&node(9, 1));
    assert_eq!(refusal(&bench.messages(old)), Some(RefusalCode::Spare));
}

#[test]
fn a_restarted_peer_replaces_its_old_connection_at_once() {
    let mut bench = Bench::new(&[]);
    let old = bench.peer(&node(9, 1));
    bench.take();
    let new = bench.peer(&node(9, 2));
    assert_eq!(refusal(&bench.messages(old)), Some(RefusalCode::Replaced));
    assert!(bench.messages(new).contains(&Message::Welcome));
    let outputs = bench.take();
    assert!(
        outputs
            .iter()
            .any(|o| matches!(o, Output::Connected { .. })),
        "other nodes start again"
    );
    assert!(
        !outputs
            .iter()
            .any(|o| matches!(o, Output::Unreachable { .. })),
        "gossip still reaches it"
    );
}

#[test]
fn a_duplicate_identity_or_another_network_is_refused() {
    let copy = node(5, 2);
    let mut foreign = node(9, 1);
    foreign.vni = 7.try_into().unwrap();
    for (hello, code) in [
        (copy, RefusalCode::Identity),
        (foreign, RefusalCode::Network),
    ] {
        let mut bench = Bench::new(&[]);
        let conn = bench.accept(9);
        bench.greet(conn, &hello);
        assert_eq!(refusal(&bench.messages(conn)), Some(code));
        assert_eq!(bench.mesh.conditions(bench.now).len(), 1);
        assert_eq!(bench.mesh.peers(bench.now), []);
    }
}

#[test]
fn a_lasting_refusal_is_reported_and_retried_slowly() {
    let mut bench = Bench::new(&["10.0.0.9"]);
    let (conn, _) = bench.next_dial(S(1)).unwrap();
    bench.input(Input::Dialled {
        conn,
        remote: address(9),
    });
    bench.input(Input::Received {
        conn,
        bytes: preamble().to_vec(),
    });
    let refuse = Refusal::new(RefusalCode::Network, "you are on VNI 1, I on 7");
    bench.say(conn, &Message::Refuse(refuse));
    let reason = bench.mesh.targets(bench.now)[0].reason.clone().unwrap();
    assert_eq!(reason, "refused by 10.0.0.9:6783: you are on VNI 1, I on 7");
    assert_eq!(bench.next_dial(S(29)), None);
    assert!(bench.next_dial(S(62)).is_some());
}

#[test]
fn a_silent_connection_is_closed() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    for _ in 0..10 {
        bench.wait(S(10));
        let messages = bench.messages(conn);
        let ping = messages.iter().find_map(|message| match message {
            Message::Ping(nonce) => Some(*nonce),
            _ => None,
        });
        bench.now += Duration::from_millis(3);
        bench.say(conn, &Message::Pong(ping.expect("one ping per 10 s")));
    }
    assert!(bench.view(9).unwrap().rtt.unwrap() >= Duration::from_millis(3));
    bench.say(conn, &Message::Ping(77));
    assert_eq!(bench.messages(conn).last(), Some(&Message::Pong(77)));
    bench.wait(S(26));
    assert_eq!(refusal(&bench.messages(conn)), Some(RefusalCode::Silent));
}

#[test]
fn a_handshake_times_out_after_ten_seconds() {
    let mut bench = Bench::new(&[]);
    let conn = bench.accept(9);
    bench.wait(S(10));
    assert_eq!(refusal(&bench.messages(conn)), Some(RefusalCode::Silent));
}

#[test]
fn connections_begin_and_last_behind_a_long_queue() {
    for rtt in [2, 3, 4].map(S) {
        let mut bench = Bench::new(&["10.0.0.9"]);
        let (conn, _) = bench.next_dial(S(5)).unwrap();
        // The handshakes of TCP and Noise.
        bench.wait(rtt * 2);
        let remote = address(9);
        bench.input(Input::Dialled { conn, remote });
        bench.wait(rtt * 2);
        bench.join(conn, &node(9, 1));
        let sent = u64::try_from(bench.now.as_micros()).unwrap();
        bench.wait(rtt);
        bench.say(conn, &Message::Pong(sent));
        bench.link_down(9);
        bench.wait(rtt * 3);
        assert!(bench.view(9).unwrap().connected, "{rtt:?}");
    }
}

#[test]
fn an_unreachable_peer_is_dialled_when_its_link_returns() {
    for outage in [40, 100, 1000].map(S) {
        let mut bench = Bench::new(&[]);
        bench.peer(&node(9, 1));
        bench.link_up(9);
        bench.link_down(9);
        while bench.now < outage {
            let (conn, _) = bench.next_dial(S(200)).unwrap();
            let error = DialError::Failed("no answer".to_owned());
            bench.input(Input::DialFailed { conn, error });
        }
        bench.link_up(9);
        assert!(bench.next_dial(S(1)).is_some(), "{outage:?}");
    }
}
