//! Finds base chains of other programs at the forward hook that drop packets by default, and the
//! rules in them that accept an interface's packets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound;

use ipnet::IpNet;

use super::message::{Attributes, Kind};
use super::rule::{DATA_VALUE, Expr, Meta, Operator, Rule, Verdict, padded};
use super::socket::{NFGENMSG, Nft, NftError, read_hook};
use super::{ChainRef, Family, HookPoint, Step};
use crate::netlink::{attributes, text};
use crate::sockaddr::field;

/// `NFT_META_L4PROTO`.
const L4PROTO: u32 = 16;
/// `NFT_CT_STATE`, `NFT_CT_DIRECTION` and `NFT_CT_STATUS`.
const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
const CT_STATUS: u32 = 2;

/// Table and chain name of iptables at the forward hook.
const IPTABLES: (&str, &str) = ("filter", "FORWARD");

/// A base chain at the forward hook that drops or rejects packets by default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedChain {
    /// The chain.
    pub name: ChainRef,
    /// Handle of the rule that drops all remaining packets, directly or by a jump. `None`: the
    /// chain's policy drops them.
    pub last: Option<u64>,
    /// Handles of the rules that accept all packets from the interface, and all packets to it.
    pub accepts: [Option<u64>; 2],
    /// Whether the table's rules accept pods' packets. Not evaluated for the chain of iptables.
    pub pods: Passage,
}

/// Whether a firewall accepts pods' packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Passage {
    /// The packets are dropped.
    Closed,
    /// The packets may be accepted by a rule that weft cannot evaluate.
    Unclear,
    /// The packets are accepted.
    Open,
}

impl ClosedChain {
    /// Whether this is the chain of iptables or ip6tables. Rules can be added there in a form that
    /// iptables displays.
    pub fn is_iptables(&self) -> bool {
        let name = &self.name;
        matches!(name.family, Family::Ip | Family::Ip6)
            && (name.table.as_str(), name.chain.as_str()) == IPTABLES
    }

    /// The steps to add the missing rules that accept the interface's packets.
    pub fn accept(&self, interface: &str) -> Vec<Step> {
        let missing = accepting(interface)
            .into_iter()
            .zip(self.accepts)
            .filter(|(_, handle)| handle.is_none());
        let step = |(rule, _)| Step::AddRule {
            to: self.name.clone(),
            before: self.last,
            rule,
        };
        missing.map(step).collect()
    }
}

/// The rules for `-i interface -j ACCEPT` and `-o interface -j ACCEPT`, as iptables creates them.
fn accepting(interface: &str) -> [Rule; 2] {
    [Meta::InName, Meta::OutName].map(|side| {
        Rule(vec![
            Expr::Meta(side),
            Expr::Compare(Operator::Is, padded(interface)),
            Expr::CountHere,
            Expr::Verdict(Verdict::Accept),
        ])
    })
}

/// A simplified expression of another program's rule.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// Loads the name of the incoming or outgoing interface.
    Name(Meta),
    /// Loads data at this offset in the IP header.
    Header(u32),
    /// Applies a bit mask to the loaded data.
    Mask(Vec<u8>),
    /// Continues if the loaded data has this value.
    Is(Vec<u8>),
    /// Continues if the loaded data is in this set or map.
    In(String),
    /// Loads the index of the incoming interface.
    Index,
    /// Loads the connection state.
    State,
    /// Loads data that varies among a pod's packets, such as protocol or port.
    Varying,
    Accept,
    Drop,
    /// Jumps to this chain.
    Jump(String),
    /// Returns to the calling chain.
    Return,
    /// Any other expression that may end the rule.
    Other,
}

/// Maximum depth of jumps to follow.
pub(super) const MAX_DEPTH: usize = 16;

pub(super) struct Read {
    handle: u64,
    pub(super) parts: Vec<Part>,
}

/// A base chain.
pub(super) struct BaseChain {
    pub(super) name: ChainRef,
    pub(super) at: HookPoint,
    pub(super) priority: i32,
    pub(super) is_nat: bool,
    /// Whether its policy drops packets.
    pub(super) drops: bool,
    /// Its interfaces, in the family `netdev` and at the hook `ingress` of `inet`.
    pub(super) devices: Vec<String>,
}

/// The rules of a chain that drops packets by default, up to the one that drops all the rest.
pub(super) struct Reached {
    pub(super) rules: Vec<Read>,
    /// Handle of the rule that drops the rest. `None`: the chain's policy does.
    last: Option<u64>,
}

