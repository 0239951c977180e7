use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use wire::Encapsulation;

use super::*;
use crate::{EndKind, FailedEnd, FailedFlow, Failure, Fault, MissingNode, Span};

/// What is wrong with a node or a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    Dead,
    Lossy,
    Relayed,
    Dropping,
    Condition,
}

/// Each problem as one text.
fn texts(problems: &[Problem]) -> Vec<String> {
    let text = |one: &Problem| format!("{}: {}", one.summary(), one.detail);
    problems.iter().map(text).collect()
}

fn name(number: usize) -> String {
    format!("node-{number:02}")
}

fn link(peer: usize) -> LinkReport {
    LinkReport {
        peer: name(peer),
        state: PeerState::Up,
        reason: None,
        is_explained: false,
        since_secs: 600,
        via: None,
        next_hop: None,
        encapsulation: Encapsulation::Vxlan,
        rtt_us: Some(300),
        loss_percent: Some(0),
        steady_loss: None,
        queued_us: None,
        mtu: 1450,
        sent: 0,
        received: 0,
        paths: Vec::new(),
    }
}

/// A cluster in which some nodes have trouble. Links between two of those stay well, so that each
/// node is the only cause of its own.
fn cluster(size: usize, sick: &BTreeMap<usize, Trouble>) -> Survey {
    let trouble = |number: usize| sick.get(&number).copied();
    let mut survey = Survey::default();
    for node in 0..size {
        if trouble(node) == Some(Trouble::Dead) {
            survey.missing.push(MissingNode {
                name: name(node),
                reason: "unreachable".to_owned(),
            });
            continue;
        }
        let links = (0..size).filter(|peer| *peer != node).map(|peer| {
            let mut link = link(peer);
            let of_peer =
                trouble(peer).filter(|one| *one == Trouble::Dead || trouble(node).is_none());
            let of_node = trouble(node).filter(|_| trouble(peer).is_none());
            match of_peer.or(of_node) {
                Some(Trouble::Dead) => link.state = PeerState::Down,
                Some(Trouble::Lossy) => {
                    (link.state, link.loss_percent) = (PeerState::Degraded, Some(9));
                }
                Some(Trouble::Relayed) => link.via = Some(name(size)),
                _ => {}
            }
            link
        });
        let mut report = NodeReport {
            node: name(node),
            links: links.collect(),
            ..NodeReport::default()
        };
        // Each node also reports the dead ones as faults.
        let dead = sick.iter().filter(|(_, one)| **one == Trouble::Dead);
        report
            .faults
            .extend(dead.map(|(dead, _)| fault(&name(*dead))));
        if !report.faults.is_empty() {
            report.drops.push(dropped("no_peer", 500.0));
        }
        match trouble(node) {
            Some(Trouble::Dropping) => report.drops.push(dropped("tap_queue_full", 3000.0)),
            Some(Trouble::Condition) => report.faults.push(fault("clock")),
            _ => {}
        }
        survey.reports.push(report);
    }
    survey
}

fn dropped(reason: &str, rate: f64) -> DropRate {
    DropRate {
        reason: reason.to_owned(),
        title: String::new(),
        rate,
    }
}

fn fault(subject: &str) -> Fault {
    Fault {
        health: Health::Bad,
        summary: format!("{subject} is bad"),
        subject: Some(subject.to_owned()),
        for_secs: Some(5),
        detail: "mend it".to_owned(),
    }
}

fn sick_cluster() -> impl Strategy<Value = (usize, BTreeMap<usize, Trouble>)> {
    let trouble = prop::sample::select(vec![
        Trouble::Dead,
        Trouble::Lossy,
        Trouble::Relayed,
        Trouble::Dropping,
    ]);
    (9_usize..40).prop_flat_map(move |size| {
        // The others have to be more than those in trouble.
        let sick = prop::collection::btree_map(0..size, trouble.clone(), 0..4);
        (Just(size), sick)
    })
}

