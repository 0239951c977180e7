use std::assert_matches;

use super::*;

#[test]
fn one_target_is_enough_to_find_all_nodes() {
    let mut bench = Bench::new(&["10.0.0.9"]);
    let (conn, _) = bench.next_dial(S(1)).unwrap();
    let remote = address(9);
    bench.input(Input::Dialled { conn, remote });
    bench.join(conn, &node(9, 1));
    bench.tell(conn, [entry(9, 2, &[5, 7]), entry(7, 1, &[9])]);
    let (conn, target) = bench.next_dial(S(1)).unwrap();
    assert_eq!(target.to_string(), "10.0.0.7:6783");
    let remote = address(7);
    bench.input(Input::Dialled { conn, remote });
    bench.join(conn, &node(7, 1));
    assert_eq!(bench.reachability(), ["n9 reachable", "n7 reachable"]);
    assert_eq!(
        bench.next_dial(S(20)),
        None,
        "no other node, and not itself"
    );
}

#[test]
fn without_discovery_learned_peers_are_not_dialled() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.discovery = false;
    let mut bench = Bench::with(config);
    let conn = bench.peer(&node(9, 1));
    bench.tell(conn, [entry(9, 2, &[5, 7]), entry(7, 1, &[9])]);
    assert_eq!(bench.next_dial(S(20)), None);
    let view = bench.view(7).unwrap();
    assert_eq!(
        (view.hops, view.via),
        (Some(2), Some("n9".parse().unwrap()))
    );
}

/// A node with three neighbours after the initial exchange.
fn among_three() -> (Bench, [ConnId; 3]) {
    let mut bench = Bench::new(&[]);
    let conns = [7, 8, 9].map(|number| bench.peer(&node(number, 1)));
    bench.wait(S(2));
    for conn in conns {
        bench.messages(conn);
    }
    (bench, conns)
}

#[test]
fn entries_are_announced_to_all_neighbours_except_the_sender() {
    let (mut bench, [a, b, c]) = among_three();
    bench.tell(a, [entry(20, 1, &[7])]);
    // A neighbour that sends the entry itself needs no announcement.
    bench.tell(b, [entry(20, 1, &[7])]);
    assert_eq!(bench.announced(a, S(1)), []);
    assert_eq!(bench.announced(b, S(0)), []);
    assert_eq!(bench.announced(c, S(0)), [(id(20), 100)]);
    // Nor does one that announces it. Requests are answered.
    let mut newer = entry(20, 1, &[7, 8]);
    newer.version += 1;
    bench.tell(a, [newer.clone()]);
    bench.announce(b, &newer);
    assert_eq!(bench.announced(b, S(1)), []);
    assert_eq!(bench.announced(c, S(0)), [(id(20), 101)]);
    bench.say(c, &Message::Ask(vec![id(20)]));
    assert_eq!(bench.entries(c, Duration::from_millis(10)), [newer.clone()]);
    // A neighbour with an older version gets the newer one.
    bench.tell(b, [entry(20, 1, &[7])]);
    assert_eq!(bench.entries(b, S(1)), [newer]);
    assert_eq!(bench.entries(a, S(0)), []);
}

#[test]
fn an_announced_entry_is_requested_from_one_neighbour_after_the_other() {
    let (mut bench, [a, b, c]) = among_three();
    let news = entry(20, 1, &[7]);
    let ask = [Message::Ask(vec![id(20)])];
    bench.announce(a, &news);
    bench.announce(b, &news);
    bench.announce(c, &news);
    assert_eq!(bench.messages(a), ask);
    // The first answer is invalid, and the second neighbour disconnects.
    let mut unreadable = signed_entry(news.clone());
    unreadable.bytes.push(0xff);
    bench.say(a, &Message::Entries(vec![unreadable]));
    assert_eq!(bench.mesh.counters().malformed_entries, 1);
    bench.wait(S(3));
    assert!(bench.messages(b).contains(&ask[0]));
    let reason = "reset".to_owned();
    bench.input(Input::Closed { conn: b, reason });
    assert!(bench.messages(c).contains(&ask[0]), "at once");
    bench.tell(c, [news.clone()]);
    assert!(bench.view(20).is_some());
    assert_eq!(bench.mesh.counters().entries_late, 2);
    bench.wait(S(1));
    bench.messages(a);
    // Known versions are not requested.
    bench.announce(a, &news);
    assert!(!bench.messages(a).contains(&ask[0]));
    assert_eq!(bench.mesh.counters().announced_known, 1);
}

