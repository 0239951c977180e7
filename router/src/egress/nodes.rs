//! Which addresses of other nodes pods reach over the overlay (`--pods-to-nodes`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use wire::PeerId;

use crate::inventory::Snapshot;
use crate::settings::PodsToNodes;

/// How long a link is relayed until that counts: after a direct path, and from the start.
const RELAY_HOLD_DOWN: Duration = Duration::from_secs(60);
const FIRST_RELAY_HOLD_DOWN: Duration = Duration::from_secs(5);

/// From when on each peer's relay counts. Each change of the way to a node ends connections.
#[derive(Debug, Default)]
pub(super) struct Relays {
    from: BTreeMap<PeerId, Duration>,
    /// Whether a relay will count later.
    pub(super) is_waiting: bool,
}

impl Relays {
    /// The links for [`hidden`], without those that are relayed only since lately.
    pub(super) fn settled(
        &mut self,
        mut links: BTreeMap<PeerId, Option<IpAddr>>,
        now: Duration,
    ) -> BTreeMap<PeerId, Option<IpAddr>> {
        let count = links.len();
        self.from
            .retain(|id, from| now < *from || links.contains_key(id));
        links.retain(|id, direct| {
            let from = self.from.entry(*id).or_insert(now + FIRST_RELAY_HOLD_DOWN);
            if direct.is_some() {
                *from = now + RELAY_HOLD_DOWN;
            }
            direct.is_some() || *from <= now
        });
        self.is_waiting = links.len() < count;
        links
    }

    /// Notes that no link has changed for this time after the call of [`Self::settled`] at `last`.
    pub(super) fn rested(&mut self, last: Duration, time: Duration) {
        let running = self.from.values_mut().filter(|from| **from > last);
        running.for_each(|from| *from += time);
    }
}

/// Whether an address is not routed on the internet. RFC 6598 adds 100.64.0.0/10.
const fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// The private addresses that the default route would miss: their node's link is relayed, passes
/// NAT, or goes to a public address of the same family.
///
/// `links` has the address of each working link, or `None` if that is relayed. The addresses of a
/// peer without a link stay as they were.
pub(super) fn hidden(
    inventory: &Snapshot,
    links: &BTreeMap<PeerId, Option<IpAddr>>,
    before: &BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    let mut hidden = BTreeSet::new();
    for (id, peer) in inventory.peers() {
        let own = &peer.addresses[0];
        let is_hidden = |address: &&IpAddr| match links.get(&id) {
            None => before.contains(address),
            Some(Some(link)) if own.contains(link) => {
                !is_private(*link) && link.is_ipv4() == address.is_ipv4()
            }
            Some(_) => true,
        };
        hidden.extend(own.iter().filter(|it| is_private(**it)).filter(is_hidden));
    }
    hidden
}

/// The addresses that take the overlay, each with its node's bridge. One that two nodes have gets no
/// route. `shadowed` would be `hidden`, but this machine has a route of its own to them.
pub(super) fn routes(
    inventory: &Snapshot,
    mode: PodsToNodes,
    [hidden, shadowed]: [&BTreeSet<IpAddr>; 2],
) -> BTreeMap<IpAddr, IpAddr> {
    if mode == PodsToNodes::Underlay || mode == PodsToNodes::Auto && hidden.is_empty() {
        return BTreeMap::new();
    }
    let ranges = inventory.ranges();
    let is_wanted = |address: &&IpAddr| match mode {
        PodsToNodes::Overlay => true,
        PodsToNodes::Encrypted => !shadowed.contains(address),
        PodsToNodes::Auto | PodsToNodes::Underlay => hidden.contains(address),
    };
    let mut routes = BTreeMap::new();
    for (_, peer) in inventory.peers() {
        let [outside, bridge] = &peer.addresses;
        for &address in outside.iter().filter(is_wanted) {
            let mut usable = bridge.iter().filter(|via| ranges.contains(**via));
            let via = usable.find(|via| via.is_ipv4() == address.is_ipv4());
            let route = routes.entry(address);
            route.and_modify(|twice| *twice = None).or_insert(via);
        }
    }
    let routes = routes.into_iter();
    routes.filter_map(|(to, via)| Some((to, *via?))).collect()
}
