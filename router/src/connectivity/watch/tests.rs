mod underlay;

use std::collections::BTreeSet;

use control::TestResult;
use mesh::links::{LinkState, PathView, Quality};
use proptest::prelude::*;
use wire::Encapsulation;

use super::*;

const ME: u16 = 0;

fn id(n: u16) -> PeerId {
    let [a, b] = n.to_be_bytes();
    PeerId([0, 0, 0, 0, 0, 0, a, b])
}

fn name(n: u16) -> PeerName {
    format!("node{n}").parse().unwrap()
}

fn ready(n: u16) -> TestEndpoint {
    let [a, b] = n.to_be_bytes();
    TestEndpoint {
        address: [10, 32, a, b].into(),
        host: [10, 33, a, b].into(),
        mtu: 1450,
        direct: false,
        counterparts: None,
    }
}

/// What works in a simulated cluster.
#[derive(Debug, Clone)]
struct Network {
    /// Nodes with a link, and whether each tells its endpoint.
    nodes: BTreeMap<u16, bool>,
    /// Nodes that no pod talks to.
    idle: BTreeSet<u16>,
    /// Nodes whose pods are cut off.
    cut_off: BTreeSet<u16>,
    /// Nodes whose TCP passes only after repeats.
    repeated: BTreeSet<PeerName>,
    node: bool,
    pods: bool,
    outside: bool,
    /// Whether pods' packets leave the node.
    leaves: bool,
    /// Whether pods reach this node.
    accepts: bool,
    /// Nodes whose pods this node does not reach.
    unreached: BTreeSet<u16>,
    /// Whether hosts outside answer this node.
    hosts_answer: bool,
    /// Hosts that never do, such as NATs.
    silent_hosts: BTreeSet<PeerName>,
    /// When all nodes told their endpoints to another task.
    answered_others: Option<Duration>,
}

impl Network {
    fn of(nodes: u16) -> Self {
        Self {
            nodes: (1..=nodes).map(|n| (n, true)).collect(),
            idle: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            repeated: BTreeSet::new(),
            node: true,
            pods: true,
            outside: true,
            leaves: true,
            accepts: true,
            unreached: BTreeSet::new(),
            hosts_answer: true,
            silent_hosts: BTreeSet::new(),
            answered_others: None,
        }
    }

    /// Makes a turn. Returns when it ends.
    fn turn(&self, watch: &mut Watch, now: Duration) -> (Turn, Duration) {
        let linked = self.nodes.keys().map(|n| Linked {
            id: id(*n),
            name: name(*n),
            underlay: Some([192, 0, 2, 1].into()),
            rtt: Duration::ZERO,
            is_lossy: false,
            is_in_use: !self.idle.contains(n),
        });
        let own = Own {
            ready: ready(ME),
            twin: Mac([2; 6]),
        };
        let linked: Vec<_> = linked.collect();
        let asked = watch.begin(true, &linked, now);
        assert!(asked.len() <= NODES);
        for (n, tells) in &self.nodes {
            // Answers to the questions of other tasks may be waiting still.
            if let Some(earlier) = self.answered_others.filter(|earlier| *earlier < now) {
                watch.found(id(*n), ready(*n), earlier);
            }
            if *tells && asked.contains(&id(*n)) {
                watch.found(id(*n), ready(*n), now);
            }
        }
        let beyond = Station {
            mac: Mac([4; 6]),
            ip: [203, 0, 113, 1].into(),
        };
        let turn = watch.checks(own, &name(ME), Some(beyond));
        let cut_off: BTreeSet<_> = self.cut_off.iter().map(|n| name(*n)).collect();
        let is_silent =
            |probe: &Probe| probe.check == TestCheck::Host && self.silent_hosts.contains(&probe.to);
        let host_answers = self.hosts_answer && !turn.probes.iter().any(is_silent);
        let results = turn.probes.iter().map(|probe| {
            let passes = match probe.check {
                TestCheck::Host if probe.to == name(ME) => self.accepts,
                TestCheck::Host => self.outside && host_answers,
                _ if probe.to == name(ME) => self.pods,
                _ => !cut_off.contains(&probe.to),
            };
            TestResult {
                from: name(ME),
                to: probe.to.clone(),
                check: probe.check,
                rtt_us: passes.then_some(1),
                error: (!passes).then(|| "lost".to_owned()),
                ipv6: false,
                missed: Vec::new(),
            }
        });
        let outcomes = results.map(|result| {
            let is_repeated = result.check == TestCheck::Tcp && self.repeated.contains(&result.to);
            let lost = is_repeated.into();
            Outcome { result, lost }
        });
        let seen = Seen {
            outcomes: outcomes.collect(),
            answers_node: self.node,
            outside_answers_node: host_answers,
            reached: turn
                .endpoints
                .iter()
                .map(|(name, _)| name.clone())
                .filter(|of| !self.unreached.iter().any(|n| name(*n) == *of))
                .collect(),
            left: turn.beyond.map(|_| self.leaves),
        };
        watch.record(&name(ME), &seen);
        // An unanswered check takes 2.5 s.
        let lost = !seen.outcomes.iter().all(Outcome::passed) || !self.node;
        let took = Duration::from_millis(if lost { 2500 } else { 1 });
        (turn, now + took + watch.interval())
    }