#[test]
fn digests_find_the_differing_entries() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.peer(&node(200, 1));
    bench.wait(S(2));
    bench.messages(conn);
    let total = bench.mesh.core.roster.total();
    bench.say(conn, &Message::Digest(total));
    assert_eq!(bench.messages(conn), []);
    bench.say(conn, &Message::Digest(total ^ 1));
    let sums = *bench.mesh.core.roster.buckets();
    assert_eq!(bench.messages(conn), [Message::Buckets(Box::new(sums))]);
    // Bucket 50 (200 / 4) differs.
    let mut theirs = sums;
    theirs[50] ^= 1;
    bench.say(conn, &Message::Buckets(Box::new(theirs)));
    let known = vec![(id(200), 100)];
    let buckets = 1 << 50;
    let answer = Message::Versions { buckets, known };
    assert_eq!(bench.messages(conn), [answer]);
    // The neighbour has an older entry, and one that this node lacks.
    let known = vec![(id(200), 99), (id(201), 5)];
    bench.say(conn, &Message::Versions { buckets, known });
    assert_eq!(bench.messages(conn), [Message::Ask(vec![id(201)])]);
    assert_eq!(bench.entries(conn, S(1)), [entry(200, 1, &[5])]);
    bench.say(conn, &Message::Ask(vec![id(200), id(77)]));
    assert_eq!(bench.entries(conn, S(1)), [entry(200, 1, &[5])]);
}

#[test]
fn an_entry_from_before_a_restart_is_superseded() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.wait(S(2));
    bench.messages(conn);
    let mut earlier = entry(5, 7, &[]);
    earlier.version = 1_000_000;
    bench.tell(conn, [earlier]);
    let [mine] = &bench.entries(conn, S(1))[..] else {
        panic!("one entry")
    };
    assert_eq!((mine.id, mine.run), (id(5), 1));
    assert!(mine.version > 1_000_000);
    assert_eq!(mine.neighbours, [id(9)]);
    assert_eq!(bench.mesh.conditions(bench.now), []);
    // The entries keep coming, so another node has this identity. The responses slow down.
    for version in 20..40 {
        let mut other = entry(5, 7, &[]);
        other.version = version * 1_000_000;
        bench.tell(conn, [other]);
    }
    let kinds: Vec<_> = bench
        .mesh
        .conditions(bench.now)
        .into_iter()
        .map(|c| c.kind)
        .collect();
    assert_eq!(kinds, [Trouble::DuplicateIdentity]);
    assert!(bench.entries(conn, S(5)).len() <= 1);
}

#[test]
fn i6_invalid_entries_are_counted_and_ignored() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.reachability();
    let rubbish = EntryUpdate {
        idle: 0,
        bytes: vec![0xff; 40],
    };
    let short = EntryUpdate {
        idle: 0,
        bytes: vec![1],
    };
    let mut forged = entry(9, 9, &[5]);
    forged.public_key = [1; 32];
    let messages = vec![
        rubbish,
        short,
        signed_entry(forged),
        signed_entry(entry(20, 1, &[9])),
    ];
    bench.say(conn, &Message::Entries(messages));
    let counters = bench.mesh.counters();
    assert_eq!(
        (counters.malformed_entries, counters.entries_refused),
        (2, 1)
    );
    assert!(bench.view(9).unwrap().connected && bench.view(20).is_some());
}

