//! The chains of nftables, for [`steady`]. Reads only those that a packet may reach.

mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::forward::{BaseChain, be32};
use super::message::{Attributes, Kind};
use super::rule::DATA_VALUE;
use super::socket::{NFGENMSG, attribute};
use super::{ChainRef, Family, Nft, NftError};
use crate::netlink::{attributes, text};
use crate::sockaddr::field;
use crate::steady::{self, Chains, Effect, Packet, Traffic, Verdict};

/// `NF_NETDEV_EGRESS`.
const EGRESS: u32 = 1;

/// The handle and the expressions of each rule.
type Rules = Rc<[(u64, Vec<u8>)]>;

struct Table<'a> {
    nft: &'a mut Nft,
    family: Family,
    name: String,
    chains: BTreeMap<String, Rules>,
    sets: BTreeMap<String, Set>,
}

#[derive(Debug, Default)]
struct Set {
    key_len: usize,
    value_len: usize,
    /// Whether its elements may have verdicts or statements that its declaration does not show.
    has_own_elements: bool,
    /// Whether an element counts or limits packets.
    has_state: bool,
    /// The keys with their verdicts, unless it has ranges or changes without a transaction.
    exact: Option<BTreeMap<Vec<u8>, Option<Verdict<String>>>>,
    verdicts: BTreeSet<Verdict<String>>,
}

impl Nft {
    /// Names a rule that must see each packet of this traffic, except in the tables that are `own`.
    ///
    /// # Errors
    /// If the kernel's rules cannot be read.
    pub fn varying_rule(
        &mut self,
        traffic: &Traffic,
        is_own: &dyn Fn(&str) -> bool,
    ) -> Result<Option<String>, NftError> {
        use Family::{Bridge, Inet, Ip, Ip6, Netdev};
        let packets = traffic.packets();
        for family in [Ip, Ip6, Inet, Bridge, Netdev] {
            let mut tables = BTreeMap::<_, Vec<_>>::new();
            // NAT sees only the first packet of a connection.
            for base in self.base_chains(family)? {
                if !base.is_nat && !is_own(&base.name.table) {
                    tables
                        .entry(base.name.table.clone())
                        .or_default()
                        .push(base);
                }
            }
            for (name, bases) in tables {
                let mut table = Table {
                    nft: self,
                    family,
                    name,
                    chains: BTreeMap::new(),
                    sets: BTreeMap::new(),
                };
                for base in &bases {
                    for packet in packets.iter().filter_map(|packet| arriving(packet, base)) {
                        let start = (&base.name.chain, !base.drops);
                        if let Some(rule) = steady::varying(&mut table, start, &packet)? {
                            return Ok(Some(rule));
                        }
                    }
                }
            }
        }
        Ok(None)
    }
}

/// The packet as this chain sees it, if it does.
fn arriving(packet: &Packet, base: &BaseChain) -> Option<Packet> {
    match base.name.family {
        Family::Netdev => packet.at_devices(base.at as u32 == EGRESS, &base.devices),
        Family::Inet if !base.devices.is_empty() => packet.at_devices(false, &base.devices),
        Family::Bridge => packet.in_bridge(),
        Family::Ip if packet.is_ipv6 => None,
        Family::Ip6 if !packet.is_ipv6 => None,
        _ => packet.at_ip_hook(base.at, base.priority),
    }
}

/// Reads `NFTA_DATA_VERDICT`.
fn verdict(data: &[u8]) -> Option<Verdict<String>> {
    let verdict = attribute(data, 2)?;
    let chain = || attribute(verdict, 2).map(text);
    Some(match be32(attribute(verdict, 1)?)?.cast_signed() {
        0 => Verdict::Drop,
        1 => Verdict::Accept,
        // NFT_CONTINUE and NFT_BREAK.
        -1 | -2 => Verdict::Next,
        -3 => Verdict::Jump(chain()?),
        -4 => Verdict::Goto(chain()?),
        -5 => Verdict::Return,
        _ => return None,
    })
}

