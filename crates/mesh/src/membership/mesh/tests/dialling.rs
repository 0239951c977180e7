use super::*;

#[test]
fn dials_continue_with_a_growing_back_off() {
    let mut bench = Bench::new(&["seed"]);
    let mut times = Vec::new();
    for _ in 0..35 {
        let (conn, target) = bench.next_dial(S(120)).unwrap();
        assert_eq!(target.to_string(), "seed:6783");
        times.push(bench.now);
        let error = DialError::Failed("connection refused".into());
        bench.input(Input::DialFailed { conn, error });
    }
    let waits: Vec<Duration> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(waits[0] >= S(1) && waits[0] <= S(3), "{waits:?}");
    assert!(waits.iter().all(|wait| *wait <= S(90)));
    assert!(waits[30..].iter().all(|wait| *wait >= S(30)), "{waits:?}");
    let view = &bench.mesh.targets(bench.now)[0];
    assert_eq!(view.reason.as_deref(), Some("connection refused"));
}

/// Distinguishes a node that all others refuse from one whose peers are all down.
#[test]
fn a_refusal_counts_as_an_answer() {
    let mut bench = Bench::new(&["seed"]);
    assert!(!bench.mesh.is_answered());
    let errors = [
        DialError::Refused("the password differs".into()),
        DialError::Failed("no route".into()),
    ];
    for error in errors {
        let refused = matches!(error, DialError::Refused(_));
        let (conn, _) = bench.next_dial(S(120)).unwrap();
        bench.input(Input::DialFailed { conn, error });
        assert_eq!(bench.mesh.is_answered(), refused);
    }
}

#[test]
fn a_password_refusal_requires_a_failed_dial_and_no_connection() {
    let mut bench = Bench::new(&["seed"]);
    let other = || ChannelError::OtherPassword;
    let (conn, _) = bench.next_dial(S(120)).unwrap();
    let error = DialError::OtherPassword(other().to_string());
    bench.input(Input::DialFailed { conn, error });
    let refusal = bench.mesh.password_refusal();
    assert_eq!(refusal, Some(&other().to_string()[..]));
    let peer = bench.peer(&node(2, 1));
    assert_eq!(bench.mesh.password_refusal(), None, "a node accepts it");
    let reason = "its router ended".into();
    bench.input(Input::Closed { conn: peer, reason });
    assert!(bench.mesh.password_refusal().is_some());

    let (conn, _) = bench.next_dial(S(120)).unwrap();
    let error = DialError::Failed("no route".into());
    bench.input(Input::DialFailed { conn, error });
    assert_eq!(bench.mesh.password_refusal(), None, "nobody is there");
}

/// Like the first node of a cluster, which has no `--peer`.
#[test]
fn a_node_without_targets_dials_back_after_a_password_mismatch() {
    let other = || ChannelError::OtherPassword;
    let refusal = |connected: bool| {
        let mut bench = Bench::new(&[]);
        if connected {
            bench.peer(&node(2, 1));
        }
        let remote = SocketAddr::new(address(9).ip(), 40_000);
        for _ in 0..3 {
            let error = other();
            bench.input(Input::Unproven { remote, error });
        }
        assert_eq!(bench.mesh.password_refusal(), None, "anyone can connect");
        let conditions = bench.mesh.conditions(bench.now);
        assert_eq!(conditions[0].reason, other().to_string());
        let (conn, target) = bench.next_dial(S(5))?;
        assert_eq!(target.to_string(), address(9).to_string());
        let error = DialError::OtherPassword(other().to_string());
        bench.input(Input::DialFailed { conn, error });
        bench.mesh.password_refusal().map(str::to_owned)
    };
    assert_eq!(refusal(false), Some(other().to_string()));
    assert_eq!(refusal(true), None, "a node accepts it");
}

/// Without a password, a node learns about the difference by a message on an open connection.
#[test]
fn a_refusal_names_the_setting_to_change() {
    let cases = [
        (RefusalCode::Plain, Some(Trouble::OtherPassword)),
        (RefusalCode::NotAllowed, Some(Trouble::NotAllowed)),
        (RefusalCode::Version, Some(Trouble::OtherVersion)),
        (RefusalCode::Busy, None),
    ];
    for (code, kind) in cases {
        let mut bench = Bench::new(&["seed"]);
        let (conn, _) = bench.next_dial(S(120)).unwrap();
        let remote = address(2);
        bench.input(Input::Dialled { conn, remote });
        let bytes = preamble().to_vec();
        bench.input(Input::Received { conn, bytes });
        bench.say(conn, &Message::Refuse(Refusal::new(code, "why")));
        let conditions = bench.mesh.conditions(bench.now);
        let kinds: Vec<_> = conditions.iter().map(|condition| condition.kind).collect();
        assert_eq!(kinds, Vec::from_iter(kind));
        let refused = bench.mesh.password_refusal().is_some();
        assert_eq!(refused, code == RefusalCode::Plain);
    }
}

