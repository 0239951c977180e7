//! The sizes of sockets' buffers (socket(7)).
//!
//! Exceeding `net.core.rmem_max` and `net.core.wmem_max` needs `CAP_NET_ADMIN` in the initial user
//! namespace. All other callers get at most these limits. The kernel doubles each size.

use std::io;
use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};

/// Sets the receive buffer to this size, or to the largest that is allowed.
pub fn set_receive(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    let forced = setsockopt(socket, sockopt::RcvBufForce, &bytes);
    Ok(forced.or_else(|_| setsockopt(socket, sockopt::RcvBuf, &bytes))?)
}

/// Sets the send buffer to this size, or to the largest that is allowed.
pub fn set_send(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    let forced = setsockopt(socket, sockopt::SndBufForce, &bytes);
    Ok(forced.or_else(|_| setsockopt(socket, sockopt::SndBuf, &bytes))?)
}
