//! The network between machines: blocking, loss, delay, MTU and NAT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use wire::{Encapsulation, LocalEnd, PathEnds};

use crate::machine::{address, machine_at};

/// UDP port for VXLAN on every machine.
pub(crate) const VXLAN_PORT: u16 = 6784;
/// UDP port for sleeve on every machine, also the source port.
pub(crate) const SLEEVE_PORT: u16 = 6783;
/// UDP port of the kernel's VXLAN device on every machine.
pub(crate) const KERNEL_PORT: u16 = 6786;
/// Example of a source port for VXLAN, which depends on the flow.
const FLOW_PORT: u16 = 50_000;
/// The first of the spare ports.
const SPARE_PORT: u16 = 40_000;
/// The bit that tells the address of a second uplink from that of the first.
const SECOND_UPLINK: u32 = 1 << 23;
/// Lifetime of an unused NAT mapping. RFC 4787 §4.3 requires more, but some NATs use this.
const MAPPING: Duration = Duration::from_secs(30);

/// What happens to packets from one machine to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// Whether TCP passes. Needs both directions.
    pub tcp: bool,
    /// Whether VXLAN passes.
    pub vxlan: bool,
    /// Whether sleeve passes.
    pub sleeve: bool,
    /// Whether the port of the kernel's VXLAN devices is open.
    pub kernel_vxlan: bool,
    /// Whether packets with pods' addresses pass.
    pub routed: bool,
    /// Loss of datagrams in per mille.
    pub lost: u64,
    /// Duplicated datagrams in per mille.
    pub twice: u64,
    /// Additional delay, also of TCP.
    pub delay: Duration,
    /// Random additional delay, which reorders datagrams.
    pub jitter: Duration,
    /// Larger IP packets are dropped. TCP adapts by itself.
    pub mtu: u16,
}

impl Rule {
    /// Everything passes.
    pub const OPEN: Self = Self {
        tcp: true,
        vxlan: true,
        sleeve: true,
        kernel_vxlan: true,
        routed: true,
        lost: 0,
        twice: 0,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        mtu: 1500,
    };

    /// Nothing passes.
    pub const SHUT: Self = Self {
        tcp: false,
        vxlan: false,
        sleeve: false,
        kernel_vxlan: false,
        routed: false,
        ..Self::OPEN
    };

    pub(crate) const fn lets(&self, encapsulation: Encapsulation) -> bool {
        match encapsulation {
            Encapsulation::Vxlan => self.vxlan,
            Encapsulation::Sleeve => self.sleeve,
        }
    }
}

/// The queue of a machine's uplink. It fills and drains by one second per second.
#[derive(Debug)]
struct Queue {
    changed: Duration,
    /// The delay at that time, and the one that it approaches.
    initial: Duration,
    target: Duration,
}

impl Queue {
    fn delay(&self, now: Duration) -> Duration {
        let passed = now - self.changed;
        self.target
            .clamp(self.initial.saturating_sub(passed), self.initial + passed)
    }
}

/// A NAT with one outer address. It accepts packets only from destinations of earlier ones (RFC
/// 4787 §5: address- and port-dependent filtering), and has no hairpinning.
#[derive(Debug)]
struct Nat {
    outside: Ipv4Addr,
    /// Whether each destination gets another outer port (RFC 4787 §4.1).
    symmetric: bool,
    mappings: BTreeMap<(SocketAddr, Option<SocketAddr>), Mapping>,
    next: u16,
    /// Until this time, new flows get an entry without a translation.
    booting_until: Duration,
    /// Those flows, with their time of expiry. The provider drops their datagrams.
    untranslated: BTreeMap<(SocketAddr, SocketAddr), Duration>,
}

#[derive(Debug)]
struct Mapping {
    port: u16,
    node: usize,
    /// Destinations that it is open to, with the time of expiry.
    open: BTreeMap<SocketAddr, Duration>,
}

/// The network between the machines.
#[derive(Debug)]
pub(crate) struct Underlay {
    pub(crate) default: Rule,
    rules: BTreeMap<(usize, usize), Rule>,
    /// Machines that are separated from all others.
    half: BTreeSet<usize>,
    queues: BTreeMap<usize, Queue>,
    nats: Vec<Nat>,
    /// The NAT of each machine behind one.
    behind: BTreeMap<usize, usize>,
    /// Machines with the first address of another one, and which.
    moved: BTreeMap<usize, usize>,
    /// Machines that have no address at the moment.
    pub(crate) unaddressed: BTreeSet<usize>,
    /// Machines with two uplinks, and whether the first one, which has the default route, passes UDP.
    pub(crate) first_uplinks: BTreeMap<usize, bool>,
}

