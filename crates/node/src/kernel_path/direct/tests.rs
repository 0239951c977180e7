//! Two nodes with their kernels and a network between them, in virtual time.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::kernel_path::Reason;
use crate::kernel_path::schedule::BATCH_SIZE;

const STEP: Duration = Duration::from_millis(50);

/// What the network between the nodes does to routed packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Network {
    /// Longest packet that passes; 0 if none does.
    passes: u16,
    /// Whether the kernels drop packets without a route back (`rp_filter` 1).
    strict: bool,
    /// Whether a firewall drops new connections of this kind.
    drops: Option<ProbeKind>,
    /// The machine that masquerades its new connections.
    masquerades: Option<usize>,
}

const GOOD: Network = Network {
    passes: 1500,
    strict: false,
    drops: None,
    masquerades: None,
};

/// A machine: its kernel stays when the router ends.
struct Machine {
    /// `None` while no router runs.
    paths: Option<DirectPaths>,
    routes: BTreeSet<IpNet>,
    selected: BTreeSet<IpNet>,
    is_sealed: bool,
    /// Whether it has `--datapath direct`.
    is_direct: bool,
    mtu: u16,
    started: Duration,
}

struct World {
    now: Duration,
    network: Network,
    machines: [Machine; 2],
    /// When pods' packets were lost.
    lost: Vec<Duration>,
    /// Until then, the second node has no endpoint, so neither learns that of the other one.
    attached: Duration,
    /// Whether each machine's link leads to the other one's IPv6 address.
    over_ipv6: [bool; 2],
}

fn octet(n: usize) -> u8 {
    u8::try_from(n).unwrap()
}

fn id(n: usize) -> PeerId {
    PeerId([octet(n) + 1; 8])
}

fn block(n: usize) -> IpNet {
    format!("10.40.{n}.0/24").parse().unwrap()
}

fn address(n: usize, last: u8) -> IpAddr {
    IpAddr::from([10, 40, octet(n), last])
}

fn endpoint(n: usize) -> TestEndpoint {
    TestEndpoint {
        address: address(n, 9),
        host: address(n, 1),
        mtu: 1450,
        direct: true,
        counterparts: None,
    }
}

fn open(n: usize) -> Eligibility {
    Eligibility::Allowed(Gateway {
        address: IpAddr::from([192, 0, 2, octet(n)]),
        interface: 2,
    })
}

impl World {
    fn new(network: Network) -> Self {
        let machine = |_| Machine {
            paths: None,
            routes: BTreeSet::new(),
            selected: BTreeSet::new(),
            is_sealed: false,
            is_direct: true,
            mtu: 1450,
            started: Duration::ZERO,
        };
        let mut world = Self {
            now: Duration::ZERO,
            network,
            machines: [0, 1].map(machine),
            lost: Vec::new(),
            attached: Duration::ZERO,
            over_ipv6: [false; 2],
        };
        world.start(0);
        world.start(1);
        world
    }

    /// Starts a router, which adopts the kernel's routes.
    fn start(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        let left = machine.routes.iter();
        let left = left.filter(|net| net.prefix_len() < 32);
        let left = left.map(|net| (*net, machine.selected.contains(net)));
        let nonce = u32::try_from(self.now.as_millis()).unwrap() << 8;
        let mut paths = DirectPaths::new(id(n), nonce, left.collect());
        paths.set_mtu(machine.mtu);
        machine.paths = Some(paths);
        machine.started = self.now;
    }

    fn stop(&mut self, n: usize) {
        self.machines[n].paths = None;
    }

    /// Whether the kernel of `n` has a route to this address.
    fn is_routed(&self, n: usize, to: IpAddr) -> bool {
        self.machines[n].routes.iter().any(|net| net.contains(&to))
    }

    /// Whether a packet gets from one machine to the other.
    fn passes(&self, n: usize, from: IpAddr, len: usize, is_routed: bool) -> bool {
        let has_return_route = self.is_routed(1 - n, from) || !self.network.strict;
        match is_routed {
            true => len <= self.network.passes.into() && has_return_route,
            false => self.machines.iter().all(|machine| machine.paths.is_some()),
        }
    }

