//! The keys and values of the maps, as the files in bpf/ declare them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hostnet::nft::{Counted, Direction};
use ipnet::IpNet;
use wire::Mac;

use crate::Permit;

pub(crate) type Tuple = [u8; 40];
pub(crate) type Station = [u8; 8];
pub(crate) type Control = [u8; 96];
pub(crate) type Address = [u8; 16];
pub(crate) type Page = [u8; 32 * PAGE_PEERS];
pub(crate) type Wakeups = [u8; 1 << 14];

pub(crate) const PEER_PAGES: usize = 64;
pub(crate) const PAGE_PEERS: usize = 128;

/// The parts of `struct control` that no [`Permit`] has.
#[derive(Debug)]
pub(crate) struct Settings {
    /// Jiffies per second.
    pub(crate) hertz: u32,
    pub(crate) networks: Vec<IpNet>,
    pub(crate) lease: Duration,
    pub(crate) worth: u32,
    pub(crate) source_ports: [u16; 2],
}

/// `struct flow`. The program alone uses the bytes after [`SLOT`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Flow(pub(crate) [u8; 168]);

const HAS_ENDED: usize = 4;
const IS_RESET: usize = 5;
const BY_UNDERLAY: usize = 6;
const REVERSE: usize = 8;
const PACKETS: usize = 48;
const BYTES: usize = 56;
const LAST_SEEN: usize = 72;
const END: usize = 80;
const ACK: usize = 84;
const SLOT: usize = 88;

impl Flow {
    pub(crate) fn new(reverse: &Direction, slot: u16) -> Self {
        let mut flow = Self([0; _]);
        put(&mut flow.0, REVERSE, &tuple(reverse));
        put(&mut flow.0, SLOT, &slot.to_ne_bytes());
        flow
    }

    /// Its index in [`Wakeups`], which it may share with others.
    pub(crate) fn slot(&self) -> usize {
        usize::from(u16::from_ne_bytes(get(&self.0, SLOT))) % size_of::<Wakeups>()
    }

    /// Whether the program has seen a SYN, FIN or reset in either direction.
    pub(crate) const fn has_ended(&self) -> bool {
        self.0[HAS_ENDED] != 0
    }

    /// Whether its sender has reset the connection.
    pub(crate) const fn is_reset(&self) -> bool {
        self.0[IS_RESET] != 0
    }

    pub(crate) const fn ended(mut self) -> Self {
        self.0[HAS_ENDED] = 1;
        self
    }

    pub(crate) fn start(&mut self, now: Duration) {
        put(&mut self.0, LAST_SEEN, &nanos(now));
        self.0[HAS_ENDED] = 0;
        self.0[IS_RESET] = 0;
    }

    /// Whether its packets come from the underlay, and whether they go there.
    pub(crate) fn by_underlay(&self) -> [bool; 2] {
        get(&self.0, BY_UNDERLAY).map(|is| is != 0)
    }

    /// The traffic that has bypassed the kernel.
    pub(crate) fn bypassed(&self) -> Counted {
        Counted {
            packets: u64::from_ne_bytes(get(&self.0, PACKETS)),
            bytes: u64::from_ne_bytes(get(&self.0, BYTES)),
        }
    }

    /// The time of its last packet, by `CLOCK_MONOTONIC`. Up to a second too early.
    pub(crate) fn last_seen(&self) -> Duration {
        Duration::from_nanos(u64::from_ne_bytes(get(&self.0, LAST_SEEN)))
    }

    /// Whether it has sent TCP data that the other direction has not acknowledged.
    pub(crate) fn is_unacknowledged(&self, reverse: &Self) -> bool {
        let end = u32::from_ne_bytes(get(&self.0, END));
        let ack = u32::from_ne_bytes(get(&reverse.0, ACK));
        end != 0 && (ack == 0 || end.wrapping_sub(ack).cast_signed() > 0)
    }
}

pub(crate) fn tuple(direction: &Direction) -> Tuple {
    let mut tuple = [0; _];
    for (side, end) in [direction.source, direction.destination].iter().enumerate() {
        put(&mut tuple, 16 * side, &address(end.ip()));
        put(&mut tuple, 32 + 2 * side, &end.port().to_be_bytes());
    }
    tuple[36] = direction.protocol;
    tuple[37] = direction.source.is_ipv6().into();
    tuple
}