impl Underlay {
    pub(crate) const fn new() -> Self {
        Self {
            default: Rule::OPEN,
            rules: BTreeMap::new(),
            half: BTreeSet::new(),
            queues: BTreeMap::new(),
            nats: Vec::new(),
            behind: BTreeMap::new(),
            moved: BTreeMap::new(),
            unaddressed: BTreeSet::new(),
            first_uplinks: BTreeMap::new(),
        }
    }

    /// Gives each of these machines the address of the next one, and the last that of the first.
    pub(crate) fn rotate(&mut self, machines: &[usize]) {
        let place = |number: &usize| *self.moved.get(number).unwrap_or(number);
        let places: Vec<usize> = machines.iter().map(place).collect();
        let next = places.iter().cycle().skip(1);
        self.moved
            .extend(machines.iter().copied().zip(next.copied()));
    }

    /// Gives a machine an address that none of the `count` machines has had.
    pub(crate) fn renumber(&mut self, machine: usize, count: usize) {
        let last = self.moved.values().copied().fold(count, usize::max);
        self.moved.insert(machine, last + 1);
    }

    /// The addresses of a machine's interfaces.
    pub(crate) fn addresses(&self, machine: usize) -> Vec<IpAddr> {
        if self.unaddressed.contains(&machine) {
            return Vec::new();
        }
        let first = self.address(machine);
        let second = self
            .first_uplinks
            .get(&machine)
            .map(|_| first | Ipv4Addr::from(SECOND_UPLINK));
        [first]
            .into_iter()
            .chain(second)
            .map(IpAddr::from)
            .collect()
    }

    /// The address of a machine.
    pub(crate) fn address(&self, machine: usize) -> Ipv4Addr {
        address(*self.moved.get(&machine).unwrap_or(&machine))
    }

    /// The machine with an address.
    pub(crate) fn machine_at(&self, ip: IpAddr) -> Option<usize> {
        let first = machine_at(ip)? % SECOND_UPLINK as usize;
        let moved = self.moved.iter().find(|(_, place)| **place == first);
        let unmoved = (!self.moved.contains_key(&first)).then_some(first);
        moved.map(|(machine, _)| *machine).or(unmoved)
    }

    pub(crate) fn rule(&self, from: usize, to: usize) -> Rule {
        let lacks_address = [from, to].iter().any(|end| self.unaddressed.contains(end));
        if lacks_address || self.half.contains(&from) != self.half.contains(&to) {
            return Rule::SHUT;
        }
        let own = self.rules.get(&(from, to)).copied();
        own.unwrap_or(self.default)
    }

    pub(crate) fn change(&mut self, from: usize, to: usize, change: impl FnOnce(&mut Rule)) {
        if from != to {
            change(self.rules.entry((from, to)).or_insert(self.default));
        }
    }

    pub(crate) fn congest(&mut self, machine: usize, target: Duration, now: Duration) {
        let queue = Queue {
            changed: now,
            initial: self.queued(machine, now),
            target,
        };
        self.queues.insert(machine, queue);
    }

    fn queued(&self, machine: usize, now: Duration) -> Duration {
        let queue = self.queues.get(&machine);
        queue.map_or(Duration::ZERO, |queue| queue.delay(now))
    }

    /// The delay that the rule and the sender's queue add to a packet.
    pub(crate) fn delay(&self, from: usize, to: usize, now: Duration) -> Duration {
        self.rule(from, to).delay + self.queued(from, now)
    }

    pub(crate) fn halve(&mut self, half: BTreeSet<usize>) {
        self.half = half;
    }

    /// Resets all rules, and lets the queues drain. NATs stay.
    pub(crate) fn clear(&mut self, now: Duration) {
        for machine in Vec::from_iter(self.queues.keys().copied()) {
            self.congest(machine, Duration::ZERO, now);
        }
        self.rules.clear();
        self.half.clear();
    }

