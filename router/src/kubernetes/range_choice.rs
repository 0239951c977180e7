//! Chooses the range of a pod network whose settings name none. The first that exists counts:
//!
//! 1. the range of this node's pods;
//! 2. that in the cluster's record;
//! 3. that of this node's last start, if it was in this cluster;
//! 4. kube-proxy's `clusterCIDR`, or else kubeadm's `podSubnet`, if weft can use it;
//! 5. the default, once no kube-proxy is expected any more.

use std::net::IpAddr;
use std::time::Duration;

use control::Ranges;
use hostnet::{Netlink, NetlinkError};
use ipnet::IpNet;
use tokio::time::{Instant, sleep, timeout};

use crate::driver::names::STARTUP_TIMEOUT;
use crate::endpoints::find_pods;
use crate::host::is_reachable;
use crate::kube::api::{IS_UP, Record, network_reason};
use crate::kube::proxy::Expected;
use crate::kube::{ApiFailure, Cluster};
use crate::settings::{self, Settings};

/// Interval between reads of a record that does not exist yet.
const RECORD_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between attempts to choose.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new cluster waits for a kube-proxy that may never answer.
const PROXY_GRACE_PERIOD: Duration = Duration::from_secs(25);

/// A range, and the kube-proxy that may still name another one.
type Choice = (Ranges, Option<Expected>);

/// Sets an open range before the start. Without pods, it stays open until the record confirms it.
pub(crate) async fn choose(settings: &mut Settings) -> anyhow::Result<()> {
    let last = settings::last_ranges(settings);
    let in_use = networks_with_pods(&settings.bridge)?;
    let is_in_use = |ranges: &Ranges| in_use.contains(&ranges.ring());
    let mut chosen = last.filter(is_in_use);
    if chosen.is_none() {
        let cluster = Cluster::infer(&settings.network).await?;
        // A node that has run before may carry traffic.
        let is_new = last.is_none() && in_use.is_empty();
        let limit = STARTUP_TIMEOUT * if is_new { 4 } else { 1 };
        let answer = timeout(limit, of_cluster(settings, &cluster, last)).await;
        chosen = answer.ok().and_then(Result::ok).map(|(ranges, _)| ranges);
        if let Some(first) = in_use.first() {
            chosen = chosen.filter(is_in_use).or(Some(Ranges::from(*first)));
        }
    }
    settings.is_range_open = in_use.is_empty();
    if let Some(ranges) = chosen.or(last) {
        settings.set_ranges(ranges);
    }
    tracing::info!(range = %settings.ranges, provisional = chosen.is_none(), "range chosen");
    Ok(())
}

/// The networks of the pods on the bridge, IPv4 first.
fn networks_with_pods(bridge: &str) -> Result<Vec<IpNet>, NetlinkError> {
    let (mut netlink, pods) = (Netlink::open()?, find_pods(bridge)?);
    let Some(bridge) = netlink.link(bridge)?.filter(|_| !pods.is_empty()) else {
        return Ok(Vec::new());
    };
    // Pods can give themselves any address, so only the bridge's addresses are used.
    let mut addresses = netlink.addresses(bridge.index)?;
    addresses.retain(|address| is_reachable(address.addr()));
    addresses.sort_by_key(|address| address.addr().is_ipv6());
    Ok(addresses.iter().map(IpNet::trunc).collect())
}

/// Repeats `attempt` until its range is final. `report` gets the reason of each delay.
pub(super) async fn settle<F: Future<Output = Result<Choice, ApiFailure>>>(
    attempt: impl Fn() -> F,
    report: impl Fn(String),
) -> Ranges {
    let mut deadline = None;
    loop {
        match attempt().await {
            Ok((ranges, None)) => return ranges,
            Ok((ranges, Some(Expected::Possible)))
                if deadline.is_some_and(|end| end <= Instant::now()) =>
            {
                tracing::warn!(range = %ranges, "no answer from kube-proxy: taking the default range");
                return ranges;
            }
            Ok((_, Some(expected))) => {
                let end = Instant::now() + PROXY_GRACE_PERIOD;
                if deadline.is_none() {
                    tracing::info!("waiting for kube-proxy's clusterCIDR");
                    deadline = Some(end);
                }
                if expected == Expected::Starting {
                    deadline = Some(end);
                    let why = "the range is kube-proxy's clusterCIDR, and its pod on this node has \
                        not started: see kubectl -n kube-system get pods, or set WEFT_RANGE";
                    report(why.to_owned());
                }
            }
            Err(error) => report(error.to_string()),
        }
        sleep(ATTEMPT_INTERVAL).await;
    }
}

