//! Decides which pod has a published port.

use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::Context as _;
use cni_shim::{CONFLIST, PORT_MAPPINGS};
use control::{ApiError, AttachmentRef, PublishedPorts};
use serde_json::Value;
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::annotations::PRIMARY;
use super::{Endpoints, sockets};
use crate::host::forwarding_off;
use crate::reconcile::{Finding, Findings, Reconciler, Source, found};
use crate::rules::{TCP, UDP};
use crate::settings::Settings;

/// Refuses the ports that other nodes need, and too many rules.
pub(super) fn check(ports: &[PublishedPorts], settings: &Settings) -> Result<(), ApiError> {
    for (protocol, port) in [
        (TCP, settings.control_port),
        (UDP, settings.sleeve_port),
        (UDP, settings.vxlan_port),
        (UDP, settings.kernel_vxlan_port()),
    ] {
        let own = PublishedPorts {
            protocol,
            address: settings.listen.filter(|address| !address.is_unspecified()),
            host: port,
            container: port,
            count: 1,
        };
        if collides(&own, ports) {
            return Err(ApiError::bad_request(
                format!("cannot publish port {port}: other nodes reach weft there"),
                "choose another port of the host",
            ));
        }
    }
    // Each port that gets another number needs a rule of its own.
    const MAX_RULES: usize = 1000;
    let rules = ports.iter().map(|one| match one.host == one.container {
        true => 1,
        false => usize::from(one.count),
    });
    match rules.sum() {
        ..=MAX_RULES => Ok(()),
        count => Err(ApiError::bad_request(
            format!("{count} published ports are too many"),
            format!("the limit is {MAX_RULES}; a range that keeps its numbers counts once"),
        )),
    }
}

/// Whether a packet can match `one`, and also one of the `others`.
fn collides(one: &PublishedPorts, others: &[PublishedPorts]) -> bool {
    let end = |ports: &PublishedPorts| u32::from(ports.host) + u32::from(ports.count);
    others.iter().any(|other| {
        let shares_address = one.address.zip(other.address).is_none_or(|(a, b)| {
            a == b || a.is_ipv4() == b.is_ipv4() && (a.is_unspecified() || b.is_unspecified())
        });
        let shares_port = u32::from(one.host.max(other.host)) < end(one).min(end(other));
        one.protocol == other.protocol && shares_address && shares_port
    })
}

impl Endpoints {
    /// Takes the ports of a new pod from other pods. kubelet gives a port to one pod at a time, but
    /// the `DEL` of the last one may be late or lost.
    pub(super) async fn take_ports(&self, new: &AttachmentRef, ports: &[PublishedPorts]) {
        if ports.is_empty() {
            return;
        }
        let _in_order = self.rules_change.lock().await;
        let mut former = Vec::new();
        for (of, entry) in self.attachments.lock().iter() {
            let mut kept = entry.ports.clone();
            kept.retain(|one| !collides(one, ports));
            if of.container_id != new.container_id && kept != entry.ports {
                former.push((of.clone(), kept));
            }
        }
        for (of, kept) in former {
            tracing::info!(from = %of, to = %new, "published ports moved to a newer pod");
            self.set_ports(of, kept).await;
        }
    }

    /// The caller holds `rules_change`.
    async fn set_ports(&self, of: AttachmentRef, ports: Vec<PublishedPorts>) {
        let interface = self.attachments.lock().set_ports(&of, ports);
        if let Some(interface) = interface {
            self.rules.add(of, interface).await;
        }
    }
}

/// Publishes each `hostPort` that no `ADD` has brought: the pod has started with `portmap`,
/// or its record was lost.
#[derive(Debug)]
pub(super) struct MissedPorts(pub(super) Arc<Endpoints>);

