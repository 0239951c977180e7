//! Nodes with duplicate names.

use std::assert_matches;

use super::*;

/// Node `number` with the name of node `of`.
fn namesake(number: u8, of: u8) -> Hello {
    Hello {
        name: format!("n{of}").parse().unwrap(),
        ..node(number, 1)
    }
}

/// Nodes reported as reachable (true) or unreachable (false).
fn reported(outputs: Vec<Output>) -> Vec<(u8, bool)> {
    let reported = outputs.into_iter().filter_map(|output| match output {
        Output::Reachable { id, .. } => Some((id.0[0], true)),
        Output::Unreachable { id, .. } => Some((id.0[0], false)),
        _ => None,
    });
    reported.collect()
}

fn conditions(bench: &Bench) -> Vec<Trouble> {
    let conditions = bench.mesh.conditions(bench.now).into_iter();
    conditions.map(|condition| condition.kind).collect()
}

#[test]
fn a_node_with_a_new_key_takes_over_its_name() {
    for left in [false, true] {
        let mut bench = Bench::new(&[]);
        let old = bench.peer(&node(8, 1));
        if left {
            let mut last_entry = entry(8, 1, &[]);
            (last_entry.left, last_entry.version) = (true, 101);
            bench.tell(old, [last_entry]);
        }
        let reason = "gone".to_owned();
        bench.input(Input::Closed { conn: old, reason });
        bench.take();
        bench.peer(&namesake(9, 8));
        bench.wait(S(4));
        let before = reported(bench.take());
        assert_eq!(before, if left { vec![(9, true)] } else { vec![] });
        bench.wait(S(2));
        let after = reported(bench.take());
        assert_eq!(
            after,
            if left {
                vec![]
            } else {
                vec![(8, false), (9, true)]
            }
        );
        assert_eq!((bench.view(8), conditions(&bench)), (None, vec![]));
    }
}

/// Earlier releases refused the second node here, which kept it out permanently.
#[test]
fn a_second_node_with_the_same_name_connects_and_the_first_keeps_the_name() {
    let mut bench = Bench::new(&[]);
    let first = bench.peer(&node(8, 1));
    bench.wait(S(1));
    bench.take();
    bench.messages(first);
    let second = bench.peer(&namesake(9, 8));
    assert_eq!(refusal(&bench.messages(second)), None);
    assert!(bench.view(8).unwrap().connected && bench.view(9).unwrap().connected);
    assert_eq!(reported(bench.take()), [], "the first node keeps the name");
    let condition = &bench.mesh.conditions(bench.now)[0];
    assert_eq!(condition.kind, Trouble::DuplicateName);
    let ids = [8, 9].map(|number| id(number).to_string());
    for part in [&ids[0][..], &ids[1], "10.0.0.8", "10.0.0.9", "--name"] {
        assert!(condition.message.contains(part), "{}", condition.message);
    }
    // The second node may be the same machine, so the first is pinged. It does not answer.
    assert_matches!(bench.messages(first)[..], [Message::Ping(_)]);
    for _ in 0..3 {
        bench.wait(S(4));
        bench.say(second, &Message::Pong(0));
    }
    assert_eq!(reported(bench.take()), [(8, false), (9, true)]);
    assert_eq!(conditions(&bench), []);
}

#[test]
fn neighbours_of_a_remote_node_are_asked_to_check_it() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(9, 1));
    bench.tell(conn, [entry(9, 2, &[5, 20]), entry(20, 1, &[9])]);
    bench.wait(S(1));
    bench.messages(conn);
    bench.peer(&namesake(30, 20));
    let doubt = crate::membership::message::Doubt {
        to: id(9),
        hops: 32,
        about: id(20),
    };
    assert_eq!(bench.messages(conn), [Message::Doubt(doubt)]);
    // They report that it is down.
    bench.tell(conn, [entry(9, 3, &[5])]);
    bench.take();
    bench.wait(S(6));
    assert_eq!(reported(bench.take()), [(20, false), (30, true)]);
}

#[test]
fn a_name_in_use_is_reported_with_the_other_node() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&namesake(4, 5));
    let kinds = || vec![Trouble::NameInUse];
    assert_eq!(conditions(&bench), kinds());
    let message = &bench.mesh.conditions(bench.now)[0].message;
    let text = format!(
        "name n5 is in use by 10.0.0.4 (identity {}): give one of the two another --name, or stop the other",
        id(4)
    );
    assert_eq!(*message, text);
    // The condition lasts as long as the conflict.
    for _ in 0..100 {
        bench.wait(S(10));
        bench.say(conn, &Message::Pong(0));
    }
    assert_eq!(conditions(&bench), kinds());
    let mut last_entry = entry(4, 1, &[]);
    (last_entry.left, last_entry.version) = (true, 101);
    last_entry.name = "n5".parse().unwrap();
    bench.tell(conn, [last_entry]);
    assert_eq!(conditions(&bench), []);
}

/// Whatever the identities are, since those can be chosen.
#[test]
fn a_new_node_does_not_displace_one_with_an_address_block() {
    let mut bench = Bench::new(&[]);
    let conn = bench.peer(&node(8, 1));
    let mut with_block = entry(8, 1, &[5]);
    (with_block.version, with_block.blocks) = (101, Some(vec![1]));
    bench.tell(conn, [with_block]);
    bench.take();
    bench.peer(&namesake(2, 8));
    assert_eq!(reported(bench.take()), []);
    // Nor this node.
    bench.input(Input::Blocks(vec![1]));
    bench.peer(&namesake(3, 5));
    assert_eq!(conditions(&bench), [Trouble::DuplicateName; 2]);
}