#[test]
fn i6_the_roster_is_bounded() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.limits.peers = 2;
    let mut bench = Bench::with(config);
    let first = bench.peer(&node(6, 1));
    bench.peer(&node(7, 1));
    bench.tell(first, [entry(8, 1, &[])]);
    assert_eq!((bench.view(8), bench.mesh.counters().peers_full), (None, 1));
    let third = bench.peer(&node(9, 1));
    assert_eq!(refusal(&bench.messages(third)), Some(RefusalCode::Busy));
    // An unreachable peer is evicted.
    bench.input(Input::Closed {
        conn: first,
        reason: "gone".into(),
    });
    bench.wait(S(20));
    bench.wait(S(50));
    bench.peer(&node(9, 1));
    assert!(bench.view(9).unwrap().connected && bench.view(6).is_none());
    assert!(bench.mesh.counters().peers_evicted > 0);
}

#[test]
fn all_nodes_forget_an_unreachable_peer_at_the_same_time() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    // Other nodes report that it has been unreachable for 30 days less an hour.
    let idle = (30 * 24 - 1) * 3600;
    let mut lost = signed_entry(entry(8, 1, &[]));
    lost.idle = idle;
    bench.say(conn, &Message::Entries(vec![lost]));
    assert!(bench.view(8).is_some());
    let mut dials = 0;
    while bench.view(8).is_some() {
        bench.now += S(10);
        bench.say(conn, &Message::Pong(0));
        bench.input(Input::Timeout);
        while let Some((conn, _)) = bench.next_dial(S(0)) {
            dials += 1;
            let error = DialError::Failed("no route".into());
            bench.input(Input::DialFailed { conn, error });
        }
    }
    assert!((S(3600)..S(3700)).contains(&bench.now), "{:?}", bench.now);
    assert!((30..100).contains(&dials), "{dials} dials in an hour");
    // An outdated entry does not bring it back, but a restart does.
    bench.tell(conn, [entry(8, 1, &[])]);
    assert_eq!(bench.view(8), None);
    bench.tell(conn, [entry(8, 2, &[])]);
    assert!(bench.view(8).is_some());
}

#[test]
fn a_roaming_peer_is_never_forgotten() {
    let (year, mut laptop) = (365 * 24 * 3600, entry(8, 1, &[]));
    laptop.roaming = true;
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    let mut lost = signed_entry(laptop);
    lost.idle = year;
    bench.say(conn, &Message::Entries(vec![lost]));
    bench.wait(S(120));
    let mut config = Config::new(node(5, 2), signer(5), 42);
    (config.known, config.stays_member) = (bench.mesh.known(bench.now), true);
    let mut restarted = Bench::with(config);
    for wait in [0, 120] {
        restarted.wait(S(wait));
        assert_eq!(restarted.mesh.roaming(), ["n8".parse().unwrap()].into());
    }
    assert!(restarted.view(8).unwrap().roaming);
}

/// A node remembers others over a restart. One that does not appear is unreachable, not unknown.
#[test]
fn nodes_of_before_the_restart_are_still_missed() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.tell(
        conn,
        [
            entry(9, 2, &[5, 8, 7]),
            entry(8, 1, &[9]),
            entry(7, 1, &[9]),
        ],
    );
    bench.tell(conn, [entry(6, 1, &[])]);
    let known = bench.mesh.known(bench.now);
    assert_eq!(known.len(), 4);

    let mut config = Config::new(node(5, 2), signer(5), 43);
    config.known = known.clone();
    let mut bench = Bench::with(config);
    // One is there, one left meanwhile, and one has another key now.
    let conn = bench.peer(&node(9, 1));
    let mut left = entry(7, 2, &[]);
    left.left = true;
    let mut renewed = entry(4, 1, &[9]);
    renewed.name = known[1].entry.name.clone();
    let replaced = known[1].entry.id;
    bench.tell(conn, [entry(9, 3, &[4, 5]), renewed]);
    assert_eq!(
        bench.mesh.known(bench.now).len(),
        5,
        "none is forgotten meanwhile"
    );
    bench.wait(S(9));
    bench.tell(conn, [left]);
    bench.wait(S(1));
    let peers = bench.mesh.peers(bench.now);
    let lost: Vec<_> = peers.iter().filter(|peer| peer.hops.is_none()).collect();
    let expected: Vec<_> = [6, 7, 8]
        .map(id)
        .into_iter()
        .filter(|id| *id != replaced)
        .collect();
    let expected: Vec<_> = expected.into_iter().filter(|lost| *lost != id(7)).collect();
    assert_eq!(
        lost.iter().map(|peer| peer.id).collect::<Vec<_>>(),
        expected
    );
    assert!(lost.iter().all(|peer| peer.reason.is_some()), "{lost:?}");
}

