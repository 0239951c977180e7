//! From the packets that three nodes see to the problems of their cluster.

mod alarms;
mod ended;
mod lab;

use std::assert_matches;
use std::net::SocketAddr;

use control::{Failure, NodeReport, Problem, Survey, past_problems, problems};
use mesh::SplitMix64;

use self::lab::{Fate, Lab};
use super::*;
use crate::inventory::Snapshot;
use crate::rules::UDP;
use crate::rules::refusals::Refusal;

const SERVICE: &str = "10.96.0.20";
const VACANT: &str = "10.45.200.7";
const NODE: [&str; 3] = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];

struct Dice(SplitMix64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.0.below(bound as u64)).unwrap()
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn any_failing_share_is_one_problem_until_it_ends() {
    for seed in 0..36 {
        let mut dice = Dice(SplitMix64::new(seed));
        let mut lab = Lab::new(dice.pick(&[2, 10]));
        let pods = |lab: &mut Lab, dice: &mut Dice, name| {
            Vec::from_iter((0..=dice.below(4)).map(|_| lab.start(name, 1 + dice.below(3))))
        };
        let [web, api] = ["web", "api"].map(|name| pods(&mut lab, &mut dice, name));
        let (clients, servers, asked, name) = match seed % 6 {
            0 => (web, api, None, "shop/api"),
            1 => (web, api, Some(ip(SERVICE)), "shop/api"),
            2 => (web, vec![ip(OUTSIDE)], None, OUTSIDE),
            3 => (web, vec![ip(NODE[1])], None, "node-2"),
            4 => (vec![ip(NODE[0])], api, None, "shop/api"),
            _ => {
                let customers = (1..200).map(|last| IpAddr::from([203, 0, 113, last]));
                (customers.collect(), api, Some(ip(NODE[2])), "shop/api")
            }
        };
        let (fate, words) = dice.pick(&[
            (Fate::Refused, "are refused"),
            (Fate::Rejected, "are rejected"),
            (Fate::TimesOut, "get no answer"),
            (Fate::Stalls, "stall"),
        ]);
        let share = 10 + dice.below(91);
        let (protocol, otherwise) = match fate {
            Fate::Stalls => ((TCP, 80), Fate::Stays),
            _ => (dice.pick(&[(TCP, 80), (UDP, 53)]), Fate::Works),
        };
        let mut traffic = |lab: &mut Lab, secs, share| {
            lab.run(secs, |lab| {
                for _ in 0..8 {
                    let (client, server) = (dice.pick(&clients), dice.pick(&servers));
                    let fate = if dice.below(100) < share {
                        fate
                    } else if share > 0 {
                        otherwise
                    } else {
                        Fate::Works
                    };
                    lab.send([client, asked.unwrap_or(server), server], protocol, fate);
                }
            });
        };
        traffic(&mut lab, 13, 0);
        assert!(lab.is_spotless(), "seed {seed}");
        traffic(&mut lab, 57, share);
        let found = problems(&lab.survey());
        let [problem] = &found[..] else {
            panic!("seed {seed}: {found:#?}");
        };
        let percent = usize::from(problem.failed_percent.unwrap());
        let port = if protocol.0 == TCP { "80" } else { "53/udp" };
        assert!(
            problem
                .text
                .starts_with(&format!("{name}:{port}: {percent} % of "))
                && problem.text.contains(words)
                && percent.abs_diff(share) <= 10,
            "seed {seed}, {share} %: {problem:#?}"
        );
        lab.connections
            .retain(|(_, fate, ..)| *fate != Fate::Stalls);
        traffic(&mut lab, 70, 0);
        let past = past_problems(&lab.survey(), 3600);
        assert_eq!(
            (lab.texts().len(), past.len()),
            (0, 1),
            "seed {seed}: {past:#?}"
        );
    }
}

