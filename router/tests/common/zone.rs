//! A DNS server whose answers follow from the names, so each test can ask for new addresses.
//!
//! | first label | answer |
//! | --- | --- |
//! | `h7` | the addresses of [`host`] 7 |
//! | `many7` | 100 addresses from host 7 on, which need fragments or several segments |
//! | `via-h7-shop` | an alias for `h7.shop` in the same domain, and its answer |
//! | `a10-0-0-1` | 10.0.0.1 |
//! | any other | a host for its first letter |

#![allow(clippy::unwrap_used, reason = "a failed setup fails the test")]

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use hostnet::netns::NetNs;
use lab::probe::port;
use simple_dns::rdata::{CNAME, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, ResourceRecord, TYPE};

/// The networks of all hosts.
pub(crate) const HOSTS: [&str; 2] = ["198.18.0.0/15", "2001:db8:18::/64"];

/// The IPv4 and the IPv6 address of a host.
pub(crate) fn host(number: u16) -> [IpAddr; 2] {
    let [high, low] = number.to_be_bytes();
    [
        Ipv4Addr::new(198, 18, high, low).into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0x18, 0, 0, 0, 0, number).into(),
    ]
}

/// A query for the addresses of a family, which is an index as in [`host`].
pub(crate) fn query(name: &str, family: usize) -> Vec<u8> {
    let (mut query, kind) = (Packet::new_query(9), [TYPE::A, TYPE::AAAA][family]);
    let name = Name::new_unchecked(name);
    query
        .questions
        .push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().unwrap()
}

/// Asks over UDP, and waits for a reply of any size.
pub(crate) fn ask(pod: &NetNs, resolver: IpAddr, name: &str, family: usize) -> anyhow::Result<()> {
    let socket = port::udp(pod, ([0_u8; 16], 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.send_to(&query(name, family), (resolver, 53))?;
    socket.recv(&mut [0])?;
    Ok(())
}

/// Serves UDP and TCP until the process ends.
pub(crate) fn serve(netns: &NetNs, address: impl Into<SocketAddr>) {
    let address = address.into();
    let (socket, listener) = (
        port::udp(netns, address).unwrap(),
        port::tcp(netns, address).unwrap(),
    );
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, client)) = socket.recv_from(&mut query) {
            // A policy may have closed the client meanwhile.
            drop(reply(&query[..len]).map(|reply| socket.send_to(&reply, client)));
        }
    });
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve_stream(stream));
        }
    });
}

fn serve_stream(mut stream: TcpStream) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    loop {
        let mut len = [0; 2];
        stream.read_exact(&mut len).ok()?;
        let mut query = vec![0; u16::from_be_bytes(len).into()];
        stream.read_exact(&mut query).ok()?;
        let reply = reply(&query)?;
        // Even the length is in two segments.
        let len = u16::try_from(reply.len()).ok()?.to_be_bytes();
        for part in len.chunks(1).chain(reply.chunks(500)) {
            stream.write_all(part).ok()?;
        }
    }
}

/// The reply to a query.
pub(crate) fn reply(query: &[u8]) -> Option<Vec<u8>> {
    let query = Packet::parse(query).ok()?;
    let question = query.questions.first()?.clone();
    let mut reply = Packet::new_reply(query.id());
    reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    let name = |text: &str| Name::new_unchecked(text).into_owned();
    let mut add = |owner: &str, data| {
        reply
            .answers
            .push(ResourceRecord::new(name(owner), CLASS::IN, 1, data))
    };
    let mut owner = question.qname.to_string();
    while let Some(alias) = owner.strip_prefix("via-").map(str::to_owned) {
        let alias = alias.replacen('-', ".", usize::from(!alias.starts_with("via-")));
        add(&owner, RData::CNAME(CNAME(name(&alias))));
        owner = alias;
    }
    let label = owner.split('.').next()?.to_lowercase();
    let number = |prefix| label.strip_prefix(prefix)?.parse::<u16>().ok();
    let hosts = number("h").into_iter().chain(
        number("many")
            .into_iter()
            .flat_map(|first| first..first + 100),
    );
    let written = label
        .strip_prefix('a')
        .and_then(|text| text.replace('-', ".").parse().ok());
    let mut addresses = Vec::from_iter(hosts.flat_map(host).chain(written));
    if addresses.is_empty() {
        addresses.extend(host(65_200 + label.bytes().next().map_or(0, u16::from)));
    }
    for address in addresses {
        match address {
            IpAddr::V4(address) if question.qtype == TYPE::A.into() => {
                add(&owner, RData::A(address.into()))
            }
            IpAddr::V6(address) if question.qtype == TYPE::AAAA.into() => {
                add(&owner, RData::AAAA(address.into()))
            }
            _ => {}
        }
    }
    reply.questions.push(question);
    reply.build_bytes_vec_compressed().ok()
}
