//! The sockets for sleeve paths that fail from the sleeve port.
//!
//! Each opens with its first datagram. No nftables rule keeps pods from these ports, so a socket
//! accepts datagrams only from the addresses and ports to which it has sent recently.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use hostnet::udp::{UdpOptions, UdpSocket};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use wire::LocalEnd;

/// Conntrack's timeout for a UDP stream. Afterwards, the peer's masquerading may give its port to a pod.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// All spare ports. The descriptor is readable while one of their sockets is.
#[derive(Debug)]
pub(super) struct SparePorts {
    options: UdpOptions,
    epoll: Epoll,
    ports: [OnceLock<SparePort>; LocalEnd::SPARE_PORTS as usize],
}

#[derive(Debug)]
pub(super) struct SparePort {
    pub(super) number: u8,
    pub(super) socket: UdpSocket,
    /// When each was last sent to. A full map is emptied, and a path in use returns with its next datagram.
    remotes: Mutex<HashMap<SocketAddr, Instant>>,
}

impl SparePorts {
    pub(super) fn new(options: UdpOptions) -> io::Result<Self> {
        Ok(Self {
            options,
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            ports: Default::default(),
        })
    }

    /// Returns a port's socket, and lets it accept the answers of `remote`.
    pub(super) fn socket_to(&self, number: u8, remote: SocketAddr) -> io::Result<&UdpSocket> {
        let slot = self
            .ports
            .get(usize::from(number))
            .ok_or(io::ErrorKind::InvalidInput)?;
        let port = match slot.get() {
            Some(port) => port,
            None => {
                let port = self.open(number)?;
                slot.get_or_init(|| port)
            }
        };
        let mut remotes = port.remotes();
        if remotes.len() > mesh::MAX_PEERS {
            remotes.clear();
        }
        remotes.insert(remote, Instant::now());
        Ok(&port.socket)
    }

    fn open(&self, number: u8) -> io::Result<SparePort> {
        let socket = UdpSocket::bind(&self.options).map_err(io::Error::other)?;
        self.epoll
            .add(&socket, EpollEvent::new(EpollFlags::EPOLLIN, number.into()))?;
        Ok(SparePort {
            number,
            socket,
            remotes: Mutex::default(),
        })
    }

    /// Returns a port at which datagrams wait. Several take turns (epoll_wait(2)).
    pub(super) fn next_readable(&self) -> Option<&SparePort> {
        let mut events = [EpollEvent::empty()];
        let count = self.epoll.wait(&mut events, EpollTimeout::ZERO);
        let event = events[..count.or_warn("cannot poll the spare ports")?].first()?;
        self.ports.get(usize::try_from(event.data()).ok()?)?.get()
    }
}

impl AsFd for SparePorts {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.epoll.0.as_fd()
    }
}

impl SparePort {
    pub(super) fn accepts(&self, source: SocketAddr) -> bool {
        self.remotes()
            .get(&source)
            .is_some_and(|sent| sent.elapsed() < ANSWER_TIMEOUT)
    }

    fn remotes(&self) -> MutexGuard<'_, HashMap<SocketAddr, Instant>> {
        self.remotes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use hostnet::poll::{PollFd, PollFlags, poll};

    use super::*;

    #[test]
    fn a_port_accepts_only_answers() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let ports = SparePorts::new(UdpOptions::new(any)).unwrap();
        let [peer, stranger] = [(); 2].map(|()| std::net::UdpSocket::bind(any).unwrap());
        let remote = peer.local_addr().unwrap();
        let address = |number| ports.socket_to(number, remote).unwrap().local_addr();
        assert_ne!(address(3), address(4));
        assert!(ports.socket_to(LocalEnd::SPARE_PORTS, remote).is_err());
        assert!(ports.next_readable().is_none());

        peer.send_to(&[1], address(3)).unwrap();
        let mut readable = [PollFd::new(ports.as_fd(), PollFlags::POLLIN)];
        poll(&mut readable, Some(Duration::from_secs(30))).unwrap();
        let port = ports.next_readable().unwrap();
        assert_eq!(port.number, 3);
        assert!(port.accepts(remote) && !port.accepts(stranger.local_addr().unwrap()));
    }
}