#[test]
fn steady_share_of_a_quiet_flow_does_not_come_and_go() {
    for seed in 0..20 {
        let (mut dice, mut lab) = (Dice(SplitMix64::new(seed)), Lab::new(10));
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("api", 2)];
        let (share, mut failed) = (10 + dice.below(10), 0);
        lab.run(600, |lab| {
            let fails = dice.below(100) < share || lab.now >= failed + 45;
            failed = if fails { lab.now } else { failed };
            lab.connect(ends, if fails { Fate::Refused } else { Fate::Works });
        });
        let past = past_problems(&lab.survey(), 3600);
        assert_eq!((lab.texts().len(), past), (1, Vec::new()), "seed {seed}");
    }
}

#[test]
fn share_is_right_with_sampled_refusals_and_reused_ports() {
    for seed in 0..16 {
        let mut dice = Dice(SplitMix64::new(seed));
        let mut lab = Lab::new(dice.pick(&[2, 10]));
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("api", 2)];
        let fate = match seed % 2 {
            0 => Fate::Refused,
            _ => Fate::Rejected,
        };
        // A rejection leaves an entry, which the next attempt from that port shares.
        if fate == Fate::Refused {
            lab.ports = dice.pick(&[240, 300, 400]);
        }
        lab.sample = dice.pick(&[1, 3, 10]);
        let share = 20 + dice.below(60);
        lab.run(60, |lab| {
            for _ in 0..20 {
                let fails = dice.below(100) < share;
                lab.connect(ends, if fails { fate } else { Fate::Works });
            }
        });
        let found = problems(&lab.survey());
        let shares = Vec::from_iter(found.iter().filter_map(|one| one.failed_percent));
        assert_matches!(shares[..], [percent] if share.abs_diff(percent.into()) <= 5, "seed {seed}, {share} %: {found:#?}");
    }
}

/// A pod refuses for a moment when it starts and when it is told to end, and stays in the Service
/// for a moment after its end.
#[test]
#[ignore = "slow: .ci/full"]
fn rollouts_are_no_problem() {
    for seed in 0..24 {
        let mut dice = Dice(SplitMix64::new(seed));
        let mut lab = Lab::new(dice.pick(&[2, 10]));
        let web = lab.start("web", 1);
        let mut api = Vec::from_iter((0..2 + dice.below(8)).map(|n| lab.start("api", 1 + n % 3)));
        let rate = 1 + dice.below(10);
        let traffic = |lab: &mut Lab, dice: &mut Dice, api: &[IpAddr], most, odd: Option<_>| {
            lab.run(1 + u32::try_from(dice.below(most)).unwrap(), |lab| {
                for _ in 0..rate {
                    let server = dice.pick(api);
                    let fate = odd
                        .filter(|(odd, _)| *odd == server)
                        .map_or(Fate::Works, |(_, fate)| fate);
                    lab.connect([web, ip(SERVICE), server], fate);
                }
            });
            assert!(lab.is_spotless(), "seed {seed}: {:?}", lab.texts());
        };
        (0..5).for_each(|_| traffic(&mut lab, &mut dice, &api, 10, None));
        for _ in 0..api.len() {
            let (old, new) = (api[0], lab.start("api", 1 + dice.below(3)));
            api.push(new);
            traffic(&mut lab, &mut dice, &api, 4, Some((new, Fate::Refused)));
            traffic(&mut lab, &mut dice, &api, 4, Some((old, Fate::Refused)));
            lab.stop(old);
            traffic(&mut lab, &mut dice, &api, 4, Some((old, Fate::TimesOut)));
            api.remove(0);
            traffic(&mut lab, &mut dice, &api, 12, None);
        }
        (0..12).for_each(|_| traffic(&mut lab, &mut dice, &api, 10, None));
    }
}

