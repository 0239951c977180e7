//! Generated answers, packets and floods.

use std::net::Ipv4Addr;

use etherparse::PacketBuilder;
use mesh::SplitMix64;
use simple_dns::rdata::{CNAME, RData};
use simple_dns::{CLASS, Name, Packet, Question, RCODE, ResourceRecord, TYPE};

use super::packets::{MAX_STREAMS, Packets};
use super::*;

const NOW: u64 = 1_000_000;

fn pod(number: u8) -> IpAddr {
    [10, 32, 0, number].into()
}

fn host(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(198 << 24 | number).into()
}

fn answer(names: &[&str], hosts: impl IntoIterator<Item = u32>, ttl: u32) -> Answer {
    Answer {
        names: names.iter().map(ToString::to_string).collect(),
        addresses: hosts.into_iter().map(host).collect(),
        ttl,
    }
}

fn domains(all: &[&str]) -> BTreeSet<DomainName> {
    all.iter().map(|text| text.parse().unwrap()).collect()
}

/// The table, and the addresses that its changes have given to the kernel.
#[derive(Default)]
struct Node {
    lookups: Lookups,
    allowed: BTreeMap<IpAddr, HostNames>,
}

impl Node {
    fn new(names: &[&str]) -> Self {
        let mut node = Self::default();
        node.lookups.set_domains(domains(names));
        node
    }

    fn learn(&mut self, asker: u8, answer: &Answer, now: u64) {
        self.lookups.learn(Some(pod(asker)), answer, now);
    }

    fn sweep(&mut self, in_use: &[u32], now: u64) {
        if self.lookups.needs_sweep(now) {
            self.lookups
                .sweep(&in_use.iter().copied().map(host).collect(), now);
        }
    }

    fn allows(&mut self, number: u32) -> bool {
        self.allowed.extend(self.lookups.take_changes());
        self.allowed
            .get(&host(number))
            .is_some_and(|names| !names.is_empty())
    }
}

#[test]
fn address_lasts_for_its_ttl_or_its_connections_and_then_explains_denials() {
    let mut node = Node::new(&["*.shop.test"]);
    for (number, ttl) in [(1, 0), (2, 300), (3, 0)] {
        node.learn(2, &answer(&["api.shop.test"], [number], ttl), NOW);
    }
    for (secs, in_use, expected) in [
        (59, &[][..], [true, true, true]),
        (60, &[3], [false, true, true]),
        (300, &[3], [false, false, true]),
        (360, &[1], [false, false, false]),
    ] {
        node.sweep(in_use, NOW + secs);
        assert_eq!(
            [1, 2, 3].map(|number| node.allows(number)),
            expected,
            "{secs}"
        );
    }
    let behind = node.lookups.behind(pod(2), host(1)).unwrap();
    assert_eq!(
        (&*behind.name, behind.expired),
        ("api.shop.test", Some(NOW + 60))
    );
    node.learn(2, &answer(&["api.shop.test"], [1], 0), NOW + 400);
    assert!(node.allows(1));
    node.sweep(&[], NOW + 5000);
    assert_eq!(node.lookups.size(), 0);
}

#[test]
fn each_alias_matches_and_the_plain_name_is_shown() {
    let mut node = Node::new(&["api.shop.test"]);
    let chain = [
        "api.shop.test.default.svc.cluster.local",
        "api.shop.test",
        "edge.cdn.test",
    ];
    node.learn(2, &answer(&chain, [1], 5), NOW);
    node.learn(2, &answer(&["other.test.lan", "other.test"], [2], 5), NOW);
    assert!(node.allows(1) && !node.allows(2));
    let shown = |client, number| {
        node.lookups
            .behind(pod(client), host(number))
            .map(|one| one.name)
    };
    assert_eq!(
        [shown(2, 1), shown(2, 2), shown(3, 2)].map(Option::unwrap_or_default),
        ["api.shop.test", "other.test", ""]
    );
}