impl MissedPorts {
    /// The pods that ask for ports and have none, each with its name and these ports.
    fn pods(&self) -> Vec<(AttachmentRef, String, Vec<PublishedPorts>)> {
        let (known, attachments) = (self.0.inventory.snapshot(), self.0.attachments.lock());
        let bare = attachments
            .iter()
            .filter(|(of, entry)| of.ifname == PRIMARY && entry.ports.is_empty());
        let missed = bare.filter_map(|(of, entry)| {
            let pod = entry.pod.as_ref()?;
            let wanted = known.host_ports(pod);
            (!wanted.is_empty()).then(|| (of.clone(), pod.to_string(), wanted.to_vec()))
        });
        missed.collect()
    }

    fn are_free(&self, ports: &[PublishedPorts]) -> bool {
        let attachments = self.0.attachments.lock();
        let mut taken = attachments.iter().flat_map(|(_, entry)| &entry.ports);
        !taken.any(|one| collides(one, ports))
    }
}

impl Reconciler for MissedPorts {
    const NAME: &str = "the check of pods' host ports";
    const ON_HANG: Option<Trouble> = Some(Trouble::CniInstall);
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.pods().is_empty()
    }

    async fn run(&mut self) -> Findings {
        let pods = self.pods();
        let dirs = self.0.settings.cni_dirs.as_ref();
        let Some(file) = dirs
            .filter(|_| !pods.is_empty())
            .map(|dirs| dirs.conf.join(CONFLIST))
        else {
            return Ok(Vec::new());
        };
        if !spawn_blocking(move || weft_publishes(&file)).await?? {
            return Ok(Vec::new());
        }
        let mut refused = None;
        for (of, pod, ports) in pods {
            let _one_at_a_time = self.0.shard(&of).await;
            let _in_order = self.0.rules_change.lock().await;
            if let Err(error) = check(&ports, &self.0.settings) {
                refused = Some(format!("cannot publish the ports of {pod}: {error}"));
            } else if self.are_free(&ports) {
                tracing::info!(pod, "publishing the host ports of a running pod");
                self.0.set_ports(of, ports).await;
            } else {
                refused = Some(format!(
                    "another pod has a host port of {pod}: recreate one of them"
                ));
            }
        }
        Ok(found([(Trouble::HostPorts, refused)]))
    }
}

/// The ports on which this machine's programs listen.
fn host_servers() -> io::Result<Vec<PublishedPorts>> {
    let mut all = Vec::new();
    for (name, protocol) in [("tcp", TCP), ("udp", UDP)] {
        all.extend(sockets::servers(name)?.iter().map(|local| PublishedPorts {
            protocol,
            // By default, such a socket accepts IPv4 too.
            address: Some(local.ip()).filter(|ip| *ip != Ipv6Addr::UNSPECIFIED),
            host: local.port(),
            container: local.port(),
            count: 1,
        }));
    }
    // No rule translates packets to this address.
    all.retain(|server| server.address != Some(Ipv6Addr::LOCALHOST.into()));
    Ok(all)
}

/// Reports the programs of this machine that lose their clients to a `hostPort`. Kubernetes does not
/// check that, unlike Docker and Podman.
#[derive(Debug)]
pub(super) struct HiddenServers(pub(super) Arc<Endpoints>);

impl HiddenServers {
    /// The pods with host ports.
    fn pods(&self) -> Vec<(String, Vec<PublishedPorts>)> {
        let (known, mut pods) = (self.0.inventory.snapshot(), Vec::new());
        for (of, entry) in self.0.attachments.lock().iter() {
            if let Some(pod) = entry.pod.as_ref().filter(|_| of.ifname == PRIMARY)
                && let ports @ [_, ..] = known.host_ports(pod)
            {
                pods.push((pod.to_string(), ports.to_vec()));
            }
        }
        pods
    }
}

