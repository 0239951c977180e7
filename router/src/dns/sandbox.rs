//! The network namespace of one of Docker's containers, which Docker calls a sandbox.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

use hostnet::nft::Nft;
use hostnet::{NetNs, Netlink, NetlinkError, Resource};
use ipnet::IpNet;
use socket2::Socket;

use super::resolver::Client;
use crate::handover::{Supervisor, namespaces};
use crate::settings::Settings;
use crate::shared::Shared;

/// See the module.
#[derive(Debug)]
pub(super) struct Sandbox {
    netns: NetNs,
    supervisor: Option<Supervisor>,
    /// The subnets in which containers of the network have their addresses.
    subnets: Vec<IpNet>,
    netlink: Shared<Netlink>,
    /// The container's addresses at the last reading.
    addresses: Shared<Vec<IpNet>>,
}

impl Sandbox {
    /// Opens a sandbox and its nftables.
    pub(super) fn open(
        path: &Path,
        supervisor: Option<Supervisor>,
        settings: &Settings,
    ) -> anyhow::Result<(Self, Nft)> {
        let netns = namespaces::open_path(supervisor.as_ref(), path)?;
        let wanted = [Resource::Netlink, Resource::Nft];
        let [netlink, nft] = namespaces::open(supervisor.as_ref(), &netns, wanted)?;
        let sandbox = Self {
            netns,
            supervisor,
            subnets: Vec::from_iter(settings.ranges.networks().chain(settings.default_subnet)),
            netlink: Shared::new(Netlink::from_socket(netlink)?),
            addresses: Shared::default(),
        };
        Ok((sandbox, Nft::from_socket(nft)?))
    }

    /// Opens sockets inside.
    pub(super) fn sockets<const N: usize>(&self, wanted: [Resource; N]) -> io::Result<[Socket; N]> {
        let opened = namespaces::open(self.supervisor.as_ref(), &self.netns, wanted)?;
        Ok(opened.map(OwnedFd::into))
    }

    pub(super) fn socket(&self, is_tcp: bool) -> io::Result<Socket> {
        let [socket] = self.sockets([if is_tcp { Resource::Tcp } else { Resource::Udp }])?;
        Ok(socket)
    }

    pub(super) fn read_addresses(&self) -> Result<(), NetlinkError> {
        let mut netlink = self.netlink.lock();
        let addresses = netlink.global_addresses(None)?;
        *self.addresses.lock() = addresses;
        Ok(())
    }

    /// The prefix length tells the network from a VPN or a nested cluster that overlaps it.
    fn is_in_network(&self, address: &IpNet) -> bool {
        self.subnets.contains(&address.trunc())
    }

    /// The container's address in the network. The kernel lists added addresses after it.
    pub(super) fn address(&self) -> Option<IpAddr> {
        self.addresses
            .lock()
            .iter()
            .find(|one| self.is_in_network(one))
            .map(IpNet::addr)
    }

    /// Its addresses in other networks.
    pub(super) fn other_addresses(&self) -> Vec<IpAddr> {
        let all = self.addresses.lock();
        all.iter()
            .filter(|one| !self.is_in_network(one))
            .map(IpNet::addr)
            .collect()
    }

    pub(super) fn client(&self) -> Client {
        Client::Inside {
            address: self.address(),
            has_others: !self.other_addresses().is_empty(),
        }
    }
}
