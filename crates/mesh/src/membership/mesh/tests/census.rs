//! A reader of the members before a real mesh.

use super::*;
use crate::Census;

#[test]
fn a_census_finds_all_members_and_leaves_no_trace() {
    // The smaller identity ends the handshake.
    for (reader, others) in [(1, 0), (1, 200), (9, 0), (9, 3), (9, 200)] {
        let mut bench = Bench::new(&[]);
        let witness = bench.peer(&node(7, 1));
        bench.tell(witness, (20..20 + others).map(|n| entry(n, 1, &[])));
        let mut left = entry(8, 2, &[]);
        left.left = true;
        bench.tell(witness, [entry(8, 1, &[]), left]);
        bench.wait(S(2));
        let listed = |bench: &Bench| {
            let peers = bench.mesh.peers(bench.now).into_iter();
            peers.map(|peer| peer.id).collect::<Vec<_>>()
        };
        let before = listed(&bench);
        assert_eq!(before.len(), 1 + usize::from(others));

        let (conn, mut census) = (ConnId::Accepted(99), Census::new(node(reader, 1), None));
        let remote = address(reader);
        bench.input(Input::Accepted { conn, remote });
        assert!(!census.receive(&preamble()).unwrap());
        let is_complete = (0..20).any(|_| {
            let bytes = census.outgoing();
            bench.input(Input::Received { conn, bytes });
            bench.wait(S(1) / 10);
            let mut bytes = Vec::new();
            for message in bench.messages(conn) {
                emit(&message, &mut bytes);
            }
            census.receive(&bytes).unwrap()
        });
        assert!(is_complete, "reader {reader}, {others} others");
        let mut expected = [&before[..], &[id(5)]].concat();
        expected.sort_unstable();
        let found: Vec<_> = census.members().map(|one| one.entry.id).collect();
        assert_eq!(found, expected);
        assert_eq!(listed(&bench), before);
        assert!(!bench.mesh.core.roster.own().lists(id(reader)));
    }
}
