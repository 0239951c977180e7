//! Cases from cyclonus and from the conformance tests of network-policy-api.

#[path = "../../cases/reader.rs"]
mod reader;

#[test]
fn public_cases_have_the_expected_verdicts() {
    for case in reader::cases() {
        let nodes = case.cluster.nodes.iter();
        let tables: Vec<_> = nodes.map(|node| case.cluster.compile(&node.name)).collect();
        for (connection, expected) in &case.verdicts {
            let judged = case.cluster.judge(connection).allowed();
            let compiled = tables.iter().all(|tables| tables.allows(connection));
            assert_eq!(
                [judged, compiled],
                [*expected; 2],
                "judged and compiled, {connection:?} of {}",
                case.name
            );
        }
    }
}
