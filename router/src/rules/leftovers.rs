//! Removes what would keep a published port from its pod: conntrack entries, and rules of `portmap`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use control::{AttachmentRef, PublishedPorts};
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::nft::{ChainRef, Family, Nft, TrackedConnection};
use ring::digest::{SHA512, digest};

use super::{IpFamily, LOOPBACK_INDEX, PodInterface, RuleSettings, TCP};

/// The flows that may be moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flows {
    /// Those that began without rules. Others may belong to a Service on the same port.
    Untranslated,
    /// Also those of the port's last pod.
    All,
}

/// Deletes the conntrack entries of the `changed` ports that the rules for `pods` would translate
/// differently. A client of UDP or SCTP that keeps its port never lets such an entry expire.
pub(super) fn redirect_flows<'a>(
    nft: &mut Nft,
    settings: &RuleSettings,
    pods: &BTreeMap<AttachmentRef, PodInterface>,
    changed: impl IntoIterator<Item = &'a PublishedPorts>,
    flows: Flows,
) {
    let changed: Vec<_> = changed
        .into_iter()
        .filter(|ports| ports.protocol != TCP)
        .collect();
    if changed.is_empty() {
        return;
    }
    let is_misdirected = |flow: &TrackedConnection| {
        let asked = SocketAddr::new(flow.asked, flow.asked_port);
        let port = |ports: &PublishedPorts| container_port(ports, flow.protocol, asked);
        let server = |pod: &PodInterface| {
            let address = settings.target(pod, IpFamily::of(flow.asked))?;
            Some(SocketAddr::new(address, pod.ports.iter().find_map(port)?))
        };
        let reached = SocketAddr::new(flow.server, flow.port);
        (flows == Flows::All || reached == asked)
            && changed.iter().any(|ports| port(ports).is_some())
            && pods.values().find_map(server).unwrap_or(asked) != reached
    };
    if let Err(error) = forget_local(nft, is_misdirected) {
        let error = format!("{error:#}");
        tracing::warn!(error, "cannot move running UDP flows to a published port");
    }
}

/// Deletes the selected connections to addresses of this machine.
fn forget_local(nft: &mut Nft, select: impl Fn(&TrackedConnection) -> bool) -> anyhow::Result<()> {
    let (mut netlink, mut is_local) = (Netlink::open()?, BTreeMap::new());
    nft.forget_where(|flow| {
        select(flow)
            && *is_local.entry(flow.asked).or_insert_with(|| {
                let route = netlink
                    .route_to(flow.asked)
                    .or_warn("cannot look up a route");
                route
                    .flatten()
                    .is_some_and(|route| route.oif == LOOPBACK_INDEX)
            })
    })?;
    Ok(())
}

/// The container's port for a connection to this machine.
fn container_port(ports: &PublishedPorts, protocol: u8, asked: SocketAddr) -> Option<u16> {
    let offset = asked.port().checked_sub(ports.host)?;
    let fits =
        |own: IpAddr| own == asked.ip() || own.is_unspecified() && own.is_ipv4() == asked.is_ipv4();
    let is_published = ports.protocol == protocol
        && offset < ports.count
        && ports.address.is_none_or(fits)
        && asked.ip() != Ipv6Addr::LOCALHOST;
    ports.container.checked_add(offset).filter(|_| is_published)
}

/// Empties the chains that `portmap` has made for a pod that is gone. They remain after `GC`, or if
/// the plugin was removed meanwhile, and would shadow the port's next pod.
pub(super) fn clear_portmap(nft: &mut Nft, pod: &AttachmentRef) {
    // The chains belong to the container, and lead to its first interface.
    if pod.ifname != "eth0" {
        return;
    }
    // `FormatChainName` of the CNI plugins hashes the names of the network and the container.
    let hash = digest(&SHA512, format!("weft{}", pod.container_id).as_bytes());
    let first = hash
        .as_ref()
        .iter()
        .take(11)
        .fold(0, |all, byte| all << 8 | u128::from(*byte));
    for family in [Family::Ip, Family::Ip6] {
        let chain = ChainRef {
            family,
            table: "nat".to_owned(),
            chain: format!("CNI-DN-{:021x}", first >> 4),
        };
        if let Err(error) = nft.empty_chain(&chain) {
            tracing::warn!(%chain, %error, "cannot delete the rules of portmap for a deleted pod");
        }
    }
}
