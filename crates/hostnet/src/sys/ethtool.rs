//! The ethtool ioctl for boolean settings (linux/ethtool.h).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::libc;

/// `struct ethtool_value`.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct Value {
    /// `ETHTOOL_G*` or `ETHTOOL_S*`.
    command: u32,
    /// The value of the setting.
    data: u32,
}

/// `struct ifreq` for `SIOCETHTOOL`: the name, and a pointer at the start of the union.
#[repr(C)]
struct Request {
    name: [u8; libc::IFNAMSIZ],
    value: *mut Value,
    unused: [u8; 16],
}

// The kernel copies a whole `struct ifreq`.
const _: () = assert!(size_of::<Request>() >= size_of::<libc::ifreq>());

/// Sets an interface's setting to `data`, or returns it. The descriptor can be any socket.
pub(crate) fn call(fd: BorrowedFd<'_>, name: &str, command: u32, data: u32) -> io::Result<u32> {
    let mut value = Value { command, data };
    let mut request = Request {
        name: [0; libc::IFNAMSIZ],
        value: std::ptr::from_mut(&mut value),
        unused: [0; 16],
    };
    let len = name.len().min(libc::IFNAMSIZ - 1);
    request.name[..len].copy_from_slice(&name.as_bytes()[..len]);
    // SAFETY: the kernel reads one `struct ifreq` behind the pointer, large enough by the assertion
    // above, and through it reads or writes one `struct ethtool_value`; both live until the call
    // returns.
    let result = unsafe {
        libc::ioctl(
            fd.as_raw_fd(),
            // musl takes an int.
            libc::SIOCETHTOOL as _,
            std::ptr::from_mut(&mut request),
        )
    };
    super::check(result).map(|_| value.data)
}
