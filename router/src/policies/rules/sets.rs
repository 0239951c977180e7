//! The sets and maps of the `inet` table. They hold what policies say.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hostnet::nft::{Element, Field, Set, Step};
use ipnet::IpNet;
use policy::{ClassId, PortSet, PortSetId, Protocol, Tables, Update};

use super::output::{OF_DOCKER, PUBLIC_PORTS, proxied_pods};
use super::{
    AUDIT, EGRESS, EMPTY, Enforced, GENERATION, Generation, HAIRPIN, INGRESS, NETWORKS, OTHERS,
    OWN_NODE, PEERS, PORTS, PolicyRules, recovery,
};
use crate::rules::installed_tables::replace_elements;
use crate::rules::{IpFamily, SCTP, TCP, UDP, address_set, octets, set};

/// A key of four numbers. The program `nft` crashes if such a key begins with the result of another
/// lookup, or has ranges and several fields.
const WIDE: [Field; 1] = [Field::Ipv6];

impl PolicyRules {
    /// The sets that grow with the cluster.
    pub fn large_sets() -> Vec<String> {
        IpFamily::ALL.map(|family| family.name(PEERS)).to_vec()
    }

    /// The steps that change their elements.
    pub fn change_peers(&self, before: &Tables, update: &Update) -> Vec<Step> {
        let old = update
            .peers
            .keys()
            .filter_map(|peer| before.peers.get_key_value(peer));
        let new = update
            .peers
            .iter()
            .filter_map(|(peer, class)| Some((peer, class.as_ref()?)));
        let [old, new] = [
            IpFamily::ALL.map(|family| peers(family, old.clone())),
            IpFamily::ALL.map(|family| peers(family, new.clone())),
        ];
        replace_elements(self.table(), old.into(), new.into())
    }
}

fn peers<'a>(family: IpFamily, all: impl Iterator<Item = (&'a IpAddr, &'a ClassId)>) -> Set {
    let peers = all.filter(|(peer, _)| family.has(**peer));
    let peers = peers.map(|(peer, class)| element(octets(*peer), class.0));
    map(&family.name(PEERS), &[family.field()], peers.collect())
}

/// All of them.
pub(super) fn all(enforced: &Enforced, generation: Generation) -> Vec<Set> {
    let verdicts = &enforced.verdicts;
    let mut sets = Vec::new();
    for (direction, tables) in [(EGRESS, &verdicts.egress), (INGRESS, &verdicts.ingress)] {
        let allowed = tables.verdicts.iter().map(|((profile, class), ports)| {
            let numbers = [0, 0, profile.0, class.0].map(u32::to_be_bytes);
            element(numbers.concat(), ports.0)
        });
        sets.push(map(direction.verdicts, &WIDE, allowed.collect()));
        for family in IpFamily::ALL {
            let pods = tables.pods.iter().filter(|(pod, _)| family.has(**pod));
            let isolated = pods.clone().map(|(pod, _)| octets(*pod).into());
            let name = family.name(direction.isolated);
            sets.push(set(&name, &[family.field()], isolated.collect()));
            let pods = pods.map(|(pod, profile)| element(octets(*pod), profile.0));
            let name = family.name(direction.pods);
            sets.push(map(&name, &[family.field()], pods.collect()));
        }
    }
    sets.extend(
        IpFamily::ALL
            .into_iter()
            .flat_map(|family| of_family(family, enforced)),
    );
    let ports = verdicts.port_sets.iter();
    let ports = ports.flat_map(|(id, ports)| port_ranges(*id, ports));
    // The values mean nothing. `nft` would list a look-up in a set, and could not read it back.
    sets.push(Set {
        ranges: true,
        ..map(PORTS, &WIDE, ports.collect())
    });
    sets.extend(of_docker(enforced));
    sets.push(map(EMPTY, &WIDE, BTreeSet::new()));
    sets.extend(recovery::sets());
    // No rule uses it. The next router reads it.
    let current = Element::from(generation.0.to_be_bytes().to_vec());
    sets.push(set(GENERATION, &[Field::Ipv4], BTreeSet::from([current])));
    sets
}

