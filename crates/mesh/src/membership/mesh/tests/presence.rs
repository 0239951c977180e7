use super::*;

#[test]
fn i5_an_invalid_message_has_no_other_effect() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.reachability();
    for _ in 0..40 {
        // A ping with an invalid body.
        let bytes = vec![0, 0, 0, 3, 7, 0x0a, 0xff];
        bench.input(Input::Received { conn, bytes });
        // A message that is unexpected here.
        bench.say(conn, &Message::Welcome);
        bench.messages(conn);
        bench.say(conn, &Message::Ping(3));
        assert_eq!(bench.messages(conn), [Message::Pong(3)]);
    }
    assert_eq!(bench.reachability(), [""; 0]);
    assert!(bench.view(9).unwrap().connected);
    assert_eq!(bench.mesh.counters().malformed, 80);
}

#[test]
fn i5_a_corrupt_stream_closes_the_connection_but_not_the_link() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.link_up(9);
    bench.take();
    let bytes = vec![0; 4];
    bench.input(Input::Received { conn, bytes });
    assert_eq!(refusal(&bench.messages(conn)), Some(RefusalCode::Malformed));
    // The peer does not connect again, but answers probes.
    bench.wait(S(600));
    let view = bench.view(9).unwrap();
    assert!(!view.connected && view.state == PeerState::Up);
    assert!(view.reason.unwrap().contains("without a kind"));
    assert!(!bench.is_gone(9));
    assert_eq!(bench.mesh.counters().malformed, 1);
}

/// Its link may change in the moment in which the mesh learns that it leaves.
#[test]
fn a_peer_that_left_is_forgotten_even_if_its_link_changed_last() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    let mut last_entry = entry(9, 1, &[]);
    (last_entry.left, last_entry.version) = (true, 101);
    bench.tell(conn, [last_entry]);
    assert!(bench.is_gone(9));
    bench.link_up(9);
    let (id, name) = (id(9), "n9".parse().unwrap());
    bench.input(Input::Link(LinkChange::Left { id, name }));
    bench.wait(S(2 * 3600));
    assert!(bench.mesh.core.roster.get(id).is_none());
}

#[test]
fn a_lost_peer_is_reported_when_no_other_route_is_found() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.take();
    bench.input(Input::Closed {
        conn,
        reason: "reset".into(),
    });
    bench.wait(S(4));
    assert_eq!(bench.reachability(), [""; 0]);
    bench.wait(S(2));
    assert_eq!(bench.reachability(), ["n9 unreachable"]);
    assert_eq!(bench.view(9).unwrap().reason.as_deref(), Some("reset"));
    bench.peer(&node(9, 1));
    bench.wait(S(1));
    assert_eq!(bench.reachability(), ["n9 reachable"]);
}

#[test]
fn a_peer_behind_another_node_stays_reachable() {
    let mut bench = Bench::new(&[]);
    let witness = bench.peer(&node(7, 1));
    let lost = bench.peer(&node(9, 1));
    bench.tell(witness, [entry(7, 2, &[5, 9]), entry(9, 2, &[5, 7])]);
    bench.take();
    bench.input(Input::Closed {
        conn: lost,
        reason: "reset".into(),
    });
    for _ in 0..10 {
        bench.wait(S(10));
        bench.say(witness, &Message::Pong(0));
    }
    assert_eq!(bench.reachability(), [""; 0]);
    assert_eq!(bench.view(9).unwrap().hops, Some(2));
}

#[test]
fn a_leaving_node_is_removed_at_once_and_announced() {
    let mut bench = Bench::new(&[]);
    let witness = bench.peer(&node(7, 1));
    let leaver = bench.peer(&node(9, 1));
    bench.wait(S(1));
    bench.messages(witness);
    bench.reachability();
    let mut last_entry = entry(9, 1, &[]);
    (last_entry.left, last_entry.version) = (true, 101);
    bench.tell(leaver, [last_entry.clone()]);
    assert_eq!(bench.reachability(), ["n9 unreachable"]);
    let leaving = Refusal::new(RefusalCode::Leaving, "this node is leaving");
    bench.say(leaver, &Message::Refuse(leaving));
    assert_eq!(bench.view(9), None);
    assert_eq!(bench.announced(witness, S(1)), [(id(9), 101)]);
    bench.say(witness, &Message::Ask(vec![id(9)]));
    let passed_on = bench.entries(witness, S(1));
    assert!(passed_on.contains(&last_entry), "{passed_on:?}");
    // Outdated entries do not bring it back, and their senders get the newer one.
    bench.tell(witness, [entry(9, 1, &[7])]);
    assert_eq!(bench.view(9), None);
    assert_eq!(bench.entries(witness, S(1)), [last_entry]);
    // After a restart it is accepted.
    bench.tell(witness, [entry(9, 2, &[])]);
    assert!(bench.view(9).is_some());
}

