//! Which failures need attention, in which words, and for how long.

use std::assert_matches;

use control::{Health, connection_problems};

use super::*;

fn labs(seeds: u64) -> impl Iterator<Item = (u64, Dice, Lab)> {
    (0..seeds).map(|seed| {
        let mut dice = Dice(SplitMix64::new(seed));
        let lab = Lab::new(dice.pick(&[2, 10]));
        (seed, dice, lab)
    })
}

fn counted(lab: &Lab) -> Vec<(&'static str, u64)> {
    let all = lab.tables.iter().flat_map(|one| &one.failures.outcomes);
    let all = all.map(|(outcome, count)| (*outcome, *count));
    all.filter(|(_, count)| *count > 0).collect()
}

fn resolve(lab: &mut Lab, client: IpAddr, server: IpAddr) {
    lab.tables[0].log(Logged::Search { client, server }, 1, lab.now * SECOND);
}

#[test]
fn attempts_that_the_node_drops_count_once_unless_a_policy_denies_them() {
    for (seed, mut dice, mut lab) in labs(24) {
        let (web, db) = (lab.start("web", 1), lab.start("db", 1 + dice.below(2)));
        let [asked, server] = dice.pick(&[[db, db], [ip(SERVICE), db], [ip(SERVICE); 2]]);
        let protocol = dice.pick(&[(TCP, 80), (UDP, 53)]);
        lab.denies = seed % 3 == 0;
        lab.run(30, |lab| {
            lab.send([web, asked, server], protocol, Fate::Dropped)
        });
        lab.run(10, |_| ());
        let expected = Vec::from_iter((!lab.denies).then_some(("no_answer", 30)));
        assert_eq!(counted(&lab), expected, "seed {seed}");
        assert_eq!(lab.texts().len(), expected.len(), "seed {seed}");
    }
}

#[test]
fn connection_that_lacks_segments_fails_once_unless_it_is_reset() {
    for (seed, mut dice, mut lab) in labs(24) {
        let ends = [lab.start("web", 1), ip(OUTSIDE), ip(OUTSIDE)];
        let phase = dice.pick(&[Phase::Open, Phase::Closing, Phase::Closed]);
        let is_reset = seed % 3 == 0;
        lab.run(30, |lab| {
            lab.connect(ends, Fate::LacksSegments);
            let one = &mut lab.connections.last_mut().unwrap().2;
            (one.phase, one.is_reset) = (if is_reset { Phase::Closed } else { phase }, is_reset);
        });
        lab.run(10, |_| ());
        let outcome = if is_reset { "answered" } else { "stalled" };
        assert_eq!(counted(&lab), [(outcome, 30)], "seed {seed}");
        let found = lab.texts().concat();
        let is_named = found.starts_with("203.0.113.7:80: 100 %") && found.contains("MTU");
        assert_eq!(is_named, !is_reset, "seed {seed}: {found}");
    }
}

#[test]
fn server_may_retransmit_to_an_ended_client_unless_it_was_its_client_too() {
    for (seed, mut dice, mut lab) in labs(16) {
        let (db, job) = (lab.start("db", 1), lab.start("job", 1 + dice.below(2)));
        let was_client = seed % 2 == 0;
        lab.connect([job, db, db], Fate::Works);
        if was_client {
            lab.connect([db, job, job], Fate::Works);
        }
        lab.stop(job);
        lab.run(dice.pick(&[60, 200, 900]), |lab| resolve(lab, db, job));
        assert_eq!(lab.is_spotless(), !was_client, "seed {seed}");
        // By now, these are new attempts.
        lab.run(1000, |lab| resolve(lab, db, job));
        assert_eq!(lab.texts().len(), 1, "seed {seed}");
    }
}

#[test]
fn failed_resolution_ends_when_an_old_entry_has_a_new_packet() {
    for (seed, mut dice, mut lab) in labs(24) {
        let (web, db) = (lab.start("web", 1), lab.start("db", 2));
        let ends = dice.pick(&[[web, db, db], [db, web, web]]);
        let (interval, until) = (dice.pick(&[1, 3]), u32::MAX);
        let protocol = dice.pick(&[(ICMP, 0), (UDP, 80)]);
        lab.send(ends, protocol, Fate::Talks { interval, until });
        lab.run(10, |_| ());
        // Packets of the other end do not end a resolution that still fails.
        lab.run(30, |lab| resolve(lab, web, db));
        assert_eq!(lab.texts().len(), 1, "seed {seed}");
        lab.run(10, |_| ());
        assert_eq!(lab.texts(), [""; 0], "seed {seed}");
    }
}

