use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use control::{COMPOSE_PROJECT, COMPOSE_SERVICE, Lookup};
use policy::Pod;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use simple_dns::rdata::{OPT, OPTCode, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use wire::Trouble;

use super::askers::{Client, Process, Waits, sockets};
use super::conflicts::Conflicts;
use super::directory::{project, reverse_name};
use super::message::{Query, Reply};
use super::resolver::for_docker;
use super::rules::name_hashes;
use super::{Directory, View};
use crate::inventory::NodeNames;

const DOMAIN: &str = "weft.internal";

#[derive(Debug, Clone)]
struct Container {
    pod: Arc<Pod>,
    names: Vec<String>,
}

/// A service of a project, or else a container of `docker run` with that name.
fn container(project: Option<&str>, service: &str, node: &str, last: u8) -> Container {
    let name = project.map_or(service.to_owned(), |one| format!("{one}-{service}-{last}"));
    let labels = project.map(|one| [(COMPOSE_PROJECT, one), (COMPOSE_SERVICE, service)]);
    let labels = labels.into_iter().flatten();
    let pod = Pod {
        namespace: project.unwrap_or("default").to_owned(),
        name: name.clone(),
        node: node.into(),
        addresses: vec![IpAddr::from([10, 32, 0, last])],
        labels: Arc::new(
            labels
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
        ),
        ports: Vec::new(),
    };
    Container {
        pod: Arc::new(pod),
        names: vec![name, service.to_owned()],
    }
}

impl Container {
    fn view(&self) -> View {
        View::new(&self.pod.namespace, &self.pod.labels, &self.pod.addresses)
    }

    fn client(&self) -> Client {
        Client {
            id: String::new(),
            name: self.pod.name.clone(),
            member: Some((self.pod.addresses[0], self.view())),
            further: Vec::new(),
            process: Process::Starting,
            endpoints: Vec::new(),
        }
    }
}

/// As the router of `node` has it.
fn directory(node: &str, containers: &[Container]) -> Directory {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for Container { pod, names } in containers {
        nodes.entry(&*pod.node).or_default().push((pod, &names[..]));
    }
    let mut directory = Directory::default();
    directory.domain = DOMAIN.to_owned();
    directory.own = NodeNames::new(nodes.remove(node).unwrap_or_default());
    directory.others = nodes.into_values().map(NodeNames::new).collect();
    directory
}

fn addresses<'a>(containers: impl IntoIterator<Item = &'a Container>) -> Lookup {
    let all = containers
        .into_iter()
        .flat_map(|one| one.pod.addresses.clone());
    let all: BTreeSet<_> = all.collect();
    match all.is_empty() {
        true => Lookup::Unknown,
        false => Lookup::Addresses(all.into_iter().collect()),
    }
}

fn query(name: &str, kind: TYPE, edns: Option<OPT<'static>>) -> Vec<u8> {
    let mut packet = Packet::new_query(7);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new_unchecked(name);
    let question = Question::new(name, kind.into(), CLASS::IN.into(), false);
    packet.questions.push(question);
    *packet.opt_mut() = edns;
    packet.build_bytes_vec().unwrap()
}

fn edns(size: u16, cookie: &[u8]) -> Option<OPT<'static>> {
    let data = cookie.to_vec().into();
    let cookie = (!cookie.is_empty()).then_some(OPTCode { code: 10, data });
    Some(OPT {
        opt_codes: cookie.into_iter().collect(),
        udp_packet_size: size,
        version: 0,
    })
}

fn reply(query: &[u8], reply: Reply<'_>, is_tcp: bool) -> Vec<u8> {
    let query = Query::parse(query).unwrap();
    query.reply(reply, DOMAIN, is_tcp).unwrap()
}

