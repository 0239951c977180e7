//! Two nodes with their devices and a network between them, in virtual time.

use std::sync::Arc;

use proptest::prelude::*;

use super::path::{NO_ANSWER_TIMEOUT, NO_LINK_TIMEOUT};
use super::*;
use crate::kernel_path::schedule::{BATCH_SIZE, WAITING_PERIOD};
use crate::timing::LINK_GRACE_PERIOD;

const STEP: Duration = Duration::from_millis(50);
const S: fn(u64) -> Duration = Duration::from_secs;
const NOTHING: &[Duration] = &[];

/// What a router's links say about its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkIs {
    Clear,
    Encrypted,
    Down,
    Unprobed,
}

/// A machine: its device stays when the router ends.
struct Machine {
    /// `None` while no router runs.
    paths: Option<VxlanPaths>,
    started: Duration,
    device: Members,
    /// Whether its settings allow no device.
    is_closed: bool,
}

struct World {
    now: Duration,
    machines: [Machine; 2],
    link: LinkIs,
    /// Whether each machine's frames reach the other one's device.
    passes: [bool; 2],
    /// The address from which each machine sends, and whether frames reach a second one.
    sources: [IpAddr; 2],
    second_passes: bool,
    /// When a pod's frame was lost.
    lost: Vec<Duration>,
    rounds: usize,
}

fn id(n: usize) -> PeerId {
    PeerId([u8::try_from(n).unwrap() + 1; 8])
}

fn name() -> PeerName {
    "peer".parse().unwrap()
}

fn facts(eligibility: Eligibility) -> PeerFacts {
    let name = name();
    PeerFacts { name, eligibility }
}

fn address(n: usize) -> IpAddr {
    IpAddr::from([192, 0, 2, u8::try_from(n).unwrap()])
}

/// Each machine has a second address.
fn vtep(n: usize) -> Vtep {
    Vtep {
        router: SocketAddr::new(address(n), 6784),
        sources: Arc::new([address(n), address(n + 100)].into()),
    }
}

impl World {
    fn new() -> Self {
        let machine = |n| Machine {
            paths: Some(VxlanPaths::new(id(n), 6786, BTreeMap::new())),
            started: Duration::ZERO,
            device: Members::default(),
            is_closed: false,
        };
        Self {
            now: Duration::ZERO,
            machines: [0, 1].map(machine),
            link: LinkIs::Clear,
            passes: [true; 2],
            sources: [0, 1].map(address),
            second_passes: true,
            lost: Vec::new(),
            rounds: 0,
        }
    }

    fn settled() -> Self {
        let mut world = Self::new();
        world.run(S(2));
        assert_eq!(world.used(), [true; 2]);
        world
    }

    fn start(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        let left = machine.device.in_use().filter(|_| !machine.is_closed);
        let left = left.map(|(id, vtep)| (id, vtep.clone())).collect();
        machine.paths = Some(VxlanPaths::new(id(n), 6786, left));
        machine.started = self.now;
    }

    /// Calls the machine's router with its own clock, and gives the device its members.
    fn call<R>(
        &mut self,
        n: usize,
        call: impl FnOnce(&mut VxlanPaths, Duration) -> R,
    ) -> Option<R> {
        let machine = &mut self.machines[n];
        let paths = machine.paths.as_mut()?;
        let result = call(paths, self.now - machine.started);
        assert_eq!(
            paths.has(&machine.device),
            paths.members() == machine.device
        );
        machine.device = paths.members();
        Some(result)
    }

    fn has_link(&self) -> bool {
        let is_up = |machine: &Machine| machine.paths.is_some() && self.now > machine.started;
        !matches!(self.link, LinkIs::Down | LinkIs::Unprobed) && self.machines.iter().all(is_up)
    }

    fn reaches_device(&self, n: usize) -> bool {
        self.passes[n] && self.machines[1 - n].device.admitted.contains_key(&id(n))
    }

