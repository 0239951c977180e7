//! Connects pods through bridges with the kernel's VXLAN device, the plain underlay, or a daemon's
//! TAP.

use hostnet::link::{BridgeOptions, VethRequest, VxlanOptions};
use hostnet::netlink::Netlink;
use hostnet::nft::{
    Chain, ChainKind, Expr, Family, Hook, HookPoint, Nft, Register, Rule, Step, Table, Tracked,
    Verdict,
};
use hostnet::sysctl;
use ipnet::IpNet;
use wire::Vni;

use super::{Overlay, Side, Testbed, link};
use crate::record::NotRun;

/// The standard port. The kernel's default is 8472, which is older than the standard.
pub(super) const VXLAN_PORT: u16 = 4789;
/// Whether packets on bridges pass the rules for IP. Each namespace has its own.
const CALL_IPTABLES: &str = "net/bridge/bridge-nf-call-iptables";

impl Testbed {
    /// Creates a bridge with the pod on each node, and connects them with VXLAN or directly.
    pub(super) fn kernel(&self) -> anyhow::Result<()> {
        let mtu = self.setup.kernel_mtu();
        for side in &self.sides {
            let eth0 = link(&side.node, "eth0")?.index;
            let port = if self.setup.overlay == Overlay::None {
                eth0
            } else {
                let options = VxlanOptions {
                    local: Some(self.setup.address(side.number)),
                    remote: Some(self.setup.address(3 - side.number)),
                    dev: Some(eth0),
                    mtu,
                    ..VxlanOptions::new(Vni::DEFAULT, VXLAN_PORT)
                };
                Netlink::open_in(&side.node)?.add_vxlan("vx0", &options)?
            };
            side.bridge(port, mtu)?;
            if self.setup.overlay == Overlay::KernelTracked {
                side.filter_bridged()?;
                side.track()?;
            }
        }
        Ok(())
    }
}

/// Why bridged packets cannot be tracked; `None` if they can.
pub(super) fn no_bridge_tracking(overlay: Overlay) -> Option<NotRun> {
    sysctl::read(CALL_IPTABLES).is_err().then(|| NotRun {
        subject: overlay.label().to_owned(),
        reason: "the kernel has no br_netfilter: run modprobe br_netfilter".to_owned(),
    })
}

impl Side {
    /// Creates a bridge with this port and the pod.
    pub(super) fn bridge(&self, port: u32, mtu: u16) -> anyhow::Result<()> {
        let mut netlink = Netlink::open_in(&self.node)?;
        let options = BridgeOptions {
            mtu,
            ..BridgeOptions::default()
        };
        let bridge = netlink.add_bridge("br0", &options)?;
        netlink.set_up(bridge)?;
        netlink.set_master(port, Some(bridge))?;
        netlink.set_up(port)?;
        self.plug(Some(bridge), mtu)?;
        let mut inside = Netlink::open_in(&self.pod)?;
        let eth0 = link(&self.pod, "eth0")?.index;
        inside.add_address(eth0, IpNet::new(self.address, 12)?)?;
        Ok(inside.set_up(eth0)?)
    }

    /// Makes connection tracking and the rules for IP see the packets on bridges too.
    pub(super) fn filter_bridged(&self) -> anyhow::Result<()> {
        self.node.run(|| sysctl::write(CALL_IPTABLES, "1"))??;
        Ok(())
    }

    /// Starts connection tracking, with a rule that asks for a connection's state.
    pub(super) fn track(&self) -> anyhow::Result<()> {
        let state = Expr::Tracked {
            key: Tracked::State,
            to: Register::FIRST,
        };
        let table = Table {
            family: Family::Inet,
            name: "tracking".to_owned(),
            counters: Vec::new(),
            sets: Vec::new(),
            chains: vec![Chain {
                name: "forward".to_owned(),
                hook: Some(Hook {
                    kind: ChainKind::Filter,
                    at: HookPoint::Forward,
                    priority: 0,
                }),
                rules: vec![Rule(vec![state, Expr::Verdict(Verdict::Accept)])],
            }],
        };
        Ok(Nft::open_in(&self.node)?.apply(&[Step::Replace(table)])?)
    }

    /// Creates the pod's veth. The node's end is called [`Self::port`].
    pub(super) fn plug(&self, master: Option<u32>, mtu: u16) -> anyhow::Result<()> {
        Netlink::open_in(&self.node)?.add_veth(&VethRequest {
            master,
            host_up: true,
            peer_ns: Some(&self.pod),
            ..VethRequest::new(self.port(), "eth0", mtu)
        })?;
        Ok(())
    }
}
