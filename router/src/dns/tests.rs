use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use control::{Asker, COMPOSE_PROJECT, COMPOSE_SERVICE, Lookup};
use policy::Pod;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use simple_dns::rdata::{OPT, OPTCode, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use wire::Trouble;

use super::conflicts::twice;
use super::directory::{is_healthy, project, reverse_name};
use super::known_services::MOST;
use super::local::{LocalContainer, LocalDocker, LocalEndpoint, Scope};
use super::message::{Query, Reply};
use super::redirected::{InContainers, on_host};
use super::resolver::{Client, Coverage, Names, Pending};
use super::rules::name_hashes;
use super::search::Search;
use super::{Directory, KnownServices, View};
use crate::inventory::{NodeNames, UNHEALTHY};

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

    fn address(&self) -> IpAddr {
        self.pod.addresses[0]
    }

    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }

    /// Whether it has this name only for its project, and for clients outside of any.
    fn keeps(&self, name: &str) -> bool {
        let is_public = name == self.pod.name || name == "s3.example.test";
        self.has(name) && project(&self.pod).is_some() && !is_public
    }

    fn in_docker(&self) -> LocalContainer {
        LocalContainer {
            project: project(&self.pod).map(str::to_owned),
            has_started: true,
            endpoints: vec![LocalEndpoint {
                network: Scope::Own,
                addresses: self.pod.addresses.clone(),
                names: self.names.clone(),
            }],
            ..LocalContainer::default()
        }
    }
}

/// As the router of `node` has it.
fn directory(node: &str, containers: &[Container]) -> Directory {
    after_stops(node, containers, containers.len())
}

/// The same when only the first containers are left.
fn after_stops(node: &str, all: &[Container], running: usize) -> Directory {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for Container { pod, names } in &all[..running] {
        nodes.entry(&*pod.node).or_default().push((pod, &names[..]));
    }
    let local = || all[..running].iter().filter(|one| &*one.pod.node == node);
    let before = Directory {
        own: NodeNames::new(all.iter().map(|one| (&one.pod, &one.names[..]))),
        ..Directory::default()
    };
    let services = before.owners().into_iter();
    Directory {
        domain: DOMAIN.to_owned(),
        ranges: Some("10.32.0.0/12".parse().unwrap()),
        own: NodeNames::new(nodes.remove(node).unwrap_or_default()),
        others: nodes.into_values().map(NodeNames::new).collect(),
        views: local().map(|one| (one.address(), one.view())).collect(),
        services: Arc::new(
            KnownServices::default()
                .with(services)
                .unwrap_or_default()
                .0,
        ),
        docker: Arc::new(LocalDocker {
            has_network: true,
            containers: local().map(Container::in_docker).collect(),
            ..LocalDocker::default()
        }),
        ..Directory::default()
    }
}

fn is_redirected(hashes: &BTreeSet<u32>, name: &str) -> bool {
    name.ends_with(DOMAIN) || name_hashes(name).all(|hash| hashes.contains(&hash))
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
        flags: 0,
    })
}

fn reply(query: &[u8], reply: Reply<'_>, is_tcp: bool) -> Vec<u8> {
    let query = Query::parse(query).unwrap();
    query.reply(reply, DOMAIN, is_tcp).unwrap()
}

#[test]
fn a_stopped_service_is_not_replaced_by_a_stranger() {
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
        let stopped = after_stops("a", &all, 2).look_up(name, &shop);
        assert!(
            [Lookup::Unknown, Lookup::Addresses(Vec::new())].contains(&stopped),
            "{name}"
        );
    }
    for name in ["blog-db-2", "db.blog.svc.weft.internal"] {
        assert_eq!(names.look_up(name, &shop), addresses([&all[1]]), "{name}");
    }
    // As with `container_name`.
    let mut named = container(Some("blog"), "sql", "b", 4);
    (Arc::make_mut(&mut named.pod).name, named.names[0]) = ("db".to_owned(), "db".to_owned());
    let reverse = reverse_name(named.pod.addresses[0]);
    let other = after_stops("a", &[named, all[2].clone()], 1);
    assert_eq!(other.look_up("db", &shop), Lookup::Unknown);
    let full_name = Lookup::Name("db.blog.svc.weft.internal".to_owned());
    assert_eq!(other.look_up(&reverse, &shop), full_name);
    let Lookup::Ambiguous(reason) = names.look_up("db.weft.internal", &View::HOST) else {
        panic!("the host gets one of them")
    };
    assert!(reason.contains("db.blog.svc.weft.internal or db.shop.svc.weft.internal"));
}

