//! Rates, verdicts and filters of one node. `tests::cluster` adds the reports of several.

mod cluster;
mod failures;

use std::sync::Arc;

use control::{FlowsBy, JudgedConnection, PolicyEnd};
use policy::{Labels, Node, Pod};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const WEB: &str = "10.32.0.2";
const DB: &str = "10.32.1.2";
const OUTSIDE: &str = "203.0.113.7";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn pod(name: &str, node: &str, address: &str) -> Arc<Pod> {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    let hash = name.split('-').nth(1);
    let label = hash.map(|hash| ("pod-template-hash".to_owned(), hash.to_owned()));
    Arc::new(Pod {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        node: node.into(),
        addresses: vec![ip(address)],
        labels: Arc::new(label.into_iter().collect()),
        ports: Vec::new(),
    })
}

fn node(name: &str, underlay: &str, overlay: &str) -> Node {
    Node {
        name: name.to_owned(),
        labels: Arc::new(Labels::new()),
        addresses: vec![ip(underlay)],
        overlay_addresses: vec![ip(overlay)],
    }
}

/// A pod on each of two nodes.
fn cluster() -> Cluster {
    Cluster {
        pods: vec![
            pod("shop/web-5d9-abcde", "node-1", WEB),
            pod("payments/db", "node-2", DB),
        ],
        nodes: vec![
            node("node-1", "192.0.2.1", "10.32.0.1"),
            node("node-2", "192.0.2.2", "10.32.1.1"),
        ],
        ..Cluster::default()
    }
}

/// A TCP connection to port 80 with an answer.
fn connection(client: &str, server: &str, [sent, received]: [u64; 2]) -> TrackedConnection {
    let counted = |bytes| Some(Counted { packets: 1, bytes });
    TrackedConnection {
        id: 1,
        client: ip(client),
        client_port: 40_000,
        asked: ip(server),
        asked_port: 80,
        server: ip(server),
        port: 80,
        protocol: TCP,
        is_answered: true,
        phase: Phase::Open,
        is_reset: false,
        unacknowledged: [false; 2],
        idle: 0,
        sent: counted(sent),
        received: counted(received),
    }
}

fn read(table: &mut Table, at: Duration, connections: &[TrackedConnection]) {
    let mut reading = table.read(&cluster(), None, at);
    connections.iter().for_each(|one| reading.add(one));
    reading.end(&|_| ());
}

fn all(by: FlowsBy) -> FlowQuery {
    FlowQuery {
        by,
        limit: usize::MAX,
        ..FlowQuery::default()
    }
}

/// The rows as `from to:port sent received`, or with the verdict if they fail.
fn shown(flows: &Flows) -> Vec<String> {
    let row = |row: &Flow| {
        let result = match &row.verdict {
            FlowVerdict::Forwarded => format!("{} {}", row.sent, row.received),
            FlowVerdict::Unanswered { for_secs, failure } => format!("{failure:?} {for_secs}"),
            FlowVerdict::Denied {
                reason, ago_secs, ..
            } => format!("{reason} {ago_secs}"),
        };
        format!("{} {}:{} {result}", row.from.name, row.to.name, row.port)
    };
    flows.rows.iter().map(row).collect()
}

#[test]
fn a_failure_of_ipv6_alone_says_so() {
    let mut cluster = cluster();
    let six = ["fd32::a20:2", "fd32::a20:102"];
    for (pod, address) in cluster.pods.iter_mut().zip(six) {
        Arc::make_mut(pod).addresses.push(ip(address));
    }
    for is_answered in [true, false] {
        let mut table = Table::new("node-1");
        let over_ipv6 = TrackedConnection {
            is_answered,
            phase: Phase::Opening,
            idle: 5,
            ..connection(six[0], six[1], [0, 0])
        };
        for at in [6 * SECOND, 9 * SECOND] {
            let mut reading = table.read(&cluster, None, at);
            reading.add(&connection(WEB, DB, [0, 0]));
            reading.add(&over_ipv6);
            reading.end(&|_| ());
        }
        let flows = table.sums().answer(&all(FlowsBy::Pod), &[], 9 * SECOND);
        let marks: Vec<_> = flows.rows.iter().map(|row| row.ipv6).collect();
        assert_eq!(marks, [false, true][..if is_answered { 1 } else { 2 }]);
    }
}