    fn step(&mut self, n: usize) {
        let eligibility = match self.link {
            LinkIs::Unprobed => Eligibility::LinkUnprobed,
            _ if !self.has_link() && !self.machines[n].is_closed => Eligibility::NoLink,
            _ if self.machines.iter().any(|one| one.is_closed) => {
                Eligibility::Forbidden(Reason::Userspace)
            }
            LinkIs::Clear => Eligibility::Allowed(vtep(1 - n)),
            LinkIs::Encrypted | LinkIs::Down => Eligibility::KeepOnly(Reason::Encrypted),
        };
        let rounds = self.call(n, |paths, now| {
            paths.update([(id(1 - n), facts(eligibility))].into(), now);
            paths.handle_timeout(now);
            std::iter::from_fn(|| paths.poll_transmit()).collect::<Vec<_>>()
        });
        for round in rounds.unwrap_or_default() {
            self.rounds += 1;
            let offer = KernelProbe::Offer(round.offer);
            self.call(1 - n, |paths, now| {
                paths.received(id(n), address(n), offer, now)
            });
            let source = self.sources[1 - n];
            let is_open = |asked| asked == address(1 - n) || asked == source && self.second_passes;
            if round.device.is_some_and(is_open) && self.reaches_device(n) {
                let answer = KernelProbe::Answer(device_mac(id(1 - n)));
                self.call(n, |paths, now| {
                    paths.received(id(1 - n), source, answer, now)
                });
            }
        }
        let arrives = match self.used()[n] {
            true => self.reaches_device(n),
            false => self.has_link(),
        };
        self.lost.extend((!arrives).then_some(self.now));
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            self.step(0);
            self.step(1);
        }
    }

    fn used(&self) -> [bool; 2] {
        [0, 1].map(|n| !self.machines[n].device.used.is_empty())
    }

    fn reason(&mut self, n: usize) -> String {
        let view = self.call(n, |paths, now| {
            BTreeMap::from_iter(paths.views(now)).remove(&id(1 - n))
        });
        let reason = view.flatten().unwrap().reason;
        reason.map_or_else(String::new, |reason| reason.describe(&name()))
    }
}

#[test]
fn the_path_is_used_only_if_both_directions_pass() {
    for passes in [[true, true], [true, false], [false, true], [false, false]] {
        let mut world = World::new();
        world.passes = passes;
        world.run(S(30));
        assert_eq!(world.used(), [passes == [true; 2]; 2], "{passes:?}");
        assert_eq!(world.lost, NOTHING, "{passes:?}");
        let expected = match passes {
            [true, true] => "",
            [true, false] => "peer cannot use it: see weft status links there",
            [false, _] => {
                "no answer to full-size frames on UDP 6786: a firewall may close that port"
            }
        };
        assert_eq!(world.reason(0), expected);
        // Whatever the result is, an idle pair becomes quiet.
        world.run(WAITING_PERIOD);
        world.rounds = 0;
        world.run(S(100));
        assert!(world.rounds <= 45, "{passes:?}: {}", world.rounds);
        world.passes = [true; 2];
        world.run(S(11));
        assert_eq!((world.used(), &world.lost[..]), ([true; 2], NOTHING));
    }
}

#[test]
fn i7_nobody_notices_a_restart() {
    for which in [&[0][..], &[1], &[0, 1]] {
        for away in [0, 5, 2000] {
            let mut world = World::settled();
            for n in which {
                world.machines[*n].paths = None;
            }
            world.run(S(away));
            // With a password, a link begins encrypted.
            world.link = LinkIs::Encrypted;
            which.iter().for_each(|n| world.start(*n));
            world.run(S(3));
            world.link = LinkIs::Clear;
            world.run(S(40));
            assert_eq!((world.used(), &world.lost[..]), ([true; 2], NOTHING));
        }
    }
}

#[test]
fn a_busy_path_that_fails_is_left_soon_and_tried_again() {
    for blocked in [0, 1] {
        let mut world = World::settled();
        let failed = world.now;
        world.passes[blocked] = false;
        world.call(blocked, |paths, now| paths.busy(id(1 - blocked), now));
        world.run(S(20));
        assert_eq!(world.used(), [false; 2]);
        assert!(*world.lost.last().unwrap() < failed + S(3) + STEP);
        world.lost.clear();
        world.passes[blocked] = true;
        world.run(S(11));
        assert_eq!((world.used(), &world.lost[..]), ([true; 2], NOTHING));
    }
}

