//! When a flow fails, how, and when it works again.

use control::Failure;

use super::*;

/// The table of the client's node, or of the server's.
struct Watched {
    table: Table,
    cluster: Cluster,
    queues: BTreeMap<IpAddr, TcpQueues>,
}

impl Watched {
    fn on(node: &str) -> Self {
        Self {
            table: Table::new(node),
            cluster: cluster(),
            queues: BTreeMap::new(),
        }
    }

    /// The flows that fail after a reading, each with its duration.
    fn at(&mut self, secs: u32, connections: &[TrackedConnection]) -> Vec<(Failure, u64)> {
        let now = secs * SECOND;
        let mut reading = self
            .table
            .read(&self.cluster, None, self.queues.clone(), now);
        connections.iter().for_each(|one| reading.add(one));
        reading.end();
        let failures = self.table.sums().failures(None, now).into_iter();
        failures.map(|one| (one.failure, one.span.secs())).collect()
    }

    fn log(&mut self, secs: u32, port: Option<u16>) {
        let refusal = Refusal {
            client: ip(WEB),
            server: ip(DB),
            port: port.map(|port| (TCP, port)),
        };
        self.table.log(refusal, secs * SECOND);
    }
}

fn idle(phase: Phase, client_port: u16, idle: u32) -> TrackedConnection {
    TrackedConnection {
        client_port,
        phase,
        idle,
        is_answered: phase != Phase::Opening,
        ..connection(WEB, DB, [60, 0])
    }
}

#[test]
fn flow_fails_from_three_seconds_without_an_answer_until_a_later_one() {
    let (mut node, no_answer) = (Watched::on("node-1"), Failure::Unanswered);
    let lost = |secs| idle(Phase::Opening, 1, secs);
    let to_many = TrackedConnection {
        server: ip("224.0.0.251"),
        ..lost(9)
    };
    assert_eq!(node.at(2, &[lost(2), to_many]), []);
    assert_eq!(node.at(4, &[lost(4)]), [(no_answer, 4)]);
    assert_eq!(node.at(6, &[lost(6), idle(Phase::Closed, 2, 1)]), []);
    // The kernel has forgotten the connection that worked.
    assert_eq!(node.at(20, &[lost(20)]), []);
    let again = idle(Phase::Opening, 3, 8);
    assert_eq!(node.at(30, &[lost(30), again]), [(no_answer, 8)]);
    assert_eq!(node.at(32, &[idle(Phase::Open, 4, 0)]), []);
    let past = node.table.sums().failures(Some(3600), 32 * SECOND);
    let past: Vec<_> = past.iter().map(|one| one.span.began_secs).collect();
    assert_eq!(past, [10, 32]);
    node.at(3700, &[]);
    assert_eq!(
        node.table.sums().failures(Some(u64::MAX), 3700 * SECOND),
        []
    );
}

#[test]
fn open_connection_does_not_hide_that_new_ones_are_refused() {
    let mut node = Watched::on("node-1");
    for secs in 0..40 {
        node.log(secs, Some(80));
        let failing = node.at(secs, &[idle(Phase::Open, 1, 0)]);
        assert_eq!(failing, [(Failure::Refused, secs.into())]);
    }
    assert_eq!(node.at(50, &[idle(Phase::Open, 1, 0)]), []);
}

#[test]
fn repeated_fin_is_no_answer() {
    let mut node = Watched::on("node-1");
    let closing = TrackedConnection {
        unacknowledged: [true, false],
        ..idle(Phase::Closing, 2, 0)
    };
    let found = node.at(9, &[closing, idle(Phase::Opening, 1, 5)]);
    assert_eq!(found, [(Failure::Unanswered, 5)]);
    // Nor is that of the server.
    for (secs, quiet) in [(11, 9), (13, 0), (26, 0)] {
        let all = [
            idle(Phase::Closed, 3, quiet),
            idle(Phase::Opening, 1, secs - 4),
        ];
        assert_eq!(
            node.at(secs, &all),
            [(Failure::Unanswered, u64::from(secs) - 4)]
        );
    }
}

#[test]
fn connection_stalls_if_one_side_repeats_and_the_other_is_silent() {
    for (sender, failure) in [Failure::ServerStalled, Failure::ClientStalled]
        .into_iter()
        .enumerate()
    {
        for (grows, expected) in [([1, 0], Some(failure)), ([1, 1], None), ([0, 0], None)] {
            let mut node = Watched::on("node-1");
            let mut found = Vec::new();
            for secs in 0..=6 {
                let packets = |side: usize| 9 + grows[side ^ sender] * u64::from(secs);
                let [sent, received] = [0, 1].map(|side| {
                    Some(Counted {
                        packets: packets(side),
                        bytes: 999,
                    })
                });
                let connection = TrackedConnection {
                    sent,
                    received,
                    unacknowledged: [sender == 0, sender == 1],
                    ..idle(Phase::Open, 1, 0)
                };
                found = node.at(secs, &[connection, idle(Phase::Closed, 2, 0)]);
            }
            assert_eq!(found.pop(), expected.map(|failure| (failure, 6)));
            assert_eq!(node.at(8, &[idle(Phase::Open, 1, 0)]), []);
        }
    }
}

