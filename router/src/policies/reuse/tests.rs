use std::iter::empty;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::inventory::News;
use crate::inventory::tests::{announced, own_pod, range};

type Pods = BTreeMap<IpAddr, Owner>;

#[derive(Debug, Clone)]
enum Event {
    /// A pod with this identity starts at an address, or its pod ends.
    Pod(u8, Option<u64>),
    /// A router stops applying announcements.
    Hang(usize),
    /// It is missed.
    Away(usize),
    /// It is back, but has read nothing yet.
    Return(usize),
    /// It applies the last announcement, and answers its question.
    CatchUp(usize),
}

/// Another node.
#[derive(Debug, Clone, Default)]
struct Other {
    rules: Pods,
    answer: Option<u64>,
    is_away: bool,
    is_stuck: bool,
}

/// With one a second, they take less than [`UNNOTICED`].
fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        6 => (0..3_u8, proptest::option::of(0..3_u64)).prop_map(|(at, is)| Event::Pod(at, is)),
        1 => (0..3_usize).prop_map(Event::Hang),
        1 => (0..3_usize).prop_map(Event::Away),
        1 => (0..3_usize).prop_map(Event::Return),
        2 => (0..3_usize).prop_map(Event::CatchUp),
    ];
    vec(event, 0..40)
}

fn follow(reuse: &mut Reuse, pods: &Pods, others: &[Other], now: Instant) {
    let judges = (0..).zip(others).map(|(id, other)| {
        let judge = match other.answer {
            _ if other.is_away => Judge::Away,
            Some(answer) if answer == reuse.question => Judge::Confirmed,
            _ => Judge::Unconfirmed,
        };
        (PeerId([id; 8]), judge)
    });
    let judges = judges.collect();
    let is_new = reuse.set_owners(pods.values().copied().collect(), Vec::new(), now);
    reuse.set_judges(&judges, is_new, empty(), now);
}

fn kept_from(reuse: &Reuse, id: u8) -> BTreeSet<IpAddr> {
    let absences = reuse.absences.iter();
    let own = absences.filter(|one| one.peers.contains(&[id; 8]));
    own.flat_map(|one| reuse.reused(one)).collect()
}

proptest! {
    #[test]
    fn pod_is_kept_from_each_node_that_mistakes_it_until_that_answers(events in events()) {
        let (mut reuse, mut now) = (Reuse::default(), Instant::now());
        let (mut pods, mut others) = (Pods::new(), vec![Other::default(); 3]);
        for (interface, event) in (0..).zip(events) {
            match event {
                Event::Pod(at, identity) => {
                    let address = IpAddr::from([10, 32, 0, at]);
                    pods.remove(&address);
                    let owner = |identity| (address, Owner { address, interface, identity });
                    pods.extend(identity.map(owner));
                }
                Event::Hang(id) => others[id].is_stuck = true,
                Event::Away(id) => (others[id].is_away, others[id].is_stuck) = (true, true),
                Event::Return(id) => others[id].is_away = false,
                Event::CatchUp(id) => (others[id].is_away, others[id].is_stuck) = (false, false),
            }
            for _ in 0..2 {
                follow(&mut reuse, &pods, &others, now);
                for (id, other) in (0..).zip(&others) {
                    let mistaken = other.rules.values().filter(|known| {
                        pods.get(&known.address).is_some_and(|is| is.identity != known.identity)
                    });
                    let mistaken: BTreeSet<_> = mistaken.map(|known| known.address).collect();
                    prop_assert!(mistaken.is_subset(&kept_from(&reuse, id)), "{id}: {reuse:?}");
                }
                for other in others.iter_mut().filter(|other| !other.is_stuck) {
                    (other.rules, other.answer) = (pods.clone(), reuse.question());
                }
            }
            for (id, _) in (0..).zip(&others).filter(|(_, other)| !other.is_stuck) {
                prop_assert_eq!(kept_from(&reuse, id), BTreeSet::new());
            }
            now += SPREAD;
        }
    }
}

#[test]
fn router_that_is_missed_late_may_have_a_pod_that_has_ended() {
    let address = IpAddr::from([10, 32, 0, 2]);
    let pods = |identity| {
        let interface = identity;
        let owner = Owner {
            address,
            interface,
            identity,
        };
        Pods::from([(address, owner)])
    };
    let present = [Other::default()];
    let away = [Other {
        is_away: true,
        ..Other::default()
    }];
    for (missed_after, is_kept) in [(UNNOTICED / 2, true), (UNNOTICED, false)] {
        let (mut reuse, start) = (Reuse::default(), Instant::now());
        follow(&mut reuse, &pods(1), &present, start);
        follow(&mut reuse, &Pods::new(), &present, start);
        follow(&mut reuse, &Pods::new(), &away, start + missed_after);
        let file = serde_json::to_vec(reuse.absences()).unwrap();
        let mut restarted = Reuse::new(serde_json::from_slice(&file).unwrap(), None, 7);
        follow(&mut restarted, &pods(2), &away, start + UNNOTICED * 2);
        assert_eq!(kept_from(&restarted, 0).contains(&address), is_kept);
    }
}

#[test]
fn fixed_address_of_another_node_is_kept_from_a_third_until_it_answers() {
    const FIXED: &str = "10.32.0.50";
    const SERVER: &str = "10.40.0.2";
    let node = |number: u8, pods: &[(&str, &str)]| {
        let mut node = Snapshot::new(format!("n{number}").parse().unwrap(), range(), false);
        node.set_has_policies(true);
        for (namespace, address) in pods {
            let (attachment, pod) = own_pod(namespace, "pod", address);
            node.add_pod(attachment, pod);
        }
        node
    };
    let of = |number, pods: &[_]| announced(number, node(number, pods).announcements());
    for (namespace, is_kept) in [("guest", true), ("trusted", false)] {
        let mut reuse = Reuse::new(Vec::new(), "10.32.0.0/16".parse().ok(), 7);
        let mut follow = |own: &mut Snapshot| {
            let separated = reuse.follow(&Arc::new(own.clone()), Instant::now());
            if own.question() != reuse.question() {
                own.set_question(reuse.question());
            }
            separated
        };
        let mut own = node(1, &[]);
        own.update_peers([of(2, &[("trusted", FIXED)]), of(3, &[("db", SERVER)])]);
        follow(&mut own);
        own.update_peers([of(2, &[])]);
        follow(&mut own);
        let (attachment, pod) = own_pod(namespace, "pod", FIXED);
        own.add_pod(attachment, pod);
        let [reused, unaware] = [FIXED, SERVER].map(|text| [text.parse().unwrap()].into());
        let expected = Vec::from_iter(is_kept.then_some(Separated { reused, unaware }));
        assert_eq!(follow(&mut own), expected);

        let question = own.question().unwrap_or_default();
        own.update_peers([(PeerId([3; 8]), News::Answer(question + 1))]);
        assert_eq!(follow(&mut own), expected);
        own.update_peers([(PeerId([3; 8]), News::Answer(question))]);
        assert_eq!(follow(&mut own), []);
    }
}