#[test]
fn a_connection_ends_the_refusals_at_all_addresses_of_its_node() {
    let mut bench = Bench::new(&[]);
    let (conn, mut known) = (bench.peer(&node(7, 1)), entry(2, 1, &[]));
    (known.addresses, known.interfaces) = (vec![address(2)], vec![address(3)]);
    bench.tell(conn, [known]);
    for remote in [2, 3, 4].map(address) {
        let core = &mut bench.mesh.core;
        refusals::raise(core, remote, RefusalCode::Password, "why", bench.now);
    }
    bench.peer(&node(2, 2));
    let left = bench.mesh.conditions(bench.now).into_iter();
    let left: Vec<_> = left.map(|condition| condition.subject).collect();
    assert_eq!(left, [address(4).ip().to_string()]);
}

#[test]
fn a_dial_to_this_node_itself_is_not_repeated_soon() {
    let mut bench = Bench::new(&["10.0.0.5", "cluster.example"]);
    let mut dials = BTreeMap::new();
    for _ in 0..2 {
        let (conn, target) = bench.next_dial(S(1)).unwrap();
        dials.insert(target.to_string(), conn);
    }
    let literal = dials["10.0.0.5:6783"];
    bench.input(Input::Dialled {
        conn: literal,
        remote: address(5),
    });
    let accepted = bench.accept(5);
    bench.greet(literal, &node(5, 1));
    bench.greet(accepted, &node(5, 1));
    assert_eq!(refusal(&bench.messages(literal)), Some(RefusalCode::Myself));
    assert_eq!(bench.mesh.counters().dialled_myself, 1);
    assert_eq!(bench.mesh.conditions(bench.now), []);
    // The name is dialled without this address until no other is left.
    let named = dials["cluster.example:6783"];
    bench.input(Input::DialFailed {
        conn: named,
        error: DialError::Failed("refused".into()),
    });
    bench.take();
    let (conn, target) = bench.next_dial(S(5)).unwrap();
    assert_eq!(target.to_string(), "cluster.example:6783");
    bench.input(Input::DialFailed {
        conn,
        error: DialError::OnlyMyself,
    });
    assert!(
        bench
            .mesh
            .targets(bench.now)
            .iter()
            .all(|view| view.state == TargetState::Myself)
    );
    assert_eq!(bench.next_dial(S(250)), None);
    assert!(
        bench.next_dial(S(700)).is_some(),
        "the name may resolve to another node later"
    );
}

#[test]
fn dials_avoid_this_nodes_addresses() {
    let mut bench = Bench::new(&["10.0.0.5"]);
    let (conn, _) = bench.next_dial(S(1)).unwrap();
    bench.input(Input::Dialled {
        conn,
        remote: address(5),
    });
    bench.greet(conn, &node(5, 1));
    bench.take();
    bench.input(Input::Connect("cluster.example".parse().unwrap()));
    bench.wait(S(1));
    let avoids = |o: &Output| matches!(o, Output::Dial { avoid, .. } if *avoid == [address(5)]);
    assert!(bench.take().iter().any(avoids));
    // It is not accepted as another node's address either.
    let peer = bench.peer(&node(9, 1));
    let mut confused = entry(7, 1, &[9]);
    confused.addresses = vec![address(5)];
    bench.tell(peer, [entry(9, 2, &[5, 7]), confused]);
    bench.take();
    bench.wait(S(5));
    assert!(
        !bench
            .take()
            .iter()
            .any(|o| matches!(o, Output::Dial { .. }))
    );
}

/// Loopback addresses are published only to nodes on the same machine.
#[test]
fn loopback_addresses_are_used_on_the_same_machine_only() {
    let local = SocketAddr::from(([127, 0, 0, 1], 6783));
    for here in [false, true] {
        let mut bench = Bench::new(&[]);
        let conn = bench.accept(9);
        let mut hello = node(9, 1);
        hello.seen = here.then_some(local);
        bench.join(conn, &hello);
        let mut other = entry(7, 1, &[9]);
        other.addresses = vec![SocketAddr::from(([127, 0, 0, 1], 7777))];
        bench.tell(conn, [entry(9, 2, &[5, 7]), other]);
        assert_eq!(bench.next_dial(S(5)).is_some(), here);
    }
}

