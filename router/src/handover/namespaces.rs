//! The supervisor enters containers' network namespaces for the router. That needs `CAP_SYS_ADMIN`,
//! and `CAP_SYS_PTRACE` for those in another process's mount namespace. A process that parses
//! packets should have neither.

use std::ffi::OsStr;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use hostnet::netns::NetNsError;
use hostnet::{NetNs, Resource, sharing};
use nix::libc;
use rustix::thread::{self, CapabilitySet};

use super::{Message, Supervisor};

/// Time limit for the supervisor's reply.
const DEADLINE: Duration = Duration::from_secs(2);
/// Most sockets in one reply.
const MAX_RESOURCES: usize = 8;

/// Drops both capabilities for good. No other thread may run.
///
/// # Errors
/// The kernel refuses.
pub fn drop_capabilities() -> io::Result<()> {
    let dropped = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_PTRACE;
    let mut sets = thread::capabilities(None)?;
    if !sets.permitted.intersects(dropped) {
        return Ok(());
    }
    for set in [
        &mut sets.effective,
        &mut sets.permitted,
        &mut sets.inheritable,
    ] {
        set.remove(dropped);
    }
    // Otherwise root gets them back by executing a file.
    thread::set_no_new_privs(true)?;
    Ok(thread::set_capabilities(None, sets)?)
}

/// Opens the namespace at a path. Asks the supervisor if this process may not.
///
/// # Errors
/// `PermissionDenied` without the capability.
pub fn open_path(supervisor: Option<&Supervisor>, path: &Path) -> io::Result<NetNs> {
    match (NetNs::open(path), supervisor) {
        (Err(NetNsError::Denied { .. }), Some(supervisor)) => {
            let path = path.as_os_str().as_bytes();
            let [netns] = exactly(request(supervisor, Message::OpenPath, path, &[])?)?;
            Ok(netns.into())
        }
        (opened, _) => opened.map_err(os_error),
    }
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
    exactly(match supervisor {
        Some(supervisor) => {
            let wanted = wanted.map(|one| one as u8);
            request(supervisor, Message::Open, &wanted, &[netns.as_fd()])?
        }
        None => Resource::open_in(netns.as_fd(), &wanted)?,
    })
}

/// The kernel leaves out the descriptors that exceed the receiver's limit.
fn exactly<const N: usize>(received: Vec<OwnedFd>) -> io::Result<[OwnedFd; N]> {
    received
        .try_into()
        .map_err(|_| io::Error::from_raw_os_error(libc::EMFILE))
}

/// A reply has room only for an error number.
fn os_error(error: NetNsError) -> io::Error {
    match error {
        NetNsError::Io { source, .. } => source,
        NetNsError::Denied { .. } => io::Error::from_raw_os_error(libc::EACCES),
        NetNsError::Missing { .. } => io::Error::from_raw_os_error(libc::ENOENT),
        _ => io::Error::from_raw_os_error(libc::EINVAL),
    }
}

/// Each request has its own socket. The reply is an error number, or 0 with the descriptors.
fn request(
    supervisor: &Supervisor,
    message: Message,
    body: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<Vec<OwnedFd>> {
    let (mut near, far) = UnixStream::pair()?;
    near.write_all(body)?;
    near.set_read_timeout(Some(DEADLINE))?;
    message.send(supervisor.0, &[&[far.as_fd()], descriptors].concat())?;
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
    let [socket, netns] = exactly(descriptors)?;
    reply(socket, |body| {
        let known = |byte: &u8| Resource::ALL.into_iter().find(|one| *one as u8 == *byte);
        let wanted = body.iter().take(MAX_RESOURCES).filter_map(known);
        Resource::open_in(netns.as_fd(), &Vec::from_iter(wanted))
    })
}

/// Answers a [`Message::OpenPath`]. The router gets no file but a network namespace.
///
/// # Errors
/// The request is incomplete, or the router has given up.
pub fn answer_path(descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let [socket] = exactly(descriptors)?;
    reply(socket, |body| {
        let netns = NetNs::open(OsStr::from_bytes(body).as_ref());
        Ok(vec![netns.map_err(os_error)?])
    })
}

/// Reads a request's body, and sends what `open` makes of it.
fn reply<T: AsFd>(
    socket: OwnedFd,
    open: impl FnOnce(&[u8]) -> io::Result<Vec<T>>,
) -> io::Result<()> {
    let (mut socket, mut body) = (UnixStream::from(socket), [0; libc::PATH_MAX as usize]);
    socket.set_nonblocking(true)?;
    let len = socket.read(&mut body)?;
    match open(&body[..len]) {
        Ok(opened) => sharing::send(&socket, 0, &Vec::from_iter(opened.iter().map(AsFd::as_fd))),
        Err(error) => {
            let errno = error.raw_os_error().and_then(|errno| errno.try_into().ok());
            sharing::send(&socket, errno.unwrap_or(u8::MAX), &[])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supervisor_returns_no_file_but_a_network_namespace() {
        let (near, far) = UnixStream::pair().unwrap();
        let supervisor = Supervisor(Box::leak(Box::new(near)));
        let ask = |path: &str| {
            std::thread::scope(|scope| {
                scope.spawn(|| answer_path(Message::receive(&far).unwrap().1).unwrap());
                request(&supervisor, Message::OpenPath, path.as_bytes(), &[])
            })
        };
        let netns = NetNs::from(ask("/proc/self/ns/net").unwrap().remove(0));
        assert!(netns.same_as(&NetNs::current().unwrap()));
        for (path, errno) in [
            ("/proc/self/ns/mnt", libc::EINVAL),
            ("/proc/self/status", libc::EINVAL),
            ("/proc/self/root", libc::EINVAL),
            ("/proc/self/missing", libc::ENOENT),
        ] {
            assert_eq!(ask(path).unwrap_err().raw_os_error(), Some(errno), "{path}");
        }
    }
}
