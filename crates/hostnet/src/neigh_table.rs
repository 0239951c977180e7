//! The sizes of the neighbour tables (linux/neighbour.h). All namespaces of a machine share them.

use std::collections::BTreeMap;

use netlink_packet_route::RouteNetlinkMessage;

use crate::netlink::{Answer, Netlink, NetlinkError, int, text};
use crate::sockaddr::field;

/// Length of `ndtmsg`.
const HEADER: usize = 4;
const NDTA_NAME: u16 = 1;
const NDTA_THRESH3: u16 = 4;
const NDTA_CONFIG: u16 = 5;
const NDTA_STATS: u16 = 7;

/// Offsets of `ndtc_entries` and `ndts_table_fulls`.
const ENTRIES: usize = 4;
const TABLE_FULLS: usize = 80;

/// How full the table of one family is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NeighbourTable {
    /// Whether it is that of IPv6.
    pub ipv6: bool,
    /// Number of entries.
    pub used: u64,
    /// Its limit, `gc_thresh3`.
    pub limit: u64,
    /// Entries that were refused because it was full.
    pub refused: u64,
}

impl Netlink {
    /// Reads the tables of IPv4 and IPv6.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn neighbour_tables(&mut self) -> Result<Vec<NeighbourTable>, NetlinkError> {
        let message = RouteNetlinkMessage::GetNeighbourTable(Default::default());
        self.dump(
            format_args!("list the neighbour tables"),
            &message,
            |answer| Ok(read(answer)),
        )
    }
}

/// `None` for the settings of an interface.
fn read(answer: &Answer<'_>) -> Option<NeighbourTable> {
    let all: BTreeMap<_, _> = answer.attributes(HEADER).collect();
    Some(NeighbourTable {
        ipv6: text(all.get(&NDTA_NAME)?) == "ndisc_cache",
        used: u32::from_ne_bytes(field(all.get(&NDTA_CONFIG)?, ENTRIES)?).into(),
        limit: int(all.get(&NDTA_THRESH3)?)?.into(),
        refused: u64::from_ne_bytes(field(all.get(&NDTA_STATS)?, TABLE_FULLS)?),
    })
}