#[test]
fn client_of_many_workloads_is_a_problem_only_if_its_failures_last() {
    for fate in [Fate::Refused, Fate::TimesOut] {
        let mut lab = Lab::new(10);
        let scraper = lab.start("prometheus", 1);
        let pods = Vec::from_iter((0..40).map(|n| lab.start(&format!("app{n}"), 2)));
        let scrape = |lab: &mut Lab| {
            for &pod in &pods {
                lab.connect([scraper, pod, pod], fate);
                lab.connect([scraper, pod, pod], Fate::Works);
            }
        };
        lab.run(2, scrape);
        lab.run(78, |_| ());
        assert!(lab.is_spotless(), "{fate:?}");
        lab.run(20, scrape);
        let shares = problems(&lab.survey())
            .into_iter()
            .map(|one| one.failed_percent);
        assert_eq!(Vec::from_iter(shares), [Some(50)], "{fate:?}");
    }
}

#[test]
fn one_broken_pod_of_many_is_named_with_what_its_clients_share() {
    let mut lab = Lab::new(10);
    let web = [3, 3].map(|node| lab.start("web", node));
    let api = Vec::from_iter((0..50).map(|_| lab.start("api", 2)));
    lab.run(70, |lab| {
        for (&server, client) in api
            .iter()
            .flat_map(|server| web.map(|client| (server, client)))
        {
            let fate = if server == api[0] {
                Fate::TimesOut
            } else {
                Fate::Works
            };
            lab.connect([client, ip(SERVICE), server], fate);
        }
    });
    let expected = "shop/api:80: 2 % of connections get no answer \
        (2 pods of shop/web, both on node-3): they go through 10.96.0.20; \
        each failure is at shop/api-5d9-p3 on node-2; ";
    assert_matches!(&lab.texts()[..], [one] if one.starts_with(expected));
    let client = problems(&lab.survey()).remove(0).pod;
    assert_eq!(client.as_deref(), Some("shop/web-5d9-p1"));
}

#[test]
fn failing_flow_shows_its_new_connections() {
    for fate in [Fate::Refused, Fate::Rejected, Fate::TimesOut] {
        let mut lab = Lab::new(10);
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
        lab.run(20, |lab| (0..3).for_each(|_| lab.connect(ends, fate)));
        let sums = lab.tables[0].sums();
        let rows = sums
            .answer(&FlowQuery::default(), &[], lab.now * SECOND)
            .rows;
        let rates = Vec::from_iter(rows.iter().map(|row| (row.opened, row.failed_percent)));
        assert_eq!(rates, [(3.0, Some(100))], "{fate:?}");
    }
}

#[test]
fn two_short_failures_of_a_quiet_flow_are_no_problem() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
    for _ in 0..2 {
        lab.connect(ends, Fate::Refused);
        lab.connect(ends, Fate::Works);
        lab.run(20, |_| ());
    }
    assert!(lab.is_spotless());
}

/// A blocking `connect` waits for 127 s.
#[test]
#[ignore = "slow: .ci/full"]
fn outage_of_a_client_with_rare_attempts_is_one_problem() {
    for pause in (15..=260).step_by(7) {
        let mut lab = Lab::new(10);
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
        for attempt in 0..6 {
            lab.connect(ends, [Fate::TimesOut, Fate::Refused][pause as usize % 2]);
            lab.run(pause, |lab| {
                assert!(attempt < 3 || lab.texts().len() == 1, "{pause} s");
            });
        }
        lab.connect(ends, Fate::Works);
        lab.run(20, |_| ());
        let past = past_problems(&lab.survey(), 3600);
        assert_eq!((lab.texts().len(), past.len()), (0, 1), "{pause} s");
    }
}

#[test]
fn share_is_right_for_a_server_with_very_many_pods() {
    let mut lab = Lab::new(10);
    let web = lab.start("web", 1);
    let api = Vec::from_iter((0..200).map(|_| lab.start("api", 2)));
    let mut dice = Dice(SplitMix64::new(1));
    lab.run(60, |lab| {
        for _ in 0..60 {
            let fate = if dice.below(100) < 30 {
                Fate::Refused
            } else {
                Fate::Works
            };
            lab.connect([web, ip(SERVICE), dice.pick(&api)], fate);
        }
        lab.connect([web, ip(OUTSIDE), ip(OUTSIDE)], Fate::Refused);
    });
    let found = problems(&lab.survey());
    let shares = found.iter().filter_map(|one| one.failed_percent);
    let shares = Vec::from_iter(shares.map(|percent| (percent + 5) / 10));
    assert_eq!(shares, [10, 3], "{found:?}");
}

