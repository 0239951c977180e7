//! TAP devices, which exchange Ethernet frames with the kernel's bridge (linux/if_tun.h).
//!
//! A TAP exists as long as one of its queues is open. Unsupported features are disabled one by one.
//! [`Tap::capabilities`] returns the remaining ones.

use std::fs::OpenOptions;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::libc;

use crate::netlink::check_name;
use crate::sys::tun::{self, InterfaceRequest};

/// Length of the header before each frame if [`TapCapabilities::vnet_hdr`] is set: a
/// `virtio_net_hdr` without buffer count (virtio 1.1 §5.1.6), in host byte order.
pub const VNET_HDR_LEN: usize = 10;

/// Options of a TAP.
#[derive(Debug, Clone, Copy)]
pub struct TapOptions<'a> {
    /// Interface name. `%d` is replaced by the first free number.
    pub name: &'a str,
    /// Number of queues, one per thread.
    pub queues: usize,
    /// Put a `virtio_net_hdr` before each frame. Needed for offloads.
    pub vnet_hdr: bool,
    /// Offloads that the reader supports.
    pub offloads: Offloads,
}

/// Work that the kernel leaves to the reader of a TAP (`TUN_F_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offloads {
    /// Partial checksums. All other offloads need this one.
    pub csum: bool,
    /// TCP super-frames of up to 64 KB over IPv4.
    pub tso4: bool,
    /// TCP super-frames of up to 64 KB over IPv6.
    pub tso6: bool,
    /// TCP super-frames with the CWR flag (ECN).
    pub tso_ecn: bool,
    /// UDP super-frames of up to 64 KB (Linux 6.2).
    pub uso: bool,
}

impl Offloads {
    /// All offloads.
    pub const ALL: Self = Self {
        csum: true,
        tso4: true,
        tso6: true,
        tso_ecn: true,
        uso: true,
    };
    /// No offloads.
    pub const NONE: Self = Self {
        csum: false,
        tso4: false,
        tso6: false,
        tso_ecn: false,
        uso: false,
    };

    fn flags(self) -> libc::c_uint {
        [
            (self.csum, libc::TUN_F_CSUM),
            (self.tso4, libc::TUN_F_TSO4),
            (self.tso6, libc::TUN_F_TSO6),
            (self.tso_ecn, libc::TUN_F_TSO_ECN),
            // The kernel accepts these two only together.
            (self.uso, libc::TUN_F_USO4 | libc::TUN_F_USO6),
        ]
        .into_iter()
        .filter(|(wanted, _)| self.csum && *wanted)
        .fold(0, |flags, (_, flag)| flags | flag)
    }

    fn of(flags: libc::c_uint) -> Self {
        let has = |flag| flags & flag != 0;
        Self {
            csum: has(libc::TUN_F_CSUM),
            tso4: has(libc::TUN_F_TSO4),
            tso6: has(libc::TUN_F_TSO6),
            tso_ecn: has(libc::TUN_F_TSO_ECN),
            uso: has(libc::TUN_F_USO4),
        }
    }

    /// The next smaller set, if the kernel rejects this one.
    fn less(self) -> Option<Self> {
        if self.uso {
            Some(Self { uso: false, ..self })
        } else if self.tso_ecn {
            Some(Self {
                tso_ecn: false,
                ..self
            })
        } else if self.tso4 || self.tso6 {
            Some(Self {
                tso4: false,
                tso6: false,
                ..self
            })
        } else {
            self.csum.then_some(Self::NONE)
        }
    }
}

/// Kernel features of a TAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a kernel feature")]
pub struct TapCapabilities {
    /// Each frame has a `virtio_net_hdr` of [`VNET_HDR_LEN`] bytes, in both directions.
    pub vnet_hdr: bool,
    /// See [`Offloads`].
    pub csum: bool,
    /// See [`Offloads`].
    pub tso4: bool,
    /// See [`Offloads`].
    pub tso6: bool,
    /// See [`Offloads`].
    pub tso_ecn: bool,
    /// See [`Offloads`].
    pub uso: bool,
    /// Number of open queues.
    pub queues: usize,
}

