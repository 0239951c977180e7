//! Samples of the rules of each feature, which `weft doctor` lets the kernel check.

use std::collections::BTreeSet;
use std::net::IpAddr;

use control::{AttachmentRef, PublishedPorts};
use hostnet::nft::{Expr, Table, Tracked};
use ipnet::IpNet;

use crate::dns::rules::{HostAskers, NameRules};
use crate::policies::rules::{Enforced, Generation, PolicyRules, Watch};
use crate::rules::capture::CapturedPackets;
use crate::rules::{ContainerRules, OuterInterfaces, PeerRoutes, PodInterface, RuleSettings, TCP};

/// Any group does, because the samples are only checked.
const LOG_GROUP: u16 = 1;

/// The rules of a feature.
#[derive(Debug)]
pub(super) struct Sample {
    /// What does not work without them.
    pub feature: &'static str,
    /// Whether every node needs them.
    pub is_essential: bool,
    /// The tables, under names that no router uses.
    pub tables: Vec<Table>,
}

impl RuleSettings {
    /// The rules of a node with one pod, without those that only newer kernels accept.
    pub(super) fn samples(&self) -> [Sample; 6] {
        let attachment = AttachmentRef::new("sample", "eth0");
        let networks: Vec<_> = self.ranges.networks().collect();
        let pod = PodInterface::new(&attachment, attachment.mac(), &networks);
        let addresses: BTreeSet<IpAddr> = networks.iter().map(IpNet::addr).collect();
        let (outer, routes) = (OuterInterfaces::default(), PeerRoutes::default());
        let containers = ContainerRules::default();
        let node = self.tables([&pod].into_iter(), &outer, &routes, containers, false);
        let mut published = pod.clone();
        published.ports.push(PublishedPorts {
            protocol: TCP,
            address: None,
            host: 80,
            container: 80,
            count: 1,
        });
        let ports = self.ports([&published].into_iter(), containers);

        let bridge = self.bridge.clone();
        let names = NameRules {
            bridge: bridge.clone(),
            ranges: self.ranges,
            domain: "weft.local".to_owned(),
            port: self.control_port,
            askers: HostAskers::All,
            servers: addresses.iter().map(|one| (*one, true)).collect(),
            members: addresses.clone(),
        };
        let captured = CapturedPackets {
            addresses: addresses.clone(),
            interfaces: [pod.veth.clone()].into(),
            ..CapturedPackets::default()
        };
        let enforced = Enforced {
            watch: Some(Watch {
                has_node: true,
                ..Watch::default()
            }),
            audited: addresses,
            pods: vec![pod],
            ..Enforced::default()
        };
        let refusals = crate::rules::refusals::tables(&bridge, LOG_GROUP, true);
        let policies = PolicyRules {
            crossing: Vec::new(),
            bridge,
            marks: 1,
            log_group: LOG_GROUP,
        }
        .tables(&enforced, Generation(1));
        let names = names.table(std::iter::empty());
        [
            sample("masquerading and the spoof guard", true, node),
            sample("network policies", false, policies),
            sample("Podman's published ports", false, [ports]),
            sample("DNS for containers", false, [names]),
            sample("the report of refused connections", false, refusals),
            sample("weft capture", false, captured.tables("weft", LOG_GROUP)),
        ]
    }
}

fn sample(feature: &'static str, is_essential: bool, tables: impl Into<Vec<Table>>) -> Sample {
    let mut tables = tables.into();
    // Even a check of this expression enables conntrack accounting on the host.
    let counts = |expr: &Expr| matches!(expr, Expr::Tracked { key, .. } if *key == Tracked::Bytes);
    for table in &mut tables {
        table.name += "_doctor";
        for chain in &mut table.chains {
            chain.rules.retain(|rule| !rule.0.iter().any(counts));
        }
    }
    Sample {
        feature,
        is_essential,
        tables,
    }
}