    fn run(&self, watch: &mut Watch, now: &mut Duration, secs: u64) {
        let end = *now + Duration::from_secs(secs);
        while *now < end {
            *now = self.turn(watch, *now).1;
        }
    }
}

proptest! {
    /// Whatever happened before: ten seconds after the last change, the faults are those of the
    /// network.
    #[test]
    fn i8_faults_follow_the_network(
        changes in proptest::collection::vec(
            (
                any::<[bool; 6]>(),
                proptest::collection::btree_set(1..=4u16, 0..3),
                proptest::collection::btree_set(1..=4u16, 0..3),
                0..20u64,
            ),
            1..6,
        ),
    ) {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(4);
        for ([node, pods, outside, hosts_answer, leaves, accepts], cut_off, unreached, secs) in changes {
            network = Network {
                node, pods, outside, hosts_answer, leaves, accepts, cut_off, unreached, ..network
            };
            network.run(&mut watch, &mut now, secs);
        }
        network.run(&mut watch, &mut now, 13);
        let faults = watch.faults();
        prop_assert_eq!((faults.node, faults.pods), (!network.node, !network.pods));
        prop_assert_eq!(faults.leaving, !network.leaves);
        prop_assert_eq!(faults.to_node, !network.accepts);
        let unreached = network.unreached.difference(&network.cut_off).map(|n| name(*n));
        prop_assert_eq!(faults.unreached, unreached.collect::<Vec<_>>());
        if network.hosts_answer {
            prop_assert_eq!(faults.outside, !network.outside);
        }
        let found: BTreeSet<_> = faults.nodes.into_iter().map(|(name, _)| name).collect();
        let expected: BTreeSet<_> = network.cut_off.iter().map(|n| name(*n)).collect();
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn a_node_that_does_not_confirm_its_endpoint_is_no_fault() {
    for answered_others in (0..=12).map(Duration::from_secs).map(Some).chain([None]) {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(3);
        network.run(&mut watch, &mut now, 10);
        // Its router hangs, or an older one starts.
        network.cut_off = [2].into();
        network.nodes.insert(2, false);
        network.answered_others = answered_others;
        for _ in 0..20 {
            now = network.turn(&mut watch, now).1;
            assert_eq!(watch.faults(), Faults::default(), "{answered_others:?}");
        }
    }
}

proptest! {
    #[test]
    fn idle_links_are_checked_rarely_and_those_in_use_in_each_turn(
        nodes in 1..60_u16,
        in_use in proptest::collection::btree_set(1..60_u16, 0..4),
    ) {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(nodes);
        network.idle = (1..=nodes).filter(|n| !in_use.contains(n)).collect();
        network.run(&mut watch, &mut now, 30);
        let end = now + IDLE_TICK_INTERVAL * (u32::from(nodes) + 1);
        let mut idle_checks = Vec::new();
        while now < end {
            now = network.turn(&mut watch, now).1;
            let (idle, used): (Vec<_>, Vec<_>) = (1..=nodes)
                .filter(|n| watch.chosen.contains(&id(*n)))
                .partition(|n| network.idle.contains(n));
            prop_assert_eq!(used.len() + network.idle.len(), usize::from(nodes));
            idle_checks.extend(idle);
        }
        prop_assert!(idle_checks.len() <= network.idle.len() + 2);
        prop_assert_eq!(BTreeSet::from_iter(idle_checks), network.idle);
    }
}

#[test]
fn a_change_ends_the_rest_for_a_few_turns() {
    let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
    let mut network = Network::of(8);
    network.idle = (1..=8).collect();
    network.run(&mut watch, &mut now, 60);
    assert_eq!(watch.interval(), IDLE_TICK_INTERVAL);
    network.cut_off = [5].into();
    watch.note_change();
    network.run(&mut watch, &mut now, 10);
    assert_eq!(watch.faults().nodes, [(name(5), Lost::All)]);
    network.cut_off.clear();
    network.run(&mut watch, &mut now, 10);
    assert_eq!(watch.interval(), IDLE_TICK_INTERVAL);
}

#[test]
fn silent_hosts_outside_are_no_fault() {
    let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
    let mut network = Network::of(3);
    network.hosts_answer = false;
    network.run(&mut watch, &mut now, 30);
    assert_eq!(watch.faults(), Faults::default());
}

#[test]
fn silent_hosts_hide_neither_a_fault_nor_its_repair() {
    // One bit for each host. At least one answers.
    let subsets = |nodes: u16| (0..(1_u16 << nodes) - 1).map(move |silent| (nodes, silent));
    for (nodes, silent) in (1..=7).flat_map(subsets) {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(nodes);
        let hosts = (1..=nodes).filter(|host| silent >> (host - 1) & 1 == 1);
        network.silent_hosts = hosts.map(name).collect();
        for outside in [false, true] {
            network.outside = outside;
            // Enough to ask each host twice.
            for _ in 0..2 * nodes {
                now = network.turn(&mut watch, now).1;
            }
            assert_eq!(watch.faults().outside, !outside, "{silent:b} of {nodes}");
        }
    }
}

#[test]
fn a_loss_is_forgotten_when_all_hosts_fall_silent() {
    let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
    let mut network = Network::of(3);
    network.outside = false;
    now = network.turn(&mut watch, now).1;
    assert!(watch.is_losing());
    network.hosts_answer = false;
    network.run(&mut watch, &mut now, 20);
    assert!(!watch.is_losing());
}

#[test]
fn traffic_is_bounded_and_all_nodes_get_their_turn() {
    for (nodes, turns) in [(5000, 5), (200, 110)] {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(nodes);
        // Many lost nodes do not keep the others from their turn.
        network.cut_off = (1..=nodes / 2).collect();
        let mut checked = BTreeSet::new();
        for _ in 0..turns {
            let (turn, next) = network.turn(&mut watch, now);
            assert!(turn.probes.len() <= 3 * NODES + 4);
            checked.extend(turn.probes.into_iter().map(|probe| probe.to));
            now = next;
        }
        assert!(nodes == 5000 || checked.len() == 201, "{}", checked.len());
    }
}

#[test]
fn large_cluster_checks_one_node_a_turn_until_packets_are_lost() {
    let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
    let mut network = Network::of(200);
    network.run(&mut watch, &mut now, 30);
    assert_eq!(watch.chosen.len(), 1);
    network.cut_off = (1..=200).collect();
    network.run(&mut watch, &mut now, 10);
    assert_eq!(watch.chosen.len(), NODES);
    assert!(!watch.faults().nodes.is_empty());
}

#[test]
fn node_whose_tcp_needs_repeats_is_checked_in_each_turn_until_it_needs_none() {
    for nodes in [30, 100, 300] {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(nodes);
        network.idle = (1..=nodes).collect();
        let mut is_checked = |network: &Network| {
            let (turn, end) = network.turn(&mut watch, now);
            now = end;
            let mut probes = turn.probes.iter();
            probes.any(|probe| probe.check == TestCheck::Tcp && probe.to == name(1))
        };
        network.repeated.insert(name(1));
        assert!((0..5).all(|_| is_checked(&network)), "{nodes}");
        network.repeated.clear();
        assert!(is_checked(&network) && !is_checked(&network), "{nodes}");
        assert_eq!(watch.faults(), Faults::default());
    }
}

/// Two nodes that stay cut off do not keep others from being checked again.
#[test]
fn nodes_that_recover_are_no_fault_beside_others_that_do_not() {
    let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
    let mut network = Network::of(20);
    network.cut_off = (1..=10).collect();
    network.run(&mut watch, &mut now, 120);
    assert_eq!(watch.faults().nodes.len(), 10);
    network.cut_off = [1, 2].into();
    network.run(&mut watch, &mut now, 60);
    let faults = watch.faults().nodes.into_iter().map(|(name, _)| name);
    assert_eq!(faults.collect::<Vec<_>>(), [name(1), name(2)]);
}

/// A direct link to node 1.
fn working_link() -> LinkView {
    let path = PathView {
        encapsulation: Encapsulation::Vxlan,
        relay: None,
        chosen: true,
        plain: None,
        endpoint: Some(([192, 0, 2, 1], 6784).into()),
        state: LinkState::Up,
        reason: None,
        unanswered: false,
        since: Duration::ZERO,
        quality: Quality::default(),
    };
    LinkView {
        id: id(1),
        name: name(1),
        hops: Some(1),
        state: LinkState::Up,
        reason: None,
        since: Duration::ZERO,
        quality: Quality::default(),
        paths: vec![path],
    }
}

#[test]
fn a_namesake_is_not_checked() {
    let link = working_link();
    assert!(Linked::of(&link, &name(ME), true, false).is_some());
    assert!(Linked::of(&link, &link.name, true, false).is_none());
}

/// The host may not forward then, and weft leaves that alone.
#[test]
fn without_masquerading_nothing_outside_is_checked() {
    let link = working_link();
    let own = Own {
        ready: ready(ME),
        twin: Mac([2; 6]),
    };
    for masquerade in [true, false] {
        let mut watch = Watch::default();
        let linked = Vec::from_iter(Linked::of(&link, &name(ME), masquerade, false));
        watch.begin(true, &linked, Duration::ZERO);
        let checks = watch.checks(own, &name(ME), None);
        assert_eq!(checks.outside.is_some(), masquerade);
    }
}

/// New ports repair the endpoint itself, and nothing else.
#[test]
fn ports_are_rarely_created_again_during_a_long_fault() {
    let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
    let network = Network {
        pods: false,
        ..Network::of(0)
    };
    let mut renewed = Vec::new();
    for turn in 1..=1000 {
        now = network.turn(&mut watch, now).1;
        if watch.renews() {
            renewed.push(turn);
        }
    }
    assert_eq!(renewed, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512]);
}

#[test]
fn i8_faults_are_found_although_renewals_are_slow() {
    let network = Network {
        pods: false,
        ..Network::of(2)
    };
    for slow in 0..=RENEWAL_TURNS {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        for turn in 1..20 {
            (_, now) = network.turn(&mut watch, now);
            if watch.renews() {
                assert!((0..slow).all(|_| !watch.pause()), "{slow}");
            }
            assert_eq!(watch.faults().pods, turn >= LOST_TURNS, "{slow}");
        }
        // Nothing is known of a node whose endpoint stays away.
        assert!((0..=RENEWAL_TURNS).any(|_| watch.pause()));
        assert_eq!(watch.faults(), Faults::default());
    }
}

#[test]
fn faults_end_within_10_s_of_a_repair_in_any_cluster() {
    for nodes in [1, 3, 16, 100] {
        let (mut watch, mut now) = (Watch::default(), Duration::ZERO);
        let mut network = Network::of(nodes);
        network.cut_off = (1..=nodes).collect();
        network.run(&mut watch, &mut now, 400);
        assert_eq!(watch.cut_off().count(), usize::from(nodes));
        network.cut_off.clear();
        // The turn in progress takes the rest.
        network.run(&mut watch, &mut now, 6);
        assert_eq!(watch.faults(), Faults::default(), "{nodes}");
    }
}
