//! The data path's links: those to the mesh's peers and those to VTEPs from the settings.
//!
//! No two VXLAN links have the same endpoint, and none leads to this node. Otherwise flooded frames
//! would arrive twice or circulate (I3). Several sleeve links may lead to the same relay, because
//! sleeve has a destination field.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use foldhash::{HashSet, HashSetExt};
use wire::link::canonical;
use wire::{Encapsulation, Link, PeerId, PeerName};

/// All links of this node.
#[derive(Debug, Clone)]
pub struct LinkTable {
    /// For links to VTEPs, which are not probed.
    underlay_mtu: u16,
    vxlan_port: u16,
    /// This machine's addresses.
    own: BTreeSet<IpAddr>,
    peers: BTreeMap<PeerId, (PeerName, Link)>,
    vteps: Vec<Vtep>,
}

/// A VTEP from the settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vtep {
    /// Its host and port in the settings.
    pub name: String,
    /// Its address, or why that is unknown.
    pub resolved: Result<SocketAddr, String>,
    /// Time of the last change.
    pub since: Duration,
}

/// Whether a VTEP has a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VtepUse {
    /// It has.
    Link(Link),
    /// It has none, for this reason.
    LeftOut(String),
}

impl LinkTable {
    /// Creates a table without peers.
    ///
    /// `own` are all addresses of this machine. `vteps` are the VTEPs' names, each with the address
    /// if the name is one. `now` is the time since the start.
    pub fn new(
        underlay_mtu: u16,
        vxlan_port: u16,
        own: impl IntoIterator<Item = IpAddr>,
        vteps: impl IntoIterator<Item = (String, Option<SocketAddr>)>,
        now: Duration,
    ) -> Self {
        let vteps = vteps.into_iter().map(|(name, address)| Vtep {
            name,
            resolved: address.ok_or_else(|| "the name is not resolved yet".into()),
            since: now,
        });
        Self {
            underlay_mtu,
            vxlan_port,
            own: own.into_iter().map(|ip| ip.to_canonical()).collect(),
            peers: BTreeMap::new(),
            vteps: vteps.collect(),
        }
    }

    /// Replaces the addresses of this machine.
    pub fn set_own(&mut self, own: impl IntoIterator<Item = IpAddr>) {
        self.own = own.into_iter().map(|ip| ip.to_canonical()).collect();
    }

    /// Whether VXLAN frames to this endpoint come back to this node.
    fn is_own(&self, endpoint: SocketAddr) -> bool {
        endpoint.port() == self.vxlan_port && self.own.contains(&endpoint.ip())
    }

    /// Adds or changes a peer's link. Returns whether frames take another path now, or have another
    /// size or name, and not only other addresses from which they are accepted.
    pub fn peer_up(&mut self, id: PeerId, name: PeerName, mut link: Link) -> bool {
        link.endpoint = canonical(link.endpoint);
        link.sleeve = link.sleeve.map(canonical);
        let new = (name, link);
        let before = self.peers.insert(id, new.clone());
        before.is_none_or(|(name, link)| {
            let (sleeve, sources) = (new.1.sleeve, new.1.sources.clone());
            let link = Link {
                sleeve,
                sources,
                ..link
            };
            (name, link) != new
        })
    }

    /// Removes a peer's link, because it is down or the peer has left.
    pub fn peer_gone(&mut self, id: PeerId) {
        self.peers.remove(&id);
    }

    /// Handles the result of resolving a VTEP's name. Returns whether anything changed.
    ///
    /// If resolving fails, the last address stays in use, because the link may still work (I5).
    pub fn vtep_resolved(
        &mut self,
        name: &str,
        resolved: Result<SocketAddr, String>,
        now: Duration,
    ) -> bool {
        let Some(vtep) = self.vteps.iter_mut().find(|vtep| vtep.name == name) else {
            return false;
        };
        let resolved = resolved.map(canonical);
        if vtep.resolved == resolved || (resolved.is_err() && vtep.resolved.is_ok()) {
            return false;
        }
        vtep.resolved = resolved;
        vtep.since = now;
        true
    }

    /// The links, ordered by key.
    pub fn links(&self) -> Vec<Link> {
        let mut links: Vec<_> = self
            .peer_links()
            .cloned()
            .chain(self.vtep_links())
            .collect();
        links.sort_by_key(Link::key);
        links
    }

    /// The links to VTEPs.
    pub fn vtep_links(&self) -> Vec<Link> {
        Vec::from_iter(self.vteps().into_iter().filter_map(|(_, used)| match used {
            VtepUse::Link(link) => Some(link),
            VtepUse::LeftOut(_) => None,
        }))
    }

