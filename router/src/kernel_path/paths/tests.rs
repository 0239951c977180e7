//! Two nodes with their kernels and a network between them, in virtual time.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::kernel_path::peer::{CUT, FILTERED};

const STEP: Duration = Duration::from_millis(50);

/// What the network between the nodes does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Network {
    /// Longest packet that passes by each next hop; 0 if none does.
    passes: [u16; 2],
    /// Whether the kernels drop packets without a route back (`rp_filter` 1).
    strict: bool,
}

const GOOD: Network = Network {
    passes: [1500, 1450],
    strict: false,
};

/// A machine: its kernel stays when the router ends.
struct Machine {
    /// `None` while no router runs.
    paths: Option<Paths>,
    routes: BTreeMap<IpNet, NextHop>,
    selected: BTreeSet<IpNet>,
    is_sealed: bool,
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

fn endpoint(n: usize) -> Ready {
    Ready {
        address: address(n, 9),
        host: address(n, 1),
        mtu: 1450,
        kernel_path: true,
        counterparts: None,
    }
}

fn open(n: usize) -> HopState {
    HopState::Open(Gateway {
        address: IpAddr::from([192, 0, 2, octet(n)]),
        interface: 2,
    })
}

impl World {
    fn new(network: Network) -> Self {
        let machine = |_| Machine {
            paths: None,
            routes: BTreeMap::new(),
            selected: BTreeSet::new(),
            is_sealed: false,
            started: Duration::ZERO,
        };
        let mut world = Self {
            now: Duration::ZERO,
            network,
            machines: [0, 1].map(machine),
            lost: Vec::new(),
            attached: Duration::ZERO,
        };
        world.start(0);
        world.start(1);
        world
    }

    /// Starts a router, which adopts the kernel's routes.
    fn start(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        let left = machine.routes.iter();
        let left = left.filter(|(net, _)| net.prefix_len() < 32);
        let left = left.map(|(net, hop)| (*net, (*hop, machine.selected.contains(net))));
        let mut paths = Paths::new(id(n), 7, left.collect());
        paths.set_mtu(1450);
        machine.paths = Some(paths);
        machine.started = self.now;
    }

    fn stop(&mut self, n: usize) {
        self.machines[n].paths = None;
    }

    /// By which next hop the kernel of `n` sends there; `None`: to its router.
    fn hop(&self, n: usize, to: IpAddr) -> Option<NextHop> {
        let routes = self.machines[n].routes.iter();
        let fitting = routes.filter(|(net, _)| net.contains(&to));
        let best = fitting.max_by_key(|(net, _)| net.prefix_len());
        best.map(|(_, hop)| *hop)
    }

    /// Whether a packet gets from one machine to the other.
    fn passes(&self, n: usize, from: IpAddr, to: IpAddr, len: usize, hop: Option<NextHop>) -> bool {
        match hop {
            None => self.machines.iter().all(|machine| machine.paths.is_some()),
            Some(hop) => {
                let has_way_back = self.hop(1 - n, from) == Some(hop);
                len <= self.network.passes[hop as usize].into()
                    && (has_way_back || !self.network.strict)
                    && to != from
            }
        }
    }

    fn probe(&mut self, n: usize, to: IpAddr, data: &[u8]) {
        let (own, other) = (endpoint(n), 1 - n);
        let len = data.len() + 28;
        if !self.passes(n, own.address, to, len, self.hop(n, to)) {
            return;
        }
        let offer = Offer::decode(data).unwrap();
        if to == endpoint(other).address {
            let Some(paths) = &mut self.machines[other].paths else {
                return;
            };
            paths.received(own.address, offer, self.now);
        }
        if self.passes(other, to, own.address, len, self.hop(other, own.address))
            && let Some(paths) = &mut self.machines[n].paths
        {
            paths.answered(offer, self.now);
        }
    }