#[test]
fn a_project_never_gets_the_service_of_another() {
    let all = [
        container(Some("shop"), "web", "a", 1),
        container(Some("blog"), "db", "b", 2),
        container(Some("shop"), "db", "b", 3),
    ];
    let (shop, names) = (all[0].view(), directory("a", &all));
    for name in [
        "db",
        "db.weft",
        "db.weft.internal",
        "db.shop.svc.weft.internal",
    ] {
        assert_eq!(names.look_up(name, &shop), addresses([&all[2]]), "{name}");
        let stopped = directory("a", &all[..2]).look_up(name, &shop);
        assert_eq!(stopped, Lookup::Unknown, "{name}");
    }
    for name in ["blog-db-2", "db.blog.svc.weft.internal"] {
        assert_eq!(names.look_up(name, &shop), addresses([&all[1]]), "{name}");
    }
    // As with `container_name`.
    let mut named = container(Some("blog"), "sql", "b", 4);
    (Arc::make_mut(&mut named.pod).name, named.names[0]) = ("db".to_owned(), "db".to_owned());
    let reverse = reverse_name(named.pod.addresses[0]);
    let other = directory("a", &[named]);
    assert_eq!(other.look_up("db", &shop), Lookup::Unknown);
    let full_name = Lookup::Name("db.blog.svc.weft.internal".to_owned());
    assert_eq!(other.look_up(&reverse, &shop), full_name);
    let Lookup::Ambiguous(reason) = names.look_up("db.weft.internal", &View::HOST) else {
        panic!("the host gets one of them")
    };
    assert!(reason.contains("db.blog.svc.weft.internal or db.shop.svc.weft.internal"));
}

#[test]
fn an_answer_has_the_addresses_that_the_client_reaches() {
    let mut all =
        [("a", 1), ("b", 2), ("c", 3)].map(|(node, last)| container(None, "db", node, last));
    let six = "fd00::3".parse().unwrap();
    Arc::make_mut(&mut all[2].pod).addresses.push(six);
    let mut names = directory("x", &all[1..]);
    names.away.insert("b".to_owned());
    assert_eq!(names.look_up("db", &all[2].view()), addresses([&all[2]]));
    let four = Lookup::Addresses(vec![all[2].pod.addresses[0]]);
    assert_eq!(names.look_up("db", &all[0].view()), four);
    names.away.insert("c".to_owned());
    assert_eq!(names.look_up("db", &View::HOST), addresses(&all[1..]));
    let reverse = names.look_up(&reverse_name(six), &View::HOST);
    assert_eq!(reverse, Lookup::Name("db.weft".to_owned()));
}

#[test]
fn what_docker_answers_wrongly_is_reported() {
    let mut all = vec![
        container(Some("shop"), "web", "a", 1),
        container(Some("blog"), "db", "a", 2),
        container(Some("shop"), "db", "b", 3),
    ];
    let mut conflicts = Conflicts::default();
    let mut find = |node, all: &[Container]| {
        let of_docker = all.iter().map(|one| one.pod.addresses[0]).collect();
        let found = conflicts
            .find(&directory(node, all), &of_docker)
            .into_iter();
        found.map(|one| (one.kind, one.subject)).collect::<Vec<_>>()
    };
    let conflict = [(Trouble::NameAmbiguous, "shop/db".to_owned())];
    assert_eq!(find("a", &all[..2]), []);
    assert_eq!(find("a", &all), conflict);
    assert_eq!(find("a", &all[..2]), conflict, "while its own has stopped");
    assert_eq!(find("a", &all[1..]), []);
    all.push(container(Some("shop"), "db", "c", 3));
    let twice = [(Trouble::ContainerTwice, "shop/shop-db-3".to_owned())];
    assert_eq!(find("c", &all), twice);
    let labels = &mut Arc::make_mut(&mut all[3].pod).labels;
    Arc::make_mut(labels).insert("weft/replicated".to_owned(), String::new());
    assert_eq!(find("c", &all), []);
}

