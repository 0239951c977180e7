//! Passes the outputs of each part of a node to the other parts and to the caller.

use std::time::Duration;

use ipam::NodeBlock;
use mesh::links::{Gone, LinkChange, LinkOutput, Links, PeerUpdate};
use wire::{Encapsulation, PeerId};

use super::{ADDRESS_CHANNEL, ANNOUNCEMENT_CHANNEL, FORGETTING, LEAVING, Node, Output};
use crate::addresses::{self, Addresses, Answer, Request};
use crate::announcements::{self, Announcements};
use crate::joining::{self, JoinRequest};

impl Node {
    /// Passes outputs between the parts until none has anything to say.
    pub(super) fn exchange(&mut self, now: Duration) {
        loop {
            let before = self.outputs.len();
            let mut quiet = true;
            while let Some(output) = self.mesh.poll_output() {
                quiet = false;
                self.take_from_mesh(output, now);
            }
            while let Some(action) = self.joining.poll_action() {
                quiet = false;
                self.join(action, now);
            }
            while let Some(output) = self.peer_links.as_mut().and_then(Links::poll_output) {
                quiet = false;
                self.take_from_links(output, now);
            }
            if let Some(sessions) = &mut self.sessions {
                sessions.drain(&self.links, &mut self.outputs, now);
            }
            if let Some(groups) = &mut self.groups {
                self.outputs
                    .extend(groups.take_queries(now).map(Output::ToPods));
                if let Some(groups) = groups.take_changed(now) {
                    let own = groups.clone();
                    self.mesh.handle(mesh::Input::Groups(own), now);
                    self.outputs.push_back(Output::PodGroups(groups));
                }
            }
            while let Some(output) = self
                .announcements
                .as_mut()
                .and_then(Announcements::poll_output)
            {
                quiet = false;
                self.take_from_announcements(output, now);
            }
            if let Some(addresses) = &mut self.addresses {
                addresses.advance(now, || self.mesh.targets(now));
            }
            while let Some(output) = self.addresses.as_mut().and_then(Addresses::poll_output) {
                quiet = false;
                self.take_from_addresses(output, now);
            }
            if quiet && self.outputs.len() == before {
                break;
            }
        }
        if std::mem::take(&mut self.links_changed) {
            self.outputs.push_back(Output::Links);
        }
    }

    fn join(&mut self, action: joining::Action, now: Duration) {
        match action {
            joining::Action::Store(changes) => {
                self.outputs.push_back(Output::StoreTargets(changes));
            }
            joining::Action::Connect(target) => {
                self.mesh.handle(mesh::Input::Connect(target), now);
            }
            joining::Action::Forget(target) => {
                self.mesh.handle(mesh::Input::Forget(target), now);
            }
            joining::Action::HandOver => match &mut self.addresses {
                Some(addresses) => addresses.request(LEAVING, Request::HandOver),
                None => self.joining.handed_over(Ok(Answer::Done)),
            },
            joining::Action::Leave => self.leave(now),
            // The router reports a failing disk.
            joining::Action::Answer(FORGETTING, _) => {}
            joining::Action::Answer(ticket, answer) => {
                self.outputs.push_back(Output::Answer(ticket, answer));
            }
        }
    }

    fn send_gossip(&mut self, to: Option<PeerId>, channel: u8, payload: Vec<u8>, now: Duration) {
        let gossip = mesh::Input::SendGossip {
            to,
            channel,
            payload,
        };
        self.mesh.handle(gossip, now);
    }

