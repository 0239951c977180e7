//! Networks without a shared switch: nodes alone, and nodes that route their pods' packets.

use std::net::{IpAddr, Ipv4Addr};

use hostnet::link::{BridgeOptions, VxlanOptions};
use hostnet::netlink::Netlink;
use hostnet::route::Route;
use hostnet::sysctl;
use ipnet::IpNet;
use wire::{Mac, Vni};

use super::kernel::VXLAN_PORT;
use super::{Side, Testbed, link};

/// Last bytes of the addresses in a node's subnet.
const SUBNET: u8 = 0;
const GATEWAY: u8 = 1;
const POD: u8 = 2;
const SECOND_POD: u8 = 3;

impl Testbed {
    /// Uses the nodes in place of pods.
    pub(super) fn nodes(&mut self) -> anyhow::Result<()> {
        for side in &mut self.sides {
            side.address = self.setup.address(side.number);
            side.track()?;
        }
        Ok(())
    }

    /// Routes each node's subnet to its underlay address.
    pub(super) fn routed(&mut self) -> anyhow::Result<()> {
        let mtu = self.setup.pod_mtu.unwrap_or(self.setup.underlay_mtu);
        self.route_pods(mtu)?;
        for side in &self.sides {
            let other = 3 - side.number;
            Netlink::open_in(&side.node)?.add_route(&Route {
                gateway: Some(self.setup.address(other)),
                ..Route::to(address(other, SUBNET))
            })?;
        }
        Ok(())
    }

    /// Gives each pod a subnet on its veth.
    pub(super) fn route_pods(&mut self, mtu: u16) -> anyhow::Result<()> {
        for side in self.sides.iter_mut().chain(&mut self.neighbour) {
            side.plug(None, mtu)?;
            side.become_gateway(link(&side.node, side.port())?.index)?;
        }
        Ok(())
    }

    /// Gives each node a subnet on a bridge with its pods.
    pub(super) fn bridge_pods(&mut self, mtu: u16) -> anyhow::Result<()> {
        for side in &mut self.sides {
            let mut netlink = Netlink::open_in(&side.node)?;
            let options = BridgeOptions {
                mtu,
                ..BridgeOptions::default()
            };
            let bridge = netlink.add_bridge("br0", &options)?;
            netlink.set_up(bridge)?;
            side.plug(Some(bridge), mtu)?;
            side.become_gateway(bridge)?;
            side.filter_bridged()?;
        }
        if let Some(side) = &mut self.neighbour {
            side.plug(Some(link(&side.node, "br0")?.index), mtu)?;
            side.configure_pod(1, SECOND_POD)?;
        }
        Ok(())
    }

    /// Routes each node's subnet to its VXLAN device, with a static neighbour entry.
    pub(super) fn routed_vxlan(&self) -> anyhow::Result<()> {
        let mtu = self.setup.kernel_mtu();
        let mac = |number| Mac([2, 0, 0, 0, 0, number]);
        for side in &self.sides {
            let mut netlink = Netlink::open_in(&side.node)?;
            let other = 3 - side.number;
            let options = VxlanOptions {
                local: Some(self.setup.address(side.number)),
                remote: Some(self.setup.address(other)),
                dev: Some(link(&side.node, "eth0")?.index),
                learning: false,
                mtu,
                ..VxlanOptions::new(Vni::DEFAULT, VXLAN_PORT)
            };
            let vxlan = netlink.add_vxlan("vx0", &options)?;
            netlink.set_mac(vxlan, mac(side.number))?;
            netlink.add_address(vxlan, address(side.number, SUBNET).addr().into())?;
            netlink.set_up(vxlan)?;
            let subnet = address(other, SUBNET);
            netlink.add_neighbour(vxlan, subnet.addr(), mac(other))?;
            netlink.add_route(&Route {
                gateway: Some(subnet.addr()),
                oif: Some(vxlan),
                onlink: true,
                ..Route::to(subnet)
            })?;
        }
        Ok(())
    }
}

impl Side {
    /// Makes this interface of the node the pod's gateway.
    fn become_gateway(&mut self, index: u32) -> anyhow::Result<()> {
        self.node
            .run(|| sysctl::write("net/ipv4/ip_forward", "1"))??;
        Netlink::open_in(&self.node)?.add_address(index, address(self.number, GATEWAY))?;
        self.configure_pod(self.number, POD)
    }

    /// Gives the pod an address in a subnet, and a default route.
    fn configure_pod(&mut self, subnet: u8, last: u8) -> anyhow::Result<()> {
        let (gateway, pod) = (address(subnet, GATEWAY), address(subnet, last));
        let mut inside = Netlink::open_in(&self.pod)?;
        let eth0 = link(&self.pod, "eth0")?.index;
        inside.add_address(eth0, pod)?;
        inside.set_up(eth0)?;
        inside.add_route(&Route::default_via(gateway.addr(), eth0))?;
        self.address = pod.addr();
        Ok(())
    }
}

/// An address in a node's subnet.
const fn address(node: u8, last: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 32, node, last)), 24)
}
