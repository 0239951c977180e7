//! Filters on the veths of pods with policies, for kernels without nftables' family `bridge`.
//!
//! The `inet` table sees only untagged IP, and finds a pod by its address. So these filters drop all
//! other frames, and the packets in which the pod has another address. ARP and neighbour discovery
//! pass.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, bail};
use hostnet::Netlink;
use hostnet::tc::{Filter, FilterQdisc, Hook, op};
use nix::libc::{
    BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, ETH_P_ARP, ETH_P_IP,
    ETH_P_IPV6, SKF_AD_OFF, SKF_AD_VLAN_TAG_PRESENT, sock_filter,
};
use policy::Tables;

use super::rules::{Enforced, NEIGHBOUR_SOLICIT};
use crate::rules::{ICMPV6, IpFamily, NEIGHBOUR_ADVERT, PodInterface, Side, octets};

/// Before the shortcut, and before filters with the default priority of `tc`.
const FILTER: Filter = Filter {
    priority: 6783,
    handle: 1,
};
const ETHERNET_LEN: u32 = 14;
/// `TC_ACT_UNSPEC`: the next filter decides.
const PASS: sock_filter = op(BPF_RET, u32::MAX, 0, 0);
/// `TC_ACT_SHOT`.
const DROP: sock_filter = op(BPF_RET, 2, 0, 0);

/// A field of a frame with its wanted value: size, offset and value.
type Match = (u32, u32, u32);

/// Filters the pods that have policies, and no others. After an error, it goes on with the next pod.
pub(super) fn update(enforced: &Enforced) -> anyhow::Result<()> {
    let mut netlink = Netlink::open()?;
    let (qdiscs, mut result) = (netlink.filter_qdiscs()?, Ok(()));
    for pod in enforced.pods.iter().filter(|pod| !pod.veth.is_empty()) {
        let updated = update_pod(&mut netlink, &qdiscs, pod, &enforced.verdicts);
        result = result.and(updated.with_context(|| pod.veth.clone()));
    }
    result
}

fn update_pod(
    netlink: &mut Netlink,
    qdiscs: &BTreeMap<u32, FilterQdisc>,
    pod: &PodInterface,
    verdicts: &Tables,
) -> anyhow::Result<()> {
    let Some(link) = netlink.link(&pod.veth)? else {
        return Ok(());
    };
    let has_policies = pod.addresses.iter().any(|own| {
        verdicts.ingress.pods.contains_key(own) || verdicts.egress.pods.contains_key(own)
    });
    match (qdiscs.get(&link.index), has_policies) {
        (Some(FilterQdisc::Clsact), false) => return Ok(netlink.del_filters(link.index, FILTER)?),
        (_, false) => return Ok(()),
        (Some(FilterQdisc::Ingress), true) => bail!("a bandwidth limit takes the filters' place"),
        (Some(FilterQdisc::Clsact), true) => {}
        (None, true) => netlink.add_clsact(link.index)?,
    }
    for (hook, side) in [
        (Hook::Ingress, Side::Source),
        (Hook::Egress, Side::Destination),
    ] {
        netlink.set_classic_filter((link.index, hook), FILTER, &program(&pod.addresses, side))?;
    }
    Ok(())
}

/// The filter for the frames in which the pod is this side.
fn program(addresses: &[IpAddr], side: Side) -> Vec<sock_filter> {
    let own = addresses.iter().map(|address| {
        let (start, _) = IpFamily::of(*address).place(side);
        let mut fields = untagged(if address.is_ipv4() {
            ETH_P_IP
        } else {
            ETH_P_IPV6
        });
        let offsets = (ETHERNET_LEN + start..).step_by(4);
        for (offset, word) in offsets.zip(octets(*address).as_chunks().0) {
            fields.push((BPF_W, offset, u32::from_be_bytes(*word)));
        }
        fields
    });
    let discovery = [NEIGHBOUR_SOLICIT, NEIGHBOUR_ADVERT].map(|kind| {
        let next_header = (BPF_B, ETHERNET_LEN + 6, ICMPV6.into());
        let icmp_type = (BPF_B, ETHERNET_LEN + 40, kind.into());
        [untagged(ETH_P_IPV6), vec![next_header, icmp_type]].concat()
    });
    let passed = own.chain(discovery).chain([untagged(ETH_P_ARP)]);
    passed.flat_map(pass_if_all).chain([DROP]).collect()
}

/// The kernel may have moved a frame's outer tag to its metadata.
fn untagged(ethertype: i32) -> Vec<Match> {
    let has_tag = (SKF_AD_OFF + SKF_AD_VLAN_TAG_PRESENT).cast_unsigned();
    vec![(BPF_W, has_tag, 0), (BPF_H, 12, ethertype.cast_unsigned())]
}

/// Built from the end, because a mismatch skips the rest.
fn pass_if_all(fields: Vec<Match>) -> Vec<sock_filter> {
    let mut program = vec![PASS];
    for ((size, offset, value), rest) in fields.into_iter().rev().zip((1..).step_by(2)) {
        program.push(op(BPF_JMP | BPF_JEQ, value, 0, rest));
        program.push(op(BPF_LD | BPF_ABS | size, offset, 0, 0));
    }
    program.reverse();
    program
}
