//! Decisions that follow from the nodes of the Kubernetes cluster: which nodes to connect to, at
//! which addresses, and which nodes are gone.
//!
//! Pure: the nodes from the API server are the input, decisions the output. `reconciler` does the
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerName;

use crate::inventory::{NodeAddress, NodeFacts, Nodes};
use crate::rules::octets;

/// How long a node must be absent before its addresses are taken over. Deleting and recreating a
/// Node takes less time. The addresses have to be available again within a minute.
pub const GRACE: Duration = Duration::from_secs(20);

/// The addresses that `--node-address` selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// Those in this network.
    Network(IpNet),
    /// Those that correspond to these addresses of an interface.
    Interface(Vec<IpNet>),
}

/// Selects the address to connect to. `me` is this node.
///
/// Without a selection, that is the first internal address of the same family as this node's first;
/// then any internal one; then any.
pub fn address_of(
    node: &NodeFacts,
    within: Option<&Selection>,
    me: Option<&NodeFacts>,
) -> Option<IpAddr> {
    let all = || node.addresses.iter();
    let found = match within {
        Some(Selection::Network(net)) => all().find(|has| net.contains(&has.address)),
        Some(Selection::Interface(nets)) => {
            on_link(node, nets).or_else(|| counterpart(node, me?, on_link(me?, nets)?))
        }
        None => {
            let own = me.and_then(|me| address_of(me, None, None));
            let internal = || all().filter(|has| has.internal);
            internal()
                .find(|has| own.is_none_or(|own| own.is_ipv4() == has.address.is_ipv4()))
                .or_else(|| internal().next())
                .or_else(|| all().next())
        }
    };
    found.map(|has| has.address)
}

fn on_link<'a>(node: &'a NodeFacts, nets: &[IpNet]) -> Option<&'a NodeAddress> {
    let within = |net: &IpNet| node.addresses.iter().find(|has| net.contains(&has.address));
    nets.iter().find_map(within)
}

/// The address of a Node in another subnet that is most like `own`. Nodes do not name their
/// interfaces, so the type counts, then the leading bytes, then the position in the list. An
/// ExternalIP never stands in for an InternalIP, because traffic would leave the private network.
fn counterpart<'a>(
    node: &'a NodeFacts,
    me: &NodeFacts,
    own: &NodeAddress,
) -> Option<&'a NodeAddress> {
    let fits = |has: &&NodeAddress| {
        has.address.is_ipv4() == own.address.is_ipv4() && (has.internal || !own.internal)
    };
    let position = me.addresses.iter().filter(fits).position(|has| has == own);
    let candidates = node.addresses.iter().filter(fits).enumerate();
    let best = candidates.min_by_key(|(at, has)| {
        let bytes = octets(has.address).into_iter().zip(octets(own.address));
        let differing = bytes.skip_while(|(a, b)| a == b).count();
        (
            has.internal != own.internal,
            differing,
            Some(*at) != position,
        )
    });
    best.map(|(_, has)| has)
}

/// The address of each other node. Nodes without a usable address are omitted.
pub fn peers(me: &str, nodes: &Nodes, within: Option<&Selection>) -> BTreeMap<String, IpAddr> {
    let own = nodes.get(me).map(|own| &**own);
    nodes
        .iter()
        .filter(|(name, _)| *name != me)
        .filter_map(|(name, node)| Some((name.clone(), address_of(node, within, own)?)))
        .collect()
}

/// Most Nodes that a router dials at a time. The mesh finds the others.
pub const MOST_TARGETS: usize = 8;

/// Selects the [`peers`] to dial: all in a small cluster, and otherwise a few that the mesh does not
/// reach. Each round has the next ones.
pub fn targets(
    mut peers: BTreeMap<String, IpAddr>,
    unreached: &BTreeSet<String>,
    round: usize,
) -> BTreeMap<String, IpAddr> {
    if peers.len() > MOST_TARGETS {
        peers.retain(|name, _| unreached.contains(name));
    }
    let first = round * MOST_TARGETS % peers.len().max(1);
    let chosen = peers.iter().cycle().skip(first).take(MOST_TARGETS);
    chosen
        .map(|(name, address)| (name.clone(), *address))
        .collect()
}