    fn take_from_addresses(&mut self, output: addresses::Output, now: Duration) {
        let output = match output {
            addresses::Output::Gossip { to, payload } => {
                return self.send_gossip(to, ADDRESS_CHANNEL, payload, now);
            }
            addresses::Output::Blocks(blocks) => {
                let encoded = NodeBlock::encode_all(&blocks);
                self.mesh.handle(mesh::Input::Blocks(encoded), now);
                Output::Blocks(blocks)
            }
            addresses::Output::Load => Output::Load,
            addresses::Output::Store(batch) => Output::Store(batch),
            addresses::Output::Started(result) => Output::Started(result),
            addresses::Output::Answer(LEAVING, answer) => return self.joining.handed_over(answer),
            addresses::Output::Answer(ticket, answer) => Output::Answer(ticket, answer),
            addresses::Output::Owners(owners) => {
                // This output follows each change of the ring, and of the reachable nodes.
                let roaming = self.mesh.roaming();
                self.with_addresses(|addresses| addresses.set_roaming(roaming));
                self.end_removed(now);
                Output::Owners(owners)
            }
        };
        self.outputs.push_back(output);
    }

    fn take_from_announcements(&mut self, output: announcements::Output, now: Duration) {
        match output {
            announcements::Output::Gossip { to, payload } => {
                self.send_gossip(to, ANNOUNCEMENT_CHANNEL, payload, now);
            }
            announcements::Output::Announced { id, name, records } => {
                self.outputs
                    .push_back(Output::Announced { id, name, records });
            }
            announcements::Output::Away(id) => self.outputs.push_back(Output::Away(id)),
            announcements::Output::Reinstalled(id) => {
                self.outputs.push_back(Output::Reinstalled(id));
            }
            announcements::Output::Inquire(ids) => {
                self.mesh.handle(mesh::Input::Inquire(ids), now);
            }
        }
    }

    fn take_from_links(&mut self, output: LinkOutput, now: Duration) {
        let output = match output {
            LinkOutput::Probe(probe) => {
                if let Some(sessions) = &mut self.sessions
                    && probe.encapsulation == Encapsulation::Sleeve
                {
                    let links = self.peer_links.as_ref();
                    let is_unanswered = links.is_some_and(|links| links.is_sleeve_silent(probe.to));
                    sessions.probing(probe.to, probe.ends(), is_unanswered, now);
                }
                Output::Probe(probe)
            }
            LinkOutput::Link(change) => {
                let is_visible = match &change {
                    LinkChange::Up { id, name, link, .. } => {
                        self.revisions.note(*id);
                        self.links.peer_up(*id, name.clone(), link.clone())
                    }
                    LinkChange::Down { id, .. } | LinkChange::Left { id, .. } => {
                        self.revisions.note(*id);
                        self.links.peer_gone(*id);
                        true
                    }
                };
                self.links_changed = true;
                self.mesh.handle(mesh::Input::Link(change.clone()), now);
                let has_result = !change.awaits_test() && self.untested.remove(&change.id());
                if !is_visible && !has_result {
                    return;
                }
                if change.awaits_test() {
                    self.untested.insert(change.id());
                }
                Output::Link(change)
            }
            LinkOutput::Reach(reach) => {
                return self.mesh.handle(mesh::Input::Reach(reach), now);
            }
            LinkOutput::SleeveSeen(seen) => {
                return self.mesh.handle(mesh::Input::SleeveSeen(seen), now);
            }
        };
        self.outputs.push_back(output);
    }

