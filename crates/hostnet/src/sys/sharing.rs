//! Shares memory and descriptors with other processes (mmap(2), unix(7)).

use std::io::{self, IoSliceMut};
use std::num::NonZeroUsize;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::sync::atomic::AtomicU64;

use nix::sys::mman::{MapFlags, ProtFlags, mmap};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

/// Most descriptors in one message (`SCM_MAX_FD`).
pub(crate) const MOST_DESCRIPTORS: usize = 253;

/// Maps a file for as long as the process lives. It must have this many words, and never shrink.
pub(crate) fn map(file: BorrowedFd<'_>, words: usize) -> io::Result<&'static [AtomicU64]> {
    let bytes = words.checked_mul(size_of::<AtomicU64>());
    let bytes = bytes.and_then(NonZeroUsize::new);
    let bytes = bytes.ok_or(io::ErrorKind::InvalidInput)?;
    let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
    // SAFETY: the kernel chooses an unused address.
    let start = unsafe { mmap(None, bytes, access, MapFlags::MAP_SHARED, file, 0) }?;
    // SAFETY: the pages are aligned, long enough and never unmapped. Any bits are a valid atomic
    // word, which other processes may change.
    Ok(unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), words) })
}

/// Receives bytes, and the descriptors that were sent with them.
pub(crate) fn receive(
    socket: BorrowedFd<'_>,
    buffer: &mut [u8],
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut control = nix::cmsg_space!([RawFd; MOST_DESCRIPTORS]);
    let (mut parts, flags) = ([IoSliceMut::new(buffer)], MsgFlags::MSG_CMSG_CLOEXEC);
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let mut descriptors = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            descriptors.extend(numbers.into_iter().map(own));
        }
    }
    Ok((message.bytes, descriptors))
}

/// Duplicates a descriptor to the first free number from `lowest` on.
pub(crate) fn duplicate_from(file: BorrowedFd<'_>, lowest: RawFd) -> io::Result<OwnedFd> {
    let duplicate = nix::fcntl::FcntlArg::F_DUPFD_CLOEXEC(lowest);
    Ok(own(nix::fcntl::fcntl(file, duplicate)?))
}

/// For a descriptor that the kernel has just created.
fn own(number: RawFd) -> OwnedFd {
    // SAFETY: it is open, and nothing else knows its number.
    unsafe { OwnedFd::from_raw_fd(number) }
}