proptest! {
    #![proptest_config(Config {
        cases: 200,
        rng_seed: RngSeed::Fixed(31),
        failure_persistence: None,
        ..Config::default()
    })]

    /// However many nodes notice it.
    #[test]
    fn each_cause_is_one_problem((size, sick) in sick_cluster()) {
        let found = problems(&cluster(size, &sick));
        let mut named: Vec<_> = found.iter().filter_map(|problem| problem.node.clone()).collect();
        named.sort();
        // Nodes that drop for one reason share a problem.
        let dropping = sick.iter().filter(|(_, one)| **one == Trouble::Dropping);
        let further: Vec<_> = dropping.skip(1).map(|(node, _)| node).collect();
        let expected = sick.keys().filter(|node| !further.contains(node));
        let expected: Vec<_> = expected.map(|node| name(*node)).collect();
        prop_assert_eq!(named, expected, "{:#?}", found);
        let order: Vec<_> = found.iter().map(|problem| Reverse(problem.health)).collect();
        prop_assert!(order.is_sorted());
    }
}

#[test]
fn problem_names_its_cause_and_extent() {
    let sick = BTreeMap::from([(3, Trouble::Dead), (5, Trouble::Lossy)]);
    let found = problems(&cluster(9, &sick));
    let texts = texts(&found);
    let expected = [
        "node-03 does not answer any of 8 nodes: no answer to probes. Check that the node and its \
         router run, and that no firewall blocks them. If it is permanently gone: weft remove node-03, or in Kubernetes, delete its Node",
        "node-05 loses 9 % of round trips on 7 of 8 links: the bad links share this node: check its \
         cable, port or bond",
    ];
    assert_eq!(texts, expected);
}

#[test]
fn nodes_with_one_fault_share_a_problem() {
    let sick = (0..5).map(|node| (node, Trouble::Condition)).collect();
    let found = problems(&cluster(9, &sick));
    let texts = texts(&found);
    assert_eq!(
        texts,
        ["node-00 and 4 more nodes report: clock is bad: mend it"]
    );
}

#[test]
fn drops_are_one_problem_for_each_reason() {
    let mut survey = cluster(3, &BTreeMap::new());
    for (report, rate) in survey.reports.iter_mut().zip([100.0, 300.0, 5.0]) {
        report.drops.push(dropped("tap_queue_full", rate));
        report.senders.push(crate::PodTraffic {
            pod: format!("shop/on-{}", report.node),
            workload: None,
            address: None,
            sends: 1000,
            receives: 0,
        });
    }
    survey.reports[0].drops.push(dropped("no_peer", 50.0));
    let expected = [
        "node-01 and 1 more node drop 400 packets a second: tap queue full: the pod that sends \
         most on node-01 is shop/on-node-01: limit or move it",
        "node-00 drops 50 packets a second: no peer: look up no_peer in docs/drop-reasons.md",
    ];
    assert_eq!(texts(&problems(&survey)), expected);
}

#[test]
fn full_connection_table_is_one_problem() {
    let mut survey = cluster(3, &BTreeMap::new());
    let report = &mut survey.reports[0];
    report.drops.push(dropped("conntrack_refused", 900.0));
    report.faults.push(fault("conntrack_full"));
    let expected = ["node-00 reports: conntrack_full is bad: mend it"];
    assert_eq!(texts(&problems(&survey)), expected);
}

