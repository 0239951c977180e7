use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use simple_dns::{Name, Question};

use super::*;

const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn address(last: u8) -> IpAddr {
    IpAddr::from([10, 32, 0, last])
}

/// Each container as `namespace/name`, with its address.
fn node(node: &str, containers: &[(&str, IpAddr)]) -> NodeNames {
    let pods = containers.iter().map(|(name, address)| {
        let (namespace, name) = name.split_once('/').unwrap();
        let pod = Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            node: node.to_owned(),
            addresses: vec![*address],
            labels: policy::Labels::new(),
            ports: Vec::new(),
        };
        (Arc::new(pod), vec![name.to_owned()])
    });
    let pods: Vec<_> = pods.collect();
    NodeNames::new(pods.iter().map(|(pod, names)| (pod, &names[..])))
}

fn directory(own: NodeNames, others: Vec<NodeNames>) -> Directory {
    Directory {
        domain: "weft.internal".to_owned(),
        own,
        others,
        away: BTreeSet::new(),
    }
}

fn question(name: &str, kind: TYPE) -> Vec<u8> {
    let mut packet = Packet::new_query(7);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new_unchecked(name);
    let question = Question::new(name, kind.into(), CLASS::IN.into(), false);
    packet.questions.push(question);
    packet.build_bytes_vec().unwrap()
}

/// The addresses; `None` if the name does not exist.
fn ask(
    names: &Directory,
    name: &str,
    kind: TYPE,
    asker: IpAddr,
    turn: usize,
) -> Option<Vec<IpAddr>> {
    let asked = question(name, kind);
    let Some(Answer { message, .. }) = names.answer(&asked, asker, turn) else {
        panic!("no answer for {name}");
    };
    assert!(message.len() <= 512, "{}", message.len());
    // Some resolvers choose the case of each letter, and want it back.
    assert_eq!(
        (&message[..2], &message[12..asked.len()]),
        (&asked[..2], &asked[12..])
    );
    let reply = Packet::parse(&message).unwrap();
    let addresses = reply.answers.iter().map(|record| match &record.rdata {
        RData::A(a) => IpAddr::from(Ipv4Addr::from(a.address)),
        RData::AAAA(a) => IpAddr::from(Ipv6Addr::from(a.address)),
        other => panic!("{other:?}"),
    });
    (reply.rcode() == RCODE::NoError).then(|| addresses.collect())
}

#[test]
fn a_name_is_found_alone_and_in_the_domain() {
    let names = directory(
        NodeNames::default(),
        vec![node("b", &[("default/db", address(1))])],
    );
    let ask = |name, kind| ask(&names, name, kind, HOST, 0);
    for name in ["db", "DB", "db.weft.internal", "dB.Weft.INTERNAL"] {
        assert_eq!(ask(name, TYPE::A), Some(vec![address(1)]), "{name}");
        assert_eq!(ask(name, TYPE::AAAA), Some(Vec::new()), "{name}");
        assert_eq!(ask(name, TYPE::MX), Some(Vec::new()), "{name}");
    }
    for name in [
        "d",
        "dbx",
        "db.weft",
        "db.example.com",
        "a.db.weft.internal",
        "",
    ] {
        assert_eq!(ask(name, TYPE::A), None, "{name}");
    }
}

#[test]
fn a_name_has_no_records_of_other_types() {
    let names = directory(node("a", &[("default/db", address(1))]), Vec::new());
    let mut asked = question("db.weft.internal", TYPE::A);
    let at = asked.len() - 4;
    for kind in (2..=u16::MAX).filter(|kind| *kind != 255) {
        asked[at..at + 2].copy_from_slice(&kind.to_be_bytes());
        let message = names.answer(&asked, HOST, 0).unwrap().message;
        assert_eq!(message[12..], asked[12..], "{kind}");
        assert_eq!(message[3] & 0xf, 0, "{kind}");
    }
}

#[test]
fn a_project_gets_its_own_service() {
    let own = node("a", &[("shop/web", address(1)), ("blog/web", address(2))]);
    let dbs = [
        ("shop/db", address(3)),
        ("blog/db", address(4)),
        ("wiki/db", address(5)),
    ];
    let names = directory(own, vec![node("b", &dbs)]);
    let db = |names: &Directory, asker| ask(names, "db", TYPE::A, asker, 0).unwrap();
    assert_eq!(db(&names, address(1)), [address(3)]);
    assert_eq!(db(&names, address(2)), [address(4)]);
    assert_eq!(db(&names, HOST), [address(3), address(4)]);
    let elsewhere = directory(node("c", &[("default/x", address(9))]), names.others);
    assert_eq!(db(&elsewhere, address(9)).len(), 3);
}

#[test]
fn containers_of_a_node_that_is_away_come_last() {
    let [b, c] =
        [("b", 1), ("c", 2)].map(|(name, last)| node(name, &[("default/db", address(last))]));
    let mut names = directory(NodeNames::default(), vec![b, c]);
    names.away.insert("b".to_owned());
    assert_eq!(ask(&names, "db", TYPE::A, HOST, 0).unwrap(), [address(2)]);
    names.away.insert("c".to_owned());
    assert_eq!(ask(&names, "db", TYPE::A, HOST, 0).unwrap().len(), 2);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: RngSeed::Fixed(32),
        ..ProptestConfig::default()
    })]

    #[test]
    fn each_container_of_a_name_comes_first_in_its_turn(name in "[a-z0-9_-]{1,63}", count in 1..40_u16) {
        let qualified = format!("default/{name}");
        let six = |last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last]);
        let containers: Vec<_> = (0..count).map(|last| (&*qualified, six(last))).collect();
        let mut names = directory(NodeNames::default(), vec![node("b", &containers)]);
        names.domain = format!("{}.weft.internal", "n".repeat(32));
        let name = format!("{name}.{}", names.domain);
        let first = |turn| ask(&names, &name, TYPE::AAAA, HOST, turn).unwrap()[0];
        let firsts: BTreeSet<_> = (0..count.into()).map(first).collect();
        prop_assert_eq!(firsts, (0..count).map(six).collect());
    }

    /// An answer gets no answer, so two routers cannot keep each other busy.
    #[test]
    fn i6_damaged_questions_get_an_answer_or_none(changes in vec((0..34_usize, any::<u8>()), 1..5), len in 0..60_usize) {
        let names = directory(node("a", &[("default/db", address(1))]), Vec::new());
        for (at, byte) in changes {
            let mut datagram = question("db.weft.internal", TYPE::A);
            datagram[at] = byte;
            for datagram in [&datagram[..], &datagram[..len.min(datagram.len())]] {
                if let Some(answer) = names.answer(datagram, HOST, 0) {
                    prop_assert!(names.answer(&answer.message, HOST, 0).is_none());
                }
            }
        }
    }
}