/// The range for a node without pods. `last` is that of its last start.
pub(super) async fn of_cluster(
    settings: &Settings,
    cluster: &Cluster,
    last: Option<Ranges>,
) -> Result<Choice, ApiFailure> {
    if let Some(record) = cluster.record().await?
        && let Some(ranges) = recorded(&record, last)
    {
        return Ok((ranges, None));
    }
    // Somebody has deleted the record. After `kubeadm reset`, the Node is new too.
    if let Some(last) = last
        && cluster
            .node(settings.name.as_str())
            .await?
            .is_some_and(|node| network_reason(&node) == IS_UP)
    {
        return Ok((last, None));
    }
    let proxy = cluster.proxy().await?;
    let mut cidrs = proxy.clone().unwrap_or_default().cidrs;
    if cidrs.is_empty() {
        cidrs = cluster.pod_subnets().await?;
    }
    if cidrs.is_empty() {
        let expected = match proxy {
            Some(_) => None,
            None => cluster.expected_proxy(settings.name.as_str()).await?,
        };
        return Ok((Ranges::default(), expected));
    }
    let ranges = usable(&cidrs, &cluster.node_addresses().await?);
    if ranges.is_none_or(|ranges| ranges.networks().count() < cidrs.len()) {
        let reason = "it contains a node, or is no valid range: dual-stack needs an IPv6 /96";
        tracing::warn!(?cidrs, reason, "pod CIDR of the cluster not taken in full");
    }
    Ok((ranges.unwrap_or_default(), None))
}

/// Waits until the record has a range. Returns whether the first node has chosen another one.
pub(super) async fn is_overruled(settings: &Settings, cluster: &Cluster) -> bool {
    loop {
        sleep(RECORD_INTERVAL).await;
        if let Ok(Some(record)) = cluster.record().await {
            return recorded(&record, Some(settings.ranges))
                .is_some_and(|own| own.ring() != settings.ranges.ring());
        }
    }
}

fn recorded(record: &Record, last: Option<Ranges>) -> Option<Ranges> {
    let read = |key| record.data.get(key)?.parse::<Ranges>().ok();
    let is_started = record.data.contains_key("id");
    let ring = read("range").or(is_started.then(|| last.unwrap_or_default()))?;
    // The record may lack `ranges`, and `range` has only one family.
    let mut whole = [read("ranges"), last].into_iter().flatten();
    whole
        .find(|whole| whole.ring() == ring.ring())
        .or(Some(ring))
}

/// Both families of a pod CIDR, or else the primary one.
fn usable(cidrs: &[IpNet], nodes: &[IpAddr]) -> Option<Ranges> {
    let texts: Vec<_> = cidrs.iter().map(IpNet::to_string).collect();
    let candidates = [texts.join(","), texts.first()?.clone()];
    let mut valid = candidates
        .iter()
        .filter_map(|text| text.parse::<Ranges>().ok());
    valid.find(|ranges| !nodes.iter().any(|node| ranges.contains(*node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each phase lasts some seconds: before kube-proxy has a pod, before that runs, and before it
    /// listens.
    #[tokio::test(start_paused = true)]
    async fn start_order_does_not_decide_the_range() {
        const NEVER: u64 = 1 << 30;
        let own: Ranges = "10.244.0.0/16".parse().unwrap();
        for unseen in [0, 1, 7, 20, NEVER] {
            for pulling in [3, 30, 900] {
                for silent in [0, 5, 20, NEVER] {
                    let start = Instant::now();
                    let attempt = || async move {
                        let now = start.elapsed().as_secs();
                        let expected = match (unseen..unseen + pulling).contains(&now) {
                            true => Expected::Starting,
                            false if now < unseen + pulling + silent => Expected::Possible,
                            false => return Ok((own, None)),
                        };
                        Ok((Ranges::default(), Some(expected)))
                    };
                    let is_taken = settle(attempt, drop).await == own;
                    assert_eq!(
                        is_taken,
                        unseen + silent < NEVER,
                        "{unseen} {pulling} {silent}"
                    );
                }
            }
        }
    }

    #[test]
    fn pod_cidr_is_taken_as_far_as_weft_can_use_it() {
        for (cidrs, taken) in [
            ("10.244.0.0/16", "10.244.0.0/16"),
            ("fd00::/56 10.244.0.0/16", "fd00::/56,10.244.0.0/16"),
            ("10.244.0.0/16 fd00::/112", "10.244.0.0/16"),
            ("192.168.0.0/16", ""),
            ("0.0.0.0/0", ""),
        ] {
            let cidrs: Vec<_> = cidrs.split(' ').map(|net| net.parse().unwrap()).collect();
            assert_eq!(
                usable(&cidrs, &[[192, 168, 1, 7].into()]),
                taken.parse().ok()
            );
        }
    }

    #[test]
    fn record_outranks_the_last_start() {
        for (ranges, last, taken) in [
            ("", "10.244.0.0/16", "10.32.0.0/12"),
            ("", "dual", "dual"),
            ("dual", "10.32.0.0/12", "dual"),
            ("10.32.0.0/12", "dual", "10.32.0.0/12"),
            ("10.244.0.0/16,fd00::/56", "", "10.32.0.0/12"),
        ] {
            let data = [("range", "10.32.0.0/12"), ("ranges", ranges)];
            let data = data
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into();
            let record = Record {
                data,
                ..Record::default()
            };
            assert_eq!(recorded(&record, last.parse().ok()), taken.parse().ok());
        }
    }
}
