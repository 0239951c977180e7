//! DNS queries of containers, and the replies of other servers.

#![no_main]

#[path = "../../../router/src/dns/message.rs"]
mod message;

use std::net::IpAddr;

use message::{LONGEST, Query, Reply};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    drop(message::addresses(bytes));
    let Some(query) = Query::parse(bytes) else {
        return;
    };
    let addresses: Vec<_> = (0..100)
        .map(|last| IpAddr::from([10, 32, 0, last]))
        .collect();
    for reply in [
        Reply::Addresses(&addresses),
        Reply::Name(&query.name),
        Reply::Missing,
        Reply::Failed,
    ] {
        let [datagram, streamed] = [false, true].map(|is_tcp| {
            let reply = query.reply(reply, "weft.internal", is_tcp);
            reply.expect("each query gets a reply")
        });
        assert!(datagram.len() <= LONGEST.into());
        assert_eq!(datagram[..2], bytes[..2]);
        // So two routers cannot keep each other busy.
        assert!(Query::parse(&datagram).is_none());
        assert!(
            message::is_truncated(&datagram)
                || message::addresses(&datagram) == message::addresses(&streamed)
        );
    }
});
