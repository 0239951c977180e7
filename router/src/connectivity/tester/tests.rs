use std::assert_matches;
use std::net::IpAddr;

use control::{ErrorCode, TestCheck};

use super::*;

fn id(n: u8) -> PeerId {
    PeerId([0, 0, 0, 0, 0, 0, 0, n])
}

fn name(n: u8) -> PeerName {
    format!("node{n}").parse().unwrap()
}

fn ready(n: u8) -> TestEndpoint {
    TestEndpoint {
        address: IpAddr::from([10, 32, 0, n]),
        host: IpAddr::from([10, 32, 1, n]),
        mtu: 1450,
        direct: false,
        counterparts: None,
    }
}

fn candidate(n: u8) -> Candidate {
    Candidate {
        id: id(n),
        name: name(n),
        version: Some("2.0".to_owned()),
        unreachable: None,
    }
}

/// Nodes whose messages arrive at once, and whose endpoints attach at once and find no fault.
struct Cluster {
    nodes: BTreeMap<PeerId, Tester>,
    /// The test for which each node has an endpoint.
    attached: BTreeMap<PeerId, u64>,
    answers: Vec<(PeerId, Result<TestReport, ApiError>)>,
    now: Duration,
}

impl Cluster {
    fn of(nodes: impl IntoIterator<Item = u8>) -> Self {
        let testers = nodes
            .into_iter()
            .map(|n| (id(n), Tester::new(id(n), name(n))));
        Self {
            nodes: testers.collect(),
            attached: BTreeMap::new(),
            answers: Vec::new(),
            now: Duration::ZERO,
        }
    }

    fn begin(&mut self, node: u8, run: u64, with: &[u8]) -> Result<(), ApiError> {
        let candidates = with.iter().map(|n| candidate(*n)).collect();
        let tester = self.nodes.get_mut(&id(node)).unwrap();
        tester.begin(run, candidates, Duration::ZERO, self.now)
    }

    /// Carries out one action of a node. Returns whether there was one.
    fn step(&mut self, at: PeerId) -> bool {
        let Some(output) = self.nodes.get_mut(&at).and_then(Tester::poll_output) else {
            return false;
        };
        let n = at.0[7];
        let (to, input) = match output {
            Output::Send { to, message } => {
                let (from, name) = (at, name(n));
                let input = Input::Message {
                    from,
                    name,
                    message,
                };
                (to, input)
            }
            Output::Attach { run } => {
                assert_eq!(
                    self.attached.insert(at, run),
                    None,
                    "one endpoint at a time"
                );
                let result = Ok(ready(n));
                (at, Input::Attached { run, result })
            }
            Output::Check { targets } => {
                let run = self.attached[&at];
                let results = targets.into_iter().map(|target| TestResult {
                    from: name(n),
                    to: target.name,
                    check: TestCheck::Host,
                    rtt_us: Some(100),
                    error: None,
                    ipv6: false,
                    missed: Vec::new(),
                });
                let results = results.collect();
                (at, Input::Checked { run, results })
            }
            Output::Detach => {
                self.attached.remove(&at);
                return true;
            }
            Output::Answer(answer) => {
                self.answers.push((at, answer));
                return true;
            }
        };
        if let Some(tester) = self.nodes.get_mut(&to) {
            tester.handle(input, self.now);
        }
        true
    }

    fn settle(&mut self) {
        let all: Vec<_> = self.nodes.keys().copied().collect();
        while all.iter().any(|id| self.step(*id)) {}
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        for tester in self.nodes.values_mut() {
            tester.handle(Input::Timeout, self.now);
        }
        self.settle();
    }
}

#[test]
fn every_node_checks_every_node_and_endpoints_are_removed() {
    let mut cluster = Cluster::of(1..=3);
    cluster.begin(2, 7, &[1, 2, 3]).unwrap();
    cluster.settle();
    let [(asked, Ok(report))] = &cluster.answers[..] else {
        panic!("{:?}", cluster.answers)
    };
    assert_eq!((*asked, report.passed), (id(2), true));
    assert_eq!((report.nodes.len(), report.results.len()), (3, 9));
    assert!(cluster.attached.is_empty());
    assert!(cluster.nodes.values().all(|n| n.poll_timeout().is_none()));
}

#[test]
fn missing_nodes_are_reported_with_a_reason() {
    let mut cluster = Cluster::of([1, 2]);
    let down = Candidate {
        unreachable: Some("is down".to_owned()),
        ..candidate(5)
    };
    let all = vec![candidate(1), candidate(2), candidate(4), down];
    let tester = cluster.nodes.get_mut(&id(1)).unwrap();
    tester
        .begin(7, all, Duration::ZERO, Duration::ZERO)
        .unwrap();
    cluster.settle();
    assert!(cluster.answers.is_empty());
    cluster.pass(GATHERING);
    let [(_, Ok(report))] = &cluster.answers[..] else {
        panic!("{:?}", cluster.answers)
    };
    assert!(!report.passed);
    // The other nodes are still tested.
    assert_eq!(report.results.len(), 4);
    let problems: Vec<_> = report.nodes.iter().map(|n| n.problem.as_deref()).collect();
    let expected = [
        None,
        None,
        Some("did not answer within 3s: its router may hang"),
        Some("is down"),
    ];
    assert_eq!(problems, expected);
    assert!(cluster.attached.is_empty());
}