#[test]
fn connections_denied_for_one_reason_are_one_problem() {
    let end = |name: &str, number: u8| crate::PolicyEnd {
        domain: None,
        name: Some(name.to_owned()),
        node: None,
        address: [10, 32, 0, number].into(),
    };
    let denied = |client: u8, server: u8, reason: &str| crate::DeniedConnection {
        connection: crate::JudgedConnection {
            client: end(&format!("shop/api-{client}"), client),
            server: end(&format!("payments/db-{server}"), 100 + server),
            port: "TCP 5432".to_owned(),
        },
        workloads: ["shop/api", "payments/db"].map(|name| Some(name.to_owned())),
        last: 5,
        for_secs: 0,
        is_allowed_now: false,
        count: 1,
        reason: reason.to_owned(),
        policy: None,
        audited: false,
    };
    let mut survey = cluster(9, &BTreeMap::new());
    for client in 1..=3 {
        for server in 1..=2 {
            // Both nodes may have seen it.
            let report = usize::from(client * server) % 3;
            let one = denied(
                client,
                server,
                "no rule of NetworkPolicy payments/db allows it",
            );
            survey.reports[report].denied.push(one.clone());
            survey.reports[8].denied.push(one);
        }
    }
    survey.reports[1]
        .denied
        .push(denied(4, 1, "a rule of X denies it"));
    let texts = texts(&problems(&survey));
    let expected = [
        "payments/db:5432: connections are denied (3 pods of shop/api): no rule of NetworkPolicy \
         payments/db allows it, last denied 5 s ago. If that is not intended: weft policy why \
         shop/api-1 payments/db-1 5432",
        "payments/db:5432: connections are denied (shop/api-4): a rule of X denies it, last denied \
         5 s ago. If that is not intended: weft policy why shop/api-4 payments/db-1 5432",
    ];
    assert_eq!(texts, expected);
    assert!(
        problems(&survey)
            .iter()
            .all(|one| one.health == Health::Good)
    );
    survey.reports[1]
        .denied
        .last_mut()
        .unwrap()
        .connection
        .client = end("shop/$(reboot)", 7);
    assert!(
        problems(&survey)[1]
            .detail
            .contains("why 10.32.0.7 payments")
    );
    survey.reports[8].denied[0].connection.port = "UDP 53".to_owned();
    let dns = problems(&survey).remove(0);
    assert_eq!(
        (dns.health, &dns.text[..]),
        (
            Health::Attention,
            "payments/db:53/udp: lookups are denied (shop/api-1)"
        )
    );
}

const ONE_ATTEMPT: crate::Attempts = crate::Attempts {
    all: 1,
    failed: 1,
    lasts: false,
};

/// A flow from a pod on node 0 to one on node 1 that has failed for 20 s.
fn failed(client: u8, server: u8, port: u16, failure: Failure) -> FailedFlow {
    let end = |app: &str, node, number: u8| FailedEnd {
        name: format!("shop/{app}-{number}"),
        kind: EndKind::Pod,
        address: [10, 32, node, number].into(),
        workload: None,
        node: Some(name(node.into())),
        service: None,
    };
    FailedFlow {
        from: end("api", 0, client),
        to: end("db", 1, server),
        protocol: "tcp".to_owned(),
        port,
        failure,
        span: Span {
            began_secs: 20,
            ..Span::default()
        },
        attempts: Some(crate::Attempts {
            all: 9,
            failed: 9,
            lasts: true,
        }),
        other_failures: Vec::new(),
        working_servers: 0,
        asked: None,
        icmp: None,
        repeated_bytes: None,
    }
}

#[test]
fn problem_names_a_cause_only_from_a_trace_of_its_own_failures() {
    let flow = failed(1, 1, 80, Failure::Unanswered);
    let step = crate::TraceStep {
        node: name(1),
        at: crate::Hop::Node,
        end: None,
        state: crate::StepState::Failed,
        text: "dropped by a rule".to_owned(),
        connections: 3,
    };
    let own = crate::KeptTrace {
        clients: vec![flow.from.address],
        servers: vec![flow.to.address],
        protocol: "tcp".to_owned(),
        port: 80,
        failure: Failure::Unanswered,
        age_secs: 5,
        report: crate::TraceReport {
            steps: vec![step],
            ..Default::default()
        },
    };
    let changes: [fn(&mut crate::KeptTrace); 6] = [
        |_| (),
        |trace| trace.clients.clear(),
        |trace| trace.servers.clear(),
        |trace| trace.port = 81,
        |trace| trace.failure = Failure::Refused,
        |trace| trace.age_secs = 21,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let (mut survey, mut trace) = (cluster(3, &BTreeMap::new()), own.clone());
        change(&mut trace);
        (survey.reports[0].failures, survey.reports[0].traces) =
            (Some(vec![flow.clone()]), vec![trace]);
        let start = match index {
            0 => "traced on node-01: dropped by a rule; to see more",
            _ => "to find the cause",
        };
        let detail = format!("{start}: weft trace shop/api-1 shop/db-1 80");
        assert_eq!(problems(&survey)[0].detail, detail, "change {index}");
    }
}

