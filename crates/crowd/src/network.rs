//! The network namespaces of a run. None is connected to the caller's network.

use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context;
use hostnet::link::LinkStats;
use hostnet::{NetNs, Netlink, Route, VethRequest};
use ipnet::IpNet;

use crate::cluster::{GATEWAY, PEERS, ROUTER, UNDERLAY_MTU};

const INTERFACE: &str = "eth0";
const LOOPBACK: u32 = 1;

/// The router's node and the peers, joined by a veth pair.
pub(crate) struct Network {
    pub(crate) node: Namespace,
    pub(crate) peers: Namespace,
}

/// A namespace that is removed when dropped.
pub(crate) struct Namespace {
    pub(crate) name: String,
    netns: NetNs,
}

impl Network {
    pub(crate) fn create() -> anyhow::Result<Self> {
        let (node, peers) = (Namespace::create("node")?, Namespace::create("peers")?);
        let (mut near, mut far) = (Netlink::open_in(&node)?, Netlink::open_in(&peers)?);
        let pair = near.add_veth(&VethRequest {
            peer_ns: Some(&peers),
            ..VethRequest::new(INTERFACE, "wire", UNDERLAY_MTU)
        })?;
        for (netlink, index, address) in [
            (&mut near, pair.host, ROUTER),
            (&mut far, pair.peer, GATEWAY),
        ] {
            netlink.set_up(LOOPBACK)?;
            netlink.set_up(index)?;
            netlink.add_address(index, IpNet::new(address.into(), 24)?)?;
        }
        near.add_route(&Route::default_via(GATEWAY.into(), pair.host))?;
        // On the loopback interface, the whole prefix becomes local.
        far.add_address(LOOPBACK, PEERS.into())?;
        Ok(Self { node, peers })
    }

    /// What the router's node has sent and received.
    pub(crate) fn traffic(&self) -> anyhow::Result<LinkStats> {
        let link = Netlink::open_in(&self.node)?.link(INTERFACE)?;
        Ok(link.context("the underlay is gone")?.stats)
    }
}

impl Namespace {
    pub(crate) fn create(role: &str) -> anyhow::Result<Self> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let name = format!("crowd{}-{role}{number}", std::process::id());
        let netns = NetNs::create(&name)?;
        Ok(Self { name, netns })
    }
}

impl Deref for Namespace {
    type Target = NetNs;

    fn deref(&self) -> &NetNs {
        &self.netns
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Err(error) = NetNs::remove(&self.name) {
            eprintln!("crowd: {error}");
        }
    }
}