pub(crate) fn station(mac: Mac) -> Station {
    let mut station = [0; _];
    put(&mut station, 0, &mac.0);
    station
}

/// A flow, and the MAC address to which it leaves the bridge.
pub(crate) fn request(bytes: &[u8]) -> Option<(Direction, Option<Mac>)> {
    let bytes: &[u8; size_of::<Tuple>() + size_of::<Station>()] = bytes.first_chunk()?;
    let end = |side: usize| {
        let address = match bytes[37] {
            0 => IpAddr::from(get::<4>(bytes, 16 * side)),
            _ => IpAddr::from(get::<16>(bytes, 16 * side)),
        };
        SocketAddr::new(address, u16::from_be_bytes(get(bytes, 32 + 2 * side)))
    };
    let direction = Direction {
        protocol: bytes[36],
        source: end(0),
        destination: end(1),
    };
    let mac = Mac(get(bytes, size_of::<Tuple>()));
    Some((direction, (mac != Mac::ZERO).then_some(mac)))
}

impl Settings {
    /// `running` is the generation and its permit, unless the program pauses.
    pub(crate) fn control(&self, running: Option<(u32, Permit)>) -> Control {
        const NETWORKS: usize = 8;
        const MASKS: usize = 40;
        let mut control = [0; _];
        put(&mut control, 4, &self.hertz.to_ne_bytes());
        // With a mask of zeros, no address matches these.
        put(&mut control, NETWORKS, &[0xff; 32]);
        for network in &self.networks {
            let family = 16 * usize::from(network.addr().is_ipv6());
            put(&mut control, NETWORKS + family, &address(network.network()));
            put(&mut control, MASKS + family, &address(network.netmask()));
        }
        put(&mut control, 72, &nanos(self.lease));
        put(&mut control, 80, &self.worth.to_ne_bytes());
        put(
            &mut control,
            90,
            self.source_ports.map(u16::to_ne_bytes).as_flattened(),
        );
        if let Some((generation, permit)) = running {
            put(&mut control, 0, &generation.to_ne_bytes());
            put(
                &mut control,
                84,
                &u32::from(permit.has_routes).to_ne_bytes(),
            );
            put(&mut control, 88, &permit.tunnel.unwrap_or(0).to_be_bytes());
        }
        control
    }
}

/// What was sent to each peer of a page, and received from it.
pub(crate) fn counters(page: &Page) -> impl Iterator<Item = [Counted; 2]> {
    page.chunks(32).map(|peer| {
        [0, 16].map(|at| Counted {
            packets: u64::from_ne_bytes(get(peer, at)),
            bytes: u64::from_ne_bytes(get(peer, at + 8)),
        })
    })
}

/// An IPv4 address fills the first four bytes.
pub(crate) fn address(address: IpAddr) -> Address {
    match address {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

fn nanos(time: Duration) -> [u8; 8] {
    let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    nanos.to_ne_bytes()
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

fn get<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the offsets are constant")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn request_names_the_tuple(
            addresses: [[u8; 16]; 2], ports: [u16; 2], is_ipv6: bool, protocol: u8, mac: [u8; 6],
        ) {
            let end = |side: usize| match is_ipv6 {
                true => SocketAddr::from((addresses[side], ports[side])),
                false => SocketAddr::from((get::<4>(&addresses[side], 0), ports[side])),
            };
            let direction = Direction { protocol, source: end(0), destination: end(1) };
            let bytes = [&tuple(&direction)[..], &station(Mac(mac))].concat();
            prop_assert_eq!(request(&bytes), Some((direction, Some(Mac(mac)))));
        }

        #[test]
        fn acknowledgements_wrap_around(end in 1u32.., behind in -(1i32 << 30)..1 << 30) {
            let ack = end.wrapping_sub(behind.cast_unsigned());
            prop_assume!(ack != 0);
            let (mut flow, mut reverse) = (Flow([0; _]), Flow([0; _]));
            put(&mut flow.0, END, &end.to_ne_bytes());
            put(&mut reverse.0, ACK, &ack.to_ne_bytes());
            prop_assert_eq!(flow.is_unacknowledged(&reverse), behind > 0);
            prop_assert!(!reverse.is_unacknowledged(&flow));
        }
    }
}