#[test]
fn queues_of_the_server_explain_its_silence() {
    let mut node = Watched::on("node-2");
    let (new, open) = (idle(Phase::Opening, 1, 9), idle(Phase::Open, 2, 9));
    assert_eq!(node.at(9, &[open]), []);
    assert_eq!(node.table.suspects(false), [].into());
    assert_eq!(node.table.suspects(true), [ip(DB)].into());
    for (full, failure) in [(80, Failure::QueueFull), (81, Failure::Filtered)] {
        let (full, unread) = ([full].into(), BTreeMap::new());
        node.queues.insert(ip(DB), TcpQueues { full, unread });
        assert_eq!(node.at(9, &[new]), [(failure, 9)]);
    }
    // A server that reads slowly does not hang.
    for (secs, bytes, hangs) in [(10, 900, false), (16, 800, false), (22, 800, true)] {
        let (full, unread) = ([].into(), [((80, 2), bytes)].into());
        node.queues.insert(ip(DB), TcpQueues { full, unread });
        assert_eq!(node.at(secs, &[open]).len(), usize::from(hangs));
    }
}

#[test]
fn only_several_abandoned_requests_show_a_hung_server() {
    for count in 1..6 {
        let abandoned = |port| TrackedConnection {
            sent: Some(Counted {
                packets: 4,
                bytes: 500,
            }),
            received: Some(Counted {
                packets: 3,
                bytes: 164,
            }),
            ..idle(Phase::Abandoned, port, 20)
        };
        let all: Vec<_> = (0..count).map(abandoned).collect();
        let found = Watched::on("node-1").at(30, &all);
        assert_eq!(found, [(Failure::Hung, 20)][..usize::from(count >= 4)]);
    }
}

#[test]
fn refusals_of_datagrams_begin_and_end_by_themselves() {
    let mut node = Watched::on("node-1");
    let one_way = TrackedConnection {
        protocol: 17,
        is_answered: false,
        ..idle(Phase::Open, 1, 0)
    };
    let refusal = Refusal {
        client: ip(WEB),
        server: ip(DB),
        port: Some((17, 80)),
    };
    for secs in (0..60).step_by(2) {
        if (30..34).contains(&secs) {
            node.table.log(refusal, secs * SECOND);
        }
        let found = node.at(secs, &[one_way]);
        let refused = found
            .iter()
            .find(|(failure, _)| *failure == Failure::Refused);
        let expected = (30..38).contains(&secs).then(|| u64::from(secs) - 30);
        assert_eq!(refused.map(|(_, secs)| *secs), expected, "at {secs}");
    }
}

#[test]
fn next_pod_with_an_address_inherits_no_attempt() {
    let mut node = Watched::on("node-1");
    let lost = |secs| [idle(Phase::Opening, 1, secs)];
    assert_eq!(node.at(5, &lost(5)).len(), 1);
    node.cluster.pods.retain(|pod| pod.addresses[0] != ip(WEB));
    assert_eq!(node.at(10, &lost(10)), []);
    node.log(11, Some(81));
    node.cluster.pods.push(pod("shop/new", "node-1", WEB));
    assert_eq!([20, 30].map(|secs| node.at(secs, &lost(secs))), [[], []]);
    assert_eq!(node.at(40, &lost(5)).len(), 1);
}

#[test]
fn ended_pod_is_named_and_its_successor_is_not_blamed() {
    let mut node = Watched::on("node-1");
    node.log(0, None);
    assert_eq!(node.at(1, &[]), []);
    node.cluster.pods.pop();
    for secs in (10..600).step_by(10) {
        node.log(secs, None);
        assert_eq!(node.at(secs, &[]), [(Failure::Gone, u64::from(secs) - 10)]);
    }
    node.cluster.pods.push(pod("shop/new", "node-2", DB));
    assert_eq!([node.at(600, &[]), node.at(602, &[])], [[], []]);
    let past = node.table.sums().failures(Some(60), 602 * SECOND);
    assert!(
        matches!(&past[..], [one] if one.to.name == "payments/db"),
        "{past:?}"
    );
}

#[test]
fn i6_scan_is_bounded_and_hides_no_other_client() {
    let mut node = Watched::on("node-1");
    node.cluster
        .pods
        .push(pod("shop/other", "node-1", "10.32.0.3"));
    let other = TrackedConnection {
        client: ip("10.32.0.3"),
        ..idle(Phase::Opening, 1, 9)
    };
    for secs in (0..3000).step_by(61) {
        (1..200).for_each(|port| node.log(secs, Some(port + u16::try_from(secs).unwrap() * 9)));
        let waiting = [other];
        assert!(node.at(secs, &waiting[..(secs < 99).into()]).len() <= 65);
    }
    let all = node.table.sums().failures(Some(3600), 3000 * SECOND);
    assert!(all.len() <= 1024 + 64 && all.iter().any(|one| one.from.name == "shop/other"));
    assert!(node.table.failures.omitted > 0);
}
