//! Counts forbidden packets at their receiver. A missing answer does not show that a packet was
//! dropped, because only the answer may have been.

use std::fmt::Display;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use hostnet::netns::NetNs;
use hostnet::nft::{Family, Nft};

/// An nftables counter behind all other input rules. Unlike a capture, it cannot overflow.
#[must_use]
pub(crate) struct Forbidden {
    nft: Nft,
    table: String,
    rules: String,
}

impl Forbidden {
    /// Counts TCP, UDP and echo requests from these addresses.
    pub(crate) fn sources(receiver: &NetNs, sources: impl IntoIterator<Item: Display>) -> Self {
        let matches = sources.into_iter().flat_map(|source| {
            let (ip, icmp) = match source.to_string().contains(':') {
                true => ("ip6", "icmpv6"),
                false => ("ip", "icmp"),
            };
            [
                format!("{ip} saddr {source} meta l4proto {{ tcp, udp }}"),
                format!("{ip} saddr {source} {icmp} type echo-request"),
            ]
        });
        Self::matching(receiver, matches)
    }

    /// Counts the packets that match any of these nftables expressions.
    pub(crate) fn matching(receiver: &NetNs, matches: impl IntoIterator<Item: Display>) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let table = format!("forbidden{}", NEXT.fetch_add(1, Relaxed));
        let rule = |one| format!("{one} counter name arrived; ");
        let rules: String = matches.into_iter().map(rule).collect();
        let script = format!(
            "nft 'table inet {table} {{ counter arrived {{ }}
                chain last {{ type filter hook input priority 10000; {rules} }}; }}'"
        );
        lab::inside::shell(receiver, &script).expect("nft accepts the rules");
        let nft = Nft::open_in(receiver).expect("the kernel has nftables");
        Self { nft, table, rules }
    }

    /// Panics if a packet has arrived.
    #[track_caller]
    pub(crate) fn assert_none(mut self) {
        let counters = self.nft.counters(Family::Inet, &self.table);
        let arrived = counters.expect("the table exists")["arrived"].packets;
        assert_eq!(arrived, 0, "forbidden packets arrived: {}", self.rules);
    }
}
