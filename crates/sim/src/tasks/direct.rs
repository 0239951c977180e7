//! The counterpart of `router::kernel_path::direct`.

use std::net::IpAddr;
use std::time::Duration;

use node::Scope;
use node::kernel_path::Reason;
use node::kernel_path::direct::{
    Action, DirectController, Event, Gateway, HostState, Table, Transmit,
};
use node::kernel_path::offer::ProbeKind;
use wire::{NextHop, Owner, PeerId};

use super::Timer;
use crate::pods::{Payload, RANGE, block, block_owner, endpoint};
use crate::{Cluster, Machine, Path};

/// The gossip channel on which nodes ask for each other's test endpoints, and its two messages.
pub(crate) const ENDPOINT_CHANNEL: u8 = u8::MAX;
const QUESTION: &[u8] = b"where";
const ANSWER: &[u8] = b"here";

#[derive(Debug)]
pub(super) struct Task {
    controller: DirectController,
    /// Zero of the controller's clock.
    started: Duration,
    events: Vec<Event>,
    installing: Option<Table>,
}

impl Task {
    /// Keeps the routes to blocks.
    pub(super) fn adopt(number: usize, node: &Machine, nonce: u32, started: Duration) -> Self {
        let Table { routes, selected } = &node.kernel.table;
        let blocks = routes
            .keys()
            .filter(|to| to.prefix_len() < to.max_prefix_len());
        let adopted = blocks.map(|to| (*to, selected.contains(to))).collect();
        Self {
            controller: DirectController::new(node.hello.id, nonce, [RANGE], &adopted),
            started,
            events: vec![Event::OwnEndpoint(Some(endpoint(number)))],
            installing: None,
        }
    }

    fn handle(&mut self, event: Event, now: Duration) {
        self.controller.handle(event, now - self.started);
    }

    fn read_events(&mut self, now: Duration) {
        for event in std::mem::take(&mut self.events) {
            self.handle(event, now);
        }
    }
}

impl Machine {
    /// Whether its test endpoint answers.
    pub(crate) fn has_endpoint(&self, now: Duration) -> bool {
        let task = self.tasks.direct.as_ref();
        !self.stopped && task.is_some_and(|task| task.started <= now)
    }
}

impl Cluster {
    pub(crate) fn tell_direct(&mut self, number: usize, event: Event) {
        if let Some(task) = &mut self.nodes[number].tasks.direct {
            task.events.push(event);
            self.wake_task(number, NextHop::Direct);
        }
    }

    pub(crate) fn endpoint_gossip(&mut self, at: usize, from: PeerId, message: &[u8]) {
        if message == ANSWER {
            let endpoint = endpoint(self.identities[&from]);
            self.tell_direct(at, Event::PeerEndpoint(from, endpoint));
        } else if self.nodes[at].has_endpoint(self.now) {
            self.send_endpoint_gossip(at, from, ANSWER);
        }
    }

    fn send_endpoint_gossip(&mut self, from: usize, to: PeerId, message: &[u8]) {
        let gossip = mesh::Input::SendGossip {
            to: Some(to),
            channel: ENDPOINT_CHANNEL,
            payload: message.to_vec(),
        };
        self.input(from, gossip);
    }

    pub(super) fn run_direct(&mut self, number: usize) -> Timer {
        let task = self.nodes[number].tasks.direct.take();
        let mut task = task.expect("its timer ends with it");
        match task.installing.take() {
            Some(table) => self.install_routes(number, table),
            None => task.read_events(self.now),
        }
        let timer = loop {
            let Some(action) = task.controller.poll_action(self.now - task.started) else {
                let due = task.controller.poll_timeout().expect("it has an endpoint");
                break self.sleep_until(task.started + due, !task.events.is_empty());
            };
            self.perform_direct(number, &mut task, action);
            if task.installing.is_some() {
                break self.wait_for_kernel();
            }
        };
        self.nodes[number].tasks.direct = Some(task);
        timer
    }

    fn perform_direct(&mut self, number: usize, task: &mut Task, action: Action) {
        let now = self.now;
        match action {
            Action::ReadPeers => task.handle(self.read_peers(number), now),
            Action::LookUp(links) => {
                let found = links.into_keys().map(|at| (at, self.gateway(number, at)));
                let event = Event::Gateways {
                    range: RANGE,
                    found: found.collect(),
                    moved: Vec::new(),
                };
                task.handle(event, now);
            }
            Action::ReadCounters => {
                for peer in self.read_counters(number, NextHop::Direct).into_keys() {
                    task.handle(Event::Traffic(self.nodes[peer].hello.id, block(peer)), now);
                }
            }
            Action::ReadProbes => task.read_events(now),
            Action::Install { table, verify, .. } => {
                let takes_time = verify || table != self.nodes[number].kernel.table;
                task.installing = takes_time.then_some(table);
            }
            Action::Deselect => unreachable!("the endpoint is never detached"),
            Action::Publish => {
                for (_, views) in task.controller.views(now - task.started) {
                    self.publish(number, NextHop::Direct, views);
                }
            }
            Action::Send(Transmit::AskEndpoint(id)) => {
                self.send_endpoint_gossip(number, id, QUESTION)
            }
            Action::Send(Transmit::BridgedPing { peer, to, offer }) => {
                self.bridge(number, peer, Payload::probe(to, ProbeKind::Ping(0), offer));
            }
            Action::Send(Transmit::Probe { to, kind, offer }) => {
                let path = Path {
                    hop: NextHop::Direct,
                    from: number,
                    to: block_owner(to),
                };
                self.path_log.note_probe(path, task.started, now);
                self.send_from_host(number, to, Payload::probe(to, kind, offer));
            }
        }
    }

    fn read_peers(&self, number: usize) -> Event {
        let node = self.nodes[number].router.as_ref();
        let node = node.expect("tasks end with the router");
        let peers = node.linked_peers(&Scope::All, self.now);
        // The address pool knows a peer's identity only from the mesh.
        let reachable = self.nodes[number].reachable.keys();
        let owners = reachable.map(|id| (Owner::Peer(*id), self.identities[id]));
        let owners = owners.chain([(Owner::Me, number)]);
        // `weft remove` frees the blocks too, which ends the routes of the last run.
        let removed = peers.excluded.union(&self.nodes[number].removed);
        let released = removed
            .map(|id| block(self.identities[id]))
            .map(|net| (net.network(), net.broadcast()));
        let host = HostState {
            released: released.collect(),
            is_direct: true,
            is_encryption_off: self.is_encryption_off,
            has_rules: true,
            blocks: owners.map(|(owner, at)| (owner, vec![block(at)])).collect(),
            ..HostState::default()
        };
        Event::Peers(peers, host)
    }

    /// Machines share a subnet unless a NAT is between them.
    fn gateway(&self, from: usize, address: IpAddr) -> Result<Gateway, Reason> {
        match self.underlay.machine_at(address) {
            Some(to) if self.underlay.is_plain(from, to) => Ok(Gateway {
                address,
                interface: 2,
            }),
            _ => Err(Reason::NoRoute(address)),
        }
    }
}