impl Nft {
    /// The chains at the forward hook that see packets of the range and drop packets by default.
    ///
    /// # Errors
    /// If the kernel's rules cannot be read.
    pub fn closed_chains(
        &mut self,
        interface: &str,
        range: IpNet,
    ) -> Result<Vec<ClosedChain>, NftError> {
        let mut closed = Vec::new();
        for family in [Family::of(range), Family::Inet] {
            for base in self.base_chains(family)? {
                if base.at != HookPoint::Forward {
                    continue;
                }
                let Some(Reached { rules, last }) = self.reached_rules(&base)? else {
                    continue;
                };
                let mut chain = ClosedChain {
                    name: base.name,
                    last,
                    accepts: accepting_handles(&rules, interface),
                    pods: Passage::Closed,
                };
                if !chain.is_iptables() {
                    chain.pods = self.passage(&chain.name, interface, range)?;
                }
                closed.push(chain);
            }
        }
        Ok(closed)
    }

    /// The steps to delete the rules that [`ClosedChain::accept`] adds, even if the chain no longer
    /// drops packets. One step per rule.
    ///
    /// # Errors
    /// If the kernel's rules cannot be read.
    pub fn remove_accept_rules(&mut self, interface: &str) -> Result<Vec<Step>, NftError> {
        let mut steps = Vec::new();
        for family in [Family::Ip, Family::Ip6] {
            let (table, chain) = IPTABLES;
            let from = ChainRef {
                family,
                table: table.to_owned(),
                chain: chain.to_owned(),
            };
            let handles = accepting_handles(&self.rules(&from, true)?, interface);
            steps.extend(handles.into_iter().flatten().map(|handle| Step::DelRule {
                from: from.clone(),
                handle,
            }));
        }
        Ok(steps)
    }

    pub(super) fn base_chains(&mut self, family: Family) -> Result<Vec<BaseChain>, NftError> {
        const DROP: u32 = 0;
        self.dump(
            "list chains",
            Kind::GetChain,
            family,
            |_| (),
            |answer| {
                let all: BTreeMap<u16, &[u8]> = answer.attributes(NFGENMSG).collect();
                let hook = all.get(&4)?;
                // `ingress` of `inet` precedes `prerouting`, and is no `HookPoint`.
                let ingress = (HookPoint::PreRouting, i32::MIN);
                let (at, priority) = read_hook(hook).unwrap_or(ingress);
                let name = ChainRef {
                    family,
                    table: text(all.get(&1)?),
                    chain: text(all.get(&3)?),
                };
                Some(BaseChain {
                    name,
                    at,
                    priority,
                    is_nat: all.get(&7).is_some_and(|kind| text(kind) == "nat"),
                    drops: be32(all.get(&5)?)? == DROP,
                    devices: devices(hook),
                })
            },
        )
    }