#[test]
fn i6_floods_take_no_address_from_others_or_from_connections() {
    let mut node = Node::new(&["*.flood.test", "api.shop.test"]);
    node.learn(2, &answer(&["api.shop.test"], [1], 600), NOW);
    node.learn(3, &answer(&["held.flood.test"], [2], 0), NOW);
    let mut next = 100;
    for round in 0..6 {
        for (asker, name) in [
            (3, "a.flood.test"),
            (3, "unlisted.test"),
            (4, "b.flood.test"),
        ] {
            node.learn(
                asker,
                &answer(&[name], next..next + 25_000, 86_400),
                NOW + u64::from(round),
            );
            next += 25_000;
        }
        // A wildcard record gives one address any number of names.
        for number in 0..100 {
            node.learn(
                2,
                &answer(&[&format!("{round}-{number}.flood.test")], [1], 900),
                NOW,
            );
        }
        for asker in [2, 3] {
            node.learn(
                asker,
                &answer(&["api.shop.test"], [10 * u32::from(asker) + round], 0),
                NOW,
            );
        }
        node.sweep(&[2], NOW + u64::from(round));
        assert!(
            [1, 2, 20 + round, 30 + round]
                .iter()
                .all(|one| node.allows(*one)),
            "{round}"
        );
        assert!(node.allowed[&host(1)].contains("api.shop.test"));
        assert!(node.lookups.size() < CAPACITY && node.allowed[&host(1)].len() <= MAX_NAMES + 1);
    }
    assert!(node.lookups.refused > 0 && node.lookups.evicted > 0);
    // The sweep has made room for the flooding pod too.
    node.learn(3, &answer(&["a.flood.test"], [next], 0), NOW + 6);
    assert!(node.allows(next));
}

#[test]
fn changes_and_saved_entries_follow_a_model() {
    const NAMES: [&str; 4] = ["a.x.test", "b.x.test", "c.b.x.test", "y.test"];
    const DOMAINS: [&str; 4] = ["a.x.test", "*.x.test", "*.b.x.test", "y.test"];
    let (mut random, mut node, mut now) = (SplitMix64::new(81), Node::default(), NOW);
    // The end of each name's answers for each address.
    let (mut model, mut listed) = (BTreeMap::new(), BTreeSet::new());
    for step in 0..3000 {
        let mut below = |bound| u32::try_from(random.below(bound)).unwrap();
        match below(8) {
            0 => {
                listed = domains(&Vec::from_iter(
                    DOMAINS.into_iter().filter(|_| below(2) == 0),
                ));
                node.lookups.set_domains(listed.clone());
            }
            1 | 2 => {
                now += u64::from(below(50));
                node.sweep(&[], now);
                model.retain(|_, end| now < *end);
            }
            _ => {
                let (name, number, ttl) = (NAMES[below(4) as usize], below(5), below(120));
                node.learn(
                    if below(2) == 0 { 2 } else { 3 },
                    &answer(&[name], [number], ttl),
                    now,
                );
                let end = model.entry((number, name)).or_default();
                *end = (now + u64::from(ttl).max(MIN_TTL)).max(*end);
            }
        }
        let saved = serde_json::to_vec(&node.lookups.save()).unwrap();
        let lookups = Lookups::restore(serde_json::from_slice(&saved).unwrap(), now);
        let mut next = Node {
            lookups,
            ..Node::default()
        };
        next.lookups.set_domains(listed.clone());
        for number in 0..5 {
            let mut names = model.keys().filter(|(of, _)| *of == number);
            let expected = names.any(|(_, name)| listed.iter().any(|domain| domain.matches(name)));
            assert_eq!(
                [node.allows(number), next.allows(number)],
                [expected; 2],
                "step {step}"
            );
        }
    }
}

/// A reply by another library than the router's. A record's data is an address or an alias.
fn reply<'a>(question: &'a str, records: &[(&'a str, u32, &'a str)]) -> Packet<'a> {
    let mut reply = Packet::new_reply(1);
    let name = Name::new_unchecked;
    reply.questions.push(Question::new(
        name(question),
        TYPE::A.into(),
        CLASS::IN.into(),
        false,
    ));
    for &(owner, ttl, data) in records {
        let data = match data.parse() {
            Ok(IpAddr::V4(address)) => RData::A(address.into()),
            Ok(IpAddr::V6(address)) => RData::AAAA(address.into()),
            Err(_) => RData::CNAME(CNAME(name(data))),
        };
        reply
            .answers
            .push(ResourceRecord::new(name(owner), CLASS::IN, ttl, data));
    }
    reply
}

fn parse(reply: &Packet<'_>) -> Option<Answer> {
    Answer::parse(&reply.build_bytes_vec_compressed().unwrap())
}