    /// The VTEPs and whether each has a link.
    pub fn vteps(&self) -> Vec<(&Vtep, VtepUse)> {
        if self.vteps.is_empty() {
            return Vec::new();
        }
        let mut taken = BTreeMap::new();
        for (name, link) in self.peers.values().rev() {
            // A peer also receives VXLAN if its link uses sleeve. As a VTEP, it would get flooded
            // frames twice.
            let addresses = link.sources.iter();
            let at_port = addresses.map(|address| SocketAddr::new(*address, self.vxlan_port));
            for endpoint in at_port.chain(vxlan_endpoint(link)) {
                taken.insert(endpoint, format!("peer {name}"));
            }
        }
        self.vteps
            .iter()
            .map(|vtep| {
                let used = self.use_of(vtep, &mut taken);
                (vtep, used)
            })
            .collect()
    }

    /// The links to peers, with their names.
    pub fn peers(&self) -> &BTreeMap<PeerId, (PeerName, Link)> {
        &self.peers
    }

    /// The name of a peer that is up.
    pub fn peer_name(&self, id: PeerId) -> Option<&PeerName> {
        self.peers.get(&id).map(|(name, _)| name)
    }

    /// The links to peers.
    ///
    /// If two peers have the same endpoint, only one gets a link. This happens when a node returns
    /// with a new identity, until the mesh removes the old one.
    pub fn peer_links(&self) -> impl Iterator<Item = &Link> {
        let mut taken = HashSet::with_capacity(self.peers.len());
        self.peers.values().filter_map(move |(_, link)| {
            let free = vxlan_endpoint(link).is_none_or(|endpoint| taken.insert(endpoint));
            (free && !self.is_own(link.endpoint)).then_some(link)
        })
    }

    fn use_of(&self, vtep: &Vtep, taken: &mut BTreeMap<SocketAddr, String>) -> VtepUse {
        let endpoint = match &vtep.resolved {
            Ok(endpoint) => *endpoint,
            Err(reason) => return VtepUse::LeftOut(reason.clone()),
        };
        if self.is_own(endpoint) {
            return VtepUse::LeftOut(format!("{endpoint} is this node"));
        }
        if let Some(other) = taken.get(&endpoint) {
            return VtepUse::LeftOut(format!("{endpoint} is {other}, which already has a link"));
        }
        taken.insert(endpoint, format!("VTEP {}", vtep.name));
        let overhead = Encapsulation::Vxlan.overhead(endpoint.ip(), false);
        let mtu = self.underlay_mtu.saturating_sub(overhead);
        VtepUse::Link(Link::vxlan(None, endpoint, mtu))
    }

    /// Sets the underlay's MTU. It limits the links to VTEPs; those to peers are probed.
    pub fn set_underlay_mtu(&mut self, mtu: u16) {
        self.underlay_mtu = mtu;
    }
}

