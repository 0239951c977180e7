//! Errors of the allocator. The error text says what is wrong, and `remedy` what to do about it.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerName;

use super::AllocationKey;
use crate::range::Universe;

/// The reason why [`super::Allocator::allocate`] or [`super::Allocator::claim`] failed. Nothing
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AllocateError {
    /// The ring has no owners yet.
    #[error("no address range yet: no node that has {range} has answered")]
    Undecided {
        /// The universe.
        range: Universe,
    },
    /// This node was started with another `--range` than the cluster.
    #[error(
        "this node's --range {range} differs from the cluster's {theirs}, reported by node {node}"
    )]
    OtherRange {
        /// This node's universe.
        range: Universe,
        /// The cluster's universe.
        theirs: Universe,
        /// The node that reported it.
        node: PeerName,
    },
    /// The range has owners, but this node owns no part of it.
    #[error(
        "this node owns no part of {range}, which is divided among {}",
        some(owners)
    )]
    NothingOwned {
        /// The universe.
        range: Universe,
        /// The owners.
        owners: Vec<PeerName>,
    },
    /// This node owns no address of the subnet.
    #[error("this node owns no address of subnet {subnet}")]
    SubnetOfPeers {
        /// The requested subnet.
        subnet: IpNet,
    },
    /// All addresses that this node owns are in use.
    #[error(
        "all {mine} addresses of {subnet} that this node owns are in use ({elsewhere} are owned by other nodes)"
    )]
    Full {
        /// The requested subnet, or the universe.
        subnet: IpNet,
        /// Host addresses in it that this node owns.
        mine: u128,
        /// Host addresses in it that other nodes own.
        elsewhere: u128,
    },
    /// The subnet is outside the range.
    #[error("subnet {subnet} is not inside the range {range}")]
    SubnetOutside {
        /// The requested subnet.
        subnet: IpNet,
        /// The universe.
        range: Universe,
    },
    /// The subnet has host bits set.
    #[error("subnet {subnet} has host bits set")]
    SubnetHostBits {
        /// The requested subnet.
        subnet: IpNet,
        /// The subnet without the host bits.
        network: IpNet,
    },
    /// The subnet is too small for hosts.
    #[error("subnet {subnet} has no host addresses: its first and last address are reserved")]
    SubnetTooSmall {
        /// The requested subnet.
        subnet: IpNet,
        /// Longest prefix of this family with host addresses.
        longest: u8,
    },
    /// The address is outside the subnet.
    #[error("address {address} is not inside {subnet}")]
    AddressOutside {
        /// The requested address.
        address: IpAddr,
        /// The requested subnet, or the universe.
        subnet: IpNet,
    },
    /// The address is the first or last of the subnet or of the range.
    #[error(
        "address {address} is reserved: it is the first or last address of {subnet} or of the range"
    )]
    AddressReserved {
        /// The requested address.
        address: IpAddr,
        /// The requested subnet, or the universe.
        subnet: IpNet,
    },
    /// Another node owns the address.
    #[error("address {address} is owned by node {owner}")]
    AddressOfPeer {
        /// The requested address.
        address: IpAddr,
        /// The node that may hand it out.
        owner: PeerName,
    },
    /// The address is in a block of another node, which never gives it away.
    #[error("address {address} is in a block of node {owner}, and cannot move to another node")]
    AddressInBlock {
        /// The requested address.
        address: IpAddr,
        /// The node with the block.
        owner: PeerName,
        /// The addresses that can move.
        fixed: Option<IpNet>,
    },
    /// This node owns the address, but a container on another node may use it.
    #[error("address {address} may still be in use on another node")]
    AddressWithheld {
        /// The requested address.
        address: IpAddr,
    },
    /// This node has started and does not know yet whether its space was taken over.
    #[error(
        "no other node has answered since this node started, and its part of the pool may have been taken over: waiting for {}",
        some(waiting)
    )]
    NotAdmitted {
        /// An answer from an admitted node is enough. If none is admitted, all must answer.
        waiting: Vec<PeerName>,
    },
    /// No other node has answered since the start, so only the blocks can be used, and they are full.
    #[error("all {size} addresses of this node's blocks are in use")]
    BlockFull {
        /// Number of addresses in the blocks.
        size: u128,
        /// More addresses are available once one of these nodes answers.
        waiting: Vec<PeerName>,
    },
    /// All addresses are in use, except those of an unreachable node.
    #[error(
        "no reachable node has a free address of {subnet}. Node {node}, unreachable for {}, owns {owned} addresses there",
        rounded(*away)
    )]
    HeldByAbsent {
        /// The requested subnet, or the universe.
        subnet: IpNet,
        /// The unreachable node.
        node: PeerName,
        /// How long this node has not reached it.
        away: Duration,
        /// Size of its part of the pool. `u64::MAX` stands for more.
        owned: u64,
    },
    /// All addresses are in use, except the blocks of removed nodes.
    #[error("{subnet} is full. {} removed nodes keep {reserved} addresses", nodes.len())]
    HeldByRemoved {
        /// The requested subnet, or the universe.
        subnet: IpNet,
        /// The removed nodes.
        nodes: Vec<PeerName>,
        /// Number of addresses in their blocks.
        reserved: u128,
    },
    /// This node has taken over addresses, and other nodes have not confirmed it yet.
    #[error(
        "the addresses that this node took over are not confirmed yet: waiting for {}",
        some(waiting)
    )]
    Unconfirmed {
        /// The nodes that still have to confirm.
        waiting: Vec<PeerName>,
    },
    /// The router's own addresses wait for this node's blocks.
    #[error("the cluster's record has not confirmed this node's blocks yet")]
    AwaitsRecord,
    /// Another container uses the address.
    #[error("address {address} is in use by {by}")]
    AddressInUse {
        /// The requested address.
        address: IpAddr,
        /// Its user.
        by: AllocationKey,
    },
    /// The key already has another address in this subnet.
    #[error("{key} already has {has}, cannot add {wanted}")]
    HoldsAnother {
        /// The requesting interface.
        key: AllocationKey,
        /// Its current address.
        has: IpNet,
        /// The requested address.
        wanted: IpAddr,
    },
}

