//! Reports the functions that are off because the kernel lacks a feature.

use std::time::Duration;

use hostnet::kernel::{self, Feature, Features};
use tokio::task::spawn_blocking;
use wire::Trouble;

use crate::reconcile::{Finding, Findings, RARELY, Reconciler};
use crate::rules::installed_tables::PROBE_INTERVAL;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::Settings;

/// Probes the features that the settings use, until the kernel has all of them.
#[derive(Debug)]
pub(super) struct KernelFeatures {
    unconfirmed: Features,
    /// The router opens its logs only at the start.
    lacked_log: bool,
}

impl KernelFeatures {
    pub(super) fn new(settings: &Settings) -> Self {
        use Feature as F;
        let is_reported = |feature: &Feature| match feature {
            F::NatChains | F::Masquerade => settings.masquerade,
            F::Vxlan => settings.datapath.is_some(),
            F::Reject => settings.network_policy,
            F::Veth | F::Nat | F::BridgeTables | F::Fib | F::ConntrackNetlink => true,
            F::Log | F::Limit | F::Counters | F::PolicyRouting => true,
            // The router does not start.
            F::Tun | F::Bridge => false,
            // The function reports its own failure, if it is used.
            F::Nftables | F::InetTables | F::Conntrack | F::BridgeNetfilter | F::Marks => false,
            F::Hash | F::Queue | F::Redirect | F::Zones | F::Ipv6 | F::Bpf => false,
            // The router relays the host's queries instead.
            F::Socket => false,
        };
        Self {
            unconfirmed: Feature::ALL.iter().copied().filter(is_reported).collect(),
            lacked_log: false,
        }
    }
}

impl Reconciler for KernelFeatures {
    const NAME: &str = "the probes of kernel features";
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        match self.unconfirmed.is_empty() {
            true => RARELY,
            false => PROBE_INTERVAL,
        }
    }

    async fn run(&mut self) -> Findings {
        let wanted = self.unconfirmed.clone();
        let mut missing = spawn_blocking(|| kernel::missing(wanted)).await??;
        // Otherwise nftables itself is missing, and hides its parts.
        if missing.is_subset(&self.unconfirmed) {
            self.unconfirmed.clone_from(&missing);
        }
        self.lacked_log |= missing.contains(&Feature::Log);
        missing.extend(self.lacked_log.then_some(Feature::Log));
        let finding = |feature: Feature| Finding {
            kind: match feature.is_essential() {
                true => Trouble::PacketRules,
                false => Trouble::KernelFeature,
            },
            subject: feature.names().to_owned(),
            message: format!("{}. To fix that, {}", feature.loss(), feature.remedy()),
        };
        Ok(missing.into_iter().map(finding).collect())
    }
}
