//! Names, addresses and workloads on which the peers, the API server and the router agree.

use std::net::Ipv4Addr;

use ipam::RangeId;
use ipnet::Ipv4Net;
use wire::PeerName;

/// The router's address. It reaches the peers through [`GATEWAY`], so it needs one neighbour entry.
pub(crate) const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The peers' end of the underlay, and the address of the API server.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// The peers' addresses, from the range for benchmarks (RFC 2544 §C.2.2).
pub(crate) const PEERS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 255, 254), 16);

/// The peers that the phase `delete` removes.
pub(crate) const DELETED: std::ops::Range<usize> = 5..10;

pub(crate) const PASSWORD: &str = "the-password-of-this-benchmark";
pub(crate) const SECRET: &str = "weft-password";
pub(crate) const UNDERLAY_MTU: u16 = 1500;
pub(crate) const PODS_PER_PEER: usize = 30;
pub(crate) const APPS: usize = 250;
/// Each namespace has a policy that admits only its own pods.
pub(crate) const NAMESPACES: usize = 50;

pub(crate) fn range_id() -> RangeId {
    RangeId::new(1_700_000_000_000, 1)
}

/// A name as long as those of cloud providers.
pub(crate) fn peer_name(index: usize) -> PeerName {
    let name = format!("worker-{index:05}.zone-a.compute.internal");
    name.parse().expect("a DNS name is a peer name")
}

pub(crate) fn peer_address(index: usize) -> Ipv4Addr {
    PEERS.hosts().nth(index).expect("--nodes has a limit")
}

pub(crate) fn peer_index(address: Ipv4Addr) -> Option<usize> {
    let index = address.to_bits().checked_sub(peer_address(0).to_bits())?;
    index.try_into().ok()
}

pub(crate) fn namespace(app: usize) -> String {
    format!("team-{}", app % NAMESPACES)
}

/// The labels of an application's pods, as JSON.
pub(crate) fn labels(app: usize) -> String {
    format!(
        concat!(
            r#"{{"app":"app-{0}","app.kubernetes.io/instance":"app-{0}-prod","#,
            r#""app.kubernetes.io/version":"1.4.2","pod-template-hash":"7c9f8d6b54","#,
            r#""tier":"backend"}}"#,
        ),
        app
    )
}