    /// The rules of a chain in order. If `only` is false, the rules of all chains in its table.
    pub(super) fn rules(&mut self, of: &ChainRef, only: bool) -> Result<Vec<Read>, NftError> {
        let about = |message: &mut Attributes<'_>| {
            message.text(1, &of.table);
            if only {
                message.text(2, &of.chain);
            }
        };
        self.dump("list rules", Kind::GetRule, of.family, about, |answer| {
            let all: BTreeMap<u16, &[u8]> = answer.attributes(NFGENMSG).collect();
            let is = |kind, name: &str| all.get(&kind).is_some_and(|value| text(value) == name);
            if !is(1, &of.table) || only && !is(2, &of.chain) {
                return None;
            }
            Some(Read {
                handle: u64::from_be_bytes(field(all.get(&3)?, 0)?),
                parts: all.get(&4).map_or_else(Vec::new, |list| parts(list)),
            })
        })
    }

    /// Deletes the rules of a chain. Without any, there is no transaction.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn empty_chain(&mut self, chain: &ChainRef) -> Result<(), NftError> {
        let delete = |handle| Step::DelRule {
            from: chain.clone(),
            handle,
        };
        let steps: Vec<_> = self.handles(chain)?.into_iter().map(delete).collect();
        if !steps.is_empty() {
            self.apply(&steps)?;
        }
        Ok(())
    }

    /// Handles of the rules of a chain, in order.
    pub(super) fn handles(&mut self, of: &ChainRef) -> Result<Vec<u64>, NftError> {
        let rules = self.rules(of, true)?;
        Ok(rules.into_iter().map(|rule| rule.handle).collect())
    }

    /// The reached rules of a chain. Returns `None` if it accepts packets by default.
    pub(super) fn reached_rules(&mut self, base: &BaseChain) -> Result<Option<Reached>, NftError> {
        let mut rules = self.rules(&base.name, true)?;
        Ok(match self.end(&base.name, &rules, 0)? {
            Some((_, true)) => None,
            Some((at, false)) => {
                let last = Some(rules[at].handle);
                rules.truncate(at);
                Some(Reached { rules, last })
            }
            None => base.drops.then_some(Reached { rules, last: None }),
        })
    }

    /// Finds the rule that decides all remaining packets. Returns its index and whether it accepts
    /// them.
    fn end(
        &mut self,
        of: &ChainRef,
        rules: &[Read],
        depth: usize,
    ) -> Result<Option<(usize, bool)>, NftError> {
        for (at, rule) in rules.iter().enumerate() {
            match &rule.parts[..] {
                [Part::Accept] => return Ok(Some((at, true))),
                [Part::Drop] => return Ok(Some((at, false))),
                [Part::Return] => return Ok(None),
                [Part::Jump(chain)] if depth < MAX_DEPTH => {
                    let to = ChainRef {
                        chain: chain.clone(),
                        ..of.clone()
                    };
                    let rules = self.rules(&to, true)?;
                    if let Some((_, accepts)) = self.end(&to, &rules, depth + 1)? {
                        return Ok(Some((at, accepts)));
                    }
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Whether the rules of the chain's table accept pods' packets or pass them to another chain.
    fn passage(
        &mut self,
        of: &ChainRef,
        interface: &str,
        range: IpNet,
    ) -> Result<Passage, NftError> {
        let mut best = Passage::Closed;
        for rule in self.rules(of, false)? {
            if matches!(
                rule.parts.last(),
                Some(Part::Accept | Part::Jump(_) | Part::In(_))
            ) {
                best = best.max(self.passage_by(&rule, of, interface, range)?);
            }
        }
        Ok(best)
    }

    /// Whether an accepting rule applies to pods' packets. It does if it matches their interface or
    /// a network that contains the range, whatever its other conditions are.
    pub(super) fn passage_by(
        &mut self,
        rule: &Read,
        of: &ChainRef,
        interface: &str,
        range: IpNet,
    ) -> Result<Passage, NftError> {
        let (mut unread, mut excludes) = (false, false);
        let (mut loaded, mut mask) = (&Part::Other, None);
        for part in &rule.parts {
            let fits = match (part, loaded) {
                (Part::Name(_) | Part::Header(_) | Part::State | Part::Varying, _) => {
                    (loaded, mask) = (part, None);
                    continue;
                }
                (Part::Mask(bits), _) => {
                    mask = Some(bits);
                    continue;
                }
                // A value without padding is a pattern such as "we*".
                (Part::Is(value), Part::Name(_)) => padded(interface).starts_with(value),
                (Part::In(set), Part::Name(_)) => {
                    let names = self.elements(of.family, &of.table, set)?;
                    names.contains_key(&padded(interface))
                }
                (Part::Is(value), Part::Header(at)) if is_address(*at, range) => {
                    network(value, mask, range).is_some_and(|net| net.contains(&range))
                }
                (Part::In(set), Part::Header(at)) if is_address(*at, range) => {
                    let elements = self.elements(of.family, &of.table, set)?;
                    is_inside(&elements, range)
                }
                (Part::Accept | Part::Drop | Part::Jump(_) | Part::Return, _) => continue,
                (_, Part::State | Part::Varying) => false,
                (_, Part::Header(at)) if !is_address(*at, range) => false,
                _ => {
                    (loaded, unread) = (&Part::Other, true);
                    continue;
                }
            };
            if fits {
                return Ok(Passage::Open);
            }
            excludes = true;
        }
        Ok(match unread && !excludes {
            true => Passage::Unclear,
            false => Passage::Closed,
        })
    }
}

/// Handles of the rules that accept all packets from the interface, and all packets to it.
fn accepting_handles(rules: &[Read], interface: &str) -> [Option<u64>; 2] {
    [Meta::InName, Meta::OutName].map(|side| {
        let accepts_all = |rule: &&Read| match &rule.parts[..] {
            // The compared name can be shorter than 16 bytes, but must include the terminating
            // zero.
            [Part::Name(name), Part::Is(value), Part::Accept] => {
                *name == side && padded(interface).starts_with(value) && value.ends_with(&[0])
            }
            _ => false,
        };
        rules.iter().find(accepts_all).map(|rule| rule.handle)
    })
}

/// Whether this is the offset of the source or destination address.
const fn is_address(offset: u32, range: IpNet) -> bool {
    match range {
        IpNet::V4(_) => matches!(offset, 12 | 16),
        IpNet::V6(_) => matches!(offset, 8 | 24),
    }
}

/// The network of a comparison. nft only loads the bytes that the prefix needs, and masks the rest.
fn network(value: &[u8], mask: Option<&Vec<u8>>, range: IpNet) -> Option<IpNet> {
    let bits = match mask {
        Some(mask) => mask.iter().map(|byte| byte.count_ones()).sum(),
        None => u32::try_from(value.len() * 8).ok()?,
    };
    let mut octets = [0; 16];
    octets.get_mut(..value.len())?.copy_from_slice(value);
    let address = match range {
        IpNet::V4(_) => IpAddr::from(*octets.first_chunk::<4>()?),
        IpNet::V6(_) => IpAddr::from(octets),
    };
    IpNet::new(address, u8::try_from(bits).ok()?).ok()
}

/// Whether a set of intervals contains the range. The map has the start of each interval, and the
/// address after its end.
fn is_inside(elements: &BTreeMap<Vec<u8>, bool>, range: IpNet) -> bool {
    let bytes = |address| match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    };
    let (first, last) = (bytes(range.network()), bytes(range.broadcast()));
    let before = elements.range(..=first.clone()).next_back();
    let begun = before.is_some_and(|(_, ends)| !ends);
    // Without end elements, the set has single addresses.
    let intervals = elements.values().any(|ends| *ends);
    let inside = (Bound::Excluded(first), Bound::Included(last));
    begun && intervals && elements.range(inside).next().is_none()
}

/// Parses `NFTA_RULE_EXPRESSIONS`. Omits expressions that do not affect the verdict.
pub(super) fn parts(list: &[u8]) -> Vec<Part> {
    let parts = attributes(list).map(|(_, element)| {
        let element: BTreeMap<u16, &[u8]> = attributes(element).collect();
        let name = element.get(&1).map_or_else(String::new, |name| text(name));
        let data = element.get(&2).copied().unwrap_or_default();
        let data: BTreeMap<u16, &[u8]> = attributes(data).collect();
        match name.as_str() {
            "counter" | "log" => None,
            _ => Some(part(&name, &data).unwrap_or(Part::Other)),
        }
    });
    parts.flatten().collect()
}

fn part(name: &str, data: &BTreeMap<u16, &[u8]>) -> Option<Part> {
    let number = |kind| data.get(&kind).and_then(|value| be32(value));
    let inside = |kind: u16, inner: u16| {
        let mut inside = attributes(data.get(&kind)?);
        inside.find_map(|(kind, value)| (kind == inner).then_some(value))
    };
    match name {
        "meta" => match number(2)? {
            4 => Some(Part::Index),
            // The name of the interface or of its bridge.
            6 | 17 => Some(Part::Name(Meta::InName)),
            7 | 18 => Some(Part::Name(Meta::OutName)),
            L4PROTO => Some(Part::Varying),
            _ => None,
        },
        "ct" => match number(2)? {
            CT_STATE => Some(Part::State),
            CT_DIRECTION | CT_STATUS => Some(Part::Varying),
            _ => None,
        },
        "payload" => match number(2)? {
            1 => Some(Part::Header(number(3)?)),
            _ => Some(Part::Varying),
        },
        "bitwise" => Some(Part::Mask(inside(4, DATA_VALUE)?.to_vec())),
        "cmp" if number(2)? == 0 => Some(Part::Is(inside(3, DATA_VALUE)?.to_vec())),
        "lookup" if number(5).unwrap_or(0) == 0 => Some(Part::In(text(data.get(&1)?))),
        "reject" => Some(Part::Drop),
        // An iptables extension.
        "target" => match text(data.get(&1)?).as_str() {
            "REJECT" | "DROP" => Some(Part::Drop),
            _ => None,
        },
        "immediate" => {
            let verdict: BTreeMap<u16, &[u8]> = attributes(inside(2, 2)?).collect();
            match be32(verdict.get(&1)?)?.cast_signed() {
                0 => Some(Part::Drop),
                1 => Some(Part::Accept),
                // NFT_JUMP and NFT_GOTO.
                -3 | -4 => Some(Part::Jump(text(verdict.get(&2)?))),
                // NFT_RETURN.
                -5 => Some(Part::Return),
                _ => None,
            }
        }
        _ => None,
    }
}

/// The device names in `NFTA_HOOK_DEV` or `NFTA_HOOK_DEVS`.
fn devices(hook: &[u8]) -> Vec<String> {
    let named = attributes(hook).flat_map(|(kind, value)| match kind {
        3 => vec![text(value)],
        4 => attributes(value).map(|(_, name)| text(name)).collect(),
        _ => Vec::new(),
    });
    named.collect()
}

pub(super) fn be32(value: &[u8]) -> Option<u32> {
    field(value, 0).map(u32::from_be_bytes)
}
