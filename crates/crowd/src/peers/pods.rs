//! The pods of one peer, and their announcements (`node::announcements`).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipam::Range;
use prost::Message;

use crate::cluster::{labels, namespace, peer_address};

/// Offsets in a peer's range.
const BRIDGE: u128 = 1;
const ENDPOINT: u128 = 2;
const FIRST_POD: u128 = 3;
/// The number of the record about the node itself.
const NODE: u64 = 1;

pub(super) struct Pods {
    /// Changes with each start of the peer.
    pub(super) run: u64,
    peer: usize,
    range: Range,
    /// Address and application, by the number of the record.
    running: BTreeMap<u64, (Ipv4Addr, usize)>,
    started: u128,
    /// The number of the last change.
    last: u64,
}

#[derive(Message)]
struct Announcement {
    #[prost(fixed64, tag = "1")]
    run: u64,
    #[prost(uint64, tag = "2")]
    since: u64,
    /// Zero in a request.
    #[prost(uint64, tag = "3")]
    upto: u64,
    #[prost(uint64, tag = "4")]
    last: u64,
    #[prost(uint64, repeated, tag = "5")]
    kept: Vec<u64>,
    #[prost(message, repeated, tag = "6")]
    new: Vec<Record>,
}

#[derive(Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(string, tag = "2")]
    json: String,
}

impl Pods {
    pub(super) const fn new(peer: usize, range: Range) -> Self {
        Self {
            run: 1,
            peer,
            range,
            running: BTreeMap::new(),
            started: 0,
            last: NODE,
        }
    }

    /// Addresses are used in round robin, because the oldest pod ends first.
    pub(super) fn start(&mut self, app: usize) -> Ipv4Addr {
        let address = self.address(FIRST_POD + self.started % (self.range.size() - FIRST_POD - 1));
        self.started += 1;
        self.last += 1;
        self.running.insert(self.last, (address, app));
        address
    }

    pub(super) fn end_oldest(&mut self) {
        self.running.pop_first();
        self.last += 1;
    }

    pub(super) fn contains(&self, address: Ipv4Addr) -> bool {
        self.range.contains(address.to_bits().into())
    }

    pub(super) fn bridge(&self) -> Ipv4Addr {
        self.address(BRIDGE)
    }

    /// The address that sends and answers health checks.
    pub(super) fn endpoint(&self) -> Ipv4Addr {
        self.address(ENDPOINT)
    }

    /// A request for all records of the router.
    pub(super) fn request() -> Vec<u8> {
        Announcement::default().encode_to_vec()
    }

    /// Answers a message if it is a request.
    pub(super) fn answer(&self, payload: &[u8]) -> Option<Vec<u8>> {
        let request = Announcement::decode(payload).ok()?;
        let known = if request.run == self.run {
            request.since
        } else {
            0
        };
        (request.upto == 0).then(|| self.announce(self.last.saturating_sub(known)))
    }

    pub(super) fn announce_all(&self) -> Vec<u8> {
        self.announce(self.last)
    }

    /// Announces this many of the latest changes.
    pub(super) fn announce(&self, changes: u64) -> Vec<u8> {
        let since = self.last - changes;
        let numbers = [NODE].into_iter().chain(self.running.keys().copied());
        let (kept, new): (Vec<_>, _) = numbers.partition(|number| *number <= since);
        let announcement = Announcement {
            run: self.run,
            since,
            upto: self.last,
            last: self.last,
            kept,
            new: new.into_iter().map(|number| self.record(number)).collect(),
        };
        announcement.encode_to_vec()
    }

    /// Formats text, because building 300,000 JSON values would delay the peers' answers.
    fn record(&self, number: u64) -> Record {
        let json = match self.running.get(&number) {
            Some(&(address, app)) => format!(
                concat!(
                    r#"{{"pod":{{"namespace":"{}","name":"app-{}-7c9f8d6b54-{}x{}","#,
                    r#""addresses":["{}"],"labels":{},"ports":[["http","TCP",8080]]}}}}"#,
                ),
                namespace(app),
                app,
                self.peer,
                number,
                address,
                labels(app),
            ),
            None => format!(
                r#"{{"node":{{"addresses":["{}"],"overlay_addresses":["{}"]}}}}"#,
                peer_address(self.peer),
                self.bridge(),
            ),
        };
        Record { number, json }
    }

    fn address(&self, offset: u128) -> Ipv4Addr {
        let bits = u32::try_from(self.range.first() + offset);
        bits.expect("the range is of IPv4").into()
    }
}