/// Two nodes with one identity replace each other's entry. A node that only hears of them names
/// both. Restarts raise nothing.
#[test]
fn two_nodes_with_one_identity_are_named_by_others() {
    for seed in 0..50 {
        let mut rng = SplitMix64::new(seed);
        let mut bench = Bench::new(&[]);
        let conn = bench.peer(&node(9, 1));
        let mut version = 1000;
        let mut publish = |bench: &mut Bench, run: u64, name: &str| {
            version += 1;
            let mut entry = entry(8, run, &[9]);
            (entry.version, entry.name) = (version, name.parse().unwrap());
            bench.tell(conn, [entry]);
            bench.mesh.conditions(bench.now)
        };
        for run in 1..20 {
            for _ in 0..rng.below(3) {
                assert_eq!(publish(&mut bench, run, "a"), [], "run {run}");
            }
        }
        publish(&mut bench, 50, "a");
        publish(&mut bench, 60, "b");
        let conditions = publish(&mut bench, 50, "a");
        assert_eq!(conditions.len(), 1);
        assert_eq!(conditions[0].kind, Trouble::DuplicateIdentity);
        let message = &conditions[0].message;
        assert!(
            message.contains("node a") && message.contains("node b"),
            "{message}"
        );
    }
}

#[test]
fn removal_bars_a_copy_by_either_name_but_no_renamed_node() {
    for (runs, is_copy) in [(&[50, 60, 50][..], true), (&[50, 60, 70], false)] {
        let mut bench = Bench::new(&[]);
        bench.mesh.core.config.members.set_admin(id(5));
        let conn = bench.peer(&node(9, 1));
        for ((version, run), name) in (1000..).zip(runs).zip(["a", "b", "a"]) {
            let mut entry = entry(8, *run, &[9]);
            (entry.version, entry.name) = (version, name.parse().unwrap());
            bench.tell(conn, [entry]);
        }
        // The other peer knows no admin, and would prevent the removal.
        let without = vec!["b".parse().unwrap(), node(9, 1).name];
        let change = MemberChange::Sign {
            without,
            private: [1; 32],
        };
        bench.mesh.change_members(change, bench.now).unwrap();
        assert_eq!(bench.mesh.members().admits(id(8), &[]), !is_copy);
    }
}

/// The clone learns it too: its peers replace its connection although it has no other one.
#[test]
fn node_whose_connections_are_taken_over_names_the_cause() {
    let mut bench = Bench::new(&[]);
    for round in 1..=4 {
        let conn = bench.peer(&node(9, 1));
        assert_eq!(bench.mesh.conditions(bench.now).is_empty(), round <= 3);
        let refusal = Refusal::new(RefusalCode::Replaced, "replaced by a newer connection");
        bench.say(conn, &Message::Refuse(refusal));
        bench.wait(S(10));
    }
    let conditions = bench.mesh.conditions(bench.now);
    assert_eq!(conditions[0].kind, Trouble::DuplicateIdentity);
    // Many peers that are dialled at once are no sign of it.
    let mut bench = Bench::new(&[]);
    for number in 9..30 {
        let conn = bench.peer(&node(number, 1));
        let refusal = Refusal::new(RefusalCode::Replaced, "replaced by a newer connection");
        bench.say(conn, &Message::Refuse(refusal));
    }
    assert_eq!(bench.mesh.conditions(bench.now), []);
    // Nor are two connections of one's own.
    let mut bench = Bench::new(&[]);
    for _ in 0..9 {
        let old = bench.peer(&node(9, 1));
        bench.peer(&node(9, 1));
        let refusal = Refusal::new(RefusalCode::Replaced, "replaced by a newer connection");
        bench.say(old, &Message::Refuse(refusal));
    }
    assert_eq!(bench.mesh.conditions(bench.now), []);
}