    fn probe(&mut self, n: usize, to: IpAddr, kind: ProbeKind, offer: Offer) {
        let (own, other) = (endpoint(n).address, 1 - n);
        let len = match kind {
            ProbeKind::Ping(data) => data + 28,
            ProbeKind::Udp | ProbeKind::Tcp => 60,
        };
        let is_routed = self.is_routed(n, to);
        let is_dropped = is_routed && self.network.drops == Some(kind);
        if is_dropped || !self.passes(n, own, len, is_routed) {
            return;
        }
        let is_translated = is_routed && self.network.masquerades == Some(n);
        let translated = (is_translated && kind == ProbeKind::Udp).then_some(MASQUERADE);
        if to == endpoint(other).address {
            let Some(paths) = &mut self.machines[other].paths else {
                return;
            };
            if matches!(kind, ProbeKind::Ping(_)) {
                paths.received(own, offer, self.now);
            }
        }
        if self.passes(other, to, len, self.is_routed(other, own))
            && let Some(paths) = &mut self.machines[n].paths
        {
            paths.answered(offer.nonce, translated, self.now);
        }
    }

    fn ready(&self, n: usize) -> TestEndpoint {
        TestEndpoint {
            direct: self.machines[n].is_direct,
            mtu: self.machines[n].mtu,
            ..endpoint(n)
        }
    }

    fn step(&mut self) {
        let running = self
            .machines
            .iter()
            .filter_map(|machine| machine.paths.as_ref());
        let due = running.filter_map(DirectPaths::poll_timeout).min();
        let due = due.unwrap_or_default().saturating_sub(self.now);
        self.now += due.clamp(STEP, STEP * 10);
        for n in 0..2 {
            let both_run = self.machines.iter().all(|machine| machine.paths.is_some());
            let is_sealed = self.machines.iter().any(|machine| machine.is_sealed);
            let is_known = both_run && self.now > self.machines[1 - n].started + STEP * 10;
            let is_known = is_known && (n == 0 || self.now >= self.attached);
            let (is_direct, ready) = (self.machines[n].is_direct, self.ready(1 - n));
            let Some(paths) = &mut self.machines[n].paths else {
                continue;
            };
            let facts = RouteFacts {
                name: format!("node{}", 2 - n).parse().unwrap(),
                blocks: vec![block(1 - n)],
                eligibility: match (is_sealed, is_direct) {
                    (true, _) => Eligibility::Encrypted,
                    (false, true) if self.over_ipv6[n] => Eligibility::Allowed(Gateway {
                        address: IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, octet(1 - n).into()]),
                        interface: 2,
                    }),
                    (false, true) => open(1 - n),
                    (false, false) => Eligibility::Forbidden(Reason::NotDirect),
                },
            };
            let known = is_known.then_some((id(1 - n), facts));
            paths.update(known.into_iter().collect(), &[block(n)], self.now);
            paths.handle_timeout(self.now);
            let (mut probes, mut told) = (Vec::new(), None);
            while let Some(transmit) = paths.poll_transmit() {
                match transmit {
                    Transmit::AskEndpoint(_) if both_run && self.now >= self.attached => {
                        paths.found(id(1 - n), ready, self.now);
                    }
                    Transmit::AskEndpoint(_) => {}
                    Transmit::BridgedPing { offer, .. } => told = Some(offer),
                    Transmit::Probe { to, kind, offer } => probes.push((to, kind, offer)),
                }
            }
            self.apply(n);
            for (to, kind, offer) in probes {
                self.probe(n, to, kind, offer);
            }
            if let (Some(offer), Some(paths)) = (told, &mut self.machines[1 - n].paths) {
                paths.received(endpoint(n).address, offer, self.now);
            }
            self.apply(n);
            self.apply(1 - n);
            self.talk(n);
        }
    }

    fn apply(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        let Some(paths) = &machine.paths else {
            return;
        };
        let Table { routes, selected } = paths.table();
        let new = routes.into_iter();
        let new = new.filter(|(net, route)| route.is_some() || machine.routes.contains(net));
        let new = new.map(|(net, _)| net);
        (machine.routes, machine.selected) = (new.collect(), selected);
    }

    /// Sends a packet from a pod to one on the other node.
    fn talk(&mut self, n: usize) {
        if !self.passes(n, address(n, 2), 1450, self.used()[n]) {
            self.lost.push(self.now);
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Whether pods' packets take a route.
    fn used(&self) -> [bool; 2] {
        [0, 1].map(|n| {
            let is_selected = self.machines[n].selected.contains(&block(1 - n));
            is_selected && self.is_routed(n, address(1 - n, 2))
        })
    }

    fn reason(&self, n: usize) -> Option<Reason> {
        let paths = self.machines[n].paths.as_ref()?;
        paths.views(self.now)[&id(1 - n)].reason.clone()
    }
}

const S: fn(u64) -> Duration = Duration::from_secs;
const NOTHING: &[Duration] = &[];
const DIRECT: [bool; 2] = [true; 2];
const NO_ROUTE: [bool; 2] = [false; 2];
const MASQUERADE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

#[test]
fn a_route_is_used_if_it_passes_packets_unchanged_and_nothing_is_lost() {
    let dropping = |kind| Network {
        drops: Some(kind),
        ..GOOD
    };
    for strict in [false, true] {
        for (network, fault) in [
            (GOOD, None),
            (Network { passes: 0, ..GOOD }, Some(Fault::Filtered)),
            (
                Network {
                    passes: 1000,
                    ..GOOD
                },
                Some(Fault::MtuTooSmall),
            ),
            (dropping(ProbeKind::Udp), Some(Fault::Blocked)),
            (dropping(ProbeKind::Tcp), Some(Fault::Blocked)),
            (
                Network {
                    masquerades: Some(0),
                    ..GOOD
                },
                Some(Fault::Translated(MASQUERADE)),
            ),
        ] {
            let network = Network { strict, ..network };
            let mut world = World::new(network);
            for _ in 0..60 {
                world.run(STEP * 5);
                assert!(fault.is_none() || world.used() == NO_ROUTE, "{network:?}");
            }
            assert_eq!(world.used(), [fault.is_none(); 2], "{network:?}");
            assert_eq!(world.lost, NOTHING, "{network:?}");
            assert_eq!(world.reason(0), fault.map(Reason::Failed));
        }
    }
}

/// Connection tracking would pass a probe that belongs to an old connection.
#[test]
fn a_new_firewall_ends_the_route() {
    for drops in [ProbeKind::Udp, ProbeKind::Tcp].map(Some) {
        let mut world = World::new(GOOD);
        world.run(S(10));
        world.network.drops = drops;
        world.run(S(15));
        assert_eq!(world.used(), NO_ROUTE);
    }
}

#[test]
fn a_failed_check_ends_the_route_on_both_sides() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    let paths = world.machines[0].paths.as_mut().unwrap();
    paths.check_failed(id(1), world.now);
    world.run(S(2));
    assert_eq!(world.used(), NO_ROUTE);
    assert_eq!(world.reason(0), Some(Reason::Failed(Fault::CheckFailed)));
}