    /// Puts machines behind a new NAT.
    pub(crate) fn translate(&mut self, nodes: &[usize], symmetric: bool) {
        let number = self.nats.len();
        let host = u8::try_from(number + 1).expect("fewer NATs than addresses");
        self.nats.push(Nat {
            outside: Ipv4Addr::new(203, 0, 113, host),
            symmetric,
            mappings: BTreeMap::new(),
            next: 20_000,
            booting_until: Duration::ZERO,
            untranslated: BTreeMap::new(),
        });
        self.behind.extend(nodes.iter().map(|node| (*node, number)));
    }

    /// Drops all mappings, as in a restart. New ones get other ports.
    pub(crate) fn forget_mappings(&mut self, booting_until: Duration) {
        for nat in &mut self.nats {
            nat.mappings.clear();
            nat.untranslated.clear();
            nat.booting_until = booting_until;
        }
    }

    /// Whether two machines reach each other's own addresses.
    pub(crate) fn is_plain(&self, a: usize, b: usize) -> bool {
        self.behind.get(&a) == self.behind.get(&b)
    }

    /// Whether a machine is behind a NAT.
    pub(crate) fn is_translated(&self, node: usize) -> bool {
        self.behind.contains_key(&node)
    }

    /// Whether any machine is behind a NAT.
    pub(crate) fn has_nat(&self) -> bool {
        !self.behind.is_empty()
    }

    /// Whether TCP works between two machines.
    pub(crate) fn carries_tcp(&self, a: usize, b: usize) -> bool {
        self.rule(a, b).tcp && self.rule(b, a).tcp
    }

    /// The machine that accepts a dial. NATs accept none.
    pub(crate) fn dial(&self, from: usize, to: SocketAddr) -> Option<usize> {
        self.machine_at(to.ip()).filter(|to| self.sees(from, *to))
    }

    /// The source address of a machine as observed by another.
    pub(crate) fn appears(&self, from: usize, to: usize) -> Ipv4Addr {
        match self.behind.get(&from) {
            Some(nat) if !self.is_plain(from, to) => self.nats[*nat].outside,
            _ => self.address(from),
        }
    }

    /// The receiver of a datagram, and the path as it sees that, if the datagram arrives.
    pub(crate) fn route(
        &mut self,
        from: usize,
        encapsulation: Encapsulation,
        ends: PathEnds,
        now: Duration,
    ) -> Option<(usize, PathEnds)> {
        let PathEnds { local, remote: to } = ends;
        let port = match (encapsulation, local.spare_port) {
            (Encapsulation::Vxlan, _) => FLOW_PORT,
            (Encapsulation::Sleeve, None) => SLEEVE_PORT,
            (Encapsulation::Sleeve, Some(number)) => SPARE_PORT + u16::from(number),
        };
        let mut source = SocketAddr::new(local.address.unwrap_or(self.address(from).into()), port);
        if !self.passes_udp(from, source.ip()) {
            return None;
        }
        let inside = self.machine_at(to.ip());
        let inside = inside.filter(|to| self.sees(from, *to));
        let near = inside.is_some_and(|to| self.is_plain(from, to));
        if let Some(nat) = self.behind.get(&from).filter(|_| !near) {
            source = self.nats[*nat].send(from, source, to, now)?;
        }
        let (number, to) = match inside {
            Some(number) => (number, to),
            None => self
                .nats
                .iter()
                .find_map(|nat| nat.receive(source, to, now))?,
        };
        let local = match (encapsulation, to.port()) {
            (Encapsulation::Vxlan, VXLAN_PORT) => LocalEnd::default(),
            (Encapsulation::Vxlan, _) => return None,
            (Encapsulation::Sleeve, SLEEVE_PORT) => LocalEnd {
                address: Some(to.ip()),
                spare_port: None,
            },
            (Encapsulation::Sleeve, port) => LocalEnd {
                address: None,
                spare_port: Some(u8::try_from(port.checked_sub(SPARE_PORT)?).ok()?),
            },
        };
        (number != from && self.passes_udp(number, to.ip())).then_some((
            number,
            PathEnds {
                local,
                remote: source,
            },
        ))
    }

    /// Whether a machine has this address, on an uplink that works.
    fn passes_udp(&self, machine: usize, address: IpAddr) -> bool {
        let has_failed =
            self.first_uplinks.get(&machine) == Some(&false) && address == self.address(machine);
        !has_failed && self.machine_at(address) == Some(machine)
    }

