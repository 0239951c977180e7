//! Plans a migration from the cluster's objects.

mod differences;
mod objects;
mod range;
mod steps;
#[cfg(test)]
mod tests;

use std::fmt;

use anyhow::{Context as _, bail, ensure};
use control::Ranges;
use ipnet::IpNet;

use crate::old_networks::OldNetwork;
pub(crate) use objects::Objects;
use range::AddressSpace;

/// The default range lets this many nodes join during the migration.
const MIN_JOINING_NODES: u128 = 16;

/// The user's choices.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// weft's range [default: a free one that needs the fewest changes]
    #[arg(long, value_name = "CIDR[,CIDR]")]
    range: Option<Ranges>,
    /// The old network's ranges [default: those in its configuration]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    from: Vec<IpNet>,
    /// Encrypt the traffic between nodes [default: if Weave Net does]
    #[arg(long)]
    encrypt: bool,
    /// weft's image, if your nodes get it under another name than the chart's
    #[arg(long, value_name = "NAME:TAG")]
    image: Option<String>,
    /// The chart in the printed commands
    #[arg(long, default_value = "deploy/helm", overrides_with = "chart")]
    chart: String,
    /// The routers' namespace
    #[arg(long = "weft-namespace", default_value = "kube-system")]
    namespace: String,
}

/// What a migration would do. It prints as text.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    objects: &'a Objects,
    options: &'a Options,
    network: OldNetwork,
    space: AddressSpace,
    ranges: Ranges,
}

/// Networks with commas between them.
fn joined(networks: impl IntoIterator<Item = IpNet>) -> String {
    Vec::from_iter(networks.into_iter().map(|one| one.to_string())).join(",")
}

/// How many nodes and pods fit into a range.
fn room(range: IpNet) -> String {
    let (nodes, addresses) = ipam::block_capacity(range);
    // Each node takes an address for its bridge, and one for its health checks.
    format!(
        "room for {nodes} nodes with {} pods each",
        addresses.saturating_sub(2)
    )
}

impl<'a> Plan<'a> {
    pub(crate) fn new(objects: &'a Objects, options: &'a Options) -> anyhow::Result<Self> {
        let network = objects.network().context(
            "found none of flannel, Canal, Calico and Weave Net, the networks that weft can replace. \
             For a cluster without a network, see docs/install.md",
        )?;
        let old = match options.from.is_empty() {
            true => objects.old_ranges(network),
            false => IpNet::aggregate(&options.from),
        };
        ensure!(
            !old.is_empty(),
            "cannot find the range of {network}: name it with --from CIDR"
        );
        let pod_cidrs = objects.pod_cidrs();
        let space = AddressSpace {
            pods: if network.uses_pod_cidrs() && !pod_cidrs.is_empty() {
                pod_cidrs
            } else {
                old.clone()
            },
            nodes: objects.node_addresses(),
            services: objects.service_ranges(),
            // Distributions without the ConfigMap give kube-proxy and their network the same range.
            cluster: objects
                .proxy()
                .map_or_else(|| old.clone(), |proxy| proxy.cidrs),
            old,
        };
        let ranges = choose_ranges(objects, &space, options.range)?;
        Ok(Self {
            objects,
            options,
            network,
            space,
            ranges,
        })
    }

    pub(crate) fn is_possible(&self) -> bool {
        self.network == OldNetwork::Removed || self.obstacles().is_empty()
    }

    fn summary(&self) -> Vec<String> {
        let (ring, old) = (self.ranges.ring(), &self.space.old);
        let mut lines = vec![
            format!("old network  {}, {}", self.network, joined(old.clone())),
            format!(
                "cluster      {} nodes, {} pods",
                self.objects.all("Node").count(),
                self.objects.pods.len()
            ),
            format!(
                "weft's range {}: {}. It cannot grow later.",
                self.ranges,
                room(ring)
            ),
        ];
        let larger = self
            .space
            .candidates(old[0])
            .filter(|range| range.prefix_len() < ring.prefix_len());
        if let Some(larger) = larger.take(3).last() {
            let both = self.ranges.with_ring(larger);
            lines.push(format!(
                "{larger} has {}. For its steps, with those for kube-proxy:",
                room(larger)
            ));
            lines.push(format!("  kubectl weft migrate plan --range {both}"));
        }
        lines
    }
}

fn choose_ranges(
    objects: &Objects,
    space: &AddressSpace,
    given: Option<Ranges>,
) -> anyhow::Result<Ranges> {
    let conflict = |ranges: &Ranges| ranges.networks().find_map(|range| space.conflict(range));
    let installed = objects.installed_ranges();
    // The family of the pods' first address stays the first.
    let mut families = space.old.clone();
    families.dedup_by_key(|old| old.addr().is_ipv4());
    if objects
        .pods
        .iter()
        .any(|pod| pod.address.is_some_and(|address| address.is_ipv6()))
    {
        families.reverse();
    }
    let fits = |range: &IpNet| {
        let (nodes, addresses) = ipam::block_capacity(*range);
        nodes >= objects.all("Node").count() as u128
            && nodes * addresses > objects.pods.len() as u128
    };
    let leaves_room = |range: &IpNet| {
        space
            .free_pod_cidrs(*range)
            .is_none_or(|count| count >= MIN_JOINING_NODES)
    };
    match (given, installed) {
        (Some(given), Some(installed)) if given != installed => {
            bail!("invalid --range {given}: weft is installed with {installed}. Uninstall it first")
        }
        (_, Some(installed)) => Ok(installed),
        (Some(given), None) => {
            if let Some(conflict) = conflict(&given) {
                bail!("invalid --range: {conflict}. Choose a free range");
            }
            ensure!(
                fits(&given.ring()),
                "invalid --range {given}: it has only {}. Choose a larger one",
                room(given.ring())
            );
            let has_family = |old: &IpNet| {
                given
                    .networks()
                    .any(|range| range.addr().is_ipv4() == old.addr().is_ipv4())
            };
            ensure!(
                families.iter().all(has_family),
                "invalid --range {given}: name one for each family of {}",
                joined(families)
            );
            Ok(given)
        }
        (None, None) => {
            let free: Option<Vec<_>> = families
                .iter()
                .map(|old| space.candidates(*old).filter(leaves_room).find(fits))
                .collect();
            free.and_then(|free| joined(free).parse().ok())
                .context("found no free range: name one with --range CIDR")
        }
    }
}

impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bullets = |all: Vec<String>| Vec::from_iter(all.iter().map(|text| format!("- {text}")));
        let mut sections = vec![
            ("Summary", self.summary()),
            ("What will differ", bullets(self.differences())),
        ];
        if self.network == OldNetwork::Removed {
            sections = vec![("Finish", self.finish())];
        } else if self.is_possible() {
            let moving = [
                "Try one node first: kubectl weft migrate node NAME",
                "$ kubectl weft migrate node --all",
            ];
            sections.extend([
                ("Install", self.installation()),
                ("Move", moving.map(str::to_owned).to_vec()),
                ("Remove the old network", self.removal()),
                ("Finish", self.finish()),
            ]);
        } else {
            sections.push(("Obstacles", bullets(self.obstacles())));
        }
        let texts = sections
            .iter()
            .map(|(title, lines)| format!("{title}\n{}", lines.join("\n")).replace('\n', "\n  "));
        writeln!(f, "{}", Vec::from_iter(texts).join("\n\n"))
    }
}