/// The reason why a TAP could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// The kernel's TUN driver is missing.
    #[error(
        "/dev/net/tun is missing: load the kernel module `tun`, or pass the device into the container"
    )]
    NoDriver,
    /// A capability is missing.
    #[error("TAP {name} needs CAP_NET_ADMIN: run as root")]
    Denied {
        /// The interface.
        name: String,
    },
    /// Another process uses the TAP.
    #[error(
        "TAP {name} is in use by another process: stop that one, or choose another name with --tap"
    )]
    InUse {
        /// The interface.
        name: String,
    },
    /// The interface exists, but is not a compatible TAP.
    #[error(
        "{name} exists, but is not a compatible TAP: delete it, or choose another name with --tap"
    )]
    NameTaken {
        /// The interface.
        name: String,
    },
    /// The name is not valid for an interface.
    #[error("invalid TAP name {name:?}: use 1 to 15 bytes without '/', ':' and white space")]
    BadName {
        /// The requested name.
        name: String,
    },
    /// Any other error.
    #[error("open TAP {name}: {call}")]
    Io {
        /// The interface.
        name: String,
        /// The system call that failed.
        call: &'static str,
        /// The system error.
        source: io::Error,
    },
}

/// A TAP device with its queues.
#[derive(Debug)]
pub struct Tap {
    name: String,
    capabilities: TapCapabilities,
    offloads: Offloads,
    queues: Vec<TapQueue>,
}

impl Tap {
    /// Opens a TAP in the calling thread's namespace. Creates it if it does not exist. It is down
    /// at first, and is deleted when its last queue is closed.
    pub fn open(options: &TapOptions<'_>) -> Result<Self, TapError> {
        let wanted = options.queues.max(1);
        let mut flags = BASE_FLAGS;
        if options.vnet_hdr {
            flags |= flag(libc::IFF_VNET_HDR);
        }
        if wanted > 1 {
            flags |= flag(libc::IFF_MULTI_QUEUE);
        }
        let (first, name) = open_queue(options.name, flags)?;
        let mut queues = vec![first];
        while queues.len() < wanted {
            match open_queue(&name, flags) {
                Ok((queue, _)) => queues.push(queue),
                // The kernel limits the number of queues (`MAX_TAP_QUEUES`).
                Err(TapError::Io { source, .. }) if source.raw_os_error() == Some(libc::E2BIG) => {
                    break;
                }
                Err(e) => return Err(e),
            }
        }
        let offloads = if options.vnet_hdr {
            set_header(&queues[0])
                .map_err(|source| io_error(&name, "set the header length", source))?;
            negotiate(&queues[0], options.offloads)
                .map_err(|source| io_error(&name, "set offloads", source))?
        } else {
            Offloads::NONE
        };
        Ok(Self::of(name, queues, options.vnet_hdr, offloads))
    }

    /// A TAP with headers that another process has opened, with its [`flags`](Self::flags). Asking
    /// the kernel for them would wait for any change of an interface.
    pub fn adopt(name: &str, queues: Vec<OwnedFd>, flags: u32) -> Self {
        let queues = queues.into_iter().map(|fd| TapQueue { fd }).collect();
        Self::of(name.to_owned(), queues, true, Offloads::of(flags))
    }

    /// The offloads as the kernel's flags.
    pub fn flags(&self) -> u32 {
        self.offloads.flags()
    }

    fn of(name: String, queues: Vec<TapQueue>, vnet_hdr: bool, offloads: Offloads) -> Self {
        let Offloads {
            csum,
            tso4,
            tso6,
            tso_ecn,
            uso,
        } = offloads;
        let capabilities = TapCapabilities {
            vnet_hdr,
            csum,
            tso4,
            tso6,
            tso_ecn,
            uso,
            queues: queues.len(),
        };
        Self {
            name,
            capabilities,
            offloads,
            queues,
        }
    }

    /// The interface name assigned by the kernel.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The available features.
    pub fn capabilities(&self) -> TapCapabilities {
        self.capabilities
    }

    /// Returns the queues, one per thread. Later calls return none.
    pub fn take_queues(&mut self) -> Vec<TapQueue> {
        std::mem::take(&mut self.queues)
    }
}

