//! The chains of legacy iptables and ebtables, for [`steady`].

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv6Addr;
use std::ops::ControlFlow;
use std::os::fd::AsFd as _;
use std::path::Path;

use ipnet::{IpNet, Ipv6Net};
use nix::libc;
use socket2::{Domain, Socket, Type};

use super::{
    ACCEPT, CHAINS, DROP, EXTENSION_HEADER, FIRST_RULES, HOOKS, INTERFACE_LEN, Layout, POLICIES,
    RETURN, half, layout, malformed, read, tables, word,
};
use crate::netlink::text;
use crate::nft::HookPoint;
use crate::sockaddr::field;
use crate::steady::extensions::{add_match, add_target};
use crate::steady::{self, Chains, Effect, Packet, Test, Traffic, Verdict};
use crate::sys::socket::get_bytes;

/// By [`CHAINS`].
const HOOK_POINTS: [HookPoint; 5] = [
    HookPoint::PreRouting,
    HookPoint::Input,
    HookPoint::Forward,
    HookPoint::Output,
    HookPoint::PostRouting,
];
/// `NF_IP_PRI_RAW`. The other tables follow conntrack.
const RAW_PRIORITY: i32 = -300;

struct Table<'a> {
    name: String,
    layout: Layout,
    /// By the offset of the first entry, with their names. The last entry is the policy, or returns.
    chains: BTreeMap<usize, (String, Vec<Entry<'a>>)>,
}

/// A rule, and the offset of the next one.
type Entry<'a> = (&'a [u8], usize);

/// Names a rule that must see each packet of this traffic.
///
/// # Errors
/// If a table cannot be read.
pub fn varying_rule(traffic: &Traffic) -> io::Result<Option<String>> {
    let v6 = Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0).into();
    for (range, program) in [(IpNet::default(), "iptables"), (v6, "ip6tables")] {
        // NAT sees only the first packet of a connection.
        for name in tables(range)?.into_iter().filter(|name| name != "nat") {
            let (info, entries) = read(&name, range)?;
            let hooks = word(&info, HOOKS).ok_or_else(malformed)?;
            let hooks = (0..CHAINS.len()).filter(|hook| hooks >> hook & 1 != 0);
            let offsets = |hook| [FIRST_RULES, POLICIES].map(|at| word(&info, at + 4 * hook));
            let mut table = Table {
                name: format!("{program}-legacy {name}"),
                layout: layout(range),
                chains: BTreeMap::new(),
            };
            let starts = hooks.clone().map(|hook| (offsets(hook)[0], CHAINS[hook]));
            table
                .add(&entries, &starts.collect())
                .ok_or_else(malformed)?;
            for hook in hooks {
                let [Some(first), Some(policy)] = offsets(hook) else {
                    return Err(malformed());
                };
                let policy = entries.get(policy..).and_then(|it| table.target(it));
                let accepts = policy.and_then(|(_, code)| verdict_code(code)) != Some(DROP);
                let priority = if name == "raw" { RAW_PRIORITY } else { 0 };
                for packet in traffic.packets() {
                    if packet.is_ipv6 == range.addr().is_ipv6()
                        && let Some(packet) = packet.at_ip_hook(HOOK_POINTS[hook], priority)
                        && let Some(rule) = steady::varying(&mut table, (&first, accepts), &packet)?
                    {
                        return Ok(Some(rule));
                    }
                }
            }
        }
    }
    match traffic {
        Traffic::Pods { .. } => ebtables(),
        Traffic::Tunnel { .. } => Ok(None),
    }
}

/// Any rule of legacy ebtables counts, because weft does not read them.
fn ebtables() -> io::Result<Option<String>> {
    /// `EBT_SO_GET_INFO`, and the length of `struct ebt_replace` with the offset of `nentries`.
    const GET_INFO: libc::c_int = 128;
    const INFO_LEN: usize = 120;
    const ENTRIES: usize = 36;
    for table in ["broute", "filter", "nat"] {
        // Asking would load the module.
        if Path::new(&format!("/sys/module/ebtable_{table}")).exists() {
            let mut info = [0; INFO_LEN];
            info[..table.len()].copy_from_slice(table.as_bytes());
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            get_bytes(socket.as_fd(), libc::SOL_IP, GET_INFO, &mut info)?;
            if word(&info, ENTRIES) != Some(0) {
                return Ok(Some(format!("a rule of ebtables-legacy {table} (unknown)")));
            }
        }
    }
    Ok(None)
}

fn verdict_code(data: &[u8]) -> Option<i32> {
    field(data, 0).map(i32::from_ne_bytes)
}

/// The name, revision and data of a match or target, and what follows it.
fn extension(bytes: &[u8]) -> Option<(String, u8, &[u8], &[u8])> {
    let (own, rest) = bytes.split_at_checked(half(bytes, 0)?)?;
    let (header, data) = own.split_at_checked(EXTENSION_HEADER)?;
    let (revision, name) = header[2..].split_last()?;
    Some((text(name), *revision, data, rest))
}

