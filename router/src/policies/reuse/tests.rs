use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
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
    /// It applies the last announcement, but this node does not hear of it.
    Overhear(usize),
    /// It is back, but has read nothing yet.
    Return(usize),
    /// It applies the last announcement, and acknowledges it.
    CatchUp(usize),
    /// This router starts again from its file, and misses all others at first.
    Restart,
}

/// Another node.
#[derive(Debug, Clone, Default)]
struct Other {
    rules: Pods,
    acked: u64,
    is_away: bool,
    is_stuck: bool,
    /// Whether it runs weft 0.4.
    is_old: bool,
}

/// With one a second, they take less than [`MAX_DETECTION_TIME`].
fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        12 => (0..3_u8, proptest::option::of(1..4_u64)).prop_map(|(at, is)| Event::Pod(at, is)),
        2 => (0..3_usize).prop_map(Event::Hang),
        2 => (0..3_usize).prop_map(Event::Away),
        2 => (0..3_usize).prop_map(Event::Return),
        2 => (0..3_usize).prop_map(Event::Overhear),
        4 => (0..3_usize).prop_map(Event::CatchUp),
        1 => Just(Event::Restart),
    ];
    vec(event, 0..40)
}

fn follow(reuse: &mut Reuse, pods: &Pods, others: &[Other], now: Instant) {
    let peers = (0..).zip(others).map(|(id, other)| {
        let (is_away, acked) = (other.is_away, (!other.is_old).then_some(other.acked));
        (PeerId([id; 8]), PeerState { is_away, acked })
    });
    reuse.update(
        pods.values().copied().collect(),
        &peers.collect(),
        Vec::new,
        now,
    );
}

fn restart(reuse: &Reuse, now: Instant) -> Reuse {
    let file = serde_json::to_vec(&reuse.saved()).unwrap();
    let random = 2 * reuse.sequence + 1000;
    Reuse::new(serde_json::from_slice(&file).unwrap(), None, random, now)
}

fn pod(identity: u64) -> Pods {
    let (address, container) = (IpAddr::from([10, 32, 0, 2]), identity);
    Pods::from([(
        address,
        Owner {
            address,
            container,
            identity,
        },
    )])
}

fn kept_from(reuse: &Reuse, id: u8) -> BTreeSet<IpAddr> {
    let absences = reuse.absences.iter();
    let own = absences.filter(|one| one.peers.contains(&[id; 8]));
    own.flat_map(|one| reuse.reused(one)).collect()
}

proptest! {
    #[test]
    fn pod_is_kept_from_each_node_that_mistakes_it_until_that_acknowledges(events in events()) {
        let (mut reuse, mut now) = (Reuse::default(), Instant::now());
        let (mut pods, mut others) = (Pods::new(), vec![Other::default(); 3]);
        for (container, event) in (1..).zip(events) {
            match event {
                Event::Pod(at, identity) => {
                    let address = IpAddr::from([10, 32, 0, at]);
                    pods.remove(&address);
                    let owner = |identity| (address, Owner { address, container, identity });
                    pods.extend(identity.map(owner));
                }
                Event::Hang(id) => others[id].is_stuck = true,
                Event::Away(id) => (others[id].is_away, others[id].is_stuck) = (true, true),
                Event::Overhear(id) => others[id].rules = pods.clone(),
                Event::Return(id) => others[id].is_away = false,
                Event::CatchUp(id) => (others[id].is_away, others[id].is_stuck) = (false, false),
                Event::Restart => {
                    reuse = restart(&reuse, now);
                    let away = Other { is_away: true, ..Other::default() };
                    follow(&mut reuse, &pods, &vec![away; 3], now);
                }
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
                    (other.rules, other.acked) = (pods.clone(), reuse.sequence().unwrap_or(other.acked));
                }
            }
            for (id, _) in (0..).zip(&others).filter(|(_, other)| !other.is_stuck) {
                prop_assert_eq!(kept_from(&reuse, id), BTreeSet::new());
            }
            now += MAX_SPREAD_TIME;
        }
    }
}

#[test]
fn router_that_is_missed_late_may_have_a_pod_that_has_ended() {
    let present = [Other::default()];
    let away = [Other {
        is_away: true,
        ..Other::default()
    }];
    for (missed_after, is_kept) in [(MAX_DETECTION_TIME / 2, true), (MAX_DETECTION_TIME, false)] {
        let (mut reuse, start) = (Reuse::default(), Instant::now());
        follow(&mut reuse, &pod(1), &present, start);
        follow(&mut reuse, &Pods::new(), &present, start);
        follow(&mut reuse, &Pods::new(), &away, start + missed_after);
        follow(&mut reuse, &pod(2), &away, start + MAX_DETECTION_TIME * 2);
        assert_eq!(!kept_from(&reuse, 0).is_empty(), is_kept);
    }
}

#[test]
fn last_release_is_separated_once_it_is_missed() {
    let (mut reuse, start) = (Reuse::default(), Instant::now());
    let mut old = [Other {
        is_old: true,
        ..Other::default()
    }];
    follow(&mut reuse, &pod(1), &old, start);
    follow(&mut reuse, &pod(2), &old, start);
    assert!(kept_from(&reuse, 0).is_empty());
    old[0].is_away = true;
    follow(&mut reuse, &pod(2), &old, start + MAX_DETECTION_TIME / 2);
    assert!(!kept_from(&reuse, 0).is_empty());
}