#[test]
fn a_stopped_member_loses_its_link_at_once_and_stays_listed() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.link_up(9);
    bench.reachability();
    let (mut stopped, mut member) = (entry(9, 1, &[5]), entry(9, 1, &[]));
    (stopped.left, stopped.version, member.version) = (true, 101, 102);
    bench.tell(conn, [stopped, member]);
    let leaving = Refusal::new(RefusalCode::Leaving, "this node is leaving");
    bench.say(conn, &Message::Refuse(leaving));
    assert_eq!(bench.reachability(), ["n9 unreachable"]);
    assert_ne!(bench.view(9).unwrap().state, PeerState::Up);
    bench.wait(S(2 * 3600));
    assert_eq!(bench.view(9).unwrap().hops, None);
    assert_eq!(bench.mesh.known(bench.now).len(), 1);
}

#[test]
fn the_target_of_a_stopped_member_stands_for_it_and_is_dialled() {
    let mut bench = Bench::new(&["seed.example"]);
    bench.mesh.core.config.stays_member = true;
    let (conn, target) = bench.next_dial(S(1)).unwrap();
    let remote = address(9);
    bench.input(Input::Dialled { conn, remote });
    bench.join(conn, &node(9, 1));
    let (mut stopped, mut member) = (entry(9, 1, &[5]), entry(9, 1, &[]));
    (stopped.left, stopped.version, member.version) = (true, 101, 102);
    bench.tell(conn, [stopped, member]);
    let leaving = Refusal::new(RefusalCode::Leaving, "this node is leaving");
    bench.say(conn, &Message::Refuse(leaving));
    let state = bench.mesh.targets(bench.now)[0].state;
    assert_eq!(state, TargetState::Peer(id(9)));
    let mut dials = std::iter::from_fn(|| bench.next_dial(S(10))).take(3);
    assert!(dials.any(|(_, dialled)| dialled == target));
}

#[test]
fn the_link_of_a_stopped_member_ends_whenever_gossip_arrives() {
    for gossip_before in 0..3 {
        let mut bench = Bench::new(&[]);
        let (witness, conn) = (bench.peer(&node(7, 1)), bench.peer(&node(9, 1)));
        bench.link_up(9);
        bench.take();
        let (mut stopped, mut member) = (entry(9, 1, &[5, 7]), entry(9, 1, &[]));
        (stopped.left, stopped.version, member.version) = (true, 101, 102);
        for (step, own) in [Some(stopped), Some(member.clone()), None]
            .into_iter()
            .enumerate()
        {
            if step == gossip_before {
                bench.tell(witness, [member.clone()]);
            }
            bench.tell(conn, own);
        }
        let leaving = Refusal::new(RefusalCode::Leaving, "this node is leaving");
        bench.say(conn, &Message::Refuse(leaving));
        assert!(bench.is_gone(9), "gossip before step {gossip_before}");
        let view = bench.view(9).unwrap();
        assert_ne!(view.state, PeerState::Up);
        assert!(view.reason.unwrap().contains("its router was stopped"));
    }
}

#[test]
fn the_last_entry_has_addresses_that_were_not_published_yet() {
    let mut bench = Bench::new(&[]);
    bench.mesh.core.config.stays_member = true;
    let seen = Some(address(5));
    let peer = bench.peer(&Hello { seen, ..node(9, 1) });
    bench.messages(peer);
    bench.input(Input::Stop);
    let last = bench.entries(peer, S(1)).pop().unwrap();
    assert_eq!(last.all_addresses().next(), seen);
}

#[test]
fn only_a_member_that_stops_publishes_that_it_stays() {
    for (stays_member, input, expected) in [
        (true, Input::Stop, &[true, false][..]),
        (true, Input::Leave, &[true]),
        (false, Input::Stop, &[true]),
    ] {
        let mut bench = Bench::new(&[]);
        bench.mesh.core.config.stays_member = stays_member;
        let peer = bench.peer(&node(9, 1));
        bench.messages(peer);
        bench.input(input);
        let entries = bench.entries(peer, S(1));
        let left: Vec<_> = entries.iter().map(|entry| entry.left).collect();
        assert_eq!(left, expected);
    }
}

#[test]
fn a_leaving_node_is_removed_even_if_only_others_heard_it() {
    let mut bench = Bench::new(&[]);
    let witness = bench.peer(&node(7, 1));
    bench.peer(&node(9, 1));
    bench.reachability();
    let mut last_entry = entry(9, 1, &[]);
    (last_entry.left, last_entry.version) = (true, 101);
    bench.tell(witness, [last_entry]);
    assert_eq!(bench.reachability(), ["n9 unreachable"]);
}

