//! No rules, no frames: the chains that [stamp](hostnet::stamp) frames, and the upkeep of the filters
//! that drop all others.
//!
//! Each chain is the last of its hook, so no other program can overwrite the stamp. A frame for this
//! machine loses it again right after the bridge's filter, because routing rules compare whole marks.
//!
//! A flush is not atomic for packets. Recent kernels first empty all maps, and then unhook the chains
//! one by one, the oldest table's first. So a rule stamps only while the map [`ALIVE`] has its element.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use hostnet::nft::{
    Base, Chain, Element, Expr, Family, Field, HookPoint, Meta, Nft, NftError, Observed, Register,
    Rule, Set, Table, Verdict, padded,
};
use hostnet::stamp::STAMP;
use hostnet::tc::{FilterQdisc, Hook};
use hostnet::{Netlink, NetlinkError};
use wire::Mac;

use super::forwarding::{LAST, LAST_CHAIN};
use super::switch::to_group;
use super::{
    SwitchedPeers, TableKind, VETH_PREFIX, accept, chain, filter, is, is_not, load, rule, set,
};

/// The start of the chains' names.
const PREFIX: &str = "stamp_";
/// The chain that both tables have.
const FORWARDED: &str = "stamp_forwarded";
/// A map with one element.
const ALIVE: &str = "stamp_alive";
/// The plugin `bandwidth` has run by this time after a pod's start. It fails beside a `clsact`.
const PLUGINS_DONE: Duration = Duration::from_secs(2);

/// Adds the chains for the bridge with this name and address. `by_ip`: bridged packets pass the hooks
/// of IP.
pub fn add_chains([packets, frames]: &mut [Table; 2], (bridge, mac): (&str, Mac), by_ip: bool) {
    let last = |name, at, rules| chain(name, filter(at, i32::MAX), rules);
    let stamp = [&is_alive()[..], &mark(!STAMP, STAMP)].concat();
    let on_bridge = |side| on(side, bridge);
    let unstamped = rule([on_bridge(Meta::InName), mark(!STAMP, 0)].concat());
    let routed = vec![
        rule([on_bridge(Meta::OutName), stamp.clone(), vec![accept()]].concat()),
        // A pod's packet has passed the bridge's filter before it was judged.
        rule([&is_alive()[..], &[accept()]].concat()),
        rule([on_bridge(Meta::InName), vec![Expr::Verdict(Verdict::Drop)]].concat()),
    ];
    packets.chains.extend([
        // Before the hook with which `br_netfilter` skips the others.
        chain(
            "stamp_removed",
            filter(HookPoint::PreRouting, i32::MIN),
            vec![unstamped],
        ),
        last(FORWARDED, HookPoint::PostRouting, routed),
    ]);
    // This hook cannot tell one network's bridge from another's, so it leaves IP to the `inet` table.
    let of_ip = [[0x08, 0x00], [0x86, 0xdd]].into_iter().filter(|_| by_ip);
    let of_ip = of_ip.map(|kind| rule([load(Base::Link, 12, 2), is(&kind), accept()]));
    let forwarded = of_ip.chain([rule(stamp.clone())]).collect();
    let stamped = |condition: &[Expr]| rule([condition, &stamp].concat());
    let [to_bridge, of_bridge] = [0, 6].map(|at| stamped(&[load(Base::Link, at, 6), is(&mac.0)]));
    let received = vec![to_bridge, stamped(&to_group())];
    frames.chains.extend([
        last(FORWARDED, HookPoint::Forward, forwarded),
        last("stamp_received", HookPoint::Input, received),
        last("stamp_sent", HookPoint::Output, vec![of_bridge]),
    ]);
    let element = Element {
        value: vec![0; 4],
        ..vec![0; 4].into()
    };
    let alive = Set {
        value: vec![Field::Number],
        ..set(ALIVE, &[Field::Ipv4], [element].into())
    };
    packets.sets.push(alive.clone());
    frames.sets.push(alive);
}

/// Keeps the pods' packets from leaving the node while the main table is missing, which has the rules
/// of the gateways. One chain sets the stamp's bit, and another drops the packet unless that table
/// has [cleared](answer) it in between.
pub fn require_main_table(packets: &mut Table, bridge: &str) {
    let elsewhere = vec![Expr::Meta(Meta::OutName), is_not(&padded(bridge))];
    let asked = [on(Meta::InName, bridge), elsewhere, mark(!STAMP, STAMP)];
    let unanswered = [stamped_from(bridge), vec![Expr::Verdict(Verdict::Drop)]];
    let chains = [
        ("stamp_asked", LAST - 1, asked.concat()),
        ("stamp_answered", LAST + 1, unanswered.concat()),
    ];
    packets.chains.extend(chains.map(|(name, priority, only)| {
        let hook = filter(HookPoint::PostRouting, priority);
        chain(name, hook, vec![rule(only)])
    }));
}

/// The rule with which the main table shows that it exists. See [`require_main_table`].
pub(super) fn answer(bridge: &str) -> Rule {
    rule([stamped_from(bridge), mark(!STAMP, 0)].concat())
}

fn stamped_from(bridge: &str) -> Vec<Expr> {
    let bit = STAMP.to_ne_bytes();
    let is_stamped = vec![Expr::Meta(Meta::Mark), Expr::Mask(bit.to_vec()), is(&bit)];
    [is_stamped, on(Meta::InName, bridge)].concat()
}