#[test]
fn a_restarted_router_waits_for_late_answers_but_not_for_ever() {
    let mut world = World::settled();
    world.passes[0] = false;
    world.start(0);
    world.run(S(5));
    assert_eq!(world.used(), [true; 2]);
    world.run(S(3));
    assert_eq!(world.used(), [false; 2]);
}

#[test]
fn after_a_failed_check_the_pause_doubles() {
    let mut world = World::settled();
    for pause in [30, 60, 120] {
        world.call(0, |paths, now| paths.check_failed(id(1), now));
        world.run(S(pause - 1));
        assert_eq!(
            (world.used(), &*world.reason(0)),
            ([false; 2], "pods' packets were lost on it")
        );
        world.run(S(2));
        assert_eq!(world.used(), [true; 2]);
    }
    assert_eq!(world.lost, NOTHING);
}

#[test]
fn a_pause_ends_soon_if_the_path_was_not_the_cause() {
    for is_outage in [false, true] {
        let mut world = World::settled();
        world.passes = [!is_outage; 2];
        for second in 0..8 {
            if second == 0 || !is_outage {
                world.call(0, |paths, now| paths.check_failed(id(1), now));
            }
            world.run(S(1));
            assert_eq!(world.used(), [false; 2]);
        }
        world.passes = [true; 2];
        world.run(S(6));
        assert_eq!(world.used(), [true; 2]);
    }
}

#[test]
fn a_suspended_path_stays_admitted_and_returns_at_once() {
    for mut world in [World::new(), World::settled()] {
        world.call(0, |paths, now| paths.suspend(Some("no".to_owned()), now));
        world.run(S(20));
        assert_eq!((world.used(), &*world.reason(0)), ([false; 2], "no"));
        assert!(world.reaches_device(0) && world.reaches_device(1));
        world.call(0, |paths, now| paths.suspend(None, now));
        world.run(STEP * 2);
        assert_eq!((world.used(), &world.lost[..]), ([true; 2], NOTHING));
    }
}

/// The peer may have lost the password, or its trust in the subnet.
#[test]
fn i4_a_path_ends_if_a_running_router_has_no_clear_link() {
    for (link, limit) in [
        (LinkIs::Encrypted, LINK_GRACE_PERIOD),
        (LinkIs::Down, NO_LINK_TIMEOUT),
    ] {
        let mut world = World::settled();
        world.link = link;
        world.run(limit - S(1));
        assert_eq!(world.used(), [true; 2]);
        world.run(S(3) + NO_ANSWER_TIMEOUT);
        assert!(
            world
                .machines
                .iter()
                .all(|one| one.device == Members::default())
        );
    }
}

#[test]
fn a_path_is_not_judged_by_a_link_that_waits_for_its_first_probe() {
    for wait in [1, 29, 45, 500] {
        for (link, stays) in [(LinkIs::Clear, true), (LinkIs::Down, false)] {
            let mut world = World::settled();
            // The mesh does not know the peer at first.
            world.link = LinkIs::Down;
            world.start(0);
            world.start(1);
            world.run(S(5));
            (world.link, world.rounds) = (LinkIs::Unprobed, 0);
            world.run(S(wait));
            assert!(world.rounds as u64 <= 10 + wait / 4, "{}", world.rounds);
            world.link = link;
            world.run(NO_LINK_TIMEOUT - S(1));
            assert_eq!((world.used(), &world.lost[..]), ([true; 2], NOTHING));
            world.run(S(3) + NO_ANSWER_TIMEOUT);
            assert_eq!(world.used(), [stays; 2], "after {wait} s");
        }
    }
}