#[test]
fn probes_of_kubelet_are_no_problem_and_its_node_can_have_one() {
    let mut lab = Lab::new(10);
    lab.has_kubelet = true;
    let pods = Vec::from_iter((0..40).map(|n| lab.start(&format!("app{n}"), 1)));
    let node = ip(NODE[0]);
    lab.run(30, |lab| {
        pods.iter()
            .for_each(|pod| lab.connect([node, *pod, *pod], Fate::Refused))
    });
    assert!(lab.is_spotless() && lab.rows().len() == 40);
    lab.run(20, |lab| {
        lab.connect([node, ip(SERVICE), pods[0]], Fate::Refused)
    });
    assert_eq!(lab.texts().len(), 1);
}

#[test]
fn checks_of_test_endpoints_are_no_problem() {
    let mut lab = Lab::new(10);
    let (pod, server) = (lab.start("web", 1), lab.start("db", 1));
    for (client, problems) in [(ip("10.32.2.2"), 0), (pod, 1)] {
        lab.run(30, |lab| {
            lab.send([client, server, server], (TCP, 7), Fate::Refused)
        });
        assert_eq!(lab.texts().len(), problems, "{client}");
    }
}

#[test]
fn evidence_follows_the_failure() {
    let mut lab = Lab::new(2);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
    for (fate, words) in [
        (Fate::Refused, "are refused"),
        (Fate::TimesOut, "get no answer"),
        (Fate::Rejected, "are rejected"),
    ] {
        lab.run(20, |lab| lab.connect(ends, fate));
        assert!(lab.texts()[0].contains(words), "{:?}", lab.texts());
    }
}

#[test]
fn mtu_is_named_only_if_large_packets_stall() {
    for (packet_bytes, is_named) in [(200, false), (1450, true)] {
        let mut lab = Lab::new(10);
        lab.packet_bytes = packet_bytes;
        let ends = [lab.start("web", 1), ip(OUTSIDE), ip(OUTSIDE)];
        lab.run(40, |lab| lab.connect(ends, Fate::Stalls));
        let found = lab.texts().concat();
        assert!(
            found.contains("100 %") && found.contains("MTU") == is_named,
            "{found}"
        );
    }
}

#[test]
fn connections_to_an_ended_pod_are_no_problem_once_the_client_has_others() {
    for reconnects in [true, false] {
        let mut lab = Lab::new(10);
        let [web, old, new] = ["web", "api", "api"].map(|name| lab.start(name, 1));
        lab.run(30, |_| ());
        lab.stop(old);
        lab.connect([web, ip(SERVICE), old], Fate::Stalls);
        lab.run(3, |_| ());
        if reconnects {
            lab.connect([web, ip(SERVICE), new], Fate::Stays);
        }
        lab.run(100, |_| ());
        let found = lab.texts().concat();
        assert_eq!(
            found.contains("without closing them"),
            !reconnects,
            "{found}"
        );
        assert_eq!(lab.is_spotless(), reconnects);
    }
}

#[test]
fn new_pod_may_refuse_a_scraper_for_a_while() {
    let mut lab = Lab::new(10);
    let [scraper, old] = ["prometheus", "api"].map(|name| lab.start(name, 1));
    lab.run(30, |lab| lab.connect([scraper, old, old], Fate::Works));
    let new = lab.start("api", 2);
    for problems in [0, 1] {
        lab.run(90, |lab| {
            lab.connect([scraper, old, old], Fate::Works);
            lab.connect([scraper, new, new], Fate::Refused);
        });
        assert_eq!(lab.texts().len(), problems);
    }
}