#[test]
fn rates_need_two_readings() {
    let mut table = Table::new("node-1");
    read(&mut table, SECOND, &[connection(WEB, DB, [1000, 5000])]);
    let first = table.sums().answer(&all(FlowsBy::Workload), &[], SECOND);
    assert_eq!(first.measured_secs, None);
    assert_eq!(shown(&first), ["shop/web payments/db:80 0 0"]);
    let new = TrackedConnection {
        client_port: 40_001,
        ..connection(WEB, DB, [300, 40])
    };
    let connections = [connection(WEB, DB, [3000, 9000]), new];
    read(&mut table, 3 * SECOND, &connections);
    let second = table
        .sums()
        .answer(&all(FlowsBy::Workload), &[], 3 * SECOND);
    assert_eq!(second.measured_secs, Some(2.0));
    assert_eq!(shown(&second), ["shop/web payments/db:80 1150 2020"]);
    assert_eq!(second.rows[0].opened, 0.5);
}

/// The client's node needs some seconds to miss the answer.
#[test]
fn a_flow_that_another_node_denies_is_one_row() {
    let denied = FlowVerdict::Denied {
        reason: "closed".to_owned(),
        policy: None,
        ago_secs: 0,
    };
    for (received, rows) in [(0, 1), (9, 2)] {
        let mut table = Table::new("node-1");
        read(&mut table, SECOND, &[]);
        read(
            &mut table,
            2 * SECOND,
            &[connection(WEB, DB, [500, received])],
        );
        let client = table.sums().answer(&all(FlowsBy::Pod), &[], 2 * SECOND);
        let mut server = client.clone();
        (server.rows[0].sent, server.rows[0].verdict) = (0, denied.clone());
        let merged = merge(vec![client, server], &all(FlowsBy::Pod));
        assert_eq!((merged.rows.len(), merged.failed), (rows, 1));
        assert_eq!(merged.rows[0].sent, 500);
    }
}

#[test]
fn ended_pods_keep_their_names_for_two_minutes() {
    let mut table = Table::new("node-1");
    let mut name_at = |secs, cluster: &Cluster| {
        let mut reading = table.read(cluster, None, secs * SECOND);
        reading.add(&connection(WEB, DB, [0, 0]));
        reading.end(&|_| ());
        shown(&table.sums().answer(&all(FlowsBy::Pod), &[], secs * SECOND))
    };
    let mut without = cluster();
    without.pods.pop();
    let named = ["shop/web-5d9-abcde payments/db:80 0 0"];
    assert_eq!(name_at(0, &cluster()), named);
    assert_eq!(name_at(100, &without), named);
    assert_eq!(name_at(219, &without), named);
    let unnamed = [format!("shop/web-5d9-abcde {DB}:80 0 0")];
    assert_eq!(name_at(220, &without), unnamed);
}

