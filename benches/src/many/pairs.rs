//! Finds out when each pod reaches each other one, with one thread and at a limited rate.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::ensure;
use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;
use lab::interrupt::Interrupt;

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// 1,000 a second. So the 4,950 pairs of 100 pods take at least 5 s.
const REQUESTS_PER_INTERVAL: usize = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A UDP socket in each pod.
pub(super) struct Pairs {
    pods: Vec<(UdpSocket, SocketAddr)>,
    /// Tells a wait's datagrams from late ones of the last.
    waits: Cell<u8>,
}

impl Pairs {
    pub(super) fn open<'a>(
        pods: impl Iterator<Item = (&'a NetNs, IpAddr)>,
    ) -> anyhow::Result<Self> {
        let (mut sockets, mut addresses) = (Vec::new(), BTreeSet::new());
        for (netns, address) in pods {
            ensure!(addresses.insert(address), "two pods have {address}");
            let socket = netns.run(|| UdpSocket::bind((address, 0)))??;
            socket.set_nonblocking(true)?;
            let local = socket.local_addr()?;
            sockets.push((socket, local));
        }
        Ok(Self {
            pods: sockets,
            waits: Cell::new(0),
        })
    }

    /// Waits for a request and its echo between each pair. Returns when 95 % of them had passed.
    pub(super) fn await_all(&self, end: Instant, interrupt: &Interrupt) -> anyhow::Result<Instant> {
        let wait = self.waits.get().wrapping_add(1);
        self.waits.set(wait);
        let (pairs, began) = (pairs(self.pods.len().try_into()?), Instant::now());
        let mut silent = BTreeSet::from_iter(pairs.iter().copied());
        let mut queue = VecDeque::from_iter(pairs.iter().map(|pair| (began, *pair)));
        let mut most = None;
        while !silent.is_empty() {
            let (now, left, all) = (Instant::now(), silent.len(), pairs.len());
            ensure!(
                now < end,
                "{left} of {all} pairs of pods do not talk: raise --patience"
            );
            for _ in 0..REQUESTS_PER_INTERVAL {
                let Some((_, [from, to])) = queue.pop_front_if(|(due, _)| *due <= now) else {
                    break;
                };
                self.send(from, to, [wait, from, to]);
                queue.push_back((now + RETRY_INTERVAL, [from, to]));
            }
            interrupt.sleep(REQUEST_INTERVAL)?;
            self.receive(wait, &mut silent);
            queue.retain(|(_, pair)| silent.contains(pair));
            if silent.len() * 20 <= all {
                most.get_or_insert_with(Instant::now);
            }
        }
        Ok(most.unwrap_or(began))
    }

    /// Echoes the requests, and removes the pairs whose echo has arrived.
    fn receive(&self, wait: u8, silent: &mut BTreeSet<[u8; 2]>) {
        let mut datagram = [0; 3];
        for ((socket, _), own) in self.pods.iter().zip(0..) {
            while socket.recv(&mut datagram).is_ok() {
                match datagram {
                    [other, ..] if other != wait => {}
                    [_, from, to] if to == own => self.send(to, from, datagram),
                    [_, from, to] => _ = silent.remove(&[from, to]),
                }
            }
        }
    }

    fn send(&self, from: u8, to: u8, datagram: [u8; 3]) {
        let (socket, _) = &self.pods[usize::from(from)];
        socket
            .send_to(&datagram, self.pods[usize::from(to)].1)
            .ignore("the request is repeated");
    }
}

/// Each pair once, in an order that spreads the requests evenly over senders and receivers.
fn pairs(pods: u8) -> Vec<[u8; 2]> {
    let at_distance = |distance: u8| (0..pods - distance).map(move |low| [low, low + distance]);
    let around = |distance: u8| {
        let far = at_distance(pods - distance).filter(move |_| distance != pods - distance);
        at_distance(distance).chain(far.map(|[low, high]| [high, low]))
    };
    (1..=pods / 2).flat_map(around).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_is_tried_once() {
        for pods in 1..=250 {
            let mut found = pairs(pods);
            found.iter_mut().for_each(|pair| pair.sort_unstable());
            found.sort_unstable();
            let all = (0..pods).flat_map(|low| (low + 1..pods).map(move |high| [low, high]));
            assert_eq!(found, Vec::from_iter(all), "{pods} pods");
        }
    }
}