#[test]
fn only_records_that_answer_the_question_count() {
    let mut records = vec![
        ("WWW.Shop.test", 300, "edge.cdn.test"),
        ("Edge.CDN.test", 90, "198.0.0.1"),
        ("edge.cdn.test", 200, "::ffff:198.0.0.2"),
        ("api.shop.test", 1, "198.0.0.3"),
    ];
    for _ in 0..records.len() {
        records.rotate_left(1);
        let mut found = parse(&reply("www.SHOP.test", &records)).unwrap();
        found.addresses.sort();
        assert_eq!(
            found,
            answer(&["www.shop.test", "edge.cdn.test"], [1, 2], 90)
        );
    }
    let good = reply("a.test", &[("a.test", u32::MAX, "198.0.0.1")]);
    assert_eq!(parse(&good).unwrap().ttl, 0);
    let (mut refused, mut additional) = (good.clone(), good.clone());
    *refused.rcode_mut() = RCODE::Refused;
    additional.additional_records = mem::take(&mut additional.answers);
    let circle = reply(
        "a.test",
        &[("a.test", 1, "b.test"), ("b.test", 1, "a.test")],
    );
    assert_eq!(
        [refused, additional, circle].map(|one| parse(&one)),
        [None, None, None]
    );

    let one_label = reply("evil-shop.test", &[("evil-shop.test", 1, "198.0.0.1")]);
    let bytes = one_label.build_bytes_vec().unwrap().into_iter();
    let with_dot = Vec::from_iter(bytes.map(|byte| if byte == b'-' { b'.' } else { byte }));
    assert_eq!(Answer::parse(&with_dot), None);
}

fn segment((client, port): (u8, u16), sequence: u32, payload: Option<&[u8]>) -> Vec<u8> {
    let ip = PacketBuilder::ipv4([192, 0, 2, 53], [10, 32, 0, client], 9);
    let (tcp, mut bytes) = (ip.tcp(53, port, sequence, 1000).ack(1), Vec::new());
    let tcp = if payload.is_none() { tcp.syn() } else { tcp };
    tcp.write(&mut bytes, payload.unwrap_or_default()).unwrap();
    bytes
}

#[test]
fn streams_yield_their_messages_however_they_are_cut_repeated_and_reordered() {
    for seed in 0..300 {
        let mut random = SplitMix64::new(seed);
        let mut below = |bound: usize| usize::try_from(random.below(bound as u64)).unwrap();
        let messages = Vec::from_iter(
            (0..=below(4)).map(|_| Vec::from_iter((0..=255).cycle().take(below(600)))),
        );
        let framed =
            |one: &Vec<u8>| [&u16::try_from(one.len()).unwrap().to_be_bytes()[..], one].concat();
        let bytes = Vec::from_iter(messages.iter().flat_map(framed));
        let first = u32::MAX - u32::try_from(below(2000)).unwrap();
        let mut cuts = Vec::from_iter(
            (0..below(12))
                .map(|_| below(bytes.len()))
                .chain([0, bytes.len()]),
        );
        cuts.sort_unstable();
        let mut parts = Vec::from_iter(cuts.windows(2).map(|two| two[0]..two[1]));
        parts.extend(
            (0..below(4))
                .map(|_| below(bytes.len()))
                .map(|start| start..bytes.len().min(start + 99)),
        );
        parts.sort_by_cached_key(|_| below(9));
        let segments = parts.into_iter().map(|part| {
            segment(
                (2, 4000),
                first.wrapping_add(u32::try_from(part.start).unwrap()),
                Some(&bytes[part]),
            )
        });
        let segments = Vec::from_iter(segments);
        let mut packets = Packets::default();
        assert!(
            segments.iter().all(|one| packets.read(one).is_none()),
            "no handshake"
        );
        packets.read(&segment((2, 4000), first - 1, None));
        let found = segments.iter().flat_map(|one| packets.read(one).unwrap().1);
        assert_eq!(Vec::from_iter(found), messages, "seed {seed}");
    }
}

#[test]
fn i6_many_streams_of_one_pod_end_none_of_another() {
    let mut packets = Packets::default();
    packets.read(&segment((2, 1), 0, None));
    for port in (1..).take(2 * MAX_STREAMS) {
        packets.read(&segment((3, port), 0, None));
    }
    let read = packets.read(&segment((2, 1), 1, Some(&[0, 1, 7])));
    assert_eq!(read, Some((pod(2), vec![vec![7]])));
    assert_eq!(packets.evicted, MAX_STREAMS as u64 + 1);
}
