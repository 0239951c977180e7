//! Tells runs of a machine apart. After a reboot, no interface and no container of before exists.

use std::fs;
use std::io;
use std::os::fd::AsFd as _;

use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use crate::sys::socket::get_bytes;

/// The kernel's random ID of this boot (random(4)). Containers see that of their host.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Identifies this thread's network namespace among all that ever existed: the boot ID, and the
/// namespace's cookie, which the kernel gives once in a boot. So it also changes when a container
/// that serves as a machine restarts. Kernels before 5.14 have no cookies.
///
/// # Errors
/// The kernel does not answer.
pub fn id() -> io::Result<String> {
    let boot = fs::read_to_string(BOOT_ID)?;
    let socket = socket(
        AddressFamily::Unix,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    let (mut cookie, level) = ([0; 8], libc::SOL_SOCKET);
    match get_bytes(socket.as_fd(), level, libc::SO_NETNS_COOKIE, &mut cookie) {
        Err(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => {}
        read => read?,
    }
    Ok(format!("{} {}", boot.trim(), u64::from_ne_bytes(cookie)))
}
