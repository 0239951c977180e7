//! Peers that stop and start, as the routers of a DaemonSet without surge do.

use std::time::Duration;

use mesh::{Message, Refusal, RefusalCode};

use super::membership::PUBLISH;
use super::{Peers, Timer};

/// A node publishes one entry in this time for each node of the cluster, on average.
const PUBLISH_INTERVAL_PER_NODE: Duration = Duration::from_millis(10);

impl Peers {
    /// Stops a peer, whose last entry says that it has left.
    pub(crate) fn stop(&mut self, index: usize) {
        let peer = &mut self.all[index];
        (peer.is_up, peer.link, peer.router_endpoint) = (false, None, None);
        peer.delayed.clear();
        self.connections
            .retain(|_, it| it.peer != index || it.is_open);
        self.renew_entry(index);
        if let Some(id) = self.connection_of(index) {
            self.send_entries(id, &[self.all[index].id]);
            let refusal = Refusal::new(RefusalCode::Leaving, "this node is leaving");
            self.send(id, Message::Refuse(refusal));
            // It stays until the router has read that.
            self.connections
                .entry(id)
                .and_modify(|it| it.is_open = false);
        }
        self.tell_neighbours(index);
    }

    /// Starts a stopped peer as a new incarnation, with the same pods.
    pub(crate) fn start(&mut self, index: usize) {
        self.connections.retain(|_, it| it.peer != index);
        let peer = &mut self.all[index];
        peer.is_up = true;
        peer.run += 1;
        peer.pods.run += 1;
        self.within(PUBLISH, Timer::Publish(index));
        self.tell_neighbours(index);
        // The neighbour that makes it reachable does not wait for its turn.
        let mut neighbours = self.all[index].neighbours.iter().copied();
        if let Some(first) = neighbours.find(|other| self.all[*other].is_up) {
            self.within(PUBLISH, Timer::Publish(first));
        }
        self.introduce(index);
        self.after(PUBLISH, Timer::AnnouncePods(index));
    }

    /// Ends all links and sessions, as the last entry of a stopping router does.
    pub(crate) fn forget_router(&mut self) {
        (self.has_router_stopped, self.router_entry) = (true, None);
        for peer in &mut self.all {
            peer.link = None;
        }
    }

    /// Lets the neighbours of a peer publish its change, within their rate.
    fn tell_neighbours(&mut self, index: usize) {
        let interval = PUBLISH_INTERVAL_PER_NODE.mul_f64(self.all.len() as f64);
        for other in self.all[index].neighbours.clone() {
            let wait = (self.all[other].published + interval).saturating_sub(self.now());
            let jitter = PUBLISH.mul_f64(self.random.f64());
            self.after(wait + jitter, Timer::Publish(other));
        }
    }
}