#[test]
fn a_container_name_follows_its_move_from_docker_run_to_compose() {
    let proxy = container(Some("edge"), "proxy", "a", 1);
    let mut new = container(Some("charts"), "app", "b", 2);
    (Arc::make_mut(&mut new.pod).name, new.names[0]) = ("wiki".to_owned(), "wiki".to_owned());
    let all = [proxy, new, container(None, "wiki", "a", 3)];
    for (running, expected) in [(3, &all[2]), (2, &all[1])] {
        for view in [all[0].view(), View::HOST] {
            let found = after_stops("a", &all, running).look_up("wiki.weft.internal", &view);
            assert_eq!(found, addresses([expected]));
        }
    }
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
fn docker_loses_a_name_before_a_neighbour_with_that_alias_starts() {
    let all = [
        container(Some("shop"), "db", "a", 1),
        container(Some("blog"), "db", "a", 2),
    ];
    let mut names = after_stops("a", &all, 1);
    let is_taken =
        |names: &_| is_redirected(&InContainers::new(names).hashes(all[0].address()), "db");
    assert!(!is_taken(&names));
    let mut created = container(Some("blog"), "postgres", "a", 2).in_docker();
    created.has_started = false;
    Arc::make_mut(&mut names.docker).containers.push(created);
    assert!(is_taken(&names));
}

#[test]
fn a_container_on_two_hosts_is_reported() {
    let mut all = ["b", "c"].map(|node| container(Some("shop"), "db", node, 3));
    let find = |all: &[Container]| {
        Vec::from_iter(twice(&directory("c", all)).map(|one| (one.kind, one.subject)))
    };
    assert_eq!(
        find(&all),
        [(Trouble::ContainerTwice, "shop/shop-db-3".to_owned())]
    );
    let labels = &mut Arc::make_mut(&mut all[1].pod).labels;
    Arc::make_mut(labels).insert("weft/replicated".to_owned(), String::new());
    assert_eq!(find(&all), []);
}

#[test]
fn services_of_ended_projects_are_forgotten_first() {
    let projects: Vec<_> = (0..MOST).map(|number| format!("job{number}")).collect();
    let jobs = projects.iter().map(|project| ("db", project.as_str()));
    let (full, _) = KnownServices::default()
        .with(jobs.chain([("db", "shop")]))
        .unwrap();
    let passing = ["db", "0123456789ab", "shop-db-run-0123456789ab"];
    assert_eq!(
        full.with(passing.into_iter().map(|name| (name, "shop"))),
        None
    );
    let (next, forgotten) = full.with([("web", "shop")].into_iter()).unwrap();
    assert_eq!((forgotten, next.projects("db").count()), (1, MOST));
    assert!(next.projects("db").any(|project| project == "shop"));
}

#[test]
fn search_domains_count_only_where_clients_try_them_first() {
    for (text, expected) in [
        ("search home.test", &[][..]),
        (
            "search old\r\nsearch\tHome.Test. . lan # old\r\noptions edns0 ndots:1\r\n",
            &["home.test", "lan"],
        ),
        ("options ndots:2\ndomain lan\n;search old", &["lan"]),
        ("search lan\noptions ndots:2\noptions ndots:0 ndots:x", &[]),
    ] {
        let search = Search::parse(text);
        assert_eq!(
            Vec::from_iter(search.before("db").skip(1)),
            expected,
            "{text}"
        );
        assert_eq!(
            search.meant("db.lan").count(),
            1 + usize::from(!expected.is_empty())
        );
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
            assert_matches!(&soa.rdata, RData::SOA(soa) if soa.minimum == 1);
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

/// Containers on three nodes.
fn containers() -> impl Strategy<Value = Vec<Container>> {
    let one = (
        select(&[Some("shop"), Some("blog"), Some("shop-db"), None][..]),
        select(&["db", "web", "api.v2", "a-service-with-a-long-name"][..]),
        select(&["a", "b", "c"][..]),
        subsequence(&["cache", "s3.example.test", "web"][..], 0..3),
        proptest::bool::weighted(0.3),
    );
    vec(one, 1..12).prop_map(|all| {
        let all = (1..)
            .zip(all)
            .map(|(last, (project, service, node, aliases, is_unhealthy))| {
                let own = format!("box{last}");
                let mut one = container(project, project.map_or(&*own, |_| service), node, last);
                one.names.extend(aliases.into_iter().map(str::to_owned));
                let labels = Arc::make_mut(&mut Arc::make_mut(&mut one.pod).labels);
                labels.extend(is_unhealthy.then(|| (UNHEALTHY.to_owned(), String::new())));
                one
            });
        all.collect()
    })
}

/// What docs/docker.md promises while the first containers run. `None`: the lookup fails.
fn promised(all: &[Container], running: usize, asker: &Container, name: &str) -> Option<Lookup> {
    let named = || all[..running].iter().filter(|one| one.has(name));
    let of = |wanted| {
        let replicas = || named().filter(|one| project(&one.pod) == wanted);
        let all_fail = !replicas().any(|one| is_healthy(&one.pod));
        addresses(replicas().filter(|one| all_fail || is_healthy(&one.pod)))
    };
    let own = project(&asker.pod);
    let has_had = |owner: &_| {
        all.iter()
            .any(|one| one.has(name) && project(&one.pod) == *owner)
    };
    if let Some(owner) = [own, None].into_iter().find(has_had) {
        return Some(of(owner));
    }
    if own.is_some() && named().all(|one| one.keeps(name)) {
        return Some(Lookup::Unknown);
    }
    let projects: BTreeSet<_> = named().map(|one| project(&one.pod)).collect();
    match Vec::from_iter(projects)[..] {
        [] => Some(Lookup::Unknown),
        [only] => Some(of(only)),
        _ => None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: RngSeed::Fixed(43),
        ..ProptestConfig::default()
    })]

    /// The first query of a client has its first search domain, unless the name has enough dots.
    #[test]
    fn lookups_are_as_promised_with_any_search_list(
        all in containers(),
        stopped in 0..4_usize,
        ndots in 0..7_usize,
    ) {
        let (asker, running) = (&all[0], all.len().saturating_sub(stopped).max(1));
        let mut names = after_stops(&asker.pod.node, &all, running);
        names.search = Search::parse(&format!("search home.test lan\noptions ndots:{ndots}"));
        let hashes = on_host(&names);
        for name in all.iter().flat_map(|one| &one.names) {
            let expected = promised(&all, running, asker, name);
            for typed in [name.clone(), format!("{name}.weft"), format!("{name}.{DOMAIN}")] {
                for (domain, ndots) in [("home.test", ndots), ("dns.podman", ndots.max(1))] {
                    let is_searched = typed.matches('.').count() < ndots;
                    let asked = if is_searched { format!("{typed}.{domain}") } else { typed.clone() };
                    let found = names.look_up(&asked, &asker.view());
                    prop_assert!(found == Lookup::Unknown || is_redirected(&hashes, &asked));
                    let found = Some(found).filter(|found| !matches!(found, Lookup::Ambiguous(_)));
                    prop_assert_eq!(&found, &expected, "{}", asked);
                }
            }
            let outside = format!("{name}.example.org");
            prop_assert!(!is_redirected(&hashes, &outside));
        }
        for other in &all[..running] {
            let reverse = reverse_name(other.address());
            let name = format!("{}.weft", other.pod.name);
            prop_assert!(is_redirected(&hashes, &reverse));
            prop_assert_eq!(names.look_up(&reverse, &asker.view()), Lookup::Name(name));
        }
    }

    /// Docker gives all containers of its host that have a name, and forwards other queries.
    #[test]
    fn docker_keeps_exactly_the_names_that_it_answers_rightly(
        all in containers(),
        stopped in 0..4_usize,
    ) {
        let (asker, running) = (&all[0], all.len().saturating_sub(stopped).max(1));
        let names = after_stops(&asker.pod.node, &all, running);
        let hashes = InContainers::new(&names).hashes(asker.address());
        let local = || all[..running].iter().filter(|one| one.pod.node == asker.pod.node);
        for name in all[..running].iter().flat_map(|one| &one.names) {
            let of_docker = addresses(local().filter(|one| one.has(name)));
            let is_right = of_docker != Lookup::Unknown
                && names.look_up_inside(name, asker.address()) == Some(of_docker);
            // A longer name has two hashes, which other names may have too.
            if !is_right || name.len() < 15 {
                prop_assert_eq!(is_redirected(&hashes, name), !is_right, "{}", name);
            }
        }
    }

    #[test]
    fn an_unknown_client_gets_only_what_all_would_get(all in containers(), stopped in 0..4_usize) {
        let (names, running) = (Names::default(), all.len().saturating_sub(stopped).max(1));
        names.directory.send_replace(Arc::new(after_stops("a", &all, running)));
        *names.coverage.lock() = Coverage::Partial;
        let new = IpAddr::from([10, 32, 0, 200]);
        for client in [Asker::Docker { tcp: false }, Asker::Container(new)].map(Client::from) {
            for name in all.iter().flat_map(|one| &one.names) {
                let (Ok(found) | Err(Pending(found))) = names.attempt(name, client);
                if matches!(found, Lookup::Ambiguous(_)) {
                    let is_shared = all.iter().filter(|one| one.has(name)).count() > 1;
                    prop_assert!(is_shared || all.iter().any(|one| one.keeps(name)));
                    continue;
                }
                for asker in all[..running].iter().filter(|one| &*one.pod.node == "a") {
                    prop_assert_eq!(Some(found.clone()), promised(&all, running, asker, name));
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
