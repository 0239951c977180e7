//! The way of a datagram from one node to another.

use super::*;

impl Net {
    pub(super) fn datagram(&self, a: usize, to: PeerId, link: &Link, body: Body) -> Datagram {
        Datagram {
            encapsulation: link.encapsulation,
            from: SocketAddr::new(self.nodes[a].ip, 6783),
            to: link.endpoint,
            source: self.nodes[a].id,
            destination: to,
            hop_limit: sleeve::HOP_LIMIT,
            body,
        }
    }

    /// Whether the data path allows VXLAN to or from this address of a peer.
    pub(super) fn may_be_plain(&self, node: usize, peer: PeerId, at: IpAddr) -> bool {
        let node = &self.nodes[node];
        let trusted = |(link, ..): &Reported| link.protection == Protection::Trusted(at);
        !node.links.have_keys() || node.table.get(&peer).is_some_and(trusted)
    }

    /// Records an unencrypted datagram.
    fn expose(&mut self, node: usize, to: Option<usize>, datagram: &Datagram) {
        let links = |node: usize| &self.nodes[node].links;
        if datagram.encapsulation == Encapsulation::Sleeve || !links(node).have_keys() {
            return;
        }
        let sender = links(node).trusts(datagram.to.ip()).is_some();
        let receiver = to.is_none_or(|to| links(to).trusts(datagram.from.ip()).is_some());
        self.plain += 1;
        if !sender || !receiver {
            let Datagram { from, to, .. } = datagram;
            let at = self.now;
            self.exposed.push(format!("{from} to {to} at {at:?}"));
        }
    }

    pub(super) fn packet_len(&self, node: usize, datagram: &Datagram) -> u16 {
        let inner = match &datagram.body {
            Body::Probe(frame) => u16::try_from(frame.len() - ethernet::HEADER_LEN).unwrap(),
            Body::Frame(_, size, _) => *size,
        };
        inner
            + self.nodes[node]
                .links
                .overhead(datagram.encapsulation, Some(datagram.to))
    }

    /// Sends a datagram through NATs and the underlay.
    pub(super) fn transmit(&mut self, node: usize, mut datagram: Datagram) {
        let now = self.now;
        let vxlan = datagram.encapsulation == Encapsulation::Vxlan;
        let inner_port = if vxlan { 50_000 } else { 6783 };
        let len = self.packet_len(node, &datagram);
        // A node uses its source address on the destination's network.
        let network = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => ip.octets()[..2].to_vec(),
            IpAddr::V6(_) => Vec::new(),
        };
        let to = datagram.to.ip();
        let mut others = self.nodes[node].others.iter();
        let other = others.find(|own| network(own) == network(&to)).copied();
        let ip = other.unwrap_or(self.nodes[node].ip);
        datagram.from = SocketAddr::new(ip, inner_port);
        if self.broken.contains(&ip) || self.broken.contains(&to) {
            return;
        }
        // Nodes behind the same NAT reach each other's inner addresses.
        let neighbour = |other: &Node| {
            (other.ip == datagram.to.ip() || other.others.contains(&datagram.to.ip()))
                && (other.nat.outside.is_none()
                    || other.nat.outside == self.nodes[node].nat.outside)
        };
        let shared = self.shared.filter(|(ip, _)| *ip == datagram.to.ip());
        let inside = Some(number(datagram.destination)).filter(|to| neighbour(&self.nodes[*to]));
        let inside = inside.or_else(|| self.nodes.iter().position(neighbour));
        let inside = inside.or(shared.map(|(_, leads_to)| leads_to));
        let same = inside.is_some_and(|other| self.nodes[other].nat.outside.is_some());
        if let Some(outside) = self.nodes[node].nat.outside.filter(|_| !same) {
            let nat = &mut self.nodes[node].nat;
            let next = &mut nat.next;
            let mapping = nat.mappings.entry(inner_port).or_insert_with(|| {
                *next += 1;
                Mapping {
                    port: *next,
                    open: BTreeMap::new(),
                }
            });
            mapping.open.insert(datagram.to, now + MAPPING);
            datagram.from = SocketAddr::new(outside, mapping.port);
        }
        let to = inside.or_else(|| {
            self.nodes.iter().position(|other| {
                other.nat.outside == Some(datagram.to.ip())
                    && other.nat.mappings.get(&6783).is_some_and(|mapping| {
                        let open = mapping.open.get(&datagram.from);
                        mapping.port == datagram.to.port() && open.is_some_and(|until| *until > now)
                    })
            })
        });
        self.expose(node, to, &datagram);
        let Some(to) = to.filter(|to| *to != node) else {
            return;
        };
        let port = if vxlan { 6784 } else { 6783 };
        if self.nodes[to].nat.outside.is_none() && datagram.to.port() != port {
            return;
        }
        let rule = self
            .rules
            .get(&(node, to))
            .unwrap_or(&self.default_rule)
            .clone();
        let open = if vxlan { rule.vxlan } else { rule.sleeve };
        let open = open && (rule.probes || matches!(datagram.body, Body::Frame(..)));
        if !open || len > rule.mtu || self.rng.below(1000) < rule.lost {
            return;
        }
        let at = now + rule.delay + self.rng.up_to(rule.jitter);
        self.at(at, Event::Datagram(to, datagram));
    }

    pub(super) fn receive(&mut self, node: usize, datagram: Datagram) {
        if !self.nodes[node].running {
            self.nodes[node].waiting.push(datagram);
            return;
        }
        if datagram.destination != self.nodes[node].id {
            return self.relay(node, datagram);
        }
        let (source, from) = (datagram.source, datagram.from.ip());
        if datagram.encapsulation == Encapsulation::Vxlan && !self.may_be_plain(node, source, from)
        {
            return;
        }
        match datagram.body {
            Body::Probe(frame) => {
                let arrived = Arrived {
                    local: wire::LocalEnd::default(),
                    encapsulation: datagram.encapsulation,
                    from: datagram.from,
                    relayed: datagram.hop_limit < sleeve::HOP_LIMIT,
                    frame,
                };
                self.input(node, LinkInput::Probe(arrived));
            }
            Body::Frame(number, _, echo) => {
                let source = datagram.source;
                let sources = self.nodes[node].sources.get(&source);
                let known = sources.is_some_and(|sources| sources.contains(&from));
                if datagram.encapsulation == Encapsulation::Vxlan && !known {
                    return;
                }
                self.nodes[node].crossed.entry(source).or_default().1 += 1;
                *self.arrivals.entry(number).or_default() += 1;
                self.pending.remove(&number);
                let sender = self.nodes.iter().position(|other| other.id == source);
                if let Some(sender) = sender.filter(|_| echo) {
                    self.send_frame(node, sender, false);
                }
            }
        }
    }

    /// Relays a datagram like the packet engine.
    fn relay(&mut self, node: usize, mut datagram: Datagram) {
        if datagram.encapsulation == Encapsulation::Vxlan || datagram.hop_limit <= 1 {
            return;
        }
        let Some((link, ..)) = self.nodes[node].table.get(&datagram.destination) else {
            return;
        };
        let relay = link.relay.map(|_| link.endpoint);
        let Some(to) = link.sleeve.or(relay).filter(|to| *to != datagram.from) else {
            return;
        };
        self.relayed += 1;
        if let Body::Frame(number, ..) = datagram.body {
            *self.hops.entry(number).or_default() += 1;
        }
        datagram.hop_limit -= 1;
        datagram.to = to;
        self.transmit(node, datagram);
    }
}
