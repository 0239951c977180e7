//! Single conntrack entries, and how strictly they follow a TCP connection's sequence numbers
//! (net/netfilter/nf_conntrack_proto_tcp.c).

use netlink_packet_core::NLM_F_ACK;

use super::{
    Direction, Entry, Kind, LEFT, Messages, Nft, NftError, STATE, Timeouts, TrackedConnection,
    Tuple, UNACKNOWLEDGED, family_of, tcp_state,
};

/// `IP_CT_TCP_FLAG_BE_LIBERAL` and `IP_CT_TCP_FLAG_MAXACK_SET`.
const LIBERAL: u8 = 0x08;
const KNOWS_ACK: u8 = 0x20;
/// `TCP_CONNTRACK_CLOSE`.
const CLOSE: u8 = 8;
/// `IPS_SEQ_ADJUST`.
const SEQUENCE_ADJUSTED: u32 = 1 << 6;

/// The entry of a TCP or UDP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionEntry {
    /// The connection.
    pub connection: TrackedConnection,
    /// The client's packets, and the server's.
    pub directions: [Direction; 2],
    /// Seconds until it expires.
    pub left: u32,
    /// Whether it accepts TCP segments outside of the window that it has seen.
    pub is_liberal: bool,
    /// Whether the kernel has to see each packet: a helper reads them, or SYNPROXY rewrites them.
    pub is_inspected: bool,
}

/// A change of an entry. For TCP, each also makes it [liberal] and marks all data as acknowledged. For
/// UDP, the kernel ignores all but the timeout.
///
/// [liberal]: ConnectionEntry::is_liberal
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WindowChange {
    /// Forget the highest acknowledgements, with which the kernel compares a reset.
    pub forget_acks: bool,
    /// Enter the state that follows a reset.
    pub close: bool,
    /// Expire after this many seconds.
    pub left: Option<u32>,
}

impl Nft {
    /// The entry that has this direction, in the default zone.
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn connection(
        &mut self,
        direction: &Direction,
        timeouts: &Timeouts,
    ) -> Result<Option<ConnectionEntry>, NftError> {
        self.entry(direction, |entry| entry.in_full(timeouts))
    }

    /// The entries that are [liberal](ConnectionEntry::is_liberal).
    ///
    /// # Errors
    /// As [`Nft::connections`].
    pub fn liberal_connections(
        &mut self,
        timeouts: &Timeouts,
    ) -> Result<Vec<ConnectionEntry>, NftError> {
        let mut found = Vec::new();
        self.entries(|entry| found.extend(entry.in_full(timeouts).filter(|one| one.is_liberal)))?;
        Ok(found)
    }

    /// Changes the entry that has this direction. Succeeds if it has ended.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn change_window(
        &mut self,
        direction: &Direction,
        change: WindowChange,
    ) -> Result<(), NftError> {
        let mask = LIBERAL | UNACKNOWLEDGED | if change.forget_acks { KNOWS_ACK } else { 0 };
        let request = |messages: &mut Messages| {
            let family = family_of(direction.source.ip());
            messages.add(Kind::NewConnection, NLM_F_ACK, family, |a| {
                direction.encode(a);
                // See `tcp_state` for the numbers. The value is a `struct nf_ct_tcp_flags`.
                a.nest(STATE, |info| {
                    info.nest(1, |tcp| {
                        if change.close {
                            tcp.bytes(1, &[CLOSE]);
                        }
                        tcp.bytes(4, &[LIBERAL, mask]);
                        tcp.bytes(5, &[LIBERAL, mask]);
                    });
                });
                if let Some(secs) = change.left {
                    a.be32(LEFT, secs);
                }
            });
        };
        self.request("change a connection", request, |_| ())
    }
}

impl Entry<'_> {
    fn in_full(&self, timeouts: &Timeouts) -> Option<ConnectionEntry> {
        let direction = |encoded| {
            Tuple::read(encoded).map(|tuple| Direction {
                protocol: tuple.protocol,
                source: (tuple.source, tuple.port).into(),
                destination: (tuple.destination, tuple.destination_port).into(),
            })
        };
        let (_, [of_client, of_server]) = tcp_state(self.state);
        Some(ConnectionEntry {
            connection: self.connection(timeouts)?,
            directions: [direction(self.original)?, direction(self.reply)?],
            left: self.left,
            is_liberal: of_client & of_server & LIBERAL != 0,
            is_inspected: self.has_helper || self.status & SEQUENCE_ADJUSTED != 0,
        })
    }
}