#[test]
fn a_node_announces_that_it_leaves_and_may_rejoin() {
    let mut bench = Bench::new(&["seed"]);
    let peer = bench.peer(&node(9, 1));
    let stranger = bench.accept(7);
    bench.take();
    bench.messages(peer);
    bench.input(Input::Leave);
    let messages = bench.messages(peer);
    let [Message::Entries(last), Message::Refuse(why)] = &messages[..] else {
        panic!("{messages:?}")
    };
    let last_entry = EncodedEntry::read(&last[0].bytes).unwrap();
    assert!(last_entry.left && last_entry.id == id(5) && why.code == RefusalCode::Leaving);
    assert!(last_entry.permanent);
    assert_eq!(
        refusal(&bench.messages(stranger)),
        Some(RefusalCode::Leaving)
    );
    assert_eq!(bench.reachability(), ["n9 unreachable"]);
    let late = bench.accept(8);
    assert_eq!(refusal(&bench.messages(late)), Some(RefusalCode::Leaving));
    assert_eq!(
        (bench.mesh.poll_timeout(), bench.mesh.has_left()),
        (None, true)
    );
    assert_eq!(bench.mesh.targets(bench.now), []);

    bench.input(Input::Connect("10.0.0.9".parse().unwrap()));
    let (conn, _) = bench.next_dial(S(1)).unwrap();
    let remote = address(9);
    bench.input(Input::Dialled { conn, remote });
    bench.join(conn, &node(9, 1));
    let mine = bench.entries(conn, S(1));
    assert!(
        mine.iter()
            .all(|entry| entry.version > last_entry.version && !entry.left)
    );
    assert_eq!(bench.reachability(), ["n9 reachable"]);
}

/// As after a restart: the node stays outside the network until the operator adds a target.
#[test]
fn a_node_that_starts_outside_the_network_stays_there_until_it_gets_a_target() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.targets = vec!["10.0.0.9".parse().unwrap()];
    config.away = true;
    let mut bench = Bench::with(config);
    assert_eq!(bench.next_dial(S(100)), None);
    let conn = bench.accept(7);
    assert_eq!(refusal(&bench.messages(conn)), Some(RefusalCode::Leaving));
    bench.input(Input::Connect("10.0.0.8".parse().unwrap()));
    let (_, target) = bench.next_dial(S(2)).unwrap();
    assert_eq!(target.to_string(), "10.0.0.8:6783");
    assert!(!bench.mesh.has_left());
}

#[test]
fn i6_handshakes_and_targets_are_bounded() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.limits.handshakes = 2;
    config.limits.targets = 1;
    config.limits.remembered = 3;
    config.targets = vec!["a".parse().unwrap(), "b".parse().unwrap()];
    config.remembered = (10..20).map(address).collect();
    let mut bench = Bench::with(config);
    assert_eq!(bench.mesh.counters().targets_full, 1);
    assert_eq!(bench.mesh.dialler.table().targets().count(), 4);
    let known = bench.accept(10);
    let strangers = [20, 21, 22].map(|number| bench.accept(number));
    // The oldest connection is closed, but not the one from a remembered address.
    let refused = strangers.map(|conn| refusal(&bench.messages(conn)));
    assert_eq!(refused, [Some(RefusalCode::Busy), None, None]);
    assert_eq!(refusal(&bench.messages(known)), None);
}

#[test]
fn a_removed_peer_is_neither_probed_nor_dialled() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.mesh.end_removed(|_, _| true, bench.now);
    assert!(bench.view(9).is_some(), "it is connected");
    let reason = "reset".into();
    bench.input(Input::Closed { conn, reason });
    bench.mesh.end_removed(|_, _| true, bench.now);
    bench.input(Input::Timeout);
    assert!(bench.view(9).is_none() && bench.is_gone(9));
    bench.take();
    assert_eq!(bench.next_dial(S(2 * 3600)), None);
    assert_eq!(bench.mesh.core.roster.len(), 0);
}

#[test]
fn an_ended_entry_is_accepted_again_when_its_node_has_returned() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.tell(conn, [entry(8, 1, &[])]);
    for is_removed in [true, false] {
        bench.mesh.end_removed(|_, _| is_removed, bench.now);
        bench.tell(conn, [entry(8, 1, &[])]);
        assert_eq!(bench.view(8).is_none(), is_removed);
    }
}

#[test]
fn a_neighbour_is_behind_until_it_lists_this_node_or_hangs_up() {
    let is_behind = |bench: &mut Bench| {
        let mut outputs = bench.take().into_iter().rev();
        outputs.find_map(|output| match output {
            Output::Peer(PeerUpdate::Known { facts, .. }) => Some(facts.is_behind),
            _ => None,
        })
    };
    for hangs_up in [false, true] {
        let mut bench = Bench::new(&[]);
        let (other, conn) = (bench.peer(&node(7, 1)), bench.accept(9));
        bench.tell(other, [entry(7, 2, &[5, 9])]);
        bench.shake_hands(conn, &node(9, 1));
        bench.tell(conn, [entry(9, 1, &[7])]);
        assert_eq!(is_behind(&mut bench), Some(true));
        let mut news = entry(9, 1, &[5, 7]);
        news.version += 1;
        let reason = String::new();
        match hangs_up {
            true => bench.input(Input::Closed { conn, reason }),
            false => bench.tell(conn, [news]),
        }
        assert_eq!(is_behind(&mut bench), Some(false), "{hangs_up}");
    }
}
