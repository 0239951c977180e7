//! Finds base chains of other programs that drop all packets from pods.
//!
//! A chain is ignored if one of its rules may accept a pod's packet. That of ufw always accepts some,
//! such as pings, so it counts until a rule names the pods.

use ipnet::IpNet;

use super::forward::{BaseChain, MAX_DEPTH, Part, Passage, Read};
use super::rule::padded;
use super::socket::{Nft, NftError};
use super::{ChainRef, Family, HookPoint};
use crate::sockaddr::field;

/// `NF_CT_STATE_BIT(IP_CT_NEW)`.
const NEW: u32 = 8;
/// Index of the loopback interface in every namespace (`LOOPBACK_IFINDEX`).
const LOOPBACK: u32 = 1;

/// A base chain that drops all packets from pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppingChain {
    /// The chain.
    pub name: ChainRef,
    /// The packets that it affects.
    pub sees: Sees,
    /// Whether ufw manages it, and writes it anew at each boot.
    pub is_of_ufw: bool,
}

/// The packets from pods that a chain affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sees {
    /// IP packets to this machine.
    ToMachine,
    /// Frames received on a bridge port.
    IntoBridge,
    /// Frames sent on a bridge port.
    OutOfBridge,
    /// Frames from the router to the bridge.
    FromRouter,
}

impl Nft {
    /// Finds the chains that drop all packets from pods. `ports` is the name prefix of the pods'
    /// host interfaces, and `tap` the router's port.
    ///
    /// # Errors
    /// If the kernel's rules cannot be read.
    pub fn dropping_chains(
        &mut self,
        bridge: &str,
        tap: &str,
        ports: &str,
        range: IpNet,
    ) -> Result<Vec<DroppingChain>, NftError> {
        let families = [
            Family::of(range),
            Family::Inet,
            Family::Bridge,
            Family::Netdev,
        ];
        self.dropping_in(&families, [bridge, tap, ports], range)
    }

    /// Finds the chains that drop all frames of one port of the bridge.
    ///
    /// # Errors
    /// If the kernel's rules cannot be read.
    pub fn chains_dropping_port(&mut self, port: &str) -> Result<Vec<DroppingChain>, NftError> {
        // These families have no rules for IP's hooks.
        let families = [Family::Bridge, Family::Netdev];
        self.dropping_in(&families, [port; 3], IpNet::default())
    }

    fn dropping_in(
        &mut self,
        families: &[Family],
        [bridge, tap, ports]: [&str; 3],
        range: IpNet,
    ) -> Result<Vec<DroppingChain>, NftError> {
        let ours = |name: &[u8]| {
            let port = name.starts_with(ports.as_bytes()) || ports.as_bytes().starts_with(name);
            port || [bridge, tap]
                .iter()
                .any(|own| padded(own).starts_with(name))
        };
        let mut dropping = Vec::new();
        for &family in families {
            for base in self.base_chains(family)? {
                let sees = match (family, base.at) {
                    // In this family, the number of `PreRouting` is the ingress hook.
                    (Family::Netdev, HookPoint::PreRouting)
                        if base.devices.iter().any(|device| device == tap) =>
                    {
                        Sees::FromRouter
                    }
                    (Family::Netdev, _) => continue,
                    (Family::Bridge, HookPoint::Output | HookPoint::PostRouting) => {
                        Sees::OutOfBridge
                    }
                    (Family::Bridge, _) => Sees::IntoBridge,
                    (_, HookPoint::Input) => Sees::ToMachine,
                    _ => continue,
                };
                let by_ufw = self.ufw_drops(&base, bridge, range)?;
                let drops = match by_ufw {
                    Some(drops) => drops,
                    None => match self.reached_rules(&base)? {
                        Some(reached) => !self.may_accept(&base.name, &reached.rules, &ours, 0)?,
                        None => false,
                    },
                };
                dropping.extend(drops.then_some(DroppingChain {
                    name: base.name,
                    sees,
                    is_of_ufw: by_ufw.is_some(),
                }));
            }
        }
        Ok(dropping)
    }

