//! The Nodes that a router knows.
//!
//! A watch of all Nodes gets every kubelet's status, so watches by all routers would cost the API
//! server the square of their number. Only the routers of the first [`FIRST_NODES`] names watch all,
//! and take over from deleted ones. The others read that first page, and watch their own Node.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;

use crate::inventory::{NodeFacts, Nodes};
use crate::kube::api::{FIRST_NODES, facts};
use crate::kube::slim_node::SlimNode;

/// The result of the watch.
#[derive(Debug, Default)]
pub(super) struct NodeList {
    /// `None` until a list has arrived.
    pub(super) nodes: Option<Arc<Nodes>>,
    /// Whether these are all Nodes.
    pub(super) is_complete: bool,
    /// Set by each change.
    pub(super) has_changed: bool,
    /// Set by a new list, a Node that is gone or back, and a change of the own Node. Other changes
    /// can wait, because a new or moved router dials by itself.
    pub(super) is_urgent: bool,
    /// The first page, while only the own Node is watched.
    pub(super) first: Option<Nodes>,
    /// A list that is arriving.
    listing: Nodes,
}

impl NodeList {
    /// Follows an event. Returns true if a watch of the own Node is enough from here on.
    pub(super) fn take(&mut self, event: Event<SlimNode>, me: &str, needs_all: bool) -> bool {
        match event {
            Event::Init => self.listing = self.first.clone().unwrap_or_default(),
            Event::InitApply(SlimNode(node)) => {
                self.listing.extend(facts(&node));
                if self.first.is_none()
                    && !needs_all
                    && self.listing.len() == usize::from(FIRST_NODES)
                    && !is_among_first(&self.listing, me)
                {
                    self.first = Some(std::mem::take(&mut self.listing));
                    return true;
                }
            }
            Event::InitDone => {
                self.nodes = Some(Arc::new(std::mem::take(&mut self.listing)));
                (self.is_complete, self.has_changed) = (self.first.is_none(), true);
                self.is_urgent = true;
            }
            Event::Apply(SlimNode(node)) => {
                let facts = facts(&node).map(|(_, facts)| facts);
                self.set(node, facts, me);
            }
            Event::Delete(SlimNode(node)) => self.set(node, None, me),
        }
        false
    }

    fn set(&mut self, node: Node, facts: Option<Arc<NodeFacts>>, me: &str) {
        if let (Some(nodes), Some(name)) = (&mut self.nodes, node.metadata.name)
            && nodes.get(&name) != facts.as_ref()
        {
            self.has_changed = true;
            let comes_or_goes = |new: &Arc<NodeFacts>| {
                nodes.get(&name).map_or(new.is_out_of_service, |old| {
                    (&old.uid, old.is_out_of_service) != (&new.uid, new.is_out_of_service)
                })
            };
            self.is_urgent |= name == me || facts.as_ref().is_none_or(comes_or_goes);
            match facts {
                Some(facts) => Arc::make_mut(nodes).insert(name, facts),
                None => Arc::make_mut(nodes).remove(&name),
            };
        }
    }
}

/// Whether a name belongs on the first page.
pub(super) fn is_among_first(nodes: &Nodes, name: &str) -> bool {
    nodes
        .keys()
        .nth(usize::from(FIRST_NODES) - 1)
        .is_none_or(|last| name <= last.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, uid: &str, zone: &str, taint: &str) -> Value {
        json!({
            "metadata": {"name": name, "uid": uid, "labels": {"zone": zone}},
            "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
            "status": {
                "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"type": "NetworkUnavailable", "status": "False"}],
                "images": [{"names": ["web"]}],
            },
        })
    }

    #[test]
    fn list_has_all_facts_and_only_departures_returns_and_the_own_node_are_urgent() {
        let mut list = NodeList::default();
        list.take(Event::InitDone, "me", true);
        for (name, uid, zone, taint, is_urgent) in [
            ("a", "1", "x", "gpu", false),
            ("a", "1", "y", "gpu", false),
            ("a", "1", "y", "node.kubernetes.io/out-of-service", true),
            ("a", "1", "y", "gpu", true),
            ("a", "2", "y", "gpu", true),
            ("me", "3", "y", "gpu", true),
        ] {
            let node = node(name, uid, zone, taint);
            list.is_urgent = false;
            list.take(
                Event::Apply(serde_json::from_value(node.clone()).unwrap()),
                "me",
                true,
            );
            assert_eq!(list.is_urgent, is_urgent, "{node}");
            let (_, whole) = facts(&serde_json::from_value(node).unwrap()).unwrap();
            assert_eq!(list.nodes.as_ref().unwrap()[name], whole);
        }
        list.is_urgent = false;
        list.take(
            Event::Delete(serde_json::from_value(node("a", "2", "y", "gpu")).unwrap()),
            "me",
            true,
        );
        assert!(list.is_urgent);
    }
}