#[test]
fn a_waiting_container_is_known_by_its_sockets() {
    let embedded = format!("{:08X}", u32::from_ne_bytes([127, 0, 0, 11]));
    let server = format!("1: {embedded}:A001 00000000:0000 07 0\n");
    let connected = format!("2: 0100007F:B002 {embedded}:0035 01 0\n");
    let mapped = format!(
        "2: {0}0100007F:B002 {0}{embedded}:0035 01 0\n",
        "0".repeat(24)
    );
    let closed = format!("2: 0100007F:B002 {embedded}:0035 06 0\n");
    let [unconnected, service] =
        ["B002", "007B"].map(|port| format!("3: 00000000:{port} 00000000:0000 07 0\n"));
    for (rows, is_tcp, expected) in [
        (&[&server, &connected][..], false, Waits::Yes),
        (&[&server, &mapped], true, Waits::Yes),
        (&[&server, &unconnected], false, Waits::Maybe),
        (&[&server, &unconnected, &closed], true, Waits::No),
        (&[&server, &service], false, Waits::No),
        (&[&unconnected], false, Waits::No),
    ] {
        let table: String = rows
            .iter()
            .map(|row| row.replace("\n", " 0 0 0 0 77\n"))
            .collect();
        let table = format!("sl local_address rem_address st\n{table}");
        assert_eq!(sockets(&table, is_tcp).waits, expected, "{table}");
    }
}

#[test]
fn negative_answers_have_a_start_of_authority() {
    let four = [IpAddr::from([10, 32, 0, 1])];
    for (name, zone) in [("dB.Weft.internal", DOMAIN), ("db", "db")] {
        for (given, rcode) in [
            (Reply::Addresses(&four), RCODE::NoError),
            (Reply::Missing, RCODE::NameError),
        ] {
            let message = reply(&query(name, TYPE::AAAA, None), given, false);
            let found = Packet::parse(&message).unwrap();
            assert_eq!((found.rcode(), found.answers.len()), (rcode, 0));
            let soa = &found.name_servers[0];
            assert!(soa.name.to_string().eq_ignore_ascii_case(zone), "{soa:?}");
            assert!(matches!(&soa.rdata, RData::SOA(soa) if soa.minimum == 1));
        }
    }
}

#[test]
fn edns_is_answered_as_the_resolver_would() {
    for (cookie, echoed) in [(&[][..], false), (&[1; 8], false), (&[1; 24], true)] {
        let mut asked = query("db", TYPE::A, edns(4096, cookie));
        // The flag "DNSSEC OK", and the version.
        let (flags, version) = (20 + 7, 20 + 6);
        asked[flags] = 0x80;
        let message = reply(&asked, Reply::Addresses(&[[10, 32, 0, 1].into()]), false);
        let opt = &message[20 + 16..];
        assert_eq!(opt[..9], [0, 0, 41, 0x04, 0xd0, 0, 0, 0x80, 0]);
        assert_eq!(opt.len() > 11 && opt.ends_with(cookie), echoed);
        asked[version] = 1;
        let message = reply(&asked, Reply::Missing, false);
        assert_eq!((message[3] & 0xf, message[20 + 5]), (0, 1), "BADVERS");
    }
}

/// Containers on three nodes. A name of `docker run` is no service's, as on one host.
fn containers() -> impl Strategy<Value = Vec<Container>> {
    let one = (
        select(&[Some("shop"), Some("blog"), Some("shop-db"), None][..]),
        select(&["db", "web", "api.v2", "a-service-with-a-long-name"][..]),
        select(&["a", "b", "c"][..]),
        subsequence(&["cache", "s3.example.test", "web"][..], 0..3),
    );
    vec(one, 1..12).prop_map(|all| {
        let all = (1..)
            .zip(all)
            .map(|(last, (project, service, node, aliases))| {
                let (own, alias) = (format!("box{last}"), |name| format!("shared-{name}"));
                let mut one = container(project, project.map_or(&*own, |_| service), node, last);
                let aliases = aliases.into_iter();
                one.names
                    .extend(aliases.map(|name| project.map_or(alias(name), |_| name.to_owned())));
                one
            });
        all.collect()
    })
}