#[test]
fn a_path_stays_until_a_large_cluster_has_greeted_the_peer() {
    for count in [1, 100, 1000, 5000] {
        let peer = |n: usize| PeerId((n as u64).to_be_bytes());
        let left = (0..count).map(|n| (peer(n), vtep(1))).collect();
        let mut paths = VxlanPaths::new(id(0), 6786, left);
        let end = LINK_GRACE_PERIOD + LinkTiming::greeting_spread(count);
        let is_used = [S(0), end - STEP, end].map(|now| {
            let known = [(peer(0), facts(Eligibility::KeepOnly(Reason::Encrypted)))];
            paths.update_only(BTreeSet::new(), known.into(), now);
            paths.members().in_use().any(|(id, _)| id == peer(0))
        });
        assert_eq!(is_used, [true, true, false], "{count} peers");
    }
}

#[test]
fn the_address_from_which_a_peer_sends_is_tested() {
    for is_open in [false, true] {
        let mut world = World::new();
        (world.sources[1], world.second_passes) = (address(101), is_open);
        world.run(S(5));
        assert_eq!(world.used(), [is_open; 2]);
        // The second address moves away.
        world.sources[1] = address(1);
        world.run(S(40));
        assert_eq!(world.used(), [true; 2]);
    }
}

#[test]
fn a_side_that_closes_the_path_tells_the_other_one() {
    for n in [0, 1] {
        let mut world = World::settled();
        let round = world.call(n, |paths, now| {
            paths.close_all(&Reason::Departed, now);
            paths.handle_timeout(now);
            paths.poll_transmit()
        });
        let offer = KernelProbe::Offer(round.flatten().unwrap().offer);
        world.call(1 - n, |paths, now| {
            paths.received(id(n), address(n), offer, now)
        });
        assert_eq!(world.used(), [false; 2]);
    }
}

#[test]
fn a_machine_that_is_gone_or_replaced_is_no_longer_admitted() {
    let mut world = World::settled();
    world.machines[1].paths = None;
    world.machines[1].device = Members::default();
    world.run(NO_ANSWER_TIMEOUT + S(2));
    assert_eq!(world.machines[0].device, Members::default());

    let left = || VxlanPaths::new(id(0), 6786, [(id(1), vtep(1))].into());
    let mut adopted = left();
    adopted.update(BTreeMap::new(), ADOPTED_PATH_TIMEOUT);
    assert_eq!(adopted.members(), Members::default());
    let mut replaced = left();
    replaced.update([(id(2), facts(Eligibility::Allowed(vtep(1))))].into(), S(0));
    assert_eq!(replaced.members().admitted, [(id(2), vtep(1))].into());

    let mut moved = left();
    let known = [
        (id(1), Eligibility::NoLink),
        (id(2), Eligibility::Allowed(vtep(2))),
    ];
    moved.update(known.map(|(id, one)| (id, facts(one))).into(), S(0));
    assert_eq!(moved.members().admitted, [(id(2), vtep(2))].into());
}

#[test]
fn a_path_that_is_answered_follows_its_link_to_another_address_later() {
    let mut world = World::settled();
    let moved = |world: &mut World| {
        let known = [(id(1), facts(Eligibility::Allowed(vtep(9))))];
        world.call(0, |paths, now| paths.update(known.into(), now));
        world.machines[0].device.admitted[&id(1)].router == vtep(9).router
    };
    for _ in 0..20 {
        assert!(!moved(&mut world));
        world.run(S(1));
    }
    assert_eq!((world.used(), &world.lost[..]), ([true; 2], NOTHING));
    assert!(!moved(&mut world));
    world.now += LINK_GRACE_PERIOD;
    assert!(moved(&mut world));
}

#[test]
fn frames_in_another_name_prove_nothing() {
    let mut paths = VxlanPaths::new(id(0), 6786, BTreeMap::new());
    paths.update([(id(1), facts(Eligibility::Allowed(vtep(1))))].into(), S(0));
    let offer = |from| {
        KernelProbe::Offer(Offer {
            from,
            passes: true,
            uses: true,
        })
    };
    for (offered, answered, is_used) in [(2, 2, false), (1, 2, false), (1, 1, true)] {
        paths.received(id(1), address(1), offer(id(offered)), S(1));
        paths.received(
            id(1),
            address(1),
            KernelProbe::Answer(device_mac(id(answered))),
            S(1),
        );
        assert_eq!(paths.members().used.contains(&id(1)), is_used);
    }
    assert!(!paths.received(id(2), address(2), offer(id(2)), S(1)));
}

