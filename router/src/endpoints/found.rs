//! The pods that the kernel knows. They outlive the router and its state directory.

use control::{AttachmentRef, is_of_router};
use hostnet::{Link, Netlink, NetlinkError};
use ipnet::IpNet;
use wire::Mac;

/// A pod's interface on the bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundPod {
    /// Its container and its name, from the alias of the host's end.
    pub attachment: AttachmentRef,
    /// The MAC address inside the pod.
    pub mac: Mac,
    /// The addresses inside the pod, without link-local ones.
    pub addresses: Vec<IpNet>,
    /// The MTU inside the pod.
    pub mtu: u32,
}

/// The pods on a bridge. Includes those that another program has taken off: they return to it.
///
/// # Errors
/// The kernel does not answer.
pub fn find(bridge: &str) -> Result<Vec<FoundPod>, NetlinkError> {
    let mut netlink = Netlink::open()?;
    let Some(bridge) = netlink.link(bridge)? else {
        return Ok(Vec::new());
    };
    let mut pods = Vec::new();
    for link in netlink.links()? {
        let pod = link.alias.as_deref().and_then(AttachmentRef::of_alias);
        let Some(attachment) = pod else {
            continue;
        };
        let is_own = is_of_router(&attachment.container_id);
        let is_elsewhere = link.master.is_some_and(|master| master != bridge.index);
        if is_own || is_elsewhere || link.name != attachment.host_veth() {
            continue;
        }
        match read(&mut netlink, &link) {
            Ok(Some((inner, addresses))) => pods.push(FoundPod {
                attachment,
                mac: inner.mac,
                mtu: inner.mtu,
                addresses,
            }),
            // The pod was just deleted.
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(container = attachment.container_id, %error, "cannot read a pod's interface from the kernel");
            }
        }
    }
    Ok(pods)
}

/// The interface and the addresses inside a pod.
pub(super) fn read(
    netlink: &mut Netlink,
    link: &Link,
) -> Result<Option<(Link, Vec<IpNet>)>, NetlinkError> {
    let Some(inner) = netlink.peer(link)? else {
        return Ok(None);
    };
    let mut addresses = netlink.peer_addresses(link)?;
    addresses.retain(|address| match address {
        IpNet::V4(v4) => !v4.addr().is_link_local(),
        IpNet::V6(v6) => !v6.addr().is_unicast_link_local(),
    });
    Ok(Some((inner, addresses)))
}
