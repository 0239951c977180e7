//! The addresses at which pods reach this machine itself.

use std::collections::BTreeSet;

use hostnet::errors::ResultExt as _;
use hostnet::{Netlink, NetlinkError};
use ipnet::IpNet;

/// In IPVS mode, kube-proxy gives this interface the addresses of all Services.
const IPVS: &str = "kube-ipvs0";

/// The addresses that the kernel takes for its own, without those of Services.
pub(crate) fn local_networks() -> Vec<IpNet> {
    let read = || -> Result<_, NetlinkError> {
        let mut netlink = Netlink::open()?;
        let mut local = netlink.local_networks()?;
        if let Some(link) = netlink.link(IPVS)? {
            let services = BTreeSet::from_iter(netlink.addresses(link.index)?);
            local.retain(|network| !services.contains(network));
        }
        Ok(local)
    };
    read()
        .or_warn("cannot list this machine's addresses")
        .unwrap_or_default()
}

pub(crate) fn is_link_local(network: &IpNet) -> bool {
    matches!(network, IpNet::V4(network) if network.addr().is_link_local())
}
