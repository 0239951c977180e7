//! Sends ICMP echo requests (RFC 792, RFC 4443) from a pod with raw sockets.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;
use socket2::{Domain, Protocol, Socket, Type};
use wire::checksum;

/// Length of an ICMP echo header.
pub const ICMP_HEADER: usize = 8;
/// Length of an IPv4 header without options.
pub const IPV4_HEADER: usize = 20;
/// Length of an IPv6 header.
pub const IPV6_HEADER: usize = 40;
/// Bytes of data in a request, as in ping(8). The resulting frame has 98 bytes.
pub const PAYLOAD: usize = 56;

const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
/// An IPv4 header with all options, and that of ICMP. The rest of an answer is not read.
const LONGEST_HEADERS: usize = 60 + ICMP_HEADER;

/// Sends echo requests from one namespace and receives the answers.
#[derive(Debug)]
pub struct Pinger {
    /// Raw sockets. The type only lends its methods.
    ipv4: UdpSocket,
    /// `None` if the kernel has no IPv6.
    ipv6: Option<UdpSocket>,
    /// Distinguishes answers to this pinger from others, because a raw socket receives all.
    identifier: u16,
    sequence: u16,
}

impl Pinger {
    /// Opens a pinger in this namespace. `identifier` must be unique in the namespace.
    pub fn open(netns: &NetNs, identifier: u16) -> anyhow::Result<Self> {
        let open = |domain, icmp| Socket::new(domain, Type::RAW, Some(icmp)).map(UdpSocket::from);
        let (ipv4, ipv6) = netns.run(|| {
            let ipv6 = open(Domain::IPV6, Protocol::ICMPV6).ok();
            open(Domain::IPV4, Protocol::ICMPV4).map(|ipv4| (ipv4, ipv6))
        })??;
        ipv4.set_broadcast(true)?;
        Ok(Self {
            ipv4,
            ipv6,
            identifier,
            sequence: 0,
        })
    }

    /// Measures a round trip. `None` if there is no answer within `timeout`.
    pub fn ping(
        &mut self,
        target: impl Into<IpAddr>,
        payload: usize,
        timeout: Duration,
    ) -> io::Result<Option<Duration>> {
        // Taken before sending, because on the same node the answer arrives before the call
        // returns.
        let (sent, target) = (Instant::now(), target.into());
        let sequence = self.send(target, payload)?;
        let end = sent + timeout;
        while let Some(answer) = self.receive(target, end)? {
            if answer.from == target && answer.sequence == sequence {
                return Ok(Some(sent.elapsed()));
            }
        }
        Ok(None)
    }

    /// Pings targets of one family at once, and repeats that for those without an answer, up to
    /// `attempts` times. Returns whether each answered. `timeout` applies to each attempt.
    pub fn reach(
        &mut self,
        targets: &[IpAddr],
        attempts: u32,
        timeout: Duration,
    ) -> io::Result<Vec<bool>> {
        let mut reached = vec![false; targets.len()];
        for _ in 0..attempts {
            for (target, _) in targets
                .iter()
                .zip(&reached)
                .filter(|(_, reached)| !**reached)
            {
                self.send(*target, PAYLOAD)
                    .ignore("the target counts as unreachable");
            }
            let end = Instant::now() + timeout;
            while reached.contains(&false) {
                let Some(answer) = self.receive(targets[0], end)? else {
                    break;
                };
                for (target, reached) in targets.iter().zip(&mut reached) {
                    *reached |= *target == answer.from;
                }
            }
            if !reached.contains(&false) {
                break;
            }
        }
        Ok(reached)
    }

    /// Sends a request and returns its sequence number.
    pub fn send(&mut self, target: impl Into<IpAddr>, payload: usize) -> io::Result<u16> {
        let target = target.into();
        self.sequence = self.sequence.wrapping_add(1);
        let mut request = echo_request(self.identifier, self.sequence, payload);
        if target.is_ipv6() {
            // The kernel replaces the checksum.
            request[0] = ECHO_REQUEST_V6;
        }
        self.socket(target)?.send_to(&request, (target, 0))?;
        Ok(self.sequence)
    }

    fn socket(&self, like: IpAddr) -> io::Result<&UdpSocket> {
        match like {
            IpAddr::V4(_) => Ok(&self.ipv4),
            IpAddr::V6(_) => self.ipv6.as_ref().ok_or(io::ErrorKind::Unsupported.into()),
        }
    }

    /// The next answer to this pinger in the family of an address; `None` after `end`.
    fn receive(&self, like: IpAddr, end: Instant) -> io::Result<Option<Answer>> {
        let (socket, mut buffer) = (self.socket(like)?, [0; LONGEST_HEADERS]);
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            socket.set_read_timeout(Some(left))?;
            let (len, from) = match socket.recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            match Answer::parse(from.ip(), &buffer[..len]) {
                Some(answer) if answer.identifier == self.identifier => return Ok(Some(answer)),
                _ => {}
            }
        }
    }
}

/// An echo request with counting data, as in ping(8).
fn echo_request(identifier: u16, sequence: u16, payload: usize) -> Vec<u8> {
    let mut packet = vec![ECHO_REQUEST, 0, 0, 0];
    packet.extend_from_slice(&identifier.to_be_bytes());
    packet.extend_from_slice(&sequence.to_be_bytes());
    packet.extend((0..=u8::MAX).cycle().take(payload));
    let sum = checksum::checksum(&packet);
    packet[2..4].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// An echo reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Answer {
    from: IpAddr,
    identifier: u16,
    sequence: u16,
}

impl Answer {
    /// Parses a packet from a raw socket. Only IPv4 includes the IP header. `None` if it is not an
    /// echo reply.
    fn parse(from: IpAddr, packet: &[u8]) -> Option<Self> {
        let (header, reply) = match from {
            IpAddr::V4(_) => (usize::from(packet.first()? & 0x0f) * 4, ECHO_REPLY),
            IpAddr::V6(_) => (0, ECHO_REPLY_V6),
        };
        match packet.get(header..)? {
            [kind, 0, _, _, i1, i0, s1, s0, ..] if *kind == reply => Some(Self {
                from,
                identifier: u16::from_be_bytes([*i1, *i0]),
                sequence: u16::from_be_bytes([*s1, *s0]),
            }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_to_a_request_is_recognised() {
        let request = echo_request(0x1234, 7, PAYLOAD);
        assert_eq!(request.len(), ICMP_HEADER + PAYLOAD);
        assert_eq!(checksum::checksum(&request), 0);

        let from = IpAddr::from([10, 32, 0, 2]);
        let mut packet = vec![
            0x45, 0, 0, 84, 0, 0, 0x40, 0, 64, 1, 0, 0, 10, 32, 0, 2, 10, 32, 0, 1,
        ];
        packet.extend_from_slice(&request);
        assert_eq!(
            Answer::parse(from, &packet),
            None,
            "a request is not an answer"
        );
        packet[IPV4_HEADER] = ECHO_REPLY;
        let answer = Answer {
            from,
            identifier: 0x1234,
            sequence: 7,
        };
        assert_eq!(Answer::parse(from, &packet), Some(answer));
        for len in 0..IPV4_HEADER + ICMP_HEADER {
            assert_eq!(Answer::parse(from, &packet[..len]), None, "{len} bytes");
        }
    }
}
