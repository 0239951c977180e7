//! Decides when a node starts an address range instead of joining one.
//!
//! Two nodes that start ranges apart can give one address to two pods. So with `--peer`, a range
//! needs more than half of the listed nodes: of two parts of a network, only one has them.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh::{TargetState, TargetView};

/// How long a node without `--peer` waits for others to connect.
const WITHOUT_PEERS: Duration = Duration::from_secs(3);
/// How long a node waits for all of its peers, if it is in `--ipam-init` or more than half are
/// there.
const WITH_PEERS: Duration = Duration::from_secs(10);

/// When this node starts a new range instead of joining one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeStart {
    /// Only when [`Request::StartRange`](super::Request::StartRange) says so.
    Never,
    /// If it is the first node, or if none of its peers has a range.
    IfNone {
        /// Whether `--ipam-init` contains this node.
        named: bool,
    },
}

/// What a node without a range knows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Knowledge {
    /// Time since the start.
    pub(super) time: Duration,
    /// Number of other nodes that the operator has listed.
    pub(super) listed: usize,
    /// Reachable nodes.
    pub(super) reachable: usize,
    /// Reachable nodes that reported that they have no range.
    pub(super) without_range: usize,
    /// Whether this node's name is the lowest of all.
    pub(super) is_lowest: bool,
}

impl RangeStart {
    /// Whether this node starts a range now.
    pub(super) fn is_due(self, seen: Knowledge) -> bool {
        let Self::IfNone { named } = self else {
            return false;
        };
        if seen.listed == 0 {
            // With `--ipam-init`, the operator says that this node is the first.
            return named || seen.time >= WITHOUT_PEERS;
        }
        let waited = seen.time >= WITH_PEERS;
        let enough = match waited {
            true => is_majority(seen.reachable, seen.listed),
            false => seen.reachable >= seen.listed,
        };
        let none_has_range = seen.without_range == seen.reachable;
        (enough && none_has_range && seen.is_lowest) || (named && waited)
    }
}

/// Whether this node and `others` are more than half of it and the `listed` ones.
pub(super) const fn is_majority(others: usize, listed: usize) -> bool {
    2 * (others + 1) > listed + 1
}

/// The number of other nodes among the targets. A node may be listed by name and by address, and
/// all nodes may have the same list.
pub(super) fn other_nodes(targets: &[TargetView]) -> usize {
    let (mut known, mut unknown) = (BTreeSet::new(), 0);
    for target in targets {
        match target.state {
            TargetState::Myself => {}
            TargetState::Peer(id) => drop(known.insert(id)),
            TargetState::Waiting | TargetState::Connecting => unknown += 1,
        }
    }
    known.len() + unknown
}

#[cfg(test)]
mod tests {
    use wire::PeerId;

    use super::*;

    #[test]
    fn range_is_started_if_no_node_has_one() {
        let if_none = |named| RangeStart::IfNone { named };
        for (start, listed, reachable, without_range, is_lowest, expected) in [
            // The first node.
            (if_none(false), 0, 0, 0, true, Some(3)),
            (if_none(true), 0, 0, 0, true, Some(0)),
            // All peers have answered, and none has a range.
            (if_none(false), 2, 2, 2, true, Some(0)),
            (if_none(false), 2, 2, 2, false, None),
            (RangeStart::Never, 2, 2, 2, true, None),
            // One has a range, which has not arrived yet.
            (if_none(false), 2, 2, 1, true, None),
            // Two of three nodes are there, then two of four, three of four, and one of two.
            (if_none(false), 2, 1, 1, true, Some(10)),
            (if_none(false), 2, 1, 1, false, None),
            (if_none(false), 2, 1, 0, true, None),
            (if_none(false), 3, 1, 1, true, None),
            (if_none(false), 3, 2, 2, true, Some(10)),
            (if_none(false), 1, 0, 0, true, None),
            (if_none(true), 1, 0, 0, true, Some(10)),
        ] {
            let started = (0..60).find(|secs| {
                start.is_due(Knowledge {
                    time: Duration::from_secs(*secs),
                    listed,
                    reachable,
                    without_range,
                    is_lowest,
                })
            });
            assert_eq!(
                started, expected,
                "{start:?} {listed} {reachable} {without_range} {is_lowest}"
            );
        }
    }

    /// If it counted twice, nodes would wait for a peer that does not exist.
    #[test]
    fn a_peer_that_is_listed_twice_counts_once() {
        let view = |(number, state)| TargetView {
            target: format!("192.0.2.{number}").parse().unwrap(),
            state,
            peer: None,
            reason: None,
            retry_in: None,
        };
        let peer = TargetState::Peer(PeerId([1; 8]));
        let states = [TargetState::Myself, peer, peer, TargetState::Waiting];
        let targets: Vec<_> = (1..).zip(states).map(view).collect();
        assert_eq!(other_nodes(&targets), 2);
    }
}
