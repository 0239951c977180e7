//! The sizes of sockets' buffers (socket(7)).
//!
//! Exceeding `net.core.rmem_max` and `net.core.wmem_max` needs `CAP_NET_ADMIN` in the initial user
//! namespace. All other callers get at most these limits. The kernel doubles each size.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use nix::sys::socket::{getsockopt, setsockopt, sockopt};

/// Sets the receive buffer to this size, or to the largest that is allowed.
pub fn set_receive(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    static LIMIT: Limit = Limit::new("net.core.rmem_max");
    if setsockopt(socket, sockopt::RcvBufForce, &bytes).is_err() {
        setsockopt(socket, sockopt::RcvBuf, &bytes)?;
        LIMIT.report(bytes, getsockopt(socket, sockopt::RcvBuf)? / 2);
    }
    Ok(())
}

/// Sets the send buffer to this size, or to the largest that is allowed.
pub fn set_send(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    static LIMIT: Limit = Limit::new("net.core.wmem_max");
    if setsockopt(socket, sockopt::SndBufForce, &bytes).is_err() {
        setsockopt(socket, sockopt::SndBuf, &bytes)?;
        LIMIT.report(bytes, getsockopt(socket, sockopt::SndBuf)? / 2);
    }
    Ok(())
}

/// A sysctl to which the kernel cuts a size without an error.
struct Limit {
    sysctl: &'static str,
    /// Many sockets want the same size, so only a larger one is logged again.
    largest_logged: AtomicUsize,
}

impl Limit {
    const fn new(sysctl: &'static str) -> Self {
        Self {
            sysctl,
            largest_logged: AtomicUsize::new(0),
        }
    }

    fn report(&self, wanted: usize, granted: usize) {
        if granted < wanted && self.largest_logged.fetch_max(wanted, Relaxed) < wanted {
            let sysctl = self.sysctl;
            tracing::info!(wanted, granted, sysctl, "socket buffer limited by the host");
        }
    }
}
