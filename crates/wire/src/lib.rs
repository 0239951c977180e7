//! Addresses, names and packet formats of the overlay.
//!
//! All functions are pure. Parsers accept any input without panicking and do not allocate. Parse
//! errors name the invalid field.

pub mod aggregate;
pub mod arp;
pub mod checksum;
pub mod ethernet;
pub mod flow;
pub mod kernel_probe;
pub mod link;
pub mod mac;
pub mod membership;
pub mod ndp;
pub mod owner;
pub mod peer;
pub mod probe;
pub mod sleeve;
pub mod trouble;
pub mod vxlan;

pub use link::{Encapsulation, Link, LinkKey, LocalEnd, NextHop, PathEnds, Protection};
pub use mac::Mac;
pub use owner::{OwnedRange, Owner};
pub use peer::{PeerId, PeerName};
pub use trouble::Trouble;
pub use vxlan::Vni;
