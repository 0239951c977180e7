//! The rules that apply to a node's pods. Each is identified by its hash, which is computed once:
//! a rule may have thousands of peers.

use std::collections::BTreeMap;

use crate::id::digest;
use crate::ports::{Port, PortSet};
use crate::rules::{Peer, Rule};

/// Identifies a rule by its hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RuleId(u64);

/// Identifies the peers of a rule by their hash. Rules for the same peers share it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PeersId(u64);

pub(super) struct Known<'a> {
    pub(super) rule: &'a Rule,
    /// `None` matches every address.
    pub(super) peers: Option<PeersId>,
    /// `None` if the ports depend on the names that the receiver gives them.
    pub(super) ports: Option<PortSet>,
}

#[derive(Default)]
pub(super) struct Rules<'a> {
    ids: BTreeMap<*const Rule, RuleId>,
    known: BTreeMap<RuleId, Known<'a>>,
}

impl<'a> Rules<'a> {
    pub(super) fn id(&mut self, rule: &'a Rule) -> RuleId {
        *self.ids.entry(rule).or_insert_with(|| {
            let peers = (!rule.peers.is_empty()).then(|| PeersId(digest(&rule.peers)));
            let id = RuleId(digest(&(peers, &rule.ports)));
            self.known.entry(id).or_insert_with(|| Known {
                rule,
                peers,
                ports: port_names(rule)
                    .next()
                    .is_none()
                    .then(|| PortSet::of_rule(&rule.ports, &[])),
            });
            id
        })
    }

    pub(super) fn get(&self, id: RuleId) -> &Known<'a> {
        &self.known[&id]
    }

    /// The lists of peers, each once.
    pub(super) fn peers(&self) -> BTreeMap<PeersId, &'a [Peer]> {
        let known = self.known.values();
        known
            .filter_map(|known| Some((known.peers?, &known.rule.peers[..])))
            .collect()
    }
}

/// The names of ports in a rule.
pub(super) fn port_names(rule: &Rule) -> impl Iterator<Item = &str> {
    rule.ports.iter().filter_map(|port| match port {
        Port::Named(name, _) => Some(name.as_str()),
        Port::All(_) | Port::Range(..) => None,
    })
}
