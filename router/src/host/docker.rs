//! The bridge that the router shares with Docker.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use hostnet::link::LinkKind;
use hostnet::netlink::NetlinkError;
use ipnet::IpNet;
use socket2::{Domain, Socket, Type};
use wire::Mac;

use super::Host;
use super::routes::near_end;
use crate::rules::is_docker_port;

impl Host {
    /// Says whether Docker has a network on the bridge. Then the bridge stays when the router stops.
    pub const fn share_bridge(&mut self, is_shared: bool) {
        self.is_shared = is_shared;
    }

    /// Marks the bridge as weft's if Docker has made it, because it started first. Returns the
    /// change.
    pub(super) fn claim_bridge(&mut self) -> Result<Option<String>, NetlinkError> {
        let bridge = self.netlink.link(&self.spec.name)?;
        let bridge =
            bridge.filter(|link| link.kind == Some(LinkKind::Bridge) && link.alias.is_none());
        let Some(bridge) = bridge else {
            return Ok(None);
        };
        let addresses = self.netlink.addresses(bridge.index)?;
        if !self.is_shared
            && addresses
                .iter()
                .all(|address| address.trunc() != self.range)
        {
            return Ok(None);
        }
        self.netlink.set_alias(bridge.index, &self.spec.mark())?;
        Ok(Some(format!("adopt the bridge {}", bridge.name)))
    }

    /// The ports on the bridge that may be Docker's, with the MAC address at their other end.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn docker_ports(&mut self) -> Result<BTreeMap<String, Mac>, NetlinkError> {
        let links = self.links()?;
        let bridge = links.iter().find(|link| link.name == self.spec.name);
        let bridge = bridge.map(|link| link.index);
        let mut ports = BTreeMap::new();
        for port in links.iter() {
            if is_docker_port(&port.name) && (port.master == bridge || port.master.is_none()) {
                ports.extend(
                    self.netlink
                        .peer(port)?
                        .map(|peer| (port.name.clone(), peer.mac)),
                );
            }
        }
        Ok(ports)
    }

    /// The addresses of the containers behind these ports, each with its port.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn all_addresses_behind(
        &mut self,
        ports: &BTreeSet<String>,
    ) -> Result<Vec<(String, IpNet)>, NetlinkError> {
        let mut all = Vec::new();
        for port in self.links()?.iter() {
            if ports.contains(&port.name) && port.peer_netns.is_some() {
                let addresses = self.netlink.global_addresses(port.peer_netns)?;
                all.extend(addresses.into_iter().map(|one| (port.name.clone(), one)));
            }
        }
        Ok(all)
    }

    /// The addresses of the containers behind these ports, in all networks that this host is in too.
    /// An address counts only if nothing else here has it: a container may run a VPN, or Docker.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn addresses_behind(
        &mut self,
        ports: &BTreeSet<String>,
    ) -> Result<Vec<(String, IpNet)>, NetlinkError> {
        let own = self.netlink.global_addresses(None)?;
        let is_beside_host =
            |one: &IpNet| own.iter().any(|own| own.trunc() == one.trunc()) && !own.contains(one);
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (port, address) in self.all_addresses_behind(ports)? {
            if is_beside_host(&address) {
                all.entry(address).or_default().push(port);
            }
        }
        all.retain(|_, ports| ports.len() == 1);
        Ok(all
            .into_iter()
            .map(|(one, ports)| (ports.concat(), one))
            .collect())
    }

    /// Makes a container tell all nodes where it is. Docker announces nothing, and before release 28
    /// a MAC address moves with its IP address. The router can neither enter the container nor send
    /// raw frames. So it sends a datagram from an address that the container has to resolve by ARP.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn announce_container(&mut self, address: IpAddr) -> anyhow::Result<()> {
        const DISCARD: u16 = 9;
        let Some(bridge) = self.netlink.link(&self.spec.name)? else {
            return Ok(());
        };
        // This machine's own request has to be a broadcast too.
        self.netlink.del_neighbour(bridge.index, address)?;
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        socket.set_ip_transparent_v4(true)?;
        socket.bind(&SocketAddr::new(near_end(self.range), 0).into())?;
        socket.send_to(&[], &SocketAddr::new(address, DISCARD).into())?;
        Ok(())
    }

    /// Puts these ports of Docker back on the bridge. Returns the changes.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn restore_docker_ports(
        &mut self,
        ports: &BTreeSet<String>,
    ) -> Result<Vec<String>, NetlinkError> {
        let links = self.links()?;
        let Some(bridge) = links.iter().find(|link| link.name == self.spec.name) else {
            return Ok(Vec::new());
        };
        let loose = links
            .iter()
            .filter(|link| ports.contains(&link.name) && (link.master.is_none() || !link.up));
        // The container may end meanwhile.
        let back = loose.filter(|port| {
            self.netlink
                .set_master(port.index, Some(bridge.index))
                .and_then(|()| self.netlink.set_up(port.index))
                .is_ok()
        });
        Ok(back
            .map(|port| format!("add {} to bridge {}", port.name, bridge.name))
            .collect())
    }
}