#[test]
fn queries_select_flows_by_their_ends() {
    let mut table = Table::new("node-1");
    let to_db = TrackedConnection {
        asked: ip("10.96.0.20"),
        ..connection(WEB, DB, [0, 0])
    };
    let to_outside = TrackedConnection {
        port: 443,
        ..connection(WEB, OUTSIDE, [0, 0])
    };
    read(&mut table, SECOND, &[to_db, to_outside]);
    let denied = DeniedConnection {
        connection: JudgedConnection {
            client: PolicyEnd {
                domain: None,
                name: None,
                node: None,
                address: ip(DB),
            },
            server: PolicyEnd {
                domain: None,
                name: None,
                node: None,
                address: ip(WEB),
            },
            port: "TCP 22".to_owned(),
        },
        workloads: Default::default(),
        last: 7,
        for_secs: 0,
        is_allowed_now: false,
        count: 1,
        reason: "closed".to_owned(),
        policy: None,
        audited: false,
    };
    let ports = |change: &dyn Fn(&mut FlowQuery)| {
        let mut query = FlowQuery::default();
        change(&mut query);
        let flows = table
            .sums()
            .answer(&query, std::slice::from_ref(&denied), SECOND);
        let mut ports: Vec<_> = flows.rows.iter().map(|row| row.port).collect();
        ports.sort_unstable();
        ports
    };
    assert_eq!(ports(&|_| ()), [22, 80, 443]);
    assert_eq!(ports(&|query| query.failed = true), [22]);
    assert_eq!(ports(&|query| query.port = Some(443)), [443]);
    assert_eq!(ports(&|query| query.limit = 2).len(), 2);
    for (name, from, to, about) in [
        (
            "shop/web-5d9-abcde",
            &[80, 443][..],
            &[22][..],
            &[22, 80, 443][..],
        ),
        ("web-5d9-abcde", &[80, 443], &[22], &[22, 80, 443]),
        ("shop/web", &[80, 443], &[22], &[22, 80, 443]),
        ("web", &[80, 443], &[22], &[22, 80, 443]),
        ("shop", &[80, 443], &[22], &[22, 80, 443]),
        ("node-1", &[80, 443], &[22], &[22, 80, 443]),
        ("payments/web", &[], &[], &[]),
        ("payments/db:80", &[], &[80], &[80]),
        ("db:81", &[], &[], &[]),
        ("203.0.113.0/24", &[], &[443], &[443]),
        ("pod-template-hash=5d9", &[80, 443], &[22], &[22, 80, 443]),
        ("10.96.0.20", &[], &[80], &[80]),
        ("pay", &[], &[], &[22, 80]),
        (DB, &[22], &[80], &[22, 80]),
        (OUTSIDE, &[], &[443], &[443]),
        ("203.0.113.", &[], &[], &[443]),
    ] {
        let text = name.to_owned();
        let found = ports(&|query| query.from = Some(text.clone()));
        assert_eq!(found, from, "from {name}");
        let found = ports(&|query| query.to = Some(text.clone()));
        assert_eq!(found, to, "to {name}");
        let found = ports(&|query| query.about = vec![text.clone()]);
        assert_eq!(found, about, "about {name}");
    }
    let both = ["node-1", "node-2"].map(|name| name.parse().unwrap());
    let found = ports(&|query| query.nodes = both.to_vec());
    assert_eq!(found, [22, 80]);
    let found = ports(&|query| query.about = vec!["web".to_owned(), OUTSIDE.to_owned()]);
    assert_eq!(found, [443]);
}

#[test]
fn the_smallest_flows_are_added_up() {
    let many = MOST_FLOWS + 2 * SPARE_FLOWS;
    let clients = (1..=u32::try_from(many).unwrap()).map(|number| TrackedConnection {
        client: IpAddr::from((0xcb00_0000 + number).to_be_bytes()),
        ..connection(OUTSIDE, WEB, [u64::from(number), 1])
    });
    let clients: Vec<_> = clients.collect();
    let mut table = Table::new("node-1");
    read(&mut table, SECOND, &[]);
    read(&mut table, 2 * SECOND, &clients);
    let flows = table.sums().answer(&all(FlowsBy::Pod), &[], 2 * SECOND);
    assert_eq!(flows.rows.len(), MOST_FLOWS + 1);
    let sum = |sizes: &mut dyn Iterator<Item = u64>| sizes.sum::<u64>();
    let sent = sum(&mut flows.rows.iter().map(|row| row.sent));
    assert_eq!(sent, sum(&mut (1..=many as u64)));
    let busiest = flows.rows.iter().filter(|row| row.from.name != OTHERS);
    let least = busiest.map(|row| row.sent).min().unwrap();
    assert_eq!(least, (many - MOST_FLOWS + 1) as u64);
    let named = FlowQuery {
        to: Some("web".to_owned()),
        ..all(FlowsBy::Pod)
    };
    let named = table.sums().answer(&named, &[], 2 * SECOND);
    assert_eq!(named.rows.len(), MOST_FLOWS);
}

