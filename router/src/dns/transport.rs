//! The router as a client of other DNS servers, and DNS over TCP.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use socket2::{Domain, Socket, Type};

use super::rules::{Lease, OWN_MARK};

/// Time limit for another server or router.
pub(super) const DEADLINE: Duration = Duration::from_secs(2);

/// A socket on the host, for the family of this address.
pub(super) fn open(address: SocketAddr, is_tcp: bool) -> io::Result<Socket> {
    let kind = if is_tcp { Type::STREAM } else { Type::DGRAM };
    Socket::new(Domain::for_address(address), kind, None)
}

/// Connects a new socket. The rules leave its packets alone.
pub(super) fn connect(socket: Socket, to: SocketAddr) -> io::Result<Socket> {
    socket.set_mark(OWN_MARK)?;
    socket.set_write_timeout(Some(DEADLINE))?;
    socket.connect(&to.into())?;
    Ok(socket)
}

/// Sends a query on a connected UDP socket, and returns the reply.
pub(super) fn exchange(socket: Socket, query: &[u8], limit: Duration) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::from(socket);
    socket.set_read_timeout(Some(limit))?;
    socket.send(query)?;
    let mut reply = vec![0; u16::MAX.into()];
    let len = socket.recv(&mut reply)?;
    reply.truncate(len);
    Ok(reply)
}

/// Renews the leases of one table.
#[derive(Debug)]
pub(super) struct Leases {
    socket: UdpSocket,
    port: u16,
}

impl Leases {
    /// Takes a new UDP socket in the table's namespace, and the port of its rules.
    pub(super) fn new(socket: Socket, port: u16) -> io::Result<Self> {
        socket.set_mark(OWN_MARK)?;
        // A container's loopback interface may still be down.
        socket.set_freebind_v4(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        socket.set_nonblocking(true)?;
        let socket = socket.into();
        Ok(Self { socket, port })
    }

    pub(super) fn renew(&self, lease: Lease) {
        self.socket
            .send_to(&[lease as u8], (Ipv4Addr::LOCALHOST, self.port))
            .ignore("the rule drops the datagram, which is an error for the sender");
    }
}

/// Over TCP, each message follows its length (RFC 1035 §4.2.2).
pub(super) fn read_framed(mut stream: &TcpStream) -> Option<Vec<u8>> {
    let mut len = [0; 2];
    stream.read_exact(&mut len).ok()?;
    let mut message = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut message).ok()?;
    Some(message)
}

pub(super) fn write_framed(mut stream: &TcpStream, message: &[u8]) -> Option<()> {
    let len = u16::try_from(message.len()).ok()?.to_be_bytes();
    stream.write_all(&[&len, message].concat()).ok()
}

#[cfg(test)]
mod tests {
    use hostnet::nft::Nft;

    use super::*;
    use crate::dns::keeper::NamesTable;
    use crate::dns::rules::SandboxRules;
    use crate::host::tests::{in_namespace, shell};

    /// Otherwise a stop soon after a reload leaves connections redirected to a closed port.
    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn the_last_renewal_decides_when_a_lease_ends() {
        in_namespace("leases", || {
            shell("ip link set lo up");
            let rules = SandboxRules {
                bridge: "weft".to_owned(),
                domain: "weft.internal".to_owned(),
                udp: 5353,
                tcp: 5353,
                takes_all: true,
            };
            let mut table = NamesTable::new("weft", Nft::open().unwrap());
            let whole = |rules: &SandboxRules, _: &_| rules.table(std::iter::empty());
            table
                .keep(Some(rules), true, Default::default, whole)
                .unwrap();
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
            let leases = Leases::new(socket, 5353).unwrap();
            let is_long = || {
                let listed = shell("nft --numeric-time list table inet weft_names");
                let mut left = listed.split("expires ").skip(1);
                left.any(|time| !time.starts_with("1s") && !time.starts_with("0s"))
            };
            for _ in 0..3 {
                lab::probe::eventually("a handover prolongs it", || {
                    leases.renew(Lease::Handover);
                    is_long()
                });
                leases.renew(Lease::Containers);
                assert!(!is_long());
            }
        });
    }
}