#[test]
fn thousands_of_peers_cause_no_burst() {
    let mut paths = VxlanPaths::new(id(0), 6786, BTreeMap::new());
    let peer = |n: u64| {
        (
            PeerId(n.to_be_bytes()),
            facts(Eligibility::Allowed(vtep(1))),
        )
    };
    paths.update((1..=2000).map(peer).collect(), S(1));
    let (mut now, mut rounds) = (S(1), 0);
    while now < S(3) {
        paths.handle_timeout(now);
        rounds += std::iter::from_fn(|| paths.poll_transmit()).count();
        now = paths.poll_timeout().unwrap();
    }
    assert_eq!(rounds, 40 * BATCH_SIZE);
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Network([bool; 2]),
    Link(LinkIs),
    Restart(usize, u64, bool),
    Reboot(usize),
    Check(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let link = prop::sample::select(&[LinkIs::Clear, LinkIs::Encrypted, LinkIs::Down]);
    let closed = prop::bool::weighted(0.2);
    prop_oneof![
        any::<[bool; 2]>().prop_map(Event::Network),
        link.prop_map(Event::Link),
        (0..2_usize, 0..20_u64, closed)
            .prop_map(|(n, away, closed)| Event::Restart(n, away, closed)),
        (0..2_usize).prop_map(Event::Reboot),
        (0..2_usize).prop_map(Event::Check),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "slow: .ci/full"]
    fn both_sides_agree_on_a_working_path_after_any_trouble(
        events in prop::collection::vec((event(), 0..300_u32), 0..6),
    ) {
        let mut world = World::new();
        for (event, steps) in events {
            match event {
                Event::Network(passes) => world.passes = passes,
                Event::Link(link) => world.link = link,
                Event::Restart(n, away, is_closed) => {
                    world.machines[n].paths = None;
                    world.run(S(away));
                    world.machines[n].is_closed = is_closed;
                    world.start(n);
                }
                Event::Reboot(n) => {
                    world.machines[n].device = Members::default();
                    world.start(n);
                }
                Event::Check(n) => drop(world.call(n, |paths, now| paths.check_failed(id(1 - n), now))),
            }
            world.run(STEP * steps);
        }
        world.link = LinkIs::Clear;
        world.run(S(130));
        world.lost.clear();
        world.run(S(25));
        let works = world.passes == [true; 2] && world.machines.iter().all(|one| !one.is_closed);
        prop_assert_eq!(world.used(), [works; 2]);
        prop_assert_eq!(world.lost, NOTHING);
    }
}

proptest! {
    /// Four peers with adopted paths come, go, and take each other's addresses.
    #[test]
    fn updating_changed_peers_equals_updating_all(
        events in prop::collection::vec((0..4_usize, 0..8_usize, 0..20_u64), 1..40),
    ) {
        let adopted = || VxlanPaths::new(id(9), 6786, (0..4).map(|n| (id(n), vtep(n))).collect());
        let (mut whole, mut partial) = (adopted(), adopted());
        let (mut known, mut now) = (BTreeMap::new(), Duration::ZERO);
        for (peer, event, seconds) in events {
            now += S(seconds);
            known.remove(&id(peer));
            let eligibility = match event {
                0..4 => Some(Eligibility::Allowed(vtep(event))),
                4 => Some(Eligibility::NoLink),
                5 => Some(Eligibility::KeepOnly(Reason::Encrypted)),
                6 => Some(Eligibility::Forbidden(Reason::Userspace)),
                _ => None,
            };
            known.extend(eligibility.map(|eligibility| (id(peer), facts(eligibility))));
            whole.update(known.clone(), now);
            let ids: BTreeSet<_> = partial.unconfirmed().chain([id(peer)]).collect();
            let mut changed = known.clone();
            changed.retain(|id, _| ids.contains(id));
            partial.update_only(ids, changed, now);
            prop_assert_eq!(partial.members(), whole.members());
        }
    }
}