#[test]
fn attempts_from_before_the_start_do_not_count() {
    let mut table = Table::new("node-1");
    let lost = (5..30).map(|idle| TrackedConnection {
        id: idle,
        idle,
        is_answered: false,
        phase: Phase::Opening,
        ..connection(WEB, DB, [60, 0])
    });
    read(&mut table, SECOND, &Vec::from_iter(lost));
    assert_eq!(table.sums().failures(Some(3600), SECOND), []);
}

#[test]
fn evidence_is_shown() {
    for (asked, server, fate, words) in [
        (
            OUTSIDE,
            OUTSIDE,
            Fate::Rejected,
            "198.51.100.1 sends the ICMP error \"prohibited\"",
        ),
        (
            SERVICE,
            OUTSIDE,
            Fate::Refused,
            "they go through 10.96.0.20; to find the cause: weft trace",
        ),
        (
            VACANT,
            VACANT,
            Fate::TimesOut,
            "10.45.200.7 is in the pods' range, and no pod has it",
        ),
        (
            SERVICE,
            VACANT,
            Fate::TimesOut,
            "node-1 still forwards them to 10.45.200.7",
        ),
    ] {
        let mut lab = Lab::new(10);
        let web = lab.start("web", 1);
        lab.run(20, |lab| lab.connect([web, ip(asked), ip(server)], fate));
        let found = lab.texts();
        assert_matches!(&found[..], [one] if one.contains(words) && one.contains("100 %"), "{found:?}");
    }
}

#[test]
fn outage_ends_with_the_first_answer_and_open_connections_do_not_hide_it() {
    let mut lab = Lab::new(2);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
    (0..100).for_each(|_| lab.connect(ends, Fate::Stays));
    lab.run(4, |_| ());
    lab.run(20, |lab| lab.connect(ends, Fate::Refused));
    assert!(lab.texts()[0].starts_with("shop/db:80: 100 % of connections are refused"));
    lab.connect(ends, Fate::Stays);
    lab.run(6, |_| ());
    assert_eq!([lab.texts(), lab.rows()], [[""; 0]; 2]);
    let outcomes = |node: usize| lab.tables[node].failures.outcomes.clone();
    assert_eq!((outcomes(0)["answered"], outcomes(0)["refused"]), (101, 20));
    assert_eq!(outcomes(1).values().sum::<u64>(), 0);
    (lab.pace, lab.connections) = (100, Vec::new());
    lab.run(3700, |_| ());
    assert!(lab.is_spotless());
}

#[test]
fn stalled_connections_are_a_share_of_the_open_ones() {
    for stalled in 1..=10 {
        let mut lab = Lab::new(10);
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
        (0..10).for_each(|n| {
            lab.connect(
                ends,
                if n < stalled {
                    Fate::Stalls
                } else {
                    Fate::Stays
                },
            )
        });
        lab.run(40, |lab| lab.connect(ends, Fate::Works));
        let expected = format!("shop/db:80: {stalled}0 % of open connections stall");
        assert_matches!(&lab.texts()[..], [one] if one.starts_with(&expected), "{:?}",
            lab.texts());
        lab.connections.clear();
        lab.run(10, |_| ());
        assert_eq!(lab.texts(), [""; 0]);
    }
}

#[test]
fn datagrams_without_an_answer_fail_only_where_answers_are_expected() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(OUTSIDE), ip(OUTSIDE)];
    lab.send(ends, (UDP, 123), Fate::Works);
    lab.run(30, |lab| lab.send(ends, (UDP, 123), Fate::TimesOut));
    assert_eq!(lab.rows(), [""; 0]);
    lab.run(30, |lab| lab.send(ends, (UDP, 53), Fate::TimesOut));
    assert!(lab.texts()[0].contains("of lookups get no answer"));
}

#[test]
fn denied_connections_are_counted_and_left_to_the_node_that_denies_them() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
    lab.denies = true;
    lab.run(30, |lab| lab.connect(ends, Fate::TimesOut));
    assert!(lab.is_spotless());
    assert_eq!(lab.tables[0].failures.outcomes["denied"], 28);
}

