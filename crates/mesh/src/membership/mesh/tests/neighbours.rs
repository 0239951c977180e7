use super::*;

/// The entry point of node 5: in the middle of the ring, so that it is not one of the ring
/// neighbours.
const ENTRY_POINT: u8 = 50;

/// Node 5 in a large network, with all others reachable through the entry point.
fn large_network(bench: &mut Bench, entry_point: ConnId, count: u8) {
    let others: Vec<u8> = (20..20 + count)
        .filter(|other| *other != ENTRY_POINT)
        .collect();
    let mut list = others.clone();
    list.push(5);
    bench.tell(entry_point, [entry(ENTRY_POINT, 2, &list)]);
    bench.tell(
        entry_point,
        others
            .iter()
            .map(|number| entry(*number, 1, &[ENTRY_POINT])),
    );
}

/// Accepts all dials within a time.
fn answer(bench: &mut Bench, within: Duration) -> Vec<(u8, ConnId)> {
    let end = bench.now + within;
    let mut answered = Vec::new();
    while let Some((conn, target)) = bench.next_dial(end.saturating_sub(bench.now)) {
        let remote = target.literal().unwrap();
        let IpAddr::V4(ip) = remote.ip() else {
            panic!("{ip}", ip = remote.ip())
        };
        let number = ip.octets()[3];
        bench.input(Input::Dialled { conn, remote });
        bench.shake_hands(conn, &node(number, 1));
        answered.push((number, conn));
    }
    answered
}

/// Node 5 in a large network, with the entry point and its chosen neighbours.
fn new_node() -> (Bench, ConnId, Vec<(u8, ConnId)>) {
    let mut bench = Bench::new(&[]);
    let entry_point = bench.peer(&node(ENTRY_POINT, 1));
    large_network(&mut bench, entry_point, 60);
    let answered = answer(&mut bench, S(1));
    (bench, entry_point, answered)
}

#[test]
fn a_new_node_connects_to_few_peers_and_drops_its_entry_point() {
    let (mut bench, entry_point, answered) = new_node();
    // Four in the ring and two at random.
    assert_eq!(answered.len(), 6, "{answered:?}");
    for number in [21, 20, 79, 78] {
        let known = answered.iter().any(|(other, _)| *other == number);
        assert!(known, "{number} of {answered:?}");
    }
    // Neither side needs the first connection, and there are other routes, so it is closed after a
    // while.
    for (number, conn) in &answered {
        bench.tell(*conn, [entry(*number, 2, &[5, ENTRY_POINT])]);
    }
    bench.wait(S(1));
    assert!(bench.messages(entry_point).contains(&Message::Need(false)));
    assert!(
        bench.view(ENTRY_POINT).unwrap().connected,
        "the other side needs it"
    );
    bench.say(entry_point, &Message::Need(false));
    for _ in 0..4 {
        bench.wait(S(5));
        for (_, conn) in &answered {
            bench.say(*conn, &Message::Pong(0));
        }
        bench.say(entry_point, &Message::Pong(0));
    }
    assert_eq!(
        refusal(&bench.messages(entry_point)),
        Some(RefusalCode::Spare)
    );
    assert_eq!(bench.view(ENTRY_POINT).unwrap().hops, Some(2));
    assert_eq!(bench.mesh.counters().spared, 1);
}

#[test]
fn unneeded_connections_get_no_announcements() {
    let (mut bench, entry_point, answered) = new_node();
    for (number, conn) in &answered {
        bench.tell(*conn, [entry(*number, 2, &[5, ENTRY_POINT])]);
    }
    bench.wait(S(1));
    let (_, other) = answered[0];
    let news = |version| {
        let mut news = entry(70, 1, &[ENTRY_POINT]);
        news.version = version;
        news
    };
    bench.messages(entry_point);
    bench.tell(other, [news(101)]);
    assert_eq!(
        bench.announced(entry_point, S(1)),
        [(id(70), 101)],
        "it is needed there"
    );
    bench.say(entry_point, &Message::Need(false));
    bench.messages(entry_point);
    bench.tell(other, [news(102)]);
    assert_eq!(bench.announced(entry_point, S(1)), []);
    // A digest finds what it missed.
    bench.say(entry_point, &Message::Need(true));
    let total = bench.mesh.core.roster.total();
    assert!(
        bench
            .messages(entry_point)
            .contains(&Message::Digest(total))
    );
    bench.tell(other, [news(103)]);
    assert_eq!(bench.announced(entry_point, S(1)), [(id(70), 103)]);
}