    /// Whether the own address of `to` is reachable from `from`.
    fn sees(&self, from: usize, to: usize) -> bool {
        !self.behind.contains_key(&to) || self.is_plain(from, to)
    }
}

impl Nat {
    /// The outer source address of a datagram.
    fn send(
        &mut self,
        node: usize,
        from: SocketAddr,
        to: SocketAddr,
        now: Duration,
    ) -> Option<SocketAddr> {
        self.untranslated.retain(|_, until| *until > now);
        if now < self.booting_until || self.untranslated.contains_key(&(from, to)) {
            self.untranslated.insert((from, to), now + MAPPING);
            return None;
        }
        let key = (from, self.symmetric.then_some(to));
        let next = &mut self.next;
        let mapping = self.mappings.entry(key).or_insert_with(|| {
            *next = next.wrapping_add(1).max(1024);
            Mapping {
                port: *next,
                node,
                open: BTreeMap::new(),
            }
        });
        mapping.open.retain(|_, until| *until > now);
        mapping.open.insert(to, now + MAPPING);
        Some(SocketAddr::from((self.outside, mapping.port)))
    }

    /// The machine and address that a datagram to the outer address is forwarded to.
    fn receive(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        now: Duration,
    ) -> Option<(usize, SocketAddr)> {
        if to.ip() != IpAddr::V4(self.outside) {
            return None;
        }
        let open = |mapping: &Mapping| {
            mapping.port == to.port() && mapping.open.get(&from).is_some_and(|until| *until > now)
        };
        let ((inner, _), mapping) = self.mappings.iter().find(|(_, mapping)| open(mapping))?;
        Some((mapping.node, *inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(
        underlay: &mut Underlay,
        from: usize,
        to: SocketAddr,
        now: Duration,
    ) -> Option<(usize, SocketAddr)> {
        let (number, ends) = underlay.route(from, Encapsulation::Sleeve, to.into(), now)?;
        Some((number, ends.remote))
    }

    #[test]
    fn datagrams_keep_an_untranslated_flow_alive() {
        let mut underlay = Underlay::new();
        underlay.translate(&[1], false);
        underlay.forget_mappings(Duration::from_secs(3));
        let to = SocketAddr::from((address(0), SLEEVE_PORT));
        let arrives = [0, 20, 40, 71]
            .map(|at| route(&mut underlay, 1, to, Duration::from_secs(at)).is_some());
        assert_eq!(arrives, [false, false, false, true]);
    }

    #[test]
    fn a_nat_accepts_answers_until_its_mapping_expires() {
        let mut underlay = Underlay::new();
        underlay.translate(&[1], false);
        let now = Duration::ZERO;
        let to = |number| SocketAddr::from((address(number), SLEEVE_PORT));
        assert_eq!(route(&mut underlay, 0, to(1), now), None);
        let (reached, outer) = route(&mut underlay, 1, to(0), now).expect("goes out");
        assert_eq!((reached, outer.ip()), (0, IpAddr::from([203, 0, 113, 1])));
        assert_eq!(
            route(&mut underlay, 0, outer, now),
            Some((1, to(0))),
            "the answer comes in"
        );
        assert_eq!(route(&mut underlay, 2, outer, now), None, "from another");
        assert_eq!(route(&mut underlay, 0, outer, now + MAPPING), None);
        let (_, again) = route(&mut underlay, 1, to(2), now).expect("goes out");
        assert_eq!(again, outer, "one outer port for all destinations");
        assert_eq!(underlay.dial(0, to(1)), None);
        assert_eq!(underlay.dial(1, to(0)), Some(0));
    }

    #[test]
    fn a_symmetric_nat_uses_a_port_per_destination() {
        let mut underlay = Underlay::new();
        underlay.translate(&[1, 3], true);
        let now = Duration::ZERO;
        let to = |number| SocketAddr::from((address(number), SLEEVE_PORT));
        let (_, first) = route(&mut underlay, 1, to(0), now).expect("goes out");
        let (_, second) = route(&mut underlay, 1, to(2), now).expect("goes out");
        assert_ne!(first, second);
        assert_eq!(route(&mut underlay, 1, to(3), now), Some((3, to(1))));
    }
}