#[test]
fn rejection_is_a_denial_only_if_the_policies_agree() {
    for denies in [true, false] {
        let mut lab = Lab::new(10);
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
        lab.denies = denies;
        lab.run(30, |lab| lab.connect(ends, Fate::Rejected));
        assert_eq!(lab.is_spotless(), denies);
        let denied = lab.tables[0].failures.outcomes.get("denied");
        assert_eq!(denied.is_some_and(|count| *count > 0), denies);
    }
}

#[test]
fn refusals_over_ipv6_are_no_problem_if_the_client_falls_back() {
    for falls_back in [true, false] {
        let mut lab = Lab::new(10);
        let [web, db] = [lab.start("web", 1), lab.start("db", 2)];
        let six = ["fd32::1", "fd32::2"].map(ip);
        for (pod, address) in lab.cluster.pods.iter_mut().zip(six) {
            Arc::make_mut(pod).addresses.push(address);
        }
        lab.run(30, |lab| {
            lab.connect([six[0], six[1], six[1]], Fate::Refused);
            (0..u8::from(falls_back)).for_each(|_| lab.connect([web, db, db], Fate::Works));
        });
        let found = lab.texts().concat();
        assert_eq!(
            found.contains("over IPv6 are refused"),
            !falls_back,
            "{found}"
        );
    }
}

#[test]
fn ended_pod_is_named_and_its_successor_is_not_blamed() {
    let mut lab = Lab::new(10);
    let (client, server) = (lab.start("web", 1), lab.start("db", 2));
    let search = |lab: &mut Lab| {
        let now = lab.now * SECOND;
        lab.tables[0].log(Logged::Search { client, server }, 1, now);
    };
    // These searches are answered.
    lab.run(60, |lab| {
        (0..u8::from(lab.now % 4 == 0)).for_each(|_| search(lab))
    });
    assert!(lab.is_spotless());
    lab.stop(server);
    lab.run(600, search);
    assert!(lab.texts()[0].starts_with("shop/db: 100 % of connections go to a pod that has ended"));
    lab.cluster
        .pods
        .push(pod("shop/new", "node-2", &server.to_string()));
    lab.run(10, |_| ());
    let past = past_problems(&lab.survey(), 60);
    assert_eq!(
        (lab.texts().len(), past[0].server.as_deref()),
        (0, Some("shop/db"))
    );
}

#[test]
fn datagrams_that_follow_an_old_entry_to_an_ended_pod_fail() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("dns", 2)];
    lab.send(ends, (UDP, 53), Fate::Stays);
    lab.run(30, |_| ());
    lab.stop(ends[2]);
    lab.run(200, |_| ());
    assert!(
        lab.texts()[0].starts_with("shop/dns:53/udp: 100 % of lookups go to a pod that has ended")
    );
}

#[test]
fn next_pod_with_an_address_inherits_no_attempt() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(OUTSIDE), ip(OUTSIDE)];
    lab.run(20, |lab| lab.connect(ends, Fate::TimesOut));
    lab.stop(ends[0]);
    lab.cluster
        .pods
        .push(pod("shop/new", "node-1", &ends[0].to_string()));
    lab.run(10, |_| ());
    assert_eq!([lab.texts(), lab.rows()], [[""; 0]; 2]);
}

#[test]
fn i6_scan_is_bounded_and_hides_no_other_client() {
    let mut lab = Lab::new(10);
    let [scanner, web, db] = ["scanner", "web", "db"].map(|name| lab.start(name, 1));
    lab.run(1300, |lab| {
        (0..20).for_each(|_| lab.send([scanner, db, db], (TCP, lab.opened), Fate::Refused));
        (0..u8::from(lab.now < 30)).for_each(|_| lab.connect([web, db, db], Fate::Refused));
    });
    assert_matches!(&lab.texts()[..], [one] if one.contains("port scan"));
    let all = lab.tables[0].sums().failures(Some(3600), lab.now * SECOND);
    assert!(all.len() <= 1024 + 64 && all.iter().any(|one| one.from.address == web));
    assert!(all.iter().all(|one| one.failure == Failure::Refused));
    assert!(lab.tables[0].failures.omitted > 0);
}

