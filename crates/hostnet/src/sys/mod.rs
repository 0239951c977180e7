//! System calls without a safe wrapper.
//!
//! Each function makes one call. It takes borrowed descriptors and slices, and returns
//! [`std::io::Result`]. Everything that safe code can do, such as encoding addresses, is done
//! outside this module.
#![expect(unsafe_code, reason = "the only module with unsafe code")]

pub(crate) mod bpf;
pub(crate) mod environment;
pub(crate) mod ethtool;
#[cfg(target_env = "gnu")]
pub(crate) mod memory;
pub(crate) mod message;
pub(crate) mod namespace;
#[cfg(target_env = "gnu")]
pub(crate) mod nss;
pub(crate) mod process;
pub(crate) mod schedule;
pub(crate) mod sharing;
pub(crate) mod signal;
pub(crate) mod socket;
pub(crate) mod tun;

use std::io;

/// Converts the result of a system call to a [`Result`].
fn check(result: nix::libc::c_int) -> io::Result<nix::libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}