#[test]
fn single_attempts_are_no_problem() {
    let once = |server, failure| {
        let mut flow = failed(1, server, 80, failure);
        flow.span.last_secs = flow.span.began_secs;
        flow.attempts = Some(ONE_ATTEMPT);
        flow
    };
    for failure in [Failure::Unanswered, Failure::Refused] {
        let mut survey = cluster(3, &BTreeMap::new());
        survey.reports[0].failures = Some((0..12).map(|to| once(to, failure)).collect());
        assert_eq!(problems(&survey), []);
    }
}

proptest! {
    #![proptest_config(Config {
        cases: 200,
        rng_seed: RngSeed::Fixed(42),
        failure_persistence: None,
        ..Config::default()
    })]

    /// Each flow is normal, minor or muted, and has a server of its own.
    #[test]
    fn only_failures_that_are_neither_minor_nor_muted_need_attention(
        kinds in prop::collection::vec(0..3_u8, 1..30),
        port in prop::sample::select(&[53_u16, 443][..]),
    ) {
        let mut survey = cluster(3, &BTreeMap::new());
        let report = &mut survey.reports[0];
        for (server, kind) in (1..).zip(&kinds) {
            let mut flow = failed(1, server, port, Failure::Refused);
            flow.working_servers = if *kind == 1 { 90 } else { 0 };
            report.muted.extend((*kind == 2).then(|| flow.ends()));
            report.failures.get_or_insert_default().push(flow);
        }
        let found = connection_problems(&survey);
        let count = |kind| kinds.iter().filter(|one| **one == kind).count();
        let merged = |count| if count >= 10 { 1 } else { count };
        let alarms = found.iter().filter(|one| one.health > Health::Good);
        let minor = found.iter().filter(|one| one.detail.starts_with("90 other outside"));
        let muted = found.iter().filter(|one| one.text.ends_with(", muted"));
        prop_assert_eq!(
            [alarms.count(), minor.count(), muted.count()],
            [merged(count(0)), count(1), merged(count(2))]
        );
    }
}

#[test]
fn dead_node_explains_its_flows() {
    let mut survey = cluster(3, &BTreeMap::from([(1, Trouble::Dead)]));
    survey.reports[0].failures = Some(vec![failed(1, 1, 80, Failure::Unanswered)]);
    assert_eq!(problems(&survey).len(), 1);
}

#[test]
fn drained_node_is_no_problem_if_one_node_knows_of_it() {
    let mut survey = cluster(9, &BTreeMap::from([(1, Trouble::Dead)]));
    survey.reports[4].drained = vec![name(1), name(2)];
    assert_eq!(
        (problems(&survey), survey.drained()),
        (vec![], ["node-01"].into())
    );
}

#[test]
fn asking_node_is_suspected_if_no_other_reports() {
    let mut survey = cluster(4, &BTreeMap::new());
    let silent = survey.reports.drain(1..).map(|report| MissingNode {
        name: report.node,
        reason: "no report in time".to_owned(),
    });
    survey.missing.extend(silent);
    let found: Vec<_> = problems(&survey).iter().map(Problem::summary).collect();
    assert_eq!(found, ["node-00 gets no report from any of 3 nodes"]);
}

