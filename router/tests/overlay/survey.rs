//! One node asks all others what they see.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use control::{
    Client, ClusterView, Flow, FlowQuery, FlowVerdict, FlowsBy, Problem, ProblemKind, Survey,
    SurveyRequest, problems,
};
use hostnet::netns::NetNs;
use lab::inside::{METRICS, get};
use lab::probe::port;
use lab::world::{Node, World};
use nix::sys::signal::Signal;
use ui::views::{self, Seen, TrafficQuery};

use crate::cluster::{PATIENCE, cluster, eventually, nft, v4};

const MB: usize = 1 << 20;
/// Nodes do not read their connections more often.
const BETWEEN_READINGS: Duration = Duration::from_millis(2100);

fn survey(node: &Node, flows: Option<FlowQuery>) -> Survey {
    let request = SurveyRequest {
        flows,
        ..SurveyRequest::default()
    };
    Client::new(&node.layout.socket, PATIENCE)
        .survey(&request)
        .unwrap()
}

/// Sends `len` bytes to an address, which may be that of a Service.
fn send(from: &NetNs, listener: &TcpListener, target: SocketAddr, len: usize) {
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
#[ignore = "needs namespaces: .ci/run"]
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
    let at = |address, port| SocketAddr::from((address, port));
    let [direct, backend, web] = [(two, 5201), (three, 8080), (two, 80)]
        .map(|(pod, number)| port::tcp(&pod.netns, (v4(pod), number)).unwrap());
    let syslog = at(v4(three), 514);
    let _receiver = port::udp(&three.netns, syslog).unwrap();
    let service = at(Ipv4Addr::new(10, 96, 0, 10), 80);
    let sender = port::udp(&two.netns, at(Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    let send_to = |port, percent: usize| match port {
        5201 => send(&one.netns, &direct, at(v4(two), 5201), MB * percent / 5),
        8080 => send(&one.netns, &backend, service, MB * percent / 5),
        80 => (0..percent).for_each(|_| send(&three.netns, &web, at(v4(two), 80), 1)),
        _ => {
            for _ in 0..100 * percent {
                sender.send_to(&[7; 100], syslog).unwrap();
            }
        }
    };
    let measure = |ports: &[u16], percent| {
        // From now on, the nodes measure.
        survey(&world.nodes[1], by_pod());
        for &port in ports {
            send_to(port, percent);
        }
        // Now all nodes read again, and find everything since the last question.
        thread::sleep(BETWEEN_READINGS);
        let found = survey(&world.nodes[1], by_pod());
        println!("{:?}", found.flows);
        found
    };
    let bytes: fn(&Flow) -> f64 = |flow| flow.sent as f64;
    // The port, the two nodes, the rate and its sum. The headers of IPv4 and UDP are counted, too.
    let mut missing = vec![
        (5201, [1_usize, 2], bytes, 20.0 * MB as f64),
        (8080, [1, 3], bytes, 20.0 * MB as f64),
        (80, [3, 2], |flow| flow.opened, 100.0),
        (514, [2, 3], bytes, 10_000.0 * 128.0),
    ];
    // Rates cover the time between two readings. On a slow machine, a node reads in the middle of
    // the traffic, or answers before its reading has ended. Only that flow is then sent again,
    // because all four together may never fit between two readings.
    let mut sent_to = Vec::new();
    eventually("each flow is whole in one reading", || {
        let ports = Vec::from_iter(missing.iter().map(|&(port, ..)| port));
        let found = measure(&ports, 100);
        sent_to.extend(ports);
        missing.retain(|&(port, [from, to], rate, expected)| {
            let row = found.flows.rows.iter().find(|row| row.port == port);
            // Each node has measured for a time of its own.
            let report = found.reports.get(from - 1);
            let secs = report.and_then(|report| report.flows.measured_secs);
            let ends = [from, to].map(|number| format!("lab/node{number}-pod1"));
            !row.zip(secs).is_some_and(|(row, secs)| {
                [&row.from.name, &row.to.name] == ends.each_ref()
                    && is_about(rate(row), secs, expected)
            })
        });
        missing.is_empty()
    });
    let sent = |from: &Node, to: &str| {
        let (_, metrics) = get(&from.netns, METRICS, "/metrics").unwrap();
        let mut lines = metrics
            .lines()
            .filter(|line| line.starts_with("weft_link_bytes_total"));
        let line = lines.find(|line| line.contains(to) && line.contains("\"tx\""));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    };
    for (to, port) in [("node2", 5201), ("node3", 8080)] {
        let rounds = sent_to.iter().filter(|sent| **sent == port).count() as f64;
        eventually("the kernel's counters are read", || {
            is_about(sent(&world.nodes[0], to), 1.0, rounds * 20.0 * MB as f64)
        });
    }
    let (mut found, ports) = (Survey::default(), [80, 514, 5201, 8080]);
    eventually("one reading has all four flows", || {
        found = measure(&ports, 1);
        let has = |port: &u16| found.flows.rows.iter().any(|row| row.port == *port);
        ports.iter().all(has)
    });
    // The page shows these rows.
    let seen = Seen {
        survey: &found,
        cluster: &ClusterView::default(),
        problems: &[],
        drop_texts: &[],
    };
    let query = TrafficQuery::default();
    let page = views::traffic(
        &seen,
        &query,
        &FlowQuery::default(),
        &seen.survey.flows,
        None,
    );
    assert_eq!(page.view.flows.rows, found.flows.rows);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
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
    eventually("it keeps its last report", || {
        let reports = reported(&world).1.reports;
        let late = reports.iter().map(|report| report.age_secs.is_some());
        late.eq([false, false, true])
    });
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
#[ignore = "needs namespaces: .ci/run"]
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