/// Explains that `--node-address` selects a network in which this node has no address, or none of
/// the other nodes has one.
pub fn wrong_network(me: &str, nodes: &Nodes, within: &Selection) -> Option<String> {
    let own = nodes.get(me)?;
    let is_outside = |node: &NodeFacts| address_of(node, Some(within), Some(own)).is_none();
    let mut others = nodes.iter().filter(|(name, _)| *name != me).peekable();
    let (whose, node) = match others.peek().copied() {
        _ if is_outside(own) => ("this node", own),
        Some((name, node)) if others.all(|(_, node)| is_outside(node)) => (name.as_str(), node),
        _ => return None,
    };
    let within = match within {
        Selection::Network(net) => *net,
        Selection::Interface(nets) => nets.first()?.trunc(),
    };
    let found = node.addresses.iter().map(|has| has.address.to_string());
    let found: Vec<_> = found.collect();
    Some(format!(
        "WEFT_NODE_ADDRESS selects the network {within}, and {whose} has no address there, only \
        {}. Set it to the network of the nodes, or remove it, or change kubelet's --node-ip",
        found.join(", ")
    ))
}

/// Whether a Node is deleted or out of service.
pub fn is_gone(nodes: &Nodes, name: &str) -> bool {
    nodes.get(name).is_none_or(|node| node.is_out_of_service)
}

/// Members of the address pool whose node is gone, each with the time when that was first seen.
#[derive(Debug)]
pub struct Departures {
    grace: Duration,
    since: BTreeMap<PeerName, Duration>,
    /// When the record is read again for members that this node need not take over.
    deferred: BTreeMap<PeerName, Duration>,
    /// Why the last attempt to take over a member's addresses failed.
    failures: BTreeMap<PeerName, String>,
}