/// Two connections keep no order between them.
#[test]
fn a_refusal_that_overtakes_the_next_welcome_is_no_sign_of_a_copy() {
    let mut bench = Bench::new(&[]);
    let mut old = bench.peer(&node(1, 1));
    for _ in 0..9 {
        let new = bench.accept(1);
        bench.greet(new, &node(1, 1));
        let refusal = Refusal::new(RefusalCode::Replaced, "replaced by a newer connection");
        bench.say(old, &Message::Refuse(refusal));
        bench.say(new, &Message::Welcome);
        old = new;
    }
    assert_eq!(bench.mesh.conditions(bench.now), []);
}

#[test]
fn observed_addresses_are_published() {
    let mut bench = Bench::new(&[]);
    let conn = bench.accept(9);
    let mut hello = node(9, 1);
    hello.seen = Some(SocketAddr::from(([192, 0, 2, 5], 7000)));
    bench.join(conn, &hello);
    let entries = bench.entries(conn, S(2));
    let mine = entries.iter().rfind(|entry| entry.id == id(5)).unwrap();
    assert_eq!(mine.addresses, [hello.seen.unwrap()]);
    assert_eq!(mine.neighbours, [id(9)]);
}

#[test]
fn a_node_may_change_its_name() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.reachability();
    let mut renamed = entry(9, 2, &[5]);
    renamed.name = "other".parse().unwrap();
    bench.tell(conn, [renamed]);
    let outputs = bench.take();
    let reported = |output: &Output| matches!(output, Output::Unreachable { name, .. } if name.as_str() == "n9");
    assert!(outputs.iter().any(reported), "{outputs:?}");
    let reported = |output: &Output| matches!(output, Output::Reachable { name, .. } if name.as_str() == "other");
    assert!(outputs.iter().any(reported), "{outputs:?}");
}

#[test]
fn of_two_nodes_with_one_name_only_one_takes_part_in_gossip() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.tell(conn, [entry(9, 2, &[5, 6, 7]), entry(7, 1, &[9])]);
    bench.take();
    // Both joined at the same time at different ends of the network.
    let mut twin = entry(6, 1, &[9]);
    twin.name = "n7".parse().unwrap();
    bench.tell(conn, [twin.clone()]);
    let outputs = bench.take();
    let of = |outputs: &[Output]| -> Vec<String> {
        let reported = outputs.iter().filter_map(|output| match output {
            Output::Reachable { id, .. } => Some(format!("{id} can")),
            Output::Unreachable { id, .. } => Some(format!("{id} cannot")),
            _ => None,
        });
        reported.collect()
    };
    let [six, seven] = [6, 7].map(|number| id(number).to_string());
    assert_eq!(
        of(&outputs),
        [format!("{seven} cannot"), format!("{six} can")]
    );
    let condition = &bench.mesh.conditions(bench.now)[0];
    assert_eq!(condition.kind, Trouble::DuplicateName);
    for part in [&seven[..], &six, "--name"] {
        assert!(condition.message.contains(part), "{}", condition.message);
    }
    // Gossip from the second node is not attributed to the first.
    let parcel = crate::membership::message::Parcel {
        from: id(7),
        to: id(5),
        hops: 3,
        channel: 1,
        payload: vec![],
    };
    bench.say(conn, &Message::Parcel(parcel));
    assert_eq!(bench.mesh.counters().gossip_unknown, 1);
    // The first node changes its name, so the second one is accepted.
    twin.version += 1;
    twin.name = "renamed".parse().unwrap();
    bench.tell(conn, [twin]);
    assert_eq!(
        of(&bench.take()),
        [
            format!("{six} cannot"),
            format!("{seven} can"),
            format!("{six} can")
        ]
    );
}

