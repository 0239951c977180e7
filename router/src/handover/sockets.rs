//! The DNS server's sockets outlive the router, so that queries wait for the next one.
//!
//! They are many, and come and go. The router queues them in a socket pair, and the supervisor holds
//! the receiving end.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use hostnet::errors::ResultExt as _;
use hostnet::sharing;
use socket2::Socket;

use super::{Message, Supervisor};
use crate::shared::Shared;

/// Most descriptors in a message (`SCM_MAX_FD`).
const PER_MESSAGE: usize = 253;
/// A message with sockets. The last message has none, and their labels follow it, one per line.
const MORE: u8 = b'm';
const LAST: u8 = b'l';

/// Sockets by label.
pub type Labelled = BTreeMap<String, Arc<Socket>>;

/// The sockets that the supervisor holds. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct HeldSockets {
    supervisor: Option<Supervisor>,
    sockets: Shared<Labelled>,
}

impl HeldSockets {
    /// Continues with the last router's sockets that are still wanted.
    pub fn resume(
        supervisor: Supervisor,
        queue: Option<OwnedFd>,
        is_wanted: impl Fn(&Socket) -> bool,
    ) -> Self {
        let held = Self {
            supervisor: Some(supervisor),
            sockets: Shared::default(),
        };
        // Without them, the DNS server opens new ones.
        let mut last = queue
            .and_then(|queue| {
                unpack(queue).or_warn("cannot take over the last router's DNS sockets")
            })
            .unwrap_or_default();
        last.retain(|_, socket| is_wanted(socket));
        held.replace("", last);
        held
    }

    /// The socket with this label.
    pub fn get(&self, label: &str) -> Option<Arc<Socket>> {
        self.sockets.lock().get(label).cloned()
    }

    /// Replaces the sockets whose labels have this prefix.
    pub fn replace(&self, prefix: &str, new: Labelled) {
        let mut sockets = self.sockets.lock();
        if sockets
            .keys()
            .filter(|label| label.starts_with(prefix))
            .eq(new.keys())
        {
            return;
        }
        sockets.retain(|label, _| !label.starts_with(prefix));
        sockets.extend(new);
        if let Some(supervisor) = &self.supervisor
            && let Err(error) =
                pack(&sockets).and_then(|queue| Message::Sockets.send(supervisor.0, &[queue]))
        {
            tracing::warn!(%error, "cannot keep the DNS sockets for the next router");
        }
    }
}

fn pack(sockets: &Labelled) -> io::Result<OwnedFd> {
    let (mut sender, queue) = UnixStream::pair()?;
    sender.set_nonblocking(true)?;
    let descriptors: Vec<_> = sockets.values().map(|socket| socket.as_fd()).collect();
    for part in descriptors.chunks(PER_MESSAGE) {
        sharing::send(&sender, MORE, part)?;
    }
    sharing::send(&sender, LAST, &[])?;
    let labels: String = sockets.keys().flat_map(|label| [label, "\n"]).collect();
    sender.write_all(labels.as_bytes())?;
    Ok(queue.into())
}

fn unpack(queue: OwnedFd) -> io::Result<Labelled> {
    let (queue, mut sockets) = (UnixStream::from(queue), Vec::new());
    while let Some((MORE, part)) = sharing::receive(&queue)? {
        sockets.extend(part.into_iter().map(Socket::from).map(Arc::new));
    }
    let labels = io::read_to_string(queue)?;
    match labels.lines().count() == sockets.len() {
        true => Ok(labels.lines().map(str::to_owned).zip(sockets).collect()),
        false => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::fstat;
    use socket2::{Domain, Type};

    use super::*;

    #[test]
    fn each_socket_keeps_its_label() {
        let open = |_| Arc::new(Socket::new(Domain::UNIX, Type::DGRAM, None).unwrap());
        let few: [_; 7] = std::array::from_fn(open);
        let inodes = |all: Labelled| {
            let inode = |(label, socket)| (label, fstat(socket).unwrap().st_ino);
            Vec::from_iter(all.into_iter().map(inode))
        };
        for count in [0, 1, PER_MESSAGE, PER_MESSAGE + 1] {
            let labels = (0..count).map(|number| format!("socket {number}"));
            let all: Labelled = labels.zip(few.iter().cloned().cycle()).collect();
            assert_eq!(inodes(unpack(pack(&all).unwrap()).unwrap()), inodes(all));
        }
    }
}