impl Departures {
    /// `grace` is the time that a node has to come back, usually [`GRACE`].
    pub const fn new(grace: Duration) -> Self {
        Self {
            grace,
            since: BTreeMap::new(),
            deferred: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    /// Whether a member is absent that is not deferred.
    pub fn is_waiting(&self, now: Duration) -> bool {
        self.since.len() > self.deferred.values().filter(|until| now < **until).count()
    }

    /// A member is not due again before this time.
    pub fn defer(&mut self, name: PeerName, until: Duration) {
        self.deferred.insert(name, until);
    }

    /// Records why the addresses of an absent member cannot be taken over. Returns whether the
    /// reason is new.
    pub fn is_new_failure(&mut self, name: &PeerName, failure: &str) -> bool {
        let last = self.failures.insert(name.clone(), failure.to_owned());
        last.as_deref() != Some(failure)
    }

    /// Returns the members of the address pool that have been absent for the grace period. Each of
    /// the `rank` running nodes with a lower name gets a part of that time first.
    ///
    /// A list of nodes without this node itself is wrong, and proves no absence.
    pub fn due(
        &mut self,
        me: &str,
        nodes: &Nodes,
        members: &[PeerName],
        rank: u32,
        now: Duration,
    ) -> Vec<PeerName> {
        if is_gone(nodes, me) {
            self.since.clear();
            self.deferred.clear();
            self.failures.clear();
            return Vec::new();
        }
        let absent: BTreeSet<_> = members
            .iter()
            .filter(|name| is_gone(nodes, name.as_str()))
            .collect();
        self.since.retain(|name, _| absent.contains(name));
        self.failures.retain(|name, _| absent.contains(name));
        self.deferred
            .retain(|name, until| now < *until && absent.contains(name));
        for name in absent {
            self.since.entry(name.clone()).or_insert(now);
        }
        let is_due =
            |since: &Duration| now.saturating_sub(*since) >= self.grace + self.grace * rank / 2;
        let due = self
            .since
            .iter()
            .filter(|(name, since)| is_due(since) && !self.deferred.contains_key(*name));
        due.map(|(name, _)| name.clone()).collect()
    }
}

/// Key of a node's UID in the cluster's record.
pub fn node_key(name: &str) -> String {
    format!("node.{name}")
}

/// The names and UIDs under these keys.
pub fn registered(record: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &String)> {
    record
        .iter()
        .filter_map(|(key, uid)| Some((key.strip_prefix("node.")?, uid)))
}

/// Key of the successor of the node with this UID. The successor takes over its addresses.
pub fn successor_key(uid: &str) -> String {
    format!("heir.{uid}")
}

/// Key of the time, in seconds since 1970, when a deleted node's part of the pool was taken over.
/// Its block is still reserved.
pub fn deleted_key(name: &str) -> String {
    format!("deleted.{name}")
}

/// Key of the number of the node's latest block that was freed.
pub fn freed_key(name: &str) -> String {
    format!("freed.{name}")
}

/// How long a deleted node keeps its block.
const RESERVED: Duration = Duration::from_secs(24 * 3600);

/// A step for the block of a deleted node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockTask {
    /// Record that the block with this number is freed, then free it.
    Free(String, u32),
    /// Already recorded, but the address pool still has the block.
    FreeAgain(String),
    /// The block does not exist any more. A node without an entry in the record asks the other
    /// nodes for its block.
    Forget(String),
}

/// Selects all steps that are due, from the record, the existing nodes, and the block numbers in the
/// address pool.
pub fn block_tasks(
    record: &BTreeMap<String, String>,
    nodes: &Nodes,
    blocks: &BTreeMap<PeerName, u32>,
    unix_secs: u64,
) -> Vec<BlockTask> {
    let number = |name: &str| blocks.get(&name.parse().ok()?).copied();
    let absent = |prefix: &'static str| {
        let entries = record
            .iter()
            .filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, value)));
        entries.filter(|(name, _)| !nodes.contains_key(*name))
    };
    let mut tasks = BTreeMap::new();
    for (name, freed) in absent("freed.") {
        let is_listed = |key: String| record.contains_key(&key);
        if number(name).is_some_and(|number| number <= freed.parse().unwrap_or(0)) {
            tasks.insert(name, BlockTask::FreeAgain(name.to_owned()));
        } else if !is_listed(node_key(name)) && !is_listed(deleted_key(name)) {
            // Otherwise the node is back and has to read the entry, or has had another block since.
            tasks.insert(name, BlockTask::Forget(name.to_owned()));
        }
    }
    for (name, since) in absent("deleted.") {
        if unix_secs.saturating_sub(since.parse().unwrap_or(0)) >= RESERVED.as_secs() {
            tasks.insert(
                name,
                match number(name) {
                    Some(number) => BlockTask::Free(name.to_owned(), number),
                    None => BlockTask::Forget(name.to_owned()),
                },
            );
        }
    }
    tasks.into_values().collect()
}

/// What a node knows while it looks for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Search {
    /// Time since it started looking.
    pub time: Duration,
    /// Whether every other Node has answered that it has no range.
    pub none_has: bool,
    /// Whether this node's name is the lowest of all.
    pub is_lowest: bool,
    /// Whether there is a record.
    pub recorded: bool,
}

/// How long a node looks for others with a range. If it starts one too early, the older range wins
/// when the two meet, and pods keep their addresses.
const SEARCH_TIME: Duration = Duration::from_secs(10);

impl Search {
    /// Whether this node should start a range, provided that it succeeds in writing the record.
    pub fn is_over(self) -> bool {
        match self.recorded {
            false => self.none_has || self.time >= SEARCH_TIME,
            // All machines were replaced or their state was deleted.
            true => self.none_has && self.is_lowest && self.time >= SEARCH_TIME,
        }
    }
}

/// A step for a member whose node is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// It was never recorded as a node of this cluster. The operator has to decide.
    NotOurs,
    /// Another node is the successor.
    Theirs(String),
    /// There is no successor yet: record this node, and check again.
    Claim {
        /// UID of the deleted node.
        uid: String,
    },
    /// This node is the successor.
    Ours {
        /// UID of the deleted node.
        uid: String,
    },
}