#[test]
fn endpoints_are_removed_if_the_leader_dies() {
    let mut cluster = Cluster::of(1..=3);
    cluster.begin(1, 7, &[1, 2, 3, 4]).unwrap();
    cluster.settle();
    assert_eq!(cluster.attached.len(), 3);
    cluster.nodes.remove(&id(1));
    cluster.attached.remove(&id(1));
    cluster.pass(LEASE - Duration::from_millis(1));
    assert_eq!(cluster.attached.len(), 2);
    cluster.pass(Duration::from_millis(1));
    assert!(cluster.attached.is_empty());
}

#[test]
fn endpoints_are_removed_if_the_caller_leaves() {
    let mut cluster = Cluster::of(1..=3);
    cluster.begin(1, 7, &[1, 2, 3, 4]).unwrap();
    cluster.settle();
    let tester = cluster.nodes.get_mut(&id(1)).unwrap();
    tester.handle(Input::Abandoned, Duration::ZERO);
    cluster.settle();
    assert!(cluster.attached.is_empty() && cluster.answers.is_empty());
}

/// Whatever the order of their messages.
#[test]
fn one_of_two_simultaneous_tests_runs() {
    for order in [[1, 3], [3, 1]] {
        let mut cluster = Cluster::of(1..=3);
        for node in order {
            cluster.begin(node, node.into(), &[1, 2, 3]).unwrap();
        }
        let again = cluster.begin(1, 9, &[1, 2, 3]).unwrap_err();
        assert_eq!(again.code, ErrorCode::Conflict);
        cluster.settle();
        cluster.answers.sort_by_key(|(id, _)| *id);
        let [(_, Ok(report)), (_, Err(refused))] = &cluster.answers[..] else {
            panic!("{order:?}: {:?}", cluster.answers)
        };
        assert!(report.passed);
        assert_eq!(refused.code, ErrorCode::Conflict);
        assert!(cluster.attached.is_empty());
    }
}

#[test]
fn running_test_is_not_interrupted() {
    let mut cluster = Cluster::of(1..=3);
    // Node 4 does not answer, so that the test of node 3 waits.
    cluster.begin(3, 7, &[2, 3, 4]).unwrap();
    cluster.settle();
    cluster.now = GATHERING;
    let tester = cluster.nodes.get_mut(&id(3)).unwrap();
    tester.handle(Input::Timeout, GATHERING);
    // It has sent `Start` to node 2, which handles that before it learns of another test.
    assert!(cluster.step(id(3)));
    cluster.begin(1, 8, &[1, 2, 3]).unwrap();
    cluster.settle();
    let refused = cluster.answers.iter().find(|(at, _)| *at == id(1));
    assert_matches!(refused, Some((_, Err(error))) if error.code == ErrorCode::Conflict);
    let whole = cluster.answers.iter().find(|(at, _)| *at == id(3));
    assert_matches!(whole, Some((_, Ok(_))));
}

#[test]
fn too_many_nodes_are_refused_with_the_remedy() {
    let mut cluster = Cluster::of([1]);
    let many: Vec<u8> = (1..=101).collect();
    let refused = cluster.begin(1, 7, &many).unwrap_err();
    assert!(refused.to_string().contains("weft test NODE"), "{refused}");
}

/// Their texts are shown on terminals and kept in memory.
#[test]
fn i6_texts_of_other_nodes_are_limited() {
    let text = format!("\x1b[2J{}", "x".repeat(10_000));
    let mut node = Participant {
        candidate: candidate(2),
        ready: None,
        results: None,
        problem: None,
    };
    node.take(Message::Refused {
        run: 1,
        reason: text,
        busy: false,
    });
    let problem = node.problem.unwrap();
    assert!(problem.len() == MAX_TEXT && !problem.contains('\x1b'));
    assert_eq!(Message::decode(b"{\"kind\":\"later\",\"run\":1}"), None);
    let message = Message::Ready {
        run: u64::MAX,
        ready: ready(1),
    };
    assert_eq!(Message::decode(&message.encode()), Some(message));
}

#[test]
fn a_test_waits_for_a_slow_node() {
    let (mut cluster, rtt) = (Cluster::of(1..=2), Duration::from_secs(4));
    let tester = cluster.nodes.get_mut(&id(1)).unwrap();
    tester
        .begin(7, vec![candidate(1), candidate(2)], rtt, Duration::ZERO)
        .unwrap();
    // Begin and Ready. Then Start, ARP, the checks, their repetition, and Results.
    for wait in [rtt, rtt * 4] {
        while cluster.step(id(1)) {}
        cluster.now += wait;
        for tester in cluster.nodes.values_mut() {
            tester.handle(Input::Timeout, cluster.now);
        }
        while cluster.step(id(2)) {}
    }
    cluster.settle();
    assert_matches!(&cluster.answers[..], [(_, Ok(report))] if report.passed);
}