#[test]
fn peer_that_never_acknowledges_costs_bounded_memory() {
    let (mut reuse, mut now) = (Reuse::default(), Instant::now());
    let mut others = [Other::default()];
    for identity in 1..200 {
        follow(&mut reuse, &pod(identity), &others, now);
        now += MAX_SPREAD_TIME;
    }
    let known = reuse.absences.iter().map(|absence| absence.known.len());
    assert!(known.sum::<usize>() <= 2 * MAX_ABSENCES);

    // An older number still ends the absences up to it.
    others[0].acked = reuse.absences[MAX_ABSENCES - 2].sequence;
    follow(&mut reuse, &pod(199), &others, now);
    assert_eq!(reuse.absences.len(), 1);
}

#[test]
fn fixed_address_of_another_node_is_kept_from_a_third_until_it_acknowledges() {
    const FIXED: &str = "10.32.0.50";
    const SERVER: &str = "10.40.0.2";
    let node = |number: u8, pods: &[(&str, &str)]| {
        let mut node = Snapshot::new(format!("n{number}").parse().unwrap(), range(), false);
        node.set_policies(|own| own.exist = true);
        for (namespace, address) in pods {
            let (attachment, pod) = own_pod(namespace, "pod", address);
            node.add_pod(attachment, pod);
        }
        node
    };
    let of = |number, pods: &[_]| announced(number, node(number, pods).announcements());
    for (namespace, is_kept) in [("guest", true), ("trusted", false)] {
        let (fixed, now) = ("10.32.0.0/16".parse().ok(), Instant::now());
        let mut reuse = Reuse::new(Saved::default(), fixed, 70, now);
        let mut follow = |own: &Snapshot, acked| {
            let acks = [2, 3].map(|number| (PeerId([number; 8]), acked)).into();
            let separated = reuse.follow(&Arc::new(own.clone()), (&acks, &[]), now);
            (separated, reuse.sequence().unwrap_or_default())
        };
        let mut own = node(1, &[]);
        own.update_peers([of(2, &[("trusted", FIXED)]), of(3, &[("db", SERVER)])]);
        follow(&own, 0);
        own.update_peers([of(2, &[])]);
        follow(&own, 0);
        let (attachment, pod) = own_pod(namespace, "pod", FIXED);
        own.add_pod(attachment, pod);
        let own_address: IpAddr = FIXED.parse().unwrap();
        let separated = Separated {
            reused: [own_address].into(),
            closed: range().networks().collect(),
            open: [own_address.into()].into(),
        };
        let expected = Vec::from_iter(is_kept.then_some(separated));
        let (found, sequence) = follow(&own, 0);
        assert_eq!(found, expected);
        assert_eq!(follow(&own, sequence + 1).0, expected);
        assert_eq!(follow(&own, sequence).0, []);
    }
}

#[test]
fn reused_address_reaches_only_what_is_known_to_be_on_nodes_that_have_caught_up() {
    let id = |number| PeerId([number; 8]);
    let mut own = Snapshot::new("n1".parse().unwrap(), range(), false);
    // Node 2 is reachable and lags. Nodes 3 and 4 have caught up, but node 4 has gone away since.
    for number in [2, 3, 4] {
        let mut node = Snapshot::new(format!("n{number}").parse().unwrap(), range(), false);
        let (attachment, pod) = own_pod("db", "pod", &format!("10.32.{number}.2"));
        node.add_pod(attachment, pod);
        node.set_addresses([[IpAddr::from([192, 0, 2, number])].into(), [].into()]);
        own.update_peers([announced(number, node.announcements())]);
    }
    let owned = [2, 3].map(|number| OwnedRange {
        first: [10, 32, number, 0].into(),
        last: [10, 32, number, 255].into(),
        owner: wire::Owner::Peer(id(number)),
        is_block: true,
    });
    let found = Separated::new(BTreeSet::new(), &[id(2)].into(), &own, &owned);
    for (address, is_reached) in [
        ("10.32.2.2", false),
        ("10.32.2.99", false),
        ("192.0.2.2", false),
        ("10.32.9.9", false),
        ("10.32.3.99", true),
        ("10.32.4.2", true),
        ("192.0.2.3", true),
        ("203.0.113.9", true),
    ] {
        let address: IpAddr = address.parse().unwrap();
        let has = |set: &BTreeSet<IpNet>| set.iter().any(|one| one.contains(&address));
        assert_eq!(
            has(&found.open) || !has(&found.closed),
            is_reached,
            "{address}"
        );
    }
}

#[test]
fn fixed_address_is_kept_from_an_absent_node_if_its_former_pod_may_have_been_missed() {
    let away = Other {
        is_away: true,
        ..Other::default()
    };
    let former = Vec::from_iter(pod(1).into_values());
    for (others, moved, is_kept) in [
        ([away.clone(), Other::default()], Vec::new(), false),
        ([away.clone(), Other::default()], former, true),
        ([away.clone(), away], Vec::new(), true),
    ] {
        let (fixed, now) = ("10.32.0.0/16".parse().ok(), Instant::now());
        let mut reuse = Reuse::new(Saved::default(), fixed, 70, now);
        follow(&mut reuse, &Pods::new(), &others, now);
        reuse.end_owners(moved, now);
        follow(&mut reuse, &pod(2), &others, now + MAX_DETECTION_TIME);
        assert_eq!(!kept_from(&reuse, 0).is_empty(), is_kept);
    }
}