#[test]
fn i6_crawler_leaves_room_for_the_share_of_other_clients() {
    let mut lab = Lab::new(10);
    let [crawler, web, good, bad] = ["crawler", "web", "api", "api"].map(|name| lab.start(name, 1));
    for [high, low] in (0..9000).map(u16::to_be_bytes) {
        let server = IpAddr::from([198, 18, high, low]);
        lab.connect([crawler, server, server], Fate::Works);
    }
    lab.run(30, |lab| {
        lab.connect([web, ip(SERVICE), good], Fate::Works);
        lab.connect([web, ip(SERVICE), bad], Fate::Refused);
    });
    assert!(lab.texts()[0].starts_with("shop/api:80: 50 %"));
    assert_eq!(lab.tables[0].failures.omitted, 9000 - 4096);
}

#[test]
fn many_rejections_count_once() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(OUTSIDE), ip(OUTSIDE)];
    lab.run(70, |lab| {
        (0..300).for_each(|_| lab.connect(ends, Fate::Rejected))
    });
    let outcomes = &lab.tables[0].failures.outcomes;
    assert_eq!((outcomes["rejected"], outcomes["no_answer"]), (21_000, 0));
}

#[test]
fn lookups_fail_whatever_port_their_service_forwards_to() {
    let mut lab = Lab::new(10);
    let ends = [lab.start("web", 1), ip(SERVICE), lab.start("dns", 2)];
    lab.run(30, |lab| {
        lab.send(ends, (UDP, 5353), Fate::TimesOut);
        lab.connections.last_mut().unwrap().2.asked_port = 53;
    });
    let found = lab.texts().concat();
    assert!(
        found.starts_with("shop/dns:5353/udp: 100 %")
            && found.ends_with("shop/dns-5d9-p2 5353/udp"),
        "{found}"
    );
}

#[test]
fn customers_stall_if_many_give_up_and_not_if_they_vanish() {
    for (phase, working, is_problem) in [
        (Phase::Abandoned, 0, true),
        (Phase::Abandoned, 50, false),
        (Phase::Open, 0, false),
    ] {
        let mut lab = Lab::new(10);
        lab.packet_bytes = 1450;
        let ends = [ip(OUTSIDE), ip(NODE[0]), lab.start("api", 2)];
        for _ in 0..5 {
            lab.connect(ends, Fate::Stalls);
            let (_, _, one, _) = lab.connections.last_mut().unwrap();
            (one.phase, one.unacknowledged) = (phase, [false, true]);
        }
        lab.run(40, |lab| {
            (0..working).for_each(|_| lab.connect(ends, Fate::Works))
        });
        let names_mtu = Vec::from_iter(lab.texts().iter().map(|text| text.contains("MTU")));
        assert_eq!(
            names_mtu,
            vec![true; is_problem.into()],
            "{phase:?}, {working}"
        );
    }
}

#[test]
fn share_of_stalls_follows_the_present() {
    for pace in [2, 10, 20] {
        let mut lab = Lab::new(pace);
        let ends = [lab.start("web", 1), ip(SERVICE), lab.start("db", 2)];
        lab.connect(ends, Fate::Stalls);
        (0..9).for_each(|_| lab.connect(ends, Fate::Stays));
        lab.run(60, |_| ());
        lab.connections.truncate(1);
        lab.run(20, |_| ());
        assert!(lab.texts()[0].contains("100 %"), "{pace}");
        lab.connections.clear();
        lab.run(20, |_| ());
        let past = past_problems(&lab.survey(), 3600);
        assert_eq!((lab.texts().len(), past.len()), (0, 1), "{pace}");
    }
}