#[test]
fn a_known_address_may_now_belong_to_another_node() {
    let mut bench = Bench::new(&[]);
    let seed = bench.peer(&node(6, 1));
    bench.tell(seed, [entry(6, 2, &[5, 9]), entry(9, 1, &[6])]);
    let (conn, _) = bench.next_dial(S(1)).unwrap();
    bench.input(Input::Dialled {
        conn,
        remote: address(9),
    });
    bench.join(conn, &node(8, 1));
    let views = (bench.view(8).unwrap(), bench.view(9).unwrap());
    assert!(views.0.connected && !views.1.connected);
    let dialling = bench
        .mesh
        .dialler
        .table()
        .get(&Candidate::Peer(id(9)))
        .unwrap();
    assert_eq!(
        dialling.failure.as_deref(),
        Some("the address belongs to another node")
    );
}

#[test]
fn simultaneous_dials_are_limited() {
    let mut config = Config::new(node(5, 1), signer(5), 1);
    config.limits.dials = 2;
    config.targets = ["a", "b", "c", "d"]
        .iter()
        .map(|t| t.parse().unwrap())
        .collect();
    let mut bench = Bench::with(config);
    bench.wait(S(1));
    let first = bench.next_dial(S(0)).unwrap().0;
    bench.next_dial(S(0)).unwrap();
    assert_eq!(bench.next_dial(S(0)), None);
    bench.input(Input::DialFailed {
        conn: first,
        error: DialError::Failed("x".into()),
    });
    assert!(bench.next_dial(S(0)).is_some());
    assert_eq!(bench.next_dial(S(0)), None);
}

#[test]
fn removed_targets_are_not_dialled() {
    let mut bench = Bench::new(&["seed"]);
    bench.input(Input::Forget("seed".parse().unwrap()));
    assert_eq!(bench.next_dial(S(100)), None);
}

/// The address is deleted some time before the node gets a new one. The first node of a cluster has
/// no targets.
#[test]
fn node_dials_at_once_from_a_new_address() {
    let cases = [0, 5, 12, 30, 100, 600].map(|tenths| [(tenths, &[][..]), (tenths, &["seed"])]);
    for (tenths, targets) in cases.into_iter().flatten() {
        let mut bench = Bench::new(targets);
        if let Some((conn, _)) = bench.next_dial(S(2)) {
            let error = DialError::Failed("no route".into());
            bench.input(Input::DialFailed { conn, error });
        }
        bench.input(Input::Addresses(vec![address(5).ip()]));
        let conn = bench.peer(&node(2, 1));
        bench.wait(S(1));
        let reason = "this node's address has changed".into();
        bench.input(Input::Closed { conn, reason });
        let end = bench.now + S(tenths) / 10;
        while let Some((conn, _)) = bench.next_dial(end - bench.now) {
            let error = DialError::Failed("no route".into());
            bench.input(Input::DialFailed { conn, error });
        }
        bench.wait(end - bench.now);
        bench.input(Input::Addresses(vec![address(50).ip()]));
        assert!(bench.next_dial(S(1) / 10).is_some(), "{tenths}");
    }
}

/// Peers redial a reinstalled node at any of its addresses, and at their target.
#[test]
fn the_family_of_targets_comes_first_in_any_order_of_connections() {
    let own: [SocketAddr; 2] = [address(5), "[fd00::5]:6783".parse().unwrap()];
    for (target, other) in [(own[0], own[1]), (own[1], own[0])] {
        for order in [[target, other], [other, target]] {
            let mut bench = Bench::new(&[]);
            bench.input(Input::Addresses(own.map(|one| one.ip()).into()));
            // The second time, the address is known already.
            let dials = order.map(|seen| (seen, false)).into_iter();
            for (number, (seen, is_target)) in (1..).zip(dials.chain([(target, true)])) {
                bench.peer(&Hello {
                    seen: Some(seen),
                    is_target,
                    ..node(number, 1)
                });
                bench.wait(S(2));
            }
            let published = &bench.mesh.core.roster.own().interfaces;
            assert_eq!(published[..], [target, other], "{order:?}");
        }
    }
}

#[test]
fn a_hello_says_whether_a_target_was_dialled() {
    let says = |bench: &mut Bench, conn| {
        let remote = address(2);
        bench.input(Input::Dialled { conn, remote });
        let mut messages = bench.messages(conn).into_iter();
        messages.any(|message| matches!(message, Message::Hello(hello) if hello.is_target))
    };
    let mut bench = Bench::new(&["seed"]);
    let (conn, _) = bench.next_dial(S(5)).unwrap();
    assert!(says(&mut bench, conn));

    let mut bench = Bench::new(&[]);
    let (conn, mut known) = (bench.peer(&node(7, 1)), entry(2, 1, &[]));
    known.addresses = vec![address(2)];
    bench.tell(conn, [known]);
    let (conn, _) = bench.next_dial(S(120)).unwrap();
    assert!(!says(&mut bench, conn));
}
