//! The names of containers, and the answers to questions for them (RFC 1035).
//!
//! The packet rules (`rules::names`) send here only what weft has an answer for. So no question is
//! passed on, and no other look-up depends on the router.

pub(crate) mod follow;
pub mod keeper;
pub mod rules;
pub mod server;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use control::NameStatus;
use policy::Pod;
use simple_dns::rdata::RData;
use simple_dns::{
    CLASS, OPCODE, Packet, PacketFlag, QCLASS, QTYPE, RCODE, ResourceRecord, SimpleDnsError, TYPE,
};

use crate::inventory::{LONGEST_NAME, NodeNames, Snapshot};

/// Most addresses in an answer. With IPv6 and the longest name, it still has less than 512 bytes, so
/// no client has to ask again by TCP.
const MOST_ADDRESSES: usize = 13;
/// Lifetime of an answer in seconds.
const TTL: u32 = 1;

/// The names of all containers.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    /// What may follow a name, such as `weft.internal`.
    pub domain: String,
    /// Those of this node.
    pub own: NodeNames,
    /// Those of other nodes.
    pub others: Vec<NodeNames>,
    /// The nodes whose routers are away.
    pub away: BTreeSet<String>,
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    /// The datagram.
    pub message: Vec<u8>,
    /// Whether a container has the name.
    pub is_found: bool,
}

impl Directory {
    /// The names in an inventory.
    pub fn new(domain: String, inventory: &Snapshot) -> Self {
        let peers = || inventory.peers().map(|(_, peer)| peer);
        let away = peers().filter(|peer| peer.is_away);
        Self {
            domain,
            own: inventory.own_names(),
            others: peers().map(|peer| peer.names.clone()).collect(),
            away: away.map(|peer| peer.name.to_string()).collect(),
        }
    }

    fn nodes(&self) -> impl Iterator<Item = &NodeNames> {
        [&self.own].into_iter().chain(&self.others)
    }

    /// All names, some of them several times.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.nodes().flat_map(NodeNames::iter).map(|(name, _)| name)
    }

    /// All names with their addresses, sorted.
    pub fn list(&self) -> Vec<NameStatus> {
        let all = self.nodes().flat_map(NodeNames::iter);
        let all = all.flat_map(|(name, pod)| {
            pod.addresses.iter().map(move |address| NameStatus {
                name: name.to_owned(),
                address: *address,
                pod: pod.to_string(),
                node: pod.node.clone(),
            })
        });
        let mut all: Vec<_> = all.collect();
        all.sort_unstable();
        all
    }

    /// Answers a datagram; `None` if it is no question. `turn` selects the first address, and should
    /// differ each time.
    pub fn answer(&self, datagram: &[u8], asker: IpAddr, turn: usize) -> Option<Answer> {
        match Packet::parse(datagram) {
            Ok(asked) => self.reply(&asked, asker, turn),
            // `simple-dns` refuses types that it does not know. They get the answer for TXT.
            Err(SimpleDnsError::InvalidQType(kind)) => {
                let at = type_offset(datagram)?;
                let mut known = datagram.to_vec();
                known
                    .get_mut(at..at + 2)?
                    .copy_from_slice(&u16::from(TYPE::TXT).to_be_bytes());
                let mut answer = self.reply(&Packet::parse(&known).ok()?, asker, turn)?;
                answer
                    .message
                    .get_mut(at..at + 2)?
                    .copy_from_slice(&kind.to_be_bytes());
                Some(answer)
            }
            Err(_) => None,
        }
    }

    fn reply(&self, asked: &Packet<'_>, asker: IpAddr, turn: usize) -> Option<Answer> {
        let is_query =
            asked.opcode() == OPCODE::StandardQuery && !asked.has_flags(PacketFlag::RESPONSE);
        let ([question], true) = (&asked.questions[..], is_query) else {
            return None;
        };
        let name = self.name_in(question.qname.as_bytes());
        let pods = name
            .as_ref()
            .map_or_else(Vec::new, |name| self.select(name, asker));
        let is_asked = |address: &IpAddr| {
            let kind = if address.is_ipv4() {
                TYPE::A
            } else {
                TYPE::AAAA
            };
            let is_internet = matches!(question.qclass, QCLASS::CLASS(CLASS::IN) | QCLASS::ANY);
            is_internet && [QTYPE::TYPE(kind), QTYPE::ANY].contains(&question.qtype)
        };
        let addresses = pods.iter().flat_map(|pod| pod.addresses.iter().copied());
        let mut addresses: Vec<_> = addresses.filter(is_asked).collect();
        let first = turn % addresses.len().max(1);
        addresses.rotate_left(first);
        addresses.truncate(MOST_ADDRESSES);

        let mut reply = Packet::new_reply(asked.id());
        reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_AVAILABLE);
        if asked.has_flags(PacketFlag::RECURSION_DESIRED) {
            reply.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        // A name without addresses of this family exists: musl gives up after an error for either.
        if pods.is_empty() {
            *reply.rcode_mut() = RCODE::NameError;
        }
        reply.questions.push(question.clone());
        for address in addresses {
            let data = match address {
                IpAddr::V4(v4) => RData::A(v4.into()),
                IpAddr::V6(v6) => RData::AAAA(v6.into()),
            };
            let record = ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL, data);
            reply.answers.push(record);
        }
        Some(Answer {
            message: reply.build_bytes_vec_compressed().ok()?,
            is_found: !pods.is_empty(),
        })
    }

    /// The first label in lower case, if nothing or the domain follows it.
    fn name_in<'a>(&self, mut labels: impl Iterator<Item = &'a [u8]>) -> Option<String> {
        let name = str::from_utf8(labels.next()?).ok()?.to_ascii_lowercase();
        let rest: Vec<_> = labels.map(<[u8]>::to_ascii_lowercase).collect();
        let is_ours = rest.is_empty() || rest.iter().eq(self.domain.split('.').map(str::as_bytes));
        is_ours.then_some(name)
    }

    /// The containers that a name means to the asker.
    fn select<'a>(&'a self, name: &'a str, asker: IpAddr) -> Vec<&'a Pod> {
        let mut pods: Vec<_> = self.nodes().flat_map(|node| node.find(name)).collect();
        if pods.len() < 2 {
            return pods;
        }
        // Many Compose projects have a service `db`. If Docker asks in place of a container, any
        // project of this host may be meant.
        let own = || self.own.iter().map(|(_, pod)| pod);
        let near: BTreeSet<_> = match own().find(|pod| pod.addresses.contains(&asker)) {
            Some(pod) => [&pod.namespace].into(),
            None => own().map(|pod| &pod.namespace).collect(),
        };
        prefer(&mut pods, |pod| near.contains(&pod.namespace));
        // The kernel still reaches the containers of a node whose router restarts.
        prefer(&mut pods, |pod| !self.away.contains(&pod.node));
        pods
    }
}

/// Where the type of the first question is: after the header and the name (RFC 1035 §4.1).
fn type_offset(datagram: &[u8]) -> Option<usize> {
    let mut at = 12;
    loop {
        match *datagram.get(at)? {
            0 => return Some(at + 1),
            len @ ..=LONGEST_NAME => at += 1 + usize::from(len),
            _ => return None,
        }
    }
}

/// Keeps the better ones, if there are any.
fn prefer(pods: &mut Vec<&Pod>, is_better: impl Fn(&Pod) -> bool) {
    if pods.iter().any(|pod| is_better(pod)) {
        pods.retain(|pod| is_better(pod));
    }
}
