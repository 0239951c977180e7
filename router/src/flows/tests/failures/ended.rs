//! The inventory says that a pod has ended, and the packets confirm or refute that.

use super::*;

const ENDED: &str = "go to a pod that has ended";

/// A lab with a client, the address that it asks, and a server.
fn pair(dice: &mut Dice) -> (Lab, [IpAddr; 3]) {
    let mut lab = Lab::new(dice.pick(&[2, 10]));
    let client = dice.pick(&[lab.start("web", 1), ip(NODE[0])]);
    let server = lab.start("db", 1 + dice.below(2));
    (lab, [client, dice.pick(&[server, ip(SERVICE)]), server])
}

#[test]
fn address_that_answers_has_not_failed() {
    for seed in 0..60 {
        let mut dice = Dice(SplitMix64::new(seed));
        let (mut lab, ends) = pair(&mut dice);
        let protocol = dice.pick(&[(UDP, 53), (UDP, 80), (ICMP, 0), (TCP, 80)]);
        let (interval, until) = (dice.pick(&[1, 3, 7, 25]), u32::MAX);
        let (begin, keeps_socket) = (dice.pick(&[0, 29, 45]), dice.pick(&[true, false]));
        lab.run(200, |lab| {
            if lab.now == 30 {
                lab.stop(ends[2]);
            }
            if keeps_socket && lab.now == begin {
                lab.send(ends, protocol, Fate::Talks { interval, until });
            } else if !keeps_socket && lab.now >= begin && lab.now % interval == 0 {
                lab.send(ends, protocol, Fate::Works);
            }
        });
        let mut outcomes = lab.tables[0].failures.outcomes.clone();
        outcomes.retain(|_, count| *count > 0);
        assert_eq!(
            Vec::from_iter(outcomes.into_keys()),
            ["answered"],
            "seed {seed}"
        );
        assert!(lab.is_spotless(), "seed {seed}: {:?}", lab.texts());
    }
}

#[test]
fn datagrams_fail_once_the_replies_of_an_ended_pod_stop() {
    for seed in 0..30 {
        let mut dice = Dice(SplitMix64::new(seed));
        let (mut lab, ends) = pair(&mut dice);
        let (interval, until) = (dice.pick(&[1, 3, 7]), dice.pick(&[25, 30, 45]));
        lab.send(
            ends,
            (UDP, dice.pick(&[53, 80])),
            Fate::Talks { interval, until },
        );
        lab.run(30, |_| ());
        lab.stop(ends[2]);
        lab.run(until + 90, |_| ());
        let found = lab.texts().concat();
        assert!(found.contains(ENDED), "seed {seed}: {found}");
    }
}

#[test]
fn silent_port_of_an_address_that_answers_is_no_ended_pod() {
    for seed in 0..12 {
        let mut dice = Dice(SplitMix64::new(seed));
        let (mut lab, mut ends) = pair(&mut dice);
        // A node's own attempts count only while the pod's name is remembered.
        ends[0] = lab.start("job", 1);
        let working = (dice.pick(&[TCP, UDP]), 443);
        let (keeps_socket, interval, until) = (seed % 2 == 0, 1, u32::MAX);
        if keeps_socket {
            lab.send(ends, working, Fate::Talks { interval, until });
        }
        lab.stop(ends[2]);
        lab.run(dice.pick(&[60, 300]), |lab| {
            lab.send(ends, (UDP, 8125), Fate::TimesOut);
            lab.connect(ends, Fate::TimesOut);
            if !keeps_socket {
                lab.send(ends, working, Fate::Works);
            }
        });
        let found = lab.texts();
        let is_silent = |text: &String| text.contains(":80: 100 % of connections get no answer");
        assert!(
            !found.is_empty() && found.iter().all(is_silent),
            "seed {seed}: {found:?}"
        );
    }
}

#[test]
fn one_way_datagrams_fail_only_if_neighbour_resolution_does() {
    for seed in 0..40 {
        let (mut lab, ends @ [client, asked, server]) = pair(&mut Dice(SplitMix64::new(seed / 2)));
        let is_resolved = seed % 2 == 0;
        let is_routed = asked != server || client == ip(NODE[0]);
        lab.resolved
            .extend((is_resolved && is_routed).then_some(server));
        lab.stop(server);
        lab.run(60, |lab| match is_resolved || is_routed {
            true => lab.send(ends, (UDP, 8125), Fate::TimesOut),
            false => lab.tables[0].log(Logged::Search { client, server }, 1, lab.now * SECOND),
        });
        let found = lab.texts().concat();
        assert_eq!(found.contains(ENDED), !is_resolved, "seed {seed}: {found}");
        assert_eq!(lab.is_spotless(), is_resolved, "seed {seed}: {found}");
    }
}

#[test]
fn i6_connections_to_an_ended_pod_are_bounded_and_counted() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("dns", 2)];
    (0..17_000).for_each(|_| lab.send(ends, (UDP, 53), Fate::Works));
    lab.send(ends, (UDP, 53), Fate::Stays);
    lab.stop(ends[2]);
    lab.run(70, |_| ());
    assert!(lab.tables[0].failures.omitted > 0);
    assert!(lab.texts().concat().contains(ENDED));
}
