//! Filters on the veths of pods with policies, for kernels without nftables' family `bridge`.
//!
//! The `inet` table sees only untagged IP, and finds a pod by its address. So these filters drop all
//! other frames, and the packets in which the pod has another address. ARP and neighbour discovery
//! pass. A pod that cannot have the filters is cut off.

use std::net::IpAddr;

use anyhow::{Context as _, bail};
use hostnet::errors::ResultExt as _;
use hostnet::tc::{Filter, FilterQdisc, Hook, op};
use hostnet::{LinkKind, Netlink, NetlinkError};
use nix::libc::{
    BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_LEN, BPF_RET, BPF_W, ETH_P_ARP,
    ETH_P_IP, ETH_P_IPV6, SKF_AD_OFF, SKF_AD_VLAN_TAG_PRESENT, sock_filter,
};

use super::rules::Enforced;
use crate::rules::installed_tables::lacks_bridge_tables;
use crate::rules::{ICMPV6, IpFamily, NEIGHBOUR_ADVERT, NEIGHBOUR_SOLICIT, Side, octets};

/// Before the shortcut, and before filters with the default priority of `tc`.
const FILTER: Filter = Filter {
    priority: 6783,
    handle: 1,
};
const ETHERNET_LEN: u32 = 14;
const IPV6_LEN: u32 = 40;
/// `TC_ACT_UNSPEC`: the next filter decides.
const PASS: sock_filter = op(BPF_RET, u32::MAX, 0, 0);
/// `TC_ACT_SHOT`.
const DROP: sock_filter = op(BPF_RET, 2, 0, 0);

/// A test of a frame.
#[derive(Clone, Copy)]
struct Match {
    load: sock_filter,
    /// `BPF_JEQ` or `BPF_JGE`.
    comparison: u32,
    value: u32,
}

/// Filters the pods that have policies, and frees all other veths of the bridge. It keeps no state,
/// so each call also undoes the changes of other programs.
pub(super) fn update(bridge: &str, enforced: &Enforced) {
    if lacks_bridge_tables() {
        update_all(bridge, enforced).or_warn("cannot list the veths for the filters of policies");
    }
}

fn update_all(
    bridge: &str,
    Enforced { pods, verdicts, .. }: &Enforced,
) -> Result<(), NetlinkError> {
    let mut netlink = Netlink::open()?;
    let Some(bridge) = netlink.link(bridge)? else {
        return Ok(());
    };
    let (mut veths, qdiscs) = (netlink.links()?, netlink.filter_qdiscs()?);
    veths.retain(|link| link.master == Some(bridge.index) && link.kind == Some(LinkKind::Veth));
    for veth in veths {
        let pod = pods.iter().find(|pod| pod.veth == veth.name);
        let own = pod.map_or(&[][..], |pod| &pod.addresses);
        let sides = [
            (&verdicts.egress, Side::Source),
            (&verdicts.ingress, Side::Destination),
        ];
        let programs = sides.map(|(direction, side)| {
            let has_policies = own.iter().any(|own| direction.pods.contains_key(own));
            has_policies.then(|| program(own, side))
        });
        let is_free = programs.iter().all(Option::is_none);
        let filtered = install(
            &mut netlink,
            veth.index,
            qdiscs.get(&veth.index).copied(),
            programs,
        )
        .context(veth.name)
        .or_warn("cannot set the filters of a pod, which is cut off while it has policies");
        netlink
            .set_port_enabled(veth.index, is_free || filtered.is_some())
            .or_warn("cannot cut off or reconnect a pod");
    }
    Ok(())
}

/// `programs` are for the frames from the pod, and for those to it.
fn install(
    netlink: &mut Netlink,
    index: u32,
    qdisc: Option<FilterQdisc>,
    programs: [Option<Vec<sock_filter>>; 2],
) -> anyhow::Result<()> {
    match (qdisc, &programs) {
        (Some(FilterQdisc::Clsact), [None, None]) => return Ok(netlink.del_filters(index, FILTER)?),
        (_, [None, None]) => return Ok(()),
        (Some(FilterQdisc::Ingress), _) => {
            bail!("the qdisc ingress prevents filters: remove the pod's egress bandwidth limit")
        }
        (Some(FilterQdisc::Clsact), _) => {}
        (None, _) => netlink.add_clsact(index)?,
    }
    for (hook, program) in [Hook::Ingress, Hook::Egress].into_iter().zip(programs) {
        netlink.set_classic_filter((index, hook), FILTER, program.as_deref().unwrap_or(&[PASS]))?;
    }
    Ok(())
}

/// Passes discovery, and the packets that have one of the addresses on this side.
fn program(addresses: &[IpAddr], side: Side) -> Vec<sock_filter> {
    let own = addresses.iter().map(|address| {
        let (start, len) = IpFamily::of(*address).place(side);
        let mut matches = match address {
            IpAddr::V4(_) => untagged(ETH_P_IP, start + len),
            IpAddr::V6(_) => untagged(ETH_P_IPV6, start + len),
        };
        let offsets = (ETHERNET_LEN + start..).step_by(4);
        for (offset, word) in offsets.zip(octets(*address).as_chunks().0) {
            matches.push(field(BPF_W, offset, u32::from_be_bytes(*word)));
        }
        matches
    });
    let discovery = [NEIGHBOUR_SOLICIT, NEIGHBOUR_ADVERT].map(|kind| {
        let next_header = field(BPF_B, ETHERNET_LEN + 6, ICMPV6.into());
        let icmp_type = field(BPF_B, ETHERNET_LEN + IPV6_LEN, kind.into());
        [
            untagged(ETH_P_IPV6, IPV6_LEN + 1),
            vec![next_header, icmp_type],
        ]
        .concat()
    });
    let passed = own.chain(discovery).chain([untagged(ETH_P_ARP, 0)]);
    passed.flat_map(pass_if_all).chain([DROP]).collect()
}

const fn field(size: u32, offset: u32, value: u32) -> Match {
    Match {
        load: op(BPF_LD | BPF_ABS | size, offset, 0, 0),
        comparison: BPF_JEQ,
        value,
    }
}

/// Matches frames of this type with at least `payload` bytes. A load beyond the end of a frame would
/// accept it.
fn untagged(ethertype: i32, payload: u32) -> Vec<Match> {
    let is_long_enough = Match {
        load: op(BPF_LD | BPF_LEN, 0, 0, 0),
        comparison: BPF_JGE,
        value: ETHERNET_LEN + payload,
    };
    // The kernel may have moved a frame's outer tag to its metadata.
    let has_tag = (SKF_AD_OFF + SKF_AD_VLAN_TAG_PRESENT).cast_unsigned();
    vec![
        is_long_enough,
        field(BPF_W, has_tag, 0),
        field(BPF_H, 12, ethertype.cast_unsigned()),
    ]
}

/// Builds the instructions from the end, because a mismatch skips the rest.
fn pass_if_all(matches: Vec<Match>) -> Vec<sock_filter> {
    let mut program = vec![PASS];
    for (one, rest) in matches.into_iter().rev().zip((1..).step_by(2)) {
        program.extend([op(BPF_JMP | one.comparison, one.value, 0, rest), one.load]);
    }
    program.reverse();
    program
}