    fn take_from_mesh(&mut self, output: mesh::Output, now: Duration) {
        match output {
            mesh::Output::Peer(update) => return self.take_peer_update(update, now),
            mesh::Output::Blocks { name, blocks } => {
                match (&mut self.addresses, NodeBlock::decode_all(&blocks)) {
                    (Some(addresses), Ok(blocks)) => addresses.blocks_of(name, blocks),
                    (Some(_), Err(error)) => {
                        tracing::debug!(peer = %name, %error, "invalid blocks in a peer's entry");
                    }
                    (None, _) => {}
                }
                return;
            }
            mesh::Output::Left(id) => return self.with_announcements(|all| all.end(id)),
            mesh::Output::NameTakenOver { name, running } => {
                return self.with_announcements(|all| all.withdraw(&name, &running, now));
            }
            mesh::Output::Connected { id, name } => {
                self.peer_returned(id, now);
                self.with_announcements(|all| all.connected(id, now));
                return self.with_addresses(|addresses| addresses.neighbour(name));
            }
            mesh::Output::Gossip {
                from,
                name,
                channel: ADDRESS_CHANNEL,
                payload,
            } if let Some(addresses) = &mut self.addresses => {
                return addresses.gossip(name, from, payload);
            }
            mesh::Output::Gossip {
                from,
                name,
                channel: ANNOUNCEMENT_CHANNEL,
                payload,
            } if let Some(announcements) = &mut self.announcements => {
                return announcements.gossip(from, name, &payload, now);
            }
            mesh::Output::Reachable { id, ref name } => {
                self.peer_returned(id, now);
                self.with_addresses(|addresses| addresses.reachable(name.clone(), id));
                self.with_announcements(|all| all.reachable(id, name.clone(), now));
            }
            mesh::Output::Unreachable { id, ref name } => {
                self.with_addresses(|addresses| addresses.unreachable(name.clone()));
                self.with_announcements(|all| all.unreachable(id, now));
                // The operator may have known it first.
                if self
                    .addresses
                    .as_ref()
                    .is_some_and(|pool| pool.is_removed(name))
                {
                    self.end_removed(now);
                }
            }
            mesh::Output::Excluded { ref targets, .. } => {
                let forgotten = &self.targets().all() & &targets.iter().cloned().collect();
                if !forgotten.is_empty() {
                    let request = JoinRequest::Forget(forgotten);
                    self.joining.request(FORGETTING, request);
                }
            }
            mesh::Output::Dial { .. }
            | mesh::Output::Members(_)
            | mesh::Output::Policies(_)
            | mesh::Output::Send { .. }
            | mesh::Output::Close { .. }
            | mesh::Output::Groups { .. }
            | mesh::Output::Gossip { .. }
            | mesh::Output::Condition(_) => {}
        }
        self.outputs.push_back(Output::Mesh(output));
    }

    fn peer_returned(&mut self, id: PeerId, now: Duration) {
        if let Some(sessions) = &mut self.sessions {
            sessions.returned(id, now);
        }
    }

    /// Hands what the mesh knows of a peer to the parts that reach it.
    fn take_peer_update(&mut self, update: PeerUpdate, now: Duration) {
        let (PeerUpdate::Known { id, .. } | PeerUpdate::Gone { id, .. } | PeerUpdate::Doubted(id)) =
            &update;
        self.revisions.note(*id);
        if let PeerUpdate::Gone { id, why } = &update {
            self.with_announcements(|all| match why {
                // If the node has left for good, `mesh::Output::Left` came before.
                Gone::Left => all.stopped(*id, now),
                Gone::Removed(_) => all.end(*id),
            });
        }
        if let Some(sessions) = &mut self.sessions {
            match &update {
                // The key comes before any probe to the peer.
                PeerUpdate::Known { id, facts } => {
                    sessions.set_peer(*id, Some(facts.public_key), now);
                    sessions.set_run(*id, facts.run, now);
                }
                PeerUpdate::Gone { id, .. } => sessions.set_peer(*id, None, now),
                PeerUpdate::Doubted(_) => {}
            }
        }
        if let Some(update) = self.unless_deferred(update, now)
            && let Some(links) = &mut self.peer_links
        {
            links.update_peer(update, now);
        }
    }

    /// A reinstalled machine gives its former pods' addresses to others. So its link waits until the
    /// policies have dropped those pods.
    fn unless_deferred(&mut self, update: PeerUpdate, now: Duration) -> Option<PeerUpdate> {
        match &update {
            PeerUpdate::Known { id, facts } => {
                let mut all = self.announcements.iter_mut();
                let replaces = all.any(|all| all.introduce(*id, &facts.name, now));
                if replaces || self.deferred_links.contains_key(id) {
                    self.deferred_links.insert(*id, update);
                    return None;
                }
            }
            PeerUpdate::Gone { id, .. } => _ = self.deferred_links.remove(id),
            PeerUpdate::Doubted(_) => {}
        }
        Some(update)
    }
}
