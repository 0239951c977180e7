//! The networks between the nodes, one line each. All of them keep the lab's bridge and the names of
//! its ports, so the rules of paths and hosts apply to each.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::world::World;

use crate::cluster::{CLIENTS, SERVERS, THIRD};
use crate::line::{Line, Quality};

/// The first is that of the oracle.
#[rustfmt::skip]
pub(crate) const UNDERLAYS: &[Underlay] = &[
    Underlay { name: "flat",    shape: Shape::Switch,  line: None },
    Underlay { name: "gateway", shape: Shape::Gateway, line: None },
    Underlay { name: "vpn",     shape: Shape::Vpn,     line: None },
    Underlay { name: "lossy",   shape: Shape::Switch,  line: Some(LOSSY) },
    Underlay { name: "distant", shape: Shape::Switch,  line: Some(DISTANT) },
    Underlay { name: "slow",    shape: Shape::Switch,  line: Some(SLOW) },
    Underlay { name: "nat",     shape: Shape::Nat,     line: None },
];

const PERFECT: Quality = Quality {
    delay: Duration::ZERO,
    per_byte: Duration::ZERO,
    queue: Duration::ZERO,
    loses: false,
};
const LOSSY: Quality = Quality {
    loses: true,
    ..PERFECT
};
const DISTANT: Quality = Quality {
    delay: Duration::from_millis(300),
    ..PERFECT
};
/// 8 Mbit/s.
const SLOW: Quality = Quality {
    per_byte: Duration::from_micros(1),
    queue: Duration::from_millis(2500),
    ..PERFECT
};

/// A node's card on the public network beside the VPN.
pub(crate) const PUBLIC: &str = "eth1";

/// A home router keeps source ports where it can, and lets only answers in.
const NAT: &str = "nft 'table inet home {
    chain source { type nat hook postrouting priority 100; oifname eth0 masquerade; }
    chain input { type filter hook input priority 0; meta l4proto { tcp, udp } drop; }
}'";

pub(crate) struct Underlay {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    /// The cable of the servers' node.
    pub(crate) line: Option<Quality>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// One subnet.
    Switch,
    /// The servers' node is in a second subnet.
    Gateway,
    /// The nodes meet on a network with an MTU of 1280. Their default routes use [`PUBLIC`].
    Vpn,
    /// The clients' and the servers' node are each behind a NAT.
    Nat,
}

impl Underlay {
    pub(crate) fn mtu(&self) -> u16 {
        if self.shape == Shape::Vpn { 1280 } else { 1500 }
    }

    /// The round trip between clients and servers, outside of a disturbance.
    pub(crate) fn round_trip(&self) -> Duration {
        2 * self.line.unwrap_or(PERFECT).delay
    }

    /// Changes the lab's network, before any router starts.
    pub(crate) fn build(&self, world: &World) -> Result<Option<Line>> {
        match self.shape {
            Shape::Switch => {}
            Shape::Gateway => add_second_subnet(world)?,
            Shape::Vpn => add_public_network(world)?,
            Shape::Nat => {
                for node in [CLIENTS, SERVERS] {
                    shell(&add_gateway(world, node)?, NAT)?;
                }
            }
        }
        let port = &world.nodes[SERVERS].layout.name;
        let insert = |quality| Line::insert(&switch(world)?, port, quality);
        self.line.map(insert).transpose()
    }

    /// A node's address on `eth0`.
    pub(crate) fn address(&self, world: &World, node: usize, family: usize) -> IpAddr {
        match self.has_gateway(node) {
            true => inner_address(node, family, 2),
            false => outer_address(world, node, family),
        }
    }

    /// A machine in the subnet of the servers' node.
    pub(crate) fn neighbour(&self, world: &World, family: usize) -> Result<NetNs> {
        if self.has_gateway(SERVERS) {
            return Ok(NetNs::open(&NetNs::path(&gateway_name(world, SERVERS)))?);
        }
        let (switch, own) = (switch(world)?, outer_address(world, 99, family));
        shell(&switch, &assign(own, "underlay"))?;
        Ok(switch)
    }