#[test]
fn a_route_needs_one_mtu_at_both_ends() {
    let mut world = World::new(GOOD);
    for mtu in [1400, 1450, 1400, 1450] {
        world.machines[1].mtu = mtu;
        world.start(1);
        world.run(S(10));
        assert_eq!(world.used(), [mtu == 1450; 2]);
    }
}

/// That is also how an update from a release that always routes goes.
#[test]
fn routes_end_without_loss_if_the_next_run_wants_none() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    for is_direct in [false, true] {
        world.stop(0);
        world.machines[0].is_direct = is_direct;
        world.start(0);
        world.run(S(8));
        assert_eq!(world.used(), [is_direct; 2]);
        let paths = world.machines[0].paths.as_ref().unwrap();
        assert_eq!(paths.is_idle(), !is_direct);
        assert_eq!(world.machines[1].routes.is_empty(), !is_direct);
        if !is_direct {
            assert_eq!(world.lost, NOTHING);
        }
    }
}

#[test]
fn a_route_outlasts_a_link_that_is_encrypted_for_a_moment() {
    let facts = |eligibility| RouteFacts {
        name: "b".parse().unwrap(),
        blocks: vec![block(1)],
        eligibility,
    };
    let mut paths = DirectPaths::new(id(0), 0, [(block(1), true)].into());
    for (time, is_selected) in [(0, true), (9, true), (10, false)] {
        paths.update(
            [(id(1), facts(Eligibility::EncryptedForNow))].into(),
            &[],
            S(time),
        );
        assert_eq!(paths.table().selected.contains(&block(1)), is_selected);
    }
}

