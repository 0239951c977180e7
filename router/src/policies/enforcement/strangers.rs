//! Machines without weft that have addresses of the pods' range, for example behind a VTEP.
//!
//! A rule that denies some pods also denies addresses that belong to nobody, because they may be
//! those of new pods. The MAC address in a denied packet says where the machine is. This node knows
//! all of its own pods, and there are none behind a VTEP. Another node may have pods that it cannot
//! announce.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use fastpath::{MacEntry, Port};
use wire::{LinkKey, Mac};

use super::Enforcement;
use crate::conditions::unix_now;

/// How long a denied connection counts, in seconds.
const RECENT: u64 = 5;
/// Most addresses that are remembered.
const CAPACITY: usize = 4096;

/// Addresses, each with its MAC address.
pub(super) type Places = BTreeMap<IpAddr, Mac>;

/// Addresses of the range that belong to no pod.
#[derive(Debug, Default)]
pub(super) struct Strangers {
    places: Places,
    /// The change of the inventory that they were last compared with.
    checked: u64,
}

impl Enforcement {
    /// Whether there is something to do for [`find_strangers`](Self::find_strangers).
    pub fn may_have_strangers(&self) -> bool {
        !self.strangers.lock().places.is_empty() || !self.recently_denied().is_empty()
    }

    /// Looks for machines without weft among the denied connections. `macs` are the learned MAC
    /// addresses with their links.
    pub fn find_strangers(&self, macs: &[(MacEntry, Option<LinkKey>)]) {
        let mut strangers = self.strangers.lock();
        let Strangers { places, checked } = &mut *strangers;
        let change = *self.changes().borrow();
        let has_news = update(places, self.recently_denied(), macs);
        // This reads all pods.
        if (std::mem::replace(checked, change) != change || has_news) && !places.is_empty() {
            let unused = self
                .inventory
                .snapshot()
                .unused(places.keys().copied().collect());
            places.retain(|address, _| unused.contains(address));
        }
        while places.len() > CAPACITY {
            places.pop_last();
        }
        let addresses = places.keys().copied().collect();
        self.update(|policies| policies.set_strangers(addresses));
    }

    fn recently_denied(&self) -> Places {
        let first = unix_now().saturating_sub(RECENT);
        self.denied.lock().since(first)
    }
}

/// Returns whether there are new addresses.
fn update(strangers: &mut Places, denied: Places, macs: &[(MacEntry, Option<LinkKey>)]) -> bool {
    let has_no_unknown_pod = |(entry, link): &&(MacEntry, Option<LinkKey>)| {
        matches!(
            (entry.port, link),
            (Port::Local, _) | (_, Some(LinkKey::Vtep(_)))
        )
    };
    let macs = macs.iter().filter(has_no_unknown_pod);
    let macs: BTreeSet<_> = macs.map(|(entry, _)| entry.mac).collect();
    strangers.retain(|_, mac| macs.contains(mac));
    let before = strangers.len();
    strangers.extend(denied.into_iter().filter(|(_, mac)| macs.contains(mac)));
    strangers.len() > before
}

#[cfg(test)]
mod tests {
    use wire::PeerId;

    use super::*;

    /// Another node may have a pod that it cannot announce, because its labels are too long.
    #[test]
    fn only_machines_on_this_node_or_behind_a_vtep_are_strangers() {
        let vtep = LinkKey::Vtep("192.0.2.9:6784".parse().unwrap());
        let places = [
            (Port::Local, None),
            (Port::Local, None),
            (Port::Link(1), Some(vtep)),
            (Port::Link(2), Some(LinkKey::Peer(PeerId([2; 8])))),
            (Port::Link(3), None),
        ];
        let mac = |last| Mac([2, 0, 0, 0, 0, last]);
        let address = |last| IpAddr::from([10, 32, 0, last]);
        let learned = (0..).zip(places).map(|(last, (port, link))| {
            let (mac, age) = (mac(last), 0);
            (MacEntry { mac, port, age }, link)
        });
        let learned: Vec<_> = learned.collect();
        let denied: Places = (0..6).map(|last| (address(last), mac(last))).collect();
        let mut strangers = Places::new();
        assert!(update(&mut strangers, denied.clone(), &learned));
        assert!(!update(&mut strangers, denied, &learned));
        assert_eq!(
            strangers,
            [0, 1, 2].map(|last| (address(last), mac(last))).into()
        );
        // The first two moved, or were silent for long.
        assert!(!update(&mut strangers, Places::new(), &learned[2..]));
        assert_eq!(strangers, [(address(2), mac(2))].into());
    }
}