    const fn has_gateway(&self, node: usize) -> bool {
        matches!(
            (self.shape, node),
            (Shape::Gateway, SERVERS) | (Shape::Nat, CLIENTS | SERVERS)
        )
    }
}

/// The namespace of the bridge between the nodes.
pub(crate) fn switch(world: &World) -> Result<NetNs> {
    Ok(NetNs::open(&NetNs::path(&world.layout().underlay_netns()))?)
}

fn add_second_subnet(world: &World) -> Result<()> {
    add_gateway(world, SERVERS)?;
    for family in families(world) {
        let route = format!(
            "ip route add default via {}",
            outer_address(world, SERVERS, family)
        );
        for node in [THIRD, CLIENTS] {
            shell(&world.nodes[node].netns, &route)?;
        }
    }
    Ok(())
}

/// Moves a node into a subnet of its own. The gateway takes its card and its addresses.
fn add_gateway(world: &World, node: usize) -> Result<NetNs> {
    let (name, netns) = (gateway_name(world, node), &world.nodes[node].netns);
    let gateway = NetNs::create(&name)?;
    let forward = "sysctl -qe net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
        net.ipv6.conf.default.accept_dad=0";
    shell(&gateway, forward)?;
    let plug = format!(
        "ip link set eth0 netns {name}
        ip link add eth0 up type veth peer name lan netns {name}"
    );
    shell(netns, &plug)?;
    shell(&gateway, "ip link set eth0 up; ip link set lan up")?;
    for family in families(world) {
        let [lan, own] = [1, 2].map(|host| inner_address(node, family, host));
        shell(
            &gateway,
            &assign(outer_address(world, node, family), "eth0"),
        )?;
        shell(&gateway, &assign(lan, "lan"))?;
        shell(
            netns,
            &format!("{}; ip route add default via {lan}", assign(own, "eth0")),
        )?;
    }
    Ok(gateway)
}

fn add_public_network(world: &World) -> Result<()> {
    let switch = switch(world)?;
    shell(&switch, "ip link add public up type bridge")?;
    let prefixes = &["203.0.113.", "2001:db8:113::"][families(world)];
    for prefix in prefixes {
        shell(&switch, &assign(format!("{prefix}254").parse()?, "public"))?;
    }
    for node in &world.nodes {
        let (number, netns) = (node.layout.number, &node.layout.netns);
        let plug = format!(
            "ip link add public{number} master public up type veth peer name {PUBLIC} netns {netns}"
        );
        shell(&switch, &plug)?;
        for prefix in prefixes {
            let assign = assign(format!("{prefix}{number}").parse()?, PUBLIC);
            let up =
                format!("ip link set {PUBLIC} up; {assign}; ip route add default via {prefix}254");
            shell(&node.netns, &up)?;
        }
    }
    Ok(())
}

/// The lab removes namespaces that are named like pods.
pub(crate) fn gateway_name(world: &World, node: usize) -> String {
    world.layout().pod(world.nodes[node].layout.number, 0).netns
}

fn families(world: &World) -> std::ops::Range<usize> {
    0..world.layout().underlay_addresses(1).len()
}

/// An address on the lab's bridge.
fn outer_address(world: &World, node: usize, family: usize) -> IpAddr {
    let number = u16::try_from(node + 1).expect("nodes are few");
    world.layout().underlay_addresses(number)[family].addr()
}

/// An address behind a node's gateway.
fn inner_address(node: usize, family: usize, host: u8) -> IpAddr {
    let both = [
        format!("10.99.{node}.{host}"),
        format!("fd99:{node}::{host}"),
    ];
    both[family].parse().expect("it is an address")
}

pub(crate) fn assign(address: IpAddr, interface: &str) -> String {
    let length = if address.is_ipv4() { "24" } else { "64 nodad" };
    format!("ip address replace {address}/{length} dev {interface}")
}