proptest! {
    #![proptest_config(Config {
        cases: 100,
        rng_seed: RngSeed::Fixed(42),
        failure_persistence: None,
        ..Config::default()
    })]

    /// Each server is one problem, a scanner is one, and a short failure is none. That also holds
    /// afterwards.
    #[test]
    fn failed_flows_are_one_problem_for_each_cause(
        flows in prop::collection::vec((1..5_u8, 1..6_u8), 0..30),
        scanned in 10..300_u16,
        ended_secs in prop::option::of(0..3000_u64),
    ) {
        let servers: BTreeSet<_> = flows.iter().map(|(_, server)| server).collect();
        let refused = |client, server, port| failed(client, server, port, Failure::Refused);
        let short = |flow| FailedFlow { span: Span::default(), attempts: Some(ONE_ATTEMPT), ..flow };
        let mut all: Vec<_> = flows.iter().map(|(from, to)| refused(*from, *to, 80)).collect();
        all.extend((1..=scanned).map(|port| short(refused(9, 9, port))));
        all.push(short(refused(8, 8, 80)));
        for FailedFlow { span, .. } in &mut all {
            let ago = ended_secs.unwrap_or(0);
            *span = Span { began_secs: span.began_secs + ago, last_secs: ago, ended_secs };
        }
        let mut survey = cluster(3, &BTreeMap::new());
        survey.reports[0].failures = Some(all);
        let mut found = [problems(&survey), past_problems(&survey, 3600)];
        found.rotate_left(ended_secs.is_some().into());
        prop_assert_eq!((found[0].len(), found[1].len()), (servers.len() + 1, 0), "{:#?}", found);
        prop_assert!(found[0][0].detail.contains("port scan"));
    }
}

/// Of two nodes, the silent one has the problem.
#[test]
fn silent_node_of_two_is_the_cause() {
    for dead in [0, 1] {
        let found = problems(&cluster(2, &BTreeMap::from([(dead, Trouble::Dead)])));
        let texts = texts(&found);
        let expected = format!(
            "{} does not answer {}: no answer to probes",
            name(dead),
            name(1 - dead)
        );
        assert_eq!(texts.len(), 1);
        assert!(texts[0].starts_with(&expected), "{texts:?}");
    }
}

/// A cluster whose links are all up. `loss` gives the percent that a node measures to a peer.
fn measured(size: usize, loss: impl Fn(usize, usize) -> u8) -> Survey {
    let mut survey = cluster(size, &BTreeMap::new());
    for (node, report) in survey.reports.iter_mut().enumerate() {
        let peers = (0..size).filter(|peer| *peer != node);
        for (peer, link) in peers.zip(&mut report.links) {
            link.loss_percent = Some(loss(node, peer));
            // Idle links of a hundred nodes have a probe a minute.
            link.since_secs = 3600;
        }
    }
    survey
}

#[test]
fn steady_loss_on_links_that_are_up_is_a_problem() {
    let summary = |survey: Survey| {
        let found = problems(&survey);
        assert_eq!((found.len(), found[0].for_secs), (1, None), "{found:?}");
        found[0].summary()
    };
    let small = measured(3, |node, peer| match (node, peer) {
        (2, 0) | (0, 2) | (2, 1) | (0, 1) => 3,
        (1, 2) => 6,
        _ => 0,
    });
    assert_eq!(
        summary(small),
        "node-02 loses 3 to 6 % of round trips on 2 of 2 links"
    );
    let large = measured(100, |node, peer| match (node.min(peer), node.max(peer)) {
        (other @ 0..69, 99) => [6, 9, 12][other % 3],
        _ => 0,
    });
    assert_eq!(
        summary(large),
        "node-99 loses 6 to 12 % of round trips on 69 of 99 links"
    );
    let one_link = measured(100, |node, peer| if node + peer == 1 { 9 } else { 0 });
    assert_eq!(
        summary(one_link),
        "node-00 loses 9 % of round trips on the link to node-01"
    );
}

#[test]
fn few_lost_probes_are_no_problem() {
    for size in [2, 3, 100] {
        let restart = measured(size, |_, peer| if peer == 0 { 6 } else { 0 });
        let busy = measured(size, |_, _| 3);
        let one_link = measured(size, |node, peer| if node + peer == 1 { 6 } else { 0 });
        // One of the first eight probes.
        let mut new = measured(size, |_, _| 12);
        let links = new.reports.iter_mut().flat_map(|report| &mut report.links);
        links.for_each(|link| link.since_secs = 80);
        for survey in [restart, busy, one_link, new] {
            assert_eq!(problems(&survey), []);
        }
    }
}
