//! The matches and targets of iptables, which both of its backends use (linux/netfilter/xt_*.h).

use std::ops::ControlFlow;

use super::{Effect, Packet, Test, Verdict};
use crate::sockaddr::field;

/// The bit of established connections in all masks of states.
pub(crate) const ESTABLISHED: u16 = 1 << 1;
/// That of untracked packets in nftables and `xt_state`.
pub(crate) const UNTRACKED: u16 = 1 << 6;

/// Adds a match with its revision and data.
pub(crate) fn add_match<C>(
    effect: &mut Effect<C>,
    (name, revision, data): (&str, u32, &[u8]),
    packet: &Packet,
) -> ControlFlow<()> {
    let test = match (name, revision) {
        ("comment", _) => Some(Test::Yes),
        (
            "addrtype" | "connlabel" | "connmark" | "devgroup" | "dscp" | "helper" | "hl"
            | "iprange" | "mac" | "mark" | "physdev" | "pkttype" | "policy" | "rpfilter" | "ttl",
            _,
        ) => Some(Test::Maybe),
        // Extension headers.
        ("ah" | "dst" | "frag" | "hbh" | "rt", _) => Some(Test::No),
        ("length" | "string" | "tos" | "u32", _) => Some(Test::Varies),
        ("conntrack", 2 | 3) => conntrack(data, packet),
        ("multiport", 1) => multiport(data, packet),
        ("set", 4) => set(data, packet),
        ("state", 0) => field(data, 0)
            .map(u32::from_ne_bytes)
            .map(|mask| state(packet, UNTRACKED, |bit| (mask & u32::from(bit) != 0).into())),
        ("tcp", 0) => tcp(data, packet),
        ("udp", 0) => data
            .get(8)
            .and_then(|inverted| ports(data, *inverted, packet)),
        _ => None,
    };
    match test {
        Some(test) => effect.test(test, name)?,
        None => effect.vary(name),
    }
    ControlFlow::Continue(())
}

/// Adds a target.
pub(crate) fn add_target<C>(effect: &mut Effect<C>, name: &str) -> ControlFlow<()> {
    match name {
        "REJECT" => return effect.end([Verdict::Drop]),
        "CLASSIFY" | "CONNMARK" | "CONNSECMARK" | "CT" | "DSCP" | "HL" | "MARK" | "NOTRACK"
        | "TCPMSS" | "TTL" => effect.act(),
        "AUDIT" | "LOG" | "NFLOG" | "SET" | "TRACE" => effect.vary(name),
        _ => effect.unknown(name),
    }
    ControlFlow::Continue(())
}

fn half(data: &[u8], at: usize) -> Option<u16> {
    field(data, at).map(u16::from_ne_bytes)
}

/// `has` gets the bit of the packet's state.
fn state(packet: &Packet, untracked: u16, has: impl FnOnce(u16) -> Test) -> Test {
    match (packet.has_state, packet.tunnel) {
        (false, _) => Test::Maybe,
        (true, Some(_)) => has(untracked),
        (true, None) => has(ESTABLISHED),
    }
}

/// `struct xt_conntrack_mtinfo2`.
fn conntrack(data: &[u8], packet: &Packet) -> Option<Test> {
    const STATE: u16 = 1;
    const EXPIRES: u16 = 1 << 7;
    const TRANSLATED: u16 = 3 << 6;
    let (flags, inverted, mask) = (half(data, 146)?, half(data, 148)?, half(data, 150)?);
    let has_state = state(packet, 1 << 8, |bit| match mask & bit {
        0 if bit == ESTABLISHED && mask & TRANSLATED != 0 => Test::Maybe,
        has => (has != 0).into(),
    });
    let tests = [
        (STATE, has_state.inverted(inverted & STATE != 0)),
        (EXPIRES, Test::Varies),
        // Addresses, ports and the like. The last flag only selects a spelling.
        (!(STATE | EXPIRES | 1 << 13), Test::Maybe),
    ];
    let used = tests.into_iter().filter(|(flag, _)| flags & flag != 0);
    Some(used.fold(Test::Yes, |all, (_, test)| all & test))
}

/// The start of `struct xt_tcp` and `struct xt_udp`.
fn ports(data: &[u8], inverted: u8, packet: &Packet) -> Option<Test> {
    let side = |side: usize| {
        let range = half(data, 4 * side)?..=half(data, 4 * side + 2)?;
        Some(
            packet
                .has_port(side, range)
                .inverted(inverted >> side & 1 != 0),
        )
    };
    Some(side(0)? & side(1)?)
}

fn tcp(data: &[u8], packet: &Packet) -> Option<Test> {
    let [option, mask, flags, inverted] = field(data, 8)?;
    let has_flags = Test::equal(&[packet.transport(13).masked(mask, 0)], &[flags]);
    let has_option = if option == 0 { Test::Yes } else { Test::Varies };
    Some(ports(data, inverted, packet)? & has_flags.inverted(inverted & 4 != 0) & has_option)
}

/// `struct xt_multiport_v1`.
fn multiport(data: &[u8], packet: &Packet) -> Option<Test> {
    let [sides, count] = field(data, 0)?;
    let (mut any, mut at) = (Test::No, 0);
    while at < usize::from(count) {
        let last = at + usize::from(*data.get(32 + at)? != 0);
        let range = half(data, 2 + 2 * at)?..=half(data, 2 + 2 * last)?;
        // 2 stands for both sides.
        for side in (0..2).filter(|side| usize::from(sides) != 1 - side) {
            any = any.or(packet.has_port(side, range.clone()));
        }
        at = last + 1;
    }
    Some(any.inverted(*data.get(47)? != 0))
}

/// `struct xt_set_info_match_v4`.
fn set(data: &[u8], packet: &Packet) -> Option<Test> {
    let compares_counters = *data.get(16)? != 0 || *data.get(32)? != 0;
    // The second dimension may be the tunnel's source port.
    let has_port = packet.tunnel.is_some() && *data.get(2)? > 1;
    (!compares_counters).then_some(if has_port { Test::Varies } else { Test::Maybe })
}