/// A queue of a TAP. Reads and writes complete frames without blocking.
#[derive(Debug)]
pub struct TapQueue {
    fd: OwnedFd,
}

impl TapQueue {
    /// Reads a frame, including its header if enabled, and returns the total length. Returns
    /// `WouldBlock` if there is none, and EIO if the interface is down. Truncates a frame that
    /// exceeds the buffer.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(nix::unistd::read(&self.fd, buffer)?)
    }

    /// Writes a frame, including its header if enabled. Returns EIO if the interface is down.
    pub fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        Ok(nix::unistd::write(&self.fd, bytes)?)
    }

    /// Writes a frame given in parts, the header first.
    pub fn write_vectored(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(nix::sys::uio::writev(&self.fd, parts)?)
    }

    /// Sets the offloads of the whole device.
    pub fn set_offloads(&self, offloads: Offloads) -> io::Result<()> {
        tun::set_offload(self.fd.as_fd(), offloads.flags())
    }
}

impl AsRawFd for TapQueue {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl AsFd for TapQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

const BASE_FLAGS: u16 = flag(libc::IFF_TAP) | flag(libc::IFF_NO_PI);

/// Converts an `IFF_*` flag to the type of `ifr_flags`.
const fn flag(value: libc::c_int) -> u16 {
    (value & 0xffff) as u16
}

/// Enables the largest supported set of offloads.
fn negotiate(queue: &TapQueue, mut offloads: Offloads) -> io::Result<Offloads> {
    // All offloads need checksums.
    if !offloads.csum {
        offloads = Offloads::NONE;
    }
    loop {
        match (queue.set_offloads(offloads), offloads.less()) {
            (Ok(()), _) => return Ok(offloads),
            (Err(e), Some(less)) if e.raw_os_error() == Some(libc::EINVAL) => offloads = less,
            (Err(e), _) => return Err(e),
        }
    }
}

/// Sets the header length. A persistent device may have kept another one.
fn set_header(queue: &TapQueue) -> io::Result<()> {
    let len = libc::c_int::try_from(VNET_HDR_LEN).map_err(io::Error::other)?;
    tun::set_header_len(queue.fd.as_fd(), len)
}

fn open_queue(name: &str, flags: u16) -> Result<(TapQueue, String), TapError> {
    check_name(name).map_err(|_| TapError::BadName {
        name: name.to_owned(),
    })?;
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")
        .map_err(|source| match source.raw_os_error() {
            Some(libc::ENOENT | libc::ENODEV | libc::ENXIO) => TapError::NoDriver,
            Some(libc::EPERM | libc::EACCES) => TapError::Denied {
                name: name.to_owned(),
            },
            _ => io_error(name, "open /dev/net/tun", source),
        })?;
    let mut request = InterfaceRequest::new(name, flags);
    tun::set_interface(file.as_fd(), &mut request).map_err(|source| {
        let name = name.to_owned();
        match source.raw_os_error() {
            Some(libc::EPERM) => TapError::Denied { name },
            Some(libc::EBUSY) => TapError::InUse { name },
            Some(libc::EINVAL | libc::EEXIST) => TapError::NameTaken { name },
            _ => io_error(&name, "TUNSETIFF", source),
        }
    })?;
    let name = crate::netlink::text(&request.name);
    Ok((TapQueue { fd: file.into() }, name))
}

fn io_error(name: &str, call: &'static str, source: io::Error) -> TapError {
    TapError::Io {
        name: name.to_owned(),
        call,
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offloads_are_disabled_step_by_step() {
        let mut sets = vec![Offloads::ALL];
        while let Some(less) = sets.last().and_then(|set| set.less()) {
            sets.push(less);
        }
        let flags: Vec<_> = sets.iter().map(|set| set.flags()).collect();
        assert_eq!(flags, [0x6f, 0x0f, 0x07, 0x01, 0]);
        assert!(flags.into_iter().map(Offloads::of).eq(sets));
    }

    #[test]
    fn offloads_need_checksums() {
        assert_eq!(
            Offloads {
                csum: false,
                ..Offloads::ALL
            }
            .flags(),
            0
        );
    }
}
