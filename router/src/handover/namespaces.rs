//! The supervisor enters containers' network namespaces for the router. That needs `CAP_SYS_ADMIN`,
//! which a process that parses packets should not have.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use hostnet::{NetNs, Resource, sharing};
use nix::libc;
use rustix::thread::{self, CapabilitySet};

use super::{Message, Supervisor};

/// Time limit for the supervisor's reply.
const DEADLINE: Duration = Duration::from_secs(2);

/// Drops `CAP_SYS_ADMIN` for good. No other thread may run.
///
/// # Errors
/// The kernel refuses.
pub fn drop_capability() -> io::Result<()> {
    let (mut sets, dropped) = (thread::capabilities(None)?, CapabilitySet::SYS_ADMIN);
    if !sets.permitted.contains(dropped) {
        return Ok(());
    }
    for set in [
        &mut sets.effective,
        &mut sets.permitted,
        &mut sets.inheritable,
    ] {
        set.remove(dropped);
    }
    // Otherwise root gets it back by executing a file.
    thread::set_no_new_privs(true)?;
    Ok(thread::set_capabilities(None, sets)?)
}

/// Opens sockets or files in a namespace. A router without a supervisor enters it itself.
///
/// # Errors
/// `PermissionDenied` without the capability.
pub fn open<const N: usize>(
    supervisor: Option<&Supervisor>,
    netns: &NetNs,
    wanted: [Resource; N],
) -> io::Result<[OwnedFd; N]> {
    let opened = match supervisor {
        Some(supervisor) => request(supervisor, netns, &wanted.map(|one| one as u8))?,
        None => Resource::open_in(netns.as_fd(), &wanted)?,
    };
    // The kernel leaves out the descriptors that exceed the receiver's limit.
    opened
        .try_into()
        .map_err(|_| io::Error::from_raw_os_error(libc::EMFILE))
}

/// Each request has its own socket. The reply is an error number, or 0 with the descriptors.
fn request(supervisor: &Supervisor, netns: &NetNs, wanted: &[u8]) -> io::Result<Vec<OwnedFd>> {
    let (mut near, far) = UnixStream::pair()?;
    near.write_all(wanted)?;
    near.set_read_timeout(Some(DEADLINE))?;
    Message::Open.send(supervisor.0, &[far.as_fd(), netns.as_fd()])?;
    drop(far);
    match sharing::receive(&near)?.ok_or(io::ErrorKind::UnexpectedEof)? {
        (0, opened) => Ok(opened),
        (errno, _) => Err(io::Error::from_raw_os_error(errno.into())),
    }
}

/// Answers a [`Message::Open`] without waiting.
///
/// # Errors
/// The request is incomplete, or the router has given up.
pub fn answer(descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let [socket, netns]: [OwnedFd; 2] = descriptors
        .try_into()
        .map_err(|_| io::ErrorKind::InvalidInput)?;
    let (mut socket, mut bytes) = (UnixStream::from(socket), [0; 8]);
    socket.set_nonblocking(true)?;
    let len = socket.read(&mut bytes)?;
    let known = |byte: &u8| Resource::ALL.into_iter().find(|one| *one as u8 == *byte);
    let wanted: Vec<_> = bytes[..len].iter().filter_map(known).collect();
    match Resource::open_in(netns.as_fd(), &wanted) {
        Ok(opened) => sharing::send(&socket, 0, &Vec::from_iter(opened.iter().map(AsFd::as_fd))),
        Err(error) => {
            let errno = error.raw_os_error().and_then(|errno| errno.try_into().ok());
            sharing::send(&socket, errno.unwrap_or(u8::MAX), &[])
        }
    }
}
