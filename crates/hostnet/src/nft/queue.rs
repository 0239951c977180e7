//! Delays the packets that rules queue (linux/netfilter/nfnetlink_queue.h).

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netlink_packet_core::NLM_F_ACK;
use nix::errno::Errno;

use super::log::subscribe;
use super::message::{Kind, Messages};
use super::socket::{NFGENMSG, NftError};
use crate::netlink::socket::{Socket, Wait, is_overflow};

/// The packets that [`Expr::Queue`](super::Expr::Queue) holds. It neither reads nor drops any. There
/// can be one reader in a network namespace. It can be polled.
#[derive(Debug)]
pub struct PacketQueue {
    socket: Socket,
    number: u16,
}

const BUFFER: usize = 8 * 1024;
/// The kernel's default length of a queue. Further packets go on at once.
const CAPACITY: usize = 1024;
/// `NFQNL_CFG_CMD_BIND`, `NFQNL_CFG_CMD_PF_BIND` and `NFQNL_COPY_META`.
const BIND: u8 = 1;
const BIND_FAMILY: u8 = 3;
const COPY_META: u8 = 1;
/// `NFQA_CFG_F_FAIL_OPEN` and `NFQA_CFG_F_GSO`.
const FLAGS: u32 = 1 | 1 << 2;
/// `NF_ACCEPT`.
const ACCEPT: u32 = 1;

impl PacketQueue {
    /// Whether the kernel lacks `nfnetlink_queue`. It accepts rules that queue packets without it.
    pub(super) fn is_missing() -> Result<bool, NftError> {
        let mut messages = Messages::starting_at(1);
        // The command is obsolete and does nothing, so it disturbs no reader.
        messages.header(Kind::ConfigureQueue as u16, NLM_F_ACK, 0, 0, |a| {
            a.bytes(1, &[BIND_FAMILY, 0, 0, 0]);
        });
        match subscribe("probe packet queues", &messages, BUFFER) {
            // nfnetlink answers `EINVAL` for a subsystem that it does not have.
            Err(NftError::Refused {
                errno: Errno::EINVAL,
                ..
            }) => Ok(true),
            answered => answered.map(|_| false),
        }
    }

    /// Reads a queue in the calling thread's namespace.
    ///
    /// # Errors
    /// Another program reads the queue (`EPERM`), or the kernel lacks `nfnetlink_queue`.
    pub fn bind(number: u16) -> Result<Self, NftError> {
        let mut messages = Messages::starting_at(1);
        messages.header(Kind::ConfigureQueue as u16, NLM_F_ACK, 0, number, |a| {
            a.bytes(1, &[BIND, 0, 0, 0]);
            a.bytes(2, &[0, 0, 0, 0, COPY_META]);
            a.be32(4, FLAGS);
            a.be32(5, FLAGS);
        });
        let socket = subscribe("read queued packets", &messages, BUFFER)?;
        Ok(Self { socket, number })
    }

    /// Continues with the descriptor of another process's queue.
    pub fn inherit(socket: OwnedFd, number: u16) -> Self {
        let socket = Socket::inherit(socket, BUFFER);
        Self { socket, number }
    }

    /// The ID of the last packet that has come since the last call.
    pub fn latest(&mut self) -> Option<u32> {
        let mut latest = None;
        for _ in 0..CAPACITY {
            let answers = match self.socket.receive(Wait::No) {
                Ok(answers) => answers.flatten(),
                Err(error) if is_overflow(&error) => continue,
                // The queue is empty.
                Err(_) => break,
            };
            for answer in answers.filter(|answer| answer.kind == Kind::QueuedPacket as u16) {
                // `NFQA_PACKET_HDR` begins with the ID.
                let header = answer.attributes(NFGENMSG).find(|(kind, _)| *kind == 1);
                let id = header.and_then(|(_, header)| header.first_chunk().copied());
                latest = id.map(u32::from_be_bytes).or(latest);
            }
        }
        latest
    }

    /// Lets this packet go on, and all before it.
    ///
    /// # Errors
    /// The kernel fails.
    pub fn release(&self, id: u32) -> io::Result<()> {
        let mut messages = Messages::starting_at(1);
        messages.header(Kind::QueueVerdicts as u16, 0, 0, self.number, |a| {
            a.bytes(2, [ACCEPT, id].map(u32::to_be_bytes).as_flattened());
        });
        self.socket.send(&messages.bytes)
    }
}

impl AsFd for PacketQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