/// Short connections fill the kernel's table with ended ones.
#[test]
#[ignore = "slow: .ci/full"]
fn many_connections_are_counted_once_or_reported() {
    let mut table = Table::new("node-1");
    let mut secs = 0;
    let mut count = |ids: std::ops::Range<usize>| {
        let one = |id| TrackedConnection {
            id: u32::try_from(id).unwrap(),
            ..connection(WEB, DB, [1, 0])
        };
        secs += 1;
        read(&mut table, secs * SECOND, &ids.map(one).collect::<Vec<_>>());
        let flows = table.sums().answer(&all(FlowsBy::Pod), &[], secs * SECOND);
        let sent = flows.rows.iter().map(|row| row.sent).sum::<u64>();
        (usize::try_from(sent).unwrap(), flows.problem.is_some())
    };
    let (most, step) = (MOST_ENTRIES, 1000);
    assert_eq!(count(0..most), (0, false));
    assert_eq!(count(step..most + step), (step, false));
    assert_eq!(count(step..most + 2 * step), (step, false));
    // Some were not remembered, and must not count as new.
    assert_eq!(count(2 * step..most + 2 * step), (0, true));
    assert_eq!(count(2 * step..most + 2 * step), (0, false));
}

#[test]
fn connections_without_counters_are_reported() {
    let mut table = Table::new("node-1");
    let old = TrackedConnection {
        sent: None,
        received: None,
        ..connection(WEB, DB, [0, 0])
    };
    read(&mut table, SECOND, &[old]);
    let flows = table.sums().answer(&all(FlowsBy::Pod), &[], SECOND);
    assert!(flows.problem.unwrap().contains("nf_conntrack_acct"));
}

#[test]
fn rows_that_many_nodes_leave_out_count_once() {
    let cut = Flows {
        total: 3,
        failed: 1,
        ..Flows::default()
    };
    let merged = merge(vec![cut; 100], &FlowQuery::default());
    assert_eq!((merged.total, merged.failed), (3, 1));
}

/// What happens to a connection between two readings.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// It begins, or goes on, and carries these bytes.
    Carry([u64; 2]),
    /// It ends.
    End,
    /// It ends, and another one with fewer bytes gets its number.
    Replace,
    /// It carries these bytes while the list is read, and comes twice.
    Twice([u64; 2]),
}

fn event() -> impl Strategy<Value = Event> {
    let bytes = || [0..10_000_u64, 0..10_000_u64];
    prop_oneof![
        3 => bytes().prop_map(Event::Carry),
        1 => Just(Event::End),
        1 => Just(Event::Replace),
        1 => bytes().prop_map(Event::Twice),
    ]
}

/// The bytes of a connection: now, and in the last reading.
#[derive(Debug, Clone, Copy, Default)]
struct Live {
    id: u32,
    now: [u64; 2],
    read: [u64; 2],
}

fn plus(a: [u64; 2], b: [u64; 2]) -> [u64; 2] {
    [a[0] + b[0], a[1] + b[1]]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        rng_seed: RngSeed::Fixed(31),
        ..ProptestConfig::default()
    })]

    /// Each byte is in one answer, while connections come, go and are replaced.
    #[test]
    fn bytes_are_neither_lost_nor_counted_twice(rounds in vec([(); 5].map(|()| event()), 1..12)) {
        let mut table = Table::new("node-1");
        let mut live = [Live::default(); 5];
        let (mut expected, mut counted) = ([0; 2], [0; 2]);
        for (round, events) in (1..).zip(rounds) {
            let mut listed = Vec::new();
            for (client_port, (one, event)) in (1..).zip(live.iter_mut().zip(events)) {
                let mut list = |one: &Live| listed.push(TrackedConnection {
                    id: one.id,
                    client_port,
                    ..connection(WEB, DB, one.now)
                });
                match event {
                    Event::End => {
                        *one = Live { id: one.id + 1, ..Live::default() };
                        continue;
                    }
                    Event::Replace if one.read[0] > 0 => {
                        *one = Live { id: one.id, now: [one.read[0] - 1, 9], read: [0; 2] };
                    }
                    Event::Replace => {}
                    Event::Carry(bytes) => one.now = plus(one.now, bytes),
                    Event::Twice(bytes) => {
                        list(one);
                        one.now = plus(one.now, bytes);
                    }
                }
                list(one);
                if round > 1 {
                    expected = plus(expected, [0, 1].map(|way| one.now[way] - one.read[way]));
                }
                one.read = one.now;
            }
            read(&mut table, round * SECOND, &listed);
            for row in table.sums().answer(&all(FlowsBy::Pod), &[], round * SECOND).rows {
                counted = plus(counted, [row.sent, row.received]);
            }
            prop_assert_eq!(counted, expected);
        }
    }
}
