//! Keeps the packet rules in place, and packet forwarding enabled for pods.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use hostnet::sysctl;
use tokio::sync::watch;
use wire::Trouble;

use crate::host::{Host, advertised_settings, dotted};
use crate::reconcile::{Findings, Reconciler, Source, changed, found};
use crate::rules::packet_rules::{PacketRules, SLOW_COMMIT};
use crate::settings::Settings;
use crate::shared::Shared;

/// Restores the rules, and then enables forwarding, also after somebody has reloaded the machine's
/// settings.
#[derive(Debug)]
pub(in crate::host) struct Forwarding {
    pub(in crate::host) settings: Arc<Settings>,
    pub(in crate::host) host: Shared<Host>,
    pub(in crate::host) rules: PacketRules,
    /// With the old name of an interface, the rules would let other machines pass.
    pub(in crate::host) interfaces: watch::Receiver<()>,
    pub(in crate::host) lost_tables: watch::Receiver<()>,
}

impl Reconciler for Forwarding {
    const NAME: &str = "the upkeep of nftables rules";
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.rules.are_complete()
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.interfaces) => {}
            () = changed(&mut self.lost_tables) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        // Without masquerading, packets do not leave the overlay.
        let networks = self.settings.ranges.networks();
        let forwarded: Vec<_> = networks.filter(|_| self.settings.masquerade).collect();
        let networks = forwarded.clone();
        let outer = move |host: &mut Host| host.outer_interfaces(&networks);
        let outer = self.host.blocking(outer).await?;
        let is_in_place = self.rules.restore(outer.as_ref().ok().cloned()).await;
        outer?;
        if forwarded.is_empty() {
            return Ok(Vec::new());
        }
        // Strangers would be forwarded too.
        ensure!(is_in_place, "no packet forwarding without nftables rules");
        let forward = move |host: &mut Host| -> anyhow::Result<Vec<_>> {
            let networks = forwarded.into_iter();
            networks.map(|range| host.forward(range)).collect()
        };
        let off = self.host.blocking(forward).await??.concat();
        let message = (!off.is_empty()).then(|| remedy(&off));
        Ok(found([(Trouble::ForwardingOff, message)]))
    }
}

/// The message about these settings, with a command.
fn remedy(off: &[String]) -> String {
    const ALL: &str = "net/ipv4/ip_forward";
    let is_off = |setting| sysctl::read(setting).is_ok_and(|value| value == "0");
    let mut settings: Vec<_> = off
        .iter()
        .map(
            |setting| match setting.starts_with("net/ipv4") && is_off(ALL) {
                true => dotted(ALL),
                false => dotted(setting),
            },
        )
        .collect();
    settings.dedup();
    let mut values = Vec::new();
    if off.iter().any(|setting| setting.starts_with("net/ipv6")) {
        // First, or the machine loses a default route from router advertisements.
        values.extend(advertised_settings().iter().map(|name| dotted(name) + "=2"));
    }
    values.extend(settings.iter().map(|name| format!("{name}=1")));
    format!(
        "this machine does not forward packets, so pods cannot reach anything outside: {} is 0, and \
        the router cannot change it. If systemd-networkd sets it, write IPv4Forwarding=yes or \
        IPv6Forwarding=yes into the interface's .network file. Otherwise run: sysctl -w {} && printf '%s\\n' {} \
        >/etc/sysctl.d/90-weft.conf",
        settings.join(", "),
        values.join(" "),
        values.join(" ")
    )
}
