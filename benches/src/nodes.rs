//! Many nodes as namespaces, with a network between them.

use std::net::Ipv4Addr;

use anyhow::Context as _;
use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::{Route, sysctl};
use ipnet::{IpNet, Ipv4Net};

use crate::pods::Pods;

/// The network's end of each node's link.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// Nodes without routers, numbered from 1. Removed when dropped.
#[derive(Debug)]
pub(crate) struct Nodes {
    /// The namespace that forwards between the nodes.
    pub(crate) network: NetNs,
    pub(crate) all: Vec<NetNs>,
    _names: Pods,
}

impl Nodes {
    /// The network is routed, like in a data centre where each node has its own link. On one
    /// Ethernet, every node would need an entry for every other one in the kernel's neighbour
    /// table. All namespaces share this table, and its default limit of 1024 (`gc_thresh3`) is too
    /// low for fifty nodes.
    pub(crate) fn create(size: u8) -> anyhow::Result<Self> {
        let names = Pods::create("n", usize::from(size) + 1)?;
        let mut all = names.open()?;
        let network = all.remove(0);
        network.run(|| sysctl::write("net/ipv4/ip_forward", "1"))??;
        let mut netlink = Netlink::open_in(&network)?;
        for (number, node) in (1..=size).zip(&all) {
            let outside = format!("n{number}");
            netlink.add_veth(&VethRequest {
                host_up: true,
                peer_ns: Some(node),
                ..VethRequest::new(&outside, "eth0", 1500)
            })?;
            let oif = index(&mut netlink, &outside)?;
            netlink.add_address(oif, alone(GATEWAY))?;
            netlink.add_route(&Route {
                oif: Some(oif),
                ..Route::to(alone(address(number)))
            })?;
            let mut inside = Netlink::open_in(node)?;
            let eth0 = index(&mut inside, "eth0")?;
            inside.add_address(eth0, alone(address(number)))?;
            inside.set_up(eth0)?;
            inside.add_route(&Route {
                onlink: true,
                ..Route::default_via(GATEWAY.into(), eth0)
            })?;
        }
        Ok(Self {
            network,
            all,
            _names: names,
        })
    }
}

fn alone(address: Ipv4Addr) -> IpNet {
    Ipv4Net::from(address).into()
}

fn index(netlink: &mut Netlink, name: &str) -> anyhow::Result<u32> {
    Ok(netlink.link(name)?.context("the veth is gone")?.index)
}

/// Only used inside these namespaces.
pub(crate) const fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 98, 0, number)
}
