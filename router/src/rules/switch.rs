//! Rules of the kernel's VXLAN devices (`kernel_path`):
//! - Only admitted peers may send to their UDP port.
//! - Set elements count the frames of each peer in use. ARP is left out, because probes are ARP.
//!   So are broadcast and multicast that this node sends, because the router counts them. Unicast
//!   that the router sends to a device is counted by both.
//! - A device gets no broadcast or multicast frame that the TAP has just got. The bridge floods its
//!   newest port first, which is the TAP. So the kernel floods exactly while there is no TAP, from
//!   the moment at which a router ends, however it ends. Without the family `bridge`, it never does.
//! - Packets lose their mark when they leave by the bridge, as they would in a veth or the TAP. The
//!   kernel would route the outer packet by it. Only the [stamp](super::stamp) stays.
//! - A set that no rule uses names the peers in use, for the next run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use hostnet::nft::{
    Base, Chain, Element, Expr, Field, HookPoint, Meta, Rule, Set, Verdict, padded,
};
use hostnet::stamp::STAMP;
use wire::PeerId;

use super::Side::{self, Destination, Source};
use super::stamp::mark;
use super::{
    IpFamily, ROUTER_PORT, RuleSettings, UDP, accept, address_of, chain, drop_as, filter, is,
    is_not, jump, load, lookup, octets, rule, set, transport_bits,
};
use crate::settings::kernel_vxlan_port;

/// The set of the addresses of admitted peers. Each of these sets exists for each family of the
/// underlay ([`IpFamily::name`]).
pub const ADMITTED: &str = "kernel_vteps";
/// The set of the addresses of peers in use, each with the peer's ID.
pub const USED: &str = "kernel_peers";
/// The same addresses. Each element counts what is sent there, or received from there.
pub const SWITCHED: [&str; 2] = ["to_vteps", "from_vteps"];
/// The counter of all that these elements count. It is far cheaper to read. Without the prefix
/// `QUERIES` it would count as drops.
pub const SWITCHED_TOTAL: &str = "queries_kernel_frames";
/// The types of the frames that the TAP has just got.
const FLOODED: &str = "flooded";
/// Longer than the bridge needs to flood a frame, and than a tick of the kernel's clock.
const FLOODED_FOR: Duration = Duration::from_millis(40);
/// Without the family `bridge`, this TTL tells the devices' packets from those of the router.
pub const DEVICE_TTL: u8 = 77;
/// Offsets of the inner frame's destination and ethertype from the UDP header.
const INNER_DESTINATION: u32 = 16;
const INNER_TYPE: u32 = 28;

/// The peers of the devices, by their addresses on the underlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SwitchedPeers {
    /// Those that may send.
    pub admitted: BTreeSet<IpAddr>,
    /// Those of them that are in use.
    pub used: BTreeMap<IpAddr, PeerId>,
}

impl SwitchedPeers {
    /// Reads the elements of [`ADMITTED`] and [`USED`].
    pub fn read(admitted: &BTreeSet<Element>, used: &BTreeSet<Element>) -> Self {
        let used = used.iter().filter_map(|element| {
            let (address, id) = element.key.split_last_chunk()?;
            Some((address_of(address)?, PeerId(*id)))
        });
        let admitted = admitted.iter();
        Self {
            admitted: admitted.filter_map(|one| address_of(&one.key)).collect(),
            used: used.collect(),
        }
    }

    /// The peers that `other` lacks.
    pub(super) fn without(&self, other: &Self) -> Self {
        // Both maps are sorted, so one pass replaces a lookup for each peer.
        let mut theirs = other.used.iter().peekable();
        let used = self.used.iter().filter(|mine| {
            while theirs.next_if(|their| their < mine).is_some() {}
            theirs.next_if_eq(mine).is_none()
        });
        Self {
            admitted: &self.admitted - &other.admitted,
            used: used.map(|(at, id)| (*at, *id)).collect(),
        }
    }

    /// A few of the peers, which need the same rules as all of them.
    pub(super) fn sample(&self) -> Self {
        // IPv4 comes first.
        let used = [self.used.first_key_value(), self.used.last_key_value()];
        Self {
            admitted: self.admitted.first().into_iter().copied().collect(),
            used: used
                .into_iter()
                .flatten()
                .map(|(at, id)| (*at, *id))
                .collect(),
        }
    }

    /// The names of [`Self::sets`].
    pub(super) fn set_names() -> Vec<String> {
        Self::default()
            .sets()
            .into_iter()
            .map(|set| set.name)
            .collect()
    }