#[test]
fn problem_of_a_service_ends_when_an_endpoint_answers() {
    for (seed, mut dice, mut lab) in labs(12) {
        let (web, service) = (lab.start("web", 1), ip(SERVICE));
        let fate = dice.pick(&[Fate::Dropped, Fate::Rejected, Fate::TimesOut]);
        lab.run(30, |lab| lab.connect([web, service, service], fate));
        assert_eq!(lab.texts().len(), 1, "seed {seed}");
        let db = lab.start("db", 2);
        lab.run(10, |lab| lab.connect([web, service, db], Fate::Works));
        assert_eq!(lab.texts(), [""; 0], "seed {seed}");
    }
}

#[test]
fn few_failing_outside_servers_among_many_leave_health_good() {
    for (seed, mut dice, mut lab) in labs(40) {
        let hooks = lab.start("hooks", 1);
        let (working, failing) = (dice.pick(&[3, 8, 9, 40]), dice.pick(&[1, 3, 4, 12]));
        let protocol = dice.pick(&[(TCP, 80), (UDP, 53)]);
        let fate = dice.pick(&[Fate::TimesOut, Fate::Refused]);
        let (goes_on, is_translated) = (dice.below(5) > 0, dice.below(5) == 0);
        lab.run(40, |lab| {
            for number in (0..working + failing)
                .filter(|_| lab.now % 2 == 0)
                .collect::<Vec<_>>()
            {
                let server = IpAddr::from([203, 0, 113, 1 + number]);
                if number < working && (goes_on || lab.now < 10) {
                    lab.send([hooks, server, server], protocol, Fate::Works);
                } else if number >= working && lab.now >= 10 {
                    let asked = if is_translated { ip(SERVICE) } else { server };
                    lab.send([hooks, asked, server], protocol, fate);
                }
            }
        });
        let is_minor = working >= 9.max(3 * failing) && goes_on && !is_translated;
        let found = connection_problems(&lab.survey());
        let is_right = |one: &Problem| {
            let says_so = one.detail.starts_with(&format!("{working} other"));
            [one.health == Health::Good, says_so] == [is_minor; 2]
        };
        let is_listed = found.len() == usize::from(failing) || !is_minor && found.len() == 1;
        assert!(
            is_listed && found.iter().all(is_right),
            "seed {seed}: {found:#?}"
        );
    }
}

#[test]
fn share_covers_all_nodes_and_the_clients_that_work_are_named() {
    for (seed, mut dice, mut lab) in labs(16) {
        let (web, db) = (lab.start("web", 1), lab.start("db", 2));
        let (name, node) = dice.pick(&[("web", 2), ("web", 3), ("api", 1), ("api", 3)]);
        let (other, rate) = (lab.start(name, node), dice.pick(&[1, 3, 9]));
        let fate = dice.pick(&[Fate::Refused, Fate::TimesOut, Fate::Dropped]);
        let healthy = dice.pick(&[0, 50]);
        lab.run(healthy + dice.pick(&[30, 100]), |lab| {
            let fate = if lab.now < healthy { Fate::Works } else { fate };
            lab.connect([web, db, db], fate);
            (0..rate).for_each(|_| lab.connect([other, db, db], Fate::Works));
        });
        let found = problems(&lab.survey());
        let works = format!("it works for shop/{name} on node-{node};");
        let is_right = |one: &Problem| {
            let share = one.failed_percent.unwrap();
            share.abs_diff(100 / (1 + rate)) <= 2 && one.detail.starts_with(&works)
        };
        assert_matches!(&found[..], [one] if is_right(one), "seed {seed}: {found:#?}");
    }
}

#[test]
fn each_kind_of_failure_is_named() {
    let kinds = [
        (Fate::Refused, "are refused"),
        (Fate::TimesOut, "get no answer"),
        (Fate::Stalls, "stall"),
    ];
    for (seed, mut dice, mut lab) in labs(28) {
        let [web, api, db] = ["web", "api", "db"].map(|name| lab.start(name, 1 + dice.below(3)));
        let is_drawn = |index: usize| (1 + seed % 7) >> index & 1 == 1;
        let clients = [(); 3].map(|()| dice.pick(&[web, api]));
        lab.run(40, |lab| {
            for index in (0..3).filter(|index| is_drawn(*index)) {
                lab.connect([clients[index], db, db], kinds[index].0);
            }
        });
        let found = problems(&lab.survey());
        let named = kinds.map(|(_, words)| found[0].text.contains(words));
        assert_eq!(
            (found.len(), named),
            (1, [0, 1, 2].map(is_drawn)),
            "seed {seed}: {found:#?}"
        );
    }
}
