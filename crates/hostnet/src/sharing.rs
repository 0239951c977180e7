//! Memory and descriptors that outlive a process, because another one has them too.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::libc;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

use crate::sys::sharing;

/// A higher number would enlarge the table of descriptors by more than half a megabyte.
const HIGHEST: u64 = 65_535;
/// Time for the threads of a killed process to end.
const ENDING: Duration = Duration::from_secs(1);

/// Words in memory that one process at a time has.
#[derive(Debug, Clone, Copy)]
pub struct Words {
    /// Stays open, because closing it would end the lock.
    file: &'static File,
    words: &'static [AtomicU64],
}

impl Words {
    /// Creates this many words of 0. Their pages are allocated when they are first used.
    pub fn create(count: usize) -> io::Result<Self> {
        let bytes = (count * size_of::<AtomicU64>()) as u64;
        // The kernel would end the process.
        if getrlimit(Resource::RLIMIT_FSIZE)?.0 < bytes {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let file = File::from(memfd_create(c"words", flags)?);
        file.set_len(bytes)?;
        fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK))?;
        Self::open(file.into())
    }

    /// Takes the words of a process that has ended, until this one ends.
    ///
    /// # Errors
    /// `WouldBlock`, if a thread of another process can still use them.
    pub fn open(file: OwnedFd) -> io::Result<Self> {
        let file = File::from(file);
        let seals = SealFlag::from_bits_retain(fcntl(&file, FcntlArg::F_GET_SEALS)?);
        if !seals.contains(SealFlag::F_SEAL_SHRINK) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // Unlike flock(2), this lock belongs to the process, and not to the shared descriptor.
        #[expect(clippy::cast_possible_truncation, reason = "1 and 0")]
        let whole = libc::flock {
            l_type: libc::F_WRLCK as _,
            l_whence: libc::SEEK_SET as _,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        let end = Instant::now() + ENDING;
        while let Err(error) = fcntl(&file, FcntlArg::F_SETLK(&whole)) {
            if Instant::now() > end {
                return Err(error.into());
            }
            thread::sleep(Duration::from_millis(1));
        }
        let bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        Ok(Self {
            words: sharing::map(file.as_fd(), bytes / size_of::<AtomicU64>())?,
            file: Box::leak(Box::new(file)),
        })
    }

    /// All words.
    pub const fn get(&self) -> &'static [AtomicU64] {
        self.words
    }
}

impl AsFd for Words {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Sends one byte with up to 253 descriptors.
pub fn send(socket: &UnixStream, byte: u8, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let numbers: Vec<_> = descriptors.iter().map(|one| one.as_raw_fd()).collect();
    let rights = Vec::from_iter((!numbers.is_empty()).then(|| ControlMessage::ScmRights(&numbers)));
    let (bytes, flags) = ([byte], MsgFlags::MSG_NOSIGNAL);
    sendmsg::<()>(
        socket.as_raw_fd(),
        &[IoSlice::new(&bytes)],
        &rights,
        flags,
        None,
    )?;
    Ok(())
}

/// Receives what [`send`] has sent. `None` at the end of the stream.
pub fn receive(socket: &UnixStream) -> io::Result<Option<(u8, Vec<OwnedFd>)>> {
    let mut byte = [0];
    loop {
        match sharing::receive(socket.as_fd(), &mut byte) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            read => {
                return read.map(|(len, descriptors)| (len > 0).then_some((byte[0], descriptors)));
            }
        }
    }
}

/// Raises the soft limit of descriptors, which is 1,024 in shells and in pods of containerd 2.
pub fn raise_descriptor_limit() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let (wanted, granted) = (HIGHEST + 1, hard.min(HIGHEST + 1));
    if granted < wanted {
        tracing::info!(wanted, granted, "open files limited by the hard limit");
    }
    Ok(setrlimit(Resource::RLIMIT_NOFILE, soft.max(granted), hard)?)
}

/// Makes this the first descriptor that the kernel closes when the process ends. It releases the
/// highest numbers first, and needs some 50 ms for each TAP.
pub fn close_first(socket: UnixStream) -> UnixStream {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    let highest = i32::try_from(limit.saturating_sub(1).min(HIGHEST)).unwrap_or_default();
    sharing::duplicate_from(socket.as_fd(), highest).map_or(socket, UnixStream::from)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[test]
    fn words_arrive_through_a_socket() {
        let (near, far) = UnixStream::pair().unwrap();
        let (near, words) = (close_first(near), Words::create(1000).unwrap());
        words.get()[999].store(7, Relaxed);
        send(&near, b'a', &[]).unwrap();
        send(&near, b'b', &[words.as_fd()]).unwrap();
        drop(near);
        assert_matches!(receive(&far), Ok(Some((b'a', none))) if none.is_empty());
        let (byte, mut descriptors) = receive(&far).unwrap().unwrap();
        let same = Words::open(descriptors.remove(0)).unwrap();
        same.get()[999].fetch_add(1, Relaxed);
        assert_eq!((byte, words.get()[999].load(Relaxed)), (b'b', 8));
        assert!(receive(&far).unwrap().is_none());
    }

    #[test]
    fn memory_that_could_shrink_is_refused() {
        let file = File::from(memfd_create(c"test", MFdFlags::MFD_CLOEXEC).unwrap());
        file.set_len(4096).unwrap();
        assert!(Words::open(file.into()).is_err());
    }
}
