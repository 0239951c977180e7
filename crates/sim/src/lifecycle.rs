//! Starts, stops and restarts routers.

use std::time::Duration;

use ipam::RangeId;
use ipnet::IpNet;
use mesh::MemberChange;
use mesh::links::{LinkConfig, LinkInput};
use node::{AddressConfig, Config, Input, Node, RangeStart, Request, Targets};

use crate::kernel::Kernel;
use crate::keys::{session_config, signer};
use crate::machine::hello;
use crate::network::{Arrival, Side};
use crate::tasks::Tasks;
use crate::underlay::KERNEL_PORT;
use crate::{Cluster, star};

/// How long a released address stays unused.
const HOLD_DOWN: Duration = Duration::from_secs(5);
/// The wall clock of a machine whose own clock is at zero, in milliseconds since 1970.
const FIRST_CLOCK: u64 = 1_800_000_000_000;

impl Cluster {
    /// Starts a router.
    pub fn start(&mut self, number: usize) {
        // Grows with each start, as in the router.
        let millis = u64::try_from(self.now.as_millis()).unwrap_or(u64::MAX);
        let run = (millis << 20) | (self.fresh() & 0xf_ffff);
        let seed = self.rng.next_u64();
        let machines = self.nodes.len();
        let node = &mut self.nodes[number];
        node.powered = true;
        node.started = self.now;
        let is_successor = std::mem::take(&mut node.awaits_successor);
        node.hello.run = run;
        let mut config = mesh::Config::new(node.hello.clone(), signer(node.key, run), seed);
        config.remembered.clone_from(&node.remembered);
        config.known = std::mem::take(&mut node.known);
        config.members = node.members.clone();
        (config.needs_list, config.policies) = (node.needs_list, node.policies.clone());
        config.kernel_port = self.datapath.map_or(0, |_| KERNEL_PORT);
        config.first_version = node.clock + u64::try_from(self.now.as_millis()).unwrap_or(u64::MAX);
        config.entry_cache.clone_from(&self.entry_cache);
        node.probes_links = (self.probes_links)(number);
        let peer_links = node.probes_links.then(|| {
            let me = &node.hello;
            let mut links = LinkConfig::new(me.id, me.run, seed ^ 1);
            links.addresses = self.underlay.addresses(number);
            links.sealed = self.password.is_some();
            links
                .trusted
                .extend(self.is_encryption_off.then(IpNet::default));
            links
        });
        // `given` only grows, so it exceeds the values of earlier starts.
        let (id, key, start) = (node.hello.id, node.key, self.given);
        let sessions = self.password;
        let sessions = sessions.map(|password| session_config(id, key, password, start));
        node.keys = sessions
            .is_some()
            .then(|| node.keys.take().unwrap_or_default());
        let addresses = self.range.map(|range| AddressConfig {
            hold_down: HOLD_DOWN,
            seed,
            ..AddressConfig::new(node.hello.name.clone(), range)
        });
        let mut config = Config {
            unix_ms: FIRST_CLOCK + config.first_version,
            addresses,
            sessions,
            targets: Targets::new(
                node.targets.iter().cloned().collect(),
                node.disk.targets.clone(),
            ),
            peer_links,
            ..config.into()
        };
        config.links.set_own([node.address.into()]);
        if self.star.is_some() {
            star::configure(&mut config, machines);
        }
        (self.configure)(&mut config);
        let waits = |pool: &AddressConfig| pool.start == RangeStart::Never;
        let starts = number == 0 && config.addresses.as_ref().is_some_and(waits);
        let id = RangeId::new(config.unix_ms, 0);
        let router = Node::start(config, self.now).expect("a valid range");
        node.router = Some(router);
        self.trace
            .note(self.now, || format!("{number} starts, run {run}"));
        self.act(number);
        self.recall(number);
        self.start_tasks(number);
        self.join_star(number);
        if is_successor {
            self.take_over(number);
        }
        if starts && !std::mem::replace(&mut self.range_started, true) {
            self.request(number, Request::StartRange(id));
        }
    }

