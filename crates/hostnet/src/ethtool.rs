//! Reads, enables and disables offloads of an interface, like `ethtool -K`.

use std::io;
use std::os::fd::AsFd as _;

use socket2::{Domain, Socket, Type};

use crate::sys::ethtool;

/// An offload. The values are the `ETHTOOL_S*` commands in linux/ethtool.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Feature {
    /// Transmit checksum offload.
    TxChecksum = 0x17,
    /// TCP segmentation offload.
    Tso = 0x1f,
    /// Generic receive offload.
    Gro = 0x2c,
}

/// Enables or disables an offload of an interface in the calling thread's namespace.
///
/// # Errors
/// If the interface does not exist or lacks the feature, or the caller lacks `CAP_NET_ADMIN`.
pub fn set(interface: &str, feature: Feature, on: bool) -> io::Result<()> {
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;
    ethtool::call(socket.as_fd(), interface, feature as u32, u32::from(on)).map(drop)
}

/// Whether an interface in the calling thread's namespace has an offload enabled.
///
/// # Errors
/// If the interface does not exist.
pub fn is_on(interface: &str, feature: Feature) -> io::Result<bool> {
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;
    // Each `ETHTOOL_G*` command precedes its `ETHTOOL_S*`.
    Ok(ethtool::call(socket.as_fd(), interface, feature as u32 - 1, 0)? != 0)
}