/// On a busy machine, a change of the rules takes longer than an answer may.
#[test]
fn probes_that_leave_late_get_their_time() {
    for late in [1, 200, 400, 3000].map(Duration::from_millis) {
        let mut world = World::new(GOOD);
        world.run(S(5));
        let (paths, now) = (world.machines[0].paths.as_mut().unwrap(), world.now + S(60));
        paths.handle_timeout(now);
        let timeout = paths.poll_timeout().unwrap() - now;
        paths.sent(now + late);
        paths.sent(now + late + STEP);
        assert_eq!(paths.poll_timeout(), Some(now + late + timeout));
    }
}

/// A node drops probes that arrive by a route, unless it has one back.
#[test]
fn routes_return_soon_after_a_run_without_them() {
    for tenths in 0..40 {
        let mut world = World::new(Network {
            strict: true,
            ..GOOD
        });
        world.run(S(10));
        let routes = world.machines[1].routes.clone();
        world.machines[1].is_direct = false;
        world.start(1);
        world.run(S(3) + S(tenths) / 10);
        assert_eq!(world.used(), NO_ROUTE);
        // It may have been stopped before it deleted its own.
        if tenths % 2 == 0 {
            world.machines[1].routes = routes;
        }
        world.machines[1].is_direct = true;
        world.start(1);
        world.run(S(8));
        assert_eq!(world.used(), DIRECT, "{tenths}: {:?}", world.reason(1));
    }
}

#[test]
fn a_peer_that_gets_its_endpoint_late_is_reached_directly() {
    for tenths in (0..120).step_by(7) {
        let mut world = World::new(Network {
            strict: true,
            ..GOOD
        });
        world.attached = Duration::from_millis(100) * tenths;
        world.run(world.attached + S(6));
        assert_eq!(world.used(), DIRECT, "{tenths}");
    }
}

#[test]
fn i7_nobody_notices_a_restart() {
    for strict in [false, true] {
        for which in [&[0][..], &[1], &[0, 1]] {
            let mut world = World::new(Network { strict, ..GOOD });
            world.run(S(10));
            for _ in 0..3 {
                which.iter().for_each(|n| world.stop(*n));
                world.run(S(8));
                which.iter().for_each(|n| world.start(*n));
                world.run(S(8));
            }
            assert_eq!(
                (world.used(), &world.lost[..]),
                (DIRECT, NOTHING),
                "{which:?}"
            );
        }
    }
}

#[test]
fn a_route_that_fails_is_left_soon_and_tried_again() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    for n in 0..2 {
        let paths = world.machines[n].paths.as_mut().unwrap();
        paths.busy(id(1 - n), world.now);
    }
    let failed = world.now;
    world.network.passes = 0;
    world.run(S(12));
    assert_eq!(world.used(), NO_ROUTE);
    let last = world.lost.last().unwrap();
    assert!(*last < failed + S(4), "{last:?} after {failed:?}");
    world.lost.clear();
    world.network = GOOD;
    world.run(S(90));
    assert_eq!((world.used(), &world.lost[..]), (DIRECT, NOTHING));
}

#[test]
fn i4_routes_end_at_once_when_frames_are_encrypted() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    world.stop(0);
    world.machines[0].is_sealed = true;
    world.start(0);
    world.run(S(1));
    assert!(
        world
            .machines
            .iter()
            .all(|machine| machine.routes.is_empty())
    );
    assert_eq!(world.reason(0).unwrap(), Reason::Encrypted);
}

#[test]
fn routes_to_a_machine_that_is_gone_are_deleted() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    world.stop(1);
    world.network.passes = 0;
    world.run(S(30));
    assert!(world.machines[0].routes.is_empty());
    // Nobody claims the routes of the last run.
    let left = [(block(1), true)];
    let mut paths = DirectPaths::new(id(0), 0, left.into());
    assert_eq!(paths.table().routes, [(block(1), None)].into());
    paths.update(BTreeMap::new(), &[], ADOPTED_PATH_TIMEOUT);
    assert_eq!(paths.table(), Table::default());
}