#[test]
fn a_connection_that_is_the_only_route_to_a_node_is_kept() {
    let (mut bench, entry_point, answered) = new_node();
    // According to their entries, they reach other nodes only through this one.
    for (number, conn) in &answered {
        bench.tell(*conn, [entry(*number, 2, &[5])]);
    }
    bench.say(entry_point, &Message::Need(false));
    for _ in 0..20 {
        bench.wait(S(5));
        bench.say(entry_point, &Message::Pong(0));
        for (_, conn) in &answered {
            bench.say(*conn, &Message::Pong(0));
        }
    }
    assert!(bench.view(ENTRY_POINT).unwrap().connected);
}

#[test]
fn peers_that_do_not_answer_are_replaced() {
    let mut bench = Bench::new(&[]);
    let entry_point = bench.peer(&node(ENTRY_POINT, 1));
    large_network(&mut bench, entry_point, 60);
    // Only the entry point answers.
    let mut tried = BTreeMap::<u8, u32>::new();
    let end = bench.now + S(300);
    while bench.now < end {
        bench.say(entry_point, &Message::Pong(0));
        if let Some((conn, target)) = bench.next_dial(S(5)) {
            let IpAddr::V4(ip) = target.literal().unwrap().ip() else {
                panic!("{target}")
            };
            *tried.entry(ip.octets()[3]).or_default() += 1;
            let error = DialError::Failed("no answer".into());
            bench.input(Input::DialFailed { conn, error });
        } else {
            bench.now += S(5);
        }
    }
    assert!(tried.len() > 30, "{tried:?}");
    assert!(tried.values().all(|count| *count < 30), "{tried:?}");
    assert!(
        bench.view(ENTRY_POINT).unwrap().connected,
        "the only connection is kept"
    );
}

#[test]
fn a_node_refused_at_the_limit_gets_other_addresses() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.limits.connections = 2;
    let mut bench = Bench::with(config);
    let first = bench.peer(&node(7, 1));
    let second = bench.peer(&node(9, 1));
    bench.messages(first);
    let third = bench.accept(8);
    bench.greet(third, &node(8, 1));
    let messages = bench.messages(third);
    let Some(Message::Refuse(refused)) = messages.last() else {
        panic!("{messages:?}")
    };
    assert_eq!(refused.code, RefusalCode::Busy);
    assert!(refused.text.contains("--conn-limit"), "{}", refused.text);
    assert_eq!(bench.mesh.counters().refused_full, 1);
    let mut instead = refused.instead.clone();
    instead.sort_unstable();
    assert_eq!(instead, [address(7), address(9)]);
    // The same peer may connect again.
    let again = bench.peer(&node(9, 2));
    assert_eq!(
        refusal(&bench.messages(second)),
        Some(RefusalCode::Replaced)
    );
    assert!(bench.view(9).unwrap().connected);
    let _ = again;
}

#[test]
fn overlapping_handshakes_do_not_exceed_the_limit() {
    // The smaller identity decides, so each order has other messages.
    for numbers in [[2, 3, 4], [7, 8, 9], [2, 8, 3], [8, 2, 9]] {
        for limit in 1..=3 {
            let mut config = Config::new(node(5, 1), signer(5), 1);
            config.limits.connections = limit;
            let mut bench = Bench::with(config);
            let conns = numbers.map(|number| {
                let conn = bench.accept(number);
                bench.greet(conn, &node(number, 1));
                conn
            });
            for (number, conn) in numbers.into_iter().zip(conns) {
                let last = match number < 5 {
                    true => Message::Welcome,
                    false => Message::Ready,
                };
                bench.say(conn, &last);
            }
            assert_eq!(bench.mesh.core.neighbours.len(), limit, "{numbers:?}");
            assert_eq!(bench.mesh.counters().refused_full, 3 - limit as u64);
        }
    }
}

/// The limit applies to accepted connections. Needed peers are dialled regardless.
#[test]
fn a_node_at_its_connection_limit_still_dials() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.limits.connections = 1;
    config.targets = vec!["10.0.0.9".parse().unwrap()];
    let mut bench = Bench::with(config);
    bench.peer(&node(7, 1));
    let (conn, _) = bench.next_dial(S(2)).unwrap();
    let remote = address(9);
    bench.input(Input::Dialled { conn, remote });
    bench.join(conn, &node(9, 1));
    assert!(bench.view(7).unwrap().connected && bench.view(9).unwrap().connected);
}