    /// The families of the underlay in which peers are in use.
    fn families(&self) -> impl Iterator<Item = IpFamily> {
        let is_used = |family: &IpFamily| self.used.keys().any(|address| family.has(*address));
        IpFamily::ALL.into_iter().filter(is_used)
    }

    /// The sets of the `inet` table.
    pub(super) fn sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for underlay in IpFamily::ALL {
            let field = underlay.field();
            let admitted = self.admitted.iter().filter(|at| underlay.has(**at));
            let admitted = admitted.map(|address| octets(*address).into());
            sets.push(set(&underlay.name(ADMITTED), &[field], admitted.collect()));
            let used = self.used.iter().filter(|(at, _)| underlay.has(**at));
            let named = used.clone();
            let named = named.map(|(at, id)| [&octets(*at)[..], &id.0].concat().into());
            let key = [field, Field::Number, Field::Number];
            sets.push(set(&underlay.name(USED), &key, named.collect()));
            sets.extend(SWITCHED.map(|name| {
                let addresses = used.clone().map(|(at, _)| octets(*at).into());
                Set {
                    counts: true,
                    ..set(&underlay.name(name), &[field], addresses.collect())
                }
            }));
        }
        sets
    }
}

/// The name of the kernel's VXLAN device for an underlay of this family, for the router with this
/// bridge. Names of interfaces have at most 15 bytes.
pub fn vxlan_device_of(bridge: &str, underlay: IpFamily) -> String {
    let start: String = bridge.chars().take(12).collect();
    match underlay {
        IpFamily::V4 => start + "-vx",
        // No network's name has an underscore.
        IpFamily::V6 => start + "_v6",
    }
}

/// Matches broadcast and multicast frames.
pub(super) fn to_group() -> Vec<Expr> {
    vec![
        load(Base::Link, 0, 4),
        Expr::Mask(vec![1, 0, 0, 0]),
        is_not(&[0; 4]),
    ]
}

impl RuleSettings {
    /// The UDP port of the kernel's VXLAN device. No socket can share it.
    pub fn kernel_vxlan_port(&self) -> u16 {
        kernel_vxlan_port(self.vxlan_port, self.sleeve_port)
    }

    /// Whether this node may send or receive VXLAN, which is never encrypted.
    pub(super) fn uses_vxlan(&self, peers: &SwitchedPeers) -> bool {
        !self.seals || self.trusts_subnets || !peers.admitted.is_empty()
    }

    /// The names of the devices.
    pub fn devices(&self) -> [String; 2] {
        IpFamily::ALL.map(|underlay| vxlan_device_of(&self.bridge, underlay))
    }

    /// Matches datagrams to the devices' port.
    fn for_device(&self) -> Vec<Expr> {
        vec![
            load(Base::Transport, 2, 2),
            is(&self.kernel_vxlan_port().to_be_bytes()),
            Expr::Meta(Meta::L4Proto),
            is(&[UDP]),
        ]
    }

    /// Matches packets that no pod has sent.
    pub(super) fn not_of_bridge(&self) -> Vec<Expr> {
        vec![Expr::Meta(Meta::InName), is_not(&self.bridge_name())]
    }

    /// Matches and counts the frames of peers in use.
    fn counted(&self, underlay: IpFamily, side: Side, condition: Vec<Expr>) -> Vec<Expr> {
        let set = match side {
            Destination => SWITCHED[0],
            Source => SWITCHED[1],
        };
        let no_arp = vec![load(Base::Transport, INNER_TYPE, 2), is_not(&[0x08, 0x06])];
        let of_peer = vec![underlay.load(side), lookup(&underlay.name(set), false)];
        let device = self.for_device();
        let total = vec![Expr::Count(SWITCHED_TOTAL.to_owned())];
        [
            device,
            condition,
            no_arp,
            underlay.packets(),
            of_peer,
            total,
        ]
        .concat()
    }

    /// The first rules for packets that this machine sends.
    pub(super) fn sent_to_devices(&self, peers: &SwitchedPeers) -> Vec<Rule> {
        let rules = peers.families().map(|underlay| {
            let unicast = transport_bits(INNER_DESTINATION, [1, 0, 0, 0], is);
            let counted = self.counted(underlay, Destination, unicast);
            rule([counted, vec![Expr::NoTrack, accept()]].concat())
        });
        rules.collect()
    }

