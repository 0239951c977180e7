//! Ends routers in order, and passes their links and keys to the next ones.

use std::time::Duration;

use node::Input;
use node::timing::{INHERITED_AGREEMENT_TIMEOUT, INHERITED_KEY_TIMEOUT, inherited_link_timeout};

use crate::Cluster;
use crate::cluster::Event;
use crate::keys::PeerKeys;

/// Longest time without a router during a reload.
const MAX_RELOAD_TIME: Duration = Duration::from_millis(200);

impl Cluster {
    /// Replaces a router, as `weft reload` does. That takes a moment.
    pub fn reload(&mut self, number: usize) {
        self.note(|| format!("{number} reloads"));
        self.store_peers(number);
        let node = self.node(number);
        let mut links = std::mem::take(&mut node.inherited);
        links.extend(
            node.links()
                .iter()
                .map(|(id, (_, link))| (*id, link.clone())),
        );
        let mut keys = node.keys.take();
        keys.iter_mut()
            .flat_map(|all| all.values_mut())
            .for_each(PeerKeys::hand_over);
        self.crash(number);
        let node = self.node(number);
        (node.inherited, node.keys, node.awaits_successor) = (links, keys, true);
        let pause = self.rng.up_to(MAX_RELOAD_TIME);
        self.run_for(pause);
        self.start(number);
    }

    /// Ends a router, as SIGTERM does. It tells its peers, and leaves only the kernel's state.
    pub fn shut_down(&mut self, number: usize) {
        self.note(|| format!("{number} shuts down"));
        self.store_peers(number);
        self.input(number, mesh::Input::Stop);
        self.crash(number);
    }

    fn store_peers(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if let Some(mesh) = node.mesh() {
            (node.known, node.remembered) = (mesh.known(self.now), mesh.addresses());
        }
    }

    /// Gives a new router the links of the last one, and the datagrams that have waited.
    pub(crate) fn take_over(&mut self, number: usize) {
        let links = self.nodes[number].inherited.values().cloned().collect();
        self.node_input(number, Input::Inherit(links));
        for timeout in [
            INHERITED_AGREEMENT_TIMEOUT,
            INHERITED_KEY_TIMEOUT,
            self.link_timeout(number),
        ] {
            self.schedule(self.now + timeout, Event::InheritanceEnds { node: number });
        }
        while let Some(datagram) = self.nodes[number].buffer.pop_front() {
            self.received(number, datagram);
        }
    }

    fn link_timeout(&self, number: usize) -> Duration {
        inherited_link_timeout(self.peers_of(number).count())
    }

    pub(crate) fn expire_inheritance(&mut self, number: usize) {
        let link_timeout = self.link_timeout(number);
        let node = &mut self.nodes[number];
        let uptime = self.now - node.started;
        if node.awaits_successor {
            return;
        }
        if uptime >= link_timeout {
            node.inherited.clear();
        }
        if uptime >= INHERITED_KEY_TIMEOUT {
            let keys = node.keys.iter_mut().flat_map(|all| all.values_mut());
            keys.for_each(PeerKeys::end_inherited);
        } else if uptime >= INHERITED_AGREEMENT_TIMEOUT {
            let links = node.inherited.iter();
            let encrypted = links.filter_map(|(id, link)| Some((*id, link.without_agreement()?)));
            node.inherited = encrypted.collect();
        }
    }
}
