//! What routers and supervisors tell each other. Each message is one byte with descriptors. Routers
//! of different releases exchange them, so the bytes never change.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use hostnet::errors::ResultExt as _;
use hostnet::sharing;

/// The socket on which a supervisor waits for `weft run --replace`. Whoever can open the state
/// directory's files has the node's identity already.
pub fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("handover.sock")
}

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Message {
    /// Hold this kit instead of the last one. Without descriptors: hold none.
    Kit = b'k',
    /// The router has started. Wait for a successor on this socket, if there is one.
    Listener = b'l',
    /// The router cannot start, and no other one should follow it.
    Failed = b'f',
    /// The router is on trial, and does not hang.
    Alive = b'a',
    /// The router's trial is over.
    Passed = b'y',
    /// From a successor: stop your router, and send its kit. Send [`Self::Sockets`] to this socket.
    Replace = b'r',
    /// From a supervisor to its new executable: the running router's socket and last error.
    Router = b'c',
    /// From a supervisor to its new executable: the old one, and what that needs to return.
    Fallback = b'b',
    /// Back to the old executable: the new router's last error, and the fallback.
    Return = b'n',
    /// Open sockets or files in [a network namespace](super::namespaces).
    Open = b'o',
    /// Open the network namespace at a path.
    OpenPath = b'p',
    /// Hold this queue of [DNS sockets](super::HeldSockets) instead of the last one.
    Sockets = b's',
    /// From a supervisor to its new executable: the socket for the running router's signals.
    Signals = b'g',
}

impl Message {
    const ALL: [Self; 13] = [
        Self::Kit,
        Self::Listener,
        Self::Failed,
        Self::Alive,
        Self::Passed,
        Self::Replace,
        Self::Router,
        Self::Fallback,
        Self::Return,
        Self::Open,
        Self::OpenPath,
        Self::Sockets,
        Self::Signals,
    ];

    /// Sends the message.
    ///
    /// # Errors
    /// The other side has ended, or there are too many descriptors.
    pub fn send(self, socket: &UnixStream, descriptors: &[impl AsFd]) -> io::Result<()> {
        let descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
        sharing::send(socket, self as u8, &descriptors)
    }

    /// Waits for a message, which is `None` if only a later release knows it.
    ///
    /// # Errors
    /// The other side has ended.
    pub fn receive(socket: &UnixStream) -> io::Result<(Option<Self>, Vec<OwnedFd>)> {
        let (byte, descriptors) = sharing::receive(socket)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((
            Self::ALL.into_iter().find(|known| *known as u8 == byte),
            descriptors,
        ))
    }
}

/// A router's connection to its supervisor. It stays open until the process has ended.
#[derive(Debug, Clone)]
pub struct Supervisor(pub(super) &'static UnixStream);

impl Supervisor {
    /// Uses this socket.
    pub fn new(socket: UnixStream) -> Self {
        Self(Box::leak(Box::new(sharing::close_first(socket))))
    }

    /// Waits until the last router is gone. Returns what the supervisor has to say about it.
    pub fn await_last(&self) -> String {
        io::read_to_string(self.0)
            .or_warn("cannot wait for the last router")
            .unwrap_or_default()
    }

    /// Has the supervisor hold this kit.
    pub fn hold(&self, kit: &[BorrowedFd<'_>]) {
        self.tell(Message::Kit, kit);
    }

    /// Has the supervisor close the kit, so that the TAP and the ports end with this router.
    pub fn release(&self) {
        self.hold(&[]);
    }

    /// Says that this router cannot start.
    pub fn fail(&self) {
        self.tell(Message::Failed, &[]);
    }

    /// Says that this router's trial goes on.
    pub fn keep_alive(&self) {
        self.tell(Message::Alive, &[]);
    }

    /// Says that this router's trial is over.
    pub fn pass(&self) {
        self.tell(Message::Passed, &[]);
    }

    /// Says that this router has started, and has the supervisor wait for a successor. The caller
    /// has locked the state directory.
    pub fn listen(&self, state_dir: &Path) {
        self.tell(Message::Listener, &[]);
        let (own, path) = (self.clone(), socket_path(state_dir));
        let bind = move || {
            // That of the last router.
            fs::remove_file(&path).ignore("if it remains, binding fails");
            let listener = UnixListener::bind(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
            own.tell(Message::Listener, &[listener.as_fd()]);
            io::Result::Ok(())
        };
        // The disk may hang.
        std::thread::Builder::new()
            .spawn(move || {
                if let Err(error) = bind() {
                    tracing::warn!(%error, "no socket for weft run --replace");
                }
            })
            .or_warn("no socket for weft run --replace");
    }

    fn tell(&self, message: Message, descriptors: &[BorrowedFd<'_>]) {
        if let Err(error) = message.send(self.0, descriptors) {
            tracing::warn!(%error, ?message, "cannot prepare a handover to the next router");
        }
    }
}