/// The destination of VXLAN frames, if the link uses VXLAN.
fn vxlan_endpoint(link: &Link) -> Option<SocketAddr> {
    (link.encapsulation == Encapsulation::Vxlan).then_some(link.endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn link_table(vteps: &[&str]) -> LinkTable {
        LinkTable::new(
            1500,
            6784,
            ["192.0.2.1".parse().unwrap()],
            vteps
                .iter()
                .map(|text| ((*text).to_owned(), text.parse().ok())),
            S(0),
        )
    }

    fn up(link_table: &mut LinkTable, n: u8, address: &str, mtu: u16) {
        let id = PeerId([n; 8]);
        let link = Link::vxlan(Some(id), address.parse().unwrap(), mtu);
        link_table.peer_up(id, format!("node-{n}").parse().unwrap(), link);
    }

    /// Adds a sleeve link to node `n` through the node `relay`.
    fn up_by_sleeve(link_table: &mut LinkTable, n: u8, relay: u8) {
        let id = PeerId([n; 8]);
        let is_direct = n == relay;
        let endpoint = SocketAddr::from(([192, 0, 2, relay], 6783));
        let link = Link {
            encapsulation: Encapsulation::Sleeve,
            relay: (!is_direct).then_some(PeerId([relay; 8])),
            sleeve: is_direct.then_some(endpoint),
            local: wire::LocalEnd::default(),
            sources: is_direct.then_some(endpoint.ip()).into_iter().collect(),
            ..Link::vxlan(Some(id), endpoint, 1438)
        };
        link_table.peer_up(id, format!("node-{n}").parse().unwrap(), link);
    }

    fn endpoints(link_table: &LinkTable) -> Vec<String> {
        link_table
            .links()
            .iter()
            .map(|link| link.endpoint.to_string())
            .collect()
    }

    #[test]
    fn peers_are_added_changed_and_removed() {
        let mut link_table = link_table(&[]);
        up(&mut link_table, 1, "192.0.2.2:6784", 1450);
        up(&mut link_table, 2, "[::ffff:192.0.2.3]:6784", 1450);
        assert_eq!(endpoints(&link_table), ["192.0.2.2:6784", "192.0.2.3:6784"]);
        up(&mut link_table, 1, "192.0.2.9:6784", 1450);
        let (id, name) = (PeerId([1; 8]), || "node-1".parse().unwrap());
        let mut link = link_table.peers()[&id].1.clone();
        link.sources = vec![[192, 0, 2, 2].into()];
        assert!(!link_table.peer_up(id, name(), link.clone()));
        assert_eq!(link_table.peers()[&id].1, link);
        link.mtu = 1400;
        assert!(link_table.peer_up(id, name(), link));
        link_table.peer_gone(PeerId([2; 8]));
        link_table.peer_gone(PeerId([7; 8]));
        assert_eq!(endpoints(&link_table), ["192.0.2.9:6784"]);
        assert_eq!(
            link_table.peer_name(PeerId([1; 8])).unwrap().as_str(),
            "node-1"
        );
    }

    #[test]
    fn links_to_vteps_have_the_underlays_mtu() {
        let mut link_table = link_table(&["192.0.2.4:6784", "[2001:db8::4]:6784"]);
        let mtus =
            |table: &LinkTable| -> Vec<_> { table.links().iter().map(|link| link.mtu).collect() };
        assert_eq!(mtus(&link_table), [1450, 1430]);
        link_table.set_underlay_mtu(9000);
        assert_eq!(mtus(&link_table), [8950, 8930]);
    }

    #[test]
    fn i3_links_have_distinct_remote_endpoints() {
        let mut link_table = link_table(&[
            "192.0.2.1:6784",
            "192.0.2.2:6784",
            "192.0.2.2:8472",
            "vtep.example",
        ]);
        up(&mut link_table, 1, "192.0.2.2:6784", 1450);
        up(&mut link_table, 2, "192.0.2.2:6784", 1450);
        up(&mut link_table, 3, "192.0.2.1:6784", 1450);
        let found = Ok("192.0.2.2:8472".parse().unwrap());
        assert!(link_table.vtep_resolved("vtep.example", found, S(1)));
        assert_eq!(endpoints(&link_table), ["192.0.2.2:6784", "192.0.2.2:8472"]);

        let reasons: Vec<_> = link_table
            .vteps()
            .into_iter()
            .map(|(_, used)| match used {
                VtepUse::Link(link) => link.endpoint.to_string(),
                VtepUse::LeftOut(reason) => reason,
            })
            .collect();
        assert_eq!(
            reasons,
            [
                "192.0.2.1:6784 is this node",
                "192.0.2.2:6784 is peer node-1, which already has a link",
                "192.0.2.2:8472",
                "192.0.2.2:8472 is VTEP 192.0.2.2:8472, which already has a link",
            ]
        );
    }

    #[test]
    fn a_peer_may_take_over_this_nodes_address() {
        let mut link_table = link_table(&["192.0.2.3:6784"]);
        link_table.set_own(["192.0.2.3".parse().unwrap()]);
        up(&mut link_table, 1, "192.0.2.1:6784", 1450);
        assert_eq!(endpoints(&link_table), ["192.0.2.1:6784"]);
        let left_out = VtepUse::LeftOut("192.0.2.3:6784 is this node".to_owned());
        assert_eq!(link_table.vteps()[0].1, left_out);
    }

    #[test]
    fn i5_failed_look_up_keeps_the_link() {
        let mut link_table = link_table(&["vtep.example"]);
        let name = "vtep.example";
        assert_eq!(endpoints(&link_table), [""; 0]);
        assert!(link_table.vtep_resolved(name, Err("no such name".into()), S(1)));
        assert!(link_table.vtep_resolved(name, Ok("192.0.2.5:6784".parse().unwrap()), S(2)));
        assert!(!link_table.vtep_resolved(name, Err("no such name".into()), S(3)));
        assert!(!link_table.vtep_resolved("other", Err(String::new()), S(3)));
        assert_eq!(endpoints(&link_table), ["192.0.2.5:6784"]);
        assert_eq!(link_table.vteps()[0].0.since, S(2));
    }

    #[test]
    fn several_relayed_peers_can_share_an_endpoint() {
        let mut link_table = link_table(&["192.0.2.3:6784", "192.0.2.3:8472"]);
        up_by_sleeve(&mut link_table, 2, 2);
        up_by_sleeve(&mut link_table, 3, 2);
        let links: Vec<_> = link_table
            .links()
            .into_iter()
            .map(|link| (link.endpoint.to_string(), link.encapsulation, link.mtu))
            .collect();
        let sleeve = |endpoint: &str| (endpoint.to_owned(), Encapsulation::Sleeve, 1438);
        let vxlan = |endpoint: &str| (endpoint.to_owned(), Encapsulation::Vxlan, 1450);
        assert_eq!(
            links,
            [
                sleeve("192.0.2.2:6783"),
                sleeve("192.0.2.2:6783"),
                vxlan("192.0.2.3:6784"),
                vxlan("192.0.2.3:8472"),
            ]
        );
        // A peer at that address does not count as a VTEP, even if its link is not VXLAN.
        up_by_sleeve(&mut link_table, 3, 3);
        assert_eq!(
            endpoints(&link_table),
            ["192.0.2.2:6783", "192.0.2.3:6783", "192.0.2.3:8472"]
        );
    }
}