    fn step(&mut self) {
        let running = self
            .machines
            .iter()
            .filter_map(|machine| machine.paths.as_ref());
        let due = running.filter_map(Paths::poll_timeout).min();
        let due = due.unwrap_or_default().saturating_sub(self.now);
        self.now += due.clamp(STEP, STEP * 10);
        for n in 0..2 {
            let both_run = self.machines.iter().all(|machine| machine.paths.is_some());
            let is_sealed = self.machines.iter().any(|machine| machine.is_sealed);
            let is_known = both_run && self.now > self.machines[1 - n].started + STEP * 10;
            let is_known = is_known && (n == 0 || self.now >= self.attached);
            let Some(paths) = &mut self.machines[n].paths else {
                continue;
            };
            let facts = Facts {
                name: format!("node{}", 2 - n).parse().unwrap(),
                blocks: vec![block(1 - n)],
                hops: match is_sealed {
                    true => [HopState::Sealed, HopState::Sealed],
                    false => [open(1 - n), open(1 - n)],
                },
            };
            let known = is_known.then_some((id(1 - n), facts));
            paths.update(known.into_iter().collect(), &[block(n)], self.now);
            paths.handle_timeout(self.now);
            let mut probes = Vec::new();
            while let Some(output) = paths.poll_output() {
                match output {
                    Output::Ask(_) if both_run && self.now >= self.attached => {
                        paths.found(id(1 - n), endpoint(1 - n), self.now);
                    }
                    Output::Ask(_) => {}
                    Output::Probe { to, data } => probes.push((to, data)),
                }
            }
            self.apply(n);
            for (to, data) in probes {
                self.probe(n, to, &data);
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
        let new = routes.iter().filter_map(|(net, route)| {
            let kept = machine.routes.get(net).copied();
            Some((*net, route.map(|route| route.hop).or(kept)?))
        });
        (machine.routes, machine.selected) = (new.collect(), selected);
    }

    /// Sends a packet from a pod to one on the other node.
    fn talk(&mut self, n: usize) {
        let (from, to) = (address(n, 2), address(1 - n, 2));
        let is_selected = self.machines[n].selected.contains(&block(1 - n));
        let hop = self.hop(n, to).filter(|_| is_selected);
        if !self.passes(n, from, to, 1450, hop) {
            self.lost.push(self.now);
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// The next hops that pods' packets take.
    fn used(&self) -> [Option<NextHop>; 2] {
        [0, 1].map(|n| {
            let is_selected = self.machines[n].selected.contains(&block(1 - n));
            self.hop(n, address(1 - n, 2)).filter(|_| is_selected)
        })
    }

    fn reason(&self, n: usize) -> Option<String> {
        let paths = self.machines[n].paths.as_ref()?;
        paths.views(self.now)[&id(1 - n)].reason.clone()
    }
}

const S: fn(u64) -> Duration = Duration::from_secs;
const NOTHING: &[Duration] = &[];
const DIRECT: [Option<NextHop>; 2] = [Some(NextHop::Direct); 2];
const VXLAN: [Option<NextHop>; 2] = [Some(NextHop::Vxlan); 2];

#[test]
fn the_best_next_hop_that_works_is_used_and_nothing_lost() {
    for strict in [false, true] {
        for (passes, used, reason) in [
            ([1500, 1450], DIRECT, None),
            ([0, 1450], VXLAN, Some(FILTERED[0])),
            ([1000, 1450], VXLAN, Some(CUT)),
            ([0, 0], [None; 2], Some(FILTERED[0])),
        ] {
            let mut world = World::new(Network { passes, strict });
            world.run(S(15));
            assert_eq!(world.used(), used, "{passes:?} {strict}");
            assert_eq!(world.lost, NOTHING, "{passes:?} {strict}");
            let found = world.reason(0);
            assert!(
                found
                    .as_deref()
                    .unwrap_or_default()
                    .starts_with(reason.unwrap_or_default())
            );
            assert_eq!(found.is_some(), reason.is_some());
        }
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
fn a_path_that_fails_is_left_soon_and_tried_again() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    for n in 0..2 {
        let paths = world.machines[n].paths.as_mut().unwrap();
        paths.busy(id(1 - n), world.now);
    }
    let failed = world.now;
    world.network.passes[0] = 0;
    world.run(S(12));
    assert_eq!(world.used(), VXLAN);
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
    assert_eq!(world.reason(0).unwrap(), "frames are encrypted");
}

#[test]
fn routes_to_a_machine_that_is_gone_are_deleted() {
    let mut world = World::new(GOOD);
    world.run(S(10));
    world.stop(1);
    world.network.passes = [0, 0];
    world.run(S(30));
    assert!(world.machines[0].routes.is_empty());
    // Nobody claims the routes of the last run.
    let left = [(block(1), (NextHop::Direct, true))];
    let mut paths = Paths::new(id(0), 0, left.into());
    assert_eq!(paths.table().routes, [(block(1), None)].into());
    paths.update(BTreeMap::new(), &[], UNCLAIMED);
    assert_eq!(paths.table(), Table::default());
}

/// The link to a peer may be known before its blocks.
#[test]
fn i4_a_route_of_the_last_run_ends_with_an_encrypted_link() {
    let left = [(block(1), (NextHop::Direct, true))];
    let facts = |blocks, hop: HopState| Facts {
        name: "b".parse().unwrap(),
        blocks,
        hops: [hop.clone(), hop],
    };
    for before in [HopState::Unknown, open(1)] {
        let mut paths = Paths::new(id(0), 0, left.into());
        paths.update([(id(1), facts(vec![], before))].into(), &[], S(0));
        let sealed = facts(vec![block(1)], HopState::Sealed);
        paths.update([(id(1), sealed)].into(), &[], S(1));
        assert_eq!(paths.table(), Table::default());
    }
}

#[test]
fn thousands_of_peers_cause_no_burst() {
    let mut paths = Paths::new(PeerId([0; 8]), 0, BTreeMap::new());
    let peers = (1..=5000_u32).map(|n| {
        let [.., a, b] = n.to_be_bytes();
        let block = IpNet::new([10, 32 + a, b, 0].into(), 24).unwrap();
        let name = format!("n{n}").parse().unwrap();
        let hops = [open(1), open(1)];
        let id = PeerId([1, 1, 1, 1, 1, 1, a, b]);
        (
            id,
            Facts {
                name,
                blocks: vec![block],
                hops,
            },
        )
    });
    paths.update(peers.collect(), &[], S(1));
    let mut now = S(1);
    for _ in 0..40 {
        paths.handle_timeout(now);
        let outputs = std::iter::from_fn(|| paths.poll_output()).count();
        assert!(outputs <= BATCH * (PROBES as usize + 1), "{outputs}");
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
    let passes = prop_oneof![Just(0_u16), Just(1000), Just(1500)];
    prop_oneof![
        ([passes.clone(), passes], any::<bool>())
            .prop_map(|(passes, strict)| Event::Network(Network { passes, strict })),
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

    /// Whatever happens: once the network is quiet, pods reach each other by the best next hop, and
    /// nothing leaves unencrypted that must not.
    #[test]
    fn the_best_next_hop_is_found_after_any_trouble(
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
        let best = NextHop::ALL.into_iter().find(|hop| world.network.passes[*hop as usize] >= 1450);
        prop_assert_eq!(world.used(), [best.filter(|_| !is_sealed); 2]);
        prop_assert_eq!(&world.lost[..], NOTHING);
    }
}