impl AllocateError {
    /// What the reader of the error can do about it.
    pub fn remedy(&self) -> String {
        match self {
            Self::Undecided { .. } => {
                "connect this node to one that has a range (weft connect HOST). If there is none yet, start \
                 more than half of the nodes in --peer, or take away those that will not come (weft forget HOST)"
                    .to_owned()
            }
            Self::OtherRange { theirs, .. } => format!("restart this node with --range {theirs}"),
            Self::NothingOwned { .. } => {
                "connect this node to a node that has free addresses (weft status ipam)".to_owned()
            }
            Self::SubnetOfPeers { .. } => {
                "start the container on a node that owns part of the subnet (weft status), or use another subnet"
                    .to_owned()
            }
            Self::Full { .. } => "delete containers that are not needed, or use a larger subnet or \
                a larger --range"
                .to_owned(),
            Self::SubnetOutside { range, .. } => format!("use a subnet of {range}"),
            Self::SubnetHostBits { network, .. } => format!("use {network}"),
            Self::SubnetTooSmall { longest, .. } => {
                format!("use a prefix of /{longest} or shorter")
            }
            Self::AddressOutside { subnet, .. } => format!("use an address of {subnet}"),
            Self::AddressReserved { .. } => "use another address".to_owned(),
            Self::AddressOfPeer { owner, .. } => {
                format!(
                    "check with weft ps on {owner} whether a container uses it, and that both nodes \
                    are connected. If {owner} is permanently powered off, delete its Node or run weft \
                    remove {owner}"
                )
            }
            Self::AddressInBlock { owner, fixed, .. } => match fixed {
                Some(fixed) => format!("use an address of {fixed}, which any node can get"),
                None => format!("start the container on {owner}"),
            },
            Self::AddressWithheld { .. } => {
                "use another address, or try again later".to_owned()
            }
            Self::NotAdmitted { .. } => {
                "connect this node to one that allocates addresses, or start all of them; remove nodes \
                that are permanently gone with weft remove, or delete their Nodes"
                    .to_owned()
            }
            Self::Unconfirmed { .. } => {
                "connect this node to them; remove nodes that are permanently gone with weft remove, or delete their Nodes".to_owned()
            }
            Self::BlockFull { waiting, .. } => {
                let names: Vec<&str> = waiting.iter().take(SHOWN).map(PeerName::as_str).collect();
                format!("more are available once {} answers", names.join(" or "))
            }
            Self::HeldByAbsent { node, .. } => {
                format!("start it. If it is permanently gone, delete its Node or run weft remove {node}")
            }
            Self::HeldByRemoved { nodes, .. } => {
                let names: Vec<&str> = nodes.iter().map(PeerName::as_str).collect();
                format!(
                    "if their machines are wiped: weft rmpeer --forget {}",
                    names.join(" ")
                )
            }
            Self::AwaitsRecord => "check that this node reaches the API server".to_owned(),
            Self::AddressInUse { by, .. } => format!("delete {by}, or use another address"),
            Self::HoldsAnother { .. } => {
                "release it first (CNI DEL), or ask without naming an address".to_owned()
            }
        }
    }
}

/// The reason why persisted allocations are inconsistent. Only a bug of the store can cause this.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// An address outside the ring's range.
    #[error("stored address {address} is not inside the stored range {range}")]
    Outside {
        /// The address.
        address: IpAddr,
        /// The universe.
        range: Universe,
    },
    /// One address has two users.
    #[error("stored address {address} belongs to {first} and to {second}")]
    Twice {
        /// The address.
        address: IpAddr,
        /// Its first user.
        first: AllocationKey,
        /// Its second user.
        second: AllocationKey,
    },
    /// An address is both in use and in hold-down.
    #[error("stored address {address} is in hold-down, but in use by {key}")]
    ReleasedInUse {
        /// The address.
        address: IpAddr,
        /// Its user.
        key: AllocationKey,
    },
}

/// Maximum number of names shown from a long list.
const SHOWN: usize = 5;

/// A duration in its largest fitting unit, such as "5 minutes".
pub(crate) fn rounded(time: Duration) -> String {
    let seconds = time.as_secs();
    let (count, unit) = match seconds {
        0..120 => (seconds, "second"),
        120..7200 => (seconds / 60, "minute"),
        7200..172_800 => (seconds / 3600, "hour"),
        _ => (seconds / 86_400, "day"),
    };
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {unit}{plural}")
}

/// The first names of a long list, followed by "and N more".
pub(crate) fn some(names: &[PeerName]) -> String {
    let shown: Vec<&str> = names.iter().take(SHOWN).map(PeerName::as_str).collect();
    let more = names.len().saturating_sub(SHOWN);
    let list = shown.join(", ");
    if more == 0 {
        list
    } else {
        format!("{list} and {more} more")
    }
}