impl Table<'_> {
    fn rules(&mut self, chain: &str) -> Result<Rules, NftError> {
        if !self.chains.contains_key(chain) {
            let about = |message: &mut Attributes<'_>| {
                message.text(1, &self.name);
                message.text(2, chain);
            };
            let (nft, kind) = (&mut self.nft, Kind::GetRule);
            let rules = nft.dump("list rules", kind, self.family, about, |answer| {
                let rule = answer.payload.get(NFGENMSG..)?;
                let handle = u64::from_be_bytes(field(attribute(rule, 3)?, 0)?);
                Some((handle, attribute(rule, 4).unwrap_or_default().to_vec()))
            })?;
            self.chains.insert(chain.to_owned(), rules.into());
        }
        Ok(Rc::clone(&self.chains[chain]))
    }

    /// Reads the declarations of the sets, unless that is done.
    fn read_sets(&mut self) -> Result<(), NftError> {
        /// `NFT_SET_ANONYMOUS`, and that with `NFT_SET_CONSTANT` and `NFT_SET_MAP`.
        const ANONYMOUS: u32 = 1;
        const PLAIN: u32 = ANONYMOUS | 2 | 8;
        /// `NFT_SET_EVAL`. Rules add elements with statements, and nobody is notified.
        const DYNAMIC: u32 = 0x20;
        /// `NFT_DATA_VERDICT`.
        const VERDICT: u32 = 0xffff_ff00;
        if self.sets.is_empty() {
            let about = |message: &mut Attributes<'_>| message.text(1, &self.name);
            let (nft, kind) = (&mut self.nft, Kind::GetSet);
            let sets = nft.dump("list sets", kind, self.family, about, |answer| {
                let set = answer.payload.get(NFGENMSG..)?;
                let number = |kind| attribute(set, kind).and_then(be32).unwrap_or(0);
                let read = Set {
                    key_len: number(5) as usize,
                    value_len: number(7) as usize,
                    has_own_elements: number(3) & ANONYMOUS != 0 || number(6) == VERDICT,
                    has_state: number(3) & DYNAMIC != 0
                        || attribute(set, 17).or(attribute(set, 18)).is_some(),
                    exact: (number(3) & !PLAIN == 0).then(BTreeMap::new),
                    ..Set::default()
                };
                Some((text(attribute(set, 2)?), read))
            })?;
            self.sets.extend(sets);
        }
        Ok(())
    }

    /// Reads the elements of a set, unless that is done.
    fn read_elements(&mut self, name: &str) -> Result<(), NftError> {
        // `Next` stands for a key that is missing, and shows that the elements are read.
        let unread = self
            .sets
            .get_mut(name)
            .filter(|set| set.verdicts.is_empty());
        let Some(set) = unread else {
            return Ok(());
        };
        let read = |element: &[u8]| {
            let key = attribute(element, 1).and_then(|key| attribute(key, DATA_VALUE));
            let has_state = attributes(element).any(|(kind, _)| matches!(kind, 7 | 11));
            let verdict = attribute(element, 2).and_then(verdict);
            Some((key.map(<[u8]>::to_vec), verdict, has_state))
        };
        set.verdicts.insert(Verdict::Next);
        let elements = self
            .nft
            .read_elements(self.family, &self.name, name, read)?;
        for (key, verdict, has_state) in elements {
            set.has_state |= has_state;
            set.verdicts.extend(verdict.clone());
            match (key, &mut set.exact) {
                (Some(key), Some(exact)) => drop(exact.insert(key, verdict)),
                // The element `*`.
                _ => set.exact = None,
            }
        }
        Ok(())
    }
}

impl Chains for Table<'_> {
    type Chain = String;
    type Error = NftError;

    fn effect(
        &mut self,
        (chain, place): (&String, usize),
        packet: &Packet,
    ) -> Result<Option<Effect<String>>, NftError> {
        let rules = self.rules(chain)?;
        let effect = |(_, expressions): &(_, Vec<u8>)| rule::effect(self, expressions, packet);
        rules.get(place).map(effect).transpose()
    }

    fn name(&self, (chain, place): (&String, usize)) -> String {
        let rule = self.chains.get(chain).and_then(|rules| rules.get(place));
        let handle = rule.map_or(0, |(handle, _)| *handle);
        let chain = ChainRef {
            family: self.family,
            table: self.name.clone(),
            chain: chain.clone(),
        };
        format!("rule {} of {chain}, handle {handle}", place + 1)
    }
}
