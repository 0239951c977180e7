//! DNS queries and their replies (RFC 1035), with EDNS (RFC 6891).
//!
//! The fuzz target `dns` includes this file, so it uses nothing else of the router.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{AnswerBuilder, PushError};
use domain::base::{
    Message, MessageBuilder, Name, ParsedName, Question, Rtype, Serial, StaticCompressor, Ttl,
};
use domain::rdata::{A, Aaaa, Ptr, Soa};

/// Longest datagram with EDNS, which needs no fragments on any link, and without.
pub(crate) const LONGEST: u16 = 1232;
const LONGEST_PLAIN: u16 = 512;
/// Longest OPT record of a reply: its header, and a cookie (RFC 7873 §4).
const OPT: usize = 11 + 4 + 40;
/// Lifetime of all answers, also of negative ones.
const TTL: Ttl = Ttl::from_secs(1);

type Builder = AnswerBuilder<StaticCompressor<Vec<u8>>>;

/// A standard query with one question.
pub(crate) struct Query<'a> {
    message: &'a Message<[u8]>,
    question: Question<ParsedName<&'a [u8]>>,
    /// The name in lower case, without the final dot.
    pub(crate) name: String,
}

/// What a reply says.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reply<'a> {
    /// The name has these addresses. As many as fit are sent.
    Addresses(&'a [IpAddr]),
    /// The address has this name.
    Name(&'a str),
    /// The name does not exist.
    Missing,
    /// A temporary failure.
    Failed,
}

impl<'a> Query<'a> {
    /// `None` for all other messages.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let message = Message::from_slice(bytes).ok()?;
        let header = message.header();
        let question = message.sole_question().ok()?;
        let mut name = question.qname().to_string();
        name.make_ascii_lowercase();
        (!header.qr() && header.opcode() == Opcode::QUERY).then_some(Self {
            message,
            question,
            name,
        })
    }

    /// Encodes a reply of the server for `domain`.
    pub(crate) fn reply(&self, reply: Reply<'_>, domain: &str, is_tcp: bool) -> Option<Vec<u8>> {
        let opt = self.message.opt();
        let is_supported = opt.as_ref().is_none_or(|opt| opt.version() == 0);
        let rcode = match reply {
            Reply::Missing if is_supported => Rcode::NXDOMAIN,
            Reply::Failed if is_supported => Rcode::SERVFAIL,
            _ => Rcode::NOERROR,
        };
        let builder = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
        let mut answer = builder.start_answer(self.message, rcode).ok()?;
        let longest = match &opt {
            _ if is_tcp => u16::MAX,
            Some(opt) => opt.udp_payload_size().clamp(LONGEST_PLAIN, LONGEST),
            None => LONGEST_PLAIN,
        };
        answer.set_push_limit(usize::from(longest) + 1 - opt.as_ref().map_or(0, |_| OPT));
        let is_cut = is_supported && self.add_records(&mut answer, reply).is_err();
        let header = answer.header_mut();
        header.set_aa(rcode != Rcode::SERVFAIL);
        header.set_ra(true);
        header.set_tc(is_cut);
        let is_negative = answer.counts().ancount() == 0 && rcode != Rcode::SERVFAIL;
        let mut authority = answer.authority();
        if is_negative && is_supported && !is_cut {
            // It only lets the client cache the answer (RFC 2308 §3).
            #[expect(clippy::let_underscore_must_use, reason = "it need not fit")]
            let _ = authority.push(self.start_of_authority(domain)?);
        }
        let mut additional = authority.additional();
        additional.clear_push_limit();
        if let Some(asked) = opt {
            // The reply seems to come from the client's resolver. Without that server's cookie,
            // c-ares takes it for forged. With a new one, it would expect cookies from then on.
            let cookie = asked.opt().cookie();
            let cookie = cookie.filter(|cookie| cookie.server().is_some());
            let added = additional.opt(|opt| {
                opt.set_udp_payload_size(LONGEST);
                opt.set_dnssec_ok(asked.dnssec_ok());
                if !is_supported {
                    opt.set_rcode(OptRcode::BADVERS);
                }
                cookie.map_or(Ok(()), |cookie| opt.cookie(cookie))
            });
            added.ok()?;
        }
        Some(additional.finish().into_target())
    }

    /// A name without records of the asked type still exists: musl gives up after an error for
    /// either family.
    fn add_records(&self, answer: &mut Builder, reply: Reply<'_>) -> Result<(), PushError> {
        let name = self.question.qname();
        let is_asked = |kind| {
            [Class::IN, Class::ANY].contains(&self.question.qclass())
                && [kind, Rtype::ANY].contains(&self.question.qtype())
        };
        match reply {
            Reply::Addresses(addresses) => addresses.iter().try_for_each(|one| match *one {
                IpAddr::V4(v4) if is_asked(Rtype::A) => answer.push((name, TTL, A::new(v4))),
                IpAddr::V6(v6) if is_asked(Rtype::AAAA) => answer.push((name, TTL, Aaaa::new(v6))),
                _ => Ok(()),
            }),
            Reply::Name(text) => match Name::vec_from_str(text) {
                Ok(found) if is_asked(Rtype::PTR) => answer.push((name, TTL, Ptr::new(found))),
                _ => Ok(()),
            },
            Reply::Missing | Reply::Failed => Ok(()),
        }
    }

    /// A name outside the domain is a zone by itself.
    fn start_of_authority(&self, domain: &str) -> Option<(Text, Ttl, Soa<Text>)> {
        use domain::base::ToName as _;
        let (domain, name) = (Name::vec_from_str(domain).ok()?, self.question.qname());
        let zone = match name.ends_with(&domain) {
            true => domain.clone(),
            false => name.to_vec(),
        };
        let soa = Soa::new(domain.clone(), domain, Serial(1), TTL, TTL, TTL, TTL);
        Some((zone, TTL, soa))
    }
}

type Text = Name<Vec<u8>>;

/// Whether a reply is truncated.
pub(crate) fn is_truncated(reply: &[u8]) -> bool {
    Message::from_slice(reply).is_ok_and(|reply| reply.header().tc())
}

/// The addresses in another server's reply.
pub(crate) fn addresses(reply: &[u8]) -> Vec<IpAddr> {
    let records = || Message::from_slice(reply).ok()?.answer().ok();
    let four = records().into_iter().flat_map(|all| all.limit_to::<A>());
    let six = records().into_iter().flat_map(|all| all.limit_to::<Aaaa>());
    let four = four.map_while(|record| Some(record.ok()?.data().addr().into()));
    let six = six.map_while(|record| Some(record.ok()?.data().addr().into()));
    four.chain(six).collect()
}
