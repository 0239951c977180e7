//! A machine's VXLAN device and direct routes. They work without a router, until the power fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use node::kernel_path::direct::Table;
use node::kernel_path::vxlan::Members;
use wire::kernel_probe::{KernelProbe, device_mac};
use wire::{Encapsulation, NextHop, PeerId};

use crate::Cluster;
use crate::cluster::Event;
use crate::data::Crossed;
use crate::machine::POD_MTU;
use crate::pods::{Content, Payload, block, block_owner, endpoint};
use crate::underlay::VXLAN_PORT;

/// A slower packet counts as lost. A path that expects no delay gives up after 2 s.
const MAX_TIMELY_ROUND_TRIP: Duration = Duration::from_millis(1800);

#[derive(Debug, Default)]
pub(crate) struct Kernel {
    pub(crate) members: Arc<Members>,
    pub(crate) by_source: BTreeMap<IpAddr, PeerId>,
    pub(crate) table: Table,
    /// The gateways of the table's routes, also of the adopted ones.
    gateways: BTreeMap<IpNet, IpAddr>,
    /// The traffic with each machine since the last reading.
    counters: BTreeMap<NextHop, BTreeMap<usize, Crossed>>,
}

/// A packet for a kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet {
    hop: NextHop,
    from: usize,
    /// The source address on the underlay, after NAT.
    source: IpAddr,
    /// `None` for a router's full-size request to the VXLAN device.
    payload: Option<Payload>,
}

impl Kernel {
    /// The address of a peer's VXLAN device, if frames go there.
    pub(crate) fn device_of(&self, id: PeerId) -> Option<IpAddr> {
        let id = self.members.used.get(&id)?;
        Some(self.members.admitted.get(id)?.router.ip())
    }

    pub(crate) fn gateway_to(&self, address: IpAddr) -> Option<IpAddr> {
        let networks = [address.into(), block(block_owner(address))];
        networks
            .iter()
            .find_map(|to| self.gateways.get(to))
            .copied()
    }

    fn counter(&mut self, hop: NextHop, peer: usize) -> &mut Crossed {
        self.counters
            .entry(hop)
            .or_default()
            .entry(peer)
            .or_default()
    }
}

impl Cluster {
    /// Whether a machine's kernel has this path to another one in use.
    pub fn uses(&self, hop: NextHop, from: usize, to: usize) -> bool {
        let kernel = &self.nodes[from].kernel;
        match hop {
            NextHop::Vxlan => kernel.members.used.contains(&self.nodes[to].hello.id),
            NextHop::Direct => kernel.table.selected.contains(&block(to)),
        }
    }

    pub(crate) fn install_members(&mut self, number: usize, members: Arc<Members>) {
        let kernel = &mut self.nodes[number].kernel;
        let changed: BTreeSet<_> = &kernel.members.used ^ &members.used;
        if members
            .growth(&kernel.members, &mut kernel.by_source)
            .is_none()
        {
            kernel.by_source = members.by_source();
        }
        kernel.members = members;
        for id in changed {
            self.path_changed(NextHop::Vxlan, number, self.identities[&id]);
        }
    }

    pub(crate) fn install_routes(&mut self, number: usize, table: Table) {
        let kernel = &mut self.nodes[number].kernel;
        if table == kernel.table {
            return;
        }
        let changed: BTreeSet<_> = &kernel.table.selected ^ &table.selected;
        kernel
            .gateways
            .retain(|to, _| table.routes.contains_key(to));
        for (to, route) in &table.routes {
            kernel
                .gateways
                .extend(route.map(|route| (*to, route.gateway.address)));
        }
        kernel.table = table;
        for block in changed {
            self.path_changed(NextHop::Direct, number, block_owner(block.addr()));
        }
    }

    /// Reads and resets a path's counters, and adds them to the next report for the links.
    pub(crate) fn read_counters(
        &mut self,
        number: usize,
        hop: NextHop,
    ) -> BTreeMap<usize, Crossed> {
        let kernel = &mut self.nodes[number].kernel;
        let counters = kernel.counters.remove(&hop).unwrap_or_default();
        for (peer, counted) in &counters {
            let crossed = self.crossed(number, self.nodes[*peer].hello.id);
            crossed.sent += counted.sent;
            crossed.received += counted.received;
        }
        counters
    }

    /// Sends a packet to the kernel at this address of the underlay.
    pub(crate) fn send_by_kernel(
        &mut self,
        from: usize,
        hop: NextHop,
        address: IpAddr,
        payload: Option<Payload>,
    ) {
        // A NAT treats it like the routers' VXLAN.
        let (vxlan, socket) = (Encapsulation::Vxlan, SocketAddr::new(address, VXLAN_PORT));
        let Some((to, ends)) = self.underlay.route(from, vxlan, socket.into(), self.now) else {
            return;
        };
        if to >= self.nodes.len() {
            return;
        }
        let packet = Packet {
            hop,
            from,
            source: ends.remote.ip(),
            payload,
        };
        if packet.is_counted() {
            self.nodes[from].kernel.counter(hop, to).sent += 1;
        }
        let rule = self.underlay.rule(from, to);
        let (is_open, overhead) = match hop {
            NextHop::Vxlan => (rule.kernel_vxlan, vxlan.overhead(address, false)),
            NextHop::Direct => (rule.routed, 0),
        };
        let len = payload.map_or(POD_MTU, |payload| payload.len) + overhead;
        if !is_open || len > rule.mtu || self.rng.below(1000) < rule.lost {
            return self.path_log.note_loss(hop, from, to, self.now);
        }
        let delay = |from, to| self.underlay.delay(from, to, self.now);
        if delay(from, to) + delay(to, from) > MAX_TIMELY_ROUND_TRIP {
            self.path_log.note_loss(hop, from, to, self.now);
        }
        let at = self.now + self.latency(from, to) + self.rng.up_to(rule.jitter);
        let packet = Box::new(packet);
        self.schedule(at, Event::Packet { to, packet });
    }

    pub(crate) fn packet_arrived(&mut self, at: usize, packet: Packet) {
        let (sender, node) = (self.nodes[packet.from].hello.id, &mut self.nodes[at]);
        let is_admitted = match packet.hop {
            NextHop::Vxlan => node.kernel.by_source.get(&packet.source) == Some(&sender),
            // The rules drop a routed packet without a return route.
            NextHop::Direct => node
                .kernel
                .gateway_to(endpoint(packet.from).address)
                .is_some(),
        };
        if !is_admitted {
            return self
                .path_log
                .note_loss(packet.hop, packet.from, at, self.now);
        }
        if packet.is_counted() {
            node.kernel.counter(packet.hop, packet.from).received += 1;
        }
        match packet.payload {
            Some(payload) => self.deliver(at, sender, payload),
            None => {
                let router = node.kernel.members.admitted[&sender].router;
                let answer = KernelProbe::Answer(device_mac(node.hello.id));
                self.send_kernel_probe(at, sender, router, answer);
            }
        }
    }
}

impl Packet {
    /// Probes are no traffic.
    fn is_counted(&self) -> bool {
        self.payload
            .is_some_and(|payload| matches!(payload.content, Content::Frame(_)))
    }
}
