//! Raises the limits of the neighbour tables as the cluster grows, or a condition where it cannot.
//!
//! The range is on-link, so a pod needs an entry for each pod that it talks to. All namespaces of a
//! machine share one table for each family, and only the initial one can set its limits.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;

use hostnet::sysctl::{self, SysctlError};
use hostnet::{NeighbourTable, memory};
use wire::Trouble;

use super::Host;
use crate::reconcile::{Finding, Findings, Reconciler, Source};
use crate::settings::Settings;
use crate::shared::Shared;

/// The lowest `gc_thresh3` that the router sets. It covers a burst between two runs. Only entries
/// cost memory, not the limit.
const MIN_LIMIT: u64 = 16_384;
/// The machine's memory for each entry of the highest limit, in bytes. An entry takes about 512, so
/// a pod that scans the range can fill 1/32 of the memory.
const MEMORY_PER_ENTRY: u64 = 16_384;
/// Neighbours of a usual pod.
const NEIGHBOURS_PER_POD: u64 = 10;
/// Runs for which a burst stays reported: a minute.
const REPORTED_RUNS: u32 = 12;

/// See the module.
pub(super) struct Neighbours<F> {
    pub(super) settings: Arc<Settings>,
    pub(super) host: Shared<Host>,
    pub(super) pods: F,
    /// Of IPv4 and IPv6.
    pub(super) watches: [TableWatch; 2],
}

/// The numbers of pods on this node and on all others.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PodCounts {
    pub(crate) local: usize,
    pub(crate) remote: usize,
}

impl PodCounts {
    /// The entries for usual pods, and for one that talks to all, as Prometheus and CoreDNS do.
    fn entries(self, ipv6: bool) -> u64 {
        let neighbours = self.local as u64 * NEIGHBOURS_PER_POD + self.remote as u64;
        // An IPv6 neighbour also has a link-local address.
        neighbours * if ipv6 { 2 } else { 1 }
    }
}

impl<F: Fn() -> PodCounts + Send + Sync + 'static> Reconciler for Neighbours<F> {
    const NAME: &str = "the check of the neighbour tables";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let read =
            |host: &mut Host| anyhow::Ok((host.on_link_peers()?, host.netlink.neighbour_tables()?));
        let (peers, tables) = self.host.blocking(read).await??;
        let (pods, memory) = ((self.pods)(), memory::total()?);
        let mut findings = Vec::new();
        for mut table in tables {
            let is_of_family = |address: IpAddr| address.is_ipv6() == table.ipv6;
            let has_range = self
                .settings
                .ranges
                .networks()
                .any(|range| is_of_family(range.addr()));
            let nodes = peers.iter().filter(|peer| is_of_family(**peer)).count() as u64;
            let needed = nodes
                + if has_range {
                    pods.entries(table.ipv6)
                } else {
                    0
                };
            let wanted = wanted_limit(needed.max(table.used), memory);
            let obstacle = if !self.settings.raise_neighbour_limits {
                Some("--raise-neighbour-limits is off".to_owned())
            } else if has_range || nodes > 0 {
                raise(&mut table, wanted).err().map(|error| explain(&error))
            } else {
                None
            };
            let watch = &mut self.watches[usize::from(table.ipv6)];
            findings.extend(watch.update(table, needed, obstacle));
        }
        Ok(findings)
    }
}

impl Host {
    /// The peers in this machine's subnets. A flooded frame needs an entry for each.
    fn on_link_peers(&mut self) -> anyhow::Result<Vec<IpAddr>> {
        let (links, mut subnets) = (self.links()?, Vec::new());
        // Tunnels such as WireGuard have no neighbours.
        for link in links
            .iter()
            .filter(|link| link.master.is_none() && link.mac.0 != [0; 6])
        {
            subnets.extend(self.netlink.addresses(link.index)?);
        }
        let is_on_link = |peer: &IpAddr| subnets.iter().any(|subnet| subnet.contains(peer));
        Ok(self.learned.iter().copied().filter(is_on_link).collect())
    }
}

fn wanted_limit(entries: u64, memory: u64) -> u64 {
    let limit = (4 * entries).next_power_of_two();
    limit.min(memory / MEMORY_PER_ENTRY).max(MIN_LIMIT)
}

/// The sysctls for a limit. Above `gc_thresh2`, the kernel drops entries after 5 s.
fn sysctls(ipv6: bool, limit: u64) -> [(String, u64); 2] {
    let version = if ipv6 { 6 } else { 4 };
    [(3, limit), (2, limit / 2)].map(|(level, value)| {
        (
            format!("net/ipv{version}/neigh/default/gc_thresh{level}"),
            value,
        )
    })
}

/// Never lowers a value, because other programs may need it.
fn raise(table: &mut NeighbourTable, limit: u64) -> Result<(), SysctlError> {
    for (name, value) in sysctls(table.ipv6, limit) {
        if sysctl::read(&name)?
            .parse()
            .is_ok_and(|old: u64| old < value)
        {
            sysctl::write(&name, &value.to_string())?;
            tracing::info!(sysctl = name, value, "neighbour limit raised");
        }
    }
    table.limit = table.limit.max(limit);
    Ok(())
}

