//! A DNS client for several test targets. It uses another library than the router.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use hostnet::netns::NetNs;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

const DEADLINE: Duration = Duration::from_secs(5);

/// The sorted IPv4 addresses of a name; none if it does not exist. Like a resolver, it asks again
/// over TCP after a truncated reply.
pub(crate) fn look_up(from: &NetNs, server: IpAddr, name: &str, tcp: bool) -> Result<Vec<IpAddr>> {
    look_up_within(DEADLINE, from, server, name, tcp)
}

/// Like [`look_up`], for a query that may have to wait for the next router.
pub(crate) fn look_up_within(
    deadline: Duration,
    from: &NetNs,
    server: IpAddr,
    name: &str,
    tcp: bool,
) -> Result<Vec<IpAddr>> {
    let mut query = Packet::new_query(7);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let question = Question::new(Name::new(name)?, TYPE::A.into(), CLASS::IN.into(), false);
    query.questions.push(question);
    let (query, to) = (query.build_bytes_vec()?, SocketAddr::new(server, 53));
    let mut reply = vec![0; 512];
    if tcp {
        let mut stream = from.run(|| TcpStream::connect_timeout(&to, deadline))??;
        stream.set_read_timeout(Some(deadline))?;
        let mut len = u16::try_from(query.len())?.to_be_bytes();
        stream.write_all(&[&len, &query[..]].concat())?;
        stream.read_exact(&mut len)?;
        reply.resize(u16::from_be_bytes(len).into(), 0);
        stream.read_exact(&mut reply)?;
    } else {
        let any: IpAddr = match server {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = from.run(|| UdpSocket::bind((any, 0)))??;
        socket.set_read_timeout(Some(deadline))?;
        socket.connect(to)?;
        socket.send(&query)?;
        let len = socket.recv(&mut reply)?;
        reply.truncate(len);
    }
    let reply = Packet::parse(&reply)?;
    if reply.has_flags(PacketFlag::TRUNCATION) && !tcp {
        return look_up_within(deadline, from, server, name, true);
    }
    let rcode = reply.rcode();
    let is_final = [RCODE::NoError, RCODE::NameError].contains(&rcode);
    ensure!(is_final, "{rcode:?} for {name}");
    let addresses = reply.answers.iter().filter_map(|one| match &one.rdata {
        RData::A(a) => Some(IpAddr::from(Ipv4Addr::from(a.address))),
        _ => None,
    });
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_unstable();
    Ok(addresses)
}
