//! Who owns which addresses. The address pool decides it, and ARP requests follow it.

use std::net::IpAddr;

use crate::PeerId;

/// The owner of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Owner {
    /// This node.
    Me,
    /// Another node.
    Peer(PeerId),
}

/// A range of addresses with one owner. Both ends are inclusive and of the same family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnedRange {
    /// The lowest address.
    pub first: IpAddr,
    /// The highest address.
    pub last: IpAddr,
    /// The owner.
    pub owner: Owner,
    /// Whether it is a block that only this owner uses, also after it was removed.
    pub is_block: bool,
}