fn explain(error: &SysctlError) -> String {
    match error.source.kind() {
        ErrorKind::NotFound => "it is not in the machine's initial network namespace".to_owned(),
        _ => format!("cannot {error}: {}", error.source),
    }
}

/// Follows one neighbour table.
#[derive(Debug, Default)]
pub(super) struct TableWatch {
    last: Option<NeighbourTable>,
    /// Remaining runs for which it is reported as nearly full, and as full.
    high: u32,
    full: u32,
}

impl TableWatch {
    /// `obstacle` says why the router has not raised the limit.
    fn update(
        &mut self,
        table: NeighbourTable,
        needed: u64,
        obstacle: Option<String>,
    ) -> Option<Finding> {
        let last = self.last.replace(table).unwrap_or(table);
        let is_high = |entries: u64| entries > table.limit / 4 * 3;
        let remaining = |runs: u32, is_seen: bool| match is_seen {
            true => REPORTED_RUNS,
            false => runs.saturating_sub(1),
        };
        if table.limit > last.limit {
            self.high = 0;
        }
        self.high = remaining(self.high, is_high(table.used));
        self.full = remaining(self.full, table.refused > last.refused);
        let (kind, state) = if self.full > 0 {
            (
                Trouble::NeighboursFull,
                "it has refused further ones, so packets were lost",
            )
        } else if is_high(needed) {
            (
                Trouble::NeighboursNearlyFull,
                "the cluster's nodes and pods can fill it",
            )
        } else if self.high > 0 {
            (Trouble::NeighboursNearlyFull, "it is nearly full")
        } else {
            return None;
        };
        let version = if table.ipv6 { 6 } else { 4 };
        let [hard, soft] = sysctls(table.ipv6, wanted_limit(needed.max(table.limit), u64::MAX))
            .map(|(name, value)| format!("{}={value}", name.replace('/', ".")));
        let obstacle = obstacle.map(|why| format!(" The router leaves the limit: {why}."));
        let message = format!(
            "the neighbour table holds at most {} entries, and {state}.{} Run on the machine: \
             sysctl -w {soft} {hard} >/etc/sysctl.d/90-neighbours{version}.conf",
            table.limit,
            obstacle.unwrap_or_default()
        );
        Some(Finding {
            kind,
            subject: format!("IPv{version}"),
            message,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn table(used: u64, refused: u64) -> NeighbourTable {
        NeighbourTable {
            ipv6: false,
            used,
            limit: 1024,
            refused,
        }
    }

    proptest! {
        #[test]
        fn pod_that_talks_to_all_has_room_or_a_condition(
            local in 1..250_usize,
            remote in prop_oneof![0..3_000_usize, 0..150_000_usize],
            gigabytes in 1..64_u64,
            is_raised: bool,
        ) {
            let needed = PodCounts { local, remote }.entries(false);
            let mut empty = table(0, 0);
            if is_raised {
                empty.limit = wanted_limit(needed, gigabytes << 30);
            }
            let is_reported = TableWatch::default().update(empty, needed, None).is_some();
            prop_assert!(is_reported || empty.limit > (local + remote) as u64);
            prop_assert!(!(is_reported && is_raised && gigabytes >= 4));
        }
    }

    #[test]
    fn i6_scan_cannot_raise_the_limit_beyond_the_memory() {
        let limit = (0..20).fold(1024, |used, _| wanted_limit(used, 2 << 30));
        assert_eq!(limit, 131_072);
    }

    #[test]
    fn condition_names_obstacle_and_remedy() {
        let obstacle = Some("read-only".to_owned());
        let found = TableWatch::default().update(table(3, 7), 5000, obstacle);
        let Finding { kind, message, .. } = found.unwrap();
        assert_eq!(kind, Trouble::NeighboursNearlyFull);
        assert!(
            message.contains("read-only")
                && message.contains("ipv4.neigh.default.gc_thresh3=32768")
        );
    }

    #[test]
    fn burst_is_reported_before_entries_are_refused() {
        let mut watch = TableWatch::default();
        let mut kind = |used, refused| {
            watch
                .update(table(used, refused), 2, None)
                .map(|one| one.kind)
        };
        assert_eq!(kind(700, 0), None);
        assert_eq!(kind(800, 0), Some(Trouble::NeighboursNearlyFull));
        assert!((0..REPORTED_RUNS).all(|_| kind(10, 1) == Some(Trouble::NeighboursFull)));
        assert_eq!(kind(10, 1), None);
    }

    #[test]
    fn kernel_tells_the_limit() {
        let tables = hostnet::Netlink::open()
            .unwrap()
            .neighbour_tables()
            .unwrap();
        assert!(
            tables.iter().any(|table| !table.ipv6 && table.limit > 0),
            "{tables:?}"
        );
    }
}