#[test]
fn a_refused_node_dials_the_suggested_addresses() {
    let mut bench = Bench::new(&["10.0.0.9"]);
    let (conn, _) = bench.next_dial(S(1)).unwrap();
    let remote = address(9);
    bench.input(Input::Dialled { conn, remote });
    bench.greet(conn, &node(9, 1));
    let refuse = Refusal {
        instead: vec![address(7), address(8)],
        ..Refusal::new(RefusalCode::Busy, "full")
    };
    bench.say(conn, &Message::Refuse(refuse));
    let (conn, target) = bench.next_dial(S(1)).unwrap();
    assert!(["10.0.0.7:6783", "10.0.0.8:6783"].contains(&target.to_string().as_str()));
    let remote = target.literal().unwrap();
    let IpAddr::V4(ip) = remote.ip() else {
        panic!("{remote}")
    };
    bench.input(Input::Dialled { conn, remote });
    bench.join(conn, &node(ip.octets()[3], 1));
    // They do not become the operator's targets.
    let named: Vec<String> = bench
        .mesh
        .targets(bench.now)
        .iter()
        .map(|t| t.target.to_string())
        .collect();
    assert_eq!(named, ["10.0.0.9:6783"]);
    // The other node may know nodes that the first does not.
    let mut dialled = once_more(&mut bench);
    dialled.retain(|again| again.to_string() != named[0]);
    assert!(dialled.len() == 1 && dialled[0] != target, "{dialled:?}");
}

/// Dials while there is a connection. Each address is dialled once, without success.
fn once_more(bench: &mut Bench) -> Vec<Target> {
    let mut dialled = Vec::new();
    // A silent neighbour counts as down after this time.
    let end = bench.now + S(18);
    while let Some((conn, target)) = bench.next_dial(end.saturating_sub(bench.now)) {
        dialled.push(target);
        let error = DialError::Failed("no route".into());
        bench.input(Input::DialFailed { conn, error });
    }
    let mut targets = bench.mesh.dialler.table().targets();
    assert!(targets.all(|(_, entry)| !entry.remembered));
    drop(targets);
    dialled
}

#[test]
fn remembered_addresses_are_dialled_until_one_answers_then_once_more() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.remembered = (6..=9).map(address).collect();
    let mut bench = Bench::with(config);
    let (conn, target) = bench.next_dial(S(1)).unwrap();
    let error = DialError::Failed("no route".into());
    bench.input(Input::DialFailed { conn, error });
    let (conn, second) = bench.next_dial(S(1)).unwrap();
    assert_ne!(target, second);
    let remote = second.literal().unwrap();
    bench.input(Input::Dialled { conn, remote });
    let IpAddr::V4(ip) = remote.ip() else {
        panic!("{remote}")
    };
    bench.join(conn, &node(ip.octets()[3], 1));
    bench.take();
    assert_eq!(bench.next_dial(S(4)), None);
    assert_eq!(bench.mesh.targets(bench.now), []);
    assert_eq!(bench.mesh.addresses(), [remote]);
    // If all nodes started together, the one that answered may know few others.
    let mut others: Vec<Target> = (6..=9).map(address).map(Target::from).collect();
    others.retain(|target| *target != second);
    let mut dialled = once_more(&mut bench);
    dialled.sort();
    assert_eq!(dialled, others);
}

/// All nodes together dial an unreachable peer once a second.
#[test]
fn unreachable_peers_are_dialled_in_turn() {
    let mut bench = Bench::new(&[]);
    let entry_point = bench.peer(&node(ENTRY_POINT, 1));
    large_network(&mut bench, entry_point, 60);
    bench.tell(entry_point, (100..104).map(|number| entry(number, 1, &[])));
    let mut tried = 0;
    let end = bench.now + S(1200);
    while bench.now < end {
        bench.say(entry_point, &Message::Pong(0));
        let Some((conn, target)) = bench.next_dial(S(5)) else {
            bench.now += S(5);
            continue;
        };
        let IpAddr::V4(ip) = target.literal().unwrap().ip() else {
            panic!("{target}")
        };
        tried += u32::from(ip.octets()[3] >= 100);
        let error = DialError::Failed("no answer".into());
        bench.input(Input::DialFailed { conn, error });
    }
    assert!((10..35).contains(&tried), "{tried} in 1200 s by one of 62");
}
