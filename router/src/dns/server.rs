//! Serves the names of containers. Each address has a thread, so no answer waits for another task.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};

use socket2::SockRef;

use crate::dns::Directory;
use crate::shared::Shared;
use crate::shared::random;

/// Longer datagrams are no questions for a container.
const LONGEST: usize = 1232;

/// The names, and what was asked. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Names {
    directory: Shared<Arc<Directory>>,
    /// See [`Names::counters`].
    counts: Arc<[AtomicU64; 3]>,
}

impl Names {
    /// The latest names.
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory.lock())
    }

    /// Replaces the names.
    pub fn set(&self, directory: Directory) {
        *self.directory.lock() = Arc::new(directory);
    }

    /// The numbers of questions, by their result.
    pub fn counters(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.counts.iter().map(|count| count.load(Relaxed));
        ["names_found", "names_unknown", "names_invalid"]
            .into_iter()
            .zip(counts)
    }

    /// Answers on this address until the result is dropped.
    ///
    /// # Errors
    /// The address is in use, or not this machine's.
    pub fn serve(&self, address: SocketAddr) -> io::Result<Server> {
        let socket = Arc::new(UdpSocket::bind(address)?);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (names, served, stopped) = (self.clone(), Arc::clone(&socket), Arc::clone(&is_stopped));
        let thread = thread::Builder::new().name("names".to_owned());
        let thread = thread.spawn(move || names.answer_all(&served, &stopped))?;
        Ok(Server {
            socket,
            is_stopped,
            thread: Some(thread),
        })
    }

    fn answer_all(&self, socket: &UdpSocket, is_stopped: &AtomicBool) {
        let [found, unknown, invalid] = &*self.counts;
        let mut turns = mesh::SplitMix64::new(random::number().unwrap_or_default());
        let mut buffer = [0; LONGEST];
        while !is_stopped.load(Relaxed) {
            let Ok((len, asker)) = socket.recv_from(&mut buffer) else {
                continue;
            };
            // Clients ask for both families, so a counter would always give them the same turn.
            let turn = usize::try_from(turns.next_u64() >> 32).unwrap_or(0);
            let Some(answer) = self.directory().answer(&buffer[..len], asker.ip(), turn) else {
                invalid.fetch_add(1, Relaxed);
                continue;
            };
            // The asker tries again.
            let _ = socket.send_to(&answer.message, asker);
            if answer.is_found { found } else { unknown }.fetch_add(1, Relaxed);
        }
    }
}

/// A socket with its thread.
#[derive(Debug)]
pub struct Server {
    socket: Arc<UdpSocket>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Whether its thread has panicked.
    pub fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
        // This wakes the thread, although it fails for a socket that is not connected
        // (`inet_shutdown`, net/ipv4/af_inet.c).
        let _ = SockRef::from(&*self.socket).shutdown(std::net::Shutdown::Read);
        // A panic is in the log already.
        drop(self.thread.take().map(JoinHandle::join));
    }
}