impl<'a> Table<'a> {
    /// Splits the entries into chains. `starts` names the built-in ones.
    fn add(&mut self, entries: &'a [u8], starts: &BTreeMap<Option<usize>, &str>) -> Option<()> {
        let mut at = 0;
        while at < entries.len() {
            let entry = &entries[at..];
            let next = at + half(entry, self.layout.target_offset + 2)?.max(self.layout.header);
            if let Some(name) = starts.get(&Some(at)) {
                self.chains.insert(at, ((*name).to_owned(), Vec::new()));
            }
            match self.target(entry)? {
                (target, name) if target == "ERROR" => {
                    self.chains.insert(next, (text(name), Vec::new()));
                }
                _ => self.chains.last_entry()?.get_mut().1.push((entry, next)),
            }
            at = next;
        }
        Some(())
    }

    fn target<'e>(&self, entry: &'e [u8]) -> Option<(String, &'e [u8])> {
        let (name, _, data, _) = extension(entry.get(half(entry, self.layout.target_offset)?..)?)?;
        Some((name, data))
    }

    /// The addresses, interfaces and protocol of an entry, and whether it uses `--goto`.
    fn conditions(&self, entry: &[u8], packet: &Packet) -> Option<(Test, bool)> {
        const FRAGMENT: u8 = 0x20;
        const PROTOCOL: u8 = 0x40;
        let len = self.layout.address;
        let (addresses, rest) = entry.split_at_checked(4 * len)?;
        let (names, rest) = rest.split_at_checked(4 * INTERFACE_LEN)?;
        let [flags, inverted] = field(rest, if packet.is_ipv6 { 3 } else { 2 })?;
        let mut all = Test::Yes;
        for side in 0..2 {
            let is_any = addresses[(2 + side) * len..][..len]
                .iter()
                .all(|it| *it == 0);
            let address = if is_any { Test::Yes } else { Test::Maybe };
            let [name, mask] = [side, 2 + side].map(|at| &names[at * INTERFACE_LEN..]);
            let (mut own, mut name) = (packet.name(side), name[..INTERFACE_LEN].to_vec());
            for ((own, name), mask) in own.iter_mut().zip(&mut name).zip(mask) {
                (*own, *name) = (own.masked(*mask, 0), *name & mask);
            }
            all = all
                & address.inverted(inverted & 8 << side != 0)
                & Test::equal(&own, &name).inverted(inverted & 1 << side != 0);
        }
        let protocol = half(rest, 0)?;
        if protocol != 0 {
            let is_it = Test::from(protocol == usize::from(packet.protocol));
            all = all & is_it.inverted(inverted & PROTOCOL != 0);
        }
        if !packet.is_ipv6 && flags & 1 != 0 {
            all = all & Test::No.inverted(inverted & FRAGMENT != 0);
        }
        Some((all, flags & if packet.is_ipv6 { 4 } else { 2 } != 0))
    }

    fn read(&self, (entry, next): Entry<'_>, packet: &Packet) -> Option<Effect<usize>> {
        let (conditions, is_goto) = self.conditions(entry, packet)?;
        let mut rest = entry.get(self.layout.header..half(entry, self.layout.target_offset)?)?;
        let mut matches = Vec::new();
        while !rest.is_empty() {
            let (name, revision, data, after) = extension(rest)?;
            matches.push((name, revision, data));
            rest = after;
        }
        let (target, data) = self.target(entry)?;
        let verdict = match verdict_code(data).filter(|_| target.is_empty()) {
            Some(ACCEPT) => Some(Verdict::Accept),
            Some(DROP) => Some(Verdict::Drop),
            Some(RETURN) => Some(Verdict::Return),
            Some(to @ 0..) => Some(match usize::try_from(to).ok()? {
                to if to == next => Verdict::Next,
                to if is_goto => Verdict::Goto(to),
                to => Verdict::Jump(to),
            }),
            _ => None,
        };
        Some(Effect::of(|effect| {
            effect.test(conditions, "")?;
            for (name, revision, data) in &matches {
                add_match(effect, (name, (*revision).into(), data), packet)?;
            }
            match verdict {
                Some(Verdict::Next) => effect.vary("counter"),
                Some(verdict) => return effect.end([verdict]),
                None => return add_target(effect, &target),
            }
            ControlFlow::Continue(())
        }))
    }
}

impl Chains for Table<'_> {
    type Chain = usize;
    type Error = io::Error;

    fn effect(
        &mut self,
        (chain, place): (&usize, usize),
        packet: &Packet,
    ) -> io::Result<Option<Effect<usize>>> {
        let (_, entries) = self.chains.get(chain).ok_or_else(malformed)?;
        let read = |entry: &_| self.read(*entry, packet).ok_or_else(malformed);
        entries.get(place).map(read).transpose()
    }

    fn name(&self, (chain, place): (&usize, usize)) -> String {
        let chain = self.chains.get(chain).map_or("", |(name, _)| name);
        format!("rule {} of {} {chain}", place + 1, self.name)
    }
}
