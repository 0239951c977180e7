//! One node asks all others what they see.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use control::{
    Client, ClusterView, Flow, FlowQuery, FlowVerdict, FlowsBy, Problem, ProblemKind, Survey,
    SurveyRequest, problems,
};
use hostnet::netns::NetNs;
use lab::probe::port;
use lab::world::{Node, World};
use nix::sys::signal::Signal;
use ui::views::{self, Seen, TrafficQuery};

use crate::cluster::{PATIENCE, cluster, eventually, nft, v4};

const MB: usize = 1 << 20;
/// Nodes do not read their connections more often.
const BETWEEN_READINGS: Duration = Duration::from_millis(2100);
/// A request of the API may take longer on a busy machine.
const LIMIT: Duration = Duration::from_secs(30);

fn survey(node: &Node, flows: Option<FlowQuery>) -> Survey {
    let request = SurveyRequest {
        flows,
        ..SurveyRequest::default()
    };
    Client::new(&node.layout.socket, LIMIT)
        .survey(&request)
        .unwrap()
}

/// Sends `len` bytes to an address, which may be that of a Service.
fn send(from: &NetNs, to: &NetNs, listen: SocketAddr, target: SocketAddr, len: usize) {
    let listener = port::tcp(to, listen).unwrap();
    let connect = || TcpStream::connect_timeout(&target, PATIENCE);
    let mut client = from.run(connect).unwrap().unwrap();
    let (mut server, _) = listener.accept().unwrap();
    thread::scope(|scope| {
        scope.spawn(move || client.write_all(&vec![7; len]).unwrap());
        assert_eq!(server.read_to_end(&mut Vec::new()).unwrap(), len);
    });
}

/// Whether a rate over this time is that many, within 5 %.
fn is_about(rate: f64, secs: f64, expected: f64) -> bool {
    (rate * secs / expected - 1.0).abs() < 0.05
}

#[test]
fn traffic_of_known_size_is_found() {
    let world = cluster(3, 1, &[]);
    let [one, two, three] = &world.pods[..] else {
        panic!("a pod on each node")
    };
    // As kube-proxy does for a ClusterIP.
    let rules = format!(
        "table ip kube-proxy {{
            chain services {{
                type nat hook prerouting priority -100
                ip daddr 10.96.0.10 tcp dport 80 dnat to {}:8080
            }}
        }}",
        v4(three)
    );
    nft(&world.nodes[0].netns, &rules);
    let by_pod = || {
        Some(FlowQuery {
            by: FlowsBy::Pod,
            ..FlowQuery::default()
        })
    };
    // From now on, the nodes measure.
    survey(&world.nodes[1], by_pod());
    let at = |address, port| SocketAddr::from((address, port));
    let direct = at(v4(two), 5201);
    send(&one.netns, &two.netns, direct, direct, 20 * MB);
    let service = at(Ipv4Addr::new(10, 96, 0, 10), 80);
    let backend = at(v4(three), 8080);
    send(&one.netns, &three.netns, backend, service, 20 * MB);
    for _ in 0..100 {
        let web = at(v4(two), 80);
        send(&three.netns, &two.netns, web, web, 1);
    }
    let syslog = at(v4(three), 514);
    let _receiver = port::udp(&three.netns, syslog).unwrap();
    let sender = port::udp(&two.netns, at(Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    for _ in 0..10_000 {
        sender.send_to(&[7; 100], syslog).unwrap();
    }
    // Now all nodes read again, and find everything since the last question.
    thread::sleep(BETWEEN_READINGS);
    let found = survey(&world.nodes[1], by_pod());
    // Each node has measured for a time of its own.
    let secs = |node: usize| found.reports[node - 1].flows.measured_secs.unwrap();
    let row = |port: u16| -> &Flow {
        let row = found.flows.rows.iter().find(|row| row.port == port);
        row.unwrap_or_else(|| panic!("no flow to port {port}: {:?}", found.flows))
    };
    let ends = |flow: &Flow| (flow.from.name.clone(), flow.to.name.clone());
    let name = |number: usize| format!("lab/node{number}-pod1");
    for (port, from, to) in [(5201, 1, 2), (8080, 1, 3)] {
        let flow = row(port);
        assert_eq!(ends(flow), (name(from), name(to)));
        let is_right = is_about(flow.sent as f64, secs(from), 20.0 * MB as f64);
        assert!(is_right, "{found:?}");
    }
    assert_eq!(ends(row(80)), (name(3), name(2)));
    assert!(is_about(row(80).opened, secs(3), 100.0), "{found:?}");
    assert_eq!(ends(row(514)), (name(2), name(3)));
    // The headers of IPv4 and UDP are counted, too.
    let datagrams = row(514).sent as f64;
    assert!(is_about(datagrams, secs(2), 10_000.0 * 128.0), "{found:?}");
    // The page shows these rows.
    let seen = Seen {
        survey: &found,
        cluster: &ClusterView::default(),
        problems: &[],
        drop_texts: &[],
    };
    let query = TrafficQuery::default();
    let page = views::traffic(&seen, &query, &FlowQuery::default(), &Survey::default());
    assert_eq!(page.view.flows.rows, found.flows.rows);
    let sent = |from: &Node, to: &str| {
        let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, 6782));
        let mut server = from.netns.run(connect).unwrap().unwrap();
        server.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        let metrics = std::io::read_to_string(server).unwrap();
        let mut lines = metrics
            .lines()
            .filter(|line| line.starts_with("weft_link_bytes_total"));
        let line = lines.find(|line| line.contains(to) && line.contains("\"tx\""));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    };
    for to in ["node2", "node3"] {
        eventually("the kernel's counters are read", || {
            is_about(sent(&world.nodes[0], to), 1.0, 20.0 * MB as f64)
        });
    }
}