#[test]
fn a_node_is_muted_while_another_one_takes_precedence_for_its_name() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.tell(conn, [entry(9, 2, &[4, 5])]);
    let mut twin = entry(4, 1, &[9]);
    twin.name = "n5".parse().unwrap();
    bench.tell(conn, [twin.clone()]);
    let gossip = || Input::SendGossip {
        to: Some(id(9)),
        channel: 1,
        payload: vec![],
    };
    bench.messages(conn);
    bench.input(gossip());
    assert_eq!(bench.messages(conn), []);
    assert!(bench.view(9).unwrap().connected);
    twin.version += 1;
    twin.left = true;
    bench.tell(conn, [twin]);
    bench.messages(conn);
    bench.input(gossip());
    assert_matches!(bench.messages(conn)[..], [Message::Parcel(_)]);
}

/// Those of all nodes with one name, but of none that does not run.
#[test]
fn address_blocks_in_entries_are_reported() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    let blocks = |outputs: Vec<Output>| -> Vec<(String, Vec<u8>)> {
        let reported = |output| match output {
            Output::Blocks { name, blocks } => Some((name.to_string(), blocks)),
            _ => None,
        };
        outputs.into_iter().filter_map(reported).collect()
    };
    assert_eq!(blocks(bench.take()), []);
    let named = |number, version, block| {
        let mut named = entry(number, 2, if number == 9 { &[5, 7, 8] } else { &[9] });
        (named.version, named.blocks) = (version, Some(vec![block]));
        named
    };
    let mut invented = named(6, 300, 4);
    invented.neighbours.clear();
    bench.tell(conn, [named(9, 300, 1), named(8, 300, 2), invented]);
    let mut reported = blocks(bench.take());
    reported.dedup();
    assert_eq!(
        reported,
        [("n9".to_owned(), vec![1]), ("n8".to_owned(), vec![2])]
    );
    let mut twin = named(7, 300, 3);
    twin.name = "n9".parse().unwrap();
    bench.tell(conn, [twin.clone()]);
    let last = |outputs| blocks(outputs).pop().unwrap();
    assert_eq!(last(bench.take()), ("n9".to_owned(), vec![3, 1]));
    (twin.name, twin.version) = ("n7".parse().unwrap(), 301);
    bench.tell(conn, [twin]);
    let reported = blocks(bench.take());
    assert!(
        reported.contains(&("n9".to_owned(), vec![1])),
        "{reported:?}"
    );
}

#[test]
fn own_address_blocks_are_published() {
    let mut bench = Bench::new(&[]);
    bench.input(Input::Blocks(vec![1, 2]));
    bench.wait(S(1));
    let own = bench.mesh.entries().next().unwrap();
    assert_eq!(own.blocks, Some(vec![1, 2]));
}

/// A peer's groups are reported from its entry. All groups once it is unreachable.
#[test]
fn the_groups_of_a_reachable_peer_are_reported() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    let groups = |outputs: Vec<Output>| -> Vec<Groups> {
        let of_9 = |output| match output {
            Output::Groups { id, groups } if id == self::id(9) => Some(groups),
            _ => None,
        };
        outputs.into_iter().filter_map(of_9).collect()
    };
    assert_eq!(groups(bench.take()), [], "all groups is the default");
    let some = Groups::new([wire::Mac([1, 0, 0x5e, 1, 2, 3])]);
    let mut changed = entry(9, 2, &[5]);
    changed.groups = some.clone();
    bench.tell(conn, [changed.clone()]);
    assert_eq!(groups(bench.take()), [some]);
    changed.version += 1;
    bench.tell(conn, [changed]);
    assert_eq!(groups(bench.take()), []);
    let reason = "gone".to_owned();
    bench.input(Input::Closed { conn, reason });
    bench.wait(S(30));
    assert_eq!(groups(bench.take()), [Groups::All]);
}