/// The link to a peer may be known before its blocks.
#[test]
fn i4_a_route_of_the_last_run_ends_with_an_encrypted_link() {
    let left = [(block(1), true)];
    let facts = |blocks, eligibility| RouteFacts {
        name: "b".parse().unwrap(),
        blocks,
        eligibility,
    };
    for before in [Eligibility::Unknown, open(1)] {
        let mut paths = DirectPaths::new(id(0), 0, left.into());
        paths.update([(id(1), facts(vec![], before))].into(), &[], S(0));
        let sealed = facts(vec![block(1)], Eligibility::Encrypted);
        paths.update([(id(1), sealed)].into(), &[], S(1));
        assert_eq!(paths.table(), Table::default());
    }
}

#[test]
fn thousands_of_peers_cause_no_burst() {
    let mut paths = DirectPaths::new(PeerId([0; 8]), 0, BTreeMap::new());
    let peers = (1..=5000_u32).map(|n| {
        let [.., a, b] = n.to_be_bytes();
        let block = IpNet::new([10, 32 + a, b, 0].into(), 24).unwrap();
        let name = format!("n{n}").parse().unwrap();
        let id = PeerId([1, 1, 1, 1, 1, 1, a, b]);
        (
            id,
            RouteFacts {
                name,
                blocks: vec![block],
                eligibility: open(1),
            },
        )
    });
    paths.update(peers.collect(), &[], S(1));
    let mut now = S(1);
    for _ in 0..40 {
        paths.handle_timeout(now);
        let transmits = std::iter::from_fn(|| paths.poll_transmit()).count();
        assert!(
            transmits <= BATCH_SIZE * (PROBES_PER_ROUND as usize + 1),
            "{transmits}"
        );
        now = paths
            .poll_timeout()
            .unwrap()
            .max(now + Duration::from_millis(1));
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Network(Network),
    Restart(usize, u64),
    Seal(usize, bool),
}

fn event() -> impl Strategy<Value = Event> {
    let passes = prop_oneof![Just(0_u16), Just(1000), Just(1500), Just(1500)];
    let drops =
        prop::option::weighted(0.2, prop_oneof![Just(ProbeKind::Udp), Just(ProbeKind::Tcp)]);
    prop_oneof![
        (
            passes,
            any::<bool>(),
            drops,
            prop::option::weighted(0.2, 0..2_usize)
        )
            .prop_map(
                |(passes, strict, drops, masquerades)| Event::Network(Network {
                    passes,
                    strict,
                    drops,
                    masquerades
                })
            ),
        (0..2_usize, 0..20_u64).prop_map(|(n, time)| Event::Restart(n, time)),
        (0..2_usize, any::<bool>()).prop_map(|(n, sealed)| Event::Seal(n, sealed)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 40,
        rng_seed: RngSeed::Fixed(30),
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_route_stays_while_its_link_changes_between_the_families(
        changes in prop::collection::vec((0..2_usize, any::<bool>(), 1..25_u64), 1..5),
    ) {
        let mut world = World::new(GOOD);
        world.run(S(10));
        for (n, restarts, seconds) in changes {
            if restarts {
                world.stop(n);
                world.start(n);
                world.run(S(2));
            }
            world.over_ipv6[n] ^= true;
            for _ in 0..seconds * 4 {
                world.run(STEP * 5);
                prop_assert_eq!(world.used(), DIRECT);
            }
        }
    }

    /// Whatever happens: once the network is quiet, pods take the route if it works, and
    /// nothing leaves unencrypted that must not.
    #[test]
    #[ignore = "slow: .ci/full"]
    fn a_working_route_is_found_after_any_trouble(
        events in prop::collection::vec((event(), 0..30_u64), 0..8),
    ) {
        let mut world = World::new(GOOD);
        for (event, pause) in events {
            match event {
                Event::Network(network) => world.network = network,
                Event::Restart(n, time) => {
                    world.stop(n);
                    world.run(S(time));
                    world.start(n);
                }
                Event::Seal(n, sealed) => {
                    world.stop(n);
                    world.machines[n].is_sealed = sealed;
                    world.start(n);
                }
            }
            world.run(S(pause));
        }
        world.run(S(1300));
        world.lost.clear();
        world.run(S(700));
        let is_sealed = world.machines.iter().any(|machine| machine.is_sealed);
        let works = Network { strict: false, ..world.network } == GOOD;
        prop_assert_eq!(world.used(), [works && !is_sealed; 2]);
        prop_assert_eq!(&world.lost[..], NOTHING);
    }
}