/// Those for Docker's containers, if there are any.
fn of_docker(enforced: &Enforced) -> Vec<Set> {
    let (verdicts, mut sets) = (&enforced.verdicts, Vec::new());
    let others = enforced.pods.iter().flat_map(|pod| &pod.other_addresses);
    let others: BTreeSet<_> = others.map(IpNet::addr).collect();
    if !others.is_empty() {
        sets.extend(IpFamily::ALL.map(|family| address_set(family, OTHERS, &others)));
    }
    let pods = proxied_pods(enforced);
    if !pods.is_empty() {
        sets.extend(IpFamily::ALL.map(|family| address_set(family, OF_DOCKER, &pods)));
        let profiles: BTreeSet<_> = pods.iter().map(|pod| verdicts.ingress.pods[pod]).collect();
        let ports = profiles
            .into_iter()
            .flat_map(|profile| port_ranges(PortSetId(profile.0), &verdicts.open_to_all(profile)));
        sets.push(Set {
            ranges: true,
            ..map(PUBLIC_PORTS, &WIDE, ports.collect())
        });
    }
    sets
}

/// Those with addresses that serve both directions.
fn of_family(family: IpFamily, enforced: &Enforced) -> [Set; 5] {
    let (verdicts, address) = (&enforced.verdicts, family.field());
    let hairpin = verdicts.hairpin.iter().filter(|(pod, _)| family.has(**pod));
    let hairpin = hairpin.map(|(pod, ports)| element(octets(*pod).repeat(2), ports.0));
    let audited = enforced.audited.iter().filter(|pod| family.has(**pod));
    let audited = audited.map(|pod| octets(*pod).into());
    [
        peers(family, verdicts.peers.iter()),
        ranges(family, NETWORKS, &verdicts.networks),
        ranges(family, OWN_NODE, &verdicts.own_node),
        map(&family.name(HAIRPIN), &[address; 2], hairpin.collect()),
        set(&family.name(AUDIT), &[address], audited.collect()),
    ]
}

/// A map to numbers.
fn map(name: &str, key: &[Field], elements: BTreeSet<Element>) -> Set {
    Set {
        value: vec![Field::Number],
        ..set(name, key, elements)
    }
}

/// Each class holds from its address up to the next.
fn ranges(family: IpFamily, name: &str, classes: &BTreeMap<IpAddr, ClassId>) -> Set {
    let starts: Vec<_> = classes
        .iter()
        .filter(|(address, _)| family.has(**address))
        .map(|(address, class)| (octets(*address), class.0))
        .collect();
    let ends = starts.iter().skip(1).map(|(start, _)| Some(start.clone()));
    let ends = ends.chain([None]);
    let ranges = starts
        .iter()
        .zip(ends)
        .map(|((start, class), end)| Element {
            end,
            ..element(start.clone(), *class)
        });
    Set {
        ranges: true,
        ..map(&family.name(name), &[family.field()], ranges.collect())
    }
}

/// The ranges of a set of ports. Their keys are the set's ID, the protocol and the port.
fn port_ranges(id: PortSetId, ports: &PortSet) -> Vec<Element> {
    let key = |protocol: u8, port: u16, last: u8| {
        let [high, low] = port.to_be_bytes();
        let words = [
            [0; 4],
            id.0.to_be_bytes(),
            [protocol, 0, 0, 0],
            [high, low, 0, last],
        ];
        words.concat()
    };
    let range = |protocols: (u8, u8), ports: (u16, u16)| Element {
        // Larger than the key of the last port, and smaller than the next one.
        end: Some(key(protocols.1, ports.1, 1)),
        ..element(key(protocols.0, ports.0, 0), 0)
    };
    let elements = ports.ranges().flat_map(|(protocol, ports)| {
        let ports = (*ports.start(), *ports.end());
        match protocol {
            Protocol::Tcp => vec![range((TCP, TCP), ports)],
            Protocol::Udp => vec![range((UDP, UDP), ports)],
            Protocol::Sctp => vec![range((SCTP, SCTP), ports)],
            Protocol::Other => [
                (0, TCP - 1),
                (TCP + 1, UDP - 1),
                (UDP + 1, SCTP - 1),
                (SCTP + 1, u8::MAX),
            ]
            .map(|protocols| range(protocols, (0, u16::MAX)))
            .to_vec(),
        }
    });
    elements.collect()
}

fn element(key: Vec<u8>, number: u32) -> Element {
    Element {
        value: number.to_be_bytes().to_vec(),
        ..Element::from(key)
    }
}