    /// Kills a router. Its machine closes the connections.
    pub fn crash(&mut self, number: usize) {
        self.trace.note(self.now, || format!("{number} crashes"));
        let conns = self.drop_process(number);
        for (pipe, side) in conns {
            self.post(pipe, side.other(), Arrival::End("reset by peer"));
        }
    }

    /// Powers a machine off. Its connections are not closed.
    pub fn power_off(&mut self, number: usize) {
        self.trace
            .note(self.now, || format!("{number} loses power"));
        self.drop_process(number);
        self.nodes[number].powered = false;
        self.nodes[number].kernel = Kernel::default();
    }

    /// Deletes the state directory: the next start has a new identity.
    pub fn lose_state(&mut self, number: usize) {
        let key = self.fresh();
        let name = self.nodes[number].hello.name.clone();
        let hello = hello(number, key);
        self.identities.insert(hello.id, number);
        self.nodes[number].hello = hello;
        self.nodes[number].key = key;
        self.nodes[number].known.clear();
        self.nodes[number].members = mesh::Members::default();
        self.nodes[number].policies = None;
        self.nodes[number].hello.name = name;
    }

    /// Changes the node's name from its next start.
    pub fn rename(&mut self, number: usize, name: &str) {
        self.nodes[number].hello.name = name.parse().expect("a node's name");
    }

    /// Changes the members, as `weft remove`, `weft admin` and `weft join` do.
    ///
    /// # Errors
    /// The router refuses the change.
    pub fn change_members(&mut self, number: usize, change: MemberChange) -> Result<(), String> {
        self.note(|| format!("{number}: {change:?}"));
        let router = self.nodes[number].router.as_mut().ok_or("no router")?;
        let changed = router.change_members(change, self.now);
        self.act(number);
        changed.map_err(|error| format!("{number}: {error:?}"))
    }

    /// Leaves the network.
    pub fn leave(&mut self, number: usize) {
        self.trace.note(self.now, || format!("{number} leaves"));
        self.input(number, mesh::Input::Leave);
    }

    /// Stops a process like SIGSTOP. Its machine keeps the connections open.
    pub fn stop(&mut self, number: usize) {
        self.trace.note(self.now, || format!("{number} is stopped"));
        self.nodes[number].stopped = true;
    }

    /// Continues a stopped process.
    pub fn go_on(&mut self, number: usize) {
        self.trace.note(self.now, || format!("{number} goes on"));
        if !std::mem::take(&mut self.nodes[number].stopped) {
            return;
        }
        self.node_input(number, Input::Timeout);
        while let Some(input) = self.nodes[number].inbox.pop_front() {
            self.node_input(number, input);
        }
        while let Some(datagram) = self.nodes[number].buffer.pop_front() {
            self.received(number, datagram);
        }
        let conns: Vec<(u64, Side)> = self.nodes[number].conns.values().copied().collect();
        for (pipe, side) in conns {
            self.read_on(pipe, side, self.now);
        }
    }

    /// Lets a router fall behind with its input, as one that is short of CPU does.
    pub fn set_backlog(&mut self, number: usize, has_backlog: bool) {
        self.note(|| format!("{number} has a backlog: {has_backlog}"));
        self.node_input(number, Input::Link(LinkInput::Backlog(has_backlog)));
    }

    /// Limits how fast a router reads each connection, in bytes per second.
    pub fn slow_down(&mut self, number: usize, rate: Option<u32>) {
        self.trace
            .note(self.now, || format!("{number} reads {rate:?} bytes/s"));
        self.nodes[number].reads = rate;
    }

    /// Removes a process and returns its connections.
    fn drop_process(&mut self, number: usize) -> Vec<(u64, Side)> {
        self.interrupt_disk(number);
        let node = &mut self.nodes[number];
        let excluded = node.mesh().map(|mesh| mesh.excluded().clone());
        node.removed.extend(excluded.unwrap_or_default());
        node.router = None;
        node.keys = None;
        node.awaits_successor = false;
        node.inherited.clear();
        node.tasks = Tasks::default();
        node.answers.clear();
        node.stopped = false;
        node.inbox.clear();
        node.buffer.clear();
        node.crossed.clear();
        node.reachable.clear();
        node.wake = None;
        std::mem::take(&mut node.conns).into_values().collect()
    }
}