    /// Accepts the frames of peers in use that arrive under a condition.
    pub(super) fn received_by_devices(
        &self,
        peers: &SwitchedPeers,
        condition: &[Expr],
    ) -> Vec<Rule> {
        let counted = |underlay| self.counted(underlay, Source, condition.to_vec());
        let accepted = |underlay| rule([counted(underlay), vec![accept()]].concat());
        peers.families().map(accepted).collect()
    }

    /// The last rule for packets to the bridge. Others, such as kube-proxy, read marks until then.
    pub(super) fn unmarked(&self) -> Rule {
        let is_marked = vec![Expr::Meta(Meta::Mark), is_not(&[0; 4])];
        let to_bridge = vec![Expr::Meta(Meta::OutName), is(&self.bridge_name())];
        rule([is_marked, to_bridge, mark(STAMP, 0)].concat())
    }

    /// Drops what others than admitted peers send to a device.
    pub(super) fn only_vteps(&self, underlay: IpFamily) -> Rule {
        let of_others = vec![
            underlay.load(Source),
            lookup(&underlay.name(ADMITTED), true),
        ];
        let parts = [
            self.for_device(),
            self.not_of_bridge(),
            underlay.packets(),
            of_others,
            drop_as(ROUTER_PORT),
        ];
        rule(parts.concat())
    }

    /// Replaces [`Self::floods`] in the `inet` table, which sees the frames only after a device.
    pub(super) fn encapsulated_floods(&self) -> Chain {
        let rules = [(IpFamily::V4, 8), (IpFamily::V6, 7)].map(|(underlay, ttl)| {
            let parts = [
                self.for_device(),
                transport_bits(INNER_DESTINATION, [1, 0, 0, 0], is_not),
                underlay.packets(),
                vec![load(Base::Network, ttl, 1), is(&[DEVICE_TTL])],
                vec![Expr::Verdict(Verdict::Drop)],
            ];
            rule(parts.concat())
        });
        chain("floods", filter(HookPoint::Output, 0), rules.into())
    }

    /// The set and the chains of the `bridge` table that keep floods from the devices.
    pub(super) fn floods(&self) -> (Set, [Chain; 2]) {
        let to = |port: &str| vec![Expr::Meta(Meta::OutName), is(&padded(port))];
        let key = || Expr::Meta(Meta::PacketType);
        let remember = vec![key(), Expr::Remember(FLOODED.to_owned(), None), accept()];
        let mut rules = vec![rule([to(&self.tap), remember].concat())];
        rules.extend(self.devices().map(|device| {
            let drop = Expr::Verdict(Verdict::Drop);
            rule([to(&device), vec![key(), lookup(FLOODED, false), drop]].concat())
        }));
        let hooked = rule([to_group(), vec![jump("floods")]].concat());
        let flooded = Set {
            timeout: Some(FLOODED_FOR),
            ..set(FLOODED, &[Field::PacketType], BTreeSet::new())
        };
        let hook = filter(HookPoint::PostRouting, 0);
        let chains = [
            chain("floods", None, rules),
            chain("postrouting", hook, vec![hooked]),
        ];
        (flooded, chains)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_device_has_a_port_of_its_own() {
        assert_eq!(kernel_vxlan_port(6784, 6783), 6786);
        for vxlan in 1..=u16::MAX {
            for sleeve in [vxlan.wrapping_add(2), vxlan.wrapping_sub(2), 6783] {
                let port = kernel_vxlan_port(vxlan, sleeve);
                assert!(![0, vxlan, sleeve].contains(&port), "{vxlan} {sleeve}");
            }
        }
    }

    #[test]
    fn the_device_has_a_valid_name() {
        let names = |bridge| IpFamily::ALL.map(|underlay| vxlan_device_of(bridge, underlay));
        assert_eq!(names("weft"), ["weft-vx", "weft_v6"]);
        assert_eq!(names("a-long-bridge-0").map(|name| name.len()), [15; 2]);
    }

    proptest! {
        #[test]
        fn the_next_run_reads_the_peers_from_the_sets(
            admitted: BTreeSet<IpAddr>,
            used: BTreeMap<IpAddr, [u8; 8]>,
        ) {
            let used = used.into_iter().map(|(address, id)| (address, PeerId(id))).collect();
            let peers = SwitchedPeers { admitted, used };
            let sets = peers.sets();
            let elements = |name| {
                let named = sets.iter().filter(|set| set.name.starts_with(name));
                named.flat_map(|set| set.elements.clone()).collect()
            };
            prop_assert_eq!(SwitchedPeers::read(&elements(ADMITTED), &elements(USED)), peers);
        }
    }
}
