//! Reports a kube-proxy that takes weft's pods for external clients.

use std::sync::Arc;
use std::time::Duration;

use control::Ranges;
use ipnet::IpNet;
use wire::Trouble;

use crate::kube::Cluster;
use crate::kube::proxy::{LocalMode, Proxy};
use crate::reconcile::{Findings, Reconciler, found};
use crate::settings::Settings;

const HARM: &str =
    "At Services, pods then lose their source address, so network policies deny allowed clients";

/// See the module.
#[derive(Debug)]
pub(super) struct ProxyCheck {
    pub(super) settings: Arc<Settings>,
    pub(super) cluster: Cluster,
    /// Whether the last run has found that the ranges fit.
    pub(super) fits: bool,
}

impl Reconciler for ProxyCheck {
    const NAME: &str = "the check of kube-proxy";
    /// Several requests, each with a time limit.
    const WAITS: Duration = Duration::from_secs(60);

    fn interval(&self) -> Duration {
        Duration::from_secs(if self.fits { 120 } else { 20 })
    }

    async fn run(&mut self) -> Findings {
        let Settings {
            ranges,
            default_subnet,
            name,
            ..
        } = &*self.settings;
        let ranges = ranges.of_new_pods();
        let message = match self.cluster.proxy().await? {
            Some(proxy) => mismatch(ranges, default_subnet.unwrap_or(ranges.ring()), &proxy)
                .or_else(|| unusable_pair(ranges, &proxy.cidrs)),
            None => {
                let node = self.cluster.node(name.as_str()).await?;
                let cidr = node.and_then(|node| node.spec?.pod_cidr?.parse().ok());
                cidr.and_then(|cidr| other_pod_cidr(ranges, cidr))
            }
        };
        self.fits = message.is_none();
        Ok(found([(Trouble::ClusterCidr, message)]))
    }
}

/// `used` is the part of the ring from which pods get addresses.
fn mismatch(ranges: Ranges, used: IpNet, proxy: &Proxy) -> Option<String> {
    let lacks = |cidr: &&IpNet| {
        let mut own = ranges.counterparts(used);
        own.any(|own| own.addr().is_ipv4() == cidr.addr().is_ipv4() && !cidr.contains(&own))
    };
    match proxy.mode {
        LocalMode::ClusterCidr => proxy.cidrs.iter().find(lacks).map(|cidr| {
            format!(
                "kube-proxy's clusterCIDR is {cidr}, and weft's range is {ranges}. {HARM}. Set \
             clusterCIDR to {ranges}, and restart kube-proxy. With kubeadm: kubectl -n kube-system \
             edit configmap kube-proxy"
            )
        }),
        LocalMode::NodeCidr => Some(format!(
            "kube-proxy has detectLocalMode NodeCIDR, and weft ignores the Nodes' podCIDR. {HARM}. \
             Set detectLocalMode to ClusterCIDR and clusterCIDR to {ranges}, and restart kube-proxy"
        )),
        LocalMode::Interface => None,
    }
}

/// Why weft is single-stack in a dual-stack cluster, unless that is the operator's choice.
fn unusable_pair(ranges: Ranges, cidrs: &[IpNet]) -> Option<String> {
    let ([first, second], None) = (cidrs, ranges.embedded()) else {
        return None;
    };
    let error = format!("{first},{second}").parse::<Ranges>().err()?;
    Some(format!(
        "kube-proxy's clusterCIDR is {first},{second}, but pods get addresses of {ranges} only: \
         {error}. Change clusterCIDR, and set WEFT_RANGE to the same value"
    ))
}

/// Distributions give kube-proxy the range from which Nodes get their `podCIDR`.
fn other_pod_cidr(ranges: Ranges, cidr: IpNet) -> Option<String> {
    let ring = ranges.ring();
    let is_apart = !ring.contains(&cidr) && !cidr.contains(&ring);
    (is_apart && ring.addr().is_ipv4() == cidr.addr().is_ipv4()).then(|| format!(
        "this Node's podCIDR {cidr} is outside of weft's range {ranges}, so kube-proxy's clusterCIDR \
         may be too. {HARM}. Set clusterCIDR to {ranges}. weft can check it if kube-proxy's \
         metricsBindAddress includes 127.0.0.1:10249"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cidr_that_lacks_pods_is_reported() {
        for (ranges, cidrs, named) in [
            ("10.32.0.0/12", "10.244.0.0/16", Some("10.244.0.0/16")),
            ("10.32.0.0/12", "10.32.0.0/16", Some("10.32.0.0/16")),
            ("dual", "10.32.0.0/12 fd00::/56", Some("fd00::/56")),
            ("dual", "fd32::/56 10.0.0.0/8", None),
            ("10.32.0.0/12", "10.32.0.0/12 fd00::/56", None),
            ("10.32.0.0/12", "", None),
        ] {
            let ranges: Ranges = ranges.parse().unwrap();
            let cidrs: Vec<_> = cidrs
                .split_whitespace()
                .map(|net| net.parse().unwrap())
                .collect();
            let check = |mode| {
                mismatch(
                    ranges,
                    ranges.ring(),
                    &Proxy {
                        cidrs: cidrs.clone(),
                        mode,
                    },
                )
            };
            let found = check(LocalMode::ClusterCidr);
            assert_eq!(found.is_some(), named.is_some(), "{ranges}: {found:?}");
            assert!(
                found
                    .unwrap_or_default()
                    .contains(named.unwrap_or_default())
            );
            assert!(check(LocalMode::NodeCidr).is_some() && check(LocalMode::Interface).is_none());
        }
    }

    #[test]
    fn ipv6_cidr_that_is_too_small_is_reported() {
        for length in 32..=120 {
            let cidrs: [IpNet; 2] =
                ["10.244.0.0/16", &format!("fd00::/{length}")].map(|net| net.parse().unwrap());
            assert_eq!(
                unusable_pair(cidrs[0].into(), &cidrs).is_some(),
                length > 96
            );
        }
    }

    #[test]
    fn pod_cidr_outside_of_the_range_is_reported() {
        let check = |cidr: &str| other_pod_cidr("dual".parse().unwrap(), cidr.parse().unwrap());
        assert!(check("10.244.1.0/24").is_some());
        assert_eq!(
            [check("10.32.1.0/24"), check("fd32:0:0:1::/64")],
            [None, None]
        );
    }
}
