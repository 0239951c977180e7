//! The sockets of the calling thread's network namespace (proc_net(5)).

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

/// `TCP_SYN_SENT` and `TCP_SYN_RECV`: the other end may not exist.
const OPENING: [&str; 2] = ["02", "03"];

/// `TCP_LISTEN`.
const LISTENING: &str = "0A";

/// Calls `each` with the local and the remote address of each socket of `tcp` or `udp`.
pub(super) fn list(protocol: &str, each: impl FnMut(SocketAddr, SocketAddr)) -> io::Result<()> {
    list_while(protocol, |_| true, each)
}

/// The local addresses of the sockets that accept any client.
pub(super) fn servers(protocol: &str) -> io::Result<Vec<SocketAddr>> {
    let mut servers = Vec::new();
    // The kernel lists TCP's listeners before its connections, which may be many.
    let goes_on = |state: &str| protocol != "tcp" || state == LISTENING;
    list_while(protocol, goes_on, |local, remote| {
        servers.extend((remote.port() == 0).then_some(local));
    })?;
    Ok(servers)
}

fn list_while(
    protocol: &str,
    goes_on: impl Fn(&str) -> bool,
    mut each: impl FnMut(SocketAddr, SocketAddr),
) -> io::Result<()> {
    for family in ["", "6"] {
        let file = match File::open(format!("/proc/thread-self/net/{protocol}{family}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        for line in BufReader::new(file).lines() {
            if let [_, local, remote, state, ..] = Vec::from_iter(line?.split_whitespace())[..]
                && let (Some(local), Some(remote)) = (address(local), address(remote))
                && !OPENING.contains(&state)
            {
                if !goes_on(state) {
                    break;
                }
                each(local, remote);
            }
        }
    }
    Ok(())
}

/// The kernel prints each four bytes as a number in host byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(words.get(at..at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(four) => IpAddr::from(four),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?).into())
}