impl Reconciler for HiddenServers {
    const NAME: &str = "the comparison of host ports with this machine's servers";
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.pods().is_empty()
    }

    async fn run(&mut self) -> Findings {
        let pods = self.pods();
        if pods.is_empty() {
            return Ok(Vec::new());
        }
        let mut servers = spawn_blocking(host_servers).await??;
        let ranges = self.0.settings.ranges;
        let has_pods = |own: IpAddr| {
            ranges
                .networks()
                .any(|range| range.addr().is_ipv4() == own.is_ipv4())
        };
        servers.retain(|server| server.address.is_none_or(has_pods));
        let findings = pods.into_iter().filter_map(|(pod, ports)| {
            let port = servers.iter().find(|server| collides(server, &ports))?.host;
            Some(Finding {
                kind: Trouble::HostDisplaced,
                message: format!(
                    "hostPort {port} of {pod} takes the clients of a program on this machine \
                    (ss -ltunp): choose another hostPort or hostIP, or stop that program"
                ),
                subject: pod,
            })
        });
        Ok(findings.collect())
    }
}

/// Without masquerading, weft leaves IP forwarding to the operator. Published ports need it.
#[derive(Debug)]
pub(super) struct PortForwarding(pub(super) Arc<Endpoints>);

impl Reconciler for PortForwarding {
    const NAME: &str = "the check of forwarding for published ports";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let is_public = |ports: &PublishedPorts| ports.address.is_none_or(|own| !own.is_loopback());
        if !self
            .0
            .attachments
            .lock()
            .iter()
            .any(|(_, entry)| entry.ports.iter().any(is_public))
        {
            return Ok(Vec::new());
        }
        let (bridge, range) = (
            self.0.settings.bridge.clone(),
            self.0.settings.ranges.ring(),
        );
        let off = spawn_blocking(move || forwarding_off(&bridge, range)).await?;
        Ok(Vec::from_iter(off.map(|setting| Finding {
            kind: Trouble::HostPorts,
            message: format!(
                "published ports need IP forwarding, which weft leaves alone with --masquerade \
                off. Run: sysctl -w {setting}=1"
            ),
            subject: setting,
        })))
    }
}

/// Whether the network configuration leaves the ports to weft. An operator may have restricted those
/// of `portmap`.
fn weft_publishes(file: &Path) -> anyhow::Result<bool> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        read => read.with_context(|| format!("cannot read {}", file.display()))?,
    };
    // The installer reports and replaces an invalid file.
    let list: Value = serde_json::from_slice(&text).unwrap_or_default();
    let mut plugins = list["plugins"].as_array().into_iter().flatten();
    Ok(plugins.any(|one| one["type"] == "weft-cni" && one["capabilities"][PORT_MAPPINGS] == true))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// Ports, and the packets that they match on a machine with three addresses.
    fn ports() -> impl Strategy<Value = (PublishedPorts, Vec<String>)> {
        let addresses = vec![
            ("", "abc"),
            ("0.0.0.0", "ab"),
            ("192.0.2.1", "a"),
            ("192.0.2.2", "b"),
            ("::", "c"),
            ("fd00::1", "c"),
        ];
        let parts = (
            select(vec!["tcp", "udp"]),
            select(addresses),
            65_530..=65_533_u16,
            1..=3_u16,
        );
        parts.prop_map(|(protocol, (address, matched), host, count)| {
            let first = cni_shim::published_port(protocol, address, host, 1).unwrap();
            let packets = matched
                .chars()
                .flat_map(|to| (0..count).map(move |n| format!("{protocol} {to} {}", host + n)));
            (PublishedPorts { count, ..first }, packets.collect())
        })
    }

    #[test]
    fn ports_of_the_router_cannot_be_published() {
        let settings = crate::host::tests::settings(&[]);
        let refused = |protocol| {
            Vec::from_iter((6780..6790).filter(|port| {
                let ports = cni_shim::published_port(protocol, "", *port, 80).unwrap();
                check(&[ports], &settings).is_err()
            }))
        };
        assert_eq!(refused("tcp"), [6783]);
        assert_eq!(refused("udp"), [6783, 6784, 6786]);
    }

    proptest! {
        #[test]
        fn ports_collide_if_they_share_a_packet((a, of_a) in ports(), (b, of_b) in ports()) {
            prop_assert_eq!(collides(&a, &[b]), of_a.iter().any(|packet| of_b.contains(packet)));
        }
    }
}
