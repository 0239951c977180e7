use node::kernel_path::TestEndpoint;
use wire::Mac;

use super::super::packet::request;
use super::*;

const MTU: u16 = 1450;

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn station(n: u8) -> Station {
    Station {
        mac: Mac([2, 0, 0, 0, 0, n]),
        ip: IpAddr::from([10, 32, 0, n]),
    }
}

fn name(n: u8) -> PeerName {
    format!("node{n}").parse().unwrap()
}

fn endpoint(n: u8) -> Endpoint {
    Endpoint::new(station(n), MTU, name(n))
}

fn target(n: u8) -> Target {
    Target {
        addresses: Vec::new(),
        name: name(n),
        ready: TestEndpoint {
            address: station(n).ip,
            // Endpoints also play the hosts.
            host: station(n + 100).ip,
            mtu: MTU,
            direct: false,
            counterparts: None,
        },
    }
}

/// Runs endpoints on one Ethernet that drops frames for which `passes` is false, until all have
/// results.
fn run(machines: &mut [Endpoint], checking: usize, passes: impl Fn(&[u8]) -> bool) -> u64 {
    for now in 0..10_000 {
        loop {
            let mut frames = Vec::new();
            for machine in machines.iter_mut() {
                machine.handle_timeout(at(now));
                frames.extend(std::iter::from_fn(|| machine.poll_frame()));
                frames.extend(std::iter::from_fn(|| machine.poll_offloaded()));
            }
            if frames.is_empty() {
                break;
            }
            for frame in frames.iter().filter(|frame| passes(frame)) {
                for machine in machines.iter_mut() {
                    machine.receive(frame, at(now));
                }
            }
        }
        if machines[..checking]
            .iter()
            .all(|m| m.test.outcomes.is_some())
        {
            return now;
        }
    }
    panic!("no results");
}

fn error(results: &[TestResult], to: u8, check: TestCheck) -> Option<&str> {
    let mut all = results.iter();
    let Some(result) = all.find(|result| result.to == name(to) && result.check == check) else {
        panic!("no {check:?} of node{to}")
    };
    result.error.as_deref()
}

#[test]
fn all_checks_pass_without_faults() {
    let mut machines = [1, 2, 101, 102].map(endpoint);
    for machine in &mut machines[..2] {
        machine.start(&[target(1), target(2)], &BTreeMap::new(), at(0));
    }
    assert_eq!(run(&mut machines, 2, |_| true), 0);
    let results = machines[0].take_results().unwrap();
    let made: Vec<_> = results.iter().map(|r| (r.to.as_str(), r.check)).collect();
    let expected = [
        ("node1", TestCheck::Host),
        ("node2", TestCheck::Host),
        ("node2", TestCheck::Pod),
        ("node2", TestCheck::FullSize),
        ("node2", TestCheck::Dns),
        ("node2", TestCheck::Tcp),
    ];
    assert_eq!(made, expected);
    assert!(results.iter().all(|result| result.error.is_none()));
    assert!(machines[0].take_results().is_none());
}

#[test]
fn round_trip_is_that_of_the_network_although_a_router_is_late() {
    for late in [0, 30, 240, 400] {
        let [mut one, mut two] = [1, 2].map(endpoint);
        one.start(&[target(2)], &BTreeMap::new(), at(0));
        one.receive(&answer(station(2), station(1)), at(0));
        // Each way takes a millisecond.
        let (mut there, mut back) = (Vec::new(), Vec::<Vec<u8>>::new());
        for now in 0..6000 {
            back.drain(..)
                .for_each(|frame| _ = one.receive(&frame, at(now)));
            if now >= late {
                there
                    .drain(..)
                    .for_each(|frame: Vec<u8>| _ = two.receive(&frame, at(now)));
            }
            one.handle_timeout(at(now));
            there.extend(std::iter::from_fn(|| one.poll_frame()));
            back.extend(std::iter::from_fn(|| two.poll_frame()));
        }
        let results = one.take_results().unwrap();
        let ping = results.iter().find(|result| result.check == TestCheck::Pod);
        assert_eq!(ping.unwrap().rtt_us, Some(2000), "{late}");
    }
}

#[test]
fn one_lost_packet_of_each_kind_is_not_a_failure() {
    let mut machines = [1, 2, 101, 102].map(endpoint);
    machines[0].start(&[target(2)], &BTreeMap::new(), at(0));
    let seen = std::cell::RefCell::new(std::collections::BTreeSet::new());
    // The first frame of each length is lost.
    run(&mut machines, 1, |frame| {
        !seen.borrow_mut().insert(frame.len())
    });
    let results = machines[0].take_results().unwrap();
    assert!(results.iter().all(|r| r.error.is_none()), "{results:?}");
}

#[test]
fn failed_checks_have_a_reason() {
    let mut machines = [1, 2, 101, 102].map(endpoint);
    machines[0].start(&[target(2), target(3)], &BTreeMap::new(), at(0));
    let took = run(&mut machines, 1, |frame| frame.len() < usize::from(MTU));
    assert_eq!(took, 2500);
    let results = machines[0].take_results().unwrap();
    let of = |to, check| error(&results, to, check);
    assert_eq!(of(2, TestCheck::Pod), None);
    assert_eq!(of(2, TestCheck::Dns), None);
    let lost = of(2, TestCheck::FullSize);
    assert_eq!(lost, Some("no answer to 16 pings of 1450 bytes"));
    assert_eq!(
        of(3, TestCheck::Pod),
        Some("no answer to ARP for 10.32.0.3")
    );
}