/// What one Docker host answers, where each project has its own network and shares one with the
/// containers of `docker run`. Only a container's own name crosses projects.
fn on_one_host(all: &[Container], asker: &Container, name: &str) -> Option<Lookup> {
    let named = || {
        all.iter()
            .filter(|one| one.names.iter().any(|own| own == name))
    };
    let own = project(&asker.pod);
    let projects: BTreeSet<_> = named().map(|one| project(&one.pod)).collect();
    let is_seen = |one: &&Container| {
        own.is_none() || [None, own].contains(&project(&one.pod)) || one.pod.name == name
    };
    // Docker would mix the projects for such a client.
    (own.is_some() || projects.len() < 2).then(|| addresses(named().filter(is_seen)))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: RngSeed::Fixed(43),
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow: .ci/run"]
    fn lookups_equal_those_of_one_host(all in containers()) {
        for asker in &all {
            let names = directory(&asker.pod.node, &all);
            let hashes: BTreeSet<_> = names.spellings().flat_map(|one| name_hashes(&one)).collect();
            let is_redirected = |name: &str| name_hashes(name).all(|hash| hashes.contains(&hash));
            for name in all.iter().flat_map(|one| &one.names) {
                for asked in [name.clone(), format!("{name}.weft"), format!("{name}.{DOMAIN}")] {
                    prop_assert!(names.is_in_domain(&asked) || is_redirected(&asked));
                    let found = names.look_up(&asked, &asker.view());
                    match on_one_host(&all, asker, name) {
                        Some(expected) => prop_assert_eq!(found, expected, "{}", asked),
                        None => prop_assert!(matches!(found, Lookup::Ambiguous(_)), "{}", asked),
                    }
                }
                for end in 1..name.len() {
                    let part = &name[..end];
                    prop_assert!(!is_redirected(part) || names.spellings().any(|one| one == part));
                }
            }
            for other in &all {
                let reverse = reverse_name(other.pod.addresses[0]);
                let name = format!("{}.weft", other.pod.name);
                prop_assert!(is_redirected(&reverse));
                prop_assert_eq!(names.look_up(&name, &asker.view()), addresses([other]));
                prop_assert_eq!(names.look_up(&reverse, &asker.view()), Lookup::Name(name));
            }
        }
    }

    /// Whoever else seems to wait, a client gets its own answer or a failure.
    #[test]
    fn docker_gets_no_answer_that_is_another_clients(all in containers(), others in any::<u16>()) {
        let names = directory("a", &all);
        let mut clients: Vec<_> = all.iter().map(Container::client).collect();
        clients.push(Client { name: "outsider".to_owned(), member: None, ..clients[0].clone() });
        for (asker, name) in clients.iter().flat_map(|one| ["db", "web", "box1"].map(|name| (one, name))) {
            let view = asker.member.as_ref().map(|(_, view)| view);
            let own = view.map_or(Lookup::Unknown, |view| names.look_up(name, view));
            let ask = |others: u16| for_docker(&names, name, &clients, |one| {
                let place = clients.iter().position(|other| other == one).unwrap();
                if one == asker || others >> place & 1 == 1 { Waits::Maybe } else { Waits::No }
            });
            prop_assert_eq!(ask(0), Ok(own.clone()));
            match ask(others) {
                Ok(found) => prop_assert_eq!(found, own),
                Err(last) => {
                    prop_assert!(matches!(last.lookup, Lookup::Ambiguous(_)));
                    prop_assert!(view.is_none() || last.of_members.is_none_or(|found| found == own));
                }
            }
        }
    }

    #[test]
    fn a_reply_has_all_addresses_or_is_truncated(
        name in "[a-zA-Z0-9_-]{1,63}",
        count in 1..300_u16,
        size in proptest::option::of(0..5000_u16),
        is_tcp: bool,
    ) {
        let all: Vec<_> = (0..count).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last])).collect();
        let asked = query(&name, TYPE::AAAA, size.and_then(|size| edns(size, &[1; 40])));
        let message = reply(&asked, Reply::Addresses(&all), is_tcp);
        let longest = size.map_or(512, |size| size.clamp(512, 1232));
        prop_assert!(is_tcp || message.len() <= longest.into());
        let found = Packet::parse(&message).unwrap();
        // Some resolvers choose the case of each letter, and want it back.
        prop_assert_eq!(found.questions[0].qname.to_string(), name);
        prop_assert_eq!(found.opt().is_some(), size.is_some());
        let is_whole = found.answers.len() == all.len();
        prop_assert_eq!(found.has_flags(PacketFlag::TRUNCATION), !is_whole);
        prop_assert!(is_whole || !is_tcp && message.len() + 28 > longest.into());
    }
}