    /// Whether ufw drops packets from pods to this machine. `None` if it does not manage the chain.
    fn ufw_drops(
        &mut self,
        base: &BaseChain,
        bridge: &str,
        range: IpNet,
    ) -> Result<Option<bool>, NftError> {
        let name = &base.name;
        let ufw = match (name.family, &name.table[..], &name.chain[..]) {
            (Family::Ip, "filter", "INPUT") => "ufw",
            (Family::Ip6, "filter", "INPUT") => "ufw6",
            _ => return Ok(None),
        };
        let [before, user] = ["before", "user"].map(|part| ChainRef {
            chain: format!("{ufw}-{part}-input"),
            ..name.clone()
        });
        // The chain stays when ufw is disabled, but empty.
        let before = self.rules(&before, true)?;
        if before.is_empty() {
            return Ok(None);
        }
        let others = [self.rules(name, true)?, self.rules(&user, true)?];
        for rule in others.iter().flatten().chain(&before) {
            // The operator has chosen the ports that pods may use.
            let names_bridge = rule.parts.windows(2).any(|pair| {
                matches!(pair, [Part::Name(_), Part::Is(name)] if padded(bridge).starts_with(name))
            });
            if rule.parts.last() == Some(&Part::Accept)
                && (names_bridge || self.passage_by(rule, name, bridge, range)? == Passage::Open)
            {
                return Ok(Some(false));
            }
        }
        Ok(Some(base.drops))
    }

    /// Whether one of the rules may accept the first packet of a connection from a pod.
    fn may_accept(
        &mut self,
        of: &ChainRef,
        rules: &[Read],
        ours: &dyn Fn(&[u8]) -> bool,
        depth: usize,
    ) -> Result<bool, NftError> {
        for rule in rules {
            let accepts = match rule.parts.last() {
                Some(Part::Jump(chain)) if depth < MAX_DEPTH => {
                    let to = ChainRef {
                        chain: chain.clone(),
                        ..of.clone()
                    };
                    let rules = self.rules(&to, true)?;
                    self.may_accept(&to, &rules, ours, depth + 1)?
                }
                Some(Part::Accept | Part::Jump(_) | Part::In(_) | Part::Other) => true,
                _ => false,
            };
            if accepts && !self.leaves_out_pods(rule, of, ours)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a rule only applies to replies, or to interfaces outside the overlay.
    fn leaves_out_pods(
        &mut self,
        rule: &Read,
        of: &ChainRef,
        ours: &dyn Fn(&[u8]) -> bool,
    ) -> Result<bool, NftError> {
        let begins =
            |state: &[u8]| number(state).is_none_or(|state| state == 0 || state & NEW != 0);
        let (mut loaded, mut mask) = (&Part::Other, None);
        for part in &rule.parts {
            let leaves_out = match (part, loaded) {
                (Part::Mask(bits), Part::State) => {
                    mask = Some(bits);
                    continue;
                }
                (Part::Is(state), Part::State) => !begins(state),
                // `!= 0` after a mask.
                (Part::Other, Part::State) => mask.is_some_and(|states| !begins(states)),
                (Part::Is(index), Part::Index) => number(index) == Some(LOOPBACK),
                (Part::Is(name), Part::Name(_)) => !ours(name),
                (Part::In(set), Part::State | Part::Name(_)) => {
                    let elements = self.elements(of.family, &of.table, set)?;
                    let mut keys = elements.keys();
                    match loaded {
                        Part::State => !keys.any(|state| begins(state)),
                        _ => !keys.any(|name| ours(name)),
                    }
                }
                _ => false,
            };
            if leaves_out {
                return Ok(true);
            }
            (loaded, mask) = (part, None);
        }
        Ok(false)
    }
}

/// Converts a register value in host byte order.
fn number(value: &[u8]) -> Option<u32> {
    field(value, 0).map(u32::from_ne_bytes)
}