#[test]
fn full_size_packets_do_not_shrink_after_an_icmp_error() {
    let mut machines = [1, 2, 102].map(endpoint);
    let machine = &mut machines[0];
    machine.start(&[target(2)], &BTreeMap::new(), at(0));
    machine.receive(&answer(station(2), station(1)), at(0));
    let large = std::iter::from_fn(|| machine.poll_frame())
        .find(|frame| frame.len() > 1414)
        .unwrap();
    let Some(Frame::Packet(packet)) = read(&large) else {
        panic!("no packet");
    };
    machine
        .test
        .refused(station(101).ip, packet.transport, Some(1400), at(0));
    run(&mut machines, 1, |frame| frame.len() <= 1414);
    let results = machines[0].take_results().unwrap();
    assert_eq!(error(&results, 2, TestCheck::Pod), None);
    assert_eq!(
        error(&results, 2, TestCheck::FullSize),
        Some("too big for the link, whose MTU is 1400")
    );
}

/// A host outside of the overlay answers with an ICMP error, which proves that packets reach it.
/// The same error from the node's firewall does not.
#[test]
fn only_a_closed_port_of_the_host_itself_is_an_answer() {
    let host = IpAddr::from([192, 0, 2, 1]);
    let gateway = station(101);
    for (by, passes) in [(host, true), (gateway.ip, false)] {
        let mut machine = endpoint(1);
        let probe = Probe {
            samples: 0,
            to: name(2),
            check: TestCheck::Host,
            address: host,
            via: gateway.ip,
            mac: Some(gateway.mac),
            tcp: false,
            mtu: MTU,
            rtt: Duration::ZERO,
        };
        machine.watch(vec![probe], at(0));
        let sent = machine.poll_frame().unwrap();
        let Some(Frame::Packet(packet)) = read(&sent) else {
            panic!("no packet");
        };
        assert_eq!((packet.to.ip, packet.to.mac), (host, gateway.mac));
        machine.watch.refused(by, packet.transport, None, at(1));
        for now in 1..=u64::from(TRIES) {
            machine.handle_timeout(at(now * 500));
        }
        let results = machine.take_watched().unwrap();
        assert_eq!(results[0].result.error.is_none(), passes, "{results:?}");
        assert!(machine.take_results().is_none());
    }
}

#[test]
fn tcp_connections_are_refused_once() {
    for lost in [false, true] {
        let [mut one, mut two] = [1, 2].map(endpoint);
        let probe = Probe {
            samples: 0,
            to: name(2),
            check: TestCheck::Pod,
            address: station(2).ip,
            via: station(2).ip,
            mac: Some(station(2).mac),
            tcp: true,
            mtu: MTU,
            rtt: Duration::ZERO,
        };
        one.watch(vec![probe], at(0));
        for now in 0..=u64::from(TRIES) {
            one.handle_timeout(at(now * 500));
            let sent: Vec<_> = std::iter::from_fn(|| one.poll_frame()).collect();
            for frame in sent.iter().filter(|_| !lost) {
                two.receive(frame, at(now));
            }
            while let Some(frame) = two.poll_frame() {
                one.receive(&frame, at(now));
            }
            // Nobody answers a refusal.
            assert_eq!(one.poll_frame(), None);
        }
        let results = one.take_watched().unwrap();
        assert_eq!(results[0].result.error.is_some(), lost, "{results:?}");
    }
}

/// Otherwise two endpoints could send the same datagram to each other forever.
#[test]
fn datagrams_are_returned_once() {
    let [mut one, mut two] = [1, 2].map(endpoint);
    for (client, returns) in [(50_000, 1), (ECHO_PORT, 0), (DNS_PORT, 0)] {
        let datagram = Packet {
            from: station(2),
            to: station(1),
            transport: Transport::Udp {
                source: client,
                destination: ECHO_PORT,
            },
            data: b"weft",
        };
        one.receive(&datagram.frame(), at(0));
        let answers: Vec<_> = std::iter::from_fn(|| one.poll_frame()).collect();
        assert_eq!(answers.len(), returns, "from port {client}");
        for answer in answers {
            two.receive(&answer, at(0));
        }
        assert_eq!(two.poll_frame(), None);
    }
}

#[test]
fn only_requests_for_its_own_address_are_answered() {
    let mut machine = endpoint(1);
    machine.receive(&request(station(2), station(3).ip), at(0));
    assert_eq!(machine.poll_frame(), None);
    machine.receive(&request(station(2), station(1).ip), at(0));
    assert_eq!(machine.poll_frame(), Some(answer(station(1), station(2))));
}

#[test]
fn own_bridge_is_asked_by_broadcast_rarely_and_after_silence() {
    let (mut machine, bridge) = (endpoint(1), station(101));
    // The destinations of a turn's requests, until one is answered.
    let mut turn = |secs: u64, lost: u64| {
        machine.start(&[target(1)], &BTreeMap::new(), at(secs * 1000));
        let mut asked = Vec::new();
        for round in 0..=lost {
            machine.handle_timeout(at(secs * 1000 + round * 500));
            asked.push(wire::ethernet::dst(&machine.poll_frame().unwrap()).unwrap());
        }
        machine.receive(&answer(bridge, station(1)), at(secs * 1000 + lost * 500));
        assert!(machine.poll_frame().is_some(), "the ping");
        asked
    };
    assert_eq!(turn(0, 0), [Mac::BROADCAST]);
    for secs in [3, 6, 14] {
        assert_eq!(turn(secs, 0), [bridge.mac]);
    }
    assert_eq!(turn(15, 0), [Mac::BROADCAST]);
    assert_eq!(turn(18, 1), [bridge.mac, Mac::BROADCAST]);
}
