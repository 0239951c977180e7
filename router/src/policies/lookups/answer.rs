//! Reads the addresses in a DNS reply (RFC 1035).
//!
//! The fuzz target `lookups` includes this file, so it uses nothing else of the router.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, Rcode};
use domain::base::{Message, ParsedName, Rtype, ToName as _};
use domain::rdata::{A, Aaaa, Cname};

/// Longest chain of aliases. Resolvers stop earlier.
pub(crate) const MAX_ALIASES: usize = 16;

/// What a resolver has said about one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The name in the question, and then the aliases that lead to the addresses.
    pub(crate) names: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The shortest TTL among these records, in seconds.
    pub(crate) ttl: u32,
}

impl Answer {
    /// `None` for a message without addresses. Records that do not answer the question are ignored.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let message = Message::from_slice(bytes).ok()?;
        let (header, question) = (message.header(), message.sole_question().ok()?);
        // An error may repeat the records of its query.
        let is_success = header.opcode() == Opcode::QUERY && header.rcode() == Rcode::NOERROR;
        if !header.qr() || !is_success || question.qclass() != Class::IN {
            return None;
        }
        let records = message.answer().ok()?.map_while(Result::ok);
        let records = Vec::from_iter(records.filter(|record| record.class() == Class::IN));
        let (mut owner, mut names) = (*question.qname(), Vec::new());
        let (mut addresses, mut ttl) = (Vec::new(), u32::MAX);
        for _ in 0..=MAX_ALIASES {
            names.extend(text(&owner));
            let mut alias = None;
            for record in records.iter().filter(|one| one.owner().name_eq(&owner)) {
                match record.rtype() {
                    Rtype::A => addresses.push(record.to_record::<A>().ok()??.data().addr().into()),
                    Rtype::AAAA => {
                        // Clients connect to a mapped address over IPv4.
                        addresses.push(
                            record
                                .to_record::<Aaaa>()
                                .ok()??
                                .data()
                                .addr()
                                .to_canonical(),
                        );
                    }
                    Rtype::CNAME => {
                        alias = Some(*record.to_record::<Cname<_>>().ok()??.data().cname())
                    }
                    _ => continue,
                }
                // RFC 2181, section 8.
                let secs = record.ttl().as_secs();
                ttl = ttl.min(if secs.cast_signed() < 0 { 0 } else { secs });
            }
            if !addresses.is_empty() {
                return (!names.is_empty()).then_some(Self {
                    names,
                    addresses,
                    ttl,
                });
            }
            owner = alias?;
        }
        None
    }
}

/// The name in lower case. `None` if it is no host name: a label may contain any byte, also a dot.
fn text(name: &ParsedName<&[u8]>) -> Option<String> {
    let mut text = String::new();
    for label in name.iter().filter(|label| !label.is_root()) {
        for byte in label.as_slice() {
            if !byte.is_ascii_alphanumeric() && !b"-_".contains(byte) {
                return None;
            }
            text.push(byte.to_ascii_lowercase().into());
        }
        text.push('.');
    }
    text.pop().map(|_| text)
}
