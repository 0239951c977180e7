//! Counts the policies of IPsec (linux/xfrm.h).

use std::io;

use netlink_packet_core::NLM_F_REQUEST;
use nix::libc;
use nix::libc::NETLINK_XFRM;

use crate::netlink::int;
use crate::netlink::socket::{Fault, Socket};

const XFRM_MSG_GETSPDINFO: u16 = 0x25;
const XFRMA_SPD_INFO: u16 = 1;

/// Whether the calling thread's namespace has a policy, apart from those of single sockets.
///
/// # Errors
/// The kernel does not answer.
pub fn has_policies() -> io::Result<bool> {
    let mut socket = match Socket::open(NETLINK_XFRM, 1024) {
        // Then no program can add one.
        Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
        socket => socket?,
    };
    // The header, and four bytes of flags.
    let mut request = [0; 20];
    request[..4].copy_from_slice(&20_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&XFRM_MSG_GETSPDINFO.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    let answered = socket.exchange(&request, |answer| {
        let info = answer.attributes(4).find(|it| it.0 == XFRMA_SPD_INFO);
        // Those for incoming, outgoing and forwarded packets.
        Some(info.map(|(_, info)| info.chunks(4).take(3).any(|count| int(count) != Some(0))))
    });
    match answered {
        Ok(Some(has_policies)) => Ok(has_policies),
        Err(Fault::Io(error)) => Err(error),
        Ok(None) | Err(Fault::Malformed(_)) => Err(io::ErrorKind::InvalidData.into()),
    }
}
