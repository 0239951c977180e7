//! Filters that close a bridge while its nftables rules are missing.
//!
//! The rules set one bit of each frame's mark, the *stamp*. A filter of `tc` on each port, and one on
//! the bridge, drops frames without it. Filters outlive both `nft flush ruleset` and their process.
//! ARP always passes, so neighbour entries and the probes of kernel paths survive.

use nix::libc::{
    BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_LEN, BPF_RET, BPF_W, ETH_P_ARP,
    ETH_P_IP, ETH_P_IPV6, PACKET_HOST, SKF_AD_MARK, SKF_AD_OFF, SKF_AD_PKTTYPE, SKF_AD_PROTOCOL,
    sock_filter,
};

use crate::tc::{Filter, FilterQdisc, Hook, op};
use crate::{Link, Netlink, NetlinkError};

/// The bit of the packet mark. `crates/shortcut/bpf/tunnel.h` has it too.
pub const STAMP: u32 = 0x1000;
const TCP: u32 = 6;
const RST: u32 = 0x04;

const fn load(field: i32) -> sock_filter {
    let offset = (SKF_AD_OFF + field).cast_unsigned();
    op(BPF_LD | BPF_W | BPF_ABS, offset, 0, 0)
}

/// The length of a TCP segment without options and data, in a frame.
const fn bare(ip_header: u32) -> u32 {
    14 + ip_header + 20
}

/// `reject` sends its reset for a bridged packet straight to the port, where no rule can stamp it.
/// The bridge forwards no frame of the type `PACKET_HOST`.
const PROGRAM: [sock_filter; 23] = [
    load(SKF_AD_MARK),
    op(BPF_JMP | BPF_JSET, STAMP, 19, 0),
    load(SKF_AD_PROTOCOL),
    op(BPF_JMP | BPF_JEQ, ETH_P_ARP.cast_unsigned(), 17, 0),
    load(SKF_AD_PKTTYPE),
    op(BPF_JMP | BPF_JEQ, PACKET_HOST as u32, 0, 16),
    load(SKF_AD_PROTOCOL),
    op(BPF_JMP | BPF_JEQ, ETH_P_IP.cast_unsigned(), 0, 6),
    op(BPF_LD | BPF_W | BPF_LEN, 0, 0, 0),
    op(BPF_JMP | BPF_JEQ, bare(20), 0, 12),
    op(BPF_LD | BPF_B | BPF_ABS, 14 + 9, 0, 0),
    op(BPF_JMP | BPF_JEQ, TCP, 0, 10),
    op(BPF_LD | BPF_B | BPF_ABS, 14 + 20 + 13, 0, 0),
    op(BPF_JMP | BPF_JSET, RST, 7, 8),
    op(BPF_JMP | BPF_JEQ, ETH_P_IPV6.cast_unsigned(), 0, 7),
    op(BPF_LD | BPF_W | BPF_LEN, 0, 0, 0),
    op(BPF_JMP | BPF_JEQ, bare(40), 0, 5),
    op(BPF_LD | BPF_B | BPF_ABS, 14 + 6, 0, 0),
    op(BPF_JMP | BPF_JEQ, TCP, 0, 3),
    op(BPF_LD | BPF_B | BPF_ABS, 14 + 40 + 13, 0, 0),
    op(BPF_JMP | BPF_JSET, RST, 0, 1),
    // `TC_ACT_UNSPEC`: the next filter decides.
    op(BPF_RET, u32::MAX, 0, 0),
    // `TC_ACT_SHOT`.
    op(BPF_RET, 2, 0, 0),
];

/// The filter's place. weft 0.4 had its shortcut there, and empties it at each start. So a rollback
/// leaves no filter without its rules.
pub fn filter(bridge: &str) -> Filter {
    Filter::of_bridge(bridge, 65_000)
}

/// A bridge is left at its ingress, and a port at its egress.
fn hook(bridge: &Link, index: u32) -> Hook {
    match index == bridge.index {
        true => Hook::Ingress,
        false => Hook::Egress,
    }
}

impl Netlink {
    /// Whether the bridge or the port with this index has the filter.
    pub fn needs_stamp(&mut self, bridge: &Link, index: u32) -> Result<bool, NetlinkError> {
        let filters = self.filters(index, hook(bridge, index))?;
        Ok(filters.contains(&filter(&bridge.name)))
    }

    /// Gives the filter to the bridge or to one of its ports, which has this qdisc.
    pub fn require_stamp(
        &mut self,
        bridge: &Link,
        (index, qdisc): (u32, Option<FilterQdisc>),
    ) -> Result<(), NetlinkError> {
        match qdisc {
            Some(FilterQdisc::Clsact) => {}
            Some(FilterQdisc::Ingress) => self.replace_ingress(index)?,
            None => match self.add_clsact(index) {
                Err(error) if error.is_exists() => {}
                added => added?,
            },
        }
        let at = (index, hook(bridge, index));
        self.set_classic_filter(at, filter(&bridge.name), &PROGRAM)
    }

    /// Gives the filter to a new port, if the bridge has it.
    pub fn inherit_stamp(&mut self, bridge: &Link, port: u32) -> Result<(), NetlinkError> {
        if self.needs_stamp(bridge, bridge.index)? {
            self.require_stamp(bridge, (port, None))?;
            // The router may have passed this port while it removed the filters.
            if !self.needs_stamp(bridge, bridge.index)? {
                self.del_filters(port, filter(&bridge.name))?;
            }
        }
        Ok(())
    }

    /// Removes the filter from the bridge and its ports. The qdiscs stay, because deleting one drops
    /// packets.
    pub fn waive_stamp(&mut self, bridge: &str) -> Result<(), NetlinkError> {
        let Some(bridge) = self.link(bridge)? else {
            return Ok(());
        };
        let qdiscs = self.filter_qdiscs()?;
        if qdiscs.contains_key(&bridge.index) {
            self.del_filters(bridge.index, filter(&bridge.name))?;
            for port in self.links()? {
                if port.master == Some(bridge.index) {
                    self.del_filters(port.index, filter(&bridge.name))?;
                }
            }
        }
        Ok(())
    }
}
