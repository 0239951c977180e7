//! Operates [the gate](crate::rules::docker_gate) that closes new containers until they are admitted.

use std::collections::BTreeSet;

use hostnet::errors::ResultExt as _;
use hostnet::nft::PacketQueue;

use super::Follower;
use crate::docker::state::DockerState;
use crate::docker::{Listed, Network};
use crate::rules::OtherGate;

impl Follower {
    /// Closes new containers if it matters who they are: with policies, and with several projects,
    /// whose names must not mix. `others` are the other networks of weft's containers.
    pub(super) async fn close_gate(&mut self, all: &[Listed], others: &[Network]) {
        let projects: BTreeSet<_> = all.iter().filter_map(Listed::project).collect();
        self.save(DockerState {
            has_projects: projects.len() > 1,
            other_subnets: others.iter().flat_map(Network::subnets).collect(),
            ..self.state.clone()
        });
        let settings = &self.handles.settings;
        let is_gated = self.state.is_gated(settings);
        if is_gated && self.requests.is_none() {
            // The last router may still have the queue, or the kernel lacks its module.
            self.requests = PacketQueue::bind(settings.control_port).ok();
        }
        self.handles.rules.set_gated(is_gated).await;
    }

    /// Lets the ARP requests of the admitted containers go on. The others keep waiting, unless a
    /// container `is_refused`: its requests would fill the queue.
    pub(super) async fn pass_admitted(&mut self, is_refused: bool) {
        if let Some(queue) = &mut self.requests
            && let Some(id) = queue.latest()
        {
            let passed = if is_refused {
                queue.release(id)
            } else {
                queue.repeat(id)
            };
            passed.or_warn("cannot pass on the first packets of containers");
        }
        self.handles
            .rules
            .set_other_gate(OtherGate::default())
            .await;
    }
}
