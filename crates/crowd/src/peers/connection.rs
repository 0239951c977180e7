//! An encrypted control connection between a peer and the router.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;

use anyhow::ensure;
use hostnet::poll::{PollFd, PollFlags};
use mesh::noise::{Channel, Secured};
use mesh::{DEFAULT_PORT, Deframer, Hello, Message, Stage, stand_in};
use socket2::{Domain, Socket, Type};

use crate::cluster::ROUTER;

pub(super) type ConnectionId = u64;

pub(super) struct Connection {
    pub(super) peer: usize,
    /// Whether both sides have agreed to use it.
    pub(super) is_open: bool,
    stream: TcpStream,
    hello: Hello,
    channel: Channel,
    secured: Option<Secured>,
    deframer: Deframer,
    unsent: VecDeque<u8>,
}

/// Listens on the addresses of all peers.
pub(super) fn listen() -> io::Result<TcpListener> {
    let socket = bind(Ipv4Addr::UNSPECIFIED, DEFAULT_PORT)?;
    socket.listen(i32::MAX)?;
    Ok(socket.into())
}

/// Starts to connect to the router.
pub(super) fn dial(from: Ipv4Addr) -> io::Result<TcpStream> {
    let socket = bind(from, 0)?;
    match socket.connect(&SocketAddr::from((ROUTER, DEFAULT_PORT)).into()) {
        Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
        _ => Ok(socket.into()),
    }
}

fn bind(address: Ipv4Addr, port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    socket.bind(&SocketAddr::from((address, port)).into())?;
    Ok(socket)
}

impl Connection {
    pub(super) fn new(
        peer: usize,
        stream: TcpStream,
        mut channel: Channel,
        hello: Hello,
    ) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        Ok(Self {
            peer,
            is_open: false,
            stream,
            hello,
            unsent: channel.outgoing().into(),
            channel,
            secured: None,
            deframer: Deframer::new(),
        })
    }

    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        let mut flags = PollFlags::POLLIN;
        flags.set(PollFlags::POLLOUT, !self.unsent.is_empty());
        PollFd::new(self.stream.as_fd(), flags)
    }

    pub(super) fn queue(&mut self, bytes: &[u8]) {
        if let Some(secured) = &mut self.secured {
            self.unsent.extend(secured.sender.seal(bytes));
        }
    }

    /// Writes and reads once. An error ends the connection.
    pub(super) fn exchange(&mut self, buffer: &mut [u8]) -> anyhow::Result<Vec<Message>> {
        let written = unless_blocked(self.stream.write(self.unsent.as_slices().0))?;
        self.unsent.drain(..written.unwrap_or(0));
        if let Some(len) = unless_blocked(self.stream.read(buffer))? {
            ensure!(len > 0, "closed by the router");
            self.decrypt(&buffer[..len])?;
        }
        let next = || self.deframer.next_message(Stage::Established).transpose();
        Ok(std::iter::from_fn(next).collect::<Result<_, _>>()?)
    }

    fn decrypt(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        if let Some(secured) = &mut self.secured {
            self.deframer.push(&secured.receiver.open(bytes)?);
            return Ok(());
        }
        self.secured = self.channel.receive(bytes)?;
        self.unsent.extend(self.channel.outgoing());
        if self.secured.is_some() {
            let hello = Message::Hello(self.hello.clone().into());
            self.queue(&mesh::preamble());
            self.queue(&stand_in::encode(hello, None));
            // Records may have arrived with the end of the handshake.
            self.decrypt(&[])?;
        }
        Ok(())
    }
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}