/// Selects the step from the cluster's record. A successor whose own Node is gone does not count.
pub fn task(record: &BTreeMap<String, String>, name: &str, me: &str, nodes: &Nodes) -> Task {
    let Some(uid) = record.get(&node_key(name)).cloned() else {
        return Task::NotOurs;
    };
    match record.get(&successor_key(&uid)) {
        Some(successor) if successor == me => Task::Ours { uid },
        Some(successor) if !is_gone(nodes, successor) => Task::Theirs(successor.clone()),
        _ => Task::Claim { uid },
    }
}

/// The deleted nodes whose successor is this one, each with its UID.
pub fn taken_over(
    record: &BTreeMap<String, String>,
    me: &str,
    nodes: &Nodes,
) -> Vec<(PeerName, String)> {
    let names = registered(record).map(|(name, _)| name);
    let deleted = names.filter(|name| is_gone(nodes, name));
    let ours = deleted.filter_map(|name| match task(record, name, me, nodes) {
        Task::Ours { uid } => Some((name.parse().ok()?, uid)),
        Task::NotOurs | Task::Theirs(_) | Task::Claim { .. } => None,
    });
    ours.collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn node(uid: &str, addresses: &[(bool, &str)]) -> Arc<NodeFacts> {
        Arc::new(NodeFacts {
            uid: uid.into(),
            addresses: addresses
                .iter()
                .map(|(internal, address)| NodeAddress {
                    internal: *internal,
                    address: address.parse().unwrap(),
                })
                .collect(),
            network_unavailable: None,
            is_out_of_service: false,
            is_cordoned: false,
            membership: None,
            labels: Arc::new(policy::Labels::new()),
        })
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn internal_address_of_the_same_family_is_preferred() {
        let both = node(
            "1",
            &[
                (false, "198.51.100.1"),
                (true, "fd00::1"),
                (true, "192.0.2.1"),
            ],
        );
        assert_eq!(
            address_of(&both, None, Some(&node("0", &[(true, "10.0.0.1")]))),
            Some(ip("192.0.2.1"))
        );
        assert_eq!(
            address_of(&both, None, Some(&node("0", &[(true, "fd00::9")]))),
            Some(ip("fd00::1"))
        );
        assert_eq!(address_of(&both, None, None), Some(ip("fd00::1")));
        let within =
            |net: &str| address_of(&both, Some(&Selection::Network(net.parse().unwrap())), None);
        assert_eq!(within("198.51.100.0/24"), Some(ip("198.51.100.1")));
        assert_eq!(
            within("203.0.113.0/24"),
            None,
            "no address outside of `within` is used"
        );
        let external = node("2", &[(false, "198.51.100.1")]);
        assert_eq!(
            address_of(&external, None, Some(&node("0", &[(true, "10.0.0.1")]))),
            Some(ip("198.51.100.1"))
        );
        assert_eq!(address_of(&node("3", &[]), None, None), None);
    }

    #[test]
    fn all_other_nodes_are_peers() {
        let nodes = Nodes::from([
            ("a".into(), node("1", &[(true, "192.0.2.1")])),
            (
                "b".into(),
                node("2", &[(true, "fd00::2"), (true, "192.0.2.2")]),
            ),
            ("c".into(), node("3", &[])),
        ]);
        assert_eq!(
            peers("a", &nodes, None),
            BTreeMap::from([("b".to_owned(), ip("192.0.2.2"))])
        );
    }

    #[test]
    fn network_without_nodes_is_named() {
        let nodes = Nodes::from([
            (
                "a".into(),
                node("1", &[(true, "192.0.2.1"), (true, "10.0.0.1")]),
            ),
            ("b".into(), node("2", &[(true, "192.0.2.2")])),
        ]);
        let wrong =
            |net: &str| wrong_network("a", &nodes, &Selection::Network(net.parse().unwrap()));
        assert_eq!(wrong("192.0.2.0/24"), None);
        let own = wrong("203.0.113.0/24").unwrap();
        assert!(own.contains("this node has no address there, only 192.0.2.1, 10.0.0.1"));
        let others = wrong("10.0.0.0/8").unwrap();
        assert!(others.contains("b has no address there, only 192.0.2.2"));
        // One node that is on its way into the network is no mistake, nor is a node alone.
        let alone = Nodes::from([("a".into(), nodes["a"].clone())]);
        assert_eq!(
            wrong_network(
                "a",
                &alone,
                &Selection::Network("10.0.0.0/8".parse().unwrap())
            ),
            None
        );
    }

    proptest::proptest! {
        #[test]
        fn interface_selects_the_same_card_in_every_zone(
            plans in proptest::sample::subsequence(vec![
                (true, "10.Z.0.H"), (false, "20Z.0.113.H"), (true, "10.Z.1.H"),
                (true, "100.10Z.H.7"), (true, "fd00:Z::H"),
            ], 1..=5),
            card: proptest::sample::Index,
            zones in proptest::collection::vec(0..3_u8, 2..6),
            host_bits in proptest::sample::select(vec![0, 8]),
        ) {
            let mut nodes = Nodes::new();
            for (host, zone) in zones.iter().enumerate() {
                let address = |(internal, plan): &(bool, &str)| NodeAddress {
                    internal: *internal,
                    address: ip(&plan.replace('Z', &zone.to_string()).replace('H', &host.to_string())),
                };
                let addresses = plans.iter().map(address).collect();
                let facts = NodeFacts { addresses, ..Arc::unwrap_or_clone(node("", &[])) };
                nodes.extend([(host.to_string(), Arc::new(facts))]);
            }
            let on_card = |name: &str| card.get(&nodes[name].addresses).address;
            let own = IpNet::from(on_card("0"));
            let own = IpNet::new_assert(own.addr(), own.prefix_len() - host_bits);
            // A virtual address may come first.
            let selection = Selection::Interface(vec![ip("192.0.2.9").into(), own]);
            let found = peers("0", &nodes, Some(&selection));
            assert_eq!(found.len(), zones.len() - 1);
            assert!(found.iter().all(|(name, address)| *address == on_card(name)), "{found:?}");
            assert_eq!(wrong_network("0", &nodes, &selection), None);

            let unlisted = Selection::Interface(vec![ip("192.0.2.9").into()]);
            assert!(peers("0", &nodes, Some(&unlisted)).is_empty());
            assert!(wrong_network("0", &nodes, &unlisted).is_some());
        }
    }

    #[test]
    fn range_is_started_if_no_node_has_one() {
        let search = Search {
            time: Duration::ZERO,
            none_has: false,
            is_lowest: false,
            recorded: false,
        };
        let late = Duration::from_secs(10);
        assert!(!search.is_over());
        assert!(
            Search {
                none_has: true,
                ..search
            }
            .is_over()
        );
        assert!(
            Search {
                time: late,
                ..search
            }
            .is_over()
        );
        // The record names a range that no node has any more.
        let lost = Search {
            none_has: true,
            is_lowest: true,
            recorded: true,
            time: late,
        };
        assert!(lost.is_over());
        for other in [
            Search {
                none_has: false,
                ..lost
            },
            Search {
                is_lowest: false,
                ..lost
            },
            Search {
                time: Duration::ZERO,
                ..lost
            },
        ] {
            assert!(!other.is_over(), "{other:?}");
        }
    }

    #[test]
    fn block_of_a_deleted_node_is_freed_after_a_day() {
        let nodes = Nodes::from([
            ("a".into(), node("1", &[])),
            ("back".into(), node("2", &[])),
        ]);
        let blocks = ["a", "b", "back", "old"].map(|name| (name.parse().unwrap(), 3));
        let blocks = BTreeMap::from(blocks);
        let day = 24 * 3600;
        let mut record = BTreeMap::from([
            (deleted_key("b"), "1000".to_owned()),
            (deleted_key("back"), "1000".to_owned()),
        ]);
        let task = |record: &BTreeMap<_, _>, now| block_tasks(record, &nodes, &blocks, now).pop();
        assert_eq!(task(&record, 999 + day), None);
        assert_eq!(
            task(&record, 1000 + day),
            Some(BlockTask::Free("b".into(), 3))
        );
        record.insert(deleted_key("b"), "5000".into());
        record.insert(deleted_key("gone"), "1000".into());
        assert_eq!(
            task(&record, 1000 + day),
            Some(BlockTask::Forget("gone".into()))
        );
        // The node that should free it has stopped.
        record.insert(freed_key("old"), "3".into());
        assert_eq!(task(&record, 0), Some(BlockTask::FreeAgain("old".into())));
        record.insert(freed_key("old"), "1".into());
        let forget = |name: &str| Some(BlockTask::Forget(name.into()));
        assert_eq!(
            task(&record, 0),
            forget("old"),
            "an earlier block was freed"
        );
        record.insert(node_key("old"), "2".into());
        assert_eq!(task(&record, 0), None, "the node has yet to read it");
    }

    fn names(list: &[&str]) -> Vec<PeerName> {
        list.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn member_is_gone_after_the_grace_period() {
        let mut departures = Departures::new(GRACE);
        let mut nodes = Nodes::from([("a".into(), node("1", &[])), ("b".into(), node("2", &[]))]);
        let members = names(&["a", "b", "c"]);
        let at = Duration::from_secs;
        assert_eq!(departures.due("a", &nodes, &members, 0, at(100)), []);
        assert_eq!(departures.due("a", &nodes, &members, 0, at(119)), []);
        assert_eq!(
            departures.due("a", &nodes, &members, 0, at(120)),
            names(&["c"])
        );
        // The node is back for a moment, so the time starts from the beginning.
        nodes.insert("c".into(), node("3", &[]));
        assert_eq!(departures.due("a", &nodes, &members, 0, at(121)), []);
        nodes.remove("c");
        assert_eq!(departures.due("a", &nodes, &members, 0, at(122)), []);
        assert_eq!(departures.due("a", &nodes, &members, 0, at(141)), []);
        // A list without this node proves nothing and restarts the time.
        assert_eq!(departures.due("a", &Nodes::new(), &members, 0, at(200)), []);
        assert_eq!(departures.due("a", &nodes, &members, 0, at(201)), []);
        assert_eq!(
            departures.due("a", &nodes, &members, 0, at(221)),
            names(&["c"])
        );
    }

    /// The router of a deleted node may run for long, and a node tries to take over its addresses
    /// every second.
    #[test]
    fn each_failure_is_reported_once_per_absence() {
        let mut departures = Departures::new(GRACE);
        let c = &names(&["c"])[0];
        assert!(departures.is_new_failure(c, "it is connected"));
        assert!(!departures.is_new_failure(c, "it is connected"));
        assert!(departures.is_new_failure(c, "the disk is full"));
        let nodes = Nodes::from([("a".into(), node("1", &[])), ("c".into(), node("3", &[]))]);
        departures.due("a", &nodes, &names(&["c"]), 0, GRACE);
        assert!(departures.is_new_failure(c, "the disk is full"));
    }

    #[test]
    fn exactly_one_node_is_the_successor() {
        let nodes = Nodes::from([("a".into(), node("1", &[])), ("b".into(), node("2", &[]))]);
        let mut record = BTreeMap::new();
        assert_eq!(task(&record, "c", "a", &nodes), Task::NotOurs);
        record.insert(node_key("c"), "33".to_owned());
        let uid = || "33".to_owned();
        assert_eq!(task(&record, "c", "a", &nodes), Task::Claim { uid: uid() });
        record.insert(successor_key("33"), "b".to_owned());
        assert_eq!(task(&record, "c", "a", &nodes), Task::Theirs("b".into()));
        assert_eq!(task(&record, "c", "b", &nodes), Task::Ours { uid: uid() });
        // The successor is deleted itself.
        record.insert(successor_key("33"), "d".to_owned());
        assert_eq!(task(&record, "c", "a", &nodes), Task::Claim { uid: uid() });
        // A later node with the same name.
        record.insert(node_key("c"), "44".to_owned());
        record.insert(successor_key("33"), "b".to_owned());
        assert_eq!(
            task(&record, "c", "a", &nodes),
            Task::Claim {
                uid: "44".to_owned()
            }
        );
    }
}
