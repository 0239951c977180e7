//! Keeps packet forwarding enabled for pods. Raises a condition where it cannot.

use hostnet::sysctl;
use wire::Trouble;

use crate::api::parts::Parts;
use crate::host::{Host, advertised_settings, dotted, put_back};

/// Enables packet forwarding, also after somebody has reloaded the machine's settings.
pub(super) async fn keep(parts: &Parts) {
    let networks = parts.settings.ranges.networks();
    // Without masquerading, packets do not leave the overlay.
    if !parts.settings.masquerade {
        return parts.conditions.clear(Trouble::ForwardingOff);
    }
    // Without them, strangers would be forwarded too.
    if parts.conditions.message(Trouble::PacketRules).is_some() {
        return;
    }
    let forward = move |host: &mut Host| {
        let off: anyhow::Result<Vec<_>> = networks.map(|range| host.forward(range)).collect();
        off.map(|off| off.concat())
    };
    match parts.host.blocking(forward).await {
        Ok(Ok(off)) if off.is_empty() => parts.conditions.clear(Trouble::ForwardingOff),
        Ok(Ok(off)) => parts.conditions.raise(Trouble::ForwardingOff, remedy(&off)),
        Ok(Err(error)) => {
            let error = format!("{error:#}");
            tracing::warn!(error, "cannot check packet forwarding");
        }
        Err(error) => tracing::error!(%error, "changing the machine's settings failed"),
    }
}

/// Disables forwarding again if the last pod is gone. For a router that stops.
pub(super) async fn end(parts: &Parts) {
    match parts.host.blocking(|_| put_back()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot disable packet forwarding"),
        Err(error) => tracing::error!(%error, "changing the machine's settings failed"),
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
