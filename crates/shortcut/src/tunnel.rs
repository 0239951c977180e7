//! The peers whose frames the program may wrap and unwrap, and what it has carried for each.

use std::collections::BTreeSet;
use std::net::IpAddr;

use aya::Ebpf;
use aya::maps::{Array, HashMap, MapData};
use hostnet::nft::Counted;

use crate::layout::{self, Address, PAGE_PEERS, PEER_PAGES, Page};
use crate::{Error, Opaque, Routed, map};

/// See the module.
#[derive(Debug)]
pub struct Peers {
    peers: HashMap<MapData, Address, u16>,
    pages: Opaque<Array<MapData, Page>>,
    /// By the place in `pages`: the peer if any, and its counters as last read.
    places: Vec<(Option<IpAddr>, [Counted; 2])>,
    unread: Routed,
    packets: u64,
}

impl Peers {
    pub(crate) fn open(bpf: &mut Ebpf) -> Result<Self, Error> {
        Ok(Self {
            peers: map(bpf, "peers")?,
            pages: Opaque(map(bpf, "carried")?),
            places: Vec::new(),
            unread: Routed::new(),
            packets: 0,
        })
    }

    /// Replaces the peers, by their addresses on the underlay. Returns whether one has left.
    pub fn set(&mut self, mut new: BTreeSet<IpAddr>) -> Result<bool, Error> {
        self.read()?;
        let mut has_left = false;
        for (place, _) in &mut self.places {
            if let Some(address) = place.take_if(|address| !new.remove(address)) {
                self.peers.remove(&layout::address(address))?;
                has_left = true;
            }
        }
        let mut place = 0;
        for address in new {
            while self
                .places
                .get(usize::from(place))
                .is_some_and(|it| it.0.is_some())
            {
                place += 1;
            }
            // That is more than the mesh has room for.
            if usize::from(place) == PEER_PAGES * PAGE_PEERS {
                break;
            }
            if usize::from(place) == self.places.len() {
                self.places.push(Default::default());
            }
            self.peers.insert(&layout::address(address), &place, 0)?;
            self.places[usize::from(place)].0 = Some(address);
        }
        Ok(has_left)
    }

    fn read(&mut self) -> Result<(), Error> {
        for (page, places) in (0..).zip(self.places.chunks_mut(PAGE_PEERS)) {
            let page = self.pages.0.get(&page, 0)?;
            for ((address, before), now) in places.iter_mut().zip(layout::counters(&page)) {
                if let Some(address) = address.filter(|_| now != *before) {
                    let unread = self.unread.entry(address).or_default();
                    for ((unread, now), before) in unread.iter_mut().zip(now).zip(&*before) {
                        unread.packets += now.packets - before.packets;
                        unread.bytes += now.bytes - before.bytes;
                        self.packets += now.packets - before.packets;
                    }
                }
                *before = now;
            }
        }
        Ok(())
    }

    /// Returns the outer packets to and from each peer since the last call.
    pub fn take_carried(&mut self) -> Result<Routed, Error> {
        self.read()?;
        Ok(std::mem::take(&mut self.unread))
    }

    /// The packets of all peers, as last read.
    pub const fn packets(&self) -> u64 {
        self.packets
    }
}