fn on(side: Meta, bridge: &str) -> Vec<Expr> {
    vec![Expr::Meta(side), is(&padded(bridge))]
}

/// Adds rules for all packets that leave the bridge or the routing, also from IPVS.
pub fn prepend(table: &mut Table, rules: Vec<Rule>) {
    if let Some(chain) = table.chains.iter_mut().find(|one| one.name == FORWARDED) {
        chain.rules.splice(..0, rules);
    }
}

fn is_alive() -> [Expr; 2] {
    let (map, key, to) = (ALIVE.to_owned(), Register::FIRST, Register::FIRST);
    let value = vec![0; 4];
    [Expr::Constant { value, to }, Expr::Find { map, key, to }]
}

/// Keeps these bits of the packet's mark, and sets others.
pub(super) fn mark(kept: u32, set: u32) -> Vec<Expr> {
    let [kept, set] = [kept, set].map(|bits| bits.to_ne_bytes().to_vec());
    vec![
        Expr::Meta(Meta::Mark),
        Expr::MaskAndFlip(kept, set),
        Expr::SetMeta(Meta::Mark),
    ]
}

fn is_stamp(chain: &Chain) -> bool {
    chain.name.starts_with(PREFIX)
}

/// Whether a table has these chains.
pub(super) fn has_chains(table: &Table) -> bool {
    table.chains.iter().any(is_stamp)
}

/// Whether the kernel's table stamps frames.
pub fn is_stamping(table: &Observed) -> bool {
    table.rules.contains_key(FORWARDED) && !table.is_copy()
}

/// Empties the chains.
pub(super) fn suspend(table: &mut Table) {
    for chain in table.chains.iter_mut().filter(|chain| is_stamp(chain)) {
        chain.rules.clear();
    }
}

/// Whether the node's other rules are in place, for which the stamp vouches too.
pub(super) fn has_other_rules(nft: &mut Nft, bridge: &str) -> Result<bool, NftError> {
    let (name, large) = (TableKind::Main.name(bridge), SwitchedPeers::set_names());
    let main = nft.observe_without(Family::Inet, &name, &large)?;
    Ok(main.is_some_and(|main| !main.is_copy() && main.chains.contains_key(LAST_CHAIN)))
}

/// Whether the bridge needs the stamp. If that cannot be read, it counts as needed.
pub fn has_filters(bridge: &str) -> bool {
    let read = || -> Result<_, NetlinkError> {
        let mut netlink = Netlink::open()?;
        let bridge = netlink.link(bridge)?;
        bridge.map_or(Ok(false), |link| netlink.needs_stamp(&link, link.index))
    };
    read().unwrap_or(true)
}

/// Gives the filter to an interface that is about to join the bridge.
pub fn inherit_stamp(netlink: &mut Netlink, bridge: u32, port: u32) {
    if let Ok(Some(bridge)) = netlink.link_by_index(bridge) {
        let added = netlink.inherit_stamp(&bridge, port);
        added.ignore("`Filters` tries again, and reports the error");
    }
}

/// The filters of a bridge and its ports.
#[derive(Debug, Default)]
pub struct Filters {
    /// The pods' ports that have come without the filter, and when. `None` until all others have it.
    starting: Option<BTreeMap<u32, Instant>>,
}

impl Filters {
    /// Whether a port waits for a later [`Self::keep`].
    pub fn are_pending(&self) -> bool {
        self.starting.as_ref().is_some_and(|all| !all.is_empty())
    }

    /// Adds the filters that are missing. A port that refuses does not hold up the others.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn keep(&mut self, bridge: &str) -> Result<(), NetlinkError> {
        let mut netlink = Netlink::open()?;
        let Some(bridge) = netlink.link(bridge)? else {
            return Ok(());
        };
        let qdisc = netlink.filter_qdiscs()?.get(&bridge.index).copied();
        // First, because new ports follow the bridge.
        if !netlink.needs_stamp(&bridge, bridge.index)? {
            netlink.require_stamp(&bridge, (bridge.index, qdisc))?;
        }
        let (links, qdiscs) = (netlink.links()?, netlink.filter_qdiscs()?);
        let (mut starting, mut result) = (BTreeMap::new(), Ok(()));
        for port in links.iter().filter(|one| one.master == Some(bridge.index)) {
            let qdisc = qdiscs.get(&port.index).copied();
            if qdisc == Some(FilterQdisc::Clsact) {
                if netlink.needs_stamp(&bridge, port.index)? {
                    continue;
                }
            } else if let Some(known) = &self.starting
                && port.name.starts_with(VETH_PREFIX)
            {
                let since = known.get(&port.index).copied().unwrap_or_else(Instant::now);
                // The plugin's last step is a filter in the qdisc `ingress`.
                let is_limited =
                    qdisc.is_some() && !netlink.filters(port.index, Hook::Ingress)?.is_empty();
                if since.elapsed() < PLUGINS_DONE && !is_limited {
                    starting.insert(port.index, since);
                    continue;
                }
            }
            let added = netlink.require_stamp(&bridge, (port.index, qdisc));
            // The pod may have ended.
            if added.is_err() && netlink.link_by_index(port.index)?.is_some() {
                result = result.and(added);
            }
        }
        self.starting = Some(starting);
        result
    }
}