#[test]
fn hanging_node_is_named() {
    let world = cluster(3, 0, &[]);
    let reported = |world: &World| {
        let survey = survey(&world.nodes[0], None);
        let nodes = survey.reports.iter().map(|report| report.node.clone());
        (nodes.collect::<Vec<_>>(), survey)
    };
    eventually("all nodes report", || {
        let (nodes, survey) = reported(&world);
        nodes == ["node1", "node2", "node3"] && problems(&survey).is_empty()
    });
    world.signal_router(2, Signal::SIGSTOP).unwrap();
    let mut survey = Survey::default();
    eventually("the others report", || {
        let (nodes, answer) = reported(&world);
        survey = answer;
        nodes == ["node1", "node2"]
    });
    let missing = survey.missing.iter();
    let missing: Vec<_> = missing
        .map(|node| (&node.name[..], node.reason.starts_with("no report in time")))
        .collect();
    assert_eq!(missing, [("node3", true)]);
    // Soon, both others miss it. That is one problem.
    let mut found: Vec<Problem> = Vec::new();
    eventually("the links are down", || {
        found = problems(&reported(&world).1);
        found
            .iter()
            .any(|problem| problem.kind != ProblemKind::Degraded || problem.for_secs.is_some())
    });
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0].node.as_deref(), Some("node3"));
    world.signal_router(2, Signal::SIGCONT).unwrap();
    eventually("all nodes report", || {
        problems(&reported(&world).1).is_empty()
    });
}

#[test]
fn flow_without_an_answer_is_found() {
    let world = cluster(2, 1, &[]);
    let query = FlowQuery {
        failed: true,
        ..FlowQuery::default()
    };
    let [one, two] = &world.pods[..] else {
        panic!("two pods")
    };
    survey(&world.nodes[0], Some(query.clone()));
    let _silent = port::udp(&two.netns, (v4(two), 53)).unwrap();
    let client = port::udp(&one.netns, (Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    client.send_to(b"?", (v4(two), 53)).unwrap();
    eventually("the flow without an answer is listed", || {
        let found = survey(&world.nodes[1], Some(query.clone())).flows;
        let is_silent =
            |flow: &Flow| flow.port == 53 && matches!(flow.verdict, FlowVerdict::Unanswered { .. });
        found.failed == 1 && found.rows.iter().any(is_silent)
    });
}
